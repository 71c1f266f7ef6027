//! Finds firewall rules that drop tasks' packets because of their source address. A VPN's
//! anti-spoofing rule does that if its range overlaps the tasks'. For example, Tailscale drops
//! packets from 100.64.0.0/10 that arrive on any interface but its own.

use std::collections::BTreeSet;

use mesh_dataplane::{Family, nft::table_of};

use super::{Chains, covers, family_of, words};
use crate::error::Missing;

/// A sample name of a task's host-side link, to match against the interface patterns of rules.
const TASK_LINK: &str = "mv0000000001";

/// For each of `ranges`, reports the first rule that drops packets by that source address. The
/// input and forward chains are checked separately.
pub(super) fn check_table(name: &str, table: &str, ranges: &[String]) -> Vec<Missing> {
    let chains = Chains::read(table);
    let input = chains.input.iter().map(|hook| (*hook, "this host"));
    let forward = chains.forward.iter().map(|(hook, _)| (*hook, "some other hosts"));
    let mut found = Vec::new();
    for (hook, destination) in input.chain(forward) {
        for range in ranges {
            let Some(Outcome::DroppedBySource(chain, rule)) =
                walk(&chains, hook, range, &mut BTreeSet::new())
            else {
                continue;
            };
            let owner = if chain.starts_with("ts-") { "Tailscale's" } else { "the firewall's" };
            // Suggest a different address range for tasks only for IPv4. Their IPv6 range is the
            // same in every cluster, and cannot be chosen.
            let alternative = match family_of(range) {
                Family::V4 => ", or create the cluster again with other ranges",
                Family::V6 => "",
            };
            found.push(Missing {
                what: format!(
                    "tasks do not reach {destination}: {owner} rule `{rule}` (table {name}, chain \
                     {chain}) drops their addresses, {range}"
                ),
                remedy: format!(
                    "accept packets from {range} on the links mv* before that rule{alternative}. \
                     See /usr/share/doc/mesh/docs/networks.md#the-gateway-range"
                ),
            });
        }
    }
    found
}

/// The firewall's final verdict on the tasks' packets.
enum Outcome<'a> {
    /// This chain and rule drop the packets because of their source address.
    DroppedBySource(&'a str, &'a str),
    /// A rule accepts the packets, or drops packets from every source.
    Other,
}

/// Follows the tasks' packets through a chain. `None` means that they leave it without a verdict.
fn walk<'a>(
    chains: &Chains<'a>,
    chain: &'a str,
    range: &str,
    seen: &mut BTreeSet<&'a str>,
) -> Option<Outcome<'a>> {
    if !seen.insert(chain) {
        return None;
    }
    for &text in chains.rules.get(chain)? {
        let Some(rule) = Rule::read(text, range, chains) else { continue };
        let for_all = !rule.has_unknown_match && !rule.is_for_some_links;
        match rule.verdict {
            Verdict::Drop if rule.names_range && !rule.has_unknown_match => {
                return Some(Outcome::DroppedBySource(chain, text));
            }
            // The rule explicitly accepts packets from the tasks' address range, so the
            // administrator has already made an exception for them.
            Verdict::Accept if rule.names_range => return Some(Outcome::Other),
            Verdict::Accept | Verdict::Drop if for_all => return Some(Outcome::Other),
            Verdict::Return if for_all => return None,
            Verdict::Chain(other) if !rule.has_unknown_match => {
                match walk(chains, other, range, seen) {
                    Some(Outcome::Other) if !for_all => {}
                    Some(end) => return Some(end),
                    None => {}
                }
            }
            _ => {}
        }
    }
    None
}

enum Verdict<'a> {
    Drop,
    Accept,
    Return,
    Chain(&'a str),
}

/// A rule that may match the tasks' packets.
struct Rule<'a> {
    verdict: Verdict<'a>,
    /// Whether the rule matches on a source prefix that includes the tasks' address range.
    names_range: bool,
    /// Whether the rule matches on the outgoing link.
    is_for_some_links: bool,
    /// Whether the rule has a condition that this parser does not understand.
    has_unknown_match: bool,
}

