//! Our nft tables, as text for `nft -f`.
//!
//! A `gw0` is a task's interface for its default route. Both families have the same rules:
//!
//! - Traffic from a `gw0` that leaves the cluster is masqueraded as the node. NAT skips a packet
//!   that fits no tracked connection, such as a late FIN, so that is dropped.
//! - `gw0`s cannot reach each other through the host's routing. The exception is an IPv6 address
//!   that is routed from outside the cluster: it is public, so tasks reach it like any external
//!   address.
//! - Packets from a `gw0` to the ingress network's additional subnets are dropped. The BPF programs
//!   drop such packets for the first subnet only.
//! - From outside the cluster, only replies are forwarded to a `gw0`. The BPF programs deliver the
//!   traffic of published ports, and no other traffic should come in. The exception is traffic that
//!   a DNAT rule of the host's owner sends to a container on a local network.
//! - On links where we enabled forwarding and the host did not, only those replies are forwarded,
//!   so the host does not become a router between its links.
//! - The host's resets for unknown connections get a stamp, without which the BPF programs drop
//!   them. While the table is missing, the host would reset the connections that it masquerades.
//!   It would also do so for a segment that conntrack finds invalid, so such a reset gets no stamp.
//!
//! An interface on a local network counts as a `gw0`. The rules match it by its link's name and not
//! by its subnet, so that starting an ordinary container does not run `nft`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnetwork::IpNetwork;
use mesh_ebpf_abi::egress::STAMP;
use mesh_net_types::{ipv6::GATEWAY_RANGE, record::RecordSet, task::LinkUse};

pub use crate::object::names::{TABLE, table_of};
use crate::{
    family::Family,
    host_name,
    input::Attachment,
    underlay::{Forwarding6, HostIpv6},
};

/// Matches the host sides of interfaces on local networks. A veth is named after its endpoint id,
/// and the ids on local networks begin with the digit 8.
const LOCAL_LINKS: &str = "\"mv8*\"";

/// The first chain that translates a connection wins, so ours runs after those of the host's owner:
/// iptables has priority 100, and firewalld 110. At an equal priority the newer chain would run
/// first, and ours is recreated at each change.
const NAT_PRIORITY: i32 = 120;

/// The packet priority by which the table `mesh-share` asks these tables to drop a new flow.
pub const THROTTLED_CLASS: &str = "6d65:0";

/// Builds the body of our nftables table for IPv4.
///
/// `gateway_ranges` are the address ranges of tasks' `gw0` interfaces: the node-local range first,
/// and then the subnets of the ingress network. `unforwarded` are the interfaces on which
/// forwarding was off until we enabled it.
#[must_use]
pub fn table(gateway_ranges: &[IpNetwork], unforwarded: &BTreeSet<String>) -> String {
    Exceptions::default().table(gateway_ranges, unforwarded)
}

/// Builds the body of the IPv6 table.
#[must_use]
pub fn table6(host: &HostIpv6) -> String {
    Exceptions::default().table6(host)
}

/// The local networks and containers that need nft rules of their own.
#[derive(Default)]
pub(crate) struct Exceptions {
    internal: Vec<IpNetwork>,
    unmasqueraded: Vec<IpNetwork>,
    /// The subnets whose packets leave with a chosen address.
    sources: Vec<(IpNetwork, IpAddr)>,
    /// The links of containers that accept no DNAT.
    without_dnat: BTreeSet<String>,
    subnets: Vec<IpNetwork>,
    /// By the subnets of a network, the links of its containers that may send from other addresses.
    routers: BTreeMap<Vec<IpNetwork>, BTreeSet<String>>,
}

impl Exceptions {
    pub(crate) fn new(records: &RecordSet, attachments: &[Attachment]) -> Self {
        let mut all = Self::default();
        for network in records.local_networks() {
            all.subnets.extend(network.subnets().map(|subnet| subnet.range));
            let ranges = network.subnets().map(|subnet| subnet.range);
            if network.internal {
                all.internal.extend(ranges);
            } else if network.local.as_ref().is_some_and(|options| !options.masquerade) {
                all.unmasqueraded.extend(ranges);
            } else if let Some(options) = &network.local {
                all.sources.extend(ranges.filter_map(|range| match range {
                    IpNetwork::V4(_) => Some((range, options.source?.into())),
                    IpNetwork::V6(_) => Some((range, options.source6?.into())),
                }));
            }
        }
        let interfaces =
            attachments.iter().flat_map(|it| &it.interfaces).filter(|it| it.parent.is_none());
        for spec in interfaces.clone().filter(|it| it.link_use == LinkUse::Routing) {
            if let Some(network) = records.local_networks().find(|it| Some(it.vni) == spec.vni) {
                let subnets = network.subnets().map(|subnet| subnet.range).collect();
                all.routers.entry(subnets).or_default().insert(host_name(spec.endpoint));
            }
        }
        let closed = interfaces.filter(|it| it.is_local() && it.link_use == LinkUse::Plain);
        all.without_dnat = closed.map(|it| host_name(it.endpoint)).collect();
        all
    }

