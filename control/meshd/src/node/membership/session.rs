//! A node's session with a manager. The node receives records and assignments, and sends statuses,
//! acknowledged revisions and heartbeats. Any manager can serve it. While none is reachable, the
//! node continues with its last known state.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{Arc, LazyLock},
    time::Duration,
};

use anyhow::{Context, Result};
use futures::future::BoxFuture;
use mesh_agent::{AgentHandle, StatusFeed};
use mesh_control::{
    level::Level,
    liveness::for_report,
    model::{NodeDescription, Role},
    rate_limit::{Allowance, Rate},
};
use mesh_paths::distance::Distance;
use mesh_types::{
    NodeId, NodeNumber, Revision, error_chain,
    record::{Delta, Record, RecordSet},
    task::TaskSet,
};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use super::persister::Persister;
use crate::{
    dns_process::Resolver,
    identity::Identity,
    node::{
        base::{calls::candidates, clock, contact::Contact, persist},
        manager::redirect::ManagerTracker,
        network::{data_paths::DataPaths, records::Records},
    },
    rpc::{
        CallError, RpcClient, RpcErrorKind,
        frames::FrameReader,
        messages::{ClusterKeys, NodeUpdate, Place, ReportRequest, SessionRequest},
        session::{Heartbeats, REPORT_TIMEOUT, better_manager, move_pause, reached_to_report},
    },
    tls::Expect,
};

/// A manager that sends nothing for this long is abandoned. It normally sends once a second.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for opening a session.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for opening a session with a better manager. Updates wait meanwhile, and the node
/// must not seem to have lost its manager.
const MOVE_TIMEOUT: Duration = Duration::from_millis(700);
/// The last session's manager may still store an outdated report for this long. Then the node
/// repeats everything, which costs no write if the store is right.
const SETTLE_TIME: Duration = Duration::from_secs(15);
/// The maximum number of statuses in one report.
const STATUSES_MAX: usize = 512;
/// The rate limit for logging that the managers refuse this node.
const LOG_RATE: Rate = Rate { burst: 1, every: Duration::from_secs(60) };
const ROOT_MISMATCH: &str =
    "it trusts a different root certificate than the managers, and must leave and join again";
/// The backoff after every manager has been tried without success, as `(initial delay, maximum
/// delay)`.
const PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// The delay between a removed node's attempts to reach the managers. It keeps trying because the
/// removal may be undone: managers restored from an old backup do not know the node, but a later
/// restore from a newer backup brings it back.
const PAUSE_WHEN_REMOVED: Duration = Duration::from_secs(60);

/// A random id that distinguishes this daemon from another daemon running on a copy of its state
/// directory.
static DAEMON_ID: LazyLock<u64> = LazyLock::new(rand::random);

/// The state and the channels of a session.
pub(crate) struct Session {
    /// This node.
    pub(crate) node: NodeId,
    /// The node's identity, whose certificate may be renewed.
    pub(crate) identity: watch::Receiver<Arc<Identity>>,
    /// Calls managers.
    pub(crate) client: RpcClient,
    /// This node's copy of the cluster's records. Only the session applies deltas to it.
    pub(super) records: Arc<Records>,
    /// Persists the records and the settings.
    pub(super) persister: Arc<Persister>,
    /// The latest revision received from the managers. `records` includes all changes up to it.
    /// Only the session writes this value.
    pub(crate) received: watch::Sender<Revision>,
    /// The node's persisted settings. After startup only the session writes them, as updates arrive
    /// from the managers.
    pub(crate) settings: watch::Sender<Arc<persist::Settings>>,
    /// Runs the tasks.
    pub(crate) agent: AgentHandle,
    /// The node's description of itself.
    pub(crate) description: watch::Receiver<NodeDescription>,
    /// The revision that the kernel has applied.
    pub(crate) applied: watch::Receiver<Revision>,
    /// Which peers' data paths answer probes, and which do not.
    pub(crate) paths: watch::Receiver<DataPaths>,
    /// Tells the session to switch managers after a cluster recovery, and records the current
    /// manager.
    pub(super) manager_tracker: Arc<ManagerTracker>,
    /// Records the results of calls to managers, from which warnings are derived.
    pub(super) contact: Arc<Contact>,
    /// The DNS resolver, to which the session passes the names of services.
    pub(super) resolver: Arc<Resolver>,
}

