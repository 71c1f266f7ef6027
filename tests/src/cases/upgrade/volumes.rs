//! The volumes of services during and after an upgrade from a release that records no homes.

use anyhow::{Result, ensure};

use super::daemons::WORKER;
use crate::{
    cases::data::{
        keeper::Keeper,
        operator::{admin, scale_to_zero},
    },
    cluster::Cluster,
    released::Release,
};

const ON_A_MANAGER: &str = "--constraint node.role==manager";

/// Starts a task with a volume on any manager, if the cluster runs 0.4 or later.
pub(super) fn start_unpinned(c: &Cluster, from: Release) -> Result<Option<Keeper<'_>>> {
    if from.level < Release::V0_4.level {
        return Ok(None);
    }
    Keeper::start(c, "unpinned", ON_A_MANAGER).map(Some)
}

/// Checks that the upgrade has left that task alone, and has learnt where its data is.
pub(super) fn home_is_learnt(c: &Cluster, keeper: &Keeper<'_>) -> Result<()> {
    keeper.runs_on(&keeper.home, 1)?;

    scale_to_zero(c, "unpinned")?;
    keeper.crowd_home()?;
    c.scale("unpinned", 1)?;
    keeper.runs_on(&keeper.home, 2)?;

    admin(c, "service rm unpinned ballast")
}

/// A move needs this build only on its source and its target. The label needs it on neither.
pub(super) fn only_moves_with_the_old_worker_are_refused(c: &Cluster) -> Result<()> {
    let on_new = Keeper::start(c, "on-new", ON_A_MANAGER)?;
    let options = format!("--constraint node.hostname=={WORKER} --label mesh.volumes=stay");
    let on_old = Keeper::start(c, "on-old", &options)?;
    let before = on_old.task()?;

    for line in [format!("volume move on-new {WORKER}"), "volume move on-old m2".to_owned()] {
        c.meshctl("m1", &line)?.refused(&["upgrade", WORKER])?;
    }
    ensure!(on_old.task()?.id == before.id, "the task was stopped for nothing");

    let target = if on_new.home == "m2" { "m3" } else { "m2" };
    admin(c, &format!("volume move --detach on-new {target}"))?;
    on_new.runs_on(target, 2)
}
