//! Finds the source ports that lose far more packets to a peer than the ESP port does, as they do
//! if a bond or a router hashes them onto a bad link. A [proof](crate::proof) passes such a port,
//! because it takes one answer in six.
//!
//! A port with traffic gets a few probes, and an idle one gets none. A lost probe starts a
//! *comparison*, which sends many from that port and as many from the ESP port. An outage, an
//! overloaded peer and loss on the way back affect both alike, so they blame no port.
//!
//! Its probes are small. Bit errors spare those, so if a full-size probe was lost and they find
//! nothing, a comparison at full size follows.
//!
//! A port is avoided after one bad comparison, and reported after the second. Behind a rate limit
//! it is good while it is avoided, so there the second comes after it has returned.

use std::{collections::BTreeMap, time::Duration};

use mesh_net_types::NodeNumber;

/// A peer, and how far a port is above the ESP port.
pub type Port = (NodeNumber, usize);

/// The probes for each call of [`PortLoss::had_traffic`]. At two calls a second, a loss of 20 %
/// escapes them for 3 s once in 200 times. The first of them has full size.
const SAMPLES: usize = 4;
/// A probe without an answer after this time is lost.
const TIMEOUT: Duration = Duration::from_secs(1);
/// A comparison has so many steps, this far apart, and each sends this many probes from both ports.
const STEPS: u32 = 50;
const STEP: Duration = Duration::from_millis(20);
const PER_STEP: u32 = 4;
/// The most comparisons that run at once.
const COMPARISONS_MAX: usize = 4;
/// A port is bad if it loses [`FACTOR`] times as many probes as the ESP port, and so many more.
/// With equal loss on both, that happens in fewer than one of a thousand comparisons.
const EXCESS: u32 = 12;
const FACTOR: u32 = 3;
/// The same for a port that is reported already, so that chance does not toggle the warning.
const EXCESS_LASTING: u32 = 2;
/// The pause after a comparison. The long one is for loss that is known, on the port or the path.
const PAUSE: Duration = Duration::from_secs(2);
const LONG_PAUSE: Duration = Duration::from_secs(10);
/// Comparisons at full size cost ten times as much. So they run alone and at half the pace, and
/// after one that finds nothing, no good port gets another for so long.
const FULL_SIZE_PAUSE: Duration = Duration::from_secs(60);
/// A port that is bad again within this time of its return is avoided for as long.
const PROBATION: Duration = Duration::from_secs(60);
/// A port does not stand out by fewer lost samples.
const LOST_SAMPLES_MIN: u32 = 4;
/// At so many samples the counts are halved, so that a good past hides no new loss.
const SAMPLES_MAX: u32 = 40;
/// How long a port is still reported once a comparison is due, but no traffic asks for it.
const REPORTED_FOR: Duration = Duration::from_secs(60);

/// A probe to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Probe {
    /// The port that is being measured.
    pub port: Port,
    /// Whether the probe leaves from the ESP port instead, for comparison.
    pub is_reference: bool,
    /// Whether the probe is as large as the path allows.
    pub is_full_size: bool,
    /// The number for [`PortLoss::answered`].
    pub serial: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Standing {
    #[default]
    Good,
    Avoided,
    Reported,
}

/// A port that has lost a probe.
#[derive(Debug, Default)]
struct Suspect {
    standing: Standing,
    /// Since when it waits for a comparison.
    queued: Option<Duration>,
    /// The earliest time at which it is probed again.
    next: Duration,
    /// The end of its [`PROBATION`].
    probation: Duration,
    /// Whether its next comparison is at full size.
    needs_full_size: bool,
    samples: Samples,
}

/// The probes of a port while it waits for a comparison.
#[derive(Debug, Default)]
struct Samples {
    sent: u32,
    lost: u32,
    has_lost_full_size: bool,
}

impl Samples {
    fn count_sent(&mut self) {
        self.sent += SAMPLES as u32;
        if self.sent >= SAMPLES_MAX {
            self.sent /= 2;
            self.lost /= 2;
        }
    }

    /// Whether a comparison would be bad at this rate of loss.
    fn stand_out(&self, lost_references: u32) -> bool {
        let projected = self.lost * STEPS * PER_STEP / self.sent.max(self.lost).max(1);
        self.lost >= LOST_SAMPLES_MIN && projected >= FACTOR * lost_references + 2 * EXCESS
    }
}

