//! Implements [`NodeApi`], through which the API server calls the node.
//!
//! Only modules named `api` know HTTP. Each maps the typed errors of its parent module to HTTP
//! statuses.

mod ask;
mod volumes;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use mesh_control::{
    command::{Command, Outcome},
    model::{CaRotation, Cluster, ExternalCa, Role, UnlockKey},
    store::Store,
    token::JoinToken,
};
use mesh_executor::persist::stall::{self, Operation};
use mesh_image::{Registry, Store as Images};
use mesh_raft::{ProposeError, ReadError};
use mesh_server::{
    AUDIT, ApiError,
    node_api::{
        ExecRequest, ExecSession, InitRequest, JoinRequest, JoinTokens, KnownManager, Leadership,
        LocalState, Membership, NextRoot, NodeApi, Question, RestoreRequest, SwarmState,
        attachments::Attachments,
        containers::Containers,
        events::{Feed, LocalEvents},
        volumes::{Pipe, PipeTo},
    },
};
use mesh_types::{
    NodeId, NodeNumber, TaskId, error_chain, task::TaskState, task_socket::SocketRequest,
};
use mesh_volume::Volumes;

use super::{
    base::error::{MembershipError, failed},
    manager::{
        Manager,
        peer::{CALL_TIMEOUT, Peer},
        roots,
    },
    membership::{
        bootstrap,
        member::{Member, leave},
        recovery,
    },
    state::{Node, State},
    workloads::{containers::NodeContainers, exec},
};
use crate::{
    backup::Backup,
    identity::Identity,
    options::BuildKit,
    pki,
    rpc::messages::{self, ManagerAddress},
};

/// A manager that does not answer within this time does not count towards the quorum.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// A manager that has just started knows no leader yet. Calls wait until it is this old, since
/// their refusal would blame the other managers.
const START_TIMEOUT: Duration = Duration::from_secs(3);
const BUSY: &str = "this node is already joining or leaving";
const REMOVED: &str = "this node was removed from the cluster, and its tasks ended: `meshctl \
    swarm leave` cleans up, and the node can then join again. \
    See /usr/share/doc/mesh/docs/troubleshooting.md#a-removed-node";

impl From<MembershipError> for ApiError {
    fn from(error: MembershipError) -> Self {
        match error {
            MembershipError::Invalid(why) => Self::bad_request(why),
            MembershipError::Conflict(why) => Self::conflict(why),
            MembershipError::Failed(why) => Self::internal(why),
            MembershipError::Rejected(rejection) => rejection.into(),
            MembershipError::InvalidToken => Self::invalid_token(),
            MembershipError::WrongUnlockKey => Self::invalid_unlock_key(),
            MembershipError::WrongBackupKey(why) => Self::new(http::StatusCode::UNAUTHORIZED, why),
            MembershipError::Locked => Self::locked(),
            MembershipError::NotLocked => Self::not_locked(),
            MembershipError::NotAMember => Self::not_part_of_swarm(),
            MembershipError::NotAManager => Self::worker(),
            MembershipError::NotResumed(_) | MembershipError::NoManagerThere(_) => {
                Self::unavailable(error.to_string())
            }
        }
    }
}

impl Node {
    pub(super) fn member(&self) -> Result<Arc<Member>, ApiError> {
        match self.state() {
            State::Active(member) => Ok(member),
            State::Inactive | State::Pending => Err(ApiError::not_in_swarm()),
            State::Error(why) => Err(MembershipError::NotResumed(why).into()),
        }
    }

    pub(super) fn manager(&self) -> Result<(Arc<Member>, Arc<Manager>), ApiError> {
        if self.is_locked() {
            return Err(ApiError::locked());
        }
        let member = self.member()?;
        let manager = member.manager().ok_or_else(ApiError::worker)?;
        // Report the removal explicitly. A removed manager would otherwise report "no leader", and
        // the usual remedy for that, `--force-new-cluster`, would create a second cluster.
        if member.is_removed() {
            return Err(ApiError::unavailable(REMOVED).because(mesh_api::ErrorCause::NodeRemoved));
        }
        Ok((member, manager))
    }

