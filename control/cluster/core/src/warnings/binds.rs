//! Warns of a read-only bind below which a deployer can write without a grant. Release 0.4 accepted
//! such a service, and it keeps running.

use mesh_types::container::MountSource;

use crate::{
    access::stacks::is_own,
    model::{GrantKind, Service, UserRole},
    store::Store,
};

pub(super) fn of(store: &Store, service: &Service) -> Option<String> {
    let spec = &service.spec;
    for mount in spec.task.container.mounts.iter().filter(|mount| mount.read_only) {
        let MountSource::Bind { path, propagation, .. } = &mount.source else { continue };
        let Some(option @ ("slave" | "rslave")) = propagation.as_deref() else { continue };

        let deployers = store.users.values().filter(|user| user.rights.role == UserRole::Deployer);
        let owners = Vec::from_iter(deployers.filter(|user| is_own(user, &spec.labels)));
        let grant = GrantKind::Bind.of(path);
        if owners.is_empty() || owners.iter().any(|user| user.rights.allow(&grant)) {
            continue;
        }

        return Some(format!(
            "a read-only bind has the option {option}, so its tasks can write to what a node \
             mounts there later, and its deployer's updates are refused; drop the option, or give \
             the deployer the grant `bind` for that path"
        ));
    }
    None
}
