//! One node whose data plane is given made-up records, without a daemon. It shows what packets cost
//! among more backends than a machine could run.
//!
//! The node has two tasks: a caller, and the only backend of the service at [`Crowd::VIP`]. Every
//! other service has [`Crowd::BACKENDS`] backends, spread over [`Crowd::PEERS`] nodes that do not
//! exist. One in [`Crowd::PUBLISHED_EVERY`] of those services also publishes a port.

use std::{
    fs::{self, File},
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use mesh_linux::{Engine, EngineConfig, MapSizes, PublishOn, netns};
use mesh_types::{
    ids::{EndpointId, NetworkId, NodeId, NodeNumber, ServiceId, TaskId, Vni},
    net::{Mtu, Protocol},
    record::{
        EndpointRecord, EndpointState, NetworkRecord, NodeRecord, Record, RecordSet, ServiceRecord,
    },
    spec::{EndpointMode, PortSpec},
    task::InterfaceSpec,
};

use crate::{
    host::{BPFFS, netns_path},
    tools, wire,
};

const NETWORK: NetworkId = NetworkId::from_bits(1);
const VNI: u64 = 5000;
/// The network's subnet. The VIPs are in its first quarter, and the endpoints in the others.
const SUBNET: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 0);
const PREFIX: u8 = 13;
const GATEWAY: Ipv4Addr = at(1);
/// The offsets in the subnet at which the VIPs and the endpoints begin.
const VIPS: u32 = 1 << 8;
const ENDPOINTS: u32 = 1 << 17;
const INGRESS: NetworkId = NetworkId::from_bits(2);
const INGRESS_VNI: u64 = 4096;
/// The ingress network's subnet follows the other. A task's endpoint there is this far from its
/// other one, in its address and in its number.
const INGRESS_OFFSET: u32 = 1 << (32 - PREFIX);
/// A service publishes this port plus its number.
const PORTS: u32 = 10_000;
/// The tasks, each with the suffix of its namespace's name and its endpoint's number.
const CALLER: (&str, u32) = ("caller", 1);
const BACKEND: (&str, u32) = ("backend", 2);
/// The suffix of the name of the node's namespace.
const NODE: &str = "node";

const fn at(offset: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(SUBNET.to_bits() + offset)
}

/// The node and its tasks, which are removed when this value is dropped.
#[derive(Debug)]
pub struct Crowd {
    name: String,
}

impl Drop for Crowd {
    fn drop(&mut self) {
        Self::remove(&self.name);
    }
}

impl Crowd {
    /// The VIP of the service that answers.
    pub const VIP: Ipv4Addr = at(VIPS + 1);
    /// The number of backends of each other service.
    pub const BACKENDS: u32 = 10;
    /// The number of other nodes.
    pub const PEERS: u8 = 100;
    /// One in this many of the other services publishes a port, beginning with the first.
    pub const PUBLISHED_EVERY: u32 = 5;

    /// Builds a node with this many services. `name` begins the names of its namespaces.
    ///
    /// # Errors
    /// When the data plane cannot be loaded, or the records do not fit its default sizes.
    pub fn up(name: &str, services: u16) -> Result<Self> {
        Ok(Self::build(name, services, 0)?.0)
    }

    /// Builds a node like [`Self::up`], and times changes of one backend of a published service
    /// each: from handing the records to the engine until the maps have them.
    ///
    /// # Errors
    /// Like [`Self::up`], and if a whole round afterwards finds anything left to do.
    pub fn time_changes(name: &str, services: u16, changes: u16) -> Result<Vec<Duration>> {
        Ok(Self::build(name, services, changes)?.1)
    }

    fn build(name: &str, services: u16, changes: u16) -> Result<(Self, Vec<Duration>)> {
        Self::remove(name);
        let crowd = Self { name: name.to_owned() };
        mesh_linux::ensure_bpffs(&pins(name)).context("mount a bpffs")?;
        for part in [NODE, CALLER.0, BACKEND.0] {
            let netns = format!("{name}-{part}");
            netns::create(&netns).with_context(|| format!("make the namespace {netns}"))?;
        }
        let node = File::open(crowd.netns(NODE)).context("open the node's namespace")?;
        let times = wire::on_thread_in(&node, || {
            tools::ip(&format!(
                "link set lo up
                 link add eth0 type veth peer name wire0
                 address add {}/24 dev eth0
                 link set eth0 up
                 link set wire0 up",
                vtep(1)
            ))?;
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(crowd.program(services.into(), changes.into()))
        })?;
        Ok((crowd, times))
    }

