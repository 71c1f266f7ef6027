//! How full the kernel's connection tracking is, and whose packets add to it.

use std::{fs, net::IpAddr};

use mesh_dataplane::{Egress6, PortEntry};

/// Throttled workloads fill the table to this many percent at most.
const CEILING: usize = 96;

/// In entries.
#[derive(Debug, Clone, Copy)]
pub(super) struct Usage {
    pub(super) used: usize,
    pub(super) capacity: usize,
}

impl Usage {
    /// Returns `None` if the table of the calling thread's namespace has no limit.
    pub(super) fn read() -> Option<Self> {
        let read = |name: &str| -> Option<usize> {
            let path = format!("/proc/sys/net/netfilter/nf_conntrack_{name}");
            fs::read_to_string(path).ok()?.trim().parse().ok()
        };

        let usage = Self { used: read("count")?, capacity: read("max")? };
        (usage.capacity > 0).then_some(usage)
    }

    /// How many entries the throttled workloads may add. It is half of their room, because they
    /// spend the last budget until this one applies.
    pub(super) fn budget(self) -> usize {
        (self.capacity * CEILING / 100).saturating_sub(self.used) / 2
    }
}

/// The addresses from which an interface's packets pass the host's connection tracking.
pub(super) fn tracked_addresses(port: &PortEntry) -> Vec<IpAddr> {
    let mut addresses = Vec::new();
    if port.gateway {
        addresses.extend(port.addresses.v4.map(IpAddr::V4));
    }
    if port.egress6 == Egress6::Masqueraded {
        addresses.extend(port.addresses.v6.map(IpAddr::V6));
    }
    addresses
}
