//! `/nodes`.

use std::collections::BTreeSet;

use axum::{
    Json,
    extract::{Path, State},
};
use mesh_api as api;
use mesh_control::{
    command::{Command, Rejection},
    model::{Node, Role},
    store::Store,
};
use mesh_types::{NodeNumber, Revision};

use super::{
    ApiError, Shared, convert, find,
    node_api::Leadership,
    read,
    request::{Body, Params},
};

/// `GET /nodes`.
pub(super) async fn list(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Json<Vec<api::Node>>, ApiError> {
    let filters = params.filters(&["id", "name", "role", "membership", "label", "node.label"])?;
    filters.only("role", &["worker", "manager"])?;
    filters.only("membership", &["accepted", "pending"])?;
    let leadership = node_api.leadership();
    let nodes = read(&node_api, |store| {
        let cluster = store.cluster.as_ref();
        let keep = |node: &&Node| {
            filters.any("id", |id| node.id.to_string().starts_with(id))
                && filters.any("name", |name| node.name().starts_with(name))
                && filters.any("role", |role| role == node.spec.role.name())
                && filters.any("membership", |membership| membership == "accepted")
                && filters.labels("label", &node.description.engine_labels)
                && filters.labels("node.label", &node.spec.labels)
        };
        store
            .nodes
            .values()
            .filter(keep)
            .map(|node| convert::node::node(node, cluster, leadership.as_ref()))
            .collect()
    })?;
    Ok(Json(nodes))
}

/// `GET /nodes/{id}`.
pub(super) async fn inspect(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
) -> Result<Json<api::Node>, ApiError> {
    let leadership = node_api.leadership();
    read(&node_api, |store| {
        let node = find::node(store, &id)?;
        Ok(Json(convert::node::node(node, store.cluster.as_ref(), leadership.as_ref())))
    })?
}

/// `POST /nodes/{id}/update`.
pub(super) async fn update(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    params: Params,
    body: Body,
) -> Result<(), ApiError> {
    let version = params.version("node")?;
    let version = Revision::new(version).map_err(|err| ApiError::bad_request(err.to_string()))?;
    let sent: api::NodeSpec = body.parse()?;
    let spec = convert::node::spec(sent)?;
    let reachable = node_api.leadership().map(|known| known.reachable).unwrap_or_default();
    let id = read(&node_api, |store| {
        let node = find::node(store, &id)?;
        let demoted = node.spec.role == Role::Manager && spec.role == Role::Worker;
        if demoted && !keeps_quorum(store, node, &reachable) {
            return Err(ApiError::from(Rejection::Precondition(
                "can't remove member from the raft: this would result in a loss of quorum".into(),
            )));
        }
        Ok(node.id)
    })??;
    node_api.propose(Command::UpdateNode { id, version, spec }).await?;
    Ok(())
}

/// Whether a majority of the managers that stay answers. Without any it is the last one: the store
/// has another word for that.
fn keeps_quorum(store: &Store, without: &Node, reachable: &BTreeSet<NodeNumber>) -> bool {
    let stay = |node: &&Node| node.spec.role == Role::Manager && node.id != without.id;
    let stay: Vec<&Node> = store.nodes.values().filter(stay).collect();
    let answer = stay.iter().filter(|node| reachable.contains(&node.number)).count();
    stay.is_empty() || answer > stay.len() / 2
}

/// Whether the others are no majority without this voter. They stop hearing a removed node at once,
/// while its vote still counts: a leader could not even hand over, and a follower may lead by then.
/// One that does not answer is not missed, however few the others are.
fn is_needed(node: NodeNumber, known: &Leadership) -> bool {
    let answer: Vec<_> = known.voters.intersection(&known.reachable).collect();
    answer.contains(&&node) && answer.len() <= known.quorum
}

/// `DELETE /nodes/{id}`.
pub(super) async fn remove(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    params: Params,
) -> Result<(), ApiError> {
    let force = params.flag("force");
    let leadership = node_api.leadership();
    let id = read(&node_api, |store| {
        let node = find::node(store, &id)?;
        // By its vote, not its role: one that was just demoted still has it.
        let needed = leadership.as_ref().is_some_and(|known| is_needed(node.number, known));
        let stays = |other: &Node| other.spec.role == Role::Manager && other.id != node.id;
        // The store refuses the last manager, and without force every one, in Docker's words.
        if force && needed && store.nodes.values().any(stays) {
            return Err(ApiError::from(Rejection::Precondition(format!(
                "node {} can't be removed: this would result in a loss of quorum. First `node \
                 demote` it and wait until it is a worker; if that is refused, bring back or \
                 remove the managers that `node ls` shows as Unreachable. \
                 See /usr/share/doc/mesh/docs/managers.md#add-remove-replace",
                node.name()
            ))));
        }
        Ok(node.id)
    })??;
    node_api.propose(Command::RemoveNode { id, force }).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voter_is_needed_unless_the_others_are_a_majority_of_all() {
        let number = |n: u64| NodeNumber::new(n).unwrap();
        // The nodes up to the first number vote, those up to the second answer.
        for (voters, answer, quorum, node, needed) in [
            (2, 2, 2, 1, true),
            (2, 2, 2, 2, true),
            (2, 3, 2, 3, false),
            (3, 3, 2, 1, false),
            (3, 2, 2, 2, true),
            (3, 2, 2, 3, false),
            (4, 4, 3, 1, false),
            (4, 3, 3, 1, true),
            // A fourth was just removed, and its vote still counts.
            (3, 3, 3, 1, true),
        ] {
            let known = Leadership {
                voters: (1..=voters).map(number).collect(),
                quorum,
                leader: number(1),
                reachable: (1..=answer).map(number).collect(),
            };
            assert_eq!(is_needed(number(node), &known), needed, "{node} of {known:?}");
        }
    }
}
