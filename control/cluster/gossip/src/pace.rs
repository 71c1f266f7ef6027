//! Slows gossip down while nothing happens.
//!
//! A member is *alert* for a few seconds after any sign of trouble, and then keeps to its
//! [`Timings`]. Otherwise it rests after each answered ping. Answers and hints are never delayed,
//! so no other member needs to know the pace.

use std::{collections::BTreeSet, time::Duration};

use foca::Timer;
use mesh_types::NodeNumber;

use crate::{config::Timings, member::Member};

const ALERT_FOR: Duration = Duration::from_secs(5);
/// The share of the routine pings to a metered member that are sent.
pub(crate) const METERED_SHARE: f64 = 0.125;

/// The intervals of a member that is not alert.
#[derive(Debug)]
pub(crate) struct Calm {
    ping: Duration,
    hello: Duration,
    sync: Duration,
    /// The interval of an outbound-only member's keep-alives, which go to its forwarders in turn.
    pub(crate) keepalive: Duration,
}

const ORDINARY: Calm = Calm {
    ping: Duration::from_secs(1),
    hello: Duration::from_secs(2),
    sync: Duration::from_secs(120),
    keepalive: Duration::from_secs(1),
};

const METERED: Calm = Calm {
    ping: Duration::from_secs(8),
    hello: Duration::from_secs(10),
    sync: Duration::from_secs(600),
    keepalive: Duration::from_secs(3),
};

#[derive(Debug)]
pub(crate) struct Pace {
    own: NodeNumber,
    pub(crate) metered: BTreeSet<NodeNumber>,
    alerted: Duration,
    /// The member that has yet to answer the latest ping.
    awaited: Option<NodeNumber>,
    rest_until: Duration,
    /// foca's timers that start the next probe, while this member rests.
    resting: Vec<Timer<Member>>,
    /// foca's timers that spread updates, while there are none.
    parked: Vec<Timer<Member>>,
}

impl Pace {
    pub(crate) fn new(own: NodeNumber, now: Duration) -> Self {
        Self {
            own,
            metered: BTreeSet::new(),
            alerted: now,
            awaited: None,
            rest_until: now,
            resting: Vec::new(),
            parked: Vec::new(),
        }
    }

    pub(crate) fn is_metered(&self) -> bool {
        self.metered.contains(&self.own)
    }

    pub(crate) fn calm(&self, member: NodeNumber) -> &'static Calm {
        if self.metered.contains(&member) { &METERED } else { &ORDINARY }
    }

    pub(crate) fn alert(&mut self, now: Duration) {
        self.alerted = now;
        self.rest_until = self.rest_until.min(now);
    }

    pub(crate) fn is_alert(&self, now: Duration) -> bool {
        now < self.alerted + ALERT_FOR
    }

    pub(crate) fn hello(&self, now: Duration, timings: &Timings) -> Duration {
        if self.is_alert(now) { timings.hello } else { self.calm(self.own).hello }
    }

    /// States differ only after a change, so syncs stay frequent for a while after one.
    pub(crate) fn sync(&self, now: Duration, timings: &Timings) -> Duration {
        let is_settled = self.is_metered() || now > self.alerted + timings.sync * 3 / 2;
        if is_settled { self.calm(self.own).sync } else { timings.sync }
    }

    pub(crate) fn pinged(&mut self, now: Duration, member: NodeNumber) {
        self.awaited = Some(member);
        self.rest_until = if self.is_alert(now) { now } else { now + self.calm(self.own).ping };
    }

    pub(crate) fn answered(&mut self, member: NodeNumber) {
        self.awaited.take_if(|awaited| *awaited == member);
    }

    /// Keeps an expired timer that has nothing to do yet. Returns any other, which must run now.
    pub(crate) fn hold(
        &mut self,
        now: Duration,
        timer: Timer<Member>,
        has_updates: bool,
    ) -> Option<Timer<Member>> {
        match timer {
            Timer::ProbeRandomMember(_) if self.awaited.is_none() && now < self.rest_until => {
                self.resting.push(timer);
            }
            Timer::PeriodicGossip(_) if !has_updates => self.parked.push(timer),
            _ => return Some(timer),
        }
        None
    }

    pub(crate) fn next_timer(&self) -> Option<Duration> {
        self.resting.first().map(|_| self.rest_until)
    }

    pub(crate) fn take_rested(&mut self, now: Duration) -> Vec<Timer<Member>> {
        if now < self.rest_until { Vec::new() } else { std::mem::take(&mut self.resting) }
    }

    pub(crate) fn take_parked(&mut self) -> Vec<Timer<Member>> {
        std::mem::take(&mut self.parked)
    }
}
