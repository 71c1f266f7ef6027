//! The data plane's engine, which reconciles the node's kernel state with the desired state. One
//! reconciliation is called a *round*.

mod attach;
mod audit;
mod balancer;
mod bpf_path;
mod bypassed;
mod flows;
mod layer2;
mod lease;
mod loads;
mod nat6;
mod outcomes;
mod own_backends;
mod policy;
mod ports;
mod report;
mod round;
mod sweeper;
mod trace;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use ipnetwork::IpNetwork;
use mesh_dataplane::{
    Attachment, Desired, EncryptedLink, EncryptedLinkKind, Family, Hook, Input, Key, NetnsId,
    Options, Ports, Underlay,
    desired::{NO_TUNNEL, desired, gateway_ranges},
    eject::{BackendKey, Ejector},
    layer2::Layer2,
    object::ENCRYPTED_LINK_NAME,
    policy::Installer,
    service::LastResorts,
};
use mesh_ebpf_abi::Counter;
use mesh_types::{
    ids::NodeNumber,
    ipv6::GATEWAY_RANGE,
    multicast::Groups,
    net::Mtu,
    record::{RecordKey, RecordSet},
};

use crate::{
    bpf::{Bpf, BpfPath, MapSizes, remove_pins},
    error::{Failure, OpError, OpenError},
    ipvs::Ipvs,
    netlink::Socket,
    netns::{Netns, on_thread},
    netns_cache::{Tables, TaskCache},
    nft::NftTables,
    preflight::{self, Features},
    publish::PublishOn,
    reserved_ports::ReservedPorts,
    rtnl::{self, rules},
    sweep::Sweeper,
    traffic::Traffic,
    underlay::{self, HostRoutes, PeerRoutes},
};

use self::{attach::open_netns, ports::answered};
pub use self::{
    attach::{AttachError, Lease},
    balancer::Balancer,
    bpf_path::TAP_NAME,
    loads::BackendLoad,
    round::Report,
};
pub use crate::clock::monotonic_ns;

/// A node's data plane settings.
#[derive(Debug, Clone)]
pub struct EngineConfig {
    /// This node's number.
    pub node: NodeNumber,
    /// This node's tunnel endpoint (VTEP), which is one of its addresses.
    pub vtep: IpAddr,
    /// The underlay link. `None` selects the link that has the address `vtep`.
    pub uplink: Option<String>,
    /// Where published ports answer.
    pub publish_on: PublishOn,
    /// Where BPF maps and BPF links are pinned. It must be a directory on a bpffs, and no other
    /// node may use it.
    pub pin_dir: PathBuf,
    /// The name of the network namespace for the IPVS balancer. Only this node may use it.
    pub ipvs_netns: String,
    /// VXLAN's UDP port (4789), or 0 [outside a cluster](Self::without_cluster).
    pub vxlan_port: u16,
    /// ESP's UDP port (4500). Tasks are blocked from sending to this port on any node.
    pub esp_port: u16,
    /// Encapsulate and decapsulate in the kernel's VXLAN device instead of in BPF.
    pub via_device: bool,
    /// Copy a packet's DSCP to the tunnel's outer header.
    pub copy_dscp: bool,
    /// Load the BPF programs that encrypt and decrypt single packets. See [`Engine::bpf_path`].
    pub encrypt_in_bpf: bool,
    /// Attach with clsact filters even if tcx works, to test the code path for older kernels.
    pub force_clsact: bool,
    /// The range from which the node itself assigns addresses to tasks' gateway interfaces (`gw0`).
    pub gateway_range: IpNetwork,
    /// The sizes of the maps. A map that is already pinned keeps its size.
    pub maps: MapSizes,
}

