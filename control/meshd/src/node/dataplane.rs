//! Drives the kernel: one thread of its own around the engine. A round after every change of the
//! records, with every attachment, and on a timer in any case. The revision is acknowledged
//! when a round over its records left nothing undone.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use ipnetwork::IpNetwork;
use mesh_control::store::NODE_LOCAL_RANGE;
use mesh_dataplane::{Answers, PublishedPort};
use mesh_executor::contract::{write_atomic, write_unsynced};
use mesh_linux::{
    Balancer, Engine, EngineConfig, Lease, MapSizes, Missing, PublishOn, Report, monotonic_ns,
    obstacles,
};
use mesh_metrics::list;
use mesh_types::{
    NodeNumber, Revision, ServiceId, TaskId, load::LoadsResponse, net::Mtu, record::RecordSet,
    task::InterfaceSpec, whole,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, MissedTickBehavior, timeout},
};

use super::sealed::ForEngine;
use crate::{
    gossip::update,
    options::{self, Options},
    rpc::messages::CounterValue,
};

/// A round if one is due: what was corrupted heals within this time, twice over.
const TICK: Duration = Duration::from_secs(1);
/// After a round that left something undone the next ones come sooner: what stood in the way (a
/// program that the kernel is still letting go of, say) is often gone in a moment.
const RETRY: Duration = Duration::from_millis(100);
/// See [`Handle::expect_attach`].
const EXPECTED_WITHIN: Duration = Duration::from_millis(10);
/// Rounds in a row that come so soon.
const RETRIES_MAX: u32 = 5;
/// The rules of the host's firewalls are looked at so often, and sooner if nftables has changed.
const FIREWALLS_EVERY: Duration = Duration::from_secs(60);
const FIREWALLS_CHANGED: Duration = Duration::from_secs(5);
/// Who makes a node of this machine waits so long to hear of them.
const LOOK_MAX: Duration = Duration::from_secs(3);
/// What is said of nodes that an earlier release made.
const ONE_LINK: &str = "published ports answer on the underlay's link alone, as before this \
    node's upgrade: set `publish_on` in meshd.toml to `all`, or to links and addresses";
/// What is said where the kernel does not ask us.
const UNGUARDED: &str = "programs that bind a published port are not told that it is in use, and \
    hear of nobody there";
/// What is said where the kernel may choose a published port.
const UNRESERVED: &str = "programs that ask for any port may be given a published one, and hear of \
    nobody there";
/// What is said where it cannot be seen who has a port.
const UNSEEN: &str = "new published ports may not answer on this node, since it cannot be seen \
    whether programs have them";
/// What is said where IPVS was asked for, and does not serve.
const NO_IPVS: &str = "published ports are balanced by eBPF until IPVS can do it";
/// Which leases hold, for the next daemon.
const LEASES: &str = "leases.json";
/// Who has published ports here, also after the next start of the machine.
const PORTS: &str = "ports.json";

/// What [`PORTS`] holds.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct KeptPorts {
    publish_on: PublishOn,
    ports: Vec<PublishedPort>,
}

/// That of the releases that kept none.
impl Default for KeptPorts {
    fn default() -> Self {
        Self { publish_on: PublishOn::Uplink, ports: Vec::new() }
    }
}

/// What the engine needs to know of its node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Facts {
    /// Its number.
    pub(crate) node: NodeNumber,
    /// Where its tunnels end.
    pub(crate) vtep: IpAddr,
    /// VXLAN's UDP port.
    pub(crate) vxlan_port: u16,
    /// Published ports answer on all links where the operator names none.
    pub(crate) publishes_everywhere: bool,
}

/// A task to plug in.
struct Attach {
    task: TaskId,
    netns: PathBuf,
    interfaces: Vec<InterfaceSpec>,
    done: oneshot::Sender<Result<()>>,
}

