//! Tests the table of labels against the manual, and against what releases have promised.

use std::{fs, path::Path};

use mesh_types::label_levels::first_level;

use super::*;
use crate::{
    command::{Command, Rejection},
    fixtures::{Bench, port, service, service_id},
    level::Level,
};

#[test]
fn the_manual_has_the_table() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/labels.md");
    let page = fs::read_to_string(path).unwrap();

    let table = format!("\n{}\n", markdown());
    assert!(page.contains(&table), "put this table into docs/labels.md:{table}");
}

#[test]
fn unknown_labels_and_those_of_admins_need_a_grant() {
    for key in ["mesh.api", "mesh.vip", "mesh.bench", "mesh.import-pinned", "mesh.later"] {
        assert!(key_needs_grant(key), "{key}");
    }
    for key in ["mesh.lb", "mesh.policy", "mesh.routes", "mesh.version-of", "team"] {
        assert!(!key_needs_grant(key), "{key}");
    }
}

#[test]
fn a_node_may_keep_a_bad_value_but_not_get_one() {
    for key in ["mesh.bgp", "mesh.dns-address", "mesh.egress", "mesh.metered"] {
        let labels = Labels::from([(key.to_owned(), "no".to_owned())]);

        assert!(node_error(&labels, None).unwrap().starts_with(&format!("label {key}")));
        assert_eq!(node_error(&labels, Some(&labels)), None);
    }
}

#[test]
fn a_label_is_refused_until_its_level() {
    for (key, value, needed) in [
        ("mesh.allow-from", "none", 3),
        ("mesh.allow-to", "none", 3),
        ("mesh.policy", "audit", 3),
        ("mesh.publish-on", "eth1", 3),
        ("mesh.drain-timeout", "5s", 3),
        ("mesh.autoscale", "max=3,cpu=60%", 3),
        ("mesh.rebalance", "auto", 3),
        ("mesh.vip", "10.0.1.9", 4),
        ("mesh.address", "192.0.2.9", 4),
        ("mesh.dns-name", "www", 4),
        ("mesh.routes", "192.0.2.0/24", 4),
        ("mesh.canary", "10%", 4),
        ("mesh.lb-eject", "true", 4),
        ("mesh.bandwidth", "out=1mbit", 5),
        ("mesh.volumes", "stay", 5),
        ("mesh.egress", "192.0.2.9", 5),
    ] {
        let propose = |level: u8| {
            let mut bench = Bench::with_nodes(1);
            bench.apply(Command::RaiseLevel(Level::from(level))).unwrap();
            bench.node_level(1, Level::from(level));

            let mut spec = service("web", 1, &[]);
            spec.ports.push(port(8080));
            spec.labels.insert(key.into(), value.into());

            let command = Command::CreateService { id: service_id(1), spec: Box::new(spec) };
            command.check(&bench.store)?;
            command.fit_store(&bench.store).map(drop)
        };

        assert!(matches!(propose(needed - 1), Err(Rejection::Precondition(_))), "{key}");
        assert_eq!(propose(needed), Ok(()), "{key}");
    }
}

#[test]
fn clients_know_the_level_of_each_label() {
    for label in TABLE {
        let needed = match label.level {
            Needs::Nobody => continue,
            Needs::Managers { level, .. } => Some(level),
            Needs::EveryNode(is_supported) | Needs::Store(is_supported, _) => {
                (1..=Level::OWN.get()).find(|level| is_supported(Level::from(*level)))
            }
        };

        let known = first_level(label.key).map(|(level, _)| level);
        assert_eq!(known, needed, "list {} in control/types/src/label_levels.rs", label.key);
    }
}

#[test]
fn released_labels_are_remembered_in_their_fields_and_later_ones_by_key() {
    let mut bench = Bench::with_current_nodes(1);
    let id = bench.create_service(1, service("web", 1, &[]));
    let mut service = bench.store.services[&id].clone();
    let released = [
        "mesh.allow-from",
        "mesh.allow-to",
        "mesh.policy",
        "mesh.publish-on",
        "mesh.dns-name",
        "mesh.routes",
    ];

    for key in released {
        service.remember_in_effect(&[key]);
        assert!(service.was_in_effect(key), "{key}");
        assert!(service.previous_labels.is_empty(), "older managers would not store {key}");
    }

    service.remember_in_effect(&["mesh.later"]);
    assert!(service.was_in_effect("mesh.later"));
    assert!(!released.into_iter().any(|key| service.was_in_effect(key)));

    service.remember_in_effect(&[]);
    assert_eq!(service, bench.store.services[&id]);
}
