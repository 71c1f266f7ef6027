//! Operations on nodes: labels, constraints, availability, leaving, removal and rejoining. Also
//! covers workers that are temporarily without a manager.

use std::{collections::BTreeSet, time::Instant};

use anyhow::{Context, Result, ensure};
use mesh_lab::DaemonSignal;
use serde_json::Value;

use super::{availability::wait_three_voters, group};
use crate::cluster::{Cluster, CommandResult, SOON, WHOAMI, eventually, field, row_of};

group!("node": constraints_choose_nodes, a_paused_node_gets_no_new_tasks,
    a_node_leaves_and_comes_back, workers_continue_without_managers,
    workers_continue_without_a_quorum, a_worker_leaves_a_manager_without_a_leader);

/// Waits until `count` tasks of a service run, and returns their nodes.
fn task_nodes(c: &Cluster, service: &str, count: usize) -> Result<BTreeSet<String>> {
    Ok(c.wait_running(service, count)?.into_iter().map(|task| task.node).collect())
}

fn wait_moved(c: &Cluster, service: &str, to: &str) -> Result<()> {
    eventually(&format!("{service} to be on {to}"), SOON, || {
        let running = c.running(service)?;
        ensure!(running.len() == 1 && running[0].node == to, "{running:?}");
        Ok(())
    })
}

/// Tries each constraint key, with both `meshctl` and Docker's CLI.
fn constraints_choose_nodes(c: &Cluster) -> Result<()> {
    c.meshctl("m1", "node update --label-add zone=a --label-add disk=ssd w1")?.ok()?;
    c.docker("m1", "node update --label-add zone=b w2")?.ok()?;
    let inspected: Value = serde_json::from_str(&c.docker("m1", "node inspect w1")?.ok()?)?;
    ensure!(inspected[0]["Spec"]["Labels"]["zone"] == "a", "{inspected}");
    let w1 = field(&inspected[0], "ID")?;
    let managers = BTreeSet::from(["m1", "m2", "m3"].map(str::to_owned));
    let only = |node: &str| BTreeSet::from([node.to_owned()]);
    let cases = [
        ("name", "node.hostname==w2", 2, only("w2")),
        ("id", &format!("node.id=={w1}"), 2, only("w1")),
        ("role", "node.role==manager", 3, managers),
        ("label", "node.labels.zone==a", 2, only("w1")),
        ("unlike", "node.role!=manager", 2, ["w1", "w2"].map(str::to_owned).into()),
    ];
    let create = |name: &str, constraint: &str, count: usize| {
        format!(
            "service create --detach --name {name} --replicas {count} --constraint {constraint}"
        )
    };
    for (name, constraint, count, _) in &cases {
        let line = create(&format!("our-{name}"), constraint, *count);
        c.meshctl("m1", &format!("{line} --runtime process -- sleep infinity"))?.ok()?;
        let line = create(&format!("stock-{name}"), constraint, *count);
        let runtime = "--container-label mesh.runtime=process host sleep infinity";
        c.docker("m1", &format!("{line} {runtime}"))?.ok()?;
    }
    for (name, constraint, count, nodes) in cases {
        for service in [format!("our-{name}"), format!("stock-{name}")] {
            let actual = task_nodes(c, &service, count)?;
            ensure!(actual == nodes, "{service} ({constraint}) runs on {actual:?}");
        }
    }
    // A task moves when its node no longer meets its constraint. If no node meets a constraint, the
    // task must report that as its reason for waiting.
    c.service(
        "--name picky --replicas 1 --constraint node.labels.zone==b --stop-grace-period 1s",
        WHOAMI,
    )?;
    wait_moved(c, "picky", "w2")?;
    c.docker("m1", "node update --label-rm zone w2")?.ok()?;
    c.meshctl("m1", "node update --label-add zone=b w1")?.ok()?;
    wait_moved(c, "picky", "w1")?;
    let only_w2 = "--constraint-rm node.labels.zone==b --constraint-add node.hostname==w2";
    c.meshctl("m1", &format!("service update --detach {only_w2} picky"))?.ok()?;
    wait_moved(c, "picky", "w2")?;
    let nowhere = create("nowhere", "node.labels.zone==z", 1);
    c.meshctl("m1", &format!("{nowhere} --runtime process -- sleep infinity"))?.ok()?;
    eventually("the reason", SOON, || {
        for output in [
            c.meshctl("m1", "service ps --no-trunc nowhere")?.ok()?,
            c.docker("m1", "service ps --no-trunc nowhere")?.ok()?,
        ] {
            ensure!(output.contains("no suitable node"), "{output}");
        }
        Ok(())
    })?;
    c.meshctl("m1", "node update --label-rm zone --label-rm disk w1")?.ok().map(drop)
}

