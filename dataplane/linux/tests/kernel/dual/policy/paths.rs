//! Every path from a client to a server, and the policy model's verdict on each.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
};

use mesh_net_types::{
    net::Protocol,
    policy::{Decision, Direction, Mode, Remote},
    record::RecordSet,
    traffic::Identity,
};

use super::{A, B, C, D, HOST_OFFSET, PUBLISHED_OFFSET, R, identity};
use crate::family::Family::{self, V4, V6};

/// Each task's name, id, node and service. The task `new` does not exist at first: one scenario
/// starts it.
const TASKS: [(&str, u8, u64, &str); 6] = [
    ("a", A, 1, "web"),
    ("b", B, 2, "web"),
    ("c", C, 1, "api"),
    ("d", D, 2, "db"),
    ("r", R, 1, "api"),
    ("new", NEW, 1, "db"),
];
pub(super) const NEW: u8 = 6;
const HOSTS: [&str; 2] = ["n1", "n2"];

/// Returns the network policy identity of the named task, or `None` if the name is not a task's.
pub(super) fn workload(name: &str) -> Option<Identity> {
    TASKS.iter().find(|task| task.0 == name).map(|task| identity(task.3))
}

fn id_of(task: &str) -> u8 {
    TASKS.iter().find(|it| it.0 == task).unwrap().1
}

/// Returns the node number for the name of a task or a node.
fn node_of(name: &str) -> Option<u64> {
    let hosts = HOSTS.into_iter().zip(1..);
    let mut all = TASKS.iter().map(|task| (task.0, task.2)).chain(hosts);
    all.find(|it| it.0 == name).map(|it| it.1)
}

