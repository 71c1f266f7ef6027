//! Delays new network policy rules that allow a DNS name.
//!
//! The resolver must first write the name's known addresses to the BPF map. Otherwise the rule
//! would reset the open connections that it is meant to allow.

use std::{collections::BTreeSet, time::Duration};

use mesh_dns::{control::Status, snapshot::patterns_of};
use mesh_net_types::{record::RecordSet, traffic::Identity};
use tokio::{sync::watch, time::timeout};

/// How long new network policy rules wait for the resolver. It is short, because rules must take
/// effect within a second even if the resolver is down.
const RESOLVER_TIMEOUT: Duration = Duration::from_millis(500);

/// The resolver's status, which is `None` while it is not connected.
pub type ResolverStatus = watch::Receiver<Option<Status>>;

#[derive(Debug)]
pub(super) struct NameGate {
    resolver: ResolverStatus,
    /// The DNS name patterns in the rules of this node's workloads, as of the last call of `pass`.
    /// Each entry is a workload and a pattern's id.
    passed: BTreeSet<(Identity, u32)>,
}

impl NameGate {
    pub(super) fn new(resolver: ResolverStatus) -> Self {
        Self { resolver, passed: BTreeSet::new() }
    }

    /// Checks whether `records` add a DNS name to the network policy rules of a workload on this
    /// node. If so, waits until the resolver has received these records, but at most
    /// `RESOLVER_TIMEOUT`.
    pub(super) async fn pass(
        &mut self,
        records: &RecordSet,
        local: impl Iterator<Item = Identity>,
    ) {
        let local: BTreeSet<_> = local.filter(|it| records.policies.contains_key(it)).collect();
        let ids = |workload| patterns_of(records, workload).map(move |it| (workload, it.id()));
        let wanted: BTreeSet<_> = local.into_iter().flat_map(ids).collect();
        if !wanted.is_subset(&self.passed) {
            let serves = |status: &Option<Status>| {
                status.as_ref().is_some_and(|status| status.revision >= records.revision)
            };
            if timeout(RESOLVER_TIMEOUT, self.resolver.wait_for(serves)).await.is_err() {
                tracing::warn!(
                    "new name rules apply before the resolver has them, so open connections to \
                     those names may be reset"
                );
            }
        }
        self.passed = wanted;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::FutureExt as _;
    use mesh_net_types::{
        Revision,
        policy::{PolicyRecord, ResolvedRule, Rule, RulePeer},
    };

    use super::*;

    const WEB: Identity = Identity::from_bits(1);

    fn records(revision: u64, name: &str) -> RecordSet {
        let rule = Rule { peer: RulePeer::Name(name.parse().unwrap()), ports: None };
        let outbound = Some(vec![ResolvedRule { rule, workloads: BTreeSet::new() }]);
        let policy = PolicyRecord { workload: WEB, outbound, ..PolicyRecord::default() };
        RecordSet {
            revision: Revision::new(revision).unwrap(),
            policies: [(WEB, Arc::new(policy))].into(),
            ..RecordSet::default()
        }
    }

    #[tokio::test]
    async fn only_a_new_name_of_a_local_workload_waits_for_the_resolver() {
        let status = watch::Sender::new(Some(Status::default()));
        let mut gate = NameGate::new(status.subscribe());
        let mut passes = |revision, name, local| {
            gate.pass(&records(revision, name), [local].into_iter()).now_or_never().is_some()
        };
        assert!(passes(5, "a.test", Identity::from_bits(2)));
        assert!(!passes(5, "a.test", WEB));
        let revision = Revision::new(5).unwrap();
        status.send_replace(Some(Status { revision, ..Status::default() }));
        assert!(passes(5, "a.test", WEB));
        assert!(passes(6, "a.test", WEB));
        assert!(!passes(7, "b.test", WEB));

        status.send_replace(None);
        let records = records(7, "b.test");
        let passed = timeout(20 * RESOLVER_TIMEOUT, gate.pass(&records, [WEB].into_iter())).await;
        assert!(passed.is_ok(), "a dead resolver must not block the rules");
    }
}
