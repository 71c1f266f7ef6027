//! What a manager and a node exchange about a socket in a task's network namespace.
//!
//! The stream is that of a command in a task. Its standard output carries the connection's bytes,
//! or whole [`Packet`]s. Each message on its standard error is one [`SocketNotice`] in JSON.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::TaskId;

/// The most bytes that are kept of one packet. Readers of captures accept no more.
pub const SNAP_LENGTH_MAX: u32 = 256 << 10;

/// The socket to open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SocketRequest {
    /// A TCP connection to the task itself. Empty output means that the task has closed its side.
    Connect {
        /// The task.
        task: TaskId,
        /// The port on which it listens.
        port: u16,
    },
    /// A capture on all of the task's links, until the task or the input ends.
    Capture {
        /// The task. The node may not have received it yet.
        task: TaskId,
        /// Selects packets from or to this port.
        port: Option<u16>,
        /// Selects packets from or to this address.
        host: Option<IpAddr>,
        /// How many bytes are kept of each packet.
        snap_length: u32,
    },
}

/// What a node reports about a socket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SocketNotice {
    /// The task has accepted the connection.
    Connected,
    /// The capture has begun.
    Capturing {
        /// Whether the task's program may have had traffic before.
        is_late: bool,
    },
    /// Describes a link, before its first packet.
    Link {
        /// Its index in the namespace.
        index: u32,
        /// Its name in the namespace.
        name: String,
        /// Whether its packets begin with an Ethernet header, and not with the IP header.
        is_ethernet: bool,
    },
    /// The kernel has dropped this many more packets, because the socket's buffer was full.
    Dropped(u32),
}

/// A captured packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Packet<'a> {
    /// The index of its link.
    pub link: u32,
    /// When it passed, in microseconds since the Unix epoch.
    pub time_us: u64,
    /// Whether the task sent it.
    pub is_outgoing: bool,
    /// Its whole length.
    pub length: u32,
    /// Its first bytes, at most [`SNAP_LENGTH_MAX`].
    pub data: &'a [u8],
}

impl<'a> Packet<'a> {
    /// Appends the packet to a message.
    pub fn encode(&self, message: &mut Vec<u8>) {
        let kept = u32::try_from(self.data.len()).unwrap_or(u32::MAX);

        message.extend_from_slice(&self.link.to_be_bytes());
        message.extend_from_slice(&self.time_us.to_be_bytes());
        message.push(self.is_outgoing.into());
        message.extend_from_slice(&self.length.to_be_bytes());
        message.extend_from_slice(&kept.to_be_bytes());
        message.extend_from_slice(self.data);
    }

    /// Takes the first packet off a message. Returns `None` if that is cut off or too long.
    pub fn decode(message: &mut &'a [u8]) -> Option<Self> {
        let link = u32::from_be_bytes(take(message)?);
        let time_us = u64::from_be_bytes(take(message)?);
        let is_outgoing = u8::from_be_bytes(take(message)?) != 0;
        let length = u32::from_be_bytes(take(message)?);
        let kept = u32::from_be_bytes(take(message)?);
        if kept > length.min(SNAP_LENGTH_MAX) {
            return None;
        }

        let (data, rest) = message.split_at_checked(kept as usize)?;
        *message = rest;
        Some(Self { link, time_us, is_outgoing, length, data })
    }
}

fn take<const N: usize>(message: &mut &[u8]) -> Option<[u8; N]> {
    let (field, rest) = message.split_first_chunk::<N>()?;
    *message = rest;
    Some(*field)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_packet_is_decoded() {
        let packet = Packet { link: 2, time_us: 3, is_outgoing: true, length: 9, data: b"abc" };
        let mut message = Vec::new();
        packet.encode(&mut message);

        assert_eq!(Packet::decode(&mut &message[..]), Some(packet));
        for length in 0..message.len() {
            assert_eq!(Packet::decode(&mut &message[..length]), None);
        }
    }
}
