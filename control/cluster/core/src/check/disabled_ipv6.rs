//! Rejects the sysctl `disable_ipv6` for services on networks with IPv6.
//!
//! The sysctl would have no effect there, because nodes enable IPv6 on every interface that has a
//! leased IPv6 address. Ignoring it silently would expose a container that filters only IPv4
//! traffic.

use mesh_types::{
    binding::{BINDINGS_LABEL, Bindings, Place},
    spec::ServiceSpec,
    task::GATEWAY_IFNAME,
};

use crate::store::Store;

/// Returns an error message if a service's sysctls disable IPv6, but one of its networks gives its
/// tasks an IPv6 address.
pub(super) fn networks_error(store: &Store, spec: &ServiceSpec) -> Option<String> {
    let container = &spec.task.container;
    spec.networks.iter().enumerate().find_map(|(index, attachment)| {
        let network = store.networks.get(&attachment.network).map(|network| &network.spec);
        let network = network.filter(|network| network.ipv6.is_some())?;
        let on_gateway = || sysctl_for_ports(spec).filter(|_| !network.internal);
        let name = container.ipv6_disabled_by(&format!("eth{index}")).or_else(on_gateway)?;
        Some(format!(
            "sysctl {name} cannot disable IPv6, because network {} gives tasks an IPv6 address: \
             use a network without IPv6, or remove the sysctl",
            network.name
        ))
    })
}

/// Returns the name of the spec's sysctl, if any, that disables IPv6 on the task's interface for
/// published ports.
pub(crate) fn sysctl_for_ports(spec: &ServiceSpec) -> Option<String> {
    let container = &spec.task.container;
    // The default-route interface may be named `ethN` instead of `gw0`.
    let may_be_renamed = spec.networks.is_empty() || container.administers_network();
    let renamed = container.ipv6_disabled_by(&format!("eth{}", spec.networks.len()));
    container.ipv6_disabled_by(GATEWAY_IFNAME).or(renamed.filter(|_| may_be_renamed))
}

/// Returns an error message if a service disables IPv6 in its tasks, but binds a published port to
/// an IPv6 address.
pub(super) fn bindings_error(spec: &ServiceSpec) -> Option<String> {
    let name = sysctl_for_ports(spec)?;
    let mut places = Bindings::from_labels(&spec.labels).ok()?.0.into_iter().map(|it| it.place);
    let place = places.find(|it| matches!(it, Place::Address(address) if address.is_ipv6()))?;
    Some(format!(
        "a port on {place} would never answer, because sysctl {name} disables IPv6 in the tasks: \
         name an IPv4 address in --publish or the label {BINDINGS_LABEL}, or remove the sysctl"
    ))
}

#[cfg(test)]
mod tests {
    use mesh_types::{
        NetworkId,
        ipv6::Ipv6Spec,
        spec::{NetworkSpec, Runtime},
    };

    use super::*;
    use crate::{
        check::check_service,
        fixtures::{Bench, network, port, service},
        model::ClusterSpec,
    };

    #[test]
    fn the_sysctl_is_refused_only_with_a_network_that_has_ipv6() {
        let cluster = ClusterSpec { publish_ipv6: true, ..ClusterSpec::default() };
        let mut bench = Bench::with_ipv6_nodes(1, cluster);
        let ipv4_only = bench.create_network(1, network("four", None));
        let dual = NetworkSpec { ipv6: Some(Ipv6Spec::default()), ..network("dual", None) };
        let dual = bench.create_network(2, dual);
        let error_for = |link: &str, networks: &[NetworkId]| {
            let mut spec = ServiceSpec { ports: vec![port(8080)], ..service("vpn", 1, networks) };
            (spec.task.runtime, spec.task.image) = (Runtime::Oci, "vpn".into());
            let name = format!("net.ipv6.conf.{link}.disable_ipv6");
            spec.task.container.sysctls.insert(name, "1".to_owned());
            let refusal = check_service(&bench.store, &spec, None).err();
            refusal.map(|it| it.to_string()).unwrap_or_default()
        };
        for link in ["all", "default", "eth1", "gw0"] {
            assert!(error_for(link, &[ipv4_only, dual]).contains("network dual"), "{link}");
        }
        for link in ["eth0", "lo"] {
            assert_eq!(error_for(link, &[ipv4_only, dual]), "", "{link}");
        }
        assert_eq!(error_for("all", &[ipv4_only]), "");
    }

    #[test]
    fn the_sysctl_is_refused_with_a_port_on_an_ipv6_address() {
        let cluster = ClusterSpec { publish_ipv6: true, ..ClusterSpec::default() };
        let bench = Bench::with_ipv6_nodes(1, cluster);
        let refusal = |link: &str, places: &str| {
            let mut spec = ServiceSpec { ports: vec![port(8080)], ..service("vpn", 1, &[]) };
            (spec.task.runtime, spec.task.image) = (Runtime::Oci, "vpn".into());
            let name = format!("net.ipv6.conf.{link}.disable_ipv6");
            spec.task.container.sysctls.insert(name, "1".to_owned());
            spec.labels.insert(BINDINGS_LABEL.to_owned(), places.to_owned());
            check_service(&bench.store, &spec, None).err().map(|it| it.to_string())
        };
        assert!(refusal("all", "127.0.0.1,[::1]:8080").unwrap().contains("a port on [::1]"));
        assert!(refusal("eth0", "[::]").unwrap().contains("net.ipv6.conf.eth0.disable_ipv6"));
        assert_eq!((refusal("all", "127.0.0.1,eth1"), refusal("lo", "[::1]")), (None, None));
    }
}
