//! Name resolution for a task on the host network. As in Docker, it uses the node's settings.

use std::{io, net::IpAddr};

use anyhow::{Context as _, Result};
use mesh_executor::TaskContext;
use mesh_types::spec::{DnsSpec, TaskSpec};

use crate::resolv::NODE_FILE;

/// Gives a task the node's host name, `/etc/hosts` and `/etc/resolv.conf`.
pub(super) async fn adapt(context: &mut TaskContext, spec: &TaskSpec, node: &str) -> Result<()> {
    context.hostname = spec.hostname.clone().unwrap_or_else(|| node.to_owned());
    context.hosts = hosts(&read("/etc/hosts").await?);
    context.resolv_conf = resolv_conf(&read(NODE_FILE).await?, &spec.dns);
    Ok(())
}

/// Reads a file of the node. A missing file counts as empty.
pub(super) async fn read(path: &str) -> Result<String> {
    match tokio::fs::read(path).await {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(error) => Err(error).with_context(|| format!("cannot read the node's {path}")),
    }
}

fn hosts(text: &str) -> Vec<(IpAddr, String)> {
    let entry = |line: &str| {
        let (address, names) = line.split('#').next()?.trim().split_once(char::is_whitespace)?;
        Some((address.parse().ok()?, names.trim().to_owned()))
    };
    text.lines().filter_map(entry).collect()
}

/// Builds a host-network task's `resolv.conf` from the node's file. Each DNS setting that the
/// service specifies replaces the node's setting.
fn resolv_conf(node_file: &str, dns: &DnsSpec) -> String {
    let is_inherited = |line: &&str| match line.split_whitespace().next() {
        Some("nameserver") => dns.servers.is_empty(),
        Some("search" | "domain") => dns.search.is_empty(),
        Some("options") => dns.options.is_empty(),
        _ => true,
    };
    let inherited = node_file.lines().filter(is_inherited).map(|line| format!("{line}\n"));
    let servers = dns.servers.iter().map(|server| format!("nameserver {server}\n"));
    let lists = [("search", &dns.search), ("options", &dns.options)].into_iter();
    let lists = lists.filter(|(_, values)| !values.is_empty());
    let lists = lists.map(|(key, values)| format!("{key} {}\n", values.join(" ")));
    inherited.chain(servers).chain(lists).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_service_overrides_the_nodes_files() {
        let node_file = "nameserver 127.0.0.53\nsearch a.test\noptions edns0\n";
        assert_eq!(resolv_conf(node_file, &DnsSpec::default()), node_file);
        let address = IpAddr::from([192, 0, 2, 1]);
        let dns =
            DnsSpec { servers: vec![address], search: vec!["b.test".into()], options: vec![] };
        assert_eq!(
            resolv_conf(node_file, &dns),
            "options edns0\nnameserver 192.0.2.1\nsearch b.test\n"
        );
        assert_eq!(hosts("# ::1 x\n\n192.0.2.1\t a b # c\nd e\n"), [(address, "a b".to_owned())]);
    }
}
