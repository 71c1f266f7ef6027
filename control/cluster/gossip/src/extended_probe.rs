//! Gives a distant member more time to answer a probe than foca's probe period allows.
//!
//! foca has one probe period for all members, and suspects a member that has not answered when the
//! period ends. A period that suits the farthest member would delay failure detection for all
//! others. So the period stays short, and this module holds foca's timers back while a distant
//! member's answer is outstanding. It also repeats the ping, because long paths lose more
//! datagrams, and an indirect probe needs four datagrams to get through.

use std::time::Duration;

use foca::{Header, Message as Swim, ProbeNumber, Timer};

use crate::{config::Timings, member::Member};

/// The probe of a distant member is extended by this multiple of its round-trip time. That leaves
/// time for an indirect probe, which starts after one round trip and takes two more.
const DISTANCE_FACTOR: u32 = 3;

/// The unanswered probe of a distant member.
#[derive(Debug)]
pub(crate) struct ExtendedProbe {
    pub(crate) target: Member,
    number: ProbeNumber,
    /// The encoded ping, which is sent again while its answer is overdue.
    pub(crate) ping: Vec<u8>,
    repeat_at: Duration,
    repeat_every: Duration,
    deadline: Duration,
    /// foca's timer that starts the indirect probe, if it has expired and is being held back.
    indirect: Option<Timer<Member>>,
    /// foca's timer that ends the probe, if it has expired and is being held back.
    end: Option<Timer<Member>>,
}

impl ExtendedProbe {
    pub(crate) fn new(
        now: Duration,
        (target, number): (Member, ProbeNumber),
        ping: Vec<u8>,
        distance: Duration,
        timings: &Timings,
    ) -> Self {
        Self {
            target,
            number,
            ping,
            repeat_at: now + timings.rtt + distance,
            repeat_every: timings.rtt,
            deadline: now + timings.probe_period + distance * DISTANCE_FACTOR,
            indirect: None,
            end: None,
        }
    }

    /// Defers an expired timer of foca, the SWIM library, if it would start the indirect probe or
    /// end this probe. Returns any other timer, which the caller must run now.
    pub(crate) fn hold(&mut self, timer: Timer<Member>) -> Option<Timer<Member>> {
        match timer {
            Timer::SendIndirectProbe { .. } => self.indirect = Some(timer),
            Timer::ProbeRandomMember(_) => self.end = Some(timer),
            _ => return Some(timer),
        }
        None
    }

    /// Whether a packet answers this probe, either directly or through another member.
    pub(crate) fn is_answered_by(&self, header: &Header<Member>) -> bool {
        let (from, number) = match &header.message {
            Swim::Ack(number) => (&header.src, number),
            Swim::ForwardedAck { origin, probe_number } => (origin, probe_number),
            _ => return false,
        };
        from.number == self.target.number && *number == self.number
    }

    pub(crate) fn next_timer(&self) -> Duration {
        self.repeat_at.min(self.deadline)
    }

    pub(crate) fn has_timed_out(&self, now: Duration) -> bool {
        now >= self.deadline
    }

    /// Whether the answer is overdue and the ping is to be repeated now.
    pub(crate) fn repeat(&mut self, now: Duration) -> bool {
        let due = now >= self.repeat_at;
        if due {
            self.repeat_at = now + self.repeat_every;
        }
        due
    }

    /// Releases the timer that starts the indirect probe.
    pub(crate) fn take_indirect(&mut self) -> Option<Timer<Member>> {
        self.indirect.take()
    }

    /// Ends the probe. Returns the timers that were held back, in the order in which foca expects
    /// them.
    pub(crate) fn finish(self) -> impl Iterator<Item = Timer<Member>> {
        self.indirect.into_iter().chain(self.end)
    }
}
