//! The IO side of [`mesh_local::networks`]: stores the local networks, gives their records to the
//! engine, asks the managers for overlay leases, and records the events.

mod api;
pub(crate) mod files;

use std::{
    collections::BTreeSet,
    io,
    net::{SocketAddr, TcpListener, UdpSocket},
    path::PathBuf,
    sync::Arc,
};

use ipnetwork::IpNetwork;
use mesh_local::networks::{
    self as local, Holder, Join, Leased, NetworkError, NetworkRequest, Spec, Surroundings,
};
use mesh_server::node_api::events::LocalEvents;
use mesh_types::{NetworkId, NodeId, Protocol, TaskId, record::RecordSet};
use parking_lot::{Mutex, MutexGuard};

use self::files::Files;
use super::overlays;
use crate::{
    installation::Switch,
    node::{
        base::clock::wall_ms,
        network::host_networks,
        workloads::{
            attachments::{Attached, state_file},
            engine::Engine,
        },
    },
    options::Options,
};

/// The subdirectory of the state directory, with one file for each network that a user created.
pub(crate) const DIR: &str = "networks";

/// The local networks, and the leases of standalone containers on all networks.
pub(crate) struct Networks {
    state: Mutex<local::Networks>,
    /// Held while a network is created or removed. It is a separate lock, so that leasing addresses
    /// does not wait for those disk writes.
    writing: Mutex<()>,
    files: Files,
    /// The containers that keep their leases between two runs: see [`Self::keep`].
    kept: Mutex<BTreeSet<TaskId>>,
    state_dir: PathBuf,
    pub(super) engine: Arc<Engine>,
    events: Arc<LocalEvents>,
}

impl Networks {
    /// Reads the local networks, and gives their records to the node's engine. `held` lists the
    /// leases that the containers already have.
    pub(super) fn open(
        options: &Options,
        engine: Arc<Engine>,
        events: Arc<LocalEvents>,
        held: Vec<(TaskId, Leased)>,
    ) -> Arc<Self> {
        let state_dir = options.state_dir.clone();
        let files = Files(state_dir.join(DIR));
        let stored = files.load();
        let pools = options.local_addr_pools.clone().unwrap_or_default();
        let mut state =
            local::Networks::restore(pools, stored, held, rand::random(), &Host::observe(&engine));
        state.publish_ipv6 = options.container_ports_ipv6 == Switch::On;
        engine.set_local_records(state.records());
        let (state, writing, kept) = (Mutex::new(state), Mutex::default(), Mutex::default());
        Arc::new(Self { state, writing, files, kept, state_dir, engine, events })
    }

