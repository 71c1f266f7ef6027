//! The thread that runs the data plane's `Engine`. It schedules reconciliation rounds, and
//! publishes their results to the rest of the daemon.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use mesh_control::warnings::held_ports::NO_ROOM;
use mesh_dataplane::{eject, floating::election::Sites};
use mesh_executor::persist::{write_atomic, write_unsynced};
use mesh_linux::{Balancer, Engine, HostRoutes, Lease, PublishOn, Report, monotonic_ns};
use mesh_metrics::list;
use mesh_types::{NodeNumber, Revision, TaskId, net::Mtu, task::InterfaceSpec};
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::spawn_blocking,
    time::{Instant, MissedTickBehavior, timeout},
};

use super::{
    Activity, Attach, Facts, GroupReports, Handle, Inputs, Request,
    advice::Adviser,
    engine_config, finish_teardown, held_ports,
    name_gate::{NameGate, ResolverStatus},
    open_engine,
    state_file::{LEASES, PORTS, PersistedPorts, persist, read_persisted},
};
use crate::{
    gossip::update,
    node::network::{
        encryption::ForEngine,
        entrances::{self, Entrances},
        loads,
        records::{AllRecords, Generation, Version},
    },
    options::{self, Options},
    rpc::messages::CounterValue,
};

/// How often the driver checks whether a periodic reconciliation round is due.
///
/// Damaged kernel state is normally repaired within two ticks. BPF maps with thousands of entries
/// can take longer, because each tick checks only part of them.
const TICK: Duration = Duration::from_secs(1);
/// The delay, instead of [`TICK`], after a reconciliation round that did not converge. The
/// obstacle, such as a BPF program that the kernel is still releasing, is often gone in a moment.
const RETRY: Duration = Duration::from_millis(100);
/// How long the driver delays applying new records when it expects a request to attach a task. One
/// reconciliation can then handle both. See [`Handle::expect_attach`].
const EXPECTED_ATTACH_TIMEOUT: Duration = Duration::from_millis(10);
/// How many times in a row a failed reconciliation is retried after [`RETRY`]. Further attempts
/// wait for the next [`TICK`].
const RETRIES_MAX: u32 = 5;

/// How many times [`Engine::check_maps`] runs in one tick. The checks stop early if an input
/// changes.
const CHECKS_PER_TICK: usize = 8;
/// How many network policy failures are reported as node warnings. The rest appear only in the log.
const POLICY_WARNINGS_MAX: usize = 8;

const RECORDS_LOST: &str = "this node's records are lost, and no manager has sent them again yet";

/// A data plane engine that has loaded its BPF programs and maps, but has not attached them yet.
pub(crate) struct Loaded {
    pub(crate) engine: Engine,
    ports: PersistedPorts,
    publish_on: PublishOn,
    inherited_all: bool,
    balancer: Balancer,
    awaits_cluster: bool,
}

impl Loaded {
    /// Prepares a data plane without a cluster for a node that is still a member of one.
    pub(crate) fn await_cluster(&mut self, vxlan_port: u16) {
        self.engine.await_cluster(vxlan_port);
        self.awaits_cluster = true;
    }
}

/// Loads the data plane's BPF programs and maps. `facts` is `None` outside a cluster.
///
/// # Errors
/// The machine lacks something that the engine needs. Nothing has been changed then.
pub(crate) async fn load(options: &Options, facts: Option<Facts>) -> Result<Loaded> {
    let mut config = engine_config(options, facts);
    let ports: PersistedPorts = read_persisted(&options.state_dir.join(PORTS));
    let inherited_all = ports.inherits_all(options.publish_on.as_ref());
    if inherited_all {
        config.publish_on = PublishOn::Assigned;
    }
    let publish_on = config.publish_on.clone();
    let engine = spawn_blocking(|| open_engine(config)).await.context("loading the programs")??;
    // IPVS balances only the published ports of services, so it is not used outside a cluster.
    let balancer = match options.balancer {
        options::Balancer::Ipvs if facts.is_some() => Balancer::Ipvs,
        options::Balancer::Ipvs | options::Balancer::Ebpf => Balancer::Ebpf,
    };
    Ok(Loaded { engine, ports, publish_on, inherited_all, balancer, awaits_cluster: false })
}

