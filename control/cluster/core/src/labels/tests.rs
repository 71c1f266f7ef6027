//! Tests the table of labels against the manual, and against what releases have promised.

use std::{fs, path::Path};

use super::*;
use crate::fixtures::{Bench, service};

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
fn released_labels_are_remembered_in_their_fields_and_later_ones_by_key() {
    let mut bench = Bench::with_nodes(1);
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