impl EngineConfig {
    /// Returns the settings for a machine outside any cluster, which has only local networks. Such
    /// a machine needs no address or route. It gets no VXLAN device, and no address range for
    /// tasks' gateway interfaces (`gw0`).
    #[must_use]
    pub fn without_cluster(self) -> Self {
        Self {
            vtep: Ipv4Addr::LOCALHOST.into(),
            uplink: None,
            // After an upgrade, `publish_on` may be *inherited*: it limits a cluster's ports to the
            // addresses that the older release used. That limit does not apply outside a cluster.
            publish_on: if self.publish_on.is_inherited() {
                PublishOn::All
            } else {
                self.publish_on
            },
            vxlan_port: NO_TUNNEL,
            esp_port: NO_TUNNEL,
            via_device: false,
            encrypt_in_bpf: false,
            ..self
        }
    }

    fn is_in_cluster(&self) -> bool {
        self.vxlan_port != NO_TUNNEL
    }
}

/// A node's data plane. It works in the network namespace of the thread that opened it.
#[derive(Debug)]
pub struct Engine {
    node_netns: Netns,
    config: EngineConfig,
    features: Features,
    /// The address families in which the kernel supports routing rules. See
    /// [`Options::policy_routing`].
    policy_routing: BTreeSet<Family>,
    socket: Socket,
    nft: NftTables,
    bpf: Bpf,
    /// The configured balancer for published ports.
    balancer: Balancer,
    ipvs: Ipvs,
    records: Arc<RecordSet>,
    /// The keys of the records that may have changed since the cached desired state (`wanted`) was
    /// computed. `None` if any record may have changed.
    changed: Option<BTreeSet<RecordKey>>,
    withdrawn: BTreeSet<NodeNumber>,
    withdrawn_encrypted: BTreeSet<NodeNumber>,
    ejector: Ejector,
    last_resorts: LastResorts,
    /// For the id of each foreign program ahead of ours, whether it hands every packet on.
    passive_programs: BTreeMap<u32, bool>,
    encrypted_link: Option<EncryptedLink>,
    /// Whether the ESP keys in the BPF maps have been erased. It is reset whenever the packet
    /// process's TAP is in use, because that process may write new keys.
    keys_erased: bool,
    path_mtu: BTreeMap<NodeNumber, Mtu>,
    /// The index of the veth that leads to IPVS's namespace. `None` until IPVS is ready to balance.
    ipvs_link: Option<u32>,
    /// See [`Options::awaited_vxlan_port`].
    awaited_vxlan_port: Option<u16>,
    /// The services' backend tables for the eBPF balancer.
    tables: mesh_dataplane::Tables,
    policy: Installer,
    clear_path_mtu: BTreeMap<NodeNumber, Mtu>,
    /// The multicast groups that other nodes have reported.
    groups: BTreeMap<NodeNumber, Groups>,
    leases: Vec<Lease>,
    /// The task namespaces that are being detached, and still have to be cleaned up.
    leaving: Vec<Lease>,
    last: Option<Arc<Desired>>,
    /// The cached desired state, and the inputs that it was computed from.
    wanted: Option<(Inputs, Arc<Desired>)>,
    /// Whether the cached desired state (`wanted`) has been updated incrementally since it was last
    /// computed from all records.
    patched: bool,
    /// Whether the last reconciliation left the kernel in the desired state, so that the next one
    /// may plan incrementally.
    settled: bool,
    audit: audit::Audit,
    sweeper: Sweeper,
    own_backends: own_backends::OwnBackends,
    /// The cached links, addresses and routes of the node's namespace, and when they were read.
    host: Option<(Instant, Arc<Tables>)>,
    peer_routes: PeerRoutes,
    /// The cached state of the tasks' namespaces.
    task_cache: TaskCache,
    /// For each published port, whether the mesh or a host program owns it.
    ports: Arc<Ports>,
    /// The underlay for which `ports` is up to date. While this is set, changed records update
    /// `ports` incrementally. `None` forces a full update from all records.
    ports_followed: Option<Underlay>,
    /// The published ports that the kernel must not assign as ephemeral ports.
    reserved: ReservedPorts,
    /// Why some published ports could not be excluded from the ephemeral ports. `None` if all were.
    unreserved: Option<String>,
    /// Why the BPF hooks that stop host processes from binding published ports could not be
    /// attached. `None` if there was no error.
    unguarded: Option<String>,
    /// Why the lookup of processes that listen on published ports failed, if it did.
    port_check_error: Option<String>,
    /// Why the kernel cannot masquerade IPv6. See [`Engine::without_nat6`].
    without_nat6: Option<String>,
    /// The number of kernel objects that reconciliation has repaired so far.
    healed: u64,
    /// The key in the flow table at which [`Engine::collect_flows`] resumes its scan.
    flow_cursor: Option<Vec<u8>>,
    /// How many live entries the current scan of the flow table has found so far.
    flows_seen: u64,
    /// How many live entries the last complete scan of the flow table found.
    flows: u64,
}

