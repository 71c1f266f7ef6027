//! The checks to run, grouped by the node that runs them, and the evaluation of their outcomes.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use mesh_api::{Finding, Verdict};
use mesh_types::{
    NodeId,
    doctor::{Outcome, Try, What},
};

use super::{
    causes::{Callee, Causes},
    finding, note,
};

/// Why a port that has both families refuses IPv6, and what follows from that.
const FALLS_BACK: &str = "refused at once, so IPv6 clients fall back to IPv4. A task listens on \
    IPv4 alone or has no IPv6, or a firewall rejects it. To serve both, make the program bind [::]";
/// The advice for a failed call whose cause no other check has found.
const TRACE_REFUSAL: &str = "`meshctl trace FROM TO` shows who refuses it";
const TRACE_SILENCE: &str = "`meshctl trace FROM TO` shows where the packet ends";
const TRY_PATHS: &str = "`meshctl doctor` tries the paths, and `meshctl trace` follows one packet";

/// The checks to run, and the findings that are known without running any.
#[derive(Default)]
pub(super) struct Plan {
    /// Each node's name and steps.
    pub(super) nodes: BTreeMap<NodeId, (String, Vec<Step>)>,
    pub(super) found: Vec<Finding>,
}

pub(super) struct Step {
    pub(super) tried: Try,
    pub(super) from: String,
    pub(super) to: String,
    pub(super) callee: Callee,
    pub(super) purpose: Purpose,
    pub(super) tolerance: Tolerance,
}

/// Which bad outcomes of a step are no failure. Only IPv6 calls that have IPv4 to fall back on
/// tolerate any. Each value tolerates more than the one before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tolerance {
    None,
    /// A refusal is a note.
    Refusal,
    /// Silence and errors are warnings, because the host's firewall may block IPv6 on purpose.
    Silence,
    /// Silence and errors prove nothing, because no IPv6 route need join the two nodes.
    NoRoute,
}

/// What a step tests.
pub(super) enum Purpose {
    /// A published port. It names the node if the call goes to that node's tunnel address.
    Port(Option<NodeId>),
    /// A service's virtual address, or one of its tasks.
    Call,
    /// The service's name, which must resolve to these addresses. An empty list allows any address.
    Name(Vec<IpAddr>),
    /// The caller reads the outcome itself.
    Nothing,
}

impl Plan {
    /// Adds a node to the plan and returns its steps. The node is called even if it has no step.
    pub(super) fn include(&mut self, node: NodeId, name: &str) -> &mut Vec<Step> {
        &mut self.nodes.entry(node).or_insert_with(|| (name.to_owned(), Vec::new())).1
    }
}

/// Evaluates the outcomes of steps. The nodes in `elsewhere` publish no ports at their tunnel
/// addresses.
pub(super) fn evaluate(
    tried: &[(Step, Outcome)],
    elsewhere: &BTreeSet<NodeId>,
    causes: &Causes,
) -> Vec<Finding> {
    let found = tried
        .iter()
        .filter_map(|(step, outcome)| Some((step, outcome, step.evaluate(outcome, elsewhere)?)));
    let found: Vec<_> = found.collect();
    let failed =
        found.iter().filter(|(step, _, it)| it.result == Verdict::Failed && !step.is_ipv6());
    let failed: BTreeMap<_, _> = failed.map(|(step, outcome, _)| (step.callee, *outcome)).collect();
    let found = found.into_iter().map(|(step, outcome, finding)| {
        let is_repeat =
            step.tolerance != Tolerance::None && failed.get(&step.callee) == Some(&outcome);
        let cause = causes.of(step.callee, step.is_ipv6(), outcome);
        let cause = is_repeat.then_some(("IPv4 fails in the same way", true)).or(cause);
        let Some((cause, secondary)) = cause.filter(|_| finding.result != Verdict::Skipped) else {
            return finding;
        };
        let link = if secondary { ":" } else { ", perhaps because" };
        let detail = match outcome {
            Outcome::Refused => format!("refused{link} {cause}"),
            Outcome::Silent => format!("no answer{link} {cause}"),
            _ => finding.detail,
        };
        Finding { detail, secondary, ..finding }
    });
    found.collect()
}

impl Step {
    fn is_ipv6(&self) -> bool {
        matches!(self.tried.what, What::Connect(to) if to.is_ipv6())
    }

