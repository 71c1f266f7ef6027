//! The parsed packet, and the operations on packet memory that differ between the families.

use core::mem::MaybeUninit;

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{Counter, FlowKey, FlowValue};
use mesh_ebpf_core::{
    checksum,
    family::Address,
    flow,
    hash::Tuple,
    icmp,
    wire::{
        FragmentHeader, IcmpHeader, PROTOCOL_TCP, PROTOCOL_UDP, Ports, TcpHeader, UdpHeader,
        has_ports,
    },
};

use crate::{
    packet::{read, settle, zero},
    peer,
    policy::check::Check,
};

/// The parsed headers of an IP packet.
///
/// The IPv4 and IPv6 versions of this struct share one scratch buffer, so a field may hold
/// arbitrary leftover bytes. Flags are therefore integers, since most bytes are not a valid `bool`.
#[repr(C)]
pub struct Ip<A> {
    pub tuple: Tuple<A>,
    /// DSCP and ECN.
    pub tos: u8,
    /// TCP's flags; 0 for other protocols.
    pub tcp_flags: u8,
    /// ICMP's type and code; 0 for other protocols.
    pub icmp: [u8; 2],
    /// A combination of the flags in [`shape`].
    pub shape: u16,
    /// Bytes of IP and transport headers.
    pub headers: u16,
    /// [`peer::ROUTED`] if the sender has [forwarded](crate::routes) the packet, or else 0.
    pub origin: u32,
    /// The connection's addresses and ports as the task sees them at its
    /// [`interface`](crate::interface). The source is always the task's end, whichever way the
    /// packet travels.
    pub observed: Tuple<A>,
    /// The state and result of the network [`policy`](crate::policy) check. Valid once that check
    /// has begun.
    pub check: Check,
    /// The original destination of a connection from this host or its tasks to a published port.
    pub called: A,
    /// Where the flow to a VIP leads. Valid while that flow is created or followed.
    pub target: Target<A>,
    /// Storage for the key of the current flow look-up.
    slot: MaybeUninit<FlowKey>,
}

/// The translation of a flow to a VIP.
#[repr(C)]
pub struct Target<A> {
    /// The backend's endpoint id.
    pub endpoint: u64,
    pub addr: A,
    /// The source port that the backend sees.
    pub client_port_be: u16,
    /// The flow's first state.
    pub state: u16,
}

/// The bits of [`Ip::shape`].
pub mod shape {
    /// The transport header was parsed. This bit is clear for an unknown protocol, for a packet
    /// with IP options or extension headers, and for any fragment but the first.
    pub const TRANSPORT: u16 = 1;
    /// The sender wants an error instead of fragmentation.
    pub const DONT_FRAGMENT: u16 = 2;
    /// The packet is a fragment, and more follow.
    pub const MORE: u16 = 4;
    /// The packet is a fragment other than the first.
    pub const LATER: u16 = 8;
    /// The packet is an SCTP INIT, which alone has the verification tag 0 (RFC 9260 section 8.5.1).
    pub const INIT: u16 = 16;
}

impl<A: Family> Ip<A> {
    /// Parses the packet at `offset`.
    #[inline(always)]
    pub fn parse(&mut self, ctx: &TcContext, offset: usize) -> Result<(), Counter> {
        A::parse(ctx, offset, self)?;
        settle(self);
        Ok(())
    }

    /// The key of the packet's flow.
    #[inline(always)]
    pub fn key(&mut self, kind: u8, vni: u32) -> &mut FlowKey {
        self.slot.write(flow::key_any(kind, vni, &self.tuple))
    }

    /// The key of the flow that this packet answers.
    #[inline(always)]
    pub fn reversed_key(&mut self, kind: u8, vni: u32) -> &mut FlowKey {
        self.slot.write(flow::key_any(kind, vni, &icmp::reversed(&self.tuple)))
    }

    /// The key that [`Self::key`] or [`Self::reversed_key`] returned last.
    #[inline(always)]
    pub fn last_key(&self) -> &FlowKey {
        // SAFETY: the slot is in a map, whose memory is initialised, and a key holds only integers.
        unsafe { self.slot.assume_init_ref() }
    }