/// All inputs of the desired state.
#[derive(Debug, PartialEq, Eq)]
struct Inputs {
    node: NodeNumber,
    records: Arc<RecordSet>,
    underlay: Underlay,
    attachments: Vec<Attachment>,
    withdrawn: BTreeSet<NodeNumber>,
    withdrawn_encrypted: BTreeSet<NodeNumber>,
    ejected: BTreeSet<BackendKey>,
    last_resorts: BTreeSet<BackendKey>,
    encrypted_link: Option<EncryptedLink>,
    path_mtu: BTreeMap<NodeNumber, Mtu>,
    clear_path_mtu: BTreeMap<NodeNumber, Mtu>,
    ports: Arc<Ports>,
    ipvs_link: Option<u32>,
    options: Options,
    layer2: Layer2,
}

impl Inputs {
    fn borrowed(&self) -> Input<'_> {
        Input {
            node: self.node,
            records: &self.records,
            underlay: &self.underlay,
            attachments: &self.attachments,
            withdrawn: &self.withdrawn,
            ejected: &self.ejected,
            last_resorts: &self.last_resorts,
            withdrawn_sealed: &self.withdrawn_encrypted,
            sealed: self.encrypted_link.as_ref(),
            path_mtu: &self.path_mtu,
            clear_path_mtu: &self.clear_path_mtu,
            ports: &self.ports,
            options: &self.options,
            ipvs: self.ipvs_link,
            layer2: &self.layer2,
        }
    }
}

/// How long the links, addresses and routes of the node's namespace are cached.
const HOST_CACHE_TTL: Duration = Duration::from_millis(500);

impl Engine {
    /// Checks that the machine meets the data plane's requirements, then loads the BPF programs,
    /// reusing any pinned maps. Nothing is attached before the first reconciliation.
    ///
    /// # Errors
    /// Returns [`OpenError::Missing`] if a requirement is not met, in which case nothing was
    /// changed. Any other error names the step that failed.
    pub fn open(config: EngineConfig) -> Result<Self, OpenError> {
        let uplink = config.uplink.as_deref();
        let no_peers = &PeerRoutes::default();
        let mut socket = Socket::route().map_err(io("cannot open rtnetlink"))?;
        let host = Tables::read(&mut socket);
        let host = host.map_err(|error| OpenError::Uplink(error.to_string()))?;
        underlay::read(
            &mut socket,
            &host,
            (&config.publish_on, &[]),
            uplink,
            config.vtep,
            no_peers,
        )
        .map_err(OpenError::Uplink)?;
        Self::open_anywhere(config)
    }

