//! Drives [`PathMtus`] for the unencrypted VXLAN tunnel: sends large probes and publishes the
//! results.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use mesh_dataplane::probe::{LEN, decode_reply, padded_request};
use mesh_net_types::{
    EndpointId, Mtu, NodeNumber,
    record::{NodeRecord, RecordSet},
};
use mesh_paths::{
    distance::Distances,
    path_mtu::{PathMtus, TURN},
    probe::PERIOD,
};
use tokio::{
    net::UdpSocket,
    sync::{mpsc, oneshot, watch},
    time::sleep,
};

use super::{Measured, Search};
use crate::{channel::update, clock, encryption::Encryptor, probe::clear_nodes};

/// The pause between ticks while no peer is in use and nothing changes.
const IDLE_PAUSE: Duration = Duration::from_secs(10);

/// The inputs of the prober.
pub(crate) struct Inputs {
    pub(crate) own: NodeNumber,
    /// This node's tunnel endpoint, with VXLAN's port.
    pub(crate) tunnel: SocketAddr,
    pub(crate) records: watch::Receiver<Arc<RecordSet>>,
    /// Peers that answer the small, unencrypted liveness probes.
    pub(crate) reached: watch::Receiver<BTreeSet<NodeNumber>>,
    pub(crate) distances: watch::Receiver<Distances>,
    /// The MTU of the underlay.
    pub(crate) mtu: watch::Receiver<Mtu>,
    pub(crate) in_use: watch::Receiver<BTreeSet<NodeNumber>>,
    pub(crate) encryptor: Arc<Encryptor>,
    /// Tells the data plane the MTU of the unencrypted path to each peer. A peer is listed only if
    /// its path MTU is below the MTU of this node's underlay interface.
    pub(crate) limits: watch::Sender<BTreeMap<NodeNumber, Mtu>>,
}

struct Driver {
    inputs: Inputs,
    paths: PathMtus,
    socket: Option<UdpSocket>,
    /// The MTU of the direct encrypted path to each peer. `encrypted_before` keeps the previous
    /// values, to detect changes.
    encrypted: watch::Receiver<BTreeMap<NodeNumber, Mtu>>,
    encrypted_before: BTreeMap<NodeNumber, Mtu>,
    /// The callers that wait for a search to finish.
    waiting: Vec<oneshot::Sender<()>>,
    measured: watch::Sender<Measured>,
}

/// Sends MTU probes and publishes the results, until the future is dropped.
pub(super) async fn run(
    inputs: Inputs,
    mut requests: mpsc::Receiver<Search>,
    measured: watch::Sender<Measured>,
) {
    let mut driver = Driver {
        paths: PathMtus::new(Mtu::MIN).of_node(inputs.own),
        socket: None,
        encrypted: inputs.encryptor.direct_mtu(),
        encrypted_before: BTreeMap::new(),
        waiting: Vec::new(),
        inputs,
        measured,
    };
    let (mut last_tick, mut head) = (Duration::ZERO, [0; LEN]);
    let mut encrypted = driver.encrypted.clone();
    let mut reached_encrypted = driver.inputs.encryptor.reached();
    let mut has_changes = false;
    loop {
        let pause = if has_changes || driver.paths.searching() {
            PERIOD
        } else if driver.inputs.in_use.borrow().is_empty() {
            IDLE_PAUSE
        } else {
            TURN
        };
        let due = (last_tick + pause).saturating_sub(clock::monotonic());
        tokio::select! {
            // Handle received replies before overdue timers.
            biased;
            Ok((length, from)) = receive(driver.socket.as_ref(), &mut head) => {
                driver.answered(head.get(..length).unwrap_or_default(), from);
            }
            Some((peers, done)) = requests.recv() => {
                peers.iter().for_each(|peer| driver.paths.search(*peer));
                driver.inputs.encryptor.suspect(peers);
                driver.waiting.retain(|done| !done.is_closed());
                driver.waiting.push(done);
                last_tick = Duration::ZERO;
            }
            Ok(()) = driver.inputs.in_use.changed(), if !has_changes => has_changes = true,
            Ok(()) = driver.inputs.reached.changed(), if !has_changes => has_changes = true,
            Ok(()) = driver.inputs.mtu.changed(), if !has_changes => has_changes = true,
            Ok(()) = encrypted.changed(), if !has_changes => has_changes = true,
            Ok(()) = reached_encrypted.changed(), if !has_changes => has_changes = true,
            () = sleep(due) => {
                has_changes = false;
                last_tick = clock::monotonic();
                driver.tick(last_tick);
            }
        }
    }
}

/// Receives the first bytes of the next datagram into `head`. Never returns if there is no socket.
async fn receive(socket: Option<&UdpSocket>, head: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
    match socket {
        Some(socket) => socket.recv_from(head).await,
        None => std::future::pending().await,
    }
}

