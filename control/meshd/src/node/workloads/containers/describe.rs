//! Describes a container for the API, from the agent's view, its files and the node's records.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    path::PathBuf,
    sync::Arc,
};

use mesh_agent::{AgentView, HealthResult, TaskView};
use mesh_api::{ContainerHealth, HealthTest, MountPoint};
use mesh_executor::{
    Executor, TaskMetadata,
    contract::{ContainerMount, ContainerMountSource, ShimSpec},
};
use mesh_server::{
    containers::time,
    node_api::containers::{Container, End, Interface, Program},
};
use mesh_types::{
    TaskId,
    binding::Place,
    record::RecordSet,
    spec::{PortSpec, Runtime},
    task::{InterfaceKind, TaskAssignment},
};

use crate::node::{network::advertise, workloads::images::NodeImages};

/// The sources of information from which the API's description of a container is built. The methods
/// do blocking IO.
pub(super) struct Sources {
    pub(super) executor: Arc<dyn Executor>,
    pub(super) images: Arc<NodeImages>,
    pub(super) records: Arc<RecordSet>,
}

impl Sources {
    /// Describes a task of the cluster as a container. Returns `None` if the executor has no files
    /// for the task.
    pub(super) fn task(&self, task: &TaskView) -> Option<Container> {
        let TaskMetadata { spec, created_ms, started_ms, exit } =
            self.read_info(task.assignment.id)?;
        let end = exit.map(|exit| End {
            code: exit.code,
            oom: exit.oom,
            error: exit.error.unwrap_or_default(),
            at_ms: exit.at_ms,
        });
        let common = self.common(task.assignment.clone(), Some(task), Some(spec));
        Some(Container { created_ms, started_ms, end, ..common })
    }

    /// Describes a standalone container. This works even if its task directory is missing, so that
    /// users can still see and remove it.
    pub(super) fn standalone(
        &self,
        stored: Arc<mesh_local::Container>,
        view: &AgentView,
    ) -> Container {
        let mesh_local::Container { id, created_ms, ref state, .. } = *stored;
        // Show the configured spec. During a stop, `assignment()` replaces the stop signal and the
        // grace period with the values of the stop request.
        let assignment = TaskAssignment { spec: stored.spec.task.clone(), ..stored.assignment() };
        let spec = self.read_info(id).map(|info| info.spec);
        let mut common = self.common(assignment, view.get(id).map(|task| &**task), spec);
        common.assignment.spec.image.clone_from(&stored.spec.image_name);
        let end = state.exit.clone().map(|exit| End {
            code: exit.code,
            oom: exit.oom,
            error: exit.error.unwrap_or_default(),
            at_ms: exit.at_ms,
        });
        Container { created_ms, started_ms: state.started_ms, end, stored: Some(stored), ..common }
    }

    fn read_info(&self, task: TaskId) -> Option<TaskMetadata> {
        // One unreadable task must not hide the others.
        TaskMetadata::read(&self.executor.files(task)?).unwrap_or_else(|error| {
            tracing::warn!(%task, %error, "cannot read a task");
            None
        })
    }

    /// Describes a container, except for its times and its exit.
    fn common(
        &self,
        assignment: TaskAssignment,
        task: Option<&TaskView>,
        mut spec: Option<ShimSpec>,
    ) -> Container {
        let container = spec.as_mut().and_then(|spec| spec.container.take()).unwrap_or_default();
        let log = spec.as_mut().and_then(|spec| spec.log.take());
        let program = spec.map(|spec| Program {
            argv: spec.argv,
            env: spec.env,
            dir: spec.dir.map(|dir| dir.to_string_lossy().into_owned()).unwrap_or_default(),
            hostname: spec.hostname,
            user: container.user,
            stop_signal: container.stop_signal,
        });
        let has_image = assignment.spec.runtime == Runtime::Oci;
        let dir = self.executor.files(assignment.id);
        Container {
            interfaces: interfaces(&assignment, &self.records),
            host_addresses: host_addresses(&assignment, &self.records).unwrap_or_default(),
            created_ms: 0,
            started_ms: None,
            end: None,
            program: program.unwrap_or_default(),
            image: has_image.then(|| self.images.for_task(&assignment)).flatten(),
            mounts: container.mounts.into_iter().map(mount).collect(),
            log: log.map(|log| log.driver),
            health: task.and_then(|task| task.health.clone()).map(|health| ContainerHealth {
                status: health.status.name().to_owned(),
                failing_streak: health.failing_streak,
                log: health.log.into_iter().map(health_test).collect(),
            }),
            netns: task.and_then(|task| task.netns.clone()),
            dir: dir.map(|dir| dir.path().to_owned()).unwrap_or_default(),
            status: task.map(|task| task.status.clone()).unwrap_or_default(),
            stored: None,
            assignment,
        }
    }
}

