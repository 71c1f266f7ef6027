//! Tests desired states and plans against a model of the kernel.
//!
//! Golden tests show the operations for typical changes. Property tests apply plans to the model
//! one operation at a time. They check the final state (it equals the desired state, and a new plan
//! is empty) and every step (no packet could follow a dangling reference).

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "plan/changes.rs"]
mod changes;
#[path = "plan/golden.rs"]
mod golden;
#[path = "plan/ipv6.rs"]
mod ipv6;
#[path = "plan/peers.rs"]
mod peers;
#[path = "plan/publishing.rs"]
mod publishing;

use std::collections::{BTreeMap, BTreeSet};

use mesh_dataplane::{
    AddressUse, Attachment, Desired, Family, Hook, HostIpv6, Input, Key, LinkRef, MapId, NetnsId,
    Ns, Observed, Op, Options, Plan, Ports, Program, Programs, SealedKind, SealedLink, Service,
    Slot, SlotKey, Stray, Tables, Underlay, Value, desired,
};
use mesh_types::{
    balance::{Algorithm, Balancing},
    binding::Bindings,
    ids::{EndpointId, NetworkId, NodeId, NodeNumber, ServiceId, TaskId, Vni},
    mac::Mac,
    net::{Mtu, Protocol},
    record::{
        EndpointRecord, EndpointState, NetworkRecord, NodeRecord, Record, RecordSet, ServiceRecord,
        Subnet,
    },
    spec::{EndpointMode, PortSpec},
    task::InterfaceSpec,
};
use proptest::prelude::*;

const OVERLAY: NetworkId = NetworkId::from_bits(1);
const INGRESS: NetworkId = NetworkId::from_bits(2);

fn endpoint(id: u64) -> EndpointId {
    EndpointId::new(id).unwrap()
}

fn number(id: u64) -> NodeNumber {
    NodeNumber::new(id).unwrap()
}

fn netns(ino: u64) -> NetnsId {
    NetnsId { dev: 4, ino }
}

/// The cluster of a test.
#[derive(Debug, Clone, Default)]
struct World {
    nodes: BTreeSet<u64>,
    /// The node, service and state of each endpoint. Endpoints with even ids are on the ingress
    /// network.
    endpoints: BTreeMap<u64, (u64, u64, u8)>,
    services: BTreeSet<u64>,
    /// Services that were scaled to 0.
    idle: BTreeSet<u64>,
    /// The attached endpoints of each namespace.
    attached: BTreeMap<u64, BTreeSet<u64>>,
    mtu: u32,
    withdrawn: BTreeSet<u64>,
    /// Namespaces whose tasks are about to end.
    closed: BTreeSet<u64>,
    /// Whether the overlay and the ingress network are encrypted.
    encrypted: (bool, bool),
    sealed: Option<SealedKind>,
    withdrawn_sealed: BTreeSet<u64>,
    /// The path MTU of the encrypted tunnel to each node.
    path_mtu: BTreeMap<u64, u32>,
    /// The peers that are routed by another link than the uplink, with its MTU.
    detours: BTreeMap<std::net::IpAddr, Mtu>,
    programs: Programs,
    balancing: Balancing,
    ipvs: Option<u32>,
    /// Whether the overlay network is dual-stack.
    dual_stack: bool,
    publish_ipv6: bool,
    bindings: Bindings,
}

