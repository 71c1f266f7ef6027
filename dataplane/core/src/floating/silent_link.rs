//! Judges the link of an outgoing address where the election cannot, for lack of a router and of
//! other nodes. The kernel's ARP and NDP for the tasks' connections then give the evidence.

use std::{net::IpAddr, time::Duration};

/// For so long, a neighbour's failure counts. Connections that keep failing keep renewing it.
const MEMORY: Duration = Duration::from_secs(600);
/// A neighbour that has not answered within this time has missed a request.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// What the election knows of a link on which the node now hears nobody.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SilentLink {
    /// When another node's last bid arrived there.
    pub bid_at: Option<Duration>,
    /// When the node last missed a holder there that seemed to be alive.
    pub missed_at: Option<Duration>,
}

/// A host for which the kernel has asked by ARP or NDP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Neighbour {
    /// Its address.
    pub address: IpAddr,
    /// What came of that.
    pub reachability: Reachability,
}

impl Neighbour {
    /// Whether the kernel knows its MAC.
    #[must_use]
    pub fn has_answered(&self) -> bool {
        matches!(self.reachability, Reachability::InUse(_) | Reachability::Idle(_))
    }

    fn answered_at(&self, now: Duration) -> Option<Duration> {
        match self.reachability {
            Reachability::InUse(ago) | Reachability::Idle(ago) => now.checked_sub(ago),
            Reachability::Asked(_) | Reachability::Failed(_) => None,
        }
    }

    fn failed_at(&self, now: Duration) -> Option<Duration> {
        match self.reachability {
            Reachability::Asked(ago) if ago >= ANSWER_TIMEOUT => now.checked_sub(ago),
            Reachability::Failed(ago) => now.checked_sub(ago),
            _ => None,
        }
    }
}

/// A neighbour's state, with the time since the event that it names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reachability {
    /// It has answered, and the kernel keeps checking it.
    InUse(Duration),
    /// It has answered, but the node has sent it nothing lately.
    Idle(Duration),
    /// The kernel has begun to ask for it.
    Asked(Duration),
    /// The kernel has given up.
    Failed(Duration),
}

/// Why a link may be dead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Symptom {
    /// Nothing has answered since the node missed a holder that seemed to be alive.
    MissedHolder,
    /// This neighbour does not answer, and no other has since.
    Unanswered(IpAddr),
}

/// The latest evidence for and against one link. The kernel forgets its own with each new attempt.
#[derive(Debug, Default)]
pub struct LinkHistory {
    worked_at: Option<Duration>,
    has_missed_holder: bool,
    /// A neighbour that has not answered, and when any last failed to.
    unanswered: Option<(IpAddr, Duration)>,
}

impl LinkHistory {
    /// Begins with a former daemon's [`Symptom::Unanswered`], which the kernel may have forgotten.
    #[must_use]
    pub fn resumed(now: Duration, unanswered: IpAddr) -> Self {
        Self { unanswered: Some((unanswered, now)), ..Self::default() }
    }

    /// Adds what the election and the kernel know now.
    pub fn record(&mut self, now: Duration, link: SilentLink, neighbours: &[Neighbour]) {
        let answers = neighbours.iter().map(|neighbour| neighbour.answered_at(now));
        self.worked_at = answers.fold(self.worked_at.max(link.bid_at), Ord::max);

        let worked_at = self.worked_at;
        let is_unconfirmed = link.missed_at > worked_at;
        let counts = |at: Duration| Some(at) > worked_at && now < at + MEMORY;
        let has_answered =
            |address| neighbours.iter().any(|it| it.address == address && it.has_answered());

        // A symptom ends at any time, but begins only while no neighbour is in use.
        self.has_missed_holder &= is_unconfirmed;
        self.unanswered.take_if(|(address, at)| !counts(*at) || has_answered(*address));

        // While one partner is served, another that does not answer is no sign of a dead link.
        if neighbours.iter().any(|it| matches!(it.reachability, Reachability::InUse(_))) {
            return;
        }

        self.has_missed_holder = is_unconfirmed;
        for neighbour in neighbours {
            if let Some(at) = neighbour.failed_at(now).filter(|at| counts(*at)) {
                self.note_failure(neighbour.address, at);
            }
        }
    }

    /// When a host last answered on the link.
    #[must_use]
    pub fn worked_at(&self) -> Option<Duration> {
        self.worked_at
    }

    /// A sign that the link is dead, unless it has worked since.
    #[must_use]
    pub fn symptom(&self) -> Option<Symptom> {
        match self.unanswered {
            Some((neighbour, _)) => Some(Symptom::Unanswered(neighbour)),
            None => self.has_missed_holder.then_some(Symptom::MissedHolder),
        }
    }

