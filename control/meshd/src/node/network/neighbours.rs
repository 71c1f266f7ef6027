//! Finds this node's neighbours: the nodes behind NAT that it can reach at their private addresses.
//!
//! A trial is a test call to a peer's private address. [`Neighbours`] decides which trials are due.
//! This module makes them, and answers the peers' trials. It saves the list of neighbours, so that
//! a restarted daemon keeps using their private addresses.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use mesh_executor::persist::{
    may_block,
    stall::{SHORT_WAIT, Writer},
    write_atomic,
};
use mesh_types::{NodeId, NodeNumber};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

use super::{
    data_paths::DataPaths,
    records::{NatView, Records},
};
use crate::{
    node::base::persist::{NEIGHBOURS, Settings},
    rpc::{
        CallError, RpcClient,
        messages::{NeighbourRequest, NeighbourResponse},
        neighbours::{Found, Neighbours, TRIALS_MAX, Trial, Verdict},
    },
};

/// The timeout of a test call to a peer's private address. Before it answers, the peer may have to
/// call this node back.
const CALL_TIMEOUT: Duration = Duration::from_secs(7);
/// The pause after the set of neighbours changes. Each published change makes the data plane
/// reconcile, so results that arrive close together are published as one.
const BATCH_DELAY: Duration = Duration::from_millis(50);

/// Reads the saved list of peers behind NAT that were reachable at their private addresses. Losing
/// the file is harmless, because the node tries those addresses again.
pub(crate) fn persisted(dir: &Path) -> Found {
    let bytes = std::fs::read(dir.join(NEIGHBOURS)).unwrap_or_default();
    let pairs: Vec<(NodeNumber, IpAddr)> = serde_json::from_slice(&bytes).unwrap_or_default();
    pairs.into_iter().collect()
}

fn persist(writer: &Writer, dir: &Path, found: &Found) -> std::io::Result<()> {
    let bytes = serde_json::to_vec(&found.iter().collect::<Vec<_>>())?;
    let file = dir.join(NEIGHBOURS);
    may_block(|| writer.run(SHORT_WAIT, move || write_atomic(&file, &bytes))).unwrap_or(Ok(()))
}

/// Makes and answers the test calls (trials) that show whether two nodes behind NAT can reach each
/// other at their private addresses.
pub(crate) struct Finder {
    core: Mutex<Neighbours>,
    /// Wakes [`Self::run`] when another method has changed `core`.
    changed: Notify,
    nat: watch::Receiver<Arc<NatView>>,
    client: RpcClient,
    start: Instant,
}

impl Finder {
    pub(crate) fn new(own: NodeNumber, found: Found, records: &Records, client: RpcClient) -> Self {
        let core = Mutex::new(Neighbours::new(own, found));
        Self { core, changed: Notify::new(), nat: records.nat(), client, start: Instant::now() }
    }

    fn read_nodes(&self) {
        let mut core = self.core.lock();
        let nat = Arc::clone(&self.nat.borrow());
        core.set_nodes(self.start.elapsed(), &nat.nodes);
    }

    /// Answers a call in which node `from` tests this node's private address. `remote` is the
    /// call's source address.
    pub(crate) async fn answer(
        &self,
        from: NodeId,
        remote: IpAddr,
        request: NeighbourRequest,
    ) -> NeighbourResponse {
        // Refresh the list of nodes, since the caller's record may have arrived only a moment ago.
        self.read_nodes();
        // The call must come from the caller's private address. Any other source means that NAT is
        // in between, so the overlay tunnels would drop the caller's packets.
        let trial = self.core.lock().trial_of(from).filter(|trial| trial.private == remote);
        let Some(trial) = trial else { return NeighbourResponse { near: false } };
        if request.reverse || trial.neighbour {
            return NeighbourResponse { near: true };
        }
        let near = matches!(self.call(trial, true).await, Ok(Verdict::Near));
        if near {
            self.core.lock().finished(self.start.elapsed(), trial, Verdict::Near);
            self.changed.notify_one();
        }
        NeighbourResponse { near }
    }

