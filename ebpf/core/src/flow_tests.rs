//! Tests connection tracking against a simple model: partner entries, state transitions and
//! timeouts.

use mesh_ebpf_abi::{FLOW_HOST, FLOW_STATE_HAIRPIN, FLOW_STATE_HAIRPIN_REPLY};
use proptest::prelude::*;

use super::*;
use crate::wire::PROTOCOL_UDP;

const SYN: u8 = TCP_SYN;
const SYN_ACK: u8 = TCP_SYN | TCP_ACK;
const ACK: u8 = TCP_ACK;
const FIN: u8 = TCP_FIN | TCP_ACK;
const RST: u8 = TCP_RST;

/// Generates a flow's client-to-backend entry, as the BPF programs would create it.
fn forward() -> impl Strategy<Value = (FlowKey, FlowValue)> {
    let tuple = (any::<[u32; 3]>(), any::<[u16; 4]>(), any::<bool>(), 0u8..4, any::<(u64, u64)>());
    tuple.prop_map(
        |(
            [client, service, backend],
            [sport_be, dport_be, to, remapped],
            tcp,
            which,
            (endpoint, node),
        )| {
            let protocol = if tcp { PROTOCOL_TCP } else { PROTOCOL_UDP };
            let tuple = Tuple { src: client, dst: service, sport_be, dport_be, protocol };
            let hairpin = which == 3;
            let (kind, addr, port_be, client_port_be) = match which {
                0 => (FLOW_VIP, backend, dport_be, sport_be),
                1 => (FLOW_MESH, backend, to, remapped),
                2 => (FLOW_SELF, backend, dport_be, remapped),
                _ => (FLOW_VIP, client, dport_be, sport_be),
            };
            // `FLOW_SELF` is a connection to a published port on the client's own node. Its entry
            // reuses the `node` field for the address that the client connected to, which may be
            // any local address, such as 127.0.0.1.
            let node = if which == 2 { service.max(1).into() } else { node };
            let tuple = Tuple { dst: if which == 2 { service.max(1) } else { service }, ..tuple };
            let value = FlowValue {
                addr: wide(addr),
                endpoint,
                node,
                last_ns: 0,
                port_be,
                client_port_be,
                state: if hairpin { FLOW_STATE_HAIRPIN } else { 0 },
                pad: 0,
            };
            (key(kind, 7, &tuple), value)
        },
    )
}

