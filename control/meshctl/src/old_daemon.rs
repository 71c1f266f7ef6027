//! Refuses settings that a daemon of an earlier release would accept and then ignore.

use std::cmp::Reverse;

use anyhow::{Result, anyhow};
use mesh_api::{NetworkCreate, Status};
use mesh_types::{
    autoscale::AUTOSCALE_LABEL,
    balance::{AFFINITY_LABEL, AFFINITY_TIMEOUT_LABEL, EJECT_LABEL, PREFER_LABEL},
    binding::BINDINGS_LABEL,
    canary::CANARY_LABEL,
    container::API_LABEL,
    floating::ADDRESS_LABEL,
    host_access::{DEVICES_LABEL, PRIVILEGED_LABEL},
    policy::{ALLOW_FROM, ALLOW_TO, POLICY},
    routes::ROUTES_LABEL,
    spec::VIP_LABEL,
    zone::NAME_LABEL,
};

use crate::client::Client;

const FOR_POLICY: &str = "for network policy (label mesh.policy)";
/// The service labels that releases before 0.3 store but ignore. The text beside each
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
/// Like [`LABELS`], for the labels that release 0.3 ignores too.
const LABELS_OF_LEVEL_4: [(&str, &str); 6] = [
    (CANARY_LABEL, "for canaries (label mesh.canary)"),
    (EJECT_LABEL, "for --lb-eject (label mesh.lb-eject)"),
    (ROUTES_LABEL, "for routes (label mesh.routes)"),
    (NAME_LABEL, "for names in a zone (label mesh.dns-name)"),
    (ADDRESS_LABEL, "for floating addresses (label mesh.address)"),
    (VIP_LABEL, "for a fixed VIP (label mesh.vip)"),
];
/// Like [`LABELS`], for the labels that release 0.4 ignores too.
const LABELS_OF_LEVEL_5: [(&str, &str); 3] = [
    ("mesh.bandwidth", "for a bandwidth limit (label mesh.bandwidth)"),
    ("mesh.egress", "for an outgoing address (label mesh.egress)"),
    ("mesh.volumes", "to let tasks wait for their data (label mesh.volumes)"),
];

/// A setting that not every release supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Setting {
    /// The feature level of the first release that supports it.
    level: u8,
    /// Completes the error message "this daemon is too old …".
    pub(crate) purpose: &'static str,
}

/// A setting that needs release 0.3.
pub(crate) fn level_3(purpose: &'static str) -> Setting {
    Setting { level: 3, purpose }
}

/// A setting that needs release 0.4.
pub(crate) fn level_4(purpose: &'static str) -> Setting {
    Setting { level: 4, purpose }
}

/// A setting that needs release 0.5.
pub(crate) fn level_5(purpose: &'static str) -> Setting {
    Setting { level: 5, purpose }
}

/// Finds the service label that needs the newest daemon.
pub(crate) fn label<'a>(keys: impl IntoIterator<Item = &'a String>) -> Option<Setting> {
    let find = |key: &String| {
        let among = |labels: &[(&str, &'static str)]| {
            labels.iter().find(|(label, _)| *label == key.as_str()).map(|(_, purpose)| *purpose)
        };
        among(&LABELS_OF_LEVEL_5)
            .map(level_5)
            .or_else(|| among(&LABELS_OF_LEVEL_4).map(level_4))
            .or_else(|| among(&LABELS).map(level_3))
    };
    keys.into_iter().filter_map(find).min_by_key(|setting| Reverse(setting.level))
}

/// A daemon of an earlier release ignores the network label `mesh.policy`.
pub(crate) fn networks<'a>(all: impl IntoIterator<Item = &'a NetworkCreate>) -> Option<Setting> {
    all.into_iter().any(|network| network.labels.contains_key(POLICY)).then(|| level_3(FOR_POLICY))
}

/// A daemon of an earlier release ignores `--publish-ipv6`.
pub(crate) fn publish_ipv6(flag: Option<bool>) -> Option<Setting> {
    flag.and(Some(level_3("for --publish-ipv6")))
}

/// Fails if `setting` is `Some` and the daemon's release is too old to support it.
pub(crate) async fn check(client: &Client, setting: Option<Setting>) -> Result<()> {
    refusal(client, setting).await?.map_or(Ok(()), |why| Err(anyhow!(why)))
}

/// Says why the daemon cannot have `setting`, if its release is too old.
pub(crate) async fn refusal(client: &Client, setting: Option<Setting>) -> Result<Option<String>> {
    let Some(Setting { level, purpose }) = setting else { return Ok(None) };
    let status: Status = client.get("/mesh/status").await?;
    let is_old = status.daemon_level < level;
    Ok(is_old.then(|| format!("this daemon is too old {purpose}: upgrade meshd")))
}
