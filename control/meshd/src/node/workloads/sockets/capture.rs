//! Streams one task's packets to a manager.
//!
//! The socket is inside the task's namespace, since `bpf_redirect_peer` skips the host's side of
//! its links. A slow reader only fills the socket's buffer, and never delays the task.

use std::{collections::BTreeMap, fs, io, pin::pin};

use anyhow::{Result, bail, ensure};
use mesh_linux::PacketSocket;
use mesh_types::{
    bandwidth::is_queue,
    task_socket::{Packet, SNAP_LENGTH_MAX, SocketNotice},
};
use tokio::{
    sync::Semaphore,
    task::{coop::consume_budget, yield_now},
};

use super::namespace::Namespace;
use crate::rpc::{
    frames::{FrameReader, FrameWriter},
    messages::{ExecInput, ExecOutput},
};

/// Each capture may hold 4 MiB of the kernel's memory.
const CAPTURES_MAX: usize = 64;
const LINKS_MAX: usize = 4096;
/// A message is sent once it has this size, or no packet is waiting.
const BATCH: usize = 32 << 10;
const LOOPBACK_INDEX: u32 = 1;

static CAPTURES: Semaphore = Semaphore::const_new(CAPTURES_MAX);

pub(super) async fn run(
    mut namespace: Namespace,
    open: impl FnOnce() -> io::Result<PacketSocket> + Send + 'static,
    snap_length: u32,
    mut input: FrameReader<ExecInput>,
    output: &FrameWriter<ExecOutput>,
) -> Result<()> {
    let exists = tokio::select! {
        biased;
        exists = namespace.created() => exists,
        _ = input.next() => false,
    };
    if !exists {
        return Ok(());
    }

    let Ok(_permit) = CAPTURES.try_acquire() else {
        bail!("its node already captures {CAPTURES_MAX} tasks, which is the maximum");
    };
    let (socket, had_traffic) = namespace.enter(move || Ok((open()?, has_traffic()?))).await?;
    let is_late = had_traffic && namespace.has_started();
    let socket = socket.registered()?;

    let mut sender = Sender {
        socket: socket.get_ref(),
        output,
        buffer: vec![0; snap_length.min(SNAP_LENGTH_MAX) as usize],
        links: BTreeMap::new(),
    };
    sender.notify(SocketNotice::Capturing { is_late }).await?;
    // libpcap refuses a file without an interface, even if it has no packets.
    sender.describe(LOOPBACK_INDEX, true).await?;

    let mut stopped = pin!(async {
        tokio::select! {
            _ = input.next() => {}
            () = namespace.abandoned() => {}
        }
        socket.get_ref().stop_capture()
    });
    loop {
        tokio::select! {
            result = &mut stopped => break result?,
            ready = socket.readable() => ready?.clear_ready(),
        }

        // A stop takes effect at once, but must not discard the packets that are being sent.
        let mut sending = pin!(sender.send_waiting());
        tokio::select! {
            result = &mut stopped => {
                result?;
                break sending.await?;
            }
            result = &mut sending => result?,
        }
    }

    sender.send_waiting().await
}

/// Whether any link of the calling thread's namespace has counted something.
fn has_traffic() -> io::Result<bool> {
    let bytes = fs::read("/proc/thread-self/net/dev")?;
    let table = String::from_utf8_lossy(&bytes);

    let rows = table.lines().filter_map(|line| line.split_once(':'));
    let mut counters = rows.flat_map(|(_link, row)| row.split_whitespace());
    Ok(counters.any(|counter| counter != "0"))
}

struct Sender<'a> {
    socket: &'a PacketSocket,
    output: &'a FrameWriter<ExecOutput>,
    buffer: Vec<u8>,
    /// Whether each known link is captured.
    links: BTreeMap<u32, bool>,
}

impl Sender<'_> {
    async fn send_waiting(&mut self) -> Result<()> {
        loop {
            let batch = self.receive_batch().await?;
            let dropped = self.socket.take_lost()?;
            let is_drained = batch.is_empty();

            // The manager dates a loss by the batch before its notice.
            if !is_drained {
                self.output.send(&ExecOutput::Stdout(batch.into())).await?;
            }
            if dropped > 0 {
                self.notify(SocketNotice::Dropped(dropped)).await?;
            }

            if is_drained {
                return Ok(());
            }
            yield_now().await;
        }
    }

    async fn receive_batch(&mut self) -> Result<Vec<u8>> {
        let mut batch = Vec::new();
        while batch.len() < BATCH {
            let Some(captured) = self.socket.receive_captured(&mut self.buffer)? else { break };
            if !self.describe(captured.link, captured.is_ethernet).await? {
                consume_budget().await;
                continue;
            }

            let mut packet = Packet::default();
            packet.link = captured.link;
            packet.time_us = captured.time_us;
            packet.is_outgoing = captured.is_outgoing;
            packet.length = captured.length;
            packet.data = &self.buffer[..self.buffer.len().min(captured.length as usize)];
            packet.encode(&mut batch);
        }
        Ok(batch)
    }

    /// Reports a new link, and returns whether it is captured. The queues of a limit on bandwidth
    /// are not, since they only repeat the packets of other links.
    async fn describe(&mut self, index: u32, is_ethernet: bool) -> Result<bool> {
        if let Some(is_captured) = self.links.get(&index) {
            return Ok(*is_captured);
        }
        ensure!(self.links.len() < LINKS_MAX, "it has had more than {LINKS_MAX} links");

        let name = self.socket.link_name(index).unwrap_or_else(|| format!("if{index}"));
        let is_captured = !is_queue(&name);
        self.links.insert(index, is_captured);

        if is_captured {
            self.notify(SocketNotice::Link { index, name, is_ethernet }).await?;
        } else {
            self.socket.skip_link(index)?;
        }
        Ok(is_captured)
    }

    async fn notify(&self, notice: SocketNotice) -> Result<()> {
        let json = serde_json::to_vec(&notice)?;
        Ok(self.output.send(&ExecOutput::Stderr(json.into())).await?)
    }
}
