//! Services: the life cycle of their tasks, and the reasons reported when a task cannot run.

use std::{collections::BTreeSet, thread, time::Duration};

use anyhow::{Context, Result, ensure};

use super::group;
use crate::cluster::{Cluster, SOON, Task, eventually, promptly};

group!("service": replicas_are_spread, global_is_one_per_node, the_environment_of_a_task,
    a_missing_command_respects_the_restart_delay, rejected_tasks_back_off, restart_conditions,
    a_killed_task_is_replaced, a_crashed_nodes_tasks_move, duplicate_names_are_refused,
    bad_options_are_refused_by_name, a_task_gets_its_stop_signal_first,
    a_task_is_killed_after_the_grace_period, a_task_has_its_own_namespaces_and_cgroup,
    exec_runs_in_the_task, whoami_honours_its_parameters);

fn replicas_are_spread(c: &Cluster) -> Result<()> {
    c.service("--name spread --replicas 5", "sleep infinity")?;
    let nodes: BTreeSet<_> = c.wait_running("spread", 5)?.into_iter().map(|t| t.node).collect();
    ensure!(nodes.len() == 5, "five tasks on {nodes:?}");
    let ps = c.meshctl("m2", "service ps spread")?.ok()?;
    for word in ["spread.1", "spread.5", "w2", "Running"] {
        ensure!(ps.contains(word), "service ps lacks {word}:\n{ps}");
    }
    Ok(())
}

fn global_is_one_per_node(c: &Cluster) -> Result<()> {
    c.service("--name all --mode global", "sleep infinity")?;
    let nodes: BTreeSet<_> = c.wait_running("all", 5)?.into_iter().map(|t| t.node).collect();
    ensure!(nodes.len() == 5, "{nodes:?}");
    c.meshctl("m1", "service scale all=2")?.refused(&["all", "replicated"])
}

fn the_environment_of_a_task(c: &Cluster) -> Result<()> {
    c.service("--name env --replicas 1 --env COLOR=blue --hostname box", "sleep infinity")?;
    let task = c.wait_running("env", 1)?.pop().context("no task")?;
    let env = c.task_sh("env.1", "env; hostname")?;
    for line in ["COLOR=blue", "MESH_SERVICE=env", &format!("MESH_NODE={}", task.node), "box"] {
        ensure!(env.lines().any(|l| l == line), "no {line} in:\n{env}");
    }
    ensure!(env.contains("MESH_TASK=env.1."), "{env}");
    // The task sees only its own processes: an init, `sleep`, and this command.
    let processes = c.task_sh("env.1", "cat /proc/[0-9]*/comm")?;
    ensure!(processes.lines().any(|name| name == "sleep"), "{processes}");
    ensure!(processes.lines().count() < 6, "it sees others' processes:\n{processes}");
    ensure!(c.task_sh("env.1", "which meshctl")?.ends_with("meshctl"));
    Ok(())
}

/// If a task's command does not exist, the task must fail with a readable reason. Its restarts must
/// respect the restart delay.
fn a_missing_command_respects_the_restart_delay(c: &Cluster) -> Result<()> {
    let create = "service create --detach --name broken --replicas 1 --restart-delay 2s \
                  --runtime process -- no-such-command --at-all";
    c.meshctl("m1", create)?.ok()?;
    let failed = eventually("a failed task", SOON, || {
        let tasks = c.tasks("broken")?;
        tasks
            .into_iter()
            .find(|t| matches!(t.state.as_str(), "failed" | "rejected"))
            .context("none")
    })?;
    ensure!(failed.error.contains("no-such-command"), "the reason is {:?}", failed.error);
    let before = c.tasks("broken")?.len();
    // This sleep is deliberate: the case counts the attempts in a fixed time.
    thread::sleep(Duration::from_secs(6));
    let restarts = c.tasks("broken")?.len().saturating_sub(before);
    ensure!((1..=4).contains(&restarts), "{restarts} restarts in 6 s with a delay of 2 s");
    let ps = c.meshctl("m1", "service ps --no-trunc broken")?.ok()?;
    ensure!(ps.contains("no-such-command"), "service ps gives no reason:\n{ps}");
    Ok(())
}

