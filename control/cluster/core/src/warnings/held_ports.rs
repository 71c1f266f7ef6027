//! Warnings about published ports that another program on a node bound first. On that node, the
//! service does not answer on those ports.

use std::collections::BTreeMap;

pub use mesh_types::binding::{CONTAINER_HOLDER as CONTAINER, NO_ROOM};

use super::text::listed;
use crate::{model::Service, store::Store};

/// The name of the program that holds each port, keyed like `22/tcp`.
pub type Held = BTreeMap<String, String>;

/// The step that follows once a holder has stopped. A host program keeps its port while it
/// restarts, but a container's port passes to the service by itself.
#[must_use]
pub fn further_step(holder: &str) -> &'static str {
    if holder.starts_with(CONTAINER) { "" } else { " and publish the port again" }
}

/// Returns warnings about the service's published ports that other programs occupy. It uses the
/// port conflicts that the nodes last reported to the store.
#[must_use]
pub fn known(store: &Store, service: &Service) -> Vec<String> {
    if service.ports.is_empty() {
        return Vec::new();
    }
    let nodes = store.nodes.values();
    let reports = nodes.map(|node| (node.name(), node.is_down(), &node.description.held_ports));
    warnings(service, &reports.collect::<Vec<_>>())
}

/// One sentence for each program that occupies ports of the service, naming the ports and nodes.
/// Each entry of `nodes` has a node's name, whether the node is down, and the ports that other
/// programs occupy there.
#[must_use]
pub fn warnings(service: &Service, nodes: &[(&str, bool, &Held)]) -> Vec<String> {
    let ports = service.ports.iter().map(|port| {
        let port = format!("{}/{}", port.published, port.protocol);
        let answers = nodes.iter().any(|(_, down, held)| !down && !held.contains_key(&port));
        (port, answers)
    });
    let ports: Vec<(String, bool)> = ports.collect();
    let mut groups: BTreeMap<(&str, bool, Vec<&str>), Vec<&str>> = BTreeMap::new();
    for (node, _, held) in nodes {
        let mut programs: BTreeMap<(&str, bool), Vec<&str>> = BTreeMap::new();
        for (port, answers) in &ports {
            if let Some(program) = held.get(port).filter(|holder| *holder != NO_ROOM) {
                programs.entry((program, *answers)).or_default().push(port);
            }
        }
        for ((program, answers), ports) in programs {
            groups.entry((program, answers, ports)).or_default().push(node);
        }
    }
    let sentence = |((program, answers, ports), nodes): ((&str, bool, Vec<&str>), Vec<&str>)| {
        let elsewhere = if answers { "but on other nodes" } else { "nor anywhere else" };
        format!(
            "{program} had port {} first on {}: the service does not answer there, {elsewhere}. To \
             change that, stop {program} there{}",
            listed(&ports),
            listed(&nodes),
            further_step(program)
        )
    };
    groups.into_iter().map(sentence).collect()
}