    /// Like [`Self::last_key`], for a global function that takes the key.
    #[inline(always)]
    pub fn last_key_mut(&mut self) -> &mut FlowKey {
        // SAFETY: the slot is in a map, whose memory is initialised, and a key holds only integers.
        unsafe { self.slot.assume_init_mut() }
    }

    /// Swaps the parsed source and destination, for a packet that is being turned into a reply.
    #[inline(always)]
    pub fn reverse(&mut self) {
        let Tuple { src, dst, sport_be, dport_be, .. } = self.tuple;
        (self.tuple.src, self.tuple.dst) = (dst, src);
        (self.tuple.sport_be, self.tuple.dport_be) = (dport_be, sport_be);
    }

    #[inline(always)]
    pub fn is(&self, shape: u16) -> bool {
        self.shape & shape != 0
    }

    #[inline(always)]
    pub fn is_fragment(&self) -> bool {
        self.is(shape::MORE | shape::LATER)
    }

    /// Whether the packet has ports, so that it can belong to a flow.
    #[inline(always)]
    pub fn has_ports(&self) -> bool {
        self.is(shape::TRANSPORT) && has_ports(self.tuple.protocol)
    }

    /// Whether the packet asks for a new TCP connection or SCTP association.
    #[inline(always)]
    pub fn opens(&self) -> bool {
        !flow::may_answer(self.tcp_flags) || self.is(shape::INIT)
    }

    /// The kind of [`peer`] from which an endpoint gets this packet of another endpoint.
    #[inline(always)]
    pub fn sender(&self) -> u32 {
        peer::TASK | self.origin & peer::ROUTED
    }

    /// Whether the packet is an unfragmented ICMP error.
    #[inline(always)]
    pub fn is_error(&self) -> bool {
        self.tuple.protocol == A::ICMP && A::is_error(self.icmp[0]) && !self.is_fragment()
    }

    /// Stores the fields of the IP header, and clears the transport fields. `headers` is the number
    /// of bytes before the transport header.
    #[inline(always)]
    pub fn begin(&mut self, src: A, dst: A, protocol: u8, tos: u8, shape: u16, headers: u16) {
        let none = zero();
        self.tuple = Tuple { src, dst, sport_be: none as u16, dport_be: none as u16, protocol };
        (self.tos, self.tcp_flags, self.icmp) = (tos, none as u8, [none as u8; 2]);
        (self.shape, self.headers, self.origin) = (shape, headers, none as u32);
    }

    /// Reads the transport header at `offset`.
    #[inline(always)]
    pub fn read_transport(&mut self, ctx: &TcContext, offset: usize) -> Result<(), Counter> {
        let protocol = self.tuple.protocol;
        if protocol == PROTOCOL_TCP {
            let tcp: TcpHeader = read(ctx, offset).ok_or(Counter::DropMalformed)?;
            (self.tuple.sport_be, self.tuple.dport_be) = (tcp.sport_be, tcp.dport_be);
            self.tcp_flags = tcp.flags;
            self.headers += u16::from(tcp.data_offset >> 4) * 4;
        } else if has_ports(protocol) {
            let (ports, tag): (Ports, [u16; 2]) =
                read(ctx, offset).ok_or(Counter::DropMalformed)?;
            (self.tuple.sport_be, self.tuple.dport_be) = (ports.sport_be, ports.dport_be);
            if protocol == PROTOCOL_UDP {
                self.headers += UdpHeader::LEN as u16;
            } else if tag[0] | tag[1] == 0 {
                self.shape |= shape::INIT;
            }
        } else if protocol == A::ICMP {
            [self.icmp, ..] = read::<[[u8; 2]; 4]>(ctx, offset).ok_or(Counter::DropMalformed)?;
        } else {
            return Ok(());
        }
        self.shape |= shape::TRANSPORT;
        Ok(())
    }
}

/// Only the addresses and ports of a packet, which suffice to decide whether mesh must handle it.
pub struct Head<A> {
    /// The packet's addresses and ports. The ports are read from the first four bytes after the IP
    /// header, so they are meaningless for a protocol without ports.
    pub tuple: Tuple<A>,
    /// The fragment flags [`shape::MORE`] and [`shape::LATER`]. [`shape::TRANSPORT`] is set too if
    /// the ports were read.
    pub shape: u16,
}

/// A fragment's position in its datagram.
pub struct Piece {
    /// Identifies the datagram.
    pub id: u32,
    /// The offset of the fragment's payload, in bytes.
    pub offset: u32,
    /// The length of the fragment's payload, in bytes.
    pub len: u32,
}

