//! Network policy: the rules in a service's labels, the record that carries them to the nodes, and
//! the model of what they allow.
//!
//! There are only allow rules. Once a service has the label for a direction (inbound or outbound),
//! that direction is *closed*: whatever its rules do not allow is denied. A connection must be
//! allowed at both ends.

mod model;
mod syntax;

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

pub use self::{
    model::{Decision, Remote},
    syntax::{RuleError, format_rules, parse_rules},
};
use crate::{net::Protocol, traffic::Identity};

/// The label with a service's inbound rules.
pub const ALLOW_FROM: &str = "mesh.allow-from";
/// The label with a service's outbound rules.
pub const ALLOW_TO: &str = "mesh.allow-to";
/// The label that sets a service's [`Mode`]. A network may have this label too, but only with the
/// value [`DENY`].
pub const POLICY: &str = "mesh.policy";
/// The value of a network's [`POLICY`] label that makes it deny by default. Its members may then
/// open and accept only the connections that a rule allows.
pub const DENY: &str = "deny";

/// Which end of a connection a workload is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Direction {
    /// The workload is the server.
    Inbound,
    /// The workload is the client.
    Outbound,
}

impl Direction {
    /// Both directions.
    pub const BOTH: [Self; 2] = [Self::Inbound, Self::Outbound];

    /// The label with this direction's rules.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Inbound => ALLOW_FROM,
            Self::Outbound => ALLOW_TO,
        }
    }
}

/// What happens to a connection that no rule allows.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// The connection is denied.
    #[default]
    Enforce,
    /// The connection is allowed, but counted as a violation.
    Audit,
}

/// Describes a connection's policy violation: whose rules forbid it, and whether they were
/// enforced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Violation {
    /// `Inbound` for the server's rules, and `Outbound` for the client's.
    pub direction: Direction,
    /// Whether the connection was denied, or was let through and only counted (audit mode).
    pub mode: Mode,
}

/// One rule, written `PEER[:PORT[-PORT][/PROTOCOL]]`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Rule {
    /// Whom the rule allows: the client in an inbound rule, and the server in an outbound rule.
    pub peer: RulePeer,
    /// The ports that the server listens on. `None` allows all ports, and protocols without ports
    /// too.
    pub ports: Option<PortRange>,
}

/// The clients or servers that a rule allows.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RulePeer {
    /// `NAME` or `service=NAME`: the service of that name in the same stack, or else the service
    /// with exactly that name.
    Service(String),
    /// `stack=NAME`: all services of a stack.
    Stack(String),
    /// `label=KEY` or `label=KEY=VALUE`: all services with that label.
    Label(String, Option<String>),
    /// `container=NAME`: the containers of that name that are attached to an overlay network.
    /// Containers that are backends of a service are excluded.
    Container(String),
    /// An address or a range. It never matches a task on an overlay network.
    Range(IpNetwork),
    /// A DNS name outside the cluster. Only outbound rules have one.
    Name(NamePattern),
    /// `outside`: all addresses of both families.
    Outside,
    /// `own-node`: the host on which the rule's workload runs.
    OwnNode,
    /// `any`: every peer.
    Any,
}

/// Consecutive ports of one protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PortRange {
    /// TCP, unless the rule names another.
    pub protocol: Protocol,
    /// The first port.
    pub first: u16,
    /// The last port.
    pub last: u16,
}

/// A DNS name in lower case and without a final dot. `*.example.com` stands for all names below
/// `example.com`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NamePattern(String);

impl NamePattern {
    /// Whether the pattern matches a DNS name, ignoring case and a trailing dot.
    #[must_use]
    pub fn matches(&self, name: &str) -> bool {
        let name = name.strip_suffix('.').unwrap_or(name).as_bytes();
        let Some(suffix) = self.0.strip_prefix('*') else {
            return name.eq_ignore_ascii_case(self.0.as_bytes());
        };
        name.len() > suffix.len()
            && name[name.len() - suffix.len()..].eq_ignore_ascii_case(suffix.as_bytes())
    }

    /// The pattern's id in the BPF maps: its FNV-1a hash, with the top bit set so that it is never
    /// zero. Pinned maps keep these ids across upgrades, so the formula must not change.
    #[must_use]
    pub fn id(&self) -> u32 {
        let step = |hash: u32, byte: u8| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
        self.0.bytes().fold(0x811c_9dc5, step) | 1 << 31
    }
}

/// The network policy of a workload whose inbound or outbound connections are restricted.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PolicyRecord {
    /// The service, or the container attached to an overlay, that the rules apply to.
    pub workload: Identity,
    /// The workload's name, for messages.
    pub name: String,
    /// Whether the rules are enforced.
    pub mode: Mode,
    /// Who may connect to the workload. `None` allows all inbound connections.
    pub inbound: Option<Vec<ResolvedRule>>,
    /// Where the workload may connect. `None` allows all outbound connections.
    pub outbound: Option<Vec<ResolvedRule>>,
}

impl PolicyRecord {
    /// The rules of a direction, or `None` if that direction is unrestricted.
    #[must_use]
    pub fn rules(&self, direction: Direction) -> Option<&[ResolvedRule]> {
        match direction {
            Direction::Inbound => self.inbound.as_deref(),
            Direction::Outbound => self.outbound.as_deref(),
        }
    }
}

/// A rule, with the workloads that it selects at present.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvedRule {
    /// The rule as it was written.
    pub rule: Rule,
    /// The workloads that match, if the rule names a service, a stack, a label or a container.
    /// Empty for other kinds of rules.
    pub workloads: BTreeSet<Identity>,
}

#[cfg(test)]
mod tests;
