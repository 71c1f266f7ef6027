//! Plugs tasks in: hands their interfaces to the data plane, updates the resolver, and waits until
//! both serve the task. The hooks are called before and after.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    path::{self, Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context, Result};
use async_trait::async_trait;
use mesh_agent::{Plumber, Sockets};
use mesh_dns::snapshot::{NameRules, Policy, TaskView};
use mesh_linux::netns::Netns;
use mesh_types::{
    Revision, ServiceId, TaskId,
    record::{NetworkRecord, RecordSet},
    task::{EndpointLease, InterfaceKind, TaskAssignment},
    traffic::Identity,
};
use tokio::sync::watch;

use super::{
    address, dataplane,
    hooks::{Attachment, Hooks},
    interfaces,
    sealed::Sealed,
    search_list,
};
use crate::{dns_process::Resolver, options::Options};

/// How long the resolver may take to open a new task's sockets.
const RESOLVER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for the records of a task's networks, which come with the assignment.
const RECORDS_TIMEOUT: Duration = Duration::from_secs(10);
/// How long plugging in and unplugging may take, without the hooks.
const PLUG_TIMEOUT: Duration = Duration::from_secs(30);

/// Connects tasks to the data plane and the resolver.
pub(crate) struct Plumbing {
    records: watch::Receiver<Arc<RecordSet>>,
    dataplane: dataplane::Handle,
    sealed: Arc<Sealed>,
    resolver: Arc<Resolver>,
    upstreams: Vec<SocketAddr>,
    policy: Policy,
    hooks: Hooks,
    tasks_dir: PathBuf,
    /// An absolute path, because the resolver has another working directory.
    pin_dir: PathBuf,
    /// The node's advertised address, or its private one behind NAT.
    advertised: IpAddr,
    plugged: Mutex<BTreeMap<TaskId, TaskView>>,
    resumed: watch::Sender<bool>,
}

impl Plumbing {
    pub(crate) fn new(
        records: watch::Receiver<Arc<RecordSet>>,
        dataplane: dataplane::Handle,
        sealed: Arc<Sealed>,
        resolver: Arc<Resolver>,
        upstreams: Vec<SocketAddr>,
        options: &Options,
        advertised: IpAddr,
    ) -> Self {
        let policy = Policy { ttl: options.dns_ttl, rate_limit: options.dns_rate_limit };
        let (hooks, tasks_dir) = (Hooks::of(options), options.tasks_dir());
        let pin_dir = path::absolute(&options.pin_dir).unwrap_or_else(|_| options.pin_dir.clone());
        let (plugged, resumed) = (Mutex::default(), watch::Sender::new(false));
        Self {
            records,
            dataplane,
            sealed,
            resolver,
            upstreams,
            policy,
            hooks,
            tasks_dir,
            pin_dir,
            advertised,
            plugged,
            resumed,
        }
    }

