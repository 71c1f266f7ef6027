//! The nft chains that translate packets to their service's outgoing address.
//!
//! The programs pass such a packet to the host as a broadcast, which it never forwards. So the
//! packet takes three stages, and is lost if the table is missing:
//!
//! 1. `admit` gives it the ordinary type.
//! 2. `translate` chooses the source for its connection, before any rule of the host's owner can.
//! 3. `verify` drops it if it has another source, as that of an older connection may.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
};

use ipnetwork::IpNetwork;
use mesh_types::{
    EndpointId, NodeNumber,
    egress::{Egress, Holders, NODE_SCOPED},
    record::RecordSet,
    traffic::Identity,
};

use crate::{
    family::Family,
    input::{Input, Options},
    nft::{format_ranges, table_of},
    object::ENCRYPTED_VXLAN_PORT,
    ports::Ports,
};

/// Further runs of source ports are used until they have so many ports together.
const SOURCE_PORTS_WANTED: usize = 16_384;
/// Each run costs a rule for each service.
const RUNS_MAX: usize = 32;
/// The bits of a task's own source port that choose a run. A hash would need another kernel module.
const RUN_MASK: usize = 1023;

/// Where the packets with outgoing addresses can leave.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Holding {
    /// The node that has each address.
    pub nodes: Holders,
    /// The services' addresses for which this node's nft table may have other rules, or none.
    pub stale: BTreeSet<(Identity, IpAddr)>,
}

/// Whether the rules that were made for the lease `old` serve an address of `new` too.
#[must_use]
pub fn has_same_rules(old: &Egress, new: &Egress, address: IpAddr) -> bool {
    old.addresses.contains(&address)
        && old.to == new.to
        && old.private.get(&address) == new.private.get(&address)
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
#[must_use]
pub fn source_ports(published: &Ports, options: &Options) -> Vec<RangeInclusive<u16>> {
    let tunnels = [options.vxlan_port, options.esp_port, ENCRYPTED_VXLAN_PORT];
    longest_runs(&published.iter().map(|known| known.port).chain(tunnels).collect())
}

/// How many ports the runs have together.
#[must_use]
pub fn port_count(runs: &[RangeInclusive<u16>]) -> usize {
    runs.iter().map(ExactSizeIterator::len).sum()
}

fn longest_runs(taken: &BTreeSet<u16>) -> Vec<RangeInclusive<u16>> {
    const FIRST: u16 = 1024;
    let taken = taken.range(FIRST..);

    let starts = [FIRST].into_iter().chain(taken.clone().filter_map(|port| port.checked_add(1)));
    let ends = taken.map(|port| port - 1).chain([u16::MAX]);
    let mut runs: Vec<_> = starts.zip(ends).map(|(start, end)| start..=end).collect();
    runs.retain(|run| !run.is_empty());
    runs.sort_by_key(ExactSizeIterator::len);

    let mut chosen = Vec::new();
    while chosen.len() < RUNS_MAX
        && port_count(&chosen) < SOURCE_PORTS_WANTED
        && let Some(longest) = runs.pop()
    {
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
    Admit,
    Translate,
    Verify,
}

impl Stage {
    /// The name of the stage's base chain, and its type and hook.
    fn base_chain(self) -> (&'static str, &'static str) {
        match self {
            Self::Admit => ("egress_admit", "filter hook prerouting priority raw"),
            Self::Translate => ("egress_translate", "nat hook postrouting priority 90"),
            Self::Verify => ("egress_verify", "filter hook postrouting priority 200"),
        }
    }
}

impl Translations {
    /// The part of a family's table.
    pub(crate) fn chains(&self, family: Family) -> String {
        let stages = [Stage::Admit, Stage::Translate, Stage::Verify];
        let chains = stages.map(|stage| self.stage(stage, family)).concat();
        if chains.is_empty() {
            return chains;
        }

        let (ip, _) = table_of(family);
        let elements = format!("elements = {{ {} }}", format_ranges(family, &self.inside));
        let set = [format!("typeof {ip} daddr; flags interval; auto-merge;"), elements];
        block("set inside", &set) + &chains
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

        let dispatch = format!("iifname vmap {{ {} }}", jumps.join(", "));
        text + &block(&format!("chain {name}"), &[format!("type {hook};"), dispatch])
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
            (Stage::Admit | Stage::Translate, None) => return None,
            (Stage::Admit, Some(_)) => rules.push("meta pkttype set host".to_owned()),
            (Stage::Translate, Some(source)) => rules.extend(self.snat_rules(*source)),
            (Stage::Verify, source) => {
                // Nearly all packets match this rule, so it comes first.
                rules.splice(..0, source.map(|source| format!("{ip} saddr {source} return")));
                rules.push("counter drop".to_owned());
            }
        }
        Some(rules)
    }

    /// Gives each run of ports a share of the connections that fits its length.
    fn snat_rules(&self, source: IpAddr) -> Vec<String> {
        let total = port_count(&self.ports);
        let mut covered = 0;
        let mut rules = Vec::new();

        for run in &self.ports {
            covered += run.len();
            let mut condition = "meta l4proto { tcp, udp, sctp }".to_owned();
            if covered < total {
                condition += &format!(" th sport & {RUN_MASK} <= {}", RUN_MASK * covered / total);
            }

            let first = SocketAddr::new(source, *run.start());
            rules.push(format!("{condition} snat to {first}-{}", run.end()));
        }

        rules.push(format!("snat to {source}"));
        rules
    }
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
    fn rules_outlast_a_failover_but_no_change_of_the_labels() {
        let address = IpAddr::from([192, 0, 2, 1]);
        let lease = Egress::parse("192.0.2.1", None).unwrap();
        let mut moved = lease.clone();
        moved.holders.insert(address, NodeNumber::new(2).unwrap());
        assert!(has_same_rules(&lease, &moved, address));

        for (source, to) in [("192.0.2.2", None), ("192.0.2.1", Some("203.0.113.0/24"))] {
            assert!(!has_same_rules(&Egress::parse(source, to).unwrap(), &lease, address));
        }
    }

    #[test]
    fn source_ports_avoid_those_that_are_taken() {
        assert_eq!(longest_runs(&[80].into()), [1024..=65535]);
        assert_eq!(longest_runs(&[1024, 4789, 30000].into()), [30001..=65535]);
        assert_eq!(longest_runs(&[4789, 51820, 65535].into()), [4790..=51819]);

        let spread = [15000, 30000, 40000, 50000].into();
        assert_eq!(longest_runs(&spread), [50001..=65535, 15001..=29999]);
        assert_eq!(longest_runs(&(0..=u16::MAX).step_by(100).collect()).len(), RUNS_MAX);
    }
}
