//! Runs the encryption of overlay networks on this node.
//!
//! `backend` controls whatever encrypts the packets: the packet process or the kernel's XFRM. It
//! gets the endpoints from a [`View`] of the cluster's records, and the peers' keys from key
//! negotiation. `probe` tests the encrypted path to each peer.

mod backend;
pub mod bpf;
mod nat;
mod paths;
mod probe;
mod proof;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::Path,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use async_trait::async_trait;
use mesh_dataplane::EncryptedLink;
use mesh_esp::{Peer, SaId, keys as esp, view::View};
use mesh_linux::BpfPath;
use mesh_net_types::{
    NodeNumber, Revision, error_chain,
    net::Mtu,
    path::{BpfState, PathsResponse},
    record::RecordSet,
};
use mesh_paths::distance::Distances;
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::AbortHandle,
    time::{Instant, sleep, sleep_until},
};

use self::paths::{KeyInfo, Negotiation, PathFacts, Usage, keyed};
pub use self::{
    backend::{Backend, Opened},
    nat::Obstacle,
};
use crate::{
    Cluster, Config, KeySettings,
    channel::update,
    keys::{self, Install},
    records::{History, pass_over},
    throttle::Throttle,
};

/// The delay before retrying a failed update of the encryption backend's endpoints and keys.
const INSTALL_RETRY: Duration = Duration::from_millis(500);
/// How long changes to endpoints are batched, since they tend to come together.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// An installation of endpoints copies and compares every peer's keys.
const PAUSE_PER_PEER: Duration = Duration::from_micros(200);
/// How often the encryption backend and its network device are checked for changes by other
/// programs. The data plane checks its own devices at the same interval.
const HEAL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between polls of the traffic to each peer.
const USAGE_INTERVAL: Duration = Duration::from_secs(2);
/// How often a node that cannot encrypt tries again, in case the missing feature has appeared.
const RETRY: Duration = Duration::from_secs(10);

/// The channels between encryption and the data plane driver. The driver writes `attached` and
/// reads the others.
#[derive(Debug, Clone)]
pub(crate) struct ForEngine {
    /// The network device that carries encrypted networks, or `None` if this node cannot encrypt.
    pub(crate) link: watch::Receiver<Option<EncryptedLink>>,
    /// Peers that do not answer encrypted probes, or that have no keys with this node.
    pub(crate) withdrawn: watch::Receiver<BTreeSet<NodeNumber>>,
    /// The known path MTU to each peer.
    pub(crate) path_mtu: watch::Receiver<BTreeMap<NodeNumber, Mtu>>,
    /// Whether the attached BPF programs can encrypt. The data plane driver sets this after each
    /// reconciliation round.
    pub(crate) attached: watch::Sender<Option<BpfPath>>,
}

impl ForEngine {
    /// Waits for a change of any input.
    pub(crate) async fn changed(&mut self) {
        let ended = tokio::select! {
            changed = self.link.changed() => changed.is_err(),
            changed = self.withdrawn.changed() => changed.is_err(),
            changed = self.path_mtu.changed() => changed.is_err(),
        };
        if ended {
            // At shutdown, the senders are dropped before the data plane driver stops. Wait
            // forever, so that the driver does not take a closed channel for a change.
            std::future::pending::<()>().await;
        }
    }

    /// Marks all inputs as seen.
    pub(crate) fn mark_unchanged(&mut self) {
        self.link.mark_unchanged();
        self.withdrawn.mark_unchanged();
        self.path_mtu.mark_unchanged();
    }
}

/// Background tasks, which are aborted on drop.
#[derive(Debug, Default)]
struct Tasks(Vec<AbortHandle>);

impl Drop for Tasks {
    fn drop(&mut self) {
        self.0.iter().for_each(AbortHandle::abort);
    }
}

