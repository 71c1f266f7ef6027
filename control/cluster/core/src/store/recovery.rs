//! Recovery: turns a copy of the store into the store of a cluster with one manager.
//!
//! The copy may be older than what the nodes know. Nodes ignore revisions below their own, and ids
//! must never be leased twice. So the revision and the id counters jump past the higher of two
//! estimates:
//! - The highest values that the reachable nodes have seen. This estimate needs no clock.
//! - The highest values that a cluster of this age can have used. This estimate covers unreachable
//!   nodes, even when one backup is restored several times.

use std::net::{IpAddr, SocketAddr};

use mesh_types::{EndpointId, NodeId, NodeNumber, Revision, Vni, nat::Nat, record::RecordSet};
use serde::{Deserialize, Serialize};

use super::{ApplyContext, Store};
use crate::{
    command::Rejection,
    level::Level,
    model::{NodeState, NodeStatus, Recovered, Role},
};

/// An assumed upper bound on a cluster's average write rate. A recovery uses it to estimate the
/// highest revision from the cluster's age. At this rate, revisions stay exact in JSON (below 2^53)
/// for 2,800 years.
const REVISIONS_PER_MS: u64 = 100;
/// A cluster is assumed to lease, on average, at most one endpoint id in this many milliseconds. At
/// that rate the 40-bit ids last 139 years.
const MS_PER_ENDPOINT: u64 = 4;
/// A recovery estimates from the cluster's age how many revisions and endpoint ids were used, and
/// adds this margin. It covers a young cluster that used them faster than `REVISIONS_PER_MS` and
/// `MS_PER_ENDPOINT` assume.
const BURST: u64 = 1 << 24;
/// How many revisions and endpoint ids a recovery skips beyond the highest known value.
const LARGE_GAP: u64 = 1 << 16;
/// How many VNIs and node numbers a recovery skips beyond the highest known value, in case more
/// were used. The gap is small because both have only 24 bits. For node numbers, that limit comes
/// from XFRM policies.
const SMALL_GAP: u64 = 1 << 12;

/// The highest revision and ids that are known to have been used. A recovered cluster starts its
/// counters above them, so that none is used twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Marks {
    pub revision: Revision,
    pub endpoint: Option<EndpointId>,
    /// The highest node or voter number.
    pub node: Option<NodeNumber>,
    pub vni: Option<Vni>,
}

impl Marks {
    /// The highest revision and ids in the records that a node has received.
    #[must_use]
    pub fn of(records: &RecordSet) -> Self {
        Self {
            revision: records.revision,
            endpoint: records.endpoints.keys().map(|(_, id)| *id).max(),
            node: records.nodes.keys().copied().max(),
            vni: records.networks.values().map(|network| network.vni).max(),
        }
    }

    /// The field-wise maximum.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            revision: self.revision.max(other.revision),
            endpoint: self.endpoint.max(other.endpoint),
            node: self.node.max(other.node),
            vni: self.vni.max(other.vni),
        }
    }
}

/// The node that becomes the only manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Survivor {
    /// The node's id in the store.
    pub id: NodeId,
    /// The new advertised address, with the managers' port.
    pub address: SocketAddr,
    /// The new address of the node's tunnel endpoint.
    pub vtep: IpAddr,
    /// The new private addresses, if the node is behind 1:1 NAT.
    pub nat: Option<Nat>,
}

