//! Collects what the nodes report during a trace.

use std::collections::BTreeSet;

use mesh_api::{Counters, Trace};
use mesh_types::{
    NodeId,
    trace::{ProbeResult, TraceResponse},
};

use super::{
    describe::Evidence,
    directory::Directory,
    firewall::Firewalls,
    journey::{Journey, NodeEvent},
    plan::Plan,
};

/// The maximum number of packet sightings that a trace collects from the nodes. The limit applies
/// only once the trace has picked the packet to follow.
const SIGHTINGS_MAX: usize = 1 << 16;

/// What the nodes have reported so far.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Reports {
    pub events: Vec<NodeEvent>,
    /// The report of the traced packet's first step.
    pub first: Option<NodeEvent>,
    pub probe_result: Option<ProbeResult>,
    /// What the tasks at both ends counted during the trace.
    pub counters: Counters,
    firewalls: Firewalls,
}

impl Reports {
    /// Adds a node's answer to a poll. Returns `false` if some of its sightings are lost.
    pub fn add(&mut self, directory: &Directory, node: NodeId, answer: TraceResponse) -> bool {
        let full =
            self.first.is_some() && self.events.len() + answer.sightings.len() > SIGHTINGS_MAX;
        if !full {
            let events = answer.sightings.into_iter().map(|sighting| NodeEvent { node, sighting });
            self.events.extend(events.filter(|event| !event.is_stray(directory)));
        }
        self.firewalls.add(node, answer.firewall);
        self.probe_result = self.probe_result.take().or(answer.probe_result);
        !answer.crowded && !full
    }

    /// Describes the packet's path so far. `probed` says whether the trace sent the packet, and
    /// `watched` lists the nodes whose reports are complete.
    pub fn describe(
        &self,
        directory: &Directory,
        plan: &Plan,
        probed: bool,
        watched: BTreeSet<NodeId>,
    ) -> Trace {
        let journey = self.first.as_ref().map(|first| Journey::starting_at(first, &self.events));
        let facts = Evidence {
            directory,
            plan,
            journey: journey.unwrap_or_default(),
            probed,
            probe_result: self.probe_result.as_ref(),
            firewalls: &self.firewalls,
            watched,
        };
        facts.with_symptoms(facts.describe(), &self.counters)
    }
}
