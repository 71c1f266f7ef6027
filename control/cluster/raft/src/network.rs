//! The calls between raft nodes, over a transport that the daemon provides.

use std::{fmt, future::Future, net::SocketAddr, str::FromStr, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use mesh_types::NodeNumber;
use openraft::{
    RaftNetworkFactory, RaftNetworkV2,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable},
    network::{RPCOption, RPCTypes},
    raft::{
        AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use thiserror::Error;
use tokio::{
    runtime::Handle,
    task::{AbortHandle, JoinError},
};

use crate::{
    clock::Clock,
    disk::bytes_field,
    reverted::Followers,
    types::{CodecError, Member, Snapshot, SnapshotMeta, Types, Vote, decode, encode},
    wire::{AppendResponse, Ballot},
};

/// The kinds of calls between raft nodes. Only managers may make them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum RpcKind {
    /// Log entries and heartbeats.
    Append,
    /// A request for a vote.
    Vote,
    /// Asks whether a vote would be granted, without changing any state.
    PreVote,
    /// A whole snapshot. This call has the largest body.
    Snapshot,
    /// A leadership transfer.
    TransferLeader,
    /// A write forwarded to the leader.
    Propose,
    /// A request for the leader's read index.
    ReadIndex,
    /// A change of the voters forwarded to the leader.
    ChangeVoters,
}

impl RpcKind {
    /// Every kind of call.
    pub const ALL: [Self; 8] = [
        Self::Append,
        Self::Vote,
        Self::PreVote,
        Self::Snapshot,
        Self::TransferLeader,
        Self::Propose,
        Self::ReadIndex,
        Self::ChangeVoters,
    ];

    /// Returns the kind's name as it appears in a path, such as `/raft/append`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Append => "append",
            Self::Vote => "vote",
            Self::PreVote => "pre-vote",
            Self::Snapshot => "snapshot",
            Self::TransferLeader => "transfer-leader",
            Self::Propose => "propose",
            Self::ReadIndex => "read-index",
            Self::ChangeVoters => "change-voters",
        }
    }
}

impl fmt::Display for RpcKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for RpcKind {
    type Err = UnknownKind;

    fn from_str(name: &str) -> Result<Self, UnknownKind> {
        Self::ALL
            .into_iter()
            .find(|kind| kind.name() == name)
            .ok_or_else(|| UnknownKind(name.to_owned()))
    }
}

/// The error for a name that is not a kind of raft call.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("`{0}` is not a raft call")]
pub struct UnknownKind(String);

/// Why a call got no response.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum TransportError {
    /// The peer never received the request.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// The call failed. The peer may or may not have acted on the request.
    #[error("{0}")]
    Failed(String),
    /// The call timed out. The peer may or may not have acted on the request.
    #[error("no answer within {0:?}")]
    Timeout(Duration),
}

/// Carries calls to other raft nodes, where [`Raft::serve`](crate::Raft::serve) answers them.
#[async_trait]
pub trait Transport: Send + Sync + 'static {
    /// Makes one call. `address` is the target's address in the group's membership.
    async fn call(
        &self,
        target: NodeNumber,
        address: SocketAddr,
        kind: RpcKind,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, TransportError>;
}

/// The body of every call. It names the intended receiver, so that another node that has taken over
/// the address rejects the call.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Envelope<T> {
    pub(crate) to: u64,
    pub(crate) body: T,
}

/// The body of [`RpcKind::Snapshot`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotRequest {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
    #[serde(with = "bytes_field")]
    pub(crate) data: Vec<u8>,
}

/// Why [`call`] failed.
#[derive(Debug, Error)]
pub(crate) enum CallError {
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error(transparent)]
    Codec(#[from] CodecError),
}

/// Returns the time to transfer `bytes` over the slowest supported link between managers, which is
/// 1 Mbit/s. It is added to the timeout of every call, because a snapshot may have 1 GiB.
#[must_use]
pub fn transfer_time(bytes: usize) -> Duration {
    Duration::from_micros(bytes as u64 * 8)
}

/// Encodes the request, makes the call and decodes the response.
pub(crate) async fn call<Req: Serialize, Resp: DeserializeOwned>(
    transport: &dyn Transport,
    (target, member): (u64, Member),
    kind: RpcKind,
    request: &Req,
    timeout: Duration,
) -> Result<Resp, CallError> {
    let number = NodeNumber::new(target)
        .map_err(|e| TransportError::Unreachable(format!("raft node {target}: {e}")))?;
    let body = encode(&Envelope { to: target, body: request })?;
    let timeout = timeout + transfer_time(body.len());
    let call = transport.call(number, member.address, kind, body.into(), timeout);
    // The transport should enforce the timeout itself. This is a safeguard in case it does not.
    let answer = match tokio::time::timeout(timeout, call).await {
        Ok(answer) => answer?,
        Err(_) => return Err(TransportError::Timeout(timeout).into()),
    };
    Ok(decode(&answer)?)
}