/// The encrypted networks of a running node.
#[derive(Debug)]
pub struct Encryptor {
    esp: SocketAddr,
    bpf: Arc<bpf::Local>,
    settings: watch::Receiver<KeySettings>,
    backend_state: watch::Sender<Opened>,
    view: watch::Receiver<Arc<View>>,
    installed: watch::Receiver<Revision>,
    links: Links,
    keyed: watch::Receiver<BTreeMap<NodeNumber, KeyInfo>>,
    keys: watch::Receiver<Option<keys::Handle>>,
    probes: Arc<probe::Handle>,
    _tasks: Tasks,
}

/// A request to install these peers.
#[derive(Debug)]
struct InstallRequest {
    peers: Vec<Peer>,
    done: oneshot::Sender<Result<()>>,
}

impl Encryptor {
    /// Starts the encryption backend, or reconnects to a running one and keeps its installed
    /// endpoints and keys. `clear` are the unencrypted probes.
    ///
    /// If encryption is unavailable, the node keeps running but refuses tasks of encrypted
    /// networks. The start is then retried in the background.
    pub(crate) async fn start(
        config: &Config,
        cluster: &Cluster,
        bpf: bpf::Local,
        clear: &crate::probe::Handle,
    ) -> Self {
        let node = config.engine.node;
        let mut tasks = Tasks::default();

        let bpf = Arc::new(bpf);
        let opened = open(config, &bpf).await;
        if let Err(reason) = &opened {
            tracing::warn!(
                reason,
                "this node cannot encrypt, so it runs no tasks of encrypted networks"
            );
        }

        let first = Arc::new(View::new(node, &cluster.records.borrow()));
        let (peers, peers_view) = watch::channel(Arc::clone(&first));
        let (view, current_view) = watch::channel(first);
        let records = (cluster.records.clone(), cluster.history.clone());
        tasks.spawn(follow_records(records, node, [view, peers]));

        let links = Links::default();
        let (with_keys, known) = watch::channel(BTreeMap::new());
        let (installed, installed_revision) = watch::channel(Revision::MIN);
        let (installs, requests) = mpsc::channel(1);
        let mut installer = Installer {
            node,
            backend: None,
            view: current_view.clone(),
            last: None,
            peers: Vec::new(),
            keyed: with_keys,
            installed,
        };
        if let Ok(backend) = &opened {
            links.publish(backend);
            installer.adopt(Arc::clone(backend));
        }
        let backend_state = watch::Sender::new(opened.clone());
        tasks.spawn(installer.run(requests, backend_state.subscribe()));

        let inputs = probe::Inputs {
            own: node,
            limits: config.probe_limits,
            link: links.name_and_mtu.subscribe(),
            view: peers_view.clone(),
            keyed: known.clone(),
            accusations: cluster.accusations.clone(),
            sharing: clear.sharing.clone(),
            in_use: clear.in_use.subscribe(),
            with_packets: clear.in_use.with_packets(),
            backend: backend_state.subscribe(),
            attached: bpf.attached.subscribe(),
        };
        let probes = {
            let _entered = cluster.enter_probe_runtime();
            Arc::new(probe::start(inputs))
        };

        let (has_keys, keys) = watch::channel(None);
        let (view, silent) = (peers_view, probes.silent.clone());
        let reached = clear.reached.clone();
        let records = cluster.records.clone();
        let in_use = clear.in_use.subscribe();
        let local = Arc::clone(&bpf);
        let settings = cluster.settings.clone();
        let peers = Arc::clone(&cluster.peers);
        let start_negotiation = move |backend: &Arc<Backend>| {
            let (kind, queues) = backend.ability();
            let facts = esp::Facts { node, queues, backend: kind, aes: keys::has_aes() };
            let restored = backend.tables();
            let bpf = local.watch_ability(kind);
            let inputs =
                keys::Inputs { view, records, in_use, silent, reached, settings, bpf, restored };
            let installs = InstallerHandle { backend: Arc::clone(backend), requests: installs };
            has_keys.send_replace(Some(keys::start(facts, inputs, peers, Arc::new(installs))));
        };

        let task_links = links.clone();
        let task_probes = Arc::clone(&probes);
        let task_view = current_view.clone();
        if let Ok(backend) = opened {
            start_negotiation(&backend);
            tasks.spawn(supervise(backend, task_links, task_probes, task_view));
        } else {
            let config = config.clone();
            let backend_state = backend_state.clone();
            let bpf = Arc::clone(&bpf);
            tasks.spawn(async move {
                let backend = retry(&config, &bpf, &backend_state).await;
                task_links.publish(&backend);
                start_negotiation(&backend);
                supervise(backend, task_links, task_probes, task_view).await;
            });
        }

        Self {
            esp: config.esp(),
            bpf,
            settings: cluster.settings.clone(),
            backend_state,
            view: current_view,
            installed: installed_revision,
            links,
            keyed: known,
            keys,
            probes,
            _tasks: tasks,
        }
    }

