//! A model of which connections a workload's rules allow. `meshctl policy check` answers from it,
//! and tests compare the BPF programs with it.

use std::net::IpAddr;

use super::{Direction, PolicyRecord, PortRange, ResolvedRule, Rule, RulePeer};
use crate::{net::Protocol, traffic::Identity};

/// What is known about the other end of a connection. A rule needs to match only one of these
/// fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Remote<'a> {
    /// The peer's identity. It is known if the connection uses an overlay network, or a published
    /// port of the client's own node.
    pub workload: Option<Identity>,
    /// Whether the peer is the host on which the workload runs.
    pub is_own_node: bool,
    /// The peer's address, unless it is reached over an overlay network.
    pub address: Option<IpAddr>,
    /// The DNS name that the workload resolved to get the peer's address.
    pub name: Option<&'a str>,
}

impl Remote<'_> {
    /// A peer that is a task or another container on an overlay network.
    #[must_use]
    pub fn of_workload(identity: Identity) -> Self {
        Self { workload: Some(identity), ..Self::default() }
    }

    /// An address outside the overlay networks.
    #[must_use]
    pub fn of_address(address: IpAddr) -> Self {
        Self { address: Some(address), ..Self::default() }
    }
}

/// What one workload's rules say about a connection. The result is the same in enforce mode and in
/// audit mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision<'a> {
    /// No policy restricts this direction, so the connection is allowed.
    Open,
    /// The connection is allowed. The value is the first rule that allows it.
    Allowed(&'a Rule),
    /// No rule allows the connection.
    Forbidden,
}

impl PolicyRecord {
    /// Decides whether the rules for `direction` allow a connection with `remote`. `port` is the
    /// server's port, or `None` for a protocol without ports.
    #[must_use]
    pub fn decide(
        &self,
        direction: Direction,
        remote: &Remote,
        port: Option<(Protocol, u16)>,
    ) -> Decision<'_> {
        let Some(rules) = self.rules(direction) else { return Decision::Open };
        let covers = |PortRange { protocol, first, last }| {
            port.is_some_and(|port| port.0 == protocol && (first..=last).contains(&port.1))
        };
        let found = rules.iter().find(|it| it.selects(remote) && it.rule.ports.is_none_or(covers));
        found.map_or(Decision::Forbidden, |it| Decision::Allowed(&it.rule))
    }
}

impl ResolvedRule {
    /// Whether the rule's peer matches `remote`. The rule's ports are not checked.
    #[must_use]
    pub fn selects(&self, remote: &Remote) -> bool {
        match &self.rule.peer {
            RulePeer::Service(_)
            | RulePeer::Stack(_)
            | RulePeer::Label(..)
            | RulePeer::Container(_) => {
                remote.workload.is_some_and(|identity| self.workloads.contains(&identity))
            }
            RulePeer::Range(range) => remote.address.is_some_and(|it| range.contains(it)),
            RulePeer::Name(pattern) => remote.name.is_some_and(|name| pattern.matches(name)),
            RulePeer::Outside => {
                remote.address.is_some() || remote.name.is_some() || remote.is_own_node
            }
            RulePeer::OwnNode => remote.is_own_node,
            RulePeer::Any => true,
        }
    }
}
