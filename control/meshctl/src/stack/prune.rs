//! `stack deploy --prune`: removes the services that the files no longer define.

use std::time::Duration;

use anyhow::{Result, bail};
use mesh_api::{Service, ServiceSpec, Task};
use mesh_types::stop::GRACE_DEFAULT;

use super::deployed::{is_ended, wait_until_ended, with_stack_filter};
use crate::{client::Client, output::print_line};

/// How long to wait, beyond a task's stop grace period, for the report that it has ended.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);

/// Removes the `existing` services that are not `desired`, and returns the others.
pub(super) async fn prune(
    client: &Client,
    stack: &str,
    existing: Vec<Service>,
    desired: &[ServiceSpec],
    applied: &mut Vec<String>,
) -> Result<Vec<Service>> {
    let (defined, surplus): (Vec<Service>, Vec<Service>) = existing
        .into_iter()
        .partition(|service| desired.iter().any(|spec| service.spec["Name"] == *spec.name));
    remove(client, stack, &surplus, applied).await?;
    Ok(defined)
}

/// Removes `services`. If any of their tasks have a writable volume or bind mount, waits for those
/// tasks to end.
///
/// Without the wait, the old and new tasks of a renamed service could write to the same files at
/// once. A node prevents that among its own tasks, but a new task may reach the files from another
/// node.
async fn remove(
    client: &Client,
    stack: &str,
    services: &[Service],
    applied: &mut Vec<String>,
) -> Result<()> {
    if services.is_empty() {
        return Ok(());
    }
    let mut writers: Vec<Task> = client.get(&with_stack_filter("/tasks", stack)?).await?;
    writers.retain(|task| {
        services.iter().any(|service| service.id == task.service_id) && writes_files(task)
    });
    for service in services {
        let name = service.spec["Name"].as_str().unwrap_or_default();
        print_line(format!("Removing service {name}"))?;
        client.delete(&format!("/services/{}", service.id)).await?;
        applied.push(format!("service {name} removed"));
    }
    let Some(grace) = writers.iter().map(grace_period).max() else { return Ok(()) };
    print_line("Waiting for the removed tasks with writable mounts to end")?;
    let limit = grace.saturating_add(REPORT_TIMEOUT);
    let Ok(result) = tokio::time::timeout(limit, wait_until_ended(client, &writers)).await else {
        bail!(
            "a removed task with a writable mount has not ended after {} s, and may still write: \
             see `meshctl node ls` for a node that is down",
            limit.as_secs()
        );
    };
    result
}

/// Whether a task has not ended and has a writable bind mount or named volume.
fn writes_files(task: &Task) -> bool {
    let mut mounts = task.spec.container_spec.iter().flat_map(|container| &container.mounts);
    // Anonymous volumes and tmpfs mounts have no source.
    !is_ended(task) && mounts.any(|mount| !mount.read_only && !mount.source.is_empty())
}

fn grace_period(task: &Task) -> Duration {
    let nanos = task.spec.container_spec.as_ref().and_then(|container| container.stop_grace_period);
    nanos.map_or(GRACE_DEFAULT, Duration::from_nanos)
}
