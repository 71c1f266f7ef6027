//! A cluster of the last release is upgraded under load: node by node, and all nodes at once.

use anyhow::{Context as _, Result, ensure};

use super::{
    additions::Additions,
    canary::Canary,
    cli::Cli,
    connections::Connections,
    daemons::{self, WORKER},
    ports::{self, Listeners},
    workload::{PORTS, RATE, WEB_PORT, Workload, task_ids},
};
use crate::{
    cluster::{Cluster, SOON, eventually},
    dialer::ClosedPaths,
    load::Load,
    released::Release,
};

/// Commands of the old `meshctl` that print the same before and after the upgrade.
const SAME_OUTPUT: &[(&str, &str)] = &[
    ("m1", "node ls --format {{.ID}},{{.Hostname}},{{.Status}},{{.Availability}},{{.TLSStatus}}"),
    ("m1", "network ls --filter scope=swarm"),
    ("m1", "service ls --filter name=shop"),
    ("m1", "service inspect --pretty shop_web shop_store"),
    ("m1", "service inspect --format {{.JobStatus.NextExecution}} yearly"),
    ("m1", "stack ls"),
    ("m1", "stack ps --format {{.ID}},{{.Name}},{{.Image}},{{.Node}},{{.Ports}} shop"),
    ("m1", "secret inspect password"),
    ("m1", "config inspect site"),
    ("m1", "swarm join-token -q manager"),
    ("m1", "swarm unlock-key -q"),
    ("m1", "swarm ca"),
    (WORKER, "volume inspect shop_rows"),
    (WORKER, "image ls --format {{.Repository}},{{.Digest}},{{.ID}}"),
];

/// Commands of the old `meshctl` whose output varies, and which must still succeed after the
/// upgrade.
const STILL_WORK: &[&str] = &[
    "version",
    "info",
    "status",
    "doctor service shop_web",
    "node inspect --pretty w1",
    "node ps w1",
    "node stats",
    "network inspect app",
    "service ps often",
    "service why shop_store",
    "service lb shop_web",
    "task stats --no-stream",
    "events --since 10m --until 0s",
    "system df",
];

/// Upgrades the nodes one by one under load, following docs/upgrading.md. Autolock is on, so each
/// manager must be unlocked after its restart.
pub(super) fn node_by_node_under_load(c: &Cluster) -> Result<()> {
    daemons::form_cluster(c, Release::LAST)?;
    let mut workload = Workload::create(c, 4)?;
    let additions = Additions::create(c)?;
    let canary = Canary::create(c)?;
    let key = daemons::enable_autolock(c, &workload.old)?;

    let before = workload.snapshot(|_, _| true)?;
    let listeners = Listeners::list(c)?;
    let printed = outputs(&workload.old)?;
    let (connections, closed) = watch(c, &workload, &additions, &canary)?;
    let load = Load::start(c, WEB_PORT, RATE)?;
    let lookups = workload.lookups()?;

    let upgrade_manager = |node| {
        daemons::install_current(c, node)?;
        daemons::unlock(c, &workload.old, node, &key)?;
        daemons::wait_active(c, node)
    };
    let additions_work = || {
        additions.work()?;
        canary.works()
    };

    upgrade_manager("m2")?;
    additions_work().context("with one new manager")?;

    daemons::upgrade_worker(c)?;
    upgrade_manager("m3")?;
    additions_work().context("with one old manager")?;
    both_versions_write(c, &workload.old)?;

    let level = daemons::store_level(c)?;
    ensure!(level == Release::LAST.level, "the level is {level}, though m1 is not upgraded");
    upgrade_manager("m1")?;
    daemons::wait_level(c, daemons::OWN_LEVEL)?;

    before.is_preserved(c)?;
    connections.have_survived(c)?;
    additions.work().context("after the upgrade")?;
    closed.stayed_closed()?;
    canary.promote_and_remove()?;
    println!("    {} lookups", lookups.stop()?);

    let report = load.stop()?;
    println!("    {report}");
    report.none_failed()?;

    ports::answer(c, PORTS)?;
    listeners.none_added(c)?;
    the_released_cli_works(&workload.old, &printed)?;
    additions.change_and_remove()?;
    workload.redeploying_changes_nothing()?;
    workload.check_usable()?;
    workload.old.ok("m1", "stack rm shop").map(drop)
}

/// Upgrades all nodes at once under load. Then replaces the tasks that the last release started,
/// while the load continues.
pub(super) fn all_at_once(c: &Cluster) -> Result<()> {
    daemons::form_cluster(c, Release::LAST)?;
    let workload = Workload::create(c, 4)?;
    let additions = Additions::create(c)?;
    let canary = Canary::create(c)?;

    let before = workload.snapshot(|_, _| true)?;
    let (connections, closed) = watch(c, &workload, &additions, &canary)?;
    let load = Load::start(c, WEB_PORT, RATE)?;

    daemons::upgrade_while_stopped(c)?;
    daemons::wait_level(c, daemons::OWN_LEVEL)?;

    before.is_preserved(c)?;
    connections.have_survived(c)?;
    additions.work().context("after the upgrade")?;
    closed.stayed_closed()?;
    canary.promote_and_remove()?;
    additions.change_and_remove()?;

    let old_tasks = task_ids(c, "shop_web")?;
    workload.old.ok("m1", "service update --detach --force shop_web")?;
    c.wait_replaced("shop_web", 4, &old_tasks, SOON * 2)?;
    workload.serves()?;

    daemons::downgrade_a_manager(c)?;

    let report = load.stop()?;
    println!("    {report}");
    report.none_failed()
}

/// Opens the connections that must survive the upgrade, and begins to try the closed paths.
fn watch(
    c: &Cluster,
    workload: &Workload<'_>,
    additions: &Additions<'_>,
    canary: &Canary<'_>,
) -> Result<(Connections, ClosedPaths)> {
    let mut open = additions.open.clone();
    open.push(canary.path());

    let connections = Connections::open(c, workload, &open)?;
    Ok((connections, ClosedPaths::watch(&additions.closed)))
}

/// While m1 runs the old release and m2 runs this build, either version of `meshctl` must be able
/// to write through either manager, and the other manager must show the result.
fn both_versions_write(c: &Cluster, old: &Cli<'_>) -> Result<()> {
    let new = Cli::current(c);
    for (cli, through, other) in [(old, "m2", "m1"), (&new, "m1", "m2")] {
        let name = format!("through-{through}");
        let options = "--replicas 0 --secret password --network app";
        cli.ok(through, &format!("service create --detach --name {name} {options} busybox"))?;
        let spec = |node| cli.ok(node, &format!("service inspect --format {{{{.Spec}}}} {name}"));
        ensure!(spec(other)?.contains("password"), "{other} shows {}", spec(other)?);
        cli.ok(other, &format!("service rm {name}"))?;
    }
    Ok(())
}

fn outputs(cli: &Cli<'_>) -> Result<Vec<String>> {
    SAME_OUTPUT.iter().map(|(node, line)| cli.ok(node, line)).collect()
}

fn the_released_cli_works(old: &Cli<'_>, before: &[String]) -> Result<()> {
    for (((_, line), before), after) in SAME_OUTPUT.iter().zip(before).zip(outputs(old)?) {
        ensure!(*before == after, "`{line}` printed\n{before}\nand now prints\n{after}");
    }
    // Retry, because `status` and `doctor` fail until every node has reported to the managers
    // again.
    for line in STILL_WORK {
        eventually(&format!("`{line}` to succeed"), SOON, || old.ok("m1", line))?;
    }
    Ok(())
}
