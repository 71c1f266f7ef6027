//! The container commands of the stock CLI on a node's own socket, on managers and workers alike.

use std::{
    collections::BTreeSet,
    io::{Read as _, Write as _},
    process::Stdio,
    thread,
};

use anyhow::{Context, Result, ensure};

use super::{containers::push, group};
use crate::cluster::{Cluster, SOON, eventually};

group!("node_containers": ids_and_names_agree_everywhere, inspect_shows_mounts_and_health,
    commands_and_terminals_reach_containers, attach_relays_output_and_status,
    a_manually_stopped_container_is_replaced, tasks_can_be_inspected_from_any_manager,
    unused_objects_are_pruned);

/// Creates a busybox service on one node that runs `script`, and returns its container's id.
fn run_on(c: &Cluster, node: &str, name: &str, options: &str, script: &str) -> Result<String> {
    push(c, "busybox")?;
    let line = format!(
        "service create --detach --name {name} --constraint node.hostname=={node} {options}"
    );
    let args = line.split_whitespace().chain(["busybox", "sh", "-c", script]);
    c.client("docker", "m1", &args.collect::<Vec<_>>())?.ok()?;
    c.wait_running(name, 1)?;
    container(c, node, name)
}

fn container(c: &Cluster, node: &str, service: &str) -> Result<String> {
    let label = format!("label=com.docker.swarm.service.name={service}");
    eventually("its container", SOON, || {
        let ids = c.docker(node, &format!("ps -q --no-trunc -f {label}"))?.ok()?;
        ensure!(ids.lines().count() == 1, "{ids:?}");
        Ok(ids)
    })
}

fn ids_and_names_agree_everywhere(c: &Cluster) -> Result<()> {
    let id = run_on(c, "w1", "box", "", "echo hello; exec sleep 1d")?;
    let task = &c.api("GET", "/tasks/box.1")?;
    let of_task = &task["Status"]["ContainerStatus"]["ContainerID"];
    ensure!(*of_task == *id, "{of_task} is shown as {id}");
    let name = format!("box.1.{}", task["ID"].as_str().context("no id")?);
    for needle in [&id, &id[..8], &name, &format!("/{name}")] {
        let output = c.docker("w1", &format!("inspect -f {{{{.Name}}}} {needle}"))?.ok()?;
        ensure!(output == format!("/{name}"), "{needle} is {output}");
    }
    let row =
        c.docker("w1", "ps --format {{.Names}}|{{.Image}}|{{.Status}}|{{.Networks}}")?.ok()?;
    ensure!(row.starts_with(&format!("{name}|busybox:latest|Up ")), "{row}");
    ensure!(c.docker("w1", &format!("logs {id}"))?.ok()? == "hello", "its output");
    // Each node knows only its own containers.
    c.docker("w2", &format!("inspect {id}"))?.refused(&["no such"])?;
    ensure!(c.docker("w2", "ps -aq -f name=box")?.ok()?.is_empty(), "it is on w1");
    let (image, user) = ("{{.Image}}", "{{.State.Running}} {{.Config.WorkingDir}}");
    let output = c.client("docker", "w1", &["inspect", "-f", &format!("{image} {user}"), &id])?;
    ensure!(output.clone().ok()?.starts_with("sha256:"), "{output:?}");
    Ok(())
}

