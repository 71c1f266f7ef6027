//! Presents the agent's tasks as containers to this node's API, with details from the tasks' files.

mod events;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use mesh_agent::{AgentHandle, HealthResult, TaskView};
use mesh_api::{ContainerHealth, HealthTest, MountPoint};
use mesh_executor::{
    About, Executor, ExecutorError,
    contract::{ContainerMount, ContainerMountSource, TaskDir},
    usage,
};
use mesh_image::Image;
use mesh_server::{
    ApiError,
    containers::{Container, Containers, End, Interface, Program, time},
    node_api::{ExecRequest, ExecSession, TerminalSize},
};
use mesh_types::{
    TaskId,
    binding::Place,
    output::{LogsOutput, LogsRequest},
    record::RecordSet,
    spec::{PortSpec, Runtime},
    task::{InterfaceKind, TaskAssignment},
    usage::{Usage, UsageRequest, UsageResponse},
};
use tokio::{sync::mpsc, time::timeout};

pub(super) use self::events::watch;
use super::{exec, images::NodeImages, logs, member::Member, reached};

/// How long a removal waits for an exited task to be unplugged.
const UNPLUG_TIMEOUT: Duration = Duration::from_secs(10);

/// The containers of a cluster member.
pub(super) struct NodeContainers {
    pub(super) member: Arc<Member>,
    pub(super) images: Arc<NodeImages>,
}

#[async_trait]
impl Containers for NodeContainers {
    async fn list(&self) -> Result<Vec<Container>, ApiError> {
        let view = self.member.agent.snapshot();
        let executor = Arc::clone(self.member.agent.executor());
        let tasks: Vec<Arc<TaskView>> =
            view.tasks.values().chain(view.left.values()).cloned().collect();
        let read = tokio::task::spawn_blocking(move || {
            let mut known = Vec::new();
            for task in tasks {
                let Some(dir) = executor.files(task.assignment.id) else { continue };
                match About::read(&dir) {
                    Ok(Some(about)) => known.push((task, about, dir.path().to_owned())),
                    Ok(None) => {}
                    // One unreadable task must not hide the others.
                    Err(error) => {
                        tracing::warn!(task = %task.assignment.id, %error, "cannot read a task");
                    }
                }
            }
            Ok::<_, io::Error>(known)
        });
        let known = read.await.map_err(io::Error::other).flatten().map_err(|error| {
            ApiError::internal(format!("cannot read what this node keeps of its tasks: {error}"))
        })?;
        let records = self.member.handler.records.get().map(|records| records.borrow().clone());
        let records = records.unwrap_or_default();
        let container = |(task, about, dir): (Arc<TaskView>, About, PathBuf)| {
            let of_image = task.assignment.spec.runtime == Runtime::Oci;
            let image = of_image.then(|| self.images.of(&task.assignment)).flatten();
            container(Arc::unwrap_or_clone(task), about, dir, image, &records)
        };
        Ok(known.into_iter().map(container).collect())
    }

    async fn is_there(&self, task: TaskId) -> bool {
        let view = self.member.agent.snapshot();
        let known = view.tasks.contains_key(&task) || view.left.contains_key(&task);
        let Some(dir) = self.executor().files(task).filter(|_| known) else { return false };
        tokio::fs::try_exists(dir.path()).await.unwrap_or(true)
    }

    async fn exec(&self, task: TaskId, request: ExecRequest) -> Result<ExecSession, ApiError> {
        let session = self.executor().exec(task, exec::spec(request)).await;
        let mut session = session.map_err(conflict)?;
        session.control.started().await.map_err(conflict)?;
        Ok(exec::carry(session))
    }

    async fn attach(&self, task: TaskId) -> Result<ExecSession, ApiError> {
        let session = self.executor().attach(task).await.map_err(conflict)?;
        Ok(exec::carry(session))
    }

    async fn resize(&self, task: TaskId, size: TerminalSize) -> Result<(), ApiError> {
        self.executor().resize(task, (size.columns, size.rows)).await.map_err(conflict)
    }

    async fn signal(&self, task: TaskId, signal: i32) -> Result<(), ApiError> {
        self.executor().signal(task, signal).await.map_err(conflict)
    }