/// Runs `future` on another runtime. Unlike a spawned task, it ends when the caller stops waiting.
///
/// # Errors
/// The future panicked, or its runtime has stopped.
pub async fn run_on<T: Send + 'static>(
    runtime: &Handle,
    future: impl Future<Output = T> + Send + 'static,
) -> Result<T, JoinError> {
    let task = runtime.spawn(future);
    let _abort = AbortOnDrop(task.abort_handle());
    task.await
}

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) number: u64,
    /// Where snapshots are encoded and sent, which would take too long between two heartbeats.
    pub(crate) bulk: Handle,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) clock: Clock,
    pub(crate) followers: Arc<Followers>,
}

/// openraft's client for one peer.
#[derive(Clone)]
pub(crate) struct Peer {
    network: Network,
    target: u64,
    member: Member,
}

impl Peer {
    async fn call<Req: Serialize, Resp: DeserializeOwned>(
        &self,
        kind: RpcKind,
        request: &Req,
        timeout: Duration,
    ) -> Result<Resp, RPCError<Types>> {
        let (target, timeout) = ((self.target, self.member), self.network.clock.real(timeout));
        call(&*self.network.transport, target, kind, request, timeout).await.map_err(|e| match e {
            CallError::Transport(TransportError::Unreachable(_)) => {
                RPCError::Unreachable(Unreachable::new(&e))
            }
            CallError::Transport(TransportError::Timeout(timeout)) => RPCError::Timeout(Timeout {
                action: action(kind),
                id: self.network.number,
                target: self.target,
                timeout,
            }),
            e => RPCError::Network(NetworkError::new(&e)),
        })
    }
}

fn action(kind: RpcKind) -> RPCTypes {
    match kind {
        RpcKind::Vote | RpcKind::PreVote => RPCTypes::Vote,
        RpcKind::Snapshot => RPCTypes::InstallSnapshot,
        RpcKind::TransferLeader => RPCTypes::TransferLeader,
        _ => RPCTypes::AppendEntries,
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, member: &Member) -> Peer {
        Peer { network: self.clone(), target, member: *member }
    }
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        // openraft's own timeout is long enough only for an empty append, such as a heartbeat, on a
        // LAN. An append with entries needs longer, because it waits for the peer's disk. An empty
        // append to a distant manager needs time for a TCP retransmission, because it may announce
        // a commit and should not be lost.
        let timeout = if request.entries.is_empty() && !self.network.clock.is_slow() {
            option.hard_ttl()
        } else {
            option.hard_ttl().max(Duration::from_secs(2))
        };
        let (followers, id) = (&self.network.followers, self.target);
        let reverted = || {
            let error = TransportError::Unreachable("its log went back".to_owned());
            RPCError::Unreachable(Unreachable::new(&error))
        };
        let Some(append) = followers.sending(id, &request) else {
            // A bare heartbeat keeps the follower from standing for election with its old log.
            let (prev_log_id, entries, leader_commit) = (None, Vec::new(), None);
            let bare = AppendEntriesRequest { prev_log_id, entries, leader_commit, ..request };
            let _: AppendResponse = self.call(RpcKind::Append, &bare, timeout).await?;
            return Err(reverted());
        };
        let response = self.call(RpcKind::Append, &request, timeout).await?;
        match response {
            AppendResponse::Success => followers.stored(id, &append),
            AppendResponse::Conflict if followers.conflicted(id, &append) => {
                return Err(reverted());
            }
            _ => {}
        }

        response.result_of(&request).ok_or_else(|| {
            let error = TransportError::Failed("it reported a conflict before the log".to_owned());
            RPCError::Network(NetworkError::new(&error))
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.call(RpcKind::Vote, &Ballot::from(request), option.hard_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.call(RpcKind::PreVote, &Ballot::from(request), option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let request = SnapshotRequest { vote, meta: snapshot.meta, data: snapshot.snapshot };
        let peer = self.clone();
        let timeout = option.hard_ttl();
        let send = async move {
            peer.call::<_, SnapshotResponse<Types>>(RpcKind::Snapshot, &request, timeout).await
        };
        let failed = |error: JoinError| RPCError::<Types>::Network(NetworkError::new(&error));

        tokio::select! {
            answer = run_on(&self.network.bulk, send) => Ok(answer.map_err(failed)??),
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        self.call(RpcKind::TransferLeader, &request, option.hard_ttl()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A transport that fails every call and reports the timeout that it was given.
    struct TimingOut;

    #[async_trait]
    impl Transport for TimingOut {
        async fn call(
            &self,
            _: NodeNumber,
            _: SocketAddr,
            _: RpcKind,
            _: Bytes,
            timeout: Duration,
        ) -> Result<Bytes, TransportError> {
            Err(TransportError::Timeout(timeout))
        }
    }

    #[tokio::test]
    async fn a_large_body_extends_the_timeout() {
        let member = Member { address: (std::net::Ipv4Addr::LOCALHOST, 1).into() };
        let second = Duration::from_secs(1);
        for (bytes, expected_secs) in [(10, 1), (1 << 20, 9), (64 << 20, 537)] {
            let body = "x".repeat(bytes);
            let called =
                call::<_, ()>(&TimingOut, (1, member), RpcKind::Append, &body, second).await;
            let Err(CallError::Transport(TransportError::Timeout(timeout))) = called else {
                panic!("{called:?}")
            };
            assert_eq!(timeout.as_secs(), expected_secs);
        }
    }
}
