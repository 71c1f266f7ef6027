//! Resource limits and reservations, and the messages that users see about them. The kernel
//! enforces limits, and the scheduler accounts for reservations.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use mesh_lab::DaemonSignal;

use super::group;
use crate::cluster::{Cluster, SOON, eventually, promptly};

group!("resources": an_oom_kill_is_reported, processes_stop_at_their_limit,
    cpu_time_is_limited, limits_outlive_the_daemon_and_go_with_the_task,
    reservations_are_honoured_and_a_task_waits, each_task_gets_its_own_generic_resources,
    spread_and_max_per_node_are_honoured, invalid_values_are_refused,
    both_clients_show_and_update_resources);

/// A shell command that uses 200 MB of memory.
const HOG: &str = "head -c 200m /dev/zero | tail";

fn an_oom_kill_is_reported(c: &Cluster) -> Result<()> {
    let words = ["service", "create", "--detach", "--name", "hog", "--runtime", "process"];
    let limited = ["--limit-memory", "32m", "--restart-delay", "100ms", "--", "sh", "-c", HOG];
    c.client("meshctl", "m1", &[&words[..], &limited[..]].concat())?.ok()?;
    eventually("two tries", SOON, || {
        let tasks = c.tasks("hog")?;
        let failed: Vec<_> = tasks.iter().filter(|task| task.state == "failed").collect();
        ensure!(failed.len() >= 2, "{tasks:?}");
        let reason = "task: non-zero exit (137): out of memory, limit 32MiB";
        ensure!(failed.iter().all(|task| task.error == reason), "{failed:?}");
        Ok(())
    })?;
    for client in ["meshctl", "docker"] {
        let output = c.client(client, "m2", &["service", "ps", "--no-trunc", "hog"])?.ok()?;
        ensure!(output.contains("out of memory, limit 32MiB"), "{client}: {output}");
    }
    Ok(())
}

fn processes_stop_at_their_limit(c: &Cluster) -> Result<()> {
    c.service("--name few --limit-pids 5", "sleep infinity")?;
    let fork = |count| {
        let script = format!("for i in $(seq {count}); do sleep 1 & done; wait");
        c.in_task("few.1", &["sh", "-c", &script])
    };
    fork(1)?.ok()?;
    fork(9)?.refused(&["cannot fork"])?;
    ensure!(c.running("few")?.len() == 1, "the task itself has stopped");
    Ok(())
}

/// Returns the CPU time of a process, from its user and system clock ticks.
fn cpu_time(pid: &str) -> Result<Duration> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let fields = stat.rsplit(") ").next().context("no fields")?.split(' ').skip(11).take(2);
    let ticks = fields.map(|field| Ok(field.parse::<u64>()?)).sum::<Result<u64>>()?;
    Ok(Duration::from_millis(ticks * 10))
}

fn cpu_time_is_limited(c: &Cluster) -> Result<()> {
    const MEASURED: Duration = Duration::from_millis(400);
    let stock = ["service", "create", "--detach", "--name", "spin", "--limit-cpu", "0.2"];
    let rest = ["--container-label", "mesh.runtime=process", "host"];
    let command = ["sh", "-c", "while :; do :; done"];
    c.client("docker", "m1", &[&stock[..], &rest[..], &command[..]].concat())?.ok()?;
    let task = c.wait_running("spin", 1)?.pop().context("no task")?;
    let pid = pid_of(c, &task.node, &task.id)?;
    let shell = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"))?;
    let (begin, before) = (Instant::now(), cpu_time(shell.trim())?);
    promptly("some CPU time", SOON, || {
        let cpu_time = cpu_time(shell.trim())?.saturating_sub(before);
        ensure!(cpu_time >= MEASURED, "{cpu_time:?}");
        Ok(())
    })?;
    let took = begin.elapsed();
    // With a limit of 0.2 CPUs, the elapsed time should be five times the CPU time. Require only
    // four times, because the kernel grants the quota in whole periods.
    ensure!(took > 4 * MEASURED, "{MEASURED:?} of CPU time in {took:?}");
    let stats = c.meshctl("m1", "task stats --format {{.CPULimit}}|{{.ThrottledTime}} spin.1")?;
    ensure!(stats.stdout.starts_with("0.2|") && stats.stdout.trim().ends_with('s'), "{stats:?}");
    Ok(())
}

fn pid_of(c: &Cluster, node: &str, task: &str) -> Result<String> {
    let dir = c.lab.places().state_dir(node).join("tasks").join(task);
    Ok(fs::read_to_string(dir.join("pid"))?.trim().to_owned())
}

/// Returns the cgroups of a task in all hierarchies.
fn cgroups(c: &Cluster, node: &str, task: &str) -> Vec<String> {
    let below = Path::new("mesh").join(c.lab.name().as_str()).join(node).join(task);
    let root = Path::new("/sys/fs/cgroup");
    let hierarchies = fs::read_dir(root).into_iter().flatten().flatten().map(|entry| entry.path());
    let all = hierarchies.chain([root.to_owned()]).map(|hierarchy| hierarchy.join(&below));
    all.filter(|cgroup| cgroup.exists()).map(|cgroup| cgroup.display().to_string()).collect()
}

