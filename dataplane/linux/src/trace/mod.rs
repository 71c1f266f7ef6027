//! A node's part in `meshctl trace`: it loads a copy of the BPF programs with tracing enabled,
//! reads that copy's events, and sends the packet to be traced.
//!
//! The copy uses the node's real maps. For the duration of a trace, reconciliation attaches it in
//! place of the normal programs, and afterwards it swaps them back. Both swaps replace the programs
//! in place, as a daemon restart does, so no packet ever passes a hook without a program.

#![allow(unsafe_code, reason = "the entries of two maps are plain bytes")]

mod reasons;
mod sender;

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use aya::{
    Ebpf, Pod,
    maps::{Array, MapData, MapError, Queue},
};
use mesh_ebpf_abi::{
    Counter, prog,
    trace::{self as abi, Event, Headers},
};
use mesh_ebpf_core::{
    icmp, icmp6,
    trace::{SCTP_INIT, SCTP_INIT_ACK},
    wire::{
        PROTOCOL_ICMP, PROTOCOL_ICMPV6, PROTOCOL_SCTP, PROTOCOL_TCP, PROTOCOL_UDP, TCP_ACK, TCP_RST,
    },
};
use mesh_net_types::{
    Mac,
    trace::{Action, Filter, Kind, Packet, Place, Sighting, Transport},
};

pub use sender::Sender;

use crate::{bpf::Source, clock::monotonic_ns, error::OpenError};

/// The capacity of the event queue.
pub(crate) const EVENTS_MAX: u32 = 4096;

/// The programs that report events, each with the number that identifies it in an event.
pub(crate) const PROGRAMS: &[(u32, &str, Place)] = &[
    (abi::AT_FROM_TASK, prog::FROM_TASK, Place::Task),
    (abi::AT_FROM_UPLINK, prog::FROM_UPLINK, Place::LinkIn),
    (abi::AT_TO_UPLINK, prog::TO_UPLINK, Place::LinkOut),
    (abi::AT_FROM_VXLAN, prog::FROM_VXLAN, Place::Device),
    (abi::AT_FROM_SEALED, prog::FROM_SEALED, Place::EncryptedIn),
    (abi::AT_TO_SEALED, prog::TO_SEALED, Place::EncryptedOut),
    (abi::AT_TO_TAP, prog::TO_TAP, Place::EncryptedOut),
    (abi::AT_FROM_BARE, prog::FROM_BARE, Place::LinkIn),
    (abi::AT_TO_BARE, prog::TO_BARE, Place::LinkOut),
    (abi::AT_HOST_LO, prog::HOST_LO, Place::Loopback),
    (abi::AT_FROM_IPVS, prog::FROM_IPVS, Place::Device),
    (abi::AT_TO_TASK, prog::TO_TASK, Place::ToTask),
];

/// `TC_ACT_*` of include/uapi/linux/pkt_cls.h.
const SHOT: i32 = 2;
const REDIRECT: i32 = 7;

/// A copy of the BPF programs with tracing enabled, for [`crate::Engine::set_traced`].
pub struct Traced {
    pub(crate) ebpf: Ebpf,
    /// The ids of the loaded programs.
    pub(crate) ids: BTreeMap<&'static str, u32>,
    /// The flow maps of an earlier release, if the BPF programs still consult them during an
    /// upgrade.
    pub(crate) source: Option<Source>,
}

impl std::fmt::Debug for Traced {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Traced").field("ids", &self.ids).finish_non_exhaustive()
    }
}

#[derive(Clone, Copy)]
#[repr(transparent)]
struct Plain<T>(T);

// SAFETY: the type is `repr(C)` and has only integers. The ABI crate asserts its size, so it has no
// padding.
unsafe impl Pod for Plain<abi::Filter> {}
// SAFETY: `Event` is `repr(C)` and has only integers. The ABI crate asserts its size, so it has no
// padding.
unsafe impl Pod for Plain<Event> {}

/// Sets the packet filter of a [`Traced`] copy, and reads its events.
pub struct Tap {
    filter: Array<MapData, Plain<abi::Filter>>,
    events: Queue<MapData, Plain<Event>>,
}

impl std::fmt::Debug for Tap {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Tap")
    }
}

impl Tap {
    pub(crate) fn new(Traced { ebpf, .. }: &mut Traced) -> Result<Self, OpenError> {
        let mut map = |name: &str| {
            ebpf.take_map(name).ok_or_else(|| OpenError::Load(format!("no map {name}")))
        };
        let load_error = |error: MapError| OpenError::Load(error.to_string());
        Ok(Self {
            filter: map(abi::FILTER)?.try_into().map_err(load_error)?,
            events: map(abi::EVENTS)?.try_into().map_err(load_error)?,
        })
    }

    /// Reports matching packets for at most `time`. Without this limit, the BPF programs would
    /// trace for ever if the daemon died.
    ///
    /// # Errors
    /// Fails if the kernel rejects the call.
    pub fn set_filter(&mut self, filter: &Filter, time: Duration) -> io::Result<()> {
        let time = u64::try_from(time.as_nanos()).unwrap_or(0);
        let end = |end: SocketAddr| abi::End::new(address(end.ip()), end.port());
        let pattern = |(client, server)| abi::Pattern { client: end(client), server: end(server) };
        let filter = abi::Filter {
            until_ns: monotonic_ns().saturating_add(time),
            patterns: filter.flows.map(pattern),
            arp: filter.arp.map(address).unwrap_or_default(),
            protocol: protocol_of(filter).into(),
            version: if filter.is_ipv6() { 6 } else { 4 },
        };
        self.filter.set(0, &Plain(filter), 0).map_err(io::Error::other)
    }

