//! The thread that runs the data plane's `Engine`. It schedules reconciliation rounds, and
//! publishes their results to the rest of the daemon.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow};
use mesh_dataplane::eject;
use mesh_linux::{Balancer, Engine, monotonic_ns};
use mesh_net_types::TaskId;
use tokio::{
    sync::{mpsc, oneshot},
    task::spawn_blocking,
    time::{MissedTickBehavior, timeout},
};

use super::{
    Attach, Handle, Request,
    advice::Adviser,
    entrances,
    failures::Failures,
    finish_teardown, held_ports,
    holders::SavedHolders,
    inputs::{Change, Inputs},
    leases::{Leases, need_cluster},
    loads, open_engine,
    outputs::Outputs,
    port_owners::PortOwners,
};
use crate::{
    Config, Event, channel::update, lock::StateLock, throttle::Throttle, timer::aligned_after,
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

/// How many times [`Engine::check_maps`] runs in one tick of a node that is in use. The checks stop
/// early if an input changes.
const CHECKS_PER_TICK: u32 = 8;

/// While changes keep coming, a round is followed by a pause of so many times its duration. A
/// slow round over few records has only waited, so their number limits the pause too.
const PAUSE_FACTOR: u32 = 20;
const PAUSE_PER_RECORD: Duration = Duration::from_micros(500);

const RECORDS_LOST: &str = "this node's records are lost, and no manager has sent them again yet";

/// A data plane engine that has loaded its BPF programs and maps, but has not attached them yet.
#[derive(Debug)]
pub struct Loaded {
    pub(crate) engine: Engine,
    /// The driver holds this until it stops. A program that loads its own has its own lock.
    pub(crate) lock: Option<Arc<StateLock>>,
    ports: PortOwners,
    config: Config,
}

impl Loaded {
    /// Prepares a data plane without a cluster for a node that is still a member of one.
    pub fn await_cluster(&mut self, vxlan_port: u16) {
        self.engine.await_cluster(vxlan_port);
        self.ports.awaits_cluster = true;
    }
}

/// Loads the data plane's BPF programs and maps. This and [`start`] suffice for a host without
/// peers. Any other needs a [`Node`](crate::Node).
///
/// # Errors
/// The machine lacks something that the engine needs. Nothing has been changed then.
pub async fn load(config: &Config) -> Result<Loaded> {
    let ports = PortOwners::read(config);
    let mut wanted = config.engine_to_load();
    wanted.publish_on = ports.publish_on.clone();

    let engine = spawn_blocking(|| open_engine(wanted)).await.context("loading the programs")??;
    Ok(Loaded { engine, lock: None, ports, config: config.clone() })
}

/// Starts the thread that runs the data plane's reconciliation rounds.
///
/// # Errors
/// The engine's thread cannot be started.
pub async fn start(loaded: Loaded, mut inputs: Inputs) -> Result<Handle> {
    inputs.start_withdrawals(&loaded.engine).context("starting the thread for withdrawals")?;

    let (requests, received) = mpsc::channel(64);
    let outputs = Outputs::new();
    let lock = loaded.lock.as_ref().map_or_else(Weak::new, Arc::downgrade);
    let handle = Handle::new(requests, lock, &inputs, &outputs);

    let (opened, open) = oneshot::channel();
    let run = move || match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime.block_on(async move {
            let mut driver = Driver::restore(loaded, inputs, outputs);
            driver.observe_host();
            let _ = opened.send(Ok(()));
            driver.run(received).await;
        }),
        Err(error) => drop(opened.send(Err(error))),
    };

    let thread = std::thread::Builder::new().name("dataplane".into());
    thread.spawn(run).context("starting the data plane's thread")?;
    open.await.context("the data plane's thread died")??;
    Ok(handle)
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
    config: Config,
    engine: Engine,
    inputs: Inputs,
    outputs: Outputs,
    leases: Leases,
    ports: PortOwners,
    holders: SavedHolders,
    failures: Failures,
    adviser: Adviser,
    throttle: Throttle,
    /// See [`Engine::watches_outcomes`]. It is asked once a tick.
    watches_outcomes: bool,
    _lock: Option<Arc<StateLock>>,
}

