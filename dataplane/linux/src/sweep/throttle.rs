//! Keeps the workloads that have crowded the kernel's connection tracking from filling it again.
//!
//! Only netfilter knows whether a datagram adds an entry. So an nft table counts their new flows,
//! and drops those beyond a budget. The table exists only while somebody is throttled.

use std::{collections::BTreeMap, net::IpAddr};

use mesh_dataplane::{Family, PortEntry, nft::table_of};
use mesh_types::traffic::Identity;

use super::usage::{Usage, tracked_addresses};
use crate::{
    error::OpError,
    netns::Netns,
    nft::{self, Nft},
};

const TABLE: (&str, &str) = ("inet", "mesh-share");
/// A workload is throttled for so long after a sweep has found it too large.
const THROTTLED_NS: u64 = 30_000_000_000;
/// The kernel ends a throttle that is not renewed, since its workload would get no further budget.
const TIMEOUT_SECONDS: u32 = 4;

/// The addresses of each throttled workload.
pub(crate) type Throttled = BTreeMap<Identity, Vec<IpAddr>>;

/// Who is throttled.
#[derive(Debug, Default)]
pub(crate) struct Throttle {
    until_ns: BTreeMap<Identity, u64>,
    /// Whether the table is known to be absent. An earlier daemon may have left one.
    is_removed: bool,
    /// Why the last renewal failed.
    pub(crate) error: Option<OpError>,
}

impl Throttle {
    pub(crate) fn add(&mut self, workload: Identity, now_ns: u64) {
        self.until_ns.insert(workload, now_ns + THROTTLED_NS);
        self.is_removed = false;
    }

    pub(crate) fn addresses<'a>(&self, ports: impl Iterator<Item = &'a PortEntry>) -> Throttled {
        let mut throttled = Throttled::new();
        for port in ports.filter(|port| self.until_ns.contains_key(&port.identity)) {
            throttled.entry(port.identity).or_default().extend(tracked_addresses(port));
        }
        throttled
    }

    /// Grants the next budget, or removes the table. Call it every second.
    pub(crate) fn renew<'a>(
        &mut self,
        netns: &Netns,
        ports: impl Iterator<Item = &'a PortEntry>,
        now_ns: u64,
    ) {
        if self.is_removed {
            return;
        }

        self.until_ns.retain(|_, until_ns| *until_ns > now_ns);
        let addresses = self.addresses(ports);
        let outcome = netns.run(|| Ok(restrict(&addresses)));

        self.error = outcome.unwrap_or_else(|error| Err(error.into())).err();
        self.is_removed = self.until_ns.is_empty() && self.error.is_none();
    }
}

/// Throttles these workloads and no others, in the calling thread's namespace.
pub(crate) fn restrict(throttled: &Throttled) -> Result<(), OpError> {
    if !throttled.is_empty()
        && let Some(usage) = Usage::read()
    {
        return nft::run(&script(throttled, usage.budget() / throttled.len()));
    }

    let mut table = Nft::open(TABLE)?;
    if table.is_absent() { Ok(()) } else { table.set(None) }
}

/// Keeps the chains, because the removal of a hook drops the packets in the host's queues.
///
/// The hook follows the look-up of the connection, whose entry the kernel confirms only once the
/// first packet has passed. So known flows cost no budget, even those that get no replies.
fn script(throttled: &Throttled, budget: usize) -> String {
    let table = format!("{} {}", TABLE.0, TABLE.1);
    let mut lines = vec![
        format!("add table {table}"),
        format!("add chain {table} tasks {{ type filter hook prerouting priority -190; }}"),
        format!("flush table {table}"),
    ];

    for (index, addresses) in throttled.values().enumerate() {
        lines.extend(rules(&table, &format!("workload{index}"), addresses, budget.max(1)));
    }
    lines.join("\n") + "\n"
}

/// Each workload has a chain with a budget of its own, or a flood would spend that of the others.
fn rules(table: &str, chain: &str, addresses: &[IpAddr], budget: usize) -> Vec<String> {
    let mut lines = vec![
        format!("add chain {table} {chain}"),
        format!("add rule {table} {chain} limit rate over 1/second burst {budget} packets drop"),
    ];

    for (family, kind) in [(Family::V4, "ipv4_addr"), (Family::V6, "ipv6_addr")] {
        let (ip, _) = table_of(family);
        let set = format!("{chain}_{ip}");
        let is_first = "ct state new ct status & confirmed == 0 iifname \"mv*\"";
        lines.extend([
            format!("add set {table} {set} {{ type {kind}; flags timeout; }}"),
            format!("flush set {table} {set}"),
            format!("add rule {table} tasks {is_first} {ip} saddr @{set} goto {chain}"),
        ]);

        for address in addresses.iter().filter(|address| Family::of(**address) == family) {
            let element = format!("{address} timeout {TIMEOUT_SECONDS}s");
            lines.push(format!("add element {table} {set} {{ {element} }}"));
        }
    }
    lines
}