proptest! {
    /// A flow has a forward entry and a reply entry. Each must be derivable from the other, so that
    /// a lost entry can be restored.
    #[test]
    fn partners_are_mutual((key, value) in forward()) {
        let other_key = partner(&key, &value).unwrap();
        let other = partner_value(&key, &value);
        prop_assert_eq!(partner(&other_key, &other), Some(key));
        prop_assert_eq!(partner_value(&other_key, &other), value);
        prop_assert!(other_key != key || key.sport_be == key.dport_be);
        prop_assert_eq!(is_reply(key.kind), false);
        let hairpin = value.state & FLOW_STATE_HAIRPIN != 0;
        prop_assert_eq!(is_reply(other_key.kind), !hairpin);
        prop_assert_eq!(is_hairpin_reply(other.state), hairpin);
        prop_assert!(value.state & FLOW_STATE_HAIRPIN_REPLY == 0);
    }

    /// With `FLOW_STATE_SCOPED`, the forward key includes the ingress node, so equal tuples from
    /// different ingress nodes are different flows. The reply key must omit that node, because the
    /// backend's packets do not identify it.
    #[test]
    fn a_scoped_flow_has_partners_too((key, plain) in forward(), other: u64) {
        let plain = FlowValue { state: 0, ..plain };
        let key = FlowKey { kind: FLOW_MESH, vni: scope(plain.node), ..key };
        let value = FlowValue { state: FLOW_STATE_SCOPED, ..plain };
        let reply = partner(&key, &value).unwrap();
        prop_assert_eq!(Some(reply), partner(&FlowKey { vni: 0, ..key }, &plain));
        prop_assert_eq!(partner(&reply, &partner_value(&key, &value)), Some(key));
        prop_assert!(is_same(&value, &value) && !is_same(&value, &plain));
        let moved = FlowValue { node: other, ..plain };
        prop_assert!(is_same(&plain, &moved));
        prop_assert_eq!(is_same(&value, &FlowValue { node: other, ..value }), other == value.node);
    }

    /// The reply entry's key is the tuple of the backend's replies. Its translation restores the
    /// address and port that the client connected to.
    #[test]
    fn replies_are_those_of_the_translated_packet((key, value) in forward()) {
        prop_assume!(key.kind != FLOW_SELF && value.state == 0);
        // The backend receives packets from the client's address and translated port, so the reply
        // key must be the reverse of that tuple.
        let reply = partner(&key, &value).unwrap();
        prop_assert_eq!((reply.src, reply.sport_be), (value.addr, value.port_be));
        prop_assert_eq!((reply.dst, reply.dport_be), (key.src, value.client_port_be));
        // The client must see its original addresses and ports in the reply.
        let back = partner_value(&key, &value);
        prop_assert_eq!((back.addr, back.port_be), (key.dst, key.dport_be));
        prop_assert_eq!(back.client_port_be, key.sport_be);
    }

    #[test]
    fn flows_of_one_entry_have_no_partner((key, mut value) in forward()) {
        value.state |= FLOW_STATE_ALONE;
        prop_assert_eq!(partner(&key, &value), None);
    }

    /// In any state, only a RST or the second FIN ends an established flow, and a SYN starts a new
    /// flow only after a FIN.
    #[test]
    fn only_a_rst_or_the_second_fin_ends_an_established_flow(
        state in 0u16..32,
        reply: bool,
        flags: u8,
    ) {
        match established(state, reply, flags) {
            Step::Close(next) if flags & RST != 0 => {
                prop_assert_eq!(next, state | FLOW_STATE_RESET);
            }
            Step::Close(next) => {
                prop_assert!(flags & TCP_FIN != 0 && is_closed(next) && !is_closed(state));
            }
            Step::Restart => prop_assert!(!reply && flags & SYN != 0 && state & CLOSED != 0),
            Step::MarkBoth(next) => prop_assert!(flags & TCP_FIN != 0 && next != state),
            Step::Keep | Step::CheckPartner => prop_assert!(flags & RST == 0),
            Step::Mark(_) | Step::Promote => prop_assert!(false),
        }
        prop_assert_eq!(changes_state(flags), flags & (SYN | RST | TCP_FIN) != 0);
        if !changes_state(flags) {
            prop_assert_eq!(established(state, reply, flags), Step::Keep);
        }
    }

    /// Packets from one side alone never make a flow established, so a SYN flood stays in the table
    /// of unestablished flows (`FLOWS_NEW`).
    #[test]
    fn one_side_alone_establishes_nothing(
        packets in proptest::collection::vec(any::<u8>(), 0..32),
        reply: bool,
    ) {
        let mut flow = Model::default();
        for flags in packets {
            flow.packet(reply, flags & !RST);
            prop_assert!(!flow.established);
        }
    }

    /// A flow expires exactly when both directions have been idle for the timeout (2 h 11 min for
    /// TCP). If the entry for one direction is lost, the remaining entry expires sooner, after
    /// `ORPHAN_NS`.
    #[test]
    fn idle_flows_expire(
        (key, value) in forward(),
        now in TCP_ESTABLISHED_NS..u64::MAX / 2,
        idle in 0..2 * TCP_ESTABLISHED_NS,
        other_idle in 0..2 * TCP_ESTABLISHED_NS,
    ) {
        let value = FlowValue { last_ns: now.saturating_sub(idle), ..value };
        let other = FlowValue { last_ns: now.saturating_sub(other_idle), ..value };
        let limit =
            if key.protocol == PROTOCOL_TCP { TCP_ESTABLISHED_NS } else { UDP_ESTABLISHED_NS };
        let silent = (now - value.last_ns).min(now - other.last_ns);
        prop_assert_eq!(expired(now, &key, &value, Some(&other)), silent >= limit);
        prop_assert_eq!(expired(now, &key, &value, None), now - value.last_ns >= ORPHAN_NS);
        let alone = FlowValue { state: FLOW_STATE_ALONE, ..value };
        prop_assert_eq!(expired(now, &key, &alone, None), now - value.last_ns >= limit);
        // An entry must not expire when its timestamp is later than the current time, which is 0
        // here.
        prop_assert!(!expired(0, &key, &other, Some(&value)) || now == 0 || other.last_ns == 0);
        prop_assert_eq!(is_stale(now, &value), now - value.last_ns >= SECOND);
        let protocol = key.protocol;
        prop_assert_eq!(is_forgotten(now, protocol, &value), now - value.last_ns >= NEW_NS);
        let used = FlowValue { state: value.state | FLOW_STATE_REPLIED, ..value };
        prop_assert_eq!(is_forgotten(now, protocol, &used), now - value.last_ns >= limit);
        let closed = FlowValue { state: used.state | CLOSED, ..used };
        prop_assert_eq!(is_forgotten(now, protocol, &closed), now - value.last_ns >= NEW_NS);
        let reset = FlowValue { state: used.state | FLOW_STATE_RESET, ..used };
        prop_assert_eq!(is_forgotten(now, protocol, &reset), now - value.last_ns >= RESET_NS);
    }

    #[test]
    fn substitute_ports_are_dynamic(own: u16, hash: u32, attempt in 1u32..64) {
        prop_assert_eq!(client_port(own, hash, 0), own);
        prop_assert!(u16::from_be(client_port(own, hash, attempt)) >= 49_152);
    }
}

