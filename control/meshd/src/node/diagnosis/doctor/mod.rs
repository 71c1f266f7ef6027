//! The checks that a node runs for `meshctl doctor`. It tests its data [`paths`], the managers, its
//! name servers and its gateways, and runs the [`checks`] in the request. Its [`stations`] send
//! and receive test traffic. It contacts no third-party hosts of its own choosing.

mod checks;
mod paths;
mod sources;
mod stations;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket},
    path::PathBuf,
    time::Duration,
};

use futures::{StreamExt as _, future::join_all, stream};
use mesh_dns::forward::MAX_UPSTREAMS;
use mesh_driver::dataplane;
use mesh_linux::floating;
use mesh_types::{
    EndpointId, NodeId,
    doctor::{
        ADDRESSES_MAX, CheckKind, DoctorRequest, DoctorResponse, Gateway, NodeAddress, NodeCheck,
        NodeFacts, Outcome, TRIES_MAX,
    },
    policy::Mode,
    traffic::Identity,
};
use nix::{
    ifaddrs::getifaddrs,
    net::if_::{InterfaceFlags, if_nametoindex},
};
use tokio::task::spawn_blocking;

pub(crate) use self::{sources::Sources, stations::Stations};
use super::traffic;
use crate::{
    node::{base::clock, network::advertise::ip_of},
    rpc::{CallError, RpcClient, RpcError, messages::LinkRequest},
    tls::Expect,
};

/// The maximum number of concurrent checks.
const CONCURRENT_MAX: usize = 128;
/// How long to wait for a manager or for the data plane.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// The doctor pings the host's gateway from a task. It tries at most this many tasks to find one
/// that has a route there.
const TASKS_MAX: usize = 16;

/// Runs the requested checks.
pub(crate) async fn answer(
    sources: &Sources,
    request: DoctorRequest,
) -> Result<DoctorResponse, RpcError> {
    if let Some(step) = request.measure {
        let measured = Some(sources.stations.serve(step).await);
        return Ok(DoctorResponse { measured, ..DoctorResponse::default() });
    }
    if !request.names_of.is_empty() {
        let names = tokio::time::timeout(CALL_TIMEOUT, sources.resolver.names_of(request.names_of));
        let names = names.await.ok().and_then(Result::ok).unwrap_or_default();
        return Ok(DoctorResponse { names, ..DoctorResponse::default() });
    }
    let began = clock::wall_ms();
    if request.expect_probes {
        traffic::expect_probes(&sources.dataplane).await;
    }
    let tasks = sources.agent.snapshot();
    let directory = sources.client.directory();
    let listing = request.tries.iter().take(TRIES_MAX).filter(|it| it.what == CheckKind::Listeners);
    let listed: Vec<_> =
        listing.filter_map(|it| it.from.zip(tasks.tasks.get(&it.from?)?.netns.clone())).collect();
    let mut forwarding = Vec::new();
    for (task, netns) in &listed {
        forwarding.extend(checks::forwarding(netns.clone()).await.map(|it| (*task, it)));
    }
    let queues = listed.into_iter().map(|(task, netns)| async move {
        checks::occupied_queues(netns).await.into_iter().map(|it| (task, it)).collect::<Vec<_>>()
    });
    let queues: Vec<_> = queues.collect();
    let queues = stream::iter(queues).buffered(CONCURRENT_MAX).concat();
    let attempts = request.tries.into_iter().take(TRIES_MAX).map(|NodeCheck { from, mut what }| {
        // Connect to a node behind the same NAT at its private address, because the router may not
        // support hairpinning to its own public address.
        if let (None, CheckKind::Connect(to)) = (from, &mut what) {
            to.set_ip(directory.localize(to.ip()));
        }
        let netns = from.map(|task| tasks.tasks.get(&task).and_then(|task| task.netns.clone()));
        async move {
            match netns {
                Some(None) => Outcome::Untried("the task is gone".to_owned()),
                netns => checks::run(netns.flatten(), what).await,
            }
        }
    });
    let attempts: Vec<_> = attempts.collect();
    // Ping the gateway only from tasks without enforced outbound rules. Such rules could drop the
    // ping, which would look like a problem of the host.
    let enforcing = enforcing_outbound(sources);
    let unrestricted = || {
        let all = tasks.cluster_tasks().map(|(_, task)| task);
        all.filter(|task| !enforcing.contains(&Identity::of_service(task.assignment.service)))
    };
    let namespaces = unrestricted().filter(|task| !task.assignment.spec.host_network);
    let namespaces: Vec<_> =
        namespaces.filter_map(|task| task.netns.clone()).take(TASKS_MAX).collect();
    let interfaces = unrestricted().flat_map(|task| {
        let leases = task.assignment.leases.iter();
        leases.filter_map(|lease| Some((lease.endpoint, task.netns.clone()?)))
    });
    let interfaces: Vec<_> = interfaces.collect();
    let node = async {
        match request.node {
            Some(managers) => {
                let namespaces6 =
                    masqueraded6(&sources.dataplane, interfaces).await.unwrap_or_default();
                facts(sources, managers, namespaces, namespaces6).await.map(Some)
            }
            None => Ok(None),
        }
    };
    let outcomes = stream::iter(attempts).buffered(CONCURRENT_MAX).collect();
    let (outcomes, queues, node, places) =
        tokio::join!(outcomes, queues, node, PublishAddresses::read(&sources.dataplane));
    let publishes_elsewhere = places.as_ref().is_some_and(PublishAddresses::exclude_vtep);
    let addresses = match places.filter(|_| request.addresses) {
        Some(places) => spawn_blocking(move || places.addresses()).await.unwrap_or_default(),
        None => Vec::new(),
    };
    let clock_ms = (began, clock::wall_ms());
    Ok(DoctorResponse {
        clock_ms,
        node: node?,
        outcomes,
        publishes_elsewhere,
        addresses,
        queues,
        forwarding,
        measured: None,
        names: Vec::new(),
    })
}

