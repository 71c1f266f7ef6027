//! Detects foreign firewall rules that drop the tasks' outbound traffic.
//!
//! The node forwards this traffic, so a firewall that drops forwarded packets drops it too, and our
//! counters do not show that. The rules belong to the firewall's owner, so this module reports them
//! with a remedy and never changes them.

mod by_source;
mod watch;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use ipnetwork::IpNetwork;
use mesh_dataplane::{Family, nft::table_of};

pub use self::watch::FirewallWatch;
use crate::{error::Missing, nft::Nft};

/// How `nft` and `iptables-save` print a rule that matches packets from all tasks' links.
const FROM_TASKS: [&str; 2] = ["iifname \"mv*\"", "-i mv+"];

/// A number that changes whenever the nftables rules of this thread's namespace do.
#[must_use]
pub fn rules_generation() -> Option<u32> {
    Nft::open(table_of(Family::V4)).ok()?.generation()
}

/// Lists the firewall rules in this thread's namespace that block tasks' outbound traffic, each
/// with a remedy. `ranges` holds the tasks' source addresses.
///
/// It finds firewalls that drop forwarded packets without an exception for the ranges, and rules
/// that explicitly drop packets from them. This reads all rules, which may be slow.
#[must_use]
pub fn obstacles(ranges: &[IpNetwork]) -> Vec<Missing> {
    Family::ALL.into_iter().flat_map(|family| obstacles_of(family, ranges)).collect()
}

fn obstacles_of(family: Family, ranges: &[IpNetwork]) -> Vec<Missing> {
    let ranges: Vec<String> = ranges
        .iter()
        .filter(|range| Family::of(range.ip()) == family)
        .map(|range| format!("{}/{}", range.network(), range.prefix()))
        .collect();
    if ranges.is_empty() {
        return Vec::new();
    }
    let ((ip, own), iptables) = (table_of(family), iptables_of(family));
    let own = format!("{ip} {own}");
    let mut found = Vec::new();
    let mut check = |name: &str, table: &str| {
        found.extend(check_table(name, table, &ranges));
        found.extend(by_source::check_table(name, table, &ranges));
    };
    for kind in [ip, "inet"] {
        let listing = stdout_of("nft", &["-s", "-t", "list", "ruleset", kind]);
        // Skip our own table: it drops some packets of tasks on purpose.
        let others = tables(&listing).filter(|(name, _)| *name != own);
        others.for_each(|(name, table)| check(name, table));
    }
    // Run the `iptables-legacy` tools only if legacy tables are in use, because running them would
    // load those tables.
    let old =
        fs::read_to_string(format!("/proc/thread-self/net/{ip}_tables_names")).unwrap_or_default();
    if old.lines().any(|name| name == "filter") {
        let table = stdout_of(&format!("{iptables}-legacy-save"), &["-t", "filter"]);
        check(&format!("filter of {iptables}-legacy"), &table);
    }
    found
}

fn iptables_of(family: Family) -> &'static str {
    if family == Family::V4 { "iptables" } else { "ip6tables" }
}

/// The address family of a range in CIDR notation.
fn family_of(range: &str) -> Family {
    if range.contains(':') { Family::V6 } else { Family::V4 }
}

/// Returns a program's standard output, or an empty string if it cannot be run.
fn stdout_of(program: &str, args: &[&str]) -> String {
    let output = crate::program::output(program, args, "");
    output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
}

/// Splits a ruleset listing into tables: the family and name of each, and its text.
fn tables(listing: &str) -> impl Iterator<Item = (&str, &str)> {
    listing.split("\n}\n").filter_map(|table| {
        let (name, rules) = table.trim_start().strip_prefix("table ")?.split_once(" {\n")?;
        Some((name, rules))
    })
}

