//! Names the floating and routed addresses that stay on a node that is drained or removed.
//!
//! A failed request is only a warning here, because it must not keep the operator from either.

use std::time::Duration;

use anyhow::{Context, Error, Result};
use mesh_api::{FloatingAddress, Node, Swarm};
use mesh_types::floating::{AddressPool, BGP_LABEL, POOL_LABEL, needs_bgp};
use tokio::time::{Instant, sleep, timeout};

use crate::client::{Client, escape, is_missing};

/// How long a drained node may take to hand its addresses over and report that.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(5);
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const MANUAL: &str = "See /usr/share/doc/mesh/docs/addresses.md#when-it-cannot-move";
const ROUTED_MANUAL: &str = "See /usr/share/doc/mesh/docs/bgp.md#which-nodes-announce-it";

/// A node's addresses, also those whose lease has ended.
#[derive(Default)]
struct Held {
    floating: Vec<String>,
    routed: Vec<String>,
    /// Whether a router may send it clients in a way that mesh does not see.
    is_routed_without_bgp: bool,
}

/// Waits for a drained node's addresses to move, and warns of those that do not.
pub(super) async fn after_drain(client: &Client, node: &str) -> Vec<String> {
    let deadline = Instant::now() + HAND_OVER_TIMEOUT;
    let held = loop {
        let is_late = Instant::now() >= deadline;
        match Held::read(client, node).await {
            Ok(held) if is_late || held.is_empty() => break held,
            Err(error) if is_late => return vec![unchecked(node, &error)],
            _ => sleep(POLL_INTERVAL).await,
        }
    };

    let mut warnings = Vec::new();
    if !held.floating.is_empty() {
        warnings.push(format!(
            "node {node} still has floating address {}: its meshd must run and reach the \
             managers, and another node must be able to serve there. {MANUAL}",
            held.floating.join(", ")
        ));
    }
    if !held.routed.is_empty() {
        warnings.push(format!(
            "node {node} still has routed address {}: its meshd must run and reach the managers, \
             and a fit node with a BGP session must announce the address. {ROUTED_MANUAL}",
            held.routed.join(", ")
        ));
    }
    warnings.extend(held.unseen_routes(node));
    warnings
}

/// The warnings for a removal. Fetch them first, because the node's reports go with it.
pub(super) async fn before_removal(client: &Client, node: &str) -> Vec<String> {
    let held = match Held::read(client, node).await {
        Ok(held) => held,
        Err(error) => return vec![unchecked(node, &error)],
    };
    let kinds = [("floating", &held.floating, MANUAL), ("routed", &held.routed, ROUTED_MANUAL)];

    let mut warnings = Vec::new();
    for (kind, addresses, manual) in kinds {
        if !addresses.is_empty() {
            warnings.push(format!(
                "node {node} keeps {kind} address {} until its meshd learns of the removal: if \
                 that is stopped, start it or switch the machine off. {manual}",
                addresses.join(", ")
            ));
        }
    }
    warnings.extend(held.unseen_routes(node));
    warnings
}

fn unchecked(node: &str, error: &Error) -> String {
    format!(
        "cannot check whether node {node} still has a floating or routed address: {error:#}; see \
         `meshctl status` before you switch it off"
    )
}

impl Held {
    async fn read(client: &Client, node: &str) -> Result<Self> {
        let held = timeout(LIST_TIMEOUT, Self::request(client, node)).await;
        match held.context("the manager does not answer")? {
            // A node that does not exist holds no addresses.
            Err(error) if is_missing(&error) => Ok(Self::default()),
            held => held,
        }
    }

    async fn request(client: &Client, node: &str) -> Result<Self> {
        let all: Vec<FloatingAddress> = client.get("/mesh/addresses?reported=1").await?;
        if all.is_empty() {
            return Ok(Self::default());
        }

        let pool = address_pool(client).await?;
        let node: Node = client.get(&format!("/nodes/{}", escape(node))).await?;
        let name =
            if node.spec.name.is_empty() { &node.description.hostname } else { &node.spec.name };

        let engine = &node.description.engine;
        let label = node.spec.labels.get(BGP_LABEL).or_else(|| engine.labels.get(BGP_LABEL));
        let is_routed_without_bgp = pool.has_routed() && !needs_bgp(label.map(String::as_str));

        let own = all.into_iter().filter(|entry| entry.nodes.contains(name));
        let is_routed = |text: &String| text.parse().is_ok_and(|address| pool.is_routed(address));
        let (routed, floating) = own.map(|entry| entry.address).partition(is_routed);
        Ok(Self { floating, routed, is_routed_without_bgp })
    }

    fn unseen_routes(&self, node: &str) -> Option<String> {
        if !self.is_routed_without_bgp {
            return None;
        }

        Some(format!(
            "node {node} has {BGP_LABEL}=false, so the router may still send it the clients of \
             routed addresses: check that its routes lead to other nodes. See \
             /usr/share/doc/mesh/docs/bgp.md#without-bgp"
        ))
    }

    fn is_empty(&self) -> bool {
        self.floating.is_empty() && self.routed.is_empty()
    }
}

async fn address_pool(client: &Client) -> Result<AddressPool> {
    let swarm: Swarm = client.get("/swarm").await?;
    let label = swarm.spec.labels.get(POOL_LABEL);
    Ok(label.and_then(|pool| pool.parse().ok()).unwrap_or_default())
}
