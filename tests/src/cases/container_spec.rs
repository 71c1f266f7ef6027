//! Container options of a service, set with the stock CLI and checked from inside the container.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use super::{
    containers::{push, sh},
    group,
    out_of_memory::{only_mesh_has_a_low_oom_score, small_processes_are_killed_before_mesh},
};
use crate::cluster::{Cluster, SOON, Task, eventually};

group!("container_spec": a_container_is_confined_as_its_spec_requires,
    an_init_and_no_new_privileges, an_update_changes_the_confinement,
    an_image_by_id_reaches_its_node_by_name, templates_are_filled_in_on_the_node,
    invalid_options_are_refused, a_device_needs_a_node_that_allows_it,
    only_mesh_has_a_low_oom_score, small_processes_are_killed_before_mesh);

/// Returns a field of `/proc/PID/status`.
fn field<'a>(status: &'a str, name: &str) -> &'a str {
    let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    line.unwrap_or_default().trim()
}

/// The same restrictions apply to the container's main process and to a process started by exec.
fn a_container_is_confined_as_its_spec_requires(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    c.docker(
        "m1",
        "service create --detach --name held --user 65534:65534 --group 44 --read-only \
         --host db:10.9.9.9 --cap-drop ALL --cap-add NET_RAW --sysctl net.core.somaxconn=77 \
         --sysctl kernel.shmmax=4097 --ulimit nofile=100:200 --oom-score-adj 321 \
         busybox sleep 1d",
    )?
    .ok()?;
    c.wait_running("held", 1)?;
    let own = sh(c, "held.1", "cat /proc/1/status")?;
    let joined = sh(c, "held.1", "cat /proc/self/status")?;
    for status in [&own, &joined] {
        ensure!(field(status, "Uid").starts_with("65534"), "{status}");
        ensure!(field(status, "Groups") == "44 65534", "{status}");
        ensure!(field(status, "CapBnd") == "0000000000002000", "{status}");
        ensure!(field(status, "CapEff") == "0000000000000000", "{status}");
        ensure!(field(status, "Seccomp") == "2", "{status}");
    }
    for process in ["1", "self"] {
        let limits = sh(c, "held.1", &format!("grep 'open files' /proc/{process}/limits"))?;
        let numbers: Vec<&str> = limits.split_whitespace().skip(3).take(2).collect();
        ensure!(numbers == ["100", "200"], "{limits}");
        let score = sh(c, "held.1", &format!("cat /proc/{process}/oom_score_adj"))?;
        ensure!(score.trim() == "321", "{score}");
    }
    let sysctls = sh(c, "held.1", "cat /proc/sys/net/core/somaxconn /proc/sys/kernel/shmmax")?;
    ensure!(sysctls.split_whitespace().eq(["77", "4097"]), "{sysctls}");
    let hosts = sh(c, "held.1", "grep -w db /etc/hosts")?;
    ensure!(hosts.split_whitespace().eq(["10.9.9.9", "db"]), "{hosts}");
    c.in_task("held.1", &["touch", "/here"])?.refused(&["Read-only file system"])
}

/// A task with a device runs only on a node that allows the device. A later update to
/// `--privileged`, which no node allows, must be refused and leave the task running.
fn a_device_needs_a_node_that_allows_it(c: &Cluster) -> Result<()> {
    let restart = |options: &[&str]| {
        c.lab.replace_daemon("w1", &c.lab.meshctl().with_file_name("meshd"), options)?;
        c.wait_node("m1", "w1", "Ready")
    };
    push(c, "busybox")?;
    let line = "service create --detach --name sensor --label mesh.devices=/dev/zero:/dev/sensor \
                --init busybox sleep 1d";
    c.docker("m1", line)?.ok()?;
    eventually("its task to name the missing setting", SOON, || {
        let output = c.docker("m1", "service ps --no-trunc sensor")?.ok()?;
        ensure!(output.contains("/dev/zero not in allow_devices"), "{output}");
        Ok(())
    })?;
    restart(&["--allow-devices", "/dev/zero"])?;
    let result = (|| {
        let tasks = c.wait_running("sensor", 1)?;
        ensure!(tasks[0].node == "w1", "{tasks:?}");
        let node = c.meshctl("m1", "node inspect --pretty w1")?.ok()?;
        ensure!(node.contains("/dev/zero"), "{node}");
        let update = c.meshctl("m1", "service update --detach --privileged sensor")?;
        update.refused(&["allow_privileged not set"])?;
        sh(c, "sensor.1", "test -c /dev/sensor").map(drop)
    })();
    restart(&[])?;
    result
}

/// With `--init` the service's command must not run as PID 1, and with `no-new-privileges` it must
/// be unable to gain privileges.
fn an_init_and_no_new_privileges(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    c.meshctl(
        "m1",
        "service create --detach --name tight --init --security-opt no-new-privileges \
         --security-opt seccomp=unconfined busybox sleep 1d",
    )?
    .ok()?;
    c.wait_running("tight", 1)?;
    let first = sh(c, "tight.1", "cat /proc/1/status; cat /proc/1/cmdline")?;
    ensure!(field(&first, "Name") != "sleep", "no init: {first}");
    let own = sh(c, "tight.1", "cat /proc/$(pidof sleep)/status")?;
    ensure!(field(&own, "NoNewPrivs") == "1" && field(&own, "Seccomp") == "0", "{own}");
    // The init process adopts an orphan and reaps it.
    sh(c, "tight.1", "(sleep 0.1 &) ")?;
    eventually("the orphan to be collected", SOON, || {
        let states = sh(c, "tight.1", "grep State /proc/[0-9]*/status")?;
        ensure!(!states.contains("zombie"), "{states}");
        Ok(())
    })
}

