//! Tests the event stream, with both `docker` and `meshctl`, on any manager.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Stdio},
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};

use super::group;
use crate::cluster::{Cluster, SOON, eventually};

group!("events": events_are_streamed_live, past_events_are_replayed_and_the_stream_ends,
    the_stream_ends_when_its_manager_is_demoted, networks_that_nothing_uses_are_pruned,
    connecting_a_task_is_refused_with_the_remedy, disk_usage_and_info_are_reported);

/// A client that watches events, and the lines that it has printed so far.
struct Watch {
    child: Child,
    printed: Arc<Mutex<Vec<String>>>,
}

impl Watch {
    fn start(c: &Cluster, client: &str, node: &str, line: &str) -> Result<Self> {
        let program = if client == "meshctl" { c.lab.meshctl().to_owned() } else { client.into() };
        let mut command = c.host_command(program, node);
        command.args(line.split_whitespace()).stdout(Stdio::piped());
        let mut child = command.spawn().context("start the client")?;
        let out = child.stdout.take().context("no output")?;
        let printed = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::clone(&printed);
        thread::spawn(move || {
            for line in BufReader::new(out).lines().map_while(Result::ok) {
                if let Ok(mut printed) = shared.lock() {
                    printed.push(line);
                }
            }
        });
        Ok(Self { child, printed })
    }

    fn printed(&self) -> Vec<String> {
        self.printed.lock().map(|printed| printed.clone()).unwrap_or_default()
    }