impl Driver {
    fn answered(&mut self, head: &[u8], from: SocketAddr) {
        let Some((peer, nonce)) = decode_reply(head) else { return };
        let vtep = self.inputs.records.borrow().nodes.get(&peer).map(|node| node.vtep);
        if vtep == Some(from.ip())
            && self.paths.answered(clock::monotonic(), peer, nonce)
            // While other searches run, the next tick is near, and publishes all at once.
            && !self.paths.searching()
        {
            self.publish();
        }
    }

    fn max_mtu(&self) -> Mtu {
        self.inputs.mtu.borrow().inside_vxlan(self.inputs.tunnel.is_ipv6())
    }

    fn tick(&mut self, now: Duration) {
        let (own, tunnel) = (self.inputs.own, self.inputs.tunnel);
        let records = Arc::clone(&self.inputs.records.borrow());
        let peers =
            clear_nodes(own, &records).map(|node| node.number).filter(|it| *it != own).collect();
        self.paths.set_max_size(self.max_mtu());
        self.paths.set_peers(&peers, &self.inputs.reached.borrow());
        self.paths.set_distances(&self.inputs.distances.borrow());

        // A warning about this node's link waits for the searches of both tunnels. So one path is
        // checked even if all traffic is encrypted, and the two searches run side by side.
        let checked = if has_clear_traffic(&records) { usize::MAX } else { 1 };
        for peer in self.inputs.in_use.borrow().intersection(&peers).take(checked) {
            self.paths.busy(*peer);
        }

        let is_metered = records.nodes.get(&own).is_some_and(NodeRecord::is_metered);
        let metered = records.nodes.values().filter(|node| is_metered || node.is_metered());
        self.paths.set_metered(metered.map(|node| node.number).collect());

        // Unencrypted and encrypted packets mostly cross the same links. So when a peer's encrypted
        // path MTU changes, measure its unencrypted path again.
        if self.encrypted.has_changed().unwrap_or(false) {
            let encrypted = self.encrypted.borrow_and_update().clone();
            let before = &self.encrypted_before;
            let others =
                encrypted.iter().filter(|(n, mtu)| before.get(n).is_some_and(|b| b != *mtu));
            others.for_each(|(peer, _)| self.paths.search(*peer));
            self.encrypted_before = encrypted;
        }
        if self.socket.is_none() {
            self.socket = open(tunnel.ip())
                .inspect_err(
                    |error| tracing::debug!(%error, "cannot open a socket for large probes yet"),
                )
                .ok();
        }
        for (peer, size, nonce) in self.paths.tick(now, &mut rand::random) {
            let (Some(socket), Some(node)) = (&self.socket, records.nodes.get(&peer)) else {
                continue;
            };
            let datagram = padded_request(own, peer, nonce, size.get() as usize);
            // Ignore send errors: a full queue or an oversized datagram counts as a lost probe.
            let _ = socket.try_send_to(&datagram, SocketAddr::new(node.vtep, tunnel.port()));
        }
        self.publish();
    }

    fn publish(&mut self) {
        let (found, max_mtu) = (self.paths.found(), self.max_mtu());
        let limits: BTreeMap<_, _> = found
            .iter()
            .filter(|(_, mtu)| **mtu < max_mtu)
            .map(|(peer, mtu)| (*peer, *mtu))
            .collect();
        let before = self.inputs.limits.borrow().clone();
        if before != limits {
            let peers = before.keys().chain(limits.keys());
            let changed = peers.filter(|peer| before.get(peer) != limits.get(peer));
            self.inputs.encryptor.suspect(changed.copied().collect());
            self.inputs.limits.send_replace(limits);
        }
        if !self.paths.is_reportable(clock::monotonic()) {
            return;
        }
        let mut reached = self.inputs.reached.borrow().clone();
        // Leave out the peers that no longer answer probes, since their measurements are stale.
        let clear = found.into_iter().filter(|(peer, _)| reached.contains(peer)).collect();
        let reached_encrypted = self.inputs.encryptor.reached().borrow().clone();
        let mut encrypted = self.encrypted.borrow().clone();
        encrypted.retain(|peer, _| reached_encrypted.contains(peer));
        reached.extend(reached_encrypted);
        let link = (*self.inputs.mtu.borrow(), self.inputs.tunnel.is_ipv6());
        update(&self.measured, Measured::new(link, &reached, &clear, &encrypted));
        if self.paths.may_be_stale() {
            return;
        }
        for done in self.waiting.drain(..) {
            let _ = done.send(());
        }
    }
}

fn open(vtep: IpAddr) -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind((vtep, 0))?;
    mesh_linux::never_fragment(&socket)?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

/// Whether this node may send packets of unencrypted networks.
fn has_clear_traffic(records: &RecordSet) -> bool {
    records.networks.values().filter(|network| !network.encrypted).any(|network| {
        let all = (network.id, EndpointId::MIN)..=(network.id, EndpointId::MAX);
        network.ingress || records.endpoints.range(all).next().is_some()
    })
}