fn an_image_by_id_reaches_its_node_by_name(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    c.docker("m1", "pull --quiet busybox")?.ok()?;
    let id = c.docker("m1", "image inspect --format {{.Id}} busybox")?.ok()?;
    let options = "--constraint node.hostname==m1 --host me:host-gateway --init";
    for (name, image) in [("long", &id[..]), ("short", &id["sha256:".len()..][..12])] {
        let create = format!("service create --detach --name {name} {options} {image} sleep 1d");
        c.docker("m1", &create)?.ok()?;
    }
    c.wait_running("long", 1)?;
    c.wait_running("short", 1)?;
    let answer = sh(c, "short.1", "busybox ping -c 1 -W 5 me")?;
    ensure!(answer.contains("from 192.0.2.11"), "{answer}");
    Ok(())
}

fn an_update_changes_the_confinement(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    c.docker(
        "m1",
        "service create --detach --name changed --read-only --cap-add NET_ADMIN \
         --host db:10.9.9.9 --ulimit nofile=100 busybox sleep 1d",
    )?
    .ok()?;
    let replaced = |old: Vec<Task>| {
        let old: BTreeSet<String> = old.into_iter().map(|task| task.id).collect();
        c.wait_replaced("changed", 1, &old, SOON)
    };
    let old = c.wait_running("changed", 1)?;
    // Before the update, the task must have the default capabilities plus NET_ADMIN. `--read-only`
    // must not remove any.
    let before = sh(c, "changed.1", "cat /proc/1/status")?;
    ensure!(field(&before, "CapBnd") == "00000000a80435fb", "{before}");
    c.docker(
        "m1",
        "service update --detach --read-only=false --cap-drop NET_ADMIN --cap-drop CHOWN \
         --host-rm db --host-add db:10.8.8.8 --ulimit-rm nofile --user 7 changed",
    )?
    .ok()?;
    replaced(old)?;
    let after = sh(c, "changed.1", "cat /proc/1/status; grep db /etc/hosts")?;
    ensure!(field(&after, "CapBnd") == "00000000a80425fa", "{after}");
    ensure!(field(&after, "Uid").starts_with('7') && after.contains("10.8.8.8"), "{after}");
    ensure!(!after.contains("10.9.9.9"), "{after}");
    let old = c.wait_running("changed", 1)?;
    c.meshctl("m1", "service update --detach --cap-add chown --user root --host-rm db changed")?
        .ok()?;
    replaced(old)?;
    let last = sh(c, "changed.1", "touch /here && cat /proc/1/status /etc/hosts")?;
    ensure!(field(&last, "CapBnd") == "00000000a80425fb" && !last.contains("10.8.8.8"), "{last}");
    Ok(())
}

fn templates_are_filled_in_on_the_node(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    let create = [
        "service",
        "create",
        "--detach",
        "--name",
        "filled",
        "--replicas",
        "2",
        "--label",
        "com.example.tier=front",
        "--hostname",
        "{{.Service.Name}}-{{.Task.Slot}}",
        "--env",
        "WHERE={{.Node.Hostname}} {{index .Service.Labels \"com.example.tier\"}}",
        "busybox",
        "sleep",
        "1d",
    ];
    c.client("docker", "m1", &create)?.ok()?;
    for task in c.wait_running("filled", 2)? {
        let output = sh(c, &task.id, "hostname; echo $WHERE; grep filled /etc/hosts | wc -l")?;
        let lines: Vec<&str> = output.lines().collect();
        ensure!(lines[0].starts_with("filled-"), "{output}");
        ensure!(lines[1] == format!("{} front", task.node), "{output}");
    }
    c.client("docker", "m1", &["service", "create", "--env", "A={{.Task.Slto}}", "busybox"])?
        .refused(&["column 3", ".Task.Slto", ".Task.Slot"])
}

fn invalid_options_are_refused(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    for (flags, words) in [
        ("--cap-add NET_FOO busybox", ["CAP_NET_FOO", "capabilities(7)"]),
        ("--sysctl net.ipv4.conf.all.rp_filter=1 busybox", ["rp_filter", "needs 0"]),
        ("--oom-score-adj 5000 busybox", ["5000", "1000"]),
        ("--read-only --container-label mesh.runtime=process host true", ["--read-only", "image"]),
    ] {
        c.docker("m1", &format!("service create --detach {flags}"))?.refused(&words)?;
    }
    // Only the task's node can detect that this ulimit is too high. Setting it fails for both the
    // init process and the task's own process. The init process must not exit before the task's
    // process has reported the reason.
    let flags = "--init --ulimit nofile=4000000000 --replicas 12 --restart-condition none";
    c.meshctl("m1", &format!("service create --detach --name greedy {flags} busybox true"))?
        .ok()?;
    eventually("all tasks to fail with the reason", SOON, || {
        let errors: Vec<_> = c.tasks("greedy")?.into_iter().map(|task| task.error).collect();
        let explained = errors.iter().filter(|error| error.contains("(fs.nr_open)")).count();
        ensure!(explained == 12, "{errors:?}");
        Ok(())
    })
}