/// Starts the thread that runs the data plane's reconciliation rounds.
///
/// # Errors
/// The engine's thread cannot be started.
pub(crate) async fn start(
    options: &Options,
    Loaded { engine, ports, publish_on, inherited_all, balancer, awaits_cluster }: Loaded,
    Inputs { records, withdrawn, encryptor }: Inputs,
    resolver: ResolverStatus,
) -> Result<Handle> {
    let leases_file = options.state_dir.join(LEASES);
    let ports_file = options.state_dir.join(PORTS);
    let (requests, received) = mpsc::channel(64);
    let (applied, applied_watched) = watch::channel(Revision::MIN);
    let (applied_local, applied_local_watched) = watch::channel(Generation::default());
    let (host_routes, host_routes_watched) = watch::channel(HostRoutes::default());
    let (mtu, mtu_watched) = watch::channel(Mtu::ETHERNET);
    let (flows, flows_watched) = watch::channel((0, 0));
    let (limit, clear_path_mtu) = watch::channel(BTreeMap::new());
    let (traffic, traffic_watched) = watch::channel(0);
    let (activity, activity_watched) = watch::channel(Activity::default());
    let (held_ports, held_watched) = watch::channel(BTreeMap::new());
    let (sites, sites_watched) = watch::channel(None);
    let (entrances, entrances_watched) = watch::channel(None);
    let (groups_sent, groups) = watch::channel(BTreeMap::new());
    let (advice, advice_watched) = watch::channel(Vec::new());
    let (ipvs, ipvs_watched) = watch::channel(None);
    let ipvs_netns = options.ipvs_netns.clone();
    let expected = watch::Sender::new(());
    let expected_here = expected.clone();
    let (failure, failure_watched) = watch::channel(None);
    let (policy_failures, policy_failures_watched) = watch::channel(Vec::new());
    let (opened, open) = oneshot::channel::<Result<()>>();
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
            let mut driver = Driver {
                engine,
                expected: expected_here,
                leases: read_persisted(&leases_file),
                leases_file,
                leaving: Vec::new(),
                ports,
                ports_file,
                held_ports,
                sites,
                entrances,
                groups,
                records,
                engine_version: Version::default(),
                name_gate: NameGate::new(resolver),
                withdrawn,
                encryptor,
                applied,
                applied_local,
                host_routes,
                mtu,
                flows,
                clear_path_mtu,
                traffic,
                activity,
                watches_outcomes: false,
                logged_failures: BTreeMap::new(),
                adviser: Adviser::new(publish_on.clone(), advice),
                publish_on,
                inherited_all,
                ipvs,
                ipvs_netns,
                failure,
                policy_failures,
                failed_rounds: 0,
                write_failed: false,
                awaits_cluster,
            };
            driver.engine.set_balancer(balancer);
            driver.engine.restore(driver.leases.values().cloned().collect());
            driver
                .engine
                .restore_ports(driver.ports.ports.iter().cloned(), &driver.ports.publish_on());
            driver.held_ports.send_replace(held_ports::of(&driver.engine));
            runtime.block_on(async move {
                driver.observe_host();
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
        applied_local: applied_local_watched,
        host_routes: host_routes_watched,
        underlay_mtu: mtu_watched,
        flows: flows_watched,
        clear_path_mtu: limit,
        traffic: traffic_watched,
        activity: activity_watched,
        held_ports: held_watched,
        sites: sites_watched,
        entrances: entrances_watched,
        groups: groups_sent,
        uninformed: watch::Sender::new(BTreeSet::new()),
        advice: advice_watched,
        ipvs: ipvs_watched,
        failure: failure_watched,
        policy_failures: policy_failures_watched,
    })
}

/// Why a reconciliation round runs.
///
/// A `Change` round is always the cheap kind ([`Engine::follow`]), and a `Timer` round follows it
/// within [`TICK`]. If [`Engine::is_audit_due`], a `Timer` round does a full comparison with the
/// kernel's state.
#[derive(Clone, Copy)]
enum Cause {
    Change,
    Timer,
}

