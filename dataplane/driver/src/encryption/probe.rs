//! Probes the encrypted data path. The probes, and the rules for declaring a peer unreachable, are
//! the same as on the unencrypted path. Full-size probes discover the path MTU to each peer.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
    time::Duration,
};

use mesh_dataplane::probe::{ETHERTYPE, decode_encrypted_reply, encrypted_request};
use mesh_esp::{Route, view::View};
use mesh_linux::{BpfPath, PacketSocket};
use mesh_net_types::{NodeNumber, net::Mtu, path::Loss};
use mesh_paths::{
    distance::Distances,
    path_mtu::PathMtus,
    probe::{Limits, PERIOD, Probes},
};
use nix::net::if_::if_nametoindex;
use tokio::{
    io::unix::AsyncFd,
    sync::{mpsc, oneshot, watch},
    task::AbortHandle,
    time::timeout,
};

use super::{backend::Opened, paths::KeyInfo, proof::Prover};
use crate::{
    Accusations,
    channel::update,
    clock,
    probe::{PAUSE_PER_NODE, REPLIES_MAX, Sharing, VERDICT_TIMEOUT},
    throttle::Throttle,
    timer::Alarm,
};

/// The longest time that a full path MTU search to all responsive peers takes.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(15);
/// The delay between attempts to open the socket.
const OPEN_RETRY: Duration = Duration::from_secs(1);
/// A placeholder for a peer's underlay address, which is not visible on the encrypted link. Replies
/// need no check of their source address, because decryption authenticates them.
const NO_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// The inputs of the probes.
pub(super) struct Inputs {
    pub(super) own: NodeNumber,
    pub(super) limits: Limits,
    /// The name and MTU of the device that carries encrypted networks, or `None` if this node
    /// cannot encrypt.
    pub(super) link: watch::Receiver<Option<(String, Mtu)>>,
    pub(super) view: watch::Receiver<Arc<View>>,
    /// The peers for which this node has sending keys.
    pub(super) keyed: watch::Receiver<BTreeMap<NodeNumber, KeyInfo>>,
    pub(super) accusations: watch::Receiver<Accusations>,
    pub(super) sharing: watch::Receiver<Sharing>,
    pub(super) in_use: watch::Receiver<BTreeSet<NodeNumber>>,
    /// Those of them whose path MTU and BPF path matter.
    pub(super) with_packets: watch::Receiver<BTreeSet<NodeNumber>>,
    pub(super) backend: watch::Receiver<Opened>,
    /// Whether this daemon's BPF programs can encrypt, or `None` until they are attached.
    ///
    /// Probes that test encryption in BPF must wait until the programs are attached. Before that,
    /// the packet process would encrypt them, so a reply would prove nothing.
    pub(super) attached: watch::Receiver<Option<BpfPath>>,
}

/// The measurements of the path to one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Measurement {
    /// The round-trip time.
    pub(super) round_trip: Option<Duration>,
    /// The largest inner packet that was seen to pass.
    pub(super) mtu: Option<Mtu>,
    /// The packet loss.
    pub(super) loss: Option<Loss>,
}

enum Request {
    /// Requests the current measurements.
    Now(oneshot::Sender<BTreeMap<NodeNumber, Measurement>>),
    /// Runs a new path MTU search, and then replies with the measurements.
    Search(oneshot::Sender<BTreeMap<NodeNumber, Measurement>>),
    /// The paths to these peers may have changed, so measure their path MTU at once.
    Suspect(BTreeSet<NodeNumber>),
}

