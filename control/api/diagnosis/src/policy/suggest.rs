//! `policy suggest`: derives policy labels from observed flows. It does no IO.
//!
//! Applying a suggestion must neither cut traffic nor weaken protection. New rules are therefore
//! suggested in audit mode, which counts violations but drops nothing. For a service that already
//! enforces its rules, the suggestion has notes but changes no label.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use mesh_api::{Flow, FlowPeer, FlowPeerKind as Kind, PolicySuggestion, SuggestedPolicy};
use mesh_types::{
    policy::{
        Direction, Mode, POLICY, PortRange, Remote, ResolvedRule, Rule, RulePeer, format_rules,
    },
    traffic::Identity,
};

use super::{
    connection::{Connection, most_specific_peer, single_port},
    workloads::{Workload, Workloads},
};
use crate::listed::listed;

/// The maximum number of external addresses that get individual rules for one port. With more
/// addresses, a single rule with the selector `outside` is suggested.
const ADDRESSES_MAX: usize = 16;
/// A placeholder for addresses outside the cluster that a node did not record individually, but
/// summed up in one flow.
const OTHER_ADDRESSES: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// For a service's name and an outside address, the DNS names that have led its tasks there.
pub type Names = BTreeMap<(String, IpAddr), BTreeSet<String>>;

/// Cuts the nodes' histories to the age of the oldest service, and notes each service that has
/// existed for less than half of what remains. `age` gives nanoseconds for a service's name.
pub fn limit_to_age(suggestion: &mut PolicySuggestion, age: impl Fn(&str) -> Option<u64>) {
    let PolicySuggestion { services, nodes, .. } = suggestion;
    let Some(oldest) = services.iter().filter_map(|it| age(&it.service)).max() else { return };
    for node in nodes.iter_mut() {
        (node.watched, node.covered) = (node.watched.min(oldest), node.covered.min(oldest));
    }
    let longest = nodes.iter().map(|node| node.covered).max().unwrap_or(0);
    for it in services {
        if let Some(age) = age(&it.service).filter(|age| *age < longest / 2) {
            let minutes = age / 60_000_000_000 + 1;
            it.notes.push(format!("This service is newer, and was watched for under {minutes}m."));
        }
    }
}

/// Suggests labels for the services of a stack, or for all services.
pub fn suggest(
    all: &Workloads,
    flows: &[Flow],
    names: &Names,
    stack: Option<&str>,
) -> Vec<SuggestedPolicy> {
    let mut by_end: BTreeMap<(Identity, Direction), Vec<&Flow>> = BTreeMap::new();
    for flow in flows {
        for (direction, end) in Direction::BOTH.into_iter().zip([&flow.destination, &flow.source]) {
            if let Some(owner) = all.named(end.kind, &end.name) {
                by_end.entry((owner.identity, direction)).or_default().push(flow);
            }
        }
    }
    let services = all.iter().filter(|it| it.kind == Kind::Service);
    let mut services: Vec<_> =
        services.filter(|it| stack.is_none() || it.stack.as_deref() == stack).collect();
    services.sort_by_key(|it| (&it.stack, &it.name));
    let suggest = |owner: &Workload| {
        let flows = Direction::BOTH.map(|it| by_end.remove(&(owner.identity, it)));
        for_service(all, owner, names, flows.map(Option::unwrap_or_default))
    };
    services.into_iter().map(suggest).collect()
}

