//! Opens single connections to whoami's echo port from a chosen source, to see which task answers
//! and whether the connection stays open. [`crate::load`] counts many requests, whereas these
//! connections follow a balancer's decisions one by one.

use std::{
    fmt,
    io::{BufRead, BufReader, ErrorKind, Read, Write},
    net::{Ipv4Addr, Shutdown, SocketAddrV4, TcpStream},
    os::fd::AsRawFd,
    path::PathBuf,
};

use anyhow::{Context, Result, ensure};
use mesh_lab::{Lab, host::netns_path};
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrIn, bind, connect, setsockopt, socket, sockopt,
};
use serde_json::Value;

use crate::{
    cluster::{Cluster, SOON, field},
    load::PATIENCE,
    wire::MARKER,
};

/// The wildcard address and port, which let the kernel choose the source.
const ANY: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0);

/// A path to a service: the address to connect to, and the network namespace to connect from.
#[derive(Debug, Clone)]
pub(crate) struct Door {
    pub(crate) from: PathBuf,
    pub(crate) to: SocketAddrV4,
}

impl fmt::Display for Door {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "through {}", self.to)
    }
}

impl Door {
    /// Returns the path from the lab's client to an address and port.
    pub(crate) fn outside(c: &Cluster, address: Ipv4Addr, port: u16) -> Self {
        let from = netns_path(&c.lab.name().netns("client"));
        Self { from, to: SocketAddrV4::new(address, port) }
    }

    /// Opens a connection.
    pub(crate) fn call(&self) -> Result<Call> {
        self.call_from(ANY)
    }

    /// Opens `count` connections, each after the previous one was answered.
    pub(crate) fn calls(&self, count: usize) -> Result<Vec<Call>> {
        (0..count).map(|_| self.call()).collect()
    }

    /// Opens a connection from `source`. The kernel chooses an address or port that is zero.
    pub(crate) fn call_from(&self, source: SocketAddrV4) -> Result<Call> {
        let stream = Lab::inside_netns(&self.from, || {
            let fd = socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?;
            // Dropping the socket without `hang_up` sends a reset, which frees its port at once.
            setsockopt(&fd, sockopt::Linger, &nix::libc::linger { l_onoff: 1, l_linger: 0 })?;
            bind(fd.as_raw_fd(), &SockaddrIn::from(source))?;
            let stream = TcpStream::from(fd);
            // The write timeout also limits connect(2).
            stream.set_write_timeout(Some(PATIENCE))?;
            stream.set_read_timeout(Some(PATIENCE))?;
            connect(stream.as_raw_fd(), &SockaddrIn::from(self.to))?;
            Ok(stream)
        });
        let stream = stream.with_context(|| format!("connect {self}"))?;
        let mut line = String::new();
        BufReader::new(&stream)
            .read_line(&mut line)
            .with_context(|| format!("an answer {self}"))?;
        let who: Value = serde_json::from_str(&line).with_context(|| format!("{line:?} {self}"))?;
        let (seen, own) = (field(&who, "client")?, stream.local_addr()?);
        let task = field(&who, "task")?;
        let task = task.rsplit_once('.').context("a task's name without its id")?.0.to_owned();
        Ok(Call { stream, task, node: field(&who, "node")?, keeps_source: seen == own.to_string() })
    }

    /// Opens and closes `count` connections in sequence, and returns the task that answered each.
    pub(crate) fn answers(&self, count: usize) -> Result<Vec<String>> {
        (0..count).map(|_| self.call()?.hang_up()).collect()
    }
}

/// An open connection.
#[derive(Debug)]
pub(crate) struct Call {
    stream: TcpStream,
    /// The task that answered, such as `web.1`.
    pub(crate) task: String,
    /// That task's node.
    pub(crate) node: String,
    /// Whether the task sees the caller's own address and port.
    pub(crate) keeps_source: bool,
}

impl Call {
    /// Checks that the connection still carries data in both directions.
    pub(crate) fn echo(&self) -> Result<()> {
        let (mut stream, mut back) = (&self.stream, [0; MARKER.len()]);
        let echoed =
            stream.write_all(MARKER.as_bytes()).and_then(|()| stream.read_exact(&mut back));
        echoed.with_context(|| format!("{self:?} is lost"))?;
        ensure!(back == MARKER.as_bytes(), "{self:?} gave back {back:?}");
        Ok(())
    }

    /// Checks that data sent on the connection is answered with a reset.
    pub(crate) fn gets_reset(&self) -> Result<()> {
        let mut stream = &self.stream;
        // The first segments may be sent before the nodes have learned of the change, and TCP
        // retransmits them with growing delays.
        stream.set_read_timeout(Some(SOON))?;
        let read = stream.write_all(MARKER.as_bytes()).and_then(|()| stream.read(&mut [0]));
        let reset = read.as_ref().is_err_and(|error| error.kind() == ErrorKind::ConnectionReset);
        ensure!(reset, "{self:?} got {read:?} and no reset");
        Ok(())
    }

    /// Closes the connection gracefully and returns its task. The balancer has seen the close when
    /// this returns.
    pub(crate) fn hang_up(self) -> Result<String> {
        self.stream.shutdown(Shutdown::Write)?;
        let ended = (&self.stream).read_to_end(&mut Vec::new());
        ended.with_context(|| format!("{self:?} does not end"))?;
        Ok(self.task)
    }
}