/// If a node cannot even prepare a task, as with a full disk, the retries back off and do not
/// create hundreds of tasks.
fn rejected_tasks_back_off(c: &Cluster) -> Result<()> {
    let node = c.lab.ps().into_iter().find(|row| row.name == "w1").context("no w1")?;
    let tasks = node.state_dir.context("w1 has no state")?.join("tasks");
    let backup = tasks.with_file_name("tasks-away");
    std::fs::create_dir_all(&tasks)?;
    std::fs::rename(&tasks, &backup)?;
    std::fs::write(&tasks, "no directory")?;
    let paced = never_runs_on_w1(c);
    std::fs::remove_file(&tasks)?;
    std::fs::rename(&backup, &tasks)?;
    paced?;
    c.meshctl("m1", "service update --detach --force lost")?.ok()?;
    c.wait_running("lost", 1).map(drop)
}

fn never_runs_on_w1(c: &Cluster) -> Result<()> {
    let create = "service create --detach --name lost --restart-delay 1s \
                  --constraint node.hostname==w1 --runtime process -- sleep 1d";
    c.meshctl("m1", create)?.ok()?;
    eventually("a task that was not prepared", SOON, || {
        let tasks = c.tasks("lost")?;
        ensure!(tasks.iter().any(|task| task.state == "rejected"), "{tasks:?}");
        Ok(())
    })?;
    // This sleep is deliberate: the case counts the attempts in a fixed time.
    thread::sleep(Duration::from_secs(6));
    // Count the attempts from the events, because the task history keeps only a few.
    let events = "events --since 1m --until 0s --filter type=task --format json";
    let output = c.meshctl("m1", events)?.ok()?;
    let created: BTreeSet<_> =
        output.split('"').filter(|word| word.starts_with("lost.1.")).collect();
    ensure!((2..=6).contains(&created.len()), "{} tasks in 6 s", created.len());
    eventually("the reason why the next task waits", SOON, || {
        let ps = c.docker("m1", "service ps --no-trunc lost")?.ok()?;
        ensure!(ps.contains("Ready") && ps.contains("waits for"), "{ps}");
        Ok(())
    })
}

fn restart_conditions(c: &Cluster) -> Result<()> {
    let create = |name: &str, options: &str, script: &str| {
        let line = format!(
            "service create --detach --name {name} --restart-delay 100ms {options} \
             --runtime process -- {script}"
        );
        c.meshctl("m1", &line)?.ok()
    };
    create("never", "--restart-condition none", "false")?;
    create("unless-well", "--restart-condition on-failure", "true")?;
    create("thrice", "--restart-condition any --restart-max-attempts 2", "false")?;
    create("always", "--restart-condition any", "true")?;
    eventually("five tries of `always`", SOON, || {
        let tasks = c.tasks("always")?;
        ensure!(tasks.len() >= 5, "{} tries", tasks.len());
        Ok(())
    })?;
    let ended = |tasks: &[Task], state: &str| tasks.iter().filter(|t| t.state == state).count();
    let never = c.tasks("never")?;
    ensure!(never.len() == 1 && ended(&never, "failed") == 1, "never: {never:?}");
    ensure!(never[0].desired == "shutdown", "the desired state is not shutdown: {never:?}");
    let succeeded = c.tasks("unless-well")?;
    ensure!(
        succeeded.len() == 1 && ended(&succeeded, "complete") == 1,
        "unless-well: {succeeded:?}"
    );
    eventually("three tries of `thrice`", SOON, || {
        let tasks = c.tasks("thrice")?;
        ensure!(ended(&tasks, "failed") == 3, "{tasks:?}");
        Ok(())
    })?;
    ensure!(c.tasks("thrice")?.len() == 3, "thrice: {:?}", c.tasks("thrice")?);
    Ok(())
}

