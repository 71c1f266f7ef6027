//! The engine: the node's kernel state, brought to what it should be, round after round.

mod attach;
mod balancer;
mod flows;
mod loads;
mod trace;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::IpAddr,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use ipnetwork::IpNetwork;
use mesh_dataplane::{
    Answers, Attachment, Desired, Hook, Input, Key, MapId, NetnsId, Op, Options, PortKey, Ports,
    PublishedPort, SealedKind, SealedLink, SlotKey, Underlay, Value, desired, object::SEALED_NAME,
    plan,
};
use mesh_ebpf_abi::Counter;
use mesh_types::{
    ids::NodeNumber,
    net::{Mtu, Protocol},
    record::RecordSet,
};

use crate::{
    apply::Apply,
    bpf::{Bpf, MapSizes, versioned},
    codec,
    error::{Failure, Missing, OpError, OpenError},
    ipvs::Ipvs,
    netlink::Socket,
    netns::{Netns, on_thread},
    nft::Nft,
    observe::{Kernel, observe},
    preflight::{self, Features},
    reserved::{Kept, Reserved},
    rtnl,
    seen::{Seen, Tables},
    sockets,
    underlay::{self, PublishOn},
};

use self::attach::alive;
pub use self::{
    attach::{AttachError, Lease},
    balancer::Balancer,
    loads::BackendLoad,
};

/// A node's data plane settings.
#[derive(Debug, Clone)]
pub struct EngineConfig {
    /// This node's number.
    pub node: NodeNumber,
    /// This node's tunnel end: one of its addresses.
    pub vtep: IpAddr,
    /// The underlay link; `None`: the one that has `vtep`.
    pub uplink: Option<String>,
    /// Where published ports answer.
    pub publish_on: PublishOn,
    /// Where maps and links are pinned: a directory on a bpffs, this node's alone.
    pub pin_dir: PathBuf,
    /// The name of IPVS's network namespace, where that balances: this node's alone.
    pub ipvs_netns: String,
    /// VXLAN's UDP port (4789).
    pub vxlan_port: u16,
    /// ESP's UDP port (4500), which tasks may not send to on nodes.
    pub esp_port: u16,
    /// Encapsulate and strip through the kernel's VXLAN device instead of in BPF.
    pub via_device: bool,
    /// Attach by clsact filters even where tcx works: for tests of older kernels' way.
    pub force_clsact: bool,
    /// The range that node-local `gw0` addresses come from.
    pub gateway_range: IpNetwork,
    /// Sizes of the maps. Maps that are pinned already keep theirs.
    pub maps: MapSizes,
}

/// What one round did.
#[derive(Debug, Default)]
pub struct Report {
    /// Operations done, in order.
    pub applied: Vec<String>,
    /// How many of them repaired what someone else had changed: it was wanted in the last round
    /// too.
    pub healed: usize,
    /// What failed. The next round tries again.
    pub failures: Vec<Failure>,
    /// Attached namespaces that are gone, and with them their interfaces: detach their leases.
    pub gone: Vec<Lease>,
}

impl Report {
    fn broken(error: io::Error) -> Self {
        let message = format!("the round was cut off: {error}");
        Self { failures: vec![Failure { key: None, message }], ..Self::default() }
    }

    /// Whether the kernel is as desired.
    #[must_use]
    pub fn is_converged(&self) -> bool {
        self.failures.is_empty()
    }
}

