//! Runs each plan in a process of its own. The kernel sums CPU time by process, so the clients of
//! plans that run side by side could otherwise not be told apart.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{self, Command},
};

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

use super::{Plan, trial::Job, verdict::Results};

/// The environment variable that names the file with a child's [`Order`]. The child replaces the
/// order with its results.
pub(super) const JOB: &str = "MESH_TESTS_JOB";

#[derive(Serialize, Deserialize)]
struct Order {
    plan: String,
    cases: Vec<String>,
    meshctl: PathBuf,
}

/// Runs a job in a child process. If the process fails, all of the job's cases do.
pub(super) fn run(job: &Job<'_>, meshctl: &Path) -> Results {
    let plan = job.plan.name;
    let cases = job.cases.iter().map(|(name, _)| name.clone()).collect();
    let order = Order { plan: plan.to_owned(), cases, meshctl: meshctl.to_owned() };

    let file = env::temp_dir().join(format!("mesh-job-{}-{plan}", process::id()));
    let results = execute(&order, &file);
    let _ = fs::remove_file(&file);

    results.unwrap_or_else(|error| {
        if let Err(error) = job.lab_name().and_then(|lab| mesh_lab::down(&lab)) {
            println!("{error:#}");
        }

        // The lost results may have had a leak, which no second try may hide.
        let mut lost = Results::lost(format!("{plan}/lab/ends"), &error, order.cases);
        lost.failed.iter_mut().for_each(|failure| failure.conclusive = true);
        lost
    })
}

fn execute(order: &Order, file: &Path) -> Result<Results> {
    fs::write(file, serde_json::to_vec(order)?)
        .with_context(|| format!("write {}", file.display()))?;

    // This path stays valid when a build replaces the program.
    let status = Command::new("/proc/self/exe").env(JOB, file).status().context("start a plan")?;
    ensure!(status.success(), "the plan's process ended with {status}");

    Ok(serde_json::from_slice(&fs::read(file)?)?)
}

/// The child's program.
pub(super) fn serve(plans: &[Plan], file: &Path) -> Result<()> {
    let order: Order = serde_json::from_slice(&fs::read(file)?)?;
    let plan = plans.iter().find(|plan| plan.name == order.plan).context("no such plan")?;

    let job = Job::new(plan, |name| order.cases.iter().any(|case| case == name));
    let results = job.run(&order.meshctl);

    fs::write(file, serde_json::to_vec(&results)?)
        .with_context(|| format!("write {}", file.display()))
}