    /// Keeps naming the first neighbour, because each change of a warning's text is written to the
    /// managers' log. But operators do not know a partner by its link-local address.
    fn note_failure(&mut self, neighbour: IpAddr, at: Duration) {
        let is_link_local =
            |address| matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
        let (known, known_at) = self.unanswered.get_or_insert((neighbour, at));

        *known_at = at.max(*known_at);
        if is_link_local(*known) && !is_link_local(neighbour) {
            *known = neighbour;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Reachability::*, *};

    const SECOND: Duration = Duration::from_secs(1);
    const NOW: Duration = Duration::from_secs(10_000);

    fn host(last: u8) -> IpAddr {
        [192, 0, 2, last].into()
    }

    /// Records the states of the hosts 0, 1 and so on, and returns the verdict.
    fn evaluate(
        history: &mut LinkHistory,
        now: Duration,
        link: SilentLink,
        states: &[Reachability],
    ) -> Option<Symptom> {
        let neighbour = |(last, state): (u8, &Reachability)| Neighbour {
            address: host(last),
            reachability: *state,
        };

        history.record(now, link, &Vec::from_iter((0..).zip(states).map(neighbour)));
        history.symptom()
    }

    #[test]
    fn a_failure_counts_only_if_it_is_the_latest_evidence() {
        let unanswered = Some(Symptom::Unanswered(host(0)));
        let cases: [(&[Reachability], _); 8] = [
            (&[], None),
            (&[Failed(SECOND)], unanswered),
            (&[Asked(2 * SECOND)], unanswered),
            (&[Asked(SECOND / 10)], None),
            (&[Failed(SECOND), Idle(60 * SECOND)], unanswered),
            (&[Failed(90 * SECOND), Idle(60 * SECOND)], None),
            (&[Failed(SECOND), InUse(20 * SECOND)], None),
            (&[Failed(MEMORY)], None),
        ];

        for (states, expected) in cases {
            let symptom = evaluate(&mut LinkHistory::default(), NOW, SilentLink::default(), states);
            assert_eq!(symptom, expected, "{states:?}");
        }
    }

    #[test]
    fn a_failure_outlasts_the_next_attempt_and_ends_with_an_answer() {
        let mut history = LinkHistory::default();
        let mut after = |seconds, state| {
            evaluate(&mut history, NOW + SECOND * seconds, <_>::default(), &[state])
        };

        assert!(after(0, Failed(Duration::ZERO)).is_some());
        assert!(after(1, Asked(Duration::ZERO)).is_some());
        assert_eq!(after(2, InUse(SECOND / 2)), None);
    }

    #[test]
    fn the_same_neighbour_is_named_while_others_fail_too() {
        let mut history = LinkHistory::default();
        let link = SilentLink::default();

        let first = evaluate(&mut history, NOW, link, &[Failed(SECOND)]);
        for later in [MEMORY / 2, MEMORY] {
            let states = [Failed(SECOND + later), Failed(Duration::ZERO)];
            assert_eq!(evaluate(&mut history, NOW + later, link, &states), first);
        }
    }

    #[test]
    fn a_configured_address_is_named_rather_than_a_link_local_one() {
        let failed = |address: &str, ago| Neighbour {
            address: address.parse().unwrap(),
            reachability: Failed(ago),
        };
        let neighbours = [failed("fe80::1", SECOND), failed("2001:db8::1", 5 * SECOND)];

        let mut history = LinkHistory::default();
        history.record(NOW, SilentLink::default(), &neighbours);
        assert_eq!(history.symptom(), Some(Symptom::Unanswered(neighbours[1].address)));
    }

    #[test]
    fn a_missed_holder_counts_until_a_node_or_a_neighbour_answers() {
        let link = SilentLink { bid_at: Some(NOW - 30 * SECOND), missed_at: Some(NOW - SECOND) };
        let verdict = |link, states: &[_]| evaluate(&mut LinkHistory::default(), NOW, link, states);

        assert_eq!(verdict(link, &[Idle(60 * SECOND)]), Some(Symptom::MissedHolder));
        assert_eq!(verdict(link, &[InUse(20 * SECOND)]), None);
        assert_eq!(verdict(link, &[Idle(Duration::ZERO)]), None);
        assert_eq!(verdict(SilentLink { bid_at: Some(NOW), ..link }, &[]), None);

        let much_later = evaluate(&mut LinkHistory::default(), NOW + 2 * MEMORY, link, &[]);
        assert_eq!(much_later, Some(Symptom::MissedHolder));
    }

    #[test]
    fn a_resumed_failure_ends_if_its_neighbour_has_answered_before_the_restart() {
        let now = Duration::from_secs(100);
        let address = IpAddr::from([192, 0, 2, 2]);
        let mut history = LinkHistory::resumed(now, address);

        history.record(now, SilentLink::default(), &[]);
        assert_eq!(history.symptom(), Some(Symptom::Unanswered(address)));

        let neighbour = Neighbour { address, reachability: Idle(now / 2) };
        history.record(now, SilentLink::default(), &[neighbour]);
        assert_eq!(history.symptom(), None);
    }
}
