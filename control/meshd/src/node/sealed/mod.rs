//! Encrypted networks on this node: the [`sealer`] of their packets, what it is told
//! ([`view`], and the peers that there are keys with), and whether that works ([`probe`]).

mod paths;
mod probe;
mod sealer;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use async_trait::async_trait;
use mesh_dataplane::SealedLink;
pub(crate) use mesh_esp::view::View;
use mesh_esp::{Peer, SaId, keys as esp};
use mesh_paths::probe::Limits;
use mesh_types::{NodeNumber, Revision, net::Mtu, record::RecordSet, whole};
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::AbortHandle,
    time::{Instant, sleep, sleep_until},
};

use self::{
    paths::{Keyed, Known, Said, Usage, keyed},
    sealer::PacketSealer,
};
use super::{keys, persist};
use crate::{
    gossip::{Accusations, update},
    options::Options,
    rpc::{RpcClient, messages::PathsResponse},
};

/// What could not be installed is tried again after this time.
const AGAIN: Duration = Duration::from_millis(500);
/// Endpoints come and go together: others of them are waited for so long.
const GATHER: Duration = Duration::from_millis(10);
/// How often the sealed link is looked at: as often as the engine looks at all others.
const KEEP: Duration = Duration::from_secs(1);
/// How often it is looked at to whom packets go.
const LOOK: Duration = Duration::from_secs(2);
/// How often a node that cannot seal tries again: what it lacked may be there.
const RETRY: Duration = Duration::from_secs(10);
/// A peer that is sent more than this between two looks is used: probes are less.
const BUSY_BYTES: u64 = 256 << 10;
/// So is one that is sent this much more than it sends: probes come back as large as they went, and
/// an upload that hangs sends little.
const UNANSWERED_BYTES: u64 = 512;

/// What the engine is told of the sealed link.
#[derive(Debug, Clone)]
pub(crate) struct ForEngine {
    /// The link; `None`: nothing seals here.
    pub(crate) link: watch::Receiver<Option<SealedLink>>,
    /// Peers that are silent inside the tunnel, or that there are no keys with.
    pub(crate) withdrawn: watch::Receiver<BTreeSet<NodeNumber>>,
    /// What is known to pass to each.
    pub(crate) path_mtu: watch::Receiver<BTreeMap<NodeNumber, Mtu>>,
}

impl ForEngine {
    /// Waits for a change of any of it.
    pub(crate) async fn changed(&mut self) {
        let ended = tokio::select! {
            changed = self.link.changed() => changed.is_err(),
            changed = self.withdrawn.changed() => changed.is_err(),
            changed = self.path_mtu.changed() => changed.is_err(),
        };
        if ended {
            // What tells it ends before the driver does.
            std::future::pending::<()>().await;
        }
    }

    /// All of it is known now.
    pub(crate) fn mark_unchanged(&mut self) {
        self.link.mark_unchanged();
        self.withdrawn.mark_unchanged();
        self.path_mtu.mark_unchanged();
    }
}

/// Who this node is.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Facts {
    /// Its number.
    pub(crate) node: NodeNumber,
    /// Where its tunnels end, and its port for sealed packets.
    pub(crate) esp: SocketAddr,
}

/// Has peers and their keys installed; what negotiates those calls it.
#[async_trait]
pub(crate) trait Install: Send + Sync {
    /// Returns once packets are sealed and opened by exactly these peers.
    async fn install(&self, peers: Vec<Peer>) -> Result<()>;
    /// Packets sent by each SA so far.
    async fn sent(&self) -> BTreeMap<SaId, u64>;
}

/// What goes on beside, ended with the handle.
#[derive(Debug, Default)]
struct Ends(Vec<AbortHandle>);

impl Drop for Ends {
    fn drop(&mut self) {
        self.0.iter().for_each(AbortHandle::abort);
    }
}

/// The sealer, or why there is none, with the remedy.
pub(crate) type Opened = Result<Arc<PacketSealer>, String>;