fn a_paused_node_gets_no_new_tasks(c: &Cluster) -> Result<()> {
    c.service("--name web --replicas 5", "sleep infinity")?;
    let before = c.wait_running("web", 5)?;
    let existing = before.iter().find(|task| task.node == "w1").context("w1 has no task")?;
    c.docker("m1", "node update --availability pause w1")?.ok()?;
    let paused = c.scale("web", 9).and_then(|tasks| {
        let on_w1: Vec<_> = tasks.iter().filter(|task| task.node == "w1").collect();
        ensure!(on_w1.len() == 1 && on_w1[0].id == existing.id, "{on_w1:?}");
        let ls = c.meshctl("m1", "node ls")?.ok()?;
        ensure!(row_of(&ls, "w1").contains("Pause"), "{ls}");
        let stdout_of = |result: Result<CommandResult>| result.and_then(CommandResult::ok);
        for output in
            [stdout_of(c.meshctl("m1", "node ps w1")), stdout_of(c.docker("m1", "node ps w1"))]
        {
            let output = output?;
            ensure!(output.contains(&existing.name) && output.contains("Running"), "{output}");
            ensure!(output.matches("web.").count() == 1, "others' tasks are listed: {output}");
        }
        Ok(())
    });
    c.meshctl("m1", "node update --availability active w1")?.ok()?;
    paused
}

fn a_node_leaves_and_comes_back(c: &Cluster) -> Result<()> {
    c.service("--name web --replicas 5 --publish 8080:80 --stop-grace-period 1s", WHOAMI)?;
    c.wait_running("web", 5)?;
    c.meshctl("m1", "node rm w2")?.refused(&["not down"])?;
    c.docker("m1", "node rm w2")?.refused(&["not down"])?;
    c.docker("w2", "swarm leave")?.ok()?;
    c.wait_node("m1", "w2", "Down")?;
    eventually("five tasks elsewhere", SOON, || {
        let running = c.running("web")?;
        ensure!(running.len() == 5 && running.iter().all(|t| t.node != "w2"), "{running:?}");
        Ok(())
    })?;
    let removed = c.docker("m1", "node rm w2")?.ok();
    let token = c.docker("m1", "swarm join-token -q worker")?.ok()?;
    c.meshctl("w2", &format!("swarm join --token {token} 192.0.2.12:2377"))?.ok()?;
    removed?;
    c.wait_node("m1", "w2", "Ready")?;
    // The rejoined node gets tasks and serves requests.
    let tasks = c.scale("web", 9)?;
    ensure!(tasks.iter().any(|task| task.node == "w2"), "{tasks:?}");
    eventually("an answer through w2", SOON, || c.fetch("client", "http://192.0.2.22:8080/"))
        .map(drop)
}

fn workers_continue_without_managers(c: &Cluster) -> Result<()> {
    check_survives_without(c, &["m1", "m2", "m3"], || Ok(()))
}

/// Two of the three managers are killed. The third still answers, but cannot commit anything. The
/// worker must then restart failed tasks by itself.
fn workers_continue_without_a_quorum(c: &Cluster) -> Result<()> {
    let log = c.lab.places().log("w1");
    let alone = || -> Result<usize> {
        let log = std::fs::read_to_string(&log).context("read a log")?;
        Ok(log.matches("this node now restarts ended tasks itself").count())
    };
    let before = alone()?;
    check_survives_without(c, &["m2", "m3"], || {
        // Wait until w1 knows that there is no quorum, because only then does it restart tasks
        // itself. Before that, it would report a task's exit and wait for the remaining manager to
        // act.
        eventually("w1 to notice the lost quorum", SOON, || {
            ensure!(alone()? > before, "w1 has not logged the lost quorum");
            Ok(())
        })
    })
}

