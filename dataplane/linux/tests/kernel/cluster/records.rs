//! The records with which a cluster starts.

use mesh_net_types::{
    ids::NodeId,
    net::Protocol,
    record::{NetworkRecord, NodeRecord, Record, RecordSet, ServiceRecord},
    spec::{EndpointMode, PortSpec},
};

use super::{INGRESS_VNI, Mode, OVERLAY_VNI, VIP, tunnel_end, vtep};
use crate::node::{INGRESS, OVERLAY, WEB, node, vni};

/// Builds the records for one node per mode, two networks, and the service `web`. The service has a
/// VIP and publishes the ports 8080 and 8081. No server listens behind 8081.
pub(super) fn initial(modes: &[Mode]) -> RecordSet {
    let encrypted = modes.iter().any(|mode| mode.encryption.is_enabled());
    let mut set = RecordSet::default();
    for (number, mode) in (1..).zip(modes) {
        set.insert(Record::Node(NodeRecord {
            id: NodeId::from_bits(number.into()),
            number: node(number),
            name: format!("n{number}"),
            vtep: tunnel_end(number, mode.encryption),
            address: vtep(number).into(),
            manager: false,
            esp_port: NodeRecord::ESP_PORT,
            gossip_port: Default::default(),
            lost: false,
            drained: false,
            shares_watching: false,
            in_zone: None,
            nat: None,
            ipv6: true,
            labels: Default::default(),
        }));
    }
    for (id, name, number, subnet, gateway, ingress) in [
        (OVERLAY, "app", OVERLAY_VNI, "10.0.0.0/24", "10.0.0.254", false),
        (INGRESS, "ingress", INGRESS_VNI, "10.255.0.0/24", "10.255.0.254", true),
    ] {
        set.insert(Record::Network(NetworkRecord {
            id,
            name: name.to_owned(),
            vni: vni(number.into()),
            subnet: subnet.parse().unwrap(),
            gateway: gateway.parse().unwrap(),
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
            ingress,
            encrypted,
            rotated: None,
            local: None,
        }));
    }
    let port = |protocol, published, target| PortSpec { protocol, target, published };
    let ports = vec![
        port(Protocol::Tcp, 8080, 80),
        port(Protocol::Udp, 8080, 80),
        port(Protocol::Tcp, 8081, 81),
        port(Protocol::Udp, 8081, 81),
    ];
    for (network, vip, ports) in [(OVERLAY, Some(VIP.into()), vec![]), (INGRESS, None, ports)] {
        set.insert(Record::Service(ServiceRecord {
            network,
            id: WEB,
            name: "web".to_owned(),
            aliases: Vec::new(),
            mode: EndpointMode::Vip,
            vip,
            vip6: None,
            bindings: Default::default(),
            ports,
            idle: true,
            balancing: Default::default(),
            stack: None,
            private_aliases: None,
        }));
    }
    set
}
