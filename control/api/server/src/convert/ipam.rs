//! Converts a network's address settings (IPAM). It parses the requested address families and
//! subnets, and reports a network's subnets and their usage.

use std::{collections::BTreeMap, net::IpAddr};

use axum::http::StatusCode;
use ipnetwork::IpNetwork;
use mesh_api as api;
use mesh_control::model::Network;
use mesh_types::{
    ipv6::Ipv6Spec,
    record::Subnet,
    spec::{Labels, NetworkSpec},
    task::EndpointLease,
};

use crate::error::ApiError;

/// The driver options that turn IPv4 or IPv6 on or off. Stack files need them, because the Compose
/// format of `docker stack deploy` has no key for enabling an address family.
pub(super) const IPV4_OPTION: &str = "com.docker.network.enable_ipv4";
pub(super) const IPV6_OPTION: &str = "com.docker.network.enable_ipv6";
const ROUTED_OPTION: &str = "routed";
/// The option with which Docker's bridge driver chooses between `nat` and `routed` IPv6. It is
/// accepted as an alternative to [`ROUTED_OPTION`].
pub(super) const GATEWAY_MODE_OPTION: &str = "com.docker.network.bridge.gateway_mode_ipv6";
/// The driver options that [`addressing`] reads.
pub(super) const OPTIONS: [&str; 4] =
    [IPV4_OPTION, IPV6_OPTION, ROUTED_OPTION, GATEWAY_MODE_OPTION];

/// The fields of a network's spec that are about addresses.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Addressing {
    pub(super) subnet: Option<IpNetwork>,
    pub(super) gateway: Option<IpAddr>,
    pub(super) ip_range: Option<IpNetwork>,
    pub(super) ipv6: Option<Ipv6Spec>,
    pub(super) aux_addresses: BTreeMap<String, IpAddr>,
}

/// Reads the address families and subnets of a new network.
///
/// If the request does not turn IPv6 on or off, IPv6 is on when there is an IPv6 subnet or when
/// IPv4 is off. It must be inferred because `docker stack deploy` sends only subnets.
pub(super) fn addressing(request: &api::NetworkCreate) -> Result<Addressing, ApiError> {
    let options = &request.options;
    let (mut parsed, mut ipv6) = by_family(&request.ipam.config)?;
    let has_ipv4 = family(request.enable_ipv4, options, IPV4_OPTION, true)?.unwrap_or(true);
    let has_ipv6 = family(request.enable_ipv6, options, IPV6_OPTION, false)?;
    let has_ipv6 = has_ipv6.unwrap_or(ipv6.subnet.is_some() || !has_ipv4);
    ipv6.routed = routed(options)?;
    let names_ipv4 =
        parsed.subnet.is_some() || parsed.gateway.is_some() || parsed.ip_range.is_some();
    let reason = if !has_ipv4 && !has_ipv6 {
        "it has neither IPv4 nor IPv6: leave out --ipv4=false or --ipv6=false".to_owned()
    } else if !has_ipv4 && names_ipv4 {
        "--ipv4=false cannot be combined with an IPv4 --subnet, --gateway or --ip-range".to_owned()
    } else if !has_ipv6 && ipv6 != Ipv6Spec::default() {
        let subject = if ipv6.routed { "routing" } else { "an IPv6 subnet, gateway or range" };
        format!("{subject} needs IPv6: add --ipv6, or the driver option {IPV6_OPTION}=true")
    } else {
        parsed.ipv6 = has_ipv6.then_some(Ipv6Spec { only: !has_ipv4, ..ipv6 });
        return Ok(parsed);
    };
    Err(ApiError::bad_request(format!("invalid network config of {}: {reason}", request.name)))
}

/// Whether the request turns an address family on or off, through a field such as `EnableIPv6` or
/// through a driver option. Older clients send the field even if the user did not set it, so the
/// option overrides a field that has its `default` value.
fn family(
    field: Option<bool>,
    options: &Labels,
    key: &str,
    default: bool,
) -> Result<Option<bool>, ApiError> {
    let option = bool_option(options, key)?;
    if field == Some(!default) && option == Some(default) {
        return Err(ApiError::bad_request(format!(
            "option {key}={default} contradicts --ipv4 or --ipv6: leave the option out"
        )));
    }
    Ok(option.or(field))
}

