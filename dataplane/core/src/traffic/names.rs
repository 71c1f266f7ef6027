//! The names of services and containers (*workloads*), for traffic reports. A removed workload
//! keeps its name for as long as it appears in the node's traffic history.

use std::collections::{BTreeMap, BTreeSet};

use mesh_net_types::{
    EndpointId, Revision, ServiceId, TaskId,
    record::{NO_SERVICE, RecordSet},
    traffic::{Identity, TrafficKey},
    traffic_report::{Selector, WorkloadName, WorkloadNames, workloads},
};

/// The names of services and containers, by the number that the BPF programs use for them.
#[derive(Debug, Default)]
pub struct Names {
    names: WorkloadNames,
    /// The workloads that were learned since the last [`Self::prune`].
    learned: BTreeSet<Identity>,
    /// The services and containers in the records that [`Self::learn`] saw last. To detect changes,
    /// `version` keeps those records' revision and number of endpoints.
    recorded: BTreeSet<Identity>,
    version: (Revision, usize),
    /// The endpoints on local networks, as last seen. They can change while the records' revision
    /// stays the same, so they are compared separately.
    local: Vec<(EndpointId, String)>,
}

fn local_endpoints(records: &RecordSet) -> impl Iterator<Item = (EndpointId, &String)> {
    let networks = records.networks.values().filter(|network| network.is_local());
    networks
        .flat_map(|it| records.endpoints.range((it.id, EndpointId::MIN)..=(it.id, EndpointId::MAX)))
        .map(|(_, endpoint)| (endpoint.id, &endpoint.task_name))
}

impl Names {
    /// Adds the names that an earlier daemon saved.
    pub fn restore(&mut self, mut saved: WorkloadNames) {
        saved.append(&mut self.names);
        self.names = saved;
    }

    /// Learns the names of the services and attached containers in the records. The call is cheap
    /// if the records have not changed.
    pub fn learn(&mut self, records: &RecordSet) {
        // When the node subscribes to another network, it can get more records at the same
        // revision. So compare the number of endpoints too.
        let version = (records.revision, records.endpoints.len());
        let known = self.local.iter().map(|(id, name)| (*id, name));
        if self.version == version && local_endpoints(records).eq(known) {
            return;
        }
        self.version = version;
        self.local = local_endpoints(records).map(|(id, name)| (id, name.clone())).collect();
        let mut found = BTreeMap::new();
        for service in records.services.values() {
            found.insert(Identity::of_service(service.id), (&service.name, &service.stack, false));
        }
        for endpoint in records.endpoints.values().filter(|it| it.service == NO_SERVICE) {
            found.insert(Identity::of_endpoint(endpoint), (&endpoint.task_name, &None, true));
        }
        self.recorded = found.keys().copied().collect();
        for (identity, (name, stack, is_attachment)) in found {
            let known = self.entry(identity);
            known.name.clone_from(name);
            known.stack.clone_from(stack);
            known.is_attachment = is_attachment;
        }
    }

    /// Learns the name of a local task's service. [`Self::learn`] misses a service without a
    /// network, because such a service has no record.
    pub fn learn_service(&mut self, service: ServiceId, name: &str) {
        name.clone_into(&mut self.entry(Identity::of_service(service)).name);
    }

    /// Learns the name of a standalone container. [`Self::learn`] misses a container that starts
    /// and exits between two polls of the records.
    pub fn learn_container(&mut self, task: TaskId, name: &str) {
        let known = self.entry(Identity::of_task(NO_SERVICE, task));
        name.clone_into(&mut known.name);
        known.is_attachment = true;
    }

    fn entry(&mut self, identity: Identity) -> &mut WorkloadName {
        self.learned.insert(identity);
        self.names.entry(identity).or_default()
    }

    /// Forgets the names of removed services and containers, except those in `used`. A name that
    /// was learned since the previous call is kept until the next call, because its last
    /// connections may not have reached the traffic history yet.
    pub fn prune(&mut self, used: &WorkloadNames) {
        let learned = std::mem::take(&mut self.learned);
        self.names.retain(|identity, _| {
            self.recorded.contains(identity)
                || learned.contains(identity)
                || used.contains_key(identity)
        });
    }

    pub(super) fn get(&self, identity: Identity) -> Option<&WorkloadName> {
        self.names.get(&identity)
    }

    /// Returns the known names of the services and containers that appear in `keys`.
    pub fn of<'a>(&self, keys: impl Iterator<Item = &'a TrafficKey>) -> WorkloadNames {
        let identities: BTreeSet<_> = keys.flat_map(workloads).collect();
        identities.into_iter().filter_map(|it| Some((it, self.get(it)?.clone()))).collect()
    }

    /// Whether `selector` names the source or the destination of the traffic that `key` describes.
    /// Without a selector, all traffic matches.
    #[must_use]
    pub fn selects(&self, selector: Option<&Selector>, key: &TrafficKey) -> bool {
        let Some(selector) = selector else { return true };
        workloads(key).any(|end| {
            let known = self.get(end).map(|known| known.name.as_str());
            selector.entries().any(|(name, identity)| identity == Some(end) || known == Some(name))
        })
    }
}