/// The data plane of the node whose namespace the opening thread is in.
#[derive(Debug)]
pub struct Engine {
    home: Netns,
    config: EngineConfig,
    features: Features,
    socket: Socket,
    nft: Nft,
    bpf: Bpf,
    /// Who is to choose the backends of published ports.
    balancer: Balancer,
    ipvs: Ipvs,
    records: Arc<RecordSet>,
    withdrawn: BTreeSet<NodeNumber>,
    withdrawn_sealed: BTreeSet<NodeNumber>,
    sealed: Option<SealedLink>,
    path_mtu: BTreeMap<NodeNumber, Mtu>,
    /// The link to IPVS, once that is ready to balance.
    ipvs_link: Option<u32>,
    /// The eBPF balancer's tables.
    tables: mesh_dataplane::Tables,
    clear_path_mtu: BTreeMap<NodeNumber, Mtu>,
    leases: Vec<Lease>,
    /// Given up, but their namespaces are still to be cleaned.
    leaving: Vec<Lease>,
    last: Option<Arc<Desired>>,
    /// What should be, and what that was made from.
    wanted: Option<(Grounds, Arc<Desired>)>,
    /// What the node's namespace held a moment ago.
    host: Option<(Instant, Arc<Tables>)>,
    /// What those of the tasks hold.
    seen: Seen,
    /// Who has published ports here.
    ports: Ports,
    /// Those that the kernel gives to nobody who asks for any.
    reserved: Reserved,
    /// Why it may give out some all the same, if so.
    unreserved: Option<String>,
    /// Why programs are not told that published ports are in use, if they are not.
    unguarded: Option<String>,
    /// Why it is not known whether programs have published ports, if so.
    unseen: Option<String>,
    /// Of all rounds so far.
    healed: u64,
    /// Where the flow collector goes on.
    flow_cursor: Option<Vec<u8>>,
    /// Entries that it left there since it began anew.
    flows_seen: u64,
    /// Those of its last whole walk.
    flows: u64,
}

/// All that the desired state is made from, apart from settings.
#[derive(Debug, PartialEq, Eq)]
struct Grounds {
    records: Arc<RecordSet>,
    underlay: Underlay,
    attachments: Vec<Attachment>,
    withdrawn: BTreeSet<NodeNumber>,
    withdrawn_sealed: BTreeSet<NodeNumber>,
    sealed: Option<SealedLink>,
    path_mtu: BTreeMap<NodeNumber, Mtu>,
    clear_path_mtu: BTreeMap<NodeNumber, Mtu>,
    ports: Ports,
    ipvs_link: Option<u32>,
}

/// All that is asked about the node's namespace within this time has one answer.
const JUST_NOW: Duration = Duration::from_millis(500);
/// See [`Engine::is_round_due`].
const TASKS_A_SECOND: usize = 50;
/// However many tasks there are, a round is due after this.
const PAUSE_MAX: Duration = Duration::from_secs(8);

impl Engine {
    /// Checks the machine, then loads the programs over the maps that are pinned, if any. Nothing
    /// is attached before the first round.
    ///
    /// # Errors
    /// [`OpenError::Missing`] before anything is changed; else what failed.
    pub fn open(config: EngineConfig) -> Result<Self, OpenError> {
        let uplink = config.uplink.as_deref();
        let none = std::iter::empty();
        let mut socket = Socket::route().map_err(io("cannot open rtnetlink"))?;
        let host = Tables::read(&mut socket);
        let host = host.map_err(|error| OpenError::Uplink(error.to_string()))?;
        underlay::read(&mut socket, &host, &config.publish_on, uplink, config.vtep, none)
            .map_err(OpenError::Uplink)?;
        Self::open_anywhere(config)
    }

