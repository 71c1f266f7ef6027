//! `GET /mesh/task/stats`: the resource usage of running tasks on all nodes.

use std::{collections::BTreeMap, time::Duration};

use axum::{Json, extract::State};
use futures::future::join_all;
use mesh_api as api;
use mesh_control::model::Task;
use mesh_types::{
    NodeId, TaskId,
    task::TaskState,
    usage::{Usage, UsageRequest},
};

use super::{
    error::ApiError,
    find,
    request::Params,
    shared::{Shared, read},
};

/// The interval between the two samples from which CPU usage is computed.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

struct SampledTask {
    task: TaskId,
    name: String,
    node: NodeId,
    node_name: String,
    /// The CPU limit, or 0 for none.
    nano_cpus: u64,
}

/// `GET /mesh/task/stats[?task=NAME,NAME]`: reports on the named tasks, or on all running tasks.
pub(super) async fn list(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Json<Vec<api::TaskStats>>, ApiError> {
    let names: Vec<&str> = params.text("task").split(',').filter(|name| !name.is_empty()).collect();
    let targets = read(&node_api, |store| {
        let runs = |task: &&Task| task.status.state == TaskState::Running;
        let tasks: Vec<&Task> = if names.is_empty() {
            store.tasks.values().filter(runs).collect()
        } else {
            names.iter().map(|name| find::task(store, name)).collect::<Result<_, _>>()?
        };
        let targets = tasks.into_iter().filter_map(|task| {
            let node = store.nodes.get(&task.node?)?;
            let (name, node_name) = (task.name(), node.name().to_owned());
            let nano_cpus = task.spec.resources.limits.amount.nano_cpus;
            Some(SampledTask { task: task.id, name, node: node.id, node_name, nano_cpus })
        });
        Ok::<Vec<_>, ApiError>(targets.collect())
    })??;
    let mut by_node: BTreeMap<NodeId, Vec<TaskId>> = BTreeMap::new();
    for target in &targets {
        by_node.entry(target.node).or_default().push(target.task);
    }
    let sample = || async {
        let answers = by_node.iter().map(|(node, tasks)| async {
            let request = UsageRequest::of(tasks.clone());
            (*node, node_api.task_usage(*node, request).await)
        });
        join_all(answers).await.into_iter().collect::<BTreeMap<_, _>>()
    };
    let earlier = sample().await;
    tokio::time::sleep(SAMPLE_INTERVAL).await;
    let now = sample().await;
    let stats = targets.into_iter().map(|target| {
        let usage_in =
            |samples: &BTreeMap<NodeId, Result<_, ApiError>>| match samples.get(&target.node) {
                Some(Ok(answer)) => usage_of(answer, target.task),
                Some(Err(error)) => Err(error.message.clone()),
                None => Err("the task's node was not queried".to_owned()),
            };
        let usage = usage_in(&earlier).and_then(|earlier| Ok((earlier, usage_in(&now)?)));
        to_api(target, usage)
    });
    Ok(Json(stats.collect()))
}

fn usage_of(answer: &mesh_types::usage::UsageResponse, task: TaskId) -> Result<Usage, String> {
    answer.tasks.get(&task).cloned().ok_or_else(|| "the task is not running".to_owned())
}

fn to_api(target: SampledTask, usage: Result<(Usage, Usage), String>) -> api::TaskStats {
    let SampledTask { task, name, node, node_name, nano_cpus } = target;
    let stats = api::TaskStats {
        task_id: task.to_string(),
        name,
        node_id: node.to_string(),
        node: node_name,
        cpu_limit: Some(nano_cpus as f64 / 1e9),
        ..api::TaskStats::default()
    };
    let (earlier, now) = match usage {
        Ok(usage) => usage,
        Err(error) => return api::TaskStats { error, ..stats },
    };
    let throttled_percent = now.throttled_percent(&earlier).filter(|_| nano_cpus > 0);
    let traffic = now.network.values();
    api::TaskStats {
        cpu_percent: now.cpu_percent(&earlier),
        throttled_percent,
        throttled_time: throttled_percent.map(|_| now.throttled.1),
        memory: now.memory.saturating_sub(now.inactive_file),
        memory_limit: now.memory_limit,
        received_bytes: traffic.clone().map(|traffic| traffic.received[0]).sum(),
        sent_bytes: traffic.map(|traffic| traffic.sent[0]).sum(),
        pids: now.tasks,
        ..stats
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttling_is_shown_only_with_a_limit_and_a_node_that_counts_periods() {
        let throttling = |nano_cpus, counts: bool| {
            let (task, node) = (TaskId::from_bits(1), NodeId::from_bits(1));
            let target =
                SampledTask { task, name: "web.1".into(), node, node_name: "w1".into(), nano_cpus };
            let sample = |periods, throttled| Usage {
                cpu_periods: counts.then_some(periods),
                throttled,
                ..Usage::default()
            };
            let stats = to_api(target, Ok((sample(100, (1, 50)), sample(110, (9, 700)))));
            (stats.cpu_limit, stats.throttled_percent, stats.throttled_time)
        };
        assert_eq!(throttling(20_000_000, true), (Some(0.02), Some(80.0), Some(700)));
        assert_eq!(throttling(20_000_000, false), (Some(0.02), None, None));
        assert_eq!(throttling(0, true), (Some(0.0), None, None));
    }

    #[test]
    fn cpu_usage_is_computed_from_two_samples() {
        let sample = |cpu_ns, node_ns| Usage { cpu_ns, node_ns, cpus: 4, ..Usage::default() };
        let (earlier, now) = (sample(1_000, 10_000), sample(3_000, 18_000));
        assert!((now.cpu_percent(&earlier) - 100.0).abs() < 0.01);
        assert!(earlier.cpu_percent(&earlier).abs() < 0.01);
    }
}
