//! Follows the outcomes of each watched backend, and ejects one that fails while its siblings do
//! not. Each node decides alone, from the connections that it has balanced itself.

mod greeting;
mod silence;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mesh_net_types::{
    EndpointId, NetworkId,
    load::{Fault, Outcomes},
};

use self::{greeting::Ungreeted, silence::Silence};
use crate::service::{BackendState, Service};

/// How often to call [`Ejector::poll`]. A connection is unanswered after two to three intervals.
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A backend is judged whenever this many more of its connections are decided.
const WINDOW: u64 = 5;
/// How many windows in a row must fail. One alone may be chance, or a burst of old connections.
const STRIKES: u32 = 2;
/// A backend that fails again is out for twice as long, up to this many times.
const DOUBLINGS_MAX: u32 = 3;

/// An endpoint with its network.
pub type BackendKey = (NetworkId, EndpointId);

/// What is known about one backend.
#[derive(Debug, Clone, Default)]
pub struct Watched {
    /// All outcomes so far.
    pub outcomes: Outcomes,
    /// If the backend is ejected: why, and until when.
    pub ejected: Option<(Fault, Duration)>,
    /// The number of connections at the last two polls, the older first.
    begun: [u64; 2],
    /// The outcomes when the current window began.
    judged: Outcomes,
    /// The last complete window.
    window: Option<Outcomes>,
    /// The share of the canary during these counts.
    canary: Option<u8>,
    strikes: u32,
    /// How often the backend was ejected since its last good window.
    ejections: u32,
    /// What the last poll has added to the outcomes.
    added: Outcomes,
    ungreeted: Ungreeted,
    silence: Silence,
    /// Whether its last ejection was for a silence, and not for failed connections.
    is_out_for_silence: bool,
}

impl Watched {
    /// Starts from counts that may be old, as after a restart of the daemon.
    fn inherit(counts: Outcomes) -> Self {
        let unanswered = counts.connections.saturating_sub(counts.accepted + counts.refused);
        let silence = Silence::inherit(counts.answers);
        let decided = Outcomes { unanswered, ..counts };
        Self { outcomes: counts, judged: decided, silence, ..Self::default() }
    }

    fn record(&mut self, counts: Outcomes, now: Duration) {
        self.added = counts.since(self.outcomes);
        let overdue = self.begun[0].saturating_sub(counts.accepted + counts.refused);
        self.begun = [self.begun[1], counts.connections];
        self.outcomes = Outcomes { unanswered: overdue.max(self.outcomes.unanswered), ..counts };
        self.outcomes.answers = self.silence.record(counts.answers, self.ungreeted.clients(), now);

        // A late answer shows that the backend was only slow, or runs again.
        if self.is_out_for_silence && self.added.answers.answered() > 0 {
            self.ejected = None;
        }

        let window = self.outcomes.since(self.judged);
        if self.ejected.is_some() {
            // A backend that returns is ejected again by its first bad window.
            (self.judged, self.strikes) = (self.outcomes, STRIKES - 1);
            self.silence.suspend();
            self.ejected.take_if(|(_, until)| now >= *until);
        } else if window.decided() >= WINDOW {
            (self.judged, self.window) = (self.outcomes, Some(window));
            if window.failed() * 2 > window.decided() {
                self.strikes = self.strikes.saturating_add(1);
            } else {
                self.strikes = 0;
                // The kernel completes the handshakes of a frozen process, so they prove nothing.
                if !self.silence.is_suspect {
                    self.ejections = 0;
                }
            }
        }
    }

    fn is_good(&self) -> bool {
        self.window.is_some_and(|window| window.failed() * 4 < window.decided())
    }
}

/// The watched backends to which this node has sent a connection.
#[derive(Debug, Default)]
pub struct Ejector {
    backends: BTreeMap<BackendKey, Watched>,
    has_polled: bool,
}

impl Ejector {
    /// Takes the kernel's counts at the monotonic time `now`. Removes those of watched backends
    /// from `counts`, so that the caller can delete the rest.
    pub fn poll(
        &mut self,
        services: &[Service],
        counts: &mut BTreeMap<EndpointId, Outcomes>,
        now: Duration,
    ) {
        let mut before = std::mem::take(&mut self.backends);
        let is_first = !std::mem::replace(&mut self.has_polled, true);
        for service in services.iter().filter(|service| service.is_watched()) {
            let mut siblings = Vec::new();
            for backend in &service.backends {
                let key = (service.network, backend.endpoint);
                let known = before.remove(&key);
                // Versions must be compared over the same time, so a new share starts from zero.
                // But at 100 % the stable version gets no more connections to be compared by.
                let is_baseline =
                    service.canary == Some(100) && backend.state != BackendState::Active;
                if !is_baseline
                    && known.as_ref().is_some_and(|known| known.canary != service.canary)
                {
                    continue;
                }
                // The connections that were lost with a node say nothing about its backends.
                if service.unreached.contains(&backend.endpoint) {
                    continue;
                }
                let Some(counts) = counts.remove(&backend.endpoint) else { continue };
                let mut watched =
                    known.or(is_first.then(|| Watched::inherit(counts))).unwrap_or_default();
                watched.canary = service.canary;
                watched.record(counts, now);
                if backend.state == BackendState::Active || watched.ejected.is_some() {
                    siblings.push((key, watched));
                } else {
                    watched.ungreeted = Ungreeted::default();
                    self.backends.insert(key, watched);
                }
            }
            eject(service, &mut siblings, now);
            compare_greetings(service, &mut siblings);
            self.backends.extend(siblings);
        }
    }

