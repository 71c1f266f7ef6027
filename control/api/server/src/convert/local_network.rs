//! Converts the networks that a node can show without asking a manager: its local networks and, on
//! a worker, the overlays that it is attached to.

use std::{net::IpAddr, str::FromStr};

use axum::http::StatusCode;
use mesh_api as api;
use mesh_local::networks::{BRIDGE, BRIDGE_NAME_OPTION, Spec, display_id};
use mesh_types::{
    Mac,
    lan::{Mode, Parent},
    multicast,
    record::{EndpointRecord, LocalOptions, NO_SERVICE, Subnet},
    spec::Labels,
};

use super::{
    ipam,
    network::{self, ENCRYPTED_OPTION, MTU_OPTION, VNI_OPTION},
    time,
};
use crate::{
    error::ApiError,
    node_api::networks::{LocalNetwork, Overlay},
};

const ICC_OPTION: &str = "com.docker.network.bridge.enable_icc";
const MASQUERADE_OPTION: &str = "com.docker.network.bridge.enable_ip_masquerade";
const HOST_IP_OPTION: &str = "com.docker.network.bridge.host_binding_ipv4";
const SOURCE_OPTION: &str = "com.docker.network.host_ipv4";
const SOURCE6_OPTION: &str = "com.docker.network.host_ipv6";
const DEFAULT_OPTION: &str = "com.docker.network.bridge.default_bridge";
const IPV4_MODE_OPTION: &str = "com.docker.network.bridge.gateway_mode_ipv4";
const STACK_LABEL: &str = "com.docker.stack.namespace";

/// Whether a request is for a local network. As in Docker, `bridge` is the default driver.
pub(crate) fn is_requested(request: &api::NetworkCreate) -> bool {
    ["", "bridge", "macvlan", "ipvlan"].contains(&request.driver.as_str())
}

/// `POST /networks/create` for the drivers of local networks.
pub(crate) fn spec(request: api::NetworkCreate) -> Result<Spec, ApiError> {
    let driver = if request.driver.is_empty() { "bridge" } else { &request.driver };
    let is_for_services = request.ingress || request.labels.contains_key(STACK_LABEL);
    if is_for_services || !["", "local"].contains(&request.scope.as_str()) {
        return Err(ApiError::new(
            StatusCode::NOT_IMPLEMENTED,
            format!(
                "network driver {driver} is not implemented by mesh for stacks, --ingress or \
                 --scope swarm: create an overlay network with --driver overlay"
            ),
        ));
    }
    if driver != "bridge" {
        return lan_spec(request);
    }
    let (mut local, mut host_ip) = (LocalOptions::default(), None);
    for (key, value) in &request.options {
        let invalid = |remedy: &str| {
            ApiError::bad_request(format!("invalid value `{value}` of option {key}: {remedy}"))
        };
        let parse_bool = || match value.to_ascii_lowercase().as_str() {
            "1" | "t" | "true" => Ok(true),
            "0" | "f" | "false" => Ok(false),
            _ => Err(invalid("use true or false")),
        };
        match key.as_str() {
            ICC_OPTION => local.icc = parse_bool()?,
            MASQUERADE_OPTION => local.masquerade = parse_bool()?,
            HOST_IP_OPTION => host_ip = Some(value.parse().map_err(|_| invalid("use an address"))?),
            SOURCE_OPTION => {
                local.source = Some(source(value).ok_or_else(|| invalid("use an IPv4 address"))?);
            }
            SOURCE6_OPTION => {
                local.source6 = Some(source(value).ok_or_else(|| invalid("use an IPv6 address"))?);
            }
            BRIDGE_NAME_OPTION if !value.is_empty() && !is_link_name(value) => {
                return Err(invalid("use at most 15 characters, without spaces, `/` or `:`"));
            }
            BRIDGE_NAME_OPTION | MTU_OPTION | ipam::IPV4_OPTION | ipam::IPV6_OPTION => {}
            IPV4_MODE_OPTION | ipam::GATEWAY_MODE_OPTION if value == "nat" => {}
            DEFAULT_OPTION if !parse_bool()? => {}
            _ => {
                let feature = format!("the option --opt {key}={value} of the driver bridge");
                return Err(ApiError::not_implemented(feature));
            }
        }
    }
    if (local.source.is_some() || local.source6.is_some())
        && (request.internal || !local.masquerade)
    {
        return Err(ApiError::bad_request(format!(
            "{SOURCE_OPTION} and {SOURCE6_OPTION} choose the address of the masquerade, which this \
             network lacks: remove them, or --internal and {MASQUERADE_OPTION}"
        )));
    }
    Ok(Spec { common: network::common_spec(request)?, local, host_ip })
}