impl World {
    fn records(&self) -> RecordSet {
        let mut set = RecordSet::default();
        for node in &self.nodes {
            let address = format!("192.0.2.{node}").parse().unwrap();
            set.insert(Record::Node(NodeRecord {
                id: NodeId::from_bits((*node).into()),
                number: number(*node),
                name: format!("n{node}"),
                vtep: address,
                address,
                manager: false,
                esp_port: NodeRecord::ESP_PORT,
                lost: false,
                nat: None,
                ipv6: true,
                labels: Default::default(),
            }));
        }
        for (id, vni, net, ingress) in [(OVERLAY, 5000, 0, false), (INGRESS, 4096, 255, true)] {
            set.insert(Record::Network(NetworkRecord {
                id,
                name: format!("net{vni}"),
                vni: Vni::new(vni).unwrap(),
                subnet: format!("10.{net}.0.0/16").parse().unwrap(),
                gateway: format!("10.{net}.255.254").parse().unwrap(),
                more_subnets: Vec::from_iter((self.dual_stack && !ingress).then(|| Subnet {
                    range: "fd00::/64".parse().unwrap(),
                    gateway: "fd00::fffe".parse().unwrap(),
                })),
                publish_ipv6: self.publish_ipv6 && ingress,
                mtu: None,
                internal: false,
                ingress,
                encrypted: if ingress { self.encrypted.1 } else { self.encrypted.0 },
                rotated: None,
            }));
            for service in &self.services {
                let port = u16::try_from(8000 + service).unwrap();
                let port = PortSpec { protocol: Protocol::Tcp, target: 80, published: port };
                set.insert(Record::Service(ServiceRecord {
                    network: id,
                    id: ServiceId::from_bits((*service).into()),
                    name: format!("s{service}"),
                    aliases: Vec::new(),
                    mode: EndpointMode::Vip,
                    vip: (!ingress).then(|| format!("10.0.200.{service}").parse().unwrap()),
                    vip6: (self.dual_stack && !ingress)
                        .then(|| format!("fd00::200:{service}").parse().unwrap()),
                    bindings: self.bindings.clone(),
                    ports: if ingress { vec![port] } else { Vec::new() },
                    idle: self.idle.contains(service),
                    balancing: self.balancing.clone(),
                    stack: None,
                }));
            }
        }
        for (id, (node, service, state)) in &self.endpoints {
            let ingress = id.is_multiple_of(2);
            set.insert(Record::Endpoint(EndpointRecord {
                id: endpoint(*id),
                network: if ingress { INGRESS } else { OVERLAY },
                node: number(*node),
                address: self.address(*id).parse().unwrap(),
                address6: self.address6(*id).map(|address| address.parse().unwrap()),
                bindings: Default::default(),
                task: TaskId::from_bits((*id).into()),
                task_name: format!("t{id}"),
                service: ServiceId::from_bits((*service).into()),
                state: match state {
                    0 => EndpointState::Starting,
                    1 => EndpointState::Draining,
                    _ => EndpointState::Ready,
                },
                host_ports: Vec::new(),
                aliases: Vec::new(),
                hostname: None,
            }));
        }
        set
    }

    fn address(&self, id: u64) -> String {
        format!("10.{}.0.{id}", if id.is_multiple_of(2) { 255 } else { 0 })
    }

    fn address6(&self, id: u64) -> Option<String> {
        (self.dual_stack && !id.is_multiple_of(2)).then(|| format!("fd00::{id}"))
    }

    fn underlay(&self) -> Underlay {
        let own: [std::net::IpAddr; 2] = ["192.0.2.1", "2001:db8::1"].map(|it| it.parse().unwrap());
        let own = &own[..if self.dual_stack || self.publish_ipv6 { 2 } else { 1 }];
        Underlay {
            ifindex: 2,
            name: "eth0".to_owned(),
            mtu: Mtu::new(self.mtu).unwrap(),
            mac: Mac([2, 0, 0, 0, 0, 9]),
            vtep: own[0],
            addresses: own.iter().map(|address| (*address, true)).collect(),
            links: [("eth0".to_owned(), (2, own.iter().copied().collect()))].into(),
            ranges: BTreeMap::new(),
            uplink_closed: false,
            entrances: BTreeSet::from([3, 4]),
            bare: BTreeSet::from([4]),
            next_hops: BTreeMap::new(),
            detours: self.detours.clone(),
            one_way: BTreeSet::new(),
            unforwarded: BTreeSet::from(["eth0".to_owned()]),
            ipv6: Some(HostIpv6 { entrances: [5].into(), ..HostIpv6::default() }),
        }
    }

    fn attachments(&self) -> Vec<Attachment> {
        let interface = |id: &u64| {
            let ingress = id.is_multiple_of(2);
            InterfaceSpec {
                endpoint: endpoint(*id),
                ifname: if ingress { "gw0".to_owned() } else { format!("eth{}", id % 3) },
                address: format!("{}/16", self.address(*id)).parse().unwrap(),
                address6: self.address6(*id).map(|it| format!("{it}/64").parse().unwrap()),
                vni: Some(Vni::new(if ingress { 4096 } else { 5000 }).unwrap()),
                gateway: if ingress { "10.255.255.254" } else { "10.0.255.254" }.parse().unwrap(),
                default_route: ingress,
                mtu: Mtu::ETHERNET,
                fixed_mac: None,
                ipv6_disabled: false,
            }
        };
        self.attached
            .iter()
            .map(|(ino, ids)| {
                let mut names = BTreeSet::new();
                let interfaces = ids.iter().map(interface);
                let interfaces = interfaces.filter(|i| names.insert(i.ifname.clone())).collect();
                Attachment { netns: netns(*ino), interfaces, closed: self.closed.contains(ino) }
            })
            .collect()
    }

