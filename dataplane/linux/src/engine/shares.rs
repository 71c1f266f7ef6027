//! Says which workloads have used up their share of a table, and watches the host's connection
//! tracking, whose entries the programs cannot count.

use mesh_dataplane::{Desired, LinkRef};
use mesh_ebpf_abi::share::lru;
use mesh_net_types::traffic::Identity;

use super::{Engine, Report, flow_scan::ports_in};
use crate::{
    clock::monotonic_ns,
    error::{Failure, OpError},
    observe::Round,
    sweep::{Crowd, throttle::groups},
};

const SECOND: u64 = 1_000_000_000;
/// A workload is named for so long after it has met a limit.
const NAMED_NS: u64 = 10 * SECOND;

/// A table in which workloads have shares.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum SharedTable {
    /// Established flows through VIPs and published ports.
    Flows,
    /// Such flows that are not established.
    NewFlows,
    /// The flows other than TCP of tasks with network policy.
    PolicyFlows,
    /// The clients of services with affinity.
    Affinity,
    /// The host's connection tracking, which has the tasks' outgoing connections.
    Conntrack,
}

impl SharedTable {
    /// What a message calls it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Flows => "the flow table",
            Self::NewFlows => "the table of unanswered flows",
            Self::PolicyFlows => "network policy's table of UDP flows",
            Self::Affinity => "the table of clients with affinity",
            Self::Conntrack => "the host's conntrack table",
        }
    }
}

impl Engine {
    /// The workloads that take most of a table which is short. It walks no table.
    #[must_use]
    pub fn used_up_shares(&self) -> Vec<(SharedTable, Identity)> {
        let shares = &self.bpf.shares;
        let mut found = Vec::new();

        let (total, capacity) = self.flows();
        if total * 10 >= capacity * 9 {
            for (account, held) in shares.held().enumerate() {
                if held >= (capacity / 4).cast_signed() {
                    found.push((SharedTable::Flows, shares.owner(account)));
                }
            }
        }

        let overruns = [
            (SharedTable::NewFlows, shares.overrun(lru::FLOWS)),
            (SharedTable::PolicyFlows, shares.overrun(lru::DATAGRAMS)),
            (SharedTable::Affinity, shares.overrun(lru::AFFINITY)),
        ];
        let crowding = self.sweeper.crowding.map(|crowding| (SharedTable::Conntrack, crowding));
        let now_ns = monotonic_ns();
        for (table, (workload, at_ns)) in overruns.into_iter().chain(crowding) {
            if now_ns.abs_diff(at_ns) < NAMED_NS {
                found.push((table, workload));
            }
        }

        found.retain(|(_, workload)| *workload != Identity::UNKNOWN);
        found
    }

    /// Why a workload that floods the host's connection tracking would not be throttled.
    #[must_use]
    pub fn throttle_error(&self) -> Option<&OpError> {
        self.sweeper.throttle.error.as_ref()
    }

    /// Tells the throttle whose each link is.
    pub(super) fn group_links(&mut self, full: &Desired, round: &Round, report: &mut Report) {
        let ports = ports_in(full)
            .filter_map(|port| Some((round.links.index(LinkRef::Veth(port.endpoint))?, port)));

        let outcome =
            self.host().and_then(|host| groups::assign(&mut self.socket, ports, &host.links));
        if let Err(error) = outcome {
            let message = format!("cannot set the device group of a task's link: {error}");
            report.failures.push(Failure { key: None, message });
        }
    }

    /// Keeps the throttle in place, so that it precedes a task's first packet.
    pub(super) fn maintain_throttle(&mut self) {
        if let Some(desired) = &self.progress.last {
            self.sweeper.throttle.maintain(&self.node_netns, desired, monotonic_ns());
        }
    }

    /// Asks for a sweep if the host's connection tracking is short, and renews the throttle.
    pub(super) fn watch_conntrack(&mut self, is_sending: bool) {
        let Some(desired) = &self.progress.last else { return };
        let now_ns = monotonic_ns();

        // Unthrottled, it could refill the table as fast as the sweep empties it.
        if let Some(workload) = self.sweeper.of_tables.crowding() {
            self.sweeper.throttle.add(workload, now_ns);
            self.sweeper.crowding = Some((workload, now_ns));
        }
        self.sweeper.throttle.renew(&self.node_netns, desired, ports_in(desired), now_ns);

        if !is_sending && !self.sweeper.was_crowded {
            return;
        }

        self.sweeper.throttle.maintain(&self.node_netns, desired, now_ns);

        let crowd = Crowd::find(ports_in(desired), desired);
        self.sweeper.was_crowded = crowd.is_some();
        self.sweeper.is_crowd_counted &= crowd.is_some();

        // On a busy machine, the next sweep may be a minute away.
        if crowd.is_some()
            && let Some((_, at_ns)) = &mut self.sweeper.crowding
            && now_ns.abs_diff(*at_ns) < NAMED_NS
        {
            *at_ns = now_ns;
        }

        // The count is not final while a sweep runs.
        if self.sweeper.of_tables.is_free() {
            self.sweeper.crowd = crowd;
        }
    }
}
