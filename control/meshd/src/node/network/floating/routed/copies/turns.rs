//! Chooses the flows of each round of [rechecks](super::rechecks).
//!
//! A flow whose packets enter by this node may be losing them now. Those flows come first, and may
//! be many, since each enters by only one node. Most idle flows have ended, and every node may ask
//! about its copies of them, so they share one request.

use std::{collections::BTreeMap, time::Duration};

use mesh_types::floating::{Connection, Ends};

/// The most flows in one request, which must stay below 128 KiB also with IPv6 addresses.
pub(super) const FLOWS_MAX: usize = 1000;
/// The most flows in use that a round asks about.
const IN_USE_MAX: usize = 16 * FLOWS_MAX;
/// A flow is in use at this node if its client has sent within this time.
const IN_USE: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Turns {
    round: u64,
    /// The round in which each waiting flow was last due.
    last_due: BTreeMap<Ends, u64>,
}

#[derive(Default)]
pub(super) struct Round {
    pub(super) due: Vec<Connection>,
    pub(super) later: Vec<Connection>,
}

impl Turns {
    /// Takes all waiting flows, each with the time for which it has been idle.
    pub(super) fn next_round(&mut self, mut flows: Vec<(Connection, Duration)>) -> Round {
        self.round += 1;
        let before = std::mem::take(&mut self.last_due);

        // Within its kind, each flow gets a turn before any gets another.
        flows.sort_by_cached_key(|(flow, idle)| {
            (*idle > IN_USE, before.get(&flow.ends()).copied(), *idle)
        });
        let (in_use, idle) = flows.split_at(flows.partition_point(|(_, idle)| *idle <= IN_USE));

        let mut round = Round::default();
        for (flows, most) in [(in_use, IN_USE_MAX), (idle, FLOWS_MAX)] {
            let (due, later) = flows.split_at(flows.len().min(most));
            round.due.extend(due.iter().map(|(flow, _)| *flow));
            round.later.extend(later.iter().map(|(flow, _)| *flow));
        }

        let waiting = round.later.iter().filter_map(|flow| before.get_key_value(&flow.ends()));
        self.last_due.extend(waiting);
        self.last_due.extend(round.due.iter().map(|flow| (flow.ends(), self.round)));
        round
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, net::Ipv4Addr, ops::Range};

    use mesh_types::{EndpointId, net::Protocol};

    use super::*;

    fn flows(clients: Range<u32>, idle_secs: u64) -> Vec<(Connection, Duration)> {
        let called = (Ipv4Addr::new(198, 18, 0, 1).into(), 53);
        let backend = EndpointId::new(7).unwrap();
        let flow = |client| {
            Connection((Ipv4Addr::from_bits(client).into(), 53), called, Protocol::Udp, backend)
        };
        clients.map(|client| (flow(client), Duration::from_secs(idle_secs))).collect()
    }

    fn ends(flows: &[(Connection, Duration)]) -> BTreeSet<Ends> {
        flows.iter().map(|(flow, _)| flow.ends()).collect()
    }

    fn due(turns: &mut Turns, flows: &[(Connection, Duration)]) -> BTreeSet<Ends> {
        let round = turns.next_round(flows.to_vec());
        assert_eq!(round.due.len() + round.later.len(), flows.len());
        round.due.iter().map(Connection::ends).collect()
    }

    #[test]
    fn flows_in_use_are_due_in_each_round_and_the_longest_idle_come_last() {
        let ended = flows(0..5000, 100);
        let recent = flows(5000..6000, 10);
        let in_use = flows(6000..9000, 1);
        let all = [&ended[..], &recent, &in_use].concat();
        let mut turns = Turns::default();

        assert_eq!(due(&mut turns, &all), &ends(&in_use) | &ends(&recent));
        assert!(due(&mut turns, &all).is_superset(&ends(&in_use)));
    }

    #[test]
    fn beyond_the_limits_all_flows_get_their_turn() {
        let all = [flows(0..3000, 100), flows(3000..43_000, 1)].concat();
        let mut turns = Turns::default();

        let mut seen = BTreeSet::new();
        for _ in 0..3 {
            let due = due(&mut turns, &all);
            assert_eq!(due.len(), IN_USE_MAX + FLOWS_MAX);
            seen.extend(due);
        }
        assert_eq!(seen, ends(&all));
    }
}