/// The workloads whose outbound network policy rules are enforced, rather than only audited.
fn enforcing_outbound(sources: &Sources) -> BTreeSet<Identity> {
    let records = sources.records.borrow();
    let closed = records.policies.values().filter(|it| it.outbound.is_some());
    closed.filter(|it| it.mode == Mode::Enforce).map(|it| it.workload).collect()
}

/// Where the node's published ports answer.
struct PublishAddresses {
    vtep: IpAddr,
    /// Maps each of the node's non-loopback addresses to whether published ports answer there.
    answers: BTreeMap<IpAddr, bool>,
}

impl PublishAddresses {
    /// Asks the data plane on which addresses published ports answer. Returns `None` if it fails or
    /// does not reply in time.
    async fn read(dataplane: &dataplane::Handle) -> Option<Self> {
        let response = dataplane.with_engine(|engine| {
            let underlay = engine.underlay().ok()?;
            Some(Self { vtep: underlay.vtep, answers: underlay.addresses })
        });
        tokio::time::timeout(CALL_TIMEOUT, response).await.ok()?.ok()?
    }

    fn exclude_vtep(&self) -> bool {
        self.answers.get(&self.vtep) == Some(&false)
    }

    /// Lists the addresses of the links that have a carrier, and then the announced routed ones.
    fn addresses(&self) -> Vec<NodeAddress> {
        let entries = getifaddrs().into_iter().flatten();
        let running = entries.filter(|entry| entry.flags.contains(InterfaceFlags::IFF_RUNNING));
        let found = running.filter_map(|entry| {
            let ip = ip_of(entry.address?)?;
            let publishes = ip.is_loopback() || *self.answers.get(&ip)?;
            // Strip any IPv4 address label from the interface name: `eth0:1` becomes `eth0`.
            let link = entry.interface_name.split(':').next()?.to_owned();
            Some(NodeAddress { ip, link, publishes })
        });
        let mut found: Vec<_> = found.collect();
        let uplink = found.iter().find(|it| it.ip == self.vtep).map(|it| it.link.clone());
        found.sort_by_key(|it| {
            (!it.ip.is_loopback(), it.ip != self.vtep, Some(&it.link) != uplink.as_ref())
        });

        for (purpose, ip) in floating::routes().unwrap_or_default() {
            if purpose == floating::Purpose::Announce {
                found.push(NodeAddress { ip, link: String::new(), publishes: true });
            }
        }
        found.truncate(ADDRESSES_MAX);
        found
    }
}

async fn facts(
    sources: &Sources,
    managers: Vec<(NodeId, SocketAddr)>,
    tasks: Vec<PathBuf>,
    tasks6: Vec<PathBuf>,
) -> Result<NodeFacts, RpcError> {
    let identity = sources.identity.borrow().clone();
    let used = in_use(&sources.upstreams.borrow());
    let needed = used.iter().copied().chain(managers.iter().map(|(_, address)| *address));
    let unrouted = needed.filter(is_unrouted).collect();
    let servers =
        used.into_iter().map(|server| async move { (server, checks::ask_for_root(server).await) });
    let servers = join_all(servers);
    let (paths, managers, servers, gateway, gateway6) = tokio::join!(
        paths::diagnose(sources, identity.number),
        call_managers(sources.client.unconnected(), managers),
        servers,
        gateway(tasks),
        gateway6(tasks6),
    );
    Ok(NodeFacts { managers, servers, gateway, gateway6, unrouted, ..paths? })
}

