//! Refuses settings that a daemon of an earlier release would accept and then ignore.

use anyhow::{Result, ensure};
use mesh_api::{NetworkCreate, Status};
use mesh_types::{
    autoscale::AUTOSCALE_LABEL,
    balance::{AFFINITY_LABEL, AFFINITY_TIMEOUT_LABEL, PREFER_LABEL},
    binding::BINDINGS_LABEL,
    container::API_LABEL,
    host_access::{DEVICES_LABEL, PRIVILEGED_LABEL},
    policy::{ALLOW_FROM, ALLOW_TO, POLICY},
};

use crate::client::Client;

const FOR_POLICY: &str = "for network policy (label mesh.policy)";
/// The service labels that a daemon of an earlier release stores but ignores. The text beside each
/// label completes the error message "this daemon is too old …".
const LABELS: [(&str, &str); 12] = [
    (API_LABEL, "for the read-only socket (label mesh.api)"),
    (AUTOSCALE_LABEL, "for --autoscale (label mesh.autoscale)"),
    ("mesh.rebalance", "for rebalancing (label mesh.rebalance)"),
    (BINDINGS_LABEL, "to publish a port on one address or link"),
    (AFFINITY_LABEL, "for --lb-affinity (label mesh.lb-affinity)"),
    (AFFINITY_TIMEOUT_LABEL, "for --lb-affinity-timeout (label mesh.lb-affinity-timeout)"),
    (PREFER_LABEL, "for --lb-prefer (label mesh.lb-prefer)"),
    (ALLOW_FROM, "for network policy (label mesh.allow-from)"),
    (ALLOW_TO, "for network policy (label mesh.allow-to)"),
    (POLICY, FOR_POLICY),
    (PRIVILEGED_LABEL, "for --privileged (label mesh.privileged)"),
    (DEVICES_LABEL, "for --device (label mesh.devices)"),
];

/// Finds the first service label that a daemon of an earlier release would ignore. Returns the text
/// that [`check`] puts in its error message.
pub(crate) fn label<'a>(keys: impl IntoIterator<Item = &'a String>) -> Option<&'static str> {
    let find = |key: &String| LABELS.into_iter().find(|(label, _)| *label == key.as_str());
    keys.into_iter().find_map(find).map(|(_, setting)| setting)
}

/// A daemon of an earlier release ignores the network label `mesh.policy`. If any network has it,
/// returns the text that [`check`] puts in its error message.
pub(crate) fn networks<'a>(
    all: impl IntoIterator<Item = &'a NetworkCreate>,
) -> Option<&'static str> {
    all.into_iter().any(|network| network.labels.contains_key(POLICY)).then_some(FOR_POLICY)
}

/// A daemon of an earlier release ignores `--publish-ipv6`. If the flag is given, returns the text
/// that [`check`] puts in its error message.
pub(crate) fn publish_ipv6(flag: Option<bool>) -> Option<&'static str> {
    flag.and(Some("for --publish-ipv6"))
}

/// Fails if `setting` is `Some` and the daemon's release is too old to support it.
pub(crate) async fn check(client: &Client, setting: Option<&str>) -> Result<()> {
    let Some(setting) = setting else { return Ok(()) };
    let status: Status = client.get("/mesh/status").await?;
    ensure!(!status.is_before_level_3(), "this daemon is too old {setting}: upgrade meshd");
    Ok(())
}
