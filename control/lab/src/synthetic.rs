//! A single node without a daemon, whose data plane is filled with synthetic records. Benchmarks
//! use it to measure the cost of a packet when there are more backends than one machine could run.
//!
//! The node has two tasks: a caller, and the only backend of the service at [`SyntheticNode::VIP`].
//! Every other service has [`SyntheticNode::BACKENDS`] backends, spread over
//! [`SyntheticNode::PEERS`] nodes that do not exist. One in [`SyntheticNode::PUBLISHED_EVERY`] of
//! those services also publishes a port.

use std::{
    fs::{self, File},
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
    sync::Arc,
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
    links, tools,
};

const NETWORK: NetworkId = NetworkId::from_bits(1);
const VNI: u64 = 5000;
/// The overlay network's subnet. Its first quarter holds the VIPs, and the rest holds the
/// endpoints.
const SUBNET: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 0);
const PREFIX: u8 = 13;
const GATEWAY: Ipv4Addr = address_at(1);
/// The offsets in the subnet at which the VIPs and the endpoints begin.
const VIPS: u32 = 1 << 8;
const ENDPOINTS: u32 = 1 << 17;
const INGRESS: NetworkId = NetworkId::from_bits(2);
const INGRESS_VNI: u64 = 4096;
/// The offset from the overlay subnet to the ingress subnet, which directly follows it. A task's
/// ingress endpoint is derived from its overlay endpoint, by adding this offset to both the address
/// and the id.
const INGRESS_OFFSET: u32 = 1 << (32 - PREFIX);
/// The base of the published ports: service number `n` publishes port `PORTS + n`.
const PORTS: u32 = 10_000;
/// The node's two tasks. Each tuple holds the suffix of the namespace name, then the endpoint id.
const CALLER: (&str, u32) = ("caller", 1);
const BACKEND: (&str, u32) = ("backend", 2);
/// The suffix of the name of the node's namespace.
const NODE: &str = "node";

const fn address_at(offset: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(SUBNET.to_bits() + offset)
}

/// The node and its tasks, which are removed when this value is dropped.
#[derive(Debug)]
pub struct SyntheticNode {
    name: String,
}

impl Drop for SyntheticNode {
    fn drop(&mut self) {
        Self::remove(&self.name);
    }
}

impl SyntheticNode {
    /// The VIP of the only service that has a real backend.
    pub const VIP: Ipv4Addr = address_at(VIPS + 1);
    /// The number of backends of each service other than the one at [`Self::VIP`].
    pub const BACKENDS: u32 = 10;
    /// The number of other nodes.
    pub const PEERS: u8 = 100;
    /// One in this many synthetic services publishes a port, beginning with the first. The service
    /// at [`Self::VIP`] does not count.
    pub const PUBLISHED_EVERY: u32 = 5;

