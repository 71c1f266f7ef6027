//! Which images are shared, and which node may get one from which.

use std::collections::BTreeSet;

use mesh_types::{NodeId, TaskId, task::TaskState};

use super::Store;
use crate::{
    command::{Outcome, Rejection},
    model::{Node, Service, SharedImage},
    warnings::listed,
};

const SHARED_MAX: usize = 4096;

impl Store {
    pub(super) fn share_image(&mut self, new: &SharedImage) -> Result<Outcome, Rejection> {
        // An earlier image of this name stays for as long as a task or a rollback may need it.
        let is_needed = |old: &SharedImage| self.services_with_image(old).next().is_some();
        let stays =
            |old: &&SharedImage| old.name != new.name || old.image != new.image && is_needed(old);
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
            let mut live = self.tasks.of(service.id).filter(|task| !task.status.state.is_final());
            service.specs().any(|spec| image.is_used_by(&spec.task))
                || live.any(|task| image.is_used_by(&task.spec))
        })
    }

    /// The shared image that `node` may receive for its `task`, and the other nodes that have it.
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
        // The node that shared it may not have reported its copy yet.
        let holders = self.image_holders(image).into_iter().chain([image.node]);
        let is_usable =
            |id: &NodeId| *id != node && self.nodes.get(id).is_some_and(|it| !it.status.lost);
        Some((image, holders.filter(is_usable).collect()))
    }

    /// The nodes that have the image, whether or not they are up.
    pub(crate) fn image_holders(&self, image: &SharedImage) -> BTreeSet<NodeId> {
        let has_image = |node: &&Node| node.description.shared_images.contains(&image.image.id);
        self.nodes.values().filter(has_image).map(|node| node.id).collect()
    }
}

#[cfg(test)]
mod tests {
    use mesh_types::spec::Platform;

    use super::*;
    use crate::{
        command::Command,
        fixtures::{Bench, new_node, node_id, service},
        model::{ImageFacts, NodeState, Role},
    };

    #[test]
    fn only_the_node_of_a_live_task_may_receive_its_image() {
        let mut bench = Bench::with_nodes(2);
        let share = |bench: &mut Bench, id: &str| {
            let platform = Platform { architecture: "amd64".into(), os: "linux".into() };
            let image = ImageFacts { id: id.to_owned(), platform };
            let shared = SharedImage { name: "own:1".into(), image, node: node_id(1) };
            bench.apply(Command::ShareImage(Box::new(shared))).unwrap();
        };
        share(&mut bench, "sha256:a");
        let [plain, pinned] = [(1, "plain"), (2, "pinned")].map(|(number, name)| {
            let mut spec = service(name, 2, &[]);
            spec.task.image = "own:1@sha256:a".into();
            spec.task.container.shared_image = name == "pinned";
            bench.create_service(number, spec)
        });
        bench.settle();
        share(&mut bench, "sha256:b");
        share(&mut bench, "sha256:c");
        let ids = bench.store.shared_images.iter().map(|it| &it.image.id);
        assert!(ids.eq(["sha256:c", "sha256:a"]), "only an old version in use stays");
        let [plain, pinned] = [plain, pinned].map(|service| {
            bench.live(service).iter().find(|task| task.node == Some(node_id(2))).unwrap().id
        });
        let (shared, sources) = bench.store.image_for(node_id(2), pinned).unwrap();
        assert_eq!((&*shared.image.id, sources), ("sha256:a", [node_id(1)].into()));
        assert_eq!(bench.store.image_for(node_id(1), pinned), None);
        assert_eq!(bench.store.image_for(node_id(2), plain), None);

        // A node is a source for as long as it reports a copy, although it has no task.
        bench.apply(Command::AddNode(Box::new(new_node(3, Role::Worker)))).unwrap();
        bench.node_state(3, NodeState::Ready);
        bench.describe(3, |node| node.shared_images = ["sha256:a".to_owned()].into());
        let (_, sources) = bench.store.image_for(node_id(2), pinned).unwrap();
        assert_eq!(sources, [node_id(1), node_id(3)].into());

        bench.report(pinned, TaskState::Failed);
        assert_eq!(bench.store.image_for(node_id(2), pinned), None);
    }
}
