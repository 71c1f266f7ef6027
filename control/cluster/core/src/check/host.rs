//! Validation of host ports, and of services in the host's network.

use mesh_types::{port_ranges::PORTS_MAX, spec::ServiceSpec};

/// All validation errors, one sentence each.
pub(super) fn errors(spec: &ServiceSpec) -> Vec<String> {
    let (task, mut errors) = (&spec.task, Vec::new());
    if task.host_ports.len() > PORTS_MAX {
        errors.push(format!(
            "too many ports with mode=host: publish at most {PORTS_MAX}, or use --network host"
        ));
    }
    if task.host_ports.iter().any(|port| port.target == 0) {
        errors.push("EndpointSpec: target port must not be 0".to_owned());
    }
    if !task.host_network {
        return errors;
    }
    if !spec.networks.is_empty() {
        errors.push(
            "a service in the network host cannot join other networks: remove them, or use \
             --publish mode=host instead"
                .to_owned(),
        );
    }
    let translated = task.host_ports.iter().filter(|port| port.published != port.target);
    if let Some(port) = spec.ports.iter().chain(translated).next() {
        errors.push(format!(
            "port {0} cannot be forwarded: in the network host a task listens on its node's own \
             ports; remove --publish, or declare the port with mode=host,target={0}",
            port.target
        ));
    }
    let net_sysctls = task.container.sysctls.keys().filter(|name| name.starts_with("net."));
    errors.extend(net_sysctls.map(|name| {
        format!(
            "sysctl {name} would change the whole node in the network host: set it on the nodes \
             (sysctl.d(5))"
        )
    }));
    errors
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{network_id, port, service};

    #[test]
    fn conflicts_with_the_host_network_are_named() {
        let errors_with = |change: fn(&mut ServiceSpec)| {
            let mut spec = service("web", 1, &[]);
            spec.task.host_network = true;
            change(&mut spec);
            errors(&spec).join("\n")
        };
        assert_eq!(errors_with(|s| s.task.host_ports.push(port(80))), "");
        assert!(errors_with(|s| s.task.host_ports.push(port(81))).contains("cannot be forwarded"));
        assert!(errors_with(|s| s.ports.push(port(80))).contains("cannot be forwarded"));
        assert!(errors_with(|s| s.task.host_ports = vec![port(80); 16_501]).contains("most 16500"));
        let joined = errors_with(|s| s.networks = service("x", 1, &[network_id(1)]).networks);
        assert!(joined.contains("other networks"));
        let with_sysctl =
            errors_with(|s| s.task.container.sysctls = [("net.a".into(), "1".into())].into());
        assert!(with_sysctl.contains("sysctl net.a"));
    }
}
