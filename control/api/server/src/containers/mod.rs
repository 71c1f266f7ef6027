//! `/containers` and `/exec`: the tasks and the standalone containers of this node. These routes
//! need no manager, since they show only what the node itself knows.
//!
//! [`Containers`](crate::node_api::containers::Containers) is the interface to the node,
//! [`mod@inspect`] converts to Docker's format, and [`list`] filters.

mod attach;
mod commit;
mod create_update;
mod detach;
mod events;
mod exec;
pub(super) mod files;
mod inspect;
mod lifecycle;
mod list;
mod logs;
pub(super) mod lookup;
mod stats;
mod stream;
mod top;

use std::sync::Arc;

use axum::{
    Extension, Json,
    extract::{Path, State},
};

pub use self::events::attributes;
use self::lookup::find;
pub(super) use self::{
    attach::attach,
    commit::commit,
    create_update::{create, rename, set_paused, update},
    exec::{
        Execs, create as create_exec, inspect as inspect_exec, resize as resize_exec,
        start as start_exec,
    },
    inspect::DRIVER,
    lifecycle::{kill, prune, remove, resize, restart, start, stop, wait},
    list::{list, usage},
    logs::logs,
    stats::stats,
    top::top,
};
use super::{convert, error::ApiError, request::Params, shared::Shared};

/// Formats milliseconds since the Unix epoch as a timestamp of the API.
#[must_use]
pub fn time(ms: u64) -> String {
    convert::time(ms)
}

/// `GET /containers/{id}/json`.
pub(super) async fn inspect(
    State(node_api): State<Shared>,
    Extension(execs): Extension<Arc<Execs>>,
    Path(id): Path<String>,
    params: Params,
) -> Result<Json<serde_json::Value>, ApiError> {
    let (_, found) = find(&node_api, &id).await?;
    let mut view = inspect::inspected(&found);
    view.exec_ids = Some(execs.running_in(found.task())).filter(|ids| !ids.is_empty());
    if params.flag("size") {
        let written = inspect::size(&found).await?;
        view.size_rw = Some(written);
        view.size_root_fs = Some(inspect::root_size(&found, written));
    }
    let mut view = serde_json::json!(view);
    if let Some(stored) = &found.stored {
        inspect::stored::add_request(&mut view, &stored.spec.request);

        let links = bridge_links(&node_api, stored).await;
        if !links.is_empty() {
            view["HostConfig"]["Links"] = links.into();
        }
    }
    Ok(Json(view))
}

/// A container's links on the network `bridge`, in Docker's form `/TARGET:/OWNER/ALIAS`.
async fn bridge_links(node_api: &Shared, owner: &mesh_local::Container) -> Vec<String> {
    let bridge = owner.spec.networking.joins.iter().find(|join| join.network == "bridge");
    let Some(bridge) = bridge else { return Vec::new() };

    let mut links = Vec::new();
    for link in &bridge.links {
        // A link may name its target by id.
        let target = match find(node_api, &link.container).await {
            Ok((_, target)) => target.assignment.name,
            Err(_) => link.container.clone(),
        };
        links.push(format!("/{target}:/{}/{}", owner.name, link.alias));
    }
    links
}
