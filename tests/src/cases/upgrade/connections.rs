//! Connections that stay open during an upgrade.

use std::{
    io::{Read, Write},
    net::TcpStream,
    sync::mpsc::{self, RecvTimeoutError},
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use mesh_lab::Lab;

use super::{
    daemons::WORKER,
    workload::{PAGE, WEB_PORT, Workload},
};
use crate::{
    cluster::{Cluster, SOON, eventually},
    dialer::Dialer,
};

/// The pause between the requests on a busy connection.
const PAUSE: Duration = Duration::from_millis(20);

/// Open connections, each with a description of its path.
type Streams = Vec<(String, TcpStream)>;

/// Connections that stay open during an upgrade, through each node's published port, through a VIP,
/// and on the caller's own paths. Each route has both idle connections and busy ones.
pub(super) struct Connections {
    idle: Streams,
    busy: JoinHandle<Result<()>>,
    /// Dropping this sender stops the `busy` thread, which keeps sending requests on its
    /// connections.
    running: mpsc::Sender<()>,
    /// The worker's `arp_answered` counter before the upgrade. It is used to check that the upgrade
    /// does not reset counters.
    counted: u64,
}

impl Connections {
    /// Opens the connections. Each of `paths` must lead to a server that answers with [`PAGE`].
    pub(super) fn open(c: &Cluster, workload: &Workload<'_>, paths: &[Dialer]) -> Result<Self> {
        let (idle, mut busy) = (connect(c, workload, paths)?, connect(c, workload, paths)?);
        let (running, stop) = mpsc::channel();
        let busy = thread::spawn(move || {
            while stop.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
                are_served(&mut busy)?;
            }
            are_served(&mut busy)
        });
        let counted = c.counter(WORKER, "arp_answered")?;
        ensure!(counted > 0, "{WORKER} has counted nothing");
        Ok(Self { idle, busy, running, counted })
    }

    /// Checks that the connections still work and that no counter was reset, and closes them.
    pub(super) fn have_survived(mut self, c: &Cluster) -> Result<()> {
        are_served(&mut self.idle).context("idle")?;
        drop(self.running);
        self.busy.join().map_err(|_| anyhow!("the client panicked"))?.context("busy")?;
        let counted = c.counter(WORKER, "arp_answered")?;
        ensure!(counted >= self.counted, "a counter fell from {} to {counted}", self.counted);
        Ok(())
    }
}

fn connect(c: &Cluster, workload: &Workload<'_>, paths: &[Dialer]) -> Result<Streams> {
    let through = |node: mesh_lab::Member| {
        let stream = TcpStream::connect_timeout(&(node.address, WEB_PORT).into(), SOON)?;
        Ok((node.name, stream))
    };
    let mut streams: Streams =
        c.lab.inside("client", || c.lab.nodes().into_iter().map(through).collect())?;
    // Open as many connections to the VIP as there are nodes. The service uses round robin, so this
    // covers both the task on the caller's node and those on other nodes.
    for _ in c.lab.nodes() {
        streams.push(("the VIP".to_owned(), workload.connect_to_vip()?));
    }
    for path in paths {
        streams.push((format!("{path:?}"), dial(path)?));
    }
    streams.iter().try_for_each(|(_, stream)| stream.set_read_timeout(Some(SOON)))?;
    are_served(&mut streams)?;
    Ok(streams)
}

fn dial(path: &Dialer) -> Result<TcpStream> {
    let stream = Lab::inside_netns(&path.from, || Ok(TcpStream::connect_timeout(&path.to, SOON)?))?;
    stream.set_read_timeout(Some(SOON))?;
    Ok(stream)
}

/// Waits until a new connection on each path is answered with [`PAGE`].
pub(super) fn are_open(paths: &[Dialer]) -> Result<()> {
    paths.iter().try_for_each(|path| {
        eventually(&format!("an answer on {path:?}"), SOON, || request(&mut dial(path)?))
    })
}

fn are_served(streams: &mut Streams) -> Result<()> {
    streams.iter_mut().try_for_each(|(through, stream)| {
        request(stream).with_context(|| format!("the open connection through {through}"))
    })
}

fn request(stream: &mut TcpStream) -> Result<()> {
    stream.write_all(b"GET / HTTP/1.1\r\nHost: shop\r\n\r\n")?;
    let (mut answer, mut buffer) = (Vec::new(), [0; 1024]);
    while !answer.ends_with(format!("{PAGE}\n").as_bytes()) {
        let length = stream.read(&mut buffer)?;
        ensure!(length > 0, "it was closed after {:?}", String::from_utf8_lossy(&answer));
        answer.extend(&buffer[..length]);
    }
    Ok(())
}