    fn desired(&self) -> Desired {
        self.desired_of(&self.records(), &self.attachments())
    }

    fn desired_of(&self, records: &RecordSet, attachments: &[Attachment]) -> Desired {
        self.desired_on(&self.underlay(), records, attachments)
    }

    fn desired_on(
        &self,
        underlay: &Underlay,
        records: &RecordSet,
        attachments: &[Attachment],
    ) -> Desired {
        self.with_input(underlay, records, attachments, desired)
    }

    fn with_input<T>(
        &self,
        underlay: &Underlay,
        records: &RecordSet,
        attachments: &[Attachment],
        work: impl FnOnce(&Input) -> T,
    ) -> T {
        let tunnel = Mtu::new(self.mtu).unwrap().inside_esp(false);
        let path_mtu =
            self.path_mtu.iter().map(|(node, mtu)| (number(*node), Mtu::new(*mtu).unwrap()));
        let mut ports = Ports::default();
        ports.follow(number(1), records, underlay);
        ports.settle(self.programs.clone(), &BTreeSet::new());
        work(&Input {
            node: number(1),
            records,
            underlay,
            attachments,
            withdrawn: &self.withdrawn.iter().map(|id| number(*id)).collect(),
            withdrawn_sealed: &self.withdrawn_sealed.iter().map(|id| number(*id)).collect(),
            sealed: self.sealed.clone().map(|kind| SealedLink { kind, mtu: tunnel }).as_ref(),
            path_mtu: &path_mtu.clone().collect(),
            // VXLAN has less overhead than ESP.
            clear_path_mtu: &path_mtu
                .map(|(n, mtu)| (n, Mtu::new(mtu.get() + 42).unwrap()))
                .collect(),
            ports: &ports,
            options: &Options {
                vxlan_port: 4789,
                esp_port: 4500,
                via_device: false,
                encrypt_in_bpf: true,
                change_type: true,
                policy_routing: Family::ALL.into(),
                gateway_range: "172.30.0.1/20".parse().unwrap(),
            },
            ipvs: self.ipvs,
        })
    }
}

fn plan(want: &Desired, observed: &Observed) -> Plan {
    mesh_dataplane::plan(want, &mut Tables::new(65_536), observed)
}

fn table(service: &Service) -> Vec<u64> {
    let tables = Tables::new(65_536).of(std::slice::from_ref(service));
    tables[0].iter().map(|slot| slot.bits()).collect()
}

fn active(service: &Service) -> Vec<EndpointId> {
    service.active().map(|backend| backend.endpoint).collect()
}

/// The kernel, as far as plans can observe it.
#[derive(Debug, Clone, Default)]
struct Model(Observed);

impl Model {
    fn apply(&mut self, op: &Op) {
        match op {
            Op::Put { key: Key::Table(offset), value: Value::Table(table), .. } => {
                let (start, end) = (*offset as usize, *offset as usize + table.len());
                if self.0.maglev.len() < end {
                    self.0.maglev.resize(end, 0);
                }
                for (slot, id) in self.0.maglev[start..end].iter_mut().zip(table.iter()) {
                    *slot = id.bits();
                }
            }
            Op::Put { key, value, .. } => {
                if let Key::Hook(Hook::FromTask(id)) | Key::Address(id, _) = key {
                    assert!(self.0.objects.contains_key(&Key::Veth(*id)), "{op}: no link");
                }
                self.0.objects.insert(key.clone(), value.clone());
            }
            Op::Delete { key, .. } => {
                self.0.objects.remove(key);
                if let Key::Veth(id) = key {
                    self.remove_link_dependents(*id);
                }
            }
        }
    }

    /// Removes the objects that the kernel removes with a link, and makes references to it stale.
    fn remove_link_dependents(&mut self, id: EndpointId) {
        let stale = LinkRef::Index(1000 + u32::try_from(id.get()).unwrap());
        let old = std::mem::take(&mut self.0.objects);
        for (key, mut value) in old {
            let key = match key {
                Key::Port(LinkRef::Veth(of)) if of == id => Key::Port(stale),
                Key::Hook(_) => key,
                key if key.veth() == Some(id) => continue,
                key => key,
            };
            match &mut value {
                Value::Route(route) if route.endpoint == id => continue,
                Value::HostRoute(LinkRef::Veth(of)) if *of == id => continue,
                Value::Endpoint(entry) if entry.link == Some(LinkRef::Veth(id)) => {
                    entry.link = Some(stale);
                }
                Value::Hook(program) if *program == Program::Current(LinkRef::Veth(id)) => {
                    *program = Program::Stale;
                }
                _ => {}
            }
            self.0.objects.insert(key, value);
        }
    }

