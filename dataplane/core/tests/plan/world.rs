//! Describes the cluster of a test, and generates random ones.

use super::*;

/// The cluster of a test.
#[derive(Debug, Clone, Default)]
pub(crate) struct World {
    pub(crate) nodes: BTreeSet<u64>,
    /// The node, service and state of each endpoint. Endpoints with even ids are on the ingress
    /// network.
    pub(crate) endpoints: BTreeMap<u64, (u64, u64, u8)>,
    pub(crate) services: BTreeSet<u64>,
    /// Services that were scaled to 0.
    pub(crate) idle: BTreeSet<u64>,
    /// The attached endpoints of each namespace.
    pub(crate) attached: BTreeMap<u64, BTreeSet<u64>>,
    pub(crate) mtu: u32,
    pub(crate) withdrawn: BTreeSet<u64>,
    /// The endpoints that the node has ejected.
    pub(crate) ejected: BTreeSet<u64>,
    /// Namespaces whose tasks are about to end.
    pub(crate) closed: BTreeSet<u64>,
    /// Whether the overlay and the ingress network are encrypted.
    pub(crate) encrypted: (bool, bool),
    pub(crate) encrypted_link: Option<EncryptedLinkKind>,
    pub(crate) withdrawn_encrypted: BTreeSet<u64>,
    /// The path MTU of the encrypted tunnel to each node.
    pub(crate) path_mtu: BTreeMap<u64, u32>,
    /// The peers that are routed through a link other than the uplink, each with that link's MTU.
    pub(crate) detours: BTreeMap<std::net::IpAddr, Mtu>,
    pub(crate) programs: Programs,
    pub(crate) balancing: Balancing,
    pub(crate) ipvs: Option<u32>,
    /// Whether the overlay network is dual-stack.
    pub(crate) dual_stack: bool,
    pub(crate) publish_ipv6: bool,
    pub(crate) bindings: Bindings,
    /// The services that have a network policy.
    pub(crate) with_rules: BTreeSet<u64>,
}

impl World {
    pub(crate) fn records(&self) -> RecordSet {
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
                floating: Default::default(),
                routed: Default::default(),
                dns_names: Default::default(),
                egress: Default::default(),
                routes: Default::default(),
                multicast: None,
                mtu: None,
                internal: false,
                ingress,
                encrypted: if ingress { self.encrypted.1 } else { self.encrypted.0 },
                rotated: None,
                local: None,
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
                    private_aliases: None,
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
                dotted_hostname: None,
                last_resort: false,
            }));
        }
        self.with_rules.iter().for_each(|service| set.insert(policy::closing(*service)));
        set
    }

    pub(crate) fn address(&self, id: u64) -> String {
        format!("10.{}.0.{id}", if id.is_multiple_of(2) { 255 } else { 0 })
    }

    pub(crate) fn address6(&self, id: u64) -> Option<String> {
        (self.dual_stack && !id.is_multiple_of(2)).then(|| format!("fd00::{id}"))
    }

    pub(crate) fn underlay(&self) -> Underlay {
        let own: [std::net::IpAddr; 2] = ["192.0.2.1", "2001:db8::1"].map(|it| it.parse().unwrap());
        let own = &own[..if self.dual_stack || self.publish_ipv6 { 2 } else { 1 }];
        Underlay {
            gateways: BTreeMap::new(),
            ifindex: 2,
            name: "eth0".to_owned(),
            mtu: Mtu::new(self.mtu).unwrap(),
            mac: Mac([2, 0, 0, 0, 0, 9]),
            vtep: own[0],
            addresses: own.iter().map(|address| (*address, true)).collect(),
            links: [("eth0".to_owned(), (2, own.iter().copied().collect()))].into(),
            ranges: BTreeMap::new(),
            floating: BTreeMap::new(),
            uplink_closed: false,
            entrances: BTreeSet::from([3, 4]),
            l3_devices: BTreeSet::from([4]),
            next_hops: BTreeMap::new(),
            detours: self.detours.clone(),
            one_way: BTreeSet::new(),
            unforwarded: BTreeSet::from(["eth0".to_owned()]),
            ipv6: Some(HostIpv6 { entrances: [5].into(), ..HostIpv6::default() }),
        }
    }

    pub(crate) fn attachments(&self) -> Vec<Attachment> {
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
                owns_route: false,
                loose_rp_filter: false,
                bandwidth: Default::default(),
                link_use: Default::default(),
                parent: None,
                mtu: Mtu::ETHERNET,
                fixed_mac: None,
                ipv6_disabled: false,
                identity: Default::default(),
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

    pub(crate) fn desired(&self) -> Desired {
        self.desired_of(&self.records(), &self.attachments())
    }

    pub(crate) fn desired_of(&self, records: &RecordSet, attachments: &[Attachment]) -> Desired {
        self.desired_on(&self.underlay(), records, attachments)
    }

    pub(crate) fn desired_on(
        &self,
        underlay: &Underlay,
        records: &RecordSet,
        attachments: &[Attachment],
    ) -> Desired {
        self.with_input(underlay, records, attachments, desired)
    }

    pub(crate) fn with_input<T>(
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
        let ejected = records.endpoints.keys().filter(|(_, id)| self.ejected.contains(&id.get()));
        let last_resorts = records.endpoints.iter().filter(|(_, record)| record.last_resort);
        work(&Input {
            last_resorts: &last_resorts.map(|(key, _)| *key).collect(),
            ejected: &ejected.copied().collect(),
            node: number(1),
            records,
            layer2: &Default::default(),
            holders: &Default::default(),
            underlay,
            attachments,
            withdrawn: &self.withdrawn.iter().map(|id| number(*id)).collect(),
            withdrawn_encrypted: &self.withdrawn_encrypted.iter().map(|id| number(*id)).collect(),
            encrypted_link: self
                .encrypted_link
                .clone()
                .map(|kind| EncryptedLink { kind, mtu: tunnel })
                .as_ref(),
            path_mtu: &path_mtu.clone().collect(),
            // VXLAN has 42 bytes less overhead than ESP, so the same path fits larger unencrypted
            // packets.
            clear_path_mtu: &path_mtu
                .map(|(n, mtu)| (n, Mtu::new(mtu.get() + 42).unwrap()))
                .collect(),
            ports: &ports,
            options: &Options {
                vxlan_port: 4789,
                awaited_vxlan_port: None,
                esp_port: 4500,
                via_device: false,
                copy_dscp: false,
                encrypt_in_bpf: true,
                change_type: true,
                policy_routing: Family::ALL.into(),
                gateway_range: "172.30.0.1/20".parse().unwrap(),
            },
            ipvs: self.ipvs,
        })
    }
}

