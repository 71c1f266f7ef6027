//! The node's engine: the agent, and the [`network`] that it plugs tasks into.
//!
//! The engine lives as long as the daemon, and has two sources of tasks and records: the local
//! store, and the cluster while the node is a member. It leaves the tasks and the kernel state of
//! an earlier daemon alone until [`Engine::run_standalone`] or [`Engine::join`] is called.

mod names;
pub(crate) mod network;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use async_trait::async_trait;
use ipnetwork::IpNetwork;
use mesh_agent::{Agent, AgentConfig, AgentHandle, Plumber, SecretError, SecretSource};
use mesh_driver::records::Generation;
use mesh_executor::{DockerPaths, ExecutorConfig, Runtimes};
use mesh_linux::HostRoutes;
use mesh_server::node_api::events::LocalEvents;
use mesh_types::{SecretId, TaskId, record::RecordSet, secret::SecretContent};
use mesh_volume::Volumes;
use tokio::{sync::watch, time::timeout};

use self::network::{Network, Running};
use super::{
    attachments::Attached, containers::events, images::NodeImages, plumbing::Plumbing,
    secrets::ManagerSecrets,
};
use crate::{
    gossip::update,
    node::network::{config::Facts, host_networks},
    options::Options,
};

/// How long the data plane may take to apply the local store's records to the kernel.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the agent may take to remove the cluster's tasks, when the node leaves a cluster whose
/// membership it could not resume.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs this node's tasks and standalone containers.
pub(crate) struct Engine {
    agent: AgentHandle,
    pub(crate) network: Arc<Network>,
    plumbing: Arc<Plumbing>,
    secrets: Arc<ClusterSecrets>,
    attached: watch::Sender<Option<Arc<Attached>>>,
    /// The subnets of the local networks that users have created. The managers avoid them when they
    /// allocate subnets for overlays.
    pub(crate) local_subnets: watch::Sender<BTreeSet<IpNetwork>>,
}

impl Engine {
    /// Starts the agent, which finds the tasks that outlived the last daemon.
    ///
    /// # Errors
    /// The machine cannot run tasks, or the agent cannot read its state. Nothing has changed then.
    pub(crate) async fn start(
        options: &Options,
        hostname: &str,
        images: &Arc<NodeImages>,
        volumes: &Volumes,
        events: &Arc<LocalEvents>,
    ) -> Result<Arc<Self>> {
        let network = Arc::new(Network::new(options)?);
        let plumbing = Arc::new(Plumbing::new(options, Arc::clone(&network)));
        let secrets = Arc::<ClusterSecrets>::default();
        let config = AgentConfig {
            state_dir: options.state_dir.clone(),
            node_name: hostname.to_owned(),
            path_dir: options.path_prefix(),
            resolv_conf: AgentConfig::RESOLV_CONF.to_owned(),
            step_timeout: AgentConfig::STEP_TIMEOUT,
            secrets: Arc::clone(&secrets) as _,
        };
        let executor = Arc::new(executor(options, hostname, images, volumes)?);
        let agent = Agent::start_held(config, executor, Arc::clone(&plumbing) as _).await?;
        // Register the tasks that outlived the last daemon before the first snapshot goes to the
        // resolver. The resolver closes the DNS sockets of every task that a snapshot omits.
        for task in agent.snapshot().tasks.values() {
            if let Some(netns) = &task.netns {
                network.names.add(&task.assignment, netns);
            }
        }
        tokio::spawn(Arc::clone(&network).follow_names());
        tokio::spawn(events::watch(agent.watch(), Arc::clone(events)));
        let (attached, local_subnets) = Default::default();
        Ok(Arc::new(Self { agent, network, plumbing, secrets, attached, local_subnets }))
    }

    /// The agent, which runs both the cluster's tasks and the local store's containers.
    pub(crate) fn agent(&self) -> &AgentHandle {
        &self.agent
    }

    /// The `Plumber` that the agent uses to give a namespace its interfaces.
    pub(crate) fn plumber(&self) -> Arc<dyn Plumber> {
        Arc::clone(&self.plumbing) as _
    }

    /// Watches the attachments to the cluster's networks, which exist while the node is a member.
    pub(crate) fn attached(&self) -> watch::Receiver<Option<Arc<Attached>>> {
        self.attached.subscribe()
    }

    /// Gives the engine the local store's current networks and endpoints. Tasks that are assigned
    /// after this call get their interfaces from these records.
    pub(crate) fn set_local_records(&self, records: RecordSet) -> Generation {
        // Do not make the managers avoid the subnet of the default `bridge` network. Every node has
        // that network, even if it never runs a standalone container.
        let created = records.networks.values().filter(|network| network.name != "bridge");
        let subnets = created.flat_map(|network| network.subnets()).map(|subnet| subnet.range);
        update(&self.local_subnets, subnets.collect());
        self.network.local.send_if_modified(|local| local.replace(records));
        self.network.local.borrow().generation
    }

