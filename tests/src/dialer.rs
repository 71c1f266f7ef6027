//! Opens single connections to the echo port of `meshctl whoami` from a chosen source, to see which
//! task answers and whether the connection stays open. [`crate::load`] counts many requests,
//! whereas these connections show a balancer's decisions one by one.

use std::{
    fmt,
    io::{BufRead, BufReader, ErrorKind, Read, Write},
    net::{IpAddr, Shutdown, SocketAddr, TcpStream, UdpSocket},
    os::fd::AsRawFd,
    path::PathBuf,
    sync::mpsc::{self, RecvTimeoutError},
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use mesh_lab::{Lab, host::netns_path};
use nix::{
    errno::Errno,
    sys::socket::{
        AddressFamily, SockFlag, SockType, SockaddrStorage, bind, connect, setsockopt, socket,
        sockopt,
    },
};
use serde_json::Value;

use crate::{
    cluster::{Cluster, SOON, any_socket, field, text},
    load::TIMEOUT,
    wire::MARKER,
};

/// How long to wait for a datagram. The timeout is short because callers retry, as UDP clients do.
pub(crate) const DATAGRAM_TIMEOUT: Duration = Duration::from_millis(500);

/// Opens connections to one address and port from one network namespace.
#[derive(Debug, Clone)]
pub(crate) struct Dialer {
    pub(crate) from: PathBuf,
    pub(crate) to: SocketAddr,
}

impl fmt::Display for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "through {}", self.to)
    }
}

impl Dialer {
    /// Returns a dialer from the lab's external `client` machine to an address and port.
    pub(crate) fn outside(c: &Cluster, address: impl Into<IpAddr>, port: u16) -> Self {
        Self::on(c, "client", address, port)
    }

    /// Returns a dialer from a machine of the lab to an address and port.
    pub(crate) fn on(c: &Cluster, machine: &str, address: impl Into<IpAddr>, port: u16) -> Self {
        let from = netns_path(&c.lab.name().netns(machine));
        Self { from, to: SocketAddr::new(address.into(), port) }
    }

    /// Opens a connection.
    pub(crate) fn connect(&self) -> Result<Connection> {
        self.connect_from(any_socket(self.to.ip()))
    }

    /// Opens `count` connections, each after the previous one was answered.
    pub(crate) fn connect_many(&self, count: usize) -> Result<Vec<Connection>> {
        (0..count).map(|_| self.connect()).collect()
    }

    /// Like [`Self::connect_from`], for any port, since it waits for no answer.
    pub(crate) fn open_from(&self, source: SocketAddr) -> Result<TcpStream> {
        let family = if self.to.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
        let stream = Lab::inside_netns(&self.from, || {
            let fd = socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?;
            // With a linger time of zero, dropping the socket without `Connection::close` sends a
            // reset, which frees its port at once.
            setsockopt(&fd, sockopt::Linger, &nix::libc::linger { l_onoff: 1, l_linger: 0 })?;
            bind(fd.as_raw_fd(), &SockaddrStorage::from(source))?;
            let stream = TcpStream::from(fd);
            // The write timeout also limits connect(2).
            stream.set_write_timeout(Some(TIMEOUT))?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            connect(stream.as_raw_fd(), &SockaddrStorage::from(self.to))?;
            Ok(stream)
        });
        stream.with_context(|| format!("connect {self}"))
    }

    /// Opens a connection from `source`. If its address or port is zero, the kernel chooses that
    /// part.
    pub(crate) fn connect_from(&self, source: SocketAddr) -> Result<Connection> {
        let stream = self.open_from(source)?;

        let mut line = String::new();
        BufReader::new(&stream)
            .read_line(&mut line)
            .with_context(|| format!("an answer {self}"))?;
        let identity: Value =
            serde_json::from_str(&line).with_context(|| format!("{line:?} {self}"))?;
        let (seen, local): (SocketAddr, _) =
            (field(&identity, "client")?.parse()?, stream.local_addr()?);
        // The servers on the lab's client are not tasks, so their answers name no task and no node.
        let [task, node] = ["task", "node"].map(|name| text(&identity[name]).unwrap_or_default());
        let task = task.rsplit_once('.').map_or("", |(name, _id)| name).to_owned();
        let preserves_source = (seen.ip(), seen.port()) == (local.ip(), local.port());
        Ok(Connection { stream, task, node, seen: seen.ip(), preserves_source })
    }

    /// Checks that a connection is refused at once, rather than left to time out.
    pub(crate) fn is_closed(&self) -> Result<()> {
        /// The errors of a refused connection: from a TCP reset, or from an ICMP error that reports
        /// a closed port, a missing route or an administrative prohibition.
        const REFUSALS: [Errno; 3] = [Errno::ECONNREFUSED, Errno::ENETUNREACH, Errno::EACCES];
        match self.connect() {
            Ok(connection) => bail!("{connection:?} is answered {self}"),
            Err(e) if e.downcast_ref::<Errno>().is_some_and(|it| REFUSALS.contains(it)) => Ok(()),
            Err(e) => Err(e.context("the connection was not refused")),
        }
    }

