//! Removes the entries of flows that lead nowhere, or to the wrong place. One pass is a *sweep*.
//!
//! A timeout does not remove them, because a peer with a fixed port keeps its entry alive. A sweep
//! walks tables that may have millions of entries, so it runs on a thread of its own.

mod crowd;
mod ended;
mod exhaustion;
mod flows;
mod lane;
mod leases;
mod masquerade;
mod sources;
mod sweeper;
pub(crate) mod throttle;
mod usage;

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use ipnetwork::IpNetwork;
use mesh_dataplane::Family;

pub(crate) use self::{
    crowd::Crowd,
    flows::Owners,
    masquerade::{ignore_windows, repair_after_reload},
    sources::Sources,
    sweeper::Sweeper,
    usage::senders_on,
};
use self::{crowd::Largest, flows::FlowTables};
use crate::{conntrack::Conntrack, error::OpError};

/// What one sweep looks for.
#[derive(Debug, Default)]
pub(crate) struct Sweep {
    /// The addresses whose endpoints have ended.
    pub(crate) ended: BTreeSet<IpAddr>,
    /// The masqueraded ranges, if all their connections are to be checked.
    pub(crate) ranges: Vec<IpNetwork>,
    /// The outgoing addresses, which are checked together with `ranges`.
    pub(crate) sources: Sources,
    /// Where the published ports lead, if our own flow tables are to be checked.
    pub(crate) owners: Option<Owners>,
    /// Set if the kernel's tracking is short.
    pub(crate) crowd: Option<Crowd>,
    /// The threshold for [`exhaustion::busiest`], if source ports may be short.
    pub(crate) exhausted_from: Option<usize>,
}

/// What a sweep has done, even if it has failed afterwards.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The backend of each removed flow that counted as load.
    pub(crate) unloaded: Vec<u64>,
    /// The workload that has caused [`Sweep::crowd`].
    pub(crate) largest: Option<Largest>,
    /// Whether the host has caused much of it.
    host_is_large: bool,
    /// Whether all flows that [`Sweep::owners`] rule out are removed.
    has_removed_misled: bool,
    /// What [`Sweep::exhausted_from`] has found.
    exhausted: Option<SocketAddr>,
}

impl Sweep {
    /// Works in the calling thread's namespace.
    fn run(&self, tables: &FlowTables, progress: &mut Progress) -> Result<(), OpError> {
        let mut host_flows = Vec::new();
        if let Some(owners) = &self.owners {
            host_flows = tables.remove_misled(owners, &mut progress.unloaded)?;
            progress.has_removed_misled = true;
        }

        let mut conntrack = Conntrack::open()?;
        let mut stale = masquerade::opened_by(&mut conntrack, &self.ended)?;
        stale.extend(masquerade::stale_in(&mut conntrack, &self.ranges)?);
        stale.extend(self.sources.stale(&mut conntrack)?);

        if let Some(crowd) = &self.crowd {
            let census = crowd.census(&mut conntrack)?;
            if let Some(largest) = census.largest {
                crowd.chosen.get_or_init(|| largest.workload);
            }

            progress.largest = census.largest;
            progress.host_is_large = census.host_is_large;
            stale.extend(census.surplus);
        }

        for entry in &stale {
            // In the other order, the peer's next packet would reach the host, which refuses it.
            tables.remove_host_flow(&entry.connection.reply)?;
            conntrack.delete(entry)?;
        }

        if !self.ranges.is_empty() {
            Family::ALL.into_iter().try_for_each(ignore_windows)?;
        }
        if let Some(threshold) = self.exhausted_from {
            progress.exhausted = exhaustion::busiest(&mut conntrack, threshold)?;
        }

        tables.separate_colliding(&mut conntrack, &host_flows)?;
        tables.remove_unclaimed(&mut conntrack, &host_flows)
    }
}
