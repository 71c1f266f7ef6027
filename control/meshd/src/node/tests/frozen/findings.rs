//! Collects the differences between what a release had and what this build finds.

use std::{collections::BTreeSet, ops::RangeInclusive};

use mesh_control::store::Store;
use serde_json::{Map, Value};

const ALL: RangeInclusive<u8> = 1..=u8::MAX;

/// Differences that lose no data. Each row has the levels of the archives to which it applies, and
/// a pattern of findings, in which `*` stands for any text. A row needs a reason.
const EXPECTED: &[(RangeInclusive<u8>, &str)] = &[
    // A running node knows these, and nothing stores them.
    (ALL, "*: /nodes/*/ManagerStatus/Leader was *"),
    (ALL, "*: /nodes/*/ManagerStatus/Reachability was *"),
    (ALL, "*: /networks/*/Encryption was *"),
    // These follow the clock, and the place of the state directory.
    (ALL, "*: /services/*/JobStatus/NextExecution was *"),
    (ALL, "*: /volumes/Volumes/*/Mountpoint was *"),
    // A restore rewrites the nodes and the cluster, and demotes the other manager.
    (ALL, "snapshot, restored: /nodes/*/ManagerStatus was *"),
    (ALL, r#"snapshot, restored: /nodes/*/Spec/Role was "manager", and is "worker""#),
    (ALL, "*, restored: /nodes/*/UpdatedAt was *"),
    (ALL, "*, restored: /nodes/*/Version/Index was *"),
    (ALL, "*, restored: /swarm/UpdatedAt was *"),
    (ALL, "*, restored: /swarm/Version/Index was *"),
    // The server composes these, and says more since.
    (1..=1, "*: /nodes/*/Description/Engine/Plugins was *"),
    (2..=2, "*: /services/web/PortWarnings/0 was *"),
    // A rise changes the level, and that to level 4 makes a deployer's dotted alias private.
    (ALL, "*, raised: /mesh/swarm/level was *"),
    (3..=3, "*, raised, *: records/service shop_cart */private_aliases was null, *"),
    // The rise to level 6 renames labels without effect, and `rise.rs` checks which. It gives their
    // objects a new version.
    (ALL, "*, raised: /services/early*Spec/Labels/mesh.* was *, and is null"),
    (ALL, "*, raised: /services/early*/UpdatedAt was *"),
    (ALL, "*, raised: /services/early*/Version/Index was *"),
    (ALL, "*, raised: /services/unscaled*/Spec/Labels/mesh.autoscale was *, and is null"),
    (ALL, "*, raised: /services/unscaled*/UpdatedAt was *"),
    (ALL, "*, raised: /services/unscaled*/Version/Index was *"),
    // This service has no VIP and no port, so it can have no canary.
    (ALL, "*, raised: /services/no-canary/*Spec/Labels/mesh.canary was *, and is null"),
    (ALL, "*, raised: /services/no-canary/UpdatedAt was *"),
    (ALL, "*, raised: /services/no-canary/Version/Index was *"),
    // Some paths name a network by its id. The records show if one that denied has lost the label.
    (ALL, r#"*, raised: /networks/*/Labels/mesh.policy was "deny", and is null"#),
    // Since 0.4, the label `mesh.lb-eject` acts even if it was set before mesh knew it.
    (1..=3, r#"*: records/service early*/balancing was null, and is {*"eject":{*"#),
    // Records have gained these fields, which come from the stored specs.
    (1..=1, "*: records/service */idle was null, *"),
    (1..=2, "*: records/endpoint */hostname was null, *"),
    (1..=2, "*: records/node */labels was null, *"),
];

/// The differences of one archive, as lines for a person.
pub(super) struct Findings {
    level: u8,
    lines: Vec<String>,
}

impl Findings {
    pub(super) fn new(level: u8) -> Self {
        Self { level, lines: Vec::new() }
    }

    /// Notes each value of `was` that `is` lacks or has changed. Fields may have been added.
    pub(super) fn kept(&mut self, title: &str, path: &str, was: &Value, is: &Value) {
        self.compare(&format!("{title}: {path}"), was, is, true);
    }

    /// Notes each difference, added fields included.
    pub(super) fn same(&mut self, title: &str, path: &str, was: &Value, is: &Value) {
        self.compare(&format!("{title}: {path}"), was, is, false);
    }

    /// Notes where another way to open the data yields another store than a start.
    pub(super) fn same_store(&mut self, title: &str, started: &Store, mut other: Store) {
        // Each election adds an empty entry to the log.
        other.revision = started.revision;
        if other == *started {
            return;
        }

        let texts = [started, &other].map(|store| format!("{store:#?}"));
        let [started, other] = texts.each_ref().map(|text| Vec::from_iter(text.lines()));
        let at = started.iter().zip(&other).take_while(|(left, right)| left == right).count();
        let around = |lines: &[&str]| {
            let shown = lines.iter().skip(at.saturating_sub(8)).take(12);
            Vec::from_iter(shown.copied()).join("\n")
        };

        let here = around(&other);
        let there = around(&started);
        self.lines.push(format!("{title}: the store has\n{here}\nbut after a start\n{there}"));
    }

    pub(super) fn assert_none(mut self) {
        for (levels, pattern) in EXPECTED {
            if levels.contains(&self.level) {
                self.lines.retain(|line| !matches(pattern, line));
            }
        }

        assert!(self.lines.is_empty(), "stored data has changed:\n{}", self.lines.join("\n"));
    }

    fn compare(&mut self, place: &str, was: &Value, is: &Value, may_add: bool) {
        if was == is || (may_add && was.is_null()) {
            return;
        }

        if let (Some(was), Some(is)) = (by_name(was), by_name(is)) {
            return self.compare_fields(place, &was, &is, may_add, true);
        }

        match (was, is) {
            (Value::Object(was), Value::Object(is)) => {
                self.compare_fields(place, was, is, may_add, !may_add);
            }
            (Value::Array(was), Value::Array(is)) if was.len() == is.len() => {
                for (index, (was, is)) in was.iter().zip(is).enumerate() {
                    self.compare(&format!("{place}/{index}"), was, is, may_add);
                }
            }
            _ => self.note(place, was, is),
        }
    }

    fn compare_fields(
        &mut self,
        place: &str,
        was: &Map<String, Value>,
        is: &Map<String, Value>,
        may_add: bool,
        notes_new_keys: bool,
    ) {
        for key in BTreeSet::from_iter(was.keys().chain(is.keys())) {
            let place = format!("{place}/{key}");
            let is = is.get(key).unwrap_or_default();

            match was.get(key) {
                Some(was) => self.compare(&place, was, is, may_add),
                None if notes_new_keys => self.note(&place, &Value::Null, is),
                None => {}
            }
        }
    }

    fn note(&mut self, place: &str, was: &Value, is: &Value) {
        let [was, is] = [was, is].map(Value::to_string);
        self.lines.push(format!("{place} was {was:.200}, and is {is:.200}"));
    }
}

/// Turns a list of objects into a map, so that a finding names its object and order is free.
fn by_name(list: &Value) -> Option<Map<String, Value>> {
    let entry = |object: &Value| {
        let pointers = ["/Spec/Name", "/Name", "/ID", "/Id", "/name"];
        let name = pointers.iter().find_map(|pointer| object.pointer(pointer)?.as_str())?;
        Some((name.to_owned(), object.clone()))
    };

    let list = list.as_array()?;
    let map: Map<String, Value> = list.iter().map(entry).collect::<Option<_>>()?;
    (map.len() == list.len()).then_some(map)
}

fn matches(pattern: &str, text: &str) -> bool {
    let Some((start, pattern)) = pattern.split_once('*') else { return pattern == text };
    let Some(text) = text.strip_prefix(start) else { return false };

    (0..=text.len()).filter_map(|at| text.get(at..)).any(|rest| matches(pattern, rest))
}