/// Reports a problem if this firewall table drops forwarded packets from any of `ranges`. All
/// ranges must be in the same address family.
fn check_table(name: &str, table: &str, ranges: &[String]) -> Option<Missing> {
    let chains = Chains::read(table);
    // firewalld decides by zones, which this parser cannot follow. Assume that it drops every range
    // that its table does not mention, unless it mentions the tasks' links.
    let firewalld = name == "inet firewalld";
    let is_dropped = |range: &&str| {
        if firewalld { !names_tasks(table, range) } else { chains.drops_forwarded(range) }
    };
    let family = family_of(ranges.iter().map(String::as_str).find(is_dropped)?);
    let iptables = iptables_of(family);
    // A ufw that was disabled leaves some chains behind, but not this one.
    let is_ufw = ["ufw-user-forward", "ufw6-user-forward"].iter().any(|it| table.contains(it));
    let remedy = if firewalld || is_ufw {
        "meshctl firewall allow".to_owned()
    } else if let Some(chain) =
        ["DOCKER-USER", "FORWARD"].iter().find(|chain| chains.rules.contains_key(*chain))
    {
        format!(
            "{iptables} -I {chain} -i mv+ -j ACCEPT; {iptables} -I {chain} -o mv+ -m conntrack \
             --ctstate RELATED,ESTABLISHED -j ACCEPT"
        )
    } else {
        format!(
            "make its forward chain accept packets with `{}`, and the replies to them, before it \
             drops the rest",
            FROM_TASKS[0]
        )
    };
    let over = if family == Family::V4 { "" } else { " over IPv6" };
    let what = format!(
        "tasks do not reach the world{over}: this host's firewall drops forwarded packets \
         (table {name})"
    );
    Some(Missing { what, remedy })
}

/// Whether rules name the tasks, by their links or by their address range `range`.
fn names_tasks(rules: &str, range: &str) -> bool {
    rules.contains(range) || FROM_TASKS.iter().any(|links| rules.contains(links))
}

/// The chains of a table, parsed from the output of `nft` or `iptables-save`.
#[derive(Debug, Default)]
struct Chains<'a> {
    rules: BTreeMap<&'a str, Vec<&'a str>>,
    /// The chains on the forward hook, each with whether its default policy is to drop.
    forward: Vec<(&'a str, bool)>,
    /// The chains on the input hook, which filter packets addressed to this host.
    input: Vec<&'a str>,
}

/// A rule's verdict on all packets from an address range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict<'a> {
    Drop,
    Accept,
    Return,
    /// The rule jumps to another chain. `true` means `goto`, after which evaluation does not return
    /// to this chain.
    Chain(&'a str, bool),
    /// The rule matches only some of the packets, or has no verdict.
    Open,
}

impl<'a> Chains<'a> {
    fn read(table: &'a str) -> Self {
        let (mut chains, mut current) = (Self::default(), None);
        for line in table.lines().map(str::trim) {
            if let Some(name) = line.strip_prefix("chain ") {
                current = name.strip_suffix(" {");
                chains.rules.extend(current.map(|name| (name, Vec::new())));
            } else if let Some(rest) = line.strip_prefix(':') {
                let (name, policy) = rest.split_once(' ').unwrap_or((rest, ""));
                chains.rules.insert(name, Vec::new());
                if name == "FORWARD" {
                    chains.forward.push((name, policy.starts_with("DROP")));
                } else if name == "INPUT" {
                    chains.input.push(name);
                }
            } else if let Some((name, rule)) =
                line.strip_prefix("-A ").and_then(|rest| rest.split_once(' '))
            {
                chains.rules.entry(name).or_default().push(rule);
            } else if line == "}" {
                current = None;
            } else if let Some(name) = current {
                if line.starts_with("type ") && line.contains(" hook forward ") {
                    chains.forward.push((name, line.contains("policy drop")));
                } else if line.starts_with("type ")
                    && [" hook input ", " hook prerouting "].iter().any(|hook| line.contains(hook))
                {
                    chains.input.push(name);
                } else {
                    chains.rules.entry(name).or_default().push(line);
                }
            }
        }
        chains
    }

    /// Whether forwarded packets from a range are dropped.
    fn drops_forwarded(&self, range: &str) -> bool {
        let mut forward = self.forward.iter();
        forward
            .any(|&(name, policy)| self.drops(name, range, &mut BTreeSet::new()).unwrap_or(policy))
    }

    /// Whether `chain` drops packets from `range`. Returns `None` if the chain reaches no verdict,
    /// or is already in `seen`.
    fn drops(&self, chain: &'a str, range: &str, seen: &mut BTreeSet<&'a str>) -> Option<bool> {
        if !seen.insert(chain) {
            return None;
        }
        for &rule in self.rules.get(chain)? {
            match self.verdict(rule, range) {
                Verdict::Drop => return Some(true),
                Verdict::Accept => return Some(false),
                Verdict::Return => return None,
                Verdict::Chain(other, last) => {
                    let drops = self.drops(other, range, seen);
                    if drops.is_some() || last {
                        return drops;
                    }
                }
                Verdict::Open if self.admits(rule, range, &mut BTreeSet::new()) => {
                    return Some(false);
                }
                Verdict::Open => {}
            }
        }
        None
    }