    /// Returns a UDP socket that is connected to the destination, and so ignores other senders.
    pub(crate) fn udp(&self) -> Result<UdpSocket> {
        Lab::inside_netns(&self.from, || {
            let socket = UdpSocket::bind(any_socket(self.to.ip()))?;
            socket.set_read_timeout(Some(DATAGRAM_TIMEOUT))?;
            socket.connect(self.to).with_context(|| format!("connect {self}"))?;
            Ok(socket)
        })
    }

    /// Sends a datagram to whoami, and returns its answer.
    pub(crate) fn request_udp(&self) -> Result<Value> {
        let (socket, mut buffer) = (self.udp()?, [0; 4096]);
        socket.send(b"hello")?;
        let length =
            socket.recv(&mut buffer).with_context(|| format!("no answer by UDP {self}"))?;
        serde_json::from_slice(&buffer[..length]).context("the UDP reply is not JSON")
    }

    /// Opens and closes `count` connections in sequence, and returns the task that answered each.
    pub(crate) fn answers(&self, count: usize) -> Result<Vec<String>> {
        (0..count).map(|_| self.connect()?.close()).collect()
    }
}

/// An open connection.
#[derive(Debug)]
pub(crate) struct Connection {
    stream: TcpStream,
    /// The task that answered, such as `web.1`.
    pub(crate) task: String,
    /// The node of the task that answered.
    pub(crate) node: String,
    /// The connection's source address, as the task sees it.
    pub(crate) seen: IpAddr,
    /// Whether the task sees the caller's own address and port.
    pub(crate) preserves_source: bool,
}

impl Connection {
    /// Checks that the connection still carries data in both directions.
    pub(crate) fn echo(&self) -> Result<()> {
        self.send(MARKER.as_bytes()).and_then(|()| self.receives(MARKER.as_bytes(), TIMEOUT))
    }

    pub(crate) fn send(&self, bytes: &[u8]) -> Result<()> {
        (&self.stream).write_all(bytes).with_context(|| format!("{self:?} is lost"))
    }

    /// Checks that exactly these bytes arrive next.
    pub(crate) fn receives(&self, bytes: &[u8], timeout: Duration) -> Result<()> {
        let mut echo = vec![0; bytes.len()];
        self.stream.set_read_timeout(Some(timeout))?;
        (&self.stream).read_exact(&mut echo).with_context(|| format!("{self:?} is lost"))?;
        ensure!(echo == bytes, "{self:?} echoed other bytes");
        Ok(())
    }

    /// Checks that data sent on the connection is answered with a reset.
    pub(crate) fn gets_reset(&self) -> Result<()> {
        let mut stream = &self.stream;
        // Use a long timeout. The first segments may be sent before the nodes know that they must
        // reset the connection, and TCP retransmits with growing delays.
        stream.set_read_timeout(Some(SOON))?;
        let read = stream.write_all(MARKER.as_bytes()).and_then(|()| stream.read(&mut [0]));
        let reset = read.as_ref().is_err_and(|error| error.kind() == ErrorKind::ConnectionReset);
        ensure!(reset, "{self:?} got {read:?} and no reset");
        Ok(())
    }

    /// Closes the connection gracefully and returns its task. The balancer has seen the close when
    /// this returns.
    pub(crate) fn close(self) -> Result<String> {
        self.stream.shutdown(Shutdown::Write)?;
        let ended = (&self.stream).read_to_end(&mut Vec::new());
        ended.with_context(|| format!("{self:?} does not close"))?;
        Ok(self.task)
    }
}

/// The pause between attempts on a closed path, and how long each waits for an answer.
const PROBE_PAUSE: Duration = Duration::from_millis(20);
const DROP_TIMEOUT: Duration = Duration::from_millis(300);

/// Keeps trying to connect on paths that must stay closed, so that even a short gap is noticed.
pub(crate) struct ClosedPaths(Vec<(mpsc::Sender<()>, JoinHandle<Result<()>>)>);

impl ClosedPaths {
    pub(crate) fn watch(paths: &[Dialer]) -> Self {
        let watch = |path: Dialer| {
            let (running, stop) = mpsc::channel();
            let attempts = move || {
                let path = &path;
                Lab::inside_netns(&path.from, move || {
                    loop {
                        let is_last =
                            stop.recv_timeout(PROBE_PAUSE) != Err(RecvTimeoutError::Timeout);
                        let attempt = TcpStream::connect_timeout(&path.to, DROP_TIMEOUT);
                        ensure!(attempt.is_err(), "{path:?} was open");
                        if is_last {
                            return Ok(());
                        }
                    }
                })
            };
            (running, thread::spawn(attempts))
        };
        Self(paths.iter().cloned().map(watch).collect())
    }

    /// Tries each path a last time, and fails if any attempt has connected.
    pub(crate) fn stayed_closed(self) -> Result<()> {
        // Dropping the senders ends all threads at once.
        let threads = Vec::from_iter(self.0.into_iter().map(|(_running, thread)| thread));
        threads.into_iter().try_for_each(|it| it.join().map_err(|_| anyhow!("a probe panicked"))?)
    }
}