/// Kills `managers`. Names must still resolve, requests be answered, and a failed task be
/// restarted. When the managers return, they must adopt the running task.
fn check_survives_without(
    c: &Cluster,
    managers: &[&str],
    wait_noticed: impl FnOnce() -> Result<()>,
) -> Result<()> {
    c.web("--mode global --constraint node.hostname==w1 --publish 8080:80 --restart-delay 100ms")?;
    let before = c.wait_running("web", 1)?.pop().context("no task")?;
    let port = "http://192.0.2.21:8080/";
    eventually("an answer", SOON, || c.fetch("client", port))?;
    let inspect = c.api("GET", &format!("/tasks/{}", before.id))?;
    let pid = inspect["Status"]["ContainerStatus"]["PID"].as_u64().context("no pid")?.to_string();
    for manager in managers {
        c.lab.end_daemon(manager, DaemonSignal::Kill)?;
    }
    let alone = (|| {
        let lookup = ["nsenter", "-t", &pid, "-n", "-m", "getent", "ahostsv4", "tasks.web"];
        let found = c.on("w1", &lookup)?.ok()?;
        let address = before.addresses.get("app").context("it is not on app")?;
        ensure!(found.contains(address), "tasks.web is {found}, not {address}");
        wait_noticed()?;
        c.on("w1", &["kill", "-KILL", &pid])?.ok()?;
        eventually("the task to be restarted", SOON, || {
            ensure!(
                !std::path::Path::new(&format!("/proc/{pid}")).exists(),
                "process {pid} is still running"
            );
            c.fetch("client", port)
        })
    })();
    for manager in managers {
        c.lab.start(manager)?;
    }
    alone?;
    eventually("the managers to adopt the running task", SOON, || {
        let now = c.running("web")?;
        ensure!(now.len() == 1 && now[0].id == before.id, "{now:?}");
        let task = c.api("GET", &format!("/tasks/{}", before.id))?;
        let message = field(&task["Status"], "Message")?;
        ensure!(message.contains("while no manager was reached"), "{message}");
        c.wait_node("m1", "w1", "Ready")
    })?;
    c.fetch("client", port)?;
    c.meshctl("m1", "service update --detach --force web")?.ok()?;
    eventually("a new task in its place", SOON, || {
        let now = c.running("web")?;
        ensure!(now.len() == 1 && now[0].id != before.id, "{now:?}");
        Ok(())
    })
}

/// The worker has a session with a manager that is cut off from the other managers. The worker can
/// still reach all of them, so it must switch to the majority.
fn a_worker_leaves_a_manager_without_a_leader(c: &Cluster) -> Result<()> {
    wait_three_voters(c)?;
    let log = std::fs::read_to_string(c.lab.places().log("w1")).context("read a log")?;
    let (_, last) = log.rsplit_once(" session address=192.0.2.1").context("no session")?;
    let cut = format!("m{}", last.chars().next().context("a truncated log line")?);
    let managers = ["m1", "m2", "m3"].map(str::to_owned);
    let (cut, others): (Vec<_>, Vec<_>) = managers.into_iter().partition(|name| *name == cut);
    let other = others.first().context("all managers are cut off")?.clone();
    c.lab.partition(&[cut, others], false)?;
    let begin = Instant::now();
    let runs = eventually("the majority to run a task on w1", SOON, || {
        let create = "service create --detach --name there --replicas 1 --runtime process \
                      --constraint node.hostname==w1 -- sleep infinity";
        let created = c.meshctl(&other, create)?;
        ensure!(created.stderr.contains("already exists") || created.ok().is_ok(), "not yet");
        let tasks = c.meshctl(&other, "service ps there")?.ok()?;
        // "Running" appears twice: as the desired state and as the current state.
        ensure!(tasks.matches("Running").count() == 2, "{tasks}");
        Ok(())
    });
    c.lab.heal()?;
    runs?;
    println!("    w1 ran a task of the majority after {:?}", begin.elapsed());
    c.wait_node("m1", "w1", "Ready")
}
