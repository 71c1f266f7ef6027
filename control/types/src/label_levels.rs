//! The labels that daemons of earlier releases store but ignore, so that only a client can refuse
//! them. Clients do not link the store's table of labels, whose tests compare it with this list.

use crate::{
    autoscale::AUTOSCALE_LABEL,
    balance::{AFFINITY_LABEL, AFFINITY_TIMEOUT_LABEL, EJECT_LABEL, PREFER_LABEL},
    bandwidth::BANDWIDTH_LABEL,
    binding::BINDINGS_LABEL,
    canary::CANARY_LABEL,
    container::API_LABEL,
    egress::{EGRESS_LABEL, EGRESS_TO_LABEL},
    floating::ADDRESS_LABEL,
    host_access::{DEVICES_LABEL, PRIVILEGED_LABEL},
    label_keys::{REBALANCE_LABEL, VOLUMES_LABEL},
    policy::{ALLOW_FROM, ALLOW_TO, POLICY},
    routes::ROUTES_LABEL,
    spec::VIP_LABEL,
    stop::DRAIN_LABEL,
    zone::NAME_LABEL,
};

const LABELS: &[(&str, u8, &str)] = &[
    (API_LABEL, 3, "for the read-only socket (label mesh.api)"),
    (AUTOSCALE_LABEL, 3, "for --autoscale (label mesh.autoscale)"),
    (REBALANCE_LABEL, 3, "for rebalancing (label mesh.rebalance)"),
    (BINDINGS_LABEL, 3, "to publish a port on one address or link"),
    (AFFINITY_LABEL, 3, "for --lb-affinity (label mesh.lb-affinity)"),
    (AFFINITY_TIMEOUT_LABEL, 3, "for --lb-affinity-timeout (label mesh.lb-affinity-timeout)"),
    (PREFER_LABEL, 3, "for --lb-prefer (label mesh.lb-prefer)"),
    (ALLOW_FROM, 3, "for network policy (label mesh.allow-from)"),
    (ALLOW_TO, 3, "for network policy (label mesh.allow-to)"),
    (POLICY, 3, "for network policy (label mesh.policy)"),
    (PRIVILEGED_LABEL, 3, "for --privileged (label mesh.privileged)"),
    (DEVICES_LABEL, 3, "for --device (label mesh.devices)"),
    (DRAIN_LABEL, 3, "for --drain-timeout (label mesh.drain-timeout)"),
    (CANARY_LABEL, 4, "for canaries (label mesh.canary)"),
    (EJECT_LABEL, 4, "for --lb-eject (label mesh.lb-eject)"),
    (ROUTES_LABEL, 4, "for routes (label mesh.routes)"),
    (NAME_LABEL, 4, "for names in a zone (label mesh.dns-name)"),
    (ADDRESS_LABEL, 4, "for floating addresses (label mesh.address)"),
    (VIP_LABEL, 4, "for a fixed VIP (label mesh.vip)"),
    (BANDWIDTH_LABEL, 5, "for a bandwidth limit (label mesh.bandwidth)"),
    (EGRESS_LABEL, 5, "for an outgoing address (label mesh.egress)"),
    (EGRESS_TO_LABEL, 5, "for an outgoing address (label mesh.egress-to)"),
    (VOLUMES_LABEL, 5, "to let tasks wait for their data (label mesh.volumes)"),
];

/// The level of the first daemon that understands a label, and the words that complete the message
/// "this daemon is too old …".
#[must_use]
pub fn first_level(key: &str) -> Option<(u8, &'static str)> {
    let &(_, level, purpose) = LABELS.iter().find(|(label, ..)| *label == key)?;
    Some((level, purpose))
}
