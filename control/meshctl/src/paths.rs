//! `meshctl network stats` and `network rotate-keys`: the encrypted paths between nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use clap::Args;
use mesh_api::{Network, NetworkPath, NetworkPaths, NetworkPathsAndPorts};
use serde_json::json;

use crate::{
    client::{Client, NO_BODY, escape},
    flags::duration,
    output::{Format, Table, note, print_line},
};

/// How often `rotate-keys` checks whether the new keys are in use.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long `rotate-keys` waits for the new keys.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(crate) struct StatsArgs {
    /// The period over which rates are measured; 0s omits the rates
    #[arg(long, value_parser = duration, default_value = "1s", value_name = "DURATION")]
    interval: u64,
    /// Output format: `table`, `json` (one object per line), a Go template, or `table TEMPLATE`
    #[arg(long, default_value = "table", hide_default_value = true, value_name = "FORMAT")]
    format: Format,
}

pub(crate) const COLUMNS: &[(&str, &str)] = &[
    ("NODE", "Node"),
    ("PEER", "Peer"),
    ("STATE", "State"),
    ("CIPHER", "Cipher"),
    ("EPOCH", "Epoch"),
    ("KEY AGE", "KeyAge"),
    ("SENT", "Sent"),
    ("PACKETS", "SentPackets"),
    ("RECEIVED", "Received"),
    ("PACKETS", "ReceivedPackets"),
    ("OUT/S", "SentRate"),
    ("IN/S", "ReceivedRate"),
    ("REPLAYED", "ReplayDrops"),
    ("FORGED", "AuthDrops"),
    ("MTU", "MTU"),
    ("ROUND TRIP", "RoundTrip"),
    ("ROUTE", "Route"),
    ("RELAY", "Relay"),
    ("BPF PATH", "BPFPath"),
    ("BPF OUT", "BPFSentPackets"),
    ("BPF IN", "BPFReceivedPackets"),
    ("LOSS", "Loss"),
    ("PORTS", "Ports"),
];
pub(crate) const EXTRA_FIELDS: &[(&str, &str)] = &[
    ("REASON", "Reason"),
    ("BACKEND", "Backend"),
    ("PEER BACKEND", "PeerBackend"),
    ("SENT BYTES", "SentBytes"),
    ("RECEIVED BYTES", "ReceivedBytes"),
    ("FORWARDED PACKETS", "ForwardedPackets"),
    ("FORWARDED BYTES", "ForwardedBytes"),
    ("PROBES", "Probes"),
    ("LOST PROBES", "LostProbes"),
    ("PACKETS BY PORT", "PacketsByPort"),
];

/// The ids of a path's source and destination nodes.
type Pair = (String, String);

fn pairs(report: &NetworkPaths) -> impl Iterator<Item = (Pair, &NetworkPath)> {
    report.nodes.iter().flat_map(|node| {
        let pair = |path: &NetworkPath| (node.node_id.clone(), path.node_id.clone());
        node.paths.iter().map(move |path| (pair(path), path))
    })
}

async fn fetch_paths(client: &Client) -> Result<NetworkPaths> {
    client.get("/mesh/network-paths").await
}

