//! Faults that are injected into a lab's underlay: partitions and impaired links.
//!
//! One `Faults` value in `lab.json` describes them all. Packets are dropped by an nftables table on
//! the underlay switch, which is a bridge in the router's namespace. The table is rebuilt from that
//! value in one transaction. The switch sees every frame of its nodes, including ARP and VXLAN.
//! Rules match switch ports by name, so a node that crashes and comes back is still cut off.
//!
//! Packets are delayed by a qdisc at each end of the node's link. Both disappear with the link, and
//! are added again when it is recreated. If the kernel lacks netem, a helper process delays the
//! packets (see [`delay`]).
//!
//! A node behind the router, a VPN or NAT has no port on the switch. Its packets are dropped at the
//! far end of its own link, by rules that match the address of the machine that it is cut off from.

use std::{collections::BTreeMap, fs::File, str::FromStr, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};

use crate::{
    delay, links, machine,
    shape::{Layout, Place},
    tools::{self, tc},
    topology::{CLIENT, CLIENT6, LabName, Member, ROUTER, ROUTER_OUTSIDE},
    vpn,
};

/// The nftables table that drops packets.
const TABLE: &str = "mesh-lab-faults";
/// The burst that a rate limit allows, in bytes. It has room for two jumbo frames.
const BURST: u32 = 32 << 10;
/// How long a packet may queue on a rate-limited link (`tbf`'s `latency`).
const LATENCY: &str = "50ms";
/// The queue limit of a delayed link: one second's worth at 100,000 packets per second.
const DELAYED_MAX: &str = "100000";
/// The default number of segments in a GSO packet (the kernel's `GSO_MAX_SEGS`).
const GSO_SEGMENTS_DEFAULT: &str = "65535";
/// `gso_max_segs` of an impaired link. It turns GSO off, so that a fault hits one packet instead of
/// a whole batch of segments.
const GSO_SEGMENTS_IMPAIRED: &str = "1";

/// A share of packets in parts per million, parsed from text such as `5%`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share(u32);

impl Share {
    /// 100 % in parts per million, the unit that the nftables rules use.
    const ALL: u32 = 1_000_000;
}

impl FromStr for Share {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let invalid =
            || format!("{text:?} is not a valid percentage: use 5% or 0.1%, at most 100%");
        let number: f64 =
            text.strip_suffix('%').and_then(|n| n.parse().ok()).with_context(invalid)?;
        ensure!((0.0..=100.0).contains(&number), invalid());
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "0 to 100 was checked"
        )]
        Ok(Self((number * 1e4).round() as u32))
    }
}

/// Parses a number followed by one of `units`, and returns it in the smallest unit.
fn parse_with_unit(text: &str, units: &[(&str, u64)]) -> Option<u64> {
    let digits = text.find(|c: char| !c.is_ascii_digit())?;
    let (number, unit) = text.split_at(digits);
    let (_, factor) = units.iter().find(|(name, _)| *name == unit)?;
    number.parse::<u64>().ok()?.checked_mul(*factor)
}

/// Parses a delay such as `20ms`.
///
/// # Errors
/// When the text is not a duration, or the duration is over a minute.
pub fn parse_delay(text: &str) -> Result<Duration> {
    let micros = parse_with_unit(text, &[("us", 1), ("ms", 1000), ("s", 1_000_000)]);
    match micros.map(Duration::from_micros) {
        Some(delay) if delay <= Duration::from_secs(60) => Ok(delay),
        _ => bail!("{text:?} is not a valid delay: use 500us, 20ms or 1s, at most 60s"),
    }
}

/// Parses a rate such as `100mbit` into bits per second.
///
/// # Errors
/// When the text is not a rate, or the rate is below 8 kbit/s.
pub fn parse_rate(text: &str) -> Result<u64> {
    let units = [("bit", 1), ("kbit", 1000), ("mbit", 1_000_000), ("gbit", 1_000_000_000)];
    match parse_with_unit(text, &units) {
        Some(rate) if rate >= 8000 => Ok(rate),
        _ => bail!("{text:?} is not a valid rate: use 500kbit, 100mbit or 1gbit, at least 8kbit"),
    }
}

/// The faults of a link. They apply in each direction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Impairment {
    /// The share of packets that are dropped.
    pub loss: Option<Share>,
    /// The delay that is added to each packet.
    pub delay: Option<Duration>,
    /// How much the delay varies.
    pub jitter: Option<Duration>,
    /// The share of packets that overtake the delayed ones.
    pub reorder: Option<Share>,
    /// The share of packets that are duplicated.
    pub duplicate: Option<Share>,
    /// The rate limit in bits per second.
    pub rate: Option<u64>,
}