    fn peer(&self, node: NodeId) -> Result<Peer, ApiError> {
        let (member, manager) = self.manager()?;
        let peer = Peer::find(&manager, &member.client, node);
        peer.ok_or_else(|| ApiError::not_found(format!("node {node} not found")))
    }

    /// Runs `work` to completion, even if the requesting client disconnects.
    async fn run_to_completion<T, F>(
        &self,
        work: impl FnOnce(Arc<Self>) -> F,
    ) -> Result<T, ApiError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, ApiError>> + Send + 'static,
    {
        let node =
            self.me.upgrade().ok_or_else(|| ApiError::unavailable("the daemon is stopping"))?;
        let done = tokio::spawn(work(node)).await;
        done.map_err(|error| ApiError::internal(error.to_string()))?
    }

    /// Makes this node a cluster member by running `start`. Fails if it is a member already, or if
    /// another join or leave is in progress.
    async fn become_member(
        &self,
        start: impl Future<Output = Result<Arc<Member>, MembershipError>>,
    ) -> Result<NodeId, ApiError> {
        let changing = self.changing.try_lock().map_err(|_| ApiError::unavailable(BUSY))?;
        if matches!(self.state(), State::Active(_) | State::Error(_)) {
            return Err(ApiError::already_in_swarm());
        }
        self.set_state(State::Pending);
        match start.await {
            Ok(member) => {
                let (node, dataplane) = (member.identity().node, member.dataplane.clone());
                self.set_state(State::Active(member));
                drop(changing);
                // Wait until the host has been checked for problems such as blocking firewall
                // rules, so that the client can show them right away.
                dataplane.wait_for_advice().await;
                Ok(node)
            }
            Err(error) => {
                self.set_state(State::Inactive);
                Err(error.into())
            }
        }
    }
}

/// Returns the error for a manager that can neither write nor confirm that its store is current.
/// `stopped` is the reason why its store has stopped, if it has.
fn no_quorum_error(member: &Member, stopped: Option<&str>) -> ApiError {
    let (own, settings) = (member.identity(), member.settings.borrow());
    let managers = &settings.managers;
    // When this node is demoted, it disappears from `managers` shortly before `own.role` changes.
    // Answer as a worker during that gap.
    let listed = managers.is_empty() || managers.iter().any(|manager| manager.node == own.node);
    if own.role == Role::Worker || !listed {
        return ApiError::worker();
    }
    match stopped {
        None => stalled_error().unwrap_or_else(ApiError::no_leader),
        Some(why) => ApiError::unavailable(format!(
            "the store of this manager stopped: {why}. It restarts automatically; until then, use \
             another manager"
        )),
    }
}

/// A manager whose disk hangs drops out of raft, while the others may well have a leader.
fn stalled_error() -> Option<ApiError> {
    // Raft gives up on a manager long before `status` calls its disk stalled.
    let mut hung = stall::pending(Duration::from_secs(2)).into_iter();
    let (dir, age) = hung.find_map(|(operation, age)| match operation {
        Operation::Write(dir) => Some((dir, age)),
        Operation::Program(_) => None,
    })?;

    // It keeps its cause, by which clients wait or ask another manager.
    let mut error = ApiError::no_leader();
    error.message = format!(
        "this manager cannot take part in the cluster, because a write in {} has hung for {} s: \
         use another manager, or check that disk. \
         See /usr/share/doc/mesh/docs/operation.md#a-stalled-disk",
        dir.display(),
        age.as_secs()
    );
    Some(error)
}

/// Fails with the reason if the manager has no quorum.
fn quorum(member: &Member, manager: &Manager) -> Result<(), ApiError> {
    let leadership = manager.raft.leadership();
    let leadership = leadership.borrow();
    let has_quorum = leadership.has_quorum;
    has_quorum.then_some(()).ok_or_else(|| no_quorum_error(member, leadership.stopped.as_deref()))
}

