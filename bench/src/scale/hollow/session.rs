//! A hollow node's session. It follows the timing of meshd's, and every task runs at once.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, ensure};
use mesh_control::{level::Level, model::NodeDescription};
use mesh_esp::keys::Wanted;
use mesh_gossip::Expected;
use mesh_types::{
    NodeId, NodeNumber, Revision, TaskId,
    record::{NodeRecord, Scope},
    task::{TaskState, TaskStatus},
};
use meshd::{
    gossip::GOSSIP_PORT,
    rpc::{
        RpcClient,
        messages::{ManagerAddress, ReportRequest, SessionRequest},
        session::{Heartbeats, REACHED_MAX, REPORT_TIMEOUT, candidates},
    },
    tls::Expect,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{
    CALL_TIMEOUT, Tally, is_hollow,
    tunnels::Tunnels,
    update::{Assignment, Delta, Record, Update},
};

const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// What the node has to report.
#[derive(Default)]
struct Progress {
    revision: Revision,
    /// The revision of the last update that must be acknowledged.
    awaited: Revision,
    unreported: BTreeMap<TaskId, TaskStatus>,
    /// A few hollow nodes, which are taken to answer probes.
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

    pub(super) async fn run(mut self, managers: Vec<ManagerAddress>) {
        let managers = candidates(&managers, self.node);
        let mut pause = PAUSE.0;
        loop {
            for manager in &managers {
                let began = Instant::now();
                if let Err(error) = self.run_with(*manager).await {
                    *self.tally.broken.lock().entry(format!("{error:#}")).or_default() += 1;
                }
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
        let updates = self.client.session(manager, &request, CALL_TIMEOUT).await?;
        let mut updates = updates.then::<Update>();
        let reports = report(self.client.clone(), manager, self.progress.clone());
        let heartbeats = beat(self.client.clone(), manager, self.progress.subscribe());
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
            ended = heartbeats => ended,
            ended = follow => ended,
        }
    }

    fn apply(&mut self, delta: Delta, tasks: Vec<Assignment>) {
        let mut peers = Vec::new();
        for record in delta.upserts {
            match record {
                Record::Node(node) if is_hollow(node.address) => peers.push(node.id),
                Record::Node(node) => {
                    let NodeRecord { number, id, address, esp_port, .. } = *node;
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
        let is_bare = delta.scopes.is_empty();
        if !is_bare {
            self.scopes = delta.scopes;
        }

        let statuses: Vec<_> = tasks.iter().filter_map(|task| self.advance(task)).collect();
        self.progress.send_modify(|progress| {
            progress.unreported.extend(statuses);
            if delta.reset.contains(&Scope::Cluster) {
                progress.peers.clear();
            }
            let room = REACHED_MAX - progress.peers.len();
            progress.peers.extend(peers.into_iter().take(room));
            progress.revision = delta.to;
            if !is_bare {
                progress.awaited = delta.to;
            }
        });
    }

    /// Brings a task to its desired state. Returns its status if that is new.
    fn advance(&mut self, task: &Assignment) -> Option<(TaskId, TaskStatus)> {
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

/// Sends heartbeats and acknowledgements.
async fn beat(
    client: RpcClient,
    manager: SocketAddr,
    mut watched: watch::Receiver<Progress>,
) -> Result<()> {
    let mut heartbeats = Heartbeats::new(Instant::now());
    loop {
        let _ = timeout_at(heartbeats.deadline(), watched.changed()).await;
        let request = {
            let progress = watched.borrow_and_update();
            let whole = ReportRequest {
                acked: progress.revision,
                reached: progress.peers.clone(),
                missed: Some(Vec::new()),
                daemon: Some(u64::MAX),
                level: Level::OWN,
                ..ReportRequest::default()
            };
            if !heartbeats.is_due(&whole, progress.awaited, Instant::now()) {
                continue;
            }
            heartbeats.send(whole, Instant::now())
        };

        heartbeats.answered(&client.ask(manager, Expect::Manager, &request, REPORT_TIMEOUT).await?);
    }
}

/// Reports the tasks' statuses.
async fn report(
    client: RpcClient,
    manager: SocketAddr,
    progress: watch::Sender<Progress>,
) -> Result<()> {
    let mut watched = progress.subscribe();
    loop {
        watched.wait_for(|progress| !progress.unreported.is_empty()).await.map(drop)?;
        let statuses = watched.borrow().unreported.clone().into_iter().collect();
        let request = ReportRequest { statuses, level: Level::OWN, ..ReportRequest::default() };

        client.ask(manager, Expect::Manager, &request, REPORT_TIMEOUT).await?;
        progress.send_if_modified(|progress| {
            let is_reported = |id: &TaskId, status: &TaskStatus| {
                request.statuses.iter().any(|it| (&it.0, &it.1) == (id, status))
            };
            progress.unreported.retain(|id, status| !is_reported(id, status));
            false
        });
    }
}