/// The same for `macvlan` and `ipvlan`.
fn lan_spec(request: api::NetworkCreate) -> Result<Spec, ApiError> {
    let (driver, options) = (request.driver.clone(), &request.options);
    let mode_option = format!("{driver}_mode");
    let known = ["parent", &mode_option, MTU_OPTION, ipam::IPV4_OPTION, ipam::IPV6_OPTION];
    let is_default = |key: &str, value: &str| (key, value) == ("ipvlan_flag", "bridge");
    let mut unknown = options.iter().filter(|(key, _)| !known.contains(&key.as_str()));
    if let Some((key, value)) = unknown.find(|(key, value)| !is_default(key, value)) {
        let feature = format!("the option --opt {key}={value} of the driver {driver}");
        return Err(ApiError::not_implemented(feature));
    }
    let modes = Mode::ALL.into_iter().filter(|(_, mode)| mode.driver() == driver);
    let wanted = options.get(&mode_option);
    let Some((_, mode)) = modes.clone().find(|(name, _)| wanted.is_none_or(|it| it == name)) else {
        let names = Vec::from_iter(modes.map(|(name, _)| name)).join(", ");
        return Err(ApiError::bad_request(format!("option {mode_option}: use one of {names}")));
    };
    let Some(link) = options.get("parent").filter(|name| is_link_name(name)).cloned() else {
        return Err(ApiError::bad_request(format!(
            "a {driver} network needs a link of the node, whose name has at most 15 characters: \
             give --opt parent=eth0, or eth0.10 for a VLAN"
        )));
    };
    let common = network::common_spec(request)?;
    let lacks_ipv4 = common.subnet.is_none() && common.ipv6.is_none_or(|ipv6| !ipv6.only);
    if lacks_ipv4 || common.ipv6.is_some_and(|ipv6| ipv6.subnet.is_none()) {
        return Err(ApiError::bad_request(format!(
            "a {driver} network has the addresses of its LAN: give a --subnet for each IP version"
        )));
    }
    let local = LocalOptions { parent: Some(Parent { link, mode }), ..LocalOptions::default() };
    Ok(Spec { common, local, host_ip: None })
}

fn is_link_name(name: &str) -> bool {
    let is_valid = |it: char| !(it.is_whitespace() || it.is_control() || "/:".contains(it));
    (1..16).contains(&name.len()) && name.chars().all(is_valid)
}

/// Parses an address from which packets can leave the host.
fn source<A: FromStr + Copy + Into<IpAddr>>(text: &str) -> Option<A> {
    let is_source = |it: IpAddr| !(it.is_unspecified() || it.is_loopback() || it.is_multicast());
    text.parse().ok().filter(|address: &A| is_source((*address).into()))
}

/// A local network with its containers.
pub(crate) fn local(LocalNetwork { network, containers }: &LocalNetwork) -> api::Network {
    let spec = &network.spec.common;
    let mut options = spec.options.clone();
    if network.id == BRIDGE {
        let enabled = [DEFAULT_OPTION, ICC_OPTION, MASQUERADE_OPTION];
        options.extend(enabled.map(|key| (key.to_owned(), "true".to_owned())));
    }
    let containers = containers.iter().map(|(task, name, lease)| {
        let view = match lease {
            Some(lease) => network::container(name.clone(), lease),
            None => api::AttachedContainer { name: name.clone(), ..Default::default() },
        };
        (task.container_id(), view)
    });
    api::Network {
        name: spec.name.clone(),
        id: display_id(network.id),
        created: time(network.created_ms),
        scope: "local".into(),
        driver: network.driver().into(),
        enable_ipv4: spec.ipv6.is_none_or(|ipv6| !ipv6.only),
        enable_ipv6: spec.ipv6.is_some(),
        ipam: ipam::to_api(spec, network.subnets.iter().copied()),
        internal: spec.internal,
        attachable: spec.attachable,
        containers: containers.collect(),
        options,
        labels: spec.labels.clone(),
        ..api::Network::default()
    }
}