struct Driver {
    engine: Engine,
    /// Counts the pending attach requests that [`Handle::expect_attach`] has announced. Each
    /// announcement holds a receiver of this channel, so the count is the number of receivers.
    expected: watch::Sender<()>,
    leases: BTreeMap<TaskId, Lease>,
    leases_file: PathBuf,
    /// The leases of detached tasks whose interfaces are not removed yet. If the node has lost its
    /// persisted records, the removal waits until a manager sends them again.
    leaving: Vec<Lease>,
    /// Which service or host program has each published port, as last written to disk.
    ports: PersistedPorts,
    ports_file: PathBuf,
    held_ports: watch::Sender<BTreeMap<String, String>>,
    sites: watch::Sender<Option<Sites>>,
    entrances: watch::Sender<Entrances>,
    groups: watch::Receiver<GroupReports>,
    records: AllRecords,
    /// The version of the records that was last passed to `engine`.
    engine_version: Version,
    name_gate: NameGate,
    /// Nodes that do not answer probes on the unencrypted data path.
    withdrawn: watch::Receiver<BTreeSet<NodeNumber>>,
    encryptor: ForEngine,
    applied: watch::Sender<Revision>,
    applied_local: watch::Sender<Generation>,
    host_routes: watch::Sender<HostRoutes>,
    mtu: watch::Sender<Mtu>,
    /// The number of entries in the flow table, and its capacity.
    flows: watch::Sender<(u64, u64)>,
    clear_path_mtu: watch::Receiver<BTreeMap<NodeNumber, Mtu>>,
    traffic: watch::Sender<u64>,
    activity: watch::Sender<Activity>,
    /// See [`Engine::watches_outcomes`]. It is asked once a tick.
    watches_outcomes: bool,
    /// Recent failures and when each was logged, so that each is logged about once a minute.
    logged_failures: BTreeMap<String, Instant>,
    publish_on: PublishOn,
    /// Whether `publish_on = "all"` covers only addresses that are assigned to an interface, as it
    /// did in release 2. See [`PersistedPorts::inherits_all`].
    inherited_all: bool,
    adviser: Adviser,
    /// Tells the rest of the daemon whether IPVS balances published ports. If it does, the value is
    /// the name of its network namespace (`ipvs_netns`). Otherwise it is `None`.
    ipvs: watch::Sender<Option<String>>,
    ipvs_netns: String,
    failure: watch::Sender<Option<String>>,
    policy_failures: watch::Sender<Vec<String>>,
    /// The number of consecutive reconciliation rounds that did not converge.
    failed_rounds: u32,
    /// Whether a state file could not be written. The next tick writes it again.
    write_failed: bool,
    /// Whether the node will resume a membership. The file of ports must then keep the owners of
    /// the services' ports, which this driver does not know.
    awaits_cluster: bool,
}