    /// The same, whether or not the node's address is there: for a [`teardown`](Self::teardown).
    ///
    /// # Errors
    /// As [`Engine::open`].
    pub fn open_anywhere(config: EngineConfig) -> Result<Self, OpenError> {
        let missing = preflight::preflight(&config.pin_dir);
        if !missing.is_empty() {
            return Err(OpenError::Missing(missing));
        }
        let (mut features, _) =
            preflight::probe().map_err(|missing| OpenError::Missing(vec![missing]))?;
        features.tcx &= !config.force_clsact;
        let socket = Socket::route().map_err(io("cannot open rtnetlink"))?;
        let nft = Nft::open(mesh_dataplane::nft::TABLE).map_err(io("cannot open nfnetlink"))?;
        let bpf = Bpf::load(&config.pin_dir, &config.maps, features.tcx)?;
        let home = Netns::current().map_err(io("cannot open the node's network namespace"))?;
        let ports = Ports::new(answered(&bpf).map_err(io("cannot read the published ports"))?);
        let reserved = Reserved::open(&config.pin_dir);
        let reserved = reserved.map_err(io("cannot read which ports are reserved"))?;
        let tables = mesh_dataplane::Tables::new(bpf.maglev.len().try_into().unwrap_or(u32::MAX));
        Ok(Self {
            home,
            balancer: Balancer::default(),
            ipvs: Ipvs::new(config.ipvs_netns.clone()),
            config,
            features,
            socket,
            nft,
            bpf,
            records: Arc::default(),
            withdrawn: BTreeSet::new(),
            withdrawn_sealed: BTreeSet::new(),
            sealed: None,
            path_mtu: BTreeMap::new(),
            ipvs_link: None,
            tables,
            clear_path_mtu: BTreeMap::new(),
            leases: Vec::new(),
            leaving: Vec::new(),
            last: None,
            wanted: None,
            host: None,
            seen: Seen::new(),
            ports,
            reserved,
            unreserved: None,
            unguarded: None,
            unseen: None,
            healed: 0,
            flow_cursor: None,
            flows_seen: 0,
            flows: 0,
        })
    }

    /// What the kernel offers and how it is used.
    #[must_use]
    pub fn features(&self) -> Features {
        self.features
    }

    /// Takes over leases of an earlier daemon.
    pub fn restore(&mut self, leases: Vec<Lease>) {
        self.leases = leases;
    }

    /// What is plugged in.
    #[must_use]
    pub fn leases(&self) -> &[Lease] {
        &self.leases
    }

    /// What the revision stream says, from the next round on.
    pub fn set_records(&mut self, records: Arc<RecordSet>) {
        self.records = records;
    }

    /// Nodes whose endpoints get no new flows, from the next round on.
    pub fn set_withdrawn(&mut self, nodes: BTreeSet<NodeNumber>) {
        self.withdrawn = nodes;
    }

    /// The same for endpoints on encrypted networks: whom sealed packets do not reach.
    pub fn set_withdrawn_sealed(&mut self, nodes: BTreeSet<NodeNumber>) {
        self.withdrawn_sealed = nodes;
    }

    /// The link that encrypted networks go by, from the next round on; `None`: what they send to
    /// other nodes is dropped and counted. A daemon that starts must set it before its first round,
    /// which else takes the programs off the link that an earlier daemon left.
    pub fn set_sealed(&mut self, link: Option<SealedLink>) {
        self.sealed = link;
    }

    /// The kernel index of the sealed link: once there is one, and of a device of ours once the
    /// first round made it.
    pub fn sealed_ifindex(&mut self) -> Option<u32> {
        match &self.sealed.as_ref()?.kind {
            SealedKind::Tap { ifindex, .. } => Some(*ifindex),
            SealedKind::Vxlan => {
                let link = rtnl::link_named(&mut self.socket, SEALED_NAME);
                link.ok().flatten().map(|link| link.index)
            }
        }
    }

    /// What is known to pass to each node, sealed: the largest inner IP packet. From the next round
    /// on; a node that is not named takes what the sealed link does.
    pub fn set_path_mtu(&mut self, path_mtu: BTreeMap<NodeNumber, Mtu>) {
        self.path_mtu = path_mtu;
    }

    /// The same for what goes in the clear.
    pub fn set_clear_path_mtu(&mut self, path_mtu: BTreeMap<NodeNumber, Mtu>) {
        self.clear_path_mtu = path_mtu;
    }

    /// How many objects were repaired since this engine was opened: the sum of all
    /// [`Report::healed`], those of [`Engine::attach`] and [`Engine::detach`] too.
    #[must_use]
    pub fn healed(&self) -> u64 {
        self.healed
    }

    /// Who has published ports on this host. Keep it: an engine that starts must be given it
    /// ([`Engine::restore_ports`]) before its first round, which else gives those whose program is
    /// away to the mesh, and those of the mesh to whoever came while the host started.
    pub fn ports(&self) -> impl Iterator<Item = &PublishedPort> {
        self.ports.iter()
    }

