//! The public interface of a lab: bringing it up, listing its machines, and controlling its daemons
//! and links.

use std::{
    collections::BTreeMap,
    fs,
    io::Write,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    path::{Path, PathBuf},
    process::Command,
    thread,
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use mesh_types::whole;
use serde::{Deserialize, Serialize};

use crate::{
    capture, cluster, daemon,
    daemon::DaemonSignal,
    faults::{Faults, Impairment, Partition},
    host::{self, DirLock, Places},
    http, init, machine, preflight, provider, registry,
    shape::{Layout, Place, Shape, Shapes, SiteId},
    site,
    topology::{self, Family, LabName, MANAGERS_MAX, Member, Role, Topology, WORKERS_MAX},
    wire,
};

/// The options of `lab up`.
#[derive(Debug, Clone)]
pub struct UpOptions {
    /// How many machines, and the underlay's MTU.
    pub topology: Topology,
    /// Whether to form a cluster, or leave that to the user.
    pub cluster: bool,
    /// The `meshctl` that runs the machines. `meshd` must be in the same directory.
    pub meshctl: PathBuf,
    /// Arguments added to every daemon's own.
    pub meshd_args: Vec<String>,
    /// Whether the nodes have a registry, which is their mirror for docker.io.
    pub registry: bool,
}

/// The persisted description of a lab. Everything else is found by name.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) topology: Topology,
    pub(crate) meshctl: PathBuf,
    pub(crate) meshd: PathBuf,
    /// The nodes that run a different `meshd`, each with its path.
    #[serde(default)]
    pub(crate) other_meshds: BTreeMap<String, PathBuf>,
    pub(crate) meshd_args: Vec<String>,
    /// Extra daemon arguments of individual nodes.
    #[serde(default)]
    pub(crate) node_args: BTreeMap<String, Vec<String>>,
    /// The names of the current nodes.
    nodes: Vec<String>,
    #[serde(default)]
    pub(crate) faults: Faults,
    #[serde(default)]
    pub(crate) layout: Layout,
}

impl Record {
    pub(crate) fn nodes(&self) -> impl Iterator<Item = Member> {
        self.nodes.iter().filter_map(|name| self.layout.node(name))
    }

    pub(crate) fn members(&self) -> Vec<Member> {
        self.nodes().chain(topology::outside()).collect()
    }

    pub(crate) fn read(places: &Places) -> Result<Self> {
        let path = places.record();
        let text = fs::read(&path).with_context(|| format!("read {}", path.display()))?;
        serde_json::from_slice(&text).with_context(|| format!("understand {}", path.display()))
    }

    fn write(&self, places: &Places) -> Result<()> {
        host::write_whole(&places.record(), &serde_json::to_string_pretty(self)?)
    }
}

/// The state of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// The daemon is running. For the client and the router, the machine is up.
    Running,
    /// The machine is up, its daemon is not.
    Stopped,
    /// The machine itself is gone.
    Crashed,
}

impl NodeState {
    /// The state as `lab ps` prints it.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Stopped => "stopped",
            Self::Crashed => "crashed",
        }
    }
}

/// One machine in `lab ps`; the field names are a contract.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    /// Its name and hostname.
    pub name: String,
    /// Its role in the lab.
    pub role: Role,
    /// The IPv4 address at which others see it; `0.0.0.0` in a lab without IPv4.
    pub address: Ipv4Addr,
    /// IPv6 address; `::` for a node that is not flat, and in a lab without IPv6.
    pub address6: Ipv6Addr,
    /// Its network namespace.
    pub netns: String,
    /// The daemon's pid, if it is running. The client and the router have none.
    pub pid: Option<i32>,
    /// Its current state.
    pub state: NodeState,
    /// The API's socket; none for client and router.
    pub socket: Option<PathBuf>,
    /// The daemon's state directory; none for client and router.
    pub state_dir: Option<PathBuf>,
}

/// A lab that is up, or partly so.
#[derive(Debug, Clone)]
pub struct Lab {
    name: LabName,
    places: Places,
    record: Record,
}

impl Lab {
    /// Builds a lab and waits until its nodes are Ready. Calls `progress` after each step.
    ///
    /// A lab that fails to come up is left in place so that its logs can be read; `down` removes
    /// it.
    ///
    /// # Errors
    /// Fails without changing anything if the caller is not root, the host lacks a requirement, or
    /// the name is taken. A later error names the failed step and quotes the end of the daemon's
    /// log.
    pub fn up(name: &LabName, options: UpOptions, progress: &dyn Fn(&str)) -> Result<Self> {
        Self::up_shaped(name, options, &Shapes::default(), progress)
    }

