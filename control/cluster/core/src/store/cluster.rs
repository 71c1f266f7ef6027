//! The cluster object, which is created once, together with the ingress network and the first
//! manager.

use std::collections::BTreeMap;

use mesh_types::{EndpointId, NodeNumber, Revision, Vni, spec::NetworkSpec};

use super::{
    ApplyContext, Store,
    nodes::node_of,
    ports::{ESP_INNER_PORT, esp_port},
};
use crate::{
    command::{InitCluster, NewNode, Outcome, Rejection},
    model::{Cluster, ClusterSpec, GatewayRange, GossipKeys, Role},
};

impl Store {
    pub(super) fn init(
        &mut self,
        at: ApplyContext,
        init: &InitCluster,
    ) -> Result<Outcome, Rejection> {
        if self.cluster.is_some() {
            // Docker's clients recognise this wording.
            return Err(Rejection::Precondition(
                "This node is already part of a swarm. Use \"docker swarm leave\" to leave this \
                 swarm and join another one."
                    .into(),
            ));
        }
        check_spec(init)?;
        if init.first.spec.role != Role::Manager {
            return Err(Rejection::Invalid("the first node must be a manager".into()));
        }
        let cluster = Cluster {
            id: init.id,
            meta: at.new_meta(),
            spec: init.spec.clone(),
            ca_cert_pem: init.ca_cert_pem.clone(),
            ca_key_pem: init.ca_key_pem.clone(),
            worker_secret: init.worker_secret,
            manager_secret: init.manager_secret,
            ca_id: None,
            ca_rotation: None,
            ca_forced: 0,
            gossip_key: init.gossip_key,
            gossip_epoch: GossipKeys::first(),
            gossip_next: None,
            next_endpoint: EndpointId::MIN,
            next_node: NodeNumber::MIN,
            next_vni: Vni::MIN,
            removed_managers: Vec::new(),
            unlock_key: None,
            recovered: None,
        };
        // Creating the ingress network fails if no subnet is available for it. Build the cluster in
        // a separate store, so that such a failure leaves `self` unchanged.
        let mut store = Self {
            revision: at.revision,
            level: self.level,
            cluster: Some(cluster),
            ..Self::default()
        };
        let mut first = node_of(at, &init.first, NodeNumber::MIN);
        first.description.gateway_range = store.gateway_range_for(&init.first)?;
        store.nodes.insert(first.id, first);
        if let Some(cluster) = &mut store.cluster {
            cluster.next_node = NodeNumber::MIN.next().unwrap_or(NodeNumber::MAX);
        }
        store.create_network(at, init.ingress, &ingress_spec(init.ingress_encrypted))?;
        *self = store;
        Ok(Outcome::Node(NodeNumber::MIN))
    }

    /// The address range that a joining node will use for its tasks' gateway interfaces (`gw0`).
    pub(super) fn gateway_range_for(&self, new: &NewNode) -> Result<GatewayRange, Rejection> {
        let chosen = self.cluster.as_ref().and_then(|cluster| cluster.spec.gateway_range);
        let Some(range) = chosen.filter(|_| new.description.level.takes_gateway_range()) else {
            return Ok(GatewayRange::default());
        };
        // Nodes route the gateway range to their own tasks, so they could not reach a node whose
        // address lies inside it.
        match [new.address.ip(), new.vtep].into_iter().find(|ip| range.subnet().contains(*ip)) {
            None => Ok(range),
            Some(address) => Err(Rejection::Precondition(format!(
                "address {address} lies in this cluster's gateway range {range}, which nodes \
                 route to their own tasks: give another --advertise-addr, or create the cluster \
                 with another `meshctl swarm init --gateway-range`"
            ))),
        }
    }

