//! The nft chains that translate packets to their service's outgoing address.
//!
//! The programs pass such a packet to the host as a broadcast, which it never forwards. So the
//! packet takes four stages, and is lost if the table is missing:
//!
//! 1. `hide` gives it a type that is not forwarded either, but passes rules against broadcasts.
//! 2. `admit` gives it the ordinary type.
//! 3. `translate` chooses the source for its connection, before any rule of the host's owner can.
//! 4. `verify` drops it if it has another source, as that of an older connection may. Otherwise it
//!    gives it the [`STAMP`].
//!
//! If the table vanishes after `admit`, `to_uplink` drops a packet that may have another source.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
};

use ipnetwork::IpNetwork;
use mesh_ebpf_abi::egress::STAMP;
use mesh_net_types::{
    EndpointId, NodeNumber,
    egress::{Egress, Holders, NODE_SCOPED},
    record::RecordSet,
    traffic::Identity,
};

use crate::{
    family::Family,
    input::Input,
    nft::{format_ranges, table_of},
    object::ENCRYPTED_VXLAN_PORT,
};

/// Further runs of source ports are used until they have so many ports together.
const SOURCE_PORTS_WANTED: usize = 16_384;
/// Each run costs a rule for each outgoing address, so the addresses share this many.
const RUNS_SHARED: usize = 4096;
const RUNS_MIN: usize = 32;
const RUNS_MAX: usize = 1024;
/// A hash fills the runs unevenly, so this many ports of each cannot be relied on.
const RUN_RESERVE: usize = 8;

/// Where the packets with outgoing addresses can leave.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Holding {
    /// The node that has each address.
    pub nodes: Holders,
    /// The families whose nft table has failed on this node, which then translates nothing.
    pub failed: BTreeSet<Family>,
    /// The kernel indexes of the host's links by which a packet could leave.
    pub links: BTreeSet<u32>,
}

/// The names of the base chains, in the order in which a packet passes them.
#[must_use]
pub fn base_chains() -> [&'static str; 4] {
    Stage::ALL.map(|stage| stage.base_chain().0)
}

/// The destinations that are not outside the cluster.
#[must_use]
pub fn inside(records: &RecordSet) -> Vec<IpNetwork> {
    // The public address of an outbound-only node is that of a router, which others share.
    let nodes = records.nodes.values().filter(|node| !node.is_outbound_only());
    let mut addresses: Vec<IpAddr> = nodes.flat_map(|node| [node.vtep, node.address]).collect();
    if let Some(ingress) = records.ingress() {
        addresses.extend(ingress.floating.keys());
        addresses.extend(ingress.egress.values().flat_map(|egress| &egress.addresses));
        addresses.extend(ingress.egress.values().flat_map(|egress| &egress.inside));
    }

    let scoped = NODE_SCOPED.iter().filter_map(|range| range.parse().ok());
    addresses.into_iter().map(IpNetwork::from).chain(scoped).collect()
}

/// What the host of `node` translates to. Behind 1:1 NAT, the router does the rest.
pub(crate) fn source(egress: &Egress, address: IpAddr, node: NodeNumber) -> IpAddr {
    if egress.holders.get(&address) != Some(&node) {
        return address;
    }
    egress.private.get(&address).copied().unwrap_or(address)
}

/// Whether the host can translate to an address, and would get the replies as its holder.
#[must_use]
pub fn can_hold(input: &Input, egress: &Egress, address: IpAddr) -> bool {
    let underlay = input.underlay;
    let has_nat6 = underlay.ipv6.as_ref().is_some_and(|host| !host.lacks_nat);
    let has_source = underlay.addresses.contains_key(&source(egress, address, input.node));

    has_source && (address.is_ipv4() || has_nat6)
}

/// The endpoint id of a service's egress link.
pub(crate) fn link_of(service: Identity) -> Option<EndpointId> {
    EndpointId::new(mesh_ebpf_abi::egress::link(service.bits())).ok()
}