    /// Like [`Self::up`], but nodes may have shapes other than flat.
    ///
    /// # Errors
    /// Also when the shapes name an unknown node, or put a manager where a node cannot call it.
    pub fn up_shaped(
        name: &LabName,
        options: UpOptions,
        shapes: &Shapes,
        progress: &dyn Fn(&str),
    ) -> Result<Self> {
        let UpOptions { topology, cluster, meshctl, mut meshd_args, registry } = options;
        topology.check()?;
        let layout = Layout::new(&topology, shapes)?;
        if cluster {
            layout.check_managers(&topology.nodes().collect::<Vec<_>>())?;
        }
        let meshd = meshctl.with_file_name("meshd");
        preflight::check(&meshd, &layout)?;
        if registry {
            ensure!(
                topology.families.has(Family::Ipv4),
                "--registry needs IPv4, which this lab would lack: use --families dual-stack \
                 with --underlay ipv6. Nothing was changed"
            );
            registry::check()?;
            meshd_args.extend(registry::meshd_args());
        }
        let places = Places::of(name)?;
        ensure!(
            !places.record().exists(),
            "lab {name} exists already; `meshctl lab ps --name {name}` shows it, `meshctl lab \
             down --name {name}` removes it"
        );
        let Some(_lock) = DirLock::try_now(&places.run)? else {
            bail!("another `meshctl lab` is at work on lab {name}; try again when it is done");
        };
        let nodes = topology.nodes().map(|node| node.name).collect();
        let faults = Faults::default();
        let (other_meshds, node_args) = (BTreeMap::new(), BTreeMap::new());
        let record = Record {
            topology,
            meshctl,
            meshd,
            other_meshds,
            meshd_args,
            node_args,
            nodes,
            faults,
            layout,
        };
        record.write(&places)?;
        let lab = Self { name: name.clone(), places, record };
        lab.build(registry, progress)?;
        if cluster {
            lab.form_cluster(progress)?;
        }
        Ok(lab)
    }

    /// Opens an existing lab.
    ///
    /// # Errors
    /// When no lab has that name.
    pub fn open(name: &LabName) -> Result<Self> {
        let places = Places::of(name)?;
        ensure!(
            places.record().exists(),
            "there is no lab {name}; `meshctl lab up --name {name}` makes it"
        );
        let record = Record::read(&places)?;
        Ok(Self { name: name.clone(), places, record })
    }

    fn build(&self, registry: bool, progress: &dyn Fn(&str)) -> Result<()> {
        let Topology { mtu, families, .. } = self.record.topology;
        host::prepare_mounts()?;
        fs::create_dir_all(&self.places.state)
            .with_context(|| format!("make {}", self.places.state.display()))?;
        let members = self.members();
        in_parallel(&members, |m| {
            machine::boot(&self.record.meshctl, &self.name, &self.places, &m.name)
        })?;
        progress(&format!("{} machines: {}", members.len(), names(&members)));

        let router = machine::open_netns(&self.name, "router")?;
        wire::set_up_router(&router, families)?;
        // Connect the client first, because connecting a VPN node also puts the client on the VPN.
        let (client, nodes) = (self.member("client")?, self.nodes());
        for member in std::iter::once(&client).chain(&nodes) {
            self.connect(member)?;
        }
        let subnet = |family, text| if families.has(family) { text } else { "" };
        let v4 = subnet(Family::Ipv4, "192.0.2.0/24, ");
        progress(&format!("underlay {v4}{}MTU {mtu}", subnet(Family::Ipv6, "2001:db8:1::/64, ")));
        for (name, _) in self.record.layout.shaped() {
            let (shape, seen) = (self.shape(name)?, self.node(name)?.address);
            let local = self.local_address(name)?;
            let behind = if local == seen { String::new() } else { format!(" behind {seen}") };
            progress(&format!("{name}: {shape}, {local}{behind}"));
        }

        if registry {
            registry::start(self)?;
            progress(&format!("registry http://{}", registry::address()));
        }
        in_parallel(&nodes, |node| self.start_daemon(node, &[]))?;
        progress(&format!("{} daemons answer", nodes.len()));
        Ok(())
    }

