//! Converts `--network host` and `--publish mode=host`. The API lists them among a service's
//! networks and ports. The store keeps them in the task spec instead, because changing either must
//! replace the tasks.

use mesh_api::{self as api, HOST_NETWORK};
use mesh_types::{
    binding::Bindings,
    spec::{PortSpec, TaskSpec},
};

use super::{service, spec, time};
use crate::error::ApiError;

const MODE: &str = "host";

/// Removes the `host` network from the request's `networks`, and the ports with `mode=host` from
/// its `ports`. Records both in the task's spec instead.
pub(super) fn take(
    task: &mut TaskSpec,
    networks: &mut Vec<api::NetworkTarget>,
    ports: &mut Vec<api::Port>,
) -> Result<(), ApiError> {
    for network in networks.extract_if(.., |network| network.target == HOST_NETWORK) {
        if let Some(alias) = network.aliases.first() {
            return Err(ApiError::bad_request(format!(
                "the host network does not support aliases: remove the alias `{alias}`"
            )));
        }
        task.host_network = true;
    }
    for input in ports.extract_if(.., |port| port.publish_mode == MODE) {
        let mut port = spec::port(&input)?;
        if task.host_network && port.published == 0 {
            port.published = port.target;
        }
        task.host_ports.push(port);
    }
    // Docker's CLI reorders ports in an update. Sort them, so that a new order does not count as a
    // change and replace the tasks.
    task.host_ports.sort_unstable();
    Ok(())
}

/// Host ports as clients see them.
pub(super) fn ports(ports: &[PortSpec], bindings: &Bindings) -> impl Iterator<Item = api::Port> {
    ports
        .iter()
        .map(move |port| api::Port { publish_mode: MODE.into(), ..service::port(port, bindings) })
}

/// The host network's entry in a task's list of networks, if the task uses it.
pub(super) fn target(task: &TaskSpec) -> Option<api::NetworkTarget> {
    let target = || api::NetworkTarget { target: HOST_NETWORK.into(), aliases: Vec::new() };
    task.host_network.then(target)
}

/// Returns the API object for the network `host`. It exists because clients inspect a network
/// before they attach a service to it.
pub(crate) fn network() -> api::Network {
    api::Network {
        name: HOST_NETWORK.into(),
        id: HOST_NETWORK.into(),
        created: time(0),
        scope: "swarm".into(),
        driver: "host".into(),
        enable_ipv4: true,
        ..api::Network::default()
    }
}
