//! The data plane's driver, which runs the `Engine` on a thread of its own.
//!
//! It reconciles the kernel's state after every change of the records, for every attach, and on a
//! timer. It acknowledges a revision once the kernel's state matches that revision's records.

mod advice;
mod driver;
mod entrances;
mod failures;
mod held_ports;
mod holders;
mod inputs;
mod leases;
mod loads;
mod name_gate;
mod outputs;
mod port_owners;
mod state_file;
mod withdrawals;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use mesh_dataplane::{
    floating::{election::Sites, routed::Offers},
    ports::{Publisher, Shortage},
};
use mesh_linux::{Engine, EngineConfig, HostRoutes, Lease, Report};
use mesh_net_types::{
    NodeNumber, Revision, ServiceId, TaskId, egress::Holders, load::LoadsResponse, net::Mtu,
    record::RecordSet, task::InterfaceSpec,
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{sleep, timeout},
};

pub use self::{
    driver::{Loaded, load, start},
    entrances::Entrances,
    inputs::{GroupReports, Inputs},
    leases::{leased, serves_cluster},
    name_gate::ResolverStatus,
    outputs::Activity,
};
use self::{
    outputs::Outputs,
    state_file::{HOLDERS, LEASES, PORTS, read_persisted},
};
use crate::{Config, lock::StateLock, records::Generation};

/// How long `swarm init` and `swarm join` wait for the first check of this machine for problems,
/// such as blocking firewall rules.
const FIRST_ADVICE_TIMEOUT: Duration = Duration::from_secs(3);

/// How often a task with a reused address asks whether that is swept.
const SWEEP_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A request to plug a task in.
struct Attach {
    task: TaskId,
    netns: PathBuf,
    interfaces: Vec<InterfaceSpec>,
    /// Gets [`Engine::is_swept`] for the interfaces.
    done: oneshot::Sender<Result<bool>>,
}

type Reader = Box<dyn FnOnce(&Engine, &RecordSet) + Send>;

enum Request {
    Attach(Attach),
    Held { task: TaskId, netns: PathBuf, done: oneshot::Sender<Vec<InterfaceSpec>> },
    Close { task: TaskId, done: oneshot::Sender<Result<()>> },
    Detach { task: TaskId, done: oneshot::Sender<Result<()>> },
    Loads { service: ServiceId, done: oneshot::Sender<LoadsResponse> },
    Converge { done: oneshot::Sender<Result<()>> },
    Stop { done: oneshot::Sender<()> },
    Teardown { done: oneshot::Sender<Result<()>> },
    Read(Reader),
    With(Box<dyn FnOnce(&mut Engine) + Send>),
}

impl Request {
    /// Whether the request changes nothing, and so must not cause a reconciliation round.
    fn is_read_only(&self) -> bool {
        matches!(self, Self::Held { .. } | Self::Loads { .. } | Self::Read(_))
    }
}

/// The handle through which a program sends requests to the data plane's driver and
/// watches its state.
#[derive(Debug, Clone)]
pub struct Handle {
    requests: mpsc::Sender<Request>,
    /// The lock that the driver holds until it stops.
    pub(crate) lock: Weak<StateLock>,
    expected: watch::Sender<()>,
    applied: watch::Receiver<Revision>,
    applied_local: watch::Receiver<Generation>,
    host_routes: watch::Receiver<HostRoutes>,
    underlay_mtu: watch::Receiver<Mtu>,
    flows: watch::Receiver<(u64, u64)>,
    /// Sends the discovered MTUs of unencrypted paths to the data plane. It lists only the peers
    /// whose path MTU is lower than expected.
    pub(crate) clear_path_mtu: watch::Sender<BTreeMap<NodeNumber, Mtu>>,
    pub activity: watch::Receiver<Activity>,
    held_ports: watch::Receiver<BTreeMap<String, String>>,
    /// The floating addresses that this node can hold. `None` until it has the cluster's records.
    pub sites: watch::Receiver<Option<Sites>>,
    /// The same for routed addresses.
    pub offers: watch::Receiver<Option<Arc<Offers>>>,
    pub entrances: watch::Receiver<Entrances>,
    /// Sends the multicast groups of other nodes to the data plane.
    pub groups: watch::Sender<GroupReports>,
    /// Sends the holders of the outgoing addresses to the data plane. While this is `None`, those
    /// of the previous driver apply.
    pub egress_holders: watch::Sender<Option<Holders>>,
    /// The peers that the reports of this node's groups keep failing to reach.
    pub uninformed: watch::Sender<BTreeSet<NodeNumber>>,
    advice: watch::Receiver<Vec<String>>,
    ipvs: watch::Receiver<Option<String>>,
    failure: watch::Receiver<Option<String>>,
    /// The first few reasons why network policy rules were not in force after the last
    /// reconciliation round.
    pub policy_failures: watch::Receiver<Vec<String>>,
}

