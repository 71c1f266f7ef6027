//! A cluster for tests: nodes on one switch, a router behind it, and a client behind the router.
//!
//! ```text
//! client 198.51.100.7 ── router 198.51.100.1, 192.0.2.1 ── n1 192.0.2.11, n2 .12, n3 .13
//! ```

mod ipv6;
mod records;
mod report;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    panic::{self, AssertUnwindSafe},
    path::PathBuf,
    sync::{Arc, Mutex},
};

use mesh_dataplane::{EncryptedLink, EncryptedLinkKind};
use mesh_ebpf_abi::Counter;
use mesh_linux::{
    Engine, EngineConfig, KernelConfig, KernelEncryptor, Lease, MapSizes, PublishOn, Report, netns,
};
use mesh_net_types::{
    ids::{ServiceId, TaskId},
    nat::Nat,
    net::{Mtu, Protocol},
    record::{EndpointRecord, EndpointState, Record, RecordSet, ServiceRecord},
    spec::PortSpec,
    task::InterfaceSpec,
    traffic::Identity,
};

use self::report::Step;
pub(crate) use self::{
    ipv6::{Overlay, ROUTER_LINK_LOCAL},
    report::increases,
};
use crate::{
    encrypted::EncryptedWire,
    family::Family,
    host::{block_on, inside, ip, sh},
    node::{INGRESS, OVERLAY, WEB, endpoint, node, vni},
    tun_link::TunLink,
    uplink::{PRIVATE, Uplink},
    xfrm,
};

/// The service of all tasks that are not backends of `web`.
pub(crate) const OTHER: ServiceId = ServiceId::from_bits(1);
pub(crate) const OVERLAY_VNI: u32 = 5000;
pub(crate) const INGRESS_VNI: u32 = 4096;
pub(crate) const VIP: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 200);
pub(crate) const CLIENT: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 7);
pub(crate) const ROUTER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
/// The capacity of each node's map of network policy rules.
pub(crate) const POLICY_RULES: u32 = 8192;
/// The MAC that [`Cluster::set_uplink_mac`] assigns to a node's uplink.
pub(crate) const UPLINK_MAC: [u8; 6] = [0x52, 0, 0, 0, 0, 1];
/// The router's IPv6 address on the switch.
const ROUTER6: Ipv6Addr = Ipv6Addr::new(0xfd00, 1, 0, 0, 0, 0, 0, 0xff);
/// Sysctls that turn off ICMP rate limits, because tests provoke more errors per second than the
/// defaults allow.
pub(crate) const NO_RATE_LIMITS: &str = "net.ipv4.icmp_ratelimit=0 net.ipv6.icmp.ratelimit=0";

/// How a node sends and receives tunnel packets, and how its BPF programs are attached.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Mode {
    pub(crate) via_device: bool,
    pub(crate) clsact: bool,
    /// The kind of device that carries the node's encrypted traffic. If any node has such a device,
    /// the test cluster marks its networks as encrypted.
    pub(crate) encryption: Encryption,
}

/// The kind of encrypted link that a node has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Encryption {
    #[default]
    None,
    /// No encrypted link. The unencrypted VXLAN tunnel runs over IPv6.
    NoneV6,
    /// A TAP device, connected to the TAPs of the other nodes.
    Tap,
    /// A VXLAN device, as used with kernel encryption. Nothing is really encrypted: instead of XFRM
    /// policies, a separate route diverts the packets for the device's UDP port.
    Device,
    /// Like `Device`, over IPv6.
    DeviceV6,
    /// Like `Device`, with real XFRM policies.
    Kernel,
    /// A VXLAN device whose traffic nothing encrypts.
    Broken,
    /// Like `Broken`, over IPv6.
    BrokenV6,
}

impl Encryption {
    /// Whether the node has a device for encrypted traffic. If any node has one, the test cluster
    /// marks its networks as encrypted.
    pub(crate) fn is_enabled(self) -> bool {
        !matches!(self, Self::None | Self::NoneV6)
    }

    /// Whether tunnels are over IPv6.
    pub(crate) fn v6(self) -> bool {
        matches!(self, Self::NoneV6 | Self::DeviceV6 | Self::BrokenV6)
    }
}

