//! How full the kernel's connection tracking is, and whose packets add to it.

use std::{fs, net::IpAddr};

use mesh_dataplane::{Desired, Egress6, Family, Key, PortEntry};

/// In entries.
#[derive(Debug, Clone, Copy)]
pub(super) struct Usage {
    pub(super) used: usize,
    /// It is 0 if the table has no limit.
    pub(super) capacity: usize,
}

impl Usage {
    /// Reads the table of the calling thread's namespace.
    pub(super) fn read() -> Option<Self> {
        Some(Self { used: sysctl("count")?, capacity: sysctl("max")? })
    }

    /// How many more entries fill the table to so many percent.
    pub(super) fn room_below(self, percent: usize) -> usize {
        (self.capacity * percent / 100).saturating_sub(self.used)
    }
}

/// For how many seconds the entry of a closed connection stays.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClosedTimeouts {
    pub(super) time_wait: usize,
    pub(super) reset: usize,
}

impl ClosedTimeouts {
    pub(super) fn read() -> Option<Self> {
        let time_wait = sysctl("tcp_timeout_time_wait")?;
        Some(Self { time_wait, reset: sysctl("tcp_timeout_close")? })
    }
}

fn sysctl(name: &str) -> Option<usize> {
    let path = format!("/proc/sys/net/netfilter/nf_conntrack_{name}");
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// Like [`tracked_addresses`], but for an egress link those of the remote tasks behind it.
pub(crate) fn senders_on(port: &PortEntry, desired: &Desired) -> Vec<IpAddr> {
    if !port.endpoint.is_egress_link() {
        return tracked_addresses(port);
    }

    let first = Key::Neighbour(port.endpoint, Family::V4.unspecified());
    let addresses = desired.objects.range(first..).map_while(|(key, _)| match *key {
        Key::Neighbour(link, address) if link == port.endpoint => Some(address),
        _ => None,
    });
    addresses.collect()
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
