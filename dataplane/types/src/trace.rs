//! The messages that a manager and the nodes exchange while a packet is traced.

mod untagged;

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::{EndpointId, Mac, Protocol};

/// A manager's timeout for [`TraceStep::Begin`]. It is long because the kernel verifies BPF
/// programs in that step.
pub const BEGIN_TIMEOUT: Duration = Duration::from_secs(30);
/// A manager's timeout for every other step.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// The valid sizes of a probe's IP packet, in bytes. For IPv6 the minimum is 20 bytes higher.
pub const SIZES: std::ops::RangeInclusive<u16> = 28..=65_000;

/// One step of a trace, for one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceRequest {
    /// The trace's id, which is the same in all its steps.
    pub id: u64,
    /// The step to perform.
    pub step: TraceStep,
}

/// One step of a packet trace, which a manager asks a node to perform. If the manager stops sending
/// steps, the node ends the trace by itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TraceStep {
    /// Attaches the tracing versions of the BPF programs.
    Begin {
        /// A description of this trace. While the trace runs, anyone who tries to start another one
        /// is shown this text.
        title: String,
        /// The probe packet that [`Self::Send`] will send. It is set only for the sending node,
        /// which opens the probe's socket now.
        probe: Option<Probe>,
    },
    /// Starts to record the packets that match the filter.
    Look(Filter),
    /// Sends the probe.
    Send,
    /// Returns the recorded packets.
    Take,
    /// Restores the normal BPF programs.
    End,
}

impl TraceStep {
    /// A manager's timeout for this step.
    #[must_use]
    pub const fn timeout(&self) -> Duration {
        if matches!(self, Self::Begin { .. }) { BEGIN_TIMEOUT } else { STEP_TIMEOUT }
    }
}

/// The response to a [`TraceRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TraceResponse {
    /// The title of a running trace that prevents this one from starting.
    pub busy: Option<String>,
    /// The probe's source port, or its echo identifier.
    pub port: u16,
    /// The packets that the BPF programs recorded since the last [`TraceStep::Take`].
    pub sightings: Vec<Sighting>,
    /// Whether the BPF programs saw more packets than they had room to record.
    pub crowded: bool,
    /// The probe's result, as its socket reports it.
    #[serde(rename = "heard")]
    pub probe_result: Option<ProbeResult>,
    /// The packets that nftables dropped since the last [`TraceStep::Take`]. It is `None` if the
    /// node may have missed some.
    pub firewall: Option<Vec<FirewallDrop>>,
}

/// A packet that the host's nftables dropped or rejected, as the kernel reported it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirewallDrop {
    /// The packet's source, as in [`Packet::src`].
    pub src: SocketAddr,
    /// The packet's destination.
    pub dst: SocketAddr,
    /// The table's family and name, such as `ip filter`.
    pub table: String,
    /// The chain's name.
    pub chain: String,
    /// The rule's handle, or `None` if the chain's policy dropped the packet.
    pub handle: Option<u64>,
}

/// The kind of traffic to trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Transport {
    /// The handshake of a TCP connection.
    Tcp,
    /// A UDP datagram.
    Udp,
    /// An ICMP echo.
    Echo,
    /// The handshake of an SCTP association.
    Sctp,
}

impl Transport {
    /// Whether a probe opens a connection, instead of sending a packet with a payload.
    #[must_use]
    pub const fn connects(self) -> bool {
        matches!(self, Self::Tcp | Self::Sctp)
    }
}

impl From<Protocol> for Transport {
    fn from(protocol: Protocol) -> Self {
        match protocol {
            Protocol::Tcp => Self::Tcp,
            Protocol::Udp => Self::Udp,
            Protocol::Sctp => Self::Sctp,
        }
    }
}