impl Node {
    async fn leave_now(&self, force: bool) -> Result<(), ApiError> {
        // Wait for the lock instead of failing at once: a background attempt to resume the
        // membership may hold it, but only briefly.
        let changing = tokio::time::timeout(CALL_TIMEOUT, self.changing.lock()).await;
        let _changing = changing.map_err(|_| ApiError::unavailable(BUSY))?;
        if self.is_locked() && !force {
            return Err(ApiError::unavailable(
                "Swarm is encrypted and locked. Please unlock it first or use `--force` to ignore \
                 this message.",
            ));
        }
        let member = match self.state() {
            State::Active(member) => member,
            State::Inactive | State::Pending => return Err(ApiError::not_part_of_swarm()),
            State::Error(_) if force => {
                leave::sweep(&self.machine)
                    .await
                    .map_err(|error| ApiError::internal(error_chain(&error)))?;
                self.machine.images.store.reserve([].into());
                self.set_state(State::Inactive);
                return Ok(());
            }
            State::Error(why) => {
                return Err(ApiError::unavailable(format!(
                    "this node cannot resume its membership ({why}). It keeps retrying; use \
                     `--force` to discard the membership."
                )));
            }
        };
        // A removed manager may leave without `--force`. Its certificate still has the manager
        // role, but no quorum depends on it.
        let removed = member.is_removed();
        if member.identity().role == Role::Manager && !removed && !force {
            let (managers, reachable) = member.manager().map_or((1, 1), |manager| {
                let reachable = self.leadership().map_or(0, |l| l.reachable.len());
                (manager.managers().len(), reachable)
            });
            return Err(ApiError::leave_as_manager(managers, reachable));
        }
        self.set_state(State::Inactive);
        let left = member.leave().await;
        self.machine.images.store.reserve([].into());
        left.map_err(|error| {
            ApiError::internal(format!(
                "left the cluster, but cleanup failed: {}",
                error_chain(&error)
            ))
        })
    }
}

#[async_trait]
impl NodeApi for Node {
    fn audit(&self) -> Option<&mesh_server::audit::Trail> {
        Some(&self.machine.audit)
    }

    fn local_events(&self) -> Arc<LocalEvents> {
        Arc::clone(&self.machine.events)
    }

    fn issuer(&self) -> Option<&dyn mesh_server::node_api::users::Issuer> {
        Some(self)
    }

    fn events(&self) -> Result<Feed, ApiError> {
        Ok(self.manager()?.1.events())
    }

    fn local(&self) -> LocalState {
        let mut engine = self.machine.facts.clone();
        let swarm = match self.state() {
            _ if self.is_locked() => SwarmState::Locked,
            State::Inactive => {
                let running = self.machine.engine.get().and_then(|it| it.network.current());
                if let Some(running) = running {
                    engine.advice.clone_from(&running.dataplane.advice().borrow());
                }
                SwarmState::Inactive
            }
            State::Pending => SwarmState::Pending,
            State::Error(why) => SwarmState::Error(why),
            State::Active(member) => {
                engine.advice.clone_from(&member.dataplane.advice().borrow());
                engine.ipvs_netns.clone_from(&member.dataplane.ipvs().borrow());
                engine.advice.extend_from_slice(&member.mtu_discovery.advice.borrow());
                engine.warnings.clone_from(&member.warnings.borrow());
                if member.is_removed() {
                    return LocalState { engine, swarm: SwarmState::Removed(REMOVED.to_owned()) };
                }
                let settings = member.settings.borrow();
                let own = (settings.address.ip(), settings.nat);
                engine.advice.extend(super::network::advertise::private_address_advice(
                    own,
                    &settings.managers,
                ));
                let identity = member.identity();
                SwarmState::Active(Membership {
                    node: identity.node,
                    number: identity.number,
                    cluster: identity.cluster,
                    role: identity.role,
                    address: settings.address.ip(),
                    nat: settings.nat,
                    managers: settings.managers.iter().map(|m| (m.node, m.address)).collect(),
                })
            }
        };
        LocalState { engine, swarm }
    }

    fn networks(&self) -> Option<Arc<dyn mesh_server::node_api::networks::Networks>> {
        Some(Arc::clone(self.machine.standalone.get()?) as _)
    }

    fn containers(&self) -> Option<Arc<dyn Containers>> {
        let engine = Arc::clone(self.machine.engine.get()?);
        let standalone = self.machine.standalone.get().cloned();
        let images = Arc::clone(&self.machine.images);
        Some(Arc::new(NodeContainers { engine, standalone, images }))
    }

    fn attachments(&self) -> Result<Arc<dyn Attachments>, ApiError> {
        Ok(Arc::clone(&self.member()?.attached) as _)
    }

