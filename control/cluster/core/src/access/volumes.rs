//! Prevents a deployer from using the mount options of existing volumes.
//!
//! A volume keeps the options that it was created with, so its name alone can refer to any path of
//! a node. Asking the nodes beforehand would miss templates, nodes that join later, and volumes
//! that are created later. So the spec lists [`Container::plain_volumes`], and the node checks them
//! when it mounts them.

use std::collections::BTreeSet;

use mesh_types::{container::Container, spec::ServiceSpec, template::quoted};

use super::{Denial, fields::is_steerable, only_scales};
use crate::model::{GrantKind, User};

/// Carries the restrictions over to an updated spec. An admin's update keeps them too, because the
/// tasks still run the deployer's code.
pub fn inherit(spec: &mut ServiceSpec, before: &ServiceSpec) {
    let (container, plain) = (&mut spec.task.container, &before.task.container.plain_volumes);
    let inherited = container.volumes_without_options().filter(|name| plain.contains(*name));
    container.plain_volumes = inherited.cloned().collect();
}

/// Restricts the volumes of a spec that a deployer writes. Scaling changes nothing, and a restart
/// only applies new grants.
pub fn restrict(user: &User, spec: &mut ServiceSpec, before: Option<&ServiceSpec>) {
    let ungranted: BTreeSet<_> = ungranted(user, &spec.task.container).cloned().collect();
    match before.filter(|before| only_scales(before, spec)) {
        Some(before) if before.task.force_update == spec.task.force_update => {}
        Some(_) => spec.task.container.plain_volumes.retain(|name| ungranted.contains(name)),
        None => spec.task.container.plain_volumes = ungranted,
    }
}

/// Checks that a stored spec is as restricted as if this user had written it.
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

/// The volumes whose options the user may not use. `volume=*` does not count, because the admin who
/// gave it has not reviewed any particular volume.
fn ungranted<'a>(user: &'a User, container: &'a Container) -> impl Iterator<Item = &'a String> {
    let has_all = user.rights.allow(&GrantKind::VolumeOptions.of(""));
    container.volumes_without_options().filter(move |name| {
        let is_named = user.rights.grants.contains(&GrantKind::Volume.of(name));
        !has_all && (!is_named || is_steerable(name))
    })
}
