//! Lists the published ports that do not lead to their service on this node.

use std::collections::BTreeMap;

use mesh_dataplane::{Answers, PortKey};
use mesh_linux::Engine;
use mesh_net_types::binding::{CONTAINER_HOLDER, NO_ROOM};

/// Each such port, with the name of the host program or standalone container that had it first.
pub(super) fn of(engine: &Engine) -> BTreeMap<String, String> {
    let mut held: BTreeMap<PortKey, String> = BTreeMap::new();

    // One port is enough for the zone to leave this node out.
    for shortage in engine.port_shortages().iter().filter(|shortage| shortage.is_total) {
        held.insert(shortage.first, NO_ROOM.to_owned());
    }

    // The managers limit the length of a holder's name.
    for (port, name) in engine.ports_held_by_containers() {
        held.insert(*port, format!("{CONTAINER_HOLDER}{name:.64}"));
    }

    for port in engine.ports().filter(|port| port.answers == Answers::Nowhere) {
        held.insert((port.protocol, port.port), port.program.clone().unwrap_or_default());
    }

    held.into_iter().map(|((protocol, port), name)| (format!("{port}/{protocol}"), name)).collect()
}