/// A session that a manager has accepted.
struct Opened {
    manager: SocketAddr,
    /// The certificate that this node presented.
    cert_pem: String,
    updates: FrameReader<NodeUpdate>,
}

impl Session {
    /// Maintains a session with a manager until aborted. Failed writes are retried in the same
    /// task, so that no retry runs between a delta's write and its use.
    pub(crate) async fn run(mut self) {
        let persister = Arc::clone(&self.persister);
        tokio::join!(persister.retry(), self.follow_recoveries());
    }

    /// Follows the managers, and switches to the new ones after a cluster recovery.
    async fn follow_recoveries(&mut self) {
        let mut redirects = self.manager_tracker.redirect.subscribe();
        if self.is_removed() {
            self.end_as_removed();
        }
        loop {
            tokio::select! {
                () = self.follow() => {}
                Ok(()) = redirects.changed() => {}
            }
            tracing::warn!("the cluster was recovered: this node switches to its new managers");
            self.agent.set_managed(false);
            let managers = redirects.borrow_and_update().managers.clone();
            self.change_settings(|new| (new.managers, new.removed) = (managers, false));
        }
    }

    /// Runs a session with one manager, and moves to the next manager whenever the session ends.
    /// Never returns.
    async fn follow(&mut self) {
        // The wait cannot fail, since the `Member` that owns the sender outlives the session.
        let _ = self.identity.wait_for(|identity| !identity.is_locked()).await;
        let (mut pause, mut log_limit) = (PAUSE.0, Allowance::default());
        loop {
            let managers = candidates(&self.settings.borrow().managers, self.node);
            for mut manager in managers {
                // If this node is a manager that was removed from the cluster, it must not open a
                // session with itself. Its own store never learns of the removal, so that session
                // would wait in vain for a leader.
                if self.is_removed() && manager == self.settings.borrow().address {
                    continue;
                }
                let began = clock::monotonic();
                let ended = self.run_with(&mut manager).await;
                self.agent.set_managed(false);
                self.manager_tracker.managed_by(None);
                match ended {
                    Ok(()) => tracing::info!(address = %manager, "the session ended"),
                    Err(error) if is_removed(&error) => {
                        if !self.is_removed() {
                            self.change_settings(|settings| settings.removed = true);
                            self.end_as_removed();
                        }
                    }
                    Err(error) => {
                        let refused = is_refused(&error);
                        let error = error_chain(&error);
                        self.contact.session(Some(match is_root_mismatch(&error) {
                            true => format!("{ROOT_MISMATCH} ({error})"),
                            false => error.clone(),
                        }));
                        if is_root_mismatch(&error) && log_limit.take(LOG_RATE, clock::monotonic())
                        {
                            tracing::error!(
                                address = %manager,
                                error,
                                "this node and the managers trust different root certificates: the \
                                 root was changed while this node was away, and the old one is \
                                 dropped. Its tasks keep running. Run `node rm` on a manager and \
                                 `swarm leave --force` here, and join again"
                            );
                        } else if refused && log_limit.take(LOG_RATE, clock::monotonic()) {
                            tracing::warn!(address = %manager, error, "this node has no session");
                        } else {
                            tracing::debug!(address = %manager, error, "no session");
                        }
                    }
                }
                if clock::monotonic().saturating_sub(began) > SILENCE_TIMEOUT {
                    pause = PAUSE.0;
                }
            }
            tokio::time::sleep(if self.is_removed() { PAUSE_WHEN_REMOVED } else { pause }).await;
            pause = (pause * 2).min(PAUSE.1);
        }
    }

