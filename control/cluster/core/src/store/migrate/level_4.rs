//! The migration to level 4, which limits the services of deployers.

use mesh_types::spec::NetworkAttachment;

use crate::{access::stacks::is_own, store::Store};

impl Store {
    /// Makes the aliases that deployers set under an earlier release private, on networks that
    /// nobody else uses yet. On other networks, somebody may rely on them.
    pub(super) fn limit_deployers(&mut self) {
        let limited = self.services.values().filter_map(|service| {
            let is_unshared = |joined: &NetworkAttachment, _: &String| {
                let mut others = self.services.values().map(|other| &other.spec);
                self.attached_to(joined.network).next().is_none()
                    && !others.any(|other| {
                        self.deployers(&service.spec).any(|user| !is_own(user, &other.labels))
                            && other.networks.iter().any(|it| it.network == joined.network)
                    })
            };
            Some((service.id, self.keep_private(&service.spec, None, is_unshared)?))
        });
        for (id, private) in Vec::from_iter(limited) {
            if let Some(service) = self.services.get_mut(&id) {
                service.private_aliases = Some(private);
            }
        }
    }
}