pub(crate) fn small() -> World {
    World {
        nodes: BTreeSet::from([1, 2]),
        endpoints: BTreeMap::from([(1, (1, 1, 2)), (2, (1, 1, 2)), (3, (2, 1, 2)), (4, (2, 1, 2))]),
        services: BTreeSet::from([1]),
        attached: BTreeMap::from([(100, BTreeSet::from([1, 2]))]),
        mtu: 1500,
        ..World::default()
    }
}

pub(crate) fn tap() -> Option<EncryptedLinkKind> {
    Some(EncryptedLinkKind::Tap { ifindex: 9, name: "tap0".to_owned() })
}

pub(crate) fn worlds() -> impl Strategy<Value = World> {
    let endpoints = prop::collection::btree_map(1u64..16, (1u64..4, 1u64..4, 0u8..4), 0..14);
    let nodes = prop::collection::btree_set(1u64..4, 0..4);
    let services = prop::collection::btree_set(1u64..4, 0..4);
    let attached = prop::collection::btree_map(1u64..16, 100u64..103, 0..5);
    let withdrawn = prop::collection::btree_set(1u64..4, 0..2);
    let closed = prop::collection::btree_set(100u64..103, 0..2);
    let links = prop::sample::select(vec![None, tap(), Some(EncryptedLinkKind::Vxlan)]);
    let withdrawn_encrypted = prop::collection::btree_set(1u64..4, 0..2);
    let path_mtu = prop::collection::btree_map(1u64..4, 1300u32..1302, 0..2);
    let encryption = (any::<(bool, bool)>(), links, withdrawn_encrypted, path_mtu);
    let weights = prop::sample::select(&["1", "t1=3,t2=5"][..]);
    let places = prop::sample::select(&["0.0.0.0,[::]", "lo", "eth0", "192.0.2.1,[::]"][..]);
    let algorithm = prop::sample::select(&Algorithm::ALL[..]);
    let lb = (algorithm, weights, prop::option::of(20u32..22), any::<(bool, bool)>(), places);
    (nodes, endpoints, services, attached, 1400u32..1402, withdrawn, closed, encryption, lb)
        .prop_map(
            |(
                nodes,
                endpoints,
                services,
                attached,
                mtu,
                withdrawn,
                closed,
                encryption,
                (algorithm, weights, ipvs, (dual_stack, publish_ipv6), places),
            )| {
                let mut by_netns: BTreeMap<u64, BTreeSet<u64>> = BTreeMap::new();
                for (id, ino) in attached {
                    by_netns.entry(ino).or_default().insert(id);
                }
                let (encrypted, encrypted_link, withdrawn_encrypted, path_mtu) = encryption;
                World {
                    nodes,
                    endpoints,
                    idle: services.iter().copied().filter(|id| id.is_multiple_of(2)).collect(),
                    with_rules: services.iter().copied().skip(1).collect(),
                    services,
                    attached: by_netns,
                    mtu,
                    withdrawn,
                    closed,
                    encrypted,
                    encrypted_link,
                    withdrawn_encrypted,
                    path_mtu,
                    detours: BTreeMap::new(),
                    ejected: BTreeSet::new(),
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