    fn is_removed(&self) -> bool {
        self.settings.borrow().removed
    }

    /// Stops the tasks of a removed node, since the cluster may now lease their addresses to other
    /// tasks. The node's other state stays until the operator runs `swarm leave`.
    fn end_as_removed(&self) {
        tracing::error!(
            node = %self.node,
            "this node was removed from the cluster: its tasks end. `meshctl swarm leave` cleans \
             up, and the node can then join again"
        );
        self.agent.assign(TaskSet::default());
    }

    /// Runs a session with `manager`, and then with each better one that takes it over.
    async fn run_with(&mut self, manager: &mut SocketAddr) -> Result<()> {
        let mut opened = self.open(*manager, OPEN_TIMEOUT).await?;
        while let Some(better) = self.follow_updates(opened).await? {
            *manager = better.manager;
            opened = better;
        }
        Ok(())
    }

    async fn open(&mut self, manager: SocketAddr, timeout: Duration) -> Result<Opened> {
        let request = {
            let (records, settings) = (self.records.current(), self.settings.borrow());
            SessionRequest {
                revision: *self.received.borrow(),
                scopes: records.scopes.clone(),
                description: self.description.borrow_and_update().clone(),
                place: Some(Place { address: settings.address, vtep: settings.vtep }),
                seen: None,
            }
        };
        let cert_pem = self.identity.borrow().cert_pem.clone();
        let updates = self.client.session(manager, &request, timeout).await?;
        Ok(Opened { manager, cert_pem, updates })
    }

    /// Returns a manager that this node prefers to the `current` one, once one answers.
    fn find_better(
        &self,
        current: SocketAddr,
        mut attempts: u32,
    ) -> BoxFuture<'static, SocketAddr> {
        let node = self.node;
        let client = self.client.clone();
        let mut settings = self.settings.subscribe();