fn limits_outlive_the_daemon_and_go_with_the_task(c: &Cluster) -> Result<()> {
    let limits = "--limit-memory 48m --limit-cpu 1.5 --limit-pids 50";
    c.service(&format!("--name kept {limits} --constraint node.hostname==w1"), "sleep infinity")?;
    let task = c.wait_running("kept", 1)?.pop().context("no task")?;
    let before = pid_of(c, "w1", &task.id)?;
    ensure!(!cgroups(c, "w1", &task.id).is_empty(), "the task has no cgroup");
    c.lab.end_daemon("w1", DaemonSignal::Kill)?;
    c.lab.start("w1")?;
    c.wait_node("m1", "w1", "Ready")?;
    ensure!(pid_of(c, "w1", &task.id)? == before && c.running("kept")?[0].id == task.id);
    let hog = eventually("an exec in the task", SOON, || {
        let result = c.in_task("kept.1", &["sh", "-c", HOG])?;
        ensure!(result.status != 1, "{result:?}");
        Ok(result)
    })?;
    ensure!(hog.status == 137, "the limit is gone: {hog:?}");
    c.meshctl("m1", "service rm kept")?.ok()?;
    eventually("the removal of the task's cgroups", SOON, || {
        let left = cgroups(c, "w1", &task.id);
        ensure!(left.is_empty(), "{left:?}");
        Ok(())
    })
}

fn reservations_are_honoured_and_a_task_waits(c: &Cluster) -> Result<()> {
    let node = c.api("GET", "/nodes/m1")?;
    let resources = &node["Description"]["Resources"];
    let cpus = std::thread::available_parallelism()?.get();
    ensure!(resources["NanoCPUs"] == cpus as u64 * 1_000_000_000, "{resources} of {cpus} CPUs");
    let memory = resources["MemoryBytes"].as_u64().context("no memory")?;
    let total = fs::read_to_string("/proc/meminfo")?;
    let total = total.split_whitespace().nth(1).context("no total")?.parse::<u64>()?;
    ensure!(memory == total * 1024, "{memory} of {total} KiB");

    let create = |name: &str, options: &str| {
        let line = format!(
            "service create --detach --name {name} {options} --runtime process -- sleep infinity"
        );
        c.meshctl("m1", &line)?.ok()
    };
    create("full", &format!("--replicas 6 --reserve-cpu {cpus}"))?;
    c.wait_running("full", 5)?;
    create("more", &format!("--reserve-cpu 0.5 --reserve-memory {}", memory / 2))?;
    create("huge", &format!("--reserve-memory {}", memory + 1))?;
    for (service, reason) in [
        ("full", "no suitable node (insufficient CPUs on 5 nodes)"),
        ("more", "no suitable node (insufficient CPUs on 5 nodes)"),
        ("huge", "no suitable node (insufficient memory on 5 nodes)"),
    ] {
        eventually(&format!("{service} to say why it waits"), SOON, || {
            let tasks = c.tasks(service)?;
            let waits = |task: &&crate::cluster::Task| task.state == "pending";
            let waiting = tasks.iter().find(waits).with_context(|| format!("{tasks:?}"))?;
            ensure!(waiting.error == reason, "{waiting:?}");
            Ok(())
        })?;
    }
    for client in ["meshctl", "docker"] {
        let output = c.client(client, "m3", &["service", "ps", "--no-trunc", "more"])?.ok()?;
        ensure!(output.contains("insufficient CPUs on 5 nodes"), "{client}: {output}");
    }
    // Scaling down frees reserved CPUs, so the service `more` starts. The service `huge` must keep
    // waiting, because no node has the memory that it reserves.
    c.meshctl("m1", "service scale --detach full=4")?.ok()?;
    c.wait_running("more", 1)?;
    ensure!(c.running("huge")?.is_empty());
    c.meshctl("m1", "service update --detach --reserve-memory 0 huge")?.ok()?;
    c.wait_running("huge", 1)?;
    Ok(())
}

/// A node's operator declares generic resources. Each task gets resources that no other task has,
/// and finds their names in its environment.
fn each_task_gets_its_own_generic_resources(c: &Cluster) -> Result<()> {
    let restart = |options: &[&str]| {
        c.lab.replace_daemon("w2", &c.lab.meshctl().with_file_name("meshd"), options)?;
        c.wait_node("m1", "w2", "Ready")
    };
    restart(&["--generic-resources", "gpu=A,gpu=B"])?;
    let result = (|| {
        let line = "service create --detach --name gpus --replicas 3 --generic-resource gpu=1 \
                    --container-label mesh.runtime=process host sleep infinity";
        c.docker("m1", line)?.ok()?;
        let assigned = |task: &crate::cluster::Task| {
            c.in_task(&task.id, &["printenv", "DOCKER_RESOURCE_GPU"])?.ok()
        };
        let tasks = c.wait_running("gpus", 2)?;
        let mut assigned = tasks.iter().map(assigned).collect::<Result<Vec<_>>>()?;
        assigned.sort();
        ensure!(assigned == ["A", "B"], "{assigned:?}");
        let node = c.api("GET", "/nodes/w2")?;
        let resources = &node["Description"]["Resources"]["GenericResources"];
        ensure!(resources[1]["NamedResourceSpec"]["Value"] == "B", "{resources}");
        eventually("the third task to report the missing GPU", SOON, || {
            let output = c.docker("m1", "service ps --no-trunc gpus")?.ok()?;
            ensure!(output.contains("insufficient gpu on 5 nodes"), "{output}");
            Ok(())
        })
    })();
    restart(&[])?;
    result
}

