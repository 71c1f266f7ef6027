//! One service's canary beside its stable version, as in `meshctl service canary`.

use anyhow::Result;
use mesh_api as api;
use mesh_types::ServiceId;
use serde::Serialize;

use super::backends::{Outcomes, answers_most};
use crate::{client::Client, service::image_name};

#[derive(Serialize)]
pub(super) struct Release {
    percent: u8,
    automatic: bool,
    promoted: bool,
    verdict: String,
    reason: String,
    stable: Version,
    canary: Version,
    notes: Vec<String>,
}

#[derive(Serialize)]
struct Version {
    image: String,
    desired: u64,
    healthy: u64,
    restarts: u64,
    outcomes: Outcomes,
}

/// Returns `None` if no canary runs.
pub(super) async fn read(client: &Client, id: ServiceId) -> Result<Option<Release>> {
    let api::OutcomesReport { outcomes: found, answers, .. } =
        client.get(&format!("/mesh/service/{id}/outcomes")).await?;
    let expects_answers = answers_most(&answers.stable) || answers_most(&answers.canary);
    let version = |it: api::VersionStatus, answers| Version {
        image: image_name(&it.image),
        desired: it.desired,
        healthy: it.running.saturating_sub(it.unhealthy),
        restarts: it.restarts,
        outcomes: Outcomes::new(&it.outcomes, answers, expects_answers),
    };
    Ok(found.canary.map(|it| Release {
        percent: it.percent,
        automatic: it.automatic,
        promoted: it.promoted,
        verdict: it.verdict,
        reason: it.reason,
        stable: version(it.stable, answers.stable),
        canary: version(it.canary, answers.canary),
        notes: super::uncounted(&found.uncounted),
    }))
}

/// The tasks of a service's canary. No node is asked. After a failure, as for a service that was
/// just removed, the map shows an ordinary update.
pub(super) async fn status(client: &Client, id: &str) -> Option<api::CanaryStatus> {
    let path = format!("/mesh/service/{id}/outcomes?tasks-only=true");
    client.get::<api::ServiceOutcomes>(&path).await.ok()?.canary
}
