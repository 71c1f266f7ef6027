//! Warns of a shared image that would be lost with one node, or that no node can send.

use super::warning::{Kind, Warning};
use crate::{
    model::{Node, Service},
    store::Store,
};

/// How long after a change of the service the nodes may take to report their copies.
const REPORT_MS: u64 = 5_000;

pub(super) fn of(store: &Store, service: &Service, now_ms: u64) -> Option<Warning> {
    let task = &service.spec.task;
    if service.removing || !task.container.shared_image {
        return None;
    }

    let shared = store.shared_images.iter().find(|image| image.is_used_by(task))?;
    let holders = store.image_holders(shared);
    let holders = holders.iter().filter_map(|id| store.nodes.get(id));
    let holders: Vec<&Node> = holders.filter(|node| !node.status.lost).collect();

    let is_due = now_ms.abs_diff(service.meta.updated_ms) >= REPORT_MS;
    let has_other_nodes = store.nodes.values().nth(1).is_some();
    let problem = match holders[..] {
        [] if is_due => format!(
            "no node that is up has its shared image {}, so no task can start; bring back a node \
             that has it, or run `meshctl image load` on any node",
            shared.name
        ),
        [only] if has_other_nodes => format!(
            "only node {} has its shared image {}, which would be lost with that node; run \
             `meshctl image save -o FILE {}` there, and `meshctl image load -i FILE` on another",
            only.name(),
            shared.name,
            shared.image.id
        ),
        _ => return None,
    };

    let name = &service.spec.name;
    let warning = Warning::new(Kind::SharedImage, &format!("service {name}: {problem}"));
    Some(Warning { service: Some((service.id, name.clone())), ..warning })
}

#[cfg(test)]
mod tests {
    use mesh_types::spec::Platform;

    use super::*;
    use crate::{
        command::Command,
        fixtures::{Bench, node_id, service},
        model::{ImageFacts, NodeState, SharedImage},
    };

    /// A cluster with a service at 0 replicas, whose image node 1 has shared.
    fn cluster(nodes: u8) -> Bench {
        let mut bench = Bench::with_nodes(nodes);
        let platform = Platform { architecture: "amd64".into(), os: "linux".into() };
        let image = ImageFacts { id: "sha256:a".into(), platform };
        let shared = SharedImage { name: "own:1".into(), image, node: node_id(1) };
        bench.apply(Command::ShareImage(Box::new(shared))).unwrap();

        let mut spec = service("web", 0, &[]);
        spec.task.image = "own:1@sha256:a".into();
        spec.task.container.shared_image = true;
        bench.create_service(1, spec);
        bench
    }

    fn report_copy(bench: &mut Bench, node: u8) {
        bench.describe(node, |node| node.shared_images = ["sha256:a".to_owned()].into());
    }

    #[test]
    fn a_shared_image_needs_two_copies_on_nodes_that_are_up() {
        let mut bench = cluster(2);
        assert!(!bench.warnings().contains("shared image"));

        bench.now_ms += REPORT_MS;
        assert!(bench.warnings().contains("web: no node that is up has"));

        report_copy(&mut bench, 1);
        assert!(bench.warnings().contains("web: only node"));

        report_copy(&mut bench, 2);
        assert!(!bench.warnings().contains("shared image"));

        bench.node_status(2, NodeState::Down, true);
        assert!(bench.warnings().contains("web: only node"));
    }

    #[test]
    fn one_copy_is_enough_for_a_single_node() {
        let mut bench = cluster(1);
        report_copy(&mut bench, 1);
        assert!(!bench.warnings().contains("shared image"));
    }
}