    fn table_of(&self, index: u32) -> Option<&[u64]> {
        let Some(Value::Service(entry)) = self.0.objects.get(&Key::Service(index)) else {
            return None;
        };
        self.0.maglev.get(entry.offset as usize..(entry.offset + entry.len) as usize)
    }

    /// Checks that every reference that a packet follows has a target.
    fn check_references(&self, after: &Op) {
        for (key, value) in &self.0.objects {
            match value {
                Value::MapAddress(AddressUse::Vip(index))
                | Value::Published { service: index, .. } => {
                    let table = self.table_of(*index);
                    let table = table.unwrap_or_else(|| panic!("after {after}: {key} is loose"));
                    for id in table {
                        let backend = Key::Endpoint(endpoint(id % (1 << Slot::WEIGHT_SHIFT)));
                        assert!(self.0.objects.contains_key(&backend), "after {after}: {key}");
                    }
                }
                Value::Port(port) => {
                    let own = Key::Endpoint(port.endpoint);
                    assert!(self.0.objects.contains_key(&own), "after {after}: {key}");
                }
                _ => {}
            }
        }
    }

    fn is(&self, want: &Desired) {
        for (key, value) in &want.objects {
            assert_eq!(self.0.objects.get(key), Some(value), "{key}");
        }
        let mut slices: Vec<(u32, u32)> = Vec::new();
        for service in &want.services {
            let indexes: BTreeSet<u32> = service.keys.keys().map(|key| self.index(*key)).collect();
            assert_eq!(indexes.len(), 1, "one index for {}", service.name);
            let index = *indexes.first().unwrap();
            let table: Vec<u64> = table(service);
            assert_eq!(self.table_of(index), Some(&table[..]), "{}", service.name);
            if let Value::Service(entry) = &self.0.objects[&Key::Service(index)]
                && entry.len > 0
            {
                slices.push((entry.offset, entry.offset + entry.len));
            }
        }
        slices.sort_unstable();
        assert!(slices.windows(2).all(|pair| pair[0].1 <= pair[1].0), "overlap: {slices:?}");
        let rest = plan(want, &self.0);
        assert!(rest.ops.is_empty(), "left to do: {:?}", rest.ops);
    }

    fn index(&self, key: SlotKey) -> u32 {
        let key = match key {
            SlotKey::Vip(vni, address) => Key::MapAddress(vni, address),
            SlotKey::Published(protocol, port) => Key::Published(protocol, port),
        };
        match self.0.objects.get(&key) {
            Some(Value::MapAddress(AddressUse::Vip(index))) => *index,
            Some(Value::Published { service, .. }) => *service,
            other => panic!("{key}: {other:?}"),
        }
    }

    fn bring_to(&mut self, want: &Desired) {
        let plan = plan(want, &self.0);
        assert!(plan.refusals.is_empty());
        for op in &plan.ops {
            self.apply(op);
        }
    }
}

fn small() -> World {
    World {
        nodes: BTreeSet::from([1, 2]),
        endpoints: BTreeMap::from([(1, (1, 1, 2)), (2, (1, 1, 2)), (3, (2, 1, 2)), (4, (2, 1, 2))]),
        services: BTreeSet::from([1]),
        attached: BTreeMap::from([(100, BTreeSet::from([1, 2]))]),
        mtu: 1500,
        ..World::default()
    }
}

fn tap() -> Option<SealedKind> {
    Some(SealedKind::Tap { ifindex: 9, name: "tap0".to_owned() })
}

/// The full tables are granted, but the slices of a removed service are still in their way.
#[test]
fn a_table_without_a_free_slice_is_a_list_until_there_is_one() {
    let (mut tables, mut model) = (Tables::new(600), Model::default());
    let mut other = World { services: [2].into(), ..small() };
    other.endpoints.values_mut().for_each(|(_, service, _)| *service = 2);
    for (world, len) in [(&small(), 251), (&other, 2), (&other, 251)] {
        let want = world.desired();
        let plan = mesh_dataplane::plan(&want, &mut tables, &model.0);
        assert!(plan.refusals.is_empty());
        assert_eq!(tables.is_cramped(), len == 2);
        for op in &plan.ops {
            model.apply(op);
            model.check_references(op);
        }
        for key in want.services.iter().flat_map(|service| service.keys.keys()) {
            assert_eq!(model.table_of(model.index(*key)).unwrap().len(), len);
        }
    }
}

