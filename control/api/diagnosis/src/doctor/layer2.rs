//! Checks that a gateway's tasks forward, and that a task's discovery protocols have multicast.

use ipnetwork::IpNetwork;
use mesh_api::{Finding, Verdict};
use mesh_control::{model::Service, store::Store};
use mesh_types::{Protocol, multicast};

use super::{
    finding::{finding, note},
    listen::Ports,
};

/// The UDP ports of common protocols that need multicast.
const DISCOVERY: [(u16, &str); 3] = [(5353, "mDNS"), (1900, "SSDP"), (3702, "WS-Discovery")];
const SYSCTLS: [&str; 2] = ["net.ipv4.ip_forward", "net.ipv6.conf.all.forwarding"];

/// What the store says about a service's routes and multicast.
#[derive(Debug)]
pub(super) struct Layer2 {
    routes: Vec<IpNetwork>,
    has_multicast: bool,
}

impl Layer2 {
    pub(super) fn of(store: &Store, service: &Service) -> Self {
        let routes = store.routes().filter(|(_, gateway)| gateway.id == service.id);
        let mut joined =
            service.spec.networks.iter().filter_map(|it| store.networks.get(&it.network));
        Self {
            routes: routes.map(|(range, _)| range).collect(),
            has_multicast: joined.any(|it| multicast::is_on(&it.spec.options)),
        }
    }

    /// `forwards` says whether the task's kernel forwards IPv4, and IPv6.
    pub(super) fn route(&self, task: &str, forwards: [bool; 2]) -> Option<Finding> {
        self.routes.first()?;
        let family = |range: &IpNetwork| usize::from(range.is_ipv6());
        Some(match self.routes.iter().find(|range| !forwards[family(range)]) {
            None => finding("route", ("", task), Verdict::Ok, "it forwards packets"),
            Some(range) => {
                let sysctl = SYSCTLS[family(range)];
                let reason = format!(
                    "it is the gateway to {range}, but does not forward: use `meshctl service \
                     update --sysctl-add {sysctl}=1`"
                );
                finding("route", ("", task), Verdict::Failed, reason)
            }
        })
    }

    pub(super) fn multicast(&self, task: &str, open: &Ports) -> Option<Finding> {
        let (_, name) =
            DISCOVERY.iter().find(|(port, _)| open.contains(&(Protocol::Udp, *port)))?;
        let reason = format!(
            "it listens on the port of {name}, but none of its networks carries multicast. If it \
             needs that, add a network that was created with --opt multicast"
        );
        (!self.has_multicast).then(|| note("listen", ("", task), &reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mdns_is_noted_only_without_multicast() {
        let is_noted = |has_multicast, port| {
            let open = Ports::from([(Protocol::Udp, port)]);
            Layer2 { routes: Vec::new(), has_multicast }.multicast("a.1", &open).is_some()
        };
        assert!(is_noted(false, 5353) && !is_noted(true, 5353) && !is_noted(false, 53));
    }
}