impl Suspect {
    /// Takes the result of a comparison.
    fn update(&mut self, now: Duration, result: Standing) {
        let before = std::mem::replace(&mut self.standing, result);
        let samples = std::mem::take(&mut self.samples);

        match result {
            Standing::Good => {
                self.next = now + PAUSE;
                self.needs_full_size = samples.has_lost_full_size && !self.needs_full_size;
                if self.needs_full_size {
                    self.queued = Some(now);
                }
                if before != Standing::Good {
                    self.probation = now + PROBATION;
                }
            }
            Standing::Avoided if now < self.probation => {
                self.standing = Standing::Reported;
                self.next = now + PROBATION;
            }
            Standing::Avoided => self.queued = Some(now),
            Standing::Reported if self.needs_full_size => self.next = now + FULL_SIZE_PAUSE,
            Standing::Reported => self.next = now + LONG_PAUSE,
        }
    }
}

#[derive(Debug, Default)]
struct Comparison {
    is_full_size: bool,
    steps: u32,
    /// When the next step is due, or after the last one, the result.
    due: Duration,
    lost: u32,
    lost_references: u32,
}

impl Comparison {
    fn result(&self, before: Standing) -> Standing {
        let excess = if before == Standing::Reported { EXCESS_LASTING } else { EXCESS };
        let is_bad = self.lost >= FACTOR * self.lost_references + excess;
        // A firewall may block a port on purpose. Its proof fails, which is enough.
        let is_blocked = self.lost >= STEPS * PER_STEP;

        match before {
            _ if !is_bad || is_blocked => Standing::Good,
            Standing::Good => Standing::Avoided,
            Standing::Avoided | Standing::Reported => Standing::Reported,
        }
    }
}

/// Measures the source ports of one node. Time is a [`Duration`] since any fixed moment.
#[derive(Debug, Default)]
pub struct PortLoss {
    suspects: BTreeMap<Port, Suspect>,
    comparisons: BTreeMap<Port, Comparison>,
    /// The peers whose whole path loses packets: until when only ports that stand out are compared,
    /// and how many references were lost.
    paused: BTreeMap<NodeNumber, (Duration, u32)>,
    /// The end of the [`FULL_SIZE_PAUSE`].
    next_full_size: Duration,
    /// The unanswered probes by their serial numbers, each with the time at which it is lost.
    pending: BTreeMap<u64, (Probe, Duration)>,
    unsent: Vec<Probe>,
    serial: u64,
}

impl PortLoss {
    /// Forgets the ports that `exists` rejects.
    pub fn retain(&mut self, exists: impl Fn(&Port) -> bool) {
        self.suspects.retain(|port, _| exists(port));
        self.comparisons.retain(|port, _| exists(port));
        self.pending.retain(|_, (probe, _)| exists(&probe.port));
    }

    /// Records that the flows of a port have had traffic, whether it carries them or is avoided.
    pub fn had_traffic(&mut self, now: Duration, port: Port) {
        if self.comparisons.contains_key(&port) {
            return;
        }

        if let Some(suspect) = self.suspects.get_mut(&port) {
            if now < suspect.next {
                return;
            }
            if suspect.standing != Standing::Good {
                suspect.queued.get_or_insert(now);
                return;
            }
            if suspect.queued.is_some() {
                suspect.samples.count_sent();
            }
        }

        for sample in 0..SAMPLES {
            self.send(now, port, false, sample == 0);
        }
    }

    /// Records the answer to a probe.
    pub fn answered(&mut self, peer: NodeNumber, serial: u64) {
        if self.pending.get(&serial).is_some_and(|(probe, _)| probe.port.0 == peer) {
            self.pending.remove(&serial);
        }
    }

    /// Advances the measurements, and returns the probes to send now.
    pub fn tick(&mut self, now: Duration) -> Vec<Probe> {
        self.count_losses(now);
        self.conclude(now);
        self.start_comparisons();
        self.step(now);

        std::mem::take(&mut self.unsent)
    }

    /// When [`Self::tick`] is due, or `None` if nothing is being measured.
    #[must_use]
    pub fn wake(&self) -> Option<Duration> {
        let timeout = self.pending.values().next().map(|(_, lost_at)| *lost_at);
        self.comparisons.values().map(|comparison| comparison.due).chain(timeout).min()
    }

    /// Whether a port's flows should leave from the ESP port.
    #[must_use]
    pub fn avoids(&self, port: Port) -> bool {
        self.suspects.get(&port).is_some_and(|suspect| suspect.standing != Standing::Good)
    }