    /// Returns the events since the last call, and whether the queue may have overflowed. Call it
    /// from a thread in the node's namespace.
    ///
    /// # Errors
    /// Fails if the kernel rejects the call.
    pub fn take(&mut self) -> io::Result<(Vec<Sighting>, bool)> {
        let (mut sightings, mut links) = (Vec::new(), BTreeMap::new());
        for _ in 0..EVENTS_MAX {
            let event = match self.events.pop(0) {
                Ok(Plain(event)) => event,
                Err(MapError::ElementNotFound) => return Ok((sightings, false)),
                Err(error) => return Err(io::Error::other(error)),
            };
            let link = links.entry(event.ifindex).or_insert_with(|| link_name(event.ifindex));
            sightings.extend(sighting(&event, link));
        }
        Ok((sightings, true))
    }
}

/// The IP protocol of the packets that a filter matches.
pub(crate) fn protocol_of(filter: &Filter) -> u8 {
    match filter.transport {
        Transport::Tcp => PROTOCOL_TCP,
        Transport::Udp => PROTOCOL_UDP,
        Transport::Sctp => PROTOCOL_SCTP,
        Transport::Echo if filter.is_ipv6() => PROTOCOL_ICMPV6,
        Transport::Echo => PROTOCOL_ICMP,
    }
}

fn address(ip: IpAddr) -> abi::Address {
    abi::Address::from_bits(match ip {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => ip.to_bits(),
    })
}

fn link_name(ifindex: u32) -> String {
    let name = nix::net::if_::if_indextoname(ifindex).ok();
    let name = name.and_then(|name| name.into_string().ok()).filter(|name| !name.is_empty());
    name.unwrap_or_else(|| format!("link {ifindex}"))
}

fn sighting(event: &Event, link: &str) -> Option<Sighting> {
    let (_, program, place) = PROGRAMS.iter().find(|(at, ..)| *at == event.place)?;
    let before = packet(&event.before)?;
    let grew = |counter: &Counter| event.counted.get(*counter as usize).is_some_and(|by| *by != 0);
    let counted = || Counter::ALL.iter().copied().filter(grew);
    // If the BPF program `to_tap` encrypted the packet, report it as if the packet process had done
    // so: with the action `Pass`, and with the inner headers. Managers follow a packet by matching
    // these headers with the ones that the next node reports. Only the counter `BpfEncrypted` shows
    // the difference.
    let is_encrypted = grew(&Counter::BpfEncrypted);
    // If the BPF program translated the packet between IPv4 and IPv6, report its original headers
    // instead of the translated ones. The trace filter matches only the original packet.
    let is_readable = !is_encrypted && event.after.version == event.before.version;
    Some(Sighting {
        at_ns: event.at_ns,
        place: *place,
        program: (*program).to_owned(),
        link: link.to_owned(),
        before,
        after: packet(&event.after).filter(|_| is_readable).unwrap_or(before),
        action: match event.action {
            SHOT => Action::Drop,
            REDIRECT if !is_encrypted => Action::Redirect,
            _ => Action::Pass,
        },
        counted: counted().map(|counter| counter.name().to_owned()).collect(),
        reason: counted().find_map(reasons::describe),
    })
}

fn packet(headers: &Headers) -> Option<Packet> {
    let is_ipv6 = headers.version == 6;
    let kind = match (headers.kind, headers.protocol) {
        (abi::IS_ARP, _) if is_ipv6 => Kind::Solicitation,
        (abi::IS_ARP, _) => Kind::Arp,
        (abi::IS_ERROR, _) if is_ipv6 => Kind::Error6(headers.flags, headers.code),
        (abi::IS_ERROR, _) => Kind::Error(headers.flags, headers.code),
        (abi::IS_FLOW, PROTOCOL_TCP) if headers.flags & TCP_RST != 0 => Kind::Reset,
        (abi::IS_FLOW, PROTOCOL_TCP) if headers.flags & TCP_ACK != 0 => Kind::SynAck,
        (abi::IS_FLOW, PROTOCOL_TCP) => Kind::Syn,
        (abi::IS_FLOW, PROTOCOL_UDP) => Kind::Datagram,
        (abi::IS_FLOW, PROTOCOL_SCTP) if headers.flags == SCTP_INIT => Kind::Init,
        (abi::IS_FLOW, PROTOCOL_SCTP) if headers.flags == SCTP_INIT_ACK => Kind::InitAck,
        (abi::IS_FLOW, PROTOCOL_SCTP) => Kind::Abort,
        (abi::IS_FLOW, _) if matches!(headers.flags, icmp::ECHO | icmp6::ECHO) => Kind::Echo,
        (abi::IS_FLOW, _) => Kind::EchoReply,
        _ => return None,
    };
    let mac = |bits: u64| {
        let [_, _, bytes @ ..] = bits.to_be_bytes();
        Mac(bytes)
    };
    let ip = |address: abi::Address| match is_ipv6 {
        true => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits())),
        false => IpAddr::V4(Ipv4Addr::from_bits(address.low as u32)),
    };
    Some(Packet {
        kind,
        src: SocketAddr::new(ip(headers.src), headers.sport),
        dst: SocketAddr::new(ip(headers.dst), headers.dport),
        reporter: kind.is_error().then(|| ip(headers.reporter)),
        id: headers.id,
        sequence: headers.sequence,
        length: headers.length,
        to_mac: mac(headers.to_mac),
        from_mac: mac(headers.from_mac),
        tunnelled: headers.tunnelled != 0,
        fragment: headers.fragment != 0,
    })
}