impl Impairment {
    fn needs_netem(&self) -> bool {
        let Self { loss: _, delay, jitter, reorder, duplicate, rate: _ } = self;
        delay.is_some() || jitter.is_some() || reorder.is_some() || duplicate.is_some()
    }

    /// Whether a helper process must delay the packets, because the kernel lacks netem.
    pub(crate) fn needs_process(&self) -> bool {
        let Self { loss: _, delay, jitter: _, reorder, duplicate, rate } = self;
        let delay_alone = reorder.is_none() && duplicate.is_none() && rate.is_none();
        delay.is_some() && delay_alone && probe_netem().is_err()
    }

    /// Refuses an impairment that is empty or inconsistent, or that this kernel cannot apply.
    pub(crate) fn check(&self) -> Result<()> {
        let Self { loss, delay, jitter, reorder, duplicate: _, rate } = self;
        ensure!(
            self.needs_netem() || loss.is_some() || rate.is_some(),
            "specify an impairment: --loss, --delay, --jitter, --reorder, --duplicate or --rate"
        );
        ensure!(
            delay.is_some() || (jitter.is_none() && reorder.is_none()),
            "--jitter and --reorder need --delay: only delayed packets can be overtaken"
        );
        if self.needs_process() {
            links::probe(|| delay::divert("lo", nix::libc::IFF_TAP).map(drop)).context(
                "--delay needs netem, which this kernel lacks (CONFIG_NET_SCH_NETEM; try: \
                 modprobe sch_netem), or else tun, htb, u32 and mirred. Nothing was changed",
            )?;
        } else if self.needs_netem() {
            probe_netem().context(
                "--reorder, --duplicate, and --rate together with --delay need netem, which this \
                 kernel lacks (CONFIG_NET_SCH_NETEM; try: modprobe sch_netem). Nothing was changed",
            )?;
        } else if rate.is_some() {
            let tbf = ["qdisc", "add", "dev", "lo", "root", "tbf"];
            let limit = ["rate", "1mbit", "burst", "32k", "latency", LATENCY];
            links::probe(|| tc(&[&tbf[..], &limit].concat())).context(
                "--rate needs tbf, which this kernel lacks (CONFIG_NET_SCH_TBF; try: modprobe \
                 sch_tbf). Nothing was changed",
            )?;
        }
        Ok(())
    }

    /// The tc arguments for the qdisc at each end of the link. They omit packet loss, which
    /// nftables rules implement instead.
    fn discipline(&self) -> Option<String> {
        let Self { loss: _, delay, jitter, reorder, duplicate, rate } = self;
        if !self.needs_netem() {
            let rate = (*rate)?;
            return Some(format!("tbf rate {rate}bit burst {BURST} latency {LATENCY}"));
        }
        let percent = |share: &Share| f64::from(share.0) / 1e4;
        let mut netem = format!("netem limit {DELAYED_MAX}");
        if let Some(delay) = delay {
            netem += &format!(" delay {}us", delay.as_micros());
            if let Some(jitter) = jitter {
                netem += &format!(" {}us", jitter.as_micros());
            }
        }
        if let Some(share) = reorder {
            netem += &format!(" reorder {}%", percent(share));
        }
        if let Some(share) = duplicate {
            netem += &format!(" duplicate {}%", percent(share));
        }
        if let Some(rate) = rate {
            netem += &format!(" rate {rate}bit");
        }
        Some(netem)
    }
}

fn probe_netem() -> Result<()> {
    links::probe(|| tc(&["qdisc", "add", "dev", "lo", "root", "netem", "delay", "1ms"]))
}

/// Groups of machines that do not reach each other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Partition {
    groups: Vec<Vec<String>>,
    one_way: bool,
}