fn a_killed_task_is_replaced(c: &Cluster) -> Result<()> {
    c.service("--name web --replicas 2 --restart-delay 100ms", crate::cluster::WHOAMI)?;
    let before = c.wait_running("web", 2)?;
    // Kill the task's process from the host, because PID 1 of a namespace ignores SIGKILL sent from
    // inside that namespace.
    let id = &before[0].id;
    let pid = pid_of(c, &before[0])?;
    c.on(&before[0].node, &["kill", "-KILL", &pid.to_string()])?.ok()?;
    eventually("another task in its place", SOON, || {
        let now = c.running("web")?;
        ensure!(now.len() == 2 && now.iter().all(|t| t.id != *id), "{now:?}");
        Ok(())
    })?;
    let dead = c.tasks("web")?.into_iter().find(|t| t.id == *id).context("no history")?;
    ensure!(dead.state == "failed" && !dead.error.is_empty(), "{dead:?}");
    Ok(())
}

fn a_crashed_nodes_tasks_move(c: &Cluster) -> Result<()> {
    c.service("--name web --replicas 5 --publish 8080:80", crate::cluster::WHOAMI)?;
    c.wait_running("web", 5)?;
    c.lab.crash("w2")?;
    let moved = eventually("five tasks without w2", Duration::from_secs(60), || {
        let running = c.running("web")?;
        ensure!(running.len() == 5 && running.iter().all(|t| t.node != "w2"), "{running:?}");
        Ok(())
    });
    c.lab.start("w2")?;
    moved?;
    eventually("w2 to answer for the service again", SOON, || {
        c.fetch("client", "http://192.0.2.22:8080/")
    })?;
    Ok(())
}

fn duplicate_names_are_refused(c: &Cluster) -> Result<()> {
    c.service("--name twin --replicas 1", "sleep infinity")?;
    let again = "service create --name twin --runtime process -- sleep 60";
    c.meshctl("m3", again)?.refused(&["twin"])
}

fn bad_options_are_refused_by_name(c: &Cluster) -> Result<()> {
    for (option, word) in [
        ("--replicas -1", "replicas"),
        ("--mode sideways", "mode"),
        ("--network nowhere", "nowhere"),
        ("--publish 99999:80", "99999"),
        ("--env =x", "env"),
        ("--restart-condition sometimes", "restart-condition"),
        ("--stop-signal SIGFOO", "SIGFOO"),
    ] {
        let line = format!("service create --name bad {option} --runtime process -- sleep 60");
        c.meshctl("m1", &line)?.refused(&[word])?;
    }
    for (option, word) in [("--hostname no/name", "no/name"), ("--workdir srv", "absolute path")] {
        let line = format!("service create --name bad {option} --no-resolve-image nginx");
        c.meshctl("m1", &line)?.refused(&[word])?;
    }
    c.meshctl("m1", "service create --name no/slash --runtime process -- sleep 60")?
        .refused(&["name"])?;
    c.meshctl("m1", "service inspect bad")?.refused(&["bad"])
}

/// A task first gets its stop signal, and is killed only after the grace period.
fn a_task_gets_its_stop_signal_first(c: &Cluster) -> Result<()> {
    let marker = std::path::Path::new("/tmp/mesh-test-heard");
    let _ = std::fs::remove_file(marker);
    let script =
        format!("trap 'echo bye > {}; exit 0' USR1; while :; do sleep 0.1; done", marker.display());
    let options = ["--name", "polite", "--stop-signal", "SIGUSR1", "--stop-grace-period", "10s"];
    c.service_args(&options, &["bash", "-c", &script])?;
    c.wait_running("polite", 1)?;
    c.meshctl("m1", "service rm polite")?.ok()?;
    eventually("the signal to arrive", SOON, || {
        std::fs::read_to_string(marker).context("the task did not receive the signal")
    })?;
    std::fs::remove_file(marker).context("remove the marker file")
}

/// A task that ignores the stop signal is killed when the grace period ends, and not before.
fn a_task_is_killed_after_the_grace_period(c: &Cluster) -> Result<()> {
    let options = ["--name", "deaf", "--stop-grace-period", "2s"];
    c.service_args(&options, &["bash", "-c", "trap '' TERM; while :; do sleep 0.1; done"])?;
    let task = c.wait_running("deaf", 1)?.pop().context("no task")?;
    let pid = pid_of(c, &task)?;
    let alive = || std::path::Path::new(&format!("/proc/{pid}")).exists();
    let begin = std::time::Instant::now();
    c.meshctl("m1", "service rm deaf")?.ok()?;
    promptly("the task to be gone", SOON, || {
        ensure!(!alive(), "the process is still running");
        Ok(())
    })?;
    let took = begin.elapsed();
    ensure!(took > Duration::from_millis(1900), "it was killed after {took:?}");
    ensure!(took < Duration::from_secs(6), "it was killed only after {took:?}");
    Ok(())
}

