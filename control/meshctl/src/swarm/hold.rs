//! `meshctl swarm update --hold-level`, which keeps the way back to an earlier release open.

use anyhow::{Context as _, Result, ensure};
use mesh_api::Status;
use mesh_types::spec::HOLD_LABEL;
use serde_json::{Value, json};

use crate::{client::Client, output::print_line};

/// The level of 0.5, the release before this `meshctl`. It is the only level that can be held.
const EARLIER_LEVEL: u8 = 5;
const MANUAL: &str = "See /usr/share/doc/mesh/docs/upgrading.md#the-way-back";

/// Refuses a hold that would not keep the way back to the earlier release.
pub(crate) async fn check(client: &Client) -> Result<()> {
    let level = held_level(client).await?;
    ensure!(
        level <= EARLIER_LEVEL,
        "{}. Nothing was changed. Before a later upgrade, hold the level with the meshctl of that \
         release. {MANUAL}",
        too_late(level)
    );
    ensure!(
        level == EARLIER_LEVEL,
        "the cluster is still at level {level}, and must reach level {EARLIER_LEVEL} first. \
         Nothing was changed. Upgrade every node to 0.{EARLIER_LEVEL}, release any hold with \
         `meshctl swarm update --hold-level=false`, and try again. {MANUAL}"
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
            "The level is not held. It is 6 once every node runs 0.6, and then there is no way \
             back to the earlier release.",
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

/// The level at which the daemon would hold the cluster.
async fn held_level(client: &Client) -> Result<u8> {
    let status: Status = client.get("/mesh/status").await?;
    let level = client.get("/mesh/swarm/level").await?;
    Ok(level_under_hold(status.daemon_level, level))
}

/// A daemon of this release raises even a held store to [`EARLIER_LEVEL`]. One of 0.5 does not.
fn level_under_hold(daemon_level: u8, store_level: u8) -> u8 {
    if daemon_level > EARLIER_LEVEL { store_level.max(EARLIER_LEVEL) } else { store_level }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_daemon_of_this_release_lifts_a_hold_to_the_earlier_level() {
        for (daemon, store, held) in [(5, 4, 4), (5, 5, 5), (6, 4, 5), (6, 5, 5), (6, 6, 6)] {
            assert_eq!(level_under_hold(daemon, store), held, "{daemon}, {store}");
        }
    }

    #[test]
    fn other_labels_stay() {
        let mut spec = json!({"Labels": {"site": "a"}});
        edit(&mut spec, true);
        assert_eq!(spec, json!({"Labels": {"site": "a", "mesh.hold-level": "true"}}));

        edit(&mut spec, false);
        assert_eq!(spec, json!({"Labels": {"site": "a", "mesh.hold-level": "false"}}));
    }
}
