//! Verifies that each peer receives packets that the BPF programs encrypt (the *BPF path*), before
//! tasks' packets are sent that way.
//!
//! The BPF programs bypass the host's firewall, IPsec policies and source NAT, so a path that works
//! for the packet process may not work for them. A *trial* sends a probe that only the BPF programs
//! may encrypt, and repeats it a few times. An answer verifies the path. If the trial gets no
//! answer, or the ordinary [probes](crate::probe) fail, the packet process takes over all traffic
//! to the peer.
//!
//! Only the answer to an ordinary probe starts a trial. So trials need no schedule of their own,
//! and none is wasted on a peer that is down. An idle path is proven for new keys, and then rarely.
//!
//! No verdict is given until a probe has succeeded or failed. So a restarted daemon leaves the
//! verdicts of the previous daemon in place.
//!
//! The packet process proves its source ports in the same way, with a peer and a port as the key.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mesh_net_types::{Epoch, NodeNumber};

/// The shortest time after which a verified BPF path is tested again.
const TRIAL_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between repeated trials of idle paths, over all peers.
const IDLE_PACE: Duration = Duration::from_secs(30);
/// The shortest time after which one idle path is tested again.
const IDLE_INTERVAL: Duration = Duration::from_secs(300);
/// How many probes must go unanswered before a test of a peer's BPF path fails. With 1 % loss each
/// way, one test in 10^10 fails wrongly. The limit is a count and not a deadline, so that a stall
/// of this node cannot fail the test.
const TRIES: u32 = 6;
/// How long each probe waits for its answer on a LAN. For a distant peer, the wait grows by half of
/// the peer's extra round-trip time (its [distance](crate::distance)).
const PROBE_TIMEOUT: Duration = Duration::from_millis(150);
/// The pause before a peer's BPF path is tested again after a failure. It starts at the first
/// value, and doubles with each further failure up to the second.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

/// Whether tasks' packets to a peer may take the BPF path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The peer receives the packets that the BPF programs encrypt.
    Verified,
    /// The BPF path is not known to work, so the packet process must encrypt all traffic to the
    /// peer.
    Unverified,
}

#[derive(Debug)]
struct Peer {
    /// The generation of the keys with which the BPF programs encrypt for this peer.
    keys: Epoch,
    verdict: Option<Verdict>,
    /// The earliest time at which the peer's BPF path is tested again.
    next: Duration,
    /// The current pause between failed tests of the BPF path, or zero if the last test did not
    /// fail.
    backoff: Duration,
}

#[derive(Debug)]
struct Trial {
    /// The nonce that all probes of this trial share, so that a late answer to an earlier probe
    /// counts too.
    nonce: u64,
    sent: u32,
    wait: Duration,
    due: Duration,
}

/// Tracks which peers are known to receive the packets that the BPF programs encrypt. Time is a
/// [`Duration`] since any fixed moment.
#[derive(Debug)]
pub struct Proofs<K = NodeNumber> {
    peers: BTreeMap<K, Peer>,
    trials: BTreeMap<K, Trial>,
    /// The verdicts that [`Proofs::take_verdicts`] has not returned yet.
    verdicts: BTreeMap<K, Verdict>,
    /// The end of the current [`IDLE_PACE`].
    next_idle: Duration,
}

impl<K> Default for Proofs<K> {
    fn default() -> Self {
        Self {
            peers: BTreeMap::new(),
            trials: BTreeMap::new(),
            verdicts: BTreeMap::new(),
            next_idle: Duration::ZERO,
        }
    }
}

impl<K: Ord + Copy> Proofs<K> {
    /// Sets the peers for which the BPF programs can encrypt, each with the generation of its keys.
    ///
    /// Returns the peers that are new or have new keys. The caller should send them a liveness
    /// probe at once, because only its answer starts the test of the BPF path.
    pub fn set_peers(&mut self, peers: &BTreeMap<K, Epoch>) -> Vec<K> {
        for (number, _) in self.peers.extract_if(.., |number, _| !peers.contains_key(number)) {
            self.trials.remove(&number);
            self.verdicts.insert(number, Verdict::Unverified);
        }
        let mut changed = Vec::new();
        for (number, keys) in peers {
            let known = self.peers.get(number);
            if known.is_some_and(|peer| peer.keys == *keys) {
                continue;
            }
            // A key rotation does not change the route that packets take, so the verdict stays.
            let verdict = known.and_then(|peer| peer.verdict);
            let peer = Peer { keys: *keys, verdict, next: Duration::ZERO, backoff: Duration::ZERO };
            self.peers.insert(*number, peer);
            self.trials.remove(number);
            changed.push(*number);
        }
        changed
    }

