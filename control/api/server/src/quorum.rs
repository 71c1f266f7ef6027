//! Refuses to demote or remove a manager if the others would be left without a quorum.

use mesh_control::{
    command::Rejection,
    model::{Node, Role},
};
use mesh_types::{NodeId, NodeNumber};

use super::{
    error::ApiError,
    node_api::Leadership,
    shared::{Shared, read},
};

/// How a node stops being a manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Departure {
    /// The node becomes a worker. It keeps taking part in raft until its vote has been removed.
    Demotion,
    /// The node is removed from the cluster. The other managers ignore it at once, but raft still
    /// counts it when it computes the quorum.
    Removal,
}

/// Refuses to demote or remove node `id` if that would break the quorum.
///
/// This probes the managers instead of relying on their heartbeats, which still show a manager as
/// reachable just after it has died.
pub(super) async fn check(
    node_api: &Shared,
    id: NodeId,
    departure: Departure,
) -> Result<(), ApiError> {
    let (node, others) = read(node_api, |store| {
        let managers = store.nodes.values().filter(|node| node.spec.role == Role::Manager);
        let others: Vec<Node> = managers.filter(|node| node.id != id).cloned().collect();
        (store.nodes.get(&id).cloned(), others)
    })?;
    // Nothing to check for an unknown node or the last manager: the store will refuse the change
    // itself, with Docker's message.
    let Some(node) = node.filter(|_| !others.is_empty()) else { return Ok(()) };
    // A worker needs the check too if it was just demoted and still has its raft vote.
    let votes = node_api.leadership().is_some_and(|known| known.voters.contains(&node.number));
    if node.spec.role == Role::Worker && !votes {
        return Ok(());
    }
    let probed = node_api.probe_managers().await.ok_or_else(ApiError::no_leader)?;
    if preserves_quorum(&probed, node.number, others.len(), departure) {
        return Ok(());
    }
    let silent = others.iter().filter(|other| !probed.reachable.contains(&other.number));
    let silent: Vec<&str> = silent.map(Node::name).collect();
    Err(Rejection::Precondition(refusal(node.name(), &silent, departure)).into())
}

/// Whether enough managers answered the probe to form a quorum without `leaving`. `staying` is the
/// number of managers that would remain.
fn preserves_quorum(
    probed: &Leadership,
    leaving: NodeNumber,
    staying: usize,
    departure: Departure,
) -> bool {
    let answered = probed.voters.intersection(&probed.reachable);
    let others = answered.filter(|number| **number != leaving).count();
    match departure {
        Departure::Demotion => others > staying / 2,
        Departure::Removal => others >= probed.quorum || !probed.voters.contains(&leaving),
    }
}

fn refusal(name: &str, silent: &[&str], departure: Departure) -> String {
    // Keep Docker's words "can't remove member from the raft": clients search for them.
    let summary = match departure {
        Departure::Demotion => {
            format!("node {name} can't be demoted: can't remove member from the raft")
        }
        Departure::Removal => format!("node {name} can't be removed"),
    };
    let remedy = match (silent, departure) {
        ([], Departure::Removal) => {
            "First `node demote` it and wait until it is a worker".to_owned()
        }
        ([], Departure::Demotion) => {
            "The set of managers is changing: try again in a moment".to_owned()
        }
        _ => format!(
            "Unreachable managers: {}. Bring them back, or first remove those that are gone for \
             good with `node rm --force`",
            silent.join(", ")
        ),
    };
    format!(
        "{summary}: this would result in a loss of quorum. {remedy}. \
         See /usr/share/doc/mesh/docs/managers.md#add-remove-replace"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_needs_a_quorum_of_all_and_a_demotion_of_the_rest() {
        let number = |n: u64| NodeNumber::new(n).unwrap();
        // In each row, nodes `1..=voters` are raft voters and nodes `1..=answer` are reachable.
        // `demoted` and `removed` are the expected results: whether `node` may be demoted, and
        // whether it may be removed.
        for (voters, answer, quorum, node, demoted, removed) in [
            (2, 2, 2, 1, true, false),
            (2, 2, 2, 2, true, false),
            (2, 3, 2, 3, true, true),
            (3, 3, 2, 1, true, true),
            (3, 2, 2, 2, false, false),
            (3, 2, 2, 3, true, true),
            // Only node 1 responds. Node 2 may be neither demoted nor removed: it may just be slow,
            // and the quorum may depend on it.
            (3, 1, 2, 2, false, false),
            (4, 4, 3, 1, true, true),
            (4, 3, 3, 1, true, false),
            // The quorum is 3 of these 3 voters, because raft still counts a fourth manager that
            // was just removed.
            (3, 3, 3, 1, true, false),
        ] {
            let probed = Leadership {
                voters: (1..=voters).map(number).collect(),
                quorum,
                leader: number(1),
                reachable: (1..=answer).map(number).collect(),
            };
            let staying = (1..=voters).filter(|voter| *voter != node).count();
            let allowed = [Departure::Demotion, Departure::Removal]
                .map(|departure| preserves_quorum(&probed, number(node), staying, departure));
            assert_eq!(allowed, [demoted, removed], "{node} of {probed:?}");
        }
    }
}
