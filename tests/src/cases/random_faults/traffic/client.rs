//! The client of one path. It never blocks, so one thread drives all of them.

use std::{
    fs::File,
    io::{ErrorKind, Read, Write},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket},
    os::fd::AsRawFd,
    time::Duration,
};

use anyhow::Result;
use mesh_lab::Lab;
use nix::{
    net::if_::if_nametoindex,
    sched::{CloneFlags, setns},
    sys::socket::{AddressFamily, SockFlag, SockType, SockaddrStorage, connect, socket},
};
use serde::Deserialize;
use serde_json::json;

use super::{
    paths::{Path, Transport},
    verdict::Event,
    zone,
};
use crate::cluster::any_socket;

/// The pause between the requests of a client that is served. One that waits asks at every poll.
const PAUSE: Duration = Duration::from_secs(1);
/// It allows for one retransmission of the SYN.
const CONNECTION_TIMEOUT: Duration = Duration::from_millis(2500);

pub(super) struct Client {
    to: SocketAddr,
    source: Option<IpAddr>,
    sockets: Sockets,
    request: Vec<u8>,
    next_request: Duration,
    /// When it sent the first request after the last answer.
    pub(super) waiting_since: Option<Duration>,
}

enum Sockets {
    Streams { netns: File, open: Vec<Connection> },
    Datagrams { sender: UdpSocket, receiver: UdpSocket },
}

impl Client {
    /// Datagrams leave from `port`.
    pub(super) fn open(path: &Path, port: u16) -> Result<Self> {
        let mut to = path.to;
        let sockets = if path.transport == Transport::Tcp {
            Sockets::Streams { netns: File::open(&path.from.netns)?, open: Vec::new() }
        } else {
            let sender = Lab::inside_netns(&path.from.netns, || {
                to = scoped(to)?;
                Ok(UdpSocket::bind((any_socket(to.ip()).ip(), port))?)
            })?;
            let receiver = if let Transport::Multicast(listener) = &path.transport {
                Lab::inside_netns(listener, || join(scoped(to)?))?
            } else {
                // As for most programs, a reply from another address or port does not count.
                sender.connect(to)?;
                sender.try_clone()?
            };

            sender.set_nonblocking(true)?;
            receiver.set_nonblocking(true)?;
            Sockets::Datagrams { sender, receiver }
        };

        let request = match (&path.transport, to.port()) {
            (Transport::Tcp, zone::PORT) => [&[0, zone::QUERY.len() as u8], zone::QUERY].concat(),
            (Transport::Tcp, _) => Vec::new(),
            (_, zone::PORT) => zone::QUERY.to_vec(),
            // A multicast listener takes this for the answer.
            _ => json!({ "service": path.from.subject.service }).to_string().into_bytes(),
        };

        // The clients take turns, so that their requests come in no bursts.
        let next_request = PAUSE / 4 * u32::from(port / 2 % 4);
        let source = path.from.source;
        Ok(Self { to, source, sockets, request, next_request, waiting_since: None })
    }

    /// Collects the answers, and asks if that is due. It changes the thread's network namespace.
    pub(super) fn poll(&mut self, now: Duration) -> Result<Vec<Event>> {
        let is_zone = self.to.port() == zone::PORT;
        let source = self.source;
        let parse = |answer: &Vec<u8>| match is_zone {
            true => zone::parse(answer),
            false => Some(parse_identity(answer, source)),
        };
        let mut events = Vec::from_iter(self.receive().iter().filter_map(parse));
        if !events.is_empty() {
            self.waiting_since = None;
        }
        if self.close_failed(now) {
            events.push(Event::Lost);
        }

        // The zone limits the connections of each client.
        if now >= self.next_request || (self.waiting_since.is_some() && !is_zone) {
            self.ask(now)?;
            self.next_request = now + PAUSE;

            if self.waiting_since.is_none() {
                self.waiting_since = Some(now);
                events.push(Event::Asked);
            }
        }
        Ok(events)
    }

    /// A request that the network refuses shows as a missing answer.
    fn ask(&mut self, now: Duration) -> Result<()> {
        match &mut self.sockets {
            Sockets::Datagrams { sender, .. } => {
                let _ = sender.send_to(&self.request, self.to);
            }
            Sockets::Streams { netns, open } => {
                setns(&*netns, CloneFlags::CLONE_NEWNET)?;
                let mut connection = Connection::open(self.to, self.request.clone(), now)?;
                connection.is_retry = self.waiting_since.is_some();
                open.push(connection);
            }
        }
        Ok(())
    }