    /// Sets the peers whose liveness probes fail. Their BPF paths become unverified.
    pub fn set_failing(&mut self, failing: &BTreeSet<K>) {
        for number in failing {
            let Some(peer) = self.peers.get_mut(number) else { continue };
            (peer.next, peer.backoff) = (Duration::ZERO, Duration::ZERO);
            self.trials.remove(number);
            if peer.verdict.replace(Verdict::Unverified) != Some(Verdict::Unverified) {
                self.verdicts.insert(*number, Verdict::Unverified);
            }
        }
    }

    /// Records that a peer answered a liveness probe, and starts a test of its BPF path if one is
    /// due.
    pub fn reached(
        &mut self,
        now: Duration,
        number: K,
        distance: Duration,
        nonce: &mut dyn FnMut() -> u64,
    ) {
        if self.peers.get(&number).is_some_and(|peer| peer.next <= now) {
            let trial =
                || Trial { nonce: nonce(), sent: 0, wait: PROBE_TIMEOUT + distance / 2, due: now };
            self.trials.entry(number).or_insert_with(trial);
        }
    }

    /// Like [`Proofs::reached`], for a peer that gets no traffic.
    pub fn reached_idle(
        &mut self,
        now: Duration,
        number: K,
        distance: Duration,
        nonce: &mut dyn FnMut() -> u64,
    ) {
        let Some(peer) = self.peers.get(&number) else { return };
        let has_just_failed = (BACKOFF.0..BACKOFF.1).contains(&peer.backoff);
        if !peer.next.is_zero() && !has_just_failed {
            if now < self.next_idle.max(peer.next + IDLE_INTERVAL) {
                return;
            }
            self.next_idle = now + IDLE_PACE;
        }
        self.reached(now, number, distance, nonce);
    }

    /// Records the answer to a probe. Returns whether that probe was testing the BPF path.
    pub fn answered(&mut self, now: Duration, number: K, nonce: u64) -> bool {
        if self.trials.get(&number).is_none_or(|trial| trial.nonce != nonce) {
            return false;
        }
        self.trials.remove(&number);
        if let Some(peer) = self.peers.get_mut(&number) {
            (peer.next, peer.backoff) = (now + TRIAL_INTERVAL, Duration::ZERO);
            peer.verdict = Some(Verdict::Verified);
            // Report the verdict even if it has not changed. The peer's entry in the BPF map may
            // have been rewritten since, which clears its verified flag.
            self.verdicts.insert(number, Verdict::Verified);
        }
        true
    }

    /// When [`Proofs::tick`] is due, or `None` if no BPF path is being tested.
    #[must_use]
    pub fn wake(&self) -> Option<Duration> {
        self.trials.values().map(|trial| trial.due).min()
    }

    /// Marks a BPF path as unverified once all its probes have gone unanswered. Returns the probes
    /// to send now, each as peer and nonce.
    pub fn tick(&mut self, now: Duration) -> Vec<(K, u64)> {
        let failed = self.trials.extract_if(.., |_, trial| trial.due <= now && trial.sent == TRIES);
        for (number, _) in failed {
            let Some(peer) = self.peers.get_mut(&number) else { continue };
            peer.backoff = (peer.backoff * 2).clamp(BACKOFF.0, BACKOFF.1);
            peer.next = now + peer.backoff;
            if peer.verdict.replace(Verdict::Unverified) != Some(Verdict::Unverified) {
                self.verdicts.insert(number, Verdict::Unverified);
            }
        }
        let mut probes = Vec::new();
        for (number, trial) in self.trials.iter_mut().filter(|(_, trial)| trial.due <= now) {
            (trial.sent, trial.due) = (trial.sent + 1, now + trial.wait);
            probes.push((*number, trial.nonce));
        }
        probes
    }

    /// Takes the verdicts that were reached since the last call.
    pub fn take_verdicts(&mut self) -> BTreeMap<K, Verdict> {
        std::mem::take(&mut self.verdicts)
    }
}

#[cfg(test)]
#[path = "proof_tests.rs"]
mod tests;