/// A handle to the running probes, which stop when it is dropped.
#[derive(Debug)]
pub(super) struct Handle {
    /// Peers whose endpoints on encrypted networks get no new flows, because they do not answer or
    /// have no keys with this node.
    pub(super) withdrawn: watch::Receiver<BTreeSet<NodeNumber>>,
    /// Peers that have answered, and have not failed since.
    pub(super) reached: watch::Receiver<BTreeSet<NodeNumber>>,
    /// Peers that have agreed on keys with this node, but do not answer its encrypted probes. One
    /// possible cause is that the two nodes' keys no longer match.
    pub(super) silent: watch::Receiver<BTreeSet<NodeNumber>>,
    /// The path MTU to each peer.
    pub(super) path_mtu: watch::Receiver<BTreeMap<NodeNumber, Mtu>>,
    /// The distance (the network's round-trip time without load) of each peer that has answered.
    pub(super) distances: watch::Receiver<Distances>,
    /// The peers that this node reports to other nodes as silent.
    pub(super) reported: watch::Receiver<BTreeSet<NodeNumber>>,
    /// The path MTU to each peer that is reached directly, not through a relay node.
    pub(super) direct_mtu: watch::Receiver<BTreeMap<NodeNumber, Mtu>>,
    /// Peers whose paths keep losing packets.
    pub(super) lossy: watch::Receiver<BTreeSet<NodeNumber>>,
    has_verdicts: watch::Receiver<bool>,
    requests: mpsc::Sender<Request>,
    task: AbortHandle,
}

impl Handle {
    /// Waits until each peer has either answered a probe or been declared unreachable, or until a
    /// timeout.
    pub(super) async fn wait_for_verdicts(&self) {
        let mut has_verdicts = self.has_verdicts.clone();
        let _ = timeout(VERDICT_TIMEOUT, has_verdicts.wait_for(|has_verdicts| *has_verdicts)).await;
    }

