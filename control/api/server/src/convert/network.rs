//! Converts networks between the API's form and the store's.

use std::{collections::BTreeMap, net::IpAddr};

use axum::http::StatusCode;
use ipnetwork::IpNetwork;
use mesh_api as api;
use mesh_control::{
    ENCRYPTED_BY_DEFAULT,
    model::{Holder, Network, Task},
    store::Store,
};
use mesh_types::{
    Mtu, NodeId, ServiceId, multicast,
    spec::{Labels, NetworkSpec},
    task::EndpointLease,
};

use super::{ipam, time};
use crate::error::ApiError;

/// The driver option that sets the tasks' MTU.
pub(super) const MTU_OPTION: &str = "com.docker.network.driver.mtu";
/// The driver option in which Docker shows the VNI.
pub(super) const VNI_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";

/// The driver option that turns encryption on or off.
pub(super) const ENCRYPTED_OPTION: &str = "encrypted";

/// The network names that Docker reserves for its predefined networks.
pub(crate) const PREDEFINED: [&str; 4] = ["bridge", "host", "none", "default"];

/// Returns the error for a service that tries to join one of Docker's predefined networks, such as
/// `bridge`. Returns `None` for `host`, which services may use, and for networks that are not
/// predefined.
pub(crate) fn predefined_error(name: &str) -> Option<ApiError> {
    let hint = match name {
        api::HOST_NETWORK => return None,
        "none" => "use a network created with --internal",
        _ => "leave it out, since tasks have outbound access without it",
    };
    PREDEFINED.contains(&name).then(|| {
        let message = format!("--network {name} is not implemented by mesh: {hint}");
        ApiError::new(StatusCode::NOT_IMPLEMENTED, message)
    })
}

/// A network as `network ls` sees it.
pub(crate) fn network(network: &Network) -> api::Network {
    let mut options = network.spec.options.clone();
    options.insert(VNI_OPTION.into(), network.vni.to_string());
    // Show `encrypted` even if the user did not set it. mesh encrypts by default, but in Docker a
    // missing option means no encryption.
    if network.spec.encrypted {
        options.entry(ENCRYPTED_OPTION.into()).or_default();
    }
    api::Network {
        name: network.spec.name.clone(),
        id: network.id.to_string(),
        created: time(network.meta.created_ms),
        scope: "swarm".into(),
        driver: "overlay".into(),
        enable_ipv4: network.subnet.is_ipv4(),
        enable_ipv6: network.subnets().any(|subnet| subnet.range.is_ipv6()),
        ipam: ipam::to_api(&network.spec, network.subnets()),
        internal: network.spec.internal,
        attachable: network.spec.attachable,
        ingress: network.spec.ingress,
        options,
        labels: network.spec.labels.clone(),
        ..api::Network::default()
    }
}

/// Converts a network for `network inspect`. The result lists this node's tasks on the network, and
/// all nodes that take part in it. `verbose` adds the network's services and their tasks on every
/// node.
pub(crate) fn inspected(
    store: &Store,
    found: &Network,
    local_node: Option<NodeId>,
    verbose: bool,
) -> api::Network {
    let mut view = api::Network { status: Some(ipam::status(found)), ..network(found) };
    let attached: Vec<_> = store
        .tasks
        .values()
        .filter_map(|task| {
            let lease = task.leases.iter().find(|lease| lease.kind.network() == Some(found.id))?;
            Some((task, lease))
        })
        .collect();
    for (task, lease) in
        attached.iter().filter(|(task, _)| task.node.is_some() && task.node == local_node)
    {
        view.containers.insert(task.id.container_id(), container(task.name(), lease));
    }
    let mut nodes: Vec<NodeId> = attached.iter().filter_map(|(task, _)| task.node).collect();
    // List the attachments (such as CNI containers) of all nodes, although tasks are listed only
    // for this node. Other nodes' tasks appear in `GET /tasks`, but attachments have no such
    // cluster-wide list.
    for (attachment, _, lease) in store.attached_to(found.id) {
        let mut id = attachment.spec.container.clone();
        if view.containers.contains_key(&id) {
            id = format!("{id}@{}", attachment.node);
        }
        view.containers.insert(id, container(attachment.spec.name.clone(), lease));
        nodes.push(attachment.node);
    }
    nodes.sort_unstable();
    nodes.dedup();
    view.peers = nodes
        .iter()
        .filter_map(|id| store.nodes.get(id))
        .map(|node| api::NetworkPeer { name: node.name().to_owned(), ip: node.vtep.to_string() })
        .collect();
    if verbose {
        view.services = Some(services(store, found, &attached));
    }
    view
}

pub(super) fn container(name: String, lease: &EndpointLease) -> api::AttachedContainer {
    let address = |is_of_family: fn(&IpNetwork) -> bool| {
        ipam::leased(lease).find(is_of_family).map(|it| it.to_string()).unwrap_or_default()
    };
    api::AttachedContainer {
        name,
        endpoint_id: lease.endpoint.to_string(),
        mac_address: lease.mac().to_string(),
        ipv4_address: address(IpNetwork::is_ipv4),
        ipv6_address: address(IpNetwork::is_ipv6),
    }
}

