//! Compares a task's listening sockets with the ports and families that its clients use.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use mesh_api::{Finding, Verdict};
use mesh_control::{model::Service, store::Store};
use mesh_types::{Protocol, doctor::AcceptQueue, port_ranges::always_open};

use super::finding::{finding, note};
use crate::{
    addresses::{Addresses, lacks_ipv4},
    exposure::{Exposure, Family, publishes_ipv6},
    listed::listed,
};

pub(super) type Ports = BTreeSet<(Protocol, u16)>;

/// Whether a task's port receives IPv6 clients, and whether they could use IPv4 instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Ipv6 {
    Unused,
    /// IPv6 clients can fall back to IPv4.
    WithFallback,
    /// Some IPv6 clients have no IPv4 address to fall back to.
    Only,
}

impl Ipv6 {
    fn from_families(has: impl Fn(Family) -> bool) -> Self {
        match (has(Family::V6), has(Family::V4)) {
            (false, _) => Self::Unused,
            (true, true) => Self::WithFallback,
            (true, false) => Self::Only,
        }
    }
}

/// The ports and address families on which a service's tasks must listen to serve their clients.
#[derive(Debug)]
#[non_exhaustive]
pub struct Expected {
    /// The ports on which a task must listen. If this is empty, listening on any port is enough.
    pub(super) declared: Ports,
    /// Whether IPv6 clients reach the tasks over the service's networks. This applies to every
    /// port.
    networks: Ipv6,
    /// Whether IPv6 clients reach the tasks through published ports, for each target port.
    targets: BTreeMap<(Protocol, u16), Ipv6>,
    /// Whether the user has named a client. Without one, a task that listens nowhere is a worker.
    pub has_client: bool,
}

impl Expected {
    /// Works out where the service's tasks must listen. `port` is the TCP port that the user asked
    /// the doctor to check, if any.
    pub fn new(store: &Store, service: &Service, port: Option<u16>, addresses: &Addresses) -> Self {
        let without_ipv4 = addresses.values().filter(|own| lacks_ipv4(own)).flatten();
        let without_ipv4 =
            without_ipv4.filter(|it| it.publishes && it.ip.is_ipv6() && !it.ip.is_loopback());
        let has_ipv6 = publishes_ipv6(store) && !service.disables_ipv6();
        let (bound, mut targets) = (service.answers_at(), BTreeMap::new());
        for port in service.ports.iter().chain(&service.spec.task.host_ports) {
            let exposure = Exposure::new(&bound, *port, has_ipv6);
            let known = targets.entry((port.protocol, port.target)).or_insert(Ipv6::Unused);
            *known = Ipv6::from_families(|family| exposure.has(family)).max(*known);
            if without_ipv4.clone().any(|it| exposure.answers_at(it.ip)) {
                *known = Ipv6::Only;
            }
        }
        let joined = service.spec.networks.iter().filter_map(|it| store.networks.get(&it.network));
        let networks = joined.map(|network| Ipv6::from_families(|family| family.is_on(network)));
        let declared = match port {
            Some(port) => Ports::from([(Protocol::Tcp, port)]),
            None => always_open(targets.keys()).copied().collect(),
        };
        Self {
            declared,
            networks: networks.max().unwrap_or(Ipv6::Unused),
            targets,
            has_client: false,
        }
    }

    fn ipv6(&self, port: (Protocol, u16)) -> Ipv6 {
        self.targets.get(&port).map_or(self.networks, |published| self.networks.max(*published))
    }

    /// Reports an accept queue that never emptied while the node watched it. A full queue on a port
    /// that clients use is a failure. Any other case is a warning.
    pub(super) fn evaluate_queue(&self, task: &str, queue: AcceptQueue) -> Finding {
        let AcceptQueue { port, backlog, .. } = queue;
        let is_used = self.declared.is_empty() || self.declared.contains(&(Protocol::Tcp, port));
        let result = if queue.is_full() && is_used { Verdict::Failed } else { Verdict::Warning };
        let state = if queue.is_full() { "is full" } else { "does not empty" };
        let detail = format!(
            "the accept queue of {port}/tcp {state} (backlog {backlog}): the program accepts \
             connections too slowly or not at all. Check its log"
        );
        finding("listen", ("", task), result, detail)
    }

    /// Checks one task's listening sockets against the expected ports and address families.
    pub(super) fn evaluate(&self, task: &str, all: &[(Protocol, SocketAddr)]) -> Finding {
        let ends = ("", task);
        let declared = self.declared.iter().filter(|(protocol, _)| *protocol != Protocol::Sctp);
        let declared: Ports = declared.copied().collect();
        if declared.is_empty() && !self.declared.is_empty() {
            return finding("listen", ends, Verdict::Skipped, "SCTP ports are not tried");
        }
        let (result, detail) = check_listeners(all, &declared);
        if all.is_empty() && declared.is_empty() && !self.has_client {
            return finding("listen", ends, Verdict::Ok, detail);
        }

        let ipv4_only = ipv4_only_ports(all);
        let describe = |ipv6: Ipv6| {
            let relevant =
                ipv4_only.iter().filter(|port| declared.is_empty() || declared.contains(*port));
            let ports: Ports = relevant.filter(|port| self.ipv6(**port) == ipv6).copied().collect();
            (!ports.is_empty())
                .then(|| format!("it listens on {} with IPv4 alone", format_ports(&ports)))
        };
        match (result, describe(Ipv6::Only), describe(Ipv6::WithFallback)) {
            (Verdict::Ok, Some(problem), _) => {
                let reason = format!(
                    "{problem}, but a network, a node or a published port has only IPv6: make it \
                     bind [::]"
                );
                finding("listen", ends, Verdict::Failed, reason)
            }
            (Verdict::Ok, None, Some(problem)) => {
                let reason = format!(
                    "{problem}, so IPv6 clients are refused at once and fall back to IPv4. To \
                     serve both, make it bind [::]"
                );
                note("listen", ends, &reason)
            }
            _ => finding("listen", ends, result, detail),
        }
    }
}

