//! Makes records that use no optional feature, for programs that bring their own control plane.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::{EndpointRecord, EndpointState, NO_SERVICE, NetworkRecord, NodeRecord, ServiceRecord};
use crate::{
    EndpointId, Mtu, NetworkId, NodeId, NodeNumber, ServiceId, TaskId, Vni, task::InterfaceSpec,
    traffic::Identity,
};

impl NodeRecord {
    /// A node that all others reach at `address`, on the default ports. Its id and its name follow
    /// from its number.
    #[must_use]
    pub fn new(number: NodeNumber, address: IpAddr) -> Self {
        Self {
            id: NodeId::from_bits(number.get().into()),
            number,
            name: format!("node-{number}"),
            vtep: address,
            address,
            manager: false,
            esp_port: Self::ESP_PORT,
            gossip_port: Default::default(),
            lost: false,
            drained: false,
            shares_watching: false,
            in_zone: None,
            nat: None,
            ipv6: true,
            labels: Default::default(),
        }
    }
}

impl NetworkRecord {
    /// An encrypted overlay. Its id and its name follow from its VNI. `gateway` is an address of
    /// the subnet that no endpoint or service has.
    #[must_use]
    pub fn new(vni: Vni, subnet: IpNetwork, gateway: IpAddr) -> Self {
        Self {
            id: NetworkId::from_bits(vni.get().into()),
            name: format!("network-{vni}"),
            vni,
            subnet,
            gateway,
            more_subnets: Vec::new(),
            publish_ipv6: false,
            floating: Default::default(),
            routed: Default::default(),
            dns_names: Default::default(),
            egress: Default::default(),
            routes: Default::default(),
            multicast: None,
            mtu: None,
            internal: false,
            ingress: false,
            encrypted: true,
            rotated: None,
            local: None,
        }
    }
}

impl ServiceRecord {
    /// A service on one network, without a VIP or ports. Its name is its id.
    #[must_use]
    pub fn new(network: NetworkId, id: ServiceId) -> Self {
        Self {
            network,
            id,
            name: id.to_string(),
            aliases: Vec::new(),
            mode: Default::default(),
            vip: None,
            vip6: None,
            ports: Vec::new(),
            bindings: Default::default(),
            idle: false,
            balancing: Default::default(),
            stack: None,
            private_aliases: None,
        }
    }
}

impl EndpointRecord {
    /// A ready endpoint of a task that belongs to no service.
    #[must_use]
    pub fn new(
        network: NetworkId,
        id: EndpointId,
        node: NodeNumber,
        task: TaskId,
        address: IpAddr,
    ) -> Self {
        Self {
            id,
            network,
            node,
            address,
            address6: None,
            task,
            task_name: task.to_string(),
            service: NO_SERVICE,
            state: EndpointState::Ready,
            host_ports: Vec::new(),
            bindings: Default::default(),
            aliases: Vec::new(),
            hostname: None,
            dotted_hostname: None,
            last_resort: false,
        }
    }

    /// An interface with this endpoint's primary address, on a node whose uplink has the MTU
    /// `underlay`. On the ingress network it has the default route, which replies to outside
    /// clients need. Returns `None` if no subnet of the overlay `network` has the address.
    #[must_use]
    pub fn interface(
        &self,
        ifname: &str,
        network: &NetworkRecord,
        underlay: Mtu,
    ) -> Option<InterfaceSpec> {
        let subnet = network.subnets().find(|subnet| subnet.range.contains(self.address))?;
        let largest = underlay.inside_vxlan(false);

        Some(InterfaceSpec {
            endpoint: self.id,
            ifname: ifname.to_owned(),
            address: IpNetwork::new(self.address, subnet.range.prefix()).ok()?,
            address6: None,
            vni: Some(network.vni),
            gateway: subnet.gateway,
            default_route: network.ingress,
            owns_route: false,
            loose_rp_filter: false,
            bandwidth: Default::default(),
            link_use: Default::default(),
            parent: None,
            mtu: network.mtu.map_or(largest, |mtu| mtu.min(largest)),
            fixed_mac: None,
            ipv6_disabled: false,
            identity: Identity::of_task(self.service, self.task),
        })
    }
}
