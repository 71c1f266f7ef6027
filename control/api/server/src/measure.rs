//! Directs the nodes' [test traffic](mesh_types::measure), for the doctor and the benchmark.

use std::{net::SocketAddr, time::Duration};

use axum::http::StatusCode;
use mesh_diagnosis::frames::{self, Frames};
use mesh_types::{
    NodeId,
    doctor::DoctorRequest,
    measure::{
        Fault, LEASE, Load, MeasureRequest, MeasureResponse, Measurement, Place, Site, Step,
    },
};

use crate::{error::ApiError, shared::Shared};

/// One node's part in a run.
#[derive(Clone)]
pub(crate) struct Party {
    pub(crate) node_api: Shared,
    pub(crate) run: u64,
    pub(crate) node: NodeId,
    pub(crate) name: String,
}

impl Party {
    /// Sends a step to the node.
    async fn call(&self, step: Step) -> Result<MeasureResponse, ApiError> {
        let measure = Some(MeasureRequest { run: self.run, step });
        let request = DoctorRequest { measure, ..DoctorRequest::default() };
        let answer = self.node_api.doctor(self.node, request).await?;
        answer.measured.ok_or_else(|| self.unexpected())
    }

    /// Has the node take a step. An error names the node.
    pub(crate) async fn ask(&self, step: Step) -> Result<MeasureResponse, ApiError> {
        let name = &self.name;
        let explain = |error: ApiError| match error.status {
            StatusCode::SERVICE_UNAVAILABLE => ApiError::unavailable(format!(
                "meshd on node {name} does not answer: see `meshctl status` and that node's log, \
                 and try again"
            )),
            _ => error,
        };
        match self.call(step).await.map_err(explain)? {
            MeasureResponse::Busy => Err(ApiError::conflict(format!(
                "node {name} is in another benchmark, and takes one at a time: try again when \
                 that has ended, or {} s after its manager has failed",
                LEASE.as_secs()
            ))),
            MeasureResponse::Failed(why) => {
                Err(ApiError::unavailable(format!("node {name}: {why}")))
            }
            response => Ok(response),
        }
    }

    /// The error for a response that does not fit its step.
    pub(crate) fn unexpected(&self) -> ApiError {
        ApiError::internal(format!("node {} gave an answer that does not fit the test", self.name))
    }

    pub(crate) async fn open(&self, place: &Place, port: u16) -> Result<Site, ApiError> {
        match self.ask(Step::Open(place.clone(), port)).await? {
            MeasureResponse::Opened(site) => Ok(site),
            _ => Err(self.unexpected()),
        }
    }

    /// Closes one station, or all. A node that misses this closes them when their lease ends.
    pub(crate) async fn close(&self, place: Option<&Place>) {
        let _ = self.ask(Step::Close(place.cloned())).await;
    }

    pub(crate) async fn send(
        &self,
        from: &Place,
        to: (NodeId, SocketAddr),
        load: Load,
        duration: Duration,
    ) -> Result<Result<Measurement, Fault>, ApiError> {
        match self.ask(Step::Send { from: from.clone(), to, load, duration }).await? {
            MeasureResponse::Sent(result) => Ok(result),
            _ => Err(self.unexpected()),
        }
    }

    /// Runs the test of large [`frames`].
    pub(crate) async fn send_frames(
        &self,
        from: &Place,
        to: (NodeId, SocketAddr),
    ) -> Result<Frames, ApiError> {
        Ok(match self.send(from, to, frames::SINGLE, frames::DURATION).await? {
            Ok(single) => {
                let large = self.send(from, to, frames::LARGE, frames::DURATION).await?;
                large.map(|large| [single, large])
            }
            Err(fault) => Err(fault),
        })
    }
}