/// The encrypted networks of a running node.
#[derive(Debug)]
pub(crate) struct Sealed {
    facts: Facts,
    opens: watch::Sender<Opened>,
    view: watch::Receiver<Arc<View>>,
    installed: watch::Receiver<Revision>,
    links: Links,
    keyed: watch::Receiver<BTreeMap<NodeNumber, Keyed>>,
    keys: watch::Receiver<Option<keys::Handle>>,
    probes: Arc<probe::Handle>,
    _ends: Ends,
}

/// A request to install these peers.
#[derive(Debug)]
struct Peers {
    peers: Vec<Peer>,
    done: oneshot::Sender<Result<()>>,
}

impl Sealed {
    /// Starts the sealer or finds it again, and goes on by the records and by what was installed
    /// before. Without means to seal the node lives on, refuses tasks of encrypted networks, and
    /// tries again. `reached`: peers that answer outside the tunnel.
    pub(crate) async fn start(
        options: &Options,
        facts: Facts,
        records: watch::Receiver<Arc<RecordSet>>,
        settings: watch::Receiver<Arc<persist::Settings>>,
        client: RpcClient,
        (limits, accusations): (Limits, watch::Receiver<Accusations>),
        reached: watch::Receiver<BTreeSet<NodeNumber>>,
    ) -> Self {
        let mut ends = Ends::default();
        let opened = open(options, facts).await;
        if let Err(reason) = &opened {
            tracing::warn!(reason, "this node cannot seal: no task of an encrypted network");
        }
        let first = Arc::new(View::new(facts.node, &records.borrow()));
        let (view, viewed) = watch::channel(first);
        ends.spawn(look_at(records, facts.node, view));
        let links = Links::default();
        let (with_keys, known) = watch::channel(BTreeMap::new());
        let (installed, how_far) = watch::channel(Revision::MIN);
        let (installs, asked) = mpsc::channel(1);
        let mut installer = Installer {
            node: facts.node,
            sealer: None,
            view: viewed.clone(),
            last: None,
            peers: Vec::new(),
            keyed: with_keys,
            installed,
        };
        if let Ok(sealer) = &opened {
            links.tell(sealer);
            installer.adopt(Arc::clone(sealer));
        }
        let opens = watch::Sender::new(opened.clone());
        ends.spawn(installer.run(asked, opens.subscribe()));
        let inputs = probe::Inputs {
            own: facts.node,
            limits,
            link: links.named.subscribe(),
            view: viewed.clone(),
            keyed: known.clone(),
            accusations,
        };
        let probes = Arc::new(probe::start(inputs));
        let (has_keys, keys) = watch::channel(None);
        let (view, silent) = (viewed.clone(), probes.silent.clone());
        let agree = move |sealer: &Arc<PacketSealer>| {
            let (how, queues) = sealer.ability();
            let facts = esp::Facts { node: facts.node, queues, backend: how, aes: keys::has_aes() };
            let restored = sealer.tables();
            let inputs = keys::Inputs { view, silent, reached, settings, restored };
            let installs = Installs { sealer: Arc::clone(sealer), asks: installs };
            has_keys.send_replace(Some(keys::start(facts, inputs, client, Arc::new(installs))));
        };
        let (told, looked) = (links.clone(), Arc::clone(&probes));
        if let Ok(sealer) = opened {
            agree(&sealer);
            ends.spawn(keep(sealer, told, looked));
        } else {
            let (options, opens) = (options.clone(), opens.clone());
            ends.spawn(async move {
                let sealer = retry(&options, facts, &opens).await;
                told.tell(&sealer);
                agree(&sealer);
                keep(sealer, told, looked).await;
            });
        }
        Self {
            facts,
            opens,
            view: viewed,
            installed: how_far,
            links,
            keyed: known,
            keys,
            probes,
            _ends: ends,
        }
    }

    fn sealer(&self) -> Opened {
        self.opens.borrow().clone()
    }