enum Request {
    Attach(Attach),
    Held { task: TaskId, netns: PathBuf, done: oneshot::Sender<Vec<InterfaceSpec>> },
    Close { task: TaskId, done: oneshot::Sender<Result<()>> },
    Detach { task: TaskId, done: oneshot::Sender<Result<()>> },
    Counters { done: oneshot::Sender<Vec<CounterValue>> },
    Loads { service: ServiceId, done: oneshot::Sender<LoadsResponse> },
    Teardown { done: oneshot::Sender<Result<()>> },
}

/// The driver, for the rest of the node.
#[derive(Debug, Clone)]
pub(crate) struct Handle {
    requests: mpsc::Sender<Request>,
    expected: watch::Sender<()>,
    applied: watch::Receiver<Revision>,
    host_routes: watch::Receiver<BTreeSet<IpNetwork>>,
    underlay_mtu: watch::Receiver<Mtu>,
    flows: watch::Receiver<(u64, u64)>,
    held_ports: watch::Receiver<BTreeMap<String, String>>,
    advice: watch::Receiver<Vec<String>>,
    ipvs: watch::Receiver<Option<String>>,
}

impl Handle {
    /// What the operator should look at on this machine.
    pub(crate) fn advice(&self) -> watch::Receiver<Vec<String>> {
        self.advice.clone()
    }

    /// The name of IPVS's namespace, while that balances published ports.
    pub(crate) fn ipvs(&self) -> watch::Receiver<Option<String>> {
        self.ipvs.clone()
    }

    /// Waits until the machine was looked at, but not for long.
    pub(crate) async fn looked(&self) {
        let _ = timeout(LOOK_MAX, self.advice.clone().changed()).await;
    }

    /// How far the kernel is.
    pub(crate) fn applied(&self) -> watch::Receiver<Revision> {
        self.applied.clone()
    }

    /// The host's own addresses and routes.
    pub(crate) fn host_routes(&self) -> watch::Receiver<BTreeSet<IpNetwork>> {
        self.host_routes.clone()
    }

    /// Entries of the flow table, and how many it has room for.
    pub(crate) fn flows(&self) -> &watch::Receiver<(u64, u64)> {
        &self.flows
    }

    /// Published ports that programs of this machine had first, as `22/tcp`, and the program.
    pub(crate) fn held_ports(&self) -> watch::Receiver<BTreeMap<String, String>> {
        self.held_ports.clone()
    }

    /// The MTU of the underlay.
    pub(crate) fn underlay(&self) -> watch::Receiver<Mtu> {
        self.underlay_mtu.clone()
    }

    /// The MTU of the underlay now.
    pub(crate) fn underlay_mtu(&self) -> Mtu {
        *self.underlay_mtu.borrow()
    }

    async fn ask<T>(&self, make: impl FnOnce(oneshot::Sender<T>) -> Request) -> Result<T> {
        let (done, answer) = oneshot::channel();
        let stopped = || anyhow!("the data plane driver has stopped");
        self.requests.send(make(done)).await.map_err(|_| stopped())?;
        answer.await.map_err(|_| stopped())
    }

    /// While the result is held, an attach is about to follow its own records. Their round gives it
    /// a moment to go first: it would else wait for that round, and then for its own.
    pub(crate) fn expect_attach(&self) -> impl Send + use<> {
        self.expected.subscribe()
    }

    /// Plugs a task in. When it returns its interfaces carry traffic.
    pub(crate) async fn attach(
        &self,
        task: TaskId,
        netns: PathBuf,
        interfaces: Vec<InterfaceSpec>,
    ) -> Result<()> {
        self.ask(|done| Request::Attach(Attach { task, netns, interfaces, done })).await?
    }

    /// The interfaces that a task has in this namespace, from this daemon or an earlier one.
    pub(crate) async fn held(&self, task: TaskId, netns: &Path) -> Result<Vec<InterfaceSpec>> {
        self.ask(|done| Request::Held { task, netns: netns.to_owned(), done }).await
    }

