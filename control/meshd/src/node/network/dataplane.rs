//! The data plane's driver, which runs the `Engine` on a thread of its own.
//!
//! It reconciles the kernel's state after every change of the records, for every attach, and on a
//! timer. It acknowledges a revision once the kernel's state matches that revision's records.

mod advice;
mod driver;
mod held_ports;
mod name_gate;
mod state_file;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use mesh_control::model::GatewayRange;
use mesh_dataplane::{
    Family,
    eject::BackendKey,
    floating::election::Sites,
    ports::{Publisher, Shortage},
};
use mesh_linux::{Engine, EngineConfig, HostRoutes, Lease, PublishOn, Report};
use mesh_types::{
    NodeNumber, Revision, ServiceId, TaskId,
    load::{Fault, LoadsResponse},
    multicast::Groups,
    net::Mtu,
    task::InterfaceSpec,
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, sleep, timeout},
};

pub(crate) use self::driver::{Loaded, load, start};
use self::state_file::{LEASES, PORTS, read_persisted};
use super::{
    encryption::ForEngine,
    entrances::Entrances,
    records::{AllRecords, Generation},
};
use crate::{
    node::base::{damaged, persist::Settings},
    options::Options,
    rpc::messages::CounterValue,
};

/// The multicast groups that each peer has reported, and when.
pub(crate) type GroupReports = BTreeMap<NodeNumber, (Groups, Instant)>;

/// How long `swarm init` and `swarm join` wait for the first check of this machine for problems,
/// such as blocking firewall rules.
const FIRST_ADVICE_TIMEOUT: Duration = Duration::from_secs(3);

/// How often a task with a reused address asks whether that is swept.
const SWEEP_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The node number that the data plane uses while the node is in no cluster.
pub(crate) const STANDALONE_NODE: NodeNumber = NodeNumber::MIN;

/// The settings of a cluster member that the data plane needs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Facts {
    /// The node's number.
    pub(crate) node: NodeNumber,
    /// The node's tunnel endpoint.
    pub(crate) vtep: IpAddr,
    /// VXLAN's UDP port.
    pub(crate) vxlan_port: u16,
    /// The address range of the tasks' gateway interfaces (`gw0`).
    pub(crate) gateway_range: GatewayRange,
    /// Whether published ports answer on all interfaces, rather than only the uplink, when
    /// `publish_on` is not set.
    pub(crate) publishes_everywhere: bool,
    /// Whether published ports also answer at local addresses that are assigned to no interface,
    /// such as the addresses of `local` routes.
    pub(crate) publishes_at_routes: bool,
}

impl Facts {
    pub(crate) fn new(node: NodeNumber, settings: &Settings) -> Self {
        Self {
            node,
            vtep: settings.local_vtep(),
            vxlan_port: settings.data_path_port,
            gateway_range: settings.gateway_range,
            publishes_everywhere: settings.publishes_everywhere,
            publishes_at_routes: settings.publishes_at_routes,
        }
    }

    /// Placeholder values for a node without settings. They suffice for a teardown, which finds
    /// kernel objects by their BPF pins and their names.
    pub(crate) fn unknown() -> Self {
        Self {
            node: STANDALONE_NODE,
            vtep: IpAddr::from([0, 0, 0, 0]),
            vxlan_port: 0,
            gateway_range: GatewayRange::default(),
            publishes_everywhere: true,
            publishes_at_routes: true,
        }
    }
}

/// The inputs that the driver watches.
pub(crate) struct Inputs {
    pub(crate) records: AllRecords,
    /// Nodes that do not answer probes on the unencrypted data path.
    pub(crate) withdrawn: watch::Receiver<BTreeSet<NodeNumber>>,
    pub(crate) encryptor: ForEngine,
}

impl Inputs {
    /// Builds the inputs for a node without a membership, which has no tunnels. So all peers that
    /// its records name are withdrawn.
    pub(crate) fn without_peers(records: AllRecords) -> Self {
        let withdrawn = watch::channel(records.peers()).1;
        let encryptor = ForEngine {
            link: watch::channel(None).1,
            withdrawn: withdrawn.clone(),
            path_mtu: watch::channel(BTreeMap::new()).1,
            attached: watch::Sender::default(),
        };
        Self { records, withdrawn, encryptor }
    }
}

/// What the data plane has lately seen.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    /// The uplink's name and index.
    pub(crate) uplink: (String, u32),
    /// The families in which the host has a default route.
    pub(crate) default_routes: BTreeSet<Family>,
    /// A number that changes whenever tasks send or receive packets.
    pub(crate) packets: u64,
    /// The backends that this node has ejected.
    pub(crate) ejected: Vec<(BackendKey, Fault)>,
    /// Whose ports do not fit into the maps. It is at least as new as the applied revision.
    pub(crate) port_shortages: Vec<Shortage>,
}

