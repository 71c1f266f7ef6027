//! Compares a deployed service or network with the spec from the Compose files.

use anyhow::Result;
use mesh_api::{Map, Network, NetworkCreate, ServiceSpec};
use mesh_types::autoscale::Autoscale;
use serde_json::Value;

use crate::service::normalized;

/// A field that would change, with its path and both values. Null means that the field is absent.
#[derive(Debug, PartialEq)]
pub(super) struct Difference {
    pub(super) path: String,
    pub(super) old: Value,
    pub(super) new: Value,
}

/// Returns the fields that differ between two specs. Equivalent values count as equal, such as an
/// omitted field and its default.
pub(super) fn differences(
    old: &ServiceSpec,
    new: &ServiceSpec,
    networks: &[Network],
) -> Result<Vec<Difference>> {
    let mut new = new.clone();
    // The daemon keeps the current replica count of an autoscaled service, so a different count in
    // the Compose files is not a change.
    if let Some(settings) = Autoscale::from_labels(&new.labels)
        && let (Some(old), Some(new)) = (&old.mode.replicated, &mut new.mode.replicated)
    {
        new.replicas = old.replicas.map(|replicas| settings.bound(replicas));
    }
    let mut changes = Vec::new();
    collect("", normalized(old, networks)?, normalized(&new, networks)?, &mut changes);
    Ok(changes)
}

/// Returns an error message if the Compose files would change an immutable setting of an existing
/// network. Subnets are not compared, because the cluster chooses and adds them.
pub(super) fn fixed_setting(existing: &Network, desired: &NetworkCreate) -> Option<String> {
    let ipv4 = switch(&desired.options, "com.docker.network.enable_ipv4").or(desired.enable_ipv4);
    let ipv6 = switch(&desired.options, "com.docker.network.enable_ipv6").or(desired.enable_ipv6);
    let has_ipv6_subnet = desired.ipam.config.iter().any(|config| config.subnet.contains(':'));
    let ipv6 = ipv6.unwrap_or(has_ipv6_subnet || ipv4 == Some(false));
    let settings = [
        ("internal", Some(desired.internal), existing.internal),
        ("enable_ipv4", ipv4, existing.enable_ipv4),
        ("enable_ipv6", Some(ipv6), existing.enable_ipv6),
        ("routed", Some(is_routed(&desired.options)), is_routed(&existing.options)),
    ];
    let (key, ..) = settings.into_iter().find(|(_, desired, actual)| *desired == Some(!actual))?;
    Some(format!(
        "network {}: `{key}` differs, and cannot be changed: remove the stack first",
        existing.name
    ))
}

/// Reads a driver option that is on or off. An option without a value is on.
fn switch(options: &Map, key: &str) -> Option<bool> {
    options.get(key).map(|value| value != "false")
}

fn is_routed(options: &Map) -> bool {
    let mode = options.get("com.docker.network.bridge.gateway_mode_ipv6");
    switch(options, "routed").unwrap_or(mode.is_some_and(|mode| mode == "routed"))
}

