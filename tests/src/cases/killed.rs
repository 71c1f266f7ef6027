//! Kills a node's daemon at any step of pulling, starting or removing a container. After the
//! restart the service must have exactly its desired tasks, and its removal must leave nothing.

use std::{
    collections::BTreeSet,
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use mesh_lab::{DaemonSignal, Lab};

use super::{
    churn::{dice, held, same},
    containers::push,
    group,
    images::no_images,
    restart::netns,
};
use crate::cluster::{Cluster, SOON, eventually, list, text};

group!("killed": a_daemon_may_die_at_any_step_of_a_container,
    a_daemon_may_die_at_any_moment_of_a_pull);

const NODE: &str = "w1";
const REPLICAS: usize = 2;
/// New rounds start for this long. Each round kills the daemon twice: once while containers start,
/// and once while they are removed.
const ROUNDS: Duration = Duration::from_secs(20);
/// Like [`ROUNDS`], for the case that kills the daemon once per round, during the image pull.
const PULLS: Duration = Duration::from_secs(8);
/// The number of downloaded bytes that count as one step.
const PIECE: u64 = 128 << 10;
/// The fractional part of the golden ratio, in thousandths. Its multiples modulo 1000 are spread
/// evenly, however many rounds there are.
const GOLDEN: u64 = 618;

/// The files, cgroups and links that the node has for its containers, excluding what the containers
/// write. Each item that appears or disappears is one step of a pull, start or removal.
type Things = BTreeSet<String>;

pub(super) fn things(c: &Cluster) -> Result<Things> {
    c.lab.inside(NODE, || Ok(list_things(c)))
}

/// Lists the node's [`Things`]. Must be called inside the node's network namespace.
fn list_things(c: &Cluster) -> Things {
    let (state, cgroup) = (c.lab.places().state_dir(NODE), c.lab.places().cgroup_of(NODE));
    let mut found = Things::new();
    for directory in [state.join("tasks"), state.join("volumes"), state.join("images"), cgroup] {
        list_below(&directory, 3, &mut found);
    }
    for download in fs::read_dir(state.join("images/tmp")).into_iter().flatten().flatten() {
        let pieces = download.metadata().map_or(0, |about| about.len() / PIECE);
        found.extend((0..pieces).map(|piece| format!("{:?} {piece}", download.file_name())));
    }
    let links = fs::read_to_string("/proc/thread-self/net/dev").unwrap_or_default();
    let names = links.lines().filter_map(|line| line.split_once(':'));
    found.extend(names.map(|(name, _)| name.trim().to_owned()));
    found
}

/// Adds the entries of `directory` to `found`, `levels` deep. Entries that vanish during the walk
/// are skipped.
fn list_below(directory: &Path, levels: u32, found: &mut Things) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        let written = ["root", "upper", "work", "_data"].iter().any(|name| path.ends_with(name));
        if levels > 1 && !written && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            list_below(&path, levels - 1, found);
        }
        // A cgroup's control files appear together with its directory.
        found.insert(path.display().to_string());
    }
}

/// Runs `done`, and kills and restarts the daemon after `steps` steps, or when `done` returns if
/// that is earlier. Returns the number of steps observed.
pub(super) fn dies_after(
    c: &Cluster,
    steps: u64,
    done: impl FnOnce() -> Result<()> + Send,
) -> Result<u64> {
    thread::scope(|scope| {
        let mut last = things(c)?;
        let done = scope.spawn(done);
        let seen = c.lab.inside(NODE, || {
            let mut seen = 0;
            while seen < steps && !done.is_finished() {
                let now = list_things(c);
                seen += now.symmetric_difference(&last).count() as u64;
                last = now;
            }
            Ok(seen)
        })?;
        c.lab.end_daemon(NODE, DaemonSignal::Kill)?;
        c.lab.start(NODE)?;
        done.join().map_err(|_| anyhow!("a panic"))??;
        Ok(seen)
    })
}

/// Creates the service, with every kind of resource that a container can have on its node.
fn start(c: &Cluster) -> Result<()> {
    let line = format!(
        "service create --detach --name box --replicas {REPLICAS} --network app --publish 8080:80 \
         --mount target=/own --hostname {{{{.Task.Name}}}} --restart-delay 100ms --constraint \
         node.hostname=={NODE} nginx"
    );
    c.docker("m1", &line)?.ok()?;
    c.wait_running("box", REPLICAS).map(drop)
}

/// Checks that the node runs exactly the service's tasks, and that each answers with its own name.
fn all_answer(c: &Cluster, from: &Path) -> Result<()> {
    let tasks = c.wait_running("box", REPLICAS)?;
    let wanted: BTreeSet<_> =
        tasks.iter().map(|task| format!("{}.{}", task.name, task.id)).collect();
    let mut answered = BTreeSet::new();
    for task in &tasks {
        let address = task.addresses.get("app").context("a task without an address")?;
        let said = Lab::inside_netns(from, || {
            let mut stream = TcpStream::connect((address.as_str(), 80))?;
            stream.set_read_timeout(Some(SOON))?;
            stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
            let mut said = String::new();
            stream.read_to_string(&mut said)?;
            Ok(said)
        })?;
        let by = said.lines().find_map(|line| line.strip_prefix("X-Served-By: "));
        answered.insert(by.context("no name of a task")?.trim().to_owned());
    }
    ensure!(answered == wanted, "{answered:?} answered, not {wanted:?}");
    let containers = c.lab.call(NODE, "GET", "/containers/json", None)?;
    let names = list(&containers).iter().filter_map(|one| text(&one["Names"][0]));
    let run: BTreeSet<_> = names.map(|name| name.trim_start_matches('/').to_owned()).collect();
    ensure!(run == wanted, "{run:?} run on the node, not {wanted:?}");
    Ok(())
}