        Box::pin(async move {
            loop {
                tokio::time::sleep(move_pause(node, attempts)).await;
                let managers = candidates(&settings.borrow_and_update().managers, node);
                if managers.first() == Some(&current) {
                    let _ = settings.changed().await;
                    continue;
                }

                if let Some(better) = better_manager(&client, managers, current).await {
                    return better;
                }
                attempts = attempts.saturating_add(1);
            }
        })
    }

    /// Applies updates until the session ends, or until one with a better manager is open.
    async fn follow_updates(&mut self, opened: Opened) -> Result<Option<Opened>> {
        let Opened { manager, cert_pem, mut updates } = opened;
        let mut identity = self.identity.clone();
        let awaited = watch::Sender::new(Revision::MIN);
        let resend = Arc::new(Resend::default());
        let writer = Writer {
            client: self.client.clone(),
            manager,
            statuses: self.agent.statuses(),
            description: self.description.clone(),
            resend: Arc::clone(&resend),
        };
        let mut reporter = Reporter {
            node: self.node,
            identity: self.identity.clone(),
            client: self.client.clone(),
            manager,
            contact: Arc::clone(&self.contact),
            awaited: awaited.subscribe(),
            applied: self.applied.clone(),
            received: self.received.subscribe(),
            paths: self.paths.clone(),
            records: self.records.subscribe(),
            resend,
            last_applied: Revision::MIN,
            last_acked: Revision::MIN,
        };
        let reports = tokio::spawn(async move {
            tokio::select! {
                ended = reporter.run() => ended,
                ended = writer.run() => ended,
            }
        });
        let _abort = AbortOnDrop(reports.abort_handle());
        // This manager accepts the node, so clear the `removed` flag. A manager with an outdated
        // store may have wrongly reported the node as removed.
        self.change_settings(|settings| settings.removed = false);
        self.contact.session(None);
        tracing::info!(address = %manager, "session");
        let mut last_quorum = clock::monotonic();
        let mut failed_moves = 0;
        let mut better = self.find_better(manager, failed_moves);
        loop {
            let silence = self.client.timeout(manager, SILENCE_TIMEOUT);
            let update = tokio::select! {
                update = tokio::time::timeout(silence, updates.next()) => {
                    update.context("the manager is silent")??
                }
                // Reconnect with the renewed certificate, since this connection would be closed
                // when the old one expires.
                () = renewed(&mut identity, &cert_pem) => return Ok(None),
                // Heartbeats go on until the new session is open.
                address = &mut better => {
                    if let Ok(opened) = self.open(address, MOVE_TIMEOUT).await {
                        return Ok(Some(opened));
                    }
                    failed_moves += 1;
                    better = self.find_better(manager, failed_moves);
                    continue;
                }
            };
            let Some(update) = update else { return Ok(None) };
            let undecided = update.undecided;
            let revision = if update.is_bare() { *awaited.borrow() } else { update.delta.to };
            self.apply(update);
            awaited.send_replace(revision);
            // Tell the agent whether the manager has a quorum. Without one, the manager cannot
            // replace tasks that end, so after a while the agent restarts them itself.
            self.agent.set_managed(!undecided);
            self.manager_tracker.managed_by((!undecided).then_some(manager));
            if !undecided {
                last_quorum = clock::monotonic();
            }
            // Give up on a manager that has lacked a quorum for too long, since other managers may
            // be on the majority's side of a partition.
            let timed_out = clock::monotonic().saturating_sub(last_quorum) >= SILENCE_TIMEOUT;
            let others = self.settings.borrow().managers.len() > 1;
            anyhow::ensure!(!(timed_out && others), "the manager follows no leader");
            if reports.is_finished() {
                return reports.await.context("reporting")?.map(|()| None);
            }
        }
    }

    /// Applies an update from the manager. Records are applied before task assignments, because the
    /// agent cannot start a task until its networks are known.
    fn apply(&mut self, update: NodeUpdate) {
        let is_bare = update.is_bare();
        let NodeUpdate {
            delta,
            assignments,
            ended,
            gone,
            managers,
            keys,
            data_path_port,
            encryption,
            services,
            needed_images,
            ..
        } = update;
        if let Some(services) = services {
            self.resolver.services.send_if_modified(|known| services.apply(known));
        }
        // A worker takes its public address from the record that the managers send about it. A
        // manager does not: after a cluster recovery, the former managers could send it a record
        // with an outdated address.
        let is_worker = self.identity.borrow().role == Role::Worker;
        let public = delta.upserts.iter().find_map(|record| match record {
            Record::Node(own) if own.id == self.node && is_worker => Some(own.address),
            _ => None,
        });
        self.apply_records(delta, is_bare);
        if let Some(assigned) = assignments {
            self.agent.assign(TaskSet { assigned, ended, gone });
        }
        self.change_settings(|new| {
            if let Some(managers) = managers.filter(|managers| !managers.is_empty()) {
                new.managers = managers;
            }
            if let Some(ClusterKeys { roots, gossip }) = keys {
                (new.roots, new.gossip) = (roots, gossip);
            }
            if let Some(needed_images) = needed_images {
                new.needed_images = needed_images;
            }
            if let Some(public) = public {
                new.set_public(public);
            }
            new.data_path_port = data_path_port.unwrap_or(new.data_path_port);
            new.encryption = encryption.unwrap_or(new.encryption);
            new.level = Level::OWN;
        });
    }

    fn change_settings(&self, change: impl FnOnce(&mut persist::Settings)) {
        let changed = self.settings.send_if_modified(|settings| {
            let mut new = (**settings).clone();
            change(&mut new);
            let changed = new != **settings;
            *settings = Arc::new(new);
            changed
        });
        if changed {
            self.persister.save_settings();
        }
    }

    /// Applies a delta, and wakes the records' watchers only if the records change. Many deltas
    /// change only the revision, which advances with every entry of the raft log.
    fn apply_records(&mut self, delta: Delta, is_bare: bool) {
        let to = delta.to;
        let content =
            !(delta.upserts.is_empty() && delta.removals.is_empty() && delta.reset.is_empty());
        if content || !is_bare && self.records.current().scopes != delta.scopes {
            self.persister.apply(delta);
        }
        // Publish the revision last, so that a reader who sees it also sees its records.
        self.received
            .send_if_modified(|received| std::mem::replace(received, to.max(*received)) < to);
    }
}