/// The VIP's list comes first in the map, and only the port's list has a free slot behind it.
#[test]
fn a_list_that_cannot_move_grows_in_place_or_keeps_its_length() {
    for (added, lens, refusals) in [(6, [2, 3], 0), (5, [2, 2], 1)] {
        let (mut tables, mut model, mut world) = (Tables::new(5), Model::default(), small());
        let first = mesh_dataplane::plan(&world.desired(), &mut tables, &model.0);
        first.ops.iter().for_each(|op| model.apply(op));
        world.endpoints.insert(added, (2, 1, 2));
        let want = world.desired();
        let plan = mesh_dataplane::plan(&want, &mut tables, &model.0);
        assert_eq!(plan.refusals.len(), refusals);
        for op in &plan.ops {
            model.apply(op);
            model.check_references(op);
        }
        let keys = want.services.iter().flat_map(|service| service.keys.keys());
        let got: Vec<usize> =
            keys.map(|key| model.table_of(model.index(*key)).unwrap().len()).collect();
        assert_eq!(got, lens);
    }
}

#[test]
fn a_full_maglev_map_is_refused_by_name() {
    let plan = mesh_dataplane::plan(&small().desired(), &mut Tables::new(3), &Observed::default());
    assert_eq!(plan.refusals.len(), 1);
    assert!(plan.refusals[0].to_string().starts_with("service s1: MAGLEV has no free slice"));
    assert!(plan.refusals[0].to_string().contains("a fixed limit"), "no option raises it");
}

/// If no node seems reachable, all backends are used.
#[test]
fn withdrawn_nodes_get_nothing_while_others_are_there() {
    let mut world = small();
    world.withdrawn = BTreeSet::from([2]);
    let one = world.desired();
    assert_eq!(active(&one.services[0]), [endpoint(1)]);
    world.withdrawn = BTreeSet::from([1, 2]);
    assert_eq!(active(&world.desired().services[0]), [endpoint(1), endpoint(3)]);
}

/// Neither the managers' verdict nor this node's own probes end a flow alone.
#[test]
fn an_endpoint_goes_once_its_node_is_lost_and_out_of_reach() {
    for case in 0..16 {
        let [lost, draining, withdrawn, encrypted] = [1, 2, 4, 8].map(|bit| case & bit != 0);
        let mut world = small();
        world.encrypted = (encrypted, encrypted);
        if withdrawn {
            let nodes = if encrypted { &mut world.withdrawn_sealed } else { &mut world.withdrawn };
            nodes.insert(2);
        }
        if draining {
            world.endpoints.extend([(3, (2, 1, 1)), (4, (2, 1, 1))]);
        }
        let mut records = world.records();
        records.nodes.get_mut(&number(2)).unwrap().lost = lost;
        let want = world.desired_of(&records, &world.attachments());
        let stays = !(lost && draining && withdrawn);
        for (id, service) in [3, 4].map(endpoint).into_iter().zip(&want.services) {
            assert_eq!(want.objects.contains_key(&Key::Endpoint(id)), stays, "{case:04b}");
            assert_eq!(service.backends.iter().any(|it| it.endpoint == id), stays, "{case:04b}");
        }
        let servers = mesh_dataplane::ipvs::table(&want).unwrap().backends;
        assert_eq!(servers.len(), 1 + usize::from(stays), "{case:04b}");
    }
}

/// A service without tasks may soon have some, unless it was scaled to 0.
#[test]
fn a_service_that_was_scaled_to_0_is_idle_after_its_last_task() {
    let mut world = small();
    world.idle = world.services.clone();
    assert!(!world.desired().services[0].idle);
    world.endpoints.clear();
    world.attached.clear();
    assert!(world.desired().services[0].idle);
    world.idle.clear();
    assert!(!world.desired().services[0].idle);
}

/// Reachability is tracked separately for the clear and the encrypted tunnel.
#[test]
fn withdrawal_is_per_tunnel() {
    let mut world = small();
    for (encrypted, clear, sealed, left) in [
        (false, true, false, &[1][..]),
        (false, false, true, &[1, 3]),
        (true, true, false, &[1, 3]),
        (true, false, true, &[1]),
    ] {
        world.encrypted.0 = encrypted;
        let only = |on: bool| if on { BTreeSet::from([2]) } else { BTreeSet::new() };
        (world.withdrawn, world.withdrawn_sealed) = (only(clear), only(sealed));
        let want = world.desired();
        let ids: Vec<u64> = active(&want.services[0]).iter().map(|id| id.get()).collect();
        assert_eq!(ids, left);
        let Value::Endpoint(entry) = &want.objects[&Key::Endpoint(endpoint(3))] else { panic!() };
        assert_eq!(entry.withdrawn, left.len() == 1);
    }
}

