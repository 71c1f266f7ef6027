//! `meshctl whoami`: a small server that tests and users run as a service. Over HTTP, TCP and UDP,
//! it reports which task answered and which client address it saw.

mod http;
mod quantity;
mod tcp;
mod udp;

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::{AsRawFd, OwnedFd},
    sync::Arc,
    time::Duration,
};

use anyhow::Context;
use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, SockaddrStorage, bind, listen, setsockopt, socket,
    sockopt,
};
use serde::Serialize;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::{mpsc, watch},
    time::timeout,
};

/// How long requests in progress may take to finish after SIGTERM.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// A test server that replies with its own identity and the client's address. By default it serves
/// HTTP on port 80, and TCP and UDP on port 7. If ports are given, it serves only those.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct WhoamiArgs {
    /// Serve HTTP: `/`, `/?delay=2s`, `/?size=1MB`, `/env`, `/health` (`POST /health?ok=false`
    /// makes it return 503). May be repeated.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub http: Vec<u16>,
    /// Serve TCP: one line of JSON, then an echo. May be repeated.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub tcp: Vec<u16>,
    /// Serve UDP: each datagram is answered with the JSON. May be repeated.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub udp: Vec<u16>,
    /// Listen on IPv4 only. By default, the server also listens on IPv6 if the kernel supports it.
    #[arg(long)]
    pub ipv4_only: bool,
}

/// Serves until SIGTERM or SIGINT.
///
/// # Errors
///
/// Fails if a port cannot be bound.
pub(crate) fn run(mut args: WhoamiArgs) -> anyhow::Result<()> {
    if args.http.is_empty() && args.tcp.is_empty() && args.udp.is_empty() {
        args = WhoamiArgs { http: vec![80], tcp: vec![7], udp: vec![7], ..args };
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let served = runtime.block_on(serve(&args));
    runtime.shutdown_background();
    served
}

async fn serve(args: &WhoamiArgs) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let (stop, stopped) = watch::channel(());
    let (busy, mut idle) = mpsc::channel::<()>(1);
    let shared = Shared { identity: Arc::new(Identity::from_env()), stopped, busy };
    let health = http::Health::default();
    for (kind, ports) in [(Kind::Http, &args.http), (Kind::Tcp, &args.tcp), (Kind::Udp, &args.udp)]
    {
        for port in ports {
            for address in wildcards(*port, args.ipv4_only) {
                start(kind, address, &shared, &health)?;
            }
        }
    }
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    drop(stop);
    drop(shared);
    // `recv` returns `None` once the last connection has dropped its sender.
    let _ = timeout(DRAIN_TIMEOUT, idle.recv()).await;
    Ok(())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Http,
    Tcp,
    Udp,
}

/// Binds one socket and serves it. On a machine without IPv6, an IPv6 address is skipped.
fn start(
    kind: Kind,
    address: SocketAddr,
    shared: &Shared,
    health: &http::Health,
) -> anyhow::Result<()> {
    let bound = if kind == Kind::Udp { udp::bind(address) } else { listen_on(address) };
    let fd = match bound {
        Ok(fd) => fd,
        Err(error) if address.is_ipv6() && error.raw_os_error() != Some(nix::libc::EADDRINUSE) => {
            return Ok(());
        }
        Err(error) => {
            let name = if kind == Kind::Udp { "udp" } else { "tcp" };
            return Err(error).with_context(|| format!("cannot listen on {address}/{name}"));
        }
    };
    let shared = shared.clone();
    if kind == Kind::Udp {
        let socket = tokio::net::UdpSocket::from_std(fd.into())?;
        tokio::spawn(udp::serve(socket, shared));
        return Ok(());
    }
    let listener = tokio::net::TcpListener::from_std(fd.into())?;
    match kind {
        Kind::Http => drop(tokio::spawn(http::serve(listener, shared, health.clone()))),
        _ => drop(tokio::spawn(tcp::serve(listener, shared))),
    }
    Ok(())
}

/// The state that all listeners and connections share.
#[derive(Debug, Clone)]
struct Shared {
    identity: Arc<Identity>,
    /// This channel closes when the server must shut down.
    stopped: watch::Receiver<()>,
    /// Nothing is sent on this channel. Shutdown waits until all its senders are dropped.
    #[expect(dead_code, reason = "held only to delay the shutdown")]
    busy: mpsc::Sender<()>,
}

impl Shared {
    async fn stop_requested(&mut self) {
        while self.stopped.changed().await.is_ok() {}
    }
}

/// The task's identity, which the executor passes in environment variables.
#[derive(Debug, Clone, Default)]
struct Identity {
    task: String,
    service: String,
    node: String,
}

impl Identity {
    fn from_env() -> Self {
        let var = |name| std::env::var(name).unwrap_or_default();
        Self { task: var("MESH_TASK"), service: var("MESH_SERVICE"), node: var("MESH_NODE") }
    }

    /// Returns the response as one line of JSON. Its keys and their order are fixed, because
    /// scripts rely on them.
    fn answer(&self, client: SocketAddr, server: SocketAddr, protocol: &str) -> Vec<u8> {
        #[derive(Serialize)]
        struct Answer<'a> {
            task: &'a str,
            service: &'a str,
            node: &'a str,
            client: SocketAddr,
            server: SocketAddr,
            protocol: &'a str,
        }
        let Self { task, service, node } = self;
        let answer = Answer { task, service, node, client, server, protocol };
        // Serializing a struct of strings cannot fail.
        let mut line = serde_json::to_vec(&answer).unwrap_or_default();
        line.push(b'\n');
        line
    }
}

/// Returns the wildcard address of each family. Each gets its own socket, so that an IPv4 client
/// never appears as an IPv4-mapped address.
fn wildcards(port: u16, ipv4_only: bool) -> impl Iterator<Item = SocketAddr> {
    [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)]
        .into_iter()
        .filter(move |address| address.is_ipv4() || !ipv4_only)
        .map(move |address| SocketAddr::new(address, port))
}

/// Creates a bound, non-blocking socket.
fn bound(address: SocketAddr, kind: SockType) -> std::io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let fd = socket(family, kind, flags, None)?;
    if address.is_ipv6() {
        setsockopt(&fd, sockopt::Ipv6V6Only, &true)?;
    }
    if kind == SockType::Stream {
        setsockopt(&fd, sockopt::ReuseAddr, &true)?;
    }
    bind(fd.as_raw_fd(), &SockaddrStorage::from(address))?;
    Ok(fd)
}

fn listen_on(address: SocketAddr) -> std::io::Result<OwnedFd> {
    let fd = bound(address, SockType::Stream)?;
    // Use the largest backlog that the kernel allows (net.core.somaxconn), because connection-rate
    // benchmarks run against this server.
    listen(&fd, Backlog::MAXCONN)?;
    Ok(fd)
}

#[cfg(test)]
mod tests;