    /// Removes what a node of this name has left, if anything.
    pub fn remove(name: &str) {
        // Errors are expected, since usually nothing is there.
        let _ = fs::remove_dir_all(pins(name));
        for part in [NODE, CALLER.0, BACKEND.0] {
            let _ = netns::remove(&format!("{name}-{part}"));
        }
    }

    /// The network namespace of the task that calls.
    #[must_use]
    pub fn caller(&self) -> PathBuf {
        self.netns(CALLER.0)
    }

    /// The network namespace of the task behind [`Self::VIP`].
    #[must_use]
    pub fn backend(&self) -> PathBuf {
        self.netns(BACKEND.0)
    }

    fn netns(&self, part: &str) -> PathBuf {
        netns_path(&format!("{}-{part}", self.name))
    }

    /// Programs the kernel. Programs and maps are pinned, so they outlive the engine.
    async fn program(&self, services: u32, changes: u32) -> Result<Vec<Duration>> {
        let mut engine = Engine::open(EngineConfig {
            node: NodeNumber::new(1)?,
            vtep: vtep(1),
            uplink: None,
            publish_on: PublishOn::All,
            pin_dir: pins(&self.name),
            ipvs_netns: format!("{}-lb", self.name),
            vxlan_port: 4789,
            esp_port: NodeRecord::ESP_PORT,
            via_device: false,
            encrypt_in_bpf: false,
            force_clsact: false,
            gateway_range: "10.59.0.0/16".parse()?,
            // The nodes of a lab have as many flows.
            maps: MapSizes { flows: 1 << 16, ..MapSizes::default() },
        })?;
        let mut current = Arc::new(records(services)?);
        engine.set_records(Arc::clone(&current));
        for (task, number) in [CALLER, BACKEND] {
            let interface = InterfaceSpec {
                endpoint: EndpointId::new(number.into())?,
                ifname: "eth0".to_owned(),
                address: format!("{}/{PREFIX}", at(ENDPOINTS + number)).parse()?,
                address6: None,
                vni: Some(Vni::new(VNI)?),
                gateway: GATEWAY.into(),
                default_route: false,
                mtu: Mtu::ETHERNET,
                fixed_mac: None,
                ipv6_disabled: false,
            };
            engine.attach(&self.netns(task), &[interface]).await?;
        }
        let failures = engine.round().await.failures;
        ensure!(failures.is_empty(), "{} steps failed: {:?}", failures.len(), failures.first());
        let mut times = Vec::new();
        for change in 0..changes {
            // A backend goes, and comes back with the next change. The services are far apart.
            let other = change / 2 * 997 % (services - 1).max(1);
            let service = 2 + other - other % Self::PUBLISHED_EVERY;
            let mut next = RecordSet::clone(&current);
            for record in remote_task(service, 0)? {
                if change.is_multiple_of(2) {
                    next.remove(record.key());
                } else {
                    next.insert(record);
                }
            }
            // A daemon keeps the earlier version too, so the engine does not free it.
            let _earlier = std::mem::replace(&mut current, Arc::new(next));
            let began = Instant::now();
            engine.set_records(Arc::clone(&current));
            let report = engine.follow().await;
            times.push(began.elapsed());
            ensure!(report.is_converged() && !report.applied.is_empty(), "a change: {report:?}");
        }
        if changes > 0 {
            let left = engine.round().await.applied;
            ensure!(left.is_empty(), "the changes left this to do: {left:?}");
        }
        Ok(times)
    }
}

fn pins(name: &str) -> PathBuf {
    Path::new(BPFFS).join(name)
}

fn vtep(node: u8) -> IpAddr {
    Ipv4Addr::new(192, 0, 2, node).into()
}

