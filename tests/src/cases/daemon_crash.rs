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
    churn::{check_same, resources, seeded_rng},
    containers::push,
    group,
    images::remove_all_images,
    restart::netns,
};
use crate::cluster::{Cluster, SOON, eventually, list, text};

group!("daemon_crash": a_daemon_may_die_at_any_step_of_a_container,
    a_daemon_may_die_at_any_moment_of_a_pull);

const NODE: &str = "w1";
const REPLICAS: usize = 2;
/// For how long the case starts new rounds. Each round kills the daemon twice: once while
/// containers start, and once while they are removed.
const ROUNDS: Duration = Duration::from_secs(20);
/// For how long the image pull case starts new rounds. Each round kills the daemon once, during a
/// pull.
const PULLS: Duration = Duration::from_secs(8);
/// The number of downloaded bytes that count as one step of a pull. The daemon is killed after a
/// chosen number of steps.
const PIECE: u64 = 128 << 10;
/// The fractional part of the golden ratio, in thousandths. Its multiples modulo 1000 choose when
/// to kill the daemon, because they are spread evenly for any number of kills.
const GOLDEN: u64 = 618;

/// The files, cgroups and links that the node has for its containers, excluding what the containers
/// write. Each item that appears or disappears is one step of a pull, start or removal.
type Artifacts = BTreeSet<String>;

pub(super) fn artifacts(c: &Cluster) -> Result<Artifacts> {
    c.lab.inside(NODE, || Ok(list_artifacts(c)))
}

/// Lists the node's [`Artifacts`]. Must be called inside the node's network namespace.
fn list_artifacts(c: &Cluster) -> Artifacts {
    let (state, cgroup) = (c.lab.places().state_dir(NODE), c.lab.places().cgroup_of(NODE));
    let mut found = Artifacts::new();
    for directory in [state.join("tasks"), state.join("volumes"), state.join("images"), cgroup] {
        list_below(&directory, 3, &mut found);
    }
    for download in fs::read_dir(state.join("images/tmp")).into_iter().flatten().flatten() {
        let pieces = download.metadata().map_or(0, |metadata| metadata.len() / PIECE);
        found.extend((0..pieces).map(|piece| format!("{:?} {piece}", download.file_name())));
    }
    let links = fs::read_to_string("/proc/thread-self/net/dev").unwrap_or_default();
    let names = links.lines().filter_map(|line| line.split_once(':'));
    found.extend(names.map(|(name, _)| name.trim().to_owned()));
    found
}

/// Adds the entries of `directory` to `found`, `levels` deep. Entries that vanish during the walk
/// are skipped.
fn list_below(directory: &Path, levels: u32, found: &mut Artifacts) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        let written = ["root", "upper", "work", "_data"].iter().any(|name| path.ends_with(name));
        if levels > 1 && !written && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            list_below(&path, levels - 1, found);
        }
        found.insert(path.display().to_string());
    }
}

/// Runs `work`, and kills and restarts the daemon after `steps` steps, or when `work` returns if
/// that is earlier. A step is a file, cgroup or link that appears or disappears. Returns the number
/// of steps observed.
pub(super) fn kill_daemon_after(
    c: &Cluster,
    steps: u64,
    work: impl FnOnce() -> Result<()> + Send,
) -> Result<u64> {
    thread::scope(|scope| {
        let mut last = artifacts(c)?;
        let work = scope.spawn(work);
        let seen = c.lab.inside(NODE, || {
            let mut seen = 0;
            while seen < steps && !work.is_finished() {
                let now = list_artifacts(c);
                seen += now.symmetric_difference(&last).count() as u64;
                last = now;
            }
            Ok(seen)
        })?;
        c.lab.end_daemon(NODE, DaemonSignal::Kill)?;
        c.lab.start(NODE)?;
        work.join().map_err(|_| anyhow!("a thread panicked"))??;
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
        let response = Lab::inside_netns(from, || {
            let mut stream = TcpStream::connect((address.as_str(), 80))?;
            stream.set_read_timeout(Some(SOON))?;
            stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
            let mut response = String::new();
            stream.read_to_string(&mut response)?;
            Ok(response)
        })?;
        let by = response.lines().find_map(|line| line.strip_prefix("X-Served-By: "));
        answered.insert(by.context("the response names no task")?.trim().to_owned());
    }
    ensure!(answered == wanted, "{answered:?} answered, not {wanted:?}");
    let containers = c.lab.call(NODE, "GET", "/containers/json", None)?;
    let names = list(&containers).iter().filter_map(|one| text(&one["Names"][0]));
    let run: BTreeSet<_> = names.map(|name| name.trim_start_matches('/').to_owned()).collect();
    ensure!(run == wanted, "{run:?} run on the node, not {wanted:?}");
    Ok(())
}

/// The test's environment before the service under test is created. The node must return to this
/// state once the service is removed.
struct Baseline<'a> {
    c: &'a Cluster,
    /// The node's files, cgroups and interfaces while the service does not exist.
    artifacts: Artifacts,
    /// The network namespace of a task that sends requests to the service's tasks.
    client_netns: PathBuf,
}