impl Store {
    /// Makes `survivor` the only manager, under a new voter number. The other managers become
    /// workers. Services, tasks and leases are kept. This is not a log entry: the result starts a
    /// new log.
    ///
    /// # Errors
    /// The store cannot be recovered with this node. The store is then unchanged.
    pub fn recover(
        &mut self,
        survivor: Survivor,
        seen: Marks,
        now_ms: u64,
    ) -> Result<(), Rejection> {
        let Survivor { id, address, vtep, nat } = survivor;
        nat.map_or(Ok(()), |nat| self.check_nat_with(id, nat, Level::OWN))?;
        let (Some(cluster), Some(own)) = (&mut self.cluster, self.nodes.get(&id)) else {
            return Err(Rejection::Precondition(format!(
                "node {id} is not in its own copy of the cluster's state: it was removed, or had \
                 not caught up yet. Use another manager or a backup"
            )));
        };
        if own.vtep.is_ipv4() != vtep.is_ipv4() {
            return Err(Rejection::Precondition(format!(
                "this manager's tunnels ended at {}, and {vtep} has the other IP version: give \
                 an --advertise-addr of the cluster's version",
                own.vtep
            )));
        }
        let age_ms = now_ms.saturating_sub(cluster.meta.created_ms);
        let ahead = |known: u64, by_age: u64| {
            known.saturating_add(LARGE_GAP).max(by_age.saturating_add(BURST))
        };
        let revision = self.revision.max(seen.revision).get();
        let revision = ahead(revision, age_ms.saturating_mul(REVISIONS_PER_MS));
        let endpoint = cluster.next_endpoint.max(seen.endpoint.unwrap_or(EndpointId::MIN));
        let endpoint = ahead(endpoint.get(), age_ms / MS_PER_ENDPOINT);
        let voter = cluster.next_node.max(seen.node.unwrap_or(NodeNumber::MIN));
        let voter = voter.get() + SMALL_GAP;
        let (Some(revision), Ok(endpoint), Ok(voter), Ok(next_node)) = (
            Revision::new(revision).ok().filter(|revision| revision.get() < 1 << 53),
            EndpointId::new(endpoint),
            NodeNumber::new(voter),
            NodeNumber::new(voter + 1),
        ) else {
            return Err(Rejection::Exhausted(
                "no revisions or ids are left after those that the cluster may have used: check \
                 this machine's clock"
                    .into(),
            ));
        };
        let vni = cluster.next_vni.max(seen.vni.unwrap_or(Vni::MIN));

        let at = ApplyContext { revision, now_ms };
        (cluster.next_endpoint, cluster.next_node) = (endpoint, next_node);
        cluster.next_vni = Vni::new(u64::from(vni.get()) + SMALL_GAP).unwrap_or(Vni::MIN);
        cluster.recovered = Some(Recovered { revision, at_ms: now_ms });
        at.touch(&mut cluster.meta);
        // Drop the temporary join tokens, because they may have been used up or revoked since this
        // copy of the store was made.
        self.join_tokens.clear();
        // The only remaining manager runs this build, so no other has to agree to the rise.
        self.raise_level(at, self.allowed_level(Level::OWN));
        for other in self.nodes.keys().copied().collect::<Vec<_>>() {
            let Some(node) = self.nodes.get_mut(&other) else { continue };
            at.touch(&mut node.meta);
            let role = if other == id { Role::Manager } else { Role::Worker };
            if other == id {
                (node.voter, node.address, node.vtep) = (Some(voter), address, vtep);
                node.description.nat = nat;
                node.status = NodeStatus { state: NodeState::Ready, ..NodeStatus::default() };
                node.lost_since_ms = None;
            } else if !node.is_outbound_only()
                && (node.vtep == vtep || node.address.ip() == address.ip())
            {
                // `other` has the surviving manager's address. Either it is an earlier identity of
                // the same machine, or the address has been reassigned. In both cases, mark it as
                // having left.
                node.status = NodeStatus::left();
                node.lost_since_ms.get_or_insert(now_ms);
            }
            if std::mem::replace(&mut node.spec.role, role) != role {
                self.set_removed_manager(other, role == Role::Worker);
            }
        }
        self.grow_all(at);
        let before = std::mem::replace(&mut self.revision, revision);
        self.record_changes(before, now_ms);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use mesh_types::record::Scope;

    use super::*;
    use crate::{
        command::Command,
        fixtures::{Bench, network, new_node, node_id, service},
        stream::RecordLog,
    };

    fn at(last: u8) -> Survivor {
        let address = SocketAddr::from(([192, 0, 2, last], 2377));
        Survivor { id: node_id(1), address, vtep: address.ip(), nat: None }
    }

    fn counters(store: &Store) -> (Revision, EndpointId) {
        (store.revision, store.cluster.as_ref().unwrap().next_endpoint)
    }

    #[test]
    fn one_manager_is_left_and_tasks_stay() {
        let mut bench = Bench::with_nodes(2);
        bench.apply(Command::AddNode(Box::new(new_node(3, Role::Manager)))).unwrap();
        bench.create_service(1, service("web", 4, &[]));
        bench.run();
        let mut store = bench.store.clone();
        store.recover(at(2), Marks::default(), bench.now_ms).unwrap();
        assert_eq!(store.tasks, bench.store.tasks);
        assert!(store.may_be_manager(node_id(1)) && !store.may_be_manager(node_id(3)));
        let own = &store.nodes[&node_id(1)];
        assert!(bench.store.nodes.values().all(|node| node.voter() < own.voter()));
        assert_eq!(own.address, at(2).address);
        assert!(store.nodes[&node_id(2)].status.has_left(), "two nodes have one address");
    }

    #[test]
    fn a_node_that_is_ahead_of_the_copy_gets_its_records_anew() {
        let mut bench = Bench::with_nodes(2);
        let mut copy = bench.store.clone();
        let late = bench.create_network(1, network("late", None));
        let mut records = RecordSet::default();
        let follow = |records: &mut RecordSet, store: &Store| {
            let mut log = RecordLog::default();
            log.update(store);
            let wanted = BTreeSet::from([Scope::Cluster]);
            records.apply(log.delta(records.revision, &records.scopes, &wanted));
        };
        follow(&mut records, &bench.store);
        assert!(records.networks.contains_key(&late));
        copy.recover(at(1), Marks::default(), bench.now_ms).unwrap();
        follow(&mut records, &copy);
        assert!(!records.networks.contains_key(&late));
    }

    #[test]
    fn a_recovery_raises_the_level_as_far_as_the_nodes_and_the_hold_allow() {
        let recovered = |bench: &Bench| {
            let mut store = bench.store.clone();
            store.recover(at(1), Marks::default(), bench.now_ms).unwrap();
            store.level
        };

        let mut bench = Bench::at_level(2, Level::FIRST);
        assert_eq!(recovered(&bench), Level::OLDEST);

        (1..=2).for_each(|number| bench.node_level(number, Level::OWN));
        assert_eq!(recovered(&bench), Level::OWN);

        let labels = &mut bench.store.cluster.as_mut().unwrap().spec.labels;
        labels.insert(crate::level::HOLD_LABEL.into(), "true".into());
        assert_eq!(recovered(&bench), Level::OLDEST);
    }

    #[test]
    fn a_second_restore_is_ahead_of_the_first_by_the_clock_or_by_the_nodes() {
        let mut bench = Bench::with_nodes(2);
        let copy = bench.store.clone();
        bench.store.recover(at(1), Marks::default(), bench.now_ms).unwrap();
        bench.create_service(1, service("web", 20, &[]));
        bench.run();
        let (revision, endpoint) = counters(&bench.store);
        let reported = Marks { revision, endpoint: Some(endpoint), ..Marks::default() };
        for (seen, now_ms) in [(Marks::default(), bench.now_ms + 1000), (reported, 0)] {
            let mut second = copy.clone();
            second.recover(at(1), seen, now_ms).unwrap();
            let next = counters(&second);
            assert!(next.0 > revision && next.1 > endpoint, "{next:?}");
        }
    }

    #[test]
    fn a_rejected_recovery_changes_nothing() {
        let Bench { store, now_ms, .. } = Bench::with_nodes(1);
        for (survivor, now_ms, expected) in [
            (Survivor { id: node_id(9), ..at(1) }, now_ms, "was removed"),
            (Survivor { vtep: "2001:db8::1".parse().unwrap(), ..at(1) }, now_ms, "IP version"),
            (at(1), u64::MAX, "clock"),
        ] {
            let mut copy = store.clone();
            let refusal = copy.recover(survivor, Marks::default(), now_ms).unwrap_err();
            assert!(refusal.to_string().contains(expected), "{refusal}");
            assert_eq!(copy, store);
        }
    }
}