/// A task of the cluster. Its `eth0` has the endpoint id `id`, and its `gw0` has 100 + `id`.
#[derive(Debug, Clone)]
pub(crate) struct Task {
    pub(crate) netns: String,
    /// The number of the task's node.
    pub(crate) on: u64,
    pub(crate) id: u64,
    /// The task's IPv4 address on the overlay network, or 0.0.0.0 if it has none.
    pub(crate) address: Ipv4Addr,
    lease: Option<Lease>,
}

struct Member {
    number: u64,
    netns: String,
    pins: PathBuf,
    config: EngineConfig,
    engine: Engine,
    uplink: Uplink,
    tun: Option<TunLink>,
}

pub(crate) struct Cluster {
    prefix: String,
    members: Vec<Member>,
    tasks: BTreeMap<&'static str, Task>,
    records: RecordSet,
    /// The simulated wire between the nodes' encrypted links, or `None` if the cluster is
    /// unencrypted.
    wire: Option<EncryptedWire>,
    kernels: Vec<KernelEncryptor>,
    overlay: Overlay,
    step: Mutex<Step>,
}

/// A node's VTEP address.
pub(crate) fn tunnel_end(number: u64, encryption: Encryption) -> IpAddr {
    let family = if encryption.v6() { Family::V6 } else { Family::V4 };
    family.node(number)
}

/// The underlay address of a node.
pub(crate) fn vtep(number: u64) -> Ipv4Addr {
    Ipv4Addr::new(192, 0, 2, 10 + u8::try_from(number).unwrap())
}

impl Cluster {
    /// Builds the underlay and starts a node per mode, numbered from 1.
    pub(crate) fn new(test: &str, modes: &[Mode]) -> Self {
        Self::over(test, modes, &vec![Uplink::Ethernet; modes.len()])
    }

    /// Like [`Self::new`], but takes the kind of uplink for each node.
    pub(crate) fn over(test: &str, modes: &[Mode], uplinks: &[Uplink]) -> Self {
        let prefix = format!("mesh-{test}-{}", std::process::id());
        let mut cluster = Self {
            prefix,
            members: Vec::new(),
            tasks: BTreeMap::new(),
            records: records::initial(modes),
            wire: None,
            kernels: Vec::new(),
            overlay: Overlay::V4,
            step: Mutex::default(),
        };
        cluster.underlay();
        for (number, (mode, uplink)) in (1..).zip(modes.iter().zip(uplinks)) {
            cluster.start(number, *mode, *uplink);
        }
        if modes.iter().any(|mode| mode.encryption.is_enabled()) {
            cluster.wire = Some(EncryptedWire::new());
        }
        for (number, mode) in (1..).zip(modes) {
            cluster.set_encryption(number, mode.encryption);
        }
        cluster
    }

    /// Sets up the device that carries a node's encrypted traffic, as `encryption` selects. This
    /// takes effect in the node's next reconciliation round.
    pub(crate) fn set_encryption(&mut self, number: u64, encryption: Encryption) {
        let (name, router) = (self.netns(&format!("n{number}")), self.netns("router"));
        let v6 = tunnel_end(number, encryption).is_ipv6();
        let mtu = self.link_mtu().inside_esp(v6);
        let device = EncryptedLink { kind: EncryptedLinkKind::Vxlan, mtu };
        let link = match encryption {
            Encryption::None | Encryption::NoneV6 => None,
            Encryption::Tap => {
                Some(EncryptedLink { mtu, ..self.wire.as_mut().unwrap().plug(&name, number) })
            }
            Encryption::Broken | Encryption::BrokenV6 => Some(device),
            Encryption::Kernel => {
                let at = |number| (number, SocketAddr::new(vtep(number).into(), xfrm::PORT));
                let directory = std::env::temp_dir().join(&name);
                fs::create_dir_all(&directory).unwrap();
                let config = KernelConfig { local: at(number).1, directory, holder: Vec::new() };
                let others = self.members.iter().map(|member| member.number);
                let others: Vec<_> = others.filter(|n| *n != number).map(at).collect();
                let tables = xfrm::tables(number, &others, xfrm::SUITES[0], Some(1), &[1]);
                let kernel = inside(&name, || {
                    let mut kernel = KernelEncryptor::open(config).unwrap();
                    let done = kernel.install(&tables).unwrap();
                    assert!(done.failures.is_empty(), "{done:?}");
                    kernel
                });
                self.kernels.push(kernel);
                Some(device)
            }
            Encryption::Device | Encryption::DeviceV6 => {
                let hop = |number: u64| {
                    if v6 { format!("fd00:2::{number}") } else { format!("203.0.113.{number}") }
                };
                let (family, prefix) = if v6 { ("-6", "64 nodad") } else { ("-4", "24") };
                let own = hop(number);
                let mut script = format!(
                    "set -e
                    ip -n {router} link show other >/dev/null 2>&1 ||
                        ip -n {router} link add other up type bridge
                    ip -n {name} link add other0 type veth peer name o{number} netns {router}
                    ip -n {router} link set o{number} master other up
                    ip -n {name} addr add {own}/{prefix} dev other0
                    ip -n {name} link set other0 up
                    ip {family} -n {name} rule add ipproto 17 dport 4790 lookup 100\n"
                );
                for other in (1..=9).filter(|other| *other != number) {
                    script += &format!(
                        "ip {family} -n {name} route add {} via {} dev other0 table 100\n",
                        tunnel_end(other, encryption),
                        hop(other)
                    );
                }
                sh(&script);
                Some(device)
            }
        };
        self.engine(number).set_encrypted_link(link);
    }

