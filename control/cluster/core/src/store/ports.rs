//! Ports that a service publishes on all nodes: choosing free numbers, and refusing those that
//! another service or mesh itself uses.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use mesh_types::{
    Protocol, ServiceId,
    binding::Bindings,
    record::NodeRecord,
    spec::{PortSpec, ServiceSpec},
};

use super::{LEASED_PORTS, MORE_LEASED_PORTS, Store, table::PortKey};
use crate::{
    command::Rejection,
    level::Level,
    model::{NodeDescription, Service},
};

impl Store {
    /// Returns the service's published ports, choosing a number for each port that `spec` leaves
    /// open. In an update, such a port keeps the number that was chosen for it before (in `old`).
    pub(super) fn choose_ports(
        &self,
        id: ServiceId,
        (spec, bindings): (&ServiceSpec, &Bindings),
        old: &[PortSpec],
    ) -> Result<Vec<PortSpec>, Rejection> {
        self.check_host_ports(id, spec)?;
        if spec.ports.is_empty() {
            return Ok(Vec::new());
        }
        let before: BTreeSet<_> = old.iter().map(PortSpec::key).collect();
        let shared = self.shared_ports(id, &spec.ports, bindings)?;
        let mut ports = spec.ports.clone();
        let mut own = BTreeSet::new();
        let other_owner = |key: PortKey| {
            let owner = self.services.with_port(key).find(|service| service.id != id);
            owner.or_else(|| self.other_host_port_holder(id, key))
        };
        for port in ports.iter().filter(|port| port.published != 0) {
            let key = (port.protocol, port.published);
            // An update may keep a port that the service already publishes, even if the port now
            // conflicts. For example, a node that joined later may use it as its ESP port. Release
            // 1 rejects such an update, and all managers must agree, so this exception applies only
            // once no manager runs release 1.
            let is_unchanged = self.level > Level::FIRST && before.contains(&key);
            if let Some(purpose) = reserved(self, key).filter(|_| !is_unchanged) {
                return Err(Rejection::Invalid(format!(
                    "port '{}/{}' is used by mesh itself for {purpose} and cannot be published",
                    port.published, port.protocol
                )));
            }
            let is_shared = shared.contains(&key);
            if !is_shared {
                self.check_not_on_mesh(id, key)?;
            }
            self.check_not_attached(key)?;
            if let Some(owner) = other_owner(key).filter(|_| !is_unchanged && !is_shared) {
                return Err(Rejection::Invalid(format!(
                    "port '{}' is already in use by service '{}' ({}) as a host-published port",
                    port.published, owner.spec.name, owner.id
                )));
            }
            if !own.insert(key) {
                return Err(Rejection::Invalid(format!(
                    "EndpointSpec: duplicate published ports provided: {}/{}",
                    port.published, port.protocol
                )));
            }
        }
        own.extend(spec.task.host_ports.iter().map(PortSpec::key));
        let requested_before = self.services.get(&id).map_or(&[][..], |old| &old.spec.ports);
        let mut leased_before = leased_by_target(old, requested_before);
        let more = (self.level >= Level::from(3)).then_some(MORE_LEASED_PORTS);
        let lowest = *more.as_ref().unwrap_or(&LEASED_PORTS).start();
        // A service may ask for thousands of ports, so each search for a free number continues
        // where the previous one ended. That misses nothing, because no number is freed during this
        // loop.
        let mut unused = BTreeMap::new();
        for port in ports.iter_mut().filter(|port| port.published == 0) {
            let protocol = port.protocol;
            let is_free = |key: PortKey| {
                let attached = self.attachments.with_port(key).next().is_some();
                !own.contains(&key) && other_owner(key).is_none() && !attached
            };
            let previous = leased_before.get_mut(&(protocol, port.target)).and_then(|numbers| {
                std::iter::from_fn(|| numbers.pop_front())
                    .find(|number| is_free((protocol, *number)))
            });
            // Managers of releases before feature level 3 do not skip the ports that mesh itself
            // uses. All managers must choose the same port, so skip those ports only once the whole
            // cluster is at level 3.
            let is_usable = |key: PortKey| {
                is_free(key) && (self.level < Level::from(3) || reserved(self, key).is_none())
            };
            let numbers = unused.entry(protocol).or_insert_with(|| {
                let ranges = std::iter::once(LEASED_PORTS).chain(more.clone());
                ranges.flat_map(move |range| self.services.unused_ports(protocol, range, id))
            });
            let chosen = previous.or_else(|| numbers.find(|number| is_usable((protocol, *number))));
            port.published = chosen.ok_or_else(|| {
                Rejection::Exhausted(format!(
                    "no free {protocol} port is left in {lowest}-{}: publish one outside of it",
                    LEASED_PORTS.end()
                ))
            })?;
            own.insert(port.key());
        }
        Ok(ports)
    }

