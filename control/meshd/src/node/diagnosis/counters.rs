//! Samples the [counters](mesh_types::counters) of this node and its tasks.

use std::sync::Arc;

use mesh_agent::AgentHandle;
use mesh_driver::dataplane;
use mesh_executor::{headroom, usage};
use mesh_linux::counters::{of_node, of_task};
use mesh_types::{
    TaskId,
    container::MountSource,
    counters::Counter,
    spec::{Runtime, TaskSpec},
    usage::{MissedName, NodeCounters, UsageResponse},
};

use crate::dns_process::Resolver;

/// For how many tasks a request gets the counters that need a list of connections.
pub(crate) const LISTED_MAX: usize = 32;

/// Samples the node and these tasks, without their missed names. Omits tasks that do not run. The
/// connections of the first `listed` tasks are examined too.
pub(crate) async fn sample(
    agent: &AgentHandle,
    dataplane: &dataplane::Handle,
    tasks: Vec<TaskId>,
    listed: usize,
) -> NodeCounters {
    let executor = Arc::clone(agent.executor());
    let view = agent.snapshot();
    let (uplink, ifindex) = dataplane.activity.borrow().uplink.clone();

    let read = move || {
        let tasks = tasks.into_iter().enumerate().filter_map(|(index, id)| {
            let task = view.tasks.get(&id)?;
            let files = executor.files(id)?;
            let netns = task.netns.as_deref().filter(|_| !task.assignment.spec.host_network);
            let pids = usage::processes(&files).ok()?;
            let cgroup = usage::cgroup(&files).ok()?;

            let mut sample = of_task(&cgroup, pids.iter().copied(), netns, index < listed);
            headroom::add_cgroup(&mut sample, &files);

            // A host program has the host's mounts, which are the node's concern.
            let spec = &task.assignment.spec;
            if let Some(pid) = pids.first().filter(|_| spec.runtime != Runtime::Process) {
                headroom::add_mounts(&mut sample, *pid, &volume_targets(spec));
            }
            Some((id, sample))
        });
        NodeCounters { node: of_node(&uplink, ifindex), tasks: tasks.collect(), missed: Vec::new() }
    };
    tokio::task::spawn_blocking(read).await.unwrap_or_default()
}

fn volume_targets(spec: &TaskSpec) -> Vec<&str> {
    let mounts = spec.container.mounts.iter();
    let volumes = mounts.filter(|mount| !matches!(mount.source, MountSource::Tmpfs { .. }));
    volumes.map(|mount| mount.target.as_str()).collect()
}

/// Copies the counter that only the executor can read, because it may be in a cgroup of version 1.
pub(crate) fn add_throttling(sampled: &mut NodeCounters, usage: &UsageResponse) {
    for (id, usage) in &usage.tasks {
        if let Some((sample, periods)) = sampled.tasks.get_mut(id).zip(usage.cpu_periods) {
            sample.set(Counter::Throttled, usage.throttled.0, periods);
        }
    }
}

pub(crate) fn missed_names(resolver: &Resolver, tasks: &[TaskId]) -> Vec<MissedName> {
    let status = resolver.status();
    let status = status.borrow();
    status.iter().flat_map(|it| &it.missed).filter(|it| tasks.contains(&it.task)).cloned().collect()
}
