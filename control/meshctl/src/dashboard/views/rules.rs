//! One service's network policy, as in `meshctl policy ls`.

use anyhow::Result;
use mesh_api as api;
use mesh_types::ServiceId;
use serde::Serialize;

use crate::client::Client;

/// The maximum number of rules shown for each direction.
const RULES_MAX: usize = 200;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Rules {
    audit: bool,
    /// The rules for incoming connections. `None` if all are allowed.
    inbound: Option<Vec<Rule>>,
    outbound: Option<Vec<Rule>>,
    /// The service's networks that have the label `mesh.policy=deny`. With such a network, the
    /// service's incoming and outgoing connections are denied unless a rule allows them.
    closed_by: Vec<String>,
    omitted: usize,
}

#[derive(Serialize)]
struct Rule {
    text: String,
    /// Whether the rule selects services or containers, but currently matches none.
    unmatched: bool,
}

pub(super) async fn read(client: &Client, id: ServiceId) -> Result<Rules> {
    let service: api::Service = client.get(&format!("/services/{id}")).await?;
    let policies: Vec<api::WorkloadPolicy> = client.get("/mesh/policy").await?;
    let mut services = policies.into_iter().filter(|it| it.kind == api::FlowPeerKind::Service);
    let policy = services.find(|it| service.spec["Name"] == it.name).unwrap_or_default();
    let mut omitted = 0;
    let [inbound, outbound] = [policy.inbound, policy.outbound].map(|rules| {
        let rules = rules?;
        omitted += rules.len().saturating_sub(RULES_MAX);
        let visible = rules.into_iter().take(RULES_MAX);
        Some(visible.map(|it| Rule { text: it.rule, unmatched: it.selects == Some(0) }).collect())
    });
    Ok(Rules {
        audit: policy.mode == "audit",
        inbound,
        outbound,
        closed_by: policy.closed_by,
        omitted,
    })
}