impl Partition {
    /// Builds a partition, and checks that the groups name only machines of the lab.
    pub(crate) fn new(groups: &[Vec<String>], one_way: bool, members: &[Member]) -> Result<Self> {
        ensure!(
            groups.len() >= 2,
            "a partition needs two groups or more, each a list such as m1,w1; a machine in no \
             group reaches all others"
        );
        let mut seen: Vec<(&str, usize)> = Vec::new();
        for (number, group) in groups.iter().enumerate() {
            ensure!(!group.is_empty(), "a group of a partition is empty");
            for name in group {
                let list: Vec<_> = members.iter().map(|member| member.name.as_str()).collect();
                ensure!(
                    list.contains(&name.as_str()),
                    "the lab has no machine {name:?}; it has {}. Nothing was changed",
                    list.join(", ")
                );
                ensure!(
                    !seen.iter().any(|(other, _)| other == name),
                    "{name} is named twice. Nothing was changed"
                );
                seen.push((name, number));
            }
        }
        let group_of = |name: &str| seen.iter().find(|(other, _)| *other == name).map(|s| s.1);
        if let (Some(client), Some(router)) = (group_of("client"), group_of("router")) {
            ensure!(
                client == router,
                "the client is behind the router: put both into one group. Nothing was changed"
            );
        }
        Ok(Self { groups: groups.to_vec(), one_way })
    }

    /// Returns the pairs of sender and receiver between which packets are dropped.
    fn cuts(&self) -> impl Iterator<Item = (&str, &str)> {
        let Self { groups, one_way } = self;
        let pairs = groups.iter().enumerate().flat_map(move |(i, from)| {
            let others = groups.iter().enumerate();
            others
                .filter(move |(j, _)| i != *j && (!one_way || i == 0))
                .map(move |(_, to)| (from, to))
        });
        pairs.flat_map(|(from, to)| {
            from.iter().flat_map(move |a| to.iter().map(move |b| (a.as_str(), b.as_str())))
        })
    }
}

/// All faults that are injected into a lab.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Faults {
    pub(crate) partition: Option<Partition>,
    pub(crate) impaired: BTreeMap<String, Impairment>,
}

impl Faults {
    /// Removes a node that has left the lab from all faults.
    pub(crate) fn forget(&mut self, node: &str) {
        self.impaired.remove(node);
        if let Some(partition) = &mut self.partition {
            for group in &mut partition.groups {
                group.retain(|name| name != node);
            }
        }
    }

    /// Builds all nftables tables, by namespace and family. A table without rules is to be deleted.
    fn tables(&self, layout: &Layout) -> BTreeMap<(String, &'static str), Table> {
        let Self { partition, impaired } = self;
        let places = layout.shaped().map(|(_, place)| place).chain([Place::Flat]);
        let mut tables: BTreeMap<_, _> =
            places.map(|place| (table_of(place), Table::default())).collect();
        let mut add = |place, hook, rule: String| {
            tables.entry(table_of(place)).or_default().0.entry(hook).or_default().push(rule);
        };
        for (from, to) in partition.iter().flat_map(Partition::cuts) {
            let (source, target) = (layout.place(from), layout.place(to));
            // Nodes behind the same home router share one public address, so the destination
            // address cannot single out `to`. Drop the packets at the interface that leads to it
            // instead.
            if target != Place::Flat && (source == Place::Flat || layout.home_of(to).is_some()) {
                let from = addresses(layout, from, target);
                add(target, "postrouting", format!("oifname {to:?} ip saddr {from} drop"));
                continue;
            }
            if source != Place::Flat {
                let to = addresses(layout, to, source);
                add(source, "prerouting", format!("iifname {from:?} ip daddr {to} drop"));
                continue;
            }
            // The router and the client have no port on the switch, so their traffic passes the
            // bridge's input and output hooks instead of its forward hook.
            match (from, to) {
                ("router", to) => add(source, "output", format!("oifname {to:?} drop")),
                (from, "router") => add(source, "input", format!("iifname {from:?} drop")),
                ("client", to) => {
                    add(source, "output", format!("oifname {to:?} ip saddr {CLIENT} drop"));
                    add(source, "output", format!("oifname {to:?} ip6 saddr {CLIENT6} drop"));
                }
                (from, "client") => {
                    add(source, "input", format!("iifname {from:?} ip daddr {CLIENT} drop"));
                    add(source, "input", format!("iifname {from:?} ip6 daddr {CLIENT6} drop"));
                }
                _ => add(source, "forward", format!("iifname {from:?} oifname {to:?} drop")),
            }
        }
        for (node, impairment) in impaired {
            if let Some(Share(loss)) = impairment.loss {
                // Use `<= loss - 1` instead of `< loss`. At 100 %, `loss` is outside `numgen`'s
                // range, and nft would refuse the rule.
                let random_drop = match loss {
                    0 => continue,
                    _ => format!("numgen random mod {} <= {} drop", Share::ALL, loss - 1),
                };
                add(layout.place(node), "prerouting", format!("iifname {node:?} {random_drop}"));
                add(layout.place(node), "postrouting", format!("oifname {node:?} {random_drop}"));
            }
        }
        tables
    }