    pub(super) fn state(&self) -> MutexGuard<'_, local::Networks> {
        self.state.lock()
    }

    fn attached(&self) -> Option<Arc<Attached>> {
        self.engine.attached().borrow().clone()
    }

    /// Whether the node has leased overlay addresses for a container or a CNI attachment during its
    /// current membership.
    pub(super) fn may_have_attachments(&self) -> bool {
        self.state_dir.join(state_file::DIR).exists()
    }

    /// See [`local::Networks::check`].
    pub(super) fn check(&self, wanted: &mut NetworkRequest) -> Result<(), NetworkError> {
        self.state().check(wanted, &self.engine.cluster_records())
    }

    /// Fails if a container has interfaces from `mesh-cni`, which its own would replace.
    fn check_not_attached(&self, task: TaskId) -> Result<(), NetworkError> {
        let view = self.engine.agent().snapshot();
        let netns = view.get(task).and_then(|task| task.netns.as_deref());

        if let Some(netns) = netns
            && self.attached().is_some_and(|attached| attached.has_namespace(netns))
        {
            return Err(NetworkError::Forbidden(format!(
                "container {} has its networks from mesh-cni: add this one through CNI too",
                task.hostname()
            )));
        }
        Ok(())
    }

    /// Leases the addresses and ports that a container wants, and frees those that it no longer
    /// wants. An error changes nothing. The caller must not run this concurrently with another
    /// lease or release for the same container.
    pub(super) async fn lease(
        &self,
        holder: Holder<'_>,
        wanted: &NetworkRequest,
        dotted_hostname: Option<String>,
    ) -> Result<Leased, NetworkError> {
        let (task, attached) = (holder.task, self.attached());
        let needs_cluster = wanted.joins.iter().any(Join::is_overlay);
        if needs_cluster && attached.is_none() && self.may_have_attachments() {
            return Err(not_resumed());
        }
        let mut plan = self.state().plan(holder, wanted, &Host::observe(&self.engine))?;
        if let Some(spec) = overlays::spec(task, &plan, dotted_hostname.as_deref()) {
            let leases = match attached {
                Some(attached) => attached.lease_container(task, spec).await,
                None => Err(not_resumed()),
            };
            plan.leased.leases.extend(leases.inspect_err(|_| self.state().abandon(task))?);
        }
        let before = {
            let mut state = self.state();
            let before = state.commit(task, plan.leased.clone());
            self.engine.set_local_records(state.records());
            before
        };
        self.follow_change(task, &before, &plan.leased).await;
        Ok(plan.leased)
    }

    /// Frees all addresses and ports of a container.
    pub(super) async fn release(&self, task: TaskId) {
        let (before, generation) = {
            let mut state = self.state();
            (state.release(task), self.engine.set_local_records(state.records()))
        };
        self.follow_change(task, &before, &Leased::default()).await;
        // Wait until the data plane has released the ports, since a program on the host may try to
        // bind them as soon as the container has stopped.
        if !before.ports.is_empty()
            && let Err(error) = self.engine.wait_applied(generation).await
        {
            tracing::warn!(%task, %error, "a stopped container's ports are not free yet");
        }
    }

    /// Keeps the leases of a container that is about to run again, if it has published ports. A
    /// service that waits for one of them would take it meanwhile. Returns whether they are kept.
    ///
    /// The container's names must not resolve during a long wait. On overlays only a release
    /// removes them, so there the leases are kept only if the wait `is_brief`.
    pub(super) fn keep(&self, task: TaskId, is_brief: bool) -> bool {
        let Some(mut held) = self.state().held().get(&task).cloned() else { return false };
        if held.ports.is_empty() || !is_brief && held.joins.iter().any(Join::is_overlay) {
            return false;
        }
        if self.kept().insert(task) {
            self.record_changes(task, &held, &Leased::default());
            held.joins.iter_mut().for_each(|join| join.aliases.clear());
            let mut state = self.state();
            state.commit(task, held);
            self.engine.set_local_records(state.records());
        }
        true
    }

    /// The containers that [`Self::keep`] their leases.
    pub(super) fn kept(&self) -> MutexGuard<'_, BTreeSet<TaskId>> {
        self.kept.lock()
    }

    async fn follow_change(&self, task: TaskId, before: &Leased, after: &Leased) {
        let (was_kept, nothing) = (self.kept().remove(&task), Leased::default());
        self.record_changes(task, if was_kept { &nothing } else { before }, after);
        if before.joins.iter().any(Join::is_overlay) {
            self.release_overlays(task).await;
        }
    }

    /// Records an event for each network that a container has joined or left.
    fn record_changes(&self, task: TaskId, before: &Leased, after: &Leased) {
        for (action, has, lacks) in [("disconnect", before, after), ("connect", after, before)] {
            for join in &has.joins {
                if let Some(id) = join.id.filter(|id| !lacks.is_on(*id)) {
                    let driver = self.state().driver(id);
                    self.record_event(action, (id, driver), &join.network, Some(task));
                }
            }
        }
    }

    /// Returns a container's overlay leases to the managers, unless the container still uses an
    /// overlay network.
    pub(super) async fn release_overlays(&self, task: TaskId) {
        if let Some(attached) = self.attached() {
            attached.release_container(task, || self.state().uses_overlays(task)).await;
        }
    }

    fn record_event(
        &self,
        action: &str,
        (id, driver): (NetworkId, &str),
        name: &str,
        container: Option<TaskId>,
    ) {
        let common = [("name", name.to_owned()), ("type", driver.to_owned())];
        let all = common.into_iter().chain(container.map(|it| ("container", it.container_id())));
        let attributes = all.map(|(key, value)| (key.to_owned(), value)).collect();
        self.events.record("network", action, local::display_id(id), attributes);
    }

    /// Changes the networks' files on a blocking thread, so that a client that hangs up cannot
    /// interrupt the change.
    async fn write<T: Send + 'static>(
        self: &Arc<Self>,
        change: impl FnOnce(&Self) -> Result<T, NetworkError> + Send + 'static,
    ) -> Result<T, NetworkError> {
        let this = Arc::clone(self);
        let written = tokio::task::spawn_blocking(move || {
            let _writing = this.writing.lock();
            change(&this)
        });
        written.await.map_err(|error| NetworkError::Failed(error.to_string()))?
    }

    fn create(&self, spec: Spec) -> Result<NetworkId, NetworkError> {
        // A new network could take the subnet or the number of the one that cannot be read.
        if let Some(damage) = self.files.damage() {
            return Err(NetworkError::Failed(format!("no network can be created: {damage}")));
        }
        let network =
            self.state().prepare(spec, rand::random(), wall_ms(), &Host::observe(&self.engine))?;
        let (id, name) = (network.id, network.name().to_owned());
        self.files.create(&network).map_err(|error| self.write_error(&name, &error))?;
        self.state().insert(network);
        let driver = self.state().driver(id);
        self.record_event("create", (id, driver), &name, None);
        Ok(id)
    }

    fn remove(&self, id: NetworkId) -> Result<(), NetworkError> {
        let network = self.state().remove(id)?;
        if let Err(error) = self.files.remove(id) {
            let error = self.write_error(network.name(), &error);
            self.state().insert(network);
            return Err(error);
        }
        self.record_event("destroy", (id, network.driver()), network.name(), None);
        self.files.sync().map_err(|error| self.write_error(network.name(), &error))
    }

    fn write_error(&self, name: &str, error: &io::Error) -> NetworkError {
        let dir = self.files.0.display();
        NetworkError::Failed(format!("cannot write network {name} in {dir}: {error}"))
    }
}

