//! Finds out whether the task or its peer opened the connection that a packet belongs to. That
//! decides whether the outbound or the inbound policy rules apply to all packets of the connection,
//! so replies need no rule of their own.

use mesh_ebpf_abi::policy::{INBOUND, OUTBOUND};

use crate::{
    family::Address,
    icmp, icmp6,
    wire::{PROTOCOL_TCP, TCP_ACK, TCP_SYN, has_ports, is_extension},
};

/// Nanoseconds in a second.
pub const SECOND_NS: u64 = 1_000_000_000;
/// After this much silence, a packet of a protocol other than TCP opens a new connection.
const DATAGRAM_TIMEOUT_NS: u64 = 180 * SECOND_NS;
/// The start of Linux's default range of ephemeral ports.
const EPHEMERAL: u16 = 32_768;

/// How a packet relates to a connection.
pub mod relation {
    /// A SYN or an echo request. It opens a new connection, even if one with the same ports is
    /// already tracked.
    pub const OPENS: u32 = 0;
    /// The packet belongs to a tracked connection if there is one, and otherwise opens one.
    pub const CONTINUES: u32 = 1;
    /// An ICMP error. It belongs to the connection that it quotes, and never opens or prolongs one.
    pub const ERROR: u32 = 2;
    /// The packet belongs to no connection, for example because IP options hide its ports. If it
    /// were tracked without ports, packets to any port would pass as its replies.
    pub const UNTRACKED: u32 = 3;
}

/// The [`relation`] of a packet that is not an ICMP error. `is_parsed` says whether its transport
/// header was read.
#[inline(always)]
#[must_use]
pub const fn relation<A: Address>(protocol: u8, is_parsed: bool, tcp_flags: u8, icmp: u8) -> u32 {
    let echo_reply = if A::IS_V6 { icmp6::ECHO_REPLY } else { icmp::ECHO_REPLY };
    if !is_parsed {
        let is_hidden = has_ports(protocol) || protocol == A::ICMP || is_extension(protocol);
        if is_hidden { relation::UNTRACKED } else { relation::CONTINUES }
    } else if protocol != A::ICMP {
        let is_syn = tcp_flags & (TCP_SYN | TCP_ACK) == TCP_SYN;
        if is_syn { relation::OPENS } else { relation::CONTINUES }
    } else if icmp == A::ECHO {
        relation::OPENS
    } else if icmp == echo_reply {
        relation::CONTINUES
    } else {
        relation::UNTRACKED
    }
}

/// Whether a tracked connection has timed out. TCP entries never do: they last until a SYN replaces
/// them.
#[inline(always)]
#[must_use]
pub const fn has_expired(protocol: u8, last_ns: u64, now_ns: u64) -> bool {
    protocol != PROTOCOL_TCP && now_ns > last_ns.wrapping_add(DATAGRAM_TIMEOUT_NS)
}

/// Guesses whether a task accepted (`INBOUND`) or opened (`OUTBOUND`) a connected TCP socket. A
/// listener on the same port shows that the task is the server. But a server closes its listener
/// when it shuts down, so the port numbers are checked too.
#[inline(always)]
#[must_use]
pub const fn direction_of_socket(has_listener: bool, own_port: u16, peer_port: u16) -> u8 {
    if has_listener || looks_like_server(own_port, peer_port) { INBOUND } else { OUTBOUND }
}

/// Guesses from the port numbers whether the task is a connection's server: the peer's port is
/// ephemeral, and the task's is not.
#[inline(always)]
#[must_use]
pub const fn looks_like_server(own_port: u16, peer_port: u16) -> bool {
    own_port < EPHEMERAL && peer_port >= EPHEMERAL
}

#[cfg(test)]
mod tests {
    use super::{relation::*, *};
    use crate::{
        family::V6,
        wire::{PROTOCOL_UDP, TCP_FIN, TCP_RST},
    };

    #[test]
    fn other_flags_do_not_disguise_a_syn() {
        let classify = |flags| relation::<u32>(PROTOCOL_TCP, true, flags, 0);
        assert_eq!([TCP_SYN, TCP_SYN | TCP_FIN, TCP_SYN | TCP_RST].map(classify), [OPENS; 3]);
        assert_eq!([TCP_SYN | TCP_ACK, TCP_ACK, TCP_RST].map(classify), [CONTINUES; 3]);
    }

    #[test]
    fn only_protocols_without_ports_are_tracked_by_their_addresses() {
        const GRE: u8 = 47;
        const DESTINATION_OPTIONS: u8 = 60;
        let classify = |protocol| relation::<V6>(protocol, false, 0, 0);
        assert_eq!([PROTOCOL_UDP, V6::ICMP, DESTINATION_OPTIONS].map(classify), [UNTRACKED; 3]);
        assert_eq!(classify(GRE), CONTINUES);
    }

    #[test]
    fn a_ping_admits_only_its_replies() {
        const ROUTER_ADVERTISEMENT: u8 = 134;
        let kinds = [icmp6::ECHO, icmp6::ECHO_REPLY, ROUTER_ADVERTISEMENT];
        let relations = kinds.map(|kind| relation::<V6>(V6::ICMP, true, 0, kind));
        assert_eq!(relations, [OPENS, CONTINUES, UNTRACKED]);
    }

    #[test]
    fn a_later_time_from_another_cpu_ends_no_connection() {
        assert!(!has_expired(PROTOCOL_UDP, 2 * SECOND_NS, SECOND_NS));
        assert!(has_expired(PROTOCOL_UDP, 0, 181 * SECOND_NS));
        assert!(!has_expired(PROTOCOL_TCP, 0, 100_000 * SECOND_NS));
    }

    #[test]
    fn a_listener_takes_precedence_over_the_ports() {
        assert_eq!(direction_of_socket(true, 50_051, 1_000), INBOUND);
        assert_eq!(direction_of_socket(false, 40_000, 50_051), OUTBOUND);
        assert_eq!(direction_of_socket(false, 80, 40_000), INBOUND);
    }
}
