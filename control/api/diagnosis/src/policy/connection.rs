//! Evaluates one connection against the rules of both ends, and suggests how to allow it. `policy
//! check`, `trace` and `doctor` all use this module.

use std::net::IpAddr;

use mesh_api::{FlowPeerKind, PolicyEnd, PolicyResult};
use mesh_types::policy::{
    DENY, Decision, Direction, Mode, POLICY, PortRange, Remote, Rule, RulePeer, format_rules,
};

use super::workloads::{Port, Workload, Workloads};
use crate::listed::listed;

/// The hint on how to allow a denied connection normally includes a complete command. The command
/// is left out if the policy label already has this many rules.
const COMMAND_RULES_MAX: usize = 16;

/// A connection as one node's network policy filter sees it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Connection<'a> {
    client: Remote<'a>,
    server: Remote<'a>,
    /// The port on which the server listens, or `None` for a ping.
    port: Option<Port>,
    /// Set if the client called a published port of its own node: the address and port that it
    /// called. The client's outbound rules must allow either this address and port, or the backend
    /// behind them.
    called: Option<(Remote<'a>, Port)>,
}

/// The peer that the policy selector `own-node` matches: the node that checks the rules. `address`
/// is one of that node's addresses.
pub(crate) fn own_node(address: IpAddr) -> Remote<'static> {
    Remote { is_own_node: true, ..Remote::of_address(address) }
}

pub(super) fn single_port((protocol, port): Port) -> PortRange {
    PortRange { protocol, first: port, last: port }
}

impl<'a> Connection<'a> {
    pub(crate) fn new(client: Remote<'a>, server: Remote<'a>, port: Option<Port>) -> Self {
        Self { client, server, port, called: None }
    }

    /// A connection to a published port at an address of the client's own node.
    pub(crate) fn to_own_port(
        client: Remote<'a>,
        (address, published): (IpAddr, Port),
        (server, target): (&Workload, Port),
    ) -> Self {
        Self {
            client: Remote { address: Some(address), ..client },
            server: Remote::of_workload(server.identity),
            port: Some(target),
            called: Some((Remote::of_address(address), published)),
        }
    }

    /// The policy verdicts of the client and then the server. An end that is neither a service nor
    /// an attached container has no verdict, unless it is behind a gateway, whose rules then apply.
    pub(crate) fn ends(&self, all: &Workloads) -> Vec<PolicyEnd> {
        let or_gateway = |end: Remote<'a>, other: Remote<'a>| {
            let outside = end.address.filter(|_| end.workload.is_none());
            let gateway = other.workload.zip(outside).and_then(|(it, at)| all.gateway(it, at));
            gateway.map_or(end, |it| Remote::of_workload(it.identity))
        };
        let mut sending = Self { client: or_gateway(self.client, self.server), ..*self };
        if self.server.address.is_some_and(|address| address.is_multicast()) {
            // To its sender's rules, a group is the sender's own workload.
            sending.server = self.client;
        }
        let receiving = Self { server: or_gateway(self.server, self.client), ..*self };
        let ends = [sending.end(all, Direction::Outbound), receiving.end(all, Direction::Inbound)];
        ends.into_iter().flatten().collect()
    }

    /// The verdict that denies the connection, if any. If both ends deny it, this is the client's
    /// verdict.
    pub(crate) fn denial(&self, all: &Workloads) -> Option<PolicyEnd> {
        self.ends(all).into_iter().find(|end| end.result == PolicyResult::Denied)
    }

