//! Leases of addresses and endpoint ids. Allocation has two steps: the `choose_*` methods find free
//! values without changing the store, and `take_leases` records them.

use std::net::IpAddr;

use ipnetwork::{IpNetwork, Ipv6Network};
use mesh_types::{
    Cause, EndpointId, Failure, NodeId, TaskId, ipv6,
    spec::NetworkAttachment,
    task::{EndpointLease, GATEWAY_IFNAME, InterfaceKind},
};

use super::{ApplyContext, Store, subnets};
use crate::model::{Holder, Network, Task};

/// The addresses that a lease holds on its own network. That excludes the `address6` of a gateway
/// interface (`gw0`), which is only a copy of the task's IPv6 address on another network.
fn held(lease: &EndpointLease) -> impl Iterator<Item = IpAddr> + use<> {
    let count = if matches!(lease.kind, InterfaceKind::Overlay { .. }) { 2 } else { 1 };
    lease.addresses().take(count).map(|address| address.ip())
}

impl Store {
    /// Chooses the address leases that a task needs before it can be scheduled, but does not
    /// allocate them.
    ///
    /// The task needs one lease for each network that it joins. Its gateway interface (`gw0`) needs
    /// a lease on the ingress network in two cases: the task publishes ports, or it has an IPv6
    /// address that is routed outside the cluster.
    ///
    /// # Errors
    /// A human-readable reason.
    pub fn choose_leases(&self, task: &Task) -> Result<Vec<EndpointLease>, String> {
        self.leases_for(task).map_err(|failure| failure.text)
    }

    /// Like [`Self::choose_leases`], but the error also has a machine-readable cause.
    pub(super) fn leases_for(&self, task: &Task) -> Result<Vec<EndpointLease>, Failure> {
        let mut endpoint = self.next_endpoint();
        let mut leases = Vec::new();
        let overlays = task.networks.iter().enumerate().map(|(index, attachment)| {
            let index = u8::try_from(index).unwrap_or(u8::MAX);
            InterfaceKind::Overlay { network: attachment.network, index }
        });
        let gateway = if self.needs_ingress(task) {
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
            let id = endpoint.ok_or(NO_ENDPOINT)?;
            endpoint = id.next().filter(|next| *next < EndpointId::MAX);
            let mut lease = network.interface(id, kind, |family| {
                let full = || Failure::new(Cause::NoAddress, network.exhausted_message(family));
                self.endpoint_address(network, family).ok_or_else(full)
            })?;
            if Some(kind) == gateway {
                lease.address6 = self.routed_address(&leases);
            }
            leases.push(lease);
        }
        Ok(leases)
    }

    /// Whether a task's gateway interface (`gw0`) must be on the ingress network, so that packets
    /// from outside the cluster can reach it.
    fn needs_ingress(&self, task: &Task) -> bool {
        task.is_on_ingress() || self.any_routed(&task.networks)
    }

    pub(crate) fn any_routed(&self, networks: &[NetworkAttachment]) -> bool {
        networks.iter().filter_map(|it| self.networks.get(&it.network)).any(Network::is_routed)
    }

    /// Returns the IPv6 address for a task's gateway interface (`gw0`). A network's IPv6 addresses
    /// may be routed outside the cluster. `gw0` reuses the task's address from the first such
    /// network.
    pub(super) fn routed_address(&self, leases: &[EndpointLease]) -> Option<Ipv6Network> {
        let lease = leases.iter().find(|lease| {
            let network = lease.kind.network().and_then(|id| self.networks.get(&id));
            network.is_some_and(Network::is_routed)
        })?;
        ipv6::among(lease.address.ip(), lease.address6.map(|it| it.ip())).map(Ipv6Network::from)
    }

    /// Chooses a node-local address for the gateway interface (`gw0`) of a task without published
    /// ports. Returns `Ok(None)` if the task uses the ingress network or the host's network
    /// instead, or if all its networks are internal.
    ///
    /// # Errors
    /// A human-readable reason.
    pub(super) fn choose_local_gateway(
        &self,
        task: &Task,
        node: NodeId,
    ) -> Result<Option<EndpointLease>, String> {
        if self.needs_ingress(task) || task.spec.host_network || !self.has_egress(task) {
            return Ok(None);
        }
        self.local_gateway(node, self.next_endpoint().ok_or(NO_ENDPOINT)?).map(Some)
    }