pub(crate) async fn stats(client: &Client, args: StatsArgs) -> Result<()> {
    let before: NetworkPathsAndPorts = client.get("/mesh/network-paths").await?;
    let started = Instant::now();
    let measured = args.interval > 0;
    if measured {
        tokio::time::sleep(Duration::from_nanos(args.interval)).await;
    }
    let NetworkPathsAndPorts { paths: now, source_ports, .. } =
        if measured { client.get("/mesh/network-paths").await? } else { before.clone() };
    let seconds = started.elapsed().as_secs_f64();
    let previous: BTreeMap<Pair, &NetworkPath> = pairs(&before.paths).collect();
    let mut table = Table::with_extra(COLUMNS, EXTRA_FIELDS);
    for node in &now.nodes {
        if !node.error.is_empty() {
            note(format!("{}: {}", node.name, node.error));
        }
        for path in &node.paths {
            let earlier = previous.get(&(node.node_id.clone(), path.node_id.clone()));
            let rate = |counter: fn(&NetworkPath) -> u64| match earlier {
                Some(earlier) if measured => {
                    let bytes = counter(path).saturating_sub(counter(earlier)) as f64;
                    size((bytes / seconds) as u64)
                }
                _ => String::new(),
            };
            let ports = source_ports.get(&node.node_id).and_then(|it| it.get(&path.node_id));
            let ports = ports.map_or(&[][..], Vec::as_slice);
            let in_use = ports.iter().filter(|port| port.in_use).count();
            let by_port: Vec<_> =
                ports.iter().map(|it| format!("{}:{}", it.port, it.packets)).collect();
            table.values(vec![
                json!(node.name),
                json!(path.name),
                json!(path.state),
                json!(path.cipher),
                json!(path.epoch),
                json!(path.key_age.map(age).unwrap_or_default()),
                json!(size(path.sent_bytes)),
                json!(path.sent_packets),
                json!(size(path.received_bytes)),
                json!(path.received_packets),
                json!(rate(|path| path.sent_bytes)),
                json!(rate(|path| path.received_bytes)),
                json!(path.replay_drops),
                json!(path.auth_drops),
                json!(path.mtu),
                json!(path.round_trip.map(micros).unwrap_or_default()),
                json!(path.route),
                json!(path.relay),
                json!(path.bpf_path),
                json!(path.bpf_sent_packets),
                json!(path.bpf_received_packets),
                json!(path.loss.map_or("unknown".into(), |loss| format!("{:.1}%", loss.percent()))),
                json!(format!("{}/{}", in_use.max(1), ports.len().max(1))),
                json!(path.reason),
                json!(node.backend),
                json!(path.backend),
                json!(path.sent_bytes),
                json!(path.received_bytes),
                json!(path.forwarded_packets),
                json!(path.forwarded_bytes),
                json!(path.loss.map(|loss| loss.probes)),
                json!(path.loss.map(|loss| loss.lost)),
                json!(by_port.join(" ")),
            ]);
        }
    }
    table.print(&args.format)
}

pub(crate) async fn rotate_keys(
    client: &Client,
    network: Option<&str>,
    detach: bool,
) -> Result<()> {
    let members = match network {
        None => None,
        Some(name) => {
            let details: Network =
                client.get(&format!("/networks/{}?scope=swarm", escape(name))).await?;
            let peers = details.peers.into_iter().map(|peer| peer.name).collect::<BTreeSet<_>>();
            (!details.ingress).then_some(peers)
        }
    };
    let before = fetch_paths(client).await?;
    let query = network.map(|name| format!("?network={}", escape(name))).unwrap_or_default();
    client.post_unit(&format!("/mesh/network-keys/rotate{query}"), NO_BODY).await?;
    if detach {
        return Ok(());
    }
    let old_epochs = epochs_to_replace(&before, members.as_ref());
    let started = Instant::now();
    loop {
        let now = fetch_paths(client).await?;
        let old = pending_paths(&old_epochs, &now);
        if old.is_empty() {
            return print_line(format!("New keys are in use on {} paths.", old_epochs.len()));
        }
        if started.elapsed() > ROTATION_TIMEOUT {
            bail!(
                "after {ROTATION_TIMEOUT:?}, {} of {} paths still use their old keys",
                old.len(),
                old_epochs.len()
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the node pairs that `rotate-keys` must wait for, each with its current key epoch. Pairs
/// without keys or with an unreachable node are skipped, because they get new keys anyway when they
/// recover.
fn epochs_to_replace(
    report: &NetworkPaths,
    members: Option<&BTreeSet<String>>,
) -> BTreeMap<Pair, u64> {
    let names: BTreeMap<&str, &str> =
        report.nodes.iter().map(|node| (&*node.node_id, &*node.name)).collect();
    let member = |id: &str| {
        members.is_none_or(|members| names.get(id).is_some_and(|name| members.contains(*name)))
    };
    let affected =
        pairs(report).filter(|((from, to), path)| path.state == "up" && member(from) && member(to));
    affected.filter_map(|(pair, path)| Some((pair, path.epoch?))).collect()
}

/// Returns the paths in `old_epochs` that still use their old keys.
fn pending_paths<'a>(old_epochs: &'a BTreeMap<Pair, u64>, now: &NetworkPaths) -> Vec<&'a Pair> {
    let now: BTreeMap<Pair, &NetworkPath> = pairs(now).collect();
    let old = old_epochs.iter().filter(|(pair, epoch)| {
        now.get(*pair).is_some_and(|path| path.epoch.is_some_and(|now| now <= **epoch))
    });
    old.map(|(pair, _)| pair).collect()
}

/// Formats a size in powers of 1000, as the Docker CLI does for network traffic.
pub(crate) fn size(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "kB", "MB", "GB", "TB"];
    let mut rest = bytes as f64;
    let mut unit = 0;
    while rest >= 1000.0 && unit + 1 < UNITS.len() {
        rest /= 1000.0;
        unit += 1;
    }
    if unit == 0 { format!("{bytes}B") } else { format!("{rest:.1}{}", UNITS[unit]) }
}

fn age(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m{}s", seconds / 60, seconds % 60),
        _ => format!("{}h{}m", seconds / 3600, seconds / 60 % 60),
    }
}