    /// The sealer, or why there is none, as that changes.
    pub(crate) fn opened(&self) -> watch::Receiver<Opened> {
        self.opens.subscribe()
    }

    /// Waits until each peer has answered inside the tunnel or been withdrawn.
    pub(crate) async fn judged(&self) {
        self.probes.judged().await;
    }

    /// What the engine goes by.
    pub(crate) fn for_engine(&self) -> ForEngine {
        ForEngine {
            link: self.links.link.subscribe(),
            withdrawn: self.probes.withdrawn.clone(),
            path_mtu: self.probes.path_mtu.clone(),
        }
    }

    /// Up to which revision the sealer knows the endpoints.
    pub(crate) fn installed(&self) -> watch::Receiver<Revision> {
        self.installed.clone()
    }

    /// Peers that answer inside the tunnel.
    pub(crate) fn reached(&self) -> watch::Receiver<BTreeSet<NodeNumber>> {
        self.probes.reached.clone()
    }

    /// Peers that there are keys with, and that do not answer all the same.
    pub(crate) fn silent(&self) -> watch::Receiver<BTreeSet<NodeNumber>> {
        self.probes.silent.clone()
    }

    /// How each peer fares; after all of them were probed with packets of full size, if that is
    /// asked for. `reached`: those that answer outside the tunnel.
    pub(crate) async fn paths(
        &self,
        search: bool,
        records: &RecordSet,
        reached: &BTreeSet<NodeNumber>,
    ) -> PathsResponse {
        let found = self.probes.found(search).await;
        let sealer = self.sealer();
        let (name, usage) = match &sealer {
            Ok(sealer) => (sealer.ability().0.name(), sealer.usage().await),
            Err(_) => ("none", BTreeMap::new()),
        };
        let mtu = self.links.link.borrow().as_ref().map(|link| link.mtu);
        let view = Arc::clone(&self.view.borrow());
        let pairs = self.keys().as_ref().map(keys::Handle::pairs).unwrap_or_default();
        let said = pairs.into_iter().map(|(number, pair)| (number, Said::from(pair.status)));
        let said = said.collect();
        let known = Known {
            view: &view,
            records,
            keyed: &self.keyed.borrow().clone(),
            said: &said,
            usage: &usage,
            found: &found,
            withdrawn: &self.probes.withdrawn.borrow().clone(),
            reached,
            mtu,
            missing: sealer.as_ref().err().map(String::as_str),
            now: since_boot(),
        };
        PathsResponse {
            backend: name.to_owned(),
            address: sealer.is_ok().then_some(self.facts.esp),
            mtu,
            paths: known.reports(),
            advice: Vec::new(),
        }
    }

    /// Has the largest packet to these peers searched for at once.
    pub(crate) fn suspect(&self, peers: BTreeSet<NodeNumber>) {
        self.probes.suspect(peers);
    }

    /// What was dropped by the sealer, by reason.
    pub(crate) async fn drops(&self) -> Vec<(&'static str, u64)> {
        match self.sealer() {
            Ok(sealer) => sealer.drops().await,
            Err(_) => Vec::new(),
        }
    }

    /// Why nothing seals here, with the remedy; `None` if something does.
    pub(crate) fn missing(&self) -> Option<String> {
        self.sealer().err()
    }

    /// What agrees with other nodes on keys, if something seals here.
    pub(crate) fn keys(&self) -> Option<keys::Handle> {
        self.keys.borrow().clone()
    }

    /// The underlay's MTU is this now.
    pub(crate) async fn set_underlay_mtu(&self, underlay: Mtu) {
        let Ok(sealer) = self.sealer() else { return };
        let mtu = underlay.inside_esp(self.facts.esp.is_ipv6());
        if sealer.link().mtu == mtu {
            return;
        }
        if let Err(error) = sealer.set_mtu(mtu).await {
            tracing::warn!(error = %whole(&error), "the sealed link keeps its MTU");
            return;
        }
        self.links.tell(&sealer);
    }