    /// Like [`Engine::open`], but works even if no interface has the node's tunnel address. Use it
    /// for a [`teardown`](Self::teardown).
    ///
    /// # Errors
    /// See [`Engine::open`].
    pub fn open_anywhere(config: EngineConfig) -> Result<Self, OpenError> {
        let missing = preflight::preflight(&config.pin_dir);
        if !missing.is_empty() {
            return Err(OpenError::Missing(missing));
        }
        let (mut features, _) =
            preflight::probe().map_err(|missing| OpenError::Missing(vec![missing]))?;
        features.tcx &= !config.force_clsact;
        let mut socket = Socket::route().map_err(io("cannot open rtnetlink"))?;
        let policy_routing =
            Family::ALL.into_iter().filter(|it| rules::are_supported(&mut socket, *it)).collect();
        let nft = NftTables::open().map_err(io("cannot open nfnetlink"))?;
        let bpf = Bpf::load(&config.pin_dir, &config.maps, features.tcx, config.encrypt_in_bpf)?;
        let node_netns =
            Netns::current().map_err(io("cannot open the node's network namespace"))?;
        let ports = Ports::new(answered(&bpf).map_err(io("cannot read the published ports"))?);
        let ports = ports.with_capacity(bpf.port_capacity);
        let reserved = ReservedPorts::open(&config.pin_dir);
        let reserved = reserved.map_err(io("cannot read which ports are reserved"))?;
        let sweeper = Sweeper::open(&config.pin_dir);
        let sweeper = sweeper.map_err(io("cannot open the flow tables"))?;
        let tables = mesh_dataplane::Tables::new(bpf.maglev.len().try_into().unwrap_or(u32::MAX));
        Ok(Self {
            node_netns,
            balancer: Balancer::default(),
            ipvs: Ipvs::new(config.ipvs_netns.clone()),
            config,
            features,
            policy_routing,
            socket,
            nft,
            bpf,
            records: Arc::default(),
            changed: None,
            withdrawn: BTreeSet::new(),
            ejector: Ejector::default(),
            last_resorts: LastResorts::default(),
            passive_programs: BTreeMap::new(),
            withdrawn_encrypted: BTreeSet::new(),
            encrypted_link: None,
            keys_erased: false,
            path_mtu: BTreeMap::new(),
            ipvs_link: None,
            awaited_vxlan_port: None,
            tables,
            policy: Installer::default(),
            clear_path_mtu: BTreeMap::new(),
            groups: BTreeMap::new(),
            leases: Vec::new(),
            leaving: Vec::new(),
            last: None,
            wanted: None,
            patched: false,
            settled: false,
            audit: audit::Audit::new(),
            sweeper,
            own_backends: own_backends::OwnBackends::default(),
            host: None,
            peer_routes: PeerRoutes::default(),
            task_cache: TaskCache::new(),
            ports: Arc::new(ports),
            ports_followed: None,
            reserved,
            unreserved: None,
            unguarded: None,
            port_check_error: None,
            without_nat6: None,
            healed: 0,
            flow_cursor: None,
            flows_seen: 0,
            flows: 0,
        })
    }

    /// The kernel features that this engine uses.
    #[must_use]
    pub fn features(&self) -> Features {
        self.features
    }

    /// Takes over the namespaces that an earlier daemon had attached, from their persisted leases.
    pub fn restore(&mut self, leases: Vec<Lease>) {
        self.leases = leases;
    }

    /// The attached task namespaces, each with its interfaces.
    #[must_use]
    pub fn leases(&self) -> &[Lease] {
        &self.leases
    }

    /// Sets the records from the revision stream. They take effect at the next reconciliation.
    pub fn set_records(&mut self, records: Arc<RecordSet>) {
        self.update_records(records, |_| None);
    }

    /// Like [`Engine::set_records`], but saves the next reconciliation from comparing all records.
    ///
    /// `changed` is called with the engine's previous records. It must return at least the keys of
    /// all services and endpoints that differ, or `None` if it does not know them.
    pub fn update_records(
        &mut self,
        records: Arc<RecordSet>,
        changed: impl FnOnce(&RecordSet) -> Option<BTreeSet<RecordKey>>,
    ) {
        if Arc::ptr_eq(&self.records, &records) {
            return;
        }
        let (keys, both) = (changed(&self.records), [&*self.records, &*records]);
        self.last_resorts.follow(&records, keys.as_ref(), Duration::from_nanos(monotonic_ns()));
        self.own_backends.follow(self.config.node, both, keys.as_ref());
        self.ports_followed = self.ports_followed.take().filter(|underlay| {
            let (ports, node) = (Arc::make_mut(&mut self.ports), self.config.node);
            keys.as_ref().is_some_and(|keys| ports.follow_changes(node, both, keys, underlay))
        });
        // `changed` collects the keys of changed records for the next reconciliation. While the
        // underlay cannot be read, reconciliation fails and the keys pile up. Once they outnumber
        // the records, drop them, which forces a comparison of all records.
        let pending = self.changed.take().filter(|keys| keys.len() <= self.record_count());
        self.changed = pending.zip(keys).map(|(pending, keys)| &pending | &keys);
        self.records = records;
    }

