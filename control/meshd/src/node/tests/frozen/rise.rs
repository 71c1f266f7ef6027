//! Checks that the rise to level 6 renames the labels without effect, and changes nothing else.

use std::collections::BTreeSet;

use mesh_control::store::Store;
use mesh_types::record::Scope;
use serde_json::{Value, json};

use super::{Moment, api::FrozenApi, findings::Findings, node_files::records_of};

/// The labels of the workload that still act, or that mesh does not know.
const KEPT: [&str; 4] = ["mesh.lb-eject", "mesh.rebalance", "mesh.unknown", "mesh.volumes"];

pub(super) async fn check(findings: &mut Findings, moment: &Moment, held: &Store, raised: &Store) {
    let title = moment.title("the rise");
    assert!(held.tasks == raised.tasks, "{title} has changed a task");
    findings.same(&title, "", &records_and_leases(held), &records_and_leases(raised));

    let before = FrozenApi::new(moment.manager(), held).get("/services").await;
    let after = FrozenApi::new(moment.manager(), raised).get("/services").await;
    for (before, after) in before.as_array().unwrap().iter().zip(after.as_array().unwrap()) {
        let name = before["Spec"]["Name"].as_str().unwrap();
        if !name.starts_with("early") && !name.starts_with("unscaled") {
            continue;
        }

        for spec in ["Spec", "PreviousSpec"] {
            let expected = renamed(&before[spec]["Labels"]);
            findings.same(&title, &format!("{name}/{spec}"), &expected, &after[spec]["Labels"]);
        }
    }
}

fn records_and_leases(store: &Store) -> Value {
    let mut scopes = BTreeSet::from([Scope::Cluster]);
    scopes.extend(store.networks.keys().copied().map(Scope::Network));

    let leases = Vec::from_iter(store.networks.values().map(|network| &network.leases));
    json!({"records": records_of(store, &scopes), "leases": format!("{leases:?}")})
}

fn renamed(labels: &Value) -> Value {
    let Some(labels) = labels.as_object() else { return Value::Null };

    let rename = |(key, value): (&String, &Value)| {
        let is_kept = !key.starts_with("mesh.") || KEPT.contains(&key.as_str());
        let prefix = if is_kept { "" } else { "ignored." };
        (format!("{prefix}{key}"), value.clone())
    };
    Value::Object(labels.iter().map(rename).collect())
}