fn records(services: u32) -> Result<RecordSet> {
    let mut set = RecordSet::default();
    for number in 1..=1 + Crowd::PEERS {
        set.insert(Record::Node(NodeRecord {
            id: NodeId::from_bits(number.into()),
            number: NodeNumber::new(number.into())?,
            name: format!("n{number}"),
            vtep: vtep(number),
            address: vtep(number),
            manager: false,
            esp_port: NodeRecord::ESP_PORT,
            lost: false,
            nat: None,
            ipv6: true,
            labels: Default::default(),
        }));
    }
    let app = NetworkRecord {
        id: NETWORK,
        name: "app".to_owned(),
        vni: Vni::new(VNI)?,
        subnet: format!("{SUBNET}/{PREFIX}").parse()?,
        gateway: GATEWAY.into(),
        more_subnets: Vec::new(),
        publish_ipv6: false,
        mtu: None,
        internal: true,
        ingress: false,
        encrypted: false,
        rotated: None,
    };
    set.insert(Record::Network(NetworkRecord {
        id: INGRESS,
        name: "ingress".to_owned(),
        vni: Vni::new(INGRESS_VNI)?,
        subnet: format!("{}/{PREFIX}", at(INGRESS_OFFSET)).parse()?,
        gateway: at(INGRESS_OFFSET + 1).into(),
        internal: false,
        ingress: true,
        ..app.clone()
    }));
    set.insert(Record::Network(app));
    // The caller belongs to no service that has a record.
    set.insert(Record::Endpoint(endpoint(CALLER.1, 0, 1)?));
    set.insert(Record::Service(service(1)));
    set.insert(Record::Endpoint(endpoint(BACKEND.1, 1, 1)?));
    for number in 2..=services {
        set.insert(Record::Service(service(number)));
        if is_published(number) {
            let published = u16::try_from(PORTS + number).context("too many services")?;
            let ports = vec![PortSpec { protocol: Protocol::Tcp, target: 80, published }];
            let record = ServiceRecord { network: INGRESS, vip: None, ports, ..service(number) };
            set.insert(Record::Service(record));
        }
        for backend in 0..Crowd::BACKENDS {
            for record in remote_task(number, backend)? {
                set.insert(record);
            }
        }
    }
    Ok(set)
}

fn is_published(service: u32) -> bool {
    service % Crowd::PUBLISHED_EVERY == 2
}

/// The endpoints of a backend on another node.
fn remote_task(service: u32, backend: u32) -> Result<Vec<Record>> {
    let number = service * Crowd::BACKENDS + backend;
    let node = 2 + u64::from(number) % u64::from(Crowd::PEERS);
    let own = endpoint(number, service, node)?;
    let mut records = Vec::new();
    if is_published(service) {
        let shifted = endpoint(INGRESS_OFFSET + number, service, node)?;
        let (id, address) = (shifted.id, shifted.address);
        let gateway = EndpointRecord { id, address, network: INGRESS, ..own.clone() };
        records.push(Record::Endpoint(gateway));
    }
    records.push(Record::Endpoint(own));
    Ok(records)
}

fn service(number: u32) -> ServiceRecord {
    ServiceRecord {
        network: NETWORK,
        id: ServiceId::from_bits(number.into()),
        name: format!("s{number}"),
        aliases: Vec::new(),
        mode: EndpointMode::Vip,
        vip: Some(at(VIPS + number).into()),
        vip6: None,
        ports: Vec::new(),
        bindings: Default::default(),
        idle: false,
        balancing: Default::default(),
        stack: None,
    }
}

fn endpoint(number: u32, service: u32, node: u64) -> Result<EndpointRecord> {
    Ok(EndpointRecord {
        id: EndpointId::new(number.into())?,
        network: NETWORK,
        node: NodeNumber::new(node)?,
        address: at(ENDPOINTS + number).into(),
        address6: None,
        task: TaskId::from_bits(number.into()),
        task_name: format!("s{service}.{number}"),
        service: ServiceId::from_bits(service.into()),
        state: EndpointState::Ready,
        host_ports: Vec::new(),
        bindings: Default::default(),
        aliases: Vec::new(),
        hostname: None,
    })
}
