//! Describes a task's problem and its remedy. This is the only place that chooses a remedy for a
//! task. The choice depends on the [`Cause`], never on the text of the task's error.

use mesh_types::{Cause, task::TaskState};

use super::{
    holds,
    services::{is_starting, node_of},
};
use crate::{
    leader::{Fallback, HomeNode},
    model::{Availability, Node, NodeState, Task},
    store::Store,
};

const SHARE: &str = "If the image is only on one node, run `meshctl image share --node NODE \
                     IMAGE`, and then update the service with --image IMAGE";

/// The remedy for [`Cause::CutConnections`].
pub(super) const FINISH_CONNECTIONS: &str = "have the server finish them at its --stop-signal, or \
    raise --drain-timeout beyond their lifetime";

/// A description of a problem, with its remedy.
#[derive(Debug)]
pub(super) struct Diagnosis {
    pub(super) text: String,
    pub(super) cause: Option<Cause>,
    /// Whether no node accepts the task. If so, `meshctl service why` can give the user the
    /// details.
    pub(super) unplaced: bool,
}

impl Diagnosis {
    /// Prefixes the text with `prefix`.
    pub(super) fn prefixed(self, prefix: &str) -> Self {
        Self { text: format!("{prefix}: {}", self.text), ..self }
    }
}

impl From<String> for Diagnosis {
    fn from(text: String) -> Self {
        Self { text, cause: None, unplaced: false }
    }
}

fn has_outgoing_address(store: &Store, task: &Task) -> bool {
    let service = store.services.get(&task.service);
    service.is_some_and(|service| store.wanted_egress(service).is_some())
}

/// Describes a task's problem, its node, and the remedy.
pub(super) fn diagnose(store: &Store, task: &Task) -> Diagnosis {
    let (status, state) = (&task.status, task.status.state.name());
    let node = node_of(store, task).filter(|_| status.state >= TaskState::Assigned);
    let location = node.map(|node| format!(" (on {})", node.name())).unwrap_or_default();
    let mut unplaced = false;
    let text = match (status.state, status.err.trim()) {
        (TaskState::Running, "") => {
            format!("a task is unreachable{location}; see the warning of its node")
        }
        (TaskState::Complete, _) => {
            format!("its program ended with status 0{location}; {}", logs(task))
        }
        (_, "") if is_starting(task) => {
            format!(
                "a task hangs in state {state}{location}: {}; see meshd's log there",
                status.message
            )
        }
        (_, "") => format!("a task is {state}{location}; {}", logs(task)),
        (_, err) => {
            let cause = status.cause.unwrap_or(Cause::Other);
            unplaced = is_about_placement(cause);
            let problem = if cause == Cause::Unhealthy { unhealthy(err) } else { err.to_owned() };
            format!("{problem}{location}; {}", remedy(store, cause, task))
        }
    };
    Diagnosis { text, cause: status.cause, unplaced }
}