    /// Rejects a port that another service publishes on all nodes.
    pub(super) fn check_not_on_mesh(&self, id: ServiceId, key: PortKey) -> Result<(), Rejection> {
        let Some(owner) = self.mesh_owner(key, Some(id)) else { return Ok(()) };
        Err(Rejection::Invalid(format!(
            "port '{}' is already in use by service '{}' ({}) as an ingress port",
            key.1, owner.spec.name, owner.id
        )))
    }

    /// The service that publishes a port on all nodes.
    pub(super) fn mesh_owner(&self, key: PortKey, except: Option<ServiceId>) -> Option<&Service> {
        let mut owners = self.services.with_port(key).filter(|owner| Some(owner.id) != except);
        // The port is in one of the owner's two lists, and the longer may have thousands.
        let has = |ports: &[PortSpec]| ports.iter().any(|port| port.key() == key);
        owners.find(|Service { ports, spec, .. }| match ports.len() < spec.task.host_ports.len() {
            true => has(ports),
            false => !has(&spec.task.host_ports),
        })
    }
}

/// Returns the published port numbers that a service may keep in an update, keyed by protocol and
/// target port. They are reused for ports to which the new spec gives no number.
///
/// `old` holds the ports that the service has published so far. `requested` holds them as the old
/// spec listed them, before the cluster filled in numbers.
fn leased_by_target(old: &[PortSpec], requested: &[PortSpec]) -> BTreeMap<PortKey, VecDeque<u16>> {
    let requested: BTreeSet<&PortSpec> = requested.iter().collect();
    let mut leased: BTreeMap<PortKey, VecDeque<u16>> = BTreeMap::new();
    for port in old {
        if LEASED_PORTS.contains(&port.published) || !requested.contains(&port) {
            leased.entry((port.protocol, port.target)).or_default().push_back(port.published);
        }
    }
    leased
}

impl Store {
    /// The gossip port, which all nodes have in common.
    #[must_use]
    pub fn gossip_port(&self) -> u16 {
        self.nodes.values().next().map(|node| node.description.gossip_port).unwrap_or_default().0
    }
}

/// VXLAN's UDP port inside ESP, used by encrypted networks. It cannot be published, because nodes
/// drop unencrypted packets to this port.
pub(super) const ESP_INNER_PORT: u16 = 4790;

/// The UDP port on which a node receives packets of encrypted networks. If the node reports no
/// port, the default is assumed, since the node may still be listening there.
pub(super) fn esp_port(node: &NodeDescription) -> u16 {
    node.esp_port.unwrap_or(NodeRecord::ESP_PORT)
}

/// If mesh itself uses this port on the nodes, returns what for. Such a port must not be published:
/// the routing mesh sees packets before the host does, so it would divert mesh's own traffic to the
/// service.
pub(super) fn reserved(store: &Store, key: (Protocol, u16)) -> Option<&'static str> {
    let data = store.cluster.as_ref().map_or(4789, |cluster| cluster.spec.data_path_port);
    match key {
        (Protocol::Tcp, 2377) => Some("its managers"),
        // A manager may listen on a port other than 2377, but release 1 does not reserve such
        // ports. All managers must reach the same decision, so reserve them only once no manager
        // runs release 1.
        (Protocol::Tcp, port) if store.level > Level::FIRST && is_manager_port(store, port) => {
            Some("its managers")
        }
        (Protocol::Tcp | Protocol::Udp, port) if port == store.gossip_port() => Some("membership"),
        (Protocol::Udp, port) if port == data => Some("its tunnels"),
        (Protocol::Udp, port) if port == ESP_INNER_PORT || is_esp_port(store, port) => {
            Some("encrypted networks")
        }
        _ => None,
    }
}

fn is_manager_port(store: &Store, port: u16) -> bool {
    store.nodes.values().any(|node| node.address.port() == port)
}

fn is_esp_port(store: &Store, port: u16) -> bool {
    store.nodes.values().any(|node| esp_port(&node.description) == port)
}
