//! Names the floating addresses that stay on a node that is drained or removed.
//!
//! A failed request is no error here, because it must not keep the operator from either.

use std::time::Duration;

use mesh_api::{FloatingAddress, Node};
use tokio::time::{Instant, sleep, timeout};

use crate::client::{Client, escape};

/// How long a drained node may take to hand its addresses over and report that.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(5);
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const MANUAL: &str = "See /usr/share/doc/mesh/docs/addresses.md#when-it-cannot-move";

/// Waits for a drained node's addresses to move, and warns of those that do not.
pub(super) async fn after_drain(client: &Client, node: &str) -> Option<String> {
    let deadline = Instant::now() + HAND_OVER_TIMEOUT;
    loop {
        let held = timeout(LIST_TIMEOUT, held(client, node)).await.ok()??;
        if Instant::now() >= deadline {
            return Some(format!(
                "node {node} still has floating address {held}: its meshd must run and reach the \
                 managers, and another node must be able to serve there. {MANUAL}"
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The warning for a removal. Fetch it first, because the node's reports go with it.
pub(super) async fn before_removal(client: &Client, node: &str) -> Option<String> {
    let held = timeout(LIST_TIMEOUT, held(client, node)).await.ok()??;
    Some(format!(
        "node {node} keeps floating address {held} until its meshd learns of the removal: if that \
         is stopped, start it or switch the machine off. {MANUAL}"
    ))
}

/// Lists the node's addresses, if it has any, also those whose lease has ended.
async fn held(client: &Client, node: &str) -> Option<String> {
    let all: Vec<FloatingAddress> = client.get("/mesh/addresses?reported=1").await.ok()?;
    if all.is_empty() {
        return None;
    }

    let node: Node = client.get(&format!("/nodes/{}", escape(node))).await.ok()?;
    let name = if node.spec.name.is_empty() { node.description.hostname } else { node.spec.name };
    let held = all.into_iter().filter(|address| address.nodes.contains(&name));
    let held = Vec::from_iter(held.map(|address| address.address));
    (!held.is_empty()).then(|| held.join(", "))
}
