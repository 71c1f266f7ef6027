//! The two clusters of an import that has stopped its service on one side, and has started it on
//! the other. They share no machine, so no step runs on a node.

use serde_json::{Value, json};

/// Answers the reads that come before the wait. `is_source` is for the side that is left.
pub(crate) fn inventory(path: &str, query: &str, is_source: bool) -> Option<Value> {
    Some(match path {
        _ if query.contains("helper") => json!([]),
        "/version" | "/info" => json!({}),
        "/services" if is_source => json!([stopped_service()]),
        "/services/s_web" if is_source => stopped_service(),
        _ if is_source => json!([]),
        "/tasks" if query.is_empty() => {
            json!([{"ServiceID": "id1", "DesiredState": "running", "Status": {"State": "running"}}])
        }
        _ => return None,
    })
}

pub(crate) fn stopped_service() -> Value {
    let before = json!({"mode": {"Replicated": {"Replicas": 1}}, "endpoint": {}, "nodes": [],
        "running": 1, "since": "2020-01-01T00:00:00Z"});

    json!({"ID": "id1", "Version": {"Index": 1}, "Spec": {
        "Name": "s_web",
        "Labels": {"mesh.import": before.to_string()},
        "Mode": {"Replicated": {"Replicas": 0}},
        "UpdateConfig": {"Monitor": 100_000_000},
    }})
}