/// How full each subnet of a local network is.
pub(crate) fn status(LocalNetwork { network, containers }: &LocalNetwork) -> api::NetworkStatus {
    let spec = &network.spec.common;
    let leases = containers.iter().filter_map(|(_, _, lease)| lease.as_ref());

    let mut taken = Vec::from_iter(leases.flat_map(ipam::leased).map(|address| address.ip()));
    taken.extend(network.subnets.iter().map(|subnet| subnet.gateway));
    taken.extend(spec.aux_addresses.values().copied());

    ipam::status_of(spec, network.subnets.iter().copied(), &|part| {
        taken.iter().filter(|address| part.contains(**address)).count()
    })
}

/// Converts an overlay network as a worker knows it. The revision stream gives workers neither its
/// labels nor its creation time.
pub(crate) fn overlay(Overlay { network, endpoints }: &Overlay) -> api::Network {
    let mut options = Labels::from([(VNI_OPTION.to_owned(), network.vni.to_string())]);
    options.extend(network.encrypted.then(|| (ENCRYPTED_OPTION.to_owned(), String::new())));
    options.extend(network.multicast.map(|_| (multicast::OPTION.to_owned(), String::new())));
    options.extend(network.mtu.map(|mtu| (MTU_OPTION.to_owned(), mtu.get().to_string())));
    let container = |endpoint: &EndpointRecord| {
        let in_subnet = |Subnet { range, .. }: Subnet| {
            let address = endpoint.addresses().find(|address| range.contains(*address))?;
            Some(format!("{address}/{}", range.prefix()))
        };
        let address = |is_ipv4: bool| {
            let mut subnets = network.subnets().filter(|it| it.range.is_ipv4() == is_ipv4);
            subnets.find_map(in_subnet).unwrap_or_default()
        };
        api::AttachedContainer {
            name: endpoint.task_name.clone(),
            endpoint_id: endpoint.id.to_string(),
            mac_address: Mac::from(endpoint.id).to_string(),
            ipv4_address: address(true),
            ipv6_address: address(false),
        }
    };
    api::Network {
        name: network.name.clone(),
        id: network.id.to_string(),
        created: time(0),
        scope: "swarm".into(),
        driver: "overlay".into(),
        enable_ipv4: network.subnet.is_ipv4(),
        enable_ipv6: network.subnets().any(|subnet| subnet.range.is_ipv6()),
        ipam: ipam::to_api(&Spec::named(&network.name).common, network.subnets()),
        internal: network.internal,
        attachable: !network.ingress && endpoints.iter().any(|it| it.service == NO_SERVICE),
        ingress: network.ingress,
        containers: endpoints.iter().map(|it| (it.task.container_id(), container(it))).collect(),
        options,
        ..api::Network::default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn convert(request: Value) -> Result<Spec, ApiError> {
        spec(serde_json::from_value(request).unwrap())
    }

    #[test]
    fn options_are_honoured_or_refused_by_name() {
        assert_eq!(convert(json!({"Name": "own"})), Ok(Spec::named("own")));
        let options = json!({ICC_OPTION: "0", HOST_IP_OPTION: "127.0.0.1", MTU_OPTION: "1400"});
        let parsed = convert(json!({"Options": options})).unwrap();
        assert!(!parsed.local.icc && parsed.host_ip.is_some() && parsed.common.mtu.is_some());
        for (request, status, expected) in [
            (json!({"Options": {BRIDGE_NAME_OPTION: "br/0"}}), 400, "bridge.name"),
            (json!({"Options": {IPV4_MODE_OPTION: "routed"}}), 501, "=routed"),
            (json!({"Options": {"encrypted": ""}}), 501, "--opt encrypted"),
            (json!({"Options": {ICC_OPTION: "maybe"}}), 400, "true or false"),
            (json!({"Options": {SOURCE_OPTION: "2001:db8::1"}}), 400, "an IPv4 address"),
            (json!({"Options": {SOURCE_OPTION: "192.0.2.7"}, "Internal": true}), 400, "masquerade"),
            (json!({"Driver": "macvlan", "Options": {"parent": "eth0"}}), 400, "--subnet"),
            (json!({"Driver": "ipvlan", "Options": {"ipvlan_mode": "vepa"}}), 400, "l2, l3, l3s"),
            (json!({"Driver": "macvlan", "Options": {ICC_OPTION: "0"}}), 501, "enable_icc"),
            (json!({"Scope": "swarm"}), 501, "--driver overlay"),
            (json!({"Labels": {STACK_LABEL: "shop"}}), 501, "--driver overlay"),
            (json!({"Name": "default"}), 403, "predefined"),
        ] {
            let refusal = convert(request).unwrap_err();
            assert!(refusal.status == status && refusal.message.contains(expected), "{refusal:?}");
        }
    }
}
