//! Calls another node on behalf of the API. Only a manager can do this, since the node's address
//! comes from the store.

use std::{net::SocketAddr, time::Duration};

use mesh_control::level::Level;
use mesh_types::{
    NodeId, Revision,
    audit::{AuditPage, AuditRequest},
    trace::{TraceRequest, TraceResponse},
    traffic_report::{TrafficReport, TrafficRequest},
};
use serde::{Serialize, de::DeserializeOwned};

use super::Manager;
use crate::{
    rpc::{
        CallError, Route, RpcClient,
        images::FactsRequest,
        messages::{
            DoctorRequest, DoctorResponse, LoadsRequest, LoadsResponse, PathsRequest,
            PathsResponse, StatsResponse, UsageRequest, UsageResponse, VolumeRequest,
            VolumeResponse,
        },
    },
    tls::Expect,
};

/// The timeout of most calls.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of a `doctor` call. It is longer than usual because the node runs some checks one
/// after another, and each may take until its own timeout.
const DOCTOR_TIMEOUT: Duration = Duration::from_secs(20);

/// A request that any node answers. Its type determines the route and the type of the answer.
pub(crate) trait Request: Serialize + Sync {
    const ROUTE: Route;
    type Answer: DeserializeOwned;

    fn timeout(&self) -> Duration {
        CALL_TIMEOUT
    }
}

/// Asks for a node's counters, or with a revision for its held ports at that revision. Nodes of
/// release 3 and older ignore the revision.
#[derive(Serialize)]
#[serde(transparent)]
pub(crate) struct StatsRequest(pub(crate) Option<Revision>);

impl Request for StatsRequest {
    const ROUTE: Route = Route::Stats;
    type Answer = StatsResponse;
}

impl Request for UsageRequest {
    const ROUTE: Route = Route::Usage;
    type Answer = UsageResponse;
}

impl Request for VolumeRequest {
    const ROUTE: Route = Route::Volume;
    type Answer = VolumeResponse;
}

impl Request for FactsRequest {
    const ROUTE: Route = Route::ImageFacts;
    type Answer = Option<mesh_control::model::ImageFacts>;
}

impl Request for LoadsRequest {
    const ROUTE: Route = Route::Loads;
    type Answer = LoadsResponse;
}

impl Request for PathsRequest {
    const ROUTE: Route = Route::Paths;
    type Answer = PathsResponse;
}

impl Request for TrafficRequest {
    const ROUTE: Route = Route::Traffic;
    type Answer = TrafficReport;
}

impl Request for AuditRequest {
    const ROUTE: Route = Route::Audit;
    type Answer = AuditPage;
}

impl Request for DoctorRequest {
    const ROUTE: Route = Route::Doctor;
    type Answer = DoctorResponse;

    fn timeout(&self) -> Duration {
        DOCTOR_TIMEOUT
    }
}

impl Request for TraceRequest {
    const ROUTE: Route = Route::Trace;
    type Answer = TraceResponse;

    fn timeout(&self) -> Duration {
        self.step.timeout()
    }
}

/// What a manager needs in order to call another node.
pub(crate) struct Peer {
    pub(crate) name: String,
    pub(crate) client: RpcClient,
    pub(crate) address: SocketAddr,
    pub(crate) expect: Expect,
    /// Whether the store lists the node as running release 1.
    pub(crate) may_be_old: bool,
    /// Whether the node certainly runs release 1. `may_be_old` does not prove it: while any manager
    /// runs release 1, the store lists every node with that release.
    pub(crate) is_old: bool,
}

impl Peer {
    /// Looks a node up in the store.
    pub(crate) fn find(manager: &Manager, client: &RpcClient, node: NodeId) -> Option<Self> {
        manager.raft.read(|store| {
            let found = store.nodes.get(&node)?;
            let may_be_old = found.description.level <= Level::FIRST;
            Some(Self {
                name: found.name().to_owned(),
                client: client.clone(),
                address: found.gossip_address(),
                expect: Expect::Node(node),
                may_be_old,
                is_old: may_be_old && store.level > Level::FIRST,
            })
        })
    }

    pub(crate) async fn ask<R: Request>(&self, request: &R) -> Result<R::Answer, CallError> {
        self.client.call(self.address, self.expect, R::ROUTE, request, request.timeout()).await
    }
}

/// Returns `None` instead of an error if the peer runs an older release that does not know the
/// route.
pub(crate) fn unless_old<T>(answer: Result<T, CallError>) -> Result<Option<T>, CallError> {
    match answer {
        Err(CallError::Refused(refusal)) if refusal.is_unknown_route() => Ok(None),
        answer => answer.map(Some),
    }
}