    /// The ports that are avoided, each with whether the operator should know of it.
    #[must_use]
    pub fn avoided(&self) -> BTreeMap<Port, bool> {
        let bad = self.suspects.iter().filter(|(_, suspect)| suspect.standing != Standing::Good);
        bad.map(|(port, suspect)| (*port, suspect.standing == Standing::Reported)).collect()
    }

    fn send(&mut self, now: Duration, port: Port, is_reference: bool, is_full_size: bool) {
        self.serial += 1;
        let probe = Probe { port, is_reference, is_full_size, serial: self.serial };

        self.pending.insert(probe.serial, (probe, now + TIMEOUT));
        self.unsent.push(probe);
    }

    fn count_losses(&mut self, now: Duration) {
        while let Some(oldest) = self.pending.first_entry().filter(|entry| entry.get().1 <= now) {
            let (probe, _) = oldest.remove();
            match self.comparisons.get_mut(&probe.port) {
                Some(comparison) if probe.is_reference => comparison.lost_references += 1,
                Some(comparison) => comparison.lost += 1,
                None => {
                    let suspect = self.suspects.entry(probe.port).or_default();
                    suspect.queued.get_or_insert(now);
                    suspect.samples.lost += 1;
                    suspect.samples.has_lost_full_size |= probe.is_full_size;
                }
            }
        }
    }

    fn conclude(&mut self, now: Duration) {
        let has_ended = |_: &Port, run: &mut Comparison| run.steps == STEPS && run.due <= now;
        for (port, comparison) in self.comparisons.extract_if(.., has_ended) {
            let suspect = self.suspects.entry(port).or_default();
            suspect.update(now, comparison.result(suspect.standing));
            if suspect.standing == Standing::Good && comparison.is_full_size {
                self.next_full_size = now + FULL_SIZE_PAUSE;
            }

            // If the whole path loses packets, a comparison for each port would only add to that.
            if suspect.standing == Standing::Good && comparison.lost_references > 0 {
                self.paused.insert(port.0, (now + LONG_PAUSE, comparison.lost_references));
            }
        }

        self.paused.retain(|_, (until, _)| now < *until);
        self.suspects.retain(|port, suspect| {
            if suspect.standing == Standing::Reported && now >= suspect.next + REPORTED_FOR {
                suspect.standing = Standing::Avoided;
            }
            let is_good = suspect.standing == Standing::Good;
            if is_good && suspect.needs_full_size && now < self.next_full_size {
                suspect.needs_full_size = false;
                suspect.queued = None;
            }

            let is_measured = suspect.queued.is_some() || self.comparisons.contains_key(port);
            !is_good || is_measured || now < suspect.next.max(suspect.probation)
        });
    }

    fn start_comparisons(&mut self) {
        while self.comparisons.len() < COMPARISONS_MAX {
            let runs_full_size = self.comparisons.values().any(|run| run.is_full_size);
            let due = self.suspects.iter_mut().filter(|((peer, _), suspect)| {
                let stands_out = suspect.standing != Standing::Good
                    || self
                        .paused
                        .get(peer)
                        .is_none_or(|(_, lost)| suspect.samples.stand_out(*lost));
                let must_wait = runs_full_size && suspect.needs_full_size;
                suspect.queued.is_some() && stands_out && !must_wait
            });
            let Some((port, suspect)) = due.min_by_key(|(_, suspect)| suspect.queued) else {
                return;
            };
            suspect.queued = None;

            // Earlier probes have no reference, so they must not count.
            self.pending.retain(|_, (probe, _)| probe.port != *port);
            let is_full_size = suspect.needs_full_size;
            self.comparisons.insert(*port, Comparison { is_full_size, ..Comparison::default() });
        }
    }

    fn step(&mut self, now: Duration) {
        let mut due = Vec::new();
        for (port, comparison) in self.comparisons.iter_mut().filter(|(_, run)| run.due <= now) {
            comparison.steps += 1;
            let step = if comparison.is_full_size { 2 * STEP } else { STEP };
            comparison.due = now + if comparison.steps == STEPS { TIMEOUT } else { step };
            due.push((*port, comparison.steps, comparison.is_full_size));
        }

        for (port, step, is_full_size) in due {
            // A full queue drops the later probes, so the two ports take turns to go first.
            for position in step..step + 2 * PER_STEP {
                self.send(now, port, position.is_multiple_of(2), is_full_size);
            }
        }
    }
}

#[cfg(test)]
#[path = "port_loss_tests.rs"]
mod tests;