impl Driver {
    async fn run(mut self, mut requests: mpsc::Receiver<Request>) {
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut outcomes = tokio::time::interval(eject::POLL_INTERVAL);
        outcomes.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // A request that was received while collecting a batch but did not belong in it. It is
        // served next.
        let mut next = None;
        // Whether any event was handled since the last timer tick. If so, the next tick reconciles
        // again as a check: a reconciliation between ticks relies on the kernel's notifications,
        // and does not reread the kernel's state.
        let mut busy = false;
        // Whether the heap has been trimmed yet. This is done once, to return to the kernel some 17
        // MiB that loading the BPF programs leaves free in the middle of the heap.
        let mut trimmed = false;
        loop {
            let (was_busy, failed_rounds) =
                (std::mem::replace(&mut busy, true), self.failed_rounds);
            let request = async {
                match next.take() {
                    Some(request) => Some(request),
                    None => requests.recv().await,
                }
            };
            tokio::select! {
                request = request => match request {
                    None => return,
                    Some(Request::Stop { done }) => {
                        drop(self);
                        let _ = done.send(());
                        return;
                    }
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
                    Some(request) => {
                        busy = was_busy || !request.is_read_only();
                        self.serve(request).await;
                    }
                },
                () = self.records.changed() => {
                    if next.is_none() && self.expected.receiver_count() > 0 {
                        next = match timeout(EXPECTED_ATTACH_TIMEOUT, requests.recv()).await {
                            Ok(Some(Request::Attach(first))) => {
                                self.attach_waiting(first, &mut requests).await
                            }
                            other => other.ok().flatten(),
                        };
                    }
                    self.round(Cause::Change).await;
                }
                Ok(()) = self.withdrawn.changed() => self.round(Cause::Change).await,
                () = self.encryptor.changed() => self.round(Cause::Change).await,
                Ok(()) = self.clear_path_mtu.changed() => self.round(Cause::Change).await,
                Ok(()) = self.groups.changed() => self.round(Cause::Change).await,
                found = self.adviser.found() => self.adviser.advise(&mut self.engine, found),
                _ = outcomes.tick(), if self.watches_outcomes => {
                    busy = self.follow_outcomes().await || was_busy;
                }
                _ = tick.tick() => {
                    busy = false;
                    self.check_maps();
                    let is_due = was_busy || self.failed_rounds > 0 || self.engine.is_round_due();
                    if is_due || self.engine.is_nft_damaged() {
                        self.round(Cause::Timer).await;
                        self.observe_host();
                    }
                    self.collect();
                    self.retry_writes();
                    if !std::mem::replace(&mut trimmed, true) {
                        mesh_executor::trim_heap();
                    }
                }
            }
            // Schedule an early retry only if a reconciliation round has just failed. Resetting the
            // timer in every iteration would let a stream of requests postpone the retry.
            if self.failed_rounds != failed_rounds
                && (1..=RETRIES_MAX).contains(&self.failed_rounds)
            {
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
                // Add `healed`, which is not a BPF counter. It counts the kernel objects that were
                // repaired after another program changed them.
                let healed = CounterValue {
                    name: "healed".to_owned(),
                    value: self.engine.healed(),
                    is_drop: false,
                };
                let _ = done.send(counters.chain([healed]).collect());
            }
            Request::Metrics { done } => {
                loads::collect_metrics(&self.engine, &self.records.current());
                let _ = done.send(());
            }
            Request::Loads { service, done } => {
                let records = self.records.current();
                let clear = self.withdrawn.borrow().clone();
                let missed = [&clear, &self.encryptor.withdrawn.borrow().clone()];
                let _ = done.send(loads::count(&self.engine, &records, missed, service));
            }
            Request::Converge { done } => {
                self.round(Cause::Change).await;
                let failure = self.failure.borrow().clone();
                let _ = done.send(failure.map_or(Ok(()), |why| Err(anyhow!(why))));
            }
            Request::With(work) => {
                work(&mut self.engine);
                if self.engine.is_swapping() {
                    self.round(Cause::Change).await;
                }
            }
            Request::Attach(_)
            | Request::Detach { .. }
            | Request::Stop { .. }
            | Request::Teardown { .. } => {}
        }
    }

    /// Serves the attach request `first` in one batch with the attach requests queued directly
    /// behind it. If another kind of request ends the batch, returns that request for the caller to
    /// serve.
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

