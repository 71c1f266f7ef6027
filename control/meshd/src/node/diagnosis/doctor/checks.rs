//! Single connectivity checks, run from the node's network namespace or from a task's.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use mesh_dns::ask::{self, Reply};
use mesh_linux::Echo;
use mesh_linux::netns::Netns;
use mesh_types::{
    Protocol,
    doctor::{AcceptQueue, CheckKind, Outcome, RESEND_AFTER},
};
use tokio::{
    net::{TcpSocket, UdpSocket},
    time::{Instant, sleep, timeout},
};

/// The connect timeout. It allows for TCP's second SYN, which is sent after one second.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(2500);
/// How many times a datagram is sent, and how long each attempt waits for a reply.
const DATAGRAMS: (u32, Duration) = (3, RESEND_AFTER);
/// A single attempt that waits as long as all of those.
const ONE_DATAGRAM: (u32, Duration) = (1, RESEND_AFTER.saturating_mul(DATAGRAMS.0));
/// The address to which tasks send their DNS queries.
pub(super) const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// The maximum number of listening sockets that are reported for one task.
const LISTENERS_MAX: usize = 1024;
/// A non-empty accept queue is read again to see whether it drains. This is the number of extra
/// readings, and the interval between them.
const QUEUE_READINGS: (u32, Duration) = (10, Duration::from_millis(50));

pub(super) async fn run(netns: Option<PathBuf>, what: CheckKind) -> Outcome {
    let resolver = SocketAddr::from((RESOLVER, 53));
    match what {
        CheckKind::Connect(to) => connect(netns, to).await,
        CheckKind::Ping(to) => ping(netns, to.into()).await,
        CheckKind::Ping6(to) => ping(netns, to.into()).await,
        CheckKind::PingOnce(to) => send_echoes(netns, SocketAddr::new(to, 0), ONE_DATAGRAM).await,
        CheckKind::Resolve(name) => {
            ask(netns, resolver, |id| ask::question(id, Some(name.as_str()))).await
        }
        CheckKind::Resolve6(name) => ask(netns, resolver, |id| ask::question6(id, &name)).await,
        CheckKind::Listeners => match in_namespace(netns, mesh_linux::listeners).await {
            Ok(mut all) => {
                // Leave out the resolver's sockets, and SCTP, which the doctor does not check.
                all.retain(|(protocol, at)| at.ip() != RESOLVER && *protocol != Protocol::Sctp);
                all.truncate(LISTENERS_MAX);
                Outcome::Listeners(all)
            }
            Err(untried) => untried,
        },
    }
}

/// Lists a task's accept queues that stay non-empty over several readings, each with its median
/// length. A healthy server has waiting connections too, but only for a moment.
pub(super) async fn occupied_queues(netns: PathBuf) -> Vec<AcceptQueue> {
    let read = || in_namespace(Some(netns.clone()), mesh_linux::accept_queues);
    let first = read().await.unwrap_or_default().into_iter().take(LISTENERS_MAX);
    let mut queues: Vec<_> = first.map(|(socket, queue)| (socket, vec![queue])).collect();
    for _ in 0..QUEUE_READINGS.0 {
        if queues.is_empty() {
            break;
        }
        sleep(QUEUE_READINGS.1).await;
        let now = read().await.unwrap_or_default();
        queues.retain_mut(|(socket, readings)| {
            readings.extend(now.get(socket));
            now.contains_key(socket)
        });
    }
    let medians = queues.into_iter().filter_map(|(_, mut readings)| {
        readings.sort_by_key(|queue| queue.waiting);
        readings.get(readings.len() / 2).copied()
    });
    medians.collect()
}

/// Whether a task's kernel forwards IPv4, and IPv6.
pub(super) async fn forwarding(netns: PathBuf) -> Option<[bool; 2]> {
    let is_on = |path| std::fs::read(format!("/proc/sys/net/{path}")).is_ok_and(|it| it != b"0\n");
    let read = move || Ok(["ipv4/ip_forward", "ipv6/conf/all/forwarding"].map(is_on));
    in_namespace(Some(netns), read).await.ok()
}

/// Runs `work` in a namespace. A socket stays in the namespace in which it was created.
async fn in_namespace<T: Send + 'static>(
    netns: Option<PathBuf>,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Outcome> {
    let result = tokio::task::spawn_blocking(move || match netns {
        Some(path) => Netns::open(&path)?.run(work),
        None => work(),
    });
    let result = result.await.unwrap_or_else(|error| Err(io::Error::other(error)));
    result.map_err(|error| Outcome::Untried(error.to_string()))
}