    pub(super) fn update_cluster(
        &mut self,
        at: ApplyContext,
        version: Revision,
        spec: &ClusterSpec,
    ) -> Result<Outcome, Rejection> {
        let Some(cluster) = &self.cluster else { return Ok(Outcome::Done) };
        if cluster.meta.version != version {
            return Err(Rejection::OutOfSequence);
        }
        let immutable =
            |spec: &ClusterSpec| (spec.address_pools.clone(), spec.subnet_len, spec.data_path_port);
        if immutable(&cluster.spec) != immutable(spec) {
            return Err(Rejection::Invalid(
                "address pools and the data path port are chosen when a cluster is created, and \
                 cannot be changed"
                    .into(),
            ));
        }
        if cluster.spec.gateway_range != spec.gateway_range {
            return Err(Rejection::Invalid(
                "the gateway range is chosen when a cluster is created, and cannot be changed"
                    .into(),
            ));
        }
        check_encryption(spec)?;
        self.check_publish_ipv6(spec)?;
        if self.level.has_floating_addresses() {
            self.check_address_pool(spec)?;
        }
        // Nodes learn `publish_ipv6` from the ingress network's record, so mark that network as
        // changed. That record also says which outgoing addresses are in the pool.
        let ipv6_changed = cluster.spec.publish_ipv6 != spec.publish_ipv6;
        let ingress = self.ingress().filter(|ingress| ipv6_changed || !ingress.egress.is_empty());
        let ingress = ingress.map(|network| network.id);
        if let Some(ingress) = ingress.and_then(|id| self.networks.get_mut(&id)) {
            at.touch(&mut ingress.meta);
        }
        if let Some(cluster) = &mut self.cluster {
            cluster.spec = spec.clone();
            at.touch(&mut cluster.meta);
        }
        Ok(Outcome::Done)
    }

    pub(super) fn rotate_token(
        &mut self,
        at: ApplyContext,
        role: Role,
        secret: [u8; 16],
    ) -> Result<Outcome, Rejection> {
        self.join_tokens.retain(|_, token| token.role != role);
        if let Some(cluster) = &mut self.cluster {
            match role {
                Role::Worker => cluster.worker_secret = secret,
                Role::Manager => cluster.manager_secret = secret,
            }
            at.touch(&mut cluster.meta);
        }
        Ok(Outcome::Done)
    }
}

fn ingress_spec(encrypted: bool) -> NetworkSpec {
    NetworkSpec {
        name: "ingress".into(),
        labels: BTreeMap::new(),
        subnet: None,
        gateway: None,
        ip_range: None,
        ipv6: None,
        aux_addresses: Default::default(),
        mtu: None,
        attachable: false,
        internal: false,
        ingress: true,
        options: BTreeMap::new(),
        encrypted,
    }
}

fn check_encryption(spec: &ClusterSpec) -> Result<(), Rejection> {
    if spec.encryption.rotate_secs == 0 {
        return Err(Rejection::Invalid("keys must be valid for at least a second".into()));
    }
    Ok(())
}

/// If mesh already uses the UDP port `port` on `node`, returns what it is used for, worded for an
/// error message.
fn port_user(port: u16, node: &NewNode) -> Option<&'static str> {
    match port {
        _ if port == node.description.gossip_port.0 => Some("membership"),
        ESP_INNER_PORT => Some("the tunnels inside encrypted packets"),
        _ if port == esp_port(&node.description) => Some("encrypted networks (--esp-port)"),
        _ => None,
    }
}

fn check_spec(init: &InitCluster) -> Result<(), Rejection> {
    let spec = &init.spec;
    if !(1024..=49151).contains(&spec.data_path_port) {
        return Err(Rejection::Invalid(format!(
            "data path port {} is out of range 1024..=49151",
            spec.data_path_port
        )));
    }
    if let Some(user) = port_user(spec.data_path_port, &init.first) {
        return Err(Rejection::Invalid(format!(
            "UDP port {} is reserved for {user}: choose another for clear networks with \
             --data-path-port",
            spec.data_path_port
        )));
    }
    check_encryption(spec)?;
    if let Some(range) = spec.gateway_range {
        range.check(spec, &init.first.description).map_err(Rejection::Invalid)?;
    }
    if spec.address_pools.is_empty() {
        return Err(Rejection::Invalid("at least one address pool is needed".into()));
    }
    for pool in &spec.address_pools {
        // A subnet needs at least two host bits to hold a gateway and a task.
        let longest = if pool.is_ipv4() { 30 } else { 126 };
        if !(pool.prefix()..=longest).contains(&spec.subnet_len) {
            return Err(Rejection::Invalid(format!(
                "a subnet of /{} does not fit address pool {pool}: choose a mask length between \
                 {} and {longest}",
                spec.subnet_len,
                pool.prefix()
            )));
        }
    }
    Ok(())
}