    /// Gives new flows of a task to others from now on. One that is not plugged in is fine.
    pub(crate) async fn close(&self, task: TaskId) -> Result<()> {
        self.ask(|done| Request::Close { task, done }).await?
    }

    /// Unplugs a task. One that is not plugged in is fine.
    pub(crate) async fn detach(&self, task: TaskId) -> Result<()> {
        self.ask(|done| Request::Detach { task, done }).await?
    }

    /// The counters of the programs.
    pub(crate) async fn counters(&self) -> Result<Vec<CounterValue>> {
        self.ask(|done| Request::Counters { done }).await
    }

    /// The flows that this node has given to the backends of a service.
    pub(crate) async fn loads(&self, service: ServiceId) -> Result<LoadsResponse> {
        self.ask(|done| Request::Loads { service, done }).await
    }

    /// Removes everything of ours from the kernel; the driver ends.
    pub(crate) async fn teardown(&self) -> Result<()> {
        self.ask(|done| Request::Teardown { done }).await?
    }
}

/// Opens the engine and starts driving it.
///
/// # Errors
/// What the machine lacks, before anything is changed.
pub(crate) async fn start(
    options: &Options,
    facts: Facts,
    records: watch::Receiver<Arc<RecordSet>>,
    withdrawn: watch::Receiver<BTreeSet<NodeNumber>>,
    sealed: ForEngine,
) -> Result<Handle> {
    let config = engine_config(options, facts);
    let leases_file = options.state_dir.join(LEASES);
    let ports_file = options.state_dir.join(PORTS);
    let (requests, received) = mpsc::channel(64);
    let (applied, applied_watched) = watch::channel(Revision::MIN);
    let (host_routes, host_routes_watched) = watch::channel(BTreeSet::new());
    let (mtu, mtu_watched) = watch::channel(Mtu::ETHERNET);
    let (flows, flows_watched) = watch::channel((0, 0));
    let (held_ports, held_watched) = watch::channel(BTreeMap::new());
    let publish_on = config.publish_on.clone();
    let (advice, advice_watched) = watch::channel(Vec::new());
    let (ipvs, ipvs_watched) = watch::channel(None);
    let ipvs_netns = options.ipvs_netns.clone();
    let balancer = match options.balancer {
        options::Balancer::Ebpf => Balancer::Ebpf,
        options::Balancer::Ipvs => Balancer::Ipvs,
    };
    let expected = watch::Sender::new(());
    let expected_here = expected.clone();
    let (opened, open) = oneshot::channel();
    std::thread::Builder::new()
        .name("dataplane".into())
        .spawn(move || {
            let runtime = match tokio::runtime::Builder::new_current_thread().enable_time().build()
            {
                Ok(runtime) => runtime,
                Err(error) => {
                    let _ = opened.send(Err(error.into()));
                    return;
                }
            };
            let engine = match open_engine(config) {
                Ok(engine) => engine,
                Err(error) => {
                    let _ = opened.send(Err(error));
                    return;
                }
            };
            let mut driver = Driver {
                engine,
                expected: expected_here,
                leases: read_kept(&leases_file),
                leases_file,
                ports: read_kept(&ports_file),
                ports_file,
                held_ports,
                records,
                withdrawn,
                sealed,
                applied,
                host_routes,
                mtu,
                flows,
                complaints: BTreeMap::new(),
                firewalls: None,
                last_look: None,
                publish_on,
                advice,
                ipvs,
                ipvs_netns,
                without_ipvs: None,
                undone: 0,
            };
            driver.engine.set_balancer(balancer);
            driver.engine.restore(driver.leases.values().cloned().collect());
            driver
                .engine
                .restore_ports(driver.ports.ports.iter().cloned(), &driver.ports.publish_on);
            driver.held_ports.send_replace(driver.held());
            runtime.block_on(async move {
                driver.look();
                let _ = opened.send(Ok(()));
                driver.run(received).await;
            });
        })
        .context("starting the data plane's thread")?;
    open.await.context("the data plane's thread died")??;
    Ok(Handle {
        requests,
        expected,
        applied: applied_watched,
        host_routes: host_routes_watched,
        underlay_mtu: mtu_watched,
        flows: flows_watched,
        held_ports: held_watched,
        advice: advice_watched,
        ipvs: ipvs_watched,
    })
}

