//! Runs groups of test cases in labs, retries failed cases once, and prints a summary.

mod arguments;
mod child;
mod trial;
mod verdict;
mod watchdog;

use std::{
    env, fmt,
    path::Path,
    process::ExitCode,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use mesh_lab::Topology;
use xtask::timeline::Timeline;

use crate::cluster::{Cluster, binaries};
use arguments::Arguments;
use trial::{Job, KEEP_LABS};
use verdict::{Results, Verdict};

/// One test case.
#[derive(Debug, Clone, Copy)]
pub struct Case {
    /// What the case checks, in words.
    pub name: &'static str,
    /// Runs the case. It returns the error [`Skipped`] if it cannot run here.
    pub run: fn(&Cluster) -> Result<()>,
}

/// Why a case cannot run on this machine. A skipped case does not count as a failure.
#[derive(Debug)]
pub struct Skipped(pub String);

impl fmt::Display for Skipped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Skipped {}

/// Cases that belong together.
#[derive(Debug, Clone, Copy)]
pub struct Group {
    /// The first part of its cases' names.
    pub name: &'static str,
    /// Its cases, in order.
    pub cases: &'static [Case],
}

/// A lab's configuration and the cases that run in it.
#[derive(Debug)]
pub struct Plan {
    /// The plan's name, which prefixes its cases' names and is part of the lab's name.
    pub name: &'static str,
    /// How big the lab is.
    pub topology: Topology,
    /// Whether the lab's nodes form a cluster before the first case runs.
    pub cluster: bool,
    /// Extra command-line arguments for every daemon.
    pub meshd_args: &'static [&'static str],
    /// Whether the lab's networks, including `ingress`, are unencrypted.
    pub clear: bool,
    /// Whether `Cluster::network` creates dual-stack networks for this plan's cases.
    pub ipv6: bool,
    /// Whether this plan must run while no other plan does, because its cases measure time.
    pub alone: bool,
    /// Whether the lab runs an image registry from which its nodes pull.
    pub registry: bool,
    /// How the nodes are connected, as with `lab up --shape`.
    pub shapes: &'static str,
    /// Whether the lab's links behave like wires, as with `lab up --wire`.
    pub wire: bool,
    /// The timeout for one case, and for bringing the lab up.
    pub step_timeout: Duration,
    /// The groups of cases to run.
    pub groups: &'static [Group],
}

impl Plan {
    fn names(&self) -> impl Iterator<Item = (String, Case)> {
        self.groups.iter().flat_map(|group| {
            group.cases.iter().map(|case| {
                (format!("{}/{}/{}", self.name, group.name, case.name.replace(' ', "-")), *case)
            })
        })
    }
}

/// Whether this runs in one of the virtual machines of `cargo xtask test vm`.
#[must_use]
pub fn in_vm() -> bool {
    env::var_os(xtask::IN_VM).is_some()
}

/// Runs the cases that the command line selects, and returns a failure code if any fails. The plans
/// in `in_vms` need a virtual machine's kernel, and run only there. Those in `plans` run only on
/// the host.
pub fn run(in_vms: &[Plan], plans: &[Plan]) -> ExitCode {
    let (plans, elsewhere) = if in_vm() { (in_vms, &[][..]) } else { (plans, in_vms) };
    match run_plans(plans, elsewhere) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(e) => {
            eprintln!("{e:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the selected cases and returns whether the run passed.
fn run_plans(plans: &[Plan], elsewhere: &[Plan]) -> Result<bool> {
    if let Some(file) = env::var_os(child::JOB) {
        return child::serve(plans, file.as_ref()).map(|()| true);
    }

    let arguments = Arguments::parse(env::args().skip(1))?;
    let all = plans.iter().chain(elsewhere).flat_map(Plan::names);
    arguments.check_skips(&Vec::from_iter(all.map(|(name, _)| name)))?;
    let mut jobs: Vec<_> =
        plans.iter().map(|plan| Job::new(plan, |name| arguments.wants(name))).collect();
    jobs.retain(|job| !job.cases.is_empty());
    let elsewhere = elsewhere.iter().flat_map(Plan::names);
    let elsewhere: Vec<_> = elsewhere.filter(|(name, _)| arguments.wants(name)).collect();
    if arguments.list {
        for (name, _) in jobs.iter().flat_map(|job| &job.cases).chain(&elsewhere) {
            println!("{name}: test");
        }
        return Ok(true);
    }
    if env::var_os("MESH_TESTS_NO_LABS").is_some() {
        println!("lab tests skipped: MESH_TESTS_NO_LABS is set");
        return Ok(true);
    }
    if !mesh_lab::host::is_root() {
        println!("lab tests skipped: they need root, for network namespaces and BPF");
        return Ok(true);
    }
    if !elsewhere.is_empty() {
        println!("{} cases are left to `cargo xtask test vm`", elsewhere.len());
    }
    let begin = Instant::now();
    let verdict = match jobs.is_empty() {
        true => Verdict::new(Results::default(), None),
        false => {
            let meshctl = binaries().context("build the binaries under test")?;
            let first = run_jobs(&jobs, arguments.parallel_plans, &meshctl);
            let second = retry(plans, &first, &meshctl);
            Verdict::new(first, second)
        }
    };

    for (name, cost) in verdict.passes() {
        Timeline::inherited().pass(&format!("labs/{name}"), cost);
    }

    println!("\n{}", verdict.summary(begin.elapsed()));
    let closed = verdict.notes().close();
    Ok(verdict.is_success() && closed.inspect_err(|e| println!("{e:#}")).is_ok())
}

/// Runs each plan's selected cases once. Plans marked `alone` run one by one, after the others.
fn run_jobs(jobs: &[Job<'_>], parallelism: usize, meshctl: &Path) -> Results {
    let (alone, together): (Vec<_>, Vec<_>) = jobs.iter().partition(|job| job.plan.alone);
    let results = run_in_parallel(&together, parallelism, meshctl);
    alone.into_iter().map(|job| child::run(job, meshctl)).fold(results, Results::and)
}

/// Retries the failed cases one lab at a time, so that no other lab loads the machine.
fn retry(plans: &[Plan], first: &Results, meshctl: &Path) -> Option<Results> {
    let to_retry = first.to_retry();
    if to_retry.is_empty() || env::var_os(KEEP_LABS).is_some() {
        return None;
    }
    println!("\ntrying again, alone: {}", Vec::from_iter(to_retry.clone()).join(", "));
    // Rerun every plan that has a failure under its name, even if no case failed. The check of a
    // plan's packet capture is not a case, but can fail too.
    let has_retries =
        |plan: &&Plan| to_retry.iter().any(|name| name.split('/').next() == Some(plan.name));
    let jobs =
        plans.iter().filter(has_retries).map(|plan| Job::new(plan, |name| to_retry.contains(name)));
    Some(jobs.map(|job| child::run(&job, meshctl)).fold(Results::default(), Results::and))
}

/// Runs the jobs on `parallelism` threads, which take them from a shared queue.
fn run_in_parallel(jobs: &[&Job<'_>], parallelism: usize, meshctl: &Path) -> Results {
    let next = AtomicUsize::new(0);
    let work = || {
        let take = || jobs.get(next.fetch_add(1, Ordering::Relaxed));
        std::iter::from_fn(take)
            .map(|job| child::run(job, meshctl))
            .fold(Results::default(), Results::and)
    };
    thread::scope(|scope| {
        let threads: Vec<_> = (0..parallelism.min(jobs.len())).map(|_| scope.spawn(work)).collect();
        let joined = threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        joined.fold(Results::default(), Results::and)
    })
}
