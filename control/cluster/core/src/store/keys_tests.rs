//! Checks that all live nodes can communicate at every moment of a key rotation, and that no old
//! key is left at the end.
//!
//! The tests use random histories. Nodes receive keys, renew certificates and send reports after
//! arbitrary delays. They also go down, return, join and leave. Rotations are restarted, and
//! commands of former leaders arrive late.

use std::collections::{BTreeMap, BTreeSet};

use mesh_history::SeededRng;
use mesh_types::{Epoch, NodeId};

use super::DOWN_NODE_TIMEOUT_MS;
use crate::{
    command::{Command, NodeReport},
    fixtures::{Bench, new_node, node_id},
    model::{CaRotation, GossipKeys, NodeDescription, NodeKeys, NodeState, Role, RootId},
};

/// The keys and certificates that a node holds.
#[derive(Debug, Clone, Default)]
struct HeldKeys {
    issuer: RootId,
    /// The root that cross-signed the node's issuer.
    cross: Option<RootId>,
    trusts: BTreeSet<RootId>,
    gossip: Option<GossipKeys>,
    /// The node is new or was down, and has not received the current keys yet.
    behind: bool,
    /// The node was down while the root was rotated.
    lost: bool,
}

impl HeldKeys {
    fn keys(&self) -> NodeKeys {
        let gossip = self.gossip.unwrap();
        let next = gossip.next.map(|_| gossip.next_epoch());
        NodeKeys {
            issuer: Some(self.issuer),
            trusts: self.trusts.clone(),
            opens: std::iter::once(gossip.epoch).chain(next).collect(),
            encrypts_with: Some(gossip.encryption_epoch()),
        }
    }

    fn trusts(&self, other: &Self) -> bool {
        self.trusts.contains(&other.issuer)
            || other.cross.is_some_and(|signer| self.trusts.contains(&signer))
    }

    fn opens(&self, other: &Self) -> bool {
        self.keys().opens.contains(&other.keys().encrypts_with.unwrap())
    }
}

struct Sim {
    bench: Bench,
    rng: SeededRng,
    nodes: BTreeMap<NodeId, HeldKeys>,
    next_node: u8,
    next_root: u8,
    /// Delayed commands of a former leader.
    late: Vec<Command>,
    finished: u32,
}

fn root(n: u8) -> RootId {
    [n; 32]
}

impl Sim {
    fn new(seed: u64) -> Self {
        let bench = Bench::with_nodes(3);
        let mut sim = Self {
            bench,
            rng: SeededRng::new(seed),
            nodes: BTreeMap::new(),
            next_node: 4,
            next_root: 1,
            late: Vec::new(),
            finished: 0,
        };
        for n in 1..=3 {
            sim.nodes.insert(node_id(n), sim.joined());
        }
        sim
    }

    /// The current root, and the next root during a rotation.
    fn roots(&self) -> (RootId, Option<RootId>) {
        let cluster = self.bench.store.cluster.as_ref().unwrap();
        let rotation = cluster.ca_rotation.as_ref().map(|rotation| rotation.id);
        (cluster.ca_id.unwrap_or(root(0)), rotation)
    }

    /// The keys that a node receives if it joins now.
    fn joined(&self) -> HeldKeys {
        let (current, next) = self.roots();
        HeldKeys {
            issuer: next.unwrap_or(current),
            cross: next.map(|_| current),
            trusts: std::iter::once(current).chain(next).collect(),
            gossip: Some(self.bench.store.cluster.as_ref().unwrap().gossip_keys()),
            behind: false,
            lost: false,
        }
    }

    fn up(&self, id: NodeId) -> bool {
        self.bench.store.nodes.get(&id).is_some_and(|node| !node.is_down())
    }

    fn set_state(&mut self, id: NodeId, state: NodeState) {
        self.bench.node_state(u8::try_from(id.bits()).unwrap(), state);
    }

    fn pick(&mut self) -> NodeId {
        let ids: Vec<_> = self.nodes.keys().copied().collect();
        ids[self.rng.below(ids.len() as u64) as usize]
    }

    fn apply(&mut self, command: Command) {
        let before = self.roots();
        let _ = self.bench.apply(command);
        let after = self.roots();
        if before.0 == after.0 {
            return;
        }
        self.finished += 1;
        // A CA rotation has just finished, so the old root is no longer trusted. Every node that is
        // up must already use the new root. A node that was down and missed the rotation is marked
        // as `lost`: it would have to rejoin.
        for (id, held) in &mut self.nodes {
            let is_up = self.bench.store.nodes.get(id).is_some_and(|node| !node.is_down());
            let ready = held.issuer == after.0 && held.trusts.contains(&after.0);
            assert!(ready || !is_up, "{id} is up, but locked out: {held:?}");
            held.lost |= !ready;
        }
    }

