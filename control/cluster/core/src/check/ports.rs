//! Validation of SCTP ports, and of the label `mesh.publish-on`, which binds ports to host
//! addresses and interfaces.

use mesh_types::{
    Protocol,
    binding::{BINDINGS_LABEL, Binding, Bindings},
    spec::{PortSpec, ServiceSpec},
};

/// The service's published ports, in both ingress mode and host mode.
pub(super) fn all(spec: &ServiceSpec) -> impl Iterator<Item = &PortSpec> {
    spec.ports.iter().chain(&spec.task.host_ports)
}

/// Refuses an SCTP port whose published number differs from its target. SCTP's checksum covers the
/// ports and the whole payload, and cannot be updated incrementally. So the data plane translates
/// only the addresses, which the checksum does not cover.
pub(crate) fn sctp_error(port: &PortSpec) -> Option<String> {
    let PortSpec { protocol, target, published } = *port;
    if protocol != Protocol::Sctp || published == target {
        return None;
    }
    let description = match published {
        0 => "a port that the cluster chooses".to_owned(),
        _ => format!("port {published}"),
    };
    Some(format!(
        "SCTP port {target} cannot be published on {description}, because translating the port \
         would need a new SCTP checksum: publish {target}:{target}/sctp"
    ))
}

/// Validates the label `mesh.publish-on`, which binds published ports to host addresses and
/// interfaces.
///
/// A new binding must name a published port. An existing binding (in `before`) may outlive its
/// port, because the Docker CLI's `--publish-rm` does not update the label.
pub(super) fn bindings_error(spec: &ServiceSpec, before: &Bindings) -> Option<String> {
    let is_unused = |binding: &&Binding| {
        !before.0.contains(binding) && !all(spec).any(|port| binding.matches(port))
    };
    let reason = match Bindings::from_labels(&spec.labels) {
        Err(error) => error.to_string(),
        Ok(_) if spec.task.host_network => {
            "in the network host a task binds its own ports: configure the address in its program"
                .into()
        }
        Ok(Bindings(bindings)) => format!(
            "`{}` names no published port of service {}: publish the port, or remove the entry. \
             A port whose number the cluster chooses is written PLACE::TARGET",
            bindings.iter().find(is_unused)?,
            spec.name
        ),
    };
    Some(format!("invalid label {BINDINGS_LABEL}: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{port, service};

    #[test]
    fn an_sctp_port_is_not_translated() {
        let error_for = |published| {
            sctp_error(&PortSpec { protocol: Protocol::Sctp, ..port(published) })
                .unwrap_or_default()
        };
        assert_eq!((error_for(80), sctp_error(&port(81))), (String::new(), None));
        assert!(error_for(81).contains("checksum") && error_for(81).contains("80:80/sctp"));
        assert!(error_for(0).contains("that the cluster chooses"));
    }

    #[test]
    fn each_binding_names_a_port() {
        let error_for = |label: &str, host_network| {
            let mut spec = service("web", 1, &[]);
            (spec.ports, spec.task.host_ports) = (vec![port(0)], vec![port(8080)]);
            spec.task.host_network = host_network;
            spec.labels.insert(BINDINGS_LABEL.into(), label.into());
            bindings_error(&spec, &Bindings::default()).unwrap_or_default()
        };
        assert_eq!(error_for("eth1,127.0.0.1:8080,[::1]::80/tcp", false), "");
        assert!(error_for("eth1,lo:8081", false).contains("`lo:8081` names no published port"));
        assert!(error_for("eth1/udp", false).contains("names no published port"));
        assert!(error_for("8080", false).contains("neither an address"));
        assert!(error_for("eth1", true).contains("network host"));
    }
}