/// Selects a packet's source or its destination.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum End {
    Source,
    Destination,
}

/// The changes that translate an ICMP error. A checksum in the quoted transport header is left as
/// it is, because hosts do not check it.
pub struct Change<A> {
    /// Which address in the ICMP error's own IP header belongs to the service: the source or the
    /// destination. The quoted packet travelled the other way, so there it is the other address.
    pub end: End,
    /// The address to write at the service's end.
    pub addr: A,
    /// The port to write at the service's end.
    pub port_be: u16,
    pub client_port_be: u16,
}

impl<A: Family> Change<A> {
    /// Derives an ICMP error's translation from the entry of the flow that it quotes.
    #[inline(always)]
    pub fn of(end: End, flow: &FlowValue) -> Self {
        let FlowValue { port_be, client_port_be, .. } = *flow;
        Self { end, addr: A::narrow(flow.addr), port_be, client_port_be }
    }

    /// Rewrites the ports of the quoted packet, and updates the ICMP checksum to match.
    #[inline(always)]
    pub fn apply_ports(&self, icmp: &mut IcmpHeader, ports: &mut Ports) {
        let (sport_be, dport_be) = match self.end {
            End::Source => (self.client_port_be, self.port_be),
            End::Destination => (self.port_be, self.client_port_be),
        };
        let sum = checksum::update16(icmp.checksum, ports.sport_be, sport_be);
        icmp.checksum = checksum::update16(sum, ports.dport_be, dport_be);
        *ports = Ports { sport_be, dport_be };
    }
}

/// Why a packet is refused.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Refusal {
    /// The packet exceeds the path MTU.
    TooBig = 0,
    /// Nothing listens on the destination port.
    Closed = 1,
    /// No route leads to the destination.
    NoRoute = 2,
}

/// The operations on packets that differ between IPv4 and IPv6.
///
/// An `offset` argument gives the position of the IP header. Methods without one expect a packet
/// that begins with an Ethernet header and has already been parsed.
pub trait Family: Address {
    /// How many bytes must be linear for parsing, counted from the IP header.
    const PARSED: usize =
        Self::HEADER + TcpHeader::LEN + FragmentHeader::LEN * Self::IS_V6 as usize;
    /// How many bytes to remove from the front of the IP packet in order to cancel its checksum
    /// offload. The kernel cancels the offload once the start of the checksummed data is removed.
    ///
    /// The value is the transport header's offset in a frame without IP options, rounded up to a
    /// multiple of 4.
    const PAST_CHECKSUM: u32 = (crate::packet::L3 + Self::HEADER).next_multiple_of(4) as u32;
    /// `AF_INET` or `AF_INET6`.
    const NUMBER: u32;

    /// Does the work of [`Ip::parse`].
    fn parse(ctx: &TcContext, offset: usize, ip: &mut Ip<Self>) -> Result<(), Counter>;

    /// Reads the addresses and ports of the packet at `offset`.
    fn head(ctx: &TcContext, offset: usize) -> Option<Head<Self>>;

    /// Reads a fragment's position in its datagram. The fragment's IP header is at `offset`.
    fn piece(ctx: &TcContext, offset: usize) -> Option<Piece>;

    /// Rewrites an address and a port, with the checksums. Returns 0 on failure.
    fn translate(ctx: &TcContext, end: End, addr: Self, port_be: u16) -> u32;

    /// Rewrites the addresses of a packet, but nothing after its IP header.
    fn readdress(ctx: &TcContext, src: Self, dst: Self) -> Option<()>;

    /// Translates an ICMP error and the packet that it quotes.
    fn translate_error(ctx: &TcContext, change: &Change<Self>) -> Option<()>;

    /// Rewrites the packet into an ICMP error that quotes it and goes back to its sender.
    fn write_error(ctx: &TcContext, refusal: Refusal, mtu: u16) -> Option<()>;

    /// Writes the IP header of a packet that carries only a TCP header.
    fn write_reset_header(ctx: &TcContext, src: Self, dst: Self) -> Option<()>;

    /// Turns an ICMP echo request into a reply. The caller must swap the IP addresses.
    fn write_echo_reply(ctx: &TcContext) -> Option<()>;
}
