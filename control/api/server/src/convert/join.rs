//! Converts a container's settings on one network.

use std::str::FromStr;

use mesh_api::{self as api, AttachmentKey};
use mesh_local::networks::Join;
use mesh_types::{Mac, standalone::Link, template::quoted};

use crate::error::ApiError;

/// The driver option that names the interface.
const IFNAME_OPTION: &str = "com.docker.network.endpoint.ifname";

/// Reads a container's settings on a network.
pub(crate) fn join(network: &str, config: &api::EndpointConfig) -> Result<Join, ApiError> {
    let ipam = config.ipam_config.clone().unwrap_or_default();
    if ipam.link_local_ips.is_some_and(|addresses| !addresses.is_empty()) {
        return Err(ApiError::not_implemented("--link-local-ip (LinkLocalIPs)"));
    }
    let mut options = config.driver_opts.clone().unwrap_or_default();
    let ifname = options.remove(IFNAME_OPTION);
    if let Some(key) = options.keys().next() {
        return Err(ApiError::not_implemented(format!("--driver-opt {key} (DriverOpts)")));
    }
    if let Some(name) = ifname.as_ref().filter(|name| !AttachmentKey::is_interface(name)) {
        return Err(ApiError::bad_request(format!(
            "invalid interface name `{name}`: use 1 to 15 letters and digits"
        )));
    }
    let mac = parse_optional("MAC address", &config.mac_address)?.map(Mac::for_interface);
    Ok(Join {
        aliases: config.aliases.clone().unwrap_or_default(),
        links: config.links.iter().flatten().map(|text| link(text)).collect::<Result<_, _>>()?,
        address: parse_optional("IPv4 address", &ipam.ipv4_address)?,
        address6: parse_optional("IPv6 address", &ipam.ipv6_address)?,
        mac: mac.transpose().map_err(ApiError::bad_request)?,
        ifname,
        priority: config.gw_priority,
        ..Join::to(network)
    })
}

/// Parses a `--link` value: `CONTAINER[:ALIAS]`, or the form `/CONTAINER:/OWNER/ALIAS` that `docker
/// inspect` shows.
fn link(text: &str) -> Result<Link, ApiError> {
    let (container, alias) = text.split_once(':').unwrap_or((text, text));
    let [container, alias] = [container, alias].map(|it| it.rsplit('/').next().unwrap_or(it));
    if container.is_empty() || alias.is_empty() || alias.contains(':') {
        let reason = format!("invalid --link {}: use CONTAINER or CONTAINER:ALIAS", quoted(text));
        return Err(ApiError::bad_request(reason));
    }
    Ok(Link { container: container.to_owned(), alias: alias.to_owned() })
}

fn parse_optional<T: FromStr>(field: &str, text: &str) -> Result<Option<T>, ApiError> {
    let invalid = |_| ApiError::bad_request(format!("invalid {field}: {text}"));
    (!text.is_empty()).then(|| text.parse().map_err(invalid)).transpose()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn joined(config: Value) -> Result<Join, ApiError> {
        join("app", &serde_json::from_value(config).unwrap())
    }

    #[test]
    fn settings_are_honoured_or_refused_by_name() {
        let zero = json!({"IPAMConfig": null, "Links": null, "Aliases": null, "MacAddress": ""});
        assert_eq!(joined(zero), Ok(Join::to("app")));
        let fixed = joined(json!({"IPAMConfig": {"IPv4Address": "10.0.0.5"}}));
        assert_eq!(fixed.unwrap().address, "10.0.0.5".parse().ok());
        for (config, status, expected) in [
            (json!({"Links": ["a:b:c"]}), 400, "invalid --link"),
            (json!({"DriverOpts": {"x": ""}}), 501, "--driver-opt x"),
            (json!({"DriverOpts": {IFNAME_OPTION: "a/b"}}), 400, "interface name"),
            (json!({"IPAMConfig": {"IPv4Address": "fd00::1"}}), 400, "invalid IPv4 address"),
            (json!({"MacAddress": "01:00:00:00:00:01"}), 400, "first byte"),
        ] {
            let refusal = joined(config).unwrap_err();
            assert!(refusal.status == status && refusal.message.contains(expected), "{refusal:?}");
        }
    }
}
