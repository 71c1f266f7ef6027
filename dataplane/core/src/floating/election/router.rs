//! Checks by ARP or NDP that a node reaches its router on a link.
//!
//! Only a node that holds an address asks, one that is about to take one, or one that loses frames.
//! So the router's load does not grow with the number of standbys.

use std::{net::IpAddr, time::Duration};

use mesh_types::Mac;

use super::{
    DefaultRoute,
    timing::{BEAT, next_beat},
};

/// The interval between asks. An unanswered one is repeated at each beat.
const CHECK: Duration = Duration::from_secs(2);
/// The router is lost after so many unanswered asks.
const MISSES: u8 = 6;
/// How long an answer lets a node take over. It is less than those asks take, so a router that
/// fails for all nodes moves no address.
const FRESH: Duration = Duration::from_millis(900);
/// So many answers show that a standby's own link works.
const PROOFS: usize = 3;

#[derive(Debug, Default)]
pub(super) struct Router {
    address: Option<IpAddr>,
    pub(super) mac: Option<Mac>,
    /// The asks since the last answer.
    asks: u8,
    ask_at: Duration,
    /// When the last answers arrived, oldest first.
    answered_at: [Option<Duration>; PROOFS],
    is_awaited: bool,
}

impl Router {
    pub(super) fn follow(&mut self, route: DefaultRoute) {
        let address = if let DefaultRoute::Via(address) = route { Some(address) } else { None };
        if self.address != address {
            *self = Self { address, ..Self::default() };
        }
    }

    pub(super) fn receive_answer(&mut self, now: Duration, address: IpAddr, mac: Mac) {
        if self.address == Some(address) {
            self.mac = Some(mac);
            self.asks = 0;
            self.ask_at = now + CHECK;
            self.answered_at.rotate_left(1);
            self.answered_at[PROOFS - 1] = Some(now);
            self.is_awaited = false;
        }
    }

    pub(super) fn is_lost(&self) -> bool {
        self.asks > MISSES
    }

    pub(super) fn has_answered(&self) -> bool {
        self.last_answer().is_some()
    }

    /// Whether the ask that was just taken repeats an unanswered one.
    pub(super) fn is_repeating(&self) -> bool {
        self.asks > 1
    }

    fn last_answer(&self) -> Option<Duration> {
        self.answered_at[PROOFS - 1]
    }

    /// Whether [`Self::is_lost`] is up to date. If it is not, a check begins.
    pub(super) fn verify(&mut self, now: Duration) -> bool {
        let is_fresh = self.last_answer().is_some_and(|at| now < at + FRESH);
        is_fresh || !self.await_answer()
    }

    /// Whether the router has answered often enough since a time to prove this node's link, or
    /// cannot prove anything. Otherwise it is asked again.
    pub(super) fn prove_link(&mut self, since: Duration) -> bool {
        let is_proven = self.answered_at[0].is_some_and(|at| at >= since);
        is_proven || !self.await_answer()
    }

    /// Plans an ask, and returns whether an answer can be expected.
    fn await_answer(&mut self) -> bool {
        self.is_awaited = self.address.is_some() && !self.is_lost();
        self.is_awaited
    }

    /// The router's address, if it must be asked now. `keeps_checking` adds the regular asks.
    pub(super) fn take_ask(&mut self, now: Duration, keeps_checking: bool) -> Option<IpAddr> {
        let address = self.address?;
        let is_due = match self.asks {
            0 => self.is_awaited || (keeps_checking && now >= self.ask_at),
            _ => now >= self.ask_at,
        };
        if !is_due {
            return None;
        }

        self.asks = self.asks.saturating_add(1);
        // An ask just before a beat must not count as lost at that beat.
        let repeat_at = next_beat(now + BEAT / 2);
        self.ask_at = if self.is_lost() { now + CHECK } else { repeat_at };
        Some(address)
    }
}
