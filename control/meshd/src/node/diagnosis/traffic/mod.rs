//! Reads the connection counts of the BPF programs into this node's history, and reports them to
//! managers and to the metrics. [`follow`] streams individual connections.

mod follow;

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use mesh_agent::AgentHandle;
use mesh_dataplane::traffic::{History, Names, Pairs, RETENTION, SAMPLE_INTERVAL};
use mesh_driver::{dataplane, records::AllRecords, timer::sleep_aligned};
use mesh_executor::persist::write_atomic;
use mesh_linux::{Traffic, monotonic_ns};
use mesh_metrics::list;
use mesh_types::{
    doctor::ADDRESSES_MAX,
    error_chain,
    policy::{Direction, Mode},
    traffic_report::{TrafficReport, TrafficRequest, WorkloadNames},
};
use parking_lot::Mutex;
use tokio::{task::spawn_blocking, time::sleep};

use crate::node::{
    base::persist::FLOW_NAMES,
    network::advertise::{interface_addresses, ip_of},
};

/// Idle connection counters and unused workload names are removed once per this many periodic
/// readings of the counters.
const CLEAN_EVERY: u64 = 6;
/// How long after [`expect_probes`] the test connections of `doctor` and `trace` may begin.
const PROBE_WINDOW: Duration = Duration::from_secs(60);
/// Limits the CPU time spent on refreshing the workload names that flow reports show. After a
/// refresh, the node pauses for the refresh's duration times the second value. The first value is
/// the minimum pause.
const LEARN_PAUSE: (Duration, u32) = (Duration::from_millis(250), 200);

/// Keeps the coming test connections of `doctor` or `trace` out of the flow history. Otherwise
/// network policy rules would be suggested for them.
pub(super) async fn expect_probes(dataplane: &dataplane::Handle) {
    // Ignore the error of a stopped data plane, which counts no connections anyway.
    let _ = dataplane.with_engine(|engine| engine.traffic().expect_probes(PROBE_WINDOW)).await;
}

/// Lists the addresses by which other machines may know this host.
fn host_addresses() -> Vec<IpAddr> {
    let all = interface_addresses().into_iter().flatten().filter_map(|entry| ip_of(entry.address?));
    let is_link_local = |address: &IpAddr| match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    all.filter(|it| !it.is_loopback() && !is_link_local(it)).take(ADDRESSES_MAX).collect()
}

/// The parts of the node that supply the connection counts and the workloads' names.
#[derive(Clone)]
pub(crate) struct Sources {
    pub(crate) dataplane: dataplane::Handle,
    pub(crate) records: AllRecords,
    pub(crate) agent: AgentHandle,
}

impl Sources {
    async fn counters(&self) -> Result<Traffic> {
        self.dataplane.with_engine(|engine| engine.traffic()).await
    }

    fn update(&self, names: &mut Names) {
        let records = self.records.current();
        names.learn(&records);
        for task in self.agent.snapshot().tasks.values() {
            let task = &task.assignment;
            match task.standalone {
                Some(_) => names.learn_container(task.id, &task.name),
                None => names.learn_service(task.service, &task.service_name),
            }
        }
    }
}

/// This node's history of connections between workloads.
#[derive(Default)]
pub(crate) struct Monitor {
    /// An async mutex, since it is held while the kernel's counters are read, and waiting that long
    /// must not block a thread of the runtime.
    state: Arc<tokio::sync::Mutex<State>>,
    /// Set only while this node streams reports of individual connections to a manager. To hold
    /// both locks, take `state` first.
    following: Mutex<Option<follow::Following>>,
}

#[derive(Default)]
struct State {
    history: History,
    names: Names,
    pairs: Pairs,
    /// The host's addresses. They are cached because reading them lists every task's interface,
    /// which is too slow to do for each request.
    addresses: Vec<IpAddr>,
}

impl State {
    /// Reads the kernel's counters into the history.
    fn sample(&mut self, counters: &Traffic, sources: &Sources) -> Result<()> {
        let reading = counters.read().context("reading the flow counters")?;
        let now = monotonic_ns();
        let increases = self.history.record(&reading, now);
        if !increases.is_empty() {
            sources.update(&mut self.names);
        }
        self.pairs.add(&increases, &self.names, now);
        Ok(())
    }
}