/// Link and path MTUs depend on the tunnel that carries the network.
#[test]
fn mtus_depend_on_the_tunnel() {
    let mut world = small();
    let sizes = |world: &World| {
        let want = world.desired();
        let Value::Veth(veth) = &want.objects[&Key::Veth(endpoint(1))] else { panic!() };
        let Value::Endpoint(entry) = &want.objects[&Key::Endpoint(endpoint(3))] else { panic!() };
        let Value::Node(node) = &want.objects[&Key::Node(number(2))] else { panic!() };
        (veth.mtu, veth.gso_max, entry.mtu, node.mtu)
    };
    world.path_mtu = BTreeMap::from([(2, 1300)]);
    assert_eq!(sizes(&world), (1450, Some(65_536), 1342, 1342));
    world.encrypted = (true, true);
    // The sizes are known before the encrypted link exists, so they do not change when it appears.
    assert_eq!(sizes(&world), (1408, Some(60_312), 1300, 1300));
    for kind in [tap(), Some(SealedKind::Vxlan)] {
        world.sealed = kind;
        assert_eq!(sizes(&world), (1408, Some(60_312), 1300, 1300));
    }
}

/// The kernel removes IPv6, and its sysctls, from a link with an MTU below 1280 bytes.
#[test]
fn a_small_link_has_no_settings_of_ipv6() {
    let mut world = small();
    world.sealed = tap();
    let of_ipv6 = |key: &Key| matches!(key, Key::Sysctl { path, .. } if path.contains("ipv6"));
    assert!(world.desired().objects.keys().any(of_ipv6));
    world.mtu = 1320;
    assert!(!world.desired().objects.keys().any(of_ipv6));
}

/// An interface may be attached before the record of its network arrives.
#[test]
fn a_network_that_is_not_known_is_not_clear() {
    let world = small();
    let attachments = world.attachments();
    let want = world.desired_of(&RecordSet::default(), &attachments);
    for id in [1, 2] {
        let Value::Endpoint(entry) = &want.objects[&Key::Endpoint(endpoint(id))] else { panic!() };
        assert_eq!(entry.clear, None);
    }
}

/// A closed endpoint gets no new flows whatever the records say, because its own node knows first.
/// This holds even if no other backend is left: a flow that this node forwards would only be sent
/// back.
#[test]
fn closed_endpoints_get_nothing_here_and_stay_plugged() {
    let mut world = small();
    let before = world.desired();
    world.closed = BTreeSet::from([100]);
    let after = world.desired();
    assert_eq!(active(&after.services[0]), [endpoint(3)]);
    let changed: Vec<&Key> = after
        .objects
        .iter()
        .filter(|(key, value)| before.objects.get(key) != Some(value))
        .map(|(key, _)| key)
        .collect();
    assert_eq!(changed, [&Key::Endpoint(endpoint(1)), &Key::Endpoint(endpoint(2))]);
    assert!(before.objects.keys().eq(after.objects.keys()));
    world.endpoints.retain(|_, (node, ..)| *node == 1);
    assert!(active(&world.desired().services[0]).is_empty());
}