/// Returns once the node's certificate differs from `cert_pem`.
async fn renewed(identity: &mut watch::Receiver<Arc<Identity>>, cert_pem: &str) {
    if identity.wait_for(|identity| identity.cert_pem != cert_pem).await.is_err() {
        std::future::pending().await
    }
}

/// Whether a manager gave the final answer that this node is not in the cluster.
fn is_removed(error: &anyhow::Error) -> bool {
    matches!(
        error.downcast_ref(),
        Some(CallError::Refused(refusal)) if refusal.kind == RpcErrorKind::NotFound
    )
}

/// Whether a manager rejected this node's request as invalid, which the operator may have to fix.
fn is_refused(error: &anyhow::Error) -> bool {
    matches!(
        error.downcast_ref(),
        Some(CallError::Refused(refusal)) if refusal.kind == RpcErrorKind::Invalid
    )
}

/// Whether a handshake failed because one side does not trust the other's root.
///
/// Decides by text: under TLS 1.3 a server's alert arrives after the handshake, through h2, which
/// keeps only the text of an IO error. The expected texts are generated by rustls, so the check
/// still works if rustls rewords them.
fn is_root_mismatch(error: &str) -> bool {
    use rustls::{AlertDescription, CertificateError, Error};
    // All roots of one cluster have the same subject name, so a wrong root usually shows as a bad
    // signature, not as an unknown issuer.
    let known = [
        Error::AlertReceived(AlertDescription::UnknownCA),
        Error::AlertReceived(AlertDescription::DecryptError),
        Error::InvalidCertificate(CertificateError::UnknownIssuer),
        Error::InvalidCertificate(CertificateError::BadSignature),
    ];
    known.iter().any(|known| error.contains(&known.to_string()))
}

/// Converts the round-trip time to a node into milliseconds, for a report to the manager. Returns
/// `None` below 1 ms, since reports list only distant nodes.
pub(super) fn in_ms((node, distance): (NodeId, Duration)) -> Option<(NodeId, u32)> {
    u32::try_from(distance.as_millis()).ok().filter(|ms| *ms > 0).map(|ms| (node, ms))
}

/// Tells the [`Writer`] what to send again.
#[derive(Default)]
struct Resend {
    description: Notify,
    statuses: Notify,
}

/// Sends the reports that wait for a write to the store.
struct Writer {
    client: RpcClient,
    manager: SocketAddr,
    statuses: StatusFeed,
    description: watch::Receiver<NodeDescription>,
    resend: Arc<Resend>,
}

impl Writer {
    async fn run(mut self) -> Result<()> {
        loop {
            let mut request = ReportRequest { level: Level::OWN, ..ReportRequest::default() };
            tokio::select! {
                statuses = self.statuses.next() => {
                    request.statuses = statuses.context("the agent ended")?;
                    // Limit the report's size, since it becomes one raft log entry. The remaining
                    // statuses follow at once in the next report.
                    request.statuses.truncate(STATUSES_MAX);
                }
                changed = self.description.changed() => {
                    changed.context("the node's description is no longer updated")?;
                    request.description = Some(self.description.borrow().clone());
                }
                () = self.resend.description.notified() => {
                    request.description = Some(self.description.borrow().clone());
                }
                () = self.resend.statuses.notified() => {
                    self.statuses.restart();
                    continue;
                }
            }

            self.client.ask(self.manager, Expect::Manager, &request, REPORT_TIMEOUT).await?;
            self.statuses.confirm(request.statuses);
        }
    }
}