fn engine_config(options: &Options, facts: Facts) -> EngineConfig {
    let unchosen = if facts.publishes_everywhere { PublishOn::All } else { PublishOn::Uplink };
    EngineConfig {
        node: facts.node,
        vtep: facts.vtep,
        uplink: options.uplink.clone(),
        publish_on: options.publish_on.clone().unwrap_or(unchosen),
        pin_dir: options.pin_dir.clone(),
        ipvs_netns: options.ipvs_netns.clone(),
        vxlan_port: facts.vxlan_port,
        esp_port: options.esp_port,
        via_device: options.vxlan_via_device,
        force_clsact: false,
        gateway_range: NODE_LOCAL_RANGE,
        maps: MapSizes { flows: options.conntrack_entries, ..MapSizes::default() },
    }
}

/// Removes everything of ours from the kernel, for a node that is not up. Its own address may be
/// gone.
pub(crate) async fn sweep(options: &Options, facts: Facts) -> Result<()> {
    let config = engine_config(options, facts);
    let files = [LEASES, PORTS].map(|name| options.state_dir.join(name));
    let swept = tokio::task::spawn_blocking(move || {
        bpffs(&config)?;
        let mut engine = Engine::open_anywhere(config).context("opening the data plane")?;
        let leases: BTreeMap<TaskId, Lease> = read_kept(&files[0]);
        engine.restore(leases.into_values().collect());
        let report = tokio::runtime::Handle::current().block_on(engine.teardown());
        nothing_left(report, &files)
    });
    swept.await.context("taking down the data plane")?
}

fn bpffs(config: &EngineConfig) -> Result<()> {
    let mounted = mesh_linux::ensure_bpffs(&config.pin_dir);
    mounted.map(drop).with_context(|| format!("no bpffs for {}", config.pin_dir.display()))
}

/// What remains of a teardown: no lease, and what the kernel kept is an error.
fn nothing_left(report: Report, kept: &[PathBuf]) -> Result<()> {
    for file in kept {
        let _ = std::fs::remove_file(file);
    }
    let failures: Vec<String> = report.failures.into_iter().map(|f| f.message).collect();
    anyhow::ensure!(failures.is_empty(), "left in the kernel: {}", failures.join("; "));
    Ok(())
}

fn open_engine(config: EngineConfig) -> Result<Engine> {
    bpffs(&config)?;
    Engine::open(config).context("opening the data plane")
}

/// What an earlier daemon kept. Without it the agent attaches every running task again, and who has
/// which port is looked up anew: that costs a moment of traffic at most.
fn read_kept<T: DeserializeOwned + Default>(path: &Path) -> T {
    let bytes = std::fs::read(path).unwrap_or_default();
    // Empty: a power cut came before it was written.
    if bytes.is_empty() {
        return T::default();
    }
    serde_json::from_slice(&bytes).unwrap_or_else(|error| {
        tracing::error!(path = %path.display(), %error, "what was kept cannot be read");
        T::default()
    })
}

/// Keeps it for the next daemon, by one of the two ways to replace a file; whether that worked.
fn keep(path: &Path, what: &impl Serialize, write: fn(&Path, &[u8]) -> io::Result<()>) -> bool {
    let kept = serde_json::to_vec(what)
        .map_err(anyhow::Error::from)
        .and_then(|bytes| Ok(write(path, &bytes)?));
    if let Err(error) = &kept {
        tracing::error!(path = %path.display(), error = %whole(error), "this is not kept");
    }
    kept.is_ok()
}

