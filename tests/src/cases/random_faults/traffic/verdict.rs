//! The rule, as a pure function of what the clients and `status` have shown.
//!
//! All times are those of the clients' clock, which stands still while they get no CPU.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    ops::Range,
    time::Duration,
};

pub(super) const SERVED_WITHIN: Duration = Duration::from_secs(5);
pub(super) const EXPLAINED_WITHIN: Duration = Duration::from_secs(15);
/// There is no quorum if no manager has had one for this long.
const QUORUM_GAP: Duration = Duration::from_secs(2);
/// An answer that was sent before its address moved may be collected this much later.
const IN_FLIGHT: Duration = Duration::from_secs(1);
/// A path keeps losing connections once it has lost this many, with answers between them.
const LOSSES_MIN: usize = 4;
/// Losses that are further apart have separate causes. A series that is shorter has passed.
const LOSS_SPAN: Duration = Duration::from_secs(10);

/// The kinds of warning that can be why traffic stops. A wrong clock or a busy CPU is not.
const CAUSES: &[&str] = &[
    "node_away",
    "path_silent",
    "path_loss",
    "host",
    "kernel",
    "seal",
    "floating_address",
    "dns_name",
    "routes",
    "tasks_missing",
    "tasks_waiting",
];

pub(super) type Nodes = BTreeSet<String>;

/// What a path depends on.
#[derive(Debug, Clone, Default)]
pub(super) struct Subject {
    /// The service that must answer. It is empty for a server outside the cluster.
    pub(super) service: &'static str,
    /// The service that had the address before.
    pub(super) former: Option<&'static str>,
    /// The nodes that the path cannot avoid.
    pub(super) ends: Nodes,
    /// The nodes of which any one can answer.
    pub(super) backends: Nodes,
    /// Whether requests stay with the node that has answered last.
    pub(super) is_sticky: bool,
    /// Whether the server refuses to answer while it has no manager and misses most nodes. A server
    /// of the zone does, since the others may have changed a name without it.
    pub(super) needs_most_nodes: bool,
    pub(super) floating: Option<IpAddr>,
    /// A warning that only names this address is no excuse, since other nodes must serve it.
    pub(super) routed: Option<IpAddr>,
}

/// What a client has done or seen. A refusal counts as silence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Event {
    Asked,
    /// The first connection after an answer has ended without one.
    Lost,
    Answered {
        service: String,
        node: String,
    },
    /// The zone has listed these nodes.
    Listed(Nodes),
    /// An answer that is never right.
    Invalid(String),
}

pub(super) type History = Vec<(Duration, Event)>;

#[derive(Debug, Clone, Default)]
pub(super) struct Warning {
    pub(super) kind: String,
    /// The nodes that it is about, with the peer.
    pub(super) nodes: Nodes,
    pub(super) service: Option<String>,
    pub(super) text: String,
}

impl Warning {
    fn names(&self, address: IpAddr) -> bool {
        self.words().any(|word| word.parse() == Ok(address))
    }

    /// A warning about a service may have its task's node only in its text.
    fn names_any(&self, nodes: &Nodes) -> bool {
        let is_in_text = self.service.is_some() && self.words().any(|word| nodes.contains(word));
        is_in_text || !self.nodes.is_disjoint(nodes)
    }

    fn words(&self) -> impl Iterator<Item = &str> {
        self.text.split([' ', ',', ';', '(', ')']).map(|word| word.trim_end_matches(['.', ':']))
    }
}

/// One look at one manager's `status`.
#[derive(Debug, Clone, Default)]
pub(super) struct Status {
    pub(super) at: Duration,
    /// `None` if the manager has no quorum, or does not answer.
    pub(super) warnings: Option<Vec<Warning>>,
    /// The nodes whose kernel has each floating address, and the next hops of each routed one.
    pub(super) holders: BTreeMap<IpAddr, Nodes>,
}

/// What is known of a round, apart from the clients' histories.
#[derive(Debug, Clone, Default)]
pub(super) struct Round {
    pub(super) now: Duration,
    /// The nodes that have a fault.
    pub(super) faulty: Nodes,
    /// Those of them whose link loses a share of the packets. They may stay in use as backends.
    pub(super) lossy: Nodes,
    pub(super) may_lose_quorum: bool,
    /// The faulty nodes that miss only managers. That looks to them like a lost quorum, through
    /// which their zone must keep listing the nodes that they reach.
    pub(super) parted_from_quorum: Nodes,
    /// Whether the sound side misses most nodes. Without a quorum it then has no better right to
    /// the router than the other side.
    pub(super) is_outnumbered: bool,
    /// When the faults were being healed.
    pub(super) heal: Option<Range<Duration>>,
    pub(super) statuses: Vec<Status>,
}