    fn backend(&self) -> Opened {
        self.backend_state.borrow().clone()
    }

    /// Watches the encryption backend, or the reason why there is none.
    pub fn opened(&self) -> watch::Receiver<Opened> {
        self.backend_state.subscribe()
    }

    /// Waits until each peer has either answered an encrypted probe or been declared unreachable.
    pub(crate) async fn wait_for_verdicts(&self) {
        self.probes.wait_for_verdicts().await;
    }

    /// Returns the channels through which the data plane driver follows the state of encryption.
    pub(crate) fn for_engine(&self) -> ForEngine {
        ForEngine {
            link: self.links.link.subscribe(),
            withdrawn: self.probes.withdrawn.clone(),
            path_mtu: self.probes.path_mtu.clone(),
            attached: self.bpf.attached.clone(),
        }
    }

    /// Watches the latest revision whose endpoints are installed in the encryption backend.
    pub fn installed(&self) -> watch::Receiver<Revision> {
        self.installed.clone()
    }

    /// Peers that answer encrypted probes.
    pub fn reached(&self) -> watch::Receiver<BTreeSet<NodeNumber>> {
        self.probes.reached.clone()
    }

    /// The distance (the network's round-trip time without load) of each peer that has answered an
    /// encrypted probe.
    pub fn distances(&self) -> watch::Receiver<Distances> {
        self.probes.distances.clone()
    }

    /// The unresponsive peers that this node reports to other nodes. Only a few nodes watch each
    /// idle peer, on behalf of the rest.
    pub fn reported(&self) -> watch::Receiver<BTreeSet<NodeNumber>> {
        self.probes.reported.clone()
    }

    /// Peers whose encrypted paths keep losing packets.
    pub fn lossy(&self) -> BTreeSet<NodeNumber> {
        self.probes.lossy.borrow().clone()
    }

    /// The peers that answer, but to which some source ports lose packets, with those ports.
    pub fn lossy_ports(&self) -> BTreeMap<NodeNumber, Vec<u16>> {
        let Ok(backend) = self.backend() else { return BTreeMap::new() };
        let reached = self.probes.reached.borrow();
        let all = reached.iter().map(|peer| (*peer, backend.lossy_ports(*peer)));
        all.filter(|(_, ports)| !ports.is_empty()).collect()
    }

    /// Watches the peers that have agreed on keys with this node, but do not answer encrypted
    /// probes.
    pub fn silent(&self) -> watch::Receiver<BTreeSet<NodeNumber>> {
        self.probes.silent.clone()
    }