    /// Returns the measurements of the peers' paths, after a new path MTU search if `search` is
    /// set.
    pub(super) async fn measurements(&self, search: bool) -> BTreeMap<NodeNumber, Measurement> {
        let (done, answer) = oneshot::channel();
        let request = if search { Request::Search(done) } else { Request::Now(done) };
        let _ = self.requests.send(request).await;
        let answer = timeout(SEARCH_TIMEOUT, answer).await;
        answer.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Starts a path MTU search to these peers at once.
    pub(super) fn suspect(&self, peers: BTreeSet<NodeNumber>) {
        // Drop the request if the queue is full. The periodic path MTU check will still cover these
        // peers.
        let _ = self.requests.try_send(Request::Suspect(peers));
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Starts probing.
pub(super) fn start(inputs: Inputs) -> Handle {
    let (withdrawn_tx, withdrawn) = watch::channel(BTreeSet::new());
    let (reached_tx, reached) = watch::channel(BTreeSet::new());
    let (silent_tx, silent) = watch::channel(BTreeSet::new());
    let (path_mtu_tx, path_mtu) = watch::channel(BTreeMap::new());
    let (distances_tx, distances) = watch::channel(Distances::new());
    let (reported_tx, reported) = watch::channel(BTreeSet::new());
    let (direct_mtu_tx, direct_mtu) = watch::channel(BTreeMap::new());
    let (lossy_tx, lossy) = watch::channel(BTreeSet::new());
    let (has_verdicts_tx, has_verdicts) = watch::channel(false);
    let (requests, inbox) = mpsc::channel(16);
    let driver = Driver {
        probes: Probes::new(inputs.own, inputs.limits),
        // Search in steps of four bytes, because ESP pads packets to a multiple of four (RFC 4303
        // section 2.4).
        paths: PathMtus::new(Mtu::MIN).in_steps_of(4).of_node(inputs.own),
        routed: Arc::default(),
        prover: Prover::new(inputs.own, inputs.backend.clone()),
        keyed: BTreeMap::new(),
        last_tick: Duration::ZERO,
        last_search: Duration::ZERO,
        is_stale: false,
        publications: Throttle::new(PAUSE_PER_NODE),
        inputs,
        socket: None,
        opened: None,
        searching: Vec::new(),
        withdrawn_tx,
        reached_tx,
        silent_tx,
        path_mtu_tx,
        distances_tx,
        reported_tx,
        direct_mtu_tx,
        lossy_tx,
        has_verdicts_tx,
    };
    let task = tokio::spawn(driver.run(inbox)).abort_handle();
    Handle {
        withdrawn,
        reached,
        silent,
        path_mtu,
        direct_mtu,
        distances,
        reported,
        lossy,
        has_verdicts,
        requests,
        task,
    }
}

struct Driver {
    inputs: Inputs,
    probes: Probes,
    /// Discovers the path MTU to each peer. For a peer behind a relay node, the sizes include the
    /// relay's extra header, so that the search can use the same upper bound for all peers.
    /// `publish_mtus` subtracts that header.
    paths: PathMtus,
    /// The view whose routes `paths` has measured.
    routed: Arc<View>,
    prover: Prover,
    /// The peers for which this node has sending keys.
    keyed: BTreeMap<NodeNumber, KeyInfo>,
    last_tick: Duration,
    /// When the search for path MTUs has made its last step.
    last_search: Duration,
    /// Whether the results may differ from those that the last tick has published.
    is_stale: bool,
    publications: Throttle,
    socket: Option<AsyncFd<PacketSocket>>,
    /// When opening the socket was last attempted.
    opened: Option<Duration>,
    /// The callers that wait for a path MTU search to finish.
    searching: Vec<oneshot::Sender<BTreeMap<NodeNumber, Measurement>>>,
    withdrawn_tx: watch::Sender<BTreeSet<NodeNumber>>,
    reached_tx: watch::Sender<BTreeSet<NodeNumber>>,
    silent_tx: watch::Sender<BTreeSet<NodeNumber>>,
    path_mtu_tx: watch::Sender<BTreeMap<NodeNumber, Mtu>>,
    distances_tx: watch::Sender<Distances>,
    reported_tx: watch::Sender<BTreeSet<NodeNumber>>,
    direct_mtu_tx: watch::Sender<BTreeMap<NodeNumber, Mtu>>,
    lossy_tx: watch::Sender<BTreeSet<NodeNumber>>,
    has_verdicts_tx: watch::Sender<bool>,
}

impl Driver {
    async fn run(mut self, mut requests: mpsc::Receiver<Request>) {
        self.inputs.view.mark_changed();
        self.inputs.link.mark_changed();
        self.inputs.keyed.mark_changed();
        self.inputs.in_use.mark_changed();

        let mut alarm = Alarm::default();
        loop {
            let due = self.wake().saturating_sub(clock::monotonic());
            tokio::select! {
                // Handle received replies before overdue timers, so that a reply waiting in the
                // socket does not count as lost.
                biased;
                received = receive(self.socket.as_ref()) => match received {
                    Ok(replies) => {
                        replies.into_iter().for_each(|reply| self.answered(reply));
                        self.prover.poll();
                    }
                    // The network device is gone or has been replaced, so the socket must be
                    // reopened.
                    Err(_) => self.socket = None,
                },
                changed = self.inputs.view.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    self.apply_inputs();
                }
                Ok(()) = self.inputs.link.changed() => {
                    (self.socket, self.opened) = (None, None);
                    if let Some((_, mtu)) = &*self.inputs.link.borrow_and_update() {
                        self.paths.set_max_size(*mtu);
                    }
                    self.is_stale = true;
                }
                Ok(()) = self.inputs.keyed.changed() => {
                    let keyed = self.inputs.keyed.borrow_and_update().clone();
                    let new = keyed.keys().filter(|peer| !self.keyed.contains_key(peer));
                    self.probes.start_over(new.copied());
                    self.keyed = keyed;
                    self.withdraw_keyless_peers(&self.routed);
                    self.choose_bpf_peers();
                    self.is_stale = true;
                }
                Ok(()) = self.inputs.attached.changed() => self.choose_bpf_peers(),
                Ok(()) = self.inputs.accusations.changed() => {
                    self.probes.set_accused(&self.inputs.accusations.borrow_and_update());
                }
                Ok(()) = self.inputs.sharing.changed() => self.apply_inputs(),
                Ok(()) = self.inputs.in_use.changed() => {
                    self.probes.set_in_use(&self.inputs.in_use.borrow_and_update());
                }
                Some(request) = requests.recv() => self.handle_request(request),
                () = alarm.sleep(due) => self.tick(),
                () = self.prover.due() => self.prover.poll(),
            }
        }
    }

    /// A peer without keys must get no flows, even before the next results are published.
    fn withdraw_keyless_peers(&self, view: &View) {
        let mut withdrawn = self.withdrawn_tx.borrow().clone();
        withdrawn.extend(view.wanted.keys().filter(|peer| !self.keyed.contains_key(peer)));
        update(&self.withdrawn_tx, withdrawn);
    }

    /// Updates which peers are probed, and which peers other nodes have reported as unreachable.
    fn apply_inputs(&mut self) {
        let view = Arc::clone(&self.inputs.view.borrow_and_update());
        self.withdraw_keyless_peers(&view);
        self.follow_routes(Arc::clone(&view));
        let numbers = view.wanted.keys().copied().chain([self.inputs.own]);
        self.probes.set_nodes(&numbers.clone().map(|number| (number, NO_ADDRESS)).collect());
        self.inputs.sharing.borrow_and_update().apply(&mut self.probes, true, numbers);
        self.probes.set_accused(&self.inputs.accusations.borrow_and_update());
        self.choose_bpf_peers();
        self.is_stale = true;
    }

    /// Measures the path MTU to each peer whose address or route has changed.
    fn follow_routes(&mut self, view: Arc<View>) {
        for (peer, wanted) in &view.wanted {
            let before = self.routed.wanted.get(peer).map(|before| before.esp);
            if before != Some(wanted.esp) || self.routed.routes.to(*peer) != view.routes.to(*peer) {
                self.paths.search(*peer);
            }
        }
        self.paths.set_metered(view.routes.metered.clone());
        self.routed = view;
    }

    /// Selects the peers whose packets the BPF programs could encrypt. A probe must first prove
    /// that this works for each peer, so newly selected peers are probed at once.
    fn choose_bpf_peers(&mut self) {
        let Some(programs) = self.inputs.attached.borrow().clone() else { return };
        let view = Arc::clone(&self.inputs.view.borrow());
        let eligible = self
            .keyed
            .iter()
            .filter(|_| programs == BpfPath::On)
            .filter(|(peer, _)| view.routes.to(**peer) != Route::Relayed);
        let eligible = eligible.filter_map(|(peer, keyed)| Some((*peer, keyed.bpf?)));
        self.probes.probe_now(self.prover.proofs.set_peers(&eligible.collect()));
        self.prover.poll();
        self.prover.retain(|peer| self.keyed.contains_key(peer));
    }

    /// Returns when the next reachability probe or path MTU probe is due.
    fn wake(&self) -> Duration {
        let search = if self.paths.searching() { self.last_search + PERIOD } else { Duration::MAX };
        let mut wake = self.probes.wake().min(search);
        if self.is_stale {
            wake = wake.min(clock::monotonic() + self.publications.remaining());
        }
        wake.max(self.last_tick + self.probes.pause())
    }

    fn answered(&mut self, (peer, nonce): (NodeNumber, u64)) {
        let now = clock::monotonic();
        if self.prover.proofs.answered(now, peer, nonce) {
            return;
        }
        if self.paths.answered(now, peer, nonce) {
            self.is_stale = true;
            return;
        }
        self.probes.answered(now, peer, NO_ADDRESS, nonce);
        self.is_stale |= self.probes.has_changed();
        if let Some(distance) = self.probes.healthy(now, peer) {
            if self.inputs.with_packets.borrow().contains(&peer) {
                self.paths.busy(peer);
                self.prover.proofs.reached(now, peer, distance, &mut rand::random);
            } else {
                self.prover.proofs.reached_idle(now, peer, distance, &mut rand::random);
            }
        }
    }

    fn handle_request(&mut self, request: Request) {
        match request {
            Request::Now(done) => {
                let _ = done.send(self.measurements());
            }
            Request::Search(done) => {
                let peers: Vec<_> = self.inputs.view.borrow().wanted.keys().copied().collect();
                peers.iter().for_each(|peer| self.paths.search(*peer));
                self.probes.probe_now(peers);
                self.searching.push(done);
            }
            Request::Suspect(peers) => peers.into_iter().for_each(|peer| self.paths.search(peer)),
        }
    }

    fn measurements(&self) -> BTreeMap<NodeNumber, Measurement> {
        let (round_trips, mtus) = (self.probes.round_trips(), self.paths.found());
        let losses = self.probes.losses();
        let view = self.inputs.view.borrow();
        let found = view.wanted.keys().map(|peer| {
            let round_trip = round_trips.get(peer).copied();
            let mtu = mtus.get(peer).map(|mtu| view.routes.to(*peer).mtu(*mtu));
            (*peer, Measurement { round_trip, mtu, loss: losses.get(peer).copied() })
        });
        found.collect()
    }

    fn open(&mut self, now: Duration) {
        if self.opened.is_some_and(|at| now.saturating_sub(at) < OPEN_RETRY) {
            return;
        }
        self.opened = Some(now);
        let Some((name, _)) = self.inputs.link.borrow().clone() else { return };
        let mut open = || -> io::Result<_> {
            let ifindex = if_nametoindex(name.as_str())?;
            self.prover.open(ifindex)?;
            PacketSocket::open(ifindex, ETHERTYPE)?.registered()
        };
        match open() {
            Ok(socket) => self.socket = Some(socket),
            Err(error) => tracing::debug!(%error, "cannot probe inside the tunnel yet"),
        }
    }

    fn tick(&mut self) {
        if self.socket.is_none() {
            self.open(clock::monotonic());
        }
        // Read the clock only now. Opening the socket may block, and that delay must not count
        // towards a probe's round-trip time.
        let now = clock::monotonic();
        self.last_tick = now;
        let small = self.probes.tick(now, &mut rand::random);
        let small = small.into_iter().map(|(peer, _, nonce)| (peer, 0, nonce));

        // The results cover every peer, so most ticks leave them alone.
        self.is_stale |= self.probes.has_changed();
        let may_publish = self.probes.has_new_failure() || self.publications.remaining().is_zero();
        let has_changed = self.is_stale && may_publish;
        if has_changed {
            self.is_stale = false;
            self.publications.count(self.routed.wanted.len());
            self.probes.mark_unchanged();
            let peers = self.inputs.view.borrow().wanted.keys().copied().collect();
            self.paths.set_peers(&peers, &self.probes.reached(now));
            self.paths.set_distances(&self.probes.distances());
        }
        let was_searching = self.paths.searching();

        // Answers bring ticks forward, but must not speed up the large probes.
        let mut large = Vec::new();
        if now >= self.last_search + PERIOD {
            (self.last_search, large) = (now, self.paths.tick(now, &mut rand::random));
        }
        let view = Arc::clone(&self.inputs.view.borrow());
        let large = large.into_iter().map(|(peer, size, nonce)| {
            (peer, view.routes.to(peer).mtu(size).get() as usize, nonce)
        });
        for (peer, size, nonce) in small.chain(large) {
            if !self.keyed.contains_key(&peer) {
                continue;
            }
            let Some(socket) = &self.socket else { break };
            match socket.get_ref().send(&encrypted_request(self.inputs.own, peer, nonce, size)) {
                // Ignore send errors unless the device is gone. A full queue or an oversized packet
                // just counts as a lost probe.
                Ok(()) => {}
                Err(error) if is_gone(&error) => self.socket = None,
                Err(_) => {}
            }
        }

        if has_changed {
            self.prover.proofs.set_failing(&self.probes.withdrawn());
            self.publish(now);
        } else if was_searching && may_publish {
            self.publish_mtus();
        } else {
            self.is_stale |= was_searching;
        }
        self.prover.poll();

        if !self.searching.is_empty() && !self.paths.may_be_stale() {
            let found = self.measurements();
            for done in self.searching.drain(..) {
                let _ = done.send(found.clone());
            }
        }
    }

    fn publish(&self, now: Duration) {
        let (known, lost) = (self.probes.round_trips(), self.probes.withdrawn());
        let (keyed, view) = (&self.keyed, self.inputs.view.borrow());
        let is_healthy = |peer: &NodeNumber| {
            keyed.contains_key(peer) && known.contains_key(peer) && !lost.contains(peer)
        };
        let withdrawn = view.wanted.keys().filter(|peer| !is_healthy(peer)).copied().collect();
        let silent =
            lost.iter().filter(|peer| keyed.contains_key(peer) && view.wanted.contains_key(peer));
        let silent: BTreeSet<_> = silent.copied().collect();
        drop(view);
        let numbers = |set: &BTreeSet<NodeNumber>| {
            set.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
        };
        let silent_list = numbers(&silent);
        let reported = self.probes.silent().into_iter().filter(|peer| keyed.contains_key(peer));
        update(&self.reported_tx, reported.collect());
        if update(&self.silent_tx, silent) {
            tracing::info!(numbers = silent_list, "peers that are silent inside the tunnel");
        }
        update(&self.withdrawn_tx, withdrawn);
        update(&self.reached_tx, self.probes.reached(now));
        update(&self.distances_tx, self.probes.distances());
        self.publish_mtus();
        update(&self.lossy_tx, self.probes.lossy());
        update(
            &self.has_verdicts_tx,
            self.probes.is_settled() || self.inputs.link.borrow().is_none(),
        );
    }

    fn publish_mtus(&self) {
        let view = Arc::clone(&self.inputs.view.borrow());
        let link = self.inputs.link.borrow().as_ref().map(|(_, mtu)| *mtu);
        let mut direct = self.paths.found();
        let relayed = view.routes.outbound_peers.iter().copied();
        let relayed = relayed.filter(|peer| view.routes.to(*peer) == Route::Relayed);
        // Packets through a relay node carry an extra header, so subtract its size from each
        // relayed peer's path MTU. If the path has not been measured yet, use the encrypted
        // device's MTU in its place, so that even the first packet has room for the header.
        let relayed = relayed
            .filter_map(|peer| Some((peer, Route::Relayed.mtu(direct.remove(&peer).or(link)?))));
        let mut all: BTreeMap<_, _> = relayed.collect();
        all.extend(&direct);
        update(&self.path_mtu_tx, all);
        update(&self.direct_mtu_tx, direct);
    }
}

/// Waits for at least one reply, and returns all that have arrived.
async fn receive(socket: Option<&AsyncFd<PacketSocket>>) -> io::Result<Vec<(NodeNumber, u64)>> {
    let Some(socket) = socket else { return std::future::pending().await };
    loop {
        let mut ready = socket.readable().await?;
        let (mut replies, mut head) = (Vec::new(), [0; 64]);
        while replies.len() < REPLIES_MAX {
            match socket.get_ref().receive(&mut head) {
                Ok(length) => {
                    replies.extend(decode_encrypted_reply(head.get(..length).unwrap_or(&[])))
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    ready.clear_ready();
                    break;
                }
                Err(error) if is_gone(&error) => return Err(error),
                // The network device was briefly down. The socket reports that error once, and
                // remains usable.
                Err(_) => break,
            }
        }
        if !replies.is_empty() {
            return Ok(replies);
        }
    }
}

/// Whether an error means that the socket's network device no longer exists.
fn is_gone(error: &io::Error) -> bool {
    use nix::errno::Errno;
    let gone = [Errno::ENXIO, Errno::ENODEV].map(|errno| errno as i32);
    error.raw_os_error().is_some_and(|errno| gone.contains(&errno))
}