/// From best to worst.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    Served,
    /// The client has waited too long, but `status` said why, or the heal came before it had to.
    Excused,
    /// The client has waited too long, and `status` still has time.
    Pending,
    /// Nothing explains why connections kept failing between these times, while others were served.
    Lossy(Duration, Duration),
    /// Nothing explains the outage between these times.
    Silent(Duration, Duration),
    Wrong(Duration, String),
}

/// The time from a request to the next right answer.
#[derive(Debug)]
struct Outage<'a> {
    span: Range<Duration>,
    /// The node that gave the last right answer.
    backend: Option<&'a String>,
    /// When the first and the last outdated answer came.
    outdated: Option<Range<Duration>>,
}

/// Applies the rule to the part of a path's history that lies in `window`.
pub(super) fn evaluate(
    subject: &Subject,
    history: &[(Duration, Event)],
    window: &Range<Duration>,
    round: &Round,
) -> Verdict {
    let end = window.end.min(round.now);
    let mut worst = Verdict::Served;
    let mut open: Option<Outage<'_>> = None;
    let mut backend = None;
    let mut losses = Vec::new();

    let before = history.iter().rfind(|(at, event)| *at < window.start && *event != Event::Lost);
    if window.start < end && matches!(before, Some((_, Event::Asked))) {
        open = Some(Outage { span: window.start..end, backend, outdated: None });
    }

    for (at, event) in history.iter().filter(|(at, _)| window.contains(at)) {
        if *event == Event::Lost {
            losses.push(Outage { span: *at..*at, backend, outdated: None });
            continue;
        }

        let outage = open.get_or_insert(Outage { span: *at..end, backend, outdated: None });
        let is_outdated = match event {
            Event::Asked | Event::Lost => continue,
            Event::Answered { service, node } if service == subject.service => {
                backend = Some(node);
                false
            }
            Event::Answered { service, .. }
                if subject.former == Some(service.as_str())
                    && backend.is_none()
                    && *at <= window.start + IN_FLIGHT =>
            {
                true
            }
            Event::Answered { service, node } => {
                return Verdict::Wrong(*at, format!("{service:?} on {node:?} answered"));
            }
            Event::Listed(nodes) => nodes.is_subset(&round.faulty),
            Event::Invalid(what) => return Verdict::Wrong(*at, what.clone()),
        };

        if is_outdated {
            outage.outdated.get_or_insert(*at..*at).end = *at;
        } else {
            outage.span.end = *at;
            worst = worst.max(outage.evaluate(subject, round));
            open = None;
        }
    }

    let last = open.map_or(Verdict::Served, |outage| outage.evaluate(subject, round));
    worst.max(last).max(evaluate_losses(subject, &losses, round))
}

/// One answer ends an outage, so a dead backend among sound ones shows only in lost connections.
fn evaluate_losses(subject: &Subject, losses: &[Outage<'_>], round: &Round) -> Verdict {
    let subject = Subject { ends: &subject.ends | &round.lossy, ..subject.clone() };
    let is_explained = |loss: &Outage<'_>| {
        let at = loss.span.start;
        let in_time = at.saturating_sub(SERVED_WITHIN)..=at + EXPLAINED_WITHIN;
        let mut statuses = round.statuses.iter().filter(|status| in_time.contains(&status.at));
        statuses.any(|status| loss.is_explained(&subject, status, round))
    };
    let silent = losses.iter().filter(|loss| !is_explained(loss));
    let times = Vec::from_iter(silent.map(|loss| loss.span.start));

    let is_healed = |at: Duration| round.heal.as_ref().is_some_and(|heal| at >= heal.start);
    let is_one_series = |earlier: &Duration, later: &Duration| {
        *later <= *earlier + LOSS_SPAN && is_healed(*earlier) == is_healed(*later)
    };
    let verdict = |series: &[Duration]| match *series {
        [first, .., last] if series.len() >= LOSSES_MIN && last > first + LOSS_SPAN => {
            if round.now <= first + LOSS_SPAN + EXPLAINED_WITHIN {
                Verdict::Pending
            } else {
                Verdict::Lossy(first, last)
            }
        }
        _ => Verdict::Served,
    };
    times.chunk_by(is_one_series).map(verdict).max().unwrap_or(Verdict::Served)
}

