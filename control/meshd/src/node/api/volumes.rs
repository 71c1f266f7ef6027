//! Carries the API's messages about volumes to other nodes.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, stream::FuturesUnordered};
use mesh_server::{
    ApiError,
    node_api::volumes::{Pipe, PipeTo},
};
use tokio::time::sleep;

use crate::{
    node::{base::calls::candidates, manager::peer::CALL_TIMEOUT, state::Node},
    rpc::Route,
    tls::Expect,
};

/// Each further manager is asked this much later, so that a dead one delays a removal only briefly.
const HEAD_START: Duration = Duration::from_millis(300);

pub(super) async fn pipe(this: &Node, to: PipeTo) -> Result<Pipe, ApiError> {
    let client = this.member()?.client.clone();
    let (node, address, route) = match to {
        PipeTo::Node(node) => (node, this.peer(node)?.address, Route::VolumeWork),
        PipeTo::Source(node, address) => (node, address, Route::VolumeFetch),
    };

    let opened = client.pipe(address, node, route, CALL_TIMEOUT).await;
    opened.map_err(|error| ApiError::unavailable(error.to_string()))
}

pub(super) async fn ask_managers(this: &Node, query: Bytes) -> Result<Bytes, ApiError> {
    let member = this.member()?;
    let own = member.identity().node;
    let managers = candidates(&member.settings.borrow().managers, own);

    let mut calls = FuturesUnordered::new();
    for (manager, turn) in managers.into_iter().zip(0_u32..) {
        let client = member.client.clone();
        let query = query.clone();
        calls.push(async move {
            sleep(HEAD_START * turn).await;
            let route = Route::VolumeRecords;
            client.call_bytes(manager, Expect::Manager, route, query, CALL_TIMEOUT).await
        });
    }

    let mut why = "none is known".to_owned();
    while let Some(answer) = calls.next().await {
        match answer {
            Ok(answer) => return Ok(answer),
            Err(error) => why = error.to_string(),
        }
    }
    Err(ApiError::unavailable(format!("no manager answers: {why}")))
}