fn routed(options: &Labels) -> Result<bool, ApiError> {
    let by_mode = match options.get(GATEWAY_MODE_OPTION).map(String::as_str) {
        None => None,
        Some("nat") => Some(false),
        Some("routed") => Some(true),
        Some(other) => {
            return Err(ApiError::bad_request(format!(
                "invalid value `{other}` of option {GATEWAY_MODE_OPTION}: use nat or routed"
            )));
        }
    };
    match (bool_option(options, ROUTED_OPTION)?, by_mode) {
        (Some(own), Some(by_mode)) if own != by_mode => Err(ApiError::bad_request(format!(
            "options {ROUTED_OPTION} and {GATEWAY_MODE_OPTION} disagree: give one of them"
        ))),
        (own, by_mode) => Ok(own.or(by_mode).unwrap_or(false)),
    }
}

/// Reads a driver option that is on or off. As in Docker, an option without a value is on.
pub(super) fn bool_option(options: &Labels, key: &str) -> Result<Option<bool>, ApiError> {
    match options.get(key).map(String::as_str) {
        None => Ok(None),
        Some("" | "true") => Ok(Some(true)),
        Some("false") => Ok(Some(false)),
        Some(value) => Err(ApiError::bad_request(format!(
            "invalid value `{value}` of option {key}: use true or false"
        ))),
    }
}

/// Splits the entries of `IPAM.Config` into IPv4 and IPv6 settings. Clients send the entries in any
/// order.
fn by_family(configs: &[api::IpamConfig]) -> Result<(Addressing, Ipv6Spec), ApiError> {
    let (mut parsed, mut ipv6) = (Addressing::default(), Ipv6Spec::default());
    for config in configs {
        match subnet("subnet", &config.subnet)? {
            Some(IpNetwork::V6(subnet)) => set_once(&mut ipv6.subnet, subnet, "IPv6 --subnet")?,
            Some(subnet) => set_once(&mut parsed.subnet, subnet, "IPv4 --subnet")?,
            None => {}
        }
        match subnet("ip-range", &config.ip_range)? {
            Some(IpNetwork::V6(range)) => set_once(&mut ipv6.ip_range, range, "IPv6 --ip-range")?,
            Some(range) => set_once(&mut parsed.ip_range, range, "IPv4 --ip-range")?,
            None => {}
        }
        match gateway(&config.gateway)? {
            Some(IpAddr::V6(gateway)) => set_once(&mut ipv6.gateway, gateway, "IPv6 --gateway")?,
            Some(gateway) => set_once(&mut parsed.gateway, gateway, "IPv4 --gateway")?,
            None => {}
        }
        for (name, text) in &config.auxiliary_addresses {
            let invalid = |remedy: &str| {
                ApiError::bad_request(format!(
                    "invalid network config: invalid auxiliary address `{name}={text}`: {remedy}"
                ))
            };
            let address = text.parse().map_err(|_| invalid("write NAME=IP"))?;
            if parsed.aux_addresses.insert(name.clone(), address).is_some() {
                return Err(invalid("give each address a unique name"));
            }
        }
    }
    Ok((parsed, ipv6))
}

fn set_once<T>(field: &mut Option<T>, value: T, flag: &str) -> Result<(), ApiError> {
    match field.replace(value) {
        None => Ok(()),
        Some(_) => Err(ApiError::new(
            StatusCode::NOT_IMPLEMENTED,
            format!(
                "more than one {flag} (IPAM.Config) is not implemented by mesh: give one of each \
                 family"
            ),
        )),
    }
}

fn subnet(subject: &str, text: &str) -> Result<Option<IpNetwork>, ApiError> {
    if text.is_empty() {
        return Ok(None);
    }
    let invalid = |reason: String| {
        ApiError::bad_request(format!("invalid network config: invalid {subject} {text}: {reason}"))
    };
    if !text.contains('/') {
        return Err(invalid("it needs a prefix length, like 10.1.0.0/24 or fd00:1::/64".into()));
    }
    let parsed: IpNetwork =
        text.parse().map_err(|err: ipnetwork::IpNetworkError| invalid(err.to_string()))?;
    if parsed.ip() != parsed.network() {
        return Err(invalid(format!("it should be {}/{}", parsed.network(), parsed.prefix())));
    }
    Ok(Some(parsed))
}

