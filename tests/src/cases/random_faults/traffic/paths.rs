//! Every kind of path to the [services](super::services), and what each depends on.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
};

use anyhow::Result;
use mesh_lab::{
    host::netns_path,
    topology::{CLIENT, CLIENT6},
};

use super::{
    services::{
        self, EACH, ECHO_PORT, EDGE, FLOATING, FLOATING_PORT, GATEWAY, HOST_PORT, MOVING, Move,
        NETWORKS, OUTGOING, PUBLISHED_PORT, SITE,
    },
    verdict::{Nodes, Subject},
    zone,
};
use crate::{
    cases::{floating::bgp::ROUTED, restart::netns},
    cluster::{Cluster, Task},
};

const MULTICAST_PORT: u16 = 5353;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Transport {
    /// A new connection for each request.
    Tcp,
    /// One flow from a fixed port.
    Udp,
    /// A stream to a listener in this namespace.
    Multicast(PathBuf),
}

/// Where a client is, and what its paths depend on.
#[derive(Debug, Clone)]
pub(super) struct Origin {
    name: String,
    pub(super) netns: PathBuf,
    /// The ids of the tasks with which the path ends.
    pub(super) tasks: Vec<String>,
    pub(super) subject: Subject,
    /// The only source that the server may see.
    pub(super) source: Option<IpAddr>,
}

impl Origin {
    fn new(name: &str, netns: PathBuf) -> Self {
        let subject = Subject { service: EACH, ..Subject::default() };
        Self { name: name.to_owned(), netns, tasks: Vec::new(), subject, source: None }
    }

    fn via(&self, node: &str) -> Self {
        let mut origin = self.clone();
        origin.subject.ends.insert(node.to_owned());
        origin
    }

    fn needing(&self, task: &Task) -> Self {
        let mut origin = self.via(&task.node);
        origin.tasks.push(task.id.clone());
        origin
    }

    fn calling(&self, service: &'static str, backends: Nodes) -> Self {
        let mut origin = self.clone();
        origin.subject.service = service;
        origin.subject.backends = backends;
        origin
    }

    /// The paths by TCP and by UDP to each address.
    fn paths(&self, kind: &'static str, addresses: &[IpAddr], port: u16) -> Vec<Path> {
        let mut paths = Vec::new();
        for &address in addresses {
            for transport in [Transport::Tcp, Transport::Udp] {
                let mut from = self.clone();
                from.subject.is_sticky |= transport == Transport::Udp;
                paths.push(Path { kind, from, to: SocketAddr::new(address, port), transport });
            }
        }
        paths
    }
}

#[derive(Debug, Clone)]
pub(super) struct Path {
    kind: &'static str,
    pub(super) from: Origin,
    pub(super) to: SocketAddr,
    pub(super) transport: Transport,
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let protocol = if self.transport == Transport::Tcp { "tcp" } else { "udp" };
        let ends = Vec::from_iter(self.from.subject.ends.iter().map(String::as_str)).join(" ");
        write!(f, "{} from {} to {}/{protocol} [{ends}]", self.kind, self.from.name, self.to)
    }
}

pub(super) fn all(c: &Cluster, next_move: Move) -> Result<Vec<Path>> {
    let mut paths = from_outside(c, next_move)?;
    paths.extend(from_tasks(c)?);
    paths.extend(by_outgoing_address(c)?);
    Ok(paths)
}

fn backends(c: &Cluster, service: &str) -> Result<Nodes> {
    Ok(c.running(service)?.into_iter().map(|task| task.node).collect())
}

fn from_outside(c: &Cluster, next_move: Move) -> Result<Vec<Path>> {
    let client = Origin::new("outside", netns_path(&c.lab.name().netns("client")));
    let mut paths = Vec::new();

    for node in c.lab.nodes() {
        let addresses = c.lab.addresses(&node);
        let mut origin = client.via(&node.name);
        paths.extend(origin.paths("published port", &addresses, PUBLISHED_PORT));
        paths.extend(origin.paths("host port", &addresses, HOST_PORT));

        if zone::SERVERS.contains(&node.name.as_str()) {
            origin.subject.needs_most_nodes = true;
            paths.extend(origin.paths("zone", &[node.address.into()], zone::PORT));
        }
    }

    let fixed = FLOATING.map(|(service, addresses)| (service, addresses, None));
    let moving = (next_move.to.0, MOVING, Some(next_move.from.0));
    for (service, addresses, former) in fixed.into_iter().chain([moving]) {
        let mut origin = client.calling(service, backends(c, service)?);
        origin.subject.former = former;

        for address in addresses {
            origin.subject.floating = Some(address);
            paths.extend(origin.paths("floating address", &[address], FLOATING_PORT));
        }
    }

    for address in ROUTED {
        let mut origin = client.calling(EDGE, backends(c, EDGE)?);
        origin.subject.routed = Some(address);
        paths.extend(origin.paths("routed address", &[address], FLOATING_PORT));
    }
    Ok(paths)
}

fn by_outgoing_address(c: &Cluster) -> Result<Vec<Path>> {
    let partner: [IpAddr; 2] = [CLIENT.into(), CLIENT6.into()];
    let mut paths = Vec::new();

    for task in c.running(services::BILLING)? {
        let caller = Origin::new(&task.node, netns(c, &task)?).needing(&task);
        let mut origin = caller.calling("", Nodes::new());

        for (source, to) in OUTGOING.into_iter().zip(partner) {
            origin.source = Some(source);
            origin.subject.floating = Some(source);
            paths.extend(origin.paths("outgoing address", &[to], ECHO_PORT));
        }
    }
    Ok(paths)
}

/// The tasks form a ring, so that each node is at both ends of each kind of path.
fn from_tasks(c: &Cluster) -> Result<Vec<Path>> {
    let mut tasks = c.running(EACH)?;
    tasks.sort_by_key(|task| task.node.clone());
    let vips = [c.vips(EACH, NETWORKS[0])?, c.vips(EACH, NETWORKS[1])?].concat();
    let gateways = backends(c, GATEWAY)?;
    let mut paths = Vec::new();

    for ((task, next), number) in tasks.iter().zip(tasks.iter().cycle().skip(1)).zip(1_u8..) {
        let caller = Origin::new(&task.node, netns(c, task)?).needing(task);
        paths.extend(caller.paths("VIP", &vips, ECHO_PORT));

        let own_node = c.lab.node(&task.node)?.address;
        paths.extend(caller.paths("published port", &[own_node.into()], PUBLISHED_PORT));

        let outgoing = caller.calling("", Nodes::new());
        paths.extend(outgoing.paths("outgoing", &[CLIENT.into(), CLIENT6.into()], ECHO_PORT));

        let mut routed = caller.calling(GATEWAY, gateways.clone());
        routed.subject.is_sticky = true;
        paths.extend(routed.paths("gateway", &SITE, ECHO_PORT));

        let pair = caller.needing(next);
        for network in NETWORKS {
            paths.extend(pair.paths("task address", &next.addresses_on(network)?, ECHO_PORT));
        }

        let group = IpAddr::V4(Ipv4Addr::new(239, 1, 2, number));
        let group6 = IpAddr::V6(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0x102, number.into()));
        for group in [group, group6] {
            paths.push(Path {
                kind: "multicast",
                from: pair.clone(),
                to: SocketAddr::new(group, MULTICAST_PORT),
                transport: Transport::Multicast(netns(c, next)?),
            });
        }
    }
    Ok(paths)
}