/// A request to plug a task in.
struct Attach {
    task: TaskId,
    netns: PathBuf,
    interfaces: Vec<InterfaceSpec>,
    /// Gets [`Engine::is_swept`] for the interfaces.
    done: oneshot::Sender<Result<bool>>,
}

enum Request {
    Attach(Attach),
    Held { task: TaskId, netns: PathBuf, done: oneshot::Sender<Vec<InterfaceSpec>> },
    Close { task: TaskId, done: oneshot::Sender<Result<()>> },
    Detach { task: TaskId, done: oneshot::Sender<Result<()>> },
    Counters { done: oneshot::Sender<Vec<CounterValue>> },
    Loads { service: ServiceId, done: oneshot::Sender<LoadsResponse> },
    Converge { done: oneshot::Sender<Result<()>> },
    Stop { done: oneshot::Sender<()> },
    Teardown { done: oneshot::Sender<Result<()>> },
    Metrics { done: oneshot::Sender<()> },
    With(Box<dyn FnOnce(&mut Engine) + Send>),
}

impl Request {
    /// Whether the request changes nothing, and so must not cause a reconciliation round.
    fn is_read_only(&self) -> bool {
        matches!(
            self,
            Self::Counters { .. } | Self::Held { .. } | Self::Loads { .. } | Self::Metrics { .. }
        )
    }
}

/// The handle through which the rest of the daemon sends requests to the data plane's driver and
/// watches its state.
#[derive(Debug, Clone)]
pub(crate) struct Handle {
    requests: mpsc::Sender<Request>,
    expected: watch::Sender<()>,
    applied: watch::Receiver<Revision>,
    applied_local: watch::Receiver<Generation>,
    host_routes: watch::Receiver<HostRoutes>,
    underlay_mtu: watch::Receiver<Mtu>,
    flows: watch::Receiver<(u64, u64)>,
    /// Sends the discovered MTUs of unencrypted paths to the data plane. It lists only the peers
    /// whose path MTU is lower than expected.
    pub(crate) clear_path_mtu: watch::Sender<BTreeMap<NodeNumber, Mtu>>,
    /// A rough count of the packets sent to other nodes: the sum of the BPF counters `to_tunnel`
    /// and `mesh_in`. It is updated only while an unencrypted overlay exists.
    pub(crate) traffic: watch::Receiver<u64>,
    pub(crate) activity: watch::Receiver<Activity>,
    held_ports: watch::Receiver<BTreeMap<String, String>>,
    /// The floating addresses that this node can hold. `None` until it has the cluster's records.
    pub(crate) sites: watch::Receiver<Option<Sites>>,
    pub(crate) entrances: watch::Receiver<Entrances>,
    /// Sends the multicast groups of other nodes to the data plane.
    pub(crate) groups: watch::Sender<GroupReports>,
    /// The peers that the reports of this node's groups keep failing to reach.
    pub(crate) uninformed: watch::Sender<BTreeSet<NodeNumber>>,
    advice: watch::Receiver<Vec<String>>,
    ipvs: watch::Receiver<Option<String>>,
    failure: watch::Receiver<Option<String>>,
    /// The first few reasons why network policy rules were not in force after the last
    /// reconciliation round.
    pub(crate) policy_failures: watch::Receiver<Vec<String>>,
}

impl Handle {
    /// The services whose ports do not fit into the maps, each with the reason and its remedy.
    pub(crate) fn services_without_room(&self) -> Vec<(ServiceId, String)> {
        let of_service = |shortage: &Shortage| match shortage.publisher {
            Publisher::Service(id) => Some((id, shortage.to_string())),
            Publisher::Task(_) => None,
        };
        self.activity.borrow().port_shortages.iter().filter_map(of_service).collect()
    }

