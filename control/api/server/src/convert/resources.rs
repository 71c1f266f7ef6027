//! Converts resource limits, reservations and placement preferences between the API's form and the
//! store's.

use std::collections::BTreeMap;

use mesh_api as api;
use mesh_types::{
    container::Container,
    generic::{Generic, Things, is_name},
    resources::{Amount, Limits, Resources, Stock},
    spec::Spread,
};

use crate::ApiError;

/// Swarm's minimums. A value of 0 means unset.
const NANO_CPUS_MIN: u64 = 1_000_000;
const MEMORY_BYTES_MIN: u64 = 4 << 20;

pub(super) fn resources(sent: Option<&api::ResourceRequirements>) -> Result<Resources, ApiError> {
    let limits = sent.and_then(|sent| sent.limits).unwrap_or_default();
    let reserved = sent.and_then(|sent| sent.reservations.clone()).unwrap_or_default();
    let kept = amount("Reservations", reserved.nano_cpus, reserved.memory_bytes)?;
    Ok(Resources {
        limits: Limits {
            amount: amount("Limits", limits.nano_cpus, limits.memory_bytes)?,
            pids: u64::try_from(limits.pids).map_err(|_| {
                let pids = limits.pids;
                ApiError::bad_request(format!("invalid pids value {pids}: Must be at least 1"))
            })?,
        },
        reserved: Stock {
            nano_cpus: kept.nano_cpus,
            memory_bytes: kept.memory_bytes,
            generic: wanted(&reserved.generic_resources)?,
        },
    })
}

/// How many generic resources of each kind a task needs. Specific ones are assigned later.
fn wanted(sent: &[api::GenericResource]) -> Result<BTreeMap<String, u64>, ApiError> {
    let mut all = BTreeMap::new();
    for resource in sent {
        let of = resource.discrete_resource_spec.as_ref().filter(|of| is_name(&of.kind));
        let count = of.and_then(|of| Some((&of.kind, u64::try_from(of.value).ok()?)));
        let Some((kind, count)) = count else {
            return Err(ApiError::bad_request(
                "Reservations: invalid GenericResources: give the count that a task needs of each \
                 kind, in a DiscreteResourceSpec like {\"Kind\": \"gpu\", \"Value\": 2}; only \
                 nodes have named resources",
            ));
        };
        let sum: &mut u64 = all.entry(kind.clone()).or_default();
        *sum = sum.saturating_add(count);
    }
    all.retain(|_, count| *count > 0);
    Ok(all)
}

/// Converts the generic resources that a node has, or that a task was assigned.
pub(super) fn generic(all: &Generic) -> Vec<api::GenericResource> {
    let of_kind = |(kind, things): (&String, &Things)| match things {
        Things::Count(count) => vec![discrete(kind, *count)],
        Things::Names(names) => {
            let named = |value: &String| api::GenericResource {
                named_resource_spec: Some(api::NamedResource {
                    kind: kind.clone(),
                    value: value.clone(),
                }),
                discrete_resource_spec: None,
            };
            names.iter().map(named).collect()
        }
    };
    all.0.iter().flat_map(of_kind).collect()
}

fn discrete(kind: &str, count: u64) -> api::GenericResource {
    let value = signed(count);
    let of = api::DiscreteResource { kind: kind.to_owned(), value };
    api::GenericResource { named_resource_spec: None, discrete_resource_spec: Some(of) }
}

fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

fn amount(of: &str, nano_cpus: i64, memory_bytes: i64) -> Result<Amount, ApiError> {
    let checked = |value: i64, least: u64| {
        u64::try_from(value).ok().filter(|value| *value == 0 || *value >= least)
    };
    let cpus = checked(nano_cpus, NANO_CPUS_MIN).ok_or_else(|| {
        let cpus = nano_cpus as f64 / 1e9;
        let least = NANO_CPUS_MIN as f64 / 1e9;
        let message = format!("{of}: invalid cpu value {cpus}: Must be at least {least}");
        ApiError::bad_request(message)
    })?;
    let memory = checked(memory_bytes, MEMORY_BYTES_MIN).ok_or_else(|| {
        let message = format!("{of}: invalid memory value {memory_bytes}: Must be at least 4MiB");
        ApiError::bad_request(message)
    })?;
    Ok(Amount { nano_cpus: cpus, memory_bytes: memory })
}

/// Converts a task's resources for clients; `None` if none are set.
pub(super) fn requirements(
    resources: &Resources,
    container: &Container,
) -> Option<api::ResourceRequirements> {
    let limits = &resources.limits;
    let limit = api::Limit {
        nano_cpus: signed(limits.amount.nano_cpus),
        memory_bytes: signed(limits.amount.memory_bytes),
        pids: signed(limits.pids),
    };
    let reservation = api::Reservation {
        nano_cpus: signed(resources.reserved.nano_cpus),
        memory_bytes: signed(resources.reserved.memory_bytes),
        generic_resources: {
            let wanted = resources.reserved.generic.iter();
            wanted.map(|(kind, count)| discrete(kind, *count)).collect()
        },
    };
    let requirements = api::ResourceRequirements {
        limits: (limit != api::Limit::default()).then_some(limit),
        reservations: (reservation != api::Reservation::default()).then_some(reservation),
        swap_bytes: container.swap_bytes,
        memory_swappiness: container.swappiness.map(i64::from),
    };
    (requirements != api::ResourceRequirements::default()).then_some(requirements)
}