/// Returns the process id, on the host, of a task's first process.
fn pid_of(c: &Cluster, task: &Task) -> Result<u64> {
    let inspect = c.api("GET", &format!("/tasks/{}", task.id))?;
    inspect["Status"]["ContainerStatus"]["PID"].as_u64().context("no pid")
}

/// A task has namespaces and a cgroup of its own.
fn a_task_has_its_own_namespaces_and_cgroup(c: &Cluster) -> Result<()> {
    c.service("--name one --replicas 1", "sleep infinity")?;
    let task = c.wait_running("one", 1)?.pop().context("no task")?;
    let pid = pid_of(c, &task)?;
    let node = c.lab.ps().into_iter().find(|row| row.name == task.node).context("no such node")?;
    let daemon = node.pid.context("no daemon")?;
    for kind in ["net", "mnt", "pid", "uts", "ipc"] {
        let namespace_of = |pid: i64| std::fs::read_link(format!("/proc/{pid}/ns/{kind}"));
        let (own, nodes) = (namespace_of(pid.try_into()?)?, namespace_of(daemon.into())?);
        ensure!(own != nodes, "the task is in its node's {kind} namespace");
    }
    let cgroup = std::fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
    let under = format!("/mesh/{}/{}/", c.lab.name(), task.node);
    ensure!(cgroup.contains(&under), "it is not under {under} but in {cgroup}");
    ensure!(c.task_sh("one.1", "ps -e -o comm= | sort -u | head -1")? != "meshd");
    Ok(())
}

fn whoami_honours_its_parameters(c: &Cluster) -> Result<()> {
    c.service(
        "--name web --replicas 1 --env COLOR=blue --publish 8080:80",
        crate::cluster::WHOAMI,
    )?;
    let curl = |arguments: &str| {
        c.on("client", &["sh", "-c", &format!("curl -sS --max-time 8 {arguments}")])?.ok()
    };
    let base = "http://192.0.2.12:8080";
    eventually("an answer", SOON, || c.fetch("client", base))?;
    let answer = c.fetch("client", base)?;
    for key in ["task", "service", "node", "client", "server", "protocol"] {
        ensure!(answer[key].as_str().is_some_and(|text| !text.is_empty()), "no {key}: {answer}");
    }
    ensure!(curl(&format!("{base}/env"))?.contains("COLOR"), "/env lacks the environment");
    let took: f64 =
        curl(&format!("-o /dev/null -w '%{{time_total}}' '{base}/?delay=1s'"))?.parse()?;
    ensure!((1.0..3.0).contains(&took), "a delay of 1 s took {took} s");
    let health = || curl(&format!("-o /dev/null -w '%{{http_code}}' {base}/health"));
    ensure!(health()? == "200", "{}", health()?);
    curl(&format!("-X POST '{base}/health?ok=false'"))?;
    ensure!(health()? == "503", "{}", health()?);
    Ok(())
}

fn exec_runs_in_the_task(c: &Cluster) -> Result<()> {
    c.service("--name box --replicas 3", "sleep infinity")?;
    for task in c.wait_running("box", 3)? {
        // Address the task by name and by id, through different managers.
        for (manager, name) in [("m1", &task.name), ("m3", &task.id)] {
            let output = c.meshctl(manager, &format!("task exec {name} -- sh -c env"))?.ok()?;
            ensure!(output.contains(&format!("MESH_NODE={}", task.node)), "{output}");
        }
    }
    ensure!(c.in_task("box.1", &["sh", "-c", "exit 7"])?.status == 7);
    c.in_task("box.9", &["true"])?.refused(&["box.9"])?;
    ensure!(c.in_task("box.1", &["no-such-command"])?.status != 0);
    Ok(())
}