    /// Returns the first failure of the last reconciliation round.
    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.borrow().clone()
    }

    /// Watches the problems on this machine that need the operator's attention.
    pub(crate) fn advice(&self) -> watch::Receiver<Vec<String>> {
        self.advice.clone()
    }

    /// Watches the name of the network namespace that IPVS runs in. The value is `None` unless IPVS
    /// balances the published ports.
    pub(crate) fn ipvs(&self) -> watch::Receiver<Option<String>> {
        self.ipvs.clone()
    }

    /// Waits until the machine has first been checked for problems such as blocking firewall rules,
    /// but at most for [`FIRST_ADVICE_TIMEOUT`].
    pub(crate) async fn wait_for_advice(&self) {
        let _ = timeout(FIRST_ADVICE_TIMEOUT, self.advice.clone().changed()).await;
    }

    /// Watches the revision that the kernel has applied.
    pub(crate) fn applied(&self) -> watch::Receiver<Revision> {
        self.applied.clone()
    }

    /// Waits until the kernel has applied this generation of the local store's records, or the
    /// driver has stopped.
    pub(crate) async fn wait_for_local(&self, generation: Generation) {
        let _ = self.applied_local.clone().wait_for(|applied| *applied >= generation).await;
    }

    /// The host's own addresses and routes.
    pub(crate) fn host_routes(&self) -> watch::Receiver<HostRoutes> {
        self.host_routes.clone()
    }

    /// Watches the number of entries in the flow table, and its capacity.
    pub(crate) fn flows(&self) -> &watch::Receiver<(u64, u64)> {
        &self.flows
    }

    /// Watches the published ports that a local program had bound before mesh could publish them.
    /// The map leads from a port such as `22/tcp` to the program's name.
    pub(crate) fn held_ports(&self) -> watch::Receiver<BTreeMap<String, String>> {
        self.held_ports.clone()
    }

    /// Watches the MTU of the underlay.
    pub(crate) fn underlay(&self) -> watch::Receiver<Mtu> {
        self.underlay_mtu.clone()
    }

    /// Returns the current MTU of the underlay.
    pub(crate) fn underlay_mtu(&self) -> Mtu {
        *self.underlay_mtu.borrow()
    }

    async fn ask<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> Request) -> Result<T> {
        let (done, answer) = oneshot::channel();
        let stopped = || anyhow!("the data plane driver has stopped");
        self.requests.send(request(done)).await.map_err(|_| stopped())?;
        answer.await.map_err(|_| stopped())
    }

    /// Tells the driver that new records are about to arrive, followed by an attach that needs
    /// them.
    ///
    /// While the returned guard lives, the driver briefly delays reconciling new records, so that
    /// the attach can go first. Otherwise the attach would wait for two reconciliation rounds: one
    /// for the records, and then its own.
    pub(crate) fn expect_attach(&self) -> impl Send + use<> {
        self.expected.subscribe()
    }

    /// Plugs a task in. The task's interfaces carry traffic when this returns.
    pub(crate) async fn attach(
        &self,
        task: TaskId,
        netns: PathBuf,
        interfaces: Vec<InterfaceSpec>,
    ) -> Result<()> {
        let specs = interfaces.clone();
        let request = |done| Request::Attach(Attach { task, netns, interfaces, done });
        let mut is_swept = self.ask(request).await??;

        // The wait grows with the kernel's table, so it must not hold up the driver.
        while !is_swept {
            sleep(SWEEP_POLL_INTERVAL).await;
            let specs = specs.clone();
            is_swept = self.with_engine(move |engine| engine.is_swept(&specs)).await?;
        }
        Ok(())
    }

    /// Lists the interfaces that this or an earlier daemon gave a task in this namespace.
    pub(crate) async fn held(&self, task: TaskId, netns: &Path) -> Result<Vec<InterfaceSpec>> {
        self.ask(|done| Request::Held { task, netns: netns.to_owned(), done }).await
    }

    /// Takes a task out of load balancing, so that new flows go to its service's other tasks. A
    /// task that is not plugged in is not an error.
    pub(crate) async fn close(&self, task: TaskId) -> Result<()> {
        self.ask(|done| Request::Close { task, done }).await?
    }

    /// Removes a task's interfaces. A task that is not plugged in is not an error.
    pub(crate) async fn detach(&self, task: TaskId) -> Result<()> {
        self.ask(|done| Request::Detach { task, done }).await?
    }

    /// Reads the counters of the BPF programs.
    pub(crate) async fn counters(&self) -> Result<Vec<CounterValue>> {
        self.ask(|done| Request::Counters { done }).await
    }

    /// Counts the flows that this node has sent to each backend of a service.
    pub(crate) async fn loads(&self, service: ServiceId) -> Result<LoadsResponse> {
        self.ask(|done| Request::Loads { service, done }).await
    }

    /// Sets the metrics of the watched backends, unless the driver has stopped.
    pub(crate) async fn collect_metrics(&self) {
        let _ = self.ask(|done| Request::Metrics { done }).await;
    }

    /// Runs a short closure on the data plane's [`Engine`]. The closure may ask for other BPF
    /// programs to be loaded, as tracing does. A reconciliation then follows to load them.
    pub(crate) async fn with_engine<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Engine) -> T + Send + 'static,
    ) -> Result<T> {
        self.ask(|done| Request::With(Box::new(|engine| drop(done.send(work(engine)))))).await
    }

    /// Runs a reconciliation round, and returns its first failure.
    pub(crate) async fn converge(&self) -> Result<()> {
        self.ask(|done| Request::Converge { done }).await?
    }

    /// Stops the driver. The kernel's state and the persisted list of plugged-in tasks remain, for
    /// the next driver to take over.
    pub(crate) async fn stop(&self) {
        // An error means that the driver has stopped already.
        let _ = self.ask(|done| Request::Stop { done }).await;
    }

    /// Removes all of mesh's state from the kernel, and stops the driver.
    pub(crate) async fn teardown(&self) -> Result<()> {
        self.ask(|done| Request::Teardown { done }).await?
    }
}

