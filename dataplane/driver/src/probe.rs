//! Drives [`mesh_paths::probe`]: probes the peers' data paths and publishes the results.

mod in_use;
mod sharing;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use mesh_dataplane::probe::{decode_reply, encode_request};
use mesh_net_types::{
    NodeNumber, error_chain,
    record::{NodeRecord, RecordSet},
};
use mesh_paths::{
    distance::Distances,
    probe::{PERIOD, Probes},
};
use tokio::{net::UdpSocket, sync::watch, task::AbortHandle, time::timeout};

pub use self::in_use::InUse;
pub(crate) use self::sharing::Sharing;
use crate::{
    Accusations, Cluster, Config, Event, channel::update, clock, throttle::Throttle, timer::Alarm,
};

/// A change of the members, and each publication of the results, looks at every node several times.
pub(crate) const PAUSE_PER_NODE: Duration = Duration::from_millis(1);
/// If no peer answers for this long, the socket is reopened at another port, in case something on
/// the path no longer delivers packets to the old port.
const SOCKET_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest time that a starting daemon waits to learn which peers answer probes. Meanwhile it
/// leaves the kernel as the previous daemon configured it. Detecting a dead peer normally takes
/// under a second; the rest is a margin for busy machines.
pub(super) const VERDICT_TIMEOUT: Duration = Duration::from_secs(4);
/// The maximum number of replies that are read in one batch.
pub(super) const REPLIES_MAX: usize = 256;

/// A handle to the running probes, which stop when it is dropped.
#[derive(Debug)]
pub struct Handle {
    /// Peers that have failed their probes, so that the load balancers send no new flows to their
    /// endpoints.
    pub withdrawn: watch::Receiver<BTreeSet<NodeNumber>>,
    /// Peers that have answered, and have not failed since.
    pub reached: watch::Receiver<BTreeSet<NodeNumber>>,
    /// Peers that this node monitors and that do not answer its probes. Gossip reports them to the
    /// other nodes.
    pub silent: watch::Receiver<BTreeSet<NodeNumber>>,
    /// The network latency to each peer that has answered: the part of its round-trip time that is
    /// due to the path rather than to load.
    pub distances: watch::Receiver<Distances>,
    /// The smoothed round trip to each peer that has answered.
    pub round_trips: watch::Receiver<BTreeMap<NodeNumber, Duration>>,
    /// Peers whose paths keep losing packets.
    pub lossy: watch::Receiver<BTreeSet<NodeNumber>>,
    /// The peers that are probed closely because this node uses them.
    pub in_use: InUse,
    pub(crate) sharing: watch::Receiver<Sharing>,
    has_verdicts: watch::Receiver<bool>,
    task: AbortHandle,
}