    /// Builds a node with this many services. `name` is the prefix of its namespaces' names.
    ///
    /// # Errors
    /// When the data plane cannot be loaded, or the records do not fit its default sizes.
    pub fn up(name: &str, services: u16) -> Result<Self> {
        let node = Self::without_data_plane(name)?;
        node.inside(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(node.program(services))
        })?;
        Ok(node)
    }

    /// Builds the namespaces and the uplink, for a caller that brings its own data plane.
    ///
    /// # Errors
    /// When the kernel refuses one of them.
    pub fn without_data_plane(name: &str) -> Result<Self> {
        Self::remove(name);
        let node = Self { name: name.to_owned() };
        mesh_linux::ensure_bpffs(&pins(name)).context("mount a bpffs")?;
        for part in [NODE, CALLER.0, BACKEND.0] {
            let netns = format!("{name}-{part}");
            netns::create(&netns).with_context(|| format!("create the namespace {netns}"))?;
        }
        node.inside(|| {
            tools::ip(&format!(
                "link set lo up
                 link add eth0 type veth peer name wire0
                 address add {}/24 dev eth0
                 link set eth0 up
                 link set wire0 up",
                vtep(1)
            ))?;
            Ok(())
        })?;
        Ok(node)
    }

    /// Runs `work` on a thread in the node's namespace.
    ///
    /// # Errors
    /// Those of `work`, and when the namespace is gone.
    pub fn inside<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let node = File::open(self.netns(NODE)).context("open the node's namespace")?;
        links::on_thread_in(&node, work)
    }

    /// The settings of the node's data plane.
    ///
    /// # Errors
    /// When a constant of this module is out of range.
    pub fn config(&self) -> Result<EngineConfig> {
        Ok(EngineConfig {
            node: NodeNumber::new(1)?,
            vtep: vtep(1),
            uplink: None,
            publish_on: PublishOn::All,
            pin_dir: pins(&self.name),
            ipvs_netns: format!("{}-lb", self.name),
            vxlan_port: 4789,
            esp_port: NodeRecord::ESP_PORT,
            via_device: false,
            copy_dscp: false,
            encrypt_in_bpf: false,
            force_clsact: false,
            gateway_range: "10.59.0.0/16".parse()?,
            // The flow tables have the same size as on a lab's nodes.
            maps: MapSizes { flows: 1 << 16, ..MapSizes::default() },
        })
    }

    /// The namespace and the interface of each of the node's tasks.
    ///
    /// # Errors
    /// When a constant of this module is out of range.
    pub fn tasks(&self) -> Result<Vec<(PathBuf, InterfaceSpec)>> {
        let task = |(task, number): (&str, u32)| {
            let interface = InterfaceSpec {
                endpoint: EndpointId::new(number.into())?,
                ifname: "eth0".to_owned(),
                address: format!("{}/{PREFIX}", address_at(ENDPOINTS + number)).parse()?,
                address6: None,
                vni: Some(Vni::new(VNI)?),
                gateway: GATEWAY.into(),
                default_route: false,
                owns_route: false,
                loose_rp_filter: false,
                bandwidth: Default::default(),
                link_use: Default::default(),
                parent: None,
                mtu: Mtu::ETHERNET,
                fixed_mac: None,
                ipv6_disabled: false,
                identity: Default::default(),
            };
            Ok((self.netns(task), interface))
        };
        [CALLER, BACKEND].into_iter().map(task).collect()
    }

    /// All records of a node with this many services.
    ///
    /// # Errors
    /// When there are more services than ports.
    pub fn records(services: u16) -> Result<Vec<Record>> {
        let mut records = own_records()?;
        for number in 2..=services.into() {
            records.extend(remote_service(number)?);
        }
        Ok(records)
    }

    /// Picks a service with a published port, for a benchmark to remove and add again. Returns two
    /// lists. The first has the records of one backend, and the second has all records of the
    /// service.
    ///
    /// `turn` numbers the benchmark's repetitions. It is multiplied by a large prime, so that
    /// successive picks spread over all services.
    ///
    /// # Errors
    /// When there are more services than ports.
    pub fn sample(services: u16, turn: u16) -> Result<[Vec<Record>; 2]> {
        let other = u32::from(turn) * 997 % u32::from(services.max(2) - 1);
        let service = 2 + other - other % Self::PUBLISHED_EVERY;
        Ok([remote_task(service, 0)?, remote_service(service)?])
    }

    /// Removes any resources that a node of this name left behind.
    pub fn remove(name: &str) {
        // Errors are expected, since usually nothing is there.
        let _ = fs::remove_dir_all(pins(name));
        for part in [NODE, CALLER.0, BACKEND.0] {
            let _ = netns::remove(&format!("{name}-{part}"));
        }
    }

    /// The network namespace of the client task, which connects to [`Self::VIP`].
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

    /// Installs the data plane in the kernel. The BPF programs and maps are pinned, so they keep
    /// working after the `Engine` is dropped.
    async fn program(&self, services: u16) -> Result<()> {
        let (mut engine, mut set) = (Engine::open(self.config()?)?, RecordSet::default());
        Self::records(services)?.into_iter().for_each(|record| set.insert(record));
        engine.set_records(Arc::new(set));
        for (netns, interface) in self.tasks()? {
            engine.attach(&netns, &[interface]).await?;
        }
        let failures = engine.round().await.failures;
        ensure!(failures.is_empty(), "{} steps failed: {:?}", failures.len(), failures.first());
        Ok(())
    }
}

