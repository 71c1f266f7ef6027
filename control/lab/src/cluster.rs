//! Forms the cluster of a lab through the API, as an operator would.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use mesh_types::error_chain;
use serde_json::{Value, json};

use crate::{
    host::{Places, wait_for},
    http,
    record::Record,
    shape::Shape,
    topology::{Member, Role},
};

/// The managers' port.
pub(crate) const MANAGER_PORT: u16 = 2377;
/// How long nodes may take to be Ready. We promise 10 s, but allow more for a loaded machine.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// The address that a manager advertises. A manager behind a home router serves only the nodes of
/// its own LAN, so it advertises its private address.
fn advertised_address(record: &Record, node: &Member) -> IpAddr {
    match record.layout.shape(&node.name) {
        Shape::Home(_) => record.layout.local_address(node).into(),
        _ => record.topology.underlay.of(node),
    }
}

/// A request to create or join a cluster, with the addresses that a user would have to type.
fn request(record: &Record, node: &Member, joins: bool) -> Value {
    let (advertise, listen) = match record.layout.shape(&node.name) {
        // Behind a cloud's NAT, the public address is on none of the node's interfaces. The daemon
        // cannot detect it, so pass it explicitly.
        Shape::Nat(_) => (node.address.to_string(), record.layout.local_address(node)),
        // The node has two interfaces. A joining node picks the one that leads to the manager, but
        // the first node must be told which address to advertise.
        Shape::Flat if !joins => {
            (advertised_address(record, node).to_string(), Ipv4Addr::UNSPECIFIED)
        }
        _ => (String::new(), Ipv4Addr::UNSPECIFIED),
    };
    json!({"AdvertiseAddr": advertise, "ListenAddr": format!("{listen}:{MANAGER_PORT}")})
}

/// Creates a single-node cluster on `first`.
pub(crate) fn init(places: &Places, record: &Record, first: &Member) -> Result<()> {
    let mut body = request(record, first, false);
    body["Spec"] = json!({});
    http::call(&places.socket(&first.name), "POST", "/swarm/init", Some(&body))
        .with_context(|| format!("create a cluster on {}", first.name))?;
    Ok(())
}

/// Joins `nodes` to the cluster of `first`, all at once.
pub(crate) fn join(
    places: &Places,
    record: &Record,
    first: &Member,
    nodes: &[Member],
) -> Result<()> {
    if nodes.is_empty() {
        return Ok(());
    }
    let swarm = http::call(&places.socket(&first.name), "GET", "/swarm", None)
        .with_context(|| format!("read the join tokens from {}", first.name))?;
    thread::scope(|scope| {
        let joins: Vec<_> = nodes
            .iter()
            .map(|node| {
                let tokens = &swarm["JoinTokens"];
                scope.spawn(move || join_one(places, record, first, node, tokens))
            })
            .collect();
        joins.into_iter().try_for_each(|j| j.join().map_err(|_| anyhow!("a join panicked"))?)
    })
}

fn join_one(
    places: &Places,
    record: &Record,
    first: &Member,
    node: &Member,
    tokens: &Value,
) -> Result<()> {
    let role = if node.role == Role::Manager { "Manager" } else { "Worker" };
    let mut body = request(record, node, true);
    body["RemoteAddrs"] = json!([SocketAddr::new(advertised_address(record, first), MANAGER_PORT)]);
    body["JoinToken"] = tokens[role].clone();
    http::call(&places.socket(&node.name), "POST", "/swarm/join", Some(&body))
        .with_context(|| format!("join {} to the cluster of {}", node.name, first.name))?;
    Ok(())
}

/// Finds a manager among `nodes` that has a quorum, and can therefore serve requests.
pub(crate) fn find_manager<'a>(places: &Places, nodes: &'a [Member]) -> Option<&'a Member> {
    nodes.iter().find(|node| http::call(&places.socket(&node.name), "GET", "/nodes", None).is_ok())
}