/// What a look found, once it ends.
async fn seen(look: &mut Option<oneshot::Receiver<Vec<Missing>>>) -> Vec<Missing> {
    let Some(running) = look else { return std::future::pending().await };
    let found = running.await.unwrap_or_default();
    *look = None;
    found
}

struct Driver {
    engine: Engine,
    /// Has a receiver for each attach that is expected.
    expected: watch::Sender<()>,
    leases: BTreeMap<TaskId, Lease>,
    leases_file: PathBuf,
    /// Who has published ports, as it is kept.
    ports: KeptPorts,
    ports_file: PathBuf,
    held_ports: watch::Sender<BTreeMap<String, String>>,
    records: watch::Receiver<Arc<RecordSet>>,
    /// Nodes whose data path is silent.
    withdrawn: watch::Receiver<BTreeSet<NodeNumber>>,
    sealed: ForEngine,
    applied: watch::Sender<Revision>,
    host_routes: watch::Sender<BTreeSet<IpNetwork>>,
    mtu: watch::Sender<Mtu>,
    /// Entries of the flow table and their maximum.
    flows: watch::Sender<(u64, u64)>,
    /// What failed and since when, so that the log says a thing once.
    complaints: BTreeMap<String, Instant>,
    /// A look at the host's firewalls that goes on; when the last one began, and at which
    /// generation of the rules.
    firewalls: Option<oneshot::Receiver<Vec<Missing>>>,
    last_look: Option<(Instant, Option<u32>)>,
    publish_on: PublishOn,
    /// What the operator should look at.
    advice: watch::Sender<Vec<String>>,
    /// See [`Handle::ipvs`]; and the name, whether or not it balances.
    ipvs: watch::Sender<Option<String>>,
    ipvs_netns: String,
    /// Why it does not, as of the last round.
    without_ipvs: Option<String>,
    /// Rounds in a row that left something undone.
    undone: u32,
}

impl Driver {
    async fn run(mut self, mut requests: mpsc::Receiver<Request>) {
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // What came behind a batch of tasks.
        let mut next = None;
        // Since the last tick. Rounds in between take the kernel's news, and do not look.
        let mut busy = false;
        loop {
            let was_busy = std::mem::replace(&mut busy, true);
            let request = async {
                match next.take() {
                    Some(request) => Some(request),
                    None => requests.recv().await,
                }
            };
            tokio::select! {
                request = request => match request {
                    None => return,
                    Some(Request::Teardown { done }) => {
                        let _ = done.send(self.teardown().await);
                        return;
                    }
                    Some(Request::Attach(first)) => {
                        next = self.attach_waiting(first, &mut requests).await;
                    }
                    Some(Request::Detach { task, done }) => {
                        let mut batch = vec![(task, done)];
                        next = loop {
                            match requests.try_recv() {
                                Ok(Request::Detach { task, done }) => batch.push((task, done)),
                                other => break other.ok(),
                            }
                        };
                        self.detach(batch).await;
                    }
                    Some(request) => self.serve(request).await,
                },
                // Who writes the records ends before the driver does: a teardown still comes then.
                Ok(()) = self.records.changed() => {
                    if next.is_none() && self.expected.receiver_count() > 0 {
                        next = match timeout(EXPECTED_WITHIN, requests.recv()).await {
                            Ok(Some(Request::Attach(first))) => {
                                self.attach_waiting(first, &mut requests).await
                            }
                            other => other.ok().flatten(),
                        };
                    }
                    self.round().await;
                }
                Ok(()) = self.withdrawn.changed() => self.round().await,
                () = self.sealed.changed() => self.round().await,
                found = seen(&mut self.firewalls) => self.advise(found),
                _ = tick.tick() => {
                    busy = false;
                    if was_busy || self.undone > 0 || self.engine.is_round_due() {
                        self.round().await;
                        self.look();
                    }
                    self.collect();
                }
            }
            if (1..=RETRIES_MAX).contains(&self.undone) {
                tick.reset_after(RETRY);
            }
        }
    }

