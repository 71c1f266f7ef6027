//! Validation of a network's IPv4 and IPv6 settings. The subnets are checked in the store instead,
//! where they can be compared with other networks' subnets.

use mesh_types::{Mtu, spec::NetworkSpec};

/// The first validation error, as one sentence.
pub(super) fn spec_error(spec: &NetworkSpec) -> Option<String> {
    let name = &spec.name;
    if let Some(subnet) = spec.subnet.filter(|subnet| subnet.is_ipv6()) {
        return Some(format!("subnet {subnet} of network {name} is IPv6: give --ipv6 too"));
    }
    let ipv6 = spec.ipv6?;
    let ipv4_flags = [
        ("--subnet", spec.subnet.is_some()),
        ("--gateway", spec.gateway.is_some()),
        ("--ip-range", spec.ip_range.is_some()),
        ("--aux-address", spec.aux_addresses.values().any(|address| address.is_ipv4())),
    ];
    let ipv4_flags = ipv4_flags.into_iter().find(|(_, is_set)| *is_set && ipv6.only);
    let reason = if spec.ingress {
        "cannot have --ipv6, because it is an ingress network: published ports answer on IPv6 \
         after `meshctl swarm update --publish-ipv6`"
            .to_owned()
    } else if ipv6.routed && spec.internal {
        "cannot be both routed and --internal: choose one".to_owned()
    } else if ipv6.routed && ipv6.subnet.is_none() {
        "is routed, and needs an IPv6 --subnet: give the prefix that your routers send to the nodes"
            .to_owned()
    } else if let Some((flag, _)) = ipv4_flags {
        format!("has no IPv4 (--ipv4=false), so it cannot have an IPv4 {flag}: remove that flag")
    } else {
        let (mtu, min_mtu) = (spec.mtu.filter(|mtu| *mtu < Mtu::MIN)?.get(), Mtu::MIN.get());
        format!(
            "cannot have IPv6 with an MTU of {mtu}: use at least {min_mtu}, or leave the MTU unset"
        )
    };
    Some(format!("network {name} {reason}"))
}

#[cfg(test)]
mod tests {
    use mesh_types::ipv6::Ipv6Spec;

    use super::*;
    use crate::fixtures::network;

    #[test]
    fn settings_that_contradict_ipv6_are_named() {
        type Change = fn(&mut NetworkSpec, &mut Ipv6Spec);
        let error_with = |change: Change| {
            let (mut spec, mut ipv6) = (network("app", None), Ipv6Spec::default());
            change(&mut spec, &mut ipv6);
            spec_error(&NetworkSpec { ipv6: Some(ipv6), ..spec }).unwrap_or_default()
        };
        assert_eq!(error_with(|spec, _| spec.mtu = Some(Mtu::MIN)), "");
        assert_eq!(
            error_with(|_, v6| (v6.routed, v6.subnet) = (true, "fd00::/64".parse().ok())),
            ""
        );
        let cases: [(Change, &str); 6] = [
            (|spec, _| spec.ingress = true, "ingress network"),
            (|spec, v6| (spec.internal, v6.routed) = (true, true), "--internal"),
            (|_, v6| v6.routed = true, "needs an IPv6 --subnet"),
            (|spec, v6| (spec.gateway, v6.only) = ("10.9.0.1".parse().ok(), true), "--gateway"),
            (|spec, _| spec.mtu = Mtu::new(1279).ok(), "at least 1280"),
            (|spec, _| spec.subnet = "fd00::/64".parse().ok(), "give --ipv6"),
        ];
        for (change, expected) in cases {
            assert!(error_with(change).contains(expected), "{}", error_with(change));
        }
    }
}