/// A packet that a node sends for a trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// The probe is sent from this endpoint's network namespace. `None` means the node's namespace.
    pub from: Option<EndpointId>,
    /// The kind of packet.
    pub transport: Transport,
    /// The destination.
    #[serde(with = "untagged")]
    pub to: SocketAddr,
    /// The size of the IP packet, within [`SIZES`]. `None` sends a small packet.
    pub size: Option<u16>,
}

/// The result that a probe's socket reports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeResult {
    /// The connection was established, or a reply arrived.
    Answer,
    /// Nothing listens on the port.
    Refused,
    /// The socket reported an error other than a refused connection.
    Error(String),
    /// The sender's own kernel refused to send the packet.
    Unsent(String),
}

/// Which packets the BPF programs report during a trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Filter {
    /// Matches this kind of packet, and ICMP errors about such packets.
    pub transport: Transport,
    /// The two flows to match, each as (client, server). Packets match in both directions. An
    /// address or port of 0 is a wildcard. All addresses must be of one family, and packets of the
    /// other family never match.
    #[serde(with = "untagged")]
    pub flows: [(SocketAddr, SocketAddr); 2],
    /// Also matches ARP requests or neighbour solicitations for this address.
    #[serde(with = "untagged")]
    pub arp: Option<IpAddr>,
}

impl Filter {
    /// Whether the filter matches IPv6 packets instead of IPv4 packets.
    #[must_use]
    pub const fn is_ipv6(&self) -> bool {
        self.flows[0].0.is_ipv6()
    }
}

/// What one BPF program did with one packet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sighting {
    /// When the program saw the packet, in nanoseconds. The clock is local to the reporting node.
    pub at_ns: u64,
    /// Where the program is attached.
    pub place: Place,
    /// The program's name.
    pub program: String,
    /// The name of the network interface on which the program ran.
    pub link: String,
    /// The packet as the program received it.
    pub before: Packet,
    /// The packet as the program left it.
    pub after: Packet,
    /// The program's verdict.
    pub action: Action,
    /// The counters that the program incremented, by their names in `node stats`.
    pub counted: Vec<String>,
    /// The drop reason, if one of the counters in `counted` counts drops.
    pub reason: Option<Reason>,
}

/// Where a BPF program is attached, and so which packets it sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Place {
    /// Packets that a task sends.
    Task,
    /// Packets that a link of the host receives.
    LinkIn,
    /// Packets that a link of the host sends.
    LinkOut,
    /// Packets that the VXLAN device has decapsulated, or for which IPVS has chosen a backend.
    Device,
    /// Decrypted packets that arrive from the encrypted link, the device that carries the traffic
    /// of encrypted networks.
    #[serde(rename = "SealedIn")]
    EncryptedIn,
    /// Packets that are sent to the encrypted link, the device that carries the traffic of
    /// encrypted networks. They are not encrypted yet.
    #[serde(rename = "SealedOut")]
    EncryptedOut,
    /// Packets that the host sends to itself.
    Loopback,
    /// Packets that the host sends or routes to a task with network policy rules.
    ToTask,
}

/// A BPF program's verdict on a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// The kernel processes the packet as it would without the program.
    Pass,
    /// The packet is redirected to another link.
    Redirect,
    /// The packet is dropped.
    Drop,
}

/// Why a packet was dropped, as described by the node that dropped it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reason {
    /// The counter's name.
    pub name: String,
    /// A description of the problem.
    pub what: String,
    /// How to fix the problem.
    pub remedy: String,
}