    /// The chain that keeps a routing container from posing as a workload of another network, and
    /// from leaving an internal one by the host's replies. It runs before connection tracking,
    /// where a forged packet would open a way to its supposed sender.
    fn router_chain(&self, family: Family, gateway_ranges: &[IpNetwork]) -> String {
        let (ip, _) = table_of(family);
        let mut rules = String::new();
        for (subnets, links) in &self.routers {
            let own = format_ranges(family, subnets);
            if own.is_empty() {
                continue;
            }
            let foreign = format!("\t\tiifname {} {ip} saddr != {{ {own} }}", set_of(links));
            if subnets.iter().any(|subnet| self.internal.contains(subnet)) {
                rules += &format!("{foreign} drop\n");
                continue;
            }
            let taken = [&self.subnets[..], gateway_ranges].map(|it| format_ranges(family, it));
            for ranges in taken.iter().filter(|ranges| !ranges.is_empty()) {
                rules += &format!("{foreign} {ip} saddr {{ {ranges} }} drop\n");
            }
        }
        if rules.is_empty() {
            return rules;
        }
        let hook = "type filter hook prerouting priority raw; policy accept;";
        format!("\tchain routers {{\n\t\t{hook}\n{rules}\t}}\n")
    }

    /// Like [`table`], plus the rules for the exceptions.
    pub(crate) fn table(
        &self,
        gateway_ranges: &[IpNetwork],
        unforwarded: &BTreeSet<String>,
    ) -> String {
        let transit_rules = if unforwarded.is_empty() {
            String::new()
        } else {
            drop_unless_bridged(&format!("iifname {}", set_of(unforwarded)), unforwarded)
        };
        body(
            self,
            Family::V4,
            gateway_ranges,
            &(drop_to_added_subnets(gateway_ranges) + &transit_rules),
        )
    }

    /// Like [`table6`], plus the rules for the exceptions.
    ///
    /// One sysctl enables IPv6 forwarding on all interfaces, including those that appear later. So
    /// the rule that drops transit traffic lists the exempt interfaces, and matches all others.
    pub(crate) fn table6(&self, host: &HostIpv6) -> String {
        let mut from = "iifname != \"mv*\"".to_owned();
        if !host.forced.is_empty() {
            from += &format!(" iifname != {}", set_of(&host.forced));
        }
        let is_router = host.forwarding.contains(&Forwarding6::All);
        let transit_rules =
            if is_router { String::new() } else { drop_unless_bridged(&from, &host.bridges) };
        body(self, Family::V6, &[GATEWAY_RANGE.into()], &transit_rules)
    }
}

/// The rule that drops tasks' packets to the ingress network's second and later subnets. The BPF
/// programs drop only those to its first subnet and to the node-local `gw0` range.
///
/// The rule matches only packets from a `gw0` address, so that replies from a published port still
/// pass. Those carry the node's address, and may go to an external client that happens to be in one
/// of these subnets.
fn drop_to_added_subnets(gateway_ranges: &[IpNetwork]) -> String {
    let added = format_ranges(Family::V4, gateway_ranges.get(2..).unwrap_or_default());
    if added.is_empty() {
        return String::new();
    }
    let all = format_ranges(Family::V4, gateway_ranges);
    format!("\t\tiifname \"mv*\" ip saddr {{ {all} }} ip daddr {{ {added} }} drop\n")
}

fn set_of(links: &BTreeSet<String>) -> String {
    let links: Vec<String> = links.iter().map(|link| format!("\"{link}\"")).collect();
    format!("{{ {} }}", links.join(", "))
}

/// Rules that drop forwarded packets that match `from`. Packets to a task are exempt. So are
/// packets that enter and leave by the same one of `bridges`, because br_netfilter passes bridged
/// traffic through this chain too.
fn drop_unless_bridged(from: &str, bridges: &BTreeSet<String>) -> String {
    let accept = |link: &String| format!("\t\tiifname \"{link}\" oifname \"{link}\" accept\n");
    bridges.iter().map(accept).chain([format!("\t\t{from} oifname != \"mv*\" drop\n")]).collect()
}