pub(crate) fn micros(micros: u64) -> String {
    match micros {
        0..1000 => format!("{micros}us"),
        _ => format!("{:.1}ms", micros as f64 / 1000.0),
    }
}

#[cfg(test)]
mod tests {
    use mesh_api::NodePaths;

    use super::*;

    fn report(paths: &[(&str, &str, &str, Option<u64>)]) -> NetworkPaths {
        let mut nodes: BTreeMap<String, NodePaths> = BTreeMap::new();
        for (from, to, state, epoch) in paths {
            let node = nodes.entry((*from).to_owned()).or_default();
            (node.node_id, node.name) = (format!("id-{from}"), (*from).to_owned());
            node.paths.push(NetworkPath {
                node_id: format!("id-{to}"),
                state: (*state).to_owned(),
                epoch: *epoch,
                ..NetworkPath::default()
            });
        }
        NetworkPaths { nodes: nodes.into_values().collect() }
    }

    #[test]
    fn keys_are_new_when_every_path_that_was_up_has_a_later_generation() {
        let before = report(&[
            ("a", "b", "up", Some(3)),
            ("b", "a", "up", Some(3)),
            ("a", "c", "no keys", None),
            ("c", "a", "silent", Some(3)),
        ]);
        let all = epochs_to_replace(&before, None);
        assert_eq!(all.len(), 2, "only paths that are up are waited for");
        let half = report(&[("a", "b", "up", Some(4)), ("b", "a", "up", Some(3))]);
        assert_eq!(pending_paths(&all, &half), [&("id-b".to_owned(), "id-a".to_owned())]);
        assert!(pending_paths(&all, &report(&[("a", "b", "up", Some(4))])).is_empty());
        let others: BTreeSet<String> = ["a".to_owned(), "c".to_owned()].into();
        assert!(epochs_to_replace(&before, Some(&others)).is_empty());
    }

    #[test]
    fn sizes_and_times_are_readable() {
        assert_eq!(
            (size(999), size(1_500), size(2_000_000)),
            ("999B".into(), "1.5kB".into(), "2.0MB".into())
        );
        assert_eq!((age(59), age(61), age(7260)), ("59s".into(), "1m1s".into(), "2h1m".into()));
        assert_eq!((micros(250), micros(1500)), ("250us".into(), "1.5ms".into()));
    }
}