fn gateway(text: &str) -> Result<Option<IpAddr>, ApiError> {
    if text.is_empty() {
        return Ok(None);
    }
    text.parse().map(Some).map_err(|_| {
        ApiError::bad_request(format!(
            "invalid network config: invalid gateway {text}: it is not an IP address"
        ))
    })
}

/// The subnets of a network, each with the user's settings for it.
pub(super) fn to_api(spec: &NetworkSpec, subnets: impl Iterator<Item = Subnet>) -> api::Ipam {
    let config = |Subnet { range, gateway }: Subnet| api::IpamConfig {
        subnet: range.to_string(),
        ip_range: ip_range(spec, range).map(|part| part.to_string()).unwrap_or_default(),
        gateway: gateway.to_string(),
        auxiliary_addresses: (spec.aux_addresses.iter())
            .filter(|(_, address)| range.contains(**address))
            .map(|(name, address)| (name.clone(), address.to_string()))
            .collect(),
    };
    api::Ipam { driver: "default".into(), options: None, config: subnets.map(config).collect() }
}

/// The part of a subnet that addresses are leased from, if the user named one.
fn ip_range(spec: &NetworkSpec, subnet: IpNetwork) -> Option<IpNetwork> {
    let ipv6_range = spec.ipv6.and_then(|ipv6| ipv6.ip_range).map(IpNetwork::V6);
    spec.ip_range.into_iter().chain(ipv6_range).find(|part| subnet.contains(part.ip()))
}

/// How full each subnet of a network is.
pub(super) fn status(network: &Network) -> api::NetworkStatus {
    let leased = |part: IpNetwork| network.leases.range(part.network()..=part.broadcast()).count();
    status_of(&network.spec, network.subnets(), &leased)
}

/// Like [`status`]. `leased` counts the addresses that are taken in a range.
pub(super) fn status_of(
    spec: &NetworkSpec,
    subnets: impl Iterator<Item = Subnet>,
    leased: &dyn Fn(IpNetwork) -> usize,
) -> api::NetworkStatus {
    let to_entry = |Subnet { range, .. }: Subnet| {
        (range.to_string(), usage(leased, range, ip_range(spec, range).unwrap_or(range)))
    };
    api::NetworkStatus { ipam: api::IpamStatus { subnets: subnets.map(to_entry).collect() } }
}

/// Counts a subnet's used and free addresses. As in Docker, the network address and IPv4's
/// broadcast address count as used.
fn usage(
    leased: &dyn Fn(IpNetwork) -> usize,
    subnet: IpNetwork,
    pool: IpNetwork,
) -> api::SubnetStatus {
    let reserved = [Some(subnet.network()), subnet.is_ipv4().then(|| subnet.broadcast())];
    let in_use = |part: IpNetwork| {
        (leased(part)
            + reserved.iter().flatten().filter(|address| part.contains(**address)).count())
            as u64
    };
    let host_bits = if pool.is_ipv4() { 32 } else { 128 } - u32::from(pool.prefix());
    let size = 1_u128.checked_shl(host_bits).unwrap_or(u128::MAX);
    let available = size.saturating_sub(in_use(pool).into());
    api::SubnetStatus {
        ips_in_use: in_use(subnet),
        dynamic_ips_available: u64::try_from(available).unwrap_or(u64::MAX),
    }
}