    /// What [`Engine::ports`] said in an earlier daemon, and where they answered then.
    pub fn restore_ports(&mut self, kept: impl IntoIterator<Item = PublishedPort>, on: &PublishOn) {
        self.ports.restore(kept);
        if *on != self.config.publish_on {
            self.ports.look_again();
        }
    }

    /// Why programs that come later are not told that a published port is in use, if so.
    #[must_use]
    pub fn unguarded(&self) -> Option<&str> {
        self.unguarded.as_deref()
    }

    /// Why programs that ask for any port may be given a published one, if so.
    #[must_use]
    pub fn unreserved(&self) -> Option<&str> {
        self.unreserved.as_deref()
    }

    /// Why it is not known whether programs had new published ports first, if so. Those may not
    /// answer here until it is.
    #[must_use]
    pub fn unseen(&self) -> Option<&str> {
        self.unseen.as_deref()
    }

    /// A look for programs that wait where the mesh answers and hear of nobody: they came while
    /// nobody could tell them, before the first daemon of the host say. For any thread of this
    /// namespace.
    pub fn look_for_unheard(&mut self) -> impl FnOnce() -> Vec<Missing> + Send + use<> {
        // Of UDP it is not to be seen who waits and who asks.
        let ours = |port: &&PublishedPort| {
            port.protocol == Protocol::Tcp && port.answers != Answers::Nowhere
        };
        let ours = self.ports.iter().filter(ours).map(|port| ((port.protocol, port.port), ()));
        let ours: BTreeMap<PortKey, ()> = ours.collect();
        let addresses = self.underlay().map(|underlay| underlay.addresses);
        move || {
            // Without the node's addresses it is not known what a program hears.
            let programs = addresses.ok().and_then(|at| sockets::programs_at(&ours, &at).ok());
            let unheard = programs.into_iter().flatten();
            let unheard = unheard.filter(|(_, (left, _))| *left == Answers::Nowhere);
            let said = |((protocol, port), (_, program))| Missing {
                what: format!(
                    "{program} waits at port {port}/{protocol}, which is published: who calls it \
                     reaches the service"
                ),
                remedy: format!("give {program} another port, or publish another one"),
            };
            unheard.map(said).collect()
        }
    }

    /// What the node's namespace holds, or held when a round began just now.
    fn host(&mut self) -> Result<Arc<Tables>, OpError> {
        let host = match self.host.take() {
            Some((read, host)) if read.elapsed() < JUST_NOW => (read, host),
            _ => (Instant::now(), Arc::new(Tables::read(&mut self.socket)?)),
        };
        Ok(Arc::clone(&self.host.insert(host).1))
    }

    /// The underlay, as it was a moment ago.
    ///
    /// # Errors
    /// A sentence: the uplink is gone, or the kernel did not answer.
    pub fn underlay(&mut self) -> Result<Underlay, String> {
        let unread = |error: &dyn std::fmt::Display| format!("cannot read the underlay: {error}");
        let host = self.host().map_err(|error| unread(&error))?;
        let vteps = self.records.nodes.values().map(|node| node.vtep);
        let vteps = vteps.filter(|vtep| *vtep != self.config.vtep);
        let EngineConfig { publish_on, uplink, vtep, .. } = &self.config;
        let mut underlay =
            underlay::read(&mut self.socket, &host, publish_on, uplink.as_deref(), *vtep, vteps)?;
        if !self.bpf.tcx {
            let one_way = rtnl::ingress_only(&mut self.socket);
            underlay.one_way = one_way.map_err(|error| unread(&error))?;
        }
        Ok(underlay)
    }

    /// The node's own networks and routes, without ours: a subnet must overlap none. As they were
    /// a moment ago.
    ///
    /// # Errors
    /// The kernel did not answer.
    pub fn host_routes(&mut self) -> Result<BTreeSet<IpNetwork>, OpError> {
        Ok(underlay::host_routes(&*self.host()?))
    }