impl Handle {
    fn new(
        requests: mpsc::Sender<Request>,
        lock: Weak<StateLock>,
        inputs: &Inputs,
        outputs: &Outputs,
    ) -> Self {
        Self {
            requests,
            lock,
            expected: inputs.expected.clone(),
            clear_path_mtu: inputs.clear_path_mtu.0.clone(),
            groups: inputs.groups.0.clone(),
            egress_holders: inputs.holders.0.clone(),
            uninformed: watch::Sender::default(),
            applied: outputs.applied.subscribe(),
            applied_local: outputs.applied_local.subscribe(),
            host_routes: outputs.host_routes.subscribe(),
            underlay_mtu: outputs.underlay_mtu.subscribe(),
            flows: outputs.flows.subscribe(),
            activity: outputs.activity.subscribe(),
            held_ports: outputs.held_ports.subscribe(),
            sites: outputs.sites.subscribe(),
            offers: outputs.offers.subscribe(),
            entrances: outputs.entrances.subscribe(),
            advice: outputs.advice.subscribe(),
            ipvs: outputs.ipvs.subscribe(),
            failure: outputs.failure.subscribe(),
            policy_failures: outputs.policy_failures.subscribe(),
        }
    }

    /// The services whose ports do not fit into the maps, each with the reason and its remedy.
    pub fn services_without_room(&self) -> Vec<(ServiceId, String)> {
        let of_service = |shortage: &Shortage| match shortage.publisher {
            Publisher::Service(id) => Some((id, shortage.to_string())),
            Publisher::Task(_) => None,
        };
        self.activity.borrow().port_shortages.iter().filter_map(of_service).collect()
    }

    /// Returns the first failure of the last reconciliation round. A stopped driver has no more
    /// rounds: the channel of [`Self::applied`] then closes, and requests fail.
    pub fn failure(&self) -> Option<String> {
        self.failure.borrow().clone()
    }

    /// Watches the problems on this machine that need the operator's attention.
    pub fn advice(&self) -> watch::Receiver<Vec<String>> {
        self.advice.clone()
    }

    /// Watches the name of the network namespace that IPVS runs in. The value is `None` unless IPVS
    /// balances the published ports.
    pub fn ipvs(&self) -> watch::Receiver<Option<String>> {
        self.ipvs.clone()
    }

    /// Waits until the machine has first been checked for problems such as blocking firewall rules,
    /// but at most for a few seconds.
    pub async fn wait_for_advice(&self) {
        let _ = timeout(FIRST_ADVICE_TIMEOUT, self.advice.clone().changed()).await;
    }

    /// Watches the revision that the kernel has applied.
    pub fn applied(&self) -> watch::Receiver<Revision> {
        self.applied.clone()
    }

    /// Waits until the kernel has applied this generation of the local store's records, or the
    /// driver has stopped.
    pub async fn wait_for_local(&self, generation: Generation) {
        let _ = self.applied_local.clone().wait_for(|applied| *applied >= generation).await;
    }