/// Whether the node lacks an IPv4 route to an address. Connecting a UDP socket sends nothing.
fn is_unrouted(to: &SocketAddr) -> bool {
    let connected = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(|it| it.connect(to));
    connected.is_err_and(|error| error.kind() == io::ErrorKind::NetworkUnreachable)
}

/// Returns the name servers that the resolver forwards to: the first `MAX_UPSTREAMS` of `servers`,
/// skipping the resolver's own address.
fn in_use(servers: &[SocketAddr]) -> Vec<SocketAddr> {
    let others = servers.iter().filter(|server| server.ip() != checks::RESOLVER);
    others.take(MAX_UPSTREAMS).copied().collect()
}

/// Calls each manager over a new connection, since a firewall may let only established ones pass.
async fn call_managers(
    client: RpcClient,
    managers: Vec<(NodeId, SocketAddr)>,
) -> Vec<(NodeId, Option<String>)> {
    let client = &client;
    let calls = managers.into_iter().take(CONCURRENT_MAX).map(|(manager, address)| async move {
        let (peer, request) = (Expect::Node(manager), LinkRequest::default());
        let answer = client.ask(address, peer, &request, CALL_TIMEOUT).await;
        let why = match answer {
            // Even a refusal proves that the port and certificate work.
            Ok(_) | Err(CallError::Refused(_)) => None,
            Err(CallError::Unreachable { why, .. }) => Some(why),
            Err(error) => Some(error.to_string()),
        };
        (manager, why)
    });
    join_all(calls).await
}

/// Pings the default gateway from the node, and from one of these task namespaces.
async fn gateway(tasks: Vec<PathBuf>) -> Option<Gateway> {
    let (link, address) = default_route(&fs::read_to_string("/proc/thread-self/net/route").ok()?)?;
    if address.is_unspecified() {
        let from_node = Outcome::Untried("the route has no next hop".to_owned());
        return Some(Gateway { link, address, from_node, is_neighbour: false, from_task: None });
    }
    let from_task = ping_from_task(tasks, address.into());
    let (from_node, from_task) = tokio::join!(checks::ping(None, address.into()), from_task);
    let neighbours = fs::read_to_string("/proc/thread-self/net/arp").unwrap_or_default();
    let is_neighbour = is_neighbour(&neighbours, address);
    Some(Gateway { link, address, from_node, is_neighbour, from_task })
}

/// Pings the default IPv6 gateway from the node, and from one of these task namespaces.
async fn gateway6(tasks: Vec<PathBuf>) -> Option<Gateway<Ipv6Addr>> {
    let table = fs::read_to_string("/proc/thread-self/net/ipv6_route").ok()?;
    let (link, address) = default_route6(&table)?;
    if address.is_unspecified() {
        let from_node = Outcome::Untried("the route has no next hop".to_owned());
        return Some(Gateway { link, address, from_node, is_neighbour: false, from_task: None });
    }
    let peer = SocketAddrV6::new(address, 0, 0, if_nametoindex(link.as_str()).ok()?);
    let from_task = async {
        if address.is_unicast_link_local() && !tasks.is_empty() {
            return Some(Outcome::Untried("tasks cannot reach a link-local address".to_owned()));
        }
        ping_from_task(tasks, address.into()).await
    };
    let (from_node, from_task) = tokio::join!(checks::ping_scoped(None, peer.into()), from_task);
    Some(Gateway { link, address, from_node, is_neighbour: false, from_task })
}

/// Pings an address from the first of these task namespaces that has a route to it.
async fn ping_from_task(tasks: Vec<PathBuf>, to: IpAddr) -> Option<Outcome> {
    for netns in tasks {
        // Skip tasks without a route to `to`, such as those that are only on internal networks.
        if !checks::has_route(netns.clone(), to).await {
            continue;
        }
        match checks::ping(Some(netns), to).await {
            // The task has ended in the meantime, so try the next one.
            Outcome::Untried(_) => {}
            outcome => return Some(outcome),
        }
    }
    None
}

