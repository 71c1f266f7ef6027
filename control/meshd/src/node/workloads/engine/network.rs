//! Starts and stops the data plane and the resolver, as the node joins and leaves clusters.
//!
//! Outside a cluster, both start with the first container. A join or a leave replaces the data
//! plane's driver, just as a restart of the daemon does. The pinned BPF programs keep forwarding
//! meanwhile, and the new driver takes over the containers' interfaces. The resolver process keeps
//! running.

use std::{
    collections::BTreeSet,
    mem,
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use futures::future::join_all;
use mesh_control::model::ClusterSpec;
use mesh_driver::{
    Node, Starting,
    dataplane::{self, Inputs},
    encryption::Encryptor,
    records::{AllRecords, LocalRecords, Version},
    timer::sleep_aligned,
};
use mesh_executor::remove_tree;
use mesh_types::{NodeNumber, TaskId, error_chain, record::RecordSet};
use parking_lot::Mutex;
use tokio::{
    sync::{RwLock, RwLockReadGuard, watch},
    time::timeout,
};

use super::names::Names;
use crate::{
    dns_process::Resolver,
    node::{
        base::{persist, unsaved::latest_records},
        network::{
            advertise::{host_addresses, is_own},
            config::{self, Facts},
        },
    },
    options::Options,
    rpc::RpcClient,
};

/// How long plugging in a task waits for the node to finish joining a cluster or resuming its
/// membership.
const HELD_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the host's DNS servers are read. DHCP or a VPN may change them at any time.
const UPSTREAMS_INTERVAL: Duration = Duration::from_secs(5);
const HELD: &str = "this node's networks wait until it has resumed its membership in the cluster, \
    because the cluster's tasks still use them: `meshctl info` shows the reason, and what to do";

/// The node's data plane and resolver.
pub(in crate::node) struct Network {
    options: Options,
    /// The path of meshd's executable, which also runs the resolver. It is read at startup, because
    /// `current_exe` no longer gives a usable path once an upgrade has replaced the file.
    meshd: PathBuf,
    pub(in crate::node) local: watch::Sender<LocalRecords>,
    pub(in crate::node) names: Names,
    state: watch::Sender<State>,
    /// Keeps the data plane driver from being replaced while a task's interfaces are being set up.
    /// That setup takes the read lock, and every change of `state` takes the write lock. The locked
    /// value is the resolver's handle.
    changing: RwLock<ResolverSlot>,
    /// The tasks that ended while no data plane driver was running. The next driver removes their
    /// interfaces.
    unplugged: Mutex<BTreeSet<TaskId>>,
    /// Set from [`Self::stall`] until the node resumes its membership or leaves.
    awaited: watch::Sender<Option<Awaited>>,
}

/// What containers must respect of a cluster while the node cannot resume its membership.
struct Awaited {
    vxlan_port: u16,
    /// The persisted records, which have the cluster's ports and subnets.
    records: Arc<RecordSet>,
    /// Set if the cluster's tasks are still on their networks. The data plane then keeps those as
    /// `records` has them.
    stranded: Option<Facts>,
}

/// The handle to the resolver. It is set when the data plane first starts, and cleared when the
/// data plane is torn down.
type ResolverSlot = Option<Arc<Resolver>>;

#[derive(Clone)]
enum State {
    /// No data plane driver may start until the node's membership is resumed or discarded. The
    /// kernel may still hold the cluster's networks, and a driver without the cluster's records
    /// would remove them.
    Held,
    /// The node is in no cluster, or [awaits](Network::stall) one, and has not needed a data plane
    /// yet.
    Idle,
    Running(Arc<Running>),
}

/// A running data plane and resolver.
pub(in crate::node) struct Running {
    pub(in crate::node) records: AllRecords,
    pub(in crate::node) dataplane: dataplane::Handle,
    pub(in crate::node) resolver: Arc<Resolver>,
    pub(in crate::node) cluster: Option<Cluster>,
    /// The version of `records` that was last pushed to the resolver.
    pub(super) pushed: Mutex<Option<Version>>,
}

/// The networking state that this node has only while it is a member of a cluster.
pub(in crate::node) struct Cluster {
    pub(in crate::node) facts: Facts,
    pub(in crate::node) encryptor: Arc<Encryptor>,
    /// The node's advertised address, or its private one behind NAT.
    pub(in crate::node) advertised: IpAddr,
    pub(in crate::node) client: RpcClient,
}

/// A guard that keeps the data plane driver from being replaced. Never hold two at once: it is a
/// read lock, so a writer queued between them would deadlock.
pub(in crate::node) struct InUse<'a> {
    pub(in crate::node) running: Arc<Running>,
    _unchanged: RwLockReadGuard<'a, ResolverSlot>,
}