    /// Sets up the network interfaces of a batch of tasks in a single reconciliation round.
    async fn attach(&mut self, mut batch: Vec<Attach>) {
        // Without the cluster's records, network policy rules are unknown, so no task may join the
        // cluster's networks. If tasks are on those networks already, refuse to plug in any new
        // interface, because the reconciliation would delete their rules.
        if self.records.lack_cluster() {
            let is_frozen = self.lacks_records();
            let waiting = batch.extract_if(.., |it| is_frozen || need_cluster(&it.interfaces));
            for Attach { task, netns, interfaces, done } in waiting {
                let held = self.leases.get(&task);
                // No interface can be created now. The request still succeeds if an earlier daemon
                // has already set up exactly these interfaces.
                let holds = held.is_some_and(|held| held.path == netns && held.has(&interfaces));
                let _ = done.send(if holds { Ok(true) } else { Err(anyhow!(RECORDS_LOST)) });
            }
        }
        if batch.is_empty() {
            return;
        }
        self.unplug_leaving().await;
        // Give the engine the current records first, because attaching a task reconciles all kernel
        // state from them, not only the new task's.
        self.update_engine().await;
        let (callers, wanted): (Vec<_>, Vec<_>) = batch
            .into_iter()
            .map(|Attach { task, netns, interfaces, done }| ((task, done), (netns, interfaces)))
            .unzip();
        let plugged = self.engine.attach_all(&wanted).await;
        for ((task, done), plugged) in callers.into_iter().zip(plugged) {
            if let Ok(lease) = &plugged {
                self.leases.insert(task, lease.clone());
            }
            let is_swept = plugged.map(|lease| self.engine.is_swept(&lease.interfaces));
            let _ = done.send(is_swept.map_err(anyhow::Error::from));
        }
        // Save the leases after replying, so that no caller waits for the disk. If the daemon
        // crashes before they are saved, the next daemon attaches the tasks again.
        self.persist_leases();
    }

    /// Removes the network interfaces of a batch of tasks in a single reconciliation round.
    async fn detach(&mut self, batch: Vec<(TaskId, oneshot::Sender<Result<()>>)>) {
        let leases: Vec<_> =
            batch.iter().filter_map(|(task, _)| self.leases.remove(task)).collect();
        if !leases.is_empty() {
            self.leaving.extend(leases);
            self.unplug_leaving().await;
            // Save the leases before confirming the detach. Otherwise, after a crash, the next
            // daemon could restore the leases of tasks that no longer exist.
            self.persist_leases();
        }
        for (_, done) in batch {
            let _ = done.send(Ok(()));
        }
    }

    /// Removes the interfaces of detached tasks, unless the cluster's records are missing. The
    /// removal reconciles all kernel state, so without records it would delete the network policy
    /// rules of all other tasks.
    async fn unplug_leaving(&mut self) {
        if self.leaving.is_empty() || self.lacks_records() {
            return;
        }
        self.update_engine().await;
        let report = self.engine.detach_all(&std::mem::take(&mut self.leaving)).await;
        self.log_round(report);
    }

    async fn close(&mut self, task: TaskId) -> Result<()> {
        anyhow::ensure!(!self.lacks_records(), RECORDS_LOST);
        let Some(lease) = self.leases.get_mut(&task) else { return Ok(()) };
        lease.closed = true;
        let lease = lease.clone();
        // Give the engine the current records first, because `close` reconciles all kernel state
        // from them. Right after the daemon's start, the engine may have none yet.
        self.update_engine().await;
        let report = self.engine.close(&lease).await;
        self.persist_leases();
        anyhow::ensure!(
            self.log_round(report),
            "the kernel is not in the desired state; see the log"
        );
        Ok(())
    }

    fn persist_leases(&mut self) {
        // No fsync is needed, because a power cut also destroys the interfaces that the file
        // describes.
        self.write_failed |= !persist(&self.leases_file, &self.leases, write_unsynced);
    }

    /// Reports which published ports lack room, or were bound first by a local program. Logs each
    /// new conflict.
    fn publish_held_ports(&self) {
        let shortages = self.engine.port_shortages().to_vec();
        self.activity.send_modify(|activity| activity.port_shortages = shortages);

        let held = held_ports::of(&self.engine);
        for (port, program) in &held {
            if program != NO_ROOM && !self.held_ports.borrow().contains_key(port) {
                tracing::warn!(
                    reason = %format!("{program} had {port} first"),
                    "a published port does not answer on this node"
                );
            }
        }
        update(&self.held_ports, held);
    }

    /// Publishes which balancer is in use, if that changed.
    fn publish_balancer(&self) {
        let uses_ipvs = self.engine.balancer() == Balancer::Ipvs;
        if uses_ipvs && self.ipvs.borrow().is_none() {
            tracing::info!("IPVS balances published ports");
        }
        update(&self.ipvs, uses_ipvs.then(|| self.ipvs_netns.clone()));
    }

