//! Notices that the connections to one destination use up the source ports of an address. The
//! kernel then drops new ones, and counts that together with harmless races.

use std::{cell::RefCell, collections::BTreeMap, net::SocketAddr};

use mesh_dataplane::Family;

use super::usage::Usage;
use crate::{
    conntrack::{Conntrack, Scope},
    error::OpError,
};

/// The kernel keeps a task's own port if it can, so the ephemeral ports fill first, which are under
/// half of all. It then searches at five random places, and drops the packet if all are taken.
const EXHAUSTED_PERCENT: usize = 40;
/// A result outlasts the entries of a burst, which may expire before anybody has seen the warning.
const KEPT_NS: u64 = 60_000_000_000;
const INTERVAL_NS: u64 = 10_000_000_000;

#[derive(Debug, Default)]
pub(crate) struct Exhaustion {
    /// The last destination that [`busiest`] has found.
    pub(crate) found: Option<SocketAddr>,
    /// The threshold for [`busiest`], until a sweep takes it.
    pub(crate) due: Option<usize>,
    next_ns: u64,
    found_until_ns: u64,
}

impl Exhaustion {
    /// Asks for a sweep now and then, if conntrack has enough entries to use up so many ports.
    pub(crate) fn watch(&mut self, ports: Option<usize>, now_ns: u64) {
        let threshold = ports.map(|ports| ports * EXHAUSTED_PERCENT / 100);
        let is_reached = |threshold| Usage::read().is_some_and(|usage| usage.used >= threshold);

        if now_ns >= self.found_until_ns {
            self.found = None;
        }

        if now_ns >= self.next_ns && threshold.is_some_and(is_reached) {
            self.due = threshold;
            self.next_ns = now_ns + INTERVAL_NS;
        }
    }

    pub(super) fn note(&mut self, destination: SocketAddr, now_ns: u64) {
        self.found = Some(destination);
        self.found_until_ns = now_ns + KEPT_NS;
    }
}

/// The destination with the most translated connections from one address, if they are so many.
pub(super) fn busiest(
    conntrack: &mut Conntrack,
    threshold: usize,
) -> Result<Option<SocketAddr>, OpError> {
    let counts = RefCell::new(BTreeMap::new());
    for family in Family::ALL {
        conntrack.list(Scope::All(family), |connection| {
            let reply = connection.reply;
            if connection.has_source_nat() {
                let key = (reply.source, reply.protocol, reply.destination.ip());
                *counts.borrow_mut().entry(key).or_insert(0_usize) += 1;
            }
            false
        })?;
    }

    let busiest = counts.into_inner().into_iter().max_by_key(|(_, count)| *count);
    Ok(busiest.filter(|(_, count)| *count >= threshold).map(|((to, ..), _)| to))
}
