//! Leases of addresses and endpoint ids. Choosing a lease changes nothing; the caller then takes
//! it.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use mesh_types::{
    Cause, EndpointId, Failure, NodeId, TaskId,
    task::{EndpointLease, GATEWAY_IFNAME, InterfaceKind},
};

use super::{
    Store,
    subnets::{self, bits},
};
use crate::model::{Holder, Network, Task};

impl Network {
    /// The first and last leasable address, as numbers: from `ip_range` if it is set, otherwise
    /// from the subnet.
    fn range(&self) -> Option<(u128, u128)> {
        let (first, last) = subnets::hosts(self.subnet)?;
        let Some(part) = self.spec.ip_range else { return Some((first, last)) };
        let (low, high) = subnets::span(part);
        (first.max(low) <= last.min(high)).then(|| (first.max(low), last.min(high)))
    }

    /// How many addresses can be leased to tasks and VIPs, and how many are leased.
    #[must_use]
    pub fn usage(&self) -> (u128, u128) {
        let Some((first, last)) = self.range() else { return (0, 0) };
        let gateway = u128::from((first..=last).contains(&bits(self.gateway)));
        let low = subnets::address(self.gateway, first);
        let high = subnets::address(self.gateway, last);
        let held = self.leases.range(low..=high).count() as u128;
        (last - first + 1 - gateway, held.saturating_sub(gateway))
    }

    /// The next free address from the cursor, wrapping around once. `None` if the network is full.
    pub(super) fn free_address(&self) -> Option<IpAddr> {
        let (first, last) = self.range()?;
        if self.spec.ip_range.is_none() && self.leases.len() as u128 > last - first {
            return None;
        }
        let from = self.cursor.clamp(first, last);
        self.gap(from, last).or_else(|| self.gap(first, from))
    }

    /// The first free address in `from..=to`.
    fn gap(&self, from: u128, to: u128) -> Option<IpAddr> {
        let at = |number| subnets::address(self.gateway, number);
        let mut next = from;
        for held in self.leases.range(at(from)..=at(to)).map(|(address, _)| bits(*address)) {
            if held > next {
                break;
            }
            next = held.checked_add(1)?;
        }
        (next <= to).then(|| at(next))
    }

    /// Takes an address that [`Self::free_address`] chose.
    pub(super) fn lease(&mut self, address: IpAddr, holder: Holder) {
        let before = self.leases.insert(address, holder);
        assert!(before.is_none(), "{address} on network {} has two owners", self.spec.name);
        self.cursor = bits(address).saturating_add(1);
    }

    /// The error message for when [`Self::free_address`] finds no address.
    pub(super) fn full(&self) -> String {
        let (all, held) = self.usage();
        let part = self.spec.ip_range.unwrap_or(self.subnet);
        format!("no free address on network {} ({part}): {held} of {all} in use", self.spec.name)
    }

    /// An address of this network with its prefix length.
    pub(super) fn with_prefix(&self, address: IpAddr) -> Result<IpNetwork, String> {
        IpNetwork::new(address, self.subnet.prefix()).map_err(|error| error.to_string())
    }
}

impl Store {
    /// Chooses the leases that a task needs before it can be scheduled: one for each network that
    /// it joins, and `gw0` on the ingress network if its service publishes ports. Takes no lease.
    ///
    /// # Errors
    /// A human-readable reason.
    pub fn choose_leases(&self, task: &Task) -> Result<Vec<EndpointLease>, String> {
        self.leases_for(task).map_err(|failure| failure.text)
    }

    /// [`Self::choose_leases`], with the cause of its failure.
    pub(super) fn leases_for(&self, task: &Task) -> Result<Vec<EndpointLease>, Failure> {
        let mut endpoint = self.next_endpoint();
        let mut leases = Vec::new();
        let overlays = task.networks.iter().enumerate().map(|(index, attachment)| {
            let index = u8::try_from(index).unwrap_or(u8::MAX);
            InterfaceKind::Overlay { network: attachment.network, index }
        });
        let gateway = if task.is_on_ingress() {
            let ingress = self.ingress().ok_or("there is no ingress network for its ports")?;
            Some(InterfaceKind::IngressGateway { network: ingress.id })
        } else {
            None
        };
        for kind in overlays.chain(gateway) {
            let network = kind
                .network()
                .and_then(|id| self.networks.get(&id))
                .ok_or("a network that it joins was removed")?;
            let full = || Failure::new(Cause::NoAddress, network.full());
            let address = self.endpoint_address(network).ok_or_else(full)?;
            let id = endpoint.ok_or(NO_ENDPOINT)?;
            endpoint = id.next().filter(|next| *next < EndpointId::MAX);
            let address = network.with_prefix(address)?;
            leases.push(EndpointLease {
                endpoint: id,
                kind,
                address,
                address6: None,
                name: None,
                fixed_mac: None,
            });
        }
        Ok(leases)
    }

    /// Chooses the `gw0` of a task without published ports, from the node-local range. Returns
    /// `Ok(None)` if the task has another route out, or must not have one.
    ///
    /// # Errors
    /// A human-readable reason.
    pub(super) fn choose_local_gateway(
        &self,
        task: &Task,
        node: NodeId,
    ) -> Result<Option<EndpointLease>, String> {
        if task.is_on_ingress() || task.spec.host_network || !self.has_egress(task) {
            return Ok(None);
        }
        self.local_gateway(node, self.next_endpoint().ok_or(NO_ENDPOINT)?).map(Some)
    }