fn remedy(store: &Store, cause: Cause, task: &Task) -> String {
    if is_about_placement(cause)
        && cause != Cause::AwaitsData
        && let Some(home) = HomeNode::of(store, task)
        && home.fallback != Fallback::Leaves
        && (home.fallback == Fallback::Waits || cause != Cause::Constraints)
        && (cause == Cause::NoNode || !home.node.status.lost)
    {
        return return_home(store, task, home.node);
    }

    // A global task can run only on its own node, so another would not help.
    let own_node = if task.slot.is_none() { node_of(store, task) } else { None };
    if is_about_placement(cause)
        && let Some(node) = own_node
        && let Some(problem) = unavailability(store, node)
    {
        return format!("the task is for node {}, but {problem}", node.name());
    }

    let name = &task.service_name;
    let capacity_advice = |first: &str| match own_node {
        Some(node) => format!("{first}, or leave node {} out by a constraint", node.name()),
        None => format!("{first}, run fewer replicas, or add a node"),
    };
    let mebibytes = task.spec.resources.reserved.memory_bytes >> 20;
    let ran = task.status.exit_code.is_some() || task.status.pid.is_some();
    match cause {
        Cause::NoAddress => {
            "free addresses on that network (VIPs take addresses too), or use a larger one"
                .to_owned()
        }
        Cause::InsufficientMemory if mebibytes > 0 => {
            capacity_advice(&format!("reserve less than {mebibytes} MiB of memory"))
        }
        Cause::InsufficientMemory | Cause::InsufficientResources => capacity_advice("reserve less"),
        Cause::HostPortInUse => {
            let fixed = task.spec.host_ports.iter().filter(|port| port.published != 0);
            let ports: Vec<_> =
                fixed.map(|it| format!(" {}/{}", it.published, it.protocol)).collect();
            capacity_advice(&format!("free or change host port{}", ports.join(",")))
        }
        Cause::MaxReplicas => capacity_advice("raise --replicas-max-per-node"),
        Cause::Constraints => restore_matching_node(store, task).unwrap_or_else(|| {
            "change the constraint, or label or add a node that meets it".to_owned()
        }),
        Cause::NoNode => "bring back or add a node that can run it".to_owned(),
        Cause::AwaitsData => {
            let advice = holds::wait_advice(store, task);
            advice.unwrap_or_else(|| "it is about to start".to_owned())
        }
        Cause::ImageNotFound => {
            format!(
                "check the image's name and tag: `meshctl service update --image IMAGE {name}`. \
                 {SHARE}"
            )
        }
        Cause::ImageDenied => format!(
            "check the image's name, or log in and run `meshctl service update \
             --with-registry-auth {name}`. {SHARE}"
        ),
        Cause::Mount => format!(
            "provide the mount's source on every node that may run it, or change the mount: \
             `meshctl service update {name}`"
        ),
        Cause::MountInUse if task.status.state < TaskState::Assigned => {
            "it starts when that `meshctl volume` command ends or is interrupted".to_owned()
        }
        Cause::MountInUse => "wait: that task is killed when its grace period is over".to_owned(),
        Cause::Network if has_outgoing_address(store, task) => {
            "see the warnings of that node, and of the outgoing address's holder".to_owned()
        }
        Cause::Network => "see the warnings of that node, and meshd's log there".to_owned(),
        Cause::NotHealthyYet | Cause::Unhealthy => format!("check --health-cmd; {}", logs(task)),
        Cause::OutOfMemory => "raise --limit-memory, or reduce the task's memory use".to_owned(),
        Cause::Exited => logs(task),
        Cause::Lost => "see meshd's log on that node".to_owned(),
        Cause::CutConnections => FINISH_CONNECTIONS.to_owned(),
        Cause::Other if ran => logs(task),
        Cause::Pulling | Cause::StartFailed | Cause::FileNotFound | Cause::Other => {
            format!("fix that, or change the service: `meshctl service update {name}`")
        }
    }
}

/// Advises restoring an unavailable node that meets the task's constraints, if there is one.
/// Changing the constraints instead could start the task on a node that lacks its volumes' data.
fn restore_matching_node(store: &Store, task: &Task) -> Option<String> {
    let matches = |node: &&Node| node.satisfies(&task.spec.constraints) && !node.status.has_left();
    store.nodes.values().filter(matches).find_map(|node| {
        let problem = unavailability(store, node)?;
        Some(format!("node {} meets the constraints, but {problem}", node.name()))
    })
}

/// Advises on a task that waits for the node with its data. Another node would not help.
fn return_home(store: &Store, task: &Task, home: &Node) -> String {
    let misfit = || "the task does not fit there: make room, or change the service".to_owned();
    let problem = unavailability(store, home).unwrap_or_else(misfit);
    let mut advice = format!("node {} has the data, but {problem}", home.name());

    let mut others = store.nodes.values().filter(|node| node.id != home.id);
    if others.any(|node| node.accepts_tasks() && node.suits(&task.spec)) {
        advice += if home.is_daemon_silent() {
            ". `meshctl volume use` chooses another node's copy"
        } else {
            ". `meshctl volume move` takes a volume to another node"
        };
    }
    advice
}

/// Why a node takes no task at all, with the remedy.
fn unavailability(store: &Store, node: &Node) -> Option<String> {
    if node.status.state != NodeState::Ready {
        Some(format!("its state is {}: bring it back", node.status.state.name()))
    } else if node.spec.availability != Availability::Active {
        Some(format!(
            "its availability is {}: run `meshctl node update --availability active {}`",
            node.spec.availability.name(),
            super::command_argument(store, node)
        ))
    } else if node.description.is_shutting_down() {
        Some("it is shutting down: bring it back".to_owned())
    } else if node.is_stalled() {
        Some("it is stalled: see its own warning".to_owned())
    } else {
        None
    }
}

fn is_about_placement(cause: Cause) -> bool {
    matches!(
        cause,
        Cause::InsufficientMemory
            | Cause::InsufficientResources
            | Cause::HostPortInUse
            | Cause::MaxReplicas
            | Cause::Constraints
            | Cause::NoNode
            | Cause::AwaitsData
    )
}

fn logs(task: &Task) -> String {
    format!("`meshctl service logs {}` shows its output", task.service_name)
}

/// The error of an unhealthy task in plain words.
///
/// Decides by text: Docker's API prescribes the prefix that comes before the health check's output.
/// This function only replaces that prefix; the choice of the remedy does not depend on it.
fn unhealthy(err: &str) -> String {
    match err.split_once("unhealthy container") {
        Some((_, output)) => format!("its health check fails{output}"),
        None => err.to_owned(),
    }
}