    async fn serve(&mut self, request: Request) {
        match request {
            Request::Held { task, netns, done } => {
                let held = self.leases.get(&task).filter(|held| held.path == netns);
                let _ = done.send(held.map(|held| held.interfaces.clone()).unwrap_or_default());
            }
            Request::Close { task, done } => {
                let _ = done.send(self.close(task).await);
            }
            Request::Counters { done } => {
                let counters =
                    self.engine.counters().into_iter().map(|(counter, value)| CounterValue {
                        name: counter.name().to_owned(),
                        value,
                        is_drop: counter.is_drop(),
                    });
                // Not the programs' own: what was changed by hand, and came back.
                let healed = CounterValue {
                    name: "healed".to_owned(),
                    value: self.engine.healed(),
                    is_drop: false,
                };
                let _ = done.send(counters.chain([healed]).collect());
            }
            Request::Loads { service, done } => {
                let records = Arc::clone(&self.records.borrow());
                let clear = self.withdrawn.borrow().clone();
                let missed = [&clear, &self.sealed.withdrawn.borrow().clone()];
                let _ = done.send(super::loads::count(&self.engine, &records, missed, service));
            }
            Request::Attach(_) | Request::Detach { .. } | Request::Teardown { .. } => {}
        }
    }

    /// Plugs in one, and all right behind it. Gives the request that came after those.
    async fn attach_waiting(
        &mut self,
        first: Attach,
        requests: &mut mpsc::Receiver<Request>,
    ) -> Option<Request> {
        let mut batch = vec![first];
        let next = loop {
            match requests.try_recv() {
                Ok(Request::Attach(more)) => batch.push(more),
                other => break other.ok(),
            }
        };
        self.attach(batch).await;
        next
    }

    /// Plugs in all who wait for it, by one round.
    async fn attach(&mut self, batch: Vec<Attach>) {
        if self.is_blind() {
            for Attach { task, netns, interfaces, done } in batch {
                let held = self.leases.get(&task);
                // Plugged in by an earlier daemon, and nothing was taken away since.
                let holds =
                    held.is_some_and(|held| held.path == netns && held.interfaces == interfaces);
                let lost = "this node's records are lost, and no manager has sent them anew yet";
                let _ = done.send(if holds { Ok(()) } else { Err(anyhow!(lost)) });
            }
            return;
        }
        // It programs everything, like a round.
        self.tell_engine();
        let (who, wanted): (Vec<_>, Vec<_>) = batch
            .into_iter()
            .map(|Attach { task, netns, interfaces, done }| ((task, done), (netns, interfaces)))
            .unzip();
        let plugged = self.engine.attach_all(&wanted).await;
        for ((task, done), plugged) in who.into_iter().zip(plugged) {
            let plugged = plugged.map(|lease| drop(self.leases.insert(task, lease)));
            let _ = done.send(plugged.map_err(anyhow::Error::from));
        }
        // Nobody waits for this: an attachment that a crash takes from here is made again.
        self.keep_leases();
    }

    /// Unplugs all who wait for it, by one round.
    async fn detach(&mut self, batch: Vec<(TaskId, oneshot::Sender<Result<()>>)>) {
        let leases: Vec<_> =
            batch.iter().filter_map(|(task, _)| self.leases.remove(task)).collect();
        if !leases.is_empty() {
            let report = self.engine.detach_all(&leases).await;
            self.judge(report);
            // Before the answer: the next daemon would plug them in again, for nobody.
            self.keep_leases();
        }
        for (_, done) in batch {
            let _ = done.send(Ok(()));
        }
    }