    /// Reports the state of the path to each peer. With `search`, all peers are first probed with
    /// full-size packets. `reached` holds the peers that answer unencrypted probes.
    pub async fn paths(
        &self,
        search: bool,
        records: &RecordSet,
        reached: &BTreeSet<NodeNumber>,
    ) -> PathsResponse {
        let measurements = self.probes.measurements(search).await;
        let backend = self.backend();
        let (name, usage, source_ports) = match &backend {
            Ok(it) => (it.ability().0.name(), it.usage().await, it.source_ports().await),
            Err(_) => ("none", BTreeMap::new(), BTreeMap::new()),
        };
        let mtu = self.links.link.borrow().as_ref().map(|link| link.mtu);
        let view = Arc::clone(&self.view.borrow());
        let pairs = self.keys().as_ref().map(keys::Handle::pairs).unwrap_or_default();
        let negotiations =
            pairs.into_iter().map(|(number, pair)| (number, Negotiation::from(pair.status)));
        let negotiations = negotiations.collect();
        let facts = PathFacts {
            view: &view,
            records,
            keyed: &self.keyed.borrow().clone(),
            negotiations: &negotiations,
            usage: &usage,
            source_ports: &source_ports,
            measurements: &measurements,
            withdrawn: &self.probes.withdrawn.borrow().clone(),
            answering: &self.probes.reached.borrow().clone(),
            reached,
            obstacles: &self.obstacles(),
            port: self.port(),
            mtu,
            missing: backend.as_ref().err().map(String::as_str),
            bpf: self.bpf_state(),
            configured_suite: self.settings.borrow().encryption.suite,
            now: since_boot(),
        };
        PathsResponse {
            backend: name.to_owned(),
            address: backend.is_ok().then_some(self.esp),
            mtu,
            paths: facts.reports(),
            advice: Vec::new(),
        }
    }

    fn bpf_state(&self) -> BpfState {
        self.backend().map_or(BpfState::NoKeys, |backend| self.bpf.state(backend.ability().0))
    }

    /// Returns the error that keeps this node from encrypting in BPF. Returns `None` if there is
    /// none, or if the node's configuration rules out encryption in BPF anyway.
    pub fn bpf_refusal(&self) -> Option<bpf::Refusal> {
        self.bpf.refusal().filter(|_| self.bpf_state() == BpfState::Refused)
    }

    /// This node's ESP port.
    pub fn port(&self) -> u16 {
        self.esp.port()
    }

    /// For each peer, returns how NAT may be blocking the encrypted path. This is the likely cause
    /// if the peer does not answer probes. Peers that NAT does not affect are omitted.
    pub fn obstacles(&self) -> BTreeMap<NodeNumber, Obstacle> {
        let view = Arc::clone(&self.view.borrow());
        let (Ok(backend), Some(keys)) = (self.backend(), self.keys()) else {
            return BTreeMap::new();
        };
        let (outbound_only, kind) = (view.routes.outbound_only, Some(backend.ability().0));
        let obstacle = |(peer, pair): (NodeNumber, keys::Pair)| {
            let own = nat::End { outbound_only, backend: kind };
            Some((peer, Obstacle::diagnose(view.routes.to(peer), own, pair.status.backend)?))
        };
        keys.pairs().into_iter().filter_map(obstacle).collect()
    }

    /// Watches the path MTU to each directly reached peer. Peers reached through a relay node are
    /// left out, because their path MTU also depends on that third node.
    pub(crate) fn direct_mtu(&self) -> watch::Receiver<BTreeMap<NodeNumber, Mtu>> {
        self.probes.direct_mtu.clone()
    }

    /// Starts a path MTU search to these peers at once.
    pub(crate) fn suspect(&self, peers: BTreeSet<NodeNumber>) {
        self.probes.suspect(peers);
    }

    /// Returns the backend's drop counters, by reason.
    pub async fn drops(&self) -> Vec<(&'static str, u64)> {
        match self.backend() {
            Ok(backend) => backend.drops().await,
            Err(_) => Vec::new(),
        }
    }

    /// Returns why this node cannot encrypt, with the remedy, or `None` if it can.
    pub fn missing(&self) -> Option<String> {
        self.backend().err()
    }

    /// Frees those of these UDP ports from which encrypted packets leave.
    pub async fn release_ports(&self, ports: Vec<u16>) -> Result<()> {
        let Ok(backend) = self.backend() else { return Ok(()) };
        backend.release_ports(ports).await
    }