/// Sends the heartbeats, which the manager answers from memory.
struct Reporter {
    node: NodeId,
    identity: watch::Receiver<Arc<Identity>>,
    client: RpcClient,
    manager: SocketAddr,
    contact: Arc<Contact>,
    /// The revision of the last update that must be acknowledged. Every update signals it.
    awaited: watch::Receiver<Revision>,
    applied: watch::Receiver<Revision>,
    received: watch::Receiver<Revision>,
    paths: watch::Receiver<DataPaths>,
    records: watch::Receiver<Arc<RecordSet>>,
    resend: Arc<Resend>,
    last_applied: Revision,
    last_acked: Revision,
}

impl Reporter {
    /// Converts node numbers to ids, by which the store knows nodes.
    fn ids(&self, numbers: &BTreeSet<NodeNumber>) -> Vec<NodeId> {
        let records = self.records.borrow();
        numbers.iter().filter_map(|number| Some(records.nodes.get(number)?.id)).collect()
    }

    /// Returns the revision to acknowledge to the manager.
    ///
    /// Many revisions change none of this node's records, so the data plane never sees them. Once
    /// the kernel has applied the current records, such later revisions are acknowledged too.
    fn acked(&mut self) -> Revision {
        // Read `received` before `applied` and the records. Otherwise a delta could arrive in
        // between, and be acknowledged although the kernel has not applied it.
        let received = *self.received.borrow_and_update();
        let applied = *self.applied.borrow_and_update();
        let before = std::mem::replace(&mut self.last_applied, applied);

        self.last_acked = if applied >= self.records.borrow().revision {
            received.max(applied)
        } else if applied >= before {
            // A lower number would make the leader look at every service again.
            self.last_acked.max(applied)
        } else {
            applied
        };
        self.last_acked
    }

    async fn run(&mut self) -> Result<()> {
        let mut level = Level::FIRST;
        let mut settles_at = Some(Instant::now() + SETTLE_TIME);
        let mut heartbeats = Heartbeats::new(Instant::now());
        let mut distance = Distance::default();
        loop {
            tokio::select! {
                changed = self.applied.changed() => changed.context("the data plane ended")?,
                changed = self.awaited.changed() => changed.context("the session ended")?,
                changed = self.paths.changed() => changed.context("the probes ended")?,
                () = tokio::time::sleep_until(heartbeats.deadline()) => {}
            }

            let DataPaths { mut reached, missed, encrypted_only, clear_only } =
                self.paths.borrow_and_update().clone();
            if self.identity.borrow().role == Role::Worker {
                reached = reached_to_report(self.identity.borrow().number, &reached);
            }
            let acked = self.acked();
            let bounded = |peers| for_report(self.node, self.ids(peers));
            let request = ReportRequest {
                acked,
                reached: self.ids(&reached),
                missed: Some(bounded(&missed)),
                encrypted_only: bounded(&encrypted_only),
                clear_only: bounded(&clear_only),
                distances_ms: distance
                    .get()
                    .and_then(|it| in_ms((self.node, it)))
                    .into_iter()
                    .collect(),
                daemon: Some(*DAEMON_ID),
                level: Level::OWN,
                ..ReportRequest::default()
            };

            let sent = Instant::now();
            if !heartbeats.is_due(&request, *self.awaited.borrow(), sent) {
                continue;
            }

            let request = heartbeats.send(request, sent);
            let sent_ms = clock::wall_ms();
            let answer =
                self.client.ask(self.manager, Expect::Manager, &request, REPORT_TIMEOUT).await?;
            heartbeats.answered(&answer);
            distance.record(sent.elapsed());
            self.contact.compare(self.manager, sent_ms, answer.now_ms);

            // Before the cluster's level rose, the managers may have discarded fields that not all
            // of them understood.
            let level_rose = std::mem::replace(&mut level, answer.level) < answer.level;
            let has_settled = settles_at.take_if(|at| answer.kept && *at <= sent).is_some();
            if level_rose || has_settled {
                self.resend.statuses.notify_one();
            }
            if level_rose || has_settled || answer.describe {
                self.resend.description.notify_one();
            }
        }
    }
}

struct AbortOnDrop(tokio::task::AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}