    async fn close(&mut self, task: TaskId) -> Result<()> {
        let Some(lease) = self.leases.get_mut(&task) else { return Ok(()) };
        lease.closed = true;
        let lease = lease.clone();
        let report = self.engine.close(&lease).await;
        self.keep_leases();
        anyhow::ensure!(self.judge(report), "the kernel is not as desired; see the log");
        Ok(())
    }

    fn keep_leases(&self) {
        // They end with a power cut.
        keep(&self.leases_file, &self.leases, write_unsynced);
    }

    /// Published ports that programs had first.
    fn held(&self) -> BTreeMap<String, String> {
        let held = self.engine.ports().filter(|port| port.answers == Answers::Nowhere);
        let named = |held: &PublishedPort| {
            (format!("{}/{}", held.port, held.protocol), held.program.clone().unwrap_or_default())
        };
        held.map(named).collect()
    }

    /// Tells of them, if they are others.
    fn tell_held(&self) {
        let held = self.held();
        for (port, program) in &held {
            if !self.held_ports.borrow().contains_key(port) {
                tracing::warn!(
                    reason = %format!("{program} had {port} first"),
                    "a published port does not answer on this node"
                );
            }
        }
        update(&self.held_ports, held);
    }

    /// Tells who balances, and why not IPVS, if that changed.
    fn tell_balancer(&mut self) {
        let serves = self.engine.balancer() == Balancer::Ipvs;
        if serves && self.ipvs.borrow().is_none() {
            tracing::info!("IPVS balances published ports");
        }
        update(&self.ipvs, serves.then(|| self.ipvs_netns.clone()));
        let why = self.engine.without_ipvs();
        if why != self.without_ipvs {
            // The advice is out of date.
            (self.without_ipvs, self.last_look) = (why, None);
        }
    }

    /// Keeps who has published ports, if that changed.
    fn keep_ports(&mut self) {
        if self.engine.ports().eq(&self.ports.ports) && self.publish_on == self.ports.publish_on {
            return;
        }
        let ports = self.engine.ports().cloned().collect();
        let ports = KeptPorts { publish_on: self.publish_on.clone(), ports };
        if keep(&self.ports_file, &ports, write_atomic) {
            self.ports = ports;
        }
    }

    /// Reads what the host is like.
    fn look(&mut self) {
        match self.engine.underlay() {
            Ok(underlay) => {
                self.mtu
                    .send_if_modified(|mtu| std::mem::replace(mtu, underlay.mtu) != underlay.mtu);
            }
            Err(why) => self.complain(format!("the underlay: {why}")),
        }
        match self.engine.host_routes() {
            Ok(routes) => {
                self.host_routes.send_if_modified(|known| {
                    let changed = *known != routes;
                    *known = routes;
                    changed
                });
            }
            Err(error) => self.complain(format!("the host's routes: {error}")),
        }
    }

    /// There are tasks, and no records: the kept ones could not be read. What the kernel holds is
    /// better than nothing until a manager sends them.
    fn is_blind(&self) -> bool {
        !self.leases.is_empty() && self.records.borrow().revision == Revision::MIN
    }

    async fn round(&mut self) {
        if self.is_blind() {
            self.complain(
                "the kept records are lost: nothing heals until managers send them".into(),
            );
            return;
        }
        // Before they are read: what changes meanwhile makes another round.
        self.records.mark_unchanged();
        self.withdrawn.mark_unchanged();
        self.sealed.mark_unchanged();
        let revision = self.tell_engine();
        let began = std::time::Instant::now();
        let report = self.engine.round().await;
        let converged = self.judge(report);
        self.tell_held();
        self.tell_balancer();
        list::RECONCILER_SECONDS.observe_since(&["dataplane"], began);
        list::RECONCILER_ROUNDS.count(&["dataplane", if converged { "done" } else { "undone" }]);
        self.undone = if converged { 0 } else { self.undone.saturating_add(1) };
        if converged {
            self.applied
                .send_if_modified(|applied| std::mem::replace(applied, revision) != revision);
        }
        // Published ports, and the addresses that tasks go out by, are among the records.
        if revision != Revision::MIN {
            // Nobody waits for the disk.
            self.keep_ports();
            self.look_for_advice();
        }
    }

