//! Checks by ARP or NDP that a node reaches its router on a link.
//!
//! Only a node that holds an address asks, one that is about to take one, or one that loses frames.
//! So the router's load does not grow with the number of standbys.

use std::{net::IpAddr, time::Duration};

use mesh_net_types::Mac;

use super::timing::{BEAT, next_beat};

/// The interval between asks. An unanswered one is repeated at each beat.
const CHECK: Duration = Duration::from_secs(2);
/// The router is lost after so many unanswered asks.
const MISSES: u8 = 6;
/// How long an answer lets a node take over. It is less than those asks take, so a router that
/// fails for all nodes moves no address.
const FRESH: Duration = Duration::from_millis(900);
/// Within this time a contested holder asks its router again, and bids by the answer.
const NOTICE: Duration = Duration::from_millis(600);
/// So many answers show that a standby's own link works.
const PROOFS: usize = 3;

/// Where a node's default route leads, in the family of an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DefaultRoute {
    /// There is none.
    Missing,
    /// To this router on the address's link.
    Via(IpAddr),
    /// To another link, or to several routers.
    Elsewhere,
}

/// Whether the router's answers show that a node's own link works.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Proof {
    Pending,
    Given,
    /// There is no router, or it does not answer.
    Unavailable,
}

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
    asked_at: Duration,
    /// Since when the router has answered each ask.
    answering_since: Duration,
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
            let is_steady = self.last_answer().is_some_and(|at| now < at + 2 * CHECK);
            if self.asks > 1 || !is_steady {
                self.answering_since = now;
            }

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

    fn has_answered(&self) -> bool {
        self.last_answer().is_some()
    }

    /// Whether the last ask repeats an unanswered one, and the router is not lost yet.
    pub(super) fn is_repeating(&self) -> bool {
        self.asks > 1 && !self.is_lost()
    }

    pub(super) fn is_known(&self) -> bool {
        self.address.is_some()
    }

    /// Whether the router has only just begun to answer, which a holder may not have noticed yet.
    pub(super) fn is_new(&self, now: Duration) -> bool {
        self.has_answered() && now < self.answering_since + NOTICE
    }

    /// Asks a lost router at each beat. If it is back for all nodes, no address needs to move.
    pub(super) fn hurry(&mut self) {
        if self.is_lost() {
            self.ask_at = self.ask_at.min(self.asked_at + BEAT);
        }
    }

    fn last_answer(&self) -> Option<Duration> {
        self.answered_at[PROOFS - 1]
    }

    /// Whether [`Self::is_lost`] is up to date. If it is not, a check begins.
    pub(super) fn verify(&mut self, now: Duration) -> bool {
        let is_fresh = self.last_answer().is_some_and(|at| now < at + FRESH);
        is_fresh || !self.await_answer()
    }

    /// Counts the answers since a time. While the proof is pending, the router is asked again.
    pub(super) fn prove_link(&mut self, since: Duration) -> Proof {
        if self.answered_at[0].is_some_and(|at| at >= since) {
            return Proof::Given;
        }

        if self.await_answer() { Proof::Pending } else { Proof::Unavailable }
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
        self.asked_at = now;

        // An ask just before a beat must not count as lost at that beat.
        let repeat_at = next_beat(now + BEAT / 2);
        self.ask_at = if self.is_lost() { now + CHECK } else { repeat_at };
        Some(address)
    }
}
