//! The encrypted paths between nodes: `/mesh/network-paths`, and their summary in `/info` and
//! `/networks/{id}`.

use std::{collections::BTreeSet, time::Duration};

use axum::{Json, extract::State};
use futures::{StreamExt as _, stream};
use mesh_api as api;
use mesh_control::model::{Node, NodeStatus};
use mesh_types::{
    Mtu, NodeId,
    path::{PathReport, PathRoute, PathState, PathsResponse},
};

use super::{
    access::Access,
    convert,
    error::ApiError,
    request::Params,
    shared::{Shared, read},
};

/// How many nodes are queried concurrently.
const CONCURRENCY: usize = 16;
/// How long `/info` and `/networks/{id}` wait for their summary of the encrypted paths.
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(1);

/// `GET /mesh/network-paths[?probe=true]`: each node's report on its paths. A node that does not
/// answer is listed with the reason. A node that has left is omitted.
pub(super) async fn list(
    State(node_api): State<Shared>,
    access: Access,
    params: Params,
) -> Result<Json<api::NetworkPathsAndPorts>, ApiError> {
    let probe = params.flag("probe");
    if probe {
        access.check_admin("probe all paths")?;
    }
    let (mut nodes, mut left) = (Vec::new(), BTreeSet::new());
    // Read the store without requiring a quorum. Users need this report to find out why the quorum
    // was lost.
    node_api.recall(&mut |store| {
        let down_reason =
            |node: &Node| (node.is_down() && !node.is_cut_off()).then(|| describe_down(node));
        let (departed, members): (Vec<_>, Vec<_>) =
            store.nodes.values().partition(|node| node.status.has_left());
        left = departed.into_iter().map(|node| node.id).collect();
        nodes = members
            .into_iter()
            .map(|n| (n.number, n.id, n.name().to_owned(), down_reason(n)))
            .collect();
    })?;
    nodes.sort_unstable();
    let queries = stream::iter(nodes).map(|(_, id, name, down_reason)| {
        let (node_api, left) = (&node_api, &left);
        async move {
            let mut answer = match down_reason {
                Some(reason) => Err(ApiError::unavailable(reason)),
                None => node_api.paths(Some(id), probe).await,
            };
            // Hide the paths to nodes that have left the cluster. Their peers keep trying those
            // paths until the nodes are removed.
            answer
                .iter_mut()
                .for_each(|response| response.paths.retain(|path| !left.contains(&path.node)));
            (id, name, answer)
        }
    });
    let mut report = api::NetworkPathsAndPorts::default();
    for (id, name, answer) in queries.buffered(CONCURRENCY).collect::<Vec<_>>().await {
        let paths = answer.iter().flat_map(|response| &response.paths);
        for path in paths.filter(|path| !path.source_ports.is_empty()) {
            let of_node = report.source_ports.entry(id.to_string()).or_default();
            of_node.insert(path.node.to_string(), path.source_ports.clone());
        }
        report.paths.nodes.push(node_paths(id, name, answer));
    }
    Ok(Json(report))
}

fn describe_down(node: &Node) -> String {
    let NodeStatus { state, message, .. } = &node.status;
    format!("node {} is {}: {message}", node.name(), state.name())
}

fn node_paths(id: NodeId, name: String, answer: Result<PathsResponse, ApiError>) -> api::NodePaths {
    let view = api::NodePaths { node_id: id.to_string(), name, ..api::NodePaths::default() };
    match answer {
        Err(error) => api::NodePaths { error: error.message, ..view },
        Ok(answer) => api::NodePaths {
            backend: answer.backend,
            address: answer.address.map(|address| address.to_string()).unwrap_or_default(),
            mtu: bytes(answer.mtu),
            paths: answer.paths.into_iter().map(path).collect(),
            advice: answer.advice,
            ..view
        },
    }
}

fn bytes(mtu: Option<Mtu>) -> u32 {
    mtu.map_or(0, Mtu::get)
}

fn path(report: PathReport) -> api::NetworkPath {
    let (state, reason) = match report.state {
        PathState::Up => ("up", String::new()),
        PathState::NoKeys(why) => ("no keys", why),
        PathState::Silent(why) => ("silent", why),
    };
    let (route, relay) = match report.route {
        PathRoute::Direct => ("direct", String::new()),
        PathRoute::Relayed { name, .. } => ("relayed", name),
        PathRoute::NoRelay => ("relayed", String::new()),
    };
    api::NetworkPath {
        node_id: report.node.to_string(),
        name: report.name,
        state: state.into(),
        reason,
        backend: report.backend,
        cipher: report.suite.map(|suite| suite.to_string()).unwrap_or_default(),
        epoch: report.epoch.map(|epoch| epoch.get()),
        key_age: report.keys_age_secs,
        sent_packets: report.tx_packets,
        sent_bytes: report.tx_bytes,
        received_packets: report.rx_packets,
        received_bytes: report.rx_bytes,
        replay_drops: report.replay_drops,
        auth_drops: report.auth_drops,
        mtu: bytes(report.mtu),
        probed_mtu: bytes(report.probed),
        round_trip: report.rtt_us,
        route: route.into(),
        relay,
        forwarded_packets: report.forwarded_packets,
        forwarded_bytes: report.forwarded_bytes,
        bpf_path: report.bpf.state.name().into(),
        bpf_sent_packets: report.bpf.tx_packets,
        bpf_received_packets: report.bpf.rx_packets,
        loss: report.loss,
    }
}