    /// Returns the handle to key negotiation, if this node can encrypt.
    pub fn keys(&self) -> Option<keys::Handle> {
        self.keys.borrow().clone()
    }

    /// Adjusts the encrypted link's MTU to a new MTU of the underlay.
    pub(crate) async fn set_underlay_mtu(&self, underlay: Mtu) {
        let Ok(backend) = self.backend() else { return };
        let mtu = underlay.inside_esp(self.esp.is_ipv6());
        if backend.link().mtu == mtu {
            return;
        }
        if let Err(error) = backend.set_mtu(mtu).await {
            tracing::warn!(error = %error_chain(&error), "cannot change the MTU of the encrypted link");
            return;
        }
        self.links.publish(&backend);
    }

    /// Stops the encryption backend and removes its kernel state, as when the node leaves its
    /// cluster.
    pub async fn shutdown(&self) -> Result<()> {
        match self.backend() {
            Ok(backend) => backend.shutdown().await,
            Err(_) => Ok(()),
        }
    }
}

/// The handle through which key negotiation asks the [`Installer`] to install the peers' keys.
#[derive(Debug)]
struct InstallerHandle {
    backend: Arc<Backend>,
    requests: mpsc::Sender<InstallRequest>,
}

#[async_trait]
impl Install for InstallerHandle {
    async fn install(&self, peers: Vec<Peer>) -> Result<()> {
        let (done, answer) = oneshot::channel();
        let stopped = "the key installer has stopped";
        self.requests.send(InstallRequest { peers, done }).await.ok().context(stopped)?;
        answer.await.context(stopped)?
    }

    async fn sent(&self) -> BTreeMap<SaId, u64> {
        self.backend.sent().await
    }
}

/// Removes the packet process or XFRM state that an earlier daemon left behind. It is needed when
/// this daemon cannot resume the node's cluster membership, and so has no `Encryptor` to shut down.
pub async fn sweep(state_dir: &Path) -> Result<()> {
    Backend::sweep(state_dir).await
}

impl Tasks {
    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.push(tokio::spawn(task).abort_handle());
    }
}

/// Tells the rest of the daemon which network device carries encrypted networks.
#[derive(Debug, Clone, Default)]
struct Links {
    link: watch::Sender<Option<EncryptedLink>>,
    /// The network device's name and MTU.
    name_and_mtu: watch::Sender<Option<(String, Mtu)>>,
}

impl Links {
    /// Publishes the encryption backend's current network device, and returns whether it changed.
    fn publish(&self, backend: &Backend) -> bool {
        update(&self.name_and_mtu, Some(backend.name_and_mtu()));
        update(&self.link, Some(backend.link()))
    }
}

async fn open(config: &Config, bpf: &Arc<bpf::Local>) -> Opened {
    Backend::open(config, bpf).await.map(Arc::new).map_err(|error| error_chain(&error))
}

/// Keeps trying to start the encryption backend until that succeeds.
async fn retry(
    config: &Config,
    bpf: &Arc<bpf::Local>,
    backend_state: &watch::Sender<Opened>,
) -> Arc<Backend> {
    loop {
        sleep(RETRY).await;
        let opened = open(config, bpf).await;
        let _ = backend_state.send_replace(opened.clone());
        if let Ok(backend) = opened {
            tracing::info!("this node can encrypt now");
            return backend;
        }
    }
}

/// Runs the encryption backend's maintenance loops. They undo other programs' changes to its kernel
/// state, pass it new path MTUs, and poll its traffic counters.
async fn supervise(
    backend: Arc<Backend>,
    links: Links,
    probes: Arc<probe::Handle>,
    view: watch::Receiver<Arc<View>>,
) {
    let follows = follow_path_mtus(Arc::clone(&backend), probes.path_mtu.clone());
    let heals = heal_link(Arc::clone(&backend), links);
    tokio::join!(heals, follows, poll_usage(backend, probes, view));
}