impl Network {
    /// Creates the node's networking in the `Held` state: no data plane may start until the daemon
    /// knows whether it resumes a cluster membership.
    pub(super) fn new(options: &Options) -> Result<Self> {
        Ok(Self {
            options: options.clone(),
            meshd: std::env::current_exe().context("finding meshd's own executable")?,
            local: watch::Sender::default(),
            names: Names::new(options),
            state: watch::Sender::new(State::Held),
            changing: RwLock::default(),
            unplugged: Mutex::default(),
            awaited: watch::Sender::new(None),
        })
    }

    /// The data plane and the resolver, if they are running.
    pub(in crate::node) fn current(&self) -> Option<Arc<Running>> {
        match &*self.state.borrow() {
            State::Running(running) => Some(Arc::clone(running)),
            State::Held | State::Idle => None,
        }
    }

    /// The local store's records, and the cluster's while the node is a member.
    pub(in crate::node) fn records(&self) -> AllRecords {
        self.current().map_or_else(|| self.local_records(), |running| running.records.clone())
    }

    /// The cluster's records, which are empty outside a cluster.
    pub(in crate::node) fn cluster_records(&self) -> Arc<RecordSet> {
        let awaited = self.awaited.borrow().as_ref().map(|it| Arc::clone(&it.records));
        awaited.unwrap_or_else(|| Arc::clone(&self.records().cluster().borrow()))
    }

    fn local_records(&self) -> AllRecords {
        AllRecords::standalone(config::STANDALONE_NODE, self.local.subscribe())
    }