    /// The addresses that tasks have their way out by.
    #[must_use]
    pub fn gateway_ranges(&self) -> Vec<IpNetwork> {
        let ingress = self.records.ingress().map(|network| network.subnet);
        [Some(self.config.gateway_range), ingress].into_iter().flatten().collect()
    }

    /// A number that changes with the host's nftables, those of `iptables-nft` too.
    pub fn rules_generation(&mut self) -> Option<u32> {
        self.nft.generation()
    }

    /// Whether published ports would answer on more links if the operator chose them all.
    pub fn could_publish_on_more(&mut self) -> bool {
        let Ok(host) = self.host() else { return false };
        let EngineConfig { uplink, vtep, .. } = &self.config;
        let (uplink, none) = (uplink.as_deref(), std::iter::empty());
        let all = underlay::read(&mut self.socket, &host, &PublishOn::All, uplink, *vtep, none);
        all.is_ok_and(|underlay| !underlay.entrances.is_empty())
    }

    /// What the kernel should hold now.
    ///
    /// # Errors
    /// As [`Engine::underlay`].
    pub fn desired(&mut self) -> Result<Desired, String> {
        self.host = None;
        let tasks = self.tasks();
        self.desired_with(&tasks).map(Arc::unwrap_or_clone)
    }

    /// The namespaces of all leases that are there.
    fn tasks(&self) -> BTreeMap<NetnsId, Netns> {
        let held = self.leases.iter().chain(&self.leaving);
        held.filter_map(|lease| Some((lease.netns, alive(lease)?))).collect()
    }

    fn desired_with(&mut self, tasks: &BTreeMap<NetnsId, Netns>) -> Result<Arc<Desired>, String> {
        let underlay = self.underlay()?;
        self.ports.follow(self.config.node, &self.records);
        self.look_at_ports(&underlay);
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
        let grounds = Grounds {
            records: Arc::clone(&self.records),
            underlay,
            attachments,
            withdrawn: self.withdrawn.clone(),
            withdrawn_sealed: self.withdrawn_sealed.clone(),
            sealed: self.sealed.clone(),
            path_mtu: self.path_mtu.clone(),
            clear_path_mtu: self.clear_path_mtu.clone(),
            ports: self.ports.clone(),
            ipvs_link: self.ipvs_link,
        };
        // Of hundreds of tasks that is a lot, and mostly nothing has changed.
        if let Some((_, desired)) = self.wanted.as_ref().filter(|(before, _)| *before == grounds) {
            return Ok(Arc::clone(desired));
        }
        let options = Options {
            vxlan_port: self.config.vxlan_port,
            esp_port: self.config.esp_port,
            via_device: self.config.via_device,
            change_type: self.features.change_type,
            gateway_range: self.config.gateway_range,
        };
        let desired = Arc::new(desired(&Input {
            node: self.config.node,
            records: &grounds.records,
            underlay: &grounds.underlay,
            attachments: &grounds.attachments,
            withdrawn: &grounds.withdrawn,
            withdrawn_sealed: &grounds.withdrawn_sealed,
            sealed: grounds.sealed.as_ref(),
            path_mtu: &grounds.path_mtu,
            clear_path_mtu: &grounds.clear_path_mtu,
            ports: &grounds.ports,
            options: &options,
            ipvs: grounds.ipvs_link,
        }));
        self.wanted = Some((grounds, Arc::clone(&desired)));
        Ok(desired)
    }

    /// Whether a round that a timer asks for is worth its cost. It is if the kernel has told of a
    /// change. For what the kernel does not tell of (maps, pins, nft) a node pauses a second for
    /// each 50 tasks, so that an idle one costs about the same with any number of them.
    #[must_use]
    pub fn is_round_due(&self) -> bool {
        let pause = Duration::from_secs((self.leases.len() / TASKS_A_SECOND) as u64);
        self.seen.age() >= pause.min(PAUSE_MAX) || self.seen.has_news()
    }

