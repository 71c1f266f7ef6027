//! Connects tasks to their networks: hands their interfaces to the data plane, updates the
//! resolver, and waits until both serve the task. The operator's hooks run before and after these
//! steps.

use std::{
    net::{IpAddr, Ipv4Addr},
    os::fd::OwnedFd,
    path::Path,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use async_trait::async_trait;
use mesh_agent::{Plumber, Sockets};
use mesh_dataplane::ports::Publisher;
use mesh_linux::netns::Netns;
use mesh_types::{
    Protocol, TaskId,
    bandwidth::LimitStatus,
    record::{NetworkRecord, RecordSet},
    task::{InterfaceKind, TaskAssignment},
};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use tokio::time::timeout;

use super::{
    engine::network::{Network, Running},
    hooks::{Attachment, Hooks},
};
use crate::{
    node::network::{advertise, floating::first_packet, interfaces},
    options::Options,
};

/// How long the resolver may take to open a new task's sockets.
const RESOLVER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for the records of a task's networks. The manager sends them along with the
/// task's assignment, so the wait is normally short.
const RECORDS_TIMEOUT: Duration = Duration::from_secs(10);
/// How long attaching or detaching a task may take, not counting the operator's hooks.
const PLUG_TIMEOUT: Duration = Duration::from_secs(30);

/// Connects tasks to the data plane and the resolver.
pub(crate) struct Plumbing {
    network: Arc<Network>,
    pub(super) hooks: Hooks,
}

impl Plumbing {
    pub(super) fn new(options: &Options, network: Arc<Network>) -> Self {
        Self { network, hooks: Hooks::from_options(options) }
    }

    /// Frees the UDP ports that a task on the host's network declares, and so binds itself.
    async fn release_ports(&self, task: &TaskAssignment) -> Result<()> {
        let udp = task.spec.host_ports.iter().filter(|port| port.protocol == Protocol::Udp);
        let ports: Vec<u16> = udp.map(|port| port.target).collect();
        let running = self.network.current().filter(|_| !ports.is_empty());
        let Some(cluster) = running.as_ref().and_then(|it| it.cluster.as_ref()) else {
            return Ok(());
        };
        let released = cluster.encryptor.release_ports(ports).await;
        released.context("cannot free the task's UDP ports")
    }
}

/// Whether a task gets interfaces and a resolver. It does not if it uses the namespace of the node
/// or of another container, or is a container without networks.
pub(super) fn has_interfaces(task: &TaskAssignment) -> bool {
    !task.spec.host_network && (task.standalone.is_none() || !task.leases.is_empty())
}

/// Fails if one of the task's host ports has no room, or a program on this host has bound it. No
/// other node forwards a host port, so the task would be unreachable there. Failing it lets the
/// scheduler try another node.
async fn check_host_ports(running: &Running, task: &TaskAssignment) -> Result<()> {
    let Running { records, dataplane, .. } = running;
    let (generation, mut ports) = {
        let version = records.version();
        let leases = task.leases.iter().filter(|lease| lease.endpoint.is_local());
        let keys = leases.filter_map(|lease| Some((lease.kind.network()?, lease.endpoint)));
        let endpoints = keys.filter_map(|key| version.records.endpoints.get(&key));
        let mut ports: Vec<_> = endpoints.flat_map(|it| &it.host_ports).copied().collect();
        if !ports.is_empty() {
            // If a cluster service publishes the same port as a standalone container, the data
            // plane reports the port as in use. The container keeps the port and only the service
            // is blocked, so leave such ports out of the check.
            let own = mesh_dataplane::held_by_containers(&version.records);
            ports.retain(|port| !own.contains_key(&port.key()));
        }
        (version.local.generation, ports)
    };
    // Wait until the data plane has applied the ports, and so has checked them for conflicts.
    // Ignore a timeout, since a slow data plane must not fail the task. A conflict that is found
    // later still appears in `meshctl status`.
    if !ports.is_empty() {
        let _ = timeout(RECORDS_TIMEOUT, dataplane.wait_for_local(generation)).await;
    }
    let on_ingress = task.leases.iter().find_map(|lease| match lease.kind {
        InterfaceKind::IngressGateway { network } => Some((network, lease.endpoint)),
        InterfaceKind::Overlay { .. }
        | InterfaceKind::Local { .. }
        | InterfaceKind::LocalGateway => None,
    });
    // A standalone container's host ports are not in its spec, but in its endpoint record, which
    // arrived together with its lease.
    let leased = match on_ingress.filter(|_| task.standalone.is_some()) {
        Some(key) => records.current().endpoints.get(&key).map(|it| it.host_ports.clone()),
        None => None,
    };
    let cluster_ports = leased.as_ref().unwrap_or(&task.spec.host_ports);
    if let Some(endpoint) = on_ingress.filter(|_| !cluster_ports.is_empty()) {
        let ports_applied = async {
            let recorded = records.wait_for(|set| set.endpoints.contains_key(&endpoint));
            let since = recorded.await.records.revision;
            dataplane.applied().wait_for(|applied| *applied >= since).await.map(drop)
        };
        let _ = timeout(RECORDS_TIMEOUT, ports_applied).await;
        ports.extend(cluster_ports);
    }

    for shortage in &dataplane.activity.borrow().port_shortages {
        if shortage.publisher == Publisher::Task(task.id) && !shortage.is_partial {
            anyhow::bail!("{shortage}");
        }
    }

    let held = dataplane.held_ports();
    for port in ports {
        let port = format!("{}/{}", port.published, port.protocol);
        if let Some(program) = held.borrow().get(&port) {
            anyhow::bail!(
                "port {port} is already in use by {program} on this node: stop that program, or \
                 publish another port"
            );
        }
    }
    Ok(())
}

/// Waits until this node has received the records of all the task's networks. A network can gain
/// subnets, so each record must also be recent enough to contain the task's address.
async fn records_for(running: &Running, task: &TaskAssignment) -> Result<Arc<RecordSet>> {
    let complete = running.records.wait_for(|set| interfaces::are_known(task, set));
    match timeout(RECORDS_TIMEOUT, complete).await {
        Ok(version) => Ok(version.records),
        Err(_) => anyhow::bail!(
            "this node has not received the task's networks after {} s: check that it can reach a \
             manager",
            RECORDS_TIMEOUT.as_secs()
        ),
    }
}

/// The address at which a container reaches the host on its first local network that is not
/// internal.
fn local_gateway(task: &TaskAssignment, records: &RecordSet) -> Option<IpAddr> {
    task.leases.iter().filter(|lease| lease.endpoint.is_local()).find_map(|lease| {
        let network = records
            .networks
            .get(&lease.kind.network()?)
            .filter(|it| !it.internal && it.parent().is_none())?;
        interfaces::gateway_in(network, lease.address.ip())
    })
}

#[async_trait]
impl Plumber for Plumbing {
    fn node_address(&self, task: &TaskAssignment) -> Result<IpAddr> {
        let records = self.network.records().current();
        if let Some(gateway) = local_gateway(task, &records) {
            return Ok(gateway);
        }
        let advertised =
            self.network.current().and_then(|it| Some(it.cluster.as_ref()?.advertised));
        let ipv6 = task.spec.host_network || interfaces::has_ipv6_egress(task, &records);
        advertise::for_tasks(advertised.unwrap_or(Ipv4Addr::LOCALHOST.into()), ipv6).context(
            "--host NAME:host-gateway: this node has no IPv4 address besides loopback, and the \
             task cannot reach it by IPv6. Give one of its links an IPv4 address, or attach the \
             service to a network with IPv6 that is not internal",
        )
    }

    async fn attach(&self, task: &TaskAssignment, netns: &Path) -> Result<()> {
        if !has_interfaces(task) {
            self.release_ports(task).await?;
            // A running container may have been disconnected from its last network. In that case,
            // remove its old interfaces.
            return if self.network.names.has(task.id) {
                self.detach(task.id).await
            } else {
                Ok(())
            };
        }
        // After the node has left its cluster, a leftover cluster task must not start the data
        // plane again.
        let is_member = self.network.current().is_some_and(|running| running.cluster.is_some());
        anyhow::ensure!(is_member || task.standalone.is_some(), "this node is not in a cluster");
        let in_use = self.network.start_using().await?;
        let running @ Running { dataplane, resolver, cluster, .. } = &*in_use.running;
        let records = records_for(running, task).await?;
        let encrypted = encrypted(task, &records).zip(cluster.as_ref().map(|it| &it.encryptor));
        if let Some((network, encryptor)) = encrypted
            && let Some(why) = encryptor.missing()
        {
            anyhow::bail!(
                "network {} is encrypted, and this node cannot encrypt its packets: {why}",
                network.name
            );
        }
        let interfaces = interfaces::specs(task, &records, dataplane.underlay_mtu())?;
        let attachment = Attachment::new(task, netns, &records, &interfaces);
        let plugged = async {
            dataplane.attach(task.id, netns.to_owned(), interfaces).await?;
            if let Some((_, encryptor)) = encrypted {
                // Wait until the encryption backend (such as the packet process) has installed the
                // revision that contains the task's endpoint. Until then it cannot handle the
                // task's packets.
                let mut installed = encryptor.installed();
                let known = installed.wait_for(|installed| *installed >= records.revision);
                let known = timeout(RECORDS_TIMEOUT, known).await;
                known.context("this node's encryption backend does not answer")??;
            }
            Ok(())
        };
        // Set up the resolver concurrently with the interfaces. It listens on the task's `lo`,
        // which already exists.
        let resolver_ready = async {
            self.network.names.add(task, netns);
            self.network.push_names();
            let ready = resolver.wait_ready(task.id, RESOLVER_TIMEOUT).await;
            ready.context("the task has no resolver")
        };
        let plug = async {
            tokio::try_join!(plugged, resolver_ready)?;
            check_host_ports(running, task).await
        };
        let held = with_timeout(dataplane.held(task.id, netns));
        self.hooks.attach(attachment, held, with_timeout(plug)).await
    }

    async fn obstacle(&self, task: &TaskAssignment) -> Option<String> {
        let running = self.network.current()?;
        let cluster = running.cluster.as_ref()?;
        let records = running.records.current();

        first_packet::obstacle(&cluster.client, &running.dataplane, &records, task).await
    }

    async fn limit_status(&self, netns: &Path) -> Result<LimitStatus> {
        let running = self.network.current().context("the data plane is not running")?;
        let netns = netns.to_owned();

        with_timeout(running.dataplane.read(move |engine, _| engine.limit_status(&netns))).await
    }

    async fn close(&self, task: TaskId) -> Result<()> {
        let Some(running) = self.network.current() else { return Ok(()) };
        running.dataplane.close(task).await
    }

    fn sockets(&self, netns: &Path, connections: bool) -> std::io::Result<Sockets> {
        let sockets = Netns::open(netns)?.run(|| Sockets::here(connections));
        sockets.or_else(|_| Sockets::of(netns))
    }

    fn packet_socket(&self, netns: &Path) -> std::io::Result<OwnedFd> {
        Netns::open(netns)?.run(|| {
            let flags = SockFlag::SOCK_CLOEXEC;
            Ok(socket(AddressFamily::Packet, SockType::Datagram, flags, SockProtocol::EthAll)?)
        })
    }

    async fn detach(&self, task: TaskId) -> Result<()> {
        self.hooks.detach(task, with_timeout(self.network.unplug(task))).await
    }
}

async fn with_timeout<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let timed_out = || format!("the data plane did not finish within {} s", PLUG_TIMEOUT.as_secs());
    timeout(PLUG_TIMEOUT, work).await.with_context(timed_out)?
}

/// Returns one of the task's encrypted networks, if it has any.
fn encrypted<'a>(task: &TaskAssignment, records: &'a RecordSet) -> Option<&'a NetworkRecord> {
    let networks = task.leases.iter().filter_map(|lease| lease.kind.network());
    networks.filter_map(|id| records.networks.get(&id)).find(|network| network.encrypted)
}
