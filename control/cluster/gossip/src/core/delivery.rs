//! Sends datagrams to members, either directly or [through a forwarder](crate::nat). Also learns
//! the addresses at which members behind NAT can be reached.

use std::{net::SocketAddr, time::Duration};

use foca::State;
use mesh_types::NodeNumber;
use rand::seq::IteratorRandom;

use super::{Gossip, Reject};
use crate::{
    encryption::{self, MAX_DATAGRAM, OVERHEAD},
    member::Member,
    nat::{KEEPALIVE, Topology},
    wire::{Envelope, Message},
};

impl Gossip {
    /// Sets which nodes are outbound-only (accept no connections), and which are neighbours
    /// (reached at their private address). Call this before [`set_members`](Self::set_members)
    /// lists such a node.
    pub fn set_topology(&mut self, now: Duration, topology: Topology) {
        self.routes.set(now, self.swim.identity().number, topology);
    }

    /// Handles one datagram whose source address is unknown. Without that address, an outbound-only
    /// sender behind NAT cannot be answered directly: see
    /// [`handle_datagram_from`](Self::handle_datagram_from).
    ///
    /// # Errors
    /// [`Reject`] says why the datagram was dropped. The caller only needs to count it.
    pub fn handle_datagram(&mut self, now: Duration, datagram: &[u8]) -> Result<(), Reject> {
        self.receive(now, None, datagram)
    }

    /// Handles one datagram that arrived from the address `source`.
    ///
    /// The sender is identified by the encrypted content, not by `source`. The address matters only
    /// if the sender is behind NAT and accepts no inbound connections: datagrams to it must go to
    /// that address.
    ///
    /// # Errors
    /// [`Reject`] says why the datagram was dropped. The caller only needs to count it.
    pub fn handle_datagram_from(
        &mut self,
        now: Duration,
        source: SocketAddr,
        datagram: &[u8],
    ) -> Result<(), Reject> {
        self.receive(now, Some(source), datagram)
    }

    fn receive(
        &mut self,
        now: Duration,
        source: Option<SocketAddr>,
        datagram: &[u8],
    ) -> Result<(), Reject> {
        if self.left {
            return Ok(());
        }
        self.routes.now = now;
        let payload = self.cipher.open(datagram)?;
        let (envelope, payload) = Envelope::split(&payload)?;
        let message = Message::decode(payload)?;
        let sender = *message.sender();
        self.accept(now, &sender)?;
        let source = match envelope {
            None => source,
            // The source address belongs to the member that relayed the datagram, so it is no route
            // to the sender.
            Some(Envelope::Forwarded) => None,
            Some(Envelope::Forward(to)) => {
                if let Some(address) = self.routes.fallback_address(to) {
                    self.transmit(address, &Envelope::Forwarded.wrap(payload));
                }
                return Ok(());
            }
        };
        // Remember the sender's address only if the datagram is addressed to this run of this node.
        // A datagram for another member, or from before a restart, also decrypts, because all
        // members share the key. This node cannot tell whether it is a replay, so an attacker could
        // use it to plant a false address. Such a datagram is still answered.
        if let (Some(source), Some(count)) = (source, encryption::counter_of(datagram))
            && message.receiver() == Some(self.swim.identity())
        {
            self.routes.learn(&sender, count, source);
        }
        self.routes.reply_to = source.map(|source| (sender.number, source));
        let handled = self.handle_message(now, message);
        self.routes.reply_to = None;
        handled
    }

    /// Sends a payload to a node whose public address is `public`.
    pub(super) fn send(&mut self, (to, public): (NodeNumber, SocketAddr), payload: &[u8]) {
        if !self.routes.needs_mapping(to) {
            return self.transmit(self.routes.address(to, public), payload);
        }
        let direct = self.routes.fresh_source(to);
        let forwarder = if direct.is_some() { None } else { self.forwarder(to) };
        if let Some(forwarder) = forwarder {
            let address = self.routes.address(forwarder.number, forwarder.address);
            self.transmit(address, &enveloped(to, payload));
        } else if let Some(address) = direct.or_else(|| self.routes.fallback_address(to)) {
            self.transmit(address, payload);
        }
    }

    /// Estimates the round-trip time to a member. Datagrams to a member behind NAT may be relayed
    /// by one of several other members. To cover that detour, the round-trip time to the farthest
    /// of them is added.
    pub(super) fn distance(&self, member: NodeNumber) -> Duration {
        let forwarders = self.routes.needs_mapping(member).then(|| self.other_forwarders(member));
        let detours = forwarders.iter().flatten().map(|it| self.direct_distance(it.number));
        self.direct_distance(member) + detours.max().unwrap_or_default()
    }

    /// Lists the members that relay datagrams to an outbound-only node, leaving out this member.
    fn other_forwarders(&self, node: NodeNumber) -> Vec<Member> {
        let own = *self.swim.identity();
        let active = self.swim.iter_members().map(|member| *member.id()).chain([own]);
        let mut others = self.routes.forwarders(node, active);
        others.retain(|member| *member != own);
        others
    }

    /// Picks another member to forward a datagram, if possible one that is not under suspicion.
    fn forwarder(&mut self, to: NodeNumber) -> Option<Member> {
        let others = self.other_forwarders(to);
        let suspects = self.swim.iter_members().filter(|member| member.state() == State::Suspect);
        let suspects: Vec<_> = suspects.map(|member| member.id().number).collect();
        let healthy = others.iter().filter(|member| !suspects.contains(&member.number));
        healthy.choose(&mut self.rng).or_else(|| others.iter().choose(&mut self.rng)).copied()
    }

    /// If this node is outbound-only, sends the keep-alives that are due. They hold its NAT
    /// mappings open towards the members that relay datagrams to it.
    pub(super) fn send_keepalives(&mut self, now: Duration) {
        if self.routes.next_keepalive.is_none_or(|due| now < due) {
            return;
        }

        let from = *self.swim.identity();
        let active = self.swim.iter_members().map(|member| *member.id());
        let mut forwarders = self.routes.forwarders(from.number, active);
        let mut pause = KEEPALIVE;
        if !self.pace.is_alert(now) {
            pause = self.pace.calm(from.number).keepalive;
            let last = self.routes.last_forwarder;
            forwarders.sort_by_key(|member| (Some(member.number) <= last, member.number));
            forwarders.truncate(1);
        }

        self.routes.next_keepalive = Some(now + pause);
        for to in forwarders {
            self.routes.last_forwarder = Some(to.number);
            self.send(to.target(), &Message::Keepalive { from, to }.encode());
        }
    }

    pub(super) fn transmit(&mut self, to: SocketAddr, payload: &[u8]) {
        // `seal` fails only for an oversized payload. That cannot happen, because foca's packets
        // and mesh's own messages are limited in size.
        if let Some(datagram) = self.cipher.seal(payload) {
            self.transmits.push_back((to, datagram));
        }
    }
}

/// Wraps a payload in an envelope that asks another member to relay it to `to`.
///
/// A packet of the SWIM library foca can fill a datagram and leave no room for the envelope. No
/// other message is that large. The packet's last membership update is then dropped, which frees
/// enough room. The loss is harmless, because each update is sent many times.
fn enveloped(to: NodeNumber, payload: &[u8]) -> Vec<u8> {
    let wrapped = Envelope::Forward(to).wrap(payload);
    if wrapped.len() + OVERHEAD > MAX_DATAGRAM
        && let Ok(Message::Swim(mut packet)) = Message::decode(payload)
    {
        packet.updates.pop();
        return Envelope::Forward(to).wrap(&Message::Swim(packet).encode());
    }
    wrapped
}
