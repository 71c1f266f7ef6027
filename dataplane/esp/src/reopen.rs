//! Asks a node behind NAT to reopen a mapping that its router may have forgotten.
//!
//! Such a node sends [keepalives](crate::keepalive) to idle peers only rarely, but to one manager
//! every second or two. So a peer whose packets go unanswered asks through the managers for one.
//!
//! A request travels as an [echo](crate::echo) reply with an impossible time.

use std::time::Duration;

use mesh_net_types::NodeNumber;

use crate::echo::{Echo, Kind};

/// How often [`Silence::tick`] must be called. Two ticks pass before TCP repeats a SYN.
pub const TICK: Duration = Duration::from_millis(300);
/// So many requests follow each other at every tick. They outlast the interval of a metered node's
/// keepalives to its manager, which can pass on none before the next of those.
const PROMPT_REQUESTS: u32 = 8;
/// The pause between later requests doubles within these bounds, since the peer may be down.
const PAUSE: (Duration, Duration) = (Duration::from_millis(600), Duration::from_secs(20));

const TO_RELAY: Duration = Duration::from_micros(u64::MAX);
const FROM_RELAY: Duration = Duration::from_micros(u64::MAX - 1);

/// The two legs of a request. They differ, so that no request can loop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reopen {
    /// Asks a relay to pass the request on to this node.
    To(NodeNumber),
    /// Asks for a keepalive to this node.
    For(NodeNumber),
}

impl Reopen {
    /// The echo that carries the request.
    #[must_use]
    pub fn to_echo(self) -> Echo {
        match self {
            Self::To(node) => Echo { kind: Kind::Reply, relay: Some(node), sent: TO_RELAY },
            Self::For(node) => Echo { kind: Kind::Reply, relay: Some(node), sent: FROM_RELAY },
        }
    }

    /// Returns `None` for an ordinary echo.
    #[must_use]
    pub fn from_echo(echo: Echo) -> Option<Self> {
        let node = echo.relay?;
        [Self::To(node), Self::For(node)].into_iter().find(|request| request.to_echo() == echo)
    }
}

/// Notices that the packets to one peer go unanswered.
#[derive(Debug, Default)]
pub struct Silence {
    sent: u64,
    received: u64,
    /// Whether a packet has left that still needs a request, and none has arrived since.
    is_waiting: bool,
    requests: u32,
    pause: Duration,
    paused_until: Duration,
}

impl Silence {
    /// Takes the numbers of packets so far, without echoes. Returns whether a request is due.
    pub fn tick(&mut self, now: Duration, sent: u64, received: u64) -> bool {
        if received != self.received {
            *self = Self { sent, received, ..Self::default() };
            return false;
        }

        let is_due = self.is_waiting && now >= self.paused_until;
        if is_due {
            self.requests = self.requests.saturating_add(1);
        }
        if is_due && self.requests >= PROMPT_REQUESTS {
            self.is_waiting = false;
            self.pause = (self.pause * 2).clamp(PAUSE.0, PAUSE.1);
            self.paused_until = now + self.pause;
        }

        self.is_waiting |= sent != self.sent;
        self.sent = sent;
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The ticks at which a request is due.
    fn requests(sent: fn(u32) -> u32, received: fn(u32) -> u32) -> Vec<u32> {
        let mut silence = Silence::default();
        let is_due =
            |tick: &u32| silence.tick(TICK * *tick, sent(*tick).into(), received(*tick).into());
        (0..40).filter(is_due).collect()
    }

    #[test]
    fn only_unanswered_packets_cause_requests_and_ever_fewer() {
        assert!(requests(|_| 0, |_| 0).is_empty());
        assert!(requests(|tick| tick.min(1), |tick| u32::from(tick >= 2)).is_empty());
        assert_eq!(requests(|tick| tick.min(1), |_| 0), [2, 3, 4, 5, 6, 7, 8, 9]);
        assert_eq!(requests(|tick| tick, |_| 0), [2, 3, 4, 5, 6, 7, 8, 9, 11, 15, 23, 39]);
    }

    #[test]
    fn a_request_survives_the_wire_and_no_real_reply_is_one() {
        for request in [Reopen::To(NodeNumber::MIN), Reopen::For(NodeNumber::MAX)] {
            let echo = Echo::parse(&request.to_echo().encode()).unwrap();
            assert_eq!(Reopen::from_echo(echo), Some(request));
            assert_eq!(Reopen::from_echo(Echo { sent: TICK, ..echo }), None);
        }
    }
}