impl<'a> Baseline<'a> {
    fn new(c: &'a Cluster) -> Result<Self> {
        eventually("the nodes to be empty", SOON, || {
            let clean = |resources: &String| !resources.lines().any(|line| line.starts_with("mv"));
            ensure!(resources(c)?.values().all(clean), "earlier tasks are there");
            Ok(())
        })?;
        let artifacts = artifacts(c)?;
        c.network("app")?;
        c.service("--name asker --network app --constraint node.role==manager", "sleep infinity")?;
        Ok(Self { c, artifacts, client_netns: netns(c, &c.wait_running("asker", 1)?[0])? })
    }

    fn all_answer(&self) -> Result<()> {
        eventually("all tasks to answer", SOON, || all_answer(self.c, &self.client_netns))
    }

    /// Removes the service, and waits until the node is back at the baseline.
    fn end(&self) -> Result<()> {
        self.c.docker("m1", "service rm box")?.ok()?;
        eventually("nothing to be left on the node", SOON, || self.check_restored())
    }

    /// Fails if the node differs from the baseline.
    fn check_restored(&self) -> Result<()> {
        let (now, before) = (artifacts(self.c)?, &self.artifacts);
        let (added, removed): (Vec<_>, Vec<_>) =
            (now.difference(before).collect(), before.difference(&now).collect());
        ensure!(now == *before, "added {added:#?}, removed {removed:#?}");
        Ok(())
    }
}

fn a_daemon_may_die_at_any_step_of_a_container(c: &Cluster) -> Result<()> {
    let mut rng = seeded_rng()?;
    push(c, "nginx")?;
    c.docker(NODE, "pull nginx")?.ok()?;
    let baseline = Baseline::new(c)?;
    let before = resources(c)?.remove(NODE).unwrap_or_default();
    // First start and remove the service without interruption, to count the steps at which the
    // daemon can be killed.
    let starts = kill_daemon_after(c, u64::MAX, || start(c))?;
    let ends = kill_daemon_after(c, u64::MAX, || baseline.end())?;
    println!("    {starts} steps to start, {ends} to end");
    // Wait until the removed service's network is gone from the BPF maps. The restarted daemon may
    // not have learned yet that it no longer needs that network.
    let all = eventually("the maps to be as before", SOON, || {
        let all = resources(c)?;
        let mut entries = all[NODE].lines().filter(|line| line.starts_with("{\"key\""));
        ensure!(entries.all(|entry| before.contains(entry)), "{}", all[NODE]);
        Ok(all)
    })?;
    let (begin, first) = (Instant::now(), rng.below(1000));
    let mut kills = 0;
    while begin.elapsed() < ROUNDS {
        let mut next = |steps: u64| {
            kills += 1;
            (first + kills * GOLDEN) % 1000 * steps / 1000
        };
        let (start_at, end_at) = (next(starts), next(ends));
        let killed = kill_daemon_after(c, start_at, || start(c))
            .and_then(|_| baseline.all_answer())
            .and_then(|()| kill_daemon_after(c, end_at, || baseline.end()));
        killed
            .with_context(|| format!("killed {start_at} steps after create, {end_at} after rm"))?;
    }
    println!("    {kills} kills in {:.1?}", begin.elapsed());
    eventually("nothing to be left", SOON, || check_same(&all, &resources(c)?))
}

/// Creating a service makes the node pull its image, and the daemon is killed during that pull. The
/// containers must still start after the restart.
fn a_daemon_may_die_at_any_moment_of_a_pull(c: &Cluster) -> Result<()> {
    let mut rng = seeded_rng()?;
    push(c, "nginx")?;
    c.docker(NODE, "pull nginx")?.ok()?;
    remove_all_images(c)?;
    let baseline = Baseline::new(c)?;
    let kill_daemon_after = |steps| {
        let seen = kill_daemon_after(c, steps, || start(c))?;
        baseline.all_answer()?;
        c.docker("m1", "service rm box")?.ok()?;
        remove_all_images(c)?;
        eventually("nothing to be left on the node", SOON, || baseline.check_restored())?;
        Ok::<_, anyhow::Error>(seen)
    };
    let steps = kill_daemon_after(u64::MAX)?;
    println!("    {steps} steps to pull and start");
    let all = resources(c)?;
    let (begin, first) = (Instant::now(), rng.below(1000));
    let mut kills = 0;
    while begin.elapsed() < PULLS {
        kills += 1;
        let step = (first + kills * GOLDEN) % 1000 * steps / 1000;
        kill_daemon_after(step).with_context(|| format!("killed {step} steps after create"))?;
    }
    println!("    {kills} kills in {:.1?}", begin.elapsed());
    eventually("nothing to be left", SOON, || check_same(&all, &resources(c)?))
}