    /// Installs the drop rules in the switches and the router.
    pub(crate) fn apply(&self, lab: &LabName, layout: &Layout) -> Result<()> {
        for ((netns, family), table) in self.tables(layout) {
            let netns = machine::open_netns(lab, &netns)?;
            links::on_thread_in(&netns, || tools::nft(&table.script(family)))
                .context("install the underlay's drop rules")?;
        }
        Ok(())
    }

    /// Applies the recorded impairment to a node's link.
    pub(crate) fn impair_link(&self, lab: &LabName, layout: &Layout, node: &str) -> Result<()> {
        let Some(impairment) = self.impaired.get(node) else { return Ok(()) };
        let discipline = impairment.discipline().filter(|_| !impairment.needs_process());
        for (end, link) in ends(lab, layout, node)? {
            links::on_thread_in(&end, || {
                set_gso_segments(link, GSO_SEGMENTS_IMPAIRED)?;
                // It is not an error if the link has no queueing discipline yet.
                let _ = tc(&["qdisc", "del", "dev", link, "root"]);
                delay::remove(link);
                if let Some(discipline) = &discipline {
                    let args = discipline.split(' ').collect::<Vec<_>>();
                    tc(&[&["qdisc", "add", "dev", link, "root"], args.as_slice()].concat())?;
                }
                Ok(())
            })
            .with_context(|| format!("impair the link of {node}"))?;
        }
        Ok(())
    }

    /// Removes the impairment of a node's link.
    pub(crate) fn clear_link(&mut self, lab: &LabName, layout: &Layout, node: &str) -> Result<()> {
        if self.impaired.remove(node).is_none() {
            return Ok(());
        }
        for (end, link) in ends(lab, layout, node)? {
            links::on_thread_in(&end, || {
                let _ = tc(&["qdisc", "del", "dev", link, "root"]);
                delay::remove(link);
                set_gso_segments(link, GSO_SEGMENTS_DEFAULT)
            })
            .with_context(|| format!("clear the link of {node}"))?;
        }
        Ok(())
    }
}

/// Limits the segments per GSO packet on a link of the calling thread's namespace.
fn set_gso_segments(link: &str, max: &str) -> Result<()> {
    tools::ip(&format!("link set dev {link} gso_max_segs {max}"))
}

/// The two ends of a node's link, each with its namespace.
pub(crate) fn ends<'a>(
    lab: &LabName,
    layout: &Layout,
    node: &'a str,
) -> Result<[(File, &'a str); 2]> {
    let place = layout.place(node);
    let far_end = machine::open_netns(lab, &place.far_end())?;
    Ok([(machine::open_netns(lab, node)?, place.link()), (far_end, node)])
}

/// Returns where the drop rules for a node at `place` belong: the namespace at the far end of its
/// link, and the nftables family.
fn table_of(place: Place) -> (String, &'static str) {
    let switched = matches!(place, Place::Flat | Place::Site(..));
    (place.far_end(), if switched { "bridge" } else { "inet" })
}

/// Returns `machine`'s addresses as an nft set, from the viewpoint of a node at `place`. A private
/// address is included only if both are behind the same NAT.
fn addresses(layout: &Layout, machine: &str, place: Place) -> String {
    let client = [CLIENT, vpn::CLIENT];
    let mut all = match machine {
        "client" => client.to_vec(),
        "router" => [&client[..], &[ROUTER, ROUTER_OUTSIDE, vpn::ROUTER]].concat(),
        node => Vec::from_iter(layout.node(node).map(|node| node.address)),
    };
    if let Place::Site(site, private) = layout.place(machine)
        && place.site() == Some(site)
    {
        all.push(private);
    }
    format!("{{ {} }}", all.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))
}