    /// Sets the nodes whose endpoints get no new flows, from the next reconciliation on.
    pub fn set_withdrawn(&mut self, nodes: BTreeSet<NodeNumber>) {
        self.withdrawn = nodes;
    }

    /// Like [`Engine::set_withdrawn`], for endpoints on encrypted networks: sets the nodes that
    /// encrypted packets do not reach.
    pub fn set_withdrawn_encrypted(&mut self, nodes: BTreeSet<NodeNumber>) {
        self.withdrawn_encrypted = nodes;
    }

    /// Sets the device that carries encrypted networks, from the next reconciliation on. With
    /// `None`, their packets to other nodes are dropped and counted.
    ///
    /// A starting daemon must call this before it first reconciles. Otherwise reconciliation
    /// detaches the BPF programs from the device that the previous daemon left running.
    pub fn set_encrypted_link(&mut self, link: Option<EncryptedLink>) {
        self.encrypted_link = link;
    }

    /// The interface index of the device that carries encrypted networks, if one is set. If that is
    /// our own VXLAN device, it has no index until a reconciliation has created it.
    pub fn encrypted_ifindex(&mut self) -> Option<u32> {
        match &self.encrypted_link.as_ref()?.kind {
            EncryptedLinkKind::Tap { ifindex, .. } => Some(*ifindex),
            EncryptedLinkKind::Vxlan => {
                let link = rtnl::link_named(&mut self.socket, ENCRYPTED_LINK_NAME);
                link.ok().flatten().map(|link| link.index)
            }
        }
    }

    /// Sets the path MTU to each node for encrypted traffic, as the size of the largest inner IP
    /// packet. It takes effect at the next reconciliation. An unlisted node gets the encrypted
    /// link's MTU.
    pub fn set_path_mtu(&mut self, path_mtu: BTreeMap<NodeNumber, Mtu>) {
        self.path_mtu = path_mtu;
    }

    /// Like [`Engine::set_path_mtu`], for unencrypted traffic.
    pub fn set_clear_path_mtu(&mut self, path_mtu: BTreeMap<NodeNumber, Mtu>) {
        self.clear_path_mtu = path_mtu;
    }

    /// How many objects were repaired since this engine was opened: the sum of all
    /// [`Report::healed`], including those of [`Engine::attach`] and [`Engine::detach`].
    #[must_use]
    pub fn healed(&self) -> u64 {
        self.healed
    }

    /// Returns the links, addresses and routes of the node's namespace, from the cache if that is
    /// fresh.
    fn host(&mut self) -> Result<Arc<Tables>, OpError> {
        let host = match self.host.take() {
            Some((read, host)) if read.elapsed() < HOST_CACHE_TTL => (read, host),
            _ => (Instant::now(), Arc::new(Tables::read(&mut self.socket)?)),
        };
        Ok(Arc::clone(&self.host.insert(host).1))
    }