    /// The MTU of the cluster's networks.
    pub(crate) fn mtu(&self) -> usize {
        let v6 = self.records.nodes.values().any(|node| node.vtep.is_ipv6());
        let link = self.link_mtu();
        (if self.wire.is_some() { link.inside_esp(v6) } else { link.inside_vxlan(v6) }).get()
            as usize
    }

    /// The smallest MTU of the nodes' uplinks.
    pub(crate) fn link_mtu(&self) -> Mtu {
        Mtu::new(self.members.iter().map(|member| member.uplink.mtu()).min().unwrap()).unwrap()
    }

    /// Gives a node's uplink [`UPLINK_MAC`], to which hand-made frames can then be addressed.
    pub(crate) fn set_uplink_mac(&self, number: u64) {
        let mac = UPLINK_MAC.map(|byte| format!("{byte:02x}")).join(":");
        ip(&format!("-n {} link set up0 address {mac}", self.netns(&format!("n{number}"))));
    }

    /// Whether any node's uplink is a TUN device, which has no offloads.
    pub(crate) fn has_tun(&self) -> bool {
        self.members.iter().any(|member| member.tun.is_some())
    }

    pub(crate) fn records(&self) -> &RecordSet {
        &self.records
    }

    /// The cluster's records. Changes to them take effect in the next reconciliation round.
    pub(crate) fn records_mut(&mut self) -> &mut RecordSet {
        &mut self.records
    }

    /// The records as one node's daemon would pass them to its engine, with addresses adjusted for
    /// NAT by `RecordSet::localize`.
    fn records_of(&self, number: u64) -> Arc<RecordSet> {
        let mut records = self.records.clone();
        records.localize(node(number), &BTreeSet::new());
        Arc::new(records)
    }

    /// A node's VTEP address.
    pub(crate) fn end(&self, number: u64) -> IpAddr {
        self.records.nodes[&node(number)].vtep
    }

    /// The router's address in the VTEPs' subnet.
    pub(crate) fn router_end(&self) -> IpAddr {
        if self.end(1).is_ipv6() { ROUTER6.into() } else { ROUTER.into() }
    }

    /// The simulated wire that carries encrypted networks' traffic between the nodes.
    pub(crate) fn encrypted_wire(&self) -> &EncryptedWire {
        self.wire.as_ref().expect("an encrypted cluster")
    }

    /// A node's data plane engine. Changes to it take effect in the next reconciliation round.
    pub(crate) fn engine(&mut self, number: u64) -> &mut Engine {
        &mut self.members.iter_mut().find(|member| member.number == number).unwrap().engine
    }

    fn underlay(&self) {
        for name in ["router", "client"] {
            netns::create(&self.netns(name)).expect("a namespace");
            ip(&format!("-n {} link set lo up", self.netns(name)));
        }
        let (router, client) = (self.netns("router"), self.netns("client"));
        let script = format!(
            "set -e
            ip -n {router} link add switch type bridge
            ip -n {router} link set switch up
            ip -n {router} addr add {ROUTER}/24 dev switch
            ip -n {router} addr add {ROUTER6}/64 dev switch nodad
            ip netns exec {router} sysctl -qw net.ipv4.ip_forward=1
            ip -n {router} link add out0 type veth peer name eth0 netns {client}
            ip -n {router} addr add 198.51.100.1/24 dev out0
            ip -n {router} link set out0 up
            ip -n {client} addr add {CLIENT}/24 dev eth0
            ip -n {client} link set eth0 up
            ip -n {client} route add default via 198.51.100.1"
        );
        sh(&script);
    }