impl<'a> Rule<'a> {
    /// Parses a rule in the format of `nft` or `iptables-save`. Returns `None` if the rule has no
    /// verdict, or cannot match tasks' packets from `range`.
    fn read(text: &'a str, range: &str, chains: &Chains<'a>) -> Option<Self> {
        let (mut names_range, mut is_for_some_links, mut has_unknown_match) = (false, false, false);
        let (mut words, mut after_not) = (words(text).peekable(), false);
        let verdict = loop {
            let word = words.next()?;
            let is_negated = std::mem::replace(&mut after_not, word == "!");
            match word {
                "saddr" | "-s" | "iifname" | "iif" | "-i" | "oifname" | "oif" | "-o" => {
                    let is_negated = is_negated || words.next_if_eq(&"!=").is_some();
                    let values: Vec<&str> = match words.next()? {
                        "{" => words.by_ref().take_while(|word| *word != "}").collect(),
                        one => vec![one],
                    };
                    // The rule does not show the members of a named set (`@name`), so it is unknown
                    // what the set matches.
                    has_unknown_match |= values.iter().any(|value| value.starts_with('@'));
                    let is_source = matches!(word, "saddr" | "-s");
                    let fits = |value: &&str| match is_source {
                        true => covers(value.trim_end_matches(','), range),
                        false => is_task_link(value),
                    };
                    if matches!(word, "oifname" | "oif" | "-o") {
                        is_for_some_links = true;
                    } else if values.iter().any(fits) == is_negated {
                        return None;
                    } else {
                        names_range |= is_source && !is_negated;
                    }
                }
                "ip" | "ip6" if word != table_of(family_of(range)).0 => return None,
                "!" | "ip" | "ip6" | "counter" | "log" | "-m" | "-j" | "-g" | "jump" | "goto"
                | "xt" | "target" | "comment" => {}
                "prefix" | "level" | "packets" | "bytes" | "--comment" => {
                    words.next();
                }
                "drop" | "reject" | "DROP" | "REJECT" => break Verdict::Drop,
                "accept" | "ACCEPT" => break Verdict::Accept,
                "return" | "RETURN" => break Verdict::Return,
                to if chains.rules.contains_key(to) => break Verdict::Chain(to),
                _ => has_unknown_match = true,
            }
        };
        Some(Self { verdict, names_range, is_for_some_links, has_unknown_match })
    }
}

fn is_task_link(pattern: &str) -> bool {
    pattern.strip_suffix(['*', '+']).is_some_and(|start| TASK_LINK.starts_with(start))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TAILSCALE: &str = r#"
	chain ts-input {
		ip saddr 100.101.2.3 iifname "lo" counter accept
		iifname "tailscale0" counter accept
		udp dport 41641 counter accept
		ip saddr 100.115.92.0/23 iifname != "tailscale0" counter return
		ip saddr 100.64.0.0/10 iifname != "tailscale0" counter drop
	}
	chain ts-forward {
		meta mark & 0x00ff0000 == 0x00040000 counter accept
		ip saddr 100.64.0.0/10 oifname "tailscale0" counter drop
		oifname "tailscale0" counter accept
	}
	chain INPUT {
		type filter hook input priority filter; policy drop;
		FIRST
		counter jump ts-input
	}
	chain FORWARD {
		type filter hook forward priority filter; policy accept;
		FIRST
		counter jump ts-forward
	}
"#;

    fn found(table: &str, range: &str) -> Vec<String> {
        let found = check_table("ip filter", table, &[range.to_owned()]);
        found.into_iter().map(|missing| missing.what).collect()
    }

    #[test]
    fn tailscales_rules_are_named_for_the_original_range_alone() {
        let table = TAILSCALE.replace("FIRST", "");
        let reports = found(&table, "100.127.0.0/16");
        let expected = "tasks do not reach this host: Tailscale's rule `ip saddr 100.64.0.0/10 \
                        iifname != \"tailscale0\" counter drop` (table ip filter, chain ts-input) \
                        drops their addresses, 100.127.0.0/16";
        assert_eq!(reports[0], expected);
        assert!(reports.len() == 2 && reports[1].contains("chain ts-forward"), "{reports:?}");
        assert!(found(&table, "10.59.0.0/16").is_empty());
        for remedy in ["ip saddr 100.127.0.0/16 iifname \"mv*\" accept", "iifname \"mv*\" accept"] {
            assert!(found(&TAILSCALE.replace("FIRST", remedy), "100.127.0.0/16").is_empty());
        }
    }

    #[test]
    fn only_a_rule_for_the_tasks_source_and_links_is_named() {
        for (rule, is_named) in [
            ("ip saddr { 10.0.0.0/8, 172.16.0.0/12 } log prefix \"bogon\" reject", true),
            ("iifname { \"eth0\", \"mv*\" } ip saddr 10.59.0.0/16 drop", true),
            ("iifname \"eth0\" ip saddr 10.0.0.0/8 drop", false),
            ("iifname != @inside ip saddr 10.0.0.0/8 drop", false),
            ("ip saddr != 10.0.0.0/8 drop", false),
            ("ip saddr 10.0.0.0/8 tcp dport 22 drop", false),
            ("drop", false),
        ] {
            let table = format!("chain in {{\ntype filter hook input priority 0;\n{rule}\n}}\n");
            assert_eq!(found(&table, "10.59.0.0/16").len(), usize::from(is_named), "{rule}");
        }
        let saved = "*filter\n:INPUT ACCEPT [0:0]\n:ts-input - [0:0]\n-A INPUT -j ts-input\n\
                     -A ts-input -s 100.64.0.0/10 ! -i tailscale0 -j DROP\nCOMMIT\n";
        assert_eq!(found(saved, "100.127.0.0/16").len(), 1);
        assert!(found(&saved.replace("! ", ""), "100.127.0.0/16").is_empty());
    }
}
