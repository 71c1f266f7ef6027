//! Probes the peers' data paths by [`mesh_paths::probe`]: its socket, and what goes in and out.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use mesh_dataplane::probe::{decode_reply, encode_request};
use mesh_metrics::list;
use mesh_paths::probe::{Limits, Probes};
use mesh_types::{NodeNumber, record::RecordSet, whole};
use tokio::{
    net::UdpSocket,
    sync::watch,
    task::AbortHandle,
    time::{sleep, timeout},
};

use super::clock;
use crate::gossip::{Accusations, update};

/// When nobody answers for this long, a socket at another port is tried: something on the way may
/// have taken this one from us.
const SOCKET_PATIENCE: Duration = Duration::from_secs(3);
/// Silence shows within half a second; a machine on which much starts at once may take longer.
/// Until then the kernel goes on by what the last daemon left.
pub(super) const JUDGED_WITHIN: Duration = Duration::from_secs(4);

/// The running probes; they end with it.
#[derive(Debug)]
pub(crate) struct Handle {
    /// Peers whose endpoints get no new flows.
    pub(crate) withdrawn: watch::Receiver<BTreeSet<NodeNumber>>,
    /// Peers that answered lately.
    pub(crate) reached: watch::Receiver<BTreeSet<NodeNumber>>,
    /// Peers that this node finds silent as one of their watchers: for the others to know.
    pub(crate) silent: watch::Receiver<BTreeSet<NodeNumber>>,
    judged: watch::Receiver<bool>,
    task: AbortHandle,
}

impl Handle {
    /// Waits until each peer has answered or been withdrawn, or until that should long be so. A
    /// daemon that starts must not put a dead peer back into the balancers for that moment.
    pub(crate) async fn judged(&self) {
        let mut judged = self.judged.clone();
        let _ = timeout(JUDGED_WITHIN, judged.wait_for(|judged| *judged)).await;
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Starts probing the nodes of the records from this node's tunnel end, and those that the others'
/// accusations make suspicious.
pub(crate) fn start(
    own: NodeNumber,
    limits: Limits,
    (vtep, port): (IpAddr, u16),
    records: watch::Receiver<Arc<RecordSet>>,
    accusations: watch::Receiver<Accusations>,
) -> Result<Handle> {
    let socket = open(vtep)?;
    let (withdraw, withdrawn) = watch::channel(BTreeSet::new());
    let (reach, reached) = watch::channel(BTreeSet::new());
    let (tell, silent) = watch::channel(BTreeSet::new());
    let (judge, judged) = watch::channel(false);
    let probes = Probes::new(own, limits);
    let shell = Shell {
        own,
        vtep,
        port,
        socket,
        answered: clock::monotonic(),
        records,
        accusations,
        probes,
        withdraw,
        reach,
        tell,
        judge,
    };
    let task = tokio::spawn(shell.run()).abort_handle();
    Ok(Handle { withdrawn, reached, silent, judged, task })
}

/// Opens a socket at a port of the kernel's choice.
fn open(vtep: IpAddr) -> Result<UdpSocket> {
    let failed = || format!("opening a UDP socket at {vtep} for data-path probes");
    let socket = std::net::UdpSocket::bind((vtep, 0)).with_context(failed)?;
    socket.set_nonblocking(true).with_context(failed)?;
    UdpSocket::from_std(socket).with_context(failed)
}

struct Shell {
    own: NodeNumber,
    vtep: IpAddr,
    port: u16,
    socket: UdpSocket,
    /// When anybody last answered there; at first, when it was opened.
    answered: Duration,
    records: watch::Receiver<Arc<RecordSet>>,
    accusations: watch::Receiver<Accusations>,
    probes: Probes,
    withdraw: watch::Sender<BTreeSet<NodeNumber>>,
    reach: watch::Sender<BTreeSet<NodeNumber>>,
    tell: watch::Sender<BTreeSet<NodeNumber>>,
    judge: watch::Sender<bool>,
}

impl Shell {
    async fn run(mut self) {
        let mut buffer = [0; 256];
        self.records.mark_changed();
        loop {
            let due = self.probes.wake().saturating_sub(clock::monotonic());
            tokio::select! {
                // What was received counts before what is overdue.
                biased;
                received = self.socket.recv_from(&mut buffer) => {
                    // An ICMP error of an earlier probe comes back here: silence says the same.
                    let Ok((length, from)) = received else { continue };
                    let reply = decode_reply(&buffer[..length]);
                    if let Some((peer, nonce)) = reply.filter(|_| from.port() == self.port) {
                        list::PROBES.count(&["in"]);
                        self.answered = clock::monotonic();
                        self.probes.answered(self.answered, peer, from.ip(), nonce);
                        // Nearly all answers are of peers that were well already.
                        if !self.is_well(peer) {
                            self.publish();
                        }
                    }
                }
                changed = self.records.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let records = Arc::clone(&self.records.borrow_and_update());
                    let nodes: BTreeMap<_, _> =
                        records.nodes.values().map(|n| (n.number, n.vtep)).collect();
                    self.probes.set_nodes(&nodes);
                    self.hear();
                }
                // Without gossip, which has ended then, this node leaves.
                Ok(()) = self.accusations.changed() => self.hear(),
                () = sleep(due) => self.tick(),
            }
        }
    }

    /// Takes in what the others say.
    fn hear(&mut self) {
        self.probes.set_accused(&self.accusations.borrow_and_update());
        self.publish();
    }

    /// Whether a peer was reached when that was last published, and nothing spoke against it.
    fn is_well(&self, peer: NodeNumber) -> bool {
        let within = |set: &watch::Sender<BTreeSet<NodeNumber>>| set.borrow().contains(&peer);
        within(&self.reach) && !within(&self.withdraw) && !within(&self.tell)
    }

    fn reopen(&mut self) {
        self.answered = clock::monotonic();
        match open(self.vtep) {
            Ok(socket) => self.socket = socket,
            // Tried again after as long a silence.
            Err(error) => tracing::warn!(error = %whole(&error), "no other probe socket"),
        }
    }

    fn tick(&mut self) {
        let now = clock::monotonic();
        let probes = self.probes.tick(now, &mut rand::random);
        if !probes.is_empty() && now.saturating_sub(self.answered) >= SOCKET_PATIENCE {
            self.reopen();
        }
        for (number, vtep, nonce) in probes {
            list::PROBES.count(&["out"]);
            let datagram = encode_request(self.own, number, nonce);
            // A full queue or a missing route: no answer will come, which is what counts.
            let _ = self.socket.try_send_to(&datagram, SocketAddr::new(vtep, self.port));
        }
        self.publish();
    }

    fn publish(&self) {
        let withdrawn = self.probes.withdrawn();
        let numbers: Vec<String> = withdrawn.iter().map(ToString::to_string).collect();
        if update(&self.withdraw, withdrawn) {
            tracing::info!(numbers = numbers.join(" "), "peers whose data path is silent");
        }
        update(&self.reach, self.probes.reached(clock::monotonic()));
        update(&self.tell, self.probes.silent());
        update(&self.judge, self.probes.judged());
    }
}