    /// Takes over the tasks that an earlier daemon plugged in. Attaches and detaches wait for this,
    /// because the resolver closes the sockets of every task that a snapshot omits.
    pub(crate) fn resume<'a>(&self, tasks: impl Iterator<Item = (&'a TaskAssignment, PathBuf)>) {
        let tasks = tasks.filter(|(task, _)| !task.spec.host_network);
        let views = tasks.map(|(task, netns)| (task.id, task_view(task, netns, &self.tasks_dir)));
        self.lock().extend(views);
        self.resumed.send_replace(true);
    }

    async fn wait_resumed(&self) {
        // This cannot fail, since `self` owns the sender.
        let _ = self.resumed.subscribe().wait_for(|resumed| *resumed).await;
    }

    /// Pushes the current state to the resolver. Each snapshot is complete, so a gap cannot last.
    pub(crate) fn push_names(&self) {
        // Hold the lock to the end: an older snapshot after a newer one would close a new task's
        // sockets.
        let plugged = self.lock();
        let tasks: Vec<TaskView> = plugged.values().cloned().collect();
        let records = Arc::clone(&self.records.borrow());
        // The persisted records were unreadable, so leave the resolver with what it knows.
        if records.revision == Revision::MIN && !tasks.is_empty() {
            return;
        }
        let rules = NameRules::new(&records, &tasks, &self.pin_dir);
        self.resolver.push_records(&records, tasks, self.upstreams.clone(), self.policy, rules);
    }

    /// Watches the names of all services.
    pub(crate) fn services(&self) -> watch::Receiver<BTreeMap<ServiceId, String>> {
        self.resolver.services.subscribe()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<TaskId, TaskView>> {
        self.plugged.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails if a local program had bound one of the task's host ports first. No other node answers
    /// for a host port, so the task should run elsewhere.
    async fn check_host_ports(&self, task: &TaskAssignment) -> Result<()> {
        let endpoint = task.leases.iter().find_map(|lease| match lease.kind {
            InterfaceKind::IngressGateway { network } => Some((network, lease.endpoint)),
            InterfaceKind::Overlay { .. } | InterfaceKind::LocalGateway => None,
        });
        let Some(endpoint) = endpoint.filter(|_| !task.spec.host_ports.is_empty()) else {
            return Ok(());
        };
        let (mut records, mut applied) = (self.records.clone(), self.dataplane.applied());
        let looked = async {
            let since =
                records.wait_for(|set| set.endpoints.contains_key(&endpoint)).await?.revision;
            applied.wait_for(|applied| *applied >= since).await.map(drop)
        };
        // A lagging data plane must not fail the task. `status` reports held ports later.
        let _ = tokio::time::timeout(RECORDS_TIMEOUT, looked).await;
        let held = self.dataplane.held_ports();
        for port in &task.spec.host_ports {
            let port = format!("{}/{}", port.published, port.protocol);
            if let Some(program) = held.borrow().get(&port) {
                anyhow::bail!(
                    "port {port} is already in use by {program} on this node: stop that program, \
                     or publish another port"
                );
            }
        }
        Ok(())
    }

    /// Waits for the records of all the task's networks. The record of a network that has grown
    /// must have the subnet of the task's lease.
    async fn records_for(&self, task: &TaskAssignment) -> Result<Arc<RecordSet>> {
        let mut records = self.records.clone();
        let complete = records.wait_for(|set| interfaces::are_known(task, set));
        match tokio::time::timeout(RECORDS_TIMEOUT, complete).await {
            Ok(Ok(set)) => Ok(Arc::clone(&set)),
            _ => anyhow::bail!(
                "this node has not heard of the task's networks after {} s: no manager reached?",
                RECORDS_TIMEOUT.as_secs()
            ),
        }
    }
}

#[async_trait]
impl Plumber for Plumbing {
    fn node_address(&self, task: &TaskAssignment) -> Result<IpAddr> {
        let ipv6 =
            task.spec.host_network || interfaces::lead_out_by_ipv6(task, &self.records.borrow());
        address::for_tasks(self.advertised, ipv6).context(
            "--host NAME:host-gateway: this node has no IPv4 address besides loopback, and the \
             task cannot reach it by IPv6. Give one of its links an IPv4 address, or attach the \
             service to a network with IPv6 that is not internal",
        )
    }

    async fn attach(&self, task: &TaskAssignment, netns: &Path) -> Result<()> {
        if task.spec.host_network {
            // The task uses the node's namespace, so it gets neither interfaces nor a resolver.
            return Ok(());
        }
        self.wait_resumed().await;
        let records = self.records_for(task).await?;
        let encrypted = encrypted(task, &records);
        if let (Some(network), Some(why)) = (encrypted, self.sealed.missing()) {
            anyhow::bail!(
                "network {} is encrypted, and this node cannot seal its packets: {why}",
                network.name
            );
        }
        let interfaces = interfaces::specs(task, &records, self.dataplane.underlay_mtu())?;
        let attachment = Attachment::new(task, netns, &records, &interfaces);
        let plugged = async {
            self.dataplane.attach(task.id, netns.to_owned(), interfaces).await?;
            if encrypted.is_some() {
                // Otherwise the task's first packets would reach the encryption backend before its
                // endpoint does.
                let mut installed = self.sealed.installed();
                let known = installed.wait_for(|installed| *installed >= records.revision);
                let known = tokio::time::timeout(RECORDS_TIMEOUT, known).await;
                known.context("this node's encryption backend does not answer")??;
            }
            Ok(())
        };
        // This can run concurrently: the resolver listens on `lo`, which exists before the
        // interfaces.
        let resolves = async {
            let view = task_view(task, netns.to_owned(), &self.tasks_dir);
            self.lock().insert(task.id, view);
            self.push_names();
            let ready = self.resolver.wait_ready(task.id, RESOLVER_TIMEOUT).await;
            ready.context("the task has no resolver")
        };
        let plug = async {
            tokio::try_join!(plugged, resolves)?;
            self.check_host_ports(task).await
        };
        let held = in_time(self.dataplane.held(task.id, netns));
        self.hooks.attach(attachment, held, in_time(plug)).await
    }

    async fn close(&self, task: TaskId) -> Result<()> {
        self.wait_resumed().await;
        self.dataplane.close(task).await
    }

    fn sockets(&self, netns: &Path, connections: bool) -> std::io::Result<Sockets> {
        let looked = Netns::open(netns)?.run(|| Sockets::here(connections));
        looked.or_else(|_| Sockets::of(netns))
    }

    async fn detach(&self, task: TaskId) -> Result<()> {
        self.wait_resumed().await;
        let unplug = async {
            if self.lock().remove(&task).is_some() {
                self.push_names();
            }
            self.dataplane.detach(task).await
        };
        self.hooks.detach(task, in_time(unplug)).await
    }
}

async fn in_time<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let late = || format!("the data plane did not finish within {} s", PLUG_TIMEOUT.as_secs());
    tokio::time::timeout(PLUG_TIMEOUT, work).await.with_context(late)?
}

fn task_view(task: &TaskAssignment, netns: PathBuf, tasks_dir: &Path) -> TaskView {
    let overlay = |lease: &EndpointLease| match lease.kind {
        InterfaceKind::Overlay { network, .. } => Some(network),
        InterfaceKind::IngressGateway { .. } | InterfaceKind::LocalGateway => None,
    };
    TaskView {
        task: task.id,
        netns,
        networks: task.leases.iter().filter_map(overlay).collect(),
        // A task that is only on internal networks must not reach the outside through its resolver.
        forward: task.leases.iter().any(|lease| overlay(lease).is_none()),
        servers: task.spec.dns.servers.clone(),
        search: search_list::of_task(tasks_dir, task.id),
        workload: Identity::of_task(task.service, task.id),
    }
}

/// Returns one of the task's encrypted networks, if it has any.
fn encrypted<'a>(task: &TaskAssignment, records: &'a RecordSet) -> Option<&'a NetworkRecord> {
    let networks = task.leases.iter().filter_map(|lease| lease.kind.network());
    networks.filter_map(|id| records.networks.get(&id)).find(|network| network.encrypted)
}
