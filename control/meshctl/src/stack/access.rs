//! The keys `privileged` and `devices` of a service in a Compose file.
//!
//! `docker stack` ignores both keys, so many existing files contain them, and those files must
//! still deploy. A key takes effect only if some node allows that access. Otherwise meshctl warns
//! and deploys the service without the key.

use anyhow::{Error, Result};
use mesh_api::Map;
use mesh_types::host_access::{AllowedAccess, HostAccess};

use super::{load::objects_mut, yaml::Node};
use crate::{client::Client, output::warning, service::access::AccessArgs};

/// Converts a service's `privileged` and `devices` keys to labels.
pub(super) fn label(service: &Node, labels: &mut Map) -> Result<()> {
    let devices = service.items("devices").iter().map(|device| short_form(device).parse());
    let device = devices.collect::<Result<_, String>>().map_err(Error::msg)?;
    AccessArgs { privileged: service.flag("privileged") == Some(true), device }.label(labels)
}

/// A device as `SOURCE:TARGET:PERMISSIONS`.
pub(super) fn short_form(device: &Node) -> String {
    let parts = ["source", "target", "permissions"].iter().filter_map(|key| device.text(key));
    parts.collect::<Vec<_>>().join(":")
}

/// Removes each `privileged` or `devices` key that no node of the cluster allows, and prints a
/// warning for it.
pub(super) async fn retain_allowed(client: &Client, file: &mut Node) -> Result<()> {
    if !objects_mut(file, "services").any(|(_, service)| refusal(service, &[]).is_some()) {
        return Ok(());
    }
    let nodes: Vec<mesh_api::Node> = client.get("/nodes").await?;
    let allowed = nodes.into_iter().map(|node| AllowedAccess {
        privileged: node.description.allow_privileged,
        devices: node.description.allow_devices,
    });
    remove_denied(file, &allowed.collect::<Vec<_>>()).iter().for_each(warning);
    Ok(())
}

/// Removes each `privileged` or `devices` key that no node allows, and returns the warnings.
///
/// The two keys are checked separately. If both pass, some node allows them together, because a
/// node that allows privileged tasks also allows every device.
pub(super) fn remove_denied(file: &mut Node, nodes: &[AllowedAccess]) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, service) in objects_mut(file, "services") {
        for (key, other) in [("privileged", "devices"), ("devices", "privileged")] {
            let mut single_key = service.clone();
            single_key.take(other);
            if let Some(why) = refusal(&single_key, nodes)
                && let Some(Node { at, .. }) = service.take(key)
            {
                warnings.push(format!(
                    "{at}: services.{name}.{key} is ignored: {why}. \
                     See /usr/share/doc/mesh/docs/devices.md#services"
                ));
            }
        }
    }
    warnings
}

/// Returns why no node allows the service's `privileged` and `devices` keys, or `None` if some node
/// does.
fn refusal(service: &Node, nodes: &[AllowedAccess]) -> Option<String> {
    let mut labels = Map::new();
    let labelled = label(service, &mut labels).map_err(|err| err.to_string());
    let requested = match labelled.and_then(|()| HostAccess::from_labels(&labels)) {
        Ok(requested) => requested,
        Err(why) => return Some(why),
    };
    let mut denied = AllowedAccess::default().denies(&requested)?;
    for node in nodes {
        denied = node.denies(&requested)?;
    }
    Some(format!("no node's meshd.toml allows it ({denied})"))
}
