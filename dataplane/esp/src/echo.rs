//! Echo requests and replies between two packet processes. They keep NAT mappings open, and test
//! relays and source ports. They work even while both nodes' daemons are down.
//!
//! An echo is an Ethernet frame in an ordinary ESP packet with VNI 0:
//!
//! | bytes | content |
//! |---|---|
//! | 12, 2 | zeros instead of MACs; EtherType `88b6` (IEEE 802 local experimental 2) |
//! | 1, 1 | version 1; 1: request, 2: reply, 3 and 4: the same for a source port |
//! | 8 | the number of the node that relays the request and its reply, or 0 for none |
//! | 8 | when the request was sent, in microseconds by its sender's clock |
//!
//! The probe of a source port has a serial number times 16, plus the port's distance from the ESP
//! port, in place of the time. It may be padded with zeros to the path MTU.

use std::time::Duration;

use mesh_net_types::NodeNumber;

/// The VNI of echoes, which no network has.
pub const VNI: u32 = 0;
/// The length of an echo's frame.
pub const LEN: usize = 32;

const PREFIX: [u8; 15] = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x88, 0xb6, 1];

/// Whether an echo is a request or a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The receiver replies once.
    Request = 1,
    /// The receiver sends nothing.
    Reply = 2,
    /// A request from the source port of a queue. The receiver replies only if no router has
    /// changed that port.
    PortRequest = 3,
    /// The reply to a [`Kind::PortRequest`].
    PortReply = 4,
}

/// An echo request or reply. A reply copies `relay` and `sent` from its request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Echo {
    /// Whether this is a request or a reply.
    pub kind: Kind,
    /// The node that relays both the request and the reply. `None` if they travel directly.
    pub relay: Option<NodeNumber>,
    /// When the request was sent. Only whole microseconds are transmitted.
    pub sent: Duration,
}

impl Echo {
    /// The echo's frame.
    #[must_use]
    pub fn encode(&self) -> [u8; LEN] {
        let mut frame = [0; LEN];
        frame[..15].copy_from_slice(&PREFIX);
        frame[15] = self.kind as u8;
        frame[16..24].copy_from_slice(&self.relay.map_or(0, NodeNumber::get).to_be_bytes());
        frame[24..].copy_from_slice(&(self.sent.as_micros() as u64).to_be_bytes());
        frame
    }

    /// Returns `None` if the frame is not an echo.
    #[must_use]
    pub fn parse(frame: &[u8]) -> Option<Self> {
        let (kind, rest) = frame.strip_prefix(&PREFIX)?.split_first()?;
        let (relay, sent) = rest.split_first_chunk()?;
        let kind = [Kind::Request, Kind::Reply, Kind::PortRequest, Kind::PortReply]
            .into_iter()
            .find(|it| *it as u8 == *kind)?;
        let relay = match u64::from_be_bytes(*relay) {
            0 => None,
            number => Some(NodeNumber::new(number).ok()?),
        };
        let sent = Duration::from_micros(u64::from_be_bytes(sent.try_into().ok()?));
        Some(Self { kind, relay, sent })
    }
}
