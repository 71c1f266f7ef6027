//! Finds the routes and DNS servers that this host uses. The managers choose subnets that do not
//! overlap them.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6},
};

use ipnetwork::IpNetwork;
use mesh_control::{
    model::NodeDescription,
    routes::{Backoff, condensed},
};
use mesh_linux::HostRoutes;
use nix::net::if_::if_nametoindex;
use tokio::{sync::watch, time::Instant};

const DNS_PORT: u16 = 53;

/// The stub address of systemd-resolved, and the file that lists its upstream servers.
const RESOLVED_STUB: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 53));
const RESOLVED_FILE: &str = "/run/systemd/resolve/resolv.conf";

/// The node's DNS servers (resolv.conf(5)), for names outside the cluster. Returns `None` if the
/// file is missing or empty, as it is for a moment while some programs rewrite it.
pub(crate) fn upstreams() -> Option<Vec<SocketAddr>> {
    let text = std::fs::read_to_string("/etc/resolv.conf").ok()?;
    (!text.is_empty()).then(|| nameservers(&text))
}

/// The host's DNS servers, except loopback and link-local ones. New subnets must avoid these
/// addresses.
pub(crate) fn dns_servers() -> BTreeSet<IpAddr> {
    remote_servers(|path| std::fs::read_to_string(path).unwrap_or_default())
}

fn remote_servers(read: impl Fn(&str) -> String) -> BTreeSet<IpAddr> {
    let mut servers = nameservers(&read("/etc/resolv.conf"));
    if servers.iter().any(|server| server.ip() == RESOLVED_STUB) {
        servers.extend(nameservers(&read(RESOLVED_FILE)));
    }
    let is_remote = |ip: &IpAddr| match ip {
        IpAddr::V4(v4) => !v4.is_loopback(),
        IpAddr::V6(v6) => !v6.is_loopback() && !v6.is_unicast_link_local(),
    };
    let remote = servers.iter().map(SocketAddr::ip).filter(is_remote);
    remote.take(NodeDescription::DNS_SERVERS_MAX).collect()
}

/// The servers that a resolv.conf(5) names.
fn nameservers(resolv_conf: &str) -> Vec<SocketAddr> {
    let server = |line: &str| {
        let mut fields = line.split_whitespace();
        fields.next().filter(|key| *key == "nameserver")?;
        nameserver(fields.next()?)
    };
    resolv_conf.lines().filter_map(server).collect()
}

/// Parses a server's address. A router that advertises itself as the DNS server is often known only
/// by a link-local address with its link's name or index, as in `fe80::1%eth0`.
fn nameserver(text: &str) -> Option<SocketAddr> {
    let Some((address, link)) = text.split_once('%') else {
        return Some(SocketAddr::new(text.parse().ok()?, DNS_PORT));
    };
    let index = if_nametoindex(link).ok().or_else(|| link.parse().ok())?;
    Some(SocketAddrV6::new(address.parse().ok()?, DNS_PORT, 0, index).into())
}

/// Reads the host's routes.
pub(crate) fn routes() -> HostRoutes {
    mesh_linux::read_host_routes().unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read the host's routes, so a new subnet may overlap them");
        HostRoutes::default()
    })
}

/// Adds the subnets of this node's local container networks to the host's routes, so that new
/// subnets avoid them too.
pub(crate) fn with_local(routes: &HostRoutes, local: &BTreeSet<IpNetwork>) -> HostRoutes {
    HostRoutes { main: &routes.main | local, extra: routes.extra.clone() }
}

/// Adds the host's routes to a node's description. `swarm init` needs them to choose a free subnet
/// for the `ingress` network, before the data plane runs and can report them.
pub(crate) fn with_routes(
    mut description: NodeDescription,
    local_subnets: &watch::Sender<BTreeSet<IpNetwork>>,
) -> NodeDescription {
    let routes = with_local(&routes(), &local_subnets.borrow());
    let HostRoutes { main, extra } = within_limits(&routes);
    (description.host_routes, description.extra_routes) = (main, extra);
    description
}

fn within_limits(routes: &HostRoutes) -> HostRoutes {
    HostRoutes {
        main: condensed(&routes.main, NodeDescription::ROUTES_MAX),
        extra: condensed(&routes.extra, NodeDescription::EXTRA_ROUTES_MAX),
    }
}

/// Copies each change of the host's routes into the description that this node reports to the
/// managers. Backs off while the routes keep changing.
pub(crate) async fn report_routes(
    mut routes: watch::Receiver<HostRoutes>,
    description: watch::Sender<NodeDescription>,
) {
    let (mut backoff, mut quiet_since) = (Backoff::default(), Instant::now());
    routes.mark_changed();
    while routes.changed().await.is_ok() {
        let HostRoutes { main, extra } = within_limits(&routes.borrow_and_update());
        let changed = description.send_if_modified(|current| {
            let changed = current.host_routes != main || current.extra_routes != extra;
            (current.host_routes, current.extra_routes) = (main, extra);
            changed
        });
        if changed {
            tokio::time::sleep(backoff.pause(quiet_since.elapsed())).await;
            quiet_since = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_remote_servers_count() {
        let servers = |own: &str| {
            remote_servers(|path| {
                (if path == RESOLVED_FILE { "nameserver 10.0.0.9" } else { own }).to_owned()
            })
        };
        let text = "nameserver 127.0.0.1\n#nameserver 10.0.0.1\nnameserver\t10.0.0.2 # ours\n\
                    nameserver fd00::1\nnameserver ::1\nnameserver fe80::1%lo\nnameserver\n\
                    search 10.0.0.3\n";
        let remote = ["10.0.0.2", "fd00::1"].map(|ip| ip.parse::<IpAddr>().unwrap());
        assert_eq!(servers(text), BTreeSet::from(remote));
        assert_eq!(servers("nameserver 127.0.0.53"), BTreeSet::from([IpAddr::from([10, 0, 0, 9])]));
        let many: Vec<_> = (1..100).map(|last| format!("nameserver 10.0.0.{last}")).collect();
        assert_eq!(servers(&many.join("\n")).len(), NodeDescription::DNS_SERVERS_MAX);
    }

    #[test]
    fn a_link_local_server_keeps_its_link() {
        let text = "nameserver fe80::1%lo\nnameserver fe80::2%7\nnameserver fe80::3%no-such-link\n";
        let servers: Vec<_> = nameservers(text).iter().map(ToString::to_string).collect();
        assert_eq!(servers, ["[fe80::1%1]:53", "[fe80::2%7]:53"]);
    }
}
