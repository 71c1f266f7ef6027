//! Which images are shared, and which node may get one from which.

use std::collections::BTreeSet;

use mesh_types::{NodeId, TaskId, task::TaskState};

use super::Store;
use crate::{
    command::{Outcome, Rejection},
    model::{Service, SharedImage},
    warnings::listed,
};

const SHARED_MAX: usize = 4096;

impl Store {
    pub(super) fn share_image(&mut self, new: &SharedImage) -> Result<Outcome, Rejection> {
        // An earlier image of this name stays for as long as a task or a rollback may need it.
        let stays = |old: &&SharedImage| {
            old.name != new.name
                || old.image != new.image && self.services_with_image(old).next().is_some()
        };
        let all = [new].into_iter().chain(self.shared_images.iter().filter(stays));
        let all = Vec::from_iter(all.cloned());
        if all.len() > SHARED_MAX {
            return Err(Rejection::Exhausted(format!(
                "{SHARED_MAX} images are shared, which is the limit: run `meshctl image unshare`"
            )));
        }
        self.shared_images = all;
        Ok(Outcome::Done)
    }

    pub(super) fn unshare_image(&mut self, name: &str) -> Result<Outcome, Rejection> {
        let named = self.shared_images.iter().filter(|it| it.name == name);
        let users = named.flat_map(|image| self.services_with_image(image));
        let users = Vec::from_iter(BTreeSet::from_iter(users.map(|it| &*it.spec.name)));
        if !users.is_empty() {
            return Err(Rejection::Precondition(format!(
                "shared image {name} is in use, if only for a rollback: first update or remove {}",
                listed(&users)
            )));
        }
        self.shared_images.retain(|image| image.name != name);
        Ok(Outcome::Done)
    }

    fn services_with_image<'a>(
        &'a self,
        image: &'a SharedImage,
    ) -> impl Iterator<Item = &'a Service> {
        self.services.values().filter(|service| {
            let mut specs = service.previous_spec.as_deref().into_iter().chain([&service.spec]);
            let mut live = self.tasks.of(service.id).filter(|task| !task.status.state.is_final());
            specs.any(|spec| image.is_used_by(&spec.task))
                || live.any(|task| image.is_used_by(&task.spec))
        })
    }

    /// The shared image that `node` may receive for its `task`, and the other nodes that have it:
    /// the one that shared it, and those that have run it.
    #[must_use]
    pub fn image_for(
        &self,
        node: NodeId,
        task: TaskId,
    ) -> Option<(&SharedImage, BTreeSet<NodeId>)> {
        let task = self.tasks.get(&task).filter(|task| task.node == Some(node))?;
        if task.desired > TaskState::Running || task.status.state.is_final() {
            return None;
        }
        let image = self.shared_images.iter().find(|image| image.is_used_by(&task.spec))?;
        let tasks = self.services_with_image(image).flat_map(|service| self.tasks.of(service.id));
        let ran =
            tasks.filter(|it| (TaskState::Ready..=TaskState::Failed).contains(&it.status.state));
        let holders = ran.filter(|it| image.is_used_by(&it.spec)).filter_map(|it| it.node);
        let is_usable =
            |id: &NodeId| *id != node && self.nodes.get(id).is_some_and(|it| !it.status.lost);
        Some((image, holders.chain([image.node]).filter(is_usable).collect()))
    }
}
