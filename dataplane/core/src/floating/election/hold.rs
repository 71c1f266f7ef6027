//! A holder's ARP and NDP: it announces and defends its address, and looks for a foreign owner.

use std::time::Duration;

use mesh_net_types::NodeNumber;

use super::{
    Handicaps, Message,
    segment::Segment,
    timing::{BEAT, SILENCE, next_beat},
};

/// A node takes back a claim if it learns within this time that it should not have made it.
const PROBATION: Duration = Duration::from_secs(2);
/// For so long, a claim that may come from a dead link loses against an equally fit holder.
const UNPROVEN: Duration = Duration::from_secs(60);
/// How often a new holder announces. It pauses until a lingering holder has stopped answering.
const ANNOUNCEMENTS: u8 = 3;
const ANNOUNCEMENT_PAUSE: Duration = Duration::from_millis(1200);
/// After a claim, the former holder has left within this time.
const TAKE_OVER: Duration = Duration::from_secs(3);
/// The least time between two defences, so that two hosts cannot flood the link. RFC 5227 section
/// 2.4 has ten seconds, for which clients would stay with a node that announces three times.
const DEFENCE_PAUSE: Duration = Duration::from_secs(1);
/// How often a holder asks whether another host has the address too, and how often once one has.
const CHECK: Duration = Duration::from_secs(2);
const RECHECK: Duration = Duration::from_millis(400);
/// A holder gives way to a host that answers so many asks in a row and never bids. Another node
/// would have let go by then.
const RIVAL_ANSWERS: u8 = 5;

#[derive(Debug, Default)]
pub(super) struct Hold {
    /// See [`super::Election::held`].
    pub(super) claimed: Option<Duration>,
    /// See [`Self::receive_leaver`].
    pub(super) claim_again_at: Option<Duration>,
    /// Whether the node received nothing that showed its link to work when it claimed.
    pub(super) was_unproven: bool,
    failed: Option<NodeNumber>,
    announced: u8,
    /// The earliest time of the next announcement or reminder.
    announce_at: Duration,
    /// When the last one was sent.
    announced_at: Duration,
    /// Whether a stall has delayed the next reminder.
    is_postponed: bool,
    pub(super) defend_at: Option<Duration>,
    no_defence_until: Duration,
    ask_at: Duration,
    /// Whether no host has answered the last ask.
    is_asking: bool,
    /// How many asks in a row another host has answered.
    rival_answers: u8,
}

impl Hold {
    /// The node listens before it announces, since the address may have moved on meanwhile.
    pub(super) fn adopted(now: Duration) -> Self {
        Self { announce_at: now + SILENCE, ask_at: now + CHECK, ..Self::default() }
    }

    pub(super) fn claimed(now: Duration, failed: Option<NodeNumber>) -> Self {
        Self { claimed: Some(now), failed, announce_at: now, ..Self::adopted(now) }
    }

    /// Whether the first announcements are not over yet.
    pub(super) fn is_new(&self) -> bool {
        self.announced < ANNOUNCEMENTS
    }

    /// Whether the node has only just claimed the address.
    pub(super) fn is_on_probation(&self, now: Duration) -> bool {
        self.claimed.is_some_and(|at| now < at + PROBATION)
    }

    pub(super) fn is_unproven(&self, now: Duration) -> bool {
        self.was_unproven && self.claimed.is_some_and(|at| now < at + UNPROVEN)
    }

    pub(super) fn must_give_way(&self) -> bool {
        self.rival_answers >= RIVAL_ANSWERS
    }

    pub(super) fn waiting_since(&self) -> Duration {
        self.announce_at.min(self.ask_at)
    }

    /// Holds the announcements back, also for a while after the last call.
    pub(super) fn keep_quiet(&mut self, now: Duration) {
        self.keep_quiet_until(now + ANNOUNCEMENT_PAUSE);
    }

    pub(super) fn keep_quiet_until(&mut self, end: Duration) {
        self.announce_at = self.announce_at.max(end);
        self.is_postponed = false;
    }

    /// Delays each reminder only once, or a daemon that keeps stalling would send none.
    pub(super) fn listen_after_stall(&mut self, now: Duration) {
        if !self.is_postponed {
            self.keep_quiet(now);
            self.is_postponed = true;
        }
    }