    /// Reads the underlay. The result may be up to half a second old.
    ///
    /// # Errors
    /// Returns a message if the uplink is gone or the kernel did not answer.
    pub fn underlay(&mut self) -> Result<Underlay, String> {
        let read_error =
            |error: &dyn std::fmt::Display| format!("cannot read the underlay: {error}");
        let host = self.host().map_err(|error| read_error(&error))?;
        let reachable = self.records.nodes.values().filter(|node| !node.is_outbound_only());
        let vteps = reachable.map(|node| node.vtep).filter(|vtep| *vtep != self.config.vtep);
        let EngineConfig { publish_on, uplink, vtep, .. } = &self.config;
        self.peer_routes.update((&mut self.socket, &host), *vtep, vteps);
        let (uplink, peers) = (uplink.as_deref(), &self.peer_routes);
        let floating = self.records.ingress().into_iter().flat_map(|it| it.floating.keys());
        let floating: Vec<IpAddr> = floating.copied().collect();
        let mut underlay =
            underlay::read(&mut self.socket, &host, (publish_on, &floating), uplink, *vtep, peers)?;
        let subnets = self.records.local_networks().flat_map(|network| network.subnets());
        underlay.gateways =
            subnets.map(|it| (it.gateway, publish_on.names_gateway(it.gateway))).collect();
        if let Some(ipv6) = &mut underlay.ipv6 {
            ipv6.lacks_nat = self.without_nat6.is_some();
        }
        if !self.bpf.tcx {
            let one_way = rtnl::ingress_only(&mut self.socket);
            underlay.one_way = one_way.map_err(|error| read_error(&error))?;
        }
        Ok(underlay)
    }

    /// Like [`Self::all_host_routes`], but returns only [`HostRoutes::main`].
    ///
    /// # Errors
    /// Fails if the kernel did not answer.
    pub fn host_routes(&mut self) -> Result<BTreeSet<IpNetwork>, OpError> {
        Ok(self.all_host_routes()?.main)
    }

    /// Reads the node's own networks and routes. The result may be up to half a second old.
    ///
    /// # Errors
    /// Fails if the kernel did not answer.
    pub fn all_host_routes(&mut self) -> Result<HostRoutes, OpError> {
        Ok(underlay::host_routes(&*self.host()?))
    }

    /// The address ranges from which tasks send traffic out of the cluster. IPv6 ranges are
    /// included only while the host masquerades IPv6.
    #[must_use]
    pub fn gateway_ranges(&self) -> Vec<IpNetwork> {
        let mut ranges = Vec::new();
        if self.config.is_in_cluster() {
            ranges = gateway_ranges(self.config.gateway_range, &self.records);
            ranges.push(GATEWAY_RANGE.into());
        }
        let open = self.records.local_networks().filter(|network| !network.internal);
        ranges.extend(open.flat_map(|network| network.subnets()).map(|subnet| subnet.range));
        if self.last.as_ref().is_none_or(|last| !last.objects.contains_key(&Key::Nft(Family::V6))) {
            ranges.retain(IpNetwork::is_ipv4);
        }
        ranges
    }

    /// A number that changes whenever the host's nftables rules do, including by `iptables-nft`.
    pub fn rules_generation(&mut self) -> Option<u32> {
        self.nft.table(Family::V4).generation()
    }

    /// Whether any interface besides the uplink could serve published ports, regardless of the
    /// current `publish_on` setting.
    pub fn could_publish_on_more(&mut self) -> bool {
        let Ok(host) = self.host() else { return false };
        let EngineConfig { uplink, vtep, .. } = &self.config;
        let (uplink, no_peers) = (uplink.as_deref(), &PeerRoutes::default());
        let all = underlay::read(
            &mut self.socket,
            &host,
            (&PublishOn::Assigned, &[]),
            uplink,
            *vtep,
            no_peers,
        );
        all.is_ok_and(|underlay| !underlay.entrances.is_empty())
    }

    /// Computes the current desired kernel state.
    ///
    /// # Errors
    /// See [`Engine::underlay`].
    pub fn desired(&mut self) -> Result<Desired, String> {
        self.host = None;
        let tasks = self.tasks();
        let inputs = self.inputs(&tasks)?;
        Ok(Arc::unwrap_or_clone(self.desired_from(inputs)))
    }