    fn start(&mut self, number: u64, mode: Mode, uplink: Uplink) {
        let (name, router) = (self.netns(&format!("n{number}")), self.netns("router"));
        let pins = PathBuf::from(format!("/sys/fs/bpf/{name}"));
        mesh_linux::ensure_bpffs(&pins).expect("a bpffs");
        netns::create(&name).expect("a namespace");
        let tun = uplink.connect(number, mode.encryption, &name, &router);
        let mut vtep = tunnel_end(number, mode.encryption);
        if uplink == Uplink::Nat {
            vtep = PRIVATE.into();
            let nat = Nat { address: vtep, vtep, outbound_only: false };
            self.records.nodes.get_mut(&node(number)).unwrap().nat = Some(nat);
        }
        let config = EngineConfig {
            node: node(number),
            vtep,
            uplink: None,
            // These modes imitate the kernel's encryption by routing tunnel packets over a second
            // interface. Publish ports on the uplink only, so that no BPF program is attached to
            // that second interface.
            publish_on: match mode.encryption {
                Encryption::Device | Encryption::DeviceV6 => PublishOn::Uplink,
                _ => PublishOn::All,
            },
            pin_dir: pins.clone(),
            ipvs_netns: format!("{name}-lb"),
            vxlan_port: 4789,
            esp_port: 4500,
            via_device: mode.via_device,
            copy_dscp: false,
            // The verifier takes long to check the BPF cipher, so load it only where it can be
            // used: on nodes with a TAP.
            encrypt_in_bpf: matches!(mode.encryption, Encryption::Tap),
            force_clsact: mode.clsact,
            gateway_range: "172.30.0.0/20".parse().unwrap(),
            maps: MapSizes {
                endpoints: 1024,
                services: 256,
                maglev: 65_536,
                flows: 4096,
                flows_new: 4096,
                policy_rules: POLICY_RULES,
            },
        };
        let open = || Engine::open(config.clone()).unwrap_or_else(|error| panic!("{error}"));
        let engine = inside(&name, open);
        self.members.push(Member { number, netns: name, pins, config, engine, uplink, tun });
    }

    /// Simulates a daemon restart: the node gets a new engine, which inherits the attached tasks.
    /// The new engine has not reconciled yet.
    pub(crate) fn restart(&mut self, number: u64) {
        let member = self.members.iter_mut().find(|member| member.number == number).unwrap();
        let mut engine = inside(&member.netns, || Engine::open(member.config.clone()).unwrap());
        engine.restore(member.engine.leases().to_vec());
        member.engine = engine;
    }

    /// Like [`Self::restart`], and runs `work` while the node has no engine.
    pub(crate) fn restart_after(&mut self, number: u64, work: impl FnOnce(&Self)) {
        let index = number as usize - 1;
        let mut member = self.members.remove(index);
        let leases = member.engine.leases().to_vec();
        drop(member.engine);
        // Delay any panic until the node is back in `members`. Otherwise dropping the cluster would
        // not remove the node's pins.
        let result = panic::catch_unwind(AssertUnwindSafe(|| work(self)));
        member.engine = inside(&member.netns, || Engine::open(member.config.clone()).unwrap());
        member.engine.restore(leases);
        self.members.insert(index, member);
        result.unwrap_or_else(|cause| panic::resume_unwind(cause));
    }

    /// Restarts a node with another capacity for established flows.
    pub(crate) fn resize(&mut self, number: u64, flows: u32) {
        self.members[number as usize - 1].config.maps.flows = flows;
        self.restart(number);
    }

    /// Restarts a node with `copy_dscp`.
    pub(crate) fn copy_dscp(&mut self, number: u64) {
        self.members[number as usize - 1].config.copy_dscp = true;
        self.restart(number);
    }

    /// Restarts a node with another `publish_on`, and reconciles it.
    pub(crate) fn publish_on(&mut self, number: u64, publish_on: PublishOn) {
        let member = self.members.iter_mut().find(|member| member.number == number).unwrap();
        member.config.publish_on = publish_on;
        self.restart(number);
        self.round(number);
    }

