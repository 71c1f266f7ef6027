//! Turns a plan into one request for each node, and collects the nodes' results.

use std::{collections::BTreeSet, net::SocketAddr};

use mesh_api::{Finding, Verdict};
use mesh_types::{
    NodeId,
    doctor::{DoctorRequest, DoctorResponse, Outcome, TRIES_MAX},
};

use super::{
    causes::Causes,
    finding::finding,
    paths,
    plan::{self, Plan, Step},
    responses::{NodeResponse, Responses},
};

/// What the nodes reported after running a [`Plan`]'s checks.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct PlanResults {
    /// Findings that are ready to report. In contrast, the outcomes in `tried` must still be turned
    /// into findings.
    pub(super) findings: Vec<Finding>,
    pub(super) answers: Responses,
    pub(super) tried: Vec<(Step, Outcome)>,
    /// The nodes whose daemons did not answer.
    pub(super) silent: BTreeSet<NodeId>,
    /// The nodes that do not publish ports on their VTEP address.
    pub(super) unpublished_at_vtep: BTreeSet<NodeId>,
}

/// The checks of a [`Plan`] that one node runs.
#[derive(Debug)]
#[non_exhaustive]
pub struct Share {
    pub node: NodeId,
    name: String,
    steps: Vec<Step>,
}

impl PlanResults {
    /// Returns the results that are known in advance, and the request for each node. If `managers`
    /// is set, each node also checks its own host and its connections to those managers.
    pub fn begin(
        plan: Plan,
        managers: Option<Vec<(NodeId, SocketAddr)>>,
    ) -> (Self, Vec<(Share, DoctorRequest)>) {
        let Plan { nodes, findings } = plan;
        let requests = nodes.into_iter().map(|(id, (name, mut steps))| {
            // A node runs at most `TRIES_MAX` checks and skips the rest. So put the least important
            // checks last: those that are allowed to fail.
            steps.sort_by_key(|step| step.tolerance);
            let tries = steps.iter().map(|step| step.tried.clone()).collect();
            let (node, addresses) = (managers.clone(), managers.is_some());
            let request = DoctorRequest { node, tries, addresses, ..DoctorRequest::default() };
            (Share { node: id, name, steps }, request)
        });
        (Self { findings, ..Self::default() }, requests.collect())
    }

    /// Adds a node's answer, or the message of a failed call. `call_ms` holds the caller's clock
    /// before and after the call, in ms since the epoch.
    pub fn record(
        &mut self,
        share: Share,
        answer: Result<DoctorResponse, String>,
        call_ms: (u64, u64),
    ) {
        let Share { node: id, name, steps } = share;
        let mut answer = match answer {
            Ok(answer) => answer,
            Err(message) => {
                self.silent.insert(id);
                self.findings.push(finding("node", ("", &name), Verdict::Failed, message));

                // The node's steps count as skipped, so that they do not seem to have passed.
                let untried = || Outcome::Untried("the caller's meshd does not answer".to_owned());
                self.tried.extend(steps.into_iter().map(|step| (step, untried())));
                return;
            }
        };

        let skipped = steps.len().saturating_sub(answer.outcomes.len());
        if skipped > 0 {
            let reason =
                format!("a node runs at most {TRIES_MAX} checks: {skipped} more were skipped");
            self.findings.push(finding("node", ("", &name), Verdict::Skipped, reason));
        }

        self.unpublished_at_vtep.extend(answer.publishes_elsewhere.then_some(id));
        self.tried.extend(steps.into_iter().zip(answer.outcomes.drain(..)));
        self.answers.insert(id, NodeResponse { name, answer, call_ms });
    }

    /// Turns the results into findings. `causes` explains failed test connections.
    pub fn findings(&self, mut causes: Causes) -> Vec<Finding> {
        // Published ports work without the daemon. So a node whose daemon did not answer is blamed
        // for failed connections only if its tunnels do not answer probes either.
        let silent = self.silent.iter().filter(|node| paths::is_unreachable(&self.answers, **node));
        causes.silent_nodes.extend(silent);
        let steps = plan::evaluate(&self.tried, &self.unpublished_at_vtep, &causes);
        self.findings.iter().cloned().chain(steps).collect()
    }
}
