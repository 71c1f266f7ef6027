//! What the API shows of a cluster before an upgrade, to compare with what it shows afterwards.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::cluster::{Cluster, SOON, eventually, list};

/// For each API path that lists objects or shows one, the fields that an upgrade must not change,
/// as JSON pointers.
pub(super) type Fields = [(&'static str, &'static [&'static str])];

/// A copy of the cluster's objects, keyed by API path, such as `/services/ID`.
#[derive(Debug)]
pub(super) struct Snapshot {
    /// The node whose API is asked.
    node: &'static str,
    fields: &'static Fields,
    objects: BTreeMap<String, Value>,
}

impl Snapshot {
    /// Records the cluster's objects that `include` accepts. `include` receives the API path that
    /// listed the object, such as `/services`, and the object itself.
    pub(super) fn take(
        c: &Cluster,
        fields: &'static Fields,
        include: impl Fn(&str, &Value) -> bool,
    ) -> Result<Self> {
        Self::take_on(c, "m1", fields, |path, it| it["Scope"] != "local" && include(path, it))
    }

    /// Like [`Self::take`], but asks `node`, and includes its local networks.
    pub(super) fn take_on(
        c: &Cluster,
        node: &'static str,
        fields: &'static Fields,
        include: impl Fn(&str, &Value) -> bool,
    ) -> Result<Self> {
        let mut objects = BTreeMap::new();
        for (path, pointers) in fields {
            let answer = c.lab.call(node, "GET", path, None)?;
            let all = if answer.is_array() { list(&answer) } else { std::slice::from_ref(&answer) };
            for object in all.iter().filter(|object| include(path, object)) {
                let id = object["ID"].as_str().or(object["Id"].as_str()).unwrap_or_default();
                let selected = pointers
                    .iter()
                    .map(|pointer| ((*pointer).to_owned(), json!(object.pointer(pointer))));
                objects.insert(format!("{path}/{id}"), selected.collect());
            }
        }
        Ok(Self { node, fields, objects })
    }

    /// Checks that every recorded value is still shown. Objects and fields may have been added.
    pub(super) fn is_preserved(&self, c: &Cluster) -> Result<()> {
        // Retry, because a restarted node is not listed as ready until it has reconnected to a
        // manager. Data that was really lost never comes back, so it still fails the check.
        eventually("the cluster to show what it showed before", SOON, || {
            let now = Self::take_on(c, self.node, self.fields, |_, _| true)?;
            let mut found = Vec::new();
            for (path, before) in &self.objects {
                match now.objects.get(path) {
                    Some(after) => differences(&format!("{path} "), before, after, &mut found),
                    None => found.push(format!("{path} is gone")),
                }
            }
            ensure!(found.is_empty(), "{}", found.join("\n"));
            Ok(())
        })
    }
}

/// Lists the values of `before` that `after` lacks or has changed.
fn differences(pointer: &str, before: &Value, after: &Value, found: &mut Vec<String>) {
    match (before, after) {
        (Value::Null, _) => {}
        (Value::Object(fields), Value::Object(_)) => {
            for (name, value) in fields {
                let pointer = format!("{pointer}/{}", name.trim_start_matches('/'));
                differences(&pointer, value, &after[name], found);
            }
        }
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
            for (index, (old, new)) in old.iter().zip(new).enumerate() {
                differences(&format!("{pointer}/{index}"), old, new, found);
            }
        }
        _ if before == after => {}
        _ => found.push(format!("{pointer} was {before}, and is {after}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_may_be_added_but_not_changed_or_dropped() {
        let before = json!({"Spec": {"Name": "a", "Env": ["A=1"], "Ports": [{"Target": 80}]}});
        let compare = |after: Value| {
            let mut found = Vec::new();
            differences("", &before, &json!({ "Spec": after }), &mut found);
            found
        };
        let more = json!({"Name": "a", "Env": ["A=1"], "Ports": [{"Target": 80, "Mode": "host"}]});
        assert_eq!(compare(more), [""; 0]);
        let mut found = compare(json!({"Env": ["A=1", "B=2"], "Ports": [{"Target": 81}]}));
        found.sort();
        let expected = [
            r#"/Spec/Env was ["A=1"], and is ["A=1","B=2"]"#,
            r#"/Spec/Name was "a", and is null"#,
            "/Spec/Ports/0/Target was 80, and is 81",
        ];
        assert_eq!(found, expected);
    }
}