    fn connect(&self, member: &Member) -> Result<()> {
        provider::connect(&self.name, &self.places, &self.record_now(), member)
    }

    fn start_daemon(&self, node: &Member, extra: &[&str]) -> Result<()> {
        let state_dir = self.places.state_dir(&node.name);
        fs::create_dir_all(&state_dir).with_context(|| format!("make {}", state_dir.display()))?;
        daemon::spawn(&self.record, &self.name, &self.places, &node.name, extra)?;
        daemon::wait_until_up(&self.places, &node.name)
    }

    /// Forms a cluster of all nodes, and waits until they are Ready.
    ///
    /// # Errors
    /// When a node is already in a cluster, or does not come up.
    pub fn form_cluster(&self, progress: &dyn Fn(&str)) -> Result<()> {
        let nodes = self.nodes();
        let (first, others) = nodes.split_first().context("a lab has at least one manager")?;
        let record = self.record_now();
        cluster::init(&self.places, &record, first)?;
        progress(&format!("cluster on {}", first.name));
        cluster::join(&self.places, &record, first, others)?;
        if !others.is_empty() {
            progress(&format!("joined: {}", names(others)));
        }
        cluster::wait_until_ready(&self.places, first, &nodes)?;
        progress(&format!("{} nodes Ready", nodes.len()));
        Ok(())
    }

    /// The lab's name.
    #[must_use]
    pub fn name(&self) -> &LabName {
        &self.name
    }

    /// The lab's directories.
    #[must_use]
    pub fn places(&self) -> &Places {
        &self.places
    }

    /// The size it was built with.
    #[must_use]
    pub fn topology(&self) -> Topology {
        self.record.topology
    }

    /// Rereads the record, because another process may have added or removed nodes.
    fn record_now(&self) -> Record {
        Record::read(&self.places).unwrap_or_else(|_| self.record.clone())
    }