    /// Writes to disk which service or host program has each published port, if that has changed.
    fn persist_ports(&mut self) {
        let is_saved = self.engine.ports().eq(&self.ports.ports)
            && self.ports.has_settings(&self.publish_on, self.inherited_all);
        if is_saved || self.awaits_cluster {
            return;
        }
        let ports = self.engine.ports().cloned().collect();
        let ports = PersistedPorts::new(self.publish_on.clone(), self.inherited_all, ports);
        if persist(&self.ports_file, &ports, write_atomic) {
            self.ports = ports;
        } else {
            self.write_failed = true;
        }
    }

    fn retry_writes(&mut self) {
        if std::mem::take(&mut self.write_failed) {
            self.persist_leases();
            if !self.records.lack_cluster() {
                self.persist_ports();
            }
        }
    }

    /// Reads and publishes the underlay's MTU and the host's routes.
    fn observe_host(&mut self) {
        match self.engine.underlay() {
            Ok(underlay) => {
                self.mtu
                    .send_if_modified(|mtu| std::mem::replace(mtu, underlay.mtu) != underlay.mtu);
                let entrances =
                    entrances::find(&mut self.engine, &underlay, &self.records.cluster().borrow());
                update(&self.entrances, entrances);
                self.activity.send_modify(|it| it.uplink = (underlay.name, underlay.ifindex));
            }
            Err(why) => self.log_failure(format!("the underlay: {why}")),
        }
        if let Some(families) = self.engine.default_routes() {
            self.activity.send_modify(|it| it.default_routes = families);
        }
        match self.engine.all_host_routes() {
            Ok(routes) => {
                self.host_routes.send_if_modified(|known| {
                    let changed = *known != routes;
                    *known = routes;
                    changed
                });
            }
            Err(error) => self.log_failure(format!("the host's routes: {error}")),
        }
    }

    /// Whether tasks are on the cluster's networks, but the persisted records could not be read.
    /// The kernel's state is then left alone until a manager sends the records.
    fn lacks_records(&self) -> bool {
        self.records.lack_cluster() && self.leases.values().any(|it| need_cluster(&it.interfaces))
    }

    async fn round(&mut self, cause: Cause) {
        if self.lacks_records() {
            self.log_failure(
                "the persisted records are lost: nothing is repaired until managers send them"
                    .into(),
            );
            return;
        }
        self.unplug_leaving().await;
        // Mark the inputs as seen before reading them, so that a concurrent change triggers another
        // reconciliation round.
        self.records.mark_unchanged();
        self.withdrawn.mark_unchanged();
        self.encryptor.mark_unchanged();
        let is_complete = !self.records.lack_cluster();
        self.update_engine().await;
        let began = std::time::Instant::now();
        let report = match cause {
            Cause::Timer if self.engine.is_audit_due() => self.engine.round().await,
            Cause::Change | Cause::Timer => self.engine.follow().await,
        };
        self.failure.send_replace(report.failures.first().map(|first| first.message.clone()));
        let warnings = report.policy_failures.iter().take(POLICY_WARNINGS_MAX);
        self.policy_failures.send_replace(warnings.cloned().collect());
        let converged = self.log_round(report);
        update(&self.encryptor.attached, Some(self.engine.bpf_path()));
        self.publish_held_ports();
        self.publish_balancer();
        list::RECONCILER_SECONDS.observe_since(&["dataplane"], began);
        list::RECONCILER_ROUNDS.count(&["dataplane", if converged { "done" } else { "undone" }]);
        self.failed_rounds = if converged { 0 } else { self.failed_rounds.saturating_add(1) };
        if converged {
            update(&self.applied, self.engine_version.records.revision);
            update(&self.applied_local, self.engine_version.local.generation);
        }
        // Skip these steps while the cluster's records are missing. Without the records, the saved
        // list would lack the services' published ports. The check of the host's firewall would
        // also lack the tasks' outbound addresses.
        if is_complete {
            // This node's own `macvlan` containers do not hear it ask whether an address is free.
            let mut sites = self.engine.floating_candidacies();
            let interfaces = self.leases.values().flat_map(|lease| &lease.interfaces);
            for own in interfaces.filter(|it| it.parent.is_some()).flat_map(|it| it.addresses()) {
                sites.as_mut().map(|sites| sites.remove(&own.ip()));
            }
            update(&self.sites, sites);
            // This disk write comes after the revision was reported as applied, so it does not
            // delay anyone who waits for that revision.
            self.persist_ports();
            self.adviser.check(&mut self.engine);
        }
    }

