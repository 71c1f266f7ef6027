//! The [`Raft`] handle: starts a node, serves calls from its peers, and offers the store's API.

use std::{io, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use mesh_control::{command::Proposal, store::Store};
use mesh_types::{NodeId, NodeNumber, Revision};
use openraft::{
    ConfigError, ServerState,
    async_runtime::watch::WatchReceiver as _,
    errors::{InitializeError, RaftError},
    raft::{AppendEntriesRequest, VoteRequest, VoteResponse},
};
use ring::rand::{SecureRandom, SystemRandom};
use std::collections::{BTreeMap, BTreeSet};
use thiserror::Error;
use tokio::{
    runtime::Handle,
    sync::{Mutex, watch},
    task::JoinHandle,
    time::timeout,
};

use crate::{
    clock::Clock,
    config::{self, RaftConfig},
    disk::{Disk, DiskError, LOG_DIR},
    forward::{
        Applied, ForwardError, ProposeError, ReadError, Refusal, Verdict, VoterChange, VoterError,
    },
    leadership::{LastContact, Leadership, Progress, current_leadership, describe},
    log::LogStore,
    network::{Envelope, Network, RpcKind, SnapshotRequest, Transport, call, run_on},
    recovery,
    reverted::Followers,
    size,
    stall::is_stalled,
    state_machine::{Core, Machine, Shared},
    ticks,
    types::{CodecError, Member, Snapshot, Types, Vote, Write, WriteId, decode, encode},
    watcher::Watcher,
    wire::{AppendResponse, Ballot},
};

/// Why a raft node did not start.
#[derive(Debug, Error)]
pub enum StartError {
    /// The timers are invalid.
    #[error("raft: {0}")]
    Config(#[from] Box<ConfigError>),
    /// The store on disk cannot be used.
    #[error("the store on disk cannot be used: {0}")]
    Disk(#[from] DiskError),
    /// This version cannot load the snapshot.
    #[error("the snapshot in {path} cannot be used: {source}")]
    Snapshot {
        /// The directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// openraft failed to start, or opening the files panicked.
    #[error("raft did not start: {0}")]
    Raft(String),
}

/// Why a new cluster could not be created.
#[derive(Debug, Error)]
#[error("cannot initialize the store: {0}")]
pub struct BootstrapError(String);

/// Why a call from another node failed.
#[derive(Debug, Error)]
pub enum ServeError {
    /// The body is not valid for this kind of call.
    #[error("{0}")]
    Codec(#[from] CodecError),
    /// The call was meant for another node: an address was reused, or a node is misconfigured.
    #[error("this is raft node {me}, not {wanted}")]
    NotMe {
        /// This node's number.
        me: u64,
        /// The number of the node that the caller wanted.
        wanted: u64,
    },
    /// Raft stopped.
    #[error("the store of this manager stopped: {0}")]
    Stopped(String),
}

#[derive(Debug)]
pub(crate) struct Inner {
    pub(crate) config: RaftConfig,
    pub(crate) core: Core,
    pub(crate) transport: TransportBox,
    pub(crate) changing: Mutex<()>,
    /// Orders the writes that raise the level and those that may hold it.
    pub(crate) level_writes: Mutex<()>,
    clock: Clock,
    pub(crate) shared: Arc<Shared>,
    followers: Arc<Followers>,
    last_contact: Arc<LastContact>,
    electable: watch::Sender<bool>,
    leadership: watch::Receiver<Leadership>,
    watcher: JoinHandle<()>,
}

/// Wraps a transport so that a struct that holds it can derive `Debug`.
pub(crate) struct TransportBox(Arc<dyn Transport>);

impl std::fmt::Debug for TransportBox {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Transport")
    }
}

impl std::ops::Deref for TransportBox {
    type Target = dyn Transport;

    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

impl Inner {
    /// Extends a LAN timeout by the extra time that an election takes when the managers are far
    /// apart.
    fn extended(&self, lan_timeout: Duration) -> Duration {
        let election = self.config.timers.election_max * 3;
        lan_timeout + (self.clock.real(election) - election)
    }

    /// The timeout of a write or a read barrier.
    fn propose_timeout(&self) -> Duration {
        self.extended(self.config.timers.propose)
    }

    /// Stores a leader's entries, or answers its heartbeat.
    async fn serve_append(
        &self,
        request: AppendEntriesRequest<Types>,
    ) -> Result<AppendResponse, ServeError> {
        let result = self.core.append_entries(request).await.map_err(stopped)?;

        let response = AppendResponse::from(result);
        if matches!(response, AppendResponse::HigherVote(_)) {
            return Ok(response);
        }

        if !is_stalled(&self.config.dir) {
            self.last_contact.set(self.clock.now());
        } else if is_stalled(&self.config.dir.join(LOG_DIR)) {
            // openraft answers a heartbeat without the disk. The leader would count this manager
            // towards its quorum, although it stores nothing.
            return Err(ServeError::Stopped("a write to its log hangs".to_owned()));
        }
        Ok(response)
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.watcher.abort();
    }
}

/// A manager's raft node. Clones share it.
#[derive(Debug, Clone)]
pub struct Raft(Arc<Inner>);

impl Raft {
    /// Starts a node, or resumes it from disk. A new node is idle until [`Raft::bootstrap`] is
    /// called on it, or [`Raft::add_voter`] is called on a member.
    ///
    /// # Errors
    /// [`StartError`]. A file that is damaged or belongs to another node is rejected, never reset.
    pub async fn start(
        config: RaftConfig,
        transport: Arc<dyn Transport>,
    ) -> Result<Self, StartError> {
        Self::start_on(&Handle::current(), config, transport).await
    }

    /// Like [`Raft::start`], but runs elections and replication on `runtime`. Nothing there waits
    /// for the store. Snapshots are sent from the caller's runtime.
    ///
    /// # Errors
    /// As [`Raft::start`].
    pub async fn start_on(
        runtime: &Handle,
        config: RaftConfig,
        transport: Arc<dyn Transport>,
    ) -> Result<Self, StartError> {
        Self::boxed_open(runtime, config, transport).await
    }

    /// Keeps openraft's code in this crate, which is built for speed.
    ///
    /// An `async fn` is compiled in the crate that awaits it, with all generic code that it
    /// reaches. Without the box, that would be `meshd`, which is built for size.
    fn boxed_open(
        runtime: &Handle,
        config: RaftConfig,
        transport: Arc<dyn Transport>,
    ) -> BoxFuture<'_, Result<Self, StartError>> {
        Box::pin(Self::open(runtime, config, transport))
    }

    async fn open(
        runtime: &Handle,
        config: RaftConfig,
        transport: Arc<dyn Transport>,
    ) -> Result<Self, StartError> {
        let core_config = config::openraft(&config).map_err(Box::new)?;
        let (dir, key, resume) = (config.dir.clone(), config.data_key, config.resume);
        let observe = config.observe;
        let dir_name = dir.display().to_string();
        let voter = config.number;
        let opened = tokio::task::spawn_blocking(move || {
            recovery::install(&dir, voter, &key)?;
            let open = if resume { Disk::resume } else { Disk::open };
            let disk = Arc::new(open(&dir, &key)?);
            let machine = Machine::load(Arc::clone(&disk), observe)
                .map_err(|source| StartError::Snapshot { path: dir, source })?;
            Ok::<_, StartError>((disk, machine))
        });
        let (disk, machine) = opened.await.map_err(|error| {
            // The database library panics on corrupt pages, so a panic here points to a damaged
            // file.
            StartError::Raft(format!(
                "the file in {dir_name} is damaged ({error}). Remove this manager from the cluster \
                 on another manager, run `swarm leave --force` here, and join again, or restore a \
                 backup"
            ))
        })??;
        let number = config.number.get();
        let clock = Clock::new();
        let followers = Arc::<Followers>::default();
        let network = Network {
            number,
            bulk: Handle::current(),
            transport: Arc::clone(&transport),
            clock: clock.clone(),
            followers: Arc::clone(&followers),
        };
        let shared = machine.shared();
        let log = LogStore { disk: Arc::clone(&disk) };
        let started = Core::new(number, core_config, network, log, machine.clone());
        let core = run_on(runtime, clock.scope(started)).await.map_err(not_started)?;
        let core = core.map_err(not_started)?;
        // The store must have the committed entries before anybody reads it.
        machine.ordered(|_| ()).await.map_err(not_started)?;

        let last_contact = Arc::new(LastContact::default());
        let stepped = Arc::new(tokio::sync::Notify::new());
        // The quorum counts as lost after this long without contact between the leader and its
        // followers. It is long enough for the old leader's lease to expire and for an election,
        // plus a margin, so a change of leader does not count as a loss.
        let time_limit = config.timers.election_max * 3;
        let first = current_leadership(
            &core.metrics().borrow_watched(),
            &last_contact,
            clock.now(),
            time_limit,
        );
        let (sender, leadership) = watch::channel(first);
        let watcher = Watcher {
            core: core.clone(),
            shared: Arc::clone(&shared),
            followers: Arc::clone(&followers),
            last_contact: Arc::clone(&last_contact),
            stepped: Arc::clone(&stepped),
            clock: clock.clone(),
            disk,
            sender,
            time_limit,
            snapshot_bytes: config.snapshot_bytes,
        };
        let electable = watch::Sender::new(true);
        let workers = ticks::Workers::new(Handle::current());
        let ticks = ticks::run(
            core.clone(),
            electable.subscribe(),
            Arc::clone(&last_contact),
            stepped,
            config.timers,
            workers,
        );
        let watcher = runtime.spawn(async move {
            tokio::join!(watcher.run(), ticks);
        });
        let raft = Self(Arc::new(Inner {
            config,
            core,
            transport: TransportBox(transport),
            changing: Mutex::new(()),
            level_writes: Mutex::new(()),
            clock,
            shared,
            followers,
            last_contact,
            electable,
            leadership,
            watcher,
        }));
        raft.lead_if_alone().await?;
        Ok(raft)
    }

    /// Starts an election at once if this node is the only voter, without waiting for the timeout.
    async fn lead_if_alone(&self) -> Result<(), StartError> {
        let is_sole_voter = {
            let metrics = self.0.core.metrics();
            let metrics = metrics.borrow_watched();
            metrics.membership_config.voter_ids().eq([metrics.id])
        };
        if is_sole_voter {
            let elected = self.0.core.trigger().elect(false).await;
            elected.map_err(not_started)?;
        }
        Ok(())
    }

    /// Makes this node the only voter of a new cluster, unless it is already initialized. Returns
    /// once there is a leader.
    ///
    /// # Errors
    /// [`BootstrapError`] if the disk fails or no leader is elected in time.
    pub async fn bootstrap(&self) -> Result<(), BootstrapError> {
        let Inner { core, config, .. } = &*self.0;
        let me = config.number.get();
        let member = Member { address: config.address };
        match core.initialize(BTreeMap::from([(me, member)])).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(error) => return Err(BootstrapError(error.to_string())),
        }
        let mut leadership = self.leadership();
        let elected = leadership.wait_for(|current| current.has_quorum);
        match timeout(config.timers.propose, elected).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(BootstrapError("no leader was elected in time".into())),
        }
    }

    /// Whether this node is part of a cluster (its log is not empty).
    ///
    /// # Errors
    /// [`ServeError::Stopped`].
    pub async fn is_initialized(&self) -> Result<bool, ServeError> {
        self.0.core.is_initialized().await.map_err(stopped)
    }

    /// Answers a call from another node. The caller must have been authenticated as a manager.
    ///
    /// # Errors
    /// [`ServeError`].
    pub async fn serve(&self, kind: RpcKind, body: Bytes) -> Result<Bytes, ServeError> {
        let inner = &*self.0;
        let answer = match kind {
            RpcKind::Append => encode(&inner.serve_append(self.decode_request(&body)?).await?),
            RpcKind::Vote => {
                encode(&inner.core.vote(self.decode_ballot(&body)?).await.map_err(stopped)?)
            }
            RpcKind::PreVote => {
                encode(&inner.core.pre_vote(self.decode_ballot(&body)?).await.map_err(stopped)?)
            }
            RpcKind::Snapshot => {
                let SnapshotRequest { vote, meta, data } = self.decode_request(&body)?;
                let snapshot = Snapshot { meta, snapshot: data };
                let answer = inner.core.install_full_snapshot(vote, snapshot).await;
                inner.last_contact.set(inner.clock.now());
                encode(&answer.map_err(stopped)?)
            }
            RpcKind::TransferLeader => {
                let answer = inner
                    .clock
                    .scope(inner.core.handle_transfer_leader(self.decode_request(&body)?))
                    .await;
                encode(&answer.map_err(stopped)?)
            }
            RpcKind::Propose => {
                let write = self.decode_request(&body)?;
                encode(&inner.write_as_leader(write, inner.propose_timeout()).await)
            }
            RpcKind::ReadIndex => {
                let () = self.decode_request(&body)?;
                encode(&inner.read_index_as_leader(inner.propose_timeout()).await)
            }
            RpcKind::ChangeVoters => {
                let change = self.decode_request(&body)?;
                encode(&inner.change_as_leader(change, inner.config.timers.change).await)
            }
        };
        Ok(answer?.into())
    }

    fn decode_ballot(&self, body: &[u8]) -> Result<VoteRequest<Types>, ServeError> {
        let ballot: Ballot = self.decode_request(body)?;
        let own_vote = self.0.core.metrics().borrow_watched().vote;

        Ok(ballot.into_request(own_vote))
    }

    fn decode_request<T: serde::de::DeserializeOwned>(&self, body: &[u8]) -> Result<T, ServeError> {
        let Envelope { to, body } = decode(body)?;
        let me = self.0.config.number.get();
        if to == me { Ok(body) } else { Err(ServeError::NotMe { me, wanted: to }) }
    }

    /// Performs a write. A follower forwards it to the leader. Without a leader, it is retried
    /// until the deadline ([`Timers::propose`](crate::Timers)). On success, this node's store
    /// contains the write.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn propose(&self, proposal: Proposal) -> Result<Applied, ProposeError> {
        let inner = &*self.0;
        let write = self.prepare_write(proposal)?;
        let time_limit = inner.propose_timeout();
        let local = |remaining| inner.write_as_leader(write.clone(), remaining);
        let answer = inner.on_leader(RpcKind::Propose, &write, time_limit, local).await;
        let answer = answer.map_err(|error| match error {
            ForwardError::NoLeader => ProposeError::NoLeader,
            ForwardError::Refused(refusal) => ProposeError::Stopped(refusal.to_string()),
        })?;
        let revision = Revision::new(answer.index).unwrap_or(Revision::MAX);
        let caught_up = self.caught_up(revision).await;
        // A rejected write changed nothing, so report the rejection even if this node's store is
        // still behind.
        let outcome = answer.result?;
        if !caught_up {
            return Err(ProposeError::Behind { revision });
        }
        Ok(Applied { revision, outcome })
    }

    /// Performs a write only if this node is the leader of `term`. The write is neither forwarded
    /// nor retried.
    ///
    /// Use this for decisions that are valid only while this node leads. For example, a leader
    /// whose machine was paused wakes up believing that it still leads and that all nodes have gone
    /// silent. The writes that it bases on that belief must not be forwarded to the new leader.
    ///
    /// # Errors
    /// [`ProposeError`]. [`ProposeError::NoLeader`] if this node is not, or no longer, the leader.
    pub async fn propose_leading(
        &self,
        term: u64,
        proposal: Proposal,
    ) -> Result<Applied, ProposeError> {
        let inner = &*self.0;
        let write = self.prepare_write(proposal)?;
        let is_leader = {
            let metrics = inner.core.metrics();
            let metrics = metrics.borrow_watched();
            metrics.state == ServerState::Leader && metrics.current_term == term
        };
        if !is_leader {
            return Err(ProposeError::NoLeader);
        }
        match inner.write_as_leader(write, inner.propose_timeout()).await {
            Verdict::Done(answer) => {
                let revision = Revision::new(answer.index).unwrap_or(Revision::MAX);
                Ok(Applied { revision, outcome: answer.result? })
            }
            Verdict::Again => Err(ProposeError::NoLeader),
            Verdict::Refused(refusal) => Err(ProposeError::Stopped(refusal.to_string())),
        }
    }

    /// Turns a proposal into a log entry. Fails if the entry is too large, or if its command can
    /// never succeed.
    fn prepare_write(&self, proposal: Proposal) -> Result<Write, ProposeError> {
        self.read(|store| proposal.command.check(store))?;
        let write = Write { id: fresh_id()?, proposal };
        let bytes = size::check(&write)?;
        self.read(|store| size::check_copies(&write.proposal.command, bytes, store))?;
        Ok(write)
    }

    /// Waits until a local read sees every write that completed, on any node, before this call.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn read_barrier(&self) -> Result<Revision, ReadError> {
        let inner = &*self.0;
        let local = |remaining| inner.read_index_as_leader(remaining);
        let time_limit = inner.propose_timeout();
        let index = inner.on_leader(RpcKind::ReadIndex, &(), time_limit, local).await;
        let index: u64 = index.map_err(|error| match error {
            ForwardError::NoLeader => ReadError::NoLeader,
            ForwardError::Refused(refusal) => ReadError::Stopped(refusal.to_string()),
        })?;
        let revision = Revision::new(index).unwrap_or(Revision::MAX);
        if self.caught_up(revision).await { Ok(revision) } else { Err(ReadError::NoLeader) }
    }

    async fn caught_up(&self, revision: Revision) -> bool {
        let mut watch = self.watch();
        let reached = watch.wait_for(|current| *current >= revision);
        matches!(timeout(self.0.propose_timeout(), reached).await, Ok(Ok(_)))
    }

    /// Subscribes to the revision of the local store.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Revision> {
        self.0.shared.watch()
    }

    /// This node's number.
    #[must_use]
    pub fn number(&self) -> NodeNumber {
        self.0.config.number
    }

    /// Reads the local store. Writes wait in the meantime, so `f` must be brief and must not block.
    pub fn read<R>(&self, f: impl FnOnce(&Store) -> R) -> R {
        self.0.shared.read(f)
    }

    /// The log indexes of recent writes, which the state machine remembers so that it does not
    /// apply a retried write twice.
    #[cfg(test)]
    pub(crate) fn written_at(&self) -> BTreeSet<u64> {
        self.0.shared.written_at()
    }

    #[cfg(test)]
    pub(crate) fn roles(&self) -> crate::roles::Roles {
        crate::roles::Roles::watch(&self.0.core)
    }

    #[cfg(test)]
    pub(crate) fn writes(&self) -> Vec<WriteId> {
        self.0.shared.writes()
    }

    /// Subscribes to this node's view of the leadership.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.0.leadership.clone()
    }

    /// Pings every voter, and returns the voters that answer within `timeout`, including this node.
    /// The result is fresher than [`Leadership::reachable`], which still lists a voter for a moment
    /// after it has died.
    pub async fn probe_voters(&self, timeout: Duration) -> BTreeSet<NodeNumber> {
        let (me, transport) = (self.number(), &*self.0.transport);
        let timeout = self.0.extended(timeout);
        let voters = self.0.leadership.borrow().voters.clone();
        // Use a pre-vote request as the ping: every release answers it, and it changes nothing on
        // the voter. With term 0 and an empty log it is never granted.
        let request = &Ballot::from(VoteRequest::new(Vote::new(0, me.get()), None));
        let probes = voters.into_iter().map(|(number, address)| async move {
            if number == me {
                return Some(me);
            }
            let target = (number.get(), Member { address });
            let answer: Result<VoteResponse<Types>, _> =
                call(transport, target, RpcKind::PreVote, request, timeout).await;
            answer.ok().map(|_| number)
        });
        futures::future::join_all(probes).await.into_iter().flatten().collect()
    }

    /// Returns how far the log has been written, applied and replicated.
    #[must_use]
    pub fn progress(&self) -> Progress {
        Progress::from_metrics(&self.0.core.metrics().borrow_watched())
    }

    /// The index of the last entry that was purged from the log.
    #[cfg(test)]
    pub(crate) fn purged(&self) -> Option<u64> {
        self.0.core.metrics().borrow_watched().purged.map(|id| id.index)
    }

    /// On the leader, the voters that have lost entries which they had acknowledged. They count
    /// towards no quorum. Each must be removed, and may return only under a new number.
    #[must_use]
    pub fn reverted(&self) -> BTreeSet<NodeNumber> {
        let (removable, _) = self.0.followers.reverted(&self.0.core);
        removable.into_iter().filter_map(|id| NodeNumber::new(id).ok()).collect()
    }

    /// Adds a voter, or does nothing if the node is already one. The node first catches up as a
    /// learner, so it must be running and serving calls. This can be called on any manager.
    ///
    /// # Errors
    /// [`VoterError`]. It is always safe to retry.
    pub async fn add_voter(
        &self,
        number: NodeNumber,
        address: SocketAddr,
    ) -> Result<(), VoterError> {
        let member = Member { address };
        self.change(number, VoterChange::Add { id: number.get(), member }).await
    }

    /// Removes a voter or a learner, or does nothing if the node is neither. A leader that is
    /// removed transfers the leadership before it steps down. This can be called on any manager.
    ///
    /// # Errors
    /// [`VoterError`]. It is always safe to retry.
    pub async fn remove_voter(&self, number: NodeNumber) -> Result<(), VoterError> {
        self.change(number, VoterChange::Remove { id: number.get() }).await
    }

    /// Whether a node is a voter or a learner in the latest membership that this node knows.
    #[must_use]
    pub fn takes_part(&self, number: NodeNumber) -> bool {
        let metrics = self.0.core.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().get_node(&number.get()).is_some()
    }

    /// Whether a node may make raft's calls. The store decides, so a demoted or removed node may
    /// not. This never waits for the store's lock.
    #[must_use]
    pub fn admits(&self, caller: NodeId) -> bool {
        let is_leader = self.0.leadership.borrow().me_leader;
        self.0.shared.roster.read().admits(caller, is_leader, |voter| self.takes_part(voter))
    }

    /// Whether a node has fully left the raft group: it is neither a voter nor a learner, and that
    /// membership change has been applied. From then on, no other node depends on its vote or its
    /// log.
    #[must_use]
    pub fn is_out(&self, number: NodeNumber) -> bool {
        let metrics = self.0.core.metrics();
        let metrics = metrics.borrow_watched();
        let membership = &metrics.membership_config;
        let is_applied =
            membership.log_id().map(|id| id.index) <= metrics.last_applied.map(|id| id.index);
        is_applied && membership.membership().get_node(&number.get()).is_none()
    }

    /// Transfers the leadership to the most up-to-date reachable voter in `among`. Returns once
    /// another node leads, or immediately if this node is not the leader.
    ///
    /// # Errors
    /// [`VoterError::NoLeader`] if no voter could take over in time.
    pub async fn hand_over(&self, among: &BTreeSet<NodeNumber>) -> Result<(), VoterError> {
        let core = &self.0.core;
        let reachable = self.0.leadership.borrow().reachable.clone();
        let next = {
            let metrics = core.metrics();
            let metrics = metrics.borrow_watched();
            if metrics.state != ServerState::Leader {
                return Ok(());
            }
            let is_candidate = |id: &u64| {
                let number = NodeNumber::new(*id).ok();
                *id != metrics.id
                    && number.is_some_and(|n| among.contains(&n) && reachable.contains(&n))
            };
            let matched_index = |id: &u64| {
                let known = metrics.replication.as_ref().and_then(|known| *known.get(id)?);
                known.map(|id| id.index)
            };
            metrics
                .membership_config
                .voter_ids()
                .filter(|id| is_candidate(id))
                .max_by_key(matched_index)
        };
        let next = next.ok_or(VoterError::NoLeader)?;
        tracing::info!(number = next, "handing the leadership over");
        let requested = core.trigger().transfer_leader(next).await;
        requested.map_err(|error| VoterError::Stopped(error.to_string()))?;

        // If the transfer fails, this node steps down too, but only to stand for election again.
        let mut metrics = core.metrics();
        let replaced = metrics.wait_until(|now| now.current_leader.is_some_and(|id| id != now.id));

        match timeout(self.0.clock.real(self.0.config.timers.election_max * 4), replaced).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(VoterError::NoLeader),
        }
    }

    async fn change(&self, number: NodeNumber, change: VoterChange) -> Result<(), VoterError> {
        let inner = &*self.0;
        let local = |remaining| inner.change_as_leader(change, remaining);
        let time_limit = inner.config.timers.change;
        let done = inner.on_leader(RpcKind::ChangeVoters, &change, time_limit, local).await;
        let _index: u64 = done.map_err(|error| match error {
            ForwardError::NoLeader => VoterError::NoLeader,
            ForwardError::Refused(Refusal::Lagging) => VoterError::Lagging(number),
            ForwardError::Refused(Refusal::Last) => VoterError::Last,
            ForwardError::Refused(Refusal::Stopped(reason)) => VoterError::Stopped(reason),
        })?;
        Ok(())
    }

    /// Sets whether this node starts an election when it has no leader, which it does by default.
    /// Turn this off for a node that was removed while offline: it is still a voter in its own log,
    /// and would request votes forever.
    pub fn set_electable(&self, electable: bool) {
        self.0.electable.send_replace(electable);
    }

    /// Scales the heartbeat and election [timeouts](crate::Timers) for distant managers.
    ///
    /// `distance` is how much longer the round trip to the farthest manager takes than on a LAN.
    /// 100 ms doubles the timeouts, 200 ms triples them, and so on.
    pub fn set_distance(&self, distance: Duration) {
        self.0.clock.set_distance(distance);
    }

    /// Stops raft. The files are released once every clone of the handle has been dropped.
    pub async fn shutdown(&self) {
        self.0.watcher.abort();
        if let Err(error) = self.0.core.shutdown().await {
            tracing::warn!(%error, "raft did not stop cleanly");
        }
    }
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Lagging => f.write_str("the new voter did not catch up"),
            Self::Last => f.write_str("it is the last voter"),
            Self::Stopped(reason) => f.write_str(reason),
        }
    }
}

fn stopped(error: impl Into<RaftError<Types>>) -> ServeError {
    match error.into() {
        RaftError::Fatal(fatal) => ServeError::Stopped(describe(&fatal)),
        RaftError::APIError(never) => match never {},
    }
}

fn not_started(error: impl std::fmt::Display) -> StartError {
    StartError::Raft(error.to_string())
}

fn fresh_id() -> Result<WriteId, ProposeError> {
    let mut id = WriteId::default();
    SystemRandom::new()
        .fill(&mut id)
        .map_err(|_| ProposeError::Stopped("the system's random source failed".into()))?;
    Ok(id)
}
