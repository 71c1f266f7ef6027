//! Groups the doctor's checks by the node that runs them, and turns their outcomes into findings.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use mesh_api::{Finding, Verdict};
use mesh_types::{
    NodeId,
    doctor::{CheckKind, NodeCheck, Outcome},
};

use super::{
    causes::{Callee, Causes},
    finding::{finding, note},
};
use crate::listed::listed;

/// The note for a dual-stack port that refuses IPv6 connections.
const FALLS_BACK: &str = "refused at once, so IPv6 clients fall back to IPv4. A task listens on \
    IPv4 alone or has no IPv6, or a firewall rejects it. To serve both, make the program bind [::]";
/// Advice for a failed test connection, shown if no other check has found the cause.
const TRACE_REFUSAL: &str = "`meshctl trace FROM TO` shows who refuses it";
const TRACE_SILENCE: &str = "`meshctl trace FROM TO` shows where the packet ends";
const TRY_PATHS: &str = "`meshctl doctor` checks the paths, and `meshctl trace` follows one packet";

/// The checks to run, and the findings that are known without running any.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Plan {
    /// Each node's name, and the checks that it is to run.
    pub(super) nodes: BTreeMap<NodeId, (String, Vec<Step>)>,
    pub(super) findings: Vec<Finding>,
}

#[derive(Debug)]
pub(super) struct Step {
    pub(super) tried: NodeCheck,
    pub(super) from: String,
    pub(super) to: String,
    pub(super) callee: Callee,
    pub(super) purpose: Purpose,
    pub(super) tolerance: Tolerance,
}

/// Which bad outcomes of a check are tolerated instead of failing it. Each variant tolerates more
/// than the one before it. Only IPv6 connections get any tolerance, and only if clients can fall
/// back to IPv4.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tolerance {
    None,
    /// A refused connection passes, with a note in the report.
    Refusal,
    /// Timeouts and errors are only warnings, because the host's firewall may block IPv6 on
    /// purpose.
    Silence,
    /// Timeouts and errors are inconclusive, because the two nodes may have no IPv6 route to each
    /// other.
    NoRoute,
}

/// What one of the doctor's checks tests.
#[derive(Debug)]
pub(super) enum Purpose {
    /// A connection to a published port. If the check dials a node's VTEP address, this holds the
    /// node's id.
    Port(Option<NodeId>),
    /// A connection or ping to a service's VIP, or to one of its tasks.
    Call,
    /// The service's name, which must resolve to these addresses. An empty list allows any address.
    Name(Vec<IpAddr>),
    /// No finding is generated: the code that planned the step evaluates the outcome.
    Nothing,
}

impl Plan {
    /// Adds a node to the plan and returns its list of checks. Even if the list stays empty, the
    /// node is asked to run its standard checks, such as those of its data paths.
    pub(super) fn include(&mut self, node: NodeId, name: &str) -> &mut Vec<Step> {
        &mut self.nodes.entry(node).or_insert_with(|| (name.to_owned(), Vec::new())).1
    }
}

/// Turns the outcomes of the checks into findings. The nodes in `unpublished_at_vtep` do not
/// publish ports on their VTEP address.
pub(super) fn evaluate(
    tried: &[(Step, Outcome)],
    unpublished_at_vtep: &BTreeSet<NodeId>,
    causes: &Causes,
) -> Vec<Finding> {
    let findings = tried.iter().enumerate().filter_map(|(index, (step, outcome))| {
        Some((step, outcome, step.evaluate(outcome, unpublished_at_vtep)?, index))
    });
    let findings: Vec<_> = findings.collect();
    let failed =
        findings.iter().filter(|(step, _, it, _)| it.result == Verdict::Failed && !step.is_ipv6());
    let failed: BTreeMap<_, _> =
        failed.map(|(step, outcome, ..)| (step.callee, *outcome)).collect();
    let findings = findings.into_iter().map(|(step, outcome, finding, index)| {
        let is_repeat =
            step.tolerance != Tolerance::None && failed.get(&step.callee) == Some(&outcome);
        let cause = causes.explain(step.callee, step.is_ipv6(), outcome);
        let symptom = causes.symptoms.get(&index).map(|(text, is_certain)| (&**text, *is_certain));
        let cause = symptom.into_iter().chain(cause).max_by_key(|(_, is_certain)| *is_certain);
        let cause = is_repeat.then_some(("IPv4 fails in the same way", true)).or(cause);
        let Some((cause, secondary)) = cause.filter(|_| finding.result != Verdict::Skipped) else {
            return finding;
        };
        let separator = if secondary { ":" } else { ", perhaps because" };
        let detail = match outcome {
            Outcome::Refused => format!("refused{separator} {cause}"),
            Outcome::Silent => format!("no answer{separator} {cause}"),
            _ => finding.detail,
        };
        Finding { detail, secondary, ..finding }
    });
    findings.collect()
}

impl Step {
    pub(super) fn is_ipv6(&self) -> bool {
        matches!(self.tried.what, CheckKind::Connect(to) if to.is_ipv6())
    }

