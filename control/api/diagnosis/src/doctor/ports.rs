//! Tests each published port on each node, over each address family that it is published on.
//!
//! The connection to a node's VTEP address comes from another node, so that it arrives on a network
//! interface as a real client's would. The node connects to its other addresses itself, because
//! other nodes may be unable to reach them.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use mesh_api::Verdict;
use mesh_control::{
    model::{Node, Service},
    store::Store,
    warnings::held_ports::{NO_ROOM, further_step},
};
use mesh_types::{
    NodeId, Protocol,
    doctor::{CheckKind, NodeAddress, NodeCheck},
    spec::{PortSpec, ServiceMode},
    task::TaskState,
};

use super::{
    causes::Callee,
    finding::finding,
    plan::{Plan, Purpose, Step, Tolerance},
    state::is_callable,
};
use crate::{
    addresses::{Addresses, lacks_ipv4},
    exposure::{Exposure, Family, PUBLISH_IPV6, publishes_ipv6},
};

fn is_present(node: &Node) -> bool {
    is_callable(node) && !node.status.has_left()
}

/// Returns the nodes that must report their addresses before these services' published ports can be
/// tested. The list is empty if every test can use an IPv4 VTEP address, which the store already
/// has.
pub fn nodes_to_ask<'a>(
    store: &Store,
    services: impl IntoIterator<Item = &'a Service>,
) -> Vec<NodeId> {
    let has_ipv6 = publishes_ipv6(store) || store.nodes.values().any(|node| node.vtep.is_ipv6());
    let needs_addresses = services.into_iter().any(|service| {
        let has_ports = !service.ports.is_empty() || !service.spec.task.host_ports.is_empty();
        has_ports && (has_ipv6 || !service.bindings().is_empty())
    });
    store
        .nodes
        .values()
        .filter(|node| needs_addresses && is_present(node))
        .map(|node| node.id)
        .collect()
}

/// Plans the test connections to published ports.
pub(super) struct Planner<'a> {
    store: &'a Store,
    nodes: Vec<&'a Node>,
    addresses: &'a Addresses,
    /// The nodes that are already the target of a planned IPv6 test connection from another node.
    /// One test per node is enough, and more would slow the doctor down if they time out.
    called: BTreeSet<NodeId>,
    /// Whether the plan already has the finding that the cluster does not publish ports on IPv6.
    reported_ipv6_off: bool,
}

/// One published port on one node.
struct Site<'a> {
    service: &'a Service,
    port: PortSpec,
    exposure: Exposure,
    node: &'a Node,
    /// The node that makes the test connection. It is the next node after `node` in the planner's
    /// list, or `node` itself if there is no other.
    caller: &'a Node,
}

impl<'a> Planner<'a> {
    /// Creates a planner that skips the nodes in `excluded`.
    pub(super) fn new(
        store: &'a Store,
        excluded: &BTreeSet<NodeId>,
        addresses: &'a Addresses,
    ) -> Self {
        let nodes =
            store.nodes.values().filter(|node| is_present(node) && !excluded.contains(&node.id));
        Self {
            store,
            nodes: nodes.collect(),
            addresses,
            called: BTreeSet::new(),
            reported_ipv6_off: false,
        }
    }

    /// Plans the test connections to a service's published ports.
    pub(super) fn add(&mut self, service: &Service, plan: &mut Plan) {
        let (store, mode) = (self.store, service.spec.mode);
        let is_off = mode.is_job() || matches!(mode, ServiceMode::Replicated { replicas: 0 });
        if service.removing || is_off {
            return;
        }
        let running =
            || store.tasks.of(service.id).filter(|it| it.status.state == TaskState::Running);
        if service.ports.is_empty() && running().all(|task| task.host_ports.is_empty()) {
            return;
        }
        let (bound, nodes) = (service.answers_at(), self.nodes.clone());
        for (&node, &caller) in nodes.iter().zip(nodes.iter().cycle().skip(1)) {
            let local_tasks = running().filter(|task| task.node == Some(node.id));
            for &port in service.ports.iter().chain(local_tasks.flat_map(|task| &task.host_ports)) {
                let exposure = Exposure::new(&bound, port, publishes_ipv6(store));
                self.add_site(&Site { service, port, exposure, node, caller }, plan);
            }
        }
    }