    fn begin(&mut self) {
        let forced = self.bench.store.cluster.as_ref().unwrap().ca_forced + 1;
        let id = root(self.next_root);
        self.next_root += 1;
        let rotation = CaRotation {
            id,
            cert_pem: String::new(),
            key_pem: String::new(),
            cross_pem: String::new(),
            replaces: String::new(),
            started_ms: 0,
        };
        self.apply(Command::RotateCa { forced, rotation: Box::new(rotation) });
    }

    /// Lets a node take a random step: receive the current keys, renew its certificate, report its
    /// keys, or do nothing.
    fn act(&mut self, id: NodeId) {
        if !self.up(id) || self.nodes[&id].lost {
            return;
        }
        let fresh = self.joined();
        let action = self.rng.below(4);
        let held = self.nodes.get_mut(&id).unwrap();
        match action {
            // The node receives the current trusted roots and gossip keys from its manager.
            0 => {
                (held.trusts, held.gossip) = (fresh.trusts, fresh.gossip);
                held.behind = false;
            }
            // The node renews its certificate. It does so only after it has learned of the new
            // root.
            1 if held.trusts == fresh.trusts => {
                (held.issuer, held.cross) = (fresh.issuer, fresh.cross);
            }
            2 => {
                let description = NodeDescription { keys: held.keys(), ..Default::default() };
                let report = NodeReport { id, status: None, description: Some(description) };
                self.apply(Command::ReportNodes(vec![report]));
            }
            _ => {}
        }
    }

    fn step(&mut self) {
        self.bench.now_ms += self.rng.below(5) * 1000;
        let id = self.pick();
        match self.rng.below(40) {
            0 => self.begin(),
            1 => {
                let key = [self.rng.below(255) as u8; 32];
                let _ = self.bench.apply(Command::RotateGossipKey { key });
            }
            2 if self.next_node < 200 => {
                let n = self.next_node;
                self.next_node += 1;
                // A joining node gets its certificate before it is added to the store. Sometimes
                // run another simulation step between the two, since a CA rotation can advance
                // during that gap.
                let held = self.joined();
                if self.rng.chance(50) {
                    self.step();
                }
                self.apply(Command::AddNode(Box::new(new_node(n, Role::Worker))));
                self.nodes.insert(node_id(u128::from(n)), HeldKeys { behind: true, ..held });
            }
            3 if id != node_id(1) && self.up(id) => self.set_state(id, NodeState::Down),
            4 if !self.up(id) && !self.nodes[&id].lost => {
                self.set_state(id, NodeState::Ready);
                self.nodes.get_mut(&id).unwrap().behind = true;
            }
            5 if id != node_id(1) && self.nodes.len() > 3 => {
                self.apply(Command::RemoveNode { id, force: true });
                self.nodes.remove(&id);
            }
            6 if self.rng.chance(10) => self.bench.now_ms += DOWN_NODE_TIMEOUT_MS,
            7 => {
                let late = std::mem::take(&mut self.late);
                late.into_iter().for_each(|command| self.apply(command));
            }
            8..=14 => self.lead(),
            _ => self.act(id),
        }
        self.check();
    }

    fn lead(&mut self) {
        let (steps, _) = self.bench.store.key_steps(self.bench.now_ms);
        for step in steps {
            self.late.push(step.clone());
            self.apply(step);
        }
    }

    fn check(&self) {
        let live = || self.nodes.iter().filter(|(id, held)| self.up(**id) && !held.lost);
        for (a, one) in live() {
            for (b, other) in live() {
                assert!(one.trusts(other), "{a} refuses {b}: {one:?} {other:?}");
                // A node that has just joined or come back may lack the current gossip keys. That
                // is harmless, since it gets them from a manager over TLS, so skip it.
                if !one.behind && !other.behind {
                    assert!(
                        one.opens(other),
                        "{a} cannot decrypt gossip from {b}: {one:?} {other:?}"
                    );
                }
            }
        }
    }

    /// Ends the simulation. Nodes that are down come back, except those that missed a CA rotation,
    /// which are removed. Once the nodes catch up, any CA or gossip key rotation must finish.
    fn end(&mut self) {
        let ids: Vec<_> = self.nodes.keys().copied().collect();
        for id in &ids {
            if !self.up(*id) && !self.nodes[id].lost {
                self.set_state(*id, NodeState::Ready);
                self.nodes.get_mut(id).unwrap().behind = true;
            } else if self.nodes[id].lost {
                self.apply(Command::RemoveNode { id: *id, force: true });
                self.nodes.remove(id);
            }
        }
        for _ in 0..400 {
            for id in self.nodes.keys().copied().collect::<Vec<_>>() {
                self.act(id);
            }
            self.lead();
            self.check();
        }
        let cluster = self.bench.store.cluster.clone().unwrap();
        assert!(cluster.ca_rotation.is_none() && cluster.gossip_next.is_none(), "{cluster:?}");
        let current = BTreeSet::from([self.roots().0]);
        for (id, held) in &self.nodes {
            assert_eq!((&held.trusts, held.issuer), (&current, self.roots().0), "{id}");
            assert_eq!(held.gossip, Some(cluster.gossip_keys()), "{id}");
        }
    }
}

