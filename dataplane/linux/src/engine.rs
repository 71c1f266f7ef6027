//! The data plane's engine, which reconciles the node's kernel state with the desired state. One
//! reconciliation is called a *round*.

mod attach;
mod audit;
mod backends;
mod balancer;
mod bandwidth;
mod bpf_path;
mod bypassed;
mod egress;
mod flow_scan;
mod flows;
mod host;
mod host_ports;
mod inputs;
mod layer2;
mod lease;
mod links;
mod loads;
mod nat6;
mod outcomes;
mod own_backends;
mod pace;
mod policy;
mod ports;
mod progress;
mod report;
mod round;
mod routed;
mod shares;
mod sweeper;
mod trace;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
    sync::Arc,
    time::Instant,
};

use ipnetwork::IpNetwork;
use mesh_dataplane::{
    Desired, EncryptedLink, EncryptedLinkKind, Family, Hook, Key,
    desired::{NO_TUNNEL, gateway_ranges},
    object::ENCRYPTED_LINK_NAME,
    policy::Installer,
};
use mesh_ebpf_abi::Counter;
use mesh_net_types::{
    ids::NodeNumber,
    ipv6::GATEWAY_RANGE,
    multicast::Groups,
    net::Mtu,
    record::{RecordKey, RecordSet},
};

use crate::{
    bpf::{Bpf, MapSizes, remove_pins},
    error::{Failure, OpenError, failed},
    netlink::Socket,
    netns::{Netns, on_thread},
    netns_cache::Tables,
    nft::NftTables,
    preflight::{self, Features},
    publish::PublishOn,
    rtnl,
    sweep::Sweeper,
    traffic::Traffic,
    underlay::{self, PeerRoutes},
    withdrawals::{Withdrawals, Withdrawn},
};

