//! Runs a plan's cases once, in a lab that is removed afterwards. A failed case may leave the lab
//! in any state, so the remaining cases get a new lab. Otherwise one failure would look like many.

use std::{
    cell::OnceCell,
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use mesh_lab::{Lab, LabName, Shapes, UpOptions, down, host::cgroup_root};
use xtask::{
    cost::{self, Cost},
    groups::LAB_START,
    timeline::{Kind, Timeline},
};

use super::{
    Case, Plan, Skipped, in_vm,
    verdict::{Failure, Results},
    watchdog::{TimedOut, Watchdog},
};
use crate::{
    cluster::{Cluster, SOON, eventually},
    wire::Wire,
};

/// The environment variable that leaves labs up for inspection.
pub(super) const KEEP_LABS: &str = "MESH_TESTS_KEEP";

/// The most labs that one plan may use. Each failed case costs a new lab. After this many failures
/// the run has failed anyway, and further labs would only make it longer.
const LABS_MAX: usize = 4;

/// A test plan with the cases that were selected from it.
pub(super) struct Job<'a> {
    pub(super) plan: &'a Plan,
    pub(super) cases: Vec<(String, Case)>,
}

impl<'a> Job<'a> {
    /// Selects the cases of a plan that `wanted` accepts.
    pub(super) fn new(plan: &'a Plan, wanted: impl Fn(&str) -> bool) -> Self {
        Self { plan, cases: plan.names().filter(|(name, _)| wanted(name)).collect() }
    }

    /// The prefix of lab names is configurable, so that several working trees can run tests on one
    /// machine without collisions.
    pub(super) fn lab_name(&self) -> Result<LabName> {
        let prefix = std::env::var("MESH_TESTS_LAB").unwrap_or_else(|_| "test".to_owned());
        format!("{prefix}-{}", self.plan.name).parse()
    }

    /// Runs the cases. If a lab does not come up, all remaining cases fail.
    pub(super) fn run(&self, meshctl: &Path) -> Results {
        let begin = Instant::now();
        let plan = self.plan.name;
        let mut results = Results::default();
        let mut rest = &self.cases[..];
        let leaves_lab_up = std::env::var_os(KEEP_LABS).is_some();
        let watchdog = Watchdog { step_timeout: self.plan.step_timeout };
        for lab in 1.. {
            let stop_on_failure = lab < LABS_MAX && !leaves_lab_up;
            let more = self
                .run_cases(meshctl, &mut rest, stop_on_failure, &watchdog)
                .unwrap_or_else(|e| {
                    let cases = std::mem::take(&mut rest).iter().map(|(name, _)| name.clone());
                    Results::lost(format!("{plan}/lab/comes-up"), &e, cases.collect())
                });
            results = results.and(more);
            if rest.is_empty() {
                break;
            }
        }
        let (passed, failed) = (results.passed.len(), results.failed.len());
        let took = begin.elapsed().as_secs_f64();
        println!("plan {plan}: {passed} passed, {failed} failed in {took:.1} s");
        results
    }

    /// Runs cases from the front of `rest` in a new lab, and removes them from `rest`. With
    /// `stop_on_failure`, it stops after the first failure.
    fn run_cases(
        &self,
        meshctl: &Path,
        rest: &mut &[(String, Case)],
        stop_on_failure: bool,
        watchdog: &Watchdog,
    ) -> Result<Results> {
        let (plan, timeline) = (self.plan, Timeline::inherited());
        let name = self.lab_name()?;
        let _span = timeline.begin(Kind::Lab, &name.to_string());
        down(&name).context("remove the lab of an earlier run")?;
        let clear_ingress = plan.clear.then_some(&"--clear-ingress");
        let options = UpOptions {
            topology: plan.topology,
            cluster: plan.cluster,
            meshctl: meshctl.to_owned(),
            meshd_args: plan
                .meshd_args
                .iter()
                .chain(clear_ingress)
                .map(|&arg| arg.to_owned())
                .collect(),
            registry: plan.registry,
        };
        let begin = Instant::now();
        let own = LabGuard(name.clone());
        let wire = OnceCell::new();
        let progress = |step: &str| {
            println!("  {}: {step}", plan.name);
            // Start the packet capture at the first progress report, when the machines exist but no
            // daemon runs yet.
            if !plan.clear {
                wire.get_or_init(|| Wire::tap(&name));
            }
        };
        let comes_up = format!("{}/lab/comes-up", plan.name);
        let shapes = plan.shapes.parse::<Shapes>()?.with_wire(plan.wire);
        let up = || Lab::up_shaped(&name, options, &shapes, &progress);
        let (lab, mut start) =
            cost::measure(cost::process_tree, || watchdog.step(&name, &comes_up, up));
        let lab = lab?;
        start.cpu += cpu_time(&lab);
        raise_cpu_weight(&lab)?;
        let cluster = Cluster::new(lab, plan.clear).with_ipv6(plan.ipv6);
        let cluster = cluster.with_wire(wire.into_inner().transpose()?);
        if in_vm() {
            watchdog.step(&name, &comes_up, || start_first_tasks(&cluster))?;
        }

        let (mut results, mut removed) = (Results::default(), false);
        while let Some(((case_name, case), others)) = rest.split_first() {
            let _span = timeline.begin(Kind::Case, case_name);
            let (result, cost) = cost::measure(
                || cost::process_tree() + cpu_time(&cluster.lab),
                || watchdog.step(&name, case_name, || run_case(&cluster, *case)),
            );

            removed = result.as_ref().is_err_and(|error| error.is::<TimedOut>());
            match &result {
                Ok(()) => results.record_cost(plan, case_name, cost),
                Err(error) if error.is::<Skipped>() => {
                    results.record_cost(plan, case_name, Cost::SKIPPED)
                }
                Err(_) => {}
            }
            results.record(case_name, cost.wall, result);

            *rest = others;
            if removed || (stop_on_failure && !results.failed.is_empty()) {
                break;
            }
        }
        // Wait until every frame that was captured on the underlay has been searched for plaintext,
        // even after a failed case. Skip that only if a case timed out, which removes the lab.
        let capture = cluster.wire().ok().filter(|_| !removed);
        let flushed = capture.map_or(Ok(()), |wire| wire.settle(&cluster.lab));
        let logs = cluster.logs();
        let wire = cluster.into_wire();
        let ((), removal) = cost::measure(cost::process_tree, || drop(own));
        results.record_cost(plan, &format!("{}/{LAB_START}", plan.name), start + removal);
        if let Some(mut wire) = wire {
            wire.stop();
            let name = |case| format!("{}/wire/{case}", plan.name);
            let searched = flushed.and(wire.searched());
            results.record(&name("is-searched"), begin.elapsed(), searched);
            let before = results.failed.len();
            results.record(&name("leaks-no-plaintext"), begin.elapsed(), wire.check_no_leak());
            // A plaintext leak fails the run even if a retry passes.
            results.failed[before..].iter_mut().for_each(|failure| failure.conclusive = true);
        }
        if !results.failed.is_empty() {
            println!("{logs}");
        }
        Ok(results)
    }
}

