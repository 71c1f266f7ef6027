//! A canary's verdict, for the commands that act on it.

use std::fmt;

use anyhow::{Result, bail};
use mesh_api::{CanaryStatus, Node, ServiceOutcomes};

use super::release::Stopped;
use crate::client::{Client, escape};

/// A canary is neither good nor bad yet.
#[derive(Debug)]
pub(crate) struct Undecided(String);

impl fmt::Display for Undecided {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Undecided {}

pub(crate) async fn fetch(client: &Client, service: &str) -> Result<ServiceOutcomes> {
    client.get(&format!("/mesh/service/{}/outcomes", escape(service))).await
}

/// The canary that runs now. The error says what has become of the last one.
pub(super) fn running(found: &ServiceOutcomes) -> Result<&CanaryStatus> {
    let name = &found.name;
    match (&found.canary, &*found.failed_canary) {
        (Some(status), _) => Ok(status),
        (None, "") => bail!(
            "service {name} has no canary: start one with `meshctl service update --canary 10% \
             --image IMAGE {name}`"
        ),
        (None, reason) => bail!("the last canary of service {name} was rolled back: {reason}"),
    }
}

/// Fails with [`Stopped`] if the canary is bad, and with [`Undecided`] if it is not yet good.
pub(crate) async fn require_good(client: &Client, found: &ServiceOutcomes) -> Result<()> {
    let name = &found.name;
    let status = running(found)?;

    let reason = match status.verdict.as_str() {
        "bad" => bail!(Stopped(format!(
            "the canary of service {name} is bad: {}; `meshctl service rollback {name}` ends it",
            status.reason
        ))),
        "good" => match missing_report(client, found).await? {
            Some(reason) => reason,
            None => return Ok(()),
        },
        _ => status.reason.clone(),
    };
    bail!(Undecided(format!("the canary of service {name} is undecided: {reason}")))
}

/// Names a connected node that has not reported. Its connections may be the ones that fail, so the
/// leader would not promote either.
async fn missing_report(client: &Client, found: &ServiceOutcomes) -> Result<Option<String>> {
    if found.uncounted.is_empty() {
        return Ok(None);
    }

    let nodes: Vec<Node> = client.get("/nodes").await?;
    let is_away = |name: &str| {
        let mut away = nodes.iter().filter(|node| node.status.state != "ready");
        away.any(|node| node.spec.name == name || node.description.hostname == name)
    };
    let silent = found.uncounted.iter().find(|uncounted| !is_away(&uncounted.node));
    Ok(silent.map(|silent| format!("node {} has not reported: {}", silent.node, silent.reason)))
}