    async fn stop(
        &self,
        task: TaskId,
        signal: Option<i32>,
        grace: Option<Duration>,
    ) -> Result<(), ApiError> {
        tracing::info!(%task, "a task is stopped by hand");
        let stopped = self.executor().stop(task, signal, grace.unwrap_or(Duration::MAX));
        stopped.await.map_err(conflict)
    }

    async fn exit(&self, task: TaskId) -> Result<i32, ApiError> {
        let exit = self.executor().wait(task).await;
        exit.map(|exit| exit.code).map_err(|error| ApiError::internal(error.to_string()))
    }

    async fn remove(&self, task: TaskId) -> Result<(), ApiError> {
        // Wait for the agent to unplug the task. Only then is its exit reported to the managers.
        let mut view = self.member.agent.watch();
        let over = view
            .wait_for(|view| view.tasks.get(&task).is_none_or(|task| task.status.state.is_final()));
        let late = || ApiError::internal(format!("task {task} is still being taken down"));
        let over = timeout(UNPLUG_TIMEOUT, over).await.map_err(|_| late())?;
        over.map_err(|_| late())?;
        let removed = self.executor().remove(task).await;
        removed.map_err(|error| ApiError::internal(error.to_string()))
    }

    async fn processes(&self, task: TaskId) -> Result<BTreeSet<u32>, ApiError> {
        self.read_files(task, usage::processes).await
    }

    async fn usage(&self, task: TaskId) -> Result<Usage, ApiError> {
        self.read_files(task, usage::usage).await
    }

    fn logs(&self, request: LogsRequest) -> mpsc::Receiver<LogsOutput> {
        let (sender, receiver) = mpsc::channel(4);
        let agent = self.member.agent.clone();
        tokio::spawn(async move {
            if let Err(why) = logs::serve(&agent, &request, &sender).await {
                let _ = sender.send(LogsOutput::Failed(why)).await;
            }
        });
        receiver
    }
}

impl NodeContainers {
    fn executor(&self) -> &Arc<dyn Executor> {
        self.member.agent.executor()
    }

    /// Reads from the files of a running task, on a blocking thread.
    async fn read_files<T: Send + 'static>(
        &self,
        task: TaskId,
        read_files: fn(&TaskDir) -> io::Result<T>,
    ) -> Result<T, ApiError> {
        let gone = |error| ApiError::conflict(format!("task {task} does not run here: {error}"));
        let dir = self.executor().files(task);
        let dir = dir.ok_or_else(|| gone(io::ErrorKind::NotFound.into()))?;
        let result = tokio::task::spawn_blocking(move || read_files(&dir)).await;
        result.map_err(io::Error::other).flatten().map_err(gone)
    }
}

/// Returns the resource usage of this node's tasks, for managers. Omits tasks that do not run.
pub(super) async fn usage_of(agent: &AgentHandle, request: UsageRequest) -> UsageResponse {
    let executor = Arc::clone(agent.executor());
    let read_files = move || {
        let used = request
            .tasks
            .into_iter()
            .filter_map(|task| Some((task, usage::usage(&executor.files(task)?).ok()?)));
        UsageResponse { tasks: used.collect() }
    };
    tokio::task::spawn_blocking(read_files).await.unwrap_or_default()
}

fn conflict(error: ExecutorError) -> ApiError {
    ApiError::conflict(error.to_string())
}