impl Driver {
    /// Continues from the state files of the previous driver.
    fn restore(loaded: Loaded, mut inputs: Inputs, outputs: Outputs) -> Self {
        let Loaded { mut engine, lock, ports, config } = loaded;
        let leases = Leases::read(&config);

        if config.balancer == Balancer::Ipvs
            && let Err(error) = inputs.watch_addresses()
        {
            tracing::warn!(%error, "cannot watch the host's addresses: IPVS gets new ones late");
        }

        engine.set_balancer(config.balancer);
        engine.restore(leases.held.values().cloned().collect());
        ports.restore(&mut engine);
        outputs.held_ports.send_replace(held_ports::of(&engine));

        let holders = SavedHolders::read(&config);
        engine.set_egress_holders(holders.holders.clone());

        let adviser = Adviser::new(ports.publish_on.clone(), outputs.advice.clone());
        let failures = Failures::default();
        Self {
            config,
            engine,
            inputs,
            outputs,
            leases,
            ports,
            holders,
            failures,
            adviser,
            throttle: Throttle::new(PAUSE_PER_RECORD),
            watches_outcomes: false,
            _lock: lock,
        }
    }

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
        let mut has_ticked = false;

        loop {
            let was_busy = std::mem::replace(&mut busy, true);
            let failed_rounds = self.failures.rounds;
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
                change = self.inputs.changed(&self.throttle) => {
                    if change == Change::Records && next.is_none() && self.inputs.expects_attach() {
                        next = match timeout(EXPECTED_ATTACH_TIMEOUT, requests.recv()).await {
                            Ok(Some(Request::Attach(first))) => {
                                self.attach_waiting(first, &mut requests).await
                            }
                            other => other.ok().flatten(),
                        };
                    }
                    self.follow_change().await;
                }
                found = self.adviser.found() => self.adviser.advise(&mut self.engine, found),
                _ = outcomes.tick(), if self.watches_outcomes => {
                    busy = self.follow_outcomes().await || was_busy;
                }
                _ = tick.tick() => {
                    busy = false;
                    tick.reset_at(aligned_after(TICK));

                    let slowdown = self.engine.sample_activity();
                    self.check_maps(CHECKS_PER_TICK / slowdown);
                    let is_due = was_busy || self.failures.rounds > 0 || self.engine.is_round_due();
                    if is_due || self.engine.is_nft_damaged() {
                        self.round(Cause::Timer).await;
                        self.observe_host();
                    }
                    self.collect();
                    self.retry_writes();
                    if !std::mem::replace(&mut has_ticked, true) {
                        (self.config.on_event)(Event::Started);
                    }
                }
            }
            // Schedule an early retry only if a reconciliation round has just failed. Resetting the
            // timer in every iteration would let a stream of requests postpone the retry.
            if self.failures.rounds != failed_rounds
                && (1..=RETRIES_MAX).contains(&self.failures.rounds)
            {
                tick.reset_after(RETRY);
            }
        }
    }

    async fn serve(&mut self, request: Request) {
        match request {
            Request::Held { task, netns, done } => {
                let held = self.leases.held.get(&task).filter(|held| held.path == netns);
                let _ = done.send(held.map(|held| held.interfaces.clone()).unwrap_or_default());
            }
            Request::Close { task, done } => {
                let _ = done.send(self.close(task).await);
            }
            Request::Read(read) => read(&self.engine, &self.inputs.records.current()),
            Request::Loads { service, done } => {
                let records = self.inputs.records.current();
                let clear = self.inputs.withdrawn.borrow().clone();
                let missed = [&clear, &self.inputs.encryptor.withdrawn.borrow().clone()];
                let _ = done.send(loads::count(&self.engine, &records, missed, service));
            }
            Request::Converge { done } => {
                self.round(Cause::Change).await;
                let failure = self.outputs.failure.borrow().clone();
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
        if self.inputs.records.lack_cluster() {
            let is_frozen = self.lacks_records();
            let waiting = batch.extract_if(.., |it| is_frozen || need_cluster(&it.interfaces));
            for Attach { task, netns, interfaces, done } in waiting {
                let held = self.leases.held.get(&task);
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
                self.leases.held.insert(task, lease.clone());
            }
            let is_swept = plugged.map(|lease| self.engine.is_swept(&lease.interfaces));
            let _ = done.send(is_swept.map_err(anyhow::Error::from));
        }
        // Save the leases after replying, so that no caller waits for the disk. If the daemon
        // crashes before they are saved, the next daemon attaches the tasks again.
        self.leases.persist();
    }

    /// Removes the network interfaces of a batch of tasks in a single reconciliation round.
    async fn detach(&mut self, batch: Vec<(TaskId, oneshot::Sender<Result<()>>)>) {
        let leases: Vec<_> =
            batch.iter().filter_map(|(task, _)| self.leases.held.remove(task)).collect();
        if !leases.is_empty() {
            self.leases.leaving.extend(leases);
            self.unplug_leaving().await;
            // Save the leases before confirming the detach. Otherwise, after a crash, the next
            // daemon could restore the leases of tasks that no longer exist.
            self.leases.persist();
        }
        for (_, done) in batch {
            let _ = done.send(Ok(()));
        }
    }

    /// Removes the interfaces of detached tasks, unless the cluster's records are missing. The
    /// removal reconciles all kernel state, so without records it would delete the network policy
    /// rules of all other tasks.
    async fn unplug_leaving(&mut self) {
        if self.leases.leaving.is_empty() || self.lacks_records() {
            return;
        }
        self.update_engine().await;
        let report = self.engine.detach_all(&std::mem::take(&mut self.leases.leaving)).await;
        self.failures.log_round(report);
    }

    async fn close(&mut self, task: TaskId) -> Result<()> {
        anyhow::ensure!(!self.lacks_records(), RECORDS_LOST);
        let Some(lease) = self.leases.held.get_mut(&task) else { return Ok(()) };
        lease.closed = true;
        let lease = lease.clone();
        // Give the engine the current records first, because `close` reconciles all kernel state
        // from them. Right after the daemon's start, the engine may have none yet.
        self.update_engine().await;
        let report = self.engine.close(&lease).await;
        self.leases.persist();
        anyhow::ensure!(
            self.failures.log_round(report),
            "the kernel is not in the desired state; see the log"
        );
        Ok(())
    }

    fn retry_writes(&mut self) {
        if self.leases.file.is_stale() {
            self.leases.persist();
        }
        if self.ports.file.is_stale() && !self.inputs.records.lack_cluster() {
            self.ports.persist(&self.engine);
        }
    }

    /// Reads and publishes the underlay's MTU and the host's routes.
    fn observe_host(&mut self) {
        match self.engine.underlay() {
            Ok(underlay) => {
                update(&self.outputs.underlay_mtu, underlay.mtu);

                let records = Arc::clone(&self.inputs.records.cluster().borrow());
                let entrances = entrances::find(&mut self.engine, &underlay, &records);
                update(&self.outputs.entrances, entrances);

                let uplink = (underlay.name, underlay.ifindex);
                self.outputs.activity.send_modify(|activity| activity.uplink = uplink);
            }
            Err(why) => self.failures.log(format!("the underlay: {why}")),
        }
        if let Some(families) = self.engine.default_routes() {
            self.outputs.activity.send_modify(|it| it.default_routes = families);
        }
        match self.engine.all_host_routes() {
            Ok(routes) => {
                update(&self.outputs.host_routes, routes);
            }
            Err(error) => self.failures.log(format!("the host's routes: {error}")),
        }
    }

    /// Whether tasks are on the cluster's networks, but the persisted records could not be read.
    /// The kernel's state is then left alone until a manager sends the records.
    fn lacks_records(&self) -> bool {
        self.inputs.records.lack_cluster() && self.leases.need_cluster()
    }

    async fn follow_change(&mut self) {
        let began = Instant::now();
        self.round(Cause::Change).await;

        let records = &self.inputs.engine_version.records;
        let count = records.nodes.len() + records.endpoints.len();
        self.throttle.count_at_most(count, began.elapsed() * PAUSE_FACTOR);
    }

    async fn round(&mut self, cause: Cause) {
        if self.lacks_records() {
            self.failures.log(
                "the persisted records are lost: nothing is repaired until managers send them"
                    .into(),
            );
            return;
        }
        self.unplug_leaving().await;

        // Mark the inputs as seen before reading them, so that a concurrent change triggers another
        // reconciliation round.
        self.inputs.mark_unchanged();
        let is_complete = !self.inputs.records.lack_cluster();
        self.update_engine().await;

        let began = Instant::now();
        let report = match cause {
            Cause::Timer if self.engine.is_audit_due() => self.engine.round().await,
            Cause::Change | Cause::Timer => self.engine.follow().await,
        };

        self.outputs.publish_failures(&report, &self.engine, &self.leases);
        for message in self.engine.limit_failures().values() {
            self.failures.log(message.clone());
        }
        let converged = self.failures.log_round(report);
        update(&self.inputs.encryptor.attached, Some(self.engine.bpf_path()));
        self.outputs.publish_held_ports(&self.engine);
        self.outputs.publish_balancer(&self.engine, &self.config.engine.ipvs_netns);
        (self.config.on_event)(Event::Round { took: began.elapsed(), converged });

        self.failures.rounds = if converged { 0 } else { self.failures.rounds.saturating_add(1) };
        if converged {
            update(&self.outputs.applied, self.inputs.engine_version.records.revision);
            update(&self.outputs.applied_local, self.inputs.engine_version.local.generation);
        }

        // Skip these steps while the cluster's records are missing. Without the records, the saved
        // list would lack the services' published ports. The check of the host's firewall would
        // also lack the tasks' outbound addresses.
        if is_complete {
            // This node's own `macvlan` containers do not hear it ask whether an address is free.
            let mut sites = self.engine.floating_candidacies();
            let interfaces = self.leases.interfaces();
            for own in interfaces.filter(|it| it.parent.is_some()).flat_map(|it| it.addresses()) {
                sites.as_mut().map(|sites| sites.remove(&own.ip()));
            }
            update(&self.outputs.sites, sites);

            let is_attached = |task: TaskId| self.leases.held.contains_key(&task);
            if let Some(offers) = self.engine.routed_offers(is_attached) {
                update(&self.outputs.offers, Some(Arc::new(offers)));
            }

            // This disk write comes after the revision was reported as applied, so it does not
            // delay anyone who waits for that revision.
            self.ports.persist(&self.engine);
            let holders = self.inputs.holders.1.borrow().clone();
            if let Some(holders) = holders {
                self.holders.persist(holders);
            }
            self.adviser.check(&mut self.engine);
        }
    }

    /// Compares the next few thousand entries of the large BPF maps with their expected values.
    /// Stops early if the records or the peers' reachability change.
    fn check_maps(&mut self, checks: u32) {
        for _ in 0..checks {
            self.engine.check_maps();
            if self.inputs.is_urgent() {
                break;
            }
        }
    }

    /// Passes the current records, peer reachability and other inputs to the data plane engine.
    async fn update_engine(&mut self) {
        self.inputs.pass_to(&mut self.engine, &self.leases).await;
    }

    fn collect(&mut self) {
        self.engine.collect_flows(monotonic_ns());
        self.outputs.flows.send_replace(self.engine.flows());
        let used_up = self.engine.used_up_shares();
        self.outputs.activity.send_modify(|activity| activity.used_up_shares = used_up);
        self.watches_outcomes = self.engine.watches_outcomes();
        let (_, all) = self.engine.packets();
        self.outputs.activity.send_modify(|it| it.packets = all);
    }

    /// Ejects failing backends, and lets others return. Returns whether any did either.
    async fn follow_outcomes(&mut self) -> bool {
        match self.engine.poll_outcomes() {
            Ok(false) => return false,
            Ok(true) => {}
            Err(error) => self.failures.log(format!("the outcomes of connections: {error}")),
        }
        self.round(Cause::Change).await;
        let backends = self.engine.ejector().backends().iter();
        let ejected = backends.filter_map(|(key, it)| Some((*key, it.ejected?.0))).collect();
        self.outputs.activity.send_modify(|it| it.ejected = ejected);
        true
    }

    async fn teardown(self) -> Result<()> {
        let report = self.engine.teardown().await;
        finish_teardown(
            report,
            &[self.leases.file.path, self.ports.file.path, self.holders.file.path],
        )
    }
}