impl Outage<'_> {
    /// Both deadlines begin anew with each excuse. So a warning covers an outage only while it is
    /// shown, and a client must be served soon after the last one.
    fn evaluate(&self, subject: &Subject, round: &Round) -> Verdict {
        let Range { start, end } = self.span;
        if end <= start + SERVED_WITHIN {
            return Verdict::Served;
        }

        let explaining = round.statuses.iter().filter(|status| {
            self.is_explained(subject, status, round)
                || self.is_explained_later(subject, status, round)
        });
        let mut excuses = Vec::from_iter(explaining.map(|status| status.at..status.at));
        excuses.extend(round.heal.iter().filter(|heal| heal.start <= end).cloned());
        excuses.sort_by_key(|excuse| excuse.start);

        let mut since = start;
        for excuse in excuses {
            if excuse.start <= since + EXPLAINED_WITHIN {
                since = since.max(excuse.end);
            }
        }

        if end <= since + SERVED_WITHIN {
            Verdict::Excused
        } else if round.now <= since + EXPLAINED_WITHIN {
            Verdict::Pending
        } else {
            Verdict::Silent(since, end)
        }
    }

    fn is_explained(&self, subject: &Subject, status: &Status, round: &Round) -> bool {
        let culprits = self.culprits(subject, status, round);
        let Some(warnings) = &status.warnings else {
            let has_quorum = |other: &Status| {
                other.warnings.is_some() && other.at.abs_diff(status.at) <= QUORUM_GAP
            };
            return round.may_lose_quorum
                && !culprits.is_empty()
                && !round.statuses.iter().any(has_quorum);
        };

        warnings.iter().filter(|warning| CAUSES.contains(&warning.kind.as_str())).any(|warning| {
            let fits_service = warning.service.as_ref().is_none_or(|name| name == subject.service);
            let names_culprit = fits_service && warning.names_any(&culprits);
            names_culprit || subject.floating.is_some_and(|address| warning.names(address))
        })
    }

    /// Whether only lossy nodes have had the address from the outage's start until `status`, and a
    /// later warning names them in time. They may lose the address before their loss is measured.
    fn is_explained_later(&self, subject: &Subject, status: &Status, round: &Round) -> bool {
        let has_lossy_holder = |status: &Status| {
            let holders = subject.floating.and_then(|address| status.holders.get(&address));
            holders.is_some_and(|holders| holders.is_subset(&round.lossy))
        };

        let so_far = self.span.start..status.at;
        let mut earlier = round.statuses.iter().filter(|earlier| so_far.contains(&earlier.at));
        if !(has_lossy_holder(status) && earlier.all(has_lossy_holder)) {
            return false;
        }

        let in_time = status.at..=self.span.start + EXPLAINED_WITHIN;
        let mut later = round.statuses.iter().filter(|later| in_time.contains(&later.at));

        later.any(|later| {
            let with_former_holders = Status { holders: status.holders.clone(), ..later.clone() };
            self.is_explained(subject, &with_former_holders, round)
        })
    }

    /// The faulty nodes that the path depends on.
    fn culprits(&self, subject: &Subject, status: &Status, round: &Round) -> Nodes {
        // A node's trouble explains silence, but no answers that keep misleading the client.
        let misleads = |span: &Range<Duration>| span.end > span.start + SERVED_WITHIN;
        let can_know = subject.ends.is_disjoint(&round.parted_from_quorum);
        if self.outdated.as_ref().is_some_and(misleads) && can_know {
            return Nodes::new();
        }

        let mut nodes = subject.ends.clone();
        if subject.is_sticky {
            nodes.extend(self.backend.cloned());
        }
        if subject.backends.is_subset(&round.faulty) {
            nodes.extend(subject.backends.iter().cloned());
        }

        let is_undecided = round.is_outnumbered && status.warnings.is_none();
        if subject.needs_most_nodes && is_undecided {
            nodes.extend(round.faulty.iter().cloned());
        }

        // Beside a sound holder, a faulty one has no business taking the clients.
        if let Some(holders) = subject.floating.and_then(|address| status.holders.get(&address))
            && (holders.is_subset(&round.faulty) || is_undecided)
        {
            nodes.extend(holders.iter().cloned());
        }

        if let Some(hops) = subject.routed.and_then(|address| status.holders.get(&address)) {
            nodes.extend(hops.iter().cloned());
        }

        &nodes & &round.faulty
    }
}

#[cfg(test)]
#[path = "verdict_tests.rs"]
mod tests;
