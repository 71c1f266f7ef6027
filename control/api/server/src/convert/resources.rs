//! Converts resource limits, reservations and placement preferences between the API's form and the
//! store's.

use std::collections::BTreeMap;

use mesh_api as api;
use mesh_types::{
    container::Container,
    generic::{Generic, Units, is_name},
    resources::{Amount, Limits, ResourceSet, Resources},
    spec::Spread,
};

use crate::error::ApiError;

/// The smallest CPU and memory values that Swarm accepts. 0 is allowed too, and means unset.
const NANO_CPUS_MIN: u64 = 1_000_000;
const MEMORY_BYTES_MIN: u64 = 4 << 20;

pub(super) fn resources(input: Option<&api::ResourceRequirements>) -> Result<Resources, ApiError> {
    let limits = input.and_then(|input| input.limits).unwrap_or_default();
    let reserved = input.and_then(|input| input.reservations.clone()).unwrap_or_default();
    let reservation = amount("Reservations", reserved.nano_cpus, reserved.memory_bytes)?;
    Ok(Resources {
        limits: Limits {
            amount: amount("Limits", limits.nano_cpus, limits.memory_bytes)?,
            pids: u64::try_from(limits.pids).map_err(|_| {
                let pids = limits.pids;
                ApiError::bad_request(format!("invalid pids value {pids}: Must be at least 1"))
            })?,
        },
        reserved: ResourceSet {
            nano_cpus: reservation.nano_cpus,
            memory_bytes: reservation.memory_bytes,
            generic: generic_counts(&reserved.generic_resources)?,
        },
    })
}

