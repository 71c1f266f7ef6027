//! Converts a standalone container's record in the local store to Docker's format.

use std::{collections::BTreeMap, net::IpAddr};

use mesh_api as api;
use mesh_local::{
    Container,
    networks::{Join, display_id},
};
use serde_json::{Value, json};

use super::endpoint_settings;
use crate::node_api::containers::Interface;

/// The networks that a container has joined. It has addresses on them only while it runs.
pub(super) fn networks(
    stored: &Container,
    interfaces: &[Interface],
) -> BTreeMap<String, api::EndpointSettings> {
    let fixed = |address: IpAddr| {
        let key = if address.is_ipv4() { "IPv4Address" } else { "IPv6Address" };
        (key.to_owned(), address.to_string())
    };
    let to_entry = |join: &Join| {
        let leased = stored.leased.joins.iter().find(|it| it.network == join.network);
        let leased_id = leased.and_then(|leased| leased.id);
        let interface = interfaces.iter().find(|it| Some(it.network) == leased_id);
        let mac_address = join.mac.map(|mac| mac.to_string()).unwrap_or_default();
        let unplugged = api::EndpointSettings { mac_address, ..api::EndpointSettings::default() };
        let settings = api::EndpointSettings {
            network_id: leased_id.or(join.id).map(display_id).unwrap_or_default(),
            aliases: join.aliases.clone(),
            links: join.links.iter().map(|it| format!("{}:{}", it.container, it.alias)).collect(),
            dns_names: leased.map(|leased| leased.aliases.clone()).unwrap_or_default(),
            ipam_config: join.addresses().map(fixed).collect(),
            gw_priority: join.priority,
            ..interface.map_or(unplugged, endpoint_settings)
        };
        (join.network.clone(), settings)
    };
    stored.spec.networking.joins.iter().map(to_entry).collect()
}

/// Copies the settings of the create request into the `docker inspect` output, exactly as the
/// client wrote them. Tools such as Ansible compare that output with their own settings, and
/// recreate the container if anything differs.
pub(crate) fn add_request(view: &mut Value, request: &Value) {
    let log = view["HostConfig"]["LogConfig"].take();
    for (key, value) in request.as_object().into_iter().flatten() {
        match key.as_str() {
            "HostConfig" => view[key] = value.clone(),
            // Do not overwrite these fields from the request. `view` has their effective values,
            // which include the defaults of the node and the image.
            "Hostname" | "Healthcheck" | "StopSignal" => {}
            _ => view["Config"][key] = value.clone(),
        }
    }
    view["HostConfig"]["LogConfig"] = log;
    // Repeat the addresses on the network `bridge` at the top level of `NetworkSettings`. Many
    // scripts still read those legacy fields.
    let settings = &mut view["NetworkSettings"];
    let bridge = settings["Networks"].get("bridge").cloned().unwrap_or_default();
    for key in ["IPAddress", "Gateway", "GlobalIPv6Address", "IPv6Gateway", "MacAddress"] {
        settings[key] = json!(bridge[key].as_str().unwrap_or_default());
    }
    for key in ["IPPrefixLen", "GlobalIPv6PrefixLen"] {
        settings[key] = json!(bridge[key].as_u64().unwrap_or_default());
    }
}
