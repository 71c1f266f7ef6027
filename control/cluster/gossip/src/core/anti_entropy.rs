//! Starts and answers full-state syncs. [`crate::sync`] describes the protocol and its messages.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use foca::State;
use mesh_types::{NodeId, NodeNumber};
use rand::{RngExt, seq::IteratorRandom};

use super::{Gossip, Reject};
use crate::{
    member::Member,
    sync::{self, Digest, FullState, Request, Response, SyncCall},
};

/// About this many members, out of the whole cluster, sync with a member that has just come up.
const JOIN_SYNC_PEERS: f64 = 3.0;

/// The longest delay before a sync with a member that has just come up. That member delays its own
/// first sync in the same way, so that it has time to learn of the other members.
const JOIN_SYNC_DELAY: Duration = Duration::from_millis(200);

/// How far an instance passes its predecessor. A clone gains one whenever it is declared dead, and
/// must not catch up soon.
const LEAD: u64 = 3_600_000;

impl Gossip {
    /// Returns the next sync request. Send it only to its peer, over a stream that authenticates
    /// the peer. A failed call needs no retry, because the next sync picks a peer again.
    pub fn poll_sync(&mut self) -> Option<SyncCall> {
        self.syncs.pop_front()
    }

    /// Answers another member's sync request. `from` is the node that the stream authenticated.
    ///
    /// # Errors
    /// [`Reject`] says why the request gets no response.
    pub fn handle_sync(
        &mut self,
        now: Duration,
        from: NodeId,
        request: &[u8],
    ) -> Result<Vec<u8>, Reject> {
        let request = Request::decode(request)?;
        if request.from.id != from {
            return Err(Reject::Name(from));
        }
        self.accept(now, &request.from)?;
        // A sync request adds its sender as a member, as `Hello` does.
        self.apply(foca::Member::alive(request.from))?;
        self.drain(now, None);
        let has_state = request.full.is_some();
        if let Some(full) = request.full {
            self.merge_state(now, full)?;
        }
        let digest = self.digest();
        let full = (!has_state && digest != request.digest).then(|| self.full_state());
        Ok(Response { digest, full }.encode())
    }

    /// Handles the response to a sync request.
    ///
    /// # Errors
    /// [`Reject`] says why the response was dropped.
    pub fn handle_sync_response(
        &mut self,
        now: Duration,
        peer: &Member,
        response: &[u8],
    ) -> Result<(), Reject> {
        if self.left {
            return Ok(());
        }
        let response = Response::decode(response)?;
        self.accept(now, peer)?;
        let Some(full) = response.full else { return Ok(()) };
        self.merge_state(now, full)?;
        if self.digest() != response.digest {
            let request = self.sync_request(Some(self.full_state()));
            self.syncs.push_back(SyncCall { peer: *peer, request });
        }
        Ok(())
    }

    /// With some probability, schedules an early sync with a member that has just come up. Either
    /// side may have state that the other side missed.
    pub(super) fn schedule_join_sync(&mut self, now: Duration, member: NodeNumber) {
        let chance = JOIN_SYNC_PEERS / self.swim.num_members().max(1) as f64;
        if self.rng.random_bool(chance.min(1.0)) {
            self.sync_with = Some(member);
            let soon = now + JOIN_SYNC_DELAY.mul_f64(self.rng.random_range(0.5..1.0));
            self.next_sync = self.next_sync.min(soon);
        }
    }

    /// Queues a sync request. It goes to the member that has just come up (`sync_with`), or else to
    /// a random member. Metered members are spared, since their own requests repair both sides.
    pub(super) fn start_sync(&mut self) {
        let preferred = self.sync_with.take();
        let active = || self.swim.iter_members().map(|member| *member.id());
        let peer = active().find(|member| Some(member.number) == preferred);
        let unmetered = active().filter(|member| !self.pace.metered.contains(&member.number));
        let peer = peer.or_else(|| unmetered.choose(&mut self.rng));
        let Some(peer) = peer.or_else(|| active().choose(&mut self.rng)) else { return };
        let request = self.sync_request(None);
        self.syncs.push_back(SyncCall { peer, request });
    }

    fn sync_request(&self, full: Option<FullState>) -> Vec<u8> {
        Request { from: *self.swim.identity(), digest: self.digest(), full }.encode()
    }

    fn digest(&self) -> Digest {
        let own = std::iter::once(*self.swim.identity());
        let active: BTreeSet<_> =
            self.swim.iter_members().map(|member| *member.id()).chain(own).collect();
        sync::digest(&active, self.hints.iter())
    }

    fn full_state(&self) -> FullState {
        let own = foca::Member::alive(*self.swim.identity());
        let members = self.swim.iter_membership_state().cloned().chain([own]).collect();
        FullState { members, hints: self.hints.iter().collect() }
    }

    /// Takes over from an earlier instance of this daemon that has a higher `bump`, because the
    /// clock has gone back since. The members ignore this instance for as long as it is lower.
    ///
    /// The other instance may be a clone that still runs, so this happens only once.
    fn outrank_predecessor(&mut self, full: &FullState) {
        let own = *self.swim.identity();
        let is_ahead =
            |it: &&Member| (it.number, it.id) == (own.number, own.id) && it.bump > own.bump;
        let predecessor = full.members.iter().map(foca::Member::id).find(is_ahead);
        if let Some(bump) = predecessor.and_then(|it| it.bump.checked_add(LEAD))
            && !std::mem::replace(&mut self.has_outranked, true)
        {
            // This fails only for an unchanged identity.
            let _ = self.swim.change_identity(Member { bump, ..own }, &mut self.effects);
        }
    }

    /// Merges another member's whole state into this member's state.
    fn merge_state(&mut self, now: Duration, full: FullState) -> Result<(), Reject> {
        self.outrank_predecessor(&full);
        let own = *self.swim.identity();
        let known: BTreeMap<NodeNumber, Member> =
            self.swim.iter_members().map(|member| (member.id().number, *member.id())).collect();
        let updates = full.members.into_iter().filter_map(|update| {
            let member = *update.id();
            if member == own {
                return Some(update);
            }
            if member.number == own.number || !self.is_expected(member.number, member.id) {
                return None;
            }
            if update.state() != State::Down {
                return Some(update);
            }
            // A peer that was partitioned may wrongly consider every member dead. So when the peer
            // reports a member as dead, only mark that member as a suspect, and let this node check
            // it directly.
            let suspect = foca::Member::new(member, update.incarnation(), State::Suspect);
            (known.get(&member.number) == Some(&member)).then_some(suspect)
        });
        let updates: Vec<_> = updates.collect();
        // Do not broadcast these updates. This node missed them, but most other members already
        // have them.
        let outcome = self.swim.apply_many(updates.into_iter(), false, &mut self.effects);
        self.drain(now, None);
        self.merge_hints(now, full.hints);
        outcome.map_err(|error| Reject::Refused(error.to_string()))
    }
}