    /// Asks how many connections to each backend are open. Call it after each poll.
    pub fn count_open(&mut self, open: impl Fn(EndpointId) -> u64) {
        for ((_, endpoint), backend) in &mut self.backends {
            backend.ungreeted.count_open(|| open(*endpoint));
        }
    }

    /// The watched backends.
    #[must_use]
    pub fn backends(&self) -> &BTreeMap<BackendKey, Watched> {
        &self.backends
    }

    /// The backends that get no new connections.
    #[must_use]
    pub fn ejected(&self) -> BTreeSet<BackendKey> {
        self.backends.iter().filter(|(_, it)| it.ejected.is_some()).map(|(key, _)| *key).collect()
    }
}

fn compare_greetings(service: &Service, siblings: &mut [(BackendKey, Watched)]) {
    let all: Outcomes = siblings.iter().map(|(_, backend)| backend.added).sum();

    for (_, backend) in siblings {
        if backend.ejected.is_none() && greeting::spreads_checks(service) {
            backend.ungreeted.record(backend.added, all);
        } else {
            backend.ungreeted = Ungreeted::default();
        }
    }
}

fn eject(service: &Service, siblings: &mut [(BackendKey, Watched)], now: Duration) {
    let mut room = if service.eject.is_some() { service.ready / 2 } else { 0 };
    for (_, backend) in siblings.iter_mut().filter(|(_, it)| it.ejected.is_some()) {
        backend.ejected.take_if(|_| room == 0);
        room = room.saturating_sub(1);
    }
    let Some(time) = service.eject else { return };

    // If no sibling does well, the cause is not in one backend.
    let has_good = siblings.iter().any(|(_, it)| it.is_good());
    let fault_of = |backend: &Watched| {
        if has_good && backend.strikes >= STRIKES {
            return backend.window.map(Outcomes::main_fault);
        }
        let others = siblings.iter().map(|(_, sibling)| &sibling.silence);
        backend.silence.is_failure(others, now).then_some(Fault::Ignores)
    };
    let faults = Vec::from_iter(siblings.iter().map(|(_, backend)| fault_of(backend)));

    let failing = siblings.iter_mut().zip(faults).filter(|(_, fault)| fault.is_some());
    for ((_, backend), fault) in failing.take(room) {
        let until = now + time * (1 << backend.ejections.min(DOUBLINGS_MAX));
        backend.ejected = fault.map(|fault| (fault, until));
        backend.is_out_for_silence = backend.strikes < STRIKES;
        backend.ejections = backend.ejections.saturating_add(1);
    }
}

#[cfg(test)]
mod tests {
    use mesh_net_types::{
        ServiceId,
        balance::{Algorithm, Weight},
        traffic::Identity,
    };

    use super::*;
    use crate::service::Backend;

    /// Each backend has a letter for each poll. Its ten new connections are then accepted (`.`),
    /// reset (`r`), ignored (`i`), or accepted one poll later (`l`). Or they carry a request,
    /// which is answered (`a`), answered with 500 (`e`), or held (`h`) until a `w` answers all,
    /// late. With `o` they stay open without data. With `u`, the backend's node is out of reach.
    /// Marks ejections with `X`.
    fn ejections<const N: usize>(behaviour: [&str; N]) -> [String; N] {
        ejections_with(Algorithm::Maglev, behaviour)
    }