    fn add_site(&mut self, site: &Site<'_>, plan: &mut Plan) {
        if let Some((result, reason)) = site.untried() {
            plan.findings.push(finding("port", ("", &site.name("")), result, reason));
            return;
        }
        for family in Family::ALL {
            if family == Family::V6 && site.service.disables_ipv6() {
                continue;
            }
            if site.exposure.has(family) {
                self.add_calls(site, family, plan);
            } else if site.exposure.bindings_allow(family) && !self.reported_ipv6_off {
                self.reported_ipv6_off = true;
                let reason = format!("ports answer on IPv4 alone: {PUBLISH_IPV6} adds IPv6");
                plan.findings.push(finding("port", ("", "IPv6"), Verdict::Skipped, reason));
            }
        }
    }

    fn add_calls(&mut self, site: &Site<'_>, family: Family, plan: &mut Plan) {
        let (node, caller, exposure) = (site.node, site.caller, &site.exposure);
        let all = self.addresses;
        let addresses_of = |node: &Node| all.get(&node.id).map(Vec::as_slice).unwrap_or_default();
        let is_alone = node.id == caller.id;
        let address = address_to_call(exposure, family, node.vtep, addresses_of(node), is_alone);
        let has_ipv4 =
            !lacks_ipv4(addresses_of(node)) || address.is_some_and(|it| it.is_loopback());
        let falls_back = family == Family::V6 && exposure.has(Family::V4) && has_ipv4;
        let or_none = |tolerance| if falls_back { tolerance } else { Tolerance::None };
        let reason = match address {
            _ if family == Family::V6 && !node.description.ipv6 => {
                "the node's release or kernel has no IPv6 for published ports".to_owned()
            }
            Some(address) if address != node.vtep => {
                site.call(node, address, or_none(Tolerance::Silence), plan);
                let has_ipv6 = |it: &NodeAddress| it.ip.is_ipv6() && !it.ip.is_loopback();
                let may_reach = !is_alone && !node.is_outbound_only() && !address.is_loopback();
                if falls_back
                    && may_reach
                    && addresses_of(caller).iter().any(has_ipv6)
                    && self.called.insert(node.id)
                {
                    site.call(caller, address, Tolerance::NoRoute, plan);
                }
                return;
            }
            Some(_) if node.is_outbound_only() => {
                "the node is outbound-only, so no other node can call it".to_owned()
            }
            Some(vtep) => {
                site.call(caller, vtep, or_none(Tolerance::Refusal), plan);
                // Query the target node too, because only it knows whether it publishes ports on
                // its VTEP address.
                plan.include(node.id, node.name());
                return;
            }
            None if addresses_of(node).is_empty() => {
                "the node did not report its addresses".to_owned()
            }
            None if exposure.covers(family) => format!("the node has no {family} address"),
            None => format!(
                "it is published only on {}, where the doctor cannot call this node",
                exposure.places()
            ),
        };
        let suffix = if family == Family::V6 { ", IPv6" } else { "" };
        plan.findings.push(finding("port", ("", &site.name(suffix)), Verdict::Skipped, reason));
    }
}