/// Lists the tasks that were still attached to networks when the data plane's driver last ran.
/// Returns `None` if no task has been attached since the data plane was last torn down.
pub(crate) fn leased(options: &Options) -> Option<Vec<TaskId>> {
    let file = options.state_dir.join(LEASES);
    file.exists().then(|| read_persisted::<BTreeMap<TaskId, Lease>>(&file).into_keys().collect())
}

/// Whether a namespace that still exists has an interface that the managers leased. If the file
/// of leases is damaged, there may be one.
pub(crate) fn serves_cluster(options: &Options) -> bool {
    let file = options.state_dir.join(LEASES);
    let leases: BTreeMap<TaskId, Lease> = match damaged::read_json(&file) {
        Ok(leases) => leases,
        Err(_) => return file.metadata().is_ok_and(|file| file.len() > 0),
    };
    let exists = |lease: &Lease| {
        let file = std::fs::metadata(&lease.path);
        file.is_ok_and(|file| (file.dev(), file.ino()) == (lease.netns.dev, lease.netns.ino))
    };
    leases.values().any(|lease| driver::need_cluster(&lease.interfaces) && exists(lease))
}

fn engine_config(options: &Options, facts: Option<Facts>) -> EngineConfig {
    let Some(facts) = facts else {
        let config = engine_config(options, Some(Facts::unknown())).without_cluster();
        return EngineConfig { encrypt_in_bpf: false, ..config };
    };
    let default_publish_on = match (facts.publishes_everywhere, facts.publishes_at_routes) {
        (true, true) => PublishOn::All,
        (true, false) => PublishOn::Assigned,
        (false, _) => PublishOn::Uplink,
    };
    EngineConfig {
        node: facts.node,
        vtep: facts.vtep,
        uplink: options.uplink.clone(),
        publish_on: options.publish_on.clone().unwrap_or(default_publish_on),
        pin_dir: options.pin_dir.clone(),
        ipvs_netns: options.ipvs_netns.clone(),
        vxlan_port: facts.vxlan_port,
        esp_port: options.esp_port,
        via_device: options.vxlan_via_device,
        copy_dscp: options.copy_dscp,
        encrypt_in_bpf: super::encryption::bpf::is_wanted(options, facts.vtep),
        force_clsact: false,
        gateway_range: facts.gateway_range.subnet(),
        maps: super::map_sizes::of(options),
    }
}

/// Removes all of mesh's state from the kernel when no driver is running. This works even if the
/// node's own address is gone.
pub(crate) async fn sweep(options: &Options, facts: Facts) -> Result<()> {
    let config = engine_config(options, Some(facts));
    let files = [LEASES, PORTS].map(|name| options.state_dir.join(name));
    let swept = tokio::task::spawn_blocking(move || {
        bpffs(&config)?;
        let mut engine = Engine::open_anywhere(config).context("opening the data plane")?;
        let leases: BTreeMap<TaskId, Lease> = read_persisted(&files[0]);
        engine.restore(leases.into_values().collect());
        let report = tokio::runtime::Handle::current().block_on(engine.teardown());
        finish_teardown(report, &files)
    });
    swept.await.context("taking down the data plane")?
}

fn bpffs(config: &EngineConfig) -> Result<()> {
    let mounted = mesh_linux::ensure_bpffs(&config.pin_dir);
    mounted.map(drop).with_context(|| format!("no bpffs for {}", config.pin_dir.display()))
}

/// Finishes a teardown: deletes the state files, and fails if anything is left in the kernel.
fn finish_teardown(report: Report, state_files: &[PathBuf]) -> Result<()> {
    for file in state_files {
        let _ = std::fs::remove_file(file);
    }
    let failures: Vec<String> = report.failures.into_iter().map(|f| f.message).collect();
    anyhow::ensure!(failures.is_empty(), "left in the kernel: {}", failures.join("; "));
    Ok(())
}

fn open_engine(config: EngineConfig) -> Result<Engine> {
    bpffs(&config)?;
    super::limits::raise("/proc".as_ref());
    Engine::open(config).context("opening the data plane")
}