    /// One round: computes what should be, observes, and applies the difference.
    ///
    /// Blocks its thread for some milliseconds of system calls.
    pub async fn round(&mut self) -> Report {
        blocking(|| self.round_now()).unwrap_or_else(Report::broken)
    }

    fn round_now(&mut self) -> Report {
        let mut report = self.round_once();
        // Programs are told by now that new ports are in use. Who came before that has its port.
        if !self.ports.unsure().is_empty()
            && let Ok(underlay) = self.underlay()
            && self.look_at_ports(&underlay)
        {
            self.round_again(&mut report);
        }
        if self.balance(&mut report) {
            self.round_again(&mut report);
        }
        report
    }

    fn round_again(&mut self, report: &mut Report) {
        let again = self.round_once();
        report.applied.extend(again.applied);
        report.healed += again.healed;
        (report.failures, report.gone) = (again.failures, again.gone);
    }

    fn round_once(&mut self) -> Report {
        self.host = None;
        let tasks = self.tasks();
        match self.desired_with(&tasks) {
            Ok(desired) => self.reconcile_now(desired, tasks),
            Err(message) => {
                let failures = vec![Failure { key: None, message }];
                Report { failures, gone: self.gone(&tasks), ..Report::default() }
            }
        }
    }

    /// Looks up who has the ports of which that is not known for sure. Whether one changed hands.
    fn look_at_ports(&mut self, underlay: &Underlay) -> bool {
        self.unseen = None;
        if self.ports.unsure().is_empty() {
            return false;
        }
        let programs = sockets::programs_at(self.ports.unsure(), &underlay.addresses);
        // Who binds a port that the maps have is told that it is in use.
        match programs.and_then(|programs| Ok((programs, answered(&self.bpf)?))) {
            Ok((programs, told)) => self.ports.settle(programs, &told),
            Err(error) => {
                self.unseen = Some(error.to_string());
                false
            }
        }
    }

    /// Brings the kernel to `desired`, continuing past failures.
    pub async fn reconcile(&mut self, desired: &Desired) -> Report {
        let reconcile = || {
            self.host = None;
            self.reconcile_now(Arc::new(desired.clone()), self.tasks())
        };
        blocking(reconcile).unwrap_or_else(Report::broken)
    }

    fn reconcile_now(&mut self, desired: Arc<Desired>, tasks: BTreeMap<NetnsId, Netns>) -> Report {
        let mut report = Report { gone: self.gone(&tasks), ..Report::default() };
        // What is done before the rest is even seen says nothing about that.
        let mut made = Vec::new();
        match self.bpf.pin_again() {
            Ok(pins) => {
                report.healed += pins.len();
                made.extend(pins.iter().map(|pin| format!("create pin {pin}")));
            }
            Err(error) => {
                let message = format!("cannot pin the maps: {error}");
                report.failures.push(Failure { key: None, message });
            }
        }
        for key in desired.objects.keys() {
            if let Key::Hook(hook) = key
                && let Err(error) = self.bpf.load_for(*hook)
            {
                report.failures.push(Failure { key: None, message: error.to_string() });
            }
        }
        // Where published ports answer on one link, programs have always been at the others.
        if !desired.objects.is_empty() && self.config.publish_on != PublishOn::Uplink {
            let guarded = self.bpf.guard_ports();
            self.unguarded = guarded.as_ref().err().map(ToString::to_string);
            let guards = guarded.unwrap_or_default();
            report.healed += if self.last.is_some() { guards.len() } else { 0 };
            made.extend(guards);
        }
        let reserved = self.reserve_ports(&desired);
        made.extend((reserved != Kept::Good).then(|| "change the reserved ports".to_owned()));
        report.healed += usize::from(reserved == Kept::Repaired && self.last.is_some());
        let host = self.host();
        let kernel = Kernel {
            home: &self.home,
            socket: &mut self.socket,
            bpf: &self.bpf,
            nft: &mut self.nft,
            seen: &mut self.seen,
        };
        let round = host.and_then(|host| observe(kernel, &host, tasks, &desired));
        let mut round = match round {
            Ok(round) => round,
            Err(error) => {
                let message = format!("cannot observe the kernel: {error}");
                report.failures.push(Failure { key: None, message });
                return report;
            }
        };
        report.applied = made;
        let plan = plan(&desired, &mut self.tables, &round.observed);
        for refusal in &plan.refusals {
            report.failures.push(Failure { key: None, message: refusal.to_string() });
        }
        let mut apply = Apply {
            home: &self.home,
            socket: &mut self.socket,
            bpf: &self.bpf,
            nft: &mut self.nft,
            round: &mut round,
        };
        let done = apply.all(&plan.ops, &mut report.failures);
        self.bpf.forget_loads(&plan.ops);
        self.changed(&plan.ops).into_iter().for_each(|task| self.seen.forget(task));
        if report.is_converged() {
            match self.bpf.forget_other_layouts() {
                Ok(pins) => report.applied.extend(pins.iter().map(|pin| format!("delete {pin}"))),
                Err(error) => {
                    let message = format!("cannot remove another layout's pins: {error}");
                    report.failures.push(Failure { key: None, message });
                }
            }
        }
        self.account(&plan.ops, &done, &desired, &mut report);
        let at_hook = |failure: &Failure| matches!(failure.key, Some(Key::Hook(_)));
        self.bpf.swapping &= report.failures.iter().any(at_hook);
        self.healed = self.healed.saturating_add(report.healed as u64);
        self.last = Some(desired);
        report
    }