    /// Ends the sealer and takes it away, as when the node leaves its cluster.
    pub(crate) async fn shutdown(&self) -> Result<()> {
        match self.sealer() {
            Ok(sealer) => sealer.shutdown().await,
            Err(_) => Ok(()),
        }
    }
}

/// What has peers installed.
#[derive(Debug)]
struct Installs {
    sealer: Arc<PacketSealer>,
    asks: mpsc::Sender<Peers>,
}

#[async_trait]
impl Install for Installs {
    async fn install(&self, peers: Vec<Peer>) -> Result<()> {
        let (done, answer) = oneshot::channel();
        let stopped = "what installs has stopped";
        self.asks.send(Peers { peers, done }).await.ok().context(stopped)?;
        answer.await.context(stopped)?
    }

    async fn sent(&self) -> BTreeMap<SaId, u64> {
        self.sealer.sent().await
    }
}

/// Takes away the sealer of a membership that cannot be taken up.
pub(crate) async fn sweep(options: &Options) -> Result<()> {
    PacketSealer::sweep(options).await
}

impl Ends {
    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.push(tokio::spawn(task).abort_handle());
    }
}

/// What others know of the sealed link.
#[derive(Debug, Clone, Default)]
struct Links {
    link: watch::Sender<Option<SealedLink>>,
    /// Its name and MTU.
    named: watch::Sender<Option<(String, Mtu)>>,
}

impl Links {
    /// Whether it is another link.
    fn tell(&self, sealer: &PacketSealer) -> bool {
        update(&self.named, Some(sealer.named()));
        update(&self.link, Some(sealer.link()))
    }
}

async fn open(options: &Options, facts: Facts) -> Opened {
    PacketSealer::open(options, facts).await.map(Arc::new).map_err(|error| whole(&error))
}

/// Tries until something seals.
async fn retry(
    options: &Options,
    facts: Facts,
    opens: &watch::Sender<Opened>,
) -> Arc<PacketSealer> {
    loop {
        sleep(RETRY).await;
        let opened = open(options, facts).await;
        let _ = opens.send_replace(opened.clone());
        if let Ok(sealer) = opened {
            tracing::info!("this node can seal now");
            return sealer;
        }
    }
}

/// Looks after the sealer.
async fn keep(sealer: Arc<PacketSealer>, links: Links, probes: Arc<probe::Handle>) {
    tokio::join!(keep_link(Arc::clone(&sealer), links), look_at_usage(sealer, probes));
}

/// Keeps the sealer as it should be.
async fn keep_link(sealer: Arc<PacketSealer>, links: Links) {
    let mut said = String::new();
    loop {
        sleep(KEEP).await;
        match sealer.heal().await {
            Ok(false) => {}
            Ok(true) => {
                tracing::warn!("healed the encryption backend, which someone else had changed");
                if links.tell(&sealer) {
                    // The name is the same, the link behind it is not.
                    links.named.send_replace(Some(sealer.named()));
                }
            }
            Err(error) => {
                let error = whole(&error);
                if said != error {
                    tracing::warn!(error, "cannot heal the encryption backend");
                }
                said = error;
                continue;
            }
        }
        said.clear();
    }
}

/// Says to which peers tasks send: what fits the way there matters then.
async fn look_at_usage(sealer: Arc<PacketSealer>, probes: Arc<probe::Handle>) {
    let mut before: BTreeMap<NodeNumber, Usage> = BTreeMap::new();
    loop {
        sleep(LOOK).await;
        let now = sealer.usage().await;
        let is_busy = |peer: &NodeNumber, usage: &Usage| {
            let before = before.get(peer).copied().unwrap_or_default();
            let sent = usage.tx_bytes.saturating_sub(before.tx_bytes);
            let received = usage.rx_bytes.saturating_sub(before.rx_bytes);
            sent > BUSY_BYTES || sent > received.saturating_add(UNANSWERED_BYTES)
        };
        let busy = now.iter().filter(|(peer, usage)| is_busy(peer, usage));
        let busy: BTreeSet<_> = busy.map(|(peer, _)| *peer).collect();
        if !busy.is_empty() {
            probes.busy(busy);
        }
        before = now;
    }
}