    fn ejections_with<const N: usize>(algorithm: Algorithm, behaviour: [&str; N]) -> [String; N] {
        let ids: [_; N] = std::array::from_fn(|at| EndpointId::new(at as u64 + 1).unwrap());
        let (address, weight, state) = ([10, 0, 0, 2].into(), Weight::ONE, BackendState::Active);
        let network = NetworkId::from_bits(1);
        let mut services = [Service {
            id: ServiceId::from_bits(1),
            identity: Identity::from_bits(1),
            name: "web".into(),
            keys: BTreeMap::new(),
            network,
            vni: 1,
            algorithm,
            affinity: None,
            has_preference: false,
            backends: ids.map(|endpoint| Backend { endpoint, address, weight, state }).into(),
            unreached: BTreeSet::new(),
            ready: N,
            weighted: false,
            canary: None,
            eject: Some(POLL_INTERVAL * 2),
            idle: false,
            host_mode: false,
        }];
        let (mut ejector, mut counts) = (Ejector::default(), BTreeMap::<_, Outcomes>::new());
        ejector.poll(&services, &mut BTreeMap::new(), Duration::ZERO);
        let mut marks = ids.map(|_| String::new());
        for poll in 0..behaviour[0].len() {
            for (id, letters) in ids.iter().zip(behaviour) {
                let counts = counts.entry(*id).or_default();
                let new = if ejector.ejected().contains(&(network, *id)) { 0 } else { 10 };
                match letters.as_bytes()[poll] {
                    b'.' | b'o' => counts.accepted += new,
                    b'r' => {
                        (counts.accepted, counts.reset) =
                            (counts.accepted + new, counts.reset + new)
                    }
                    b'l' => counts.accepted = counts.connections,
                    letter @ (b'a' | b'e' | b'h' | b'w') => {
                        counts.accepted += new;
                        let answers = &mut counts.answers;
                        answers.requests += new;
                        match letter {
                            b'h' => {}
                            b'w' => {
                                answers.delays_ns += answers.waiting() * 4_000_000_000;
                                answers.by_delay[12] += answers.waiting();
                            }
                            _ => answers.by_delay[0] += new,
                        }
                        answers.errors += if letter == b'e' { new } else { 0 };
                    }
                    b'u' => services[0].unreached.extend([*id]),
                    _ => {}
                }
                counts.connections += new;
            }
            ejector.poll(&services, &mut counts.clone(), POLL_INTERVAL * poll as u32);
            // Each backend also has an old connection.
            ejector.count_open(|id| {
                1 + behaviour[id.get() as usize - 1][..=poll].matches('o').count() as u64
            });
            for (id, marks) in ids.iter().zip(&mut marks) {
                marks.push(if ejector.ejected().contains(&(network, *id)) { 'X' } else { '.' });
            }
        }
        marks
    }

    #[test]
    fn a_failing_backend_is_out_for_longer_each_time_until_it_recovers() {
        let good = "................";
        assert_eq!(ejections([".rrrrrrrr...rr..", good]), ["..XX.XXXX....XX.", good]);
        assert_eq!(ejections([".iiii", "....."])[0], "....X");
    }

    #[test]
    fn bursts_distance_and_common_faults_eject_nobody() {
        assert_eq!(ejections(["r.r.r.", "llllll", "......"]), ["......"; 3]);
        assert_eq!(ejections([".rrrrr"; 3]), ["......"; 3]);
    }

    #[test]
    fn a_frozen_backend_is_ejected_after_five_seconds_and_then_for_longer() {
        let [frozen, sibling] = ejections([&"h".repeat(48), &"a".repeat(48)]);
        let timeout = ".".repeat(20);
        assert_eq!(frozen, format!("{timeout}XX.{timeout}XXXX."));
        assert!(!sibling.contains('X'));
    }

    #[test]
    fn a_backend_that_greets_nobody_is_ejected_unless_it_may_get_only_checks() {
        let frozen = "o".repeat(32);
        let sound = "a".repeat(32);
        for (algorithm, expected) in
            [(Algorithm::Maglev, "XX"), (Algorithm::RoundRobin, "XX"), (Algorithm::SourceHash, "")]
        {
            let marks = ejections_with(algorithm, [&frozen, &sound]).concat();
            assert_eq!(marks.trim_matches('.'), expected, "{algorithm:?}");
        }
    }

    #[test]
    fn a_late_answer_ends_an_ejection_and_prevents_the_next() {
        let slowed = "a".repeat(100) + &format!("{}w", "h".repeat(21)).repeat(3);
        let [marks, _] = ejections([&slowed, &"a".repeat(slowed.len())]);
        assert_eq!(marks.trim_matches('.'), "X");
    }

    #[test]
    fn status_slowness_and_common_silence_eject_nobody() {
        let freezes = format!("aaaa{}", "h".repeat(44));
        for (one, other) in [
            ("e", "a"),
            ("hhhhhhhhhhhhhhhw", "a"),
            (".", "a"),
            ("o", "o"),
            ("h", "h"),
            ("h", "ha"),
            (freezes.as_str(), freezes.as_str()),
        ] {
            let marks = ejections([&one.repeat(48 / one.len()), &other.repeat(48 / other.len())]);
            assert!(!marks.concat().contains('X'), "{one} beside {other}: {marks:?}");
        }
    }

    #[test]
    fn a_backend_is_not_blamed_for_a_node_out_of_reach() {
        assert_eq!(ejections([".iiiiu", "......"])[0], "....X.");
    }

    #[test]
    fn at_most_half_are_out() {
        assert_eq!(ejections(["rrr", "rrr", "rrr", "..."]), [".XX", ".XX", "...", "..."]);
    }
}
