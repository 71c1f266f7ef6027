//! Decides whether a deployer may learn where a volume is.

use mesh_api::VolumeNodes;
use mesh_control::{
    access::stacks,
    model::{GrantKind, User},
    store::Store,
};
use mesh_types::{spec::Labels, template::quoted, volume::volume_error};

use super::Access;
use crate::{
    error::ApiError,
    shared::{Shared, read},
    volume_nodes,
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Owner {
    Caller,
    /// The caller's first deployment would make the volume its own, unless it exists already.
    Nobody,
    Other,
}

/// Finds the nodes that have a volume, if the caller may know them.
pub(crate) async fn locate(
    access: &Access,
    node_api: &Shared,
    name: &str,
) -> Result<VolumeNodes, ApiError> {
    if volume_error(Some(name), "", &Labels::new()).is_some() {
        return Ok(VolumeNodes::default());
    }

    let owner = match access.user() {
        _ if access.is_admin() => Owner::Caller,
        Some(user) => read(node_api, |store| owner(store, user, name))?,
        None => Owner::Other,
    };
    if owner != Owner::Other {
        let nodes = volume_nodes::locate(node_api, name).await?;
        if owner == Owner::Caller || nodes.found.is_empty() {
            return Ok(nodes);
        }
    }

    Err(access.refusal(format!(
        "volume {} may hold someone else's data: ask an admin for the grant volume={name}",
        quoted(name)
    )))
}

fn owner(store: &Store, user: &User, name: &str) -> Owner {
    let is_claimed =
        user.owns.iter().any(|(stack, volumes)| user.deploys(stack) && volumes.contains(name));
    if is_claimed || user.rights.allow(&GrantKind::Volume.of(name)) {
        return Owner::Caller;
    }

    // The longest prefix decides: `shop_eu_data` belongs to `shop_eu` rather than to `shop`.
    let foreign = stacks::foreign(store, user);
    for (end, _) in name.rmatch_indices('_') {
        let stack = &name[..end];
        if foreign.iter().any(|other| other.eq_ignore_ascii_case(stack)) {
            return Owner::Other;
        }
        if user.rights.stacks.contains(stack) {
            return Owner::Caller;
        }
    }

    if user.may_claim() && name.contains('_') { Owner::Nobody } else { Owner::Other }
}