    fn registry(&self) -> &Registry {
        &self.machine.images.registry
    }

    fn volumes(&self) -> &Volumes {
        &self.machine.volumes
    }

    fn images(&self) -> &Images {
        &self.machine.images.store
    }

    fn leadership(&self) -> Option<Leadership> {
        let (member, manager) = self.manager().ok()?;
        let watch = manager.raft.leadership();
        let leadership = watch.borrow();
        let (leader, _) = leadership.leader?;
        if !leadership.has_quorum {
            return None;
        }
        // Map raft voter numbers to node numbers. They can differ, because each promotion to
        // manager assigns a new voter number.
        let nodes: BTreeMap<NodeNumber, NodeNumber> = manager
            .raft
            .read(|store| store.nodes.values().map(|n| (n.voter(), n.number)).collect());
        let node = |voter: &NodeNumber| nodes.get(voter).copied();
        let mut reachable: BTreeSet<NodeNumber> = if leadership.me_leader {
            leadership.reachable.iter().filter_map(node).collect()
        } else {
            let mut alive = member.alive();
            // Leave out nodes that are alive in gossip but down in the store. A manager that waits
            // for its unlock key gossips, yet cannot vote. The store shows it as down because it
            // has no session.
            manager.raft.read(|store| {
                for node in store.nodes.values().filter(|node| node.is_down() && !node.is_cut_off())
                {
                    alive.remove(&node.number);
                }
            });
            leadership.voters.keys().filter_map(node).filter(|n| alive.contains(n)).collect()
        };
        let leader = node(&leader)?;
        reachable.insert(leader);
        // This manager is reachable too, once it is a voter.
        let own = leadership.voters.contains_key(&manager.raft.number());
        reachable.extend(own.then(|| member.identity().number));
        manager.raft.read(|store| without_stalled(store, leader, &mut reachable));
        let voters = leadership.voters.keys().filter_map(node).collect();
        Some(Leadership { voters, quorum: leadership.voters.len() / 2 + 1, leader, reachable })
    }

    async fn probe_managers(&self) -> Option<Leadership> {
        let (_, manager) = self.manager().ok()?;
        let known = self.leadership()?;
        let answered = manager.raft.probe_voters(PROBE_TIMEOUT).await;
        let reachable = manager.raft.read(|store| {
            let nodes = store.nodes.values().filter(|node| answered.contains(&node.voter()));
            let mut reachable = nodes.map(|node| node.number).collect();
            without_stalled(store, known.leader, &mut reachable);
            reachable
        });
        Some(Leadership { reachable, ..known })
    }

    fn managers(&self) -> Vec<KnownManager> {
        let State::Active(member) = self.state() else { return Vec::new() };
        let (own, alive) = (member.identity().node, member.alive());
        let records = member.records();
        let voters =
            member.manager().map(|manager| manager.raft.leadership().borrow().voters.clone());
        // List only the managers that vote in raft. A worker does not know who votes, nor does a
        // manager whose store has stopped. `voters` is then `None`, and all managers are listed.
        let voters = voters.filter(|voters| !voters.is_empty());
        let managers = member.settings.borrow().managers.clone();
        let is_voter = |manager: &ManagerAddress| {
            voters.as_ref().is_none_or(|voters| voters.contains_key(&manager.number))
        };
        let known = |manager: ManagerAddress| {
            let record = records.nodes.values().find(|record| record.id == manager.node);
            KnownManager {
                node: manager.node,
                name: record.map_or_else(|| manager.node.to_string(), |record| record.name.clone()),
                address: manager.address,
                answers: manager.node == own
                    || record.is_some_and(|record| alive.contains(&record.number)),
            }
        };
        managers.into_iter().filter(is_voter).map(known).collect()
    }

    fn recall(&self, f: &mut dyn FnMut(&Store)) -> Result<(), ApiError> {
        let (_, manager) = self.manager()?;
        manager.raft.read(|store| f(store));
        Ok(())
    }

