//! Starts the rebalancing of services, and shows its progress.

use axum::{
    Json,
    extract::{Path, State},
};
use mesh_api as api;
use mesh_control::{
    command::{Command, Rejection},
    leader::{Immovable, plan_moves},
    model::{Moves, Service},
    store::Store,
};

use super::{
    access::{Access, redact},
    error::ApiError,
    find,
    request::Params,
    shared::{Shared, read},
};

type RebalanceResponse = Result<Json<Vec<api::Rebalance>>, ApiError>;

/// `POST /mesh/rebalance[?dry-run=1]`: rebalances all replicated services that the caller may
/// change.
pub(super) async fn start_all(
    State(node_api): State<Shared>,
    access: Access,
    params: Params,
) -> RebalanceResponse {
    start(&node_api, &access, None, &params).await
}

/// `POST /mesh/service/{id}/rebalance[?dry-run=1]`.
pub(super) async fn start_one(
    State(node_api): State<Shared>,
    access: Access,
    Path(id): Path<String>,
    params: Params,
) -> RebalanceResponse {
    start(&node_api, &access, Some(&id), &params).await
}

/// `GET /mesh/rebalance`: the services whose tasks are moving, or have failed to move.
pub(super) async fn list(State(node_api): State<Shared>, access: Access) -> RebalanceResponse {
    read(&node_api, |store| {
        let all = store.rebalances.iter().filter_map(|(id, it)| {
            let service = store.services.get(id)?;
            let error = redact::move_error(&access, store, service, &it.error);
            Some(to_api(store, service, &it.moves, error))
        });
        Json(all.filter(has_moves_or_error).collect())
    })
}

async fn start(
    node_api: &Shared,
    access: &Access,
    only: Option<&str>,
    params: &Params,
) -> RebalanceResponse {
    let (commands, rows) = read(node_api, |store| plan(store, access, only))??;
    if !params.flag("dry-run") {
        for command in commands {
            access.propose(node_api, command).await?;
        }
    }
    Ok(Json(rows))
}

fn plan(
    store: &Store,
    access: &Access,
    only: Option<&str>,
) -> Result<(Vec<Command>, Vec<api::Rebalance>), ApiError> {
    let plans = if let Some(name) = only {
        let service = find::service(store, name)?;
        access.check_service(service)?;
        plan_moves(store, std::iter::once(service))
    } else {
        plan_moves(store, store.services.values().filter(|it| access.check_service(it).is_ok()))
    };
    let (mut commands, mut rows) = (Vec::new(), Vec::new());
    for (id, plan) in plans {
        let Some(service) = store.services.get(&id) else { continue };
        match plan {
            Err(reason) if only.is_some() => {
                let refusal = format!("cannot rebalance service {}: {reason}", service.spec.name);
                return Err(Rejection::Precondition(refusal).into());
            }
            Err(Immovable::Mode) => {}
            Err(reason) => rows.push(to_api(store, service, &Moves::new(), reason.to_string())),
            // The service needs no moves, so there is nothing to store. If it has an earlier
            // rebalancing plan, the next arm stores the empty plan anyway, to clear the earlier
            // plan and its error.
            Ok(moves) if moves.is_empty() && !store.rebalances.contains_key(&id) => {}
            Ok(moves) => {
                rows.push(to_api(store, service, &moves, String::new()));
                commands.push(Command::Rebalance { service: id, moves });
            }
        }
    }
    rows.retain(has_moves_or_error);
    Ok((commands, rows))
}

fn has_moves_or_error(view: &api::Rebalance) -> bool {
    !view.moves.is_empty() || !view.error.is_empty()
}

fn to_api(store: &Store, service: &Service, moves: &Moves, error: String) -> api::Rebalance {
    let moves = moves.iter().map(|(task, planned)| api::TaskMove {
        task_id: task.to_string(),
        slot: planned.slot,
        from: store.node_name(planned.from),
        to: store.node_name(planned.to),
    });
    let mut moves: Vec<_> = moves.collect();
    moves.sort_by_key(|it| it.slot);
    let (service_id, name) = (service.id.to_string(), service.spec.name.clone());
    api::Rebalance { service_id, name, moves, error }
}