#[test]
fn every_two_nodes_understand_each_other_while_keys_change() {
    let mut finished = 0;
    for seed in 0..300 {
        let mut sim = Sim::new(seed);
        for _ in 0..300 {
            sim.step();
        }
        sim.end();
        finished += sim.finished;
    }
    assert!(finished > 100, "only {finished} rotations finished");
}

#[test]
fn a_root_rotation_waits_an_hour_for_nodes_that_are_down() {
    let mut sim = Sim::new(1);
    sim.begin();
    let new = root(1);
    let rotation = |sim: &Sim| sim.bench.store.cluster.as_ref().unwrap().ca_rotation.is_some();
    let take = |sim: &mut Sim, n: u128| {
        let keys =
            NodeKeys { issuer: Some(new), trusts: [root(0), new].into(), ..NodeKeys::default() };
        let description = NodeDescription { keys, ..Default::default() };
        let id = node_id(n);
        sim.nodes.get_mut(&id).unwrap().issuer = new;
        sim.nodes.get_mut(&id).unwrap().trusts = [root(0), new].into();
        let report = NodeReport { id, status: None, description: Some(description) };
        sim.apply(Command::ReportNodes(vec![report]));
        sim.lead();
    };
    take(&mut sim, 1);
    take(&mut sim, 2);
    sim.set_state(node_id(3), NodeState::Down);
    sim.lead();
    assert!(rotation(&sim), "a node that is briefly down is waited for");
    let (_, wake) = sim.bench.store.key_steps(sim.bench.now_ms);
    sim.bench.now_ms = wake.unwrap() - 1;
    sim.lead();
    assert!(rotation(&sim));
    sim.bench.now_ms += 1;
    sim.lead();
    assert!(!rotation(&sim), "a node that stays down blocks the rotation");
    let cluster = sim.bench.store.cluster.as_ref().unwrap();
    assert_eq!(cluster.ca_id, Some(new));
    // `forced` numbers the requested CA rotations. Rotation 1 has finished, so a repeated request
    // for it must not start another.
    let rotation = CaRotation {
        id: root(9),
        cert_pem: String::new(),
        key_pem: String::new(),
        cross_pem: String::new(),
        replaces: String::new(),
        started_ms: 0,
    };
    let again = Command::RotateCa { forced: 1, rotation: Box::new(rotation) };
    assert!(sim.bench.apply(again).is_err());
}

#[test]
fn a_gossip_key_is_installed_then_used_then_replaces_the_old_key() {
    let mut sim = Sim::new(1);
    sim.bench.apply(Command::RotateGossipKey { key: [7; 32] }).unwrap();
    assert!(sim.bench.apply(Command::RotateGossipKey { key: [8; 32] }).is_err());
    let second = Epoch::MIN.next().unwrap();
    let report = |sim: &mut Sim, n: u128, opens: &[Epoch], encrypts_with| {
        let opens = opens.iter().copied().collect();
        let keys = NodeKeys { opens, encrypts_with: Some(encrypts_with), ..NodeKeys::default() };
        let description = NodeDescription { keys, ..Default::default() };
        let report = NodeReport { id: node_id(n), status: None, description: Some(description) };
        sim.bench.apply(Command::ReportNodes(vec![report])).unwrap();
        sim.lead();
        sim.bench.store.cluster.as_ref().unwrap().gossip_keys()
    };
    // The rotation must not wait for node 3, which is down. Such a node receives the new key when
    // it returns.
    sim.set_state(node_id(3), NodeState::Down);
    assert_eq!(
        report(&mut sim, 1, &[Epoch::MIN, second], Epoch::MIN).encryption_epoch(),
        Epoch::MIN
    );
    assert_eq!(report(&mut sim, 2, &[Epoch::MIN, second], Epoch::MIN).encryption_epoch(), second);
    assert_eq!(report(&mut sim, 1, &[Epoch::MIN, second], second).epoch, Epoch::MIN);
    let keys = report(&mut sim, 2, &[Epoch::MIN, second], second);
    assert_eq!((keys.key, keys.epoch, keys.next), ([7; 32], second, None));
}