/// A model of a flow's forward and reply entries. It applies each `Step` as the BPF programs do.
#[derive(Default)]
struct Model {
    established: bool,
    restarted: bool,
    state: [u16; 2],
}

impl Model {
    fn packet(&mut self, reply: bool, flags: u8) -> Step {
        let own = usize::from(reply);
        let step = if self.established {
            established(self.state[own], reply, flags)
        } else {
            unestablished(self.state[own], reply, flags)
        };
        match step {
            Step::Keep => {}
            Step::Mark(state) => self.state[own] = state,
            Step::MarkBoth(state) | Step::Close(state) => {
                self.established &= !matches!(step, Step::Close(_));
                self.state[own] = state;
                let other = &mut self.state[1 - own];
                *other = *other & !FLOW_STATE_RESET | state & ENDING;
            }
            Step::CheckPartner => {
                let replied = self.state[1] & FLOW_STATE_REPLIED != 0;
                self.established |= replied && flags & SYN == 0;
            }
            Step::Promote => self.established = true,
            Step::Restart => self.restarted = true,
        }
        step
    }
}

#[test]
fn a_connection_from_syn_to_the_last_ack() {
    let mut flow = Model::default();
    flow.packet(false, SYN);
    assert!(!flow.state.into_iter().any(is_answered));
    flow.packet(true, SYN_ACK);
    assert!(!flow.established && flow.state.into_iter().any(is_answered));
    flow.packet(false, ACK);
    assert!(flow.established);
    for _ in 0..3 {
        assert_eq!(flow.packet(false, ACK), Step::Keep);
        assert_eq!(flow.packet(true, ACK), Step::Keep);
    }
    flow.packet(true, FIN);
    assert!(flow.established, "half-closed flows are established: the other side may go on");
    assert_eq!(flow.packet(true, FIN), Step::Keep);
    flow.packet(false, FIN);
    assert!(!flow.established && !flow.restarted);
    assert!(flow.state.into_iter().all(is_answered), "the flow would count as half-open");
    // The ACKs that follow both FINs still match the flow, and change nothing.
    assert_eq!(flow.packet(true, ACK), Step::Keep);
    assert_eq!(flow.packet(false, ACK), Step::Keep);
    assert!(!flow.established);
    // The ports may be used again at once.
    assert_eq!(flow.packet(false, SYN), Step::Restart);
}

/// A RST from either side, in any state, makes the flow unestablished but does not remove it. The
/// flow recovers if both sides keep sending, and a SYN may start a new flow at once.
#[test]
fn a_reset_ends_a_flow_unless_traffic_continues() {
    for established in [false, true] {
        for (reply, next_is_reply) in [(false, false), (false, true), (true, false), (true, true)] {
            let after_reset = || {
                let mut flow = Model { established, ..Model::default() };
                flow.packet(reply, RST);
                assert!(!flow.established && !flow.restarted);
                assert_eq!(flow.packet(reply, RST), Step::Keep);
                flow
            };
            assert_eq!(after_reset().packet(false, SYN), Step::Restart);
            let mut flow = after_reset();
            flow.packet(next_is_reply, ACK);
            assert!(flow.state.into_iter().all(|state| state & FLOW_STATE_RESET == 0));
            for _ in 0..2 {
                flow.packet(true, ACK);
                flow.packet(false, ACK);
            }
            assert!(flow.established && !flow.restarted);
        }
    }
}

/// A UDP flow becomes established when the client sends again after a reply.
#[test]
fn udp_is_established_after_a_reply() {
    let mut flow = Model::default();
    flow.packet(false, 0);
    flow.packet(false, 0);
    assert!(!flow.established);
    flow.packet(true, 0);
    flow.packet(true, 0);
    assert!(!flow.established);
    flow.packet(false, 0);
    assert!(flow.established);
}