pub(super) fn spread(sent: &[api::PlacementPreference]) -> Result<Vec<Spread>, ApiError> {
    let parse = |over: &str| {
        over.parse().map_err(|err| ApiError::bad_request(format!("invalid Placement: {err}")))
    };
    sent.iter().map(descriptor).filter(|over| !is_skipped(over)).map(parse).collect()
}

/// A warning for each preference that has no effect.
pub(super) fn skipped(sent: &[api::PlacementPreference]) -> Vec<String> {
    let warning = |over: &str| {
        format!(
            "the placement preference `spread={}` has no effect, as in Swarm: name a label of \
             nodes, like `node.labels.zone`. Tasks are spread over nodes in any case",
            over.escape_debug()
        )
    };
    sent.iter().map(descriptor).filter(|over| is_skipped(over)).map(warning).collect()
}

fn descriptor(preference: &api::PlacementPreference) -> &str {
    preference.spread.as_ref().map_or("", |spread| &spread.spread_descriptor)
}

/// Swarm spreads over labels of nodes and of engines, and skips whatever else is named.
fn is_skipped(over: &str) -> bool {
    let over = over.to_ascii_lowercase();
    let label = over.strip_prefix("node.labels.").or_else(|| over.strip_prefix("engine.labels."));
    label.is_none_or(str::is_empty)
}

pub(super) fn preferences(over: &[Spread]) -> Vec<api::PlacementPreference> {
    let preference = |spread: &Spread| {
        let spread = api::SpreadOver { spread_descriptor: spread.to_string() };
        api::PlacementPreference { spread: Some(spread) }
    };
    over.iter().map(preference).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(json: &str) -> Result<Resources, ApiError> {
        resources(Some(&serde_json::from_str(json).unwrap()))
    }

    #[test]
    fn a_round_trip_changes_nothing() {
        let json = r#"{"Limits":{"NanoCPUs":500000000,"MemoryBytes":67108864,"Pids":9},"Reservations":{"MemoryBytes":4194304}}"#;
        let made = sent(json).unwrap();
        assert_eq!(made.limits.pids, 9);
        assert_eq!(made.reserved, Stock { memory_bytes: 4 << 20, ..Stock::default() });
        assert_eq!(
            serde_json::to_string(&requirements(&made, &Container::default()).unwrap()).unwrap(),
            json
        );
        for none in ["{}", r#"{"Limits":{},"Reservations":{}}"#, r#"{"Limits":null}"#] {
            let made = sent(none).unwrap();
            assert_eq!(
                (made.clone(), requirements(&made, &Container::default())),
                (Resources::default(), None),
                "{none}"
            );
        }
        let over = spread(&preferences(&["node.labels.zone".parse().unwrap()])).unwrap();
        assert_eq!(over[0].label, "zone");
    }

    #[test]
    fn services_count_generic_resources_and_nodes_name_them() {
        let json = r#"{"Reservations":{"GenericResources":[{"DiscreteResourceSpec":{"Kind":"gpu","Value":2}}]}}"#;
        let made = sent(json).unwrap();
        assert_eq!(made.reserved.count("gpu"), 2);
        let shown = requirements(&made, &Container::default()).unwrap();
        assert_eq!(serde_json::to_string(&shown).unwrap(), json);
        for (spec, of) in [
            ("NamedResourceSpec", r#"{"Kind":"gpu","Value":"UUID1"}"#),
            ("DiscreteResourceSpec", r#"{"Kind":"gpu","Value":-1}"#),
            ("DiscreteResourceSpec", r#"{"Kind":"a b","Value":1}"#),
        ] {
            let json = format!(r#"{{"Reservations":{{"GenericResources":[{{"{spec}":{of}}}]}}}}"#);
            let err = sent(&json).unwrap_err();
            assert!(err.status == 400 && err.message.contains("the count"), "{}", err.message);
        }
        let of_node = generic(&Generic::parse("gpu=UUID1,ssd=4").unwrap());
        let expected = serde_json::json!([
            {"NamedResourceSpec": {"Kind": "gpu", "Value": "UUID1"}},
            {"DiscreteResourceSpec": {"Kind": "ssd", "Value": 4}},
        ]);
        assert_eq!(serde_json::to_value(of_node).unwrap(), expected);
    }

    #[test]
    fn too_little_is_refused_in_swarms_words() {
        let cases = [
            (r#"{"Limits":{"NanoCPUs":999999}}"#, "Limits: invalid cpu value 0.000999999: Must be"),
            (r#"{"Reservations":{"NanoCPUs":-1}}"#, "Reservations: invalid cpu value -0.00"),
            (r#"{"Limits":{"MemoryBytes":4194303}}"#, "invalid memory value 4194303: Must be at"),
            (r#"{"Limits":{"Pids":-1}}"#, "invalid pids value -1"),
        ];
        for (json, words) in cases {
            let err = sent(json).unwrap_err();
            assert!(err.status == 400 && err.message.contains(words), "{}", err.message);
        }
    }

    #[test]
    fn only_what_swarm_skips_is_skipped() {
        let sent = |text: Option<&str>| {
            let over = text.map(|text| api::SpreadOver { spread_descriptor: text.to_owned() });
            [api::PlacementPreference { spread: over }]
        };
        for text in [None, Some("node.id"), Some("node.labels.")] {
            assert_eq!((spread(&sent(text)), skipped(&sent(text)).len()), (Ok(Vec::new()), 1));
        }
        assert!(skipped(&sent(Some("Node.Labels.zone"))).is_empty());
        let err = spread(&sent(Some("engine.labels.x"))).unwrap_err();
        assert!(err.message.contains("node.labels.zone"), "{}", err.message);
    }
}
