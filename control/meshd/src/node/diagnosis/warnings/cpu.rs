//! Warnings about tasks that are throttled at their CPU limit. The usage of tasks without a limit
//! is not read.

use std::{collections::BTreeMap, time::SystemTime};

use mesh_control::warnings::{Kind, throttling::Throttling};
use mesh_types::{TaskId, task::TaskState, usage::UsageRequest};

use super::{finding::Finding, sources::Sources};
use crate::node::{base::clock, workloads::containers::usage_of};

/// The node polls for warnings regularly, but reads the tasks' CPU usage only once in this many
/// polls.
const READ_EVERY: u64 = 5;
/// Output must have waited before each of three readings.
const OUTPUT_POLLS: u64 = 2 * READ_EVERY + 1;

/// Tracks how much the kernel has recently throttled each task that has a CPU limit, and caches the
/// resulting warnings.
#[derive(Debug, Default)]
pub(super) struct CpuLimits {
    tasks: BTreeMap<TaskId, Throttling>,
    /// When each task's output last waited for the limit.
    output_waited: BTreeMap<TaskId, SystemTime>,
    found: Vec<Finding>,
}

impl CpuLimits {
    pub(super) async fn poll(&mut self, sources: &Sources<'_>, poll: u64) -> Vec<Finding> {
        if poll.is_multiple_of(READ_EVERY) {
            self.read(sources).await;
        }
        self.found.clone()
    }

    /// Whether a task's output has waited since the last call.
    fn has_output_waited(&mut self, sources: &Sources<'_>, task: TaskId) -> bool {
        let Some(dir) = sources.agent.executor().files(task) else { return false };
        let touched = dir.output_waited().metadata().and_then(|file| file.modified());
        touched.is_ok_and(|at| self.output_waited.insert(task, at) != Some(at))
    }

    async fn read(&mut self, sources: &Sources<'_>) {
        let view = sources.agent.snapshot();
        let mut limited = BTreeMap::new();
        for (_, task) in view.cluster_tasks() {
            let nano_cpus = task.assignment.spec.resources.limits.amount.nano_cpus;
            if nano_cpus > 0 && task.status.state == TaskState::Running {
                limited.insert(task.assignment.id, (&task.assignment, nano_cpus));
            }
        }
        self.tasks.retain(|id, _| limited.contains_key(id));
        self.output_waited.retain(|id, _| limited.contains_key(id));
        self.found.clear();
        if limited.is_empty() {
            return;
        }
        let request = UsageRequest::of(limited.keys().copied().collect());
        let used = usage_of(sources.agent, request).await;
        for (id, (task, nano_cpus)) in limited {
            if self.has_output_waited(sources, id) {
                let text = format!(
                    "a task writes more output than can be logged within its CPU limit of {}, so \
                     its writes wait; have it log less, or raise --limit-cpu",
                    nano_cpus as f64 / 1e9
                );
                let service = Some((task.service, task.service_name.clone()));
                let finding = Finding::new(Kind::Share, OUTPUT_POLLS, "output", &text);
                self.found.push(finding.with_service(service));
            }

            let Some(usage) = used.tasks.get(&id) else { continue };
            if self.tasks.entry(id).or_default().record(clock::monotonic(), usage) {
                let text = format!(
                    "a task is throttled at its CPU limit of {}, which makes it slow; raise \
                     --limit-cpu, or add replicas. `meshctl task stats` shows the throttling",
                    nano_cpus as f64 / 1e9
                );
                let service = (task.service, task.service_name.clone());
                self.found
                    .push(Finding::new(Kind::CpuLimit, 1, "", &text).with_service(Some(service)));
            }
        }
    }
}
