//! Observes whether a stopping task closes a connection on which a request is waiting.
//!
//! Neither the exit status nor the sockets show that: a server that exits at once looks like one
//! that has closed its idle connections. The order of the segments does, so their headers are read.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    os::fd::{AsRawFd, OwnedFd},
    time::{Duration, Instant},
};

use nix::{
    errno::Errno,
    libc::PACKET_OUTGOING,
    sys::{
        socket::{LinkAddr, recvfrom, setsockopt, sockopt::ReceiveTimeout},
        time::TimeVal,
    },
};
use tokio::sync::{oneshot, watch};

/// A grace period may last for hours, and each packet costs a system call.
const DURATION_MAX: Duration = Duration::from_secs(60);
/// How long the segments that a task's exit has left in the queue are read.
const LINGER: Duration = Duration::from_millis(50);
const CONNECTIONS_MAX: usize = 4096;
/// The longest IPv4 header, and TCP's up to its flags.
const HEADERS_LEN: usize = 74;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Draining,
    Signalled,
    Ended(Instant),
}

/// A thread that observes one task. It ends when this is dropped.
pub(crate) struct Observer {
    phase: watch::Sender<Phase>,
    has_cut: oneshot::Receiver<bool>,
}

impl Observer {
    /// `socket` is a packet socket in the namespace of a task that listens on `ports`.
    pub(crate) fn start(socket: OwnedFd, ports: BTreeSet<u16>) -> io::Result<Self> {
        setsockopt(&socket, ReceiveTimeout, &TimeVal::new(0, 20_000))?;

        let (phase, phases) = watch::channel(Phase::Draining);
        let (result, has_cut) = oneshot::channel();
        std::thread::Builder::new().name("closings".into()).spawn(move || {
            let _ = result.send(observe(&socket, &ports, &phases));
        })?;
        Ok(Self { phase, has_cut })
    }

    /// What the task closes from now on is due to its stop.
    pub(crate) fn note_signal(&self) {
        self.phase.send_replace(Phase::Signalled);
    }

    /// Whether the task, which has ended, has cut a request.
    pub(crate) async fn finish(self) -> bool {
        self.phase.send_replace(Phase::Ended(Instant::now()));
        self.has_cut.await.unwrap_or(false)
    }
}

fn observe(socket: &OwnedFd, ports: &BTreeSet<u16>, phase: &watch::Receiver<Phase>) -> bool {
    let began = Instant::now();
    let mut connections = Connections::default();
    let mut buffer = [0; HEADERS_LEN];

    while phase.has_changed().is_ok() && began.elapsed() < DURATION_MAX {
        let before = *phase.borrow();
        let (length, link) = match recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut buffer) {
            Ok((length, Some(link))) => (length, link),
            Err(Errno::EAGAIN) if matches!(before, Phase::Ended(_)) => break,
            Ok(_) | Err(Errno::EAGAIN | Errno::EINTR) => continue,
            Err(_) => break,
        };

        if let Some(segment) = Segment::parse(&buffer[..length], link.pkttype() == PACKET_OUTGOING)
            && ports.contains(&segment.connection.port)
            && connections.is_cut_by(segment)
            && *phase.borrow() != Phase::Draining
        {
            return true;
        }
        if matches!(before, Phase::Ended(at) if at.elapsed() > LINGER) {
            break;
        }
    }
    false
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Connection {
    port: u16,
    client: (IpAddr, u16),
}

#[derive(Clone, Copy)]
struct Segment {
    connection: Connection,
    is_from_task: bool,
    /// The position in the task's stream: its own sequence number, or what the client acknowledges.
    position: u32,
    has_data: bool,
    closes: bool,
}