fn answered(began: Instant) -> Outcome {
    Outcome::Answered(u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX))
}

fn failed(error: &io::Error) -> Outcome {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => Outcome::Refused,
        _ => Outcome::Failed(error.to_string()),
    }
}

async fn connect(netns: Option<PathBuf>, to: SocketAddr) -> Outcome {
    let open = move || {
        let socket = if to.is_ipv6() { TcpSocket::new_v6() } else { TcpSocket::new_v4() }?;
        mesh_linux::mark_as_probe(&socket, to.is_ipv6()).map(|()| socket)
    };
    let socket = match in_namespace(netns, open).await {
        Ok(socket) => socket,
        Err(untried) => return untried,
    };
    let began = Instant::now();
    match timeout(CONNECT_TIMEOUT, socket.connect(to)).await {
        Ok(Ok(_)) => answered(began),
        Ok(Err(error)) => failed(&error),
        Err(_) => Outcome::Silent,
    }
}

/// Whether a task has a route to an address. Nothing is sent, so no firewall affects the result.
pub(super) async fn has_route(netns: PathBuf, to: IpAddr) -> bool {
    let connect = move || std::net::UdpSocket::bind((unspecified(to), 0))?.connect((to, 9));
    in_namespace(Some(netns), connect).await.is_ok()
}

/// The unspecified address of the same family.
fn unspecified(like: IpAddr) -> IpAddr {
    if like.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() }
}

pub(super) async fn ping(netns: Option<PathBuf>, to: IpAddr) -> Outcome {
    ping_scoped(netns, SocketAddr::new(to, 0)).await
}

/// Pings an address. It takes a `SocketAddr`, whose scope id can select the interface for a
/// link-local address. The port must be 0.
pub(super) async fn ping_scoped(netns: Option<PathBuf>, peer: SocketAddr) -> Outcome {
    send_echoes(netns, peer, DATAGRAMS).await
}

async fn send_echoes(
    netns: Option<PathBuf>,
    peer: SocketAddr,
    attempts: (u32, Duration),
) -> Outcome {
    let echo = Echo::new(peer.ip(), rand::random());
    let socket = in_namespace(netns, move || echo.open()).await;

    let began = Instant::now();
    let read = move |packet: &[u8]| echo.is_reply(packet).then(|| answered(began));
    exchange(socket, peer, &echo.request(), attempts, read).await
}

/// Queries one of the node's name servers for the DNS root zone.
pub(super) async fn ask_for_root(server: SocketAddr) -> Outcome {
    ask(None, server, |id| ask::question(id, None)).await
}

/// Sends a DNS query to a name server. `question` builds the query from a random transaction id.
async fn ask(
    netns: Option<PathBuf>,
    server: SocketAddr,
    question: impl FnOnce(u16) -> Option<Vec<u8>>,
) -> Outcome {
    let id = rand::random();
    let Some(question) = question(id) else {
        return Outcome::Untried("that is not a valid DNS name".to_owned());
    };
    let any = unspecified(server.ip());
    let read = move |datagram: &[u8]| match ask::parse_reply(id, datagram)? {
        Reply::Addresses(addresses) => Some(Outcome::Resolved(addresses)),
        Reply::Error(code) => Some(Outcome::Denied(code)),
    };
    let socket = in_namespace(netns, move || std::net::UdpSocket::bind((any, 0))).await;
    exchange(socket, server, &question, DATAGRAMS, read).await
}

/// Sends a datagram, with retries, until `read` accepts a reply.
async fn exchange(
    socket: Result<std::net::UdpSocket, Outcome>,
    to: SocketAddr,
    request: &[u8],
    (attempts, interval): (u32, Duration),
    read: impl Fn(&[u8]) -> Option<Outcome>,
) -> Outcome {
    let socket = match socket {
        Ok(socket) => socket,
        Err(untried) => return untried,
    };
    let result = async {
        socket.set_nonblocking(true)?;
        socket.connect(to)?;
        let (socket, mut buffer) = (UdpSocket::from_std(socket)?, vec![0; 4096]);
        for _ in 0..attempts {
            socket.send(request).await?;
            let until = Instant::now() + interval;
            while Instant::now() < until {
                let received = tokio::time::timeout_at(until, socket.recv(&mut buffer)).await;
                let Ok(length) = received else { break };
                if let Some(outcome) = buffer.get(..length?).and_then(&read) {
                    return Ok(outcome);
                }
            }
        }
        io::Result::Ok(Outcome::Silent)
    };
    result.await.unwrap_or_else(|error| failed(&error))
}