fn interfaces(assignment: &TaskAssignment, records: &RecordSet) -> Vec<Interface> {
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
    interfaces.collect()
}

/// Returns the IP addresses at which each host port of a task answers. If a port is bound to an
/// interface, the name is replaced with that interface's addresses, because Docker's client
/// libraries reject anything but an IP address.
fn host_addresses(
    task: &TaskAssignment,
    records: &RecordSet,
) -> Option<BTreeMap<PortSpec, Vec<IpAddr>>> {
    let endpoint = task.leases.iter().find_map(|lease| match lease.kind {
        InterfaceKind::IngressGateway { network } => {
            records.endpoints.get(&(network, lease.endpoint))
        }
        InterfaceKind::Overlay { .. }
        | InterfaceKind::Local { .. }
        | InterfaceKind::LocalGateway => None,
    })?;
    let has_ipv6 = records.networks.get(&endpoint.network)?.publish_ipv6
        && records.nodes.get(&endpoint.node)?.ipv6;
    let is_served = |address: &IpAddr| match address {
        IpAddr::V4(_) => true,
        IpAddr::V6(address) => has_ipv6 && !address.is_unicast_link_local(),
    };
    let is_link = |place: &Place| matches!(place, Place::Link(_));
    let own = match endpoint.bindings.0.iter().any(|binding| is_link(&binding.place)) {
        true => advertise::host_addresses().unwrap_or_default(),
        false => BTreeSet::new(),
    };
    let addresses_at = |place: &Place| match place {
        Place::Address(address) => vec![*address],
        Place::Link(name) if name == "lo" => {
            vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]
        }
        Place::Link(name) => {
            own.iter().filter(|(link, _)| link == name).map(|(_, address)| *address).collect()
        }
    };
    let port_addresses = |port: &PortSpec| {
        let mut places = endpoint.bindings.of(*port).peekable();
        let all: BTreeSet<IpAddr> = match places.peek() {
            Some(_) => places.flat_map(addresses_at).collect(),
            None => [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()].into(),
        };
        (*port, all.into_iter().filter(is_served).collect())
    };
    Some(task.spec.host_ports.iter().map(port_addresses).collect())
}

fn mount(mount: ContainerMount) -> MountPoint {
    let text = |path: PathBuf| path.to_string_lossy().into_owned();
    let common =
        MountPoint { destination: text(mount.target), rw: !mount.read_only, ..Default::default() };
    match mount.source {
        ContainerMountSource::Bind { path, propagation, .. } => MountPoint {
            kind: "bind".into(),
            source: text(path),
            propagation: if propagation.is_empty() { "rprivate".into() } else { propagation },
            ..common
        },
        ContainerMountSource::Volume { name, path, .. } => MountPoint {
            kind: "volume".into(),
            name,
            source: text(path),
            driver: "local".into(),
            ..common
        },
        ContainerMountSource::Tmpfs { .. } => MountPoint { kind: "tmpfs".into(), ..common },
    }
}

fn health_test(result: HealthResult) -> HealthTest {
    let HealthResult { start_ms, end_ms, exit_code, output } = result;
    HealthTest { start: time(start_ms), end: time(end_ms), exit_code, output }
}