fn services(
    store: &Store,
    network: &Network,
    attached: &[(&Task, &EndpointLease)],
) -> BTreeMap<String, api::NetworkService> {
    let mut services = BTreeMap::new();
    // `leases` is sorted by address, so each service's IPv4 VIP comes before its IPv6 VIP.
    let mut vips: BTreeMap<ServiceId, Vec<IpAddr>> = BTreeMap::new();
    for (address, holder) in &network.leases {
        if let Holder::Vip(service) = holder {
            vips.entry(*service).or_default().push(*address);
        }
    }
    let others: Vec<_> = store.attached_to(network.id).collect();
    for service in store.services.values() {
        let others = others
            .iter()
            .filter(|(attachment, interface, _)| {
                attachment.services.get(&interface.ifname) == Some(&service.id)
            })
            .map(|(attachment, _, lease)| {
                network_task(store, attachment.spec.name.clone(), Some(attachment.node), lease)
            });
        let tasks: Vec<_> = attached
            .iter()
            .filter(|(task, _)| task.service == service.id)
            .map(|(task, lease)| network_task(store, task.name(), task.node, lease))
            .chain(others)
            .collect();
        let vips = vips.remove(&service.id).unwrap_or_default();
        if tasks.is_empty() && vips.is_empty() {
            continue;
        }
        let ports = if network.spec.ingress {
            let text = |port: &mesh_types::spec::PortSpec| {
                format!("Target: {}, Publish: {}", port.target, port.published)
            };
            service.ports.iter().map(text).collect()
        } else {
            Vec::new()
        };
        let vip = |index: usize| vips.get(index).map(IpAddr::to_string).unwrap_or_default();
        services.insert(
            service.spec.name.clone(),
            api::NetworkService { vip: vip(0), vip6: vip(1), ports, local_lb_index: 0, tasks },
        );
    }
    services
}

fn network_task(
    store: &Store,
    name: String,
    node: Option<NodeId>,
    lease: &EndpointLease,
) -> api::NetworkTask {
    let host = node.and_then(|id| store.nodes.get(&id)).map(|node| node.vtep.to_string());
    api::NetworkTask {
        name,
        endpoint_id: lease.endpoint.to_string(),
        endpoint_ip: lease.address.ip().to_string(),
        endpoint_ip6: ipam::leased(lease).nth(1).map(|it| it.ip().to_string()).unwrap_or_default(),
        info: api::Map::from([("Host IP".to_owned(), host.unwrap_or_default())]),
    }
}

/// `POST /networks/create` for an overlay.
pub(crate) fn spec(request: api::NetworkCreate) -> Result<NetworkSpec, ApiError> {
    check_driver(&request)?;
    let spec = common_spec(request)?;
    let spec = NetworkSpec { encrypted: is_encrypted(&spec.options)?, ..spec };
    if spec.ingress && (spec.internal || spec.attachable) {
        return Err(ApiError::bad_request(
            "an ingress network can be neither --internal nor --attachable",
        ));
    }
    if multicast::rate(&spec.options).map_err(ApiError::bad_request)?.is_some() && spec.ingress {
        return Err(ApiError::bad_request("an ingress network cannot have --opt multicast"));
    }
    if spec.ingress && spec.ipv6.is_some() {
        return Err(ApiError::bad_request(
            "an ingress network has only IPv4: leave IPv6 out, and use `meshctl swarm update \
             --publish-ipv6`",
        ));
    }
    Ok(spec)
}

/// Reads the settings that overlays and local networks share.
pub(super) fn common_spec(request: api::NetworkCreate) -> Result<NetworkSpec, ApiError> {
    if PREDEFINED.contains(&request.name.as_str()) {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            format!("operation is not permitted on predefined {} network", request.name),
        ));
    }
    let unsupported = [
        (request.config_only, "--config-only (ConfigOnly)"),
        (
            request.config_from.as_ref().is_some_and(|from| !from.network.is_empty()),
            "--config-from (ConfigFrom)",
        ),
        (request.ipam.options.as_ref().is_some_and(|o| !o.is_empty()), "--ipam-opt (IPAM.Options)"),
        (
            !["", "default"].contains(&request.ipam.driver.as_str()),
            "--ipam-driver other than default (IPAM.Driver)",
        ),
    ];
    if let Some((_, feature)) = unsupported.iter().find(|(set, _)| *set) {
        return Err(ApiError::not_implemented(feature));
    }
    let ipam::Addressing { subnet, gateway, ip_range, ipv6, aux_addresses } =
        ipam::addressing(&request)?;
    let mtu = mtu(&request.options)?;
    Ok(NetworkSpec {
        name: request.name,
        labels: request.labels,
        subnet,
        gateway,
        ip_range,
        ipv6,
        aux_addresses,
        mtu,
        attachable: request.attachable,
        internal: request.internal,
        ingress: request.ingress,
        options: request.options,
        encrypted: false,
    })
}