    /// Tears down the last node.
    pub(crate) fn tear_down_last(&mut self, check: impl FnOnce(Report) + Send) {
        let Member { netns, engine, .. } = self.members.pop().unwrap();
        inside(&netns, || check(block_on(engine.teardown())));
        netns::remove(&netns).unwrap();
    }

    /// Sets the load balancing labels of `web`. They take effect in the next reconciliation round.
    pub(crate) fn label(&mut self, labels: &[(&str, &str)]) {
        let labels = labels.iter().map(|(key, value)| (key.to_string(), value.to_string()));
        let balancing = mesh_net_types::balance::Balancing::from_labels(&labels.collect()).unwrap();
        for service in self.records.services.values_mut() {
            service.balancing = balancing.clone();
        }
    }

    /// The namespace of a node, a task, the client or the router.
    pub(crate) fn netns(&self, name: &str) -> String {
        format!("{}-{name}", self.prefix)
    }

    /// Starts a task. If `backend` is set, it serves the VIP and the published ports of `web`, and
    /// its `gw0` is on the `ingress` network. Otherwise its `gw0` is node-local.
    pub(crate) fn add_task(&mut self, name: &'static str, on: u64, id: u64, backend: bool) {
        self.plug(name, on, self.interfaces(id, backend), backend);
    }