    async fn catch_up(&self) -> Result<(), ApiError> {
        // A node that is not a manager has no store to catch up. Return `Ok`, and let the caller's
        // next store read report the error.
        let Ok((member, manager)) = self.manager() else { return Ok(()) };

        if let Some(limit) = START_TIMEOUT.checked_sub(manager.started_at.elapsed()) {
            member.await_quorum(limit).await;
        }
        quorum(&member, &manager)?;

        manager.raft.read_barrier().await.map(drop).map_err(|error| match error {
            ReadError::NoLeader => no_quorum_error(&member, None),
            ReadError::Stopped(why) => no_quorum_error(&member, Some(&why)),
        })
    }

    fn read(&self, f: &mut dyn FnMut(&Store)) -> Result<(), ApiError> {
        let (member, manager) = self.manager()?;
        quorum(&member, &manager)?;
        manager.raft.read(|store| f(store));
        Ok(())
    }

    async fn next_root(
        &self,
        cluster: &Cluster,
        root: NextRoot,
        external: &mut Vec<ExternalCa>,
    ) -> Result<Option<CaRotation>, ApiError> {
        if matches!(root, NextRoot::Same) && *external == cluster.spec.external_cas {
            return Ok(None);
        }
        let (member, manager) = self.manager()?;
        // An external CA cannot be added while the cluster has remote API users. Clients resend the
        // existing CAs with each update, so only a CA that is not in the spec yet counts as added.
        let adds_external = external.iter().any(|ca| !cluster.spec.external_cas.contains(ca));
        if adds_external && manager.raft.read(|store| !store.users.is_empty()) {
            return Err(ApiError::bad_request(super::remote_api::NO_EXTERNAL_CA));
        }
        Ok(roots::next(cluster, root, external, &member.identity()).await?)
    }

    async fn set_unlock_key(&self, key: Option<UnlockKey>) -> Result<(), ApiError> {
        self.propose(Command::SetUnlockKey(key)).await?;
        self.member()?.follow_unlock_key().await.map_err(|error| {
            let context =
                "autolock was changed, but not on this manager's disk yet: keep the old key";
            failed(error.context(context)).into()
        })
    }

    async fn unlock(&self, key: UnlockKey) -> Result<(), ApiError> {
        self.run_to_completion(|node| async move { Ok(node.unlock_now(key).await?) }).await
    }

    async fn backup(&self) -> Result<Vec<u8>, ApiError> {
        let (member, manager) = self.manager()?;
        let (node, store) = (member.identity().node, manager.raft.read(Store::clone));
        if !store.nodes.contains_key(&node) {
            return Err(ApiError::no_leader());
        }
        let publishes_everywhere = member.settings.borrow().publishes_everywhere;
        let publishes_at_routes = member.settings.borrow().publishes_at_routes;
        let backup = Backup { node, publishes_everywhere, publishes_at_routes, store };
        let file = tokio::task::block_in_place(|| backup.encode()).map_err(failed)?;
        tracing::info!(target: AUDIT, "a backup with all secrets and keys was handed out");
        Ok(file)
    }

    async fn restore(&self, request: RestoreRequest) -> Result<NodeId, ApiError> {
        self.run_to_completion(|node| async move {
            node.become_member(recovery::restore(&node.machine, request)).await
        })
        .await
    }

    async fn propose(&self, command: Command) -> Result<Outcome, ApiError> {
        let (member, manager) = self.manager()?;
        manager.propose(command).await.map_err(|error| match error {
            ProposeError::Rejected(rejection) => rejection.into(),
            ProposeError::NoLeader => no_quorum_error(&member, None),
            ProposeError::TooLarge { .. } => ApiError::bad_request(error.to_string()),
            ProposeError::NotWritable(why) => ApiError::unavailable(why.to_string()),
            ProposeError::Behind { .. } => ApiError::deadline_exceeded(),
            ProposeError::Stopped(why) => no_quorum_error(&member, Some(&why)),
        })
    }

    fn proxies(&self) -> mesh_image::Proxies {
        self.machine.options.proxies()
    }

    fn runs_buildkit(&self) -> bool {
        self.machine.options.buildkit == BuildKit::On
    }

    fn fresh_id(&self) -> u128 {
        rand::random()
    }