    /// Has the kernel give no port at which the mesh answers to who asks for any.
    fn reserve_ports(&mut self, desired: &Arc<Desired>) -> Kept {
        if !self.last.as_ref().is_some_and(|last| Arc::ptr_eq(last, desired)) {
            let keys = desired.services.iter().flat_map(|service| &service.keys);
            let ports = keys.filter_map(|(key, target)| match key {
                SlotKey::Published(_, port) if target.answers != Answers::Nowhere => Some(*port),
                _ => None,
            });
            self.reserved.publish(ports.collect());
        }
        let kept = self.reserved.keep();
        self.unreserved = match &kept {
            Err(error) => Some(error.to_string()),
            Ok(_) if self.reserved.is_short() => Some(
                "the host needs the rest of net.ipv4.ip_local_port_range itself: publish fewer \
                 ports of that, or make it wider"
                    .to_owned(),
            ),
            Ok(_) => None,
        };
        kept.unwrap_or(Kept::Good)
    }

    /// Fills in what was done, and how much of it was repair.
    fn account(&self, ops: &[Op], done: &[Key], desired: &Desired, report: &mut Report) {
        let done: BTreeSet<&Key> = done.iter().collect();
        for op in ops.iter().filter(|op| done.contains(op.key())) {
            report.applied.push(op.to_string());
            let swapped = self.bpf.swapping && matches!(op.key(), Key::Hook(_));
            report.healed += usize::from(!swapped && self.was_wanted(op.key(), desired));
        }
    }

    /// Whether the last round wanted of this object what this one wants: then a change repairs.
    fn was_wanted(&self, key: &Key, desired: &Desired) -> bool {
        let Some(last) = &self.last else { return false };
        match (last.objects.get(key), desired.objects.get(key)) {
            (Some(before), Some(now)) => before == now,
            // Of a service, or nobody's; or left by what went by itself, as a task that ended.
            (None, None) => {
                let stays = |key: &Key| desired.objects.contains_key(key);
                last.services == desired.services && last.objects.keys().all(stays)
            }
            _ => false,
        }
    }

    /// Leases whose namespace is gone: it is none of these.
    fn gone(&self, tasks: &BTreeMap<NetnsId, Netns>) -> Vec<Lease> {
        self.leases.iter().filter(|lease| !tasks.contains_key(&lease.netns)).cloned().collect()
    }

    /// All counters, summed over CPUs.
    #[must_use]
    pub fn counters(&self) -> Vec<(Counter, u64)> {
        self.bpf.counters()
    }