    /// Opens the task namespaces that are attached or being detached, skipping those that no longer
    /// exist.
    fn tasks(&self) -> BTreeMap<NetnsId, Netns> {
        let leases = self.leases.iter().chain(&self.leaving);
        leases.filter_map(|lease| Some((lease.netns, open_netns(lease)?))).collect()
    }

    fn due_last_resorts(&self) -> BTreeSet<BackendKey> {
        self.last_resorts.due(Duration::from_nanos(monotonic_ns()))
    }

    fn inputs(&mut self, tasks: &BTreeMap<NetnsId, Netns>) -> Result<Inputs, String> {
        let underlay = self.underlay()?;
        self.follow_ports(&underlay, Duration::from_nanos(monotonic_ns()));
        self.check_port_owners(&underlay);
        let live = |lease: &&Lease| tasks.contains_key(&lease.netns);
        let attachments: Vec<Attachment> = self
            .leases
            .iter()
            .filter(live)
            .map(|lease| Attachment {
                netns: lease.netns,
                interfaces: lease.interfaces.clone(),
                closed: lease.closed,
            })
            .collect();
        Ok(Inputs {
            node: self.config.node,
            records: Arc::clone(&self.records),
            underlay,
            attachments,
            withdrawn: self.withdrawn.clone(),
            ejected: self.ejector.ejected(),
            last_resorts: self.due_last_resorts(),
            withdrawn_encrypted: self.withdrawn_encrypted.clone(),
            encrypted_link: self.encrypted_link.clone(),
            path_mtu: self.path_mtu.clone(),
            clear_path_mtu: self.clear_path_mtu.clone(),
            ports: Arc::clone(&self.ports),
            ipvs_link: self.ipvs_link,
            layer2: self.layer2(),
            options: Options {
                vxlan_port: self.config.vxlan_port,
                awaited_vxlan_port: self.awaited_vxlan_port,
                esp_port: self.config.esp_port,
                // During an upgrade, the BPF programs of releases 1 and 2 read the same `CONFIG`
                // map until they are replaced. They would write IPv4 outer headers even on an IPv6
                // underlay, so let the VXLAN device encapsulate meanwhile.
                via_device: self.config.via_device
                    || (self.config.vtep.is_ipv6() && self.is_migrating()),
                copy_dscp: self.config.copy_dscp,
                encrypt_in_bpf: *self.bpf.path() == BpfPath::On,
                change_type: self.features.change_type,
                policy_routing: self.policy_routing.clone(),
                gateway_range: self.config.gateway_range,
            },
        })
    }

    /// Computes the desired state from all records.
    fn desired_from(&mut self, inputs: Inputs) -> Arc<Desired> {
        self.changed = Some(BTreeSet::new());
        // Reuse the cached desired state if its inputs are unchanged, as they usually are.
        // Computing it is expensive with hundreds of tasks.
        let cached = self.wanted.as_ref().filter(|(before, _)| !self.patched && *before == inputs);
        if let Some((_, desired)) = cached {
            return Arc::clone(desired);
        }
        let desired = Arc::new(desired(&inputs.borrowed()));
        (self.wanted, self.patched) = (Some((inputs, Arc::clone(&desired))), false);
        desired
    }

    /// Returns a handle through which any thread can read the BPF programs' connection counters.
    #[must_use]
    pub fn traffic(&self) -> Traffic {
        self.bpf.traffic.clone()
    }

    /// All counters, summed over CPUs.
    #[must_use]
    pub fn counters(&self) -> Vec<(Counter, u64)> {
        Counter::ALL.iter().map(|counter| (*counter, self.bpf.counter(*counter))).collect()
    }

    /// Rough counts of the tasks' packets: of those sent to other nodes, and of all.
    #[must_use]
    pub fn packets(&self) -> (u64, u64) {
        let sum =
            |counters: &[Counter]| counters.iter().map(|it| self.bpf.counter(*it)).sum::<u64>();
        let sent = sum(&[Counter::ToTunnel, Counter::MeshIn]);
        (sent, sent + sum(&[Counter::ToLocal, Counter::FromTunnel, Counter::ToHost]))
    }

