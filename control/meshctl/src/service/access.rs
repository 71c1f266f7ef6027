//! The flags for a service's privileges and devices, which are stored in its labels.

use anyhow::{Context as _, Error, Result, ensure};
use clap::Args;
use mesh_types::{
    host_access::{Device, HostAccess},
    spec::Labels,
};
use serde_json::{Value, json};

use super::spec::object;

/// The `--privileged` and `--device` flags of `service create`.
#[derive(Debug, Default, Args)]
pub(crate) struct AccessArgs {
    /// Give the containers all capabilities and devices, on nodes with allow_privileged
    #[arg(long)]
    pub(crate) privileged: bool,
    /// A device from a node's allow_devices: `PATH[:TARGET][:rwm]` or a CDI name (may be repeated)
    #[arg(long, value_name = "DEVICE")]
    pub(crate) device: Vec<Device>,
}

impl AccessArgs {
    /// Adds the flags to a service's labels.
    pub(crate) fn label(self, labels: &mut Labels) -> Result<()> {
        let (privileged, device_add) = (self.privileged.then_some(true), self.device);
        AccessChangeArgs { privileged, device_add, device_rm: Vec::new() }.label(labels)
    }
}

/// The flags of `service update` that change a service's privileges and devices.
#[derive(Debug, Default, PartialEq, Args)]
pub(super) struct AccessChangeArgs {
    /// Give the containers all capabilities and devices, on nodes with allow_privileged
    #[arg(
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    privileged: Option<bool>,
    /// Add or replace a device: `PATH[:TARGET][:rwm]` or a CDI name (may be repeated)
    #[arg(long, value_name = "DEVICE")]
    device_add: Vec<Device>,
    /// Remove a device, by its path on the node or its CDI name (may be repeated)
    #[arg(long, value_name = "DEVICE")]
    device_rm: Vec<Device>,
}

impl AccessChangeArgs {
    /// Applies the flags to a spec.
    pub(super) fn apply(&self, spec: &mut Value) -> Result<()> {
        if *self == Self::default() {
            return Ok(());
        }
        let labels = Value::Object(object(spec, &["Labels"])?.clone());
        let mut labels = serde_json::from_value(labels).context("cannot read the labels")?;
        self.label(&mut labels)?;
        spec["Labels"] = json!(labels);
        Ok(())
    }

    /// Applies the flags to a service's labels.
    fn label(&self, labels: &mut Labels) -> Result<()> {
        if *self == Self::default() {
            return Ok(());
        }
        let mut access = HostAccess::from_labels(labels).map_err(Error::msg)?;
        access.privileged = self.privileged.unwrap_or(access.privileged);
        access.devices.retain(|old| self.device_rm.iter().all(|rm| rm.source() != old.source()));
        for new in &self.device_add {
            ensure!(!new.to_string().contains(','), "device {new}: use a path without a comma");
            match access.devices.iter_mut().find(|old| target(old) == target(new)) {
                Some(old) => old.clone_from(new),
                None => access.devices.push(new.clone()),
            }
        }
        access.write_labels(labels);
        Ok(())
    }
}

/// The path or CDI name that identifies a device within a container.
fn target(device: &Device) -> &str {
    let (Device::Path { target, .. } | Device::Cdi(target)) = device;
    target
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_changes_only_what_it_names() {
        let mut spec = json!({"Labels": {
            "a": "1", "mesh.privileged": "true", "mesh.devices": "/dev/a,/dev/b:/dev/x,/dev/c",
        }});
        let change = AccessChangeArgs {
            privileged: Some(false),
            device_add: vec!["/dev/a:r".parse().unwrap()],
            device_rm: vec!["/dev/b".parse().unwrap()],
        };
        change.apply(&mut spec).unwrap();
        assert_eq!(spec["Labels"], json!({"a": "1", "mesh.devices": "/dev/a:r,/dev/c"}));
    }
}
