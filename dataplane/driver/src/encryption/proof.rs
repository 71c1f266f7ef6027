//! Sends the probes that test whether packets encrypted in BPF reach each peer, and passes the
//! results to the packet process. This does the IO for [`mesh_paths::proof`]. The replies are
//! received by the [`probe`](super::probe) module.

use std::{collections::BTreeMap, io};

use mesh_dataplane::probe::encrypted_request;
use mesh_linux::PacketSocket;
use mesh_net_types::NodeNumber;
use mesh_paths::proof::{Proofs, Verdict};
use tokio::{sync::watch, task::JoinSet, time::sleep};

use super::backend::Opened;
use crate::clock;

pub(super) struct Prover {
    own: NodeNumber,
    pub(super) proofs: Proofs,
    /// The socket for probes. It marks its packets, so that they are either encrypted in BPF or
    /// dropped, and never fall back to the packet process.
    socket: Option<PacketSocket>,
    backend: watch::Receiver<Opened>,
    /// The background job that passes probe results to the packet process. There is at most one, to
    /// keep the results in order. It runs separately from probing, because it blocks while the
    /// packet process hangs or is replaced.
    writing: JoinSet<()>,
    /// The last probe result that was logged for each peer.
    logged: BTreeMap<NodeNumber, Verdict>,
}

impl Prover {
    pub(super) fn new(own: NodeNumber, backend: watch::Receiver<Opened>) -> Self {
        Self {
            own,
            proofs: Proofs::default(),
            socket: None,
            backend,
            writing: JoinSet::new(),
            logged: BTreeMap::new(),
        }
    }

    /// Opens the probe socket on the interface `ifindex`, which carries the packets of encrypted
    /// networks. It replaces any earlier socket.
    pub(super) fn open(&mut self, ifindex: u32) -> io::Result<()> {
        self.socket = Some(PacketSocket::for_bpf_probes(ifindex)?);
        Ok(())
    }

    /// Waits until [`Self::poll`] is due.
    pub(super) async fn due(&mut self) {
        let wake = self.proofs.wake();
        let delay = wake.unwrap_or_default().saturating_sub(clock::monotonic());
        tokio::select! {
            Some(_) = self.writing.join_next() => {}
            () = sleep(delay), if wake.is_some() => {}
            else => std::future::pending().await,
        }
    }

    /// Sends the probes that are due, and tells the packet process for which peers encryption in
    /// BPF has started or stopped working.
    pub(super) fn poll(&mut self) {
        for (peer, nonce) in self.proofs.tick(clock::monotonic()) {
            if let Some(socket) = &self.socket {
                // Ignore errors: a probe that the BPF programs cannot send counts as lost.
                let _ = socket.send(&encrypted_request(self.own, peer, nonce, 0));
            }
        }
        if !self.writing.is_empty() {
            return;
        }
        let verdicts = self.proofs.take_verdicts();
        if verdicts.is_empty() {
            return;
        }
        verdicts.iter().for_each(|(peer, verdict)| self.log(*peer, *verdict));
        let Ok(backend) = self.backend.borrow().clone() else { return };
        self.writing.spawn_blocking(move || {
            for (peer, verdict) in verdicts {
                backend.set_verified(peer, verdict == Verdict::Verified);
            }
        });
    }

    fn log(&mut self, peer: NodeNumber, verdict: Verdict) {
        if self.logged.insert(peer, verdict) == Some(verdict) {
            return;
        }
        let number = peer.get();
        match verdict {
            Verdict::Verified => tracing::info!(number, "a peer is on the BPF path"),
            Verdict::Unverified => tracing::info!(number, "a peer is off the BPF path"),
        }
    }

    /// Forgets the logged probe results of the peers that `is_wanted` rejects.
    pub(super) fn retain(&mut self, is_wanted: impl Fn(&NodeNumber) -> bool) {
        self.logged.retain(|peer, _| is_wanted(peer));
    }
}
