//! Plans the doctor's test of [large frames](crate::frames), and turns its results into findings.
//!
//! The doctor changes nothing, so it sends between the namespaces of tasks that already run. A NIC
//! treats all peers alike, so each node is tested with one peer on each kind of network.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api::{Finding, Verdict};
use mesh_control::{model::Task, store::Store};
use mesh_types::{
    NetworkId, NodeId, TaskId,
    doctor::TunnelState,
    measure::{Nic, Place},
    task::InterfaceKind,
    traffic::Identity,
};

use super::{
    finding::finding, paths::PADDING, responses::Responses, results::PlanResults, state::runs,
};
use crate::{
    frames::{self, Conclusion, End, Frames, Path},
    policy::workloads::Workloads,
};

/// How many partners are considered for a node. In a large cluster whose paths are all faulty,
/// trying every pair would take long.
const CANDIDATES_MAX: usize = 16;

/// Two tasks on one network, between which TCP is sent in both directions.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Pair {
    path: Path,
    pub ends: [TaskEnd; 2],
}

/// One task of a [`Pair`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct TaskEnd {
    pub node: NodeId,
    /// The node's name.
    pub name: String,
    pub place: Place,
    task: TaskId,
}

/// Chooses the pairs to test. Paths on which `results` already show a fault are left out.
pub fn plan(store: &Store, results: &PlanResults) -> Vec<Pair> {
    let workloads = Workloads::from_store(store);
    // Network policy, or a firewall that a task has set up itself, would look like a broken path.
    let is_open = |task: &&Task| {
        let container = &task.spec.container;
        let policy = workloads.get(Identity::of_service(task.service)).map(|it| &it.policy);
        policy.is_some_and(|it| it.inbound.is_none() && it.outbound.is_none())
            && container.cap_add.is_empty()
            && !container.host_access.privileged
    };
    let mut networks: BTreeMap<(Path, NetworkId), BTreeMap<NodeId, TaskEnd>> = BTreeMap::new();
    for task in store.tasks.values().filter(|task| runs(task)).filter(is_open) {
        let Some(node) = task.node.filter(|node| store.nodes.contains_key(node)) else { continue };
        for lease in &task.leases {
            let InterfaceKind::Overlay { network, .. } = lease.kind else { continue };
            let Some(found) = store.networks.get(&network) else { continue };
            let path = if found.spec.encrypted { Path::Encrypted } else { Path::Clear };
            networks.entry((path, network)).or_default().entry(node).or_insert_with(|| {
                let place = Place::Task(lease.endpoint, lease.address.ip());
                TaskEnd { node, name: store.node_name(node), place, task: task.id }
            });
        }
    }
    let networks =
        networks.into_iter().map(|((path, _), ends)| (path, ends.into_values().collect()));
    pair_up(networks, |path, a, b| {
        is_sound(&results.answers, path, a, b) && is_sound(&results.answers, path, b, a)
    })
}

/// Gives each node one partner on each kind of network, preferably one that has none yet.
fn pair_up(
    networks: impl Iterator<Item = (Path, Vec<TaskEnd>)>,
    is_usable: impl Fn(Path, NodeId, NodeId) -> bool,
) -> Vec<Pair> {
    let (mut pairs, mut covered) = (Vec::new(), BTreeSet::new());
    for (path, ends) in networks {
        for (at, one) in ends.iter().enumerate() {
            if covered.contains(&(path, one.node)) {
                continue;
            }
            let fits = |it: &&TaskEnd| it.node != one.node && is_usable(path, one.node, it.node);
            let next = || ends.iter().cycle().skip(at + 1).take(ends.len().min(CANDIDATES_MAX));
            let fresh = next().filter(|it| !covered.contains(&(path, it.node))).find(fits);
            if let Some(other) = fresh.or_else(|| next().find(fits)) {
                covered.extend([(path, one.node), (path, other.node)]);
                pairs.push(Pair { path, ends: [one.clone(), other.clone()] });
            }
        }
    }
    pairs
}