impl Handle {
    /// Waits until each peer has answered a probe or been found unreachable, or until a timeout.
    /// Without this wait, a starting daemon would briefly put a dead peer back into the load
    /// balancers.
    pub(crate) async fn wait_for_verdicts(&self) {
        let mut has_verdicts = self.has_verdicts.clone();
        let _ = timeout(VERDICT_TIMEOUT, has_verdicts.wait_for(|has_verdicts| *has_verdicts)).await;
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Starts probing the cluster's nodes from this node's tunnel endpoint.
///
/// # Errors
/// The host does not have that address.
pub fn start(config: &Config, cluster: &Cluster) -> Result<Handle> {
    let _entered = cluster.enter_probe_runtime();

    let own = config.engine.node;
    let vtep = config.engine.vtep;
    let socket = open(vtep)?;
    let (withdrawn_tx, withdrawn) = watch::channel(BTreeSet::new());
    let (reached_tx, reached) = watch::channel(BTreeSet::new());
    let (silent_tx, silent) = watch::channel(BTreeSet::new());
    let (distances_tx, distances) = watch::channel(Distances::new());
    let (round_trips_tx, round_trips) = watch::channel(BTreeMap::new());
    let (lossy_tx, lossy) = watch::channel(BTreeSet::new());
    let (has_verdicts_tx, has_verdicts) = watch::channel(false);
    let probes = Probes::new(own, config.probe_limits);
    let (sharing_tx, sharing) = watch::channel(Sharing::default());
    let in_use = InUse::default();
    let driver = Driver {
        own,
        vtep,
        port: config.engine.vxlan_port,
        on_event: config.on_event,
        socket,
        unanswered_since: None,
        polled: Duration::ZERO,
        node_changes: Throttle::new(PAUSE_PER_NODE),
        publications: Throttle::new(PAUSE_PER_NODE),
        all_records: cluster.records.clone(),
        running: cluster.running.clone(),
        records: cluster.nodes.clone(),
        accusations: cluster.accusations.clone(),
        in_use: in_use.clone(),
        used: in_use.subscribe(),
        sharing_tx,
        probes,
        withdrawn_tx,
        reached_tx,
        silent_tx,
        distances_tx,
        round_trips_tx,
        lossy_tx,
        has_verdicts_tx,
    };
    let task = tokio::spawn(driver.run()).abort_handle();
    Ok(Handle {
        withdrawn,
        reached,
        silent,
        distances,
        round_trips,
        lossy,
        in_use,
        sharing,
        has_verdicts,
        task,
    })
}

/// Returns the nodes that take part in unencrypted probing, including this node (`own`).
///
/// An outbound-only node, which accepts no connections, has no unencrypted tunnels and is left out.
/// If this node is outbound-only, the result is empty.
pub fn clear_nodes(own: NodeNumber, records: &RecordSet) -> impl Iterator<Item = &NodeRecord> {
    let has_none = is_outbound_only(records, own);
    records.nodes.values().filter(move |node| !has_none && !is_outbound_only(records, node.number))
}

/// Whether `node` is behind a NAT that admits no inbound connections. It counts as outbound-only
/// even if the local node can reach it at its private address.
fn is_outbound_only(records: &RecordSet, node: NodeNumber) -> bool {
    records.nodes.get(&node).is_some_and(NodeRecord::is_outbound_only)
        || records.neighbours.get(&node).is_some_and(|nat| nat.outbound_only)
}

/// Opens a socket at an ephemeral port.
fn open(vtep: IpAddr) -> Result<UdpSocket> {
    let failed = || format!("opening a UDP socket at {vtep} for data-path probes");
    let socket = std::net::UdpSocket::bind((vtep, 0)).with_context(failed)?;
    socket.set_nonblocking(true).with_context(failed)?;
    UdpSocket::from_std(socket).with_context(failed)
}

struct Driver {
    own: NodeNumber,
    vtep: IpAddr,
    port: u16,
    on_event: fn(Event<'_>),
    socket: UdpSocket,
    /// When the first probe was sent after the last answer on this socket.
    unanswered_since: Option<Duration>,
    /// When the inputs that do not wake the driver were last read.
    polled: Duration,
    node_changes: Throttle,
    publications: Throttle,
    all_records: watch::Receiver<Arc<RecordSet>>,
    running: watch::Receiver<Option<BTreeSet<NodeNumber>>>,
    records: watch::Receiver<Arc<RecordSet>>,
    accusations: watch::Receiver<Accusations>,
    in_use: InUse,
    used: watch::Receiver<BTreeSet<NodeNumber>>,
    sharing_tx: watch::Sender<Sharing>,
    probes: Probes,
    withdrawn_tx: watch::Sender<BTreeSet<NodeNumber>>,
    reached_tx: watch::Sender<BTreeSet<NodeNumber>>,
    silent_tx: watch::Sender<BTreeSet<NodeNumber>>,
    distances_tx: watch::Sender<Distances>,
    round_trips_tx: watch::Sender<BTreeMap<NodeNumber, Duration>>,
    lossy_tx: watch::Sender<BTreeSet<NodeNumber>>,
    has_verdicts_tx: watch::Sender<bool>,
}

impl Driver {
    async fn run(mut self) {
        let mut buffer = [0; 256];
        let mut alarm = Alarm::default();
        self.records.mark_changed();
        let mut last_tick = Duration::ZERO;
        loop {
            let mut wake = self.probes.wake();
            if self.probes.has_changed() {
                wake = wake.min(clock::monotonic() + self.publications.remaining());
            }
            let due = wake.max(last_tick + self.probes.pause()).saturating_sub(clock::monotonic());
            tokio::select! {
                // Handle received replies before overdue timers.
                biased;
                mut received = self.socket.recv_from(&mut buffer) => {
                    // A receive error is an ICMP error for an earlier probe, whose missing reply
                    // already counts as a loss.
                    for batch in 1.. {
                        let Ok((length, from)) = received else { break };
                        self.answered(&buffer[..length], from);
                        if batch == REPLIES_MAX {
                            break;
                        }
                        received = self.socket.try_recv_from(&mut buffer);
                    }
                }
                changed = self.node_changes.after_pause(self.records.changed()) => {
                    if changed.is_err() {
                        return;
                    }
                    self.apply_nodes();
                }
                // The channel is closed if nobody passes on accusations.
                Ok(()) = self.accusations.changed() => self.apply_accusations(),
                () = alarm.sleep(due) => {
                    self.tick();
                    last_tick = clock::monotonic();
                }
            }
        }
    }

    fn apply_nodes(&mut self) {
        let own = self.own;
        let records = Arc::clone(&self.records.borrow_and_update());
        let nodes = clear_nodes(own, &records).map(|node| (node.number, node.vtep));
        let nodes = BTreeMap::from_iter(nodes);
        self.node_changes.count(records.nodes.len());
        self.probes.set_nodes(&nodes);
        self.in_use.set_peers(records.nodes.keys().copied().filter(|number| *number != own));

        let is_encrypted = self.is_ingress_encrypted();
        let sharing =
            Sharing::new(own, &records, self.running.borrow_and_update().as_ref(), is_encrypted);
        sharing.apply(&mut self.probes, false, nodes.into_keys());
        update(&self.sharing_tx, sharing);
        self.apply_accusations();
    }

    fn is_ingress_encrypted(&mut self) -> bool {
        self.all_records.borrow_and_update().ingress().is_some_and(|network| network.encrypted)
    }

    /// Reads the inputs that can wait for a tick, and may change much more often.
    fn poll(&mut self, now: Duration) {
        if now < self.polled + PERIOD / 2 {
            return;
        }
        self.polled = now;

        self.in_use.poll(now);
        self.probes.set_in_use(&self.used.borrow());

        let was_encrypted = self.sharing_tx.borrow().is_ingress_encrypted;
        let has_new_ingress = self.all_records.has_changed().unwrap_or(false)
            && self.is_ingress_encrypted() != was_encrypted;
        let is_paused = self.node_changes.paused_until().is_some();
        if has_new_ingress || (!is_paused && self.running.has_changed().unwrap_or(false)) {
            self.apply_nodes();
        }
    }

    /// Applies the other nodes' reports of silent peers.
    fn apply_accusations(&mut self) {
        self.probes.set_accused(&self.accusations.borrow_and_update());
    }

    fn answered(&mut self, datagram: &[u8], from: SocketAddr) {
        let reply = decode_reply(datagram).filter(|_| from.port() == self.port);
        let Some((peer, nonce)) = reply else { return };
        (self.on_event)(Event::ProbeAnswered);
        self.unanswered_since = None;
        self.probes.answered(clock::monotonic(), peer, from.ip(), nonce);

        if let Some(round_trip) = self.probes.round_trip(peer) {
            self.round_trips_tx.send_modify(|all| all.extend([(peer, round_trip)]));
        }
    }

    fn reopen(&mut self) {
        self.unanswered_since = None;
        match open(self.vtep) {
            Ok(socket) => self.socket = socket,
            // Keep the old socket. If the peers stay silent for another `SOCKET_TIMEOUT`, reopening
            // is tried again.
            Err(error) => {
                tracing::warn!(error = %error_chain(&error), "cannot reopen the probe socket")
            }
        }
    }

    fn tick(&mut self) {
        self.poll(clock::monotonic());

        let now = clock::monotonic();
        let probes = self.probes.tick(now, &mut rand::random);
        if !probes.is_empty() && now >= *self.unanswered_since.get_or_insert(now) + SOCKET_TIMEOUT {
            self.reopen();
        }
        for (number, vtep, nonce) in probes {
            (self.on_event)(Event::ProbeSent);
            let datagram = encode_request(self.own, number, nonce);
            // Ignore send errors: a full queue or a missing route counts as a lost probe.
            let _ = self.socket.try_send_to(&datagram, SocketAddr::new(vtep, self.port));
        }

        let may_publish = self.probes.has_new_failure() || self.publications.remaining().is_zero();
        if self.probes.has_changed() && may_publish {
            self.probes.mark_unchanged();
            self.publications.count(self.records.borrow().nodes.len());
            self.publish(now);
        }
    }

    fn publish(&self, now: Duration) {
        let withdrawn = self.probes.withdrawn();
        let numbers: Vec<String> = withdrawn.iter().map(ToString::to_string).collect();
        if update(&self.withdrawn_tx, withdrawn) {
            tracing::info!(numbers = numbers.join(" "), "peers whose data path is silent");
        }
        update(&self.reached_tx, self.probes.reached(now));
        update(&self.silent_tx, self.probes.silent());
        update(&self.distances_tx, self.probes.distances());
        self.round_trips_tx.send_replace(self.probes.round_trips());
        update(&self.lossy_tx, self.probes.lossy());
        update(&self.has_verdicts_tx, self.probes.is_settled());
    }
}
