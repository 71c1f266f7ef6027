//! Draws the line between the names that the cluster owns and those that upstream servers answer.

use ipnetwork::IpNetwork;
use mesh_net_types::{TaskId, ipv6::GATEWAY_RANGE};

use super::{Client, Index, Lookup, has_internal_form, has_task_id, host_of_attribute, zone::Zone};
use crate::wire::{Key, labels};

impl Index {
    /// Whether only the cluster can have this name, apart from leading labels such as `_ldap._tcp`.
    /// An alias like `shop.example.com` merely borrows an outside name.
    pub(crate) fn has_cluster_form(&self, client: &Client, key: &[u8]) -> bool {
        let host = host_of_attribute(key).unwrap_or(key);
        has_internal_form(host)
            || self.qualifying(client, host).is_some()
            || self.is_qualified(host)
    }

    /// The task's network that has this name, or that ends it as in `web.NETWORK`.
    fn qualifying(&self, client: &Client, key: &[u8]) -> Option<&Zone> {
        labels(key).find_map(|(at, _)| {
            let (host, suffix) = key.split_at(at);
            let zone = self.zones(&client.networks).find(|zone| *zone.name == *suffix)?;
            let is_inside =
                host.is_empty() || has_internal_form(host) || self.is_parent_on(client, zone, host);
            is_inside.then_some(zone)
        })
    }

    /// Whether the operator has the name forwarded if the cluster lacks it.
    pub(crate) fn is_in_forward_domain(&self, client: &Client, key: &[u8]) -> bool {
        let contains = |domain: &[u8]| labels(key).any(|(at, _)| key[at..] == *domain);
        client.forward
            && self.forward_domains.iter().any(|domain| contains(domain))
            && may_be_outside(key)
    }

    /// The network whose name alone keeps a task's query for `name` from being forwarded.
    pub(crate) fn hidden_by(&self, task: TaskId, name: &str) -> Option<String> {
        let client = self.client(task);
        let key = Key::from_text(name)?;
        let key = key.as_bytes();
        if !client.forward || !may_be_outside(key) || self.lookup(client, key) != Lookup::NoSuchName
        {
            return None;
        }

        let zone = self.qualifying(client, host_of_attribute(key).unwrap_or(key))?;
        Some(zone.network.as_ref()?.name.clone())
    }

    /// The ranges in which only the cluster has addresses. A macvlan or ipvlan network shares its
    /// subnet with the hosts of a LAN.
    pub(crate) fn own_ranges(&self) -> impl Iterator<Item = IpNetwork> {
        let subnets = self.subnets.iter().filter_map(|((_, id), subnet)| {
            let network = self.zones.get(id)?.network.as_ref()?;
            network.parent().is_none().then_some(*subnet)
        });
        subnets.chain(self.node.gateway_range).chain([IpNetwork::V6(GATEWAY_RANGE)])
    }
}

/// Whether a forwarded domain can have this name. One without a dot is left to the search list, and
/// `tasks.web.NETWORK` and names with a task's id are always the cluster's.
fn may_be_outside(key: &[u8]) -> bool {
    let count = labels(key).count();
    let lists_tasks = count > 2 && key.starts_with(b"\x05tasks");
    count > 1 && !lists_tasks && !labels(key).any(|(at, _)| has_task_id(&key[..at]))
}