    /// The host's own addresses and routes.
    pub fn host_routes(&self) -> watch::Receiver<HostRoutes> {
        self.host_routes.clone()
    }

    /// Watches the number of entries in the flow table, and its capacity.
    pub fn flows(&self) -> &watch::Receiver<(u64, u64)> {
        &self.flows
    }

    /// Watches the published ports that a local program had bound before mesh could publish them.
    /// The map leads from a port such as `22/tcp` to the program's name.
    pub fn held_ports(&self) -> watch::Receiver<BTreeMap<String, String>> {
        self.held_ports.clone()
    }

    /// Watches the MTU of the underlay.
    pub fn underlay(&self) -> watch::Receiver<Mtu> {
        self.underlay_mtu.clone()
    }

    /// Returns the current MTU of the underlay.
    pub fn underlay_mtu(&self) -> Mtu {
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
    pub fn expect_attach(&self) -> impl Send + use<> {
        self.expected.subscribe()
    }

    /// Gives the network namespace at `netns` a task's interfaces, whose records must have been
    /// published before. They carry traffic when this returns.
    pub async fn attach(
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
    pub async fn held(&self, task: TaskId, netns: &Path) -> Result<Vec<InterfaceSpec>> {
        self.ask(|done| Request::Held { task, netns: netns.to_owned(), done }).await
    }

    /// Makes this node give a task no new flows until it is detached. The clients of published
    /// ports, and this node's callers of the VIP, then reach the service's other tasks. Other nodes
    /// balance their own callers of the VIP, so also set the task's endpoint records to `Draining`.
    ///
    /// A task that is not plugged in is not an error.
    pub async fn close(&self, task: TaskId) -> Result<()> {
        self.ask(|done| Request::Close { task, done }).await?
    }

    /// Removes a task's interfaces. A task that is not plugged in is not an error.
    pub async fn detach(&self, task: TaskId) -> Result<()> {
        self.ask(|done| Request::Detach { task, done }).await?
    }

    /// Counts the flows that this node has sent to each backend of a service.
    pub async fn loads(&self, service: ServiceId) -> Result<LoadsResponse> {
        self.ask(|done| Request::Loads { service, done }).await
    }

    /// Runs a short closure that reads the [`Engine`], such as its counters, and the current
    /// records. It causes no reconciliation round.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Engine, &RecordSet) -> T + Send + 'static,
    ) -> Result<T> {
        self.ask(|done| {
            Request::Read(Box::new(|engine, records| drop(done.send(read(engine, records)))))
        })
        .await
    }

    /// Runs a short closure on the data plane's [`Engine`]. The closure may ask for other BPF
    /// programs to be loaded, as tracing does. A reconciliation then follows to load them.
    pub async fn with_engine<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Engine) -> T + Send + 'static,
    ) -> Result<T> {
        self.ask(|done| Request::With(Box::new(|engine| drop(done.send(work(engine)))))).await
    }

    /// Runs a reconciliation round, and returns its first failure.
    pub async fn converge(&self) -> Result<()> {
        self.ask(|done| Request::Converge { done }).await?
    }

    /// Stops the driver. The kernel's state and the persisted list of plugged-in tasks remain, for
    /// the next driver to take over.
    pub async fn stop(&self) {
        // An error means that the driver has stopped already.
        let _ = self.ask(|done| Request::Stop { done }).await;
    }

    /// Removes all of mesh's state from the kernel, and stops the driver.
    pub async fn teardown(&self) -> Result<()> {
        self.ask(|done| Request::Teardown { done }).await?
    }
}

/// Removes all of mesh's state from the kernel when no driver is running. This works even if the
/// node's own address is gone. [`encryption::sweep`](crate::encryption::sweep) ends the packet
/// process.
pub async fn sweep(config: &Config) -> Result<()> {
    let files = [LEASES, PORTS, HOLDERS].map(|name| config.state_dir.join(name));
    let config = config.engine_to_load();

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
    mesh_files::stall::wait_for_writers();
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
