//! The output of tasks, collected from all nodes.

use std::{
    io::{BufRead, BufReader, Read},
    process::{Child, Stdio},
    sync::Arc,
    thread,
};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;

use super::group;
use crate::cluster::{Cluster, SOON, eventually, run};

group!("logs": both_clients_show_the_output_of_all_nodes, a_single_tasks_output_is_shown,
    an_exited_tasks_output_is_shown, follow_includes_replacement_tasks,
    a_slow_reader_gets_a_count_of_missed_lines, a_node_that_does_not_answer_is_named);

/// A client that follows logs. Dropping it kills the process.
struct Follower {
    child: Child,
    lines: Arc<Mutex<Vec<String>>>,
    errors: Arc<Mutex<Vec<String>>>,
}

/// Collects the lines of a stream in the background, as they arrive.
fn collect(stream: impl Read + Send + 'static) -> Arc<Mutex<Vec<String>>> {
    let lines: Arc<Mutex<Vec<String>>> = Arc::default();
    let seen = Arc::clone(&lines);
    thread::spawn(move || {
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            seen.lock().push(line);
        }
    });
    lines
}

impl Follower {
    fn start(c: &Cluster, program: &str, node: &str, line: &str) -> Result<Self> {
        let program =
            if program == "docker" { "docker".into() } else { c.lab.meshctl().to_owned() };
        let mut command = c.host_command(program, node);
        command.args(line.split_whitespace()).stdin(Stdio::null()).stdout(Stdio::piped());
        let mut child = command.stderr(Stdio::piped()).spawn().context("start a client")?;
        let lines = collect(child.stdout.take().context("no output")?);
        let errors = collect(child.stderr.take().context("no standard error")?);
        Ok(Self { child, lines, errors })
    }

    fn lines(&self) -> Vec<String> {
        self.lines.lock().clone()
    }

    fn errors(&self) -> Vec<String> {
        self.errors.lock().clone()
    }

    fn wait_for(&self, words: &[&str]) -> Result<()> {
        eventually(&format!("a line with {words:?}"), SOON, || {
            let lines = self.lines();
            let has = |line: &String| words.iter().all(|word| line.contains(word));
            ensure!(lines.iter().any(has), "{lines:?}");
            Ok(())
        })
    }