    /// The `eth0` and the `gw0` of a task. The `gw0` is on the `ingress` network or node-local.
    pub(crate) fn interfaces(&self, id: u64, ingress: bool) -> [InterfaceSpec; 2] {
        let mut eth0 = InterfaceSpec {
            endpoint: endpoint(id),
            ifname: "eth0".to_owned(),
            address: format!("10.0.0.{id}/24").parse().unwrap(),
            address6: None,
            vni: Some(vni(OVERLAY_VNI.into())),
            gateway: "10.0.0.254".parse().unwrap(),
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
        self.overlay.configure(&mut eth0);
        let (gateway, gateway_vni, next) = if ingress {
            (format!("10.255.0.{id}/24"), Some(vni(INGRESS_VNI.into())), "10.255.0.254")
        } else {
            (format!("172.30.0.{id}/20"), None, "172.30.15.254")
        };
        let gw0 = InterfaceSpec {
            endpoint: endpoint(100 + id),
            ifname: "gw0".to_owned(),
            address: gateway.parse().unwrap(),
            address6: None,
            vni: gateway_vni,
            gateway: next.parse().unwrap(),
            default_route: true,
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
        [eth0, gw0]
    }

    /// Starts a task with these [interfaces](Self::interfaces), and adds their records.
    pub(crate) fn plug(
        &mut self,
        name: &'static str,
        on: u64,
        interfaces: [InterfaceSpec; 2],
        backend: bool,
    ) {
        self.plug_as(name, on, interfaces, if backend { WEB } else { OTHER });
    }

    /// Like [`Self::plug`], for a task of any service.
    pub(crate) fn plug_as(
        &mut self,
        name: &'static str,
        on: u64,
        mut interfaces: [InterfaceSpec; 2],
        service: ServiceId,
    ) {
        // Set the network policy identity only on `gw0`. For the overlay interface, the engine must
        // derive it from the endpoint's record.
        interfaces[1].identity = Identity::of_service(service);
        let netns = self.netns(name);
        let path = netns::create(&netns).expect("a namespace");
        ip(&format!("netns exec {netns} sysctl -qw {NO_RATE_LIMITS}"));
        let id = interfaces[0].endpoint.get();
        let address = match interfaces[0].address.ip() {
            IpAddr::V4(address) => address,
            IpAddr::V6(_) => Ipv4Addr::UNSPECIFIED,
        };
        if let Some(wire) = &self.wire {
            wire.learn(id, on);
            wire.learn(100 + id, on);
        }
        let networks = interfaces.iter().zip([OVERLAY, INGRESS]);
        for (interface, network) in networks.filter(|(interface, _)| interface.vni.is_some()) {
            self.records.insert(Record::Endpoint(EndpointRecord {
                id: interface.endpoint,
                network,
                node: node(on),
                address: interface.address.ip(),
                address6: interface.address6.map(|address| address.ip()),
                bindings: Default::default(),
                // Set bit 48 so that no task's id equals a service's id. Network policy would treat
                // two such workloads as the same one.
                task: TaskId::from_bits(1 << 48 | u128::from(interface.endpoint.get())),
                task_name: name.to_owned(),
                service,
                state: EndpointState::Ready,
                host_ports: Vec::new(),
                aliases: Vec::new(),
                hostname: None,
                dotted_hostname: None,
                last_resort: false,
            }));
        }
        let records = self.records_of(on);
        let member = self.members.iter_mut().find(|member| member.number == on).unwrap();
        let lease = inside(&member.netns, || {
            member.engine.set_records(records);
            block_on(member.engine.attach(&path, &interfaces))
        });
        let lease = Some(lease.unwrap_or_else(|error| panic!("{error}")));
        self.tasks.insert(name, Task { netns, on, id, address, lease });
    }

    /// Gives every node a second link, with the address 203.0.113.N for node N, and adds a host
    /// that is only on that link. Returns the host's namespace.
    pub(crate) fn second_link(&self) -> String {
        let (router, side) = (self.netns("router"), self.netns("side"));
        netns::create(&side).expect("a namespace");
        ip(&format!("-n {side} link set lo up"));
        ip(&format!("-n {router} link add second type bridge"));
        ip(&format!("-n {router} link set second up"));
        let nodes = self.members.iter().map(|member| (member.netns.as_str(), member.number));
        for (name, number) in nodes.chain([(side.as_str(), 99)]) {
            let script = format!(
                "set -e
                ip -n {name} link add up1 type veth peer name s{number} netns {router}
                ip -n {router} link set s{number} master second up
                ip -n {name} addr add 203.0.113.{number}/24 dev up1
                ip -n {name} link set up1 up"
            );
            sh(&script);
        }
        side
    }

    /// Publishes a port of `web` on every node. This takes effect in the next reconciliation round.
    pub(crate) fn publish(&mut self, published: u16) {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            self.published().ports.push(PortSpec { protocol, target: 80, published });
        }
    }

    /// The record that has the published ports of `web`.
    pub(crate) fn published(&mut self) -> &mut ServiceRecord {
        self.records.services.get_mut(&(INGRESS, WEB)).unwrap()
    }

    /// Removes `web` with its VIP and its published ports. This takes effect in the next
    /// reconciliation round.
    pub(crate) fn remove_service(&mut self) {
        self.records.services.clear();
    }

    /// Stops publishing a port.
    pub(crate) fn unpublish(&mut self, published: u16) {
        for service in self.records.services.values_mut() {
            service.ports.retain(|port| port.published != published);
        }
    }

    /// Makes `port` the node's only ephemeral port. A test can thus give an outgoing connection a
    /// source port that equals a published port.
    pub(crate) fn force_ephemeral_port(&self, number: u64, port: u16) {
        let range = format!("net.ipv4.ip_local_port_range='{port} {port}'");
        ip(&format!("netns exec {} sysctl -qw {range}", self.netns(&format!("n{number}"))));
    }

    /// Turns off checksum and segmentation offload on the nodes' uplinks. With offload, the far end
    /// of a veth verifies no checksum, so a wrong one would go unnoticed.
    pub(crate) fn switch_off_uplink_offloads(&self) {
        switch_off_offloads(self.members.iter().map(|member| (&member.netns, "up0")));
    }

    /// Turns off offloads in the tasks and the client, so that the BPF programs must translate
    /// packets that are already segmented and checksummed.
    pub(crate) fn switch_off_sender_offloads(&self) {
        let client = self.netns("client");
        let tasks = self.tasks.values().flat_map(|it| [(&it.netns, "eth0"), (&it.netns, "gw0")]);
        switch_off_offloads(tasks.chain([(&client, "eth0")]));
    }

    pub(crate) fn has_task(&self, name: &str) -> bool {
        self.tasks.contains_key(name)
    }

    pub(crate) fn task(&self, name: &str) -> Task {
        self.tasks[name].clone()
    }

    /// Sets the state of all endpoints of a task.
    pub(crate) fn set_state(&mut self, task: &str, state: EndpointState) {
        let id = self.tasks[task].id;
        for record in self.records.endpoints.values_mut() {
            if [id, 100 + id].contains(&record.id.get()) {
                record.state = state;
            }
        }
    }

    /// Sets whether the managers consider a node lost. This takes effect in the next reconciliation
    /// round.
    pub(crate) fn set_lost(&mut self, number: u64, lost: bool) {
        self.records.nodes.get_mut(&node(number)).unwrap().lost = lost;
    }

    /// Tells a node which of its peers are unreachable, and reconciles it.
    pub(crate) fn set_withdrawn(&mut self, number: u64, others: &[u64]) {
        let member = self.members.iter_mut().find(|member| member.number == number).unwrap();
        let nodes: BTreeSet<_> = others.iter().map(|other| node(*other)).collect();
        // Unreachable peers are tracked separately for unencrypted and encrypted networks. Set them
        // for the kind that this cluster uses.
        if self.wire.is_some() {
            member.engine.set_withdrawn_encrypted(nodes);
        } else {
            member.engine.set_withdrawn(nodes);
        }
        self.round(number);
    }

    /// Runs a reconciliation round on one node, and asserts that it converges.
    pub(crate) fn round(&mut self, number: u64) -> Report {
        let report = self.drive(number, |engine| block_on(engine.round()));
        assert!(report.is_converged(), "n{number}: {:#?}", report.failures);
        assert!(report.policy_failures.is_empty(), "n{number}: {:#?}", report.policy_failures);
        report
    }

    /// Gives a node's engine the current records, and runs `work` in the node's namespace.
    pub(crate) fn drive<T: Send>(
        &mut self,
        number: u64,
        work: impl FnOnce(&mut Engine) -> T + Send,
    ) -> T {
        let records = self.records_of(number);
        let member = self.members.iter_mut().find(|member| member.number == number).unwrap();
        inside(&member.netns, || {
            member.engine.set_records(records);
            work(&mut member.engine)
        })
    }

    /// Reconciles every node, so that all have applied the current records.
    pub(crate) fn settle(&mut self) {
        for number in 1..=self.members.len() as u64 {
            self.round(number);
        }
    }

    /// Runs `work` in a node's namespace, with its engine.
    pub(crate) fn on<T: Send>(&self, number: u64, work: impl FnOnce(&Engine) -> T + Send) -> T {
        let member = self.members.iter().find(|member| member.number == number).unwrap();
        inside(&member.netns, || work(&member.engine))
    }

    /// The directory of all of a node's pins.
    pub(crate) fn pin_dir(&self, number: u64) -> PathBuf {
        self.members[number as usize - 1].pins.clone()
    }

    /// The pin of one of a node's maps.
    pub(crate) fn pin(&self, number: u64, map: &str) -> PathBuf {
        let member = self.members.iter().find(|member| member.number == number).unwrap();
        member.pins.join(format!("v{}/maps/{map}", mesh_ebpf_abi::map::version(map)))
    }

    /// Reads one counter of a node.
    pub(crate) fn counted(&self, number: u64, counter: Counter) -> u64 {
        let member = self.members.iter().find(|member| member.number == number).unwrap();
        let all = member.engine.counters();
        all.into_iter().find(|(it, _)| *it == counter).map_or(0, |(_, count)| count)
    }

    /// Detaches a task's interfaces, and keeps its namespace.
    pub(crate) fn detach(&mut self, name: &str) {
        let task = self.tasks.get_mut(name).unwrap();
        let lease = task.lease.take().expect("the task is attached");
        let member = self.members.iter_mut().find(|member| member.number == task.on).unwrap();
        let report = inside(&member.netns, || block_on(member.engine.detach(&lease)));
        assert!(report.is_converged(), "{:#?}", report.failures);
    }
}

/// Turns off offloads on these links, each given as its namespace and its name.
fn switch_off_offloads<'a>(links: impl Iterator<Item = (&'a String, &'a str)>) {
    let each = links.map(|(netns, link)| format!("ip netns exec {netns} ethtool -K {link} tx off"));
    sh(&each.collect::<Vec<_>>().join(" && "));
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}", self.report());
        }
        self.wire = None;
        for kernel in self.kernels.drain(..) {
            let _ = kernel.teardown();
        }
        for task in self.tasks.values() {
            let _ = netns::remove(&task.netns);
        }
        for member in self.members.drain(..) {
            drop((member.engine, member.tun));
            let _ = netns::remove(&Uplink::gateway(&member.netns));
            let _ = netns::remove(&member.netns);
            let _ = netns::remove(&member.config.ipvs_netns);
            let _ = fs::remove_dir_all(&member.pins);
            let _ = fs::remove_dir_all(std::env::temp_dir().join(&member.netns));
        }
        for name in ["router", "client", "side"] {
            let _ = netns::remove(&self.netns(name));
        }
    }
}