    fn evaluate(
        &self,
        outcome: &Outcome,
        unpublished_at_vtep: &BTreeSet<NodeId>,
    ) -> Option<Finding> {
        let (check, refused, silent) = match &self.purpose {
            Purpose::Nothing => return None,
            Purpose::Port(Some(node)) if unpublished_at_vtep.contains(node) => {
                let reason =
                    "the node's `publish_on` excludes the address that other nodes use for it";
                return Some(finding("port", (&self.from, &self.to), Verdict::Skipped, reason));
            }
            Purpose::Port(_) => ("port", TRACE_REFUSAL, TRACE_SILENCE),
            Purpose::Call => ("call", TRACE_REFUSAL, TRY_PATHS),
            Purpose::Name(_) => {
                let reason = "look for the node's resolver in `meshctl status`";
                ("name", reason, reason)
            }
        };
        let (result, detail) = match outcome {
            Outcome::Answered(micros) => {
                (Verdict::Ok, format!("answers in {:.1} ms", *micros as f64 / 1000.0))
            }
            Outcome::Refused if self.tolerance != Tolerance::None => {
                return Some(note(check, (&self.from, &self.to), FALLS_BACK));
            }
            Outcome::Refused => (Verdict::Failed, format!("refused: {refused}")),
            Outcome::Silent => self.unanswered(format!("no answer: {silent}")),
            Outcome::Failed(reason) => self.unanswered(reason.clone()),
            Outcome::Untried(reason) => (Verdict::Skipped, reason.clone()),
            Outcome::Denied(code) => (Verdict::Failed, format!("the resolver answers {code}")),
            Outcome::Resolved(addresses) => self.resolved(addresses),
            Outcome::Listeners(_) => return None,
        };
        Some(finding(check, (&self.from, &self.to), result, detail))
    }

    fn unanswered(&self, reason: String) -> (Verdict, String) {
        match self.tolerance {
            Tolerance::None | Tolerance::Refusal => (Verdict::Failed, reason),
            Tolerance::Silence => (Verdict::Warning, format!("over IPv6, {reason}")),
            Tolerance::NoRoute => {
                let reason = "other nodes do not reach the port at that IPv6 address. The cluster \
                           does not need that; if clients do, check IPv6 routes and firewalls";
                (Verdict::Skipped, reason.to_owned())
            }
        }
    }

    fn resolved(&self, addresses: &[IpAddr]) -> (Verdict, String) {
        let expected =
            if let Purpose::Name(expected) = &self.purpose { &expected[..] } else { &[] };
        let actual = listed(addresses);
        if addresses.is_empty() {
            (Verdict::Failed, "it has no address: no task is ready".to_owned())
        } else if expected.is_empty() || addresses.iter().all(|it| expected.contains(it)) {
            (Verdict::Ok, format!("resolves to {actual}"))
        } else {
            let expected = listed(expected);
            let reason = "another service or container has that name or alias";
            (Verdict::Failed, format!("resolves to {actual}, not to {expected}: {reason}"))
        }
    }
}

/// Whether the plan has a test connection.
pub fn connects(plan: &Plan) -> bool {
    let mut steps = plan.nodes.values().flat_map(|(_, steps)| steps);
    steps.any(|step| matches!(step.tried.what, CheckKind::Connect(_)))
}

#[cfg(test)]
mod tests {
    use mesh_types::ServiceId;

    use super::*;

    fn step(number: u8, tolerance: Tolerance) -> Step {
        Step {
            tried: NodeCheck {
                from: None,
                what: CheckKind::Connect("192.0.2.1:80".parse().unwrap()),
            },
            from: "n0".to_owned(),
            to: format!("n{number}"),
            callee: Callee::any_task(ServiceId::from_bits(1)),
            purpose: Purpose::Port(Some(NodeId::from_bits(number.into()))),
            tolerance,
        }
    }

    #[test]
    fn a_call_that_can_fall_back_to_ipv4_is_evaluated_leniently() {
        use Verdict::{Failed, Skipped, Warning};
        let all = [Tolerance::None, Tolerance::Refusal, Tolerance::Silence, Tolerance::NoRoute];
        let findings = |outcome: &Outcome| {
            all.map(|it| step(1, it).evaluate(outcome, &BTreeSet::new()).unwrap())
        };
        let silent = findings(&Outcome::Silent).map(|it| it.result);
        assert_eq!(silent, [Failed, Failed, Warning, Skipped]);
        let [strict, lenient @ ..] = findings(&Outcome::Refused);
        assert_eq!((strict.result, strict.note), (Failed, false));
        assert!(lenient.iter().all(|it| it.result == Verdict::Ok && it.note), "{lenient:?}");
    }

    #[test]
    fn a_port_does_not_fail_where_it_is_not_published() {
        let steps = [1, 2].map(|number| (step(number, Tolerance::None), Outcome::Refused));
        let unpublished_at_vtep = BTreeSet::from([NodeId::from_bits(2)]);
        let findings = evaluate(&steps, &unpublished_at_vtep, &Causes::default());
        let results: Vec<_> = findings.iter().map(|it| it.result).collect();
        assert_eq!(results, [Verdict::Failed, Verdict::Skipped]);
    }

    #[test]
    fn no_fallback_is_promised_if_ipv4_is_refused_too() {
        let steps = [Tolerance::None, Tolerance::Refusal].map(|it| (step(1, it), Outcome::Refused));
        let findings = evaluate(&steps, &BTreeSet::new(), &Causes::default());
        assert_eq!((findings[0].secondary, findings[1].secondary), (false, true));
        assert_eq!(findings[1].detail, "refused: IPv4 fails in the same way");
    }
}