    /// Waits for a line that has all of these words.
    fn wait_for_line(&self, words: &[&str]) -> Result<()> {
        eventually(&format!("an event with {words:?}"), SOON, || {
            let printed = self.printed();
            let has = |line: &String| words.iter().all(|word| line.contains(word));
            ensure!(printed.iter().any(has), "{printed:#?}");
            Ok(())
        })
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Creates networks until the watcher reports one. This proves that it is subscribed, so it will
/// miss no later event.
fn wait_subscribed(c: &Cluster, watch: &Watch, name: &str) -> Result<()> {
    let mut number = 0;
    eventually("the first event", SOON, || {
        number += 1;
        c.network(&format!("{name}{number}"))?;
        ensure!(watch.printed().iter().any(|line| line.contains(name)), "{:?}", watch.printed());
        Ok(())
    })
}

fn events_are_streamed_live(c: &Cluster) -> Result<()> {
    let stock = Watch::start(c, "docker", "m2", "events")?;
    let own =
        Watch::start(c, "meshctl", "m3", "events --filter type=service --filter type=network")?;
    let tasks = Watch::start(
        c,
        "meshctl",
        "m1",
        "events --filter type=task --filter type=network --format json",
    )?;
    for watch in [&stock, &own, &tasks] {
        wait_subscribed(c, watch, "tune")?;
    }
    c.service("--name web --replicas 1", "sleep infinity")?;
    c.scale("web", 2)?;

    // Two changes of one object within 20 ms would make a single event.
    c.meshctl("m1", "node update --availability pause w1")?.ok()?;
    let paused = stock.wait_for_line(&["node update", "name=w1", "availability.new=pause"]);
    c.meshctl("m1", "node update --availability active w1")?.ok()?;
    paused?;

    c.meshctl("m1", "service rm web")?.ok()?;
    for watch in [&stock, &own] {
        watch.wait_for_line(&["service create", "name=web"])?;
        watch.wait_for_line(&["service update", "replicas.old=1", "replicas.new=2"])?;
        watch.wait_for_line(&["service remove", "name=web"])?;
    }
    ensure!(!own.printed().iter().any(|line| line.contains(" node ")), "{:?}", own.printed());
    ensure!(!stock.printed().iter().any(|line| line.contains(" task ")), "{:?}", stock.printed());
    tasks.wait_for_line(&[r#""Type":"task""#, r#""state.new":"running""#, r#""name":"web.2."#])?;
    Ok(())
}

fn past_events_are_replayed_and_the_stream_ends(c: &Cluster) -> Result<()> {
    c.network("before")?;
    for (client, node) in [("meshctl", "m1"), ("docker", "m1"), ("meshctl", "m3")] {
        eventually("past events", SOON, || {
            let begin = Instant::now();
            let line = ["events", "--since", "1m", "--until", "0s", "--filter", "network=before"];
            let printed = c.client(client, node, &line)?.ok()?;
            ensure!(printed.contains("network create"), "{client} on {node}: {printed:?}");
            ensure!(printed.lines().count() == 1, "{printed}");
            ensure!(begin.elapsed() < Duration::from_secs(5), "the stream did not end by itself");
            Ok(())
        })?;
    }
    for (line, words) in [
        ("events --filter colour=red", "invalid filter"),
        ("events --since yesterday", "yesterday"),
    ] {
        c.meshctl("m1", line)?.refused(&[words])?;
        c.docker("m1", line)?.refused(&[words])?;
    }
    // A worker reports only its own events.
    let events = c.meshctl("w1", "events --since 1h --until 0s --filter type=service")?.ok()?;
    ensure!(events.is_empty(), "{events}");
    Ok(())
}

fn the_stream_ends_when_its_manager_is_demoted(c: &Cluster) -> Result<()> {
    let mut watch = Watch::start(c, "meshctl", "m3", "events")?;
    wait_subscribed(c, &watch, "office")?;
    c.meshctl("m1", "node demote m3")?.ok()?;
    let ended =
        eventually("the stream to end", SOON, || watch.child.try_wait()?.context("still running"));
    c.meshctl("m1", "node promote m3")?.ok()?;
    c.wait_node("m1", "m3", "Reachable")?;
    ended.map(drop)
}

fn networks_that_nothing_uses_are_pruned(c: &Cluster) -> Result<()> {
    let names =
        |c: &Cluster| -> Result<String> { c.meshctl("m1", "network ls --format {{.Name}}")?.ok() };
    c.network("used")?;
    c.network("idle")?;
    c.network("--label keep=yes kept")?;
    c.service("--name web --network used", "sleep infinity")?;
    c.meshctl("m1", "network prune")?.refused(&["nothing was removed"])?;
    let old = c.meshctl("m1", "network prune --force --filter until=10m")?.ok()?;
    ensure!(old.is_empty() && names(c)?.contains("idle"), "{old}");
    let printed = c.meshctl("m1", "network prune --force --filter label!=keep")?.ok()?;
    ensure!(printed.contains("Deleted Networks:") && printed.contains("idle"), "{printed}");
    let left = names(c)?;
    ensure!(left.contains("used") && left.contains("kept") && left.contains("ingress"), "{left}");
    let printed = c.docker("m1", "network prune --force")?.ok()?;
    ensure!(printed.contains("kept") && !printed.contains("used"), "{printed}");
    ensure!(names(c)?.contains("used"), "{}", names(c)?);
    Ok(())
}

fn connecting_a_task_is_refused_with_the_remedy(c: &Cluster) -> Result<()> {
    c.network("app")?;
    c.service("--name web --replicas 1", "sleep infinity")?;
    let remedy = "service update --network-add app web";
    c.docker("m1", "network connect app web.1")?.refused(&["a task of service web", remedy])?;
    c.docker("m1", "network disconnect app web.1")?.refused(&["--network-rm app web"])?;
    c.docker("m1", "network connect app nobody")?.refused(&["no such container: nobody"])?;
    c.docker("m1", "network connect nowhere web.1")?.refused(&["network nowhere not found"])?;
    c.meshctl("m1", "network connect app web.1")?.refused(&["network-add"])
}

fn disk_usage_and_info_are_reported(c: &Cluster) -> Result<()> {
    c.service("--name all --mode global", "sleep infinity")?;
    for node in ["m1", "w1"] {
        let printed = c.docker(node, "system df")?.ok()?;
        let row =
            |kind: &str| printed.lines().find(|line| line.starts_with(kind)).unwrap_or_default();
        ensure!(row("Containers").contains(" 1 "), "{node}: {printed}");
        ensure!(row("Local Volumes").contains(" 0 "), "{node}: {printed}");
        let printed = c.meshctl(node, "system df -v --format {{.Type}}|{{.Name}}")?.ok()?;
        ensure!(
            printed.contains("daemon|raft") && printed.contains("daemon|state"),
            "{node}: {printed}"
        );
        let info = c.docker(node, "info")?;
        ensure!(!info.stdout.contains("WARNING") && !info.stderr.contains("WARNING"), "{info:?}");
        let managers = if node == "m1" { "Managers: 3" } else { "Is Manager: false" };
        ensure!(info.stdout.contains(managers), "{}", info.stdout);
    }
    Ok(())
}