    /// Whether a rule, or a chain that it jumps to, [names the tasks](names_tasks) and
    /// accepts some of their packets. If so, the firewall's owner has made an exception for the
    /// tasks.
    fn admits(&self, rule: &'a str, range: &str, seen: &mut BTreeSet<&'a str>) -> bool {
        // If this rule matches on the range and jumps to another chain, that chain's rules need not
        // mention the range again. An empty `range` records that it has been matched.
        let range = if names_tasks(rule, range) { "" } else { range };
        rule.split([' ', ',']).any(|word| match self.rules.get(word) {
            Some(rules) => {
                seen.insert(word) && rules.iter().any(|rule| self.admits(rule, range, seen))
            }
            None => word.eq_ignore_ascii_case("accept") && range.is_empty(),
        })
    }

    fn verdict(&self, rule: &'a str, range: &str) -> Verdict<'a> {
        let mut words = words(rule);
        while let Some(word) = words.next() {
            match word {
                "-m" if words.next() != Some("comment") => return Verdict::Open,
                "saddr" | "-s" if words.next().is_some_and(|source| covers(source, range)) => {}
                "iifname" | "-i" if matches!(words.next(), Some("mv*" | "mv+")) => {}
                "ip" | "ip6" | "counter" | "log" | "-m" | "-j" | "jump" | "xt" | "target" => {}
                "prefix" | "level" | "flags" | "group" | "--comment" => {
                    words.next();
                }
                "drop" | "reject" | "DROP" | "REJECT" => return Verdict::Drop,
                "accept" | "ACCEPT" => return Verdict::Accept,
                "return" | "RETURN" => return Verdict::Return,
                "goto" | "-g" => {
                    return words.next().map_or(Verdict::Open, |to| Verdict::Chain(to, true));
                }
                to if self.rules.contains_key(to) => return Verdict::Chain(to, false),
                _ => return Verdict::Open,
            }
        }
        Verdict::Open
    }
}

/// The words of a rule. Quoted text is a single word, whatever it contains.
fn words(rule: &str) -> impl Iterator<Item = &str> {
    rule.split('"').enumerate().flat_map(|(part, text)| match part % 2 {
        0 => text.split_whitespace().collect(),
        _ => vec![text],
    })
}

fn covers(outer: &str, inner: &str) -> bool {
    let both = outer.parse::<IpNetwork>().ok().zip(inner.parse::<IpNetwork>().ok());
    both.is_some_and(|(outer, inner)| {
        outer.prefix() <= inner.prefix() && outer.contains(inner.ip())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const RANGE: &str = "172.30.0.0/20";

    fn remedies(listing: &str) -> Vec<String> {
        let ranges = [RANGE.to_owned()];
        let checked = tables(listing).filter_map(|(name, table)| check_table(name, table, &ranges));
        checked.map(|missing| missing.remedy).collect()
    }

    fn filter(policy: &str, more: &str) -> String {
        format!(
            "table ip nat {{\n\tchain DOCKER {{\n\t}}\n}}\ntable ip filter {{\n{more}\
             \tchain FORWARD {{\n\t\ttype filter hook forward priority filter; policy {policy};\n\
             \t}}\n}}\n"
        )
    }

    #[test]
    fn each_firewall_has_its_remedy() {
        assert!(remedies(&filter("accept", "")).is_empty());
        for (more, remedy) in [
            ("", "iptables -I FORWARD -i mv+"),
            ("\tchain DOCKER-USER {\n\t}\n", "iptables -I DOCKER-USER -i mv+"),
            ("\tchain ufw-user-forward {\n\t}\n", "meshctl firewall allow"),
        ] {
            let advice = remedies(&filter("drop", more));
            assert!(advice.len() == 1 && advice[0].starts_with(remedy), "{advice:?}");
            let known = format!("\tchain x {{\n\t\tip saddr {RANGE} accept\n\t}}\n");
            let table = filter("drop", &format!("{more}{known}"));
            assert_eq!(remedies(&table), advice, "forwarded packets do not come to that chain");
            for jump in ["jump x", "oifname \"eth0\" jump x"] {
                let table = table.replace("drop;\n", &format!("drop;\n\t\t{jump}\n"));
                assert!(remedies(&table).is_empty(), "{jump}");
                let by_link = table.replace(&format!("ip saddr {RANGE}"), FROM_TASKS[0]);
                assert!(remedies(&by_link).is_empty(), "{jump}");
            }
        }
        let jump = format!("drop;\n\t\tip saddr {RANGE} oifname \"eth0\" jump x counter");
        assert!(remedies(&filter(&jump, "\tchain x {\n\t\taccept\n\t}\n")).is_empty());
        let firewalld = "table inet firewalld {\n\tchain filter_FORWARD {\n\t}\n}\n";
        assert_eq!(remedies(firewalld), ["meshctl firewall allow"]);
        let old = "*filter\n:FORWARD DROP [0:0]\n:DOCKER-USER - [0:0]\nCOMMIT\n";
        assert!(check_table("old", old, &[RANGE.to_owned()]).is_some());
    }

    #[test]
    fn an_exception_for_ipv4_does_not_let_ipv6_pass() {
        let ranges = ["fd7c:91e3:5b26::/64".to_owned()];
        let check = |rule: &str| {
            let table = filter(&format!("drop;\n\t\t{rule} counter"), "");
            check_table("inet filter", &table, &ranges)
        };
        let found = check("ip saddr 0.0.0.0/0 accept").unwrap();
        assert!(found.what.starts_with("tasks do not reach the world over IPv6"), "{found:?}");
        assert!(found.remedy.starts_with("ip6tables -I FORWARD -i mv+"), "{found:?}");
        assert_eq!(check("ip6 saddr fc00::/7 accept"), None);
        let ufw = filter("drop", "\tchain ufw6-user-forward {\n\t}\n");
        let found = check_table("ip6 filter", &ufw, &ranges).unwrap();
        assert_eq!(found.remedy, "meshctl firewall allow");
    }

    /// A chain can drop all remaining packets by its policy or by a final catch-all rule. Both must
    /// be detected, in the output of `nft` and of `iptables-save`.
    #[test]
    fn a_chain_may_drop_the_rest_by_its_last_rule() {
        let listed = |policy: &str, rules: &[&str]| {
            let rules: String = rules.iter().map(|rule| format!("\t\t{rule}\n")).collect();
            let table = format!(
                "table inet filter {{\n\tset no {{\n\t\ttype ipv4_addr\n\t}}\n\n\
                 \tchain refuse {{\n\t\tip saddr 192.0.2.9 return\n\t\tcounter drop\n\t}}\n\n\
                 \tchain input {{\n\t\ttype filter hook input priority filter; policy accept;\n\
                 \t\tdrop\n\t}}\n\n\
                 \tchain forward {{\n\t\ttype filter hook forward priority filter; \
                 policy {policy};\n{rules}\t}}\n}}\n"
            );
            remedies(&table).iter().any(|advice| advice.contains("accept packets with `iifname"))
        };
        let some = "ct state established,related accept";
        assert!(!listed("accept", &[]) && listed("drop", &[some]));
        for last in [
            "drop",
            "reject",
            "counter reject with icmpx admin-prohibited",
            "log prefix \"no accept: \" level info drop comment \"all else\"",
            "ip saddr 172.30.0.0/20 counter drop",
            "ip saddr 172.16.0.0/12 drop",
            "jump refuse",
            "goto refuse",
            "counter xt target \"REJECT\"",
        ] {
            assert!(listed("accept", &[some, "iifname \"br0\" accept", last]), "{last}");
            assert!(!listed("accept", &[some, "accept", last]), "{last}");
        }
        for some_packets in [
            "iifname \"eth1\" drop",
            "ct state vmap { invalid : drop, new : jump refuse }",
            "ip saddr != 172.30.0.0/20 drop",
            "ip saddr 10.0.0.0/8 drop",
            "limit rate 5/second reject",
            "log prefix \"drop\"",
        ] {
            assert!(!listed("accept", &[some_packets]), "{some_packets}");
        }
        let saved = |rules: &str| {
            let table = format!(
                "*filter\n:INPUT DROP [0:0]\n:FORWARD ACCEPT [0:0]\n:MORE - [0:0]\n{rules}COMMIT\n"
            );
            check_table("old", &table, &[RANGE.to_owned()]).is_some()
        };
        assert!(!saved("-A FORWARD -i eth1 -j DROP\n-A FORWARD -j LOG\n"));
        assert!(!saved("-A FORWARD -i mv+ -j ACCEPT\n-A FORWARD -j DROP\n"));
        assert!(saved("-A FORWARD -j REJECT --reject-with icmp-host-prohibited\n"));
        assert!(saved("-A FORWARD -j MORE\n-A MORE -m comment --comment \"all else\" -j DROP\n"));
    }
}
