//! Names the services and containers whose ports do not fit into this node's maps.

use mesh_control::warnings::Kind;
use mesh_dataplane::ports::Publisher;

use super::{finding::Finding, sources::Sources};

/// More would crowd out the node's other warnings.
const NAMED_MAX: usize = 8;
/// A task that fails for lack of room is gone by then, and has the reason as its error.
const POLLS: u64 = 2;

pub(super) fn poll(sources: &Sources<'_>) -> Vec<Finding> {
    let activity = sources.dataplane.activity.borrow();
    let shortages = &activity.port_shortages;

    let mut found = Vec::new();
    for shortage in shortages.iter().take(NAMED_MAX) {
        let name = &shortage.name;
        let (service, text) = match shortage.publisher {
            Publisher::Service(id) => (Some((id, name.clone())), shortage.to_string()),
            Publisher::Task(_) => (None, format!("container {name}: {shortage}")),
        };
        found.push(Finding::new(Kind::PortRoom, POLLS, name, &text).with_service(service));
    }

    let rest = Vec::from_iter(shortages.iter().skip(NAMED_MAX).map(|one| one.name.as_str()));
    if !rest.is_empty() {
        let text = format!("the ports of {} more do not fit: {}", rest.len(), rest.join(", "));
        found.push(Finding::new(Kind::PortRoom, POLLS, "", &text));
    }
    found
}