    /// What the program of a hook does with a frame that comes in by a link: its action
    /// (`TC_ACT_*`). The frame goes nowhere, but maps and counters change. For tests, from a thread
    /// in the node's namespace.
    ///
    /// # Errors
    /// The kernel refuses: fewer than 14 bytes or more than a page, no such link, no right.
    pub fn test_run(&self, hook: Hook, ifindex: u32, frame: &[u8]) -> io::Result<i32> {
        Ok(self.test_rewrite(hook, ifindex, frame)?.0)
    }

    /// The same, with the frame as the program left it.
    ///
    /// # Errors
    /// As [`Engine::test_run`].
    pub fn test_rewrite(
        &self,
        hook: Hook,
        ifindex: u32,
        frame: &[u8],
    ) -> io::Result<(i32, Vec<u8>)> {
        self.bpf.test_run(hook, ifindex, frame)
    }

    /// Removes everything that is ours: links, routes, the nft table, attachments, pins; and turns
    /// forwarding off where we turned it on.
    pub async fn teardown(mut self) -> Report {
        blocking(|| self.teardown_now()).unwrap_or_else(Report::broken)
    }

    fn teardown_now(&mut self) -> Report {
        underlay::restore_settings(&mut self.socket);
        self.host = None;
        let mut report = self.reconcile_now(Arc::default(), self.tasks());
        if let Ok(underlay) = self.underlay() {
            // A filter of an earlier daemon is not known to be at this link.
            let uplink = Some(underlay.ifindex);
            for hook in [Hook::FromUplink, Hook::ToUplink] {
                let _ = self.bpf.detach(&mut self.socket, hook, uplink);
            }
        }
        self.remove_ipvs(&mut report);
        let reserved = match self.unreserved.take() {
            Some(why) => Err(io::Error::other(why)),
            None => self.reserved.remove(),
        };
        if let Err(error) = reserved {
            let message = format!("cannot give back reserved ports: {error}");
            report.failures.push(Failure { key: None, message });
        }
        let directory = versioned(&self.config.pin_dir);
        if let Err(error) = fs::remove_dir_all(&directory) {
            let message = format!("cannot remove {}: {error}", directory.display());
            report.failures.push(Failure { key: None, message });
        }
        // Another version's pins may be there; and the directory may be someone's mount point.
        let _ = fs::remove_dir(&self.config.pin_dir);
        report
    }
}

/// The published ports that the programs answer by what is pinned.
fn answered(bpf: &Bpf) -> io::Result<BTreeSet<PortKey>> {
    let entries = bpf.map(MapId::Published).dump(usize::from(u16::MAX) * 2)?;
    let none = codec::LinkTable::default();
    let ours = entries.into_iter().filter_map(|(key, value)| {
        match codec::decode(MapId::Published, &key, &value, &none) {
            (_, Value::Published { answers: Answers::Nowhere, .. }) => None,
            (Key::Published(protocol, port), Value::Published { .. }) => Some((protocol, port)),
            _ => None,
        }
    });
    Ok(ours.collect())
}

fn io(what: &str) -> impl FnOnce(io::Error) -> OpenError {
    let what = what.to_owned();
    move |source| OpenError::Io { what, source }
}

/// Runs system calls on a thread of their own, which may visit other namespaces; without holding
/// up other tasks, where the runtime knows how.
fn blocking<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
    use tokio::runtime::{Handle, RuntimeFlavor};
    let work = || on_thread(|| Ok(work()));
    match Handle::try_current().map(|handle| handle.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// CLOCK_MONOTONIC in nanoseconds, as BPF programs see it.
#[must_use]
pub fn monotonic_ns() -> u64 {
    let now = nix::time::clock_gettime(nix::time::ClockId::CLOCK_MONOTONIC);
    now.map_or(0, |now| {
        let seconds = u64::try_from(now.tv_sec()).unwrap_or(0);
        seconds * 1_000_000_000 + u64::try_from(now.tv_nsec()).unwrap_or(0)
    })
}
