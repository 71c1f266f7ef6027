//! `GET /mesh/policy`, `/mesh/policy/check` and `/mesh/policy/suggest`: network policy.

use serde::{Deserialize, Serialize};

use crate::{FlowNode, FlowPeerKind, Map, UncountedNode, is_default};

/// The rules of a service, or of an attached container that belongs to no service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct WorkloadPolicy {
    /// The workload's name.
    pub name: String,
    /// A service or an attachment.
    pub kind: FlowPeerKind,
    /// The stack that the service belongs to.
    #[serde(skip_serializing_if = "is_default")]
    pub stack: String,
    /// `enforce` or `audit`, or `open` if neither inbound nor outbound connections are restricted.
    pub mode: String,
    /// Who may connect to the workload. Null if inbound connections are not restricted.
    pub inbound: Option<Vec<PolicyRule>>,
    /// Where the workload may connect. Null if outbound connections are not restricted.
    pub outbound: Option<Vec<PolicyRule>>,
    /// The workload's networks that have `mesh.policy=deny`.
    pub closed_by: Vec<String>,
}

/// One rule of the label `mesh.allow-from` or `mesh.allow-to`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PolicyRule {
    /// The rule's text.
    pub rule: String,
    /// How many workloads the rule selects, if it names a service, stack, label or container.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selects: Option<usize>,
}

/// The result of checking one connection against the network policy rules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PolicyCheck {
    /// The client.
    pub source: String,
    /// The server, with the port.
    pub destination: String,
    /// The overall result: the strictest one in `ends`.
    pub result: PolicyResult,
    /// The verdict of the client's rules, and then the verdict of the server's rules. Only services
    /// and attached containers can have rules, so any other client or server has no entry.
    pub ends: Vec<PolicyEnd>,
    /// Caveats about the result, such as that the client and the server share no network.
    pub notes: Vec<String>,
}

/// The verdict of network policy on a connection. The variants are ordered from the most permissive
/// to the strictest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PolicyResult {
    /// A rule allows the connection, or connections in this direction are not restricted.
    Allowed,
    /// No rule allows the connection, but it passes because the rules are only audited, not
    /// enforced.
    Audited,
    /// The connection is dropped.
    Denied,
}

/// The verdict of either the client's or the server's policy rules on a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PolicyEnd {
    /// The name of the service or attachment.
    pub workload: String,
    /// The name of the label whose rules were checked: `mesh.allow-to` for the client, or
    /// `mesh.allow-from` for the server.
    pub label: String,
    /// What this end does with the connection.
    pub result: PolicyResult,
    /// The rule that allows the connection. Empty if no rule does, or if this direction is not
    /// restricted.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rule: String,
    /// The reason for the result, as a sentence.
    pub reason: String,
    /// How to allow the connection, if this end forbids it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub fix: String,
}

/// Suggested network policy labels that would allow the observed traffic.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PolicySuggestion {
    /// The services, ordered by stack and name.
    pub services: Vec<SuggestedPolicy>,
    /// The requested period of traffic on which the suggestion is based, in nanoseconds. It reaches
    /// back to the request's `since` parameter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub window: Option<u64>,
    /// The nodes whose flows were read.
    pub nodes: Vec<FlowNode>,
    /// The nodes whose flows are missing.
    pub uncounted: Vec<UncountedNode>,
}

/// The network policy labels that are suggested for one service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SuggestedPolicy {
    /// The service's full name.
    pub service: String,
    /// The stack that the service belongs to.
    #[serde(skip_serializing_if = "is_default")]
    pub stack: String,
    /// The labels to set. Empty if the service is on the host's network, where policy rules do not
    /// apply.
    pub labels: Map,
    /// What to consider before the labels are enforced.
    pub notes: Vec<String>,
}
