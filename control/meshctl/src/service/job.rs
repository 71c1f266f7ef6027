//! How far a job is, and waiting for its end.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use mesh_api::{JobStatus, Service, Task};

use super::task_state::{POLL, preparation};
use crate::client::{Client, filter_query};

/// How the current run of a job stands.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Run {
    /// It goes on: how far it is.
    Going(String),
    /// All tasks succeeded.
    Complete,
    /// It is over, and some tasks failed: why.
    Failed(String),
}

/// `2/5 completed`.
pub(crate) fn completed(run: &JobStatus) -> String {
    format!("{}/{} completed", run.completed_tasks, run.total_tasks)
}

/// What holds a run up: the newest problem in a slot or on a node that has not completed.
pub(crate) fn problem<'a>(
    run: &JobStatus,
    tasks: impl Iterator<Item = &'a Task>,
) -> Option<String> {
    let mut places: BTreeMap<_, Vec<&Task>> = BTreeMap::new();
    for task in tasks.filter(|task| task.job_iteration == Some(run.job_iteration)) {
        places.entry(task.slot.ok_or(&task.node_id)).or_default().push(task);
    }
    places.retain(|_, tasks| tasks.iter().all(|task| task.status.state != "complete"));
    let troubled = places.into_values().flatten().filter(|task| !task.status.err.is_empty());
    troubled.max_by_key(|task| task.version.index).map(|task| task.status.err.clone())
}

/// Those of the current run.
async fn tasks(client: &Client, service: &Service) -> Result<Vec<Task>> {
    let filters = [format!("service={}", service.id), "_up-to-date=true".to_owned()];
    client.get(&format!("/tasks?{}", filter_query(&filters)?)).await
}

/// `None`: the service is no job.
pub(crate) async fn look(client: &Client, service: &Service) -> Result<Option<Run>> {
    let Some(run) = &service.job_status else { return Ok(None) };
    let JobStatus { total_tasks: total, completed_tasks: done, failed_tasks: failed, .. } = *run;
    if total == 0 && run.next_execution.is_empty() && service.spec["Mode"]["GlobalJob"].is_object()
    {
        return Ok(Some(Run::Going("no node is eligible yet".to_owned())));
    }
    if done == total {
        return Ok(Some(Run::Complete));
    }
    let tasks = tasks(client, service).await?;
    let why = problem(run, tasks.iter()).or_else(|| tasks.iter().find_map(preparation));
    let why = why.map(|why| format!(": {why}")).unwrap_or_default();
    if done + failed < total {
        return Ok(Some(Run::Going(format!("{done} out of {total} complete{why}"))));
    }
    let name = service.spec["Name"].as_str().unwrap_or(&service.id);
    Ok(Some(Run::Failed(format!(
        "job {name}: {failed} of {total} tasks failed{why}; `meshctl service update --force \
         {name}` runs it again"
    ))))
}

/// Waits until a job is complete, or until one of its tasks is in an earlier state that is
/// `enough`: they need not all run at once. A job that ends with failed tasks is an error.
pub(super) async fn wait(
    client: &Client,
    id: &str,
    enough: &[&str],
    mut tell: impl FnMut(String) -> Result<()>,
) -> Result<()> {
    let mut last = String::new();
    loop {
        let service: Service = client.get(&format!("/services/{id}")).await?;
        match look(client, &service).await? {
            Some(Run::Going(now)) if now == last => {}
            Some(Run::Going(now)) => {
                tell(format!("job progress: {now}"))?;
                last = now;
            }
            Some(Run::Failed(why)) => bail!(why),
            Some(Run::Complete) | None => return tell("job complete".to_owned()),
        }
        let far_enough = |task: &Task| enough.contains(&&*task.status.state);
        if enough != ["complete"] && tasks(client, &service).await?.iter().any(far_enough) {
            return Ok(());
        }
        tokio::time::sleep(POLL).await;
    }
}