/// The source ports of outgoing addresses: the longest runs of unprivileged ports in which none is
/// published or belongs to a tunnel.
pub(crate) fn source_ports(input: &Input) -> Vec<RangeInclusive<u16>> {
    let tunnels = [input.options.vxlan_port, input.options.esp_port, ENCRYPTED_VXLAN_PORT];
    let taken = input.ports.iter().map(|known| known.port).chain(tunnels).collect();

    let leases = input.records.ingress().into_iter().flat_map(|ingress| ingress.egress.values());
    let addresses: BTreeSet<_> = leases.flat_map(|egress| &egress.addresses).collect();
    let share = RUNS_SHARED / addresses.len().max(1);

    longest_runs(&taken, share.clamp(RUNS_MIN, RUNS_MAX))
}

/// How many source ports the connections from an outgoing address to one destination can rely on.
#[must_use]
pub fn usable_port_count(input: &Input) -> usize {
    source_ports(input).iter().map(|run| run.len().saturating_sub(RUN_RESERVE)).sum()
}

fn port_count(runs: &[RangeInclusive<u16>]) -> usize {
    runs.iter().map(ExactSizeIterator::len).sum()
}

fn longest_runs(taken: &BTreeSet<u16>, limit: usize) -> Vec<RangeInclusive<u16>> {
    const FIRST: u16 = 1024;
    let taken = taken.range(FIRST..);

    let starts = [FIRST].into_iter().chain(taken.clone().filter_map(|port| port.checked_add(1)));
    let ends = taken.map(|port| port - 1).chain([u16::MAX]);
    let mut runs: Vec<_> = starts.zip(ends).map(|(start, end)| start..=end).collect();
    runs.retain(|run| !run.is_empty());
    runs.sort_by_key(ExactSizeIterator::len);

    let mut chosen = Vec::new();
    let mut count = 0;
    while chosen.len() < limit
        && count < SOURCE_PORTS_WANTED
        && let Some(longest) = runs.pop()
    {
        count += longest.len();
        chosen.push(longest);
    }
    chosen
}

/// The links by which one service's packets enter the host.
pub(crate) struct Senders {
    pub(crate) links: Vec<String>,
    /// At most one of each family.
    pub(crate) sources: Vec<IpAddr>,
    /// The destinations to which the sources apply. Empty for all.
    pub(crate) to: Vec<IpNetwork>,
}

/// What this node's host translates.
pub(crate) struct Translations {
    pub(crate) senders: Vec<Senders>,
    /// The destinations to which no source applies. It has some of each family.
    pub(crate) inside: Vec<IpNetwork>,
    pub(crate) ports: Vec<RangeInclusive<u16>>,
}

#[derive(Clone, Copy)]
enum Stage {
    Hide,
    Admit,
    Translate,
    Verify,
}

impl Stage {
    const ALL: [Self; 4] = [Self::Hide, Self::Admit, Self::Translate, Self::Verify];

    /// The name of the stage's base chain, and its type and hook.
    fn base_chain(self) -> (&'static str, &'static str) {
        match self {
            Self::Hide => ("egress_hide", "filter hook prerouting priority -310"),
            // This follows conntrack and the host's own marking, and precedes DNAT.
            Self::Admit => ("egress_admit", "filter hook prerouting priority -110"),
            // The first NAT chain that translates wins. Only the throttle's chains are earlier,
            // and the kernel allows none before those.
            Self::Translate => ("egress_translate", "nat hook postrouting priority -197"),
            // The host's rules at this hook must not follow, since they could erase the stamp.
            Self::Verify => ("egress_verify", "filter hook postrouting priority 2147483646"),
        }
    }
}

impl Translations {
    /// The part of a family's table.
    pub(crate) fn chains(&self, family: Family) -> String {
        let chains = Stage::ALL.map(|stage| self.stage(stage, family)).concat();
        if chains.is_empty() {
            return chains;
        }

        let (ip, _) = table_of(family);
        let elements = format!("elements = {{ {} }}", format_ranges(family, &self.inside));
        let set = [format!("typeof {ip} daddr; flags interval; auto-merge;"), elements];
        let mut text = block("set inside", &set);

        let sources: BTreeSet<_> =
            self.senders.iter().flat_map(|senders| &senders.sources).collect();
        for &source in sources {
            if Family::of(source) == family {
                text += &block(&format!("chain {}", snat_chain(source)), &self.snat_rules(source));
            }
        }
        text + &chains
    }