/// The addresses of a lease that belong to the lease's own network. A task's gateway interface
/// (`gw0`) may have a second address from another network, which is left out.
pub(crate) fn leased(lease: &EndpointLease) -> impl Iterator<Item = IpNetwork> + use<> {
    lease.addresses().take(if lease.kind.is_gateway() { 1 } else { 2 })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn convert(request: Value) -> Result<Addressing, ApiError> {
        addressing(&serde_json::from_value(request).unwrap())
    }

    fn subnets(subnets: &[&str]) -> Value {
        json!({"Config": Value::from_iter(subnets.iter().map(|it| json!({"Subnet": it})))})
    }

    #[test]
    fn families_follow_fields_options_and_subnets() {
        let ipv6 = |only, routed| Some(Ipv6Spec { only, routed, ..Ipv6Spec::default() });
        for (request, expected) in [
            (json!({}), None),
            (json!({"EnableIPv4": true, "EnableIPv6": false}), None),
            (json!({"EnableIPv6": true}), ipv6(false, false)),
            (json!({"EnableIPv4": false}), ipv6(true, false)),
            (json!({"EnableIPv6": false, "Options": {IPV6_OPTION: "true"}}), ipv6(false, false)),
            (json!({"Options": {IPV4_OPTION: "false", "routed": ""}}), ipv6(true, true)),
            (
                json!({"EnableIPv6": true, "Options": {GATEWAY_MODE_OPTION: "routed"}}),
                ipv6(false, true),
            ),
        ] {
            assert_eq!(convert(request.clone()).unwrap().ipv6, expected, "{request}");
        }
        let from_stack = convert(json!({"IPAM": subnets(&["fd00::/64"])})).unwrap();
        assert_eq!((from_stack.subnet, from_stack.ipv6.map(|it| it.only)), (None, Some(false)));
    }

    #[test]
    fn each_family_has_its_own_subnet() {
        let parsed = convert(json!({"IPAM": {"Config": [
            {"Subnet": "fd00::/64", "IPRange": "fd00::/80", "Gateway": "fd00::9",
                "AuxiliaryAddresses": {"a": "fd00::5"}},
            {"Subnet": "10.1.0.0/24", "AuxiliaryAddresses": {"b": "10.1.0.5"}},
        ]}}));
        let parsed = parsed.unwrap();
        let ipv6 = Ipv6Spec {
            subnet: "fd00::/64".parse().ok(),
            gateway: "fd00::9".parse().ok(),
            ip_range: "fd00::/80".parse().ok(),
            ..Ipv6Spec::default()
        };
        assert_eq!((parsed.subnet, parsed.ipv6), ("10.1.0.0/24".parse().ok(), Some(ipv6)));
        assert_eq!((parsed.gateway, parsed.ip_range, parsed.aux_addresses.len()), (None, None, 2));
    }

    #[test]
    fn contradictions_are_refused() {
        let aux = |address: &str| json!({"AuxiliaryAddresses": {"a": address}});
        for (request, status, expected) in [
            (json!({"EnableIPv4": false, "EnableIPv6": false}), 400, "neither"),
            (json!({"EnableIPv4": false, "IPAM": subnets(&["10.1.0.0/24"])}), 400, "--ipv4=false"),
            (json!({"EnableIPv6": false, "IPAM": subnets(&["fd00::/64"])}), 400, "add --ipv6"),
            (json!({"Options": {"routed": ""}}), 400, "add --ipv6"),
            (json!({"Options": {"routed": "yes"}}), 400, "true or false"),
            (json!({"Options": {"routed": "", GATEWAY_MODE_OPTION: "nat"}}), 400, "disagree"),
            (json!({"Options": {GATEWAY_MODE_OPTION: "isolated"}}), 400, "nat or routed"),
            (json!({"EnableIPv6": true, "Options": {IPV6_OPTION: "false"}}), 400, "contradicts"),
            (json!({"IPAM": {"Config": [aux("10.1.0.5"), aux("fd00::5")]}}), 400, "unique name"),
            (json!({"IPAM": subnets(&["10.1.0.0/24", "10.2.0.0/24"])}), 501, "IPv4 --subnet"),
            (json!({"IPAM": subnets(&["fd00::/64", "fd01::/64"])}), 501, "IPv6 --subnet"),
        ] {
            let refusal = convert(request.clone()).unwrap_err();
            assert_eq!(refusal.status, status, "{request}");
            assert!(refusal.message.contains(expected), "{request}: {}", refusal.message);
        }
    }

    #[test]
    fn subnets_are_checked() {
        assert!(subnet("subnet", "10.1.0.0/24").unwrap().is_some());
        for bad in ["10.1.0.1/24", "10.1.0.0", "10.1.0.0/33", "x/8", "fd00::1/64", "[fd00::]/64"] {
            assert_eq!(subnet("subnet", bad).unwrap_err().status, 400, "{bad}");
        }
    }
}
