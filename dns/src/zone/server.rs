//! The zone's sockets, and the limits that let them face the internet.
//!
//! `hickory-server` decodes the requests and encodes the replies. Its own loops are not used: they
//! accept any number of connections, and answer malformed queries before a rate limit could apply.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    hash::{BuildHasher, RandomState},
    io,
    net::{self, IpAddr, SocketAddr},
    os::fd::{AsRawFd, OwnedFd},
    time::{Duration, Instant},
};

use futures::{
    StreamExt,
    future::{join, join_all},
    stream::FuturesUnordered,
};
use hickory_server::{net::xfer::Protocol, server::Request};
use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, SockaddrStorage, bind, listen, setsockopt, socket,
    sockopt,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket},
    time::{sleep, timeout},
};

use super::{Zone, contents::Contents, reply};

/// How long the contents are used before they are derived again.
const CONTENTS_AGE_MAX: Duration = Duration::from_millis(200);
/// One network of clients gets 500 replies a second over UDP, and as many at once.
const REPLY_INTERVAL: Duration = Duration::from_millis(2);
const BURST: Duration = Duration::from_secs(1);
/// Networks share this many rate limits, by a secret hash.
const BUCKETS: usize = 4096;
/// The most TCP connections at each address, and of one network of clients there.
const CONNECTIONS_MAX: usize = 128;
const CONNECTIONS_OF_NETWORK_MAX: usize = 16;
/// A TCP connection is closed after this long, or after this many queries.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
const QUERIES_MAX: usize = 100;
/// No query for the zone is longer.
const QUERY_BYTES_MAX: usize = 1500;
/// The pause after a failure of a socket, such as a lack of descriptors.
const FAILURE_PAUSE: Duration = Duration::from_millis(100);
/// The most datagrams that one socket takes in a row.
const BATCH: u8 = 8;

/// The UDP and the TCP socket at one address.
#[derive(Debug)]
pub struct Sockets(net::UdpSocket, net::TcpListener);

impl Sockets {
    /// The host need not have the address yet, so it may be a floating one.
    ///
    /// # Errors
    /// The port is in use, for example.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let open = |kind| -> io::Result<OwnedFd> {
            let family = if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
            let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
            let socket = socket(family, kind, flags, None)?;
            setsockopt(&socket, sockopt::IpFreebind, &true)?;
            setsockopt(&socket, sockopt::ReuseAddr, &(kind == SockType::Stream))?;
            bind(socket.as_raw_fd(), &SockaddrStorage::from(address))?;
            Ok(socket)
        };
        let (udp, tcp) = (open(SockType::Datagram)?, open(SockType::Stream)?);
        listen(&tcp, Backlog::MAXCONN)?;
        Ok(Self(udp.into(), tcp.into()))
    }
}

/// Serves the zone on the calling thread. `derive` returns its contents for a rotation.
///
/// # Errors
/// Returns only if the sockets cannot be polled.
pub fn serve(
    zone: &Zone,
    sockets: Vec<Sockets>,
    derive: &dyn Fn(usize) -> Option<Contents>,
) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let _entered = runtime.enter();
    let limit = RefCell::new(RateLimit::new(Instant::now()));
    let server = Server { zone, derive, cached: RefCell::new(None), limit };
    let mut loops = Vec::new();
    for Sockets(udp, tcp) in sockets {
        let (udp, tcp) = (UdpSocket::from_std(udp)?, TcpListener::from_std(tcp)?);
        loops.push(join(server.serve_udp(udp), server.serve_tcp(tcp)));
    }
    runtime.block_on(join_all(loops));
    Ok(())
}

/// The /24 or /56 of an address, which limits treat as one client.
fn network_of(client: IpAddr) -> u128 {
    match client {
        IpAddr::V4(v4) => v4.to_ipv6_mapped().to_bits() >> 8,
        IpAddr::V6(v6) => v6.to_bits() >> 72,
    }
}

/// Limits the replies to each network, so that forged queries cannot aim a flood at it.
pub(super) struct RateLimit {
    hasher: RandomState,
    /// When each bucket has its whole burst again.
    full_at: Vec<Instant>,
}

