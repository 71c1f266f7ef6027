//! Flags that reserve generic resources, such as GPUs, for each task. A node's operator declares
//! how many the node has.

use anyhow::{Result, bail};
use clap::Args;
use mesh_api::{DiscreteResource, GenericResource};
use serde_json::{Value, json};

use super::spec::{list, object};

/// Parses a value of `--generic-resource`, such as `gpu=2`.
pub(super) fn parse(text: &str) -> Result<GenericResource, String> {
    let number = text.split_once('=').and_then(|(kind, number)| {
        let value = number.trim().parse().ok().filter(|number| *number >= 0)?;
        Some(DiscreteResource { kind: kind.trim().to_owned(), value })
    });
    let discrete = number.filter(|resource| !resource.kind.is_empty()).ok_or_else(|| {
        format!(
            "`{text}` has no count: use KIND=NUMBER; the scheduler chooses which resources a \
             task gets"
        )
    })?;
    Ok(GenericResource { discrete_resource_spec: Some(discrete), named_resource_spec: None })
}

#[derive(Debug, Default, Args)]
pub(super) struct GenericArgs {
    /// Reserve resources for each task, as in `service create --generic-resource` (may be repeated)
    #[arg(long, value_parser = parse, value_name = "KIND=N")]
    generic_resource_add: Vec<GenericResource>,
    /// Stop reserving a kind of resource (may be repeated)
    #[arg(long, value_name = "KIND")]
    generic_resource_rm: Vec<String>,
}

impl GenericArgs {
    /// Applies the flags to a spec.
    pub(super) fn apply(&self, spec: &mut Value) -> Result<()> {
        if self.generic_resource_add.is_empty() && self.generic_resource_rm.is_empty() {
            return Ok(());
        }
        let reserved = object(spec, &["TaskTemplate", "Resources", "Reservations"])?;
        let existing = list(reserved, "GenericResources")?;
        let has_kind =
            |existing: &Value, kind: &str| existing["DiscreteResourceSpec"]["Kind"] == kind;
        for kind in &self.generic_resource_rm {
            if !existing.iter().any(|existing| has_kind(existing, kind)) {
                bail!("the service reserves no generic resource `{kind}`: there is none to remove");
            }
            existing.retain(|existing| !has_kind(existing, kind));
        }
        for add in &self.generic_resource_add {
            let kind = add.discrete_resource_spec.as_ref().map_or("", |resource| &resource.kind);
            existing.retain(|existing| !has_kind(existing, kind));
            existing.push(json!(add));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_numbers_are_reserved() {
        let json = json!({"DiscreteResourceSpec": {"Kind": "gpu", "Value": 2}});
        assert_eq!(json!(parse("gpu=2").unwrap()), json);
        for bad in ["gpu", "gpu=", "=2", "gpu=-1", "gpu=UUID1", "gpu=1,ssd=1"] {
            assert!(parse(bad).unwrap_err().contains("KIND=NUMBER"), "{bad}");
        }
    }

    #[test]
    fn kinds_are_added_and_removed() {
        let resource =
            |kind: &str, number| json!({"DiscreteResourceSpec": {"Kind": kind, "Value": number}});
        let spec = |all: Value| {
            let reserved = json!({"Reservations": {"GenericResources": all}});
            json!({"TaskTemplate": {"Resources": reserved}})
        };
        let change = |add: &[&str], rm: &[&str], mut target: Value| {
            let generic_resource_add = add.iter().map(|text| parse(text).unwrap()).collect();
            let generic_resource_rm = rm.iter().map(|kind| (*kind).to_owned()).collect();
            GenericArgs { generic_resource_add, generic_resource_rm }
                .apply(&mut target)
                .map(|()| target)
        };
        let before = spec(json!([resource("gpu", 1), resource("ssd", 3)]));
        let after = change(&["gpu=2"], &["ssd"], before.clone()).unwrap();
        assert_eq!(after, spec(json!([resource("gpu", 2)])));
        assert_eq!(change(&["gpu=1"], &[], json!({})).unwrap(), spec(json!([resource("gpu", 1)])));
        assert_eq!(change(&[], &[], json!({})).unwrap(), json!({}));
        assert!(change(&[], &["tpu"], before).unwrap_err().to_string().contains("`tpu`"));
    }
}