    /// Gives the engine all that it goes by; the records' revision.
    fn tell_engine(&mut self) -> Revision {
        let records = Arc::clone(&self.records.borrow());
        let revision = records.revision;
        self.engine.set_records(records);
        self.engine.set_withdrawn(self.withdrawn.borrow().clone());
        self.engine.set_sealed(self.sealed.link.borrow().clone());
        self.engine.set_withdrawn_sealed(self.sealed.withdrawn.borrow().clone());
        self.engine.set_path_mtu(self.sealed.path_mtu.borrow().clone());
        revision
    }

    /// Logs what a round did; whether it left nothing undone.
    fn judge(&mut self, report: Report) -> bool {
        if report.healed > 0 {
            tracing::warn!(
                healed = report.healed,
                objects = report.applied.join("; "),
                "healed kernel state that someone else had changed"
            );
        }
        let converged = report.is_converged();
        for failure in report.failures {
            self.complain(failure.message);
        }
        self.complaints.retain(|_, since| since.elapsed() < Duration::from_secs(60));
        converged
    }

    fn complain(&mut self, what: String) {
        self.complaints.entry(what).or_insert_with_key(|what| {
            tracing::warn!(reason = %what, "kernel state is not as desired");
            Instant::now()
        });
    }

    /// Has a look now and then at what the operator should know.
    fn look_for_advice(&mut self) {
        let rules = self.engine.rules_generation();
        let is_fresh = |(at, seen): (Instant, _)| {
            at.elapsed() < if seen == rules { FIREWALLS_EVERY } else { FIREWALLS_CHANGED }
        };
        if self.firewalls.is_some() || self.last_look.is_some_and(is_fresh) {
            return;
        }
        self.last_look = Some((Instant::now(), rules));
        let ranges = self.engine.gateway_ranges();
        let unheard = self.engine.look_for_unheard();
        let (done, found) = oneshot::channel();
        // Beside the rounds: some hosts have rules by the ten thousands.
        let look = std::thread::Builder::new().name("firewalls".into()).spawn(move || {
            let _ = done.send(obstacles(&ranges).into_iter().chain(unheard()).collect());
        });
        self.firewalls = look.is_ok().then_some(found);
    }

    /// Says each thing once.
    fn advise(&mut self, found: Vec<Missing>) {
        let found = found.iter().map(|Missing { what, remedy }| format!("{what}: {remedy}"));
        let one_link = self.publish_on == PublishOn::Uplink && self.engine.could_publish_on_more();
        let unguarded = self.engine.unguarded().map(|why| format!("{UNGUARDED}: {why}"));
        let unseen = self.engine.unseen().map(|why| format!("{UNSEEN}: {why}"));
        let own = one_link.then(|| ONE_LINK.to_owned()).into_iter();
        let unreserved = self.engine.unreserved().map(|why| format!("{UNRESERVED}: {why}"));
        let no_ipvs = self.without_ipvs.iter().map(|why| format!("{NO_IPVS}: {why}"));
        let own = own.chain(no_ipvs).chain(unguarded).chain(unreserved).chain(unseen);
        let advice: Vec<_> = own.chain(found).collect();
        for reason in advice.iter().filter(|what| !self.advice.borrow().contains(what)) {
            tracing::warn!(reason, "this machine needs a look");
        }
        self.advice.send_replace(advice);
    }

    fn collect(&mut self) {
        self.engine.collect_flows(monotonic_ns());
        self.flows.send_replace(self.engine.flows());
    }

    async fn teardown(self) -> Result<()> {
        nothing_left(self.engine.teardown().await, &[self.leases_file, self.ports_file])
    }
}
