//! Checks the states, sockets and accept queues of a service's tasks, without connecting to them.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api::{Finding, Verdict};
use mesh_control::{
    model::{Service, Task},
    store::Store,
};
use mesh_types::{
    Protocol, TaskId,
    doctor::{CheckKind, NodeCheck, Outcome},
    task::TaskState,
};

use super::{
    causes::{Callee, Causes},
    endings::{self, RECENT_SECONDS, has_ended_unasked},
    finding::finding,
    layer2::Layer2,
    listen::{Expected, Ports, ipv4_only_ports, reachable},
    plan::{Plan, Purpose, Step, Tolerance},
    results::PlanResults,
    state::{has_callable_node, runs},
};

/// The maximum number of the service's tasks that are checked.
pub(super) const BACKENDS_MAX: usize = 64;

/// What the nodes have reported about one service's tasks.
#[derive(Debug)]
#[non_exhaustive]
pub struct Inspection {
    results: PlanResults,
    states: TaskStates,
}

/// The states of a service's tasks when their inspection began.
#[derive(Debug)]
#[non_exhaustive]
pub struct TaskStates {
    running: BTreeSet<TaskId>,
    has_ready_task: bool,
    layer2: Layer2,
}

/// The results of an [`Inspection`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct InspectionReport {
    pub findings: Vec<Finding>,
    /// The ports on which some task listens.
    pub(super) open: Ports,
    /// The ports on which some task listens with IPv4 alone.
    pub(super) ipv4_only: Ports,
}

/// Plans the inspection of a service's tasks.
pub fn prepare(store: &Store, service: &Service) -> (Plan, TaskStates) {
    let running = || store.tasks.of(service.id).filter(|task| runs(task));
    let is_ready = |task: &Task| !task.status.unhealthy && has_callable_node(store, task);
    let states = TaskStates {
        running: running().map(|task| task.id).collect(),
        has_ready_task: running().any(is_ready),
        layer2: Layer2::of(store, service),
    };
    (plan(store, service), states)
}

impl Inspection {
    /// Joins the states that [`prepare`] returned with the results of its plan.
    pub fn new(states: TaskStates, results: PlanResults) -> Self {
        Self { results, states }
    }

    /// Turns the nodes' reports into findings. It also adds each fault to `causes`, so that the
    /// fault can explain failed test connections.
    pub fn evaluate(
        self,
        service: &Service,
        expected: &Expected,
        causes: &mut Causes,
    ) -> InspectionReport {
        let PlanResults { findings, answers, tried, .. } = self.results;
        let mut all = InspectionReport { findings, ..InspectionReport::default() };
        causes.running.insert(service.id, self.states.running.len());
        causes.unready.extend((!self.states.has_ready_task).then_some(service.id));
        let mut listening = 0;
        for (_, outcome) in &tried {
            if let Outcome::Listeners(sockets) = outcome {
                let open = reachable(sockets);
                listening += usize::from(!open.is_empty());
                all.open.extend(open);
            }
        }
        for (Step { to, callee, .. }, outcome) in &tried {
            if let Outcome::Untried(reason) = outcome {
                all.findings.push(finding("listen", ("", to), Verdict::Skipped, reason));
            }
            let (Outcome::Listeners(sockets), Some(task)) = (outcome, callee.task) else {
                continue;
            };
            let (open, ipv4_only) = (reachable(sockets), ipv4_only_ports(sockets));
            let is_running = self.states.running.contains(&task);
            let backend = |&(protocol, port): &(Protocol, u16)| {
                (is_running && protocol == Protocol::Tcp)
                    .then_some(Callee { port: Some(port), ..*callee })
            };
            let mut rows = vec![expected.evaluate(to, sockets)];
            if rows.iter().any(|row| row.result == Verdict::Failed) {
                // A task stays in `Starting` until it listens on its published ports. So if it
                // listens on no port, the finding that it is not running is only a symptom. Mark
                // that finding as `secondary`.
                if !is_running && open.is_empty() {
                    let own =
                        all.findings.iter_mut().filter(|it| it.check == "task" && it.to == *to);
                    own.for_each(|row| row.secondary = true);
                }
                causes.closed.extend(expected.declared.difference(&open).filter_map(backend));
                if expected.declared.is_subset(&open) {
                    causes.ipv4_only.extend(ipv4_only.iter().filter_map(backend));
                }
            }
            // Without declared ports, a task should at least listen if most of them do.
            let missing = Vec::from_iter(all.open.iter().filter_map(backend));
            let is_odd = open.is_empty() && listening * 2 > tried.len();
            if expected.declared.is_empty() && is_odd && !missing.is_empty() {
                rows.iter_mut().for_each(|row| row.result = Verdict::Failed);
                causes.closed.extend(missing);
            }
            let queues = answers.values().flat_map(|node| &node.answer.queues);
            for (_, queue) in queues.filter(|(owner, _)| *owner == task) {
                let row = expected.evaluate_queue(to, *queue);
                if row.result == Verdict::Failed {
                    causes.full.extend(backend(&(Protocol::Tcp, queue.port)));
                }
                rows.retain(|row| row.result != Verdict::Ok);
                rows.push(row);
            }
            let mut forwarding = answers.values().flat_map(|node| &node.answer.forwarding);
            let forwards = forwarding.find(|(owner, _)| *owner == task);
            rows.extend(forwards.and_then(|(_, it)| self.states.layer2.route(to, *it)));
            rows.extend(self.states.layer2.multicast(to, &open));
            all.findings.extend(rows);
            all.ipv4_only.extend(ipv4_only);
        }
        all
    }
}