/// Formats the ranges of one family as the comma-separated members of an nft set.
pub(crate) fn format_ranges(family: Family, gateway_ranges: &[IpNetwork]) -> String {
    let mut ranges: Vec<String> = gateway_ranges
        .iter()
        .filter(|range| Family::of(range.ip()) == family)
        .map(|range| format!("{}/{}", range.network(), range.prefix()))
        .collect();
    ranges.sort();
    ranges.dedup();
    ranges.join(", ")
}

/// Rules that let this node's tasks reach each other at their public IPv6 addresses.
///
/// An address is public if hosts outside the cluster have a route to it. The rules assume this of
/// every task address that is neither in `ranges` (the ranges of the `gw0` interfaces) nor on a
/// local network.
fn accept_routed(ranges: &str) -> String {
    let between = "\t\tiifname \"mv*\" oifname \"mv*\"";
    format!(
        "{between} oifname != {LOCAL_LINKS} ip6 daddr != {{ {ranges} }} accept\n\
         {between} ct state {{ established, related }} accept\n"
    )
}

/// The rule that drops the packets which would leave with a task's private address. Networks that
/// are not masqueraded are exempt, since their replies may take another way.
fn drop_invalid(family: Family, unmasqueraded: &[IpNetwork]) -> String {
    let (ip, _) = table_of(family);
    let sources = match format_ranges(family, unmasqueraded).as_str() {
        "" => String::new(),
        ranges => format!(" {ip} saddr != {{ {ranges} }}"),
    };
    format!("\t\tct state invalid iifname \"mv*\"{sources} drop\n")
}

/// A chain that directly follows that of `mesh-share`. Only a flow's first packet enters it.
fn throttled_chain(hook: &str) -> String {
    format!(
        "\tchain throttled_{hook} {{
\t\ttype nat hook {hook} priority -198; policy accept;
\t\tmeta priority {THROTTLED_CLASS} drop
\t}}
"
    )
}

/// The chain follows the host's rules at this hook, which could erase the stamp. A task's packet
/// must not get the stamp here, since it would then vouch for an outgoing address.
///
/// Conntrack leaves an invalid segment untranslated, and finds the host's reset for it invalid too.
fn resets_chain() -> String {
    format!(
        "\tchain resets {{
\t\ttype filter hook postrouting priority 2147483646; policy accept;
\t\ttcp flags == rst iif 0 ct state != invalid meta priority set meta priority | {STAMP:#x}
\t}}
"
    )
}