fn not_resumed() -> NetworkError {
    NetworkError::Unavailable(
        "the container is on an overlay, and this node has not resumed its membership: see \
         `meshctl status`"
            .into(),
    )
}

/// The current state of the host and the cluster, against which local subnets and ports are
/// checked.
struct Host<'a> {
    engine: &'a Engine,
    cluster: Arc<RecordSet>,
    node: Option<NodeId>,
}

impl<'a> Host<'a> {
    fn observe(engine: &'a Engine) -> Self {
        let node = engine.attached().borrow().as_ref().map(|attached| attached.node());
        Self { engine, cluster: engine.cluster_records(), node }
    }
}

impl Surroundings for Host<'_> {
    fn has_link(&self, name: &str) -> bool {
        nix::net::if_::if_nametoindex(name).is_ok()
    }

    fn cluster(&self) -> &RecordSet {
        &self.cluster
    }

    fn node(&self) -> Option<NodeId> {
        self.node
    }

    fn routes(&self) -> Vec<IpNetwork> {
        let routes = self.engine.host_routes();
        // Local subnets must not contain a DNS server or another node either. The host may reach
        // these through its default route, so checking the specific routes is not enough.
        let nodes = self.cluster.nodes.values().flat_map(|node| [node.address, node.vtep]);
        let peers = host_networks::dns_servers().into_iter().chain(nodes).map(IpNetwork::from);
        let own = routes.main.into_iter().chain(routes.extra).chain(self.engine.gateway_range());
        own.chain(peers).collect()
    }

    fn is_bound(&self, protocol: Protocol, at: SocketAddr) -> bool {
        // A port is tested by trying to bind it. Skip that for `::`, because a dual-stack bind also
        // fails if only IPv4 uses the port. The data plane detects conflicts on `::` later.
        if at.is_ipv6() && at.ip().is_unspecified() {
            return false;
        }
        let error = match protocol {
            Protocol::Tcp => TcpListener::bind(at).err(),
            // A connected socket, such as a source port of encryption, takes nobody's packets.
            Protocol::Udp => UdpSocket::bind(at).err().filter(|_| {
                let is_rival = |(kind, bound): &(_, SocketAddr)| {
                    (*kind, bound.port()) == (protocol, at.port())
                };
                mesh_linux::listeners().map_or(true, |all| all.iter().any(is_rival))
            }),
            Protocol::Sctp => None,
        };
        error.is_some_and(|error| error.kind() == io::ErrorKind::AddrInUse)
    }
}