/// The baseline: everything that exists apart from the service under test.
struct Rest<'a> {
    c: &'a Cluster,
    /// What the node holds without the service.
    things: Things,
    /// The network namespace of a task that sends requests to the service's tasks.
    asker: PathBuf,
}

impl<'a> Rest<'a> {
    fn new(c: &'a Cluster) -> Result<Self> {
        eventually("nodes that hold nothing", SOON, || {
            let clean = |held: &String| !held.lines().any(|line| line.starts_with("mv"));
            ensure!(held(c)?.values().all(clean), "earlier tasks are there");
            Ok(())
        })?;
        let things = things(c)?;
        c.network("app")?;
        c.service("--name asker --network app --constraint node.role==manager", "sleep infinity")?;
        Ok(Self { c, things, asker: netns(c, &c.wait_running("asker", 1)?[0])? })
    }

    fn all_answer(&self) -> Result<()> {
        eventually("all tasks to answer", SOON, || all_answer(self.c, &self.asker))
    }

    /// Removes the service, and waits until the node is back at the baseline.
    fn end(&self) -> Result<()> {
        self.c.docker("m1", "service rm box")?.ok()?;
        eventually("nothing to be left on the node", SOON, || self.is_alone())
    }

    /// Fails if the node differs from the baseline.
    fn is_alone(&self) -> Result<()> {
        let (now, before) = (things(self.c)?, &self.things);
        let (more, gone): (Vec<_>, Vec<_>) =
            (now.difference(before).collect(), before.difference(&now).collect());
        ensure!(now == *before, "more {more:#?}, gone {gone:#?}");
        Ok(())
    }
}

fn a_daemon_may_die_at_any_step_of_a_container(c: &Cluster) -> Result<()> {
    let mut dice = dice()?;
    push(c, "nginx")?;
    c.docker(NODE, "pull nginx")?.ok()?;
    let rest = Rest::new(c)?;
    let before = held(c)?.remove(NODE).unwrap_or_default();
    // An uninterrupted start and removal measure how many steps each has.
    let starts = dies_after(c, u64::MAX, || start(c))?;
    let ends = dies_after(c, u64::MAX, || rest.end())?;
    println!("    {starts} steps to start, {ends} to end");
    // The restarted daemon may not have learned yet that it no longer needs the network.
    let all = eventually("the maps to be as before", SOON, || {
        let all = held(c)?;
        let mut entries = all[NODE].lines().filter(|line| line.starts_with("{\"key\""));
        ensure!(entries.all(|entry| before.contains(entry)), "{}", all[NODE]);
        Ok(all)
    })?;
    let (begin, first) = (Instant::now(), dice.below(1000));
    let mut deaths = 0;
    while begin.elapsed() < ROUNDS {
        let mut next = |steps: u64| {
            deaths += 1;
            (first + deaths * GOLDEN) % 1000 * steps / 1000
        };
        let (start_at, end_at) = (next(starts), next(ends));
        let killed = dies_after(c, start_at, || start(c))
            .and_then(|_| rest.all_answer())
            .and_then(|()| dies_after(c, end_at, || rest.end()));
        killed.with_context(|| {
            format!("killed {start_at} steps after the order, {end_at} after rm")
        })?;
    }
    println!("    {deaths} deaths in {:.1?}", begin.elapsed());
    eventually("nothing to be left", SOON, || same(&all, &held(c)?))
}

/// The service triggers the pull, and its containers start afterwards.
fn a_daemon_may_die_at_any_moment_of_a_pull(c: &Cluster) -> Result<()> {
    let mut dice = dice()?;
    push(c, "nginx")?;
    c.docker(NODE, "pull nginx")?.ok()?;
    no_images(c)?;
    let rest = Rest::new(c)?;
    let dies_after = |steps| {
        let seen = dies_after(c, steps, || start(c))?;
        rest.all_answer()?;
        c.docker("m1", "service rm box")?.ok()?;
        no_images(c)?;
        eventually("nothing to be left on the node", SOON, || rest.is_alone())?;
        Ok::<_, anyhow::Error>(seen)
    };
    let steps = dies_after(u64::MAX)?;
    println!("    {steps} steps to pull and start");
    let all = held(c)?;
    let (begin, first) = (Instant::now(), dice.below(1000));
    let mut deaths = 0;
    while begin.elapsed() < PULLS {
        deaths += 1;
        let at = (first + deaths * GOLDEN) % 1000 * steps / 1000;
        dies_after(at).with_context(|| format!("killed {at} steps after the order"))?;
    }
    println!("    {deaths} deaths in {:.1?}", begin.elapsed());
    eventually("nothing to be left", SOON, || same(&all, &held(c)?))
}