/// A node loads the tasks' programs for its first task. On the one emulated processor that all
/// nodes share, that takes longer than a case waits for its tasks.
fn start_first_tasks(cluster: &Cluster) -> Result<()> {
    cluster.create(&["--name", "first", "--mode", "global", "-p", "7:7"], &["sleep", "3600"])?;

    eventually("a first task on each node", 3 * SOON, || {
        let running = cluster.running("first")?.len();
        ensure!(running == cluster.lab.nodes().len(), "{running} run");
        Ok(())
    })?;

    cluster.empty()
}

/// The CPU time of all processes that have run in a lab's machines.
fn cpu_time(lab: &Lab) -> Duration {
    let stat = fs::read_to_string(lab.places().cgroup.join("cpu.stat")).unwrap_or_default();
    let micros = stat.lines().find_map(|line| line.strip_prefix("usage_usec ")?.parse().ok());
    Duration::from_micros(micros.unwrap_or(0))
}

impl Results {
    fn record_cost(&mut self, plan: &Plan, name: &str, cost: Cost) {
        let Cost { cpu, wall } = if plan.alone { cost } else { cost.side_by_side() };
        self.costs.insert(name.to_owned(), [cpu, wall]);
    }

    /// Records and prints the result of a case.
    fn record(&mut self, name: &str, took: Duration, result: Result<()>) {
        let took = took.as_secs_f64();
        match result {
            Ok(()) => {
                println!("test {name} ... ok ({took:.1} s)");
                self.passed.push(name.to_owned());
            }
            Err(e) if e.is::<Skipped>() => {
                println!("test {name} ... skipped: {e}");
                self.skipped.insert(name.to_owned(), e.to_string());
            }
            Err(e) => {
                println!("test {name} ... FAILED ({took:.1} s)\n    {e:#}");
                let (name, reason) = (name.to_owned(), format!("{e:#}"));
                let cases = vec![name.clone()];
                self.failed.push(Failure { name, reason, cases, conclusive: false });
            }
        }
    }
}

/// A guard that removes its lab when dropped.
struct LabGuard(LabName);

impl Drop for LabGuard {
    fn drop(&mut self) {
        if std::env::var_os(KEEP_LABS).is_some() {
            println!("lab {} is kept; `meshctl lab down --name {}` removes it", self.0, self.0);
            return;
        }
        if let Err(e) = down(&self.0) {
            println!("{e:#}");
        }
    }
}

/// Keeps a lab's containers from starving on a busy machine with cgroup v1. There, the containers
/// of all labs share one `cpu` cgroup, which by default gets no more CPU time than a single daemon.
fn raise_cpu_weight(lab: &Lab) -> Result<()> {
    const HIERARCHY: &str = "/sys/fs/cgroup/cpu";
    // Give the containers as much CPU weight as their competitors together: about 16 daemons, shims
    // and builds, with 1024 shares each.
    const SHARES: &str = "16384";
    if !Path::new(HIERARCHY).join("cpu.shares").exists() {
        return Ok(());
    }
    let own = Path::new(HIERARCHY).join(lab.places().cgroup.strip_prefix(cgroup_root()?)?);
    // The CPU weight is set on the parent cgroup, which all labs share. Create this lab's child
    // cgroup first. Otherwise another lab's teardown could find the parent empty and remove it,
    // together with the weight.
    fs::create_dir_all(&own).with_context(|| format!("create {}", own.display()))?;
    let shares = own.with_file_name("cpu.shares");
    fs::write(&shares, SHARES).with_context(|| format!("write {}", shares.display()))
}

fn run_case(cluster: &Cluster, case: Case) -> Result<()> {
    let result = catch_unwind(AssertUnwindSafe(|| (case.run)(cluster)))
        .unwrap_or_else(|panic| Err(anyhow!("panicked: {}", panic_message(&*panic))));
    // Always remove what the case created. An error in the cleanup is reported only if the case
    // itself passed.
    let cleaned = cluster.empty().context("clean up after the case");
    result.and(cleaned)
}

fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_default()
}