/// When the backend is on another node, the ingress node tracks both directions of a flow in one
/// entry. That entry must become established only once the backend has replied and the client has
/// sent again.
#[test]
fn a_single_entry_flow_is_promoted_after_a_reply() {
    let alone = FLOW_STATE_ALONE;
    assert_eq!(unestablished(alone, false, SYN), Step::CheckPartner);
    assert_eq!(unestablished(alone, false, ACK), Step::Keep);
    let replied = alone | FLOW_STATE_REPLIED;
    assert_eq!(unestablished(alone, true, SYN_ACK), Step::Mark(replied));
    assert_eq!(unestablished(replied, false, ACK), Step::Promote);
    assert_eq!(unestablished(replied | CLOSED, false, ACK), Step::Keep);
}

/// If the ingress node sends a flow to a backend that is gone, that backend's node passes the flow
/// on to a third node. The replies bypass the node in the middle, so the client's packets alone
/// must keep its flow entry alive.
#[test]
fn a_relayed_flow_lasts_while_its_client_sends() {
    let open = relayed(FLOW_STATE_ALONE, TCP_SYN).unwrap();
    assert_eq!(open, FLOW_STATE_ALONE, "a lone SYN must get the short timeout");
    let used = relayed(open, TCP_ACK).unwrap();
    assert_eq!(used, FLOW_STATE_ALONE | FLOW_STATE_REPLIED);
    let entry = |state| FlowValue {
        addr: wide(1),
        endpoint: 1,
        node: 1,
        last_ns: 0,
        port_be: 80,
        client_port_be: 4711,
        state,
        pad: 0,
    };
    assert!(is_forgotten(NEW_NS, PROTOCOL_TCP, &entry(open)));
    assert!(!is_forgotten(NEW_NS, PROTOCOL_TCP, &entry(used)));
    for (end, after, timeout) in [(FIN, CLOSED, NEW_NS), (RST, 0, RESET_NS)] {
        let ended = relayed(used, end).unwrap();
        assert!(!is_forgotten(timeout - 1, PROTOCOL_TCP, &entry(ended)));
        assert!(is_forgotten(timeout, PROTOCOL_TCP, &entry(ended)));
        // After a FIN or RST, an ACK still uses the entry, but a SYN with the same ports starts a
        // new flow.
        assert_eq!(relayed(ended, TCP_ACK), Some(used | after));
        assert_eq!(relayed(ended, TCP_SYN), None);
    }
}

#[test]
fn restarts_agrees_with_the_state_machine() {
    for state in [0, FLOW_STATE_FIN, FLOW_STATE_FIN_REPLY, CLOSED, FLOW_STATE_REPLIED, ENDING] {
        for flags in [TCP_SYN, TCP_SYN | TCP_ACK, TCP_ACK, TCP_FIN, TCP_RST, 0] {
            let expected = established(state, false, flags) == Step::Restart;
            assert_eq!(restarts(state, flags), expected, "{state} {flags}");
        }
    }
}

/// Generates the possible states of a flow that the host opened.
fn host_state() -> impl Strategy<Value = u16> {
    (0u16..8, any::<bool>()).prop_map(|(state, reset)| {
        state | FLOW_STATE_ALONE | if reset { FLOW_STATE_RESET } else { 0 }
    })
}

proptest! {
    /// A flow that the host opened must survive any incoming packet, even a RST, so that later
    /// replies still reach the host. Only the host's own SYN after a close restarts the flow.
    #[test]
    fn no_incoming_packet_ends_a_host_flow(state in host_state(), is_established: bool, flags: u8) {
        prop_assert_ne!(step(is_established, state, true, flags), Step::Restart);
        let own = step(is_established, state, false, flags);
        prop_assert!(own != Step::Restart || (flags & SYN != 0 && state & ENDING != 0));
    }

    /// A reply to a broadcast or multicast request is matched by ports only. Other replies must
    /// also match by address.
    #[test]
    fn any_host_may_reply_to_a_multicast(
        [own, server, other, group]: [u32; 4], [sport_be, dport_be]: [u16; 2],
    ) {
        let protocol = PROTOCOL_UDP;
        let from = |src, dst| key(FLOW_HOST, 0, &Tuple { src, dst, sport_be, dport_be, protocol });
        prop_assert_eq!(from(server, own) == from(other, own), server == other);
        let [mut request, mut answer] = [from(group, 0), from(other, own)];
        to_group(&mut request);
        to_group(&mut answer);
        prop_assert_eq!(request, answer);
        prop_assert_eq!((answer.sport_be, answer.dport_be), (sport_be, dport_be));
    }

    /// The host may open a flow from a port that is also published. An incoming SYN without ACK
    /// must never count as a reply to that flow, so that it reaches the published service instead.
    #[test]
    fn a_syn_is_never_a_reply(flags: u8) {
        let begins = flags & (SYN | ACK | RST) == SYN;
        prop_assert_eq!(may_answer(flags), !begins);
    }
}
