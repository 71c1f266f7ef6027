//! Tests of [`Proofs`], against one simulated peer.

use super::{
    Verdict::{Unverified, Verified},
    *,
};
use crate::probe::ROUND;

const PEER: NodeNumber = NodeNumber::MIN;
const STEP: Duration = Duration::from_millis(10);
const SECOND: Duration = Duration::from_secs(1);

/// A simulated path to a peer that answers a liveness probe every `ROUND`.
#[derive(Default)]
struct Path {
    proofs: Proofs,
    now: Duration,
    distance: Duration,
    is_idle: bool,
    nonce: u64,
    /// The answers on their way, with their arrival times.
    answers: Vec<(Duration, u64)>,
    sent: u64,
    /// Each change of the verdict, with its time.
    changes: Vec<(Duration, Verdict)>,
}

impl Path {
    fn new(distance: Duration) -> Self {
        let mut path = Self { distance, ..Self::default() };
        assert_eq!(path.rotate(1), [PEER]);
        path
    }

    fn rotate(&mut self, epoch: u64) -> Vec<NodeNumber> {
        self.proofs.set_peers(&BTreeMap::from([(PEER, Epoch::new(epoch).unwrap())]))
    }

    fn reach(&mut self) {
        self.nonce += 1;
        let nonce = self.nonce;
        if self.is_idle {
            self.proofs.reached_idle(self.now, PEER, self.distance, &mut || nonce);
        } else {
            self.proofs.reached(self.now, PEER, self.distance, &mut || nonce);
        }
    }

    /// Lets time pass. `passes` gets each probe's running number, and returns whether that probe is
    /// answered.
    fn run(&mut self, time: Duration, passes: impl Fn(u64) -> bool) {
        let end = self.now + time;
        while self.now < end {
            if self.now.as_millis().is_multiple_of(ROUND.as_millis()) {
                self.reach();
            }
            for (_, nonce) in self.proofs.tick(self.now) {
                self.sent += 1;
                if passes(self.sent) {
                    self.answers.push((self.now + self.distance, nonce));
                }
            }
            let now = self.now;
            for (_, nonce) in self.answers.extract_if(.., |(at, _)| *at <= now) {
                self.proofs.answered(now, PEER, nonce);
            }
            let verdict = self.proofs.take_verdicts().remove(&PEER);
            let change = verdict.filter(|verdict| Some(*verdict) != self.verdict());
            self.changes.extend(change.map(|verdict| (now, verdict)));
            self.now += STEP;
        }
    }

    fn verdict(&self) -> Option<Verdict> {
        self.changes.last().map(|(_, verdict)| *verdict)
    }
}

#[test]
fn the_first_answer_verifies_and_a_working_path_costs_under_a_probe_a_second() {
    let mut path = Path::new(Duration::ZERO);
    path.run(60 * SECOND, |_| true);
    assert_eq!(path.changes, [(Duration::ZERO, Verified)]);
    assert!((40..=60).contains(&path.sent), "{}", path.sent);
    assert_eq!(path.proofs.wake(), None, "an idle node needs no timer");
}

#[test]
fn there_is_no_verdict_without_evidence() {
    let mut path = Path::new(Duration::ZERO);
    assert_eq!(path.proofs.tick(60 * SECOND), []);
    path.reach();
    let [(_, nonce)] = path.proofs.tick(60 * SECOND)[..] else { panic!("no probe") };
    assert!(!path.proofs.answered(60 * SECOND, PEER, nonce + 1));
    // This node stalls for a minute. That must count as one unanswered probe, and not fail the BPF
    // path.
    assert_eq!(path.proofs.tick(120 * SECOND), [(PEER, nonce)]);
    assert!(path.proofs.take_verdicts().is_empty());
}

#[test]
fn a_broken_path_is_given_up_soon_retried_seldom_and_taken_again() {
    for (distance, within) in [(0, 2200), (300, 3400), (1000, 6200)] {
        let mut path = Path::new(Duration::from_millis(distance));
        path.run(6 * SECOND, |_| true);
        assert_eq!(path.changes.len(), 1, "{:?}", path.changes);
        path.run(Duration::from_millis(within), |_| false);
        assert_eq!(path.verdict(), Some(Unverified), "at {distance} ms");
        let before = path.sent;
        path.run(600 * SECOND, |_| false);
        assert!(path.sent - before < 150, "{} probes", path.sent - before);
        path.run(BACKOFF.1 + 3 * SECOND, |_| true);
        assert_eq!(path.verdict(), Some(Verified), "at {distance} ms");
    }
}

#[test]
fn one_answer_in_a_trial_is_enough() {
    for distance in [0, 300, 1000] {
        let mut path = Path::new(Duration::from_millis(distance));
        path.run(120 * SECOND, |probe| probe.is_multiple_of(4));
        assert!(matches!(path.changes[..], [(_, Verified)]), "{:?}", path.changes);
    }
}

#[test]
fn new_keys_keep_the_verdict_and_are_tried_at_once() {
    let mut path = Path::new(Duration::ZERO);
    path.run(STEP, |_| true);
    assert_eq!((path.rotate(1), path.rotate(2)), (vec![], vec![PEER]));
    assert!(path.proofs.take_verdicts().is_empty());
    path.reach();
    path.run(SECOND, |_| false);
    assert_eq!(path.verdict(), Some(Unverified));
    // The failed probes have started a back-off. A key rotation must end it, so that the BPF path
    // is probed again at once.
    path.rotate(3);
    path.reach();
    path.run(STEP, |_| true);
    assert_eq!(path.verdict(), Some(Verified));
}

#[test]
fn failing_probes_and_the_loss_of_the_sa_end_the_verdict() {
    let mut path = Path::new(Duration::ZERO);
    path.run(STEP, |_| true);
    path.proofs.set_failing(&BTreeSet::from([PEER]));
    path.run(STEP, |_| true);
    assert_eq!(path.verdict(), Some(Unverified));
    path.reach();
    path.run(STEP, |_| true);
    assert_eq!(path.verdict(), Some(Verified));
    path.proofs.set_peers(&BTreeMap::new());
    let before = path.sent;
    path.run(5 * SECOND, |_| true);
    assert_eq!((path.verdict(), path.sent), (Some(Unverified), before));
}

#[test]
fn an_idle_path_is_proven_for_new_keys_and_again_at_its_first_use() {
    let mut path = Path { is_idle: true, ..Path::new(Duration::ZERO) };
    path.run(100 * SECOND, |_| true);
    assert_eq!((path.sent, path.verdict()), (1, Some(Verified)));

    path.rotate(2);
    path.run(100 * SECOND, |_| true);
    assert_eq!(path.sent, 2);

    path.is_idle = false;
    path.run(SECOND + ROUND, |_| false);
    assert_eq!(path.verdict(), Some(Unverified));
}
