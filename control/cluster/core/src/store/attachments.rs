//! Attaches containers that are not tasks to the cluster's networks. A node sends the complete
//! desired state of a container's network namespace, and may repeat the request. Leases that
//! already match are kept.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use mesh_types::{
    EndpointId, NetworkId, NodeId, ServiceId, TaskId,
    mac::Mac,
    port_ranges,
    task::{EndpointLease, InterfaceKind},
};

use super::{
    ApplyContext, Family, Store, leases::NO_ENDPOINT, names, ports::reserved, replay::uses_sctp,
    subnets, table::PortKey,
};
use crate::{
    check::sctp_error,
    command::{Outcome, Rejection},
    model::{Attachment, AttachmentSpec, Holder, Interface, Network},
};

/// The maximum length of a container id. Runtimes use 64 digits, some with a prefix.
const CONTAINER_MAX: usize = 128;
/// The maximum length of a DNS label (RFC 1035 section 2.3.4).
const NAME_MAX: usize = 63;

impl Store {
    pub(super) fn attach(
        &mut self,
        at: ApplyContext,
        node: NodeId,
        id: TaskId,
        spec: &AttachmentSpec,
    ) -> Result<Outcome, Rejection> {
        let level = self.nodes.get(&node).map(|node| node.description.level.min(self.level));
        let has_ranges = level.is_some_and(|level| level.has_port_ranges());
        check(spec, if has_ranges { port_ranges::PORTS_MAX } else { Attachment::PORTS_MAX })?;
        if !self.nodes.contains_key(&node) {
            return Err(Rejection::NotFound(format!("node {node} not found")));
        }
        let old = self.attachments.get(&id);
        if self.tasks.contains_key(&id) || old.is_some_and(|old| old.node != node) {
            return Err(Rejection::Forbidden(format!("{id} is not an attachment of node {node}")));
        }
        if old.is_none() && self.attachments.on(node).count() >= Attachment::PER_NODE_MAX {
            return Err(Rejection::Exhausted(format!(
                "node {} has {} attachments, which is the limit: remove some",
                self.node_name(node),
                Attachment::PER_NODE_MAX
            )));
        }
        self.check_attached_bindings(spec, old)?;
        let new = self.choose_attachment(node, id, spec)?;
        self.check_attached_policy(&new)?;
        let networks = new.leases.iter().filter_map(|lease| lease.kind.network());
        if let Some(network) =
            self.nodes.get(&node).and_then(|it| self.unreachable_network(it, networks))
        {
            return Err(Rejection::Precondition(format!(
                "node {} is outbound-only, and network {} is not encrypted: use an encrypted one",
                self.node_name(node),
                network.spec.name
            )));
        }
        let before = old.map(|old| old.leases.clone()).unwrap_or_default();
        let lacks = |leases: &[EndpointLease], lease: &EndpointLease| {
            leases.iter().all(|other| other.endpoint != lease.endpoint)
        };
        let fresh = new.leases.iter().filter(|lease| lacks(&before, lease)).cloned().collect();
        self.free_leases(Some(node), before.into_iter().filter(|lease| lacks(&new.leases, lease)));
        self.take_leases(at, id, Some(node), fresh);
        let served = self.attachments.remove(&id).map(|old| old.services).unwrap_or_default();
        self.attachments.insert(id, new);
        self.prune_removed_services(served.into_values());
        Ok(Outcome::Done)
    }

    /// Does nothing if the attachment does not exist or belongs to another node.
    pub(super) fn detach(&mut self, node: NodeId, id: TaskId) {
        if self.attachments.get(&id).is_some_and(|attachment| attachment.node == node)
            && let Some(attachment) = self.attachments.remove(&id)
        {
            self.free_leases(Some(node), attachment.leases);
            self.prune_removed_services(attachment.services.into_values());
        }
    }

    /// The network of this name, if namespaces may attach to it.
    ///
    /// # Errors
    /// The network does not exist or is not attachable. The message includes the remedy.
    pub fn attachable(&self, name: &str) -> Result<&Network, Rejection> {
        let create = format!("`meshctl network create --attachable {name}`");
        let network = self.networks.named(name).ok_or_else(|| {
            Rejection::NotFound(format!("network {name} not found: create it with {create}"))
        })?;
        if network.spec.ingress {
            return Err(Rejection::Forbidden(format!(
                "network {name} carries the published ports, and nothing attaches to it: use \
                 another network"
            )));
        }
        if !network.spec.attachable {
            return Err(Rejection::Forbidden(format!(
                "network {name} is not manually attachable: remove it, and create it again with \
                 {create}, or for a stack with `attachable: true` in its Compose file"
            )));
        }
        Ok(network)
    }

