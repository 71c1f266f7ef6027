//! Says whether a network or a service would be accepted, and changes nothing.

use axum::extract::State;
use mesh_control::{
    command::{Command, Proposal},
    store::Store,
};
use mesh_types::{NetworkId, ServiceId};

use crate::{
    convert,
    error::ApiError,
    request::Body,
    shared::{Shared, read},
};

/// `POST /mesh/networks/check`, with the body that would create an overlay.
pub(super) async fn network(State(node_api): State<Shared>, body: Body) -> Result<(), ApiError> {
    let (id, spec) =
        (NetworkId::from_bits(node_api.fresh_id()), convert::network::spec(body.parse()?)?);
    apply(read(&node_api, Store::clone)?, Command::CreateNetwork { id, spec })
}

/// `POST /mesh/services/check`, with a spec. It counts as an update if the service exists.
pub(super) async fn service(State(node_api): State<Shared>, body: Body) -> Result<(), ApiError> {
    let store = read(&node_api, Store::clone)?;
    let spec = Box::new(convert::spec::service_spec(&store, body.value()?)?);
    let command = match store.services.named(&spec.name) {
        Some(old) => Command::UpdateService { id: old.id, version: old.meta.version, spec },
        None => Command::CreateService { id: ServiceId::from_bits(node_api.fresh_id()), spec },
    };
    if !store.awaits_release(&command) {
        return apply(store, command);
    }

    crate::floating::await_release(&node_api, &command).await?;
    apply(read(&node_api, Store::clone)?, command)
}

fn apply(mut copy: Store, command: Command) -> Result<(), ApiError> {
    let now_ms = jiff::Timestamp::now().as_millisecond().unsigned_abs();
    let checked = command.check(&copy);
    let applied = checked.and_then(|()| copy.apply(copy.revision, &Proposal { now_ms, command }));
    applied.map(drop).map_err(|rejection| ApiError::bad_request(rejection.to_string()))
}