/// Passes each change of the path MTUs to the encryption backend. The BPF programs leave frames
/// that exceed a path's MTU to that backend, so both must use the same values.
async fn follow_path_mtus(
    backend: Arc<Backend>,
    mut mtus: watch::Receiver<BTreeMap<NodeNumber, Mtu>>,
) {
    mtus.mark_changed();
    while mtus.changed().await.is_ok() {
        let current = mtus.borrow_and_update().clone();
        backend.set_path_mtus(current).await;
    }
}

/// Periodically undoes changes that other programs made to the TAP device or the XFRM state.
async fn heal_link(backend: Arc<Backend>, links: Links) {
    let mut last_error = String::new();
    loop {
        crate::timer::sleep_aligned(HEAL_INTERVAL).await;
        match backend.heal().await {
            Ok(false) => {}
            Ok(true) => {
                tracing::warn!("healed the encryption backend, which someone else had changed");
                if links.publish(&backend) {
                    // The network device was recreated. Its name and MTU are usually the same as
                    // before, so `publish` did not notify the receivers of `name_and_mtu`. Notify
                    // them explicitly.
                    links.name_and_mtu.send_replace(Some(backend.name_and_mtu()));
                }
            }
            Err(error) => {
                let error = error_chain(&error);
                if last_error != error {
                    tracing::warn!(error, "cannot heal the encryption backend");
                }
                last_error = error;
                continue;
            }
        }
        last_error.clear();
    }
}

/// Polls the counters, which also reports a death of the packet process. Measures the path MTU
/// again for each peer whose relay has changed.
async fn poll_usage(
    backend: Arc<Backend>,
    probes: Arc<probe::Handle>,
    view: watch::Receiver<Arc<View>>,
) {
    let mut before: BTreeMap<NodeNumber, Usage> = BTreeMap::new();
    loop {
        crate::timer::sleep_aligned(USAGE_INTERVAL).await;
        let may_use_relays = view.borrow().routes.outbound_only;
        if !may_use_relays && !backend.has_restarted() {
            continue;
        }
        let now = backend.usage().await;

        let relay_before = |peer: &NodeNumber| before.get(peer).and_then(|usage| usage.relay);
        let moved = now.iter().filter(|(peer, usage)| usage.relay != relay_before(peer));
        let moved: BTreeSet<_> = moved.map(|(peer, _)| *peer).collect();
        if !moved.is_empty() {
            probes.suspect(moved);
        }
        before = now;
    }
}

/// Keeps the `View`, the part of the records that encryption needs, up to date. `peers` gets a view
/// only if its peers or routes have changed.
#[doc(hidden)]
pub async fn follow_records(
    (mut records, history): (watch::Receiver<Arc<RecordSet>>, History),
    own: NodeNumber,
    [view, peers]: [watch::Sender<Arc<View>>; 2],
) {
    while records.changed().await.is_ok() {
        // Clone the `Arc`, because borrowing the channel while the view is built would block the
        // next update of the records.
        let records = Arc::clone(&records.borrow_and_update());
        let old = Arc::clone(&view.borrow());
        let changed = history.since(old.revision);
        let new = Arc::new(
            changed
                .and_then(|keys| old.updated_for(own, &records, &keys))
                .unwrap_or_else(|| pass_over(records.endpoints.len(), || View::new(own, &records))),
        );
        if old.revision == Revision::MIN || (&old.wanted, &old.routes) != (&new.wanted, &new.routes)
        {
            peers.send_replace(Arc::clone(&new));
        }
        view.send_replace(new);
    }
    // Never return, because that would drop `view`, and its receivers would see a closed channel.
    std::future::pending::<()>().await;
}

/// The time since boot. Key ages are measured with it, because a restart of meshd does not reset
/// it.
fn since_boot() -> Duration {
    Duration::from_nanos(mesh_linux::monotonic_ns())
}

