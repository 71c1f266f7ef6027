//! Warnings about the labels with which proxies discover services.

use mesh_types::spec::{EndpointMode, Labels, ServiceSpec};

/// The warnings about one service.
pub fn of(spec: &ServiceSpec) -> impl Iterator<Item = String> {
    traefik(&spec.labels, spec.endpoint_mode).into_iter()
}

/// Warns if Traefik would send requests straight to the service's tasks instead of to its VIP. An
/// explicit `lbswarm=false` label silences the warning.
fn traefik(labels: &Labels, mode: EndpointMode) -> Option<String> {
    let has = |prefix: &str| labels.keys().any(|key| key.starts_with(prefix));
    // Accept the same spellings of a boolean as Traefik, which uses Go's `strconv.ParseBool`.
    let flag = |name: &str| {
        let (_, value) = labels.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?;
        match value.as_str() {
            "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
            "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
            _ => None,
        }
    };
    let has_routes = || ["traefik.http.", "traefik.tcp.", "traefik.udp."].into_iter().any(has);
    if !flag("traefik.enable").unwrap_or_else(has_routes) {
        return None;
    }
    // Traefik ignores a service that mixes `traefik.docker.` and `traefik.swarm.` labels, so use
    // the prefix that the service already has.
    let label =
        if has("traefik.docker.") { "traefik.docker.lbswarm" } else { "traefik.swarm.lbswarm" };
    let remedy = match (flag(label), mode) {
        (Some(false), _) | (Some(true), EndpointMode::Vip) => return None,
        (Some(true), EndpointMode::Dnsrr) => {
            return Some(format!("the label {label}=true needs a VIP; use --endpoint-mode vip"));
        }
        (None, EndpointMode::Vip) => "add",
        (None, EndpointMode::Dnsrr) => "use --endpoint-mode vip with",
    };
    Some(format!(
        "Traefik polls for tasks every 15 s, so requests can fail during an update; {remedy} the \
         label {label}=true. See /usr/share/doc/mesh/docs/discovery.md#traefik"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_routed_service_without_its_vip_is_warned_of() {
        use EndpointMode::{Dnsrr, Vip};
        for (labels, mode, expected) in [
            ("", Vip, None),
            ("enable=true", Vip, Some("add the label traefik.swarm.lbswarm=true")),
            ("http.routers.a.rule=x", Vip, Some("traefik.swarm.lbswarm=true")),
            ("http.routers.a.rule=x enable=false", Vip, None),
            ("enable=true docker.network=edge", Vip, Some("traefik.docker.lbswarm=true")),
            ("enable=true docker.lbswarm=true", Vip, None),
            ("enable=true swarm.LBSwarm=1", Vip, None),
            ("enable=true swarm.lbswarm=false", Dnsrr, None),
            ("enable=true swarm.lbswarm=true", Dnsrr, Some("needs a VIP")),
            ("enable=true", Dnsrr, Some("--endpoint-mode vip with")),
        ] {
            let pairs = labels.split(' ').filter_map(|pair| pair.split_once('='));
            let pairs = pairs.map(|(key, value)| (format!("traefik.{key}"), value.to_owned()));
            match (traefik(&pairs.collect(), mode), expected) {
                (Some(text), Some(expected)) => {
                    assert!(text.contains(expected), "{labels}: {text}")
                }
                (text, expected) => assert_eq!(text.as_deref(), expected, "{labels}"),
            }
        }
    }
}
