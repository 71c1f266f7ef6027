//! Reads the warnings that `status` shows on a manager, and who really has the floating addresses.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use anyhow::Result;
use mesh_lab::http;
use nix::ifaddrs::getifaddrs;
use serde_json::Value;

use super::{
    services::{FLOATING, MOVING, OUTGOING},
    verdict::{Nodes, Status, Warning},
};
use crate::{
    cases::floating::bgp,
    cluster::{Cluster, field, list, text},
};

const TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Reader<'a> {
    c: &'a Cluster,
    /// The names of nodes and services, by id.
    names: BTreeMap<String, String>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(c: &'a Cluster) -> Result<Self> {
        let mut names = c.node_names()?;
        for service in list(&c.api("GET", "/services")?) {
            names.insert(field(service, "ID")?, field(&service["Spec"], "Name")?);
        }
        Ok(Self { c, names })
    }

    /// `at` is the time before the call, so that a slow reader makes no warning late.
    pub(super) fn read(&self, manager: &str, at: Duration) -> Status {
        Status { at, holders: self.holders(), warnings: self.warnings(manager) }
    }

    pub(super) fn has_quorum(&self, manager: &str) -> bool {
        self.get(manager, "/swarm").is_some()
    }

    fn warnings(&self, manager: &str) -> Option<Vec<Warning>> {
        if !self.has_quorum(manager) {
            return None;
        }

        let name = |id: &Value| self.names.get(id.as_str()?).cloned();
        let convert = |warning: &Value| {
            let nodes = list(&warning["NodeIDs"]).iter().chain([&warning["PeerID"]]);
            Warning {
                kind: text(&warning["Kind"]).unwrap_or_default(),
                nodes: nodes.filter_map(name).collect(),
                service: name(&warning["ServiceID"]),
                text: text(&warning["Text"]).unwrap_or_default(),
            }
        };
        Some(list(&self.get(manager, "/mesh/warnings")?).iter().map(convert).collect())
    }

    fn get(&self, manager: &str, path: &str) -> Option<Value> {
        let socket = self.c.lab.places().socket(manager);
        let answer = http::send(&socket, "GET", path, b"", TIMEOUT).ok()?;
        if answer.status == 200 { answer.json().ok() } else { None }
    }

    fn holders(&self) -> BTreeMap<IpAddr, Nodes> {
        let floating = [FLOATING[0].1, FLOATING[1].1, MOVING, OUTGOING].concat();
        let mut holders: BTreeMap<IpAddr, Nodes> = BTreeMap::new();

        for node in self.c.lab.nodes() {
            // A crashed node has no namespace, and so no address.
            let own = self.c.lab.inside(&node.name, own_addresses).unwrap_or_default();
            for address in own.into_iter().filter(|address| floating.contains(address)) {
                holders.entry(address).or_default().insert(node.name.clone());
            }
        }

        for address in bgp::ROUTED {
            holders.insert(address, bgp::next_hops(self.c, address).unwrap_or_default());
        }
        holders
    }
}

fn own_addresses() -> Result<Vec<IpAddr>> {
    let mut addresses = Vec::new();
    for address in getifaddrs()?.filter_map(|entry| entry.address) {
        addresses.extend(address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip())));
        addresses.extend(address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())));
    }
    Ok(addresses)
}