/// Whether the node's daemon reports that it is in a cluster.
pub(crate) fn is_in_cluster(places: &Places, node: &Member) -> bool {
    http::call(&places.socket(&node.name), "GET", "/info", None)
        .is_ok_and(|info| info["Swarm"]["LocalNodeState"] == "active")
}

/// Removes `node` from the cluster of `manager`. An `active` node leaves the cluster first.
pub(crate) fn remove(places: &Places, manager: &Member, node: &Member, active: bool) -> Result<()> {
    let id = id_of(places, manager, &node.name)?;
    if active {
        http::call(&places.socket(&node.name), "POST", "/swarm/leave?force=true", None)
            .with_context(|| format!("make {} leave the cluster", node.name))?;
    }
    let Some(id) = id else { return Ok(()) };
    let path = format!("/nodes/{id}?force=true");
    let mut last_error = String::new();
    let removed =
        wait_for(&format!("{} to remove {}", manager.name, node.name), READY_TIMEOUT, || {
            // Retry after an error, because the quorum may be lost briefly while the set of
            // managers changes.
            if let Err(e) = http::call(&places.socket(&manager.name), "DELETE", &path, None) {
                last_error = error_chain(&e);
            }
            Ok(matches!(id_of(places, manager, &node.name), Ok(None)))
        });
    removed.with_context(|| format!("the last error from {}: {last_error}", manager.name))
}

fn id_of(places: &Places, manager: &Member, name: &str) -> Result<Option<String>> {
    let listed = http::call(&places.socket(&manager.name), "GET", "/nodes", None)?;
    let listed = listed.as_array().map(Vec::as_slice).unwrap_or_default();
    let node = listed.iter().find(|entry| entry["Description"]["Hostname"] == name);
    Ok(node.and_then(|entry| entry["ID"].as_str()).map(str::to_owned))
}

/// Waits until the manager `first` lists all `nodes` as ready. Those that are managers must also be
/// listed as reachable.
pub(crate) fn wait_until_ready(places: &Places, first: &Member, nodes: &[Member]) -> Result<()> {
    let socket = places.socket(&first.name);
    let mut waiting: Vec<_> = nodes.iter().map(|node| &node.name).collect();
    let waited = wait_for("all nodes to be Ready", READY_TIMEOUT, || {
        // Retry after an error, because the quorum may be lost briefly while managers join.
        let Ok(listed) = http::call(&socket, "GET", "/nodes", None) else { return Ok(false) };
        waiting = nodes.iter().filter(|node| !is_ready(&listed, node)).map(|n| &n.name).collect();
        Ok(waiting.is_empty())
    });
    waited.with_context(|| {
        format!("still not Ready: {waiting:?}; see their logs in {}", places.state.display())
    })
}

fn is_ready(listed: &Value, node: &Member) -> bool {
    let listed = listed.as_array().map(Vec::as_slice).unwrap_or_default();
    listed.iter().any(|entry| {
        entry["Description"]["Hostname"] == node.name.as_str()
            && entry["Status"]["State"] == "ready"
            && (node.role != Role::Manager || entry["ManagerStatus"]["Reachability"] == "reachable")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::Topology;

    #[test]
    fn a_manager_is_ready_once_it_is_reachable_too() {
        let nodes: Vec<_> =
            Topology { managers: 1, workers: 1, ..Topology::FIVE }.nodes().collect();
        let listed = json!([
            {"Description": {"Hostname": "m1"}, "Status": {"State": "ready"},
             "ManagerStatus": {"Reachability": "unknown"}},
            {"Description": {"Hostname": "w1"}, "Status": {"State": "ready"}},
        ]);
        assert!(!is_ready(&listed, &nodes[0]));
        assert!(is_ready(&listed, &nodes[1]));
        assert!(!is_ready(&json!([]), &nodes[1]));
        assert!(!is_ready(&Value::Null, &nodes[1]));
    }
}
