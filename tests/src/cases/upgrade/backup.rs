//! A backup that the last release made is restored by this build.

use anyhow::Result;
use serde_json::Value;

use super::{
    cli::Cli,
    daemons::{self, MANAGERS, WORKER},
    workload::{RATE, WEB_PORT, Workload},
};
use crate::{
    cluster::{Cluster, SOON, eventually, field},
    load::Load,
    released::Release,
};

/// All managers are destroyed, and one is restored from a backup. The worker stays on the last
/// release, and must serve requests throughout.
pub(super) fn a_backup_of_the_last_release_is_restored(c: &Cluster) -> Result<()> {
    daemons::form_cluster(c, Release::LAST)?;
    let old = Cli::released(c, Release::LAST)?;
    // Drain the managers, so that no task is lost when they are destroyed.
    for node in MANAGERS {
        old.ok("m1", &format!("node update --availability drain {node}"))?;
    }
    let mut workload = Workload::create(c, 1)?;
    let key = daemons::enable_autolock(c, &old)?;
    let worker = field(&c.api("GET", &format!("/nodes/{WORKER}"))?, "ID")?;
    let survives = |path: &str, object: &Value| path != "/nodes" || object["ID"] == *worker;
    let before = workload.snapshot(survives)?;
    let file = c.lab.places().state.join("released.bak").display().to_string();
    old.run("m1", "swarm backup", &[&file], "")?.ok()?;
    let load = Load::through(c, &[c.lab.node(WORKER)?.address], WEB_PORT, RATE)?;

    for node in MANAGERS {
        daemons::wipe(c, node)?;
        c.lab.start(node)?;
    }
    daemons::install_current(c, "m1")?;
    let new = Cli::current(c);
    let restore = |key| new.run("m1", "swarm restore --advertise-addr eth0", &[&file], key);
    let wrong = format!("SWMKEY-1-{}", "A".repeat(43));
    restore(&wrong)?.refused(&["unlock key"])?;
    // A restore is refused while a node reports that it still has a manager. The worker reports
    // that until its session with the destroyed manager times out, so retry.
    eventually("the restore", SOON, || restore(&key)?.ok())?;
    daemons::wait_active(c, "m1")?;
    before.is_preserved(c)?;
    // The restored manager starts a task from the restored config.
    new.ok("m1", "node update --availability active m1")?;
    c.wait_running("shop_web", 2)?;
    workload.check_usable()?;

    // Autolock was restored too, with the same key.
    daemons::install_current(c, "m1")?;
    daemons::unlock(c, &new, "m1", &key)?;
    daemons::wait_active(c, "m1")?;
    let report = load.stop()?;
    println!("    {report}");
    report.none_failed()
}
