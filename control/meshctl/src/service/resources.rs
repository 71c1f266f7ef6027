//! Flags for resource limits, reservations and placement preferences. `service create` and
//! `service update` share most of them.

use anyhow::{Context, Result};
use clap::Args;
use mesh_api::{GenericResource, PlacementPreference, ResourceRequirements, SpreadOver};
use serde_json::{Value, json};

use super::spec::{list, object};

#[derive(Debug, Default, Args)]
pub(super) struct ResourceArgs {
    /// The CPU limit of each task, like 0.5; 0 means unlimited
    #[arg(long, value_parser = cpus, value_name = "CPUS")]
    limit_cpu: Option<i64>,
    /// The memory limit of each task, like 64m; a task that needs more is killed; 0 means unlimited
    #[arg(long, value_parser = bytes, value_name = "BYTES")]
    limit_memory: Option<i64>,
    /// The maximum number of processes and threads per task; 0 means unlimited
    #[arg(long, value_name = "N")]
    limit_pids: Option<u32>,
    /// CPUs that the scheduler reserves for each task
    #[arg(long, value_parser = cpus, value_name = "CPUS")]
    reserve_cpu: Option<i64>,
    /// Memory that the scheduler reserves for each task
    #[arg(long, value_parser = bytes, value_name = "BYTES")]
    reserve_memory: Option<i64>,
    /// The swap that a task may use in addition to --limit-memory; -1 means unlimited
    #[arg(long, value_parser = swap, value_name = "BYTES", allow_negative_numbers = true)]
    memory_swap: Option<i64>,
    /// The swappiness of a task's memory, 0 to 100; -1 uses the node's setting
    #[arg(
        long,
        value_parser = clap::value_parser!(i64).range(-1..=100),
        value_name = "N",
        allow_negative_numbers = true
    )]
    memory_swappiness: Option<i64>,
    /// The maximum number of the service's tasks per node; 0 means unlimited
    #[arg(long, value_name = "N")]
    pub(super) replicas_max_per_node: Option<u64>,
}

impl ResourceArgs {
    /// Applies the flags to a spec.
    pub(super) fn apply(&self, spec: &mut Value) -> Result<()> {
        let fields = [
            ("Limits", "NanoCPUs", self.limit_cpu),
            ("Limits", "MemoryBytes", self.limit_memory),
            ("Limits", "Pids", self.limit_pids.map(i64::from)),
            ("Reservations", "NanoCPUs", self.reserve_cpu),
            ("Reservations", "MemoryBytes", self.reserve_memory),
        ];
        for (section, key, value) in fields {
            if let Some(value) = value {
                object(spec, &["TaskTemplate", "Resources", section])?
                    .insert(key.into(), json!(value));
            }
        }
        let fields =
            [("SwapBytes", self.memory_swap), ("MemorySwappiness", self.memory_swappiness)];
        for (key, value) in fields {
            if let Some(value) = value {
                object(spec, &["TaskTemplate", "Resources"])?.insert(key.into(), json!(value));
            }
        }
        if let Some(max) = self.replicas_max_per_node {
            object(spec, &["TaskTemplate", "Placement"])?.insert("MaxReplicas".into(), json!(max));
        }
        Ok(())
    }

    /// Returns the resource requirements for a new spec.
    pub(super) fn requirements(
        &self,
        generic: Vec<GenericResource>,
    ) -> Result<Option<ResourceRequirements>> {
        let mut spec = json!({});
        self.apply(&mut spec)?;
        if !generic.is_empty() {
            object(&mut spec, &["TaskTemplate", "Resources", "Reservations"])?
                .insert("GenericResources".into(), json!(generic));
        }
        match spec.pointer_mut("/TaskTemplate/Resources") {
            None => Ok(None),
            Some(parsed) => {
                serde_json::from_value(parsed.take()).context("cannot encode the resources")
            }
        }
    }
}

/// Parses a value of `--placement-pref`.
pub(super) fn preference(text: &str) -> Result<PlacementPreference, String> {
    match text.split_once('=') {
        Some((strategy, label)) if strategy.eq_ignore_ascii_case("spread") && !label.is_empty() => {
            let spread = SpreadOver { spread_descriptor: label.to_owned() };
            Ok(PlacementPreference { spread: Some(spread) })
        }
        _ => Err(format!("`{text}` is not a preference: use spread=node.labels.KEY")),
    }
}

#[derive(Debug, Default, Args)]
pub(super) struct PreferenceArgs {
    /// Spread tasks over a label's values, as in `service create --placement-pref` (may be
    /// repeated)
    #[arg(long, value_parser = preference, value_name = "PREFERENCE")]
    placement_pref_add: Vec<PlacementPreference>,
    /// Remove a placement preference (may be repeated)
    #[arg(long, value_parser = preference, value_name = "PREFERENCE")]
    placement_pref_rm: Vec<PlacementPreference>,
}

impl PreferenceArgs {
    pub(super) fn apply(&self, spec: &mut Value) -> Result<()> {
        if self.placement_pref_add.is_empty() && self.placement_pref_rm.is_empty() {
            return Ok(());
        }
        let existing = list(object(spec, &["TaskTemplate", "Placement"])?, "Preferences")?;
        existing.retain(|existing| !self.placement_pref_rm.iter().any(|rm| json!(rm) == *existing));
        existing.extend(self.placement_pref_add.iter().map(|add| json!(add)));
        Ok(())
    }
}