    async fn init(&self, request: InitRequest) -> Result<NodeId, ApiError> {
        self.run_to_completion(|node| async move {
            if request.force_new {
                if !matches!(node.state(), State::Inactive) {
                    return Ok(node.force_new(request).await?);
                }
                // A node's state may have been copied into the state directory since the daemon
                // started. Creating a new cluster would erase that copy.
                if !matches!(Identity::load(&node.machine.options.state_dir), Ok(None)) {
                    return Err(ApiError::conflict(
                        "the state directory was populated after meshd started: restart meshd, \
                         then try again",
                    ));
                }
            }
            node.become_member(bootstrap::init(&node.machine, request)).await
        })
        .await
    }

    async fn join(&self, request: JoinRequest) -> Result<(), ApiError> {
        if let State::Active(member) = self.state()
            && bootstrap::follow_recovery(&member, &request).await?
        {
            return Ok(());
        }
        self.run_to_completion(|node| async move {
            node.become_member(bootstrap::join(&node.machine, request)).await
        })
        .await
        .map(drop)
    }

    async fn leave(&self, force: bool) -> Result<(), ApiError> {
        self.run_to_completion(|node| async move { node.leave_now(force).await }).await
    }

    fn join_tokens(&self) -> Result<JoinTokens, ApiError> {
        let mut cluster = None;
        self.read(&mut |store| cluster.clone_from(&store.cluster))?;
        let cluster = cluster.ok_or_else(ApiError::no_leader)?;
        let root = pki::parse_pem(&cluster.ca_cert_pem)
            .map_err(|error| ApiError::internal(error.to_string()))?;
        Ok(JoinTokens {
            worker: JoinToken::new(&root, cluster.worker_secret).to_string(),
            manager: JoinToken::new(&root, cluster.manager_secret).to_string(),
        })
    }

    async fn task_exec(&self, task: TaskId, request: ExecRequest) -> Result<ExecSession, ApiError> {
        let (_, manager) = self.manager()?;
        let found = manager.raft.read(|store| {
            let task = store.tasks.get(&task)?;
            let node = task.node.filter(|id| store.nodes.contains_key(id));
            // A task stays `Starting` until it is healthy, even though its process runs. Allow exec
            // in such a task, so that it can be debugged.
            let has_process = task.status.pid.is_some() && task.status.state == TaskState::Starting;
            Some((task.name(), task.status.state, has_process, node))
        });
        let (name, state, has_process, node) =
            found.ok_or_else(|| ApiError::not_found(format!("task {task} not found")))?;
        let Some(node) = node.filter(|_| has_process || state == TaskState::Running) else {
            return Err(ApiError::conflict(format!(
                "task {name} is not running: it is {}",
                format!("{state:?}").to_lowercase()
            )));
        };
        let peer = self.peer(node)?;
        let call = messages::ExecRequest {
            task,
            argv: request.argv,
            env: request.env,
            dir: request.dir,
            user: request.user,
            tty: request.tty.map(|size| (size.columns, size.rows)),
            stdin: true,
            causes: true,
        };
        let opened = peer.client.exec(peer.address, peer.expect, &call, CALL_TIMEOUT).await;
        let (writer, reader) = opened.map_err(|error| ask::stream_failed(&peer, &error))?;
        Ok(exec::bridge(writer, reader))
    }

    async fn task_socket(
        &self,
        node: NodeId,
        request: SocketRequest,
    ) -> Result<ExecSession, ApiError> {
        let peer = self.peer(node)?;
        let opened = peer.client.task_socket(peer.address, peer.expect, &request, CALL_TIMEOUT);

        let (writer, reader) = opened.await.map_err(|error| ask::stream_failed(&peer, &error))?;
        Ok(exec::bridge(writer, reader))
    }

    async fn ask(&self, node: Option<NodeId>, question: Question<'_>) -> Result<(), ApiError> {
        ask::ask(self, node, question).await
    }

    async fn volume_pipe(&self, to: PipeTo) -> Result<Pipe, ApiError> {
        volumes::pipe(self, to).await
    }

    async fn ask_about_volumes(&self, query: Bytes) -> Result<Bytes, ApiError> {
        volumes::ask_managers(self, query).await
    }

    async fn metrics(&self) -> String {
        self.scrape().await
    }
}

/// Removes the managers that answer, but help no write.
fn without_stalled(store: &Store, leader: NodeNumber, reachable: &mut BTreeSet<NodeNumber>) {
    for node in mesh_control::warnings::stalled_managers(store, leader) {
        reachable.remove(&node.number);
    }
}