    /// The lab's current machines.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        self.record_now().members()
    }

    /// The machines that run a daemon.
    #[must_use]
    pub fn nodes(&self) -> Vec<Member> {
        self.record_now().nodes().collect()
    }

    /// A machine by name.
    ///
    /// # Errors
    /// When the lab has no such machine.
    pub fn member(&self, name: &str) -> Result<Member> {
        let members = self.members();
        let list = names(&members);
        members
            .into_iter()
            .find(|m| m.name == name)
            .ok_or_else(|| anyhow!("lab {} has no machine {name:?}; it has {list}", self.name))
    }

    /// A machine with a daemon, by name.
    ///
    /// # Errors
    /// When the lab has no such node, or it is client or router.
    pub fn node(&self, name: &str) -> Result<Member> {
        let member = self.member(name)?;
        ensure!(member.role.is_node(), "{name} is no node of the cluster: it runs no daemon");
        Ok(member)
    }

    /// A node's shape.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn shape(&self, node: &str) -> Result<Shape> {
        Ok(self.record_now().layout.shape(&self.node(node)?.name))
    }

    /// The address on a node's own link: the private one, if it is behind NAT.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn local_address(&self, node: &str) -> Result<Ipv4Addr> {
        Ok(self.record_now().layout.local_address(&self.node(node)?))
    }

    /// The addresses at which others reach a machine's first link, one of each family that it has.
    #[must_use]
    pub fn addresses(&self, member: &Member) -> Vec<IpAddr> {
        self.record.topology.families.select((member.address, member.address6)).collect()
    }

    /// Returns the rows of `lab ps`, one for each machine.
    #[must_use]
    pub fn ps(&self) -> Vec<Row> {
        self.members().into_iter().map(|member| self.row(member)).collect()
    }

    fn row(&self, member: Member) -> Row {
        let Member { name, role, address, address6 } = member;
        let has = |family| self.record.topology.families.has(family);
        let address = if has(Family::Ipv4) { address } else { Ipv4Addr::UNSPECIFIED };
        let address6 = if has(Family::Ipv6) { address6 } else { Ipv6Addr::UNSPECIFIED };
        let node = role.is_node();
        let pid = if node { daemon::pid(&self.places, &name) } else { None };
        let state = match machine::init_pid(&self.places, &name) {
            None => NodeState::Crashed,
            Some(_) if node && pid.is_none() => NodeState::Stopped,
            Some(_) => NodeState::Running,
        };
        Row {
            netns: self.name.netns(&name),
            socket: node.then(|| self.places.socket(&name)),
            state_dir: node.then(|| self.places.state_dir(&name)),
            pid: pid.map(nix::unistd::Pid::as_raw),
            name,
            role,
            address,
            address6,
            state,
        }
    }

    /// Sends a request to a node's API.
    ///
    /// # Errors
    /// As [`http::call`].
    pub fn call(
        &self,
        node: &str,
        method: &str,
        path: &str,
        body: Option<&serde_json::Value>,
    ) -> Result<serde_json::Value> {
        http::call(&self.places.socket(node), method, path, body)
    }

    /// A command that runs in a machine, as `meshctl lab exec` does.
    #[must_use]
    pub fn exec(&self, member: &str, command: &[&str]) -> Command {
        let mut exec = Command::new(&self.record.meshctl);
        exec.args(["lab", "--name", self.name.as_str(), "exec", member, "--"]).args(command);
        exec
    }

    /// Runs `work` on a thread inside a machine's network namespace, so that its sockets belong to
    /// that machine.
    ///
    /// # Errors
    /// When the machine does not exist or is down, or `work` fails.
    pub fn inside<T: Send>(
        &self,
        member: &str,
        work: impl FnOnce() -> Result<T> + Send,
    ) -> Result<T> {
        let netns = machine::open_netns(&self.name, &self.member(member)?.name)?;
        wire::on_thread_in(&netns, work)
    }

    /// Runs `work` on a thread inside the network namespace at `path`, such as a task's.
    ///
    /// # Errors
    /// When the namespace does not exist, or `work` fails.
    pub fn inside_netns<T: Send>(
        path: &Path,
        work: impl FnOnce() -> Result<T> + Send,
    ) -> Result<T> {
        let netns = fs::File::open(path).with_context(|| format!("open {}", path.display()))?;
        wire::on_thread_in(&netns, work)
    }

    /// The command line of a node's daemon, to be executed in its machine.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn daemon_command(&self, node: &str, extra: &[String]) -> Result<Command> {
        let mut meshd = daemon::command(&self.record, &self.places, &self.node(node)?, extra);
        // All nodes share `/run/netns`, so each needs its own name for its IPVS namespace.
        meshd.env("MESH_IPVS_NETNS", self.name.ipvs_netns(node));
        Ok(meshd)
    }

    /// Stops a node's daemon if it is running, and starts it with `extra_args` for this start only.
    ///
    /// # Errors
    /// When there is no such node, its machine is down, or the daemon does not answer in time.
    pub fn restart_daemon_with(&self, node: &str, extra_args: &[&str]) -> Result<()> {
        let node = self.node(node)?;
        let _lock = DirLock::wait(&self.places.run)?;
        self.must_be_up(&node)?;
        daemon::end(&self.places, &node.name, DaemonSignal::Stop)?;
        self.start_daemon(&node, extra_args)
    }

    /// Stops a node's daemon if it is running, and starts another `meshd` in its place. Later
    /// starts use that program too, but `extra_args` apply to this start only.
    ///
    /// # Errors
    /// As [`Self::restart_daemon_with`].
    pub fn replace_daemon(&self, node: &str, meshd: &Path, extra_args: &[&str]) -> Result<()> {
        let node = self.node(node)?;
        let _lock = DirLock::wait(&self.places.run)?;
        self.must_be_up(&node)?;
        daemon::end(&self.places, &node.name, DaemonSignal::Stop)?;
        let mut record = Record::read(&self.places)?;
        record.other_meshds.insert(node.name.clone(), meshd.to_owned());
        record.write(&self.places)?;
        self.start_daemon(&node, extra_args)
    }

    fn must_be_up(&self, node: &Member) -> Result<()> {
        let Member { name, .. } = node;
        ensure!(
            machine::init_pid(&self.places, name).is_some(),
            "{name} is down; `meshctl lab node {name} start` brings it back"
        );
        Ok(())
    }

    /// Stops or kills a node's daemon. Its tasks keep running.
    ///
    /// # Errors
    /// When there is no such node, or the daemon does not end in time.
    pub fn end_daemon(&self, node: &str, how: DaemonSignal) -> Result<()> {
        let node = self.node(node)?;
        let _lock = DirLock::wait(&self.places.run)?;
        daemon::end(&self.places, &node.name, how)
    }

    /// Starts a node's daemon unless it is running. Boots the machine first if it has crashed.
    ///
    /// # Errors
    /// When there is no such node, or the daemon does not answer in time.
    pub fn start(&self, node: &str) -> Result<()> {
        let node = self.node(node)?;
        let _lock = DirLock::wait(&self.places.run)?;
        if machine::init_pid(&self.places, &node.name).is_none() {
            self.clear_machine(&node)?;
            machine::boot(&self.record.meshctl, &self.name, &self.places, &node.name)?;
            self.connect(&node)?;
            let Record { faults, layout, .. } = self.record_now();
            faults.impair_link(&self.name, &layout, &node.name)?;
            self.start_delay(&faults, &node.name)?;
        }
        if daemon::pid(&self.places, &node.name).is_none() {
            self.start_daemon(&node, &[])?;
        }
        Ok(())
    }

    /// Simulates the crash of a machine. Only its disk, the state directory, survives.
    ///
    /// # Errors
    /// When there is no such node, or one of its resources cannot be removed.
    pub fn crash(&self, node: &str) -> Result<()> {
        let node = self.node(node)?;
        let _lock = DirLock::wait(&self.places.run)?;
        self.clear_machine(&node)
    }

    /// Removes a machine, starting with its link, so that no packet gets out while its processes
    /// die.
    fn clear_machine(&self, node: &Member) -> Result<()> {
        if host::netns_path(&self.name.netns(&node.name)).exists() {
            let place = self.place(node);
            let far_end = machine::open_netns(&self.name, &place.far_end())?;
            if let Err(e) = wire::remove_port(&far_end, &node.name, place == Place::Flat) {
                // If the node had already crashed, its link is gone, which is no error.
                ensure!(machine::init_pid(&self.places, &node.name).is_none(), "{}", whole(&e));
            }
        }
        crate::down::remove_machine(&self.name, &self.places, &node.name)?;
        let socket = self.places.socket(&node.name);
        match fs::remove_file(&socket) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                Err(e).with_context(|| format!("remove {}", socket.display()))
            }
            _ => Ok(()),
        }
    }

    /// Cuts or restores a node's underlay link.
    ///
    /// # Errors
    /// When there is no such node, or its machine is down.
    pub fn set_link(&self, node: &str, up: bool) -> Result<()> {
        let node = self.node(node)?;
        let _lock = DirLock::wait(&self.places.run)?;
        self.must_be_up(&node)?;
        let far_end = machine::open_netns(&self.name, &self.place(&node).far_end())?;
        wire::set_port(&far_end, &node.name, up)
    }

    fn place(&self, node: &Member) -> Place {
        self.record_now().layout.place(&node.name)
    }

    /// Makes the router of a node's home forget its flows, as a restart would. The next packet of
    /// each flow leaves from another port.
    ///
    /// # Errors
    /// When there is no such node, or it is in no home.
    pub fn forget_ports(&self, node: &str) -> Result<()> {
        let _lock = DirLock::wait(&self.places.run)?;
        site::forget_flows(&self.name, self.home_of(node)?)
    }

    /// Gives the router of a node's home another public address, and returns that. Nothing answers
    /// at the old one. A second change goes back to the first address, with other ports.
    ///
    /// # Errors
    /// As [`Self::forget_ports`].
    pub fn change_public_address(&self, node: &str) -> Result<Ipv4Addr> {
        let _lock = DirLock::wait(&self.places.run)?;
        let home = self.home_of(node)?;
        let mut record = Record::read(&self.places)?;
        let (old, new) = record.layout.renumber(home)?;
        site::translate(&self.name, &record.layout, home)?;
        site::release(&self.name, home, old)?;
        site::forget_flows(&self.name, home)?;
        self.apply_faults(&record)?;
        init::update_hosts(&self.places, &record)?;
        Ok(new)
    }

    fn home_of(&self, node: &str) -> Result<SiteId> {
        let shape = self.shape(node)?;
        let home = self.record_now().layout.home_of(node);
        home.with_context(|| format!("{node} has the shape {shape}: only a home has such a router"))
    }

    /// Splits the underlay into groups of machines that cannot reach each other, replacing any
    /// earlier partition. With `one_way`, only packets from the first group to the others are
    /// dropped. A machine in no group is not affected. The client is behind the router, so cutting
    /// off the router cuts off the client too.
    ///
    /// # Errors
    /// Fails without changing anything if there are fewer than two groups, or a name is unknown or
    /// repeated.
    pub fn partition(&self, groups: &[Vec<String>], one_way: bool) -> Result<()> {
        let _lock = DirLock::wait(&self.places.run)?;
        let mut record = Record::read(&self.places)?;
        record.faults.partition = Some(Partition::new(groups, one_way, &record.members())?);
        self.apply_faults(&record)
    }

    /// Ends the partition, if there is one. Impaired links stay impaired.
    ///
    /// # Errors
    /// When the drop rules cannot be updated.
    pub fn heal(&self) -> Result<()> {
        let _lock = DirLock::wait(&self.places.run)?;
        let mut record = Record::read(&self.places)?;
        record.faults.partition = None;
        self.apply_faults(&record)
    }

    /// Installs the record's drop rules, and persists the record.
    fn apply_faults(&self, record: &Record) -> Result<()> {
        record.faults.apply(&self.name, &record.layout)?;
        record.write(&self.places)
    }

    /// Impairs a node's link, replacing any earlier impairment.
    ///
    /// # Errors
    /// Fails without changing anything if the node does not exist or is down, or the host cannot
    /// apply the impairment.
    pub fn impair(&self, node: &str, impairment: Impairment) -> Result<()> {
        let node = self.node(node)?;
        impairment.check()?;
        let _lock = DirLock::wait(&self.places.run)?;
        self.must_be_up(&node)?;
        let mut record = Record::read(&self.places)?;
        record.faults.impaired.insert(node.name.clone(), impairment);
        record.faults.impair_link(&self.name, &record.layout, &node.name)?;
        self.apply_faults(&record)?;
        self.start_delay(&record.faults, &node.name)
    }

    /// Starts the process that delays a node's link, if it needs one. It reads the lab's record.
    fn start_delay(&self, faults: &Faults, node: &str) -> Result<()> {
        if faults.impaired.get(node).is_some_and(Impairment::needs_process) {
            machine::start_helper(&self.record.meshctl, &self.name, &self.places, "delay", node)?;
        }
        Ok(())
    }

    /// Removes the impairment of a node's link.
    ///
    /// # Errors
    /// When there is no such node, or its machine is down.
    pub fn clear(&self, node: &str) -> Result<()> {
        let node = self.node(node)?;
        let _lock = DirLock::wait(&self.places.run)?;
        self.must_be_up(&node)?;
        let mut record = Record::read(&self.places)?;
        record.faults.clear_link(&self.name, &record.layout, &node.name)?;
        self.apply_faults(&record)
    }

    /// Writes the packets of a node's underlay link to `out` as pcap, until `stop` is readable.
    ///
    /// # Errors
    /// When there is no such node, its machine is down, or writing to `out` fails.
    pub fn capture(
        &self,
        node: &str,
        out: &mut (dyn Write + Send),
        stop: std::os::fd::BorrowedFd<'_>,
    ) -> Result<()> {
        let node = self.node(node)?;
        self.must_be_up(&node)?;
        let netns = machine::open_netns(&self.name, &node.name)?;
        let place = self.place(&node);
        let link_type = if place == Place::Vpn { capture::RAW } else { capture::ETHERNET };
        wire::on_thread_in(&netns, || capture::run(place.link(), link_type, out, stop))
            .with_context(|| format!("capture on {}", node.name))
    }

    /// Adds a node under the first free name. If the lab has a cluster, joins the node to it and
    /// waits until the node is Ready.
    ///
    /// # Errors
    /// When the lab is full, the cluster has no majority, or the node does not come up.
    pub fn add_node(&self, role: Role, meshd_args: Vec<String>) -> Result<Member> {
        self.add_shaped_node(role, &Shape::Flat, meshd_args)
    }

    /// As [`Self::add_node`], with a node of any shape.
    ///
    /// # Errors
    /// Also when this machine or the lab's underlay cannot give a node that shape.
    pub fn add_shaped_node(
        &self,
        role: Role,
        shape: &Shape,
        meshd_args: Vec<String>,
    ) -> Result<Member> {
        let (letter, max) = match role {
            Role::Manager => ('m', MANAGERS_MAX),
            Role::Worker => ('w', WORKERS_MAX),
            Role::Client | Role::Router => bail!("a lab has one client and one router"),
        };
        let _lock = DirLock::wait(&self.places.run)?;
        let mut record = Record::read(&self.places)?;
        let others: Vec<_> = record.nodes().collect();
        let free = (1..=max).map(|number| format!("{letter}{number}"));
        let node = free
            .filter(|name| !record.nodes.contains(name))
            .filter_map(|name| Member::named(&name))
            .find(|node| !record.layout.holds_number_of(node))
            .with_context(|| format!("lab {} has {max} {letter}s, and takes no more", self.name))?;
        record.layout.add(&node, shape, record.topology.underlay)?;
        let node = record.layout.node(&node.name).unwrap_or(node);
        if *shape != Shape::Flat {
            preflight::check(&record.meshd, &record.layout)?;
        }
        let in_cluster = others.iter().any(|other| cluster::is_in_one(&self.places, other));
        let manager = cluster::find_manager(&self.places, &others);
        ensure!(
            manager.is_some() || !in_cluster,
            "no manager of lab {} has a majority behind it, so nobody can join. Nothing was changed",
            self.name
        );
        record.nodes.push(node.name.clone());
        record.node_args.insert(node.name.clone(), meshd_args);
        record.nodes.sort_by_key(|name| Member::named(name).map(|node| node.address));
        record.write(&self.places)?;
        init::update_hosts(&self.places, &record)?;
        machine::boot(&self.record.meshctl, &self.name, &self.places, &node.name)?;
        self.connect(&node)?;
        self.start_daemon(&node, &[])?;
        if let Some(manager) = manager {
            cluster::join(&self.places, &record, manager, std::slice::from_ref(&node))?;
            cluster::wait_until_ready(&self.places, manager, std::slice::from_ref(&node))?;
        }
        Ok(node)
    }

    /// Removes a node from the cluster, and then deletes its machine, state and logs.
    ///
    /// # Errors
    /// Fails without changing anything if the node does not exist, is the last manager, or no other
    /// manager can remove it. Fails later if the node does not leave, or a resource cannot be
    /// removed.
    pub fn remove_node(&self, node: &str) -> Result<()> {
        let node = self.node(node)?;
        let _lock = DirLock::wait(&self.places.run)?;
        let mut record = Record::read(&self.places)?;
        let others: Vec<_> = record.nodes().filter(|other| *other != node).collect();
        ensure!(
            others.iter().any(|other| other.role == Role::Manager),
            "{} is the last manager of lab {}; `meshctl lab down` removes the whole lab",
            node.name,
            self.name
        );
        let in_cluster = std::iter::once(&node).chain(&others);
        if in_cluster.into_iter().any(|one| cluster::is_in_one(&self.places, one)) {
            let manager = cluster::find_manager(&self.places, &others).with_context(|| {
                format!("no other manager can remove {}. Nothing was changed", node.name)
            })?;
            let runs = cluster::is_in_one(&self.places, &node);
            cluster::remove(&self.places, manager, &node, runs)?;
        }
        self.clear_machine(&node)?;
        let state = self.places.state_dir(&node.name);
        if state.exists() {
            fs::remove_dir_all(&state).with_context(|| format!("remove {}", state.display()))?;
        }
        for dir in [&self.places.run, &self.places.state] {
            let prefix = format!("{}.", node.name);
            for file in host::list(dir)?.iter().filter(|file| file.starts_with(&prefix)) {
                let path = dir.join(file);
                fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))?;
            }
        }
        record.nodes.retain(|name| *name != node.name);
        record.node_args.remove(&node.name);
        record.faults.forget(&node.name);
        provider::disconnect(&self.name, &self.places, &mut record.layout, &node)?;
        self.apply_faults(&record)?;
        init::update_hosts(&self.places, &record)
    }

    /// The `meshctl` that runs this lab's machines.
    #[must_use]
    pub fn meshctl(&self) -> &Path {
        &self.record.meshctl
    }
}

fn names(members: &[Member]) -> String {
    members.iter().map(|m| m.name.as_str()).collect::<Vec<_>>().join(", ")
}

/// Runs `work` for all members in parallel, and returns the first error.
fn in_parallel(members: &[Member], work: impl Fn(&Member) -> Result<()> + Sync) -> Result<()> {
    thread::scope(|scope| {
        let workers: Vec<_> = members.iter().map(|m| scope.spawn(|| work(m))).collect();
        workers.into_iter().try_for_each(|w| w.join().map_err(|_| anyhow!("a step panicked"))?)
    })
}