/// Parses a number of CPUs with at most nine decimal places, and returns billionths of a CPU.
pub(crate) fn cpus(text: &str) -> Result<i64, String> {
    let (integer, decimals) = text.split_once('.').unwrap_or((text, ""));
    let digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    if integer.is_empty() && decimals.is_empty() || !digits(integer) || !digits(decimals) {
        return Err(format!("`{text}` is not a number of CPUs: use a number like 2 or 0.5"));
    }
    let decimals = decimals.trim_end_matches('0');
    if decimals.len() > 9 {
        return Err(format!("`{text}` is too precise: use at most 9 decimal places"));
    }
    let nanos = format!("{integer}{decimals:0<9}");
    nanos.parse().map_err(|_| format!("`{text}` is too many CPUs"))
}

fn swap(text: &str) -> Result<i64, String> {
    if text == "-1" { Ok(-1) } else { bytes(text) }
}

/// Parses a size as Docker does: `64m`, `64MB` and `64MiB` are the same, and fractions such as
/// `1.5g` are allowed.
pub(crate) fn bytes(text: &str) -> Result<i64, String> {
    let invalid = || format!("`{text}` is not a size: use a number and a unit, like 64m or 1.5g");
    let end = text.rfind(|c: char| c.is_ascii_digit()).ok_or_else(invalid)? + 1;
    let (number, unit) = text.split_at(end);
    let unit = unit.strip_prefix(' ').unwrap_or(unit).to_ascii_lowercase();
    let prefix = unit.strip_suffix('b').unwrap_or(&unit);
    let prefix = prefix.strip_suffix('i').unwrap_or(prefix);
    let power = match prefix {
        "" => 0,
        prefix => {
            1 + ["k", "m", "g", "t", "p"].iter().position(|p| *p == prefix).ok_or_else(invalid)?
        }
    };
    let plain = number.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.')
        && number.starts_with(|c: char| c.is_ascii_digit());
    let number: f64 = number.parse().ok().filter(|_| plain).ok_or_else(invalid)?;
    let bytes = number * 1024_f64.powi(power as i32);
    if bytes > i64::MAX as f64 { Err(invalid()) } else { Ok(bytes as i64) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpus_are_exact() {
        for (text, nanos) in
            [("2", 2_000_000_000), ("0.5", 500_000_000), (".25", 250_000_000), ("0", 0)]
        {
            assert_eq!(cpus(text), Ok(nanos), "{text}");
        }
        assert_eq!(cpus("0.0000000010"), Ok(1));
        assert!(cpus("0.0000000001").unwrap_err().contains("too precise"));
        for bad in ["", ".", "-1", "1,5", "half", "1e3", "1.5.0", "99999999999"] {
            assert!(cpus(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn sizes_match_docker() {
        let mib = 1 << 20;
        for text in ["64m", "64M", "64mb", "64 MiB", "67108864", "65536k", "67108864b"] {
            assert_eq!(bytes(text), Ok(64 * mib), "{text}");
        }
        assert_eq!(bytes("1.5g"), Ok(1536 * mib));
        assert_eq!((swap("-1"), swap("1m")), (Ok(-1), Ok(mib)));
        for bad in ["", "m", "-1m", "64x", "64 m b", "1..5g", "64mm", "99999p", "inf", ".5g", "1e3"]
        {
            assert!(bytes(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn preferences_have_one_kind() {
        let parsed = preference("spread=node.labels.zone").unwrap();
        let json = json!({"Spread": {"SpreadDescriptor": "node.labels.zone"}});
        assert_eq!(json!(parsed), json);
        for bad in ["node.labels.zone", "pack=node.labels.zone", "spread=", ""] {
            assert!(preference(bad).unwrap_err().contains("spread="), "{bad}");
        }
        let args = PreferenceArgs {
            placement_pref_add: vec![preference("spread=node.labels.rack").unwrap()],
            placement_pref_rm: vec![parsed],
        };
        let mut spec = json!({"TaskTemplate": {"Placement": {"Preferences": [json]}}});
        args.apply(&mut spec).unwrap();
        let rack = json!([{"Spread": {"SpreadDescriptor": "node.labels.rack"}}]);
        assert_eq!(spec["TaskTemplate"]["Placement"]["Preferences"], rack);
    }

    #[test]
    fn flags_set_only_their_fields() {
        let mut spec = json!({"TaskTemplate": {"Resources": {"Limits": {"Pids": 5}, "X": 1}}});
        let before = spec.clone();
        ResourceArgs::default().apply(&mut spec).unwrap();
        assert_eq!(spec, before);
        let args = ResourceArgs {
            limit_memory: Some(64 << 20),
            reserve_cpu: Some(0),
            replicas_max_per_node: Some(2),
            ..ResourceArgs::default()
        };
        args.apply(&mut spec).unwrap();
        let expected = json!({"Resources": {"Limits": {"Pids": 5, "MemoryBytes": 64 << 20}, "X": 1,
            "Reservations": {"NanoCPUs": 0}}, "Placement": {"MaxReplicas": 2}});
        assert_eq!(spec["TaskTemplate"], expected);
        let parsed = args.requirements(Vec::new()).unwrap().unwrap();
        assert_eq!(parsed.limits.unwrap().memory_bytes, 64 << 20);
        assert_eq!(ResourceArgs::default().requirements(Vec::new()).unwrap(), None);
    }
}