impl Monitor {
    /// Runs `work` on a blocking thread, since it may walk a large table.
    async fn with_state<T: Send + 'static>(
        self: &Arc<Self>,
        sources: &Sources,
        work: impl FnOnce(&mut State, &Sources) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (mut state, sources) = (Arc::clone(&self.state).lock_owned().await, sources.clone());
        spawn_blocking(move || work(&mut state, &sources)).await?
    }

    /// Keeps the flow history and the workloads' names current. `pairs` is the maximum number of
    /// service pairs that get metrics.
    pub(crate) async fn run(self: Arc<Self>, sources: Sources, state_dir: PathBuf, pairs: usize) {
        let path = state_dir.join(FLOW_NAMES);
        // Load the workload names that flow reports show. Ignore a missing or damaged file: that
        // loses only the names of removed services, since the others are learned again.
        let bytes = tokio::fs::read(&path).await.unwrap_or_default();
        let mut saved: WorkloadNames = serde_json::from_slice(&bytes).unwrap_or_default();
        self.state.lock().await.names.restore(saved.clone());
        self.state.lock().await.pairs = Pairs::new(pairs);
        let sample = async {
            while let Err(error) = self.sample_periodically(&sources, &path, &mut saved).await {
                tracing::warn!(error = %error_chain(&error), "cannot update the history of flows");
                sleep(SAMPLE_INTERVAL).await;
            }
        };
        tokio::join!(sample, self.learn_names(&sources));
    }

    async fn sample_periodically(
        self: &Arc<Self>,
        sources: &Sources,
        path: &Path,
        saved: &mut WorkloadNames,
    ) -> Result<()> {
        let counters = sources.counters().await?;
        for reading in 0_u64.. {
            let counters = counters.clone();
            let used = self.with_state(sources, move |state, sources| {
                state.sample(&counters, sources)?;
                if !reading.is_multiple_of(CLEAN_EVERY) {
                    return Ok(None);
                }
                state.addresses = host_addresses();
                counters.expire(RETENTION).context("removing idle flow counters")?;
                sources.update(&mut state.names);
                let used = state.names.of(state.history.keys());
                state.names.prune(&used);
                Ok(Some(used))
            });
            if let Some(used) = used.await?.filter(|used| used != saved) {
                let (file, bytes) = (path.to_owned(), serde_json::to_vec(&used)?);
                let written = spawn_blocking(move || write_atomic(&file, &bytes)).await?;
                written.with_context(|| format!("writing {}", path.display()))?;
                *saved = used;
            }
            sleep_aligned(SAMPLE_INTERVAL).await;
        }
        Ok(())
    }

    /// Records the workloads' names as they appear, because a short job may be gone before the
    /// counters are next read.
    async fn learn_names(self: &Arc<Self>, sources: &Sources) {
        let (mut records, mut tasks) = (sources.records.clone(), sources.agent.watch());
        loop {
            let elapsed = self.with_state(sources, |state, sources| {
                let began = Instant::now();
                sources.update(&mut state.names);
                Ok(began.elapsed())
            });
            let (pause_min, factor) = LEARN_PAUSE;
            let pause = elapsed.await.unwrap_or_default() * factor;
            sleep(pause.clamp(pause_min, SAMPLE_INTERVAL)).await;
            let changed = tokio::select! {
                () = records.changed() => Ok(()),
                changed = tasks.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Answers a manager's request for flows, after reading the kernel's counters again.
    pub(crate) async fn report(
        self: &Arc<Self>,
        sources: &Sources,
        request: TrafficRequest,
    ) -> Result<TrafficReport> {
        let counters = sources.counters().await?;
        let report = self.with_state(sources, move |state, sources| {
            state.sample(&counters, sources)?;
            let addresses = state.addresses.clone();
            Ok(TrafficReport { addresses, ..state.history.report(&request, &state.names) })
        });
        report.await
    }

    /// Sets the metrics for each pair of services, from the last reading of the kernel's counters.
    pub(crate) async fn collect_metrics(&self) {
        let state = self.state.lock().await;
        for (pair, counts) in state.pairs.totals() {
            list::FLOW_CONNECTIONS.set(&pair, counts.connections);
            list::FLOW_REFUSED.set(&pair, counts.refused);
        }
        for ([source, destination], violation, connections) in state.pairs.violations() {
            let metric = match violation.mode {
                Mode::Enforce => &list::FLOW_DENIED,
                Mode::Audit => &list::FLOW_AUDITED,
            };
            let direction = match violation.direction {
                Direction::Inbound => "inbound",
                Direction::Outbound => "outbound",
            };
            metric.set(&[source, destination, direction], connections);
        }
    }
}
