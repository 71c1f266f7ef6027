//! Reports a job's progress and waits for the job to finish.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use mesh_api::{JobStatus, Service, Task};

use super::{
    release::Release,
    task_state::{POLL_INTERVAL, limit_failure, preparation},
};
use crate::client::{Client, filter_query};

/// The state of a job's current run.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Run {
    /// The job is still running. The text describes its progress.
    InProgress(String),
    /// All tasks succeeded.
    Complete,
    /// The job has ended and some of its tasks failed. The text says why.
    Failed(String),
}

/// Formats a run's progress: `2/5 completed`.
pub(crate) fn completed(run: &JobStatus) -> String {
    format!("{}/{} completed", run.completed_tasks, run.total_tasks)
}

/// Returns the newest error among the tasks of a job's current run. A task's error is ignored if
/// another attempt in the same slot (or on the same node, for a global job) has completed.
pub(crate) fn problem<'a>(
    run: &JobStatus,
    tasks: impl Iterator<Item = &'a Task>,
) -> Option<String> {
    let mut places: BTreeMap<_, Vec<&Task>> = BTreeMap::new();
    for task in tasks.filter(|task| task.job_iteration == Some(run.job_iteration)) {
        places.entry(task.slot.ok_or(&task.node_id)).or_default().push(task);
    }
    places.retain(|_, tasks| tasks.iter().all(|task| task.status.state != "complete"));
    let with_errors = places.into_values().flatten().filter(|task| !task.status.err.is_empty());
    with_errors.max_by_key(|task| task.version.index).map(|task| task.status.err.clone())
}

/// Fetches the tasks of the current run.
async fn tasks(client: &Client, service: &Service) -> Result<Vec<Task>> {
    let filters = [format!("service={}", service.id), "_up-to-date=true".to_owned()];
    client.get(&format!("/tasks?{}", filter_query(&filters)?)).await
}

/// Fetches the state of the current run. Returns `None` if the service is not a job.
pub(crate) async fn current_run(client: &Client, service: &Service) -> Result<Option<Run>> {
    let Some(run) = &service.job_status else { return Ok(None) };
    let JobStatus { total_tasks: total, completed_tasks: done, failed_tasks: failed, .. } = *run;
    if total == 0 && run.next_execution.is_empty() && service.spec["Mode"]["GlobalJob"].is_object()
    {
        return Ok(Some(Run::InProgress("no node is eligible yet".to_owned())));
    }
    if done == total {
        return Ok(Some(Run::Complete));
    }
    let tasks = tasks(client, service).await?;
    if let Some(why) = tasks.iter().find_map(limit_failure) {
        return Ok(Some(Run::Failed(why)));
    }

    let why = problem(run, tasks.iter()).or_else(|| tasks.iter().find_map(preparation));
    let why = why.map(|why| format!(": {why}")).unwrap_or_default();
    if done + failed < total {
        return Ok(Some(Run::InProgress(format!("{done} out of {total} complete{why}"))));
    }
    let name = service.spec["Name"].as_str().unwrap_or(&service.id);
    Ok(Some(Run::Failed(format!(
        "job {name}: {failed} of {total} tasks failed{why}; `meshctl service update --force \
         {name}` runs it again"
    ))))
}

/// Waits until a job is complete. Returns an error if the job ends with failed tasks.
///
/// If `target_states` includes a state before `complete`, the wait ends as soon as any task is in
/// one of `target_states`. One task suffices, because a job's tasks need not all run at once.
pub(super) async fn wait(
    client: &Client,
    release: &mut Release,
    target_states: &[&str],
    mut report: impl FnMut(String) -> Result<()>,
) -> Result<()> {
    let mut last = String::new();
    loop {
        let (service, _) = release.poll(client).await?;
        match current_run(client, &service).await? {
            Some(Run::InProgress(progress)) if progress == last => {}
            Some(Run::InProgress(progress)) => {
                report(format!("job progress: {progress}"))?;
                last = progress;
            }
            Some(Run::Failed(why)) => bail!(why),
            Some(Run::Complete) | None => return report("job complete".to_owned()),
        }
        let has_reached = |task: &Task| target_states.contains(&&*task.status.state);
        if target_states != ["complete"] && tasks(client, &service).await?.iter().any(has_reached) {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
