//! Spreads [hints](crate::hint), the nodes' reports about endpoints and data paths, and merges the
//! hints that other members send.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mesh_types::NodeNumber;
use rand::seq::IteratorRandom;

use super::{Event, Gossip};
use crate::{
    hint::{self, Hint, HintState, Subject},
    member::Member,
    wire::Message,
};

impl Gossip {
    /// Lists all known hints, including this node's own.
    pub fn hints(&self) -> impl ExactSizeIterator<Item = Hint> {
        self.hints.iter()
    }

    /// Gossips a hint (a node's report about the state of an endpoint) to all members. Does nothing
    /// if the hint is not new.
    pub fn hint(&mut self, now: Duration, hint: Hint) {
        let transmissions = self.hint_transmissions();
        if self.hints.merge(now, hint, transmissions) {
            self.alert(now);
        }
    }

    /// Sets the peers whose data paths do not answer this node's probes. Changes are spread to all
    /// members.
    pub fn set_silent(&mut self, now: Duration, silent: BTreeSet<NodeNumber>) {
        let before = std::mem::replace(&mut self.silent, silent);
        let changed: Vec<_> = before.symmetric_difference(&self.silent).copied().collect();
        for peer in changed {
            self.report_data_path(now, peer);
        }
    }

    /// For each node, the members that report that its data path does not answer their probes. Only
    /// reports from active members count, because a dead node could never retract its report.
    #[must_use]
    pub fn accusations(&self) -> BTreeMap<NodeNumber, BTreeSet<NodeNumber>> {
        let own = self.swim.identity().number;
        let mut accusations = BTreeMap::<_, BTreeSet<_>>::new();
        let mut active = None;
        for hint in self.hints.iter().filter(|hint| hint.state == HintState::Dead) {
            let Subject::DataPath(peer) = hint.subject else { continue };
            let active: &BTreeSet<_> = active.get_or_insert_with(|| {
                self.swim.iter_members().map(|member| member.id().number).chain([own]).collect()
            });
            if active.contains(&hint.owner) && hint.owner != peer {
                accusations.entry(peer).or_default().insert(hint.owner);
            }
        }
        accusations
    }

    pub(super) fn merge_hints(&mut self, now: Duration, hints: Vec<Hint>) {
        let transmissions = self.hint_transmissions();
        let own = self.swim.identity().number;
        for hint in hints {
            let known = |node| self.expected.as_ref().is_none_or(|e| e.contains_key(&node));
            let known = known(hint.owner)
                && match hint.subject {
                    Subject::Endpoint(_) => true,
                    Subject::DataPath(peer) => known(peer),
                };
            if !known || !self.hints.merge(now, hint, transmissions) {
                continue;
            }
            self.alert_unless_metered(now);
            match hint.subject {
                // The hint says that this node reported on a peer's data path, but this node has no
                // memory of it. So it was sent before a restart or rejoin, or is forged. If it
                // contradicts what this node sees now, gossip a correction.
                Subject::DataPath(peer) if hint.owner == own => {
                    if self.silent.contains(&peer) != (hint.state == HintState::Dead) {
                        self.report_data_path(now, peer);
                    }
                }
                _ => self.events.push_back(Event::Hint(hint)),
            }
        }
    }

    /// Gossips to all members whether a peer currently answers this node's data path probes.
    fn report_data_path(&mut self, now: Duration, peer: NodeNumber) {
        let own = *self.swim.identity();
        let subject = Subject::DataPath(peer);
        // The hint with the higher generation wins. This one must also beat hints that this node
        // sent before a restart, whose generations it no longer knows. So use at least `bump`,
        // which is set from the wall clock at each start.
        let known = self.hints.generation(own.number, subject);
        let generation = known.map_or(0, |known| known.saturating_add(1)).max(own.bump);
        let state = match self.silent.contains(&peer) {
            true => HintState::Dead,
            false => HintState::Ready,
        };
        self.hint(now, Hint { subject, owner: own.number, generation, state });
    }

    /// Tells an outbound-only member who finds its data path silent. If its router has forgotten
    /// its mappings, it has missed those hints, and only it can open new ones.
    pub(super) fn send_reports_about(&mut self, member: Member) {
        let subject = Subject::DataPath(member.number);
        let reports = self
            .hints
            .iter()
            .filter(|hint| hint.subject == subject && hint.state == HintState::Dead);
        let hints: Vec<_> = reports.take(hint::PER_DATAGRAM).collect();
        if !hints.is_empty() {
            let from = *self.swim.identity();
            self.send(member.target(), &Message::Hints { from, hints }.encode());
        }
    }

    /// Returns how many times this node sends a hint. As in SWIM, the count grows with the
    /// logarithm of the cluster's size, so that packet loss matters little.
    fn hint_transmissions(&self) -> u8 {
        let size = self.swim.num_members().max(1).ilog10();
        u8::try_from(4 + size).unwrap_or(u8::MAX)
    }

    /// Sends each batch of due hints to a few random members.
    pub(super) fn send_due_hints(&mut self, now: Duration) {
        for hints in self.hints.take_due(now, self.timings.gossip) {
            let from = *self.swim.identity();
            let message = Message::Hints { from, hints }.encode();
            let to = self.swim.iter_members().map(|member| member.id().target());
            for to in to.sample(&mut self.rng, hint::FANOUT) {
                self.send(to, &message);
            }
        }
    }
}