impl Site<'_> {
    /// Formats the port for the doctor's report, as `node:80/tcp (service)`. `suffix` is appended
    /// to the service's name.
    fn name(&self, suffix: &str) -> String {
        let PortSpec { published, protocol, .. } = self.port;
        format!("{}:{published}/{protocol} ({}{suffix})", self.node.name(), self.service.spec.name)
    }

    /// Returns a verdict and a reason if no test connection should be made to this port, over
    /// either address family.
    fn untried(&self) -> Option<(Verdict, String)> {
        let PortSpec { published, protocol, .. } = self.port;
        let held = self.node.description.held_ports.get(&format!("{published}/{protocol}"));
        let is_nowhere = !Family::ALL.into_iter().any(|family| self.exposure.has(family));
        Some(match (held, protocol) {
            (Some(holder), _) if holder == NO_ROOM => (
                Verdict::Failed,
                "the node has no room for the port: `meshctl status` says what to do".to_owned(),
            ),
            // A program on the host already listens on the port. A test connection would reach that
            // program, and wrongly pass.
            (Some(program), _) => (
                Verdict::Failed,
                format!("{program} had the port first: stop it there{}", further_step(program)),
            ),
            _ if is_nowhere => (
                Verdict::Failed,
                format!(
                    "it is published only on {}, and ports answer on IPv4 alone: run \
                     {PUBLISH_IPV6}",
                    self.exposure.places()
                ),
            ),
            (_, Protocol::Udp) => (
                Verdict::Skipped,
                "UDP ports are not tried: a valid request depends on the program".to_owned(),
            ),
            (_, Protocol::Sctp) => (Verdict::Skipped, "SCTP ports are not tried".to_owned()),
            (_, Protocol::Tcp) => return None,
        })
    }

    fn call(&self, from: &Node, address: IpAddr, tolerance: Tolerance, plan: &mut Plan) {
        let is_vtep = address == self.node.vtep;
        let suffix =
            if is_vtep && address.is_ipv4() { String::new() } else { format!(", at {address}") };
        let what = CheckKind::Connect(SocketAddr::new(address, self.port.published));
        plan.include(from.id, from.name()).push(Step {
            tried: NodeCheck { from: None, what },
            from: from.name().to_owned(),
            to: self.name(&suffix),
            callee: Callee {
                port: Some(self.port.target),
                entry: Some(self.node.id),
                ..Callee::any_task(self.service.id)
            },
            purpose: Purpose::Port(is_vtep.then_some(self.node.id)),
            tolerance,
        });
    }
}

/// Chooses the node's address on which to test a published port. `own` lists the node's addresses.
/// The VTEP address is preferred, and loopback is the last resort.
///
/// A port that is bound to an interface accepts only connections that arrive on it, so only another
/// node can test it.
fn address_to_call(
    exposure: &Exposure,
    family: Family,
    vtep: IpAddr,
    own: &[NodeAddress],
    is_alone: bool,
) -> Option<IpAddr> {
    let is_open_vtep = |it: &NodeAddress| {
        it.ip == vtep && (exposure.answers_at(vtep) || (!is_alone && exposure.names_link(&it.link)))
    };
    if Family::of(vtep) == family && (exposure.covers(family) || own.iter().any(is_open_vtep)) {
        return Some(vtep);
    }
    let own = own.iter().filter(|it| it.publishes).map(|it| it.ip);
    let open = own.filter(|ip| Family::of(*ip) == family && exposure.answers_at(*ip));
    open.min_by_key(IpAddr::is_loopback)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_called_only_where_it_is_bound() {
        let own = [
            ("127.0.0.1", "lo", true),
            ("::1", "lo", true),
            ("192.0.2.1", "eth0", true),
            ("2001:db8::1", "eth0", false),
            ("2001:db8::2", "eth0", true),
            ("203.0.113.1", "eth1", true),
        ];
        let own = own.map(|(ip, link, publishes)| NodeAddress {
            ip: ip.parse().unwrap(),
            link: link.to_owned(),
            publishes,
        });
        let called = |label: &str, is_alone: bool| {
            let exposure = Exposure::from_label(label, true);
            Family::ALL.map(|family| {
                let address = address_to_call(&exposure, family, own[2].ip, &own, is_alone);
                address.map(|address| address.to_string()).unwrap_or_default()
            })
        };
        assert_eq!(called("", false), ["192.0.2.1", "2001:db8::2"]);
        assert_eq!(called("127.0.0.1,[::1]", false), ["127.0.0.1", "::1"]);
        assert_eq!(called("203.0.113.1", false), ["203.0.113.1", ""]);
        assert_eq!(called("eth0", false), ["192.0.2.1", ""]);
        for (label, is_alone) in [("192.0.2.2", false), ("eth1", false), ("eth0", true)] {
            assert_eq!(called(label, is_alone), ["", ""], "{label}");
        }
    }

    #[test]
    fn a_node_without_ipv4_is_called_at_its_loopback_and_offers_no_fallback() {
        let own = ["127.0.0.1", "2001:db8::1"].map(|ip| NodeAddress {
            ip: ip.parse().unwrap(),
            link: String::new(),
            publishes: true,
        });
        let (exposure, vtep) = (Exposure::from_label("", true), own[1].ip);
        let called = Family::ALL.map(|it| address_to_call(&exposure, it, vtep, &own, false));
        assert_eq!(called, [Some(own[0].ip), Some(vtep)]);
        assert!(lacks_ipv4(&own) && !lacks_ipv4(&[]));
    }
}