/// Combines the endpoints from the records with the peers' negotiated keys, and installs the result
/// in the encryption backend. Only one installation runs at a time.
struct Installer {
    node: NodeNumber,
    backend: Option<Arc<Backend>>,
    view: watch::Receiver<Arc<View>>,
    /// The endpoints and routes that were last installed in the encryption backend.
    last: Option<Arc<View>>,
    peers: Vec<Peer>,
    keyed: watch::Sender<BTreeMap<NodeNumber, KeyInfo>>,
    installed: watch::Sender<Revision>,
}

impl Installer {
    /// Starts using `backend`. Any endpoints and keys that an earlier daemon installed in it become
    /// the current state.
    fn adopt(&mut self, backend: Arc<Backend>) {
        let restored = backend.tables();
        self.last = restored.as_ref().map(|tables| {
            Arc::new(View {
                ingress: tables.ingress,
                endpoints: tables.endpoints.clone(),
                routes: tables.routes.clone(),
                ..View::default()
            })
        });
        self.peers = restored.map(|tables| tables.peers).unwrap_or_default();
        self.keyed.send_replace(keyed(&self.peers));
        self.backend = Some(backend);
    }

    async fn run(
        mut self,
        mut requests: mpsc::Receiver<InstallRequest>,
        mut opened: watch::Receiver<Opened>,
    ) {
        self.view.mark_changed();
        let mut retry_at = None;
        let mut throttle = Throttle::new(PAUSE_PER_PEER);
        loop {
            let due = async {
                match retry_at {
                    Some(at) => sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                // Key negotiation blocks until the peers' keys are installed. So install them at
                // once, without the `BATCH_DELAY` that applies to changes of endpoints.
                Some(InstallRequest { peers, done }) = requests.recv() => {
                    let _ = done.send(self.install(Some(peers)).await);
                    continue;
                }
                Ok(()) = opened.changed() => {
                    let opened = opened.borrow_and_update().clone();
                    let Ok(backend) = opened else { continue };
                    self.adopt(backend);
                }
                Ok(()) = self.view.changed() => {
                    if !self.is_installed(&self.view.borrow()) {
                        let soon = throttle.paused_until().unwrap_or(Instant::now() + BATCH_DELAY);
                        retry_at = Some(retry_at.map_or(soon, |at: Instant| at.min(soon)));
                        continue;
                    }
                }
                () = due => throttle.count(self.peers.len()),
            }
            retry_at = match self.install(None).await {
                Ok(()) => None,
                Err(error) => {
                    let error = error_chain(&error);
                    tracing::warn!(error, "endpoints of encrypted networks are not installed yet");
                    Some(Instant::now() + INSTALL_RETRY)
                }
            };
        }
    }

    /// Whether the endpoints of this view are installed.
    fn is_installed(&self, view: &View) -> bool {
        self.last.as_ref().is_some_and(|last| last.has_same_tables(view))
    }

    /// Installs the current endpoints and the keys in `peers` in the encryption backend. If `peers`
    /// is `None`, the installed keys are kept.
    async fn install(&mut self, peers: Option<Vec<Peer>>) -> Result<()> {
        let view = Arc::clone(&self.view.borrow_and_update());
        // After a restart, the daemon has no cluster records if their copy on disk was unreadable.
        // Keep the installed endpoints in that case, instead of replacing them with an empty list.
        let lacks_records = view.revision == Revision::MIN && self.last.is_some();
        if let Some(backend) = &self.backend
            && (peers.is_some() || !(self.is_installed(&view) || lacks_records))
        {
            let peers = peers.unwrap_or_else(|| self.peers.clone());
            let known = if lacks_records { self.last.as_ref().unwrap_or(&view) } else { &view };
            backend.install(known.tables(self.node, peers.clone())).await?;
            update(&self.keyed, keyed(&peers));
            self.peers = peers;
        }
        if !lacks_records {
            update(&self.installed, view.revision);
            self.last = Some(view);
        }
        Ok(())
    }
}