    /// Checks that one more namespace can attach to a network now, as a backend of `service` if
    /// that is given.
    ///
    /// # Errors
    /// The reason and its remedy.
    pub fn takes_attachments(&self, name: &str, service: Option<&str>) -> Result<(), Rejection> {
        let network = self.attachable(name)?;
        service.map(|service| self.service_on(network, service)).transpose()?;
        network
            .families()
            .try_for_each(|family| self.choose_address(network, family, None).map(drop))
    }

    /// The attachments on a network, each with its interface there.
    pub fn attached_to(
        &self,
        network: NetworkId,
    ) -> impl Iterator<Item = (&Attachment, &Interface, &EndpointLease)> {
        self.attachments.values().filter_map(move |attachment| {
            let mut all = attachment.interfaces();
            let (interface, lease) = all.find(|(_, on)| on.kind.network() == Some(network))?;
            Some((attachment, interface, lease))
        })
    }

    /// Computes the new state of an attachment, without taking any leases.
    fn choose_attachment(
        &self,
        node: NodeId,
        id: TaskId,
        spec: &AttachmentSpec,
    ) -> Result<Attachment, Rejection> {
        let old = self.attachments.get(&id);
        let mut next = self.next_endpoint();
        let mut endpoint = || {
            let id = next.ok_or_else(|| Rejection::Exhausted(NO_ENDPOINT.into()))?;
            next = id.next().filter(|next| *next < EndpointId::MAX);
            Ok::<_, Rejection>(id)
        };
        let (mut spec, mut leases, mut services) = (spec.clone(), Vec::new(), BTreeMap::new());
        let mut has_egress = false;
        for (index, interface) in (0..).zip(&mut spec.interfaces) {
            let network = self.attachable(&interface.network)?;
            has_egress |= !network.spec.internal;
            let requested = requested_addresses(network, interface)?;
            let held =
                old.into_iter().flat_map(Attachment::interfaces).find(|(existing, lease)| {
                    existing.ifname == interface.ifname
                        && lease.kind.network() == Some(network.id)
                        && requested
                            .iter()
                            .all(|address| lease.addresses().any(|it| it.ip() == *address))
                });
            if let Some(name) = &interface.service {
                // If the interface already exists and names the same service, reuse the stored
                // service id. This loop runs for all interfaces whenever the container joins
                // another network, so a look-up by name would make every join fail once the service
                // is removed.
                let served = held.filter(|(existing, _)| existing.service == interface.service);
                let service = match served.and(old).and_then(|o| o.services.get(&interface.ifname))
                {
                    Some(service) => *service,
                    None => self.service_on(network, name)?,
                };
                services.insert(interface.ifname.clone(), service);
            }
            let kind = InterfaceKind::Overlay { network: network.id, index };
            let lease = match held {
                Some((_, lease)) => lease.clone(),
                None => {
                    self.check_ipv6(node, network)?;
                    self.choose_interface(network, endpoint()?, kind, &requested)?
                }
            };
            interface.address = Some(lease.address.ip());
            interface.address6 = lease.address6.map(|address| address.ip());
            let (name, fixed_mac) = (Some(interface.ifname.clone()), interface.mac);
            leases.push(EndpointLease { kind, name, fixed_mac, ..lease });
        }
        // Published ports need a network that is not internal. If the attachment has no such
        // network yet, accept its ports but leave them inactive. CNI adds and removes networks one
        // at a time, so a rejection would depend on the order of its calls.
        let has_ports = self.check_ports(node, id, &spec)?;
        let routed = self.routed_address(&leases);
        let ingress = self.ingress().filter(|_| has_ports || routed.is_some());
        let kind = ingress.map_or(InterfaceKind::LocalGateway, |ingress| {
            InterfaceKind::IngressGateway { network: ingress.id }
        });
        let held = old.and_then(|old| old.leases.iter().find(|lease| lease.kind == kind));
        if spec.way_out && has_egress {
            let gateway = match (held, ingress) {
                (Some(held), _) => held.clone(),
                (None, Some(ingress)) => {
                    self.check_ingress_share(ingress)?;
                    self.choose_interface(ingress, endpoint()?, kind, &[])?
                }
                (None, None) => {
                    self.local_gateway(node, endpoint()?).map_err(Rejection::Exhausted)?
                }
            };
            leases.push(EndpointLease { address6: routed, ..gateway });
        }
        Ok(Attachment { id, node, spec, leases, services })
    }

    /// Rejects a network with IPv6 on a node that does not support IPv6.
    fn check_ipv6(&self, node: NodeId, network: &Network) -> Result<(), Rejection> {
        let Some(stored) = self.nodes.get(&node) else { return Ok(()) };
        let Some(mut reason) = stored.lacks_ipv6_for(network) else { return Ok(()) };
        if !stored.description.level.has_ipv6() {
            reason = format!("meshd too old for IPv6 network {}", network.spec.name);
        }

        Err(Rejection::Precondition(format!(
            "node {} cannot attach this container: {reason}. Fix that there, or use a network \
             without IPv6",
            self.node_name(node)
        )))
    }