/// Summarizes how this node encrypts traffic to the nodes that `is_selected` selects. Returns
/// `None` if the node cannot report its paths in time.
pub(super) async fn local_summary(
    node_api: &Shared,
    is_selected: impl Fn(NodeId) -> bool,
) -> Option<api::EncryptionInfo> {
    let result = tokio::time::timeout(SUMMARY_TIMEOUT, node_api.paths(None, false)).await;
    let answer = result.ok()?.ok()?;
    let setting = read(node_api, |store| store.cluster.as_ref().map(|c| c.spec.encryption.suite));
    let setting = setting.ok().flatten().flatten();
    Some(summary(&answer, convert::cluster::cipher_name(setting), is_selected))
}

fn summary(
    answer: &PathsResponse,
    setting: &str,
    is_selected: impl Fn(NodeId) -> bool,
) -> api::EncryptionInfo {
    let paths = || answer.paths.iter().filter(|path| is_selected(path.node));
    let ciphers: BTreeSet<_> = paths().filter_map(|path| path.suite).collect();
    let ciphers: Vec<_> = ciphers.iter().map(|suite| suite.name()).collect();
    api::EncryptionInfo {
        backend: answer.backend.clone(),
        cipher: if ciphers.is_empty() { setting.to_owned() } else { ciphers.join(" and ") },
        epoch: paths().filter_map(|path| path.epoch).max().map(|epoch| epoch.get()),
        mtu: bytes(answer.mtu),
    }
}

/// Formats the encryption summary as an entry of `SecurityOptions` in `/info`. `docker info` shows
/// the `name` and the `profile` of each entry.
pub(super) fn security_option(info: &api::EncryptionInfo) -> String {
    let api::EncryptionInfo { backend, cipher, epoch: _, mtu } = info;
    let mut profile = match &backend[..] {
        "user" => format!("{cipher} by a process of meshd"),
        "kernel" => format!("{cipher} by the kernel"),
        _ => "this node cannot encrypt".to_owned(),
    };
    if *mtu > 0 {
        profile.push_str(&format!("; MTU {mtu}"));
    }
    format!("name=overlay-encryption,profile={profile}")
}

#[cfg(test)]
mod tests {
    use mesh_types::{Epoch, NodeNumber, Suite, path::BpfReport};

    use super::*;

    fn report(number: u64, suite: Option<Suite>, epoch: u64) -> PathReport {
        PathReport {
            node: NodeId::from_bits(u128::from(number)),
            number: NodeNumber::new(number).unwrap(),
            name: format!("n{number}"),
            backend: "user".into(),
            suite,
            epoch: Epoch::new(epoch).ok(),
            keys_age_secs: None,
            tx_packets: 0,
            tx_bytes: 0,
            rx_packets: 0,
            rx_bytes: 0,
            replay_drops: 0,
            auth_drops: 0,
            mtu: None,
            probed: None,
            rtt_us: None,
            state: PathState::Up,
            route: PathRoute::Direct,
            forwarded_packets: 0,
            forwarded_bytes: 0,
            bpf: BpfReport::default(),
            loss: None,
            source_ports: Vec::new(),
        }
    }

    #[test]
    fn a_summary_shows_the_ciphers_in_use_or_else_the_setting() {
        let (aes, chacha) = (Some(Suite::Aes256Gcm), Some(Suite::Chacha20Poly1305));
        let answer = PathsResponse {
            backend: "user".into(),
            address: None,
            mtu: Mtu::new(1408).ok(),
            paths: vec![report(2, aes, 4), report(3, chacha, 9), report(4, None, 1)],
            advice: Vec::new(),
        };
        let summary_for = |numbers: &[u128]| {
            summary(&answer, "auto", |node| numbers.iter().any(|n| node == NodeId::from_bits(*n)))
        };
        let all = summary_for(&[2, 3, 4]);
        assert_eq!((&*all.cipher, all.epoch), ("aes-256-gcm and chacha20-poly1305", Some(9)));
        assert_eq!(
            security_option(&summary_for(&[2])),
            "name=overlay-encryption,profile=aes-256-gcm by a process of meshd; MTU 1408"
        );
        let none = PathsResponse { backend: "none".into(), mtu: None, ..answer };
        let none = summary(&none, "auto", |_| false);
        let expected = "name=overlay-encryption,profile=this node cannot encrypt";
        assert_eq!(security_option(&none), expected);
        assert_eq!((&*none.cipher, none.epoch), ("auto", None));
    }
}