impl RateLimit {
    pub(super) fn new(now: Instant) -> Self {
        Self { hasher: RandomState::new(), full_at: vec![now; BUCKETS] }
    }

    pub(super) fn allows(&mut self, client: IpAddr, now: Instant) -> bool {
        let bucket = self.hasher.hash_one(network_of(client)) as usize % BUCKETS;
        let next = self.full_at[bucket].max(now) + REPLY_INTERVAL;
        let is_allowed = next <= now + BURST;
        if is_allowed {
            self.full_at[bucket] = next;
        }
        is_allowed
    }
}

struct Server<'a> {
    zone: &'a Zone,
    derive: &'a dyn Fn(usize) -> Option<Contents>,
    /// The contents, and when they were derived.
    cached: RefCell<Option<(Instant, Option<Contents>)>>,
    limit: RefCell<RateLimit>,
}

impl Server<'_> {
    fn reply(&self, request: &Request) -> Option<Vec<u8>> {
        let mut cached = self.cached.borrow_mut();
        cached.take_if(|(since, _)| since.elapsed() > CONTENTS_AGE_MAX);
        let (_, contents) = cached.get_or_insert_with(|| {
            let contents = (self.derive)(rand::random::<u16>().into());
            (Instant::now(), contents)
        });
        reply::reply(self.zone, contents.as_ref(), request)
    }

    async fn serve_udp(&self, socket: UdpSocket) {
        let mut buffer = [0; QUERY_BYTES_MAX];
        for count in (0..BATCH).cycle() {
            // All loops share one task, so a flood would otherwise starve the other sockets.
            if count == 0 {
                tokio::task::yield_now().await;
            }
            let Ok((length, client)) = socket.recv_from(&mut buffer).await else {
                sleep(FAILURE_PAUSE).await;
                continue;
            };
            let is_allowed = self.limit.borrow_mut().allows(client.ip(), Instant::now());
            // Half the queries above the limit get a reply that is no larger than they are, so that
            // the real clients in that network turn to TCP.
            if !is_allowed && rand::random() {
                continue;
            }
            let request = Request::from_bytes(buffer[..length].to_vec(), client, Protocol::Udp);
            let reply = request.ok().and_then(|request| match is_allowed {
                true => self.reply(&request),
                false => reply::truncated(&request),
            });
            if let Some(reply) = reply {
                let _ = socket.try_send_to(&reply, client);
            }
        }
    }

    async fn serve_tcp(&self, listener: TcpListener) {
        let mut connections = FuturesUnordered::new();
        let mut counts: BTreeMap<u128, usize> = BTreeMap::new();
        loop {
            tokio::select! {
                Some(network) = connections.next() => {
                    counts.entry(network).and_modify(|count| *count -= 1);
                    counts.retain(|_, count| *count > 0);
                }
                accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                    let Ok((stream, client)) = accepted else {
                        sleep(FAILURE_PAUSE).await;
                        continue;
                    };
                    let network = network_of(client.ip());
                    let count = counts.entry(network).or_default();
                    if *count < CONNECTIONS_OF_NETWORK_MAX {
                        *count += 1;
                        connections.push(async move {
                            let _ = timeout(CONNECTION_TIMEOUT, self.talk(stream, client)).await;
                            network
                        });
                    }
                }
            }
        }
    }

    /// Answers a connection's queries until anything fails.
    async fn talk(&self, mut stream: TcpStream, client: SocketAddr) -> Option<()> {
        for _ in 0..QUERIES_MAX {
            let length = usize::from(stream.read_u16().await.ok()?);
            let mut query = vec![0; Some(length).filter(|it| *it <= QUERY_BYTES_MAX)?];
            stream.read_exact(&mut query).await.ok()?;
            let reply = self.reply(&Request::from_bytes(query, client, Protocol::Tcp).ok()?)?;
            let length = u16::try_from(reply.len()).ok()?.to_be_bytes();
            stream.write_all(&[&length[..], &reply].concat()).await.ok()?;
        }
        Some(())
    }
}
