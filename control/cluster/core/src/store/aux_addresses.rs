//! Addresses that the user reserves, so that tasks and services do not get them (`--aux-address`).

use std::{collections::BTreeMap, net::IpAddr};

use ipnetwork::IpNetwork;
use mesh_types::{spec::NetworkSpec, template::quoted};

use super::subnets;
use crate::{command::Rejection, model::Holder};

const ADDRESSES_MAX: usize = 1024;
const NAME_MAX: usize = 255;

/// The initial leases of a new network: its gateways and its auxiliary addresses. The auxiliary
/// addresses must lie in `named`, the subnets that the user specified.
pub(super) fn first_leases(
    spec: &NetworkSpec,
    gateways: impl Iterator<Item = IpAddr>,
    named: &[IpNetwork],
) -> Result<BTreeMap<IpAddr, Holder>, Rejection> {
    if spec.aux_addresses.len() > ADDRESSES_MAX {
        return Err(Rejection::Invalid(format!(
            "too many auxiliary addresses: list at most {ADDRESSES_MAX}, or use --ip-range"
        )));
    }
    let mut leases: BTreeMap<_, _> = gateways.map(|gateway| (gateway, Holder::Gateway)).collect();
    for (name, &address) in &spec.aux_addresses {
        let subnet = named.iter().copied().find(|subnet| subnet.is_ipv4() == address.is_ipv4());
        let reason = match (subnet, leases.insert(address, Holder::Auxiliary)) {
            _ if name.len() > NAME_MAX => format!("has a name of more than {NAME_MAX} bytes"),
            (None, _) => "needs a subnet of its IP version: give --subnet too".to_owned(),
            (Some(subnet), _) if !subnets::is_host(address, subnet) => {
                format!("is not a host address of subnet {subnet}")
            }
            (_, Some(Holder::Gateway)) => "is the gateway: give another --gateway".to_owned(),
            (_, Some(_)) => "is given twice".to_owned(),
            (_, None) => continue,
        };
        let name = quoted(name);
        return Err(Rejection::Invalid(format!("auxiliary address {address} ({name}) {reason}")));
    }
    Ok(leases)
}

#[cfg(test)]
mod tests {
    use crate::{
        command::Command,
        fixtures::{Bench, network, network_id, service},
    };

    const SUBNET: Option<&str> = Some("10.9.0.0/29");

    fn create(subnet: Option<&str>, hosts: &[u8]) -> Command {
        let mut spec = network("app", subnet);
        let named = |(at, host): (usize, &u8)| (at.to_string(), [10, 9, 0, *host].into());
        spec.aux_addresses = hosts.iter().enumerate().map(named).collect();
        Command::CreateNetwork { id: network_id(1), spec }
    }

    #[test]
    fn auxiliary_addresses_are_never_leased() {
        let mut bench = Bench::with_nodes(1);
        bench.apply(create(SUBNET, &[2, 4, 6])).unwrap();
        let web = bench.create_service(1, service("web", 2, &[network_id(1)]));
        bench.run();
        assert_eq!(bench.store.services[&web].vips[0].1.to_string(), "10.9.0.3");
        let leases = bench.live(web).into_iter().filter_map(|task| task.leases.first());
        let leased: Vec<_> = leases.map(|lease| lease.address.to_string()).collect();
        assert_eq!(leased, ["10.9.0.5/29"]);
    }

    #[test]
    fn invalid_auxiliary_addresses_are_rejected() {
        for (command, expected) in [
            (create(None, &[2]), "--subnet"),
            (create(SUBNET, &[7]), "not a host address"),
            (create(SUBNET, &[9]), "not a host address"),
            (create(SUBNET, &[1]), "is the gateway"),
            (create(SUBNET, &[2, 2]), "twice"),
            (create(SUBNET, &[2; 1025]), "at most 1024"),
        ] {
            let message = Bench::with_nodes(1).apply(command).unwrap_err().to_string();
            assert!(message.contains(expected), "{message}");
        }
    }
}