    /// Returns the running data plane and resolver, and starts them on first use.
    ///
    /// # Errors
    /// The machine lacks a requirement, or the node does not finish joining or resuming its
    /// membership in time.
    pub(in crate::node) async fn start_using(&self) -> Result<InUse<'_>> {
        let mut state = self.state.subscribe();
        loop {
            let released = state.wait_for(|state| !matches!(state, State::Held));
            anyhow::ensure!(timeout(HELD_TIMEOUT, released).await.is_ok(), HELD);
            let unchanged = self.changing.read().await;
            if let Some(running) = self.current() {
                return Ok(InUse { running, _unchanged: unchanged });
            }
            drop(unchanged);
            let mut resolver = self.changing.write().await;
            if matches!(*state.borrow(), State::Idle) {
                self.start_standalone(&mut resolver).await?;
            }
        }
    }

    /// Removes a task's interfaces. If no data plane driver is running, the removal is queued for
    /// the next driver, so that a container can always stop.
    pub(in crate::node) async fn unplug(&self, task: TaskId) -> Result<()> {
        let _unchanged = self.changing.read().await;
        if self.names.remove(task) {
            self.push_names();
        }
        let state = self.state.borrow().clone();
        match state {
            State::Running(running) => return running.dataplane.detach(task).await,
            State::Idle if self.awaited.borrow().is_none() => {}
            State::Held | State::Idle => drop(self.unplugged.lock().insert(task)),
        }
        Ok(())
    }

    /// Lets containers use the network when the daemon starts outside a cluster. If the previous
    /// daemon left a data plane in the kernel, this takes it over.
    pub(super) async fn run_standalone(&self) {
        let mut resolver = self.changing.write().await;
        self.state.send_replace(State::Idle);
        if dataplane::leased(&self.options.state_dir).is_some()
            && let Err(error) = self.start_standalone(&mut resolver).await
        {
            tracing::error!(
                error = error_chain(&error),
                "cannot start the data plane; the next container start will retry"
            );
        }
    }

    /// Lets containers use local networks although the membership of node `number` has failed to
    /// resume.
    ///
    /// A data plane without the membership has no tunnels. So while tasks are on the cluster's
    /// networks, it starts only if the tunnels are dead already, because their address is gone.
    pub(in crate::node) async fn stall(&self, number: Option<NodeNumber>) {
        let _changing = self.changing.write().await;
        if !matches!(*self.state.borrow(), State::Held) {
            return;
        }
        let settings = persist::settings(&self.options.state_dir).ok();
        let records = Arc::new(latest_records(&self.options));
        let stranded = if dataplane::serves_cluster(&self.options.state_dir) {
            let facts = number.zip(settings.as_ref()).map(|(number, it)| Facts::new(number, it));
            let Some(facts) = facts.filter(|it| is_gone(it.vtep) && !records.nodes.is_empty())
            else {
                return;
            };
            Some(facts)
        } else {
            None
        };
        let vxlan_port =
            settings.map_or(ClusterSpec::default().data_path_port, |it| it.data_path_port);
        self.awaited.send_replace(Some(Awaited { vxlan_port, records, stranded }));
        self.state.send_replace(State::Idle);
    }

    /// Stops the data plane driver before the node joins a cluster, and leaves the kernel's state
    /// in place. The caller must then call [`Self::serve`], or [`Self::leave`] if the join fails.
    pub(in crate::node) async fn hold(&self) {
        let _changing = self.changing.write().await;
        if let State::Running(running) = self.state.send_replace(State::Held) {
            running.dataplane.stop().await;
        }
    }

    /// Starts the data plane driver of a cluster member. No other driver may be running, so the
    /// state must be `Held`, as it is after [`Self::hold`]. The kernel follows `applied_from`,
    /// which differs from `records` only under an injected fault.
    pub(in crate::node) async fn start_member(
        &self,
        starting: Starting,
        applied_from: AllRecords,
        records: AllRecords,
        cluster: Cluster,
    ) -> Result<(Node, Running)> {
        let mut changing = self.changing.write().await;
        let resolver = self.resolver(&mut changing)?;
        let node = starting.finish(applied_from, resolver.status()).await?;

        let dataplane = node.dataplane.clone();
        let cluster = Some(cluster);
        Ok((node, Running { records, dataplane, resolver, cluster, pushed: Mutex::default() }))
    }

    /// Makes a cluster member's newly started data plane available for plugging in tasks.
    pub(super) async fn serve(&self, running: Running) {
        let _changing = self.changing.write().await;
        self.publish(running).await;
        self.awaited.send_replace(None);
    }

    /// Removes the kernel state of the cluster that `facts` describe. Standalone containers keep
    /// their networks. If there are no such containers, all of mesh's kernel state is removed, and
    /// the resolver process ends.
    ///
    /// # Errors
    /// Some kernel state could not be removed. The network leaves the `Held` state even then.
    pub(super) async fn leave(&self, facts: Facts) -> Result<()> {
        let mut resolver = self.changing.write().await;
        let running = self.current();
        // If the standalone data plane is still running, the node's attempt to join failed before
        // the cluster's data plane started. There is nothing to undo.
        let was_awaiting = self.awaited.send_replace(None).is_some();
        if !was_awaiting && running.as_ref().is_some_and(|running| running.cluster.is_none()) {
            return Ok(());
        }
        self.state.send_replace(State::Idle);
        self.names.retain_standalone();
        if !self.names.is_empty() {
            if let Some(running) = running {
                running.dataplane.stop().await;
                running.resolver.services.send_modify(|services| services.clear());
            }
            return self.start_standalone(&mut resolver).await?.converge().await;
        }
        let removed = match running {
            Some(running) => running.dataplane.teardown().await,
            None => dataplane::sweep(&config::member(&self.options, facts)).await,
        };
        removed.and(self.end_resolver(&mut resolver).await)
    }

    /// Removes the data plane if the node is in no cluster and no container uses it. Called when
    /// the daemon exits.
    pub(in crate::node) async fn remove_if_unused(&self) -> Result<()> {
        // If the lock is taken, a container is being plugged in, so the data plane is in use.
        let Ok(mut resolver) = self.changing.try_write() else { return Ok(()) };
        let is_unused = self.names.is_empty() && self.awaited.borrow().is_none();
        let unused = self.current().filter(|it| it.cluster.is_none() && is_unused);
        let Some(running) = unused else { return Ok(()) };
        self.state.send_replace(State::Held);
        running.dataplane.teardown().await.and(self.end_resolver(&mut resolver).await)
    }

    async fn start_standalone(&self, resolver: &mut ResolverSlot) -> Result<dataplane::Handle> {
        mesh_linux::leave_free_ports(&self.options.pin_dir);
        let stranded = self.awaited.borrow().as_ref().and_then(|it| it.stranded);
        // The address may have returned, and the pinned tunnels with it.
        anyhow::ensure!(stranded.is_none_or(|it| is_gone(it.vtep)), HELD);

        let mut config = match stranded {
            Some(facts) => config::member(&self.options, facts),
            None => config::standalone(&self.options),
        };
        config.engine.vtep = Ipv4Addr::LOCALHOST.into();
        config.engine.uplink = None;

        let mut loaded = dataplane::load(&config).await?;
        if let Some(awaited) = self.awaited.borrow().as_ref().filter(|_| stranded.is_none()) {
            loaded.await_cluster(awaited.vxlan_port);
        }
        let (leased, records) = match stranded {
            Some(facts) => (
                None,
                AllRecords::frozen(facts.node, self.cluster_records(), self.local.subscribe()),
            ),
            None => (dataplane::leased(&self.options.state_dir), self.local_records()),
        };
        let leased = leased.unwrap_or_default();

        let resolver = self.resolver(resolver)?;
        let inputs = Inputs::without_peers(records.clone(), resolver.status());
        let dataplane = dataplane::start(loaded, inputs).await?;
        let running =
            Running { records, dataplane, resolver, cluster: None, pushed: Mutex::default() };

        // The previous driver may have left the interfaces of tasks and CNI attachments that no
        // longer exist. Queue them for removal: once the node has discarded its cluster membership,
        // nothing else removes them.
        self.unplugged.lock().extend(leased.into_iter().filter(|task| !self.names.has(*task)));
        let dataplane = running.dataplane.clone();
        self.publish(running).await;
        Ok(dataplane)
    }

    /// Makes `running` the node's current data plane and resolver. The caller must hold the write
    /// lock of `changing`.
    async fn publish(&self, running: Running) {
        let (running, unplugged) = (Arc::new(running), mem::take(&mut *self.unplugged.lock()));
        for task in &unplugged {
            self.names.remove(*task);
        }
        self.state.send_replace(State::Running(Arc::clone(&running)));
        // Ignore errors. A detach fails only if the driver has stopped, and the next attach will
        // report that.
        join_all(unplugged.into_iter().map(|task| running.dataplane.detach(task))).await;
    }

    fn resolver_dir(&self) -> PathBuf {
        self.options.state_dir.join("dns")
    }

    /// Returns the resolver. On first use, starts it or connects to the resolver that an earlier
    /// daemon left running.
    fn resolver(&self, slot: &mut ResolverSlot) -> Result<Arc<Resolver>> {
        let pin_dir = Some(self.options.pin_dir.as_path());
        let resolver = match slot.take() {
            Some(resolver) => resolver,
            None => Arc::new(Resolver::start_with(&self.meshd, &self.resolver_dir(), pin_dir)?),
        };
        Ok(Arc::clone(slot.insert(resolver)))
    }

    async fn end_resolver(&self, slot: &mut ResolverSlot) -> Result<()> {
        let dir = self.resolver_dir();
        if slot.is_none() && !dir.is_dir() {
            return Ok(());
        }
        self.resolver(slot)?.shutdown().await;
        *slot = None;
        remove_tree(&dir).with_context(|| format!("removing {}", dir.display()))
    }

    /// Sends the current names and tasks to the resolver, if it is running.
    pub(in crate::node) fn push_names(&self) {
        self.names.push(|| self.current());
    }

    /// Updates the resolver after every change of the records or of the host's DNS servers.
    pub(super) async fn follow_names(self: Arc<Self>) {
        let mut state = self.state.subscribe();
        loop {
            state.mark_unchanged();
            tokio::select! {
                _ = state.changed() => {}
                () = self.follow_current_names() => {}
            }
        }
    }

    async fn follow_current_names(&self) {
        let Some(running) = self.current() else { return std::future::pending().await };
        let mut records = running.records.clone();
        let follow_records = async {
            loop {
                records.mark_unchanged();
                self.push_names();
                records.changed().await;
            }
        };
        let follow_upstreams = async {
            loop {
                if self.names.read_upstreams() {
                    self.push_names();
                }
                sleep_aligned(UPSTREAMS_INTERVAL).await;
            }
        };
        tokio::select! {
            () = follow_records => {}
            () = follow_upstreams => {}
        }
    }
}

/// Whether this host no longer has an address.
fn is_gone(address: IpAddr) -> bool {
    host_addresses().is_ok_and(|own| !is_own(&own, address))
}
