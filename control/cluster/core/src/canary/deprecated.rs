//! What release 0.4 exported with another signature.

use mesh_types::{NodeId, load::LoadsResponse};

use super::{Comparison, Loads, compare_versions};
use crate::{model::Service, store::Store};

#[doc(hidden)]
#[deprecated(note = "use `compare_versions`")]
#[must_use]
pub fn compare(
    store: &Store,
    service: &Service,
    loads: &[&LoadsResponse],
    now_ms: u64,
) -> Option<Comparison> {
    let mut by_node: Loads<'_> = (0..).map(NodeId::from_bits).zip(loads.iter().copied()).collect();

    // The caller does not say which nodes have answered, so all count as if they had.
    let nothing = LoadsResponse { counts_answers: true, ..LoadsResponse::default() };
    for node in store.tasks.of(service.id).filter_map(|task| task.node) {
        by_node.entry(node).or_insert(&nothing);
    }
    compare_versions(store, service, &by_node, now_ms)
}