/// Keeps the view what the records say.
async fn look_at(
    mut records: watch::Receiver<Arc<RecordSet>>,
    own: NodeNumber,
    view: watch::Sender<Arc<View>>,
) {
    while records.changed().await.is_ok() {
        let new = View::new(own, &records.borrow_and_update());
        view.send_replace(Arc::new(new));
    }
    // Its end would be taken for the end of the records.
    std::future::pending::<()>().await;
}

/// As the keys' ages are told: a restart of meshd does not change it.
fn since_boot() -> Duration {
    Duration::from_nanos(mesh_linux::monotonic_ns())
}

/// Puts endpoints and peers together, and has them installed one after the other.
struct Installer {
    node: NodeNumber,
    sealer: Option<Arc<PacketSealer>>,
    view: watch::Receiver<Arc<View>>,
    /// What was installed last.
    last: Option<Arc<View>>,
    peers: Vec<Peer>,
    keyed: watch::Sender<BTreeMap<NodeNumber, Keyed>>,
    installed: watch::Sender<Revision>,
}

impl Installer {
    /// Goes on by what was installed before.
    fn adopt(&mut self, sealer: Arc<PacketSealer>) {
        let restored = sealer.tables();
        self.last = restored.as_ref().map(|tables| {
            Arc::new(View {
                ingress: tables.ingress,
                endpoints: tables.endpoints.clone(),
                ..View::default()
            })
        });
        self.peers = restored.map(|tables| tables.peers).unwrap_or_default();
        self.keyed.send_replace(keyed(&self.peers));
        self.sealer = Some(sealer);
    }

    async fn run(mut self, mut asked: mpsc::Receiver<Peers>, mut opened: watch::Receiver<Opened>) {
        self.view.mark_changed();
        let mut again = None;
        loop {
            let due = async {
                match again {
                    Some(at) => sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                // Somebody waits for these.
                Some(Peers { peers, done }) = asked.recv() => {
                    let _ = done.send(self.install(Some(peers)).await);
                    continue;
                }
                Ok(()) = opened.changed() => {
                    let opened = opened.borrow_and_update().clone();
                    let Ok(sealer) = opened else { continue };
                    self.adopt(sealer);
                }
                Ok(()) = self.view.changed() => {
                    if !self.is_known(&self.view.borrow()) {
                        let soon = Instant::now() + GATHER;
                        again = Some(again.map_or(soon, |at: Instant| at.min(soon)));
                        continue;
                    }
                }
                () = due => {}
            }
            again = match self.install(None).await {
                Ok(()) => None,
                Err(error) => {
                    let error = whole(&error);
                    tracing::warn!(error, "endpoints of encrypted networks are not installed yet");
                    Some(Instant::now() + AGAIN)
                }
            };
        }
    }

    /// Whether the endpoints of this view are installed.
    fn is_known(&self, view: &View) -> bool {
        self.last.as_ref().is_some_and(|last| last.says_the_same(view))
    }

    /// Installs what the records say now, with these peers or the ones before.
    async fn install(&mut self, peers: Option<Vec<Peer>>) -> Result<()> {
        let view = Arc::clone(&self.view.borrow_and_update());
        // The kept records could not be read: what is installed is better than nothing.
        let blind = view.revision == Revision::MIN && self.last.is_some();
        if let Some(sealer) = &self.sealer
            && (peers.is_some() || !(self.is_known(&view) || blind))
        {
            let peers = peers.unwrap_or_else(|| self.peers.clone());
            let known = if blind { self.last.as_ref().unwrap_or(&view) } else { &view };
            sealer.install(known.tables(self.node, peers.clone())).await?;
            update(&self.keyed, keyed(&peers));
            self.peers = peers;
        }
        if !blind {
            update(&self.installed, view.revision);
            self.last = Some(view);
        }
        Ok(())
    }
}
