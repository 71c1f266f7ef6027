//! `meshctl doctor`: what is proven by trying it.

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use mesh_api::{NetworkPath, NetworkPaths, NodePaths};
use serde_json::json;

use crate::{
    client::Client,
    output::{Format, Table, fields, say},
    paths,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Prove that encrypted packets of full size pass between each pair of nodes
    ///
    /// Every node tries its path to every node that it shares an encrypted network with. Where
    /// packets do not pass, or only smaller ones, the cause is named, and the exit status is 1.
    /// What its operator should look at on a node, such as a firewall that drops what tasks send to
    /// the world, is a warning.
    #[command(after_help = fields(&[], &[COLUMNS]))]
    Network(NetworkArgs),
}

#[derive(Debug, Args)]
pub(crate) struct NetworkArgs {
    /// `table`, `json` (an object per line), a Go template per line, or `table TEMPLATE`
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

pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    let Command::Network(args) = command;
    let told: NetworkPaths = client.get("/mesh/network-paths?probe=true").await?;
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
    for node in &told.nodes {
        let silent = (!node.error.is_empty()).then(|| (NetworkPath::default(), Some(&*node.error)));
        let paths = node.paths.iter().map(|path| (path.clone(), None));
        for (path, error) in silent.into_iter().chain(paths) {
            let cause = error.map(str::to_owned).or_else(|| cause(&path));
            tried += 1;
            failed += usize::from(cause.is_some());
            let result = if cause.is_some() { "failed" } else { "ok" };
            table.values(row(node, result, &path, cause));
        }
        for what in &node.advice {
            warned = true;
            let no_path = NetworkPath::default();
            table.values(row(node, "warning", &no_path, Some(what.clone())));
        }
    }
    if tried == 0 && !warned && args.format == Format::Table {
        return say("No two nodes share an encrypted network: there is nothing to try.");
    }
    table.print(&args.format)?;
    if failed > 0 {
        bail!("{failed} of {tried} tries failed");
    }
    Ok(())
}

/// Why packets of full size do not pass; `None` if they do.
fn cause(path: &NetworkPath) -> Option<String> {
    let NetworkPath { mtu, probed_mtu, .. } = *path;
    match &*path.state {
        "up" if mtu == 0 => Some("no packet was seen to pass".to_owned()),
        "up" if mtu < probed_mtu => Some(format!(
            "packets of up to {mtu} bytes pass, larger ones do not: a link on the way has a \
             smaller MTU than this node's"
        )),
        "up" => None,
        "no keys" => Some(format!("no keys: {}", path.reason)),
        _ => Some(format!("no answer: {}", path.reason)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_passes_or_has_a_cause() {
        let path = |state: &str, mtu, probed_mtu| NetworkPath {
            state: state.into(),
            reason: "refused".into(),
            mtu,
            probed_mtu,
            ..NetworkPath::default()
        };
        assert_eq!(cause(&path("up", 1408, 1408)), None);
        assert!(cause(&path("up", 0, 1408)).unwrap().contains("no packet"));
        assert!(cause(&path("up", 1300, 1408)).unwrap().contains("smaller MTU"));
        assert_eq!(cause(&path("no keys", 0, 0)).unwrap(), "no keys: refused");
        assert_eq!(cause(&path("silent", 1408, 1408)).unwrap(), "no answer: refused");
    }
}
