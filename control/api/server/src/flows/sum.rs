//! Sums the nodes' flow reports into one row for each combination of source, destination, port and
//! protocol.

use std::{collections::BTreeMap, time::Duration};

use mesh_api::{Flow, FlowNode, FlowPeer, FlowPeerKind, Flows, NoFlows, UncountedNode};
use mesh_types::{
    Protocol,
    policy::{Mode, Violation},
    traffic_report::{Counts, TrafficReport},
};

use super::peers::{Peers, forbidding_label};
use crate::{convert, fan_out::QueriedNode, time::now_ms};

/// The maximum number of allowed flows in a response. Flows that violate network policy have a
/// separate limit of the same size.
const FLOWS_MAX: usize = 100_000;

type Key = ([FlowPeer; 2], Option<u16>, Protocol);

/// The running sum of the nodes' flow reports.
#[derive(Default)]
pub(super) struct Sum {
    flows: BTreeMap<Key, FlowTotals>,
    /// How many entries of `flows` were created for allowed connections, and how many for network
    /// policy violations. Each count is capped at [`FLOWS_MAX`].
    added: [usize; 2],
    nodes: Vec<FlowNode>,
    pub(super) uncounted: Vec<UncountedNode>,
    is_filtered: bool,
}

/// The totals of one flow.
#[derive(Default)]
struct FlowTotals {
    passed: Total,
    violations: BTreeMap<Violation, Total>,
}

#[derive(Default)]
struct Total {
    counts: Counts,
    last_minute: u64,
    last_seen_ms: u64,
}

impl Sum {
    pub(super) fn add(&mut self, node: &QueriedNode, report: &TrafficReport, peers: &Peers) {
        let now_ms = now_ms();
        let mut unlisted = report.unlisted;
        for row in &report.rows {
            let key = (peers.ends(&row.key, node, &report.names), row.key.port, row.key.protocol);
            let Some(total) = self.total_mut(key, row.key.violation) else {
                unlisted = unlisted.saturating_add(row.counts.connections);
                continue;
            };
            total.counts += row.counts;
            total.last_minute = total.last_minute.saturating_add(row.last_minute);
            let seen_ms = now_ms.saturating_sub(nanos(row.idle) / 1_000_000);
            total.last_seen_ms = total.last_seen_ms.max(seen_ms);
        }
        self.is_filtered |= report.filtered > 0;
        let (watched, covered) = (nanos(report.watched), nanos(report.covered));
        self.nodes.push(FlowNode { node: node.name.clone(), watched, covered, unlisted });
    }

    /// Returns the running total for a flow, and creates it if needed. Returns `None` if the flow
    /// is new and [`FLOWS_MAX`] is reached.
    fn total_mut(&mut self, mut key: Key, violation: Option<Violation>) -> Option<&mut Total> {
        let added = &mut self.added[usize::from(violation.is_some())];
        // Once half the limit is used, merge new external addresses into one unnamed peer. That
        // leaves room for the flows between services in reports that arrive later.
        if *added >= FLOWS_MAX / 2 && !self.flows.contains_key(&key) {
            let outside = key.0.iter_mut().filter(|end| end.kind == FlowPeerKind::Outside);
            outside.for_each(|end| end.name.clear());
        }
        if *added >= FLOWS_MAX && !self.flows.contains_key(&key) {
            return None;
        }
        let parts = self.flows.entry(key).or_insert_with(|| {
            *added += 1;
            FlowTotals::default()
        });
        Some(match violation {
            Some(violation) => parts.violations.entry(violation).or_default(),
            None => &mut parts.passed,
        })
    }

    pub(super) fn finish(self, window: Option<Duration>, peers: &Peers) -> Flows {
        let Self { flows, mut nodes, mut uncounted, is_filtered, .. } = self;
        nodes.sort_by(|a, b| a.node.cmp(&b.node));
        uncounted.sort_by(|a, b| a.node.cmp(&b.node));
        let empty = match () {
            () if !flows.is_empty() => None,
            () if !uncounted.is_empty() => Some(NoFlows::Uncounted),
            () if is_filtered => Some(NoFlows::Filtered),
            () => Some(NoFlows::NoTraffic),
        };
        let mut flows = Vec::from_iter(flows.into_iter().map(|((ends, port, protocol), parts)| {
            parts.flow((ends.map(|end| peers.recognise(end)), port, protocol))
        }));
        flows.sort_by(|a, b| (&a.source, &a.destination).cmp(&(&b.source, &b.destination)));
        Flows { flows, window: window.map(nanos), nodes, uncounted, empty }
    }
}

impl FlowTotals {
    /// Returns three totals of the counter that `figure` selects: for all connection attempts, for
    /// those that network policy denied, and for those that it let through in audit mode.
    fn split(&self, figure: impl Fn(&Total) -> u64) -> [u64; 3] {
        let (mut denied, mut audited) = (0_u64, 0_u64);
        for (violation, total) in &self.violations {
            match violation.mode {
                Mode::Enforce => denied = denied.saturating_add(figure(total)),
                // In audit mode a forbidden connection still passes, so the client's and the
                // server's rules may both count it. Take the maximum instead of the sum.
                Mode::Audit => audited = audited.max(figure(total)),
            }
        }
        // The total must be at least `audited`: the client's node may have counted an audit-mode
        // violation for a connection that the server's node never counted.
        [figure(&self.passed).saturating_add(denied).max(audited), denied, audited]
    }

    fn flow(&self, (ends, port, protocol): Key) -> Flow {
        let [connections, denied, audited] = self.split(|total| total.counts.connections);
        let [last_minute, ..] = self.split(|total| total.last_minute);
        let forbidden_by = (self.violations.iter().rev())
            .map(|(violation, total)| forbidding_label(*violation, &ends, total.last_seen_ms))
            .collect();
        let seen_ms = self.violations.values().map(|total| total.last_seen_ms);
        let [source, destination] = ends;
        Flow {
            source,
            destination,
            protocol: protocol.to_string(),
            port,
            connections,
            refused: self.passed.counts.refused,
            denied,
            audited,
            forbidden_by,
            rate: (last_minute as f64 / 60.0 * 100.0).round() / 100.0,
            last_seen: convert::time(seen_ms.fold(self.passed.last_seen_ms, u64::max)),
        }
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use mesh_types::policy::Direction;

    use super::*;

    #[test]
    fn a_denial_fits_when_allowed_flows_are_at_their_limit() {
        let mut sum = Sum { added: [FLOWS_MAX - 1, 0], ..Sum::default() };
        let denial = Violation { direction: Direction::Inbound, mode: Mode::Enforce };
        for (port, violation, fits) in [(1, None, true), (2, None, false), (2, Some(denial), true)]
        {
            let key = ([FlowPeer::default(), FlowPeer::default()], Some(port), Protocol::Tcp);
            assert_eq!(sum.total_mut(key, violation).is_some(), fits);
        }
    }
}