    fn stage(&self, stage: Stage, family: Family) -> String {
        let (name, hook) = stage.base_chain();
        let mut text = String::new();
        let mut jumps = Vec::new();

        for (index, senders) in self.senders.iter().enumerate() {
            let Some(rules) = self.rules(stage, family, senders) else { continue };
            text += &block(&format!("chain {name}{index}"), &rules);
            for link in &senders.links {
                jumps.push(format!("\"{link}\" : jump {name}{index}"));
            }
        }
        if jumps.is_empty() {
            return text;
        }

        let lines = [format!("type {hook};"), format!("iifname vmap {{ {} }}", jumps.join(", "))];
        text + &block(&format!("chain {name}"), &lines)
    }

    fn rules(&self, stage: Stage, family: Family, senders: &Senders) -> Option<Vec<String>> {
        let (ip, _) = table_of(family);
        let mut rules = vec![format!("{ip} daddr @inside return")];
        if !senders.to.is_empty() {
            let ranges = format_ranges(family, &senders.to);
            if ranges.is_empty() {
                return None;
            }
            rules.push(format!("{ip} daddr != {{ {ranges} }} return"));
        }

        let source = senders.sources.iter().find(|source| Family::of(**source) == family);
        match (stage, source) {
            (Stage::Hide | Stage::Admit | Stage::Translate, None) => return None,
            (Stage::Hide, Some(_)) => rules.push("meta pkttype set other".to_owned()),
            (Stage::Admit, Some(_)) => rules.push("meta pkttype set host".to_owned()),
            (Stage::Translate, Some(source)) => rules.push(format!("goto {}", snat_chain(*source))),
            (Stage::Verify, source) => {
                // Nearly all packets match this rule, so it precedes the look-ups.
                rules.splice(..0, source.map(|source| format!("{ip} saddr {source} return")));
                rules.push("counter drop".to_owned());

                // The stamp comes first, so that a packet has it at each `return`.
                rules.insert(0, format!("meta priority set meta priority | {STAMP:#x}"));
            }
        }
        Some(rules)
    }

    /// Gives each run of ports a share of the connections that fits its length.
    fn snat_rules(&self, source: IpAddr) -> Vec<String> {
        let total = port_count(&self.ports);
        let (ip, _) = table_of(Family::of(source));
        let hash = format!("jhash {ip} saddr . th sport mod {total} seed 0x1");
        let mut covered = 0;
        let mut rules = Vec::new();

        for run in &self.ports {
            covered += run.len();
            let mut condition = "meta l4proto { tcp, udp, sctp }".to_owned();
            if covered < total {
                condition += &format!(" {hash} < {covered}");
            }

            let first = SocketAddr::new(source, *run.start());
            rules.push(format!("{condition} snat to {first}-{}", run.end()));
        }

        rules.push(format!("snat to {source}"));
        rules
    }
}

fn snat_chain(source: IpAddr) -> String {
    format!("egress_as_{source}").replace(['.', ':'], "_")
}

fn block(head: &str, lines: &[String]) -> String {
    format!("\t{head} {{\n\t\t{}\n\t}}\n", lines.join("\n\t\t"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_programs_and_the_records_agree_on_egress_links() {
        let id = link_of(Identity::from_bits(u64::MAX)).unwrap();
        assert!(id.is_egress_link() && !id.is_local());
    }

    #[test]
    #[expect(clippy::single_range_in_vec_init, reason = "the results are lists of ranges")]
    fn source_ports_avoid_those_that_are_taken() {
        assert_eq!(longest_runs(&[80].into(), RUNS_MAX), [1024..=65535]);
        assert_eq!(longest_runs(&[1024, 4789, 30000].into(), RUNS_MAX), [30001..=65535]);
        assert_eq!(longest_runs(&[4789, 51820, 65535].into(), RUNS_MAX), [4790..=51819]);

        let spread = [15000, 30000, 40000, 50000].into();
        assert_eq!(longest_runs(&spread, RUNS_MAX), [50001..=65535, 15001..=29999]);

        let scattered = (0..=u16::MAX).step_by(20).collect();
        assert!(port_count(&longest_runs(&scattered, RUNS_MAX)) >= SOURCE_PORTS_WANTED);
        assert_eq!(longest_runs(&scattered, RUNS_MIN).len(), RUNS_MIN);
    }
}