    fn end(&self, all: &Workloads, direction: Direction) -> Option<PolicyEnd> {
        let (own, peer, called) = match direction {
            Direction::Inbound => (self.server, self.client, None),
            Direction::Outbound => (self.client, self.server, self.called),
        };
        let owner = all.rule_owner(own.workload?)?;
        let (name, policy, label) = (&owner.name, &owner.policy, direction.label());
        let decision = match (policy.decide(direction, &peer, self.port), called) {
            (Decision::Forbidden, Some((node, port))) => {
                policy.decide(direction, &node, Some(port))
            }
            (decision, _) => decision,
        };
        let open = PolicyEnd {
            workload: name.clone(),
            label: label.to_owned(),
            result: PolicyResult::Allowed,
            rule: String::new(),
            reason: format!("{name} has no {label}, so that direction is open"),
            fix: String::new(),
        };
        Some(match decision {
            Decision::Open => open,
            Decision::Allowed(rule) => {
                let reason = format!("the rule `{rule}` in {name}'s {label} allows it");
                PolicyEnd { rule: rule.to_string(), reason, ..open }
            }
            Decision::Forbidden => {
                let (result, suffix) = match policy.mode {
                    Mode::Enforce => (PolicyResult::Denied, ""),
                    Mode::Audit => (PolicyResult::Audited, ", but audit mode lets it pass"),
                };
                let ports = self.port.map(single_port);
                let missing =
                    most_specific_peer(all, owner, &peer).map(|peer| Rule { peer, ports });
                let reason = why_forbidden(owner, direction) + suffix;
                PolicyEnd { result, reason, fix: fix(owner, direction, missing), ..open }
            }
        })
    }
}

/// The narrowest selector that a network policy rule of `owner` could use to allow `peer`.
pub(super) fn most_specific_peer(
    all: &Workloads,
    owner: &Workload,
    peer: &Remote,
) -> Option<RulePeer> {
    match *peer {
        Remote { workload: Some(identity), .. } => all.rule_peer(owner, all.get(identity)?),
        Remote { is_own_node: true, .. } => Some(RulePeer::OwnNode),
        Remote { name: Some(name), .. } => name.parse().ok().map(RulePeer::Name),
        Remote { address, .. } => {
            let known = address.filter(|address| !address.is_unspecified());
            Some(known.map_or(RulePeer::Outside, |address| RulePeer::Range(address.into())))
        }
    }
}

fn why_forbidden(owner: &Workload, direction: Direction) -> String {
    let (name, label) = (&owner.name, direction.label());
    match owner.policy.rules(direction).unwrap_or_default() {
        _ if owner.confined.contains(&direction) => {
            format!("{name}'s {label} and the confinement of its deployer do not both allow it")
        }
        [] if owner.closed_by.is_empty() => format!("{name}'s {label} is `none`"),
        [] => format!(
            "{POLICY}={DENY} on network {} closes {name}, which has no rule in {label}",
            listed(&owner.closed_by)
        ),
        rules => {
            let rules = listed(rules.iter().map(|it| &it.rule));
            format!("no rule in {name}'s {label} ({rules}) allows it")
        }
    }
}

fn fix(owner: &Workload, direction: Direction, missing: Option<Rule>) -> String {
    let (name, label) = (&owner.name, direction.label());
    if owner.kind == FlowPeerKind::Attachment {
        return format!(
            "{name} is an attached container, and cannot have labels: make it a backend of a \
             service that has rules. See /usr/share/doc/mesh/docs/cni.md#serving-behind-a-vip"
        );
    }
    let Some(missing) = missing else {
        return format!(
            "a service in {name}'s stack hides the peer's name: give the peer a label, and add \
             `label=KEY=VALUE` to {name}'s {label}"
        );
    };
    let flag = label.replace("mesh.", "--");
    if owner.confined.contains(&direction) {
        return format!(
            "`{missing}` must be within the bounds that an admin sets with `meshctl user confine \
             {flag}`, and in {name}'s {label} if it has that label"
        );
    }
    let mut fix = format!("add `{missing}` to {name}'s {label}");
    fix.extend(owner.stack.as_ref().map(|stack| format!(" in the Compose file of {stack}")));
    let existing = owner.policy.rules(direction).unwrap_or_default();
    if existing.len() >= COMMAND_RULES_MAX {
        return fix;
    }
    let rules: Vec<_> = existing.iter().map(|it| it.rule.clone()).chain([missing]).collect();
    let rules = format_rules(&rules).replace('\'', r"'\''");
    let until = if owner.stack.is_some() { ", or until the next deployment" } else { "" };
    format!("{fix}{until}: meshctl service update {flag} '{rules}' {name}")
}
