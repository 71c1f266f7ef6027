//! `meshctl swarm update --hold-level`, which keeps the way back to an earlier release open.

use anyhow::{Context as _, Result, ensure};
use mesh_api::Status;
use mesh_types::spec::HOLD_LABEL;
use serde_json::{Value, json};

use crate::{client::Client, output::print_line};

/// The level of 0.4, the release before this `meshctl`. No hold keeps a cluster below it.
const EARLIER_LEVEL: u8 = 4;

/// Refuses a hold that would keep no way back.
pub(crate) async fn check(client: &Client) -> Result<()> {
    let level = held_level(client).await?;
    ensure!(
        level == EARLIER_LEVEL,
        "{}. Nothing was changed. Before a later upgrade, hold the level with the meshctl of that \
         release. See /usr/share/doc/mesh/docs/upgrading.md#the-way-back",
        too_late(level)
    );
    Ok(())
}

fn too_late(level: u8) -> String {
    format!(
        "it is too late to keep the way back to 0.{EARLIER_LEVEL}: the cluster has reached level \
         {level}, and a level never falls"
    )
}

/// Sets or releases the hold in the cluster's spec. A spec without the label would keep the hold.
pub(crate) fn edit(spec: &mut Value, is_held: bool) {
    spec["Labels"][HOLD_LABEL] = json!(is_held.to_string());
}

/// Prints the effect of the update. Call it after the write, since the level may rise until then.
pub(crate) async fn show(client: &Client, is_held: bool) -> Result<()> {
    if !is_held {
        return print_line(
            "The level is not held. With all managers upgraded, there is no way back to the \
             earlier release.",
        );
    }

    let level = held_level(client)
        .await
        .context("the hold is set, but its level is unknown: run the command again")?;
    ensure!(
        level == EARLIER_LEVEL,
        "{}. Release the hold with `meshctl swarm update --hold-level=false`",
        too_late(level)
    );

    print_line(format!(
        "The cluster is held at level {level}: nodes can go back to 0.{level}, but to no earlier \
         release."
    ))
}

async fn held_level(client: &Client) -> Result<u8> {
    // A manager of 0.4 lacks the route. But it follows the store, so the level is not above its
    // own.
    let status: Status = client.get("/mesh/status").await?;
    if status.daemon_level <= EARLIER_LEVEL {
        return Ok(EARLIER_LEVEL);
    }

    let level: u8 = client.get("/mesh/swarm/level").await?;
    Ok(level.max(EARLIER_LEVEL))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_labels_stay() {
        let mut spec = json!({"Labels": {"site": "a"}});
        edit(&mut spec, true);
        assert_eq!(spec, json!({"Labels": {"site": "a", "mesh.hold-level": "true"}}));

        edit(&mut spec, false);
        assert_eq!(spec, json!({"Labels": {"site": "a", "mesh.hold-level": "false"}}));
    }
}