/// Suggests labels for one service. `flows` has a list for each direction, in the order of
/// [`Direction::BOTH`].
fn for_service(
    all: &Workloads,
    owner: &Workload,
    names: &Names,
    flows: [Vec<&Flow>; 2],
) -> SuggestedPolicy {
    let (service, stack) = (owner.name.clone(), owner.stack.clone().unwrap_or_default());
    let mut suggested = SuggestedPolicy { service, stack, ..SuggestedPolicy::default() };
    let SuggestedPolicy { labels, notes, .. } = &mut suggested;
    if owner.is_on_host_network {
        notes.push("This service is on the host's network, and cannot have rules.".into());
        return suggested;
    }
    let mode = owner.mode().unwrap_or(Mode::Audit);
    labels.insert(POLICY.to_owned(), mode.to_string());
    if mode == Mode::Enforce {
        notes.push("This service already enforces its rules, so they are unchanged.".into());
    } else if flows.iter().all(Vec::is_empty) {
        notes.push("No connection of this service was seen. Has it been used?".into());
    }
    for (direction, flows) in Direction::BOTH.into_iter().zip(flows) {
        let (label, existing) = (direction.label(), owner.policy.rules(direction));
        let mut draft = Draft {
            all,
            owner,
            names,
            direction,
            missing: BTreeMap::new(),
            remarks: BTreeMap::new(),
        };
        flows.into_iter().for_each(|flow| draft.add(flow));
        let new = draft.finish(notes);
        let mut rules: Vec<_> = existing.into_iter().flatten().map(|it| it.rule.clone()).collect();
        match mode {
            Mode::Audit => rules.extend(new),
            Mode::Enforce if existing.is_none() => {
                let new = format_rules(&new);
                notes.push(format!("{label} stays open. To close it at once, set it to: {new}"));
                continue;
            }
            Mode::Enforce if new.is_empty() => {}
            Mode::Enforce => {
                notes.push(format!(
                    "{label} does not cover traffic that passed earlier: {}",
                    format_rules(&new)
                ));
            }
        }
        labels.insert(label.to_owned(), format_rules(&rules));
    }
    suggested
}

/// The kind of a note that accompanies suggested rules. Each note is a heading, followed by the
/// peers or ports that it applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Remark {
    Denied,
    Refused,
    PeerRemoved,
    Hidden,
    Assumed,
    Clients(PortRange),
    Unused,
    Unreachable,
    ManyAddresses,
    ManyPorts,
    Addresses,
    Named,
    SeveralNames,
    OwnPort,
}

impl Remark {
    fn heading(self) -> String {
        String::from(match self {
            Self::Denied => "left out, because rules denied it",
            Self::Refused => "left out, because every attempt was refused",
            Self::PeerRemoved => "left out, because the peer no longer exists",
            Self::Hidden => {
                "left out, because this stack hides the name; use `label=KEY=VALUE` for"
            }
            Self::Assumed => "not reported as forbidden, so assumed to match a DNS name or a range",
            Self::Clients(port) => return format!("port {port} is published; clients seen"),
            Self::Unused => "no outside client was seen, but the port is published",
            Self::Unreachable => "the port is published, but no rule names an outside client",
            Self::ManyAddresses => "too many addresses to list; narrow this if you can",
            Self::ManyPorts => "too many ports to list, as in a scan; narrow or remove this",
            Self::Addresses => "addresses may change, so prefer the DNS name that the program uses",
            Self::Named => "named as its tasks looked it up",
            Self::SeveralNames => "several names led to the address; prefer the program's own",
            Self::OwnPort => "no shared network; calls to another node's port need its address too",
        })
    }
}

/// Collects the rules and notes to suggest for a service's inbound or outbound connections.
struct Draft<'a> {
    all: &'a Workloads,
    owner: &'a Workload,
    names: &'a Names,
    direction: Direction,
    missing: BTreeMap<PortRange, BTreeSet<RulePeer>>,
    remarks: BTreeMap<Remark, BTreeSet<String>>,
}