fn worlds() -> impl Strategy<Value = World> {
    let endpoints = prop::collection::btree_map(1u64..16, (1u64..4, 1u64..4, 0u8..4), 0..14);
    let nodes = prop::collection::btree_set(1u64..4, 0..4);
    let services = prop::collection::btree_set(1u64..4, 0..4);
    let attached = prop::collection::btree_map(1u64..16, 100u64..103, 0..5);
    let withdrawn = prop::collection::btree_set(1u64..4, 0..2);
    let closed = prop::collection::btree_set(100u64..103, 0..2);
    let links = prop::sample::select(vec![None, tap(), Some(SealedKind::Vxlan)]);
    let withdrawn_sealed = prop::collection::btree_set(1u64..4, 0..2);
    let path_mtu = prop::collection::btree_map(1u64..4, 1300u32..1302, 0..2);
    let seal = (any::<(bool, bool)>(), links, withdrawn_sealed, path_mtu);
    let weights = prop::sample::select(&["1", "t1=3,t2=5"][..]);
    let places = prop::sample::select(&["0.0.0.0,[::]", "lo", "eth0", "192.0.2.1,[::]"][..]);
    let algorithm = prop::sample::select(&Algorithm::ALL[..]);
    let lb = (algorithm, weights, prop::option::of(20u32..22), any::<(bool, bool)>(), places);
    (nodes, endpoints, services, attached, 1400u32..1402, withdrawn, closed, seal, lb).prop_map(
        |(
            nodes,
            endpoints,
            services,
            attached,
            mtu,
            withdrawn,
            closed,
            seal,
            (algorithm, weights, ipvs, (dual_stack, publish_ipv6), places),
        )| {
            let mut by_netns: BTreeMap<u64, BTreeSet<u64>> = BTreeMap::new();
            for (id, ino) in attached {
                by_netns.entry(ino).or_default().insert(id);
            }
            let (encrypted, sealed, withdrawn_sealed, path_mtu) = seal;
            World {
                nodes,
                endpoints,
                idle: services.iter().copied().filter(|id| id.is_multiple_of(2)).collect(),
                services,
                attached: by_netns,
                mtu,
                withdrawn,
                closed,
                encrypted,
                sealed,
                withdrawn_sealed,
                path_mtu,
                detours: BTreeMap::new(),
                programs: Programs::new(),
                balancing: Balancing {
                    algorithm,
                    weights: weights.parse().unwrap(),
                    ..Balancing::default()
                },
                ipvs,
                dual_stack,
                publish_ipv6,
                bindings: places.parse().unwrap(),
            }
        },
    )
}

#[derive(Debug, Clone)]
enum Damage {
    Remove(prop::sample::Index),
    Change(prop::sample::Index),
    Add(u8),
    LoseLink(prop::sample::Index),
    Slot(prop::sample::Index),
}

fn damages() -> impl Strategy<Value = Vec<Damage>> {
    let one = prop_oneof![
        any::<prop::sample::Index>().prop_map(Damage::Remove),
        any::<prop::sample::Index>().prop_map(Damage::Change),
        any::<u8>().prop_map(Damage::Add),
        any::<prop::sample::Index>().prop_map(Damage::LoseLink),
        any::<prop::sample::Index>().prop_map(Damage::Slot),
    ];
    prop::collection::vec(one, 0..8)
}

