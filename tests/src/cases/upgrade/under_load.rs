//! A cluster of 0.2 or later is upgraded under load: node by node, and all nodes at once.

use anyhow::{Context as _, Result, ensure};
use mesh_lab::DaemonSignal;

use super::{
    cli::Cli,
    connections::Connections,
    daemons::{self, MANAGERS, WORKER},
    features,
    ports::{self, Listeners},
    volumes,
    workload::{PORTS, RATE, WEB_PORT, Workload, task_ids},
    workload_0_3::Additions,
    workload_0_4::Canary,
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

/// Upgrades the nodes one by one under load, following docs/install.md. Autolock is on, so each
/// manager must be unlocked after its restart.
pub(super) fn node_by_node(c: &Cluster, from: Release) -> Result<()> {
    daemons::form_cluster(c, from)?;
    let mut workload = Workload::create(c, from, 4)?;
    let additions = Additions::create(c, from)?;
    let canary = Canary::create(c, from)?;
    let key = daemons::enable_autolock(c, &workload.old)?;
    let upgrade_manager = |node| {
        daemons::install_current(c, node, from)?;
        daemons::unlock(c, &workload.old, node, &key)?;
        daemons::wait_active(c, node)
    };
    let (before, listeners) = (workload.snapshot(|_, _| true)?, Listeners::list(c)?);
    let printed = outputs(&workload.old)?;
    let (connections, closed) = watch(c, &workload, additions.as_ref(), canary.as_ref())?;
    let (load, lookups) = (Load::start(c, WEB_PORT, RATE)?, workload.lookups()?);

    let additions_work = || {
        additions.iter().try_for_each(Additions::work)?;
        canary.iter().try_for_each(Canary::works)
    };
    upgrade_manager("m2")?;
    additions_work().context("with one new manager")?;
    daemons::upgrade_worker(c, from)?;
    upgrade_manager("m3")?;
    additions_work().context("with one old manager")?;
    both_versions_write(c, &workload.old)?;
    for (line, word) in features::refused_commands(from) {
        c.meshctl("m2", &line)?.refused(&[word, "upgrade meshd on all managers"])?;
    }
    let level = daemons::store_level(c)?;
    ensure!(level == from.level, "the level is {level}, though m1 is not upgraded");
    upgrade_manager("m1")?;
    daemons::wait_own_level(c)?;

    before.is_preserved(c)?;
    connections.survive_the_migration(c)?;
    additions.iter().try_for_each(Additions::work).context("after the upgrade")?;
    closed.stayed_closed()?;
    canary.map(Canary::promote_and_remove).transpose()?;
    println!("    {} lookups", lookups.stop()?);
    let report = load.stop()?;
    println!("    {report}");
    report.none_failed()?;
    ports::answer_as_under(c, from, PORTS)?;
    listeners.none_added(c)?;
    the_released_cli_works(&workload.old, &printed)?;
    match additions {
        Some(additions) => additions.change_and_remove()?,
        None => running_tasks_get_ipv6(c)?,
    }
    workload.redeploying_changes_nothing()?;
    workload.check_usable()?;
    workload.old.ok("m1", "stack rm shop").map(drop)
}

/// Upgrades all nodes at once under load. Then replaces the tasks that the old release started,
/// while the load continues.
pub(super) fn all_at_once(c: &Cluster, from: Release) -> Result<()> {
    daemons::form_cluster(c, from)?;
    let workload = Workload::create(c, from, 4)?;
    let additions = Additions::create(c, from)?;
    let canary = Canary::create(c, from)?;
    let unpinned = volumes::start_unpinned(c, from)?;
    let before = workload.snapshot(|_, _| true)?;
    let (connections, closed) = watch(c, &workload, additions.as_ref(), canary.as_ref())?;
    let load = Load::start(c, WEB_PORT, RATE)?;
    let nodes = || MANAGERS.into_iter().chain([WORKER]);
    nodes().try_for_each(|node| c.lab.end_daemon(node, DaemonSignal::Stop))?;
    nodes().try_for_each(|node| daemons::install_current(c, node, from))?;
    nodes().try_for_each(|node| daemons::wait_active(c, node))?;
    daemons::wait_own_level(c)?;
    before.is_preserved(c)?;
    connections.survive_the_migration(c)?;
    additions.iter().try_for_each(Additions::work).context("after the upgrade")?;
    closed.stayed_closed()?;
    canary.map(Canary::promote_and_remove).transpose()?;
    additions.map(Additions::change_and_remove).transpose()?;
    if let Some(keeper) = &unpinned {
        volumes::home_is_learnt(c, keeper)?;
    }
    let old_tasks = task_ids(c, "shop_web")?;
    workload.old.ok("m1", "service update --detach --force shop_web")?;
    c.wait_replaced("shop_web", 4, &old_tasks, SOON * 2)?;
    workload.serves()?;
    daemons::downgrade_a_manager(c, from)?;
    let report = load.stop()?;
    println!("    {report}");
    report.none_failed()
}

/// Opens the connections that must survive the upgrade, and begins to try the closed paths.
fn watch(
    c: &Cluster,
    workload: &Workload<'_>,
    additions: Option<&Additions<'_>>,
    canary: Option<&Canary<'_>>,
) -> Result<(Connections, ClosedPaths)> {
    let (open, closed) = additions.map(|it| (&it.open[..], &it.closed[..])).unwrap_or_default();
    let mut open = open.to_vec();
    if let Some(canary) = canary {
        open.push(canary.path());
    }
    Ok((Connections::open(c, workload, &open)?, ClosedPaths::watch(closed)))
}

/// Running tasks must get IPv6 after the upgrade, although release 0.2 turned IPv6 off on their
/// interfaces when it attached them.
fn running_tasks_get_ipv6(c: &Cluster) -> Result<()> {
    let status = c.meshctl("m1", "status")?.stdout;
    ensure!(status.contains("--publish-ipv6"), "it does not suggest IPv6: {status}");
    let ids = || Ok::<_, anyhow::Error>([task_ids(c, "shop_web")?, task_ids(c, "shop_store")?]);
    let before = ids()?;
    c.meshctl("m1", "swarm update --publish-ipv6")?.ok()?;
    ports::answer_on_ipv6_too(c, PORTS)?;
    ensure!(ids()? == before, "tasks were replaced");
    Ok(())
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