    /// Waits until the data plane has applied this generation of the local store's records. Returns
    /// at once if no data plane is running.
    ///
    /// # Errors
    /// The data plane does not converge.
    pub(crate) async fn wait_applied(&self, generation: Generation) -> Result<()> {
        let Some(running) = self.network.current() else { return Ok(()) };
        let applied = timeout(APPLY_TIMEOUT, running.dataplane.wait_for_local(generation)).await;
        applied.ok().with_context(|| {
            let why = running.dataplane.failure().unwrap_or_else(|| "see the log of meshd".into());
            format!("the data plane has not applied the change: {why}")
        })
    }

    /// The cluster's records merged with the local store's.
    pub(crate) fn records(&self) -> Arc<RecordSet> {
        self.network.records().current()
    }

    /// The cluster's records, which are empty outside a cluster.
    pub(crate) fn cluster_records(&self) -> Arc<RecordSet> {
        self.network.cluster_records()
    }

    /// The address range of the gateway interfaces (`gw0`) of the cluster's tasks.
    pub(crate) fn gateway_range(&self) -> Option<IpNetwork> {
        Some(self.network.current()?.cluster.as_ref()?.facts.gateway_range.subnet())
    }

    /// Gives the resolver a container's links, which have changed without its interfaces.
    pub(crate) fn update_links(&self, container: &mesh_types::task::TaskAssignment) {
        self.network.names.update_links(container);
        self.network.push_names();
    }

    /// Reads the host's own addresses and routes.
    pub(crate) fn host_routes(&self) -> HostRoutes {
        host_networks::routes()
    }

    /// Enables networking for standalone containers, on a node that starts outside any cluster.
    pub(crate) async fn run_standalone(&self) {
        self.network.run_standalone().await;
    }

    /// Starts taking tasks and records from the cluster too. `running` comes from
    /// [`Network::start_member`].
    pub(crate) async fn join(
        &self,
        running: Running,
        attached: Arc<Attached>,
        secrets: ManagerSecrets,
    ) {
        for (task, netns) in attached.plugged() {
            self.network.names.add(&task, &netns);
        }
        self.secrets.0.send_replace(Some(Arc::new(secrets)));
        self.network.serve(running).await;
        self.attached.send_replace(Some(attached));
        self.agent.join();
    }

    /// Stops taking tasks and records from the cluster, once its tasks have ended. See
    /// [`Network::leave`].
    pub(crate) async fn leave(&self, facts: Facts) -> Result<()> {
        self.attached.send_replace(None);
        self.secrets.0.send_replace(None);
        self.network.leave(facts).await
    }

    /// Like [`Engine::leave`], for a membership that could not be started or resumed. The cluster's
    /// tasks are killed.
    pub(crate) async fn sweep(&self, facts: Facts) -> Result<()> {
        let executor = self.agent.executor();
        let is_standalone = |task| executor.files(task).is_some_and(|dir| dir.is_standalone());
        for (task, _) in executor.list().await? {
            if !is_standalone(task) {
                executor.remove(task).await?;
            }
        }
        self.plumbing.hooks.detach_all(is_standalone, self.leave(facts)).await?;
        self.agent.stop_all(SWEEP_TIMEOUT).await
    }
}

/// Creates the executor that runs this node's tasks.
fn executor(
    options: &Options,
    hostname: &str,
    images: &Arc<NodeImages>,
    volumes: &Volumes,
) -> Result<Runtimes> {
    let config = ExecutorConfig {
        volumes: Some(volumes.clone()),
        log_driver: options.logging(),
        ulimits: options.default_ulimits.clone(),
        node_name: hostname.to_owned(),
        docker_paths: Some(DockerPaths {
            socket: options.socket.clone(),
            logs: options.logs_dir(),
            volumes: options.volumes_dir(),
        }),
        allowed_access: options.allowed_access(),
        cdi_dirs: options.cdi_spec_dirs.0.iter().map(Into::into).collect(),
        ..ExecutorConfig::new(options.tasks_dir(), options.cgroup())
    };
    Ok(Runtimes::new(config, Arc::clone(images) as _)?)
}

/// Fetches secrets and configs from the managers of the cluster that the node is in now.
#[derive(Debug, Default)]
struct ClusterSecrets(watch::Sender<Option<Arc<ManagerSecrets>>>);

#[async_trait]
impl SecretSource for ClusterSecrets {
    async fn secret(
        &self,
        task: TaskId,
        id: SecretId,
    ) -> Result<Option<SecretContent>, SecretError> {
        let managers = self.0.borrow().clone();
        let no_cluster = || SecretError::NotYet("this node is not in a cluster".to_owned());
        managers.ok_or_else(no_cluster)?.secret(task, id).await
    }
}