impl Draft<'_> {
    fn remark(&mut self, remark: Remark, item: impl ToString) {
        self.remarks.entry(remark).or_default().insert(item.to_string());
    }

    /// Whether an existing rule covers all of `ports` and satisfies `test`.
    fn has_rule(&self, ports: PortRange, test: impl Fn(&ResolvedRule) -> bool) -> bool {
        let covers = |it: PortRange| {
            it.protocol == ports.protocol && it.first <= ports.first && ports.last <= it.last
        };
        let mut existing = self.owner.policy.rules(self.direction).into_iter().flatten();
        existing.any(|it| it.rule.ports.is_none_or(covers) && test(it))
    }

    fn add(&mut self, flow: &Flow) {
        let Ok(protocol) = flow.protocol.parse() else { return };
        let (first, last) = flow.port.map_or((1, u16::MAX), |port| (port, port));
        let ports = PortRange { protocol, first, last };
        let is_inbound = self.direction == Direction::Inbound;
        let end = if is_inbound { &flow.source } else { &flow.destination };
        let name = if end.name.is_empty() { "(others)" } else { &end.name };
        let Some(remote) = remote(self.all, end) else {
            return self.remark(Remark::PeerRemoved, format!("{name}:{ports}"));
        };
        if self.has_rule(ports, |rule| rule.selects(&remote)) {
            return;
        }
        let Some(peer) = most_specific_peer(self.all, self.owner, &remote) else {
            return self.remark(Remark::Hidden, format!("{name}:{ports}"));
        };
        let mut rule = Rule { peer, ports: Some(ports) };
        if let Some(remark) = self.exclusion(flow, ports, &rule.peer) {
            return self.remark(remark, rule);
        }
        // If rules already limit the clients of a published port, do not suggest opening it to all.
        let existing = self.owner.policy.inbound.as_ref();
        let has_label =
            existing.is_some_and(|it| !it.is_empty() || self.owner.closed_by.is_empty());
        let is_published = is_inbound && self.owner.targets().any(|it| single_port(it) == ports);
        match remote.workload.and_then(|identity| self.all.get(identity)) {
            Some(peer) if !is_inbound && peer.networks.is_disjoint(&self.owner.networks) => {
                self.remark(Remark::OwnPort, &rule);
            }
            None if is_published => {
                self.remark(Remark::Clients(ports), name);
                if !has_label {
                    rule.peer = RulePeer::Outside;
                }
            }
            None if rule.peer == RulePeer::Outside => self.remark(Remark::ManyAddresses, &rule),
            None if !is_inbound && end.kind == Kind::Outside => {
                self.prefer_name(&mut rule, ports, name)
            }
            _ => {}
        }
        if flow.port.is_none() {
            self.remark(Remark::ManyPorts, &rule);
        }
        self.missing.entry(ports).or_default().insert(rule.peer);
    }

    /// Replaces the address in an outbound rule with its DNS name, if it has exactly one.
    fn prefer_name(&mut self, rule: &mut Rule, ports: PortRange, address: &str) {
        let known =
            address.parse().ok().and_then(|it| self.names.get(&(self.owner.name.clone(), it)));
        // Tasks choose what they ask for, so a name must not become a wildcard or another selector.
        let parse = |name: &String| match name.parse() {
            Ok(Rule { peer: peer @ RulePeer::Name(_), ports: None }) if !name.contains('*') => {
                Some(peer)
            }
            _ => None,
        };
        match &Vec::from_iter(known.into_iter().flatten().filter_map(parse))[..] {
            // If the name has a rule that did not match, the program calls the address itself.
            [name] if !self.has_rule(ports, |it| it.rule.peer == *name) => {
                self.remark(Remark::Named, format!("{name} ({address})"));
                rule.peer = name.clone();
            }
            [] | [_] => self.remark(Remark::Addresses, rule),
            names => self.remark(Remark::SeveralNames, format!("{rule} ({})", listed(names))),
        }
    }

    /// Decides whether to suggest a rule for a flow that matches no existing rule. Returns the
    /// reason against a new rule, or `None` if one should be suggested.
    fn exclusion(&self, flow: &Flow, ports: PortRange, peer: &RulePeer) -> Option<Remark> {
        let was_denied = flow.forbidden_by.iter().any(|it| !it.audit);
        // If a flow has no connection attempts, its connection was opened before the queried
        // period. Treat that connection as successful unless policy denied it.
        let has_passed = flow.connections > flow.refused.saturating_add(flow.denied)
            || (flow.connections == 0 && !was_denied);
        let is_still_denied = || {
            let ends = remote(self.all, &flow.source).zip(remote(self.all, &flow.destination));
            let port = Some((ports.protocol, ports.first));
            ends.is_some_and(|(a, b)| Connection::new(a, b, port).denial(self.all).is_some())
        };
        if was_denied && (!has_passed || is_still_denied()) {
            return Some(Remark::Denied);
        }
        if !has_passed {
            return Some(Remark::Refused);
        }
        // An existing rule for a DNS name or an address range may have allowed this connection. The
        // flow record cannot confirm that, because it has no DNS name and sometimes no address.
        let may_match = |existing: &ResolvedRule| match existing.rule.peer {
            RulePeer::Name(_) => matches!(peer, RulePeer::Range(_) | RulePeer::Outside),
            RulePeer::Range(_) => matches!(peer, RulePeer::Outside | RulePeer::OwnNode),
            _ => false,
        };
        let is_reported = flow.forbidden_by.iter().any(|it| it.label == self.direction.label());
        (!is_reported && self.has_rule(ports, may_match)).then_some(Remark::Assumed)
    }

    /// Suggests allowing external clients on published ports that none has used yet, since
    /// publishing a port implies that they are expected. If the service already has inbound rules,
    /// this only adds a note that the port is unreachable.
    fn add_unused_ports(&mut self) {
        use RulePeer::{Any, Outside, OwnNode, Range};
        let is_outside = |peer: &RulePeer| matches!(peer, Any | Outside | OwnNode | Range(_));
        let owner = self.owner;
        for ports in owner.targets().map(single_port) {
            if self.missing.get(&ports).is_some_and(|peers| peers.iter().any(is_outside))
                || self.has_rule(ports, |it| is_outside(&it.rule.peer))
            {
                continue;
            }
            if owner.policy.inbound.is_some() {
                self.remark(Remark::Unreachable, ports);
            } else {
                self.remark(Remark::Unused, Rule { peer: Outside, ports: Some(ports) });
                self.missing.entry(ports).or_default().insert(Outside);
            }
        }
    }

    /// Returns the rules to suggest, and appends the explanations for the user to `notes`.
    fn finish(mut self, notes: &mut Vec<String>) -> Vec<Rule> {
        if self.direction == Direction::Inbound {
            self.add_unused_ports();
        }
        let mut rules = BTreeSet::new();
        for (ports, mut peers) in std::mem::take(&mut self.missing) {
            let is_address =
                |peer: &RulePeer| matches!(peer, RulePeer::Range(_) | RulePeer::OwnNode);
            if peers.iter().filter(|peer| is_address(peer)).count() > ADDRESSES_MAX {
                peers.insert(RulePeer::Outside);
                let rule = Rule { peer: RulePeer::Outside, ports: Some(ports) };
                self.remark(Remark::ManyAddresses, rule);
            }
            if peers.contains(&RulePeer::Outside) {
                peers.retain(|peer| !is_address(peer) && !matches!(peer, RulePeer::Name(_)));
            }
            rules.extend(peers.into_iter().map(|peer| (peer, ports)));
        }
        let label = self.direction.label();
        let remarks = self.remarks.iter();
        notes.extend(
            remarks.map(|(it, items)| format!("{label}: {}: {}", it.heading(), listed(items))),
        );
        merge_port_ranges(rules)
    }
}