    /// Plans an announcement, because another host has drawn the clients to itself.
    pub(super) fn defend(&mut self, at: Duration) {
        self.defend_at.get_or_insert(at.max(self.no_defence_until));
    }

    pub(super) fn receive_answer(&mut self, now: Duration) {
        if std::mem::take(&mut self.is_asking) {
            self.rival_answers = self.rival_answers.saturating_add(1);
            self.ask_at = now + RECHECK;
        }
    }

    /// Notes that the other owner is a node, so that bids decide between the two.
    pub(super) fn receive_holder(&mut self, now: Duration) {
        self.rival_answers = 0;
        self.ask_at = now + CHECK;
    }

    /// Notes that another holder lets go. Clients and hooks may believe in that one, so this node
    /// claims the address again. It first listens for a beat, since a third node may be the winner.
    pub(super) fn receive_leaver(&mut self, now: Duration) {
        // A node that takes over hears its predecessor leave, and is announcing already.
        let is_announcing = self.is_new() && self.claimed.is_some_and(|at| now < at + TAKE_OVER);
        if !is_announcing {
            self.claim_again_at.get_or_insert(now + BEAT);
        }
    }

    pub(super) fn must_claim_again(&self, now: Duration) -> bool {
        self.claim_again_at.is_some_and(|at| at <= now)
    }

    /// The packet that is due, if the allowance has room for it.
    pub(super) fn next_packet(
        &mut self,
        now: Duration,
        handicaps: Handicaps,
        is_outgoing: bool,
        segment: &mut Segment,
    ) -> Option<Message> {
        self.plan_reminder(now, is_outgoing, segment);

        let message = self.announce(now, handicaps, segment).or_else(|| self.ask(now, segment))?;
        Some(segment.spend(now, message))
    }

    /// Postpones a reminder that is not due yet. That is decided anew at each beat, since the
    /// node's side of a partition shows only after a while.
    fn plan_reminder(&mut self, now: Duration, is_outgoing: bool, segment: &Segment) {
        if !self.is_new() && now < segment.side.next_reminder(self.announced_at, is_outgoing) {
            self.announce_at = self.announce_at.max(next_beat(now));
        }
    }

    fn announce(
        &mut self,
        now: Duration,
        handicaps: Handicaps,
        segment: &mut Segment,
    ) -> Option<Message> {
        // Two holders that cannot hear each other must not pull the clients back and forth. After
        // its isolation a node listens first, since the address may have moved on.
        if segment.is_isolated(handicaps) && !self.is_new() {
            self.keep_quiet(now);
        }

        // Wherever the clients are, they are no worse off than here.
        if handicaps.no_backend {
            self.is_postponed = false;
            return None;
        }
        if !segment.has_room(1) {
            return None;
        }

        if self.defend_at.take_if(|at| *at <= now).is_some() {
            self.no_defence_until = now + DEFENCE_PAUSE;
            return Some(Message::Remind);
        }

        let is_urgent = self.announced == 0 && self.claimed.is_some();
        if now < self.announce_at || !(is_urgent || segment.take_spare_room(now)) {
            return None;
        }

        self.announced_at = now;
        if self.is_new() {
            // The allowance may delay a second repeat until the larger side has fallen quiet too.
            let has_contest_ended = segment.side.contest_end().is_some_and(|end| now >= end);
            let is_last = has_contest_ended && self.announced > 0;

            self.announced = if is_last { ANNOUNCEMENTS } else { self.announced + 1 };
            self.announce_at = now + ANNOUNCEMENT_PAUSE;
            return Some(Message::Announce { failed: self.failed.take() });
        }

        self.is_postponed = false;
        Some(Message::Remind)
    }

    fn ask(&mut self, now: Duration, segment: &mut Segment) -> Option<Message> {
        let is_urgent = self.rival_answers > 0 && segment.has_room(1);
        if now < self.ask_at || !(is_urgent || segment.take_spare_room(now)) {
            return None;
        }

        if self.is_asking {
            self.rival_answers = 0;
        }
        self.is_asking = true;
        self.ask_at = now + CHECK;
        Some(Message::Ask)
    }
}