/// What a client calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    /// A task's address on the overlay network.
    Task(&'static str),
    Vip,
    /// A published port on the node with this number.
    Published(u64),
    /// A host port of `a`.
    HostPort,
    /// A host process on the node with this number.
    Host(u64),
    /// A task's `gw0`, which only its own host reaches.
    Gateway(&'static str),
    /// The server outside the cluster, behind the router.
    Outside,
    /// The IPv6 address of the task `r`, which external hosts reach without NAT.
    Routed,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Path {
    pub(super) from: &'static str,
    pub(super) target: Target,
    pub(super) family: Family,
    /// The DNS name by which the client has found the server.
    pub(super) name: Option<&'static str>,
}

/// Returns an IPv4 and an IPv6 path for each `(client, target)` pair. `Target::Routed` gets only an
/// IPv6 path.
pub(super) fn paths(calls: &[(&'static str, Target)]) -> Vec<Path> {
    let in_family =
        |family| calls.iter().map(move |&(from, target)| Path { from, target, family, name: None });
    in_family(V4).filter(|path| path.target != Target::Routed).chain(in_family(V6)).collect()
}

/// Every pair of client and server, over every kind of path.
pub(super) fn every_path() -> Vec<Path> {
    use Target::{Gateway, Host, HostPort, Outside, Published, Routed, Task, Vip};
    let mut calls = vec![("client", Routed), ("r", Outside), ("r", Task("c")), ("d", Task("r"))];
    for &(from, _, on, _) in &TASKS[..4] {
        let others = TASKS[..4].iter().filter(|to| to.0 != from).map(|to| Task(to.0));
        calls.extend(others.chain([Vip, Host(1), Host(2), Outside]).map(|to| (from, to)));
        calls.push((HOSTS[on as usize - 1], Gateway(from)));
    }
    for from in ["a", "b", "c", "d", "n1", "n2", "client"] {
        calls.extend([Published(1), Published(2), HostPort].map(|to| (from, to)));
    }
    paths(&calls)
}

/// One path of each kind.
pub(super) fn each_kind() -> Vec<Path> {
    use Target::{Gateway, Host, HostPort, Outside, Published, Routed, Task, Vip};
    paths(&[
        ("c", Task("a")),
        ("d", Task("a")),
        ("a", Task("d")),
        ("c", Vip),
        ("d", Vip),
        ("a", Vip),
        ("client", Published(1)),
        ("client", Published(2)),
        ("client", HostPort),
        ("client", Routed),
        ("c", Published(1)),
        ("d", Published(2)),
        ("n1", Published(1)),
        ("n2", Published(2)),
        ("n1", Gateway("a")),
        ("a", Host(1)),
        ("a", Outside),
        ("r", Outside),
    ])
}

impl Path {
    /// The name of the namespace in which the server runs.
    pub(super) fn server(&self) -> &'static str {
        match self.target {
            Target::Task(name) | Target::Gateway(name) => name,
            Target::Vip | Target::Published(_) | Target::HostPort => "a",
            Target::Host(node) => HOSTS[node as usize - 1],
            Target::Outside => "client",
            Target::Routed => "r",
        }
    }

    /// Whether a host calls a published port of its own.
    pub(super) fn is_host_to_own_port(&self) -> bool {
        matches!(self.target, Target::Published(node) if self.from == HOSTS[node as usize - 1])
    }

    /// Returns the address and port that the client must call to reach a server that listens on
    /// `port`.
    pub(super) fn to(&self, port: u16) -> SocketAddr {
        let family = self.family;
        SocketAddr::from(match self.target {
            Target::Task(name) => (family.task(id_of(name)), port),
            Target::Vip => (family.vip(), port),
            Target::Published(node) => (family.node(node), port + PUBLISHED_OFFSET),
            Target::HostPort => (family.node(1), port + HOST_OFFSET),
            Target::Host(node) => (family.node(node), port),
            Target::Gateway(name @ ("c" | "d" | "new")) if family == V4 => {
                (IpAddr::from([172, 30, 0, id_of(name)]), port)
            }
            Target::Gateway(name) => (family.gw0(id_of(name)), port),
            Target::Outside => (family.client(), port),
            Target::Routed => (V6.task(R), port),
        })
    }

    /// Whether the client's and the server's rules both allow a connection. `port` is the port on
    /// which the server listens, not the published one.
    pub(super) fn is_allowed(&self, records: &RecordSet, protocol: Protocol, port: u16) -> bool {
        let passes = |end, direction, remote: Remote, port| {
            workload(end).and_then(|it| records.policies.get(&it)).is_none_or(|policy| {
                let decision = policy.decide(direction, &remote, Some((protocol, port)));
                policy.mode == Mode::Audit || decision != Decision::Forbidden
            })
        };
        let leaves = |remote, port| passes(self.from, Direction::Outbound, remote, port);
        let enters = |remote| passes(self.server(), Direction::Inbound, remote, port);
        let by_identity = |end| Remote { workload: workload(end), ..Remote::default() };

        let (to, node) = (self.to(port), node_of(self.from));
        let source = node.map_or(self.family.client(), |node| self.family.node(node));
        let is_own_node = to.ip() == source;
        let called = Remote { is_own_node, name: self.name, ..Remote::of_address(to.ip()) };
        let neighbour = Remote {
            is_own_node: HOSTS.contains(&self.from),
            address: Some(source),
            ..by_identity(self.from)
        };
        match self.target {
            Target::Task(_) | Target::Vip => {
                leaves(by_identity(self.server()), port) && enters(by_identity(self.from))
            }
            Target::Published(_) | Target::HostPort if is_own_node => {
                // The client calls a published port on its own node. An outbound rule for
                // `own-node` does not allow that: it covers only the host's processes.
                let called = Remote { is_own_node: false, ..called };
                (leaves(by_identity(self.server()), port) || leaves(called, to.port()))
                    && enters(neighbour)
            }
            Target::Gateway(_) => enters(neighbour),
            _ => leaves(called, to.port()) && enters(Remote::of_address(source)),
        }
    }
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{:?} {} -> {:?}", self.family, self.from, self.target))
    }
}