fn apply_damage(model: &mut Model, damage: &Damage) {
    let keys: Vec<Key> = model.0.objects.keys().cloned().collect();
    match damage {
        Damage::Remove(at) if !keys.is_empty() => {
            let key = at.get(&keys).clone();
            model.0.objects.remove(&key);
            if let Key::Veth(id) = key {
                model.remove_link_dependents(id);
            }
        }
        Damage::Change(at) if !keys.is_empty() => {
            let value = match at.get(&keys) {
                Key::Veth(_) | Key::Vxlan(_) => return,
                Key::Hook(_) => Value::Hook(Program::Stale),
                _ => Value::Unknown(vec![7]),
            };
            model.0.objects.insert(at.get(&keys).clone(), value);
        }
        Damage::Add(byte) => {
            let key = match byte % 5 {
                4 => {
                    let (index, name) = ((*byte).into(), format!("stray{byte}"));
                    Key::Stray(Ns::Node, Stray::Link { index, name })
                }
                0 => Key::Unknown(MapId::Addresses, vec![*byte]),
                1 => Key::Port(LinkRef::Index((*byte).into())),
                2 => Key::Service((*byte).into()),
                _ => Key::Endpoint(endpoint(u64::from(*byte) + 1000)),
            };
            model.0.objects.insert(key, Value::Unknown(vec![*byte]));
        }
        Damage::LoseLink(at) => {
            let veths = keys.iter().filter_map(|key| match key {
                Key::Veth(id) => Some(*id),
                _ => None,
            });
            let veths: Vec<EndpointId> = veths.collect();
            if !veths.is_empty() {
                let id = *at.get(&veths);
                model.0.objects.remove(&Key::Veth(id));
                model.remove_link_dependents(id);
            }
        }
        Damage::Slot(at) if !model.0.maglev.is_empty() => {
            let at = at.index(model.0.maglev.len());
            model.0.maglev[at] ^= 1;
        }
        _ => {}
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 96,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    /// A plan leads from any state to any other, and references are valid at every step.
    #[test]
    fn plans_arrive_and_are_safe_on_the_way(first in worlds(), second in worlds()) {
        let (one, two) = (first.desired(), second.desired());
        let mut model = Model::default();
        model.bring_to(&one);
        model.is(&one);
        for op in &plan(&two, &model.0).ops {
            model.apply(op);
            model.check_references(op);
        }
        model.is(&two);
    }

    /// Whatever was damaged, one plan repairs it.
    #[test]
    fn damage_heals(world in worlds(), damages in damages()) {
        let want = world.desired();
        let mut model = Model::default();
        model.bring_to(&want);
        for damage in &damages {
            apply_damage(&mut model, damage);
        }
        model.bring_to(&want);
        model.is(&want);
    }

    /// An endpoint of an encrypted network never has a clear tunnel endpoint, whether it is local
    /// or remote, and with or without an encrypted link. Every other endpoint has one.
    #[test]
    fn encrypted_networks_have_no_clear_end(world in worlds()) {
        let want = world.desired();
        let (overlay, ingress) = world.encrypted;
        let Value::Config(config) = &want.objects[&Key::Config] else { panic!() };
        prop_assert_eq!(config.ingress_sealed, ingress);
        prop_assert_eq!(config.sealed.is_some(), world.sealed.is_some());
        for (key, value) in &want.objects {
            if let Value::Endpoint(entry) = value {
                let encrypted = match entry.vni {
                    4096 => ingress,
                    5000 => overlay,
                    _ => false,
                };
                prop_assert_eq!(entry.clear.is_none(), encrypted, "{}", key);
                prop_assert!(entry.mtu == 0 || encrypted == (entry.mtu < 1342), "{}", key);
            }
            // If the kernel encrypts by XFRM policies, no packet may bypass them.
            let device = world.sealed == Some(SealedKind::Vxlan);
            if matches!(key, Key::Hook(Hook::ToSealed)) {
                prop_assert!(device);
            }
            if matches!(key, Key::Hook(Hook::ToTap(_))) {
                let has_tap = matches!(world.sealed, Some(SealedKind::Tap { .. }));
                prop_assert!(has_tap);
            }
            prop_assert!(want.objects.contains_key(&Key::Hook(Hook::ToUplink)));
        }
    }

    /// A service's table does not move while its size stays.
    #[test]
    fn services_keep_their_slices(world in worlds(), others in worlds()) {
        let mut after = others;
        after.services.extend(&world.services);
        let (one, two) = (world.desired(), after.desired());
        let mut model = Model::default();
        model.bring_to(&one);
        let before = model.clone();
        model.bring_to(&two);
        for old in &one.services {
            let key = *old.keys.keys().next().unwrap();
            let same = two.services.iter().find(|new| new.keys.contains_key(&key));
            let new = same.expect("the service is still there");
            prop_assert_eq!(before.index(key), model.index(key));
            if table(new).len() == table(old).len() {
                let slice = Key::Service(model.index(key));
                let of = |model: &Model| match &model.0.objects[&slice] {
                    Value::Service(entry) => (entry.offset, entry.len, entry.vip, entry.vni),
                    other => panic!("{other:?} is no service"),
                };
                prop_assert_eq!(of(&before), of(&model));
            }
        }
    }

    /// Reusing tables of an earlier result changes nothing.
    #[test]
    fn cached_tables_equal_fresh_tables(first in worlds(), second in worlds()) {
        let (mut tables, services) = (Tables::new(65_536), second.desired().services);
        tables.of(&first.desired().services);
        prop_assert_eq!(tables.of(&services), Tables::new(65_536).of(&services));
    }
}

#[test]
fn a_host_port_leads_to_the_newest_local_task_that_serves() {
    // The states of a task and of its successor; a third task serves on another node.
    for (old, new, backend) in [(2, 0, Some(2)), (2, 2, Some(4)), (2, 1, Some(2)), (1, 0, None)] {
        let world = World {
            nodes: [1, 2].into(),
            endpoints: [(2, (1, 1, old)), (4, (1, 1, new)), (6, (2, 1, 2))].into(),
            attached: [(1, [2].into()), (2, [4].into())].into(),
            mtu: 1500,
            ..World::default()
        };
        let mut records = world.records();
        for record in records.endpoints.values_mut() {
            record.host_ports.push(PortSpec { protocol: Protocol::Tcp, target: 80, published: 81 });
        }
        let services = world.desired_of(&records, &world.attachments()).services;
        assert_eq!(services.len(), 1);
        assert_eq!(services[0].keys[&SlotKey::Published(Protocol::Tcp, 81)].port, 80);
        assert_eq!(active(&services[0]), Vec::from_iter(backend.map(endpoint)));
    }
}