    /// Runs a hook's program on a frame as if it had arrived on a link, and returns the action
    /// (`TC_ACT_*`). The frame is not sent, but maps and counters change. This is for tests, and
    /// must be called from a thread in the node's namespace.
    ///
    /// # Errors
    /// Fails if the frame is shorter than 14 bytes or longer than a page, if the link does not
    /// exist, or if permission is denied.
    pub fn test_run(&self, hook: Hook, ifindex: u32, frame: &[u8]) -> io::Result<i32> {
        Ok(self.test_rewrite(hook, ifindex, frame)?.0)
    }

    /// Like [`Engine::test_run`], but also returns the resulting frame.
    ///
    /// # Errors
    /// See [`Engine::test_run`].
    pub fn test_rewrite(
        &self,
        hook: Hook,
        ifindex: u32,
        frame: &[u8],
    ) -> io::Result<(i32, Vec<u8>)> {
        self.bpf.test_run(hook, ifindex, frame, 0)
    }

    /// Like [`Engine::test_rewrite`], for a frame whose NIC has summed its bytes
    /// (`CHECKSUM_COMPLETE`).
    ///
    /// # Errors
    /// Fails with `EBADMSG` if the program leaves a wrong sum, and with `EINVAL` before Linux 6.11.
    pub fn test_rewrite_summed(
        &self,
        hook: Hook,
        ifindex: u32,
        frame: &[u8],
    ) -> io::Result<(i32, Vec<u8>)> {
        self.bpf.test_run(hook, ifindex, frame, crate::bpf_sys::TEST_CHECKSUM_COMPLETE)
    }

    /// Removes everything that the data plane created: interfaces, routes, attached BPF programs,
    /// ESP keys, pins and nft tables. Turns forwarding off where we turned it on.
    pub async fn teardown(mut self) -> Report {
        blocking(|| self.teardown_now()).unwrap_or_else(Report::broken)
    }

    fn teardown_now(&mut self) -> Report {
        self.await_sweep();
        underlay::restore_settings(&mut self.socket);
        self.bpf.invalidate_cache();
        self.host = None;
        let mut report = self.reconcile_now(Arc::default(), None, self.tasks());
        if let Ok(underlay) = self.underlay() {
            // `reconcile_now` may have missed a filter that an earlier daemon left on the uplink,
            // so detach both hooks explicitly.
            let uplink = Some(underlay.ifindex);
            for hook in [Hook::FromUplink, Hook::ToUplink] {
                let _ = self.bpf.detach(&mut self.socket, hook, uplink);
            }
        }
        // Erase the encryption keys before unpinning their BPF maps. Unpinning alone would not
        // destroy them, because a map lives on while another process has it open.
        self.erase_keys(&mut report);
        self.remove_ipvs(&mut report);
        let reserved = match self.unreserved.take() {
            Some(reason) => Err(io::Error::other(reason)),
            None => self.reserved.remove(),
        };
        if let Err(error) = reserved {
            let message = format!("cannot release the reserved ports: {error}");
            report.failures.push(Failure { key: None, message });
        }
        let directory = &self.config.pin_dir;
        if let Err(error) = remove_pins(directory) {
            let message = format!("cannot remove the pins in {}: {error}", directory.display());
            report.failures.push(Failure { key: None, message });
        }
        // This may fail: the directory can hold foreign pins, or be a mount point.
        let _ = fs::remove_dir(&self.config.pin_dir);
        report
    }
}

fn io(what: &str) -> impl FnOnce(io::Error) -> OpenError {
    let what = what.to_owned();
    move |source| OpenError::Io { what, source }
}

/// Runs `work` on a dedicated thread, which may enter other namespaces. On a multi-threaded
/// runtime, other async tasks keep running meanwhile.
fn blocking<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
    use tokio::runtime::{Handle, RuntimeFlavor};
    let work = || on_thread(|| Ok(work()));
    match Handle::try_current().map(|handle| handle.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}