    fn evaluate(&self, outcome: &Outcome, elsewhere: &BTreeSet<NodeId>) -> Option<Finding> {
        let (check, refused, silent) = match &self.purpose {
            Purpose::Nothing => return None,
            Purpose::Port(Some(node)) if elsewhere.contains(node) => {
                let why = "the node's `publish_on` leaves out the address that nodes know it by";
                return Some(finding("port", (&self.from, &self.to), Verdict::Skipped, why));
            }
            Purpose::Port(_) => ("port", TRACE_REFUSAL, TRACE_SILENCE),
            Purpose::Call => ("call", TRACE_REFUSAL, TRY_PATHS),
            Purpose::Name(_) => {
                let why = "look for the node's resolver in `meshctl status`";
                ("name", why, why)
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
            Outcome::Failed(why) => self.unanswered(why.clone()),
            Outcome::Untried(why) => (Verdict::Skipped, why.clone()),
            Outcome::Denied(code) => (Verdict::Failed, format!("the resolver answers {code}")),
            Outcome::Resolved(addresses) => self.resolved(addresses),
            Outcome::Listeners(_) => return None,
        };
        Some(finding(check, (&self.from, &self.to), result, detail))
    }

    fn unanswered(&self, why: String) -> (Verdict, String) {
        match self.tolerance {
            Tolerance::None | Tolerance::Refusal => (Verdict::Failed, why),
            Tolerance::Silence => (Verdict::Warning, format!("over IPv6, {why}")),
            Tolerance::NoRoute => {
                let why = "other nodes do not reach the port at that IPv6 address. The cluster \
                           does not need that; if clients do, look at IPv6 routes and firewalls";
                (Verdict::Skipped, why.to_owned())
            }
        }
    }

    fn resolved(&self, addresses: &[IpAddr]) -> (Verdict, String) {
        let wanted = if let Purpose::Name(wanted) = &self.purpose { &wanted[..] } else { &[] };
        let shown = listed(addresses);
        if addresses.is_empty() {
            (Verdict::Failed, "it has no address: no task is ready".to_owned())
        } else if wanted.is_empty() || addresses.iter().all(|it| wanted.contains(it)) {
            (Verdict::Ok, format!("resolves to {shown}"))
        } else {
            let wanted = listed(wanted);
            let why = "another service or container has that name or alias";
            (Verdict::Failed, format!("resolves to {shown}, not to {wanted}: {why}"))
        }
    }
}

/// Joins the first few items, and says how many more there are.
pub(crate) fn listed<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    const SHOWN: usize = 6;
    let mut items = items.into_iter();
    let shown: Vec<_> = items.by_ref().take(SHOWN).map(|item| item.to_string()).collect();
    match items.count() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use mesh_types::ServiceId;

    use super::*;

    fn step(number: u8, tolerance: Tolerance) -> Step {
        Step {
            tried: Try { from: None, what: What::Connect("192.0.2.1:80".parse().unwrap()) },
            from: "n0".to_owned(),
            to: format!("n{number}"),
            callee: Callee::of(ServiceId::from_bits(1)),
            purpose: Purpose::Port(Some(NodeId::from_bits(number.into()))),
            tolerance,
        }
    }

    #[test]
    fn a_call_that_can_fall_back_to_ipv4_is_judged_mildly() {
        use Verdict::{Failed, Skipped, Warning};
        let all = [Tolerance::None, Tolerance::Refusal, Tolerance::Silence, Tolerance::NoRoute];
        let judged = |outcome: &Outcome| {
            all.map(|it| step(1, it).evaluate(outcome, &BTreeSet::new()).unwrap())
        };
        let silent = judged(&Outcome::Silent).map(|it| it.result);
        assert_eq!(silent, [Failed, Failed, Warning, Skipped]);
        let [strict, mild @ ..] = judged(&Outcome::Refused);
        assert_eq!((strict.result, strict.note), (Failed, false));
        assert!(mild.iter().all(|it| it.result == Verdict::Ok && it.note), "{mild:?}");
    }

    #[test]
    fn a_port_does_not_fail_where_it_is_not_published() {
        let steps = [1, 2].map(|number| (step(number, Tolerance::None), Outcome::Refused));
        let elsewhere = BTreeSet::from([NodeId::from_bits(2)]);
        let found = evaluate(&steps, &elsewhere, &Causes::default());
        let results: Vec<_> = found.iter().map(|it| it.result).collect();
        assert_eq!(results, [Verdict::Failed, Verdict::Skipped]);
    }

    #[test]
    fn no_fallback_is_promised_if_ipv4_is_refused_too() {
        let steps = [Tolerance::None, Tolerance::Refusal].map(|it| (step(1, it), Outcome::Refused));
        let found = evaluate(&steps, &BTreeSet::new(), &Causes::default());
        assert_eq!((found[0].secondary, found[1].secondary), (false, true));
        assert_eq!(found[1].detail, "refused: IPv4 fails in the same way");
    }
}
