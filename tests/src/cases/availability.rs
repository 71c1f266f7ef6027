//! Users must not notice failures or changes. An external client opens 300 new connections per
//! second through all nodes, while the cases change and break the cluster.

use std::{
    collections::BTreeSet,
    net::TcpStream,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use mesh_lab::DaemonSignal;

use super::{
    encryption::{path_in, paths_via},
    group,
};
use crate::{
    cluster::{Cluster, SOON, eventually, promptly},
    load::{Load, RATE, Report},
};

group!("availability": scaling_fails_no_request, a_roll_out_fails_no_request,
    a_drained_node_fails_no_request, one_replica_moves_without_a_gap,
    a_dead_daemon_fails_no_request, a_late_node_fails_no_request,
    a_crashed_worker_gets_no_requests, a_dead_daemon_keeps_its_tasks, a_minority_refuses_writes;
    long: a_start_first_roll_out_fails_no_request, a_new_leader_writes_soon,
    an_only_backend_serves_while_it_drains, an_only_backend_that_exits_slowly_is_named);

const WEB: &str = "--publish 8080:80 --stop-grace-period 5s";
/// The timeout for rolling out a few tasks, including their drain, on a busy machine.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `change` under load. The load starts a little before the change and ends a little after it.
fn under_load(c: &Cluster, change: impl FnOnce() -> Result<()>) -> Result<Report> {
    let load = Load::start(c, 8080, RATE)?;
    pause();
    let changed = change();
    pause();
    let report = load.stop()?;
    changed?;
    println!("    {report}");
    Ok(report)
}

/// Lets the load run briefly, to show that requests succeed before and after a change.
pub(super) fn pause() {
    thread::sleep(Duration::from_millis(500));
}

pub(super) fn ids(c: &Cluster, service: &str) -> Result<BTreeSet<String>> {
    Ok(c.running(service)?.into_iter().map(|task| task.id).collect())
}

pub(super) fn roll(c: &Cluster, node: &str, options: &str) -> Result<()> {
    let old = ids(c, "web")?;
    c.meshctl(node, &format!("service update --detach --force {options} web"))?.ok()?;
    c.wait_replaced("web", old.len(), &old, ROLLOUT_TIMEOUT)
}

/// Scales `web`, and waits until the surplus tasks have stopped.
fn scale(c: &Cluster, count: usize) -> Result<()> {
    c.scale("web", count)?;
    c.wait_replaced("web", count, &BTreeSet::new(), ROLLOUT_TIMEOUT)
}

fn scaling_fails_no_request(c: &Cluster) -> Result<()> {
    c.web(&format!("--replicas 3 {WEB}"))?;
    let report = under_load(c, || {
        for count in [6, 2] {
            scale(c, count)?;
        }
        Ok(())
    })?;
    report.none_failed()
}

fn a_roll_out_fails_no_request(c: &Cluster) -> Result<()> {
    c.web(&format!("--replicas 4 {WEB}"))?;
    let begin = Instant::now();
    let options = "--update-order stop-first --update-parallelism 2 --update-delay 2s";
    let report = under_load(c, || roll(c, "m1", options))?;
    ensure!(begin.elapsed() > Duration::from_secs(2), "the update delay was ignored");
    report.none_failed()
}

fn a_start_first_roll_out_fails_no_request(c: &Cluster) -> Result<()> {
    c.web(&format!("--replicas 1 {WEB}"))?;
    let options = "--update-order start-first --update-parallelism 1";
    under_load(c, || roll(c, "m1", options))?.none_failed()
}

/// An open connection keeps the old task draining, and its successor waiting.
fn an_only_backend_serves_while_it_drains(c: &Cluster) -> Result<()> {
    let ports = "--publish published=8081,target=80,mode=host --publish 8007:7";
    c.web(&format!("{WEB} {ports} --constraint node.hostname==w1 --drain-timeout 1h"))?;
    c.shell()?;

    let own = c.lab.node("w1")?.address;
    let other = c.lab.node("w2")?.address;
    let ask_on_every_path = || {
        c.fetch("client", &format!("http://{own}:8081/"))?;
        c.fetch("client", &format!("http://{own}:8080/"))?;
        c.fetch("client", &format!("http://{other}:8080/"))?;
        c.fetch_in_task("shell.1", "http://web/")?;
        c.fetch_in_task("shell.1", "http://tasks.web/")
    };
    eventually("the first answers", SOON, ask_on_every_path)?;

    let old = ids(c, "web")?;
    let open = c.lab.inside("client", || Ok(TcpStream::connect((own, 8007))?))?;
    c.meshctl("m1", "service update --detach --force --update-order stop-first web")?.ok()?;
    eventually("the drain to begin", SOON, || {
        let tasks = c.api("GET", "/tasks")?.to_string();
        ensure!(tasks.contains("draining: 1 connection"), "{tasks}");
        Ok(())
    })?;
    eventually("answers during the drain", Duration::from_secs(5), ask_on_every_path)?;

    drop(open);
    c.wait_replaced("web", 1, &old, ROLLOUT_TIMEOUT)
}

fn an_only_backend_that_exits_slowly_is_named(c: &Cluster) -> Result<()> {
    let options = "--name web --publish 8080:80 --drain-timeout 1h --stop-grace-period 12s";
    let script = "trap 'kill $!; sleep 60' TERM; meshctl whoami --http 80 & wait";
    c.service_args(&Vec::from_iter(options.split(' ')), &["sh", "-c", script])?;

    c.meshctl("m1", "service update --detach --stop-signal KILL --force web")?.ok()?;
    for is_expected in [true, false] {
        eventually("the warning to follow the old task", Duration::from_secs(15), || {
            let status = c.meshctl("m1", "status")?.stdout;
            ensure!(status.contains("is slow to exit") == is_expected, "{status}");
            Ok(())
        })?;
    }
    Ok(())
}

fn a_drained_node_fails_no_request(c: &Cluster) -> Result<()> {
    c.web(&format!("--replicas 5 {WEB}"))?;
    let report = under_load(c, || {
        for node in ["w1", "w2"] {
            c.meshctl("m1", &format!("node update --availability drain {node}"))?.ok()?;
        }
        eventually("the drained nodes to be empty", ROLLOUT_TIMEOUT, || {
            let tasks = c.tasks("web")?;
            let alive: Vec<_> = tasks.iter().filter(|task| task.state == "running").collect();
            ensure!(alive.len() == 5, "{} run", alive.len());
            ensure!(
                alive.iter().all(|task| !task.node.starts_with('w')),
                "tasks still run on the workers"
            );
            Ok(())
        })
    });
    for node in ["w1", "w2"] {
        c.meshctl("m1", &format!("node update --availability active {node}"))?.ok()?;
    }
    report?.none_failed()
}

/// Draining the node of a service's only replica must not take the service down, a common complaint
/// about Docker Swarm.
fn one_replica_moves_without_a_gap(c: &Cluster) -> Result<()> {
    c.web(&format!("--replicas 1 {WEB}"))?;
    let node = c.wait_running("web", 1)?.pop().context("no task")?.node;
    let report = under_load(c, || {
        let old = ids(c, "web")?;
        c.meshctl("m1", &format!("node update --availability drain {node}"))?.ok()?;
        c.wait_replaced("web", 1, &old, ROLLOUT_TIMEOUT)
    });
    c.meshctl("m1", &format!("node update --availability active {node}"))?.ok()?;
    report?.none_failed()
}

/// Waits until all five tasks answer through `node`, and then kills that node's daemon.
///
/// Managers report a task as running before every node balances to it. A node without a daemon
/// keeps its last list of backends, even if they are gone, so that list must be complete before the
/// kill.
fn kill_daemon_when_it_serves(c: &Cluster, node: &str) -> Result<()> {
    let url = format!("http://{}:8080/", c.lab.node(node)?.address);
    let mut tasks = BTreeSet::new();
    eventually(&format!("all five tasks to answer through {node}"), SOON, || {
        for _ in 0..5 {
            tasks.insert(c.fetch("client", &url)?["task"].to_string());
        }
        ensure!(tasks.len() == 5, "only {tasks:?} answered");
        Ok(())
    })?;
    c.lab.end_daemon(node, DaemonSignal::Kill)
}

fn a_dead_daemon_fails_no_request(c: &Cluster) -> Result<()> {
    c.web(&format!("--replicas 5 {WEB}"))?;
    kill_daemon_when_it_serves(c, "w2")?;
    let report = under_load(c, || {
        scale(c, 7)?;
        // w2's daemon is dead, so its task cannot be stopped. Wait until the managers have noticed,
        // or scaling down may choose that task.
        c.wait_disconnected("m1", "w2")?;
        scale(c, 3)?;
        let old = ids(c, "web")?;
        let on_w2 = c.running("web")?.iter().filter(|task| task.node == "w2").count();
        // Tasks on the dead daemon's node cannot be stopped, so they keep running.
        let options = "--update-order start-first --update-parallelism 1";
        c.meshctl("m1", &format!("service update --detach --force {options} web"))?.ok()?;
        eventually("new tasks beside the dead daemon's", ROLLOUT_TIMEOUT, || {
            let mut tasks = c.tasks("web")?;
            tasks.retain(|task| task.state == "running");
            let fresh = tasks.iter().filter(|task| !old.contains(&task.id)).count();
            ensure!(
                fresh == 3 && tasks.len() == 3 + on_w2,
                "{fresh} of {} new, {on_w2} on w2",
                tasks.len()
            );
            Ok(())
        })
    });
    c.lab.start("w2")?;
    c.wait_node("m1", "w2", "Ready")?;
    report?.none_failed()
}

fn a_late_node_fails_no_request(c: &Cluster) -> Result<()> {
    c.lab.end_daemon("w2", DaemonSignal::Stop)?;
    c.lab.restart_daemon_with("w2", &["--fault-apply-late", "3000"])?;
    let report = c.web(&format!("--replicas 3 {WEB}")).and_then(|()| {
        // w2 applies every change three seconds late, including this new service. Wait for it
        // before starting the load.
        eventually("the port on w2", SOON, || c.fetch("client", "http://192.0.2.22:8080/"))?;
        under_load(c, || {
            scale(c, 5)?;
            scale(c, 2)?;
            roll(c, "m1", "--update-order start-first")
        })
    });
    c.lab.end_daemon("w2", DaemonSignal::Stop)?;
    c.lab.start("w2")?;
    report?.none_failed()
}

/// Once a node has found a crashed worker silent, it must send no request to that worker's tasks.
/// `bench trust` has the target for how soon that is.
fn a_crashed_worker_gets_no_requests(c: &Cluster) -> Result<()> {
    c.web(&format!("--replicas 5 {WEB}"))?;
    let mut others = c.lab.nodes();
    others.retain(|node| node.name != "w1");
    let addresses: Vec<_> = others.iter().map(|node| node.address).collect();
    let load = Load::through(c, &addresses, 8080, RATE)?;
    pause();

    let crashed_at = load.elapsed();
    c.lab.crash("w1")?;
    let noticed = eventually("every node to find w1 silent", SOON, || {
        let paths = paths_via(c, "m1")?;
        for node in &others {
            let path = path_in(&paths, &node.name, "w1")?;
            ensure!(path["State"] == "silent", "{}: {path}", node.name);
        }
        Ok(load.elapsed())
    });
    pause();

    let report = load.stop();
    let moved = c.wait_running("web", 5);
    c.lab.start("w1")?;
    let report = report?;
    let noticed_at = noticed?;
    moved?;

    let last = report.last_failure().unwrap_or(crashed_at);
    println!("    the last failure began {:?} after the crash", last.saturating_sub(crashed_at));
    ensure!(last < noticed_at, "{report}");
    ensure!(report.requests.iter().any(|request| request.start > noticed_at), "{report}");
    c.wait_node("m1", "w1", "Ready")
}

/// A node without a daemon is listed as Disconnected. It still answers data path probes, so the
/// other nodes must keep sending requests to its tasks.
fn a_dead_daemon_keeps_its_tasks(c: &Cluster) -> Result<()> {
    c.web(&format!("--replicas 5 {WEB}"))?;
    let before = ids(c, "web")?;
    kill_daemon_when_it_serves(c, "w1")?;
    let report = under_load(c, || {
        c.wait_node("m1", "w1", "Disconnected")?;
        // Wait until the daemon has been silent for longer than `reschedule-after`.
        thread::sleep(Duration::from_secs(14));
        Ok(())
    });
    let after = ids(c, "web");
    c.lab.start("w1")?;
    let report = report?;
    report.none_failed()?;
    ensure!(after? == before, "tasks were moved away from a node whose daemon alone was dead");
    ensure!(report.last_answer_of("w1").is_some(), "no request went to w1");
    let last = report.last_answer_of("w1").unwrap_or_default();
    let end = report.requests.last().map(|request| request.start).unwrap_or_default();
    ensure!(end - last < Duration::from_secs(1), "w1 got its last request at {last:?} of {end:?}");
    c.wait_node("m1", "w1", "Ready")
}

/// Waits until all three managers are voters, which happens shortly after they join. Only the
/// leader knows the voters.
pub(super) fn wait_three_voters(c: &Cluster) -> Result<()> {
    eventually("three voters", SOON, || {
        let nodes = c.meshctl(&c.leader("m1")?, "node ls")?.ok()?;
        ensure!(nodes.matches("Reachable").count() == 2, "{nodes}");
        Ok(())
    })
}

fn a_new_leader_writes_soon(c: &Cluster) -> Result<()> {
    wait_three_voters(c)?;
    let mut gaps = Vec::new();
    for round in 0..5 {
        let dead = c.leader("m1")?;
        let other = if dead == "m1" { "m2" } else { "m1" };
        c.lab.end_daemon(&dead, DaemonSignal::Kill)?;
        let begin = Instant::now();
        let wrote = promptly("a write", SOON, || {
            c.meshctl(other, &format!("network create --driver overlay after{round}"))?.ok()
        });
        gaps.push(begin.elapsed());
        c.lab.start(&dead)?;
        wrote?;
        c.wait_node(other, &dead, "Reachable")?;
        eventually("three managers with one leader", SOON, || c.leader("m1"))?;
    }
    gaps.sort();
    println!("    times without writes: median {:?}, worst {:?}", gaps[2], gaps[4]);
    ensure!(gaps[2] < Duration::from_secs(2), "{gaps:?}");
    Ok(())
}

/// A minority of managers refuses writes and says why, while packets keep flowing.
fn a_minority_refuses_writes(c: &Cluster) -> Result<()> {
    wait_three_voters(c)?;
    c.web(&format!("--replicas 5 {WEB}"))?;
    let groups = [vec!["m1".to_owned()], ["m2", "m3", "w1", "w2"].map(str::to_owned).to_vec()];
    c.lab.partition(&groups, false)?;
    let begin = Instant::now();
    let wrote = promptly("a write by the majority", SOON, || {
        c.meshctl("m2", "network create --driver overlay majority")?.ok()
    });
    let gap = begin.elapsed();
    let refused = eventually("a refusal by the minority", SOON, || {
        // m1 is cut off from the other managers. It must refuse reads as well as writes, because
        // its store may be stale.
        c.meshctl("m1", "network ls")?.refused(&["leader"])?;
        c.meshctl("m1", "network create --driver overlay minority")?.refused(&["leader"])
    });
    let through = c.fetch("client", "http://192.0.2.11:8080/");
    c.lab.heal()?;
    wrote?;
    refused?;
    through?;
    println!("    the majority wrote after {gap:?}");
    ensure!(gap < Duration::from_secs(3), "{gap:?}");
    eventually("the minority to follow", SOON, || {
        let networks = c.meshctl("m1", "network ls")?.ok()?;
        ensure!(networks.contains("majority") && !networks.contains("minority"), "{networks}");
        Ok(())
    })
}
