//! Keeps an imported service with its data when its stack file, which knows nothing of the import's
//! constraint, is deployed again.

use mesh_api as api;
use mesh_types::spec::ServiceSpec;
use serde_json::{Value, json};

use crate::{convert::service::raw_spec, json_case, request::typed};

const CONSTRAINTS: &str = "/TaskTemplate/Placement/Constraints";

/// Splits a spec's constraints into the others, and those that name nodes.
fn constraints(spec: &Value) -> (Vec<&str>, Vec<&str>) {
    let all = spec.pointer(CONSTRAINTS).and_then(Value::as_array).into_iter().flatten();
    let is_other = |it: &&str| !["node.hostname", "node.id"].iter().any(|key| it.starts_with(key));
    all.filter_map(Value::as_str).partition(is_other)
}

/// Carries the label and the constraints over to a spec that has neither, and returns a warning.
pub(crate) fn carry_over(input: &mut Value, before: &ServiceSpec) -> Option<String> {
    let (label, old) = (before.labels.get(api::PINNED_LABEL)?, raw_spec(before));
    json_case::normalize_case::<api::ServiceSpec>(input);
    api::strip_nulls(input);
    let new: api::ServiceSpec = typed(input.clone()).ok()?;
    let ((others, own), (_, pins)) = (constraints(input), constraints(&old));
    let is_chosen =
        new.labels.contains_key(api::PINNED_LABEL) || own.iter().any(|it| it.contains("=="));
    let lost = Vec::from_iter(pins.into_iter().filter(|pin| !own.contains(pin)));
    if is_chosen || lost.is_empty() || new.task_template.container_spec?.mounts.is_empty() {
        return None;
    }
    let all = json!([others, own, lost.clone()].concat());
    let template = input.get_mut("TaskTemplate")?.as_object_mut()?;
    let placement = template.entry("Placement").or_insert_with(|| json!({})).as_object_mut()?;
    placement.insert("Constraints".to_owned(), all);
    input["Labels"][api::PINNED_LABEL] = label.clone().into();
    let (name, lost) = (&before.name, lost.join(", "));
    Some(format!("{name} keeps {lost} for its data: put that in your file, or use --constraint-rm"))
}

#[cfg(test)]
mod tests {
    use mesh_control::store::Store;

    use super::*;
    use crate::convert::spec::service_spec;

    #[test]
    fn a_moved_pin_is_shown_and_survives_a_deployment() {
        let mount = json!({"Type": "volume", "Source": "data", "Target": "/data"});
        let container = json!({"Image": "postgres", "Mounts": [mount]});
        let mut file = json!({"Name": "db", "TaskTemplate": {"ContainerSpec": container}});
        file["Mode"] = json!({"Replicated": {}});

        let mut imported = file.clone();
        imported["Labels"][api::PINNED_LABEL] = json!("true");
        imported["TaskTemplate"]["Placement"]["Constraints"] =
            json!(["node.role == worker", "node.hostname == old"]);
        let mut spec = service_spec(&Store::default(), imported).unwrap();
        spec.task.constraints[1].value = "new".into();

        let shown = json!(["node.role == worker", "node.hostname==new"]);
        assert_eq!(raw_spec(&spec).pointer(CONSTRAINTS), Some(&shown));

        carry_over(&mut file, &spec).unwrap();
        assert_eq!(file.pointer(CONSTRAINTS), Some(&json!(["node.hostname==new"])));
    }
}