fn inspect_shows_mounts_and_health(c: &Cluster) -> Result<()> {
    let options = "--mount type=volume,source=data,target=/data --health-interval 1s";
    let id = run_on(c, "w1", "box", &format!("{options} --health-cmd true"), "sleep 1d")?;
    let inspect = |what: &str| {
        c.client("docker", "w1", &["inspect", "-f", &format!("{{{{json .{what}}}}}"), &id])?.ok()
    };
    let check = inspect("Config.Healthcheck")?;
    ensure!(check == r#"{"Test":["CMD-SHELL","true"],"Interval":1000000000}"#, "{check}");
    let place = c.docker("w1", "volume inspect -f {{.Mountpoint}} data")?.ok()?;
    let mounts = inspect("Mounts")?;
    ensure!(mounts.contains(&format!(r#""Source":"{place}""#)), "{mounts}");
    eventually("five health checks", SOON, || {
        let tests = inspect("State.Health.Log")?.matches(r#""ExitCode":0"#).count();
        ensure!(tests == 5, "{tests} are listed");
        Ok(())
    })?;
    Ok(())
}

/// Runs a client in a terminal that `script(1)` provides, and returns all its output. For each pair
/// in `keys`, the second string is typed once the first has appeared in the output.
fn run_in_terminal(
    c: &Cluster,
    node: &str,
    program: &str,
    line: &str,
    keys: &[(&str, &str)],
) -> Result<String> {
    let program = if program == "meshctl" { c.lab.meshctl().to_owned() } else { program.into() };
    let line = format!("stty rows 33 cols 99; {} {line}", program.display());
    let mut command = c.host_command("script".into(), node);
    command.args(["--quiet", "--return", "--command", &line, "/dev/null"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().context("start script(1)")?;
    let (mut stdin, mut stdout) = (child.stdin.take(), child.stdout.take().context("no output")?);
    let (mut output, mut from) = (String::new(), 0);
    let mut keys = keys.iter();
    let mut next = keys.next();
    let mut chunk = [0; 4096];
    loop {
        while let Some((after, input)) = next
            && let Some(at) = output[from..].find(after)
        {
            from += at + after.len();
            stdin.as_mut().context("no input")?.write_all(input.as_bytes())?;
            next = keys.next();
        }
        let length = stdout.read(&mut chunk)?;
        if length == 0 {
            break;
        }
        output.push_str(&String::from_utf8_lossy(&chunk[..length]));
    }
    let status = child.wait()?;
    Ok(format!("{output}\nexit {:?}", status.code()))
}

fn commands_and_terminals_reach_containers(c: &Cluster) -> Result<()> {
    let id = run_on(c, "w1", "box", "", "sleep 1d")?;
    let args = [
        "exec",
        "-e",
        "A=1",
        "-w",
        "/tmp",
        "-u",
        "1:1",
        &id,
        "sh",
        "-c",
        "id -u; pwd; \
                  echo $A; echo oops >&2; exit 4",
    ];
    let result = c.client("docker", "w1", &args)?;
    ensure!(
        (result.status, &*result.stdout, &*result.stderr) == (4, "1\n/tmp\n1\n", "oops\n"),
        "{result:?}"
    );
    c.docker("w1", &format!("exec {id} nosuch"))?.refused(&["executable file not found"])?;
    c.docker("w1", &format!("exec -d {id} nosuch"))?.refused(&["executable file not found"])?;
    let detached = c.docker("w1", &format!("exec -d {id} touch /left-here"))?;
    detached.ok()?;
    eventually("the detached command's file", SOON, || {
        c.docker("w1", &format!("exec {id} ls /left-here"))?.ok()
    })?;
    for (node, program, line) in [
        ("w1", "docker", format!("exec -it {id} sh")),
        ("m1", "meshctl", "task exec -it box.1 -- sh".to_owned()),
    ] {
        let keys = [
            ("# ", "stty size; tty\n"),
            // The test types Ctrl-C as soon as it sees 42, so one awk process both prints 42 and
            // then waits. With two separate commands, Ctrl-C could arrive between them and
            // interrupt neither.
            ("/dev/pts/", "awk 'BEGIN { print 6 * 7 } { }'\n"),
            ("42", "\x03"),
            ("# ", "exit 5\n"),
        ];
        let output = run_in_terminal(c, node, program, &line, &keys)?;
        ensure!(output.contains("33 99") && output.contains("/dev/pts/"), "{program}: {output}");
        ensure!(output.ends_with("exit Some(5)"), "{program}: {output}");
    }
    Ok(())
}

fn attach_relays_output_and_status(c: &Cluster) -> Result<()> {
    let script = "until [ -e /end ]; do echo tick; sleep 0.2; done; exit 6";
    let id = run_on(c, "w1", "talk", "--restart-condition none", script)?;
    let attached = thread::scope(|scope| {
        let attached = scope.spawn(|| c.docker("w1", &format!("attach --no-stdin {id}")));
        eventually("the client to attach", SOON, || {
            let events = "events --since 10m --until 0s --filter event=attach";
            ensure!(!c.docker("w1", events)?.ok()?.is_empty(), "no attach event");
            Ok(())
        })?;
        // Creating `/end` makes the container's main process exit, which kills `touch` if it is
        // still running. Use `-d`, so that `docker exec` succeeds even then.
        c.docker("w1", &format!("exec -d {id} touch /end"))?.ok()?;
        attached.join().map_err(|_| anyhow::anyhow!("attach panicked"))?
    })?;
    ensure!(attached.status == 6 && attached.stdout.starts_with("tick\n"), "{attached:?}");
    let id = run_on(c, "w1", "term", "--tty", "tty; exec sleep 1d")?;
    eventually("its terminal", SOON, || {
        let output = c.docker("w1", &format!("logs {id}"))?.ok()?;
        ensure!(output.starts_with("/dev/pts/"), "{output:?}");
        Ok(())
    })
}

fn a_manually_stopped_container_is_replaced(c: &Cluster) -> Result<()> {
    let id = run_on(c, "w1", "box", "--stop-grace-period 1s --restart-delay 0s", "exec sleep 1d")?;
    let top = c.docker("w1", &format!("top {id}"))?.ok()?;
    ensure!(top.lines().count() == 2 && top.contains("sleep 1d"), "{top}");
    let stats = c.docker("w1", &format!("stats --no-stream --format {{{{.PIDs}}}} {id}"))?.ok()?;
    ensure!(stats == "1", "{stats} processes");
    c.docker("w1", &format!("rm {id}"))?.refused(&["container is running"])?;
    c.docker("w1", &format!("stop {id}"))?.ok()?;
    let next = eventually("its successor", SOON, || {
        let next = container(c, "w1", "box")?;
        ensure!(next != id, "{id} still runs");
        Ok(next)
    })?;
    let code = c.docker("w1", &format!("wait {id}"))?.ok()?;
    ensure!(code == "143" || code == "137", "{code}");
    c.docker("w1", &format!("rm {id}"))?.ok()?;
    c.docker("w1", &format!("inspect {id}"))?.refused(&["no such"])?;
    c.docker("w1", &format!("restart {next}"))?.ok()?;
    eventually("another container", SOON, || {
        ensure!(container(c, "w1", "box")? != next, "{next} still runs");
        Ok(())
    })?;
    c.docker("w1", "container prune -f")?.ok()?;
    ensure!(c.docker("w1", "ps -aq -f status=exited")?.ok()?.is_empty(), "something is left");
    let events = "events --since 10m --until 0s --filter type=container --format {{.Action}}";
    let output = c.meshctl("w1", events)?.ok()?;
    for action in ["create", "start", "die", "stop"] {
        ensure!(output.lines().any(|line| line == action), "no {action}: {output}");
    }
    Ok(())
}

fn tasks_can_be_inspected_from_any_manager(c: &Cluster) -> Result<()> {
    run_on(c, "w2", "box", "", "echo hello; exec sleep 1d")?;
    let output = c.meshctl("m1", "task logs --raw box.1")?.ok()?;
    ensure!(output == "hello", "{output}");
    let stats = c.meshctl("m1", "task stats --format {{.Node}}|{{.PIDs}} box.1")?.ok()?;
    ensure!(stats == "w2|1", "{stats}");
    let user = c.meshctl("m1", "task exec -u 1 box.1 -- id -u")?.ok()?;
    ensure!(user == "1", "{user}");
    for (command, status) in [("nosuch", 127), ("/etc/passwd", 126)] {
        let result = c.meshctl("m1", &format!("task exec box.1 -- {command}"))?;
        ensure!(result.status == status && result.stderr.contains(command), "{result:?}");
    }
    Ok(())
}

/// As in Docker, `system prune` removes stopped containers and unused networks. `--all` adds unused
/// images, and `--volumes` adds anonymous volumes.
fn unused_objects_are_pruned(c: &Cluster) -> Result<()> {
    eventually("the removal of earlier containers", SOON, || {
        c.docker("m1", "system prune --all --force")?.ok()?;
        let holds = c.docker("m1", "ps --all --quiet")?.ok()?;
        ensure!(holds.is_empty(), "{holds}");
        Ok(())
    })?;
    for name in ["kept", "unused"] {
        c.network(name)?;
    }
    let options = "--network kept --mount source=used,target=/used";
    run_on(c, "m1", "stays", options, "exec sleep 1d")?;
    let once = "service create --detach --name once --restart-condition none --constraint \
                node.hostname==m1 busybox true";
    c.docker("m1", once)?.ok()?;
    let ended = eventually("a container that ended", SOON, || {
        let ended = c.docker("m1", "ps -aq --no-trunc -f status=exited -f name=once")?.ok()?;
        ensure!(ended.len() == 64, "{ended:?}");
        Ok(ended)
    })?;
    push(c, "redis")?;
    c.docker("m1", "pull redis")?.ok()?;
    c.docker("m1", "volume create named")?.ok()?;
    let nameless = c.docker("m1", "volume create")?.ok()?;
    let lines_of = |what: &str| -> Result<BTreeSet<String>> {
        Ok(c.docker("m1", what)?.ok()?.lines().map(str::to_owned).collect())
    };
    let all = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>();
    let (networks, images) = ("network ls --format {{.Name}}", "image ls --format {{.Repository}}");

    // Nothing is ten years old, so nothing is removed. A day would not do: the test images are
    // cached, and keep the date on which they were made.
    let none = c.docker("m1", "system prune --all --force --filter until=87600h")?.ok()?;
    ensure!(none == "Total reclaimed space: 0B", "{none}");
    let output = c.docker("m1", "system prune --force")?.ok()?;
    let expected =
        format!("Deleted Containers:\n{ended}\n\nDeleted Networks:\nunused\n\nTotal recl");
    ensure!(output.starts_with(&expected), "{output}");
    ensure!(lines_of("ps -aq --no-trunc")?.len() == 1, "another container");
    ensure!(
        lines_of(networks)? == all(&["bridge", "host", "ingress", "kept", "none"]),
        "{:?}",
        lines_of(networks)
    );
    ensure!(lines_of(images)? == all(&["busybox", "redis"]), "{:?}", lines_of(images));
    ensure!(lines_of("volume ls -q")?.contains(&nameless), "a volume was pruned without --volumes");

    let output = c.docker("m1", "system prune --all --volumes --force")?.ok()?;
    let expected = format!("Deleted Volumes:\n{nameless}\n\nDeleted Images:\nuntagged: redis");
    ensure!(output.starts_with(&expected) && !output.contains("busybox"), "{output}");
    ensure!(output.contains("\nuntagged: redis:latest\n") && output.contains("\ndeleted: sha256:"));
    let reclaimed = output.lines().last().unwrap_or_default();
    ensure!(reclaimed.ends_with("MB"), "the image took more than {reclaimed}");
    ensure!(lines_of(images)? == all(&["busybox"]), "{:?}", lines_of(images));
    ensure!(lines_of("volume ls -q")? == all(&["named", "used"]), "{:?}", lines_of("volume ls -q"));
    c.docker("m1", "system df")?.ok()?;
    // Pruning also works on a worker, which has no networks to prune.
    c.docker("w1", "system prune --all --volumes --force")?.ok()?;
    c.docker("m1", "volume rm named")?.ok()?;
    c.docker("m1", "service rm stays")?.ok()?;
    eventually("the volume to be free", SOON, || c.docker("m1", "volume rm used")?.ok()).map(drop)
}
