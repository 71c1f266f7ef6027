//! A hollow node's session. It follows the timing of meshd's, and every task runs at once.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, ensure};
use mesh_control::{level::Level, model::NodeDescription, timing::HEARTBEAT};
use mesh_esp::keys::Wanted;
use mesh_gossip::Expected;
use mesh_types::{
    NodeId, NodeNumber, Revision, TaskId,
    record::{Delta, NodeRecord, Record, Scope},
    task::{TaskAssignment, TaskState, TaskStatus},
};
use meshd::{
    gossip::GOSSIP_PORT,
    rpc::{
        RpcClient,
        messages::{ManagerAddress, ReportRequest, SessionRequest},
    },
    tls::Expect,
};
use rand::seq::IndexedRandom as _;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{CALL_TIMEOUT, Tally, is_hollow, tunnels::Tunnels};

const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// How many peers a worker reports as reached.
const REACHED: usize = 32;

/// What the node has to report.
#[derive(Default)]
struct Progress {
    revision: Revision,
    unreported: BTreeMap<TaskId, TaskStatus>,
    /// The hollow nodes, which are taken to answer probes.
    peers: Vec<NodeId>,
}

pub(super) struct Session {
    node: NodeId,
    description: NodeDescription,
    client: RpcClient,
    tunnels: Arc<Tunnels>,
    tally: Arc<Tally>,
    scopes: BTreeSet<Scope>,
    /// The nodes that are not hollow.
    real: BTreeMap<NodeNumber, Wanted>,
    tasks: BTreeMap<TaskId, TaskState>,
    progress: watch::Sender<Progress>,
}

impl Session {
    pub(super) fn new(
        node: NodeId,
        description: NodeDescription,
        client: RpcClient,
        tunnels: Arc<Tunnels>,
        tally: Arc<Tally>,
    ) -> Self {
        let (scopes, real, tasks, progress) = Default::default();
        Self { node, description, client, tunnels, tally, scopes, real, tasks, progress }
    }

    pub(super) async fn run(mut self, mut managers: Vec<ManagerAddress>) {
        managers.sort_by_key(|manager| manager.node.bits() ^ self.node.bits());
        let mut pause = PAUSE.0;
        loop {
            for manager in &managers {
                let began = Instant::now();
                let _ = self.run_with(manager.address).await;
                self.tally.managers.lock().remove(&self.node);
                if began.elapsed() > SILENCE_TIMEOUT {
                    pause = PAUSE.0;
                }
            }
            sleep(pause).await;
            pause = (pause * 2).min(PAUSE.1);
        }
    }

    async fn run_with(&mut self, manager: SocketAddr) -> Result<()> {
        let request = SessionRequest {
            revision: self.progress.borrow().revision,
            scopes: self.scopes.clone(),
            description: self.description.clone(),
            ..SessionRequest::default()
        };
        let mut updates = self.client.session(manager, &request, CALL_TIMEOUT).await?;
        let reports = report(self.client.clone(), manager, self.progress.clone());
        let follow = async {
            let mut last_quorum = Instant::now();
            loop {
                let update = timeout(SILENCE_TIMEOUT, updates.next()).await??;
                let update = update.context("the session has ended")?;
                self.apply(update.delta, update.assignments.unwrap_or_default());
                if update.undecided {
                    self.tally.managers.lock().remove(&self.node);
                } else {
                    self.tally.managers.lock().insert(self.node, manager.ip());
                    last_quorum = Instant::now();
                }
                ensure!(last_quorum.elapsed() < SILENCE_TIMEOUT, "the manager has no leader");
            }
        };
        tokio::select! {
            ended = reports => ended,
            ended = follow => ended,
        }
    }

    fn apply(&mut self, delta: Delta, tasks: Vec<TaskAssignment>) {
        let mut peers = Vec::new();
        for record in delta.upserts {
            match record {
                Record::Node(node) if is_hollow(node.address) => peers.push(node.id),
                Record::Node(NodeRecord { number, id, address, esp_port, .. }) => {
                    let wanted = Wanted { address: (address, esp_port).into(), rotated: None };
                    self.real.insert(number, wanted);
                    self.tunnels.set_peers(delta.to, &self.real);
                    let expected = Expected { id, address: (address, GOSSIP_PORT).into() };
                    self.tally.real.lock().insert(number, expected);
                }
                Record::Network(it) => *self.tally.networks.lock().entry(it.id).or_default() += 1,
                Record::Service(_) | Record::Endpoint(_) | Record::Policy(_) => {}
            }
        }
        self.scopes = delta.scopes;
        let statuses: Vec<_> = tasks.iter().filter_map(|task| self.advance(task)).collect();
        self.progress.send_if_modified(|progress| {
            progress.unreported.extend(statuses);
            if delta.reset.contains(&Scope::Cluster) {
                progress.peers.clear();
            }
            progress.peers.extend(peers);
            std::mem::replace(&mut progress.revision, delta.to) != delta.to
                || !progress.unreported.is_empty()
        });
    }

    /// Brings a task to its desired state. Returns its status if that is new.
    fn advance(&mut self, task: &TaskAssignment) -> Option<(TaskId, TaskStatus)> {
        let state = task.desired.min(TaskState::Shutdown);
        let before = self.tasks.insert(task.id, state);
        if before.is_none() {
            self.tally.assigned.lock().push(Instant::now().into_std());
        }

        let since_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        let status = TaskStatus { state, since_ms, message: "hollow".into(), ..Default::default() };
        (before != Some(state)).then_some((task.id, status))
    }
}

/// Reports after every change, and at least once in a heartbeat interval.
async fn report(
    client: RpcClient,
    manager: SocketAddr,
    progress: watch::Sender<Progress>,
) -> Result<()> {
    let (mut watched, mut sent) = (progress.subscribe(), Instant::now());
    loop {
        let _ = timeout_at(sent + HEARTBEAT, watched.changed()).await;
        let request = {
            let Progress { revision, unreported, peers } = &*watched.borrow_and_update();
            ReportRequest {
                statuses: unreported.clone().into_iter().collect(),
                acked: *revision,
                reached: peers.sample(&mut rand::rng(), REACHED).copied().collect(),
                missed: Some(Vec::new()),
                level: Level::OWN,
                ..ReportRequest::default()
            }
        };
        sent = Instant::now();

        client.ask(manager, Expect::Manager, &request, CALL_TIMEOUT).await?;
        progress.send_if_modified(|progress| {
            let is_reported = |id: &TaskId, status: &TaskStatus| {
                request.statuses.iter().any(|it| (&it.0, &it.1) == (id, status))
            };
            progress.unreported.retain(|id, status| !is_reported(id, status));
            false
        });
    }
}