impl Segment {
    /// Returns `None` unless the packet is unfragmented TCP between the task and another host.
    fn parse(packet: &[u8], is_from_task: bool) -> Option<Self> {
        const TCP: u8 = 6;
        const FIN_OR_RST: u8 = 0b101;

        let word = |at| bytes(packet, at).map(u16::from_be_bytes);
        let first = *packet.first()?;
        let (tcp, length, [source, destination]) = match first >> 4 {
            4 if *packet.get(9)? == TCP && word(6)? & 0x3fff == 0 => {
                let ends: [[u8; 4]; 2] = [bytes(packet, 12)?, bytes(packet, 16)?];
                (usize::from(first & 0xf) * 4, usize::from(word(2)?), ends.map(IpAddr::from))
            }
            6 if *packet.get(6)? == TCP => {
                let ends: [[u8; 16]; 2] = [bytes(packet, 8)?, bytes(packet, 24)?];
                (40, 40 + usize::from(word(4)?), ends.map(IpAddr::from))
            }
            _ => return None,
        };
        if source == destination {
            return None;
        }

        let connection = if is_from_task {
            Connection { port: word(tcp)?, client: (destination, word(tcp + 2)?) }
        } else {
            Connection { port: word(tcp + 2)?, client: (source, word(tcp)?) }
        };
        let position = bytes(packet, if is_from_task { tcp + 4 } else { tcp + 8 })?;
        let [offset, flags] = bytes(packet, tcp + 12)?;

        Some(Self {
            connection,
            is_from_task,
            position: u32::from_be_bytes(position),
            has_data: length > tcp + usize::from(offset >> 4) * 4,
            closes: flags & FIN_OR_RST != 0,
        })
    }
}

fn bytes<const N: usize>(packet: &[u8], at: usize) -> Option<[u8; N]> {
    packet.get(at..)?.first_chunk().copied()
}

/// The connections on which the task was seen to answer, so not those of a log sink or a long poll.
/// Each has the position at which its last request came. An answer moves the stream beyond that,
/// even if a full queue has dropped its segments.
#[derive(Default)]
struct Connections(BTreeMap<Connection, Option<u32>>);

impl Connections {
    fn is_cut_by(&mut self, segment: Segment) -> bool {
        let Segment { connection, is_from_task, position, has_data, closes } = segment;
        if closes {
            let asked_at = self.0.remove(&connection).flatten();
            return is_from_task && !has_data && asked_at == Some(position);
        }
        if !has_data {
            return false;
        }

        if !is_from_task {
            self.0.entry(connection).and_modify(|asked_at| *asked_at = Some(position));
        } else if self.0.len() < CONNECTIONS_MAX {
            self.0.insert(connection, None);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A segment between port 80 of the task and port 9 of a client.
    fn packet(is_ipv6: bool, is_from_task: bool, position: u8, data: u8, flags: u8) -> Vec<u8> {
        let [from, to] = if is_from_task { [80, 9] } else { [9, 80] };
        let [sent, acknowledged] = if is_from_task { [position, 0] } else { [0, position] };

        let mut packet = if is_ipv6 {
            [&[0x60, 0, 0, 0, 0, 32 + data, 6, 64][..], &[from; 16], &[to; 16]].concat()
        } else {
            [&[0x45, 0, 0, 52 + data, 0, 0, 0x40, 0, 64, 6, 0, 0][..], &[from; 4], &[to; 4]]
                .concat()
        };
        packet.extend([0, from, 0, to, 0, 0, 0, sent, 0, 0, 0, acknowledged, 0x80, flags]);
        packet
    }

    fn is_cut(is_ipv6: bool, story: &str) -> bool {
        let mut connections = Connections::default();
        let mut position = 1;

        story.split(' ').any(|event| {
            let (is_from_task, data, flags) = match event {
                "ask" => (false, 5, 0x10),
                "ack" => (false, 0, 0x10),
                "leave" => (false, 0, 0x11),
                "close" => (true, 0, 0x11),
                "reset" => (true, 0, 0x14),
                "answer+close" => (true, 5, 0x11),
                _ => (true, 5, 0x10),
            };
            let packet = packet(is_ipv6, is_from_task, position, data, flags);
            if is_from_task {
                position += data;
            }

            assert!(Segment::parse(&packet[..packet.len() - 1], is_from_task).is_none());
            event != "unseen"
                && connections.is_cut_by(Segment::parse(&packet, is_from_task).unwrap())
        })
    }

    #[test]
    fn only_a_close_in_place_of_an_answer_cuts_a_request() {
        for (story, expected) in [
            ("answer ask close", true),
            ("answer ask reset", true),
            ("ask answer ack close", false),
            ("answer ask answer close", false),
            ("answer ask unseen close", false),
            ("answer ask answer+close", false),
            ("answer ask leave close", false),
            ("answer close ask reset", false),
            ("ask ask close", false),
        ] {
            assert_eq!([is_cut(false, story), is_cut(true, story)], [expected; 2], "{story}");
        }
    }
}
