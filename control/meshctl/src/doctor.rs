//! `meshctl doctor`: checks the cluster with live probes.

mod checks;
mod summary;

use std::collections::HashMap;

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use mesh_api::{NetworkPath, NetworkPaths, NodePaths};
use serde_json::json;

use crate::{
    client::Client,
    output::{Format, Table, fields, print_line},
    paths,
    usage::Usage,
};

/// Check the cluster with live probes
///
/// Without a subcommand, every node checks what it depends on: the path to each other node in both
/// directions, its MTU, TCP in large frames between tasks, the managers' ports, its clock, its name
/// servers and gateway, and each published port. Failures are listed with their causes, and the
/// exit status is 1. On a worker, only that node's checks run.
#[derive(Debug, Args)]
#[command(after_help = fields(&[], &[checks::COLUMNS, checks::EXTRA_FIELDS]))]
pub(crate) struct DoctorArgs {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    show: checks::ShowArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Check that full-size encrypted packets pass between each pair of nodes
    ///
    /// Every node probes its path to each node with which it shares an encrypted network. If no
    /// packets pass, or only smaller ones, the cause is shown and the exit status is 1. Other
    /// problems on a node, such as a firewall that drops the tasks' outbound traffic, are reported
    /// as warnings.
    #[command(after_help = fields(&[], &[COLUMNS]))]
    Network(NetworkArgs),
    /// Check a service from end to end
    ///
    /// Checks that the service's tasks are running and listening; that tasks on each of its
    /// networks can resolve its name and reach its virtual address and each of its tasks; and that
    /// its published ports are reachable on every node. Each probe opens a TCP connection and
    /// closes it immediately, in every address family of the network or port. If a probe fails, the
    /// exit status is 1.
    ///
    /// For the service, its callers and its dependencies, it also reports refused and denied
    /// connections, packet loss, delay, overload, restarts, recent changes and errors in the logs.
    #[command(after_help = fields(&[], &[checks::COLUMNS, checks::EXTRA_FIELDS]))]
    Service(checks::ServiceArgs),
}

#[derive(Debug, Args)]
pub(crate) struct NetworkArgs {
    /// Output format: `table`, `json` (one object per line), a Go template, or `table TEMPLATE`
    #[arg(long, default_value = "table", hide_default_value = true, value_name = "FORMAT")]
    format: Format,
}

const COLUMNS: &[(&str, &str)] = &[
    ("NODE", "Node"),
    ("PEER", "Peer"),
    ("RESULT", "Result"),
    ("TRIED", "Tried"),
    ("PASSED", "Passed"),
    ("ROUND TRIP", "RoundTrip"),
    ("CAUSE", "Cause"),
];

pub(crate) async fn run(client: &Client, args: DoctorArgs) -> Result<()> {
    if args.command.is_some() && args.show.wants_details() {
        bail!(Usage("--all and --format go after `network` or `service NAME`".to_owned()));
    }
    match &args.command {
        None => checks::cluster(client, &args.show).await,
        Some(Command::Network(args)) => network(client, args).await,
        Some(Command::Service(args)) => checks::service(client, args).await,
    }
}

async fn network(client: &Client, args: &NetworkArgs) -> Result<()> {
    let probed: NetworkPaths = client.get("/mesh/network-paths?probe=true").await?;
    let mut table = Table::new(COLUMNS);
    let (mut tried, mut failed, mut warned) = (0, 0, false);
    let row = |node: &NodePaths, result: &str, path: &NetworkPath, cause: Option<String>| {
        vec![
            json!(node.name),
            json!(path.name),
            json!(result),
            json!(path.probed_mtu),
            json!(path.mtu),
            json!(path.round_trip.map(paths::micros).unwrap_or_default()),
            json!(cause.unwrap_or_default()),
        ]
    };
    let links = LinkMtus::new(&probed.nodes);
    for node in &probed.nodes {
        let silent = (!node.error.is_empty()).then(|| (NetworkPath::default(), Some(&*node.error)));
        let paths = node.paths.iter().map(|path| (path.clone(), None));
        for (path, error) in silent.into_iter().chain(paths) {
            let expected = links.expected_mtu(node, &path);
            let cause = error.map(str::to_owned).or_else(|| cause(&path, expected));
            tried += 1;
            failed += usize::from(cause.is_some());
            let result = if cause.is_some() { "failed" } else { "ok" };
            table.values(row(node, result, &path, cause));
        }
        for advice in &node.advice {
            warned = true;
            let no_path = NetworkPath::default();
            table.values(row(node, "warning", &no_path, Some(advice.clone())));
        }
    }
    if tried == 0 && !warned && args.format == Format::Table {
        return print_line("No two nodes share an encrypted network: there is nothing to check.");
    }
    table.print(&args.format)?;
    if failed > 0 {
        bail!("{failed} of {tried} probes failed");
    }
    Ok(())
}

