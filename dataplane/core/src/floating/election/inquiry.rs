//! Lets the addresses of a silent holder share the asks that confirm its failure.
//!
//! A kernel that does not answer for one of its addresses answers for none. So each further address
//! costs only its announcement. The addresses also share another standby's agreement.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use mesh_net_types::Mac;

use super::timing::{BEAT, LONG_SILENCE};

/// What is known of a holder since its last frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Inquiry {
    /// This node asks for this one of its addresses.
    Open(IpAddr),
    /// It has not answered.
    Gone,
}

/// The inquiries on a link, by the holder's MAC.
#[derive(Debug, Default)]
pub(super) struct Inquiries {
    /// Each has the time at which it stops counting.
    own: BTreeMap<Mac, (Inquiry, Duration)>,
    /// Until when another standby's bid against the holder counts.
    seconded_until: BTreeMap<Mac, Duration>,
    /// When each holder last bid for any of its addresses.
    bid_at: BTreeMap<Mac, Duration>,
}

impl Inquiries {
    pub(super) fn expire(&mut self, now: Duration) {
        self.own.retain(|_, (_, until)| now < *until);
        self.seconded_until.retain(|_, until| now < *until);
        self.bid_at.retain(|_, at| now < *at + LONG_SILENCE);
    }

    pub(super) fn about(&self, holder: Mac) -> Option<Inquiry> {
        self.own.get(&holder).map(|(inquiry, _)| *inquiry)
    }

    /// Begins or continues an inquiry, unless there is another one.
    pub(super) fn open(&mut self, now: Duration, holder: Mac, address: IpAddr) {
        let open = Inquiry::Open(address);
        if self.about(holder).is_none_or(|known| known == open) {
            self.own.insert(holder, (open, now + BEAT));
        }
    }

    /// Notes that the asks for `address` got no answer.
    pub(super) fn conclude(&mut self, now: Duration, holder: Mac, address: IpAddr) {
        if self.about(holder) == Some(Inquiry::Open(address)) {
            self.own.insert(holder, (Inquiry::Gone, now + LONG_SILENCE));
        }
    }

    /// Notes that this node no longer asks for `address`, so that another address takes its turn.
    pub(super) fn abandon(&mut self, address: IpAddr) {
        self.own.retain(|_, (inquiry, _)| *inquiry != Inquiry::Open(address));
    }

    /// Notes that another standby bids for one of the holder's addresses.
    pub(super) fn second(&mut self, now: Duration, holder: Mac) {
        self.seconded_until.insert(holder, now + LONG_SILENCE);
    }

    pub(super) fn is_seconded(&self, holder: Mac) -> bool {
        self.seconded_until.contains_key(&holder)
    }

    pub(super) fn note_bid(&mut self, now: Duration, holder: Mac) {
        self.bid_at.insert(holder, now);
    }

    pub(super) fn has_bid_since(&self, holder: Mac, since: Duration) -> bool {
        self.bid_at.get(&holder).is_some_and(|at| *at > since)
    }

    /// Notes a sign of life.
    pub(super) fn refute(&mut self, holder: Mac) {
        self.own.remove(&holder);
        self.seconded_until.remove(&holder);
    }
}