use self::{
    attach::Tasks, audit::Audit, backends::Backends, balancer::Balancing, bpf_path::Encryption,
    flow_scan::FlowScan, host::Host, host_ports::HostPorts, inputs::Peers, pace::Pace,
    progress::Progress,
};
pub use self::{
    attach::{AttachError, Lease},
    balancer::Balancer,
    bpf_path::TAP_NAME,
    loads::BackendLoad,
    round::Report,
    shares::SharedTable,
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
    config: EngineConfig,
    /// See [`mesh_dataplane::Options::awaited_vxlan_port`].
    awaited_vxlan_port: Option<u16>,

    // Handles to the kernel.
    node_netns: Netns,
    socket: Socket,
    nft: NftTables,
    bpf: Bpf,

    // What the desired state is computed from.
    records: Arc<RecordSet>,
    /// The multicast groups that other nodes have reported.
    groups: BTreeMap<NodeNumber, Groups>,
    peers: Peers,
    host: Host,
    tasks: Tasks,
    ports: HostPorts,
    backends: Backends,
    balancing: Balancing,
    encryption: Encryption,

    // Work that goes on from one round to the next.
    progress: Progress,
    policy: Installer,
    audit: Audit,
    pace: Pace,
    sweeper: Sweeper,
    flow_scan: FlowScan,
}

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
        let mut socket = Socket::route().map_err(failed("cannot open rtnetlink"))?;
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
        let mut features = preflight::probe(&config.pin_dir).map_err(OpenError::Missing)?;
        features.tcx &= !config.force_clsact;

        let mut socket = Socket::route().map_err(failed("cannot open rtnetlink"))?;
        let host = Host::new(features, &mut socket);
        let nft = NftTables::open(&config.pin_dir).map_err(failed("cannot open nfnetlink"))?;
        let bpf = Bpf::load(&config.pin_dir, &config.maps, features.tcx, config.encrypt_in_bpf)?;
        let node_netns =
            Netns::current().map_err(failed("cannot open the node's network namespace"))?;
        let ports = HostPorts::open(&bpf, &config.pin_dir)?;
        let sweeper = Sweeper::open(&config.pin_dir, bpf.earlier_flow_tables());
        let sweeper = sweeper.map_err(failed("cannot open the flow tables"))?;

        Ok(Self {
            records: Arc::default(),
            groups: BTreeMap::new(),
            peers: Peers::default(),
            host,
            tasks: Tasks::new(),
            ports,
            backends: Backends::new(bpf.maglev.len()),
            balancing: Balancing::new(config.ipvs_netns.clone()),
            encryption: Encryption::default(),
            progress: Progress::default(),
            policy: Installer::default(),
            audit: Audit::new(),
            pace: Pace::new(Instant::now()),
            sweeper,
            flow_scan: FlowScan::default(),
            config,
            awaited_vxlan_port: None,
            node_netns,
            socket,
            nft,
            bpf,
        })
    }

    /// The kernel features that this engine uses.
    #[must_use]
    pub fn features(&self) -> Features {
        self.host.features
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

        self.follow_egress(&records);

        let keys = changed(&self.records);
        let both = [&*self.records, &*records];
        self.backends.follow_changes(self.config.node, both, keys.as_ref());
        self.ports.follow_changes(self.config.node, both, keys.as_ref());
        self.progress.note_changed(keys, self.record_count());
        self.records = records;
    }

    /// Sets the nodes whose endpoints get no new flows, from the next reconciliation on.
    pub fn set_withdrawn(&mut self, nodes: BTreeSet<NodeNumber>) {
        self.peers.withdrawn = nodes;
    }

    /// Like [`Engine::set_withdrawn`], for endpoints on encrypted networks: sets the nodes that
    /// encrypted packets do not reach.
    pub fn set_withdrawn_encrypted(&mut self, nodes: BTreeSet<NodeNumber>) {
        self.peers.withdrawn_encrypted = nodes;
    }

    /// Returns a handle that withdraws nodes at once, even during a round.
    #[must_use]
    pub fn withdrawals(&self) -> Withdrawals {
        self.bpf.patches.handle()
    }

    /// Sets the withdrawn nodes of all networks, and lets the next round replace what
    /// [`Withdrawals`] has written. `read` must read the source that the handle's user follows. It
    /// is called after the hand-over, so that no withdrawal falls between the two.
    pub fn follow_withdrawn(&mut self, read: impl FnOnce() -> Withdrawn) {
        let patched = self.bpf.patches.release();
        let current = read();

        // If a node is back before a round saw it withdrawn, only the maps show what to undo.
        self.progress.replaces_patches = !patched.is_empty();
        if !patched.without(&current).is_empty() {
            self.bpf.invalidate_cache();
            self.progress.settled = false;
        }

        self.set_withdrawn(current.clear);
        self.set_withdrawn_encrypted(current.encrypted);
    }

    /// Sets the path MTU to each node for encrypted traffic, as the size of the largest inner IP
    /// packet. It takes effect at the next reconciliation. An unlisted node gets the encrypted
    /// link's MTU.
    pub fn set_path_mtu(&mut self, path_mtu: BTreeMap<NodeNumber, Mtu>) {
        self.peers.path_mtu = path_mtu;
    }

    /// Like [`Engine::set_path_mtu`], for unencrypted traffic.
    pub fn set_clear_path_mtu(&mut self, path_mtu: BTreeMap<NodeNumber, Mtu>) {
        self.peers.clear_path_mtu = path_mtu;
    }

    /// Sets the device that carries encrypted networks, from the next reconciliation on. With
    /// `None`, their packets to other nodes are dropped and counted.
    ///
    /// A starting daemon must call this before it first reconciles. Otherwise reconciliation
    /// detaches the BPF programs from the device that the previous daemon left running.
    pub fn set_encrypted_link(&mut self, link: Option<EncryptedLink>) {
        self.encryption.link = link;
    }

    /// The interface index of the device that carries encrypted networks, if one is set. If that is
    /// our own VXLAN device, it has no index until a reconciliation has created it.
    pub fn encrypted_ifindex(&mut self) -> Option<u32> {
        match &self.encryption.link.as_ref()?.kind {
            EncryptedLinkKind::Tap { ifindex, .. } => Some(*ifindex),
            EncryptedLinkKind::Vxlan => {
                let link = rtnl::link_named(&mut self.socket, ENCRYPTED_LINK_NAME);
                link.ok().flatten().map(|link| link.index)
            }
        }
    }

    /// How many objects were repaired since this engine was opened: the sum of all
    /// [`Report::healed`], including those of [`Engine::attach`] and [`Engine::detach`].
    #[must_use]
    pub fn healed(&self) -> u64 {
        self.progress.healed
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
        if self
            .progress
            .last
            .as_ref()
            .is_none_or(|last| !last.objects.contains_key(&Key::Nft(Family::V6)))
        {
            ranges.retain(IpNetwork::is_ipv4);
        }
        ranges
    }

    /// A number that changes whenever the host's nftables rules do, including by `iptables-nft`.
    pub fn rules_generation(&mut self) -> Option<u32> {
        self.nft.table(Family::V4).generation()
    }

    /// Computes the current desired kernel state.
    ///
    /// # Errors
    /// See [`Engine::underlay`].
    pub fn desired(&mut self) -> Result<Desired, String> {
        self.host.forget_tables();
        let tasks = self.tasks.open();
        let inputs = self.inputs(&tasks)?;
        Ok(Arc::unwrap_or_clone(self.progress.desired_from(inputs)))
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
        self.host.forget_tables();
        let mut report = self.reconcile_now(Arc::default(), None, self.tasks.open());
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
        if let Err(error) = self.ports.release() {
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