/// Whether the probes of `from` reach `to`, also at the full size that their links allow.
fn is_sound(answers: &Responses, path: Path, from: NodeId, to: NodeId) -> bool {
    let facts = |node| answers.get(&node).and_then(|it| it.answer.node.as_ref());
    let (Some(own), Some(peer)) = (facts(from), facts(to)) else { return false };
    own.paths.iter().find(|it| it.peer == to).is_some_and(|it| {
        let tunnel = if path == Path::Clear { Some(&it.clear) } else { it.encrypted.as_ref() };
        tunnel.is_some_and(|tunnel| tunnel.state == TunnelState::Answered)
            && it.carries.is_none_or(|size| size.get() + PADDING >= own.mtu.min(peer.mtu).get())
    })
}

impl Pair {
    /// Whether both tasks still run. If one has ended during the test, its silence means nothing.
    pub fn runs(&self, store: &Store) -> bool {
        self.ends.iter().all(|end| store.tasks.get(&end.task).is_some_and(runs))
    }

    /// Turns a test into findings. For each end, `sent` has its NIC and what it sent. An error says
    /// why the test could not be run.
    pub fn evaluate(&self, sent: Result<[(Nic, Frames); 2], String>) -> Vec<Finding> {
        let row = |from: usize, result, detail| {
            finding("tcp", (&self.ends[from].name, &self.ends[1 - from].name), result, detail)
        };
        let sent = match sent {
            Ok(sent) => sent,
            Err(reason) => return vec![row(0, Verdict::Skipped, reason)],
        };
        let end = |index: usize| End { node: &self.ends[index].name, nic: &sent[index].0 };
        let mut rows = [0, 1].map(|from| {
            match frames::evaluate(self.path, end(from), end(1 - from), &sent[from].1) {
                Conclusion::Passes => {
                    let detail = format!("{} TCP passes in large frames", self.path.name());
                    row(from, Verdict::Ok, detail)
                }
                Conclusion::Unknown(reason) => row(from, Verdict::Skipped, reason),
                Conclusion::Broken(cause) => row(from, Verdict::Failed, cause),
            }
        });
        // A connection needs both directions, so one fault may fail both in the same way.
        rows[1].secondary = rows[1].result == Verdict::Failed && rows[0].detail == rows[1].detail;
        rows.into()
    }
}

#[cfg(test)]
mod tests {
    use mesh_types::measure::Fault;

    use super::*;

    fn ends(nodes: &[u128]) -> Vec<TaskEnd> {
        let end = |&number: &u128| TaskEnd {
            node: NodeId::from_bits(number),
            name: format!("n{number}"),
            place: Place::Host,
            task: TaskId::from_bits(number),
        };
        nodes.iter().map(end).collect()
    }

    #[test]
    fn each_node_is_tested_once_on_each_kind_of_network() {
        let networks = [
            (Path::Encrypted, ends(&[1, 2, 3, 4, 5, 9])),
            (Path::Encrypted, ends(&[2, 3])),
            (Path::Clear, ends(&[2, 3])),
            (Path::Clear, ends(&[4])),
        ];
        let pairs = pair_up(networks.into_iter(), |_, a, b| a.bits() != 9 && b.bits() != 9);
        let pairs = pairs
            .iter()
            .map(|Pair { path, ends: [a, b] }| format!("{} {} {}", path.name(), a.name, b.name));
        let expected = ["encrypted n1 n2", "encrypted n3 n4", "encrypted n5 n1", "clear n2 n3"];
        assert_eq!(Vec::from_iter(pairs), expected);
    }

    #[test]
    fn silence_in_both_directions_is_one_fault() {
        let pair = pair_up([(Path::Clear, ends(&[1, 2]))].into_iter(), |_, _, _| true).remove(0);
        let rows = pair.evaluate(Ok([(); 2].map(|()| (Nic::default(), Err(Fault::Silent)))));
        let rows = Vec::from_iter(rows.iter().map(|it| (it.result, it.secondary)));
        assert_eq!(rows, [(Verdict::Failed, false), (Verdict::Failed, true)]);
    }
}
