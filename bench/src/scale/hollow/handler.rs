//! The calls that a hollow node answers: key agreements and gossip's anti-entropy.

use std::{net::IpAddr, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use mesh_raft::RpcKind;
use meshd::{
    pki::Subject,
    rpc::{
        Joiner, Refusals, RpcError, RpcErrorKind, RpcHandler, Standing,
        frames::{FrameReader, FrameWriter},
        messages::*,
    },
};

use super::{gossip::Gossip, tunnels::Tunnels};

type Answer<T> = Result<T, RpcError>;

pub(super) struct Handler {
    gossip: Gossip,
    tunnels: Arc<Tunnels>,
    refusals: Refusals,
}

impl Handler {
    pub(super) fn new(gossip: Gossip, tunnels: Arc<Tunnels>) -> Self {
        Self { gossip, tunnels, refusals: Refusals::default() }
    }
}

fn hollow() -> RpcError {
    RpcError::new(RpcErrorKind::Unavailable, "this node is hollow")
}

#[async_trait]
impl RpcHandler for Handler {
    async fn vouch(&self, _: Subject, _: Standing) -> Answer<()> {
        Ok(())
    }

    fn knows(&self, _: IpAddr) -> bool {
        true
    }

    fn refusals(&self) -> &Refusals {
        &self.refusals
    }

    async fn keys(&self, _: Subject, request: KeysRequest) -> Answer<KeysAnswer> {
        self.tunnels.answer(request).ok_or_else(hollow)
    }

    async fn anti_entropy(&self, from: Subject, body: Bytes) -> Answer<Bytes> {
        self.gossip.answer(from.node, &body).map(Bytes::from).map_err(|_| hollow())
    }

    async fn join(&self, _: Joiner, _: JoinRequest) -> Answer<JoinResponse> {
        Err(hollow())
    }

    async fn raft(&self, _: Subject, _: RpcKind, _: Bytes) -> Answer<Bytes> {
        Err(hollow())
    }

    async fn session(
        &self,
        _: Subject,
        _: SessionRequest,
    ) -> Answer<BoxStream<'static, NodeUpdate>> {
        Err(hollow())
    }

    async fn report(&self, _: Subject, _: ReportRequest) -> Answer<ReportResponse> {
        Err(hollow())
    }

    async fn exec(
        &self,
        _: Subject,
        _: ExecRequest,
        _: FrameReader<ExecInput>,
        _: FrameWriter<ExecOutput>,
    ) {
    }

    async fn renew(&self, _: Subject, _: RenewRequest) -> Answer<RenewResponse> {
        Err(hollow())
    }

    async fn logs(&self, _: Subject, _: LogsRequest, _: FrameWriter<LogsOutput>) {}

    async fn stats(&self, _: Subject) -> Answer<StatsResponse> {
        Err(hollow())
    }

    async fn paths(&self, _: Subject, _: PathsRequest) -> Answer<PathsResponse> {
        Err(hollow())
    }

    async fn loads(&self, _: Subject, _: LoadsRequest) -> Answer<LoadsResponse> {
        Err(hollow())
    }

    async fn doctor(&self, _: Subject, _: DoctorRequest) -> Answer<DoctorResponse> {
        Err(hollow())
    }

    async fn link(&self, _: Subject, _: LinkRequest) -> Answer<LinkResponse> {
        Err(hollow())
    }

    async fn usage(&self, _: Subject, _: UsageRequest) -> Answer<UsageResponse> {
        Err(hollow())
    }

    async fn leave(&self, _: Subject) -> Answer<()> {
        Err(hollow())
    }

    async fn secrets(&self, _: Subject, _: SecretRequest) -> Answer<SecretResponse> {
        Err(hollow())
    }
}
