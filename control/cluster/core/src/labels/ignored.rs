//! Finds the labels that have no effect, because a release stored them before mesh knew them.
//!
//! The rise to level 6 renames them. Until then they keep their keys, and so does a label whose
//! lease a rollback could not restore.

use std::{collections::BTreeSet, net::IpAddr};

use mesh_types::{
    autoscale::{AUTOSCALE_LABEL, OFF},
    balance::{AFFINITY_LABEL, AFFINITY_TIMEOUT_LABEL},
    container::API_LABEL,
    egress::{EGRESS_LABEL, EGRESS_TO_LABEL},
    floating::ADDRESS_LABEL,
    host_access::{DEVICES_LABEL, HostAccess, PRIVILEGED_LABEL},
    label_keys::{PROGRESS_DEADLINE_LABEL, SCHEDULE_LABEL},
    policy::POLICY,
    spec::{ServiceSpec, VIP_LABEL},
};

use super::{TABLE, row::Label, rows_of};
use crate::{
    model::{Network, Service},
    store::Store,
};

/// What the migration puts before a key. The result is outside `mesh.*`, so it needs no grant.
const PREFIX: &str = "ignored.";

/// The key that the migration gives to a label without effect.
pub(crate) fn renamed(key: &str) -> String {
    format!("{PREFIX}{key}")
}

/// The key that a label had, if the migration has renamed it. Only known keys count, because any
/// deployer can set such a label, and a warning puts its key into a command for an admin.
pub(crate) fn original(key: &str) -> Option<&str> {
    let key = key.strip_prefix(PREFIX)?;
    TABLE.iter().any(|label| label.key == key).then_some(key)
}

impl Store {
    /// The keys of the labels of a service's current spec that have no effect.
    pub(crate) fn ignored_labels(&self, service: &Service) -> BTreeSet<&'static str> {
        ignored_in(&service.spec, |label, value| match label.key {
            VIP_LABEL => self.honours_vip_label(service, value),
            ADDRESS_LABEL => !service.floating.is_empty(),
            EGRESS_TO_LABEL => service.egress_since.is_some() || is_dormant(&service.spec),
            AUTOSCALE_LABEL => value == OFF || service.autoscaling.is_some(),
            _ => label.in_effect.is_none_or(|acts| acts(self, service)),
        })
    }

    /// Whether a service has a VIP that its label names, or would get one. The label also counts
    /// while the service has no VIP on such a network, as with `dnsrr`: a rollback leases it again.
    fn honours_vip_label(&self, service: &Service, value: &str) -> bool {
        let entries = value.split(',');
        let named = Vec::from_iter(entries.filter_map(|it| it.trim().parse::<IpAddr>().ok()));
        if service.vips.iter().any(|(_, vip)| named.contains(vip)) {
            return true;
        }

        let networks = service.vips.iter().filter_map(|(id, _)| self.networks.get(id));
        let mut subnets = networks.flat_map(Network::subnets);
        let has_another = subnets.any(|subnet| named.iter().any(|it| subnet.range.contains(*it)));
        !named.is_empty() && !has_another
    }
}

impl Network {
    /// The key of the network's label that has no effect, if it has one.
    pub(crate) fn ignored_label(&self) -> Option<&'static str> {
        let is_ignored = self.spec.labels.contains_key(POLICY) && !self.denies;
        is_ignored.then_some(POLICY)
    }
}

/// The keys of a spec's labels that have no effect. `acts` answers what the spec does not show.
pub(super) fn ignored_in(
    spec: &ServiceSpec,
    acts: impl Fn(&Label, &str) -> bool,
) -> BTreeSet<&'static str> {
    let mut keys = BTreeSet::new();
    for (label, value) in rows_of(&spec.labels) {
        let is_invalid = label.error(spec, value).is_some();
        if is_invalid || lacks_its_field(spec, label.key) || !acts(label, value) {
            keys.insert(label.key);
        }
    }

    // A bad timeout turns the affinity off too.
    if keys.contains(AFFINITY_TIMEOUT_LABEL) && spec.labels.contains_key(AFFINITY_LABEL) {
        keys.insert(AFFINITY_LABEL);
    }
    keys
}

/// Whether the API would have turned this label into a field that the spec does not have.
fn lacks_its_field(spec: &ServiceSpec, key: &str) -> bool {
    let container = &spec.task.container;

    match key {
        API_LABEL => !container.reads_api,
        DEVICES_LABEL | PRIVILEGED_LABEL => {
            let none = HostAccess::default();
            container.host_access == none && HostAccess::from_labels(&spec.labels) != Ok(none)
        }
        PROGRESS_DEADLINE_LABEL => spec.update.deadline.is_none(),
        SCHEDULE_LABEL => !spec.mode.is_job(),
        _ => false,
    }
}

/// Whether a spec's `mesh.egress-to` only waits for an outgoing address, which it will narrow.
pub(super) fn is_dormant(spec: &ServiceSpec) -> bool {
    !spec.labels.contains_key(EGRESS_LABEL)
}