/// The uplink MTU of each node that reported one, by node id and by node name. Both are needed: a
/// `NetworkPath` identifies its peer by id, but the node that relays it by name.
#[derive(Default)]
struct LinkMtus<'a> {
    by_id: HashMap<&'a str, u32>,
    /// If several nodes share a name, the lowest MTU is used.
    by_name: HashMap<&'a str, u32>,
}

impl<'a> LinkMtus<'a> {
    fn new(nodes: &'a [NodePaths]) -> Self {
        let mut links = Self::default();
        for node in nodes.iter().filter(|node| node.mtu > 0) {
            links.by_id.insert(node.node_id.as_str(), node.mtu);
            let lowest = links.by_name.entry(node.name.as_str()).or_insert(node.mtu);
            *lowest = node.mtu.min(*lowest);
        }
        links
    }

    /// Returns the largest packet size that should get from `node` to the peer of `path`.
    ///
    /// The node sizes its probes for its own uplink. But the peer, or a node that relays the path,
    /// may have an uplink with a lower MTU, such as a VPN.
    fn expected_mtu(&self, node: &NodePaths, path: &NetworkPath) -> u32 {
        // On a path that another node relays, each packet has an extra header, and the probes are
        // smaller by that much. So the header's size is the node's MTU minus the probe size.
        let envelope = node.mtu.saturating_sub(path.probed_mtu);
        let peer = self.by_id.get(path.node_id.as_str());
        let relay = self.by_name.get(path.relay.as_str()).filter(|_| !path.relay.is_empty());
        let others = peer.into_iter().chain(relay);
        others.map(|mtu| mtu.saturating_sub(envelope)).fold(path.probed_mtu, u32::min)
    }
}

/// Returns why packets of the `expected` size do not pass, or `None` if they do.
fn cause(path: &NetworkPath, expected: u32) -> Option<String> {
    let mtu = path.mtu;
    match &*path.state {
        "up" if mtu == 0 => Some("no packet got through".to_owned()),
        "up" if mtu < expected => Some(format!(
            "packets of up to {mtu} bytes pass, larger ones do not: a link on the path has a \
             smaller MTU than this node's"
        )),
        "up" => None,
        "no keys" => Some(format!("no keys: {}", path.reason)),
        // The peer does not answer. The daemon's `reason` already says so, and is shown unchanged.
        _ => Some(path.reason.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_passes_or_has_a_cause() {
        let path = |state: &str, mtu| NetworkPath {
            state: state.into(),
            reason: "refused".into(),
            mtu,
            ..NetworkPath::default()
        };
        assert_eq!(cause(&path("up", 1408), 1408), None);
        assert!(cause(&path("up", 0), 1408).unwrap().contains("no packet"));
        assert!(cause(&path("up", 1300), 1408).unwrap().contains("smaller MTU"));
        assert_eq!(cause(&path("no keys", 0), 0).unwrap(), "no keys: refused");
        assert_eq!(cause(&path("silent", 1408), 1408).unwrap(), "refused");
    }

    #[test]
    fn the_expected_mtu_is_the_lowest_link_mtu_on_the_path() {
        let all = [("own", 1408), ("lan", 1408), ("vpn", 1188), ("away", 0)].map(|(name, mtu)| {
            NodePaths { node_id: name.into(), name: name.into(), mtu, ..NodePaths::default() }
        });
        let expected = |peer: &str, relay: &str, probed_mtu| {
            let (node_id, relay) = (peer.to_owned(), relay.to_owned());
            let path = NetworkPath { node_id, relay, probed_mtu, ..NetworkPath::default() };
            LinkMtus::new(&all).expected_mtu(&all[0], &path)
        };
        assert_eq!(expected("lan", "", 1408), 1408);
        assert_eq!(expected("vpn", "", 1408), 1188);
        assert_eq!(expected("away", "", 1408), 1408);
        assert_eq!(expected("vpn", "lan", 1372), 1152);
        assert_eq!(expected("lan", "vpn", 1372), 1152);
    }
}
