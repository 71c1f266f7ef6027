//! Tells whether a later spec of a service still has what a command wrote. Another update may set
//! other labels, or spell the spec anew, and the command's change still holds.

use anyhow::{Context, Result};
use serde_json::Value;

use super::{
    image,
    spec::{normalized, typed},
};

/// Whether the tasks of `now` run what those of `earlier` do. A later forced restart keeps that.
pub(super) fn is_same_version(earlier: &Value, now: &Value) -> Result<bool> {
    let restarts = |spec: &Value| spec["TaskTemplate"]["ForceUpdate"].as_u64().unwrap_or(0);
    Ok(restarts(now) >= restarts(earlier) && version(earlier)? == version(now)?)
}

fn version(spec: &Value) -> Result<Value> {
    let mut spec = typed(spec).context("cannot parse the service's spec")?;
    spec.task_template.force_update = 0;
    if let Some(container) = &mut spec.task_template.container_spec {
        container.image = image::normalized(&container.image);
    }

    Ok(normalized(&spec, &[])?["TaskTemplate"].take())
}

/// All that a spec has beside its version.
fn settings(spec: &Value) -> Result<Value> {
    if spec.is_null() {
        return Ok(Value::Null);
    }

    let spec = typed(spec).context("cannot parse the service's spec")?;
    let mut all = normalized(&spec, &[])?;
    all["TaskTemplate"] = Value::Null;
    Ok(all)
}

/// The settings of a service before and after a command's write. The default has changed none.
#[derive(Debug, Default)]
pub(super) struct Edit {
    before: Value,
    written: Value,
}

impl Edit {
    /// `before` is null for a new service.
    pub(super) fn new(before: &Value, written: &Value) -> Result<Self> {
        Ok(Self { before: settings(before)?, written: settings(written)? })
    }

    /// Names a setting that the command has changed, and that `spec` no longer has.
    pub(super) fn lost_in(&self, spec: &Value, is_autoscaled: bool) -> Result<Option<String>> {
        let mut now = settings(spec)?;
        // The store ignores the number of replicas that a client gives such a service.
        if is_autoscaled {
            now["Mode"] = self.written["Mode"].clone();
        }

        Ok(lost(&self.before, &self.written, &now).map(|path| path.join(".")))
    }
}

/// Returns the path of the first value that changed from `before` to `written`, and differs `now`.
fn lost<'a>(before: &'a Value, written: &'a Value, now: &Value) -> Option<Vec<&'a str>> {
    if before == written || now == written {
        return None;
    }

    if before.is_object() || written.is_object() {
        let mut fields = [before, written].into_iter().filter_map(Value::as_object).flatten();
        return fields.find_map(|(key, _)| {
            let mut path = lost(&before[key], &written[key], &now[key])?;
            path.insert(0, key.as_str());
            Some(path)
        });
    }

    if before.is_array() || written.is_array() {
        let mut items = [before, written].into_iter().filter_map(Value::as_array).flatten();
        let is_undone = items.any(|item| {
            let has = |list: &Value| list.as_array().is_some_and(|list| list.contains(item));
            has(before) != has(written) && has(now) != has(written)
        });
        return is_undone.then(Vec::new);
    }
    Some(Vec::new())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_setting_that_the_command_changed_can_be_lost() {
        let labels = |labels: Value| json!({"Labels": labels});
        let ports = |targets: &[u16]| {
            let ports = Vec::from_iter(targets.iter().map(|port| json!({"TargetPort": port})));
            json!({"EndpointSpec": {"Ports": ports}})
        };
        let one = || labels(json!({"a": "1"}));

        for (before, written, now, expected) in [
            (json!({}), one(), labels(json!({"a": "1", "b": "1"})), None),
            (json!({}), one(), labels(json!({"a": "2"})), Some("Labels.a")),
            (Value::Null, one(), json!({}), Some("Labels.a")),
            (one(), json!({}), one(), Some("Labels.a")),
            (one(), one(), json!({}), None),
            (ports(&[1]), ports(&[1, 2]), ports(&[2, 3]), None),
            (ports(&[1]), ports(&[1, 2]), ports(&[1]), Some("EndpointSpec.Ports")),
            (ports(&[1]), ports(&[]), ports(&[1]), Some("EndpointSpec.Ports")),
        ] {
            let lost = Edit::new(&before, &written).unwrap().lost_in(&now, false).unwrap();
            assert_eq!(lost.as_deref(), expected, "{before} {written} {now}");
        }
    }

    #[test]
    fn the_autoscaler_overwrites_nothing() {
        let spec = |replicas: u8| json!({"Mode": {"Replicated": {"Replicas": replicas}}});
        let edit = Edit::new(&spec(1), &spec(2)).unwrap();

        assert_eq!(edit.lost_in(&spec(3), true).unwrap(), None);
        assert!(edit.lost_in(&spec(3), false).unwrap().is_some());
    }

    #[test]
    fn a_new_spelling_and_a_restart_keep_the_version() {
        let plain = json!({"TaskTemplate": {"ContainerSpec": {"Image": "web"}}});
        let other = json!({"TaskTemplate": {"ContainerSpec": {"Image": "web:2"}}});
        let restarted = json!({"TaskTemplate": {"ForceUpdate": 1, "Resources": {"Limits": {}},
            "ContainerSpec": {"Image": "web:latest", "DNSConfig": {}}}});

        assert!(is_same_version(&plain, &restarted).unwrap());
        assert!(!is_same_version(&restarted, &plain).unwrap());
        assert!(!is_same_version(&plain, &other).unwrap());
    }
}
