//! Converts a container's networks, published ports and extra hosts.

use std::{collections::BTreeSet, mem, net::IpAddr};

use mesh_api as api;
use mesh_local::networks::{Join, NetworkRequest, PortRequest};
use mesh_types::{Protocol, TaskId, container::HOST_GATEWAY, template::quoted};

use super::conflicting;
use crate::{convert::join::join, error::ApiError};

/// Takes the networks out of a request, and normalizes its network mode.
pub(super) fn take(
    input: &mut api::ContainerCreate,
    network_of: Option<TaskId>,
    warnings: &mut Vec<String>,
) -> Result<NetworkRequest, ApiError> {
    let networks = mem::take(&mut input.networking_config);
    if let Some(other) = network_of {
        check_shared(input, &networks)?;
        input.host_config.network_mode = format!("container:{}", other.container_id());
        return Ok(NetworkRequest::default());
    }
    let mode = if input.network_disabled { "none" } else { name(&input.host_config.network_mode) };
    let mode = mode.to_owned();
    let joins = joins(&mode, networks, input)?;
    for Join { network, .. } in joins.iter().filter(|join| !join.links.is_empty()) {
        if is_exclusive(network) {
            return Err(conflicting("--link", &format!("--network {network}")));
        }
        if network == "bridge" {
            warnings.push("--link gives names, but sets no environment variables".to_owned());
        }
    }
    let mut ports = ports(input)?;
    if is_exclusive(&mode) && !ports.is_empty() {
        warnings.push(format!("Published ports are discarded when using {mode} network mode"));
        ports.clear();
    }
    input.exposed_ports.extend(
        ports.iter().map(|port| (format!("{}/{}", port.target, port.protocol), api::Map::new())),
    );
    input.host_config.network_mode = mode;
    Ok(NetworkRequest { joins, ports })
}

fn name(network: &str) -> &str {
    if ["", "default"].contains(&network) { "bridge" } else { network }
}

/// Whether this is the network `host` or `none`. A container on either has no interface of its own,
/// and cannot join other networks.
fn is_exclusive(network: &str) -> bool {
    [api::HOST_NETWORK, "none"].contains(&network)
}

/// Refuses settings that conflict with `--network container:NAME`, such as `--publish`. Only the
/// container that owns the network namespace may have them.
fn check_shared(
    input: &api::ContainerCreate,
    networks: &api::NetworkingConfig,
) -> Result<(), ApiError> {
    let host = &input.host_config;
    let flags = [
        ("--hostname", !input.hostname.is_empty()),
        ("--mac-address", !input.mac_address.is_empty()),
        ("--link", host.links.as_ref().is_some_and(|links| !links.is_empty())),
        ("--dns", !host.dns.is_empty()),
        ("--add-host", !host.extra_hosts.is_empty()),
        ("--publish", !host.port_bindings.is_empty() || host.publish_all_ports),
        ("NetworkDisabled", input.network_disabled),
        ("a network", networks.endpoints_config.keys().any(|it| !it.starts_with("container:"))),
    ];
    let conflict = flags.into_iter().find(|(_, is_set)| *is_set);
    conflict.map_or(Ok(()), |(flag, _)| Err(conflicting(flag, "--network container:NAME")))
}

/// The networks to join, with the one in `NetworkMode` first. As in Docker, if the request lists
/// networks in `EndpointsConfig`, only those are joined.
fn joins(
    mode: &str,
    networks: api::NetworkingConfig,
    input: &api::ContainerCreate,
) -> Result<Vec<Join>, ApiError> {
    let mut all: Vec<_> = networks.endpoints_config.into_iter().collect();
    let mut others = all.iter().map(|(network, _)| name(network)).filter(|it| *it != mode);
    if let Some(other) = others.find(|other| is_exclusive(mode) || is_exclusive(other)) {
        return Err(conflicting(&format!("--network {mode}"), &format!("--network {other}")));
    }
    if all.is_empty() {
        all.push((mode.to_owned(), api::EndpointConfig::default()));
    }
    all.sort_by_key(|(network, _)| name(network) != mode);
    if let Some((_, first)) = all.first_mut() {
        if first.mac_address.is_empty() {
            first.mac_address.clone_from(&input.mac_address);
        }
        if first.links.as_ref().is_none_or(Vec::is_empty) {
            first.links.clone_from(&input.host_config.links);
        }
    }
    all.iter().map(|(network, config)| join(name(network), config)).collect()
}

fn ports(input: &api::ContainerCreate) -> Result<Vec<PortRequest>, ApiError> {
    let mut all = Vec::new();
    for (port, bindings) in &input.host_config.port_bindings {
        let port = on_any_port(port)?;
        for binding in bindings {
            all.push(with_binding(&port, binding)?);
        }
        all.extend(bindings.is_empty().then_some(port));
    }
    if input.host_config.publish_all_ports {
        let mut seen: BTreeSet<_> = all.iter().map(|port| (port.protocol, port.target)).collect();
        for port in input.exposed_ports.keys() {
            let port = on_any_port(port)?;
            all.extend(seen.insert((port.protocol, port.target)).then_some(port));
        }
    }
    Ok(all)
}

/// Publishes a port such as `80/tcp` on any free port of the host.
fn on_any_port(text: &str) -> Result<PortRequest, ApiError> {
    let invalid = || invalid_port(text, "use 1 to 65535, followed by /tcp, /udp or /sctp");
    let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = match protocol.to_ascii_lowercase().as_str() {
        "" | "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        "sctp" => Protocol::Sctp,
        _ => return Err(invalid()),
    };
    let target = number.parse().ok().filter(|number| *number > 0).ok_or_else(invalid)?;
    Ok(PortRequest { protocol, target, host_ip: None, host_ports: None })
}

fn with_binding(port: &PortRequest, binding: &api::PortBinding) -> Result<PortRequest, ApiError> {
    let (address, range) = (binding.host_ip.as_str(), binding.host_port.as_str());
    let host_ip = (!address.is_empty()).then(|| address.parse::<IpAddr>()).transpose();
    let host_ip = host_ip.map_err(|_| invalid_port(address, "use an IP address of the host"))?;
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let host_ports = match (first.parse::<u16>(), last.parse::<u16>()) {
        _ if ["", "0"].contains(&range) => None,
        (Ok(first @ 1..), Ok(last)) if first <= last => Some(first..=last),
        _ => return Err(invalid_port(range, "use 1 to 65535, or a range such as 8000-8009")),
    };
    Ok(PortRequest { host_ip, host_ports, ..*port })
}

fn invalid_port(text: &str, remedy: &str) -> ApiError {
    ApiError::bad_request(format!("invalid port specification {}: {remedy}", quoted(text)))
}

/// Converts the value of `--add-host` to a line of hosts(5).
pub(super) fn hosts_line(entry: &str) -> Result<String, ApiError> {
    let (name, address) = entry.split_once(['=', ':']).unwrap_or_default();
    let address = address.trim_matches(['[', ']']);
    if address != HOST_GATEWAY && address.parse::<IpAddr>().is_err() {
        return Err(ApiError::bad_request(format!(
            "invalid --add-host {}: use NAME:ADDRESS or NAME:{HOST_GATEWAY}",
            quoted(entry)
        )));
    }
    Ok(format!("{address} {name}"))
}