fn format_ports(ports: &Ports) -> String {
    listed(ports.iter().map(|(kind, port)| format!("{port}/{kind}")))
}

/// The ports that are reachable over IPv4 but not over IPv6.
pub(super) fn ipv4_only_ports(all: &[(Protocol, SocketAddr)]) -> Ports {
    let ipv6 = all.iter().filter(|(_, socket)| socket.ip().to_canonical().is_ipv6());
    let ipv6: Vec<_> = ipv6.copied().collect();
    &reachable(all) - &reachable(&ipv6)
}

/// The listening ports that are not bound to a loopback address.
pub(super) fn reachable(all: &[(Protocol, SocketAddr)]) -> Ports {
    let open = all.iter().filter(|(_, socket)| !socket.ip().to_canonical().is_loopback());
    open.map(|(protocol, socket)| (*protocol, socket.port())).collect()
}

/// Checks that a task listens on the declared ports, or on any port if none is declared.
fn check_listeners(all: &[(Protocol, SocketAddr)], declared: &Ports) -> (Verdict, String) {
    let open = reachable(all);
    let missing = declared.difference(&open).next();
    let is_selected = |(kind, socket): &&(Protocol, SocketAddr)| match missing {
        Some(port) => *port == (*kind, socket.port()),
        None => open.is_empty(),
    };
    let verdict = if missing.is_some() { Verdict::Failed } else { Verdict::Warning };
    match (all.iter().find(is_selected), missing) {
        (Some((_, socket)), _) => {
            (verdict, format!("it listens on {socket} alone: make it bind 0.0.0.0"))
        }
        (None, Some((kind, port))) if open.is_empty() => {
            (verdict, format!("nothing listens on {port}/{kind}, nor on another port"))
        }
        (None, Some((kind, port))) => (
            verdict,
            format!(
                "nothing listens on {port}/{kind}; the task listens on {}",
                format_ports(&open)
            ),
        ),
        (None, None) if open.is_empty() => (verdict, "it listens on no port".to_owned()),
        (None, None) => {
            let ports = if declared.is_empty() { &open } else { declared };
            (Verdict::Ok, format!("it listens on {}", format_ports(ports)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listening_ports_are_compared_with_declared_ports() {
        let check = |sockets: &[&str], declared: &[u16]| {
            let all: Vec<_> =
                sockets.iter().map(|socket| (Protocol::Tcp, socket.parse().unwrap())).collect();
            let declared = declared.iter().map(|port| (Protocol::Tcp, *port)).collect();
            let (result, detail) = check_listeners(&all, &declared);
            format!("{result:?}: {detail}")
        };
        assert_eq!(check(&["[::]:80", "127.0.0.1:9"], &[80]), "Ok: it listens on 80/tcp");
        assert_eq!(check(&["0.0.0.0:80", "127.0.0.1:9"], &[]), "Ok: it listens on 80/tcp");
        let other = "Failed: nothing listens on 80/tcp; the task listens on 8080/tcp";
        assert_eq!(check(&["0.0.0.0:8080"], &[80]), other);
        let own = "it listens on 127.0.0.1:80 alone: make it bind 0.0.0.0";
        assert_eq!(check(&["0.0.0.0:9", "127.0.0.1:80"], &[80]), format!("Failed: {own}"));
        assert_eq!(check(&["127.0.0.1:80"], &[]), format!("Warning: {own}"));
        assert_eq!(check(&[], &[]), "Warning: it listens on no port");
    }

    #[test]
    fn ipv4_only_fails_only_where_clients_cannot_fall_back() {
        let web = (Protocol::Tcp, 80);
        let check = |sockets: &[&str], networks: Ipv6, published: Ipv6| {
            let all: Vec<_> =
                sockets.iter().map(|socket| (Protocol::Tcp, socket.parse().unwrap())).collect();
            let targets = BTreeMap::from([(web, published)]);
            let expected =
                Expected { declared: Ports::from([web]), networks, targets, has_client: false };
            let findings = expected.evaluate("web.1", &all);
            (findings.result, findings.note)
        };
        let (ok, noted, failed) =
            ((Verdict::Ok, false), (Verdict::Ok, true), (Verdict::Failed, false));
        let ipv4 = ["0.0.0.0:80", "[::1]:80"];
        assert_eq!(check(&ipv4, Ipv6::Unused, Ipv6::Unused), ok);
        assert_eq!(check(&ipv4, Ipv6::Unused, Ipv6::WithFallback), noted);
        assert_eq!(check(&ipv4, Ipv6::WithFallback, Ipv6::Unused), noted);
        assert_eq!(check(&ipv4, Ipv6::Only, Ipv6::WithFallback), failed);
        assert_eq!(check(&ipv4, Ipv6::Unused, Ipv6::Only), failed);
        assert_eq!(check(&["[::]:80", "0.0.0.0:9"], Ipv6::Only, Ipv6::Only), ok);
    }

    #[test]
    fn an_sctp_port_is_skipped() {
        let declared = Ports::from([(Protocol::Sctp, 9)]);
        let expected = Expected {
            declared,
            networks: Ipv6::Unused,
            targets: BTreeMap::new(),
            has_client: false,
        };
        assert_eq!(expected.evaluate("web.1", &[]).result, Verdict::Skipped);
    }
}
