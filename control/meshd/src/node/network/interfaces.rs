//! Converts a task's leases to interface specs, with the records of their networks.

use std::net::IpAddr;

use anyhow::{Context, Result};
use mesh_control::model::GatewayRange;
use mesh_types::{
    net::Mtu,
    record::{NetworkRecord, RecordSet},
    task::{EndpointLease, InterfaceKind, InterfaceSpec, LinkUse, TaskAssignment},
    traffic::Identity,
};

/// The gateway of the network's subnet that has this address.
pub(crate) fn gateway_in(network: &NetworkRecord, address: IpAddr) -> Option<IpAddr> {
    network.subnets().find(|subnet| subnet.range.contains(address)).map(|subnet| subnet.gateway)
}

fn network_of<'a>(lease: &EndpointLease, records: &'a RecordSet) -> Option<&'a NetworkRecord> {
    records.networks.get(&lease.kind.network()?)
}

/// The gateway of a lease's primary address. Returns `None` while the records lack its subnet.
fn gateway(lease: &EndpointLease, records: &RecordSet) -> Option<IpAddr> {
    match lease.kind {
        InterfaceKind::LocalGateway => Some(GatewayRange::gateway_of(lease.address)),
        InterfaceKind::Overlay { .. }
        | InterfaceKind::IngressGateway { .. }
        | InterfaceKind::Local { .. } => {
            gateway_in(network_of(lease, records)?, lease.address.ip())
        }
    }
}

/// Whether this node has received the network and subnet of each of the task's leases. [`specs`]
/// fails without them.
pub(crate) fn are_known(task: &TaskAssignment, records: &RecordSet) -> bool {
    task.leases.iter().all(|lease| gateway(lease, records).is_some())
}

/// Whether the task can send IPv6 packets out of the cluster's networks.
pub(crate) fn has_ipv6_egress(task: &TaskAssignment, records: &RecordSet) -> bool {
    task.leases.iter().any(|lease| {
        lease.addresses().any(|address| address.is_ipv6())
            && network_of(lease, records).is_some_and(|network| !network.internal)
    })
}

/// Returns the lease of the interface that has the task's default route.
///
/// That is the gateway interface `gw0` if the task has one. Otherwise it is the first interface on
/// a local network, skipping internal networks.
pub(super) fn default_route_lease<'a>(
    task: &'a TaskAssignment,
    records: &RecordSet,
) -> Option<&'a EndpointLease> {
    let is_open = |lease: &&EndpointLease| {
        network_of(lease, records).is_some_and(|network| network.is_local() && !network.internal)
    };
    let gateway = task.leases.iter().find(|lease| lease.kind.is_gateway());
    gateway.or_else(|| task.leases.iter().find(is_open))
}

fn link_use(task: &TaskAssignment) -> LinkUse {
    match task.standalone.as_ref().is_some_and(|it| it.open_links) {
        false => LinkUse::Plain,
        true if task.spec.container.administers_network() => LinkUse::Routing,
        true => LinkUse::Open,
    }
}