/// Names a task and its node for a finding, such as `web.1 on w1`.
pub(super) fn label(store: &Store, task: &Task) -> String {
    let slot = task.slot.map(|slot| format!(".{slot}")).unwrap_or_default();
    let node = task.node.map(|node| format!(" on {}", store.node_name(node))).unwrap_or_default();
    format!("{}{slot}{node}", task.service_name)
}

pub(super) fn add(store: &Store, plan: &mut Plan, task: &Task, step: Step) {
    if let Some(node) = task.node {
        plan.include(node, &store.node_name(node)).push(step);
    }
}

/// If the task is waiting out a restart delay, returns the error of the task that it replaces.
fn last_failure(store: &Store, task: &Task) -> Option<String> {
    if task.desired == TaskState::Running || !task.status.err.is_empty() {
        return None;
    }
    let earlier = store.tasks.of(task.service).filter(|it| {
        it.id != task.id && it.slot == task.slot && (it.slot.is_some() || it.node == task.node)
    });
    let last = earlier.max_by_key(|it| it.meta.created_ms)?;
    if task.iteration.is_some() && last.status.state == TaskState::Complete {
        return None;
    }

    let ending = endings::describe(&last.status, &last.spec.container.ulimits);
    Some(ending).filter(|error| !error.is_empty())
}

/// Reports the tasks of a service that ended by themselves lately, and that may have been replaced
/// so fast that all tasks run.
pub fn restarts(store: &Store, service: &Service, now_ms: u64) -> Vec<Finding> {
    let mut places = BTreeMap::<_, Vec<&Task>>::new();
    for task in store.tasks.of(service.id).filter(|_| !service.spec.mode.is_job()) {
        places.entry(task.slot.ok_or(task.node)).or_default().push(task);
    }
    let report = |tasks: Vec<&Task>| {
        let wanted = tasks.iter().filter(|it| it.desired <= TaskState::Running);
        let current = wanted.max_by_key(|it| (runs(it), it.made))?;
        let age = |task: &Task| now_ms.abs_diff(task.status.since_ms) / 1000;
        let ended = tasks.iter().filter(|it| {
            has_ended_unasked(it) && it.spec == current.spec && age(it) < RECENT_SECONDS
        });
        let (last, name) = (ended.clone().min_by_key(|it| age(it))?, &current.service_name);
        let state = if runs(current) { "it runs, but was restarted" } else { "it keeps ending" };
        let detail = format!(
            "{state} ({} lately, the last {} s ago: {}); see `meshctl service \
             logs {name}`",
            ended.count(),
            age(last),
            endings::describe(&last.status, &last.spec.container.ulimits),
        );
        Some(finding("task", ("", &label(store, current)), Verdict::Warning, detail))
    };
    places.into_values().filter_map(report).take(BACKENDS_MAX).collect()
}

/// Adds findings about the states of a service's tasks. For each task that has a process, also
/// plans a check that lists its listening sockets.
fn plan(store: &Store, service: &Service) -> Plan {
    let (mut plan, name) = (Plan::default(), &service.spec.name);
    let wanted = store.tasks.of(service.id).filter(|task| task.desired <= TaskState::Running);
    let mut wanted: Vec<_> = wanted.filter(|it| it.status.state != TaskState::Complete).collect();
    // Tasks that are not running come first, since they matter most in the report.
    wanted.sort_by_key(|task| (runs(task), task.slot, task.node));
    if wanted.is_empty() {
        let reason = format!("it has no task that should run: see `meshctl service ps {name}`");
        plan.findings.push(finding("task", ("", name), Verdict::Failed, reason));
    }
    if wanted.len() > BACKENDS_MAX {
        let reason = format!("{BACKENDS_MAX} of {} tasks are tried", wanted.len());
        plan.findings.push(finding("task", ("", name), Verdict::Skipped, reason));
    }
    for task in wanted.into_iter().take(BACKENDS_MAX) {
        let (status, to) = (&task.status, label(store, task));
        let reason = if status.err.is_empty() { &status.message } else { &status.err };
        let (result, detail) = if let Some(error) = last_failure(store, task) {
            (Verdict::Failed, format!("it restarts after a failure: {error}"))
        } else if !runs(task) {
            let state = format!("{:?}", status.state).to_lowercase();
            (Verdict::Failed, format!("it is {state}: {reason}"))
        } else if !has_callable_node(store, task) {
            (Verdict::Failed, "its node sends no heartbeats: see `meshctl node ls`".to_owned())
        } else if status.unhealthy {
            (Verdict::Failed, format!("its health check fails: {reason}"))
        } else {
            (Verdict::Ok, "it runs".to_owned())
        };
        let silent = task.node.filter(|_| runs(task) && !has_callable_node(store, task));
        plan.findings.extend(silent.map(|node| {
            let reason = "it is down: see `meshctl status`";
            finding("node", ("", &store.node_name(node)), Verdict::Failed, reason)
        }));
        let row = finding("task", ("", &to), result, detail);
        plan.findings.push(Finding { secondary: silent.is_some(), ..row });
        // Inspect starting tasks too: a task that listens on the wrong port may be stuck in
        // `Starting`.
        let has_process = matches!(status.state, TaskState::Starting | TaskState::Running);
        if has_process && task.spec.host_network {
            let reason = "it is on the host's network, where its sockets cannot be distinguished \
                       from the host's";
            plan.findings.push(finding("listen", ("", &to), Verdict::Skipped, reason));
        } else if has_process && has_callable_node(store, task) {
            let tried = NodeCheck { from: Some(task.id), what: CheckKind::Listeners };
            let (purpose, tolerance) = (Purpose::Nothing, Tolerance::None);
            let callee = Callee { task: Some(task.id), ..Callee::any_task(service.id) };
            let step = Step { tried, callee, from: String::new(), to, purpose, tolerance };
            add(store, &mut plan, task, step);
        }
    }
    plan
}