    /// Chooses a free address in the node-local range for this endpoint.
    pub(super) fn local_gateway(
        &self,
        node: NodeId,
        endpoint: EndpointId,
    ) -> Result<EndpointLease, String> {
        let range = self.nodes.get(&node).map(|node| node.description.gateway_range);
        let range = range.unwrap_or_default().subnet();
        let (first, last) = subnets::hosts(range).ok_or("the node-local range is empty")?;
        // The first address is the gateway's. Endpoint ids only grow, so starting the search at the
        // id delays the reuse of addresses.
        let (first, size) = (first + 1, last - first);
        let used = self.local_gateways.get(&node);
        let address = (0..size)
            .map(|step| first + (u128::from(endpoint.get()) + step) % size)
            .map(|number| subnets::address(range.network(), number))
            .find(|address| used.is_none_or(|used| !used.contains_key(address)))
            .ok_or_else(|| {
                format!("no free address in {range} on node {}", self.node_name(node))
            })?;
        let address = IpNetwork::new(address, range.prefix()).map_err(|error| error.to_string())?;
        Ok(EndpointLease {
            endpoint,
            kind: InterfaceKind::LocalGateway,
            address,
            address6: None,
            name: None,
            fixed_mac: None,
        })
    }

    /// The next endpoint id. The last of the 2^40 is never leased: it marks the end.
    pub(super) fn next_endpoint(&self) -> Option<EndpointId> {
        let next = self.cluster.as_ref()?.next_endpoint;
        (next < EndpointId::MAX).then_some(next)
    }

    /// A task may send to the outside unless all of its networks are internal.
    fn has_egress(&self, task: &Task) -> bool {
        task.networks.is_empty()
            || task.networks.iter().any(|attachment| {
                self.networks.get(&attachment.network).is_some_and(|net| !net.spec.internal)
            })
    }

    /// Takes the leases that [`Self::choose_leases`] or [`Self::choose_local_gateway`] chose.
    pub(super) fn take_leases(
        &mut self,
        id: TaskId,
        node: Option<NodeId>,
        leases: Vec<EndpointLease>,
    ) {
        for lease in &leases {
            if let Some(cluster) = &mut self.cluster {
                cluster.next_endpoint = lease.endpoint.next().unwrap_or(EndpointId::MAX);
            }
            match (lease.kind.network(), node) {
                (Some(network), _) => {
                    self.reclaim_vip(network, lease.address.ip());
                    if let Some(network) = self.networks.get_mut(&network) {
                        network.lease(lease.address.ip(), Holder::Endpoint(id, lease.endpoint));
                    }
                }
                (None, Some(node)) => {
                    let used = self.local_gateways.entry(node).or_default();
                    let before = used.insert(lease.address.ip(), id);
                    assert!(before.is_none(), "{} on node {node} has two owners", lease.address);
                }
                (None, None) => unreachable!("node-local addresses are leased with the node"),
            }
        }
        if let Some(task) = self.tasks.get_mut(&id) {
            task.leases.extend(leases);
        }
    }

    /// Gives a task without networks an `eth0`, as images expect: its only interface, the gateway.
    pub(super) fn name_gateway(&mut self, id: TaskId, node: NodeId) {
        let Some(task) = self.tasks.get(&id) else { return };
        // `/proc/sys` does not list alternative interface names, so a sysctl for `gw0` prevents the
        // rename.
        let mut sysctls = task.spec.container.sysctls.keys();
        let has_sysctl = sysctls.any(|key| key.split(['.', '/']).any(|it| it == GATEWAY_IFNAME));
        let renamed = task.networks.is_empty()
            && !has_sysctl
            && self.services.get(&task.service).is_some_and(|service| service.gateway_as_eth0)
            && self.nodes.get(&node).is_some_and(|node| node.description.level.renames_gateways());
        if renamed && let Some(gateway) = self.tasks.get_mut(&id).and_then(|t| t.leases.first_mut())
        {
            gateway.name = Some("eth0".to_owned());
        }
    }

    /// Releases all leases that a task holds.
    pub(super) fn release_leases(&mut self, id: TaskId) {
        self.release_host_ports(id);
        let Some(task) = self.tasks.get_mut(&id) else { return };
        let (node, leases) = (task.node, std::mem::take(&mut task.leases));
        self.free_leases(node, leases);
    }

    /// Frees the addresses of leases that were held on a node.
    pub(super) fn free_leases(
        &mut self,
        node: Option<NodeId>,
        leases: impl IntoIterator<Item = EndpointLease>,
    ) {
        for lease in leases {
            match (lease.kind.network(), node) {
                (Some(network), _) => {
                    if let Some(network) = self.networks.get_mut(&network) {
                        network.leases.remove(&lease.address.ip());
                    }
                }
                (None, Some(node)) => {
                    if let Some(used) = self.local_gateways.get_mut(&node) {
                        used.remove(&lease.address.ip());
                        if used.is_empty() {
                            self.local_gateways.remove(&node);
                        }
                    }
                }
                (None, None) => {}
            }
        }
    }
}

pub(super) const NO_ENDPOINT: &str = "no endpoint id is left";