    /// Compares the next few thousand entries of the large BPF maps with their expected values.
    /// Stops early if the records or the peers' reachability change.
    fn check_maps(&mut self) {
        for _ in 0..CHECKS_PER_TICK {
            self.engine.check_maps();
            let peers =
                [&self.withdrawn, &self.encryptor.withdrawn].map(watch::Receiver::has_changed);
            if self.records.has_changed() || peers.into_iter().any(|it| it.unwrap_or(false)) {
                break;
            }
        }
    }

    /// Passes the current records, peer reachability and other inputs to the data plane engine.
    async fn update_engine(&mut self) {
        let version = self.records.version();
        let records = Arc::clone(&version.records);
        let interfaces = self.leases.values().flat_map(|lease| &lease.interfaces);
        self.name_gate.pass(&records, interfaces.map(|interface| interface.identity)).await;
        self.engine
            .update_records(records, |_| self.records.difference(&self.engine_version, &version));
        self.engine_version = version;
        self.engine.set_withdrawn(self.withdrawn.borrow().clone());
        self.engine.set_encrypted_link(self.encryptor.link.borrow().clone());
        self.engine.set_withdrawn_encrypted(self.encryptor.withdrawn.borrow().clone());
        self.engine.set_path_mtu(self.encryptor.path_mtu.borrow().clone());
        self.engine.set_clear_path_mtu(self.clear_path_mtu.borrow().clone());
        let reports = self.groups.borrow().clone().into_iter();
        self.engine.set_groups(reports.map(|(peer, (groups, _))| (peer, groups)).collect());
    }

    /// Logs the repairs and failures of a reconciliation round, and returns whether it converged.
    fn log_round(&mut self, report: Report) -> bool {
        if report.healed > 0 {
            tracing::warn!(
                healed = report.healed,
                objects = report.applied.join("; "),
                "healed kernel state after an external change"
            );
        }
        let converged = report.is_converged();
        for failure in report.failures {
            self.log_failure(failure.message);
        }
        report.policy_failures.into_iter().for_each(|message| self.log_failure(message));
        self.logged_failures.retain(|_, since| since.elapsed() < Duration::from_secs(60));
        converged
    }

    fn log_failure(&mut self, message: String) {
        self.logged_failures.entry(message).or_insert_with_key(|message| {
            tracing::warn!(reason = %message, "kernel state is not as desired");
            Instant::now()
        });
    }

    fn collect(&mut self) {
        self.engine.collect_flows(monotonic_ns());
        self.flows.send_replace(self.engine.flows());
        self.watches_outcomes = self.engine.watches_outcomes();
        let (tunnelled, all) = self.engine.packets();
        self.activity.send_modify(|it| it.packets = all);
        if self.records.cluster().borrow().networks.values().any(|network| !network.encrypted) {
            update(&self.traffic, tunnelled);
        }
    }

    /// Ejects failing backends, and lets others return. Returns whether any did either.
    async fn follow_outcomes(&mut self) -> bool {
        match self.engine.poll_outcomes() {
            Ok(false) => return false,
            Ok(true) => {}
            Err(error) => self.log_failure(format!("the outcomes of connections: {error}")),
        }
        self.round(Cause::Change).await;
        let backends = self.engine.ejector().backends().iter();
        let ejected = backends.filter_map(|(key, it)| Some((*key, it.ejected?.0))).collect();
        self.activity.send_modify(|it| it.ejected = ejected);
        true
    }

    async fn teardown(self) -> Result<()> {
        finish_teardown(self.engine.teardown().await, &[self.leases_file, self.ports_file])
    }
}

/// Whether any of these interfaces is leased by the managers.
pub(super) fn need_cluster(interfaces: &[InterfaceSpec]) -> bool {
    interfaces.iter().any(|interface| !interface.endpoint.is_local())
}
