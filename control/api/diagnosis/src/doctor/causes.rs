//! Explains the failed test connections of `meshctl doctor` by faults that its other checks have
//! found. A fault explains a failure only if it lies on the connection's path and would produce the
//! observed outcome.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{NodeId, ServiceId, TaskId, doctor::Outcome};

/// The target of one of the doctor's test connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Callee {
    pub(super) service: ServiceId,
    /// The task that the connection goes to, or `None` if a load balancer chooses it.
    pub(super) task: Option<TaskId>,
    /// The TCP port in the task.
    pub(super) port: Option<u16>,
    /// The node that the connection enters through, if it goes to a published port.
    pub(super) entry: Option<NodeId>,
}

impl Callee {
    pub(super) fn any_task(service: ServiceId) -> Self {
        Self { service, task: None, port: None, entry: None }
    }
}

/// The faults that the doctor's other checks have already reported. They may explain why a test
/// connection failed.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Causes {
    /// The nodes that answered neither the doctor's RPC nor other nodes' tunnel probes.
    pub(super) silent_nodes: BTreeSet<NodeId>,
    /// How many running tasks each inspected service has.
    pub(super) running: BTreeMap<ServiceId, usize>,
    /// The services without a ready task.
    pub(super) unready: BTreeSet<ServiceId>,
    /// Pairs of a node and a service, where the node's tunnels reach none of the service's tasks.
    pub(super) cut_off: BTreeSet<(NodeId, ServiceId)>,
    /// The ports on which a running task should listen but does not.
    pub(super) closed: Vec<Callee>,
    /// The ports on which a running task listens with IPv4 only.
    pub(super) ipv4_only: Vec<Callee>,
    /// The ports on which a running task's accept queue is full.
    pub(super) full: Vec<Callee>,
    /// The symptom that explains a check, by the check's index, and whether that is certain.
    pub(super) symptoms: BTreeMap<usize, (String, bool)>,
}

impl Causes {
    /// Returns the known fault that explains a test connection's outcome, if any, and whether the
    /// explanation is certain. It is uncertain if only some of the service's tasks have the fault,
    /// since the connection may have gone to a healthy task.
    pub(super) fn explain(
        &self,
        callee: Callee,
        is_ipv6: bool,
        outcome: &Outcome,
    ) -> Option<(&'static str, bool)> {
        let Callee { service, task, port, entry } = callee;
        let candidates = self.running.get(&service).filter(|_| task.is_none()).map_or(1, |it| *it);
        let count_tasks = |ports: &[Callee]| {
            let same = ports.iter().filter(|it| (it.service, it.port) == (service, port));
            let tasks = same.map(|it| it.task).filter(|it| task.is_none() || *it == task);
            tasks.collect::<BTreeSet<_>>().len()
        };
        let is_refused = *outcome == Outcome::Refused;
        let is_lost = matches!(outcome, Outcome::Silent | Outcome::Failed(_));
        let has_no_address = matches!(outcome, Outcome::Resolved(all) if all.is_empty());
        let is_unserved = has_no_address || (port.is_some() && (is_refused || is_lost));
        let lost_at = entry.filter(|_| is_lost);
        let in_tasks = [
            (is_refused, count_tasks(&self.closed), "a task does not listen there"),
            (is_refused && is_ipv6, count_tasks(&self.ipv4_only), "a task listens on IPv4 alone"),
            (*outcome == Outcome::Silent, count_tasks(&self.full), "a task's accept queue is full"),
        ];
        let in_task = in_tasks.into_iter().find(|(fits, faulty, _)| *fits && *faulty > 0);
        let causes = [
            (is_unserved && task.is_none() && self.unready.contains(&service), "no task is ready"),
            (lost_at.is_some_and(|it| self.silent_nodes.contains(&it)), "the node is silent"),
            (
                lost_at.is_some_and(|it| self.cut_off.contains(&(it, service))),
                "the node's paths to the tasks fail",
            ),
        ];
        let certain = causes.into_iter().find(|(holds, _)| *holds).map(|(_, cause)| (cause, true));
        certain.or(in_task.map(|(_, faulty, cause)| (cause, faulty >= candidates)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_explains_only_the_calls_and_outcomes_that_fit_it() {
        let vip = Callee { port: Some(80), ..Callee::any_task(ServiceId::from_bits(1)) };
        let task = |id| Callee { task: Some(TaskId::from_bits(id)), ..vip };
        let causes = Causes { full: vec![task(1)], ..Causes::default() };
        let explains = |callee, outcome| causes.explain(callee, false, &outcome).is_some();
        assert!(explains(vip, Outcome::Silent) && explains(task(1), Outcome::Silent));
        assert!(!explains(task(1), Outcome::Refused) && !explains(vip, Outcome::Answered(1)));
        assert!(!explains(task(2), Outcome::Silent));
        assert!(!explains(Callee { port: Some(81), ..vip }, Outcome::Silent));
        assert!(!explains(Callee { service: ServiceId::from_bits(2), ..vip }, Outcome::Silent));
        let one_of_two = Causes { running: [(vip.service, 2)].into(), ..causes };
        let is_certain = |callee| one_of_two.explain(callee, false, &Outcome::Silent).unwrap().1;
        assert!(is_certain(task(1)) && !is_certain(vip));
    }
}