    /// If no subnet can be added to the ingress network, limits attachments to half of its
    /// addresses. Otherwise they could take every address, and services could not replace their
    /// tasks.
    fn check_ingress_share(&self, ingress: &Network) -> Result<(), Rejection> {
        let hosts = ingress.subnets().filter_map(|subnet| subnets::hosts(subnet.range));
        let half = hosts.map(|(first, last)| last - first + 1).sum::<u128>() / 2;
        let can_grow = || ingress.is_elastic() && self.next_subnet(ingress).is_ok();
        if half > self.attachments.len() as u128 || can_grow() {
            return Ok(());
        }
        let is_attached = |holder: &&Holder| match holder {
            Holder::Endpoint(id, _) => self.attachments.contains_key(id),
            Holder::Gateway | Holder::Vip(_) | Holder::Auxiliary => false,
        };
        let attached = ingress.leases.values().filter(is_attached).count() as u128;
        if attached < half {
            return Ok(());
        }
        Err(Rejection::Exhausted(format!(
            "{attached} containers with ports have half the addresses of network {}, and the rest \
             is for services: stop some, or publish their ports through a service",
            ingress.spec.name
        )))
    }

    fn service_on(&self, network: &Network, name: &str) -> Result<ServiceId, Rejection> {
        let network_name = &network.spec.name;
        let service = self.services.named(name).ok_or_else(|| {
            Rejection::NotFound(format!(
                "service {name} not found: create it with `meshctl service create --name {name} \
                 --network {network_name} --replicas 0 IMAGE`"
            ))
        })?;
        if service.spec.networks.iter().all(|joined| joined.network != network.id) {
            return Err(Rejection::Precondition(format!(
                "service {name} is not on network {network_name}: use `meshctl service update \
                 --network-add {network_name} {name}`"
            )));
        }
        Ok(service.id)
    }

    /// Rejects ports that are already in use on the node. Returns whether the spec has any ports.
    fn check_ports(
        &self,
        node: NodeId,
        id: TaskId,
        spec: &AttachmentSpec,
    ) -> Result<bool, Rejection> {
        let ports = spec.ports();
        if ports.is_empty() {
            return Ok(false);
        }
        if !spec.way_out {
            return Err(Rejection::Invalid(format!(
                "{} cannot have ports: ports need gw0, which is not added to a namespace that \
                 already has a default route",
                spec.name
            )));
        }
        let held = self.attachments.get(&id).map(|old| old.spec.ports()).unwrap_or_default();
        if uses_sctp(&ports) && !uses_sctp(&held) {
            self.check_sctp()?;
        }
        let mut own = BTreeSet::new();
        for port in &ports {
            let key @ (protocol, number) = port.key();
            let tasks = self.tasks.with_port(key).filter(|task| task.node == Some(node));
            let task = || tasks.min_by_key(|task| task.id);
            let other = self.attachments.with_port(key).find(|o| o.node == node && o.id != id);
            let user = (!own.insert(key)).then(|| "another of its own mappings".to_owned());
            let user = user.or_else(|| {
                let user = reserved(self, key).map(|subject| format!("mesh itself for {subject}"));
                user.or_else(|| Some(format!("service {}", self.mesh_owner(key, None)?.spec.name)))
                    .or_else(|| Some(format!("task {}", task()?.name())))
                    .or_else(|| Some(format!("container {}", other?.spec.name)))
                    .filter(|_| !held.contains(port))
            });
            if let Some(user) = user {
                return Err(Rejection::Exists(format!(
                    "port {number}/{protocol} of node {} is already in use by {user}: choose \
                     another",
                    self.node_name(node)
                )));
            }
        }
        Ok(true)
    }

    /// Rejects publishing a port on all nodes if an attachment uses it on any node.
    pub(super) fn check_not_attached(&self, key: PortKey) -> Result<(), Rejection> {
        let Some(owner) = self.attachments.with_port(key).next() else { return Ok(()) };
        Err(Rejection::Invalid(format!(
            "port '{}' is already in use by container {} on node {}: publish another",
            key.1,
            owner.spec.name,
            self.node_name(owner.node)
        )))
    }

    /// Chooses an interface's lease. For each of the network's address families, it uses the
    /// `requested` address if there is one, and otherwise a free address.
    fn choose_interface(
        &self,
        network: &Network,
        endpoint: EndpointId,
        kind: InterfaceKind,
        requested: &[IpAddr],
    ) -> Result<EndpointLease, Rejection> {
        network.interface(endpoint, kind, |family| {
            let requested =
                requested.iter().copied().find(|address| Family::of(*address) == family);
            self.choose_address(network, family, requested)
        })
    }

