//! The public interface of a lab: bringing it up, finding its machines, and running commands in
//! them. The submodules add the operations on a running lab.

mod lifecycle;
mod membership;
mod status;
mod underlay;

use std::{
    collections::BTreeMap,
    fs,
    net::{IpAddr, Ipv4Addr},
    path::Path,
    process::Command,
    thread,
};

use anyhow::{Context, Result, anyhow, bail, ensure};

pub use self::status::{NodeState, Row};
pub use crate::record::UpOptions;
use crate::{
    cluster,
    faults::Faults,
    host::{self, DirLock, Places},
    http, links, machine, preflight, provider,
    record::Record,
    registry,
    shape::{Layout, Shape, Shapes},
    topology::{Family, LabName, Member, Topology},
};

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

    /// Like [`Self::up`], but `shapes` may put nodes behind the router, a VPN or NAT instead of on
    /// the common switch.
    ///
    /// # Errors
    /// As [`Self::up`]. It also fails if `shapes` names an unknown node, or puts a manager where
    /// some node cannot reach it.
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
        let Some(_lock) = DirLock::try_lock(&places.run)? else {
            bail!("another `meshctl lab` is working on lab {name}; try again when it is done");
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
            "there is no lab {name}; `meshctl lab up --name {name}` creates it"
        );
        let record = Record::read(&places)?;
        Ok(Self { name: name.clone(), places, record })
    }

    fn build(&self, registry: bool, progress: &dyn Fn(&str)) -> Result<()> {
        let Topology { mtu, families, .. } = self.record.topology;
        host::prepare_mounts()?;
        fs::create_dir_all(&self.places.state)
            .with_context(|| format!("create {}", self.places.state.display()))?;
        let members = self.members();
        in_parallel(&members, |m| {
            machine::boot(&self.record.meshctl, &self.name, &self.places, &m.name)
        })?;
        progress(&format!("{} machines: {}", members.len(), names(&members)));

        let router = machine::open_netns(&self.name, "router")?;
        links::set_up_router(&router, families)?;
        // Connect the client machine first. Connecting a node that is on a VPN also adds the client
        // to that VPN, so the client's network must already be set up.
        let (client, nodes) = (self.member("client")?, self.nodes());
        for member in std::iter::once(&client).chain(&nodes) {
            self.connect(member)?;
        }
        let subnet = |family, text| if families.has(family) { text } else { "" };
        let v4 = subnet(Family::Ipv4, "192.0.2.0/24, ");
        progress(&format!("underlay {v4}{}MTU {mtu}", subnet(Family::Ipv6, "2001:db8:1::/64, ")));
        for (name, _) in self.record.layout.shaped() {
            let (shape, public) = (self.shape(name)?, self.node(name)?.address);
            let local = self.local_address(name)?;
            let behind = if local == public { String::new() } else { format!(" behind {public}") };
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
        provider::connect(&self.name, &self.places, &self.current_record(), member)
    }

    /// Forms a cluster of all nodes, and waits until they are Ready.
    ///
    /// # Errors
    /// When a node is already in a cluster, or does not come up.
    pub fn form_cluster(&self, progress: &dyn Fn(&str)) -> Result<()> {
        let nodes = self.nodes();
        let (first, others) = nodes.split_first().context("a lab has at least one manager")?;
        let record = self.current_record();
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

    /// The topology that the lab was created with.
    #[must_use]
    pub fn topology(&self) -> Topology {
        self.record.topology
    }

    /// Rereads `lab.json`, because another process may have added or removed nodes.
    fn current_record(&self) -> Record {
        Record::read(&self.places).unwrap_or_else(|_| self.record.clone())
    }

    /// The lab's current machines.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        self.current_record().members()
    }

    /// The machines that run a daemon.
    #[must_use]
    pub fn nodes(&self) -> Vec<Member> {
        self.current_record().nodes().collect()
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

    /// Looks up a node (a machine that runs a daemon) by name.
    ///
    /// # Errors
    /// When the lab has no such machine, or the machine is the client or the router.
    pub fn node(&self, name: &str) -> Result<Member> {
        let member = self.member(name)?;
        ensure!(member.role.is_node(), "{name} is not a node of the cluster: it runs no daemon");
        Ok(member)
    }

    /// How a node is attached to the underlay.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn shape(&self, node: &str) -> Result<Shape> {
        Ok(self.current_record().layout.shape(&self.node(node)?.name))
    }

    /// The address that is configured on a node's interface. Behind NAT, this is its private
    /// address.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn local_address(&self, node: &str) -> Result<Ipv4Addr> {
        Ok(self.current_record().layout.local_address(&self.node(node)?))
    }

    /// The addresses at which other machines reach a machine's primary interface, one for each IP
    /// version that the lab uses.
    #[must_use]
    pub fn addresses(&self, member: &Member) -> Vec<IpAddr> {
        self.record.topology.families.select((member.address, member.address6)).collect()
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
        links::on_thread_in(&netns, work)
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
        links::on_thread_in(&netns, work)
    }

    /// The `meshctl` binary that runs as the init process of this lab's machines.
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
