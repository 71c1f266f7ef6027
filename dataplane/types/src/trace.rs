//! What a manager and the nodes tell each other while a packet is traced.

use std::{
    fmt,
    net::{Ipv4Addr, SocketAddrV4},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::{EndpointId, Mac, Protocol};

/// A manager waits so long for [`TraceStep::Begin`]: the kernel verifies programs for it.
pub const BEGIN_PATIENCE: Duration = Duration::from_secs(30);
/// And so long for any other step.
pub const STEP_PATIENCE: Duration = Duration::from_secs(3);
/// The sizes of a probe that can be asked for: of the IP packet, in bytes.
pub const SIZES: std::ops::RangeInclusive<u16> = 28..=65_000;

/// One step of a trace, for one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceRequest {
    /// The same in all steps of a trace.
    pub id: u64,
    /// What to do.
    pub step: TraceStep,
}

/// What a node does for a trace. One that hears of no further step ends the trace by itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TraceStep {
    /// Put the traced programs in place.
    Begin {
        /// What others are told who want to trace meanwhile.
        title: String,
        /// On the sender's node: open a socket for this.
        probe: Option<Probe>,
    },
    /// Note these packets from now on.
    Look(Filter),
    /// Send the probe.
    Send,
    /// Tell what was noted.
    Take,
    /// Put the usual programs back.
    End,
}

impl TraceStep {
    /// How long a manager waits for it.
    #[must_use]
    pub const fn patience(&self) -> Duration {
        if matches!(self, Self::Begin { .. }) { BEGIN_PATIENCE } else { STEP_PATIENCE }
    }
}

/// The answer to a [`TraceRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TraceResponse {
    /// The title of another trace, which keeps this one from beginning.
    pub busy: Option<String>,
    /// The probe's source port, or its echo identifier.
    pub port: u16,
    /// What the programs saw since the last [`TraceStep::Take`].
    pub sightings: Vec<Sighting>,
    /// They saw more than there was room for.
    pub crowded: bool,
    /// What became of the probe, as its socket knows it.
    pub heard: Option<Heard>,
}

/// What is traced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Transport {
    /// The opening of a connection.
    Tcp,
    /// A datagram.
    Udp,
    /// An ICMP echo.
    Echo,
}

impl From<Protocol> for Transport {
    fn from(protocol: Protocol) -> Self {
        match protocol {
            Protocol::Tcp => Self::Tcp,
            Protocol::Udp => Self::Udp,
        }
    }
}

/// A packet that a node sends for a trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// From the namespace that has this interface; `None`: from the node's own.
    pub from: Option<EndpointId>,
    /// What.
    pub transport: Transport,
    /// Where to.
    pub to: SocketAddrV4,
    /// Of the IP packet, within [`SIZES`]; `None`: small.
    pub size: Option<u16>,
}

/// What a probe's socket was told.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Heard {
    /// The connection is open, or an answer came.
    Answer,
    /// Nobody listens at the port.
    Refused,
    /// Another error came back.
    Error(String),
    /// The sender's own kernel did not take the packet.
    Unsent(String),
}

/// Which packets the programs report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Filter {
    /// Of this kind, and ICMP errors about them.
    pub transport: Transport,
    /// Client and server of either pair, in both directions. An address or port 0 stands for any.
    pub flows: [(SocketAddrV4, SocketAddrV4); 2],
    /// And ARP requests for this address.
    pub arp: Option<Ipv4Addr>,
}

/// What one program did with one packet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sighting {
    /// When, in nanoseconds of a clock that only this node has.
    pub at_ns: u64,
    /// Where.
    pub place: Place,
    /// The program's name.
    pub program: String,
    /// The link's name.
    pub link: String,
    /// The packet as it came.
    pub before: Packet,
    /// As the program left it.
    pub after: Packet,
    /// What the program had the kernel do with it.
    pub action: Action,
    /// The counters that it added to, as `node stats` names them.
    pub counted: Vec<String>,
    /// The drop among those.
    pub reason: Option<Reason>,
}

/// Where a program is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Place {
    /// A task sends.
    Task,
    /// A link of the host receives.
    LinkIn,
    /// A link of the host sends.
    LinkOut,
    /// The VXLAN device, or IPVS, gives back what it has worked on.
    Device,
    /// The sealed link brings what was decrypted.
    SealedIn,
    /// The sealed link takes what is to be encrypted.
    SealedOut,
    /// The host sends to itself.
    Loopback,
}

/// What a program has the kernel do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Go on as without the program.
    Pass,
    /// Give it to another link.
    Redirect,
    /// Drop it.
    Drop,
}

/// Why a packet was dropped, in the words of the node that did it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reason {
    /// The counter's name.
    pub name: String,
    /// What is so of the packet.
    pub what: String,
    /// What to do.
    pub remedy: String,
}

/// The headers of a packet; of a tunnel's, those inside.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Packet {
    /// What it is.
    pub kind: Kind,
    /// Its source; of an ICMP error, that of the packet it quotes. An echo's identifier stands for
    /// the client's port.
    pub src: SocketAddrV4,
    /// Its destination, in the same way.
    pub dst: SocketAddrV4,
    /// Who sent an ICMP error.
    pub reporter: Option<Ipv4Addr>,
    /// IP's identification.
    pub id: u16,
    /// The sequence number of TCP or of an echo; the MTU that an ICMP error names.
    pub sequence: u32,
    /// Of the IP packet, in bytes.
    pub length: u16,
    /// The destination MAC: whom it is for.
    pub to_mac: Mac,
    /// The source MAC.
    pub from_mac: Mac,
    /// It has the outer headers of VXLAN.
    pub tunnelled: bool,
}

/// What a packet is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// TCP opens a connection.
    Syn,
    /// TCP accepts one.
    SynAck,
    /// TCP refuses or aborts one.
    Reset,
    /// UDP.
    Datagram,
    /// ICMP asks.
    Echo,
    /// ICMP answers.
    EchoReply,
    /// An ICMP error: type and code.
    Error(u8, u8),
    /// ARP asks.
    Arp,
}

impl Kind {
    /// Nobody listens at a port (RFC 792).
    pub const PORT_UNREACHABLE: Self = Self::Error(3, 3);
    /// Too large for a link on the way.
    pub const TOO_BIG: Self = Self::Error(3, 4);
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
            Self::Error(3, 0) => "network unreachable",
            Self::Error(3, 1) => "host unreachable",
            Self::PORT_UNREACHABLE => "port unreachable",
            Self::TOO_BIG => "fragmentation needed",
            Self::Error(3, 9 | 10 | 13) => "prohibited",
            Self::Error(11, _) => "time exceeded",
            Self::Error(kind, code) => return write!(f, "ICMP {kind}/{code}"),
        })
    }
}
