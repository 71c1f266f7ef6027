//! Applies the [pace](crate::pace): what alerts a member, and which pings it saves.

use std::{collections::BTreeSet, time::Duration};

use foca::{Header, Message as Swim, State};
use mesh_types::NodeNumber;
use rand::RngExt;

use super::Gossip;
use crate::{member::Member, nat::KEEPALIVE, pace::METERED_SHARE, wire::Packet};

impl Gossip {
    /// Sets the nodes whose links are metered, which may include this one. They ping seldom and are
    /// seldom pinged, so the end of such a daemon takes about ten seconds to notice.
    pub fn set_metered(&mut self, metered: BTreeSet<NodeNumber>) {
        self.pace.metered = metered;
    }

    /// Returns to the full pace, because of trouble that involves this member.
    pub(super) fn alert(&mut self, now: Duration) {
        self.pace.alert(now);
        self.next_hello = self.next_hello.min(now + self.timings.hello);
        if let Some(due) = &mut self.routes.next_keepalive {
            *due = (*due).min(now + KEEPALIVE);
        }

        let sync = self.pace.sync(now, &self.timings);
        if self.next_sync > now + sync.mul_f64(1.2) {
            self.next_sync = now + sync.mul_f64(self.rng.random_range(0.8..1.2));
        }
    }

    /// Like [`Self::alert`], for news about others. A metered member leaves those to the rest.
    pub(super) fn alert_unless_metered(&mut self, now: Duration) {
        if !self.pace.is_metered() {
            self.alert(now);
        }
    }

    /// Answers most pings to a metered member in its place, unless it is in doubt. foca has no
    /// other way to pass over a member. Returns whether the ping is dealt with.
    pub(super) fn saves_ping(&mut self, ping: &Header<Member>) -> bool {
        let Swim::Ping(number) = ping.message else { return false };
        let target = ping.dst;
        if self.pace.is_metered()
            || !self.pace.metered.contains(&target.number)
            || self.rng.random_bool(METERED_SHARE)
            || self.accusations().contains_key(&target.number)
        {
            return false;
        }

        let known = self.swim.iter_members().find(|member| *member.id() == target);
        let Some(known) = known.filter(|member| member.state() == State::Alive) else {
            return false;
        };
        let header = Header {
            src: target,
            src_incarnation: known.incarnation(),
            dst: ping.src,
            message: Swim::Ack(number),
        };
        let answer = Packet { header, updates: Vec::new() };
        self.swim.handle_data(&answer.encode(), &mut self.effects).is_ok()
    }

    /// How much longer than others a suspect may be silent. If its router has forgotten its
    /// mappings, nothing reaches it before its next keep-alive.
    pub(super) fn grace(&self, suspect: NodeNumber) -> Duration {
        if self.routes.needs_mapping(suspect) {
            self.distance(suspect) + self.pace.calm(suspect).keepalive - KEEPALIVE
        } else {
            self.distance(suspect)
        }
    }
}