fn container(
    task: TaskView,
    about: About,
    dir: PathBuf,
    image: Option<Image>,
    records: &RecordSet,
) -> Container {
    let TaskView { assignment, status, netns, health } = task;
    let About { spec, created_ms, started_ms, exit } = about;
    let of_image = spec.container.unwrap_or_default();
    let interfaces = assignment.leases.iter().filter_map(|lease| {
        let network = lease.kind.network()?;
        let record = records.networks.get(&network);
        let gateway = |address: IpAddr| {
            let mut subnets = record?.subnets();
            subnets.find(|subnet| subnet.range.contains(address)).map(|subnet| subnet.gateway)
        };
        Some(Interface {
            lease: lease.clone(),
            network,
            name: record.map(|record| record.name.clone()).unwrap_or_default(),
            gateway: gateway(lease.address.ip()),
            gateway6: lease.address6.and_then(|address| gateway(address.ip().into())),
        })
    });
    Container {
        interfaces: interfaces.collect(),
        host_addresses: host_addresses(&assignment, records).unwrap_or_default(),
        created_ms,
        started_ms,
        end: exit.map(|exit| End {
            code: exit.code,
            oom: exit.oom,
            error: exit.error.unwrap_or_default(),
            at_ms: exit.at_ms,
        }),
        program: Program {
            argv: spec.argv,
            env: spec.env,
            dir: spec.dir.map(|dir| dir.to_string_lossy().into_owned()).unwrap_or_default(),
            hostname: spec.hostname,
            user: of_image.user,
            stop_signal: of_image.stop_signal,
        },
        image,
        mounts: of_image.mounts.into_iter().map(mount).collect(),
        log: spec.log.map(|log| log.driver),
        health: health.map(|health| ContainerHealth {
            status: health.status.name().to_owned(),
            failing_streak: health.failing_streak,
            log: health.log.into_iter().map(test).collect(),
        }),
        netns,
        dir,
        assignment,
        status,
    }
}

/// The addresses at which each host port of a task answers. A link is shown by its addresses,
/// because Docker's typed clients reject anything else.
fn host_addresses(
    task: &TaskAssignment,
    records: &RecordSet,
) -> Option<BTreeMap<PortSpec, Vec<IpAddr>>> {
    let endpoint = task.leases.iter().find_map(|lease| match lease.kind {
        InterfaceKind::IngressGateway { network } => {
            records.endpoints.get(&(network, lease.endpoint))
        }
        InterfaceKind::Overlay { .. } | InterfaceKind::LocalGateway => None,
    })?;
    let has_ipv6 = records.networks.get(&endpoint.network)?.publish_ipv6
        && records.nodes.get(&endpoint.node)?.ipv6;
    let answers = |address: &IpAddr| match address {
        IpAddr::V4(_) => true,
        IpAddr::V6(address) => has_ipv6 && !address.is_unicast_link_local(),
    };
    let is_link = |place: &Place| matches!(place, Place::Link(_));
    let own = match endpoint.bindings.0.iter().any(|binding| is_link(&binding.place)) {
        true => reached::host_addresses().unwrap_or_default(),
        false => BTreeSet::new(),
    };
    let at = |place: &Place| match place {
        Place::Address(address) => vec![*address],
        Place::Link(name) if name == "lo" => {
            vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]
        }
        Place::Link(name) => {
            own.iter().filter(|(link, _)| link == name).map(|(_, address)| *address).collect()
        }
    };
    let of = |port: &PortSpec| {
        let mut places = endpoint.bindings.of(*port).peekable();
        let all: BTreeSet<IpAddr> = match places.peek() {
            Some(_) => places.flat_map(at).collect(),
            None => [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()].into(),
        };
        (*port, all.into_iter().filter(answers).collect())
    };
    Some(task.spec.host_ports.iter().map(of).collect())
}

fn mount(mount: ContainerMount) -> MountPoint {
    let text = |path: PathBuf| path.to_string_lossy().into_owned();
    let shown =
        MountPoint { destination: text(mount.target), rw: !mount.read_only, ..Default::default() };
    match mount.source {
        ContainerMountSource::Bind { path, propagation, .. } => MountPoint {
            kind: "bind".into(),
            source: text(path),
            propagation: if propagation.is_empty() { "rprivate".into() } else { propagation },
            ..shown
        },
        ContainerMountSource::Volume { name, path, .. } => MountPoint {
            kind: "volume".into(),
            name,
            source: text(path),
            driver: "local".into(),
            ..shown
        },
        ContainerMountSource::Tmpfs { .. } => MountPoint { kind: "tmpfs".into(), ..shown },
    }
}

fn test(result: HealthResult) -> HealthTest {
    let HealthResult { start_ms, end_ms, exit_code, output } = result;
    HealthTest { start: time(start_ms), end: time(end_ms), exit_code, output }
}