/// Returns the namespaces of the interfaces whose IPv6 packets are masqueraded.
///
/// This asks the data plane, because a task's routes are misleading: it also has an IPv6 default
/// route if it uses IPv6 only for published ports.
async fn masqueraded6(
    dataplane: &dataplane::Handle,
    interfaces: Vec<(EndpointId, PathBuf)>,
) -> Option<Vec<PathBuf>> {
    let response = dataplane.with_engine(move |engine| {
        let found = interfaces.into_iter().filter(|(id, _)| engine.masquerades_ipv6(*id));
        found.map(|(_, netns)| netns).take(TASKS_MAX).collect()
    });
    tokio::time::timeout(CALL_TIMEOUT, response).await.ok()?.ok()
}

/// Parses `/proc/net/ipv6_route` for the link and next hop of the default route with the lowest
/// metric.
fn default_route6(table: &str) -> Option<(String, Ipv6Addr)> {
    let routes = table.lines().filter_map(|line| {
        let columns: Vec<_> = line.split_whitespace().collect();
        let [_, "00", _, _, hop, metric, _, _, _, link] = columns[..] else { return None };
        let hop = Ipv6Addr::from_bits(u128::from_str_radix(hop, 16).ok()?);
        // Skip reject routes, such as `unreachable`, which this table lists with the link `lo`.
        (link != "lo").then_some((u32::from_str_radix(metric, 16).ok()?, link, hop))
    });
    routes.min().map(|(_, link, hop)| (link.to_owned(), hop))
}

/// Parses `/proc/net/route` for the link and next hop of the default route with the lowest metric.
fn default_route(table: &str) -> Option<(String, Ipv4Addr)> {
    let routes = table.lines().filter_map(|line| {
        let columns: Vec<_> = line.split_whitespace().collect();
        let [link, "00000000", hop, _, _, _, metric, "00000000", ..] = columns[..] else {
            return None;
        };
        let hop = Ipv4Addr::from(u32::from_str_radix(hop, 16).ok()?.to_ne_bytes());
        // Skip reject routes, such as `unreachable`, which this table lists with the link `*`.
        (link != "*").then_some((metric.parse::<u32>().ok()?, link, hop))
    });
    routes.min().map(|(_, link, hop)| (link.to_owned(), hop))
}

/// Whether `/proc/net/arp` has a complete entry for an address.
fn is_neighbour(table: &str, address: Ipv4Addr) -> bool {
    table.lines().any(|line| {
        let columns: Vec<_> = line.split_whitespace().collect();
        matches!(columns[..], [at, _, flags, ..] if at.parse() == Ok(address) && flags != "0x0")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernels_tables_are_read() {
        let hop = |last| format!("{:08X}", u32::from_ne_bytes([192, 0, 2, last]));
        let routes = format!(
            "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n\
             eth1 00000000 {} 0003 0 0 200 00000000 0 0 0\n\
             eth0 00000000 {} 0003 0 0 100 00000000 0 0 0\n\
             tun0 00000000 00000000 0001 0 0 0 00000080 0 0 0\n",
            hop(2),
            hop(1)
        );
        let gateway = Ipv4Addr::new(192, 0, 2, 1);
        assert_eq!(default_route(&routes), Some(("eth0".to_owned(), gateway)));
        assert_eq!(default_route(routes.lines().last().unwrap()), None);
        assert!(is_neighbour("192.0.2.1 0x1 0x2 02:00:00:00:00:01 * eth0", gateway));
        assert!(!is_neighbour("192.0.2.1 0x1 0x0 00:00:00:00:00:00 * eth0", gateway));
    }

    #[test]
    fn the_best_default_route_of_ipv6_is_found() {
        let route = |prefix: &str, hop: u128, metric: u32, link: &str| {
            format!("{:032x} {prefix} {:032x} 00 {hop:032x} {metric:08x} 1 0 3 {link}\n", 0, 0)
        };
        let refusing = route("00", 0, 1, "lo");
        assert_eq!(default_route6(&refusing), None);
        let usable = [route("40", 7, 1, "eth2"), route("00", 8, 1024, "eth1")].concat();
        let all = [refusing, usable, route("00", 9, 255, "eth0")].concat();
        assert_eq!(default_route6(&all), Some(("eth0".to_owned(), Ipv6Addr::from_bits(9))));
    }

    #[test]
    fn only_the_name_servers_in_use_are_tried() {
        let servers = [11, 1, 2, 3, 4].map(|last: u8| SocketAddr::from(([127, 0, 0, last], 53)));
        assert_eq!(in_use(&servers), servers[1..4]);
    }
}