/// The headers of a packet. For a tunnelled packet these are the inner headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Packet {
    /// The kind of packet.
    pub kind: Kind,
    /// The source. For an ICMP error, this is the source of the quoted packet. For an echo, the
    /// identifier takes the place of the client's port.
    #[serde(with = "untagged")]
    pub src: SocketAddr,
    /// The destination. For an ICMP error, this is the destination of the quoted packet. For an
    /// echo, the identifier takes the place of the client's port.
    #[serde(with = "untagged")]
    pub dst: SocketAddr,
    /// The sender of an ICMP error.
    #[serde(with = "untagged")]
    pub reporter: Option<IpAddr>,
    /// IPv4's identification field, or the low bits of IPv6's flow label.
    pub id: u16,
    /// The sequence number of a TCP segment or an echo, SCTP's initiate tag, or the MTU that an
    /// ICMP error reports.
    pub sequence: u32,
    /// The length of the IP packet, in bytes.
    pub length: u16,
    /// The destination MAC, which identifies the recipient.
    pub to_mac: Mac,
    /// The source MAC.
    pub from_mac: Mac,
    /// Whether the packet has outer VXLAN headers.
    pub tunnelled: bool,
    /// Whether the packet is the first fragment of a longer datagram.
    #[serde(default)]
    pub fragment: bool,
}

/// The kind of a traced packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// A TCP SYN, which opens a connection.
    Syn,
    /// A TCP SYN-ACK, which accepts a connection.
    SynAck,
    /// A TCP RST, which refuses or aborts a connection.
    Reset,
    /// A UDP datagram.
    Datagram,
    /// An ICMP echo request.
    Echo,
    /// An ICMP echo reply.
    EchoReply,
    /// An ICMP error: type and code.
    Error(u8, u8),
    /// An ARP request.
    Arp,
    /// An ICMPv6 error: type and code.
    Error6(u8, u8),
    /// An IPv6 neighbour solicitation.
    Solicitation,
    /// An SCTP INIT, which opens an association.
    Init,
    /// An SCTP INIT-ACK, which accepts an association.
    InitAck,
    /// An SCTP ABORT, which refuses or aborts an association.
    Abort,
}

impl Kind {
    /// Nothing listens on the port (RFC 792).
    pub const PORT_UNREACHABLE: Self = Self::Error(3, 3);
    /// The packet is too large for a link on the path.
    pub const TOO_BIG: Self = Self::Error(3, 4);

    /// Whether this is an ICMP error of either family.
    #[must_use]
    pub const fn is_error(self) -> bool {
        matches!(self, Self::Error(..) | Self::Error6(..))
    }

    /// Whether this is "port unreachable", in either family.
    #[must_use]
    pub const fn is_port_unreachable(self) -> bool {
        matches!(self, Self::PORT_UNREACHABLE | Self::Error6(1, 4))
    }

    /// Whether this is ICMP's "fragmentation needed" or ICMPv6's "packet too big".
    #[must_use]
    pub const fn is_too_big(self) -> bool {
        matches!(self, Self::TOO_BIG | Self::Error6(2, _))
    }

    /// Whether the packet asks for a neighbour's MAC.
    #[must_use]
    pub const fn asks_for_mac(self) -> bool {
        matches!(self, Self::Arp | Self::Solicitation)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match *self {
            Self::Syn => "SYN",
            Self::SynAck => "SYN-ACK",
            Self::Reset => "RST",
            Self::Datagram => "UDP",
            Self::Echo => "echo",
            Self::EchoReply => "echo reply",
            Self::Arp => "ARP",
            Self::Solicitation => "neighbour solicitation",
            Self::Init => "INIT",
            Self::InitAck => "INIT-ACK",
            Self::Abort => "ABORT",
            Self::Error(3, 0) | Self::Error6(1, 0) => "network unreachable",
            Self::Error(3, 1) | Self::Error6(1, 3) => "host unreachable",
            Self::PORT_UNREACHABLE | Self::Error6(1, 4) => "port unreachable",
            Self::TOO_BIG => "fragmentation needed",
            Self::Error6(2, _) => "packet too big",
            Self::Error(3, 9 | 10 | 13) | Self::Error6(1, 1 | 5 | 6) => "prohibited",
            Self::Error(11, _) | Self::Error6(3, _) => "time exceeded",
            Self::Error(kind, code) => return write!(f, "ICMP {kind}/{code}"),
            Self::Error6(kind, code) => return write!(f, "ICMPv6 {kind}/{code}"),
        })
    }
}