    fn wait_end(mut self) -> Result<Vec<String>> {
        eventually("the client to end", SOON, || {
            let ended = self.child.try_wait()?.context("still running")?;
            ensure!(ended.success(), "{ended}: {:?}", self.errors());
            Ok(())
        })?;
        Ok(self.lines())
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Creates a service whose tasks print two lines with their node's name to stdout and one line to
/// stderr, and then keep running.
fn create_printers(c: &Cluster, options: &[&str]) -> Result<()> {
    let script =
        "echo one from $MESH_NODE; echo two from $MESH_NODE; echo oops >&2; sleep infinity";
    c.service_args(options, &["sh", "-c", script])
}

/// Waits until the logs of `target` have `count` lines on stdout.
fn wait_lines(c: &Cluster, target: &str, count: usize) -> Result<()> {
    eventually(&format!("{count} lines of {target}"), SOON, || {
        let raw = c.meshctl("m1", &format!("service logs --raw {target}"))?.ok()?;
        ensure!(raw.lines().count() == count, "{raw}");
        Ok(())
    })
}

fn both_clients_show_the_output_of_all_nodes(c: &Cluster) -> Result<()> {
    create_printers(c, &["--name", "all", "--mode", "global"])?;
    c.wait_running("all", 5)?;
    wait_lines(c, "all", 10)?;
    for (client, node) in [("docker", "m2"), ("meshctl", "m3")] {
        let logs = |options: &str| {
            let line = format!("service logs {options} all");
            if client == "docker" { c.docker(node, &line) } else { c.meshctl(node, &line) }
        };
        let all = logs("")?;
        ensure!(all.status == 0, "{client}: {}", all.stderr);
        for node in ["m1", "m2", "m3", "w1", "w2"] {
            let line = all.stdout.lines().find(|line| line.ends_with(&format!("one from {node}")));
            let line =
                line.with_context(|| format!("{client}: nothing of {node}:\n{}", all.stdout))?;
            ensure!(line.starts_with("all.") && line.contains(&format!("@{node}")), "{line}");
        }
        ensure!(all.stderr.lines().filter(|line| line.ends_with("| oops")).count() == 5);
        // `--tail 1` shows each task's last line, whichever stream it was on.
        let last = logs("--tail 1")?;
        let count = last.stdout.lines().count() + last.stderr.lines().count();
        ensure!(count == 5, "{client} --tail 1: {last:?}");
        let raw = logs("--raw")?.ok()?;
        ensure!(raw.lines().all(|line| line.contains(" from ")) && !raw.contains('|'), "{raw}");
        let timed = logs("--timestamps --raw")?.ok()?;
        ensure!(timed.lines().all(|line| line.starts_with("20")), "{timed}");
        let mut sorted: Vec<_> = timed.lines().collect();
        sorted.sort_unstable();
        ensure!(sorted == timed.lines().collect::<Vec<_>>(), "{client}: out of order:\n{timed}");
        ensure!(logs("--since 2100-01-01T00:00:00Z")?.ok()?.is_empty(), "{client} --since");
        ensure!(!logs("--since 10m")?.ok()?.is_empty(), "{client} --since 10m");
        let details = logs("--details")?.ok()?;
        let has_node_id = details.contains("com.docker.swarm.node.id=");
        // Docker's CLI hides the log attributes that it interprets itself, including the node id.
        // So with `--details`, only `meshctl` prints that id.
        ensure!(has_node_id == (client == "meshctl"), "{client} --details: {details}");
        logs("--tail some")?.refused(&["tail"])?;
    }
    c.docker("m1", "service logs nosuch")?.refused(&["no such", "nosuch"])?;
    c.meshctl("m1", "service logs nosuch")?.refused(&["no such", "nosuch"])
}

fn a_single_tasks_output_is_shown(c: &Cluster) -> Result<()> {
    create_printers(c, &["--name", "pair", "--replicas", "2"])?;
    let tasks = c.wait_running("pair", 2)?;
    wait_lines(c, "pair", 4)?;
    for task in &tasks {
        let expected = format!("one from {0}\ntwo from {0}", task.node);
        for target in [&task.id, &task.name] {
            let line = format!("service logs --raw {target}");
            ensure!(c.docker("m3", &line)?.ok()? == expected, "docker {line}");
            ensure!(c.meshctl("m2", &line)?.ok()? == expected, "meshctl {line}");
        }
    }
    Ok(())
}

fn an_exited_tasks_output_is_shown(c: &Cluster) -> Result<()> {
    let mut create = c.host_command(c.lab.meshctl().to_owned(), "m1");
    create.args(["service", "create", "--detach", "--name", "brief", "--runtime", "process"]);
    create.args(["--restart-condition", "none", "--", "sh", "-c", "echo last words; exit 3"]);
    run(create, b"")?.ok()?;
    eventually("the process to exit", SOON, || {
        let tasks = c.tasks("brief")?;
        ensure!(tasks.iter().any(|task| task.state == "failed"), "{tasks:?}");
        Ok(())
    })?;
    let task = c.tasks("brief")?.pop().context("no task")?;
    for target in ["brief", "brief.1", &task.id] {
        let line = format!("service logs --raw {target}");
        ensure!(c.docker("m2", &line)?.ok()? == "last words", "docker {line}");
        ensure!(c.meshctl("m1", &line)?.ok()? == "last words", "meshctl {line}");
    }
    // Following a task that has exited returns without waiting for more output.
    let line = format!("service logs --raw --follow {}", task.id);
    let lines = Follower::start(c, "meshctl", "m1", &line)?.wait_end()?;
    ensure!(lines == ["last words"], "{lines:?}");
    Ok(())
}

fn follow_includes_replacement_tasks(c: &Cluster) -> Result<()> {
    let options = ["--name", "tick", "--replicas", "1", "--restart-delay", "100ms"];
    let script = "echo begun as $MESH_TASK; read line < /tmp/mesh-tick-$MESH_TASK; echo $line";
    let script = format!("mkfifo /tmp/mesh-tick-$MESH_TASK; {script}");
    c.service_args(&options, &["sh", "-c", &script])?;
    let first = c.wait_running("tick", 1)?.pop().context("no task")?;
    let all = Follower::start(c, "docker", "m2", "service logs --follow --raw tick")?;
    let place = Follower::start(c, "meshctl", "m3", "service logs -f tick.1")?;
    all.wait_for(&["begun as", &first.id])?;
    place.wait_for(&["begun as", &first.id])?;
    let send_line = |id: &str| {
        let name = format!("/tmp/mesh-tick-tick.1.{id}");
        std::fs::write(&name, "good bye\n").and_then(|()| std::fs::remove_file(name))
    };
    send_line(&first.id)?;
    all.wait_for(&["good bye"])?;
    let second = eventually("a successor", SOON, || {
        c.running("tick")?.into_iter().find(|task| task.id != first.id).context("none yet")
    })?;
    all.wait_for(&["begun as", &second.id])?;
    place.wait_for(&["begun as", &second.id])?;
    c.meshctl("m1", "service rm tick")?.ok()?;
    let lines = place.wait_end()?;
    ensure!(lines.iter().filter(|line| line.contains("begun as")).count() == 2, "{lines:?}");
    all.wait_end()?;
    let _ = std::fs::remove_file(format!("/tmp/mesh-tick-tick.1.{}", second.id));
    Ok(())
}

/// The task prints 5,000 lines at once into a log that holds about a hundred. Any reader falls
/// behind, and must be told how many lines it missed.
fn a_slow_reader_gets_a_count_of_missed_lines(c: &Cluster) -> Result<()> {
    const LINES: usize = 5000;
    let options = "--name burst --constraint node.hostname==w1 --log-driver json-file \
                   --log-opt max-size=8k";
    let fifo = "/tmp/mesh-burst-$MESH_TASK_ID";
    let script = format!(
        "mkfifo {fifo}; echo begun; read go < {fifo}; rm {fifo}; seq 2 {LINES}; sleep infinity"
    );
    c.service_args(&options.split_whitespace().collect::<Vec<_>>(), &["sh", "-c", &script])?;
    let task = c.wait_running("burst", 1)?.pop().context("no task")?;
    let readers = [
        Follower::start(c, "docker", "m2", "service logs --follow burst")?,
        Follower::start(c, "meshctl", "m1", "service logs --follow burst")?,
        Follower::start(c, "docker", "w1", &format!("logs --follow burst.1.{}", task.id))?,
    ];
    readers.iter().try_for_each(|reader| reader.wait_for(&["begun"]))?;
    std::fs::write(format!("/tmp/mesh-burst-{}", task.id), "go\n")?;
    let missing = |line: &String| -> Option<usize> {
        line.split_once("[mesh: ")?.1.split(' ').next()?.parse().ok()
    };
    readers.iter().try_for_each(|reader| {
        eventually("each line to be shown or counted as missing", SOON, || {
            let (printed, errors) = (reader.lines().len(), reader.errors());
            let missed: usize = errors.iter().filter_map(missing).sum();
            ensure!(printed + missed == LINES, "{printed} lines and {errors:?}");
            Ok(())
        })
    })
}

fn a_node_that_does_not_answer_is_named(c: &Cluster) -> Result<()> {
    let options = ["--name", "all", "--mode", "global"];
    let script = "rm -f /tmp/mesh-more-$MESH_NODE; mkfifo /tmp/mesh-more-$MESH_NODE; \
        echo one from $MESH_NODE; while read line < /tmp/mesh-more-$MESH_NODE; do echo $line; done";
    c.service_args(&options, &["sh", "-c", script])?;
    c.wait_running("all", 5)?;
    wait_lines(c, "all", 5)?;
    let follow = Follower::start(c, "docker", "m1", "service logs -f --raw all")?;
    follow.wait_for(&["one from w2"])?;
    c.lab.end_daemon("w2", mesh_lab::DaemonSignal::Kill)?;
    let reported = check_w2_reported(c);
    let result = std::fs::write("/tmp/mesh-more-w2", "meanwhile\n");
    c.lab.start("w2")?;
    reported?;
    result?;
    wait_lines(c, "all", 6)?;
    // The node's stream resumes where it broke off: no line is missing or repeated.
    follow.wait_for(&["meanwhile"])?;
    let lines = follow.lines();
    ensure!(lines.iter().filter(|line| line.contains("one from w2")).count() == 1, "{lines:?}");
    for node in ["m1", "m2", "m3", "w1", "w2"] {
        std::fs::remove_file(format!("/tmp/mesh-more-{node}"))?;
    }
    Ok(())
}

fn check_w2_reported(c: &Cluster) -> Result<()> {
    for (client, result) in [
        ("docker", c.docker("m1", "service logs all")?),
        ("meshctl", c.meshctl("m2", "service logs all")?),
    ] {
        ensure!(result.stdout.contains("one from w1"), "{client}: {result:?}");
        ensure!(!result.stdout.contains("one from w2"), "{client}: {result:?}");
        result.refused(&["incomplete", "w2"])?;
    }
    Ok(())
}
