//! Notices that the connections to one destination use up the source ports of an address. The
//! kernel then drops new ones, and counts that together with harmless races.

use std::{cell::RefCell, collections::BTreeMap, net::SocketAddr};

use mesh_dataplane::Family;

use super::usage::Usage;
use crate::{
    conntrack::{Conntrack, Scope},
    error::OpError,
};

/// The kernel tries only some ports for each connection, so it fails before all are taken.
const EXHAUSTED_PERCENT: usize = 90;
const INTERVAL_NS: u64 = 10_000_000_000;

#[derive(Debug, Default)]
pub(crate) struct Exhaustion {
    /// The last result of [`busiest`].
    pub(crate) found: Option<SocketAddr>,
    /// The threshold for [`busiest`], until a sweep takes it.
    pub(crate) due: Option<usize>,
    next_ns: u64,
}

impl Exhaustion {
    /// Asks for a sweep now and then, if conntrack has enough entries to use up so many ports.
    pub(crate) fn watch(&mut self, ports: Option<usize>, now_ns: u64) {
        let threshold = ports.map(|ports| ports * EXHAUSTED_PERCENT / 100);
        let is_reached = |threshold| Usage::read().is_some_and(|usage| usage.used >= threshold);

        if !threshold.is_some_and(is_reached) {
            self.found = None;
        } else if now_ns >= self.next_ns {
            self.due = threshold;
            self.next_ns = now_ns + INTERVAL_NS;
        }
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