    /// Chooses a free address for a gateway interface (`gw0`) from the node's own range.
    pub(super) fn local_gateway(
        &self,
        node: NodeId,
        endpoint: EndpointId,
    ) -> Result<EndpointLease, String> {
        let range = self.nodes.get(&node).map(|node| node.description.gateway_range);
        let range = range.unwrap_or_default().subnet();
        let (first, last) = subnets::hosts(range).ok_or("the node-local range is empty")?;
        // Skip the first address, which is the gateway's. Start the search at an offset given by
        // the endpoint id. Ids only grow, so a freed address is not reused soon.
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

    /// The next endpoint id, or `None` if all 2^40 are used up. `EndpointId::MAX` marks that state,
    /// and is never leased.
    pub(super) fn next_endpoint(&self) -> Option<EndpointId> {
        let next = self.cluster.as_ref()?.next_endpoint;
        (next < EndpointId::MAX).then_some(next)
    }

    /// Whether a task may send packets out of the cluster. It may unless all of its networks are
    /// internal.
    fn has_egress(&self, task: &Task) -> bool {
        task.networks.is_empty()
            || task.networks.iter().any(|attachment| {
                self.networks.get(&attachment.network).is_some_and(|net| !net.spec.internal)
            })
    }

    /// Allocates to a task the leases that [`Self::choose_leases`] or
    /// [`Self::choose_local_gateway`] chose.
    pub(super) fn take_leases(
        &mut self,
        at: ApplyContext,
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
                        for address in held(lease) {
                            network.lease(address, Holder::Endpoint(id, lease.endpoint));
                        }
                    }
                    self.grow(at, network);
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

    /// Gives the gateway interface the next name `ethN` where images expect that: if it is the
    /// task's only interface, or if the task may set firewall rules, which often match `eth+`.
    pub(super) fn name_gateway(&mut self, id: TaskId, node: NodeId) {
        let Some(task) = self.tasks.get(&id) else { return };
        // Do not rename the interface if one of the task's sysctls refers to `gw0`. After the
        // rename `gw0` is only an alternative name, which does not appear in `/proc/sys`, so the
        // sysctl could not be set.
        let mut sysctls = task.spec.container.sysctls.keys();
        let has_sysctl = sysctls.any(|key| key.split(['.', '/']).any(|it| it == GATEWAY_IFNAME));
        // Firewall rules do not match an alternative name either.
        let mut words = task.spec.command.iter().chain(&task.spec.args).chain(&task.spec.env);
        let is_expected = self.services.get(&task.service).is_some_and(|service| {
            service.gateway_as_eth0 && task.networks.is_empty()
                || service.gateway_as_ethn
                    && task.spec.container.administers_network()
                    && !words.any(|word| word.contains(GATEWAY_IFNAME))
        });
        let renamed = is_expected
            && !has_sysctl
            && self.nodes.get(&node).is_some_and(|node| node.description.level.renames_gateways());
        // The gateway's lease, if there is one, follows those of the networks.
        let index = task.networks.len();
        if renamed
            && let Some(gateway) = self.tasks.get_mut(&id).and_then(|t| t.leases.get_mut(index))
        {
            gateway.name = Some(format!("eth{index}"));
        }
    }

    /// Releases all leases that a task holds.
    pub(super) fn release_leases(&mut self, id: TaskId) {
        self.release_host_ports(id);
        let Some(task) = self.tasks.get_mut(&id) else { return };
        let service = task.service;
        let (node, leases) = (task.node, std::mem::take(&mut task.leases));
        self.free_leases(node, leases);
        self.end_unwanted_egress(service);
    }

    /// Frees the addresses of these leases. `node` is where their holder ran. It is needed for
    /// gateway addresses, which may be allocated per node rather than per network.
    pub(super) fn free_leases(
        &mut self,
        node: Option<NodeId>,
        leases: impl IntoIterator<Item = EndpointLease>,
    ) {
        for lease in leases {
            match (lease.kind.network(), node) {
                (Some(network), _) => {
                    if let Some(network) = self.networks.get_mut(&network) {
                        for address in held(&lease) {
                            network.leases.remove(&address);
                        }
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