fn body(
    exceptions: &Exceptions,
    family: Family,
    gateway_ranges: &[IpNetwork],
    more_rules: &str,
) -> String {
    let (ip, _) = table_of(family);
    let (outbound, routed) = match family {
        Family::V4 => (" oifname != \"mv*\"", String::new()),
        Family::V6 => ("", accept_routed(&format_ranges(family, gateway_ranges))),
    };
    let rule = |sources: &[IpNetwork], rest: String| match format_ranges(family, sources).as_str() {
        "" => String::new(),
        sources => format!("\t\t{ip} saddr {{ {sources} }}{rest}\n"),
    };
    let gateways = rule(gateway_ranges, format!("{outbound} masquerade"));
    let unmasqueraded = rule(&exceptions.unmasqueraded, " accept".to_owned());
    let mut internal = rule(&exceptions.internal, format!(" iifname {LOCAL_LINKS} drop"));
    // A router could forge the replies that another network's container expects.
    for links in exceptions.routers.values() {
        internal += &format!("\t\tiifname {} oifname {LOCAL_LINKS} drop\n", set_of(links));
    }
    let invalid = drop_invalid(family, &exceptions.unmasqueraded);
    let routers = exceptions.router_chain(family, gateway_ranges);
    let throttled = ["input", "postrouting"].map(throttled_chain).concat();
    let resets = resets_chain();
    let snat = |(range, source): &(IpNetwork, IpAddr)| {
        rule(&[*range], format!(" iifname {LOCAL_LINKS}{outbound} snat to {source}"))
    };
    let sources: String = exceptions.sources.iter().map(snat).collect();
    let mut dnat = format!("ct status dnat oifname {LOCAL_LINKS}");
    if !exceptions.without_dnat.is_empty() {
        dnat += &format!(" oifname != {}", set_of(&exceptions.without_dnat));
    }
    match format_ranges(family, &exceptions.internal).as_str() {
        "" => {}
        ranges => dnat += &format!(" {ip} daddr != {{ {ranges} }}"),
    }
    format!(
        "\tchain postrouting {{
\t\ttype nat hook postrouting priority {NAT_PRIORITY}; policy accept;
{gateways}{unmasqueraded}{sources}\t\tiifname {LOCAL_LINKS}{outbound} masquerade
\t}}
\tchain forward {{
\t\ttype filter hook forward priority filter; policy accept;
{internal}{routed}\t\tiifname \"mv*\" oifname \"mv*\" drop
\t\t{dnat} accept
\t\toifname \"mv*\" ct state != {{ established, related }} drop
{invalid}{more_rules}\t}}
{throttled}{resets}{routers}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden() {
        let ranges = ["172.30.0.0/20", "10.0.0.7/24"].map(|range| range.parse().unwrap());
        let links = ["eth0", "eth1"].map(str::to_owned).into();
        assert_eq!(
            table(&ranges, &links),
            "\tchain postrouting {
\t\ttype nat hook postrouting priority 120; policy accept;
\t\tip saddr { 10.0.0.0/24, 172.30.0.0/20 } oifname != \"mv*\" masquerade
\t\tiifname \"mv8*\" oifname != \"mv*\" masquerade
\t}
\tchain forward {
\t\ttype filter hook forward priority filter; policy accept;
\t\tiifname \"mv*\" oifname \"mv*\" drop
\t\tct status dnat oifname \"mv8*\" accept
\t\toifname \"mv*\" ct state != { established, related } drop
\t\tct state invalid iifname \"mv*\" drop
\t\tiifname \"eth0\" oifname \"eth0\" accept
\t\tiifname \"eth1\" oifname \"eth1\" accept
\t\tiifname { \"eth0\", \"eth1\" } oifname != \"mv*\" drop
\t}
\tchain throttled_input {
\t\ttype nat hook input priority -198; policy accept;
\t\tmeta priority 6d65:0 drop
\t}
\tchain throttled_postrouting {
\t\ttype nat hook postrouting priority -198; policy accept;
\t\tmeta priority 6d65:0 drop
\t}
\tchain resets {
\t\ttype filter hook postrouting priority 2147483646; policy accept;
\t\ttcp flags == rst iif 0 ct state != invalid meta priority set meta priority | 0x80000000
\t}
"
        );
        assert!(!table(&ranges, &BTreeSet::new()).contains("eth"));
        assert!(!table(&[], &links).contains("saddr"));
        for id in [0, u64::MAX].map(mesh_net_types::EndpointId::local) {
            assert!(host_name(id).starts_with("mv8"));
        }
        assert_eq!(TABLE, ("ip", "mesh"));
    }

    #[test]
    fn dnat_leads_to_no_old_container_and_no_internal_network() {
        let exceptions = Exceptions {
            internal: vec!["172.18.0.0/16".parse().unwrap()],
            without_dnat: ["mv8000000007".to_owned()].into(),
            ..Exceptions::default()
        };
        let rule = "ct status dnat oifname \"mv8*\" oifname != { \"mv8000000007\" } \
                    ip daddr != { 172.18.0.0/16 } accept";
        assert!(exceptions.table(&[], &BTreeSet::new()).contains(rule));
    }

    #[test]
    fn packets_to_added_ingress_subnets_are_dropped() {
        let ranges = ["172.30.0.0/20", "10.0.0.0/24", "10.0.1.0/24"].map(|it| it.parse().unwrap());
        let rule = "\t\tiifname \"mv*\" ip saddr { 10.0.0.0/24, 10.0.1.0/24, 172.30.0.0/20 } \
                    ip daddr { 10.0.1.0/24 } drop\n";
        assert!(table(&ranges, &BTreeSet::new()).contains(rule));
    }

    #[test]
    fn only_a_host_that_routed_ipv6_before_routes_it_now() {
        let mut host = HostIpv6 { bridges: ["br0".to_owned()].into(), ..HostIpv6::default() };
        let guard = "\t\tiifname \"br0\" oifname \"br0\" accept
\t\tiifname != \"mv*\" oifname != \"mv*\" drop\n";
        assert!(table6(&host).contains(guard));
        assert!(table6(&host).contains("ip6 saddr { fd7c:91e3:5b26::/64 } masquerade"));
        host.forced.insert("eth1".to_owned());
        assert!(table6(&host).contains("iifname != { \"eth1\" } oifname != \"mv*\" drop"));
        host.forwarding.insert(Forwarding6::All);
        assert!(!table6(&host).contains("iifname !="));
    }
}
