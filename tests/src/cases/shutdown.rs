//! A machine shuts down: its tasks stop as in a drain, move to other nodes, or return after the
//! boot. These cases run the shutdown command directly. The test in a systemd VM
//! (`tests/xtask/src/vm/systemd.rs`) checks that `poweroff` runs it too.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Result, ensure};
use mesh_lab::DaemonSignal;

use super::group;
use crate::{
    cluster::{Cluster, SOON, eventually},
    load::Load,
};

group!("shutdown": tasks_move_or_return_after_the_boot, tasks_stop_without_a_daemon);

const NODE: &str = "w1";

/// Starts a task that is constrained to `NODE`, takes half a second to stop, and has the restart
/// condition `none`. Returns the file in which the task logs its starts and stops.
fn start_pinned(c: &Cluster) -> Result<PathBuf> {
    let log = c.lab.places().state_dir(NODE).join("pinned.log");
    fs::write(&log, "")?;
    let script = format!(
        "exec >> {}; trap 'sleep 0.5; echo stopped; exit 0' USR1; echo started; sleep 1d & wait",
        log.display()
    );
    let options = format!(
        "--name pinned --restart-condition none --stop-signal USR1 --constraint \
         node.hostname=={NODE}"
    );
    c.service_args(&options.split_whitespace().collect::<Vec<_>>(), &["sh", "-c", &script])?;
    eventually("the pinned task's start", SOON, || expect(&log, "started\n"))?;
    Ok(log)
}

fn expect(log: &Path, lines: &str) -> Result<()> {
    let found = fs::read_to_string(log)?;
    ensure!(found == lines, "the pinned task wrote {found:?}");
    Ok(())
}

/// Runs the command of the systemd unit `mesh-shutdown`, with the flags of the node's daemon.
pub(super) fn shut_down(c: &Cluster, node: &str) -> Result<()> {
    let daemon = c.lab.daemon_command(node, &[])?;
    let mut args: Vec<_> = daemon.get_args().map(|word| word.to_string_lossy()).collect();
    args.splice(..0, [daemon.get_program().to_string_lossy(), "shutdown".into()]);
    c.on(node, &args.iter().map(|word| &**word).collect::<Vec<_>>())?.ok().map(drop)
}

fn reboot(c: &Cluster, log: &Path) -> Result<()> {
    c.lab.crash(NODE)?;
    c.lab.start(NODE)?;
    eventually("the pinned task's return", SOON, || expect(log, "started\nstopped\nstarted\n"))?;
    c.wait_running("pinned", 1)?;
    Ok(fs::remove_file(log)?)
}

fn tasks_move_or_return_after_the_boot(c: &Cluster) -> Result<()> {
    c.web("--replicas 2 --publish 8080:80 --restart-condition none")?;
    ensure!(c.running("web")?.iter().any(|task| task.node == NODE), "no task is on {NODE}");
    let log = start_pinned(c)?;
    let load = Load::through(c, &[c.lab.node("m1")?.address], 8080, 50)?;
    shut_down(c, NODE)?;
    expect(&log, "started\nstopped\n")?;
    let web = c.running("web")?;
    ensure!(web.len() == 2 && web.iter().all(|task| task.node != NODE), "not replaced: {web:?}");
    load.stop()?.none_failed()?;
    reboot(c, &log)
}

fn tasks_stop_without_a_daemon(c: &Cluster) -> Result<()> {
    let log = start_pinned(c)?;
    c.lab.end_daemon(NODE, DaemonSignal::Stop)?;
    expect(&log, "started\n")?;
    shut_down(c, NODE)?;
    expect(&log, "started\nstopped\n")?;
    reboot(c, &log)
}