fn pins(name: &str) -> PathBuf {
    Path::new(BPFFS).join(name)
}

fn vtep(node: u8) -> IpAddr {
    Ipv4Addr::new(192, 0, 2, node).into()
}

/// The records that do not depend on the number of services: all nodes, the networks, this node's
/// two tasks, and the service of its backend task.
fn own_records() -> Result<Vec<Record>> {
    let mut records = Vec::new();
    for number in 1..=1 + SyntheticNode::PEERS {
        records.push(Record::Node(NodeRecord {
            id: NodeId::from_bits(number.into()),
            number: NodeNumber::new(number.into())?,
            name: format!("n{number}"),
            vtep: vtep(number),
            address: vtep(number),
            manager: false,
            esp_port: NodeRecord::ESP_PORT,
            gossip_port: Default::default(),
            lost: false,
            drained: false,
            shares_watching: false,
            in_zone: None,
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
        floating: Default::default(),
        routed: Default::default(),
        dns_names: Default::default(),
        egress: Default::default(),
        routes: Default::default(),
        multicast: None,
        mtu: None,
        internal: true,
        ingress: false,
        encrypted: false,
        rotated: None,
        local: None,
    };
    records.push(Record::Network(NetworkRecord {
        id: INGRESS,
        name: "ingress".to_owned(),
        vni: Vni::new(INGRESS_VNI)?,
        subnet: format!("{}/{PREFIX}", address_at(INGRESS_OFFSET)).parse()?,
        gateway: address_at(INGRESS_OFFSET + 1).into(),
        internal: false,
        ingress: true,
        ..app.clone()
    }));
    records.push(Record::Network(app));
    // The client task is not a backend, so it gets service number 0, which has no service record.
    records.push(Record::Endpoint(endpoint(CALLER.1, 0, 1)?));
    records.push(Record::Service(service(1)));
    records.push(Record::Endpoint(endpoint(BACKEND.1, 1, 1)?));
    Ok(records)
}

/// The records of a service whose backends are on other nodes.
fn remote_service(number: u32) -> Result<Vec<Record>> {
    let mut records = vec![Record::Service(service(number))];
    if is_published(number) {
        let published = u16::try_from(PORTS + number).context("too many services")?;
        let ports = vec![PortSpec { protocol: Protocol::Tcp, target: 80, published }];
        let record = ServiceRecord { network: INGRESS, vip: None, ports, ..service(number) };
        records.push(Record::Service(record));
    }
    for backend in 0..SyntheticNode::BACKENDS {
        records.extend(remote_task(number, backend)?);
    }
    Ok(records)
}

fn is_published(service: u32) -> bool {
    service % SyntheticNode::PUBLISHED_EVERY == 2
}

/// The endpoints of a backend on another node.
fn remote_task(service: u32, backend: u32) -> Result<Vec<Record>> {
    let number = service * SyntheticNode::BACKENDS + backend;
    let node = 2 + u64::from(number) % u64::from(SyntheticNode::PEERS);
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
        vip: Some(address_at(VIPS + number).into()),
        vip6: None,
        ports: Vec::new(),
        bindings: Default::default(),
        idle: false,
        balancing: Default::default(),
        stack: None,
        private_aliases: None,
    }
}

fn endpoint(number: u32, service: u32, node: u64) -> Result<EndpointRecord> {
    Ok(EndpointRecord {
        id: EndpointId::new(number.into())?,
        network: NETWORK,
        node: NodeNumber::new(node)?,
        address: address_at(ENDPOINTS + number).into(),
        address6: None,
        task: TaskId::from_bits(number.into()),
        task_name: format!("s{service}.{number}"),
        service: ServiceId::from_bits(service.into()),
        state: EndpointState::Ready,
        host_ports: Vec::new(),
        bindings: Default::default(),
        aliases: Vec::new(),
        hostname: None,
        dotted_hostname: None,
        last_resort: false,
    })
}