    /// The requested address, or any free address if none was requested.
    pub(super) fn choose_address(
        &self,
        network: &Network,
        family: Family,
        requested: Option<IpAddr>,
    ) -> Result<IpAddr, Rejection> {
        let name = &network.spec.name;
        let Some(address) = requested else {
            return self.endpoint_address(network, family).ok_or_else(|| {
                let full = network.exhausted_message(family);
                Rejection::Exhausted(format!("{full}; free some, or use a larger subnet"))
            });
        };
        let holder = match network.leases.get(&address) {
            None => return Ok(address),
            Some(Holder::Gateway) => "the gateway",
            Some(Holder::Vip(_)) => "a service's VIP",
            Some(Holder::Endpoint(..)) => "a task or a container",
            Some(Holder::Auxiliary) => "an --aux-address",
        };
        Err(Rejection::Exists(format!(
            "address {address} on network {name} is taken by {holder}: choose another"
        )))
    }
}

/// The addresses that an interface asks for, at most one of each family. An IPv6 address may be in
/// either `address` or `address6`.
fn requested_addresses(network: &Network, interface: &Interface) -> Result<Vec<IpAddr>, Rejection> {
    let name = &network.spec.name;
    let mut requested: Vec<IpAddr> =
        interface.address.into_iter().chain(interface.address6.map(IpAddr::V6)).collect();
    requested.dedup();
    if let [first @ IpAddr::V6(_), second] = requested[..] {
        return Err(Rejection::Invalid(format!(
            "an interface has one IPv6 address on network {name}: give {first} or {second}"
        )));
    }
    let is_host = |address| network.subnets().any(|subnet| subnets::is_host(address, subnet.range));
    if let Some(address) = requested.iter().find(|address| !is_host(**address)) {
        let all: Vec<String> = network.subnets().map(|subnet| subnet.range.to_string()).collect();
        return Err(Rejection::Invalid(format!(
            "{address} is not a host address of network {name}: choose one in {}",
            all.join(" or ")
        )));
    }
    Ok(requested)
}

/// Validates the parts of an attachment's spec that can be checked without the store.
fn check(spec: &AttachmentSpec, ports_max: usize) -> Result<(), Rejection> {
    let check_limit = |count: usize, max: usize, subject: &str| match count <= max {
        true => Ok(()),
        false => Err(Rejection::Invalid(format!("{count} {subject} are too many: at most {max}"))),
    };
    check_limit(spec.container.len(), CONTAINER_MAX, "characters of a container's id")?;
    check_limit(spec.interfaces.len(), Attachment::INTERFACES_MAX, "networks of a namespace")?;
    if spec.interfaces.is_empty() {
        return Err(Rejection::Invalid("an attachment needs a network".into()));
    }
    for name in spec.interfaces.iter().filter_map(|interface| interface.dotted_hostname.as_ref()) {
        mesh_types::zone::host_name(name).map_err(Rejection::Invalid)?;
    }
    let (mut ifnames, mut networks) = (BTreeSet::from(["lo", "gw0"]), BTreeSet::new());
    for Interface { ifname, network, aliases, ports, bindings, mac, .. } in &spec.interfaces {
        mac.map(Mac::for_interface).transpose().map_err(Rejection::Invalid)?;
        check_limit(aliases.len(), Attachment::ALIASES_MAX, "aliases")?;
        check_limit(ports.len(), ports_max, "ports")?;
        check_limit(bindings.0.len(), Attachment::PORTS_MAX, "addresses of ports")?;
        check_limit(ifname.len(), 15, "characters of an interface's name")?;
        for name in aliases.iter().chain([&spec.name]) {
            check_limit(name.len(), NAME_MAX, "characters of a name")?;
            // Reject dots in DNS names. Any node may create attachments, and could otherwise
            // impersonate a service (`web.app`). A host name cannot, as it is searched last.
            if name.contains('.') || names::check(name).is_err() {
                return Err(Rejection::Invalid(format!(
                    "`{name}` is not a valid name for DNS: use letters, digits, `-` and `_` \
                     without dots, and begin and end with a letter or digit"
                )));
            }
        }
        if !ifnames.insert(ifname) {
            let message = format!("the interface name {ifname} is taken: choose another");
            return Err(Rejection::Exists(message));
        }
        if !networks.insert(network.to_ascii_lowercase()) {
            return Err(Rejection::Exists(format!(
                "{} is already on network {network}, and can have only one interface there",
                spec.name
            )));
        }
        if ports.iter().any(|port| port.published == 0 || port.target == 0) {
            return Err(Rejection::Invalid("port 0 cannot be mapped: use 1 to 65535".into()));
        }
        if let Some(error) = ports.iter().find_map(sctp_error) {
            return Err(Rejection::Invalid(error));
        }
    }
    Ok(())
}

#[cfg(test)]
#[path = "attachments_tests.rs"]
mod tests;