    /// Closes the connections that get no answer. Returns whether one of them was no retry.
    fn close_failed(&mut self, now: Duration) -> bool {
        let Sockets::Streams { open, .. } = &mut self.sockets else { return false };
        let has_failed =
            |connection: &Connection| !connection.is_open || now >= connection.deadline;

        let is_lost = open.iter().any(|connection| has_failed(connection) && !connection.is_retry);
        open.retain(|connection| !has_failed(connection));
        is_lost
    }

    fn receive(&mut self) -> Vec<Vec<u8>> {
        let mut answers = Vec::new();
        let mut buffer = [0; 1024];

        match &mut self.sockets {
            Sockets::Datagrams { receiver, .. } => {
                while let Ok(length) = receiver.recv(&mut buffer) {
                    answers.push(buffer[..length].to_vec());
                }
            }
            Sockets::Streams { open, .. } => open.retain_mut(|connection| {
                connection.is_open = connection.advance(&mut buffer);
                let Some(answer) = connection.answer(self.to.port()) else {
                    return true;
                };

                answers.push(answer.to_vec());
                false
            }),
        }
        answers
    }
}

struct Connection {
    stream: TcpStream,
    unsent: Vec<u8>,
    received: Vec<u8>,
    deadline: Duration,
    is_open: bool,
    is_retry: bool,
}

impl Connection {
    fn open(to: SocketAddr, unsent: Vec<u8>, now: Duration) -> Result<Self> {
        let family = if to.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let fd = socket(family, SockType::Stream, flags, None)?;
        let _ = connect(fd.as_raw_fd(), &SockaddrStorage::from(to));

        let deadline = now + CONNECTION_TIMEOUT;
        Ok(Self {
            stream: fd.into(),
            unsent,
            received: Vec::new(),
            deadline,
            is_open: true,
            is_retry: false,
        })
    }

    /// Sends and receives what it can, and returns whether more may come.
    fn advance(&mut self, buffer: &mut [u8]) -> bool {
        if !self.unsent.is_empty()
            && let Ok(length) = self.stream.write(&self.unsent)
        {
            self.unsent.drain(..length);
        }

        match self.stream.read(buffer) {
            Ok(length) => {
                self.received.extend_from_slice(&buffer[..length]);
                length > 0
            }
            Err(error) => error.kind() == ErrorKind::WouldBlock,
        }
    }

    /// The answer of the server at `port`, once it is complete.
    fn answer(&self, port: u16) -> Option<&[u8]> {
        if port != zone::PORT {
            return self.received.strip_suffix(b"\n");
        }

        let (length, message) = self.received.split_first_chunk()?;
        message.get(..usize::from(u16::from_be_bytes(*length)))
    }
}

/// Gives an IPv6 group the task's first interface.
fn scoped(mut address: SocketAddr) -> Result<SocketAddr> {
    if let SocketAddr::V6(group) = &mut address
        && group.ip().is_multicast()
    {
        group.set_scope_id(if_nametoindex("eth0")?);
    }
    Ok(address)
}

fn join(group: SocketAddr) -> Result<UdpSocket> {
    let socket = UdpSocket::bind(group)?;
    match group {
        SocketAddr::V4(group) => socket.join_multicast_v4(group.ip(), &Ipv4Addr::UNSPECIFIED)?,
        SocketAddr::V6(group) => socket.join_multicast_v6(group.ip(), group.scope_id())?,
    }
    Ok(socket)
}

fn parse_identity(answer: &[u8], source: Option<IpAddr>) -> Event {
    /// The server outside the cluster names no service and no node.
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Identity {
        service: String,
        node: String,
        client: Option<SocketAddr>,
    }

    match serde_json::from_slice(answer) {
        Ok(Identity { client, .. })
            if source.is_some() && client.map(|seen| seen.ip()) != source =>
        {
            Event::Invalid(format!("the server saw the source {client:?}"))
        }
        Ok(Identity { service, node, .. }) => Event::Answered { service, node },
        Err(_) => Event::Invalid(format!("{:?}", String::from_utf8_lossy(answer))),
    }
}
