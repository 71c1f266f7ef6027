//! Runs part of the daemon against simulated managers and peers: from receiving a change of the
//! records to writing the BPF maps. Benchmarks use it to time changes in a cluster with more tasks
//! than one machine could run.
//!
//! As on a real member, the records are saved to a file, and passed to the data plane's driver, the
//! encrypted link's view of them, and the resolver process. There is no session, agent, prober or
//! packet process.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use futures::FutureExt as _;
use mesh_control::model::GatewayRange;
use mesh_dns::snapshot::Snapshot;
use mesh_driver::{
    dataplane::{self, Inputs},
    encryption::follow_records,
    records::{AllRecords, LocalRecords, Versions},
};
use mesh_types::{
    NodeNumber, TaskId,
    record::{Delta, RecordSet},
    task::InterfaceSpec,
};
use tokio::{
    sync::watch,
    task::{JoinSet, block_in_place},
    time::timeout,
};

use super::{
    base::persist::PersistedRecords,
    network::config::{self, Facts},
};
use crate::{dns_process::Resolver, options::Options};

/// How long the data plane may take to apply a delta.
const APPLY_TIMEOUT: Duration = Duration::from_secs(120);

/// A node with simulated managers and peers. It needs a multi-threaded runtime whose threads are in
/// the node's network namespace.
pub struct SimulatedNode {
    records: Versions,
    persisted: PersistedRecords,
    dataplane: dataplane::Handle,
    resolver: Arc<Resolver>,
    _consumers: JoinSet<()>,
}

impl std::fmt::Debug for SimulatedNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SimulatedNode").finish_non_exhaustive()
    }
}

impl SimulatedNode {
    /// Starts a node without records. `meshd` is the program that runs the resolver.
    ///
    /// # Errors
    /// The data plane cannot be loaded, or the state directory cannot be made.
    pub async fn start(
        options: &Options,
        node: NodeNumber,
        vtep: IpAddr,
        meshd: &Path,
    ) -> Result<Self> {
        let facts = Facts {
            node,
            vtep,
            vxlan_port: 4789,
            gateway_range: GatewayRange::default(),
            publishes_everywhere: true,
            publishes_at_routes: true,
        };
        let records = Versions::new(RecordSet::default());
        let loaded = dataplane::load(&config::member(options, facts)).await?;
        let feed = (records.subscribe(), records.history());
        let local = watch::channel(LocalRecords::default()).1;
        let all = AllRecords::new(node, feed.clone(), local);
        let resolver = Arc::new(Resolver::start(meshd, &options.state_dir.join("dns"))?);
        let inputs = Inputs::without_peers(all.clone(), resolver.status());
        let dataplane = dataplane::start(loaded, inputs).await?;
        let mut consumers = JoinSet::new();
        consumers.spawn(follow_records(feed, node, Default::default()));
        consumers.spawn(push_names(all, Arc::clone(&resolver)));
        let persisted = PersistedRecords::new(&options.state_dir);
        Ok(Self { records, persisted, dataplane, resolver, _consumers: consumers })
    }

    /// Attaches a task's network namespace to the data plane.
    ///
    /// # Errors
    /// The data plane refuses the interface.
    pub async fn attach(&self, netns: PathBuf, interface: InterfaceSpec) -> Result<()> {
        let task = TaskId::from_bits(interface.endpoint.get().into());
        self.dataplane.attach(task, netns, vec![interface]).await
    }

    /// Applies and persists a delta as a session does. Returns the time until the data plane has
    /// acknowledged its revision.
    ///
    /// # Errors
    /// The delta cannot be persisted, or the data plane does not converge.
    pub async fn apply(&mut self, delta: &Delta) -> Result<Duration> {
        let (began, mut applied) = (Instant::now(), self.dataplane.applied());
        self.records.apply(delta.clone());
        block_in_place(|| self.persisted.append(delta, || self.records.current()))?;
        let failure = || format!("a delta is not applied: {:?}", self.dataplane.failure());
        let reached = applied.wait_for(|applied| *applied >= delta.to);
        timeout(APPLY_TIMEOUT, reached).await.with_context(failure)??;
        Ok(began.elapsed())
    }

    /// Checks that a full reconciliation, which recomputes the desired state and reads all kernel
    /// state, finds nothing to do.
    ///
    /// # Errors
    /// The reconciliation has changed something, or has failed.
    pub async fn audit(&self) -> Result<()> {
        let report = self.dataplane.with_engine(|engine| engine.round().now_or_never()).await?;
        let report = report.context("the round did not finish")?;
        ensure!(report.is_converged() && report.applied.is_empty(), "an audit found {report:?}");
        Ok(())
    }

    /// Stops the resolver process. The data plane stays installed in the kernel.
    pub async fn stop(self) {
        self.resolver.shutdown().await;
    }
}

async fn push_names(mut records: AllRecords, resolver: Arc<Resolver>) {
    let mut pushed = records.version();
    loop {
        records.changed().await;
        let version = records.version();
        let changed = records.difference(&pushed, &version);
        resolver.push_records(Snapshot::default(), Arc::clone(&version.records), changed);
        pushed = version;
    }
}