/// The rules of one table, by hook.
#[derive(Debug, Default)]
struct Table(BTreeMap<&'static str, Vec<String>>);

impl Table {
    /// Returns the nft script that replaces the table, or deletes it if it has no rules.
    fn script(&self, family: &str) -> String {
        // Declare the table first, so that the deletion succeeds even if it did not exist.
        let mut script = format!("table {family} {TABLE}\ndelete table {family} {TABLE}\n");
        if self.0.is_empty() {
            return script;
        }
        script += &format!("table {family} {TABLE} {{\n");
        for (hook, rules) in &self.0 {
            script += &format!("chain {hook} {{\ntype filter hook {hook} priority 0;\n");
            script += &rules.join("\n");
            script += "\n}\n";
        }
        script + "}\n"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::Topology;

    fn partition(groups: &[&str], one_way: bool) -> Result<Partition> {
        let split = |group: &&str| group.split(',').map(str::to_owned).collect::<Vec<_>>();
        let groups: Vec<_> = groups.iter().map(split).collect();
        Partition::new(&groups, one_way, &Topology::default().members())
    }

    fn drops(groups: &[&str], one_way: bool) -> Vec<String> {
        drops_in(&Layout::default(), groups, one_way)
    }

    fn drops_in(layout: &Layout, groups: &[&str], one_way: bool) -> Vec<String> {
        let faults = Faults { partition: partition(groups, one_way).ok(), ..Faults::default() };
        faults
            .tables(layout)
            .into_values()
            .flat_map(|table| table.0.into_values())
            .flatten()
            .collect()
    }

    #[test]
    fn a_partition_spares_the_other_node_of_a_home() {
        let layout = crate::shape::tests::layout("m1=vpn,w1=home:a,w2=home:a");
        assert_eq!(
            drops_in(&layout, &["m1", "w1"], false),
            [
                r#"oifname "w1" ip saddr { 100.64.0.11 } drop"#,
                r#"iifname "w1" ip daddr { 100.64.0.11 } drop"#,
            ]
        );
        assert_eq!(
            drops_in(&layout, &["w1", "w2"], true),
            [r#"oifname "w2" ip saddr { 192.0.2.21, 192.168.1.21 } drop"#]
        );
    }

    #[test]
    fn a_partition_drops_between_groups_and_nowhere_else() {
        assert_eq!(
            drops(&["m1,w1", "m2"], false),
            [
                r#"iifname "m1" oifname "m2" drop"#,
                r#"iifname "w1" oifname "m2" drop"#,
                r#"iifname "m2" oifname "m1" drop"#,
                r#"iifname "m2" oifname "w1" drop"#,
            ]
        );
        assert_eq!(
            drops(&["m1", "m2", "m3"], true),
            [r#"iifname "m1" oifname "m2" drop"#, r#"iifname "m1" oifname "m3" drop"#]
        );
        assert_eq!(drops(&["router", "m2"], true), [r#"oifname "m2" drop"#]);
        assert_eq!(drops(&["m1", "client"], true)[0], r#"iifname "m1" ip daddr 198.51.100.7 drop"#);
        let nothing = Table::default().script("bridge");
        assert!(!nothing.contains('{'), "{nothing}");
    }

    #[test]
    fn bad_partitions_are_refused() {
        for (groups, expected) in [
            (&["m1"][..], "two groups"),
            (&["m1", "m9"], "m9"),
            (&["m1", "m2,m1"], "twice"),
            (&["client", "router,m1"], "behind"),
            (&["m1", ""], "no machine"),
        ] {
            let message = partition(groups, false).unwrap_err().to_string();
            assert!(message.contains(expected), "{groups:?}: {message}");
        }
    }

    #[test]
    fn shares_delays_and_rates() {
        assert_eq!("5%".parse::<Share>().unwrap(), Share(50_000));
        assert_eq!("0.01%".parse::<Share>().unwrap(), Share(100));
        for bad in ["5", "101%", "-1%", "%", "NaN%"] {
            assert!(bad.parse::<Share>().is_err(), "{bad}");
        }
        assert_eq!(parse_delay("20ms").unwrap(), Duration::from_millis(20));
        assert_eq!(parse_rate("100mbit").unwrap(), 100_000_000);
        for bad in ["", "20", "ms", "61s", "-1ms", "99999999999999999999s"] {
            assert!(parse_delay(bad).is_err(), "{bad}");
        }
        for bad in ["100", "100mb", "1bit", "99999999999gbit"] {
            assert!(parse_rate(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn netem_is_used_only_where_needed() {
        let rate = Impairment { rate: Some(8_000_000), ..Impairment::default() };
        assert_eq!(rate.discipline().unwrap(), "tbf rate 8000000bit burst 32768 latency 50ms");
        let loss = Impairment { loss: Some(Share(10)), ..Impairment::default() };
        assert_eq!(loss.discipline(), None);
        let both = Impairment { delay: Some(Duration::from_millis(20)), ..rate };
        assert_eq!(both.discipline().unwrap(), "netem limit 100000 delay 20000us rate 8000000bit");
        assert!(Impairment::default().check().is_err());
        let jitter = Impairment { jitter: Some(Duration::from_millis(1)), ..loss };
        assert!(jitter.check().unwrap_err().to_string().contains("--delay"));
    }
}
