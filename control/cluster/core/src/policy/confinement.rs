//! Keeps a deployer's rules within the bounds of its [confinement](crate::model::Confinement).
//!
//! The rules in effect are the intersection of both, so they stay within the bounds whatever the
//! rules come to select later.

use std::collections::{BTreeMap, BTreeSet};

use ipnetwork::IpNetwork;
use mesh_types::policy::{Direction, PortRange, ResolvedRule, Rule, RulePeer, parse_rules};

use super::{resolve, selected_by};
use crate::store::Store;

/// The rules that an admin's text allows a service. A stack may always talk to itself.
pub(super) fn bounds(text: &str, direction: Direction, stack: Option<&str>) -> Vec<Rule> {
    let own = stack.map(|stack| Rule { peer: RulePeer::Stack(stack.to_owned()), ports: None });
    parse_rules(text, direction).unwrap_or_default().into_iter().chain(own).collect()
}

/// The rules that allow what both lists allow.
pub(super) fn intersect(own: &[ResolvedRule], bounds: &[ResolvedRule]) -> Vec<ResolvedRule> {
    let mut merged: BTreeMap<Rule, BTreeSet<_>> = BTreeMap::new();
    for own in own {
        for both in bounds.iter().filter_map(|bound| common(own, bound)) {
            merged.entry(both.rule).or_default().extend(both.workloads);
        }
    }
    merged.into_iter().map(|(rule, workloads)| ResolvedRule { rule, workloads }).collect()
}

fn names_workloads(peer: &RulePeer) -> bool {
    use RulePeer::{Container, Label, Service, Stack};
    matches!(peer, Service(_) | Stack(_) | Label(..) | Container(_))
}

/// The rule that allows what both rules allow, if they have anything in common.
fn common(own: &ResolvedRule, bound: &ResolvedRule) -> Option<ResolvedRule> {
    let ports = match (own.rule.ports, bound.rule.ports) {
        (Some(a), Some(b)) => {
            let both = PortRange { first: a.first.max(b.first), last: a.last.min(b.last), ..a };
            Some((a.protocol == b.protocol && both.first <= both.last).then_some(both)?)
        }
        (a, b) => a.or(b),
    };
    let (peer, workloads) = if names_workloads(&own.rule.peer) && names_workloads(&bound.rule.peer)
    {
        (&own.rule.peer, Some(&own.workloads & &bound.workloads).filter(|it| !it.is_empty())?)
    } else {
        let mut pairs = [(bound, own), (own, bound)].into_iter();
        let (_, inner) =
            pairs.find(|(outer, inner)| contains(&outer.rule.peer, &inner.rule.peer))?;
        (&inner.rule.peer, inner.workloads.clone())
    };
    Some(ResolvedRule { rule: Rule { peer: peer.clone(), ports }, workloads })
}

fn contains(outer: &RulePeer, inner: &RulePeer) -> bool {
    use RulePeer::{Any, Name, Outside, OwnNode, Range};
    let has = |a: &IpNetwork, b: &IpNetwork| a.prefix() <= b.prefix() && a.contains(b.ip());
    match (outer, inner) {
        (Any, _) | (Outside, Outside | Range(_) | Name(_) | OwnNode) | (OwnNode, OwnNode) => true,
        (Range(outer), Range(inner)) => has(outer, inner),
        (Name(outer), Name(inner)) => outer.matches(&inner.to_string()),
        _ => false,
    }
}

/// The first of a service's `rules` that allows more than the admin's `text` now.
///
/// What a label selects is up to other teams too, so such a rule is only narrowed.
pub(crate) fn first_beyond(
    store: &Store,
    stack: Option<&str>,
    (direction, rules): (Direction, Vec<Rule>),
    text: &str,
) -> Option<Rule> {
    let selected_by = selected_by(store);
    let resolve = |rules| resolve(rules, stack, |selector| selected_by.identities(&selector));
    let bounds = resolve(bounds(text, direction, stack));
    let is_within = |own: &ResolvedRule| {
        let kept = intersect(std::slice::from_ref(own), &bounds);
        let selects_nothing = names_workloads(&own.rule.peer) && own.workloads.is_empty();
        kept.contains(own) || selects_nothing || matches!(own.rule.peer, RulePeer::Label(..))
    };
    resolve(rules).into_iter().find(|own| !is_within(own)).map(|own| own.rule)
}

#[cfg(test)]
mod tests {
    use mesh_types::policy::format_rules;

    use super::*;

    #[test]
    fn the_narrower_peer_and_the_common_ports_remain() {
        let parsed = |text| {
            let rules = parse_rules(text, Direction::Outbound).unwrap();
            resolve(rules, None, |_| BTreeSet::new())
        };
        for (a, b, both) in [
            ("any:443", "outside", "outside:443"),
            ("10.0.0.0/8:1-100", "10.1.0.0/16:80-200, 11.0.0.0/8", "10.1.0.0/16:80-100"),
            ("*.a.test", "*.b.a.test, a.test, c.a.test", "*.b.a.test, c.a.test"),
            ("outside:53/udp", "own-node, db, 10.0.0.1:53", "own-node:53/udp"),
            ("a.test", "10.0.0.0/8", "none"),
        ] {
            for (own, bounds) in [(a, b), (b, a)] {
                let rules = intersect(&parsed(own), &parsed(bounds)).into_iter().map(|it| it.rule);
                let expected = parse_rules(both, Direction::Outbound).unwrap();
                assert_eq!(format_rules(&Vec::from_iter(rules)), format_rules(&expected));
            }
        }
    }
}
