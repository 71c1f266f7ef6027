//! The entry points for `cargo xtask fuzz`.

use mesh_types::LockId;

use crate::{
    command::{Command, NodeReport, VolumeChange},
    fixtures::{Bench, network, network_id, new_node, node_id, port, service, service_id},
    model::{HomeKey, LockPurpose, NodeStatus, Role, Source, VolumeLock},
};

/// Short command sequences that seed the fuzzer.
#[must_use]
pub fn examples() -> Vec<Vec<Command>> {
    let app = network_id(1);
    let mut web = service("web", 2, &[app]);
    web.ports.push(port(8080));
    let create = vec![
        Command::CreateNetwork { id: app, spec: network("app", Some("10.9.0.0/24")) },
        Command::CreateService { id: service_id(1), spec: Box::new(web) },
        Command::RemoveService { id: service_id(1) },
        Command::RotateKeys { network: None },
        Command::RemoveNetwork { id: app },
    ];
    let nodes = vec![
        Command::AddNode(Box::new(new_node(3, Role::Manager))),
        Command::ReportNodes(vec![NodeReport {
            id: node_id(3),
            status: Some(NodeStatus::default()),
            description: None,
        }]),
        Command::RemoveNode { id: node_id(3), force: true },
        Command::RotateToken { role: Role::Worker, secret: [4; 16] },
    ];
    vec![create, nodes, volume_changes()]
}

fn volume_changes() -> Vec<Command> {
    let id = LockId::from_bits(1);
    let key = HomeKey { service: "web".into(), source: Source::new("data"), slot: 1 };
    let lock = VolumeLock {
        purpose: LockPurpose::Move { from: node_id(1) },
        node: node_id(2),
        sources: [key.source.clone()].into(),
        homes: [key.clone()].into(),
        readers: [service_id(1)].into(),
        renewed_ms: 0,
    };

    let changes = [
        VolumeChange::Unanswered { searches: vec![(key.clone(), node_id(2))] },
        VolumeChange::Found { copies: vec![(key.clone(), vec![node_id(1)])] },
        VolumeChange::Searched { key, node: node_id(2), has_files: true },
        VolumeChange::Lock { id, lock: Box::new(lock) },
        VolumeChange::Renew { id },
        VolumeChange::Commit { id },
        VolumeChange::Unlock { id },
        VolumeChange::Forget { node: node_id(1), volumes: ["data".to_owned()].into() },
        VolumeChange::SetHomes { service: service_id(1), slots: [(1, node_id(1))].into() },
    ];
    changes.map(Command::ChangeVolumes).into()
}

/// Applies arbitrary commands to the store of a small cluster. Asserts that a rejected command
/// changes nothing, and that the store accepts every command that the leader then proposes.
pub fn commands(commands: impl IntoIterator<Item = Command>) {
    let mut bench = Bench::with_nodes(2);
    bench.manual_acks = true;
    for command in commands {
        let _ = bench.apply(command);
        bench.now_ms += 1_000;
    }
    for _ in 0..4 {
        bench.round();
        bench.now_ms += 10_000;
    }
}