/// Returns how many generic resources of each kind, such as GPUs, a task needs. A spec gives only
/// counts. The scheduler later picks the specific units.
fn generic_counts(input: &[api::GenericResource]) -> Result<BTreeMap<String, u64>, ApiError> {
    let mut all = BTreeMap::new();
    for resource in input {
        let counted =
            resource.discrete_resource_spec.as_ref().filter(|counted| is_name(&counted.kind));
        let count =
            counted.and_then(|counted| Some((&counted.kind, u64::try_from(counted.value).ok()?)));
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
    let convert = |(kind, units): (&String, &Units)| match units {
        Units::Count(count) => vec![discrete(kind, *count)],
        Units::Names(names) => {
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
    all.0.iter().flat_map(convert).collect()
}

fn discrete(kind: &str, count: u64) -> api::GenericResource {
    let value = signed(count);
    let counted = api::DiscreteResource { kind: kind.to_owned(), value };
    api::GenericResource { named_resource_spec: None, discrete_resource_spec: Some(counted) }
}

fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

fn amount(field: &str, nano_cpus: i64, memory_bytes: i64) -> Result<Amount, ApiError> {
    let checked = |value: i64, min: u64| {
        u64::try_from(value).ok().filter(|value| *value == 0 || *value >= min)
    };
    let cpus = checked(nano_cpus, NANO_CPUS_MIN).ok_or_else(|| {
        let cpus = nano_cpus as f64 / 1e9;
        let min = NANO_CPUS_MIN as f64 / 1e9;
        let message = format!("{field}: invalid cpu value {cpus}: Must be at least {min}");
        ApiError::bad_request(message)
    })?;
    let memory = checked(memory_bytes, MEMORY_BYTES_MIN).ok_or_else(|| {
        let message =
            format!("{field}: invalid memory value {memory_bytes}: Must be at least 4MiB");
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

pub(super) fn spread(input: &[api::PlacementPreference]) -> Result<Vec<Spread>, ApiError> {
    let parse = |over: &str| {
        over.parse().map_err(|err| ApiError::bad_request(format!("invalid Placement: {err}")))
    };
    input.iter().map(descriptor).filter(|over| !is_skipped(over)).map(parse).collect()
}

/// Returns a warning for each placement preference that has no effect.
pub(super) fn skipped(input: &[api::PlacementPreference]) -> Vec<String> {
    let warning = |key: &str| {
        format!(
            "the placement preference `spread={}` has no effect, as in Swarm: use a node label, \
             like `node.labels.zone`. Tasks are spread over nodes in any case",
            key.escape_debug()
        )
    };
    input.iter().map(descriptor).filter(|key| is_skipped(key)).map(warning).collect()
}

fn descriptor(preference: &api::PlacementPreference) -> &str {
    preference.spread.as_ref().map_or("", |spread| &spread.spread_descriptor)
}

/// Whether a placement preference is ignored. As in Swarm, tasks can be spread only by node labels
/// and engine labels.
fn is_skipped(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    let label = key.strip_prefix("node.labels.").or_else(|| key.strip_prefix("engine.labels."));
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

    fn convert(json: &str) -> Result<Resources, ApiError> {
        resources(Some(&serde_json::from_str(json).unwrap()))
    }

    #[test]
    fn a_round_trip_changes_nothing() {
        let json = r#"{"Limits":{"NanoCPUs":500000000,"MemoryBytes":67108864,"Pids":9},"Reservations":{"MemoryBytes":4194304}}"#;
        let parsed = convert(json).unwrap();
        assert_eq!(parsed.limits.pids, 9);
        assert_eq!(
            parsed.reserved,
            ResourceSet { memory_bytes: 4 << 20, ..ResourceSet::default() }
        );
        assert_eq!(
            serde_json::to_string(&requirements(&parsed, &Container::default()).unwrap()).unwrap(),
            json
        );
        for none in ["{}", r#"{"Limits":{},"Reservations":{}}"#, r#"{"Limits":null}"#] {
            let parsed = convert(none).unwrap();
            assert_eq!(
                (parsed.clone(), requirements(&parsed, &Container::default())),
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
        let parsed = convert(json).unwrap();
        assert_eq!(parsed.reserved.count("gpu"), 2);
        let view = requirements(&parsed, &Container::default()).unwrap();
        assert_eq!(serde_json::to_string(&view).unwrap(), json);
        for (spec, counted) in [
            ("NamedResourceSpec", r#"{"Kind":"gpu","Value":"UUID1"}"#),
            ("DiscreteResourceSpec", r#"{"Kind":"gpu","Value":-1}"#),
            ("DiscreteResourceSpec", r#"{"Kind":"a b","Value":1}"#),
        ] {
            let json =
                format!(r#"{{"Reservations":{{"GenericResources":[{{"{spec}":{counted}}}]}}}}"#);
            let err = convert(&json).unwrap_err();
            assert!(err.status == 400 && err.message.contains("the count"), "{}", err.message);
        }
        let node_resources = generic(&Generic::parse("gpu=UUID1,ssd=4").unwrap());
        let expected = serde_json::json!([
            {"NamedResourceSpec": {"Kind": "gpu", "Value": "UUID1"}},
            {"DiscreteResourceSpec": {"Kind": "ssd", "Value": 4}},
        ]);
        assert_eq!(serde_json::to_value(node_resources).unwrap(), expected);
    }

    #[test]
    fn values_below_the_minimum_get_swarms_error() {
        let cases = [
            (r#"{"Limits":{"NanoCPUs":999999}}"#, "Limits: invalid cpu value 0.000999999: Must be"),
            (r#"{"Reservations":{"NanoCPUs":-1}}"#, "Reservations: invalid cpu value -0.00"),
            (r#"{"Limits":{"MemoryBytes":4194303}}"#, "invalid memory value 4194303: Must be at"),
            (r#"{"Limits":{"Pids":-1}}"#, "invalid pids value -1"),
        ];
        for (json, expected) in cases {
            let err = convert(json).unwrap_err();
            assert!(err.status == 400 && err.message.contains(expected), "{}", err.message);
        }
    }

    #[test]
    fn only_what_swarm_skips_is_skipped() {
        let input = |text: Option<&str>| {
            let over = text.map(|text| api::SpreadOver { spread_descriptor: text.to_owned() });
            [api::PlacementPreference { spread: over }]
        };
        for text in [None, Some("node.id"), Some("node.labels.")] {
            assert_eq!((spread(&input(text)), skipped(&input(text)).len()), (Ok(Vec::new()), 1));
        }
        assert!(skipped(&input(Some("Node.Labels.zone"))).is_empty());
        let err = spread(&input(Some("engine.labels.x"))).unwrap_err();
        assert!(err.message.contains("node.labels.zone"), "{}", err.message);
    }
}