/// Merges the adjacent and overlapping port ranges of each peer.
fn merge_port_ranges(rules: BTreeSet<(RulePeer, PortRange)>) -> Vec<Rule> {
    let mut joined: Vec<Rule> = Vec::new();
    for (peer, next) in rules {
        let previous = joined.last_mut().filter(|rule| rule.peer == peer);
        match previous.and_then(|rule| rule.ports.as_mut()) {
            Some(it) if it.protocol == next.protocol && next.first <= it.last.saturating_add(1) => {
                it.last = it.last.max(next.last);
            }
            _ => joined.push(Rule { peer, ports: Some(next) }),
        }
    }
    joined
}

/// Converts one end of a flow to the form that rules are matched against. Services and attached
/// containers are looked up by name and not by id, so the flows of a stack that was removed and
/// deployed again still count.
fn remote(all: &Workloads, end: &FlowPeer) -> Option<Remote<'static>> {
    match end.kind {
        Kind::Service | Kind::Attachment | Kind::Unknown => {
            all.named(end.kind, &end.name).map(|it| Remote::of_workload(it.identity))
        }
        Kind::Node => Some(Remote {
            is_own_node: end.address.is_none(),
            address: end.address,
            ..Remote::default()
        }),
        Kind::Outside => Some(Remote::of_address(end.name.parse().unwrap_or(OTHER_ADDRESSES))),
    }
}
