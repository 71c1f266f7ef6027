//! Prevents a deployer from using the mount options of existing volumes.
//!
//! A volume keeps the options that it was created with, and they can bind any path of a node. So
//! merely naming a volume can give access to that path. Asking the nodes beforehand would miss
//! templated names, nodes that join later, and volumes that are created later. Instead,
//! [`Container::plain_volumes`] lists the volumes that must have no options, and the node checks
//! each one when it mounts it.

use std::collections::BTreeSet;

use mesh_types::{container::Container, spec::ServiceSpec, template::quoted};

use super::{Denial, fields::is_steerable, only_scales};
use crate::model::{GrantKind, User};

/// Carries `plain_volumes`, the volumes that must have no options, over to an updated spec. An
/// admin's update keeps the list too, because the tasks still run the deployer's code.
pub fn inherit(spec: &mut ServiceSpec, before: &ServiceSpec) {
    let (container, plain) = (&mut spec.task.container, &before.task.container.plain_volumes);
    let inherited = container.volumes_without_options().filter(|name| plain.contains(*name));
    container.plain_volumes = inherited.cloned().collect();
}

/// Fills in `plain_volumes` in a deployer's spec, with the volumes whose mount options the user has
/// no grant for. A node refuses to mount a listed volume that has options.
///
/// An update that only scales the service leaves the list unchanged. A forced restart adds nothing
/// to the list, but removes the volumes for which the user now has a grant.
pub fn restrict(user: &User, spec: &mut ServiceSpec, before: Option<&ServiceSpec>) {
    let ungranted: BTreeSet<_> = ungranted(user, &spec.task.container).cloned().collect();
    match before.filter(|before| only_scales(before, spec)) {
        Some(before) if before.task.force_update == spec.task.force_update => {}
        Some(_) => spec.task.container.plain_volumes.retain(|name| ungranted.contains(name)),
        None => spec.task.container.plain_volumes = ungranted,
    }
}

/// Checks that an existing service does not let this user use a volume's mount options without a
/// grant.
///
/// Nodes refuse mount options only for the volumes in `plain_volumes`. So that list must include
/// every volume for which the user lacks a grant. It may not if a user with more rights wrote the
/// spec.
pub(super) fn check(user: &User, spec: &ServiceSpec) -> Result<(), Denial> {
    let container = &spec.task.container;
    let unrestricted =
        ungranted(user, container).filter(|name| !container.plain_volumes.contains(*name));
    let grant = |name: &String| match is_steerable(name) {
        true => GrantKind::VolumeOptions.of(""),
        false => GrantKind::Volume.of(name),
    };
    let grants: BTreeSet<_> = unrestricted.map(grant).collect();
    if grants.is_empty() {
        return Ok(());
    }
    let object = format!("a volume that was given to service {}", quoted(&spec.name));
    Err(Denial::NotGranted { object, grants })
}

/// The container's volumes that this user may mount only if they were created without mount
/// options.
///
/// A grant that names a volume lifts this restriction. The wildcard grant `volume=*` does not,
/// because the admin who gave it has not reviewed any particular volume.
fn ungranted<'a>(user: &'a User, container: &'a Container) -> impl Iterator<Item = &'a String> {
    let has_all = user.rights.allow(&GrantKind::VolumeOptions.of(""));
    container.volumes_without_options().filter(move |name| {
        let is_named = user.rights.grants.contains(&GrantKind::Volume.of(name));
        !has_all && (!is_named || is_steerable(name))
    })
}