fn collect(path: &str, old: Value, new: Value, changes: &mut Vec<Difference>) {
    match (old, new) {
        (old, new) if old == new => {}
        (Value::Object(mut old), Value::Object(new)) => {
            let child = |key: &str| match path {
                "" => key.to_owned(),
                path => format!("{path}.{key}"),
            };
            for (key, new) in new {
                let old = old.remove(&key).unwrap_or_default();
                collect(&child(&key), old, new, changes);
            }
            for (key, old) in old {
                collect(&child(&key), old, Value::Null, changes);
            }
        }
        (old, new) => changes.push(Difference { path: path.to_owned(), old, new }),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn between(old: Value, new: Value) -> Vec<(String, Value, Value)> {
        let spec = |value| serde_json::from_value::<ServiceSpec>(value).unwrap();
        let front = Network { id: "n1".into(), name: "front".into(), ..Network::default() };
        let changes = differences(&spec(old), &spec(new), &[front]).unwrap();
        changes.into_iter().map(|change| (change.path, change.old, change.new)).collect()
    }

    #[test]
    fn equivalent_spellings_do_not_differ() {
        let short = json!({
            "TaskTemplate": {"Networks": [{"Target": "front"}], "ContainerSpec": {"Image": "a"}},
            "Mode": {"Replicated": {}}, "UpdateConfig": {"Parallelism": 1},
            "EndpointSpec": {"Ports": [{"TargetPort": 80}]},
        });
        let long = json!({
            "TaskTemplate": {"Networks": [{"Target": "n1"}], "Resources": {"Limits": {}},
                "Placement": {}, "Runtime": "container",
                "ContainerSpec": {"Image": "a", "Privileges": {}}},
            "Mode": {"Replicated": {"Replicas": 1}},
            "UpdateConfig": {"Parallelism": 1, "FailureAction": "pause", "Delay": 0,
                "MaxFailureRatio": 0, "Order": "stop-first"},
            "EndpointSpec": {"Mode": "vip",
                "Ports": [{"TargetPort": 80, "Protocol": "tcp", "PublishMode": "ingress"}]},
        });
        assert_eq!(between(short.clone(), long.clone()), []);
        assert_eq!(between(long, short), []);
    }

    #[test]
    fn a_network_differs_by_its_families_and_not_by_its_subnets() {
        let subnets = json!([{"Subnet": "10.0.1.0/24"}, {"Subnet": "10.0.2.0/24"}]);
        let grown = json!({"EnableIPv4": true, "IPAM": {"Config": subnets}});
        let grown: Network = serde_json::from_value(grown).unwrap();
        assert_eq!(fixed_setting(&grown, &NetworkCreate::default()), None);
        let desired = NetworkCreate { enable_ipv6: Some(true), ..NetworkCreate::default() };
        assert!(fixed_setting(&grown, &desired).unwrap().contains("`enable_ipv6`"));
    }

    #[test]
    fn options_and_subnets_count_as_settings_of_a_network() {
        let message = |existing: &Value, desired: Value| {
            let existing: Network = serde_json::from_value(existing.clone()).unwrap();
            fixed_setting(&existing, &serde_json::from_value(desired).unwrap()).unwrap_or_default()
        };
        let plain = json!({"EnableIPv4": true});
        let by_option = json!({"Options": {"com.docker.network.enable_ipv6": "true"}});
        let by_subnet = json!({"IPAM": {"Config": [{"Subnet": "fd00::/64"}]}});
        assert!(message(&plain, by_option).contains("`enable_ipv6`"));
        assert!(message(&plain, by_subnet).contains("`enable_ipv6`"));
        let routed = json!({"EnableIPv4": true, "EnableIPv6": true, "Options": {"routed": ""}});
        assert!(message(&routed, json!({"EnableIPv6": true})).contains("`routed`"));
        assert_eq!(
            message(&routed, json!({"EnableIPv6": true, "Options": {"routed": "true"}})),
            ""
        );
    }

    #[test]
    fn the_replicas_of_an_autoscaled_service_do_not_differ() {
        let spec = |replicas: u64, label: &str| {
            let mode = json!({"Replicated": {"Replicas": replicas}});
            json!({"Labels": {"mesh.autoscale": label}, "Mode": mode})
        };
        assert_eq!(between(spec(8, "max=9,cpu=70"), spec(2, "max=9,cpu=70")), []);
        assert_eq!(between(spec(8, "off"), spec(2, "off")).len(), 1);
    }

    #[test]
    fn each_difference_has_both_values() {
        let old = json!({"Labels": {"a": "1", "b": "2"}, "TaskTemplate": {"ContainerSpec":
            {"Env": ["A=1"]}}});
        let new = json!({"Labels": {"a": "1", "c": "3"}, "TaskTemplate": {"ContainerSpec":
            {"Env": ["A=2"]}}});
        let expected = [
            ("Labels.c".to_owned(), Value::Null, json!("3")),
            ("Labels.b".to_owned(), json!("2"), Value::Null),
            ("TaskTemplate.ContainerSpec.Env".to_owned(), json!(["A=1"]), json!(["A=2"])),
        ];
        assert_eq!(between(old, new), expected);
    }
}
