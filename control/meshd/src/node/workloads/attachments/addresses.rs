//! Parses the IP addresses that a container runtime requests, and computes the addresses that an
//! attachment's interfaces must have.

use std::net::{IpAddr, Ipv6Addr};

use ipnetwork::IpNetwork;
use mesh_api::Attach;
use mesh_types::{
    ipv6,
    record::{RecordSet, Subnet},
    task::{EndpointLease, InterfaceKind},
};

use super::error::AttachError;

/// Parses the requested addresses into the primary address and, for a dual-stack network, the
/// additional IPv6 address.
///
/// A prefix length, if given, must match the subnet's. The remaining checks are left to the store,
/// which knows the network even if this node has not received its record yet.
pub(super) fn requested(
    request: &Attach,
    subnets: &[Subnet],
) -> Result<(Option<IpAddr>, Option<Ipv6Addr>), AttachError> {
    let name = &request.key.network;
    let (mut ipv4, mut ipv6) = (None, None);
    for text in request.address.iter().chain(&request.address6) {
        let parsed: IpNetwork = text.parse().map_err(|_| {
            AttachError::Invalid(format!(
                "`{text}` is not a valid address: write it like 10.0.1.5 or fd00::5"
            ))
        })?;
        let (ranges, ip) = (subnets.iter().map(|subnet| subnet.range), parsed.ip());
        let family = if ip.is_ipv4() { "IPv4" } else { "IPv6" };
        let is_second = match ip {
            IpAddr::V4(_) => ipv4.replace(ip).is_some(),
            IpAddr::V6(address) => ipv6.replace(address).is_some(),
        };
        let other_prefix = |range: &IpNetwork| {
            range.contains(ip) && text.contains('/') && range.prefix() != parsed.prefix()
        };
        let why = if is_second {
            format!("{text} is a second {family} address: give one of each family")
        } else if let Some(range) = ranges.clone().find(other_prefix) {
            format!(
                "{text} has a different prefix length than network {name} ({range}): omit the \
                 length"
            )
        } else if !subnets.is_empty() && ranges.clone().all(|it| it.is_ipv4() != ip.is_ipv4()) {
            format!("network {name} has no {family} addresses: leave {text} out")
        } else {
            continue;
        };
        return Err(AttachError::Invalid(why));
    }
    match subnets.first().is_some_and(|first| first.range.is_ipv6()) {
        true => Ok((ipv6.map(IpAddr::V6), None)),
        false => Ok((ipv4, ipv6)),
    }
}

/// The addresses that the interface of `lease` must have.
///
/// The gateway interface `gw0` also needs an IPv6 address if the attachment has IPv6 on a network
/// that is not internal. If the lease of `gw0` has no IPv6 address, one is derived from its
/// endpoint id.
pub(super) fn expected(
    lease: &EndpointLease,
    leases: &[EndpointLease],
    records: &RecordSet,
) -> Vec<IpNetwork> {
    let leads_out = |other: &EndpointLease| {
        let network = other.kind.network().and_then(|id| records.networks.get(&id));
        other.addresses().any(|address| address.is_ipv6()) && network.is_some_and(|it| !it.internal)
    };
    let is_gateway = !matches!(lease.kind, InterfaceKind::Overlay { .. });
    let is_derived = is_gateway && lease.address6.is_none() && leases.iter().any(leads_out);
    let derived = is_derived.then(|| IpAddr::V6(ipv6::gateway_address(lease.endpoint)).into());
    lease.addresses().chain(derived).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Formats the result of `requested`: the two parsed addresses, or the error.
    fn describe_result(ranges: &[&str], address: &str, address6: Option<&str>) -> String {
        let subnet = |range: &&str| {
            let range: IpNetwork = range.parse().unwrap();
            Subnet { range, gateway: range.ip() }
        };
        let (address, address6) = (Some(address.to_owned()), address6.map(str::to_owned));
        let request = Attach { address, address6, ..Attach::default() };
        match requested(&request, &Vec::from_iter(ranges.iter().map(subnet))) {
            Ok(addresses) => format!("{addresses:?}"),
            Err(refusal) => refusal.to_string(),
        }
    }

    #[test]
    fn the_network_decides_which_address_is_primary() {
        let dual = ["10.0.1.0/24", "fd00::/64", "10.0.2.0/23"];
        for (ranges, address, address6, expected) in [
            (&dual[..], "10.0.3.5/23", Some("fd00::5/64"), "(Some(10.0.3.5), Some(fd00::5))"),
            (&dual[..], "fd00::5", None, "(None, Some(fd00::5))"),
            (&dual[1..2], "fd00::5", None, "(Some(fd00::5), None)"),
            (&dual[..0], "10.0.1.5/8", None, "(Some(10.0.1.5), None)"),
            (&dual[1..2], "10.0.1.5", None, "has no IPv4"),
            (&dual[..1], "10.0.1.5", Some("fd00::5"), "has no IPv6"),
            (&dual[..], "fd00::5/80", None, "different prefix length"),
            (&dual[..], "fd00::5", Some("fd00::6"), "a second IPv6"),
            (&dual[..], "[fd00::5]", None, "is not a valid address"),
        ] {
            let outcome = describe_result(ranges, address, address6);
            assert!(outcome.contains(expected), "{address}: {outcome}");
        }
    }
}