    async fn call(&self, trial: Trial, reverse: bool) -> Result<Verdict, CallError> {
        let (at, request) =
            (SocketAddr::new(trial.private, trial.port), NeighbourRequest { reverse });
        let answer = self.client.try_private(at, trial.id, request, CALL_TIMEOUT).await?;
        Ok(if answer.near { Verdict::Near } else { Verdict::Far })
    }

    async fn verdict(&self, trial: Trial) -> Verdict {
        let mut result = self.call(trial, false).await;
        if trial.neighbour
            && matches!(result, Err(CallError::Unreachable { .. }))
            && self.client.answers_publicly(trial.id, trial.port).await
        {
            // The private address failed, but the public one answers. The peer may just have
            // finished a restart between the two calls, so try the private address once more.
            result = self.call(trial, false).await;
            if matches!(result, Err(CallError::Unreachable { .. })) {
                return Verdict::Far;
            }
        }
        result.unwrap_or_else(|error| {
            tracing::debug!(number = %trial.number, %error, "a private address does not answer");
            Verdict::Unknown
        })
    }

    /// Tests a neighbour's private address again whenever the neighbour stops answering data-path
    /// probes.
    pub(crate) async fn recheck_silent(self: Arc<Self>, mut paths: watch::Receiver<DataPaths>) {
        let mut missed = BTreeSet::new();
        while paths.changed().await.is_ok() {
            let silent = paths.borrow_and_update().missed.clone();
            for number in silent.difference(&missed) {
                self.core.lock().recheck(self.start.elapsed(), *number);
                self.changed.notify_one();
            }
            missed = silent;
        }
    }

    /// Makes the test calls that are due and publishes the neighbours that they find, until
    /// aborted. It also updates the RPC client when the list of managers changes.
    pub(crate) async fn run(
        self: Arc<Self>,
        records: Arc<Records>,
        mut settings: watch::Receiver<Arc<Settings>>,
        dir: PathBuf,
    ) {
        let (mut nat, mut trials) = (records.nat(), JoinSet::new());
        let mut published = records.neighbours();
        nat.mark_changed();
        settings.mark_changed();
        let writer = Writer::default();
        loop {
            let due = self.core.lock().next_timer().filter(|_| trials.len() < TRIALS_MAX);
            let wake = self.start + due.unwrap_or_default();
            tokio::select! {
                Ok(()) = nat.changed() => self.read_nodes(),
                Ok(()) = settings.changed() => records.settings_changed(),
                Some(Ok((trial, verdict))) = trials.join_next() => {
                    self.core.lock().finished(self.start.elapsed(), trial, verdict);
                }
                () = self.changed.notified() => {}
                () = sleep_until(wake), if due.is_some() => {}
            }
            while let Some(Ok((trial, verdict))) = trials.try_join_next() {
                self.core.lock().finished(self.start.elapsed(), trial, verdict);
            }
            let started = self.core.lock().start(self.start.elapsed(), TRIALS_MAX - trials.len());
            for trial in started {
                let finder = Arc::clone(&self);
                trials.spawn(async move { (trial, finder.verdict(trial).await) });
            }
            let found = self.core.lock().found();
            if found != published {
                log(&published, &found);
                records.set_neighbours(found.clone());
                if let Err(error) = persist(&writer, &dir, &found) {
                    tracing::warn!(%error, "cannot persist the neighbours for a restart");
                }
                published = found;
                sleep(BATCH_DELAY).await;
            }
        }
    }
}

fn log(before: &Found, after: &Found) {
    for (number, address) in before.iter().filter(|(number, _)| !after.contains_key(number)) {
        tracing::info!(%number, %address, "a peer is no longer reached at its private address");
    }
    for (number, address) in after.iter().filter(|(number, at)| before.get(*number) != Some(*at)) {
        tracing::info!(%number, %address, "a peer is reached at its private address");
    }
}