/// Returns one spec for each of the task's leases, in the same order.
pub(crate) fn specs(
    task: &TaskAssignment,
    records: &RecordSet,
    underlay: Mtu,
) -> Result<Vec<InterfaceSpec>> {
    // Assume VXLAN over IPv4, which has the least overhead of all tunnels and so gives the largest
    // MTU. The data plane accounts for the larger overhead of other tunnels.
    let inside = underlay.inside_vxlan(false);
    let default_route_lease = default_route_lease(task, records);
    let spec = |lease: &EndpointLease| -> Result<InterfaceSpec> {
        let network = network_of(lease, records);
        let unknown = || format!("this node knows no network with the address {}", lease.address);
        Ok(InterfaceSpec {
            endpoint: lease.endpoint,
            ifname: lease.ifname(),
            address: lease.address,
            address6: lease.address6,
            vni: network.map(|n| n.vni),
            gateway: gateway(lease, records).with_context(unknown)?,
            default_route: default_route_lease == Some(lease),
            owns_route: task.standalone.is_some(),
            loose_rp_filter: task.spec.container.has_loose_rp_filter(),
            bandwidth: task.bandwidth,
            link_use: link_use(task),
            parent: network.and_then(NetworkRecord::parent).cloned(),
            mtu: match (lease.kind, network.and_then(|n| n.mtu)) {
                (InterfaceKind::Local { .. }, mtu) => mtu.unwrap_or(Mtu::ETHERNET),
                (_, mtu) => mtu.map_or(inside, |mtu| mtu.min(inside)),
            },
            fixed_mac: lease.fixed_mac,
            ipv6_disabled: task.spec.container.ipv6_disabled_by(&lease.ifname()).is_some(),
            identity: Identity::of_task(task.service, task.id),
        })
    };
    task.leases.iter().map(spec).collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use mesh_types::{
        EndpointId, NetworkId, Vni,
        fixtures::assignment,
        record::{LocalOptions, Record, Subnet},
        spec::TaskSpec,
    };

    use super::*;

    pub(in crate::node) const NETWORK: NetworkId = NetworkId::from_bits(1);

    /// Builds a record set with one network. `subnets` gives its subnets as `(range, gateway)`
    /// pairs.
    pub(in crate::node) fn records(subnets: &[(&str, &str)]) -> RecordSet {
        let mut subnets = subnets.iter().map(|(range, gateway)| Subnet {
            range: range.parse().unwrap(),
            gateway: gateway.parse().unwrap(),
        });
        let first = subnets.next().unwrap();
        let mut records = RecordSet::default();
        records.insert(Record::Network(NetworkRecord {
            id: NETWORK,
            name: "app".into(),
            vni: Vni::MIN,
            subnet: first.range,
            gateway: first.gateway,
            more_subnets: subnets.collect(),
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
            encrypted: false,
            rotated: None,
            local: None,
        }));
        records
    }

    /// A task with one lease on the network that `records` creates.
    pub(in crate::node) fn task(address: &str, address6: Option<&str>) -> TaskAssignment {
        let lease = EndpointLease {
            endpoint: EndpointId::MIN,
            kind: InterfaceKind::Overlay { network: NETWORK, index: 0 },
            address: address.parse().unwrap(),
            address6: address6.map(|address| address.parse().unwrap()),
            name: None,
            fixed_mac: None,
        };
        TaskAssignment { leases: vec![lease], ..assignment(1, TaskSpec::default()) }
    }

    #[test]
    fn the_default_route_takes_a_gw0_or_else_the_first_open_local_network() {
        let mut records = records(&[("172.18.0.0/16", "172.18.0.1")]);
        let mut task = task("172.18.0.2/16", None);
        let (model, lease) = (records.networks[&NETWORK].clone(), task.leases.remove(0));
        for index in 0..3 {
            let (id, local) = (NetworkId::from_bits(index.into()), Some(LocalOptions::default()));
            let network = NetworkRecord { id, local, internal: index == 0, ..model.clone() };
            records.insert(Record::Network(network));
            let kind = InterfaceKind::Local { network: id, index };
            task.leases.push(EndpointLease { kind, ..lease.clone() });
        }
        let default_routes = |task: &TaskAssignment| -> Vec<_> {
            let all = specs(task, &records, Mtu::ETHERNET).unwrap().into_iter();
            all.filter(|it| it.default_route).map(|it| (it.ifname, it.mtu.get())).collect()
        };
        assert_eq!(default_routes(&task), [("eth1".to_owned(), 1500)]);
        task.leases.push(EndpointLease { kind: InterfaceKind::LocalGateway, ..lease });
        assert_eq!(default_routes(&task), [("gw0".to_owned(), 1450)]);
    }

    #[test]
    fn a_lease_in_a_grown_subnet_waits_for_it_and_gets_its_gateway() {
        let subnets =
            [("10.0.1.0/24", "10.0.1.254"), ("fd00::/64", "fd00::1"), ("10.0.7.0/24", "10.0.7.1")];
        let task = task("10.0.7.5/24", Some("fd00::5/64"));
        assert!(!are_known(&task, &RecordSet::default()));
        assert!(!are_known(&task, &records(&subnets[..2])));
        assert!(are_known(&task, &records(&subnets)));
        let spec = specs(&task, &records(&subnets), Mtu::ETHERNET).unwrap().remove(0);
        assert_eq!(spec.gateway.to_string(), "10.0.7.1");
        assert_eq!(spec.address6, task.leases[0].address6);
    }

    #[test]
    fn the_sysctl_that_disables_ipv6_reaches_the_data_plane() {
        let records = records(&[("10.0.1.0/24", "10.0.1.1")]);
        for (link, value, expected) in [("all", "1", true), ("all", "0", false), ("lo", "1", false)]
        {
            let mut task = task("10.0.1.5/24", None);
            let name = format!("net.ipv6.conf.{link}.disable_ipv6");
            task.spec.container.sysctls.insert(name, value.to_owned());
            let spec = specs(&task, &records, Mtu::ETHERNET).unwrap().remove(0);
            assert_eq!(spec.ipv6_disabled, expected, "{link}={value}");
        }
    }

    #[test]
    fn an_ipv6_only_network_has_an_ipv6_gateway_and_leads_out_unless_it_is_internal() {
        let (task, mut records) = (task("fd00::5/64", None), records(&[("fd00::/64", "fd00::9")]));
        let spec = specs(&task, &records, Mtu::ETHERNET).unwrap().remove(0);
        assert_eq!(spec.gateway.to_string(), "fd00::9");
        assert!(has_ipv6_egress(&task, &records));
        records.networks.get_mut(&NETWORK).unwrap().internal = true;
        assert!(!has_ipv6_egress(&task, &records));
    }
}