fn check_driver(request: &api::NetworkCreate) -> Result<(), ApiError> {
    match request.driver.as_str() {
        "overlay" => {}
        driver @ ("host" | "null") => {
            return Err(ApiError::new(
                StatusCode::NOT_IMPLEMENTED,
                format!(
                    "network driver {driver} is not implemented by mesh: use --driver bridge on \
                     one node, or --driver overlay"
                ),
            ));
        }
        other => return Err(ApiError::not_found(format!("plugin \"{other}\" not found"))),
    }
    if !["", "swarm", "global"].contains(&request.scope.as_str()) {
        return Err(ApiError::bad_request(format!(
            "network scope {} cannot be used with the overlay driver: leave --scope out",
            request.scope
        )));
    }
    Ok(())
}

fn mtu(options: &Labels) -> Result<Option<Mtu>, ApiError> {
    let Some(value) = options.get(MTU_OPTION) else { return Ok(None) };
    let parsed = value.parse::<u32>().map_err(|err| err.to_string()).and_then(Mtu::new);
    parsed.map(Some).map_err(|err| {
        ApiError::bad_request(format!("invalid value `{value}` of option {MTU_OPTION}: {err}"))
    })
}

/// Reads an overlay's encryption from its driver options. Unknown options are refused, because an
/// option that is silently ignored misleads the user.
fn is_encrypted(options: &Labels) -> Result<bool, ApiError> {
    let is_known = |key| {
        [MTU_OPTION, ENCRYPTED_OPTION, multicast::OPTION, multicast::RATE_OPTION].contains(&key)
            || ipam::OPTIONS.contains(&key)
    };
    if let Some(other) = options.keys().map(String::as_str).find(|key| !is_known(*key)) {
        return Err(ApiError::not_implemented(format!("the driver option --opt {other}")));
    }
    Ok(ipam::bool_option(options, ENCRYPTED_OPTION)?.unwrap_or(ENCRYPTED_BY_DEFAULT))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn overlay() -> api::NetworkCreate {
        api::NetworkCreate {
            name: "app".into(),
            driver: "overlay".into(),
            ..api::NetworkCreate::default()
        }
    }

    #[test]
    fn unimplemented_options_are_named() {
        type Change = fn(&mut api::NetworkCreate);
        let refusals: [(&str, Change); 4] = [
            ("--opt x", |n| drop(n.options.insert("x".into(), String::new()))),
            ("--config-only", |n| n.config_only = true),
            ("--ipam-driver", |n| n.ipam.driver = "dhcp".into()),
            ("network driver host", |n| n.driver = "host".into()),
        ];
        for (expected, change) in refusals {
            let mut request = overlay();
            change(&mut request);
            let err = spec(request).unwrap_err();
            assert_eq!(err.status, 501, "{expected}");
            assert!(err.message.contains(expected), "{expected}: {}", err.message);
        }
        assert!(spec(overlay()).is_ok());
    }

    #[test]
    fn mtu_is_a_driver_option() {
        let mut request = overlay();
        request.options.insert(MTU_OPTION.into(), "1400".into());
        assert_eq!(spec(request.clone()).unwrap().mtu.map(Mtu::get), Some(1400));
        for bad in ["", "x", "67", "70000", "-1"] {
            request.options.insert(MTU_OPTION.into(), bad.into());
            assert_eq!(spec(request.clone()).unwrap_err().status, 400, "{bad}");
        }
    }

    #[test]
    fn encryption_is_a_driver_option() {
        let with_value = |value: &str| {
            let mut request = overlay();
            request.options.insert(ENCRYPTED_OPTION.into(), value.into());
            spec(request)
        };
        for (value, encrypted) in [("", true), ("true", true), ("false", false)] {
            assert_eq!(with_value(value).unwrap().encrypted, encrypted, "{value}");
        }
        for bad in ["yes", "1", "TRUE", "aes"] {
            let refusal = with_value(bad).unwrap_err();
            assert_eq!(refusal.status, 400, "{bad}");
            assert!(refusal.message.contains("use true or false"), "{}", refusal.message);
        }
        assert_eq!(spec(overlay()).unwrap().encrypted, ENCRYPTED_BY_DEFAULT);
        let ingress = api::NetworkCreate { ingress: true, ..overlay() };
        assert_eq!(spec(ingress).unwrap().encrypted, ENCRYPTED_BY_DEFAULT);
    }

    #[test]
    fn ipv6_is_for_every_network_but_ingress() {
        let mut request = api::NetworkCreate { enable_ipv6: Some(true), ..overlay() };
        request.options.insert("routed".into(), String::new());
        assert!(spec(request.clone()).unwrap().ipv6.is_some_and(|ipv6| ipv6.routed));
        let refusal = spec(api::NetworkCreate { ingress: true, ..request }).unwrap_err();
        assert!(refusal.message.contains("--publish-ipv6"), "{}", refusal.message);
    }
}