fn spread_and_max_per_node_are_honoured(c: &Cluster) -> Result<()> {
    c.meshctl("m1", "node update --label-add room=a w2")?.ok()?;
    let result = (|| {
        let spread = "--replicas 6 --placement-pref spread=node.labels.room";
        c.service(&format!("--name even {spread}"), "sleep infinity")?;
        let tasks = c.wait_running("even", 6)?;
        let on_w2 = tasks.iter().filter(|task| task.node == "w2").count();
        ensure!(on_w2 == 3, "{on_w2} of 6 tasks in room a: {tasks:?}");
        let line = "service create --detach --name most --replicas 6 --replicas-max-per-node 1 \
                    --container-label mesh.runtime=process host sleep infinity";
        c.docker("m1", line)?.ok()?;
        c.wait_running("most", 5)?;
        let listed = c.meshctl("m1", "service ls --filter name=most")?.ok()?;
        ensure!(listed.contains("5/6 (max 1 per node)"), "{listed}");
        let output = c.docker("m1", "service ps --no-trunc most")?.ok()?;
        ensure!(output.contains("max replicas per node reached on 5 nodes"), "{output}");
        Ok(())
    })();
    c.meshctl("m1", "node update --label-rm room w2")?.ok()?;
    result
}

fn invalid_values_are_refused(c: &Cluster) -> Result<()> {
    for (flag, words) in [
        ("--limit-cpu 0.0000000001", "precise"),
        ("--limit-cpu 0.0001", "at least 0.001"),
        ("--limit-memory 1m", "at least 4mib"),
        ("--reserve-memory 12parsecs", "12parsecs"),
        ("--limit-pids -3", "-3"),
        ("--placement-pref zone", "zone"),
        ("--placement-pref spread=engine.labels.a", "engine.labels.a"),
    ] {
        let line = format!("service create --detach --name bad {flag} --runtime process -- true");
        c.meshctl("m1", &line)?.refused(&[words])?;
        let label = "--container-label mesh.runtime=process";
        let line = format!("service create --detach --name bad {flag} {label} host true");
        c.docker("m1", &line)?.refused(&[words])?;
    }
    c.meshctl("m1", "service inspect bad")?.refused(&["bad"])
}

fn both_clients_show_and_update_resources(c: &Cluster) -> Result<()> {
    let options = "--limit-cpu 0.5 --limit-memory 64m --limit-pids 20 --reserve-cpu 0.25 \
                 --reserve-memory 8m --placement-pref spread=node.labels.x";
    c.service(&format!("--name all {options}"), "sleep infinity")?;
    let expected = |cpu: &str, memory: &str| {
        vec![
            " Limits:".to_owned(),
            format!("CPU: {cpu}"),
            format!("Memory: {memory}"),
            "Reservations:".to_owned(),
            "CPU: 0.25".to_owned(),
            "Memory: 8MiB".to_owned(),
            "spread=node.labels.x".to_owned(),
        ]
    };
    let shows = |client: &str, expected: &[String]| -> Result<()> {
        let output = c.client(client, "m2", &["service", "inspect", "--pretty", "all"])?.ok()?;
        let output: Vec<_> =
            output.lines().map(|l| l.split_whitespace().collect::<Vec<_>>()).collect();
        let output = output.into_iter().map(|words| words.join(" ")).collect::<Vec<_>>().join("\n");
        for line in expected {
            ensure!(output.contains(line.trim()), "{client}: no {line:?} in\n{output}");
        }
        Ok(())
    };
    shows("meshctl", &expected("0.5", "64MiB"))?;
    shows("docker", &expected("0.5", "64MiB"))?;
    let task = c.wait_running("all", 1)?.pop().context("no task")?;
    let resources = &c.api("GET", &format!("/tasks/{}", task.id))?["Spec"]["Resources"];
    ensure!(resources["Limits"]["Pids"] == 20, "{resources}");
    // Update two limits with the Docker CLI. The service's other resource settings must stay
    // unchanged.
    c.docker("m1", "service update --detach --limit-memory 96m --limit-cpu 1 all")?.ok()?;
    eventually("the new limits", SOON, || {
        let now = c.running("all")?.pop().context("no task")?;
        ensure!(now.id != task.id, "the old task");
        Ok(())
    })?;
    shows("meshctl", &expected("1", "96MiB"))?;
    shows("docker", &expected("1", "96MiB"))
}
