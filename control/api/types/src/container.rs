//! `/containers` and `/exec`: a node's view of its own containers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{DeviceMapping, Healthcheck, Map, Ulimit, is_default};

/// A container in a list.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ContainerSummary {
    pub id: String,
    /// A single name, with a leading slash.
    pub names: Vec<String>,
    pub image: String,
    /// The image's id; empty for a task that runs a program of the host instead of an image.
    #[serde(rename = "ImageID")]
    pub image_id: String,
    pub command: String,
    /// Unix seconds.
    pub created: i64,
    pub ports: Vec<ContainerPort>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size_rw: Option<u64>,
    /// The size of the container's files including its image, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size_root_fs: Option<u64>,
    pub labels: Map,
    /// `created`, `running`, `paused`, `restarting`, `exited` or `removing`.
    pub state: String,
    /// A human-readable status, such as `Up 5 seconds`.
    pub status: String,
    /// The container's network mode, under the key `NetworkMode`.
    pub host_config: Map,
    pub network_settings: SummaryNetworks,
    pub mounts: Vec<MountPoint>,
}

/// A port that a container exposes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ContainerPort {
    #[serde(rename = "IP", skip_serializing_if = "Option::is_none")]
    pub ip: Option<String>,
    pub private_port: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_port: Option<u16>,
    #[serde(rename = "Type")]
    pub protocol: String,
}

/// The networks of a [`ContainerSummary`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SummaryNetworks {
    /// Keyed by network name.
    pub networks: BTreeMap<String, EndpointSettings>,
}

/// An interface of a container. Unknown addresses are omitted, because typed clients reject an
/// empty address.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct EndpointSettings {
    pub aliases: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub links: Vec<String>,
    #[serde(rename = "DNSNames", skip_serializing_if = "is_default")]
    pub dns_names: Vec<String>,
    /// The fixed addresses, with the keys `IPv4Address` and `IPv6Address`.
    #[serde(rename = "IPAMConfig", skip_serializing_if = "is_default")]
    pub ipam_config: Map,
    #[serde(skip_serializing_if = "is_default")]
    pub gw_priority: i64,
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    #[serde(skip_serializing_if = "is_default")]
    pub gateway: String,
    #[serde(rename = "IPAddress", skip_serializing_if = "is_default")]
    pub ip_address: String,
    #[serde(rename = "IPPrefixLen")]
    pub ip_prefix_len: u8,
    #[serde(rename = "IPv6Gateway", skip_serializing_if = "is_default")]
    pub ipv6_gateway: String,
    #[serde(rename = "GlobalIPv6Address", skip_serializing_if = "is_default")]
    pub global_ipv6_address: String,
    #[serde(rename = "GlobalIPv6PrefixLen")]
    pub global_ipv6_prefix_len: u8,
    #[serde(skip_serializing_if = "is_default")]
    pub mac_address: String,
}

/// A mount as it exists in a container.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct MountPoint {
    /// `bind`, `volume` or `tmpfs`.
    #[serde(rename = "Type")]
    pub kind: String,
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    pub source: String,
    pub destination: String,
    #[serde(skip_serializing_if = "is_default")]
    pub driver: String,
    pub mode: String,
    #[serde(rename = "RW")]
    pub rw: bool,
    pub propagation: String,
}

/// `GET /containers/{id}/json`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct Container {
    pub id: String,
    pub created: String,
    pub path: String,
    pub args: Vec<String>,
    pub state: ContainerState,
    /// The image's id; empty for a task that runs a program of the host instead of an image.
    pub image: String,
    pub resolv_conf_path: String,
    pub hostname_path: String,
    pub hosts_path: String,
    pub log_path: String,
    /// The name, with a leading slash.
    pub name: String,
    pub restart_count: u64,
    pub driver: String,
    pub platform: String,
    #[serde(rename = "ExecIDs")]
    pub exec_ids: Option<Vec<String>>,
    pub host_config: HostConfig,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size_rw: Option<u64>,
    /// The size of the container's files including its image, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size_root_fs: Option<u64>,
    pub mounts: Vec<MountPoint>,
    pub config: ContainerConfig,
    pub network_settings: NetworkSettings,
}

/// The lifecycle state of a container.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ContainerState {
    pub status: String,
    pub running: bool,
    pub paused: bool,
    pub restarting: bool,
    #[serde(rename = "OOMKilled")]
    pub oom_killed: bool,
    pub dead: bool,
    pub pid: u32,
    pub exit_code: i32,
    pub error: String,
    pub started_at: String,
    pub finished_at: String,
    /// Absent if the container has no health check.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<ContainerHealth>,
}

/// The health of a container.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ContainerHealth {
    /// `starting`, `healthy` or `unhealthy`.
    pub status: String,
    pub failing_streak: u32,
    pub log: Vec<HealthTest>,
}

/// The result of one health check.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct HealthTest {
    pub start: String,
    pub end: String,
    pub exit_code: i32,
    pub output: String,
}

/// A container's resources, privileges and other settings that depend on the node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct HostConfig {
    pub network_mode: String,
    /// The restart policy, under the key `Name`. As in Docker, it is always `no` for a task,
    /// because its service replaces it instead of restarting it.
    pub restart_policy: Map,
    pub auto_remove: bool,
    pub log_config: LogConfig,
    pub memory: u64,
    pub nano_cpus: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pids_limit: Option<u64>,
    pub cap_add: Option<Vec<String>>,
    pub cap_drop: Option<Vec<String>>,
    pub dns: Vec<String>,
    pub dns_options: Vec<String>,
    pub dns_search: Vec<String>,
    /// Extra entries for `/etc/hosts`, each as `NAME:ADDRESS`.
    pub extra_hosts: Vec<String>,
    pub group_add: Vec<String>,
    pub init: bool,
    pub oom_score_adj: i32,
    pub readonly_rootfs: bool,
    /// In the syntax of `docker run --security-opt`, such as `seccomp=unconfined`.
    pub security_opt: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub sysctls: Map,
    pub ulimits: Vec<Ulimit>,
    #[serde(skip_serializing_if = "is_default")]
    pub devices: Vec<DeviceMapping>,
    pub privileged: bool,
}

/// Where a container's output goes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct LogConfig {
    #[serde(rename = "Type")]
    pub kind: String,
    pub config: Map,
}

/// What a container runs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ContainerConfig {
    pub hostname: String,
    pub domainname: String,
    pub user: String,
    pub attach_stdin: bool,
    pub attach_stdout: bool,
    pub attach_stderr: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub exposed_ports: BTreeMap<String, Map>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthcheck: Option<Healthcheck>,
    pub tty: bool,
    pub open_stdin: bool,
    pub stdin_once: bool,
    pub env: Vec<String>,
    pub cmd: Vec<String>,
    pub image: String,
    pub volumes: Option<Map>,
    pub working_dir: String,
    pub entrypoint: Option<Vec<String>>,
    pub labels: Map,
    #[serde(skip_serializing_if = "is_default")]
    pub stop_signal: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_timeout: Option<u64>,
}

/// The networks of a [`Container`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct NetworkSettings {
    #[serde(rename = "SandboxID")]
    pub sandbox_id: String,
    pub sandbox_key: String,
    /// Maps each container port, such as `80/tcp`, to the host ports (`mode=host`) that forward to
    /// it.
    pub ports: BTreeMap<String, Option<Vec<Map>>>,
    pub networks: BTreeMap<String, EndpointSettings>,
}

/// `POST /containers/{id}/exec`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ExecCreate {
    pub user: String,
    pub privileged: bool,
    pub tty: bool,
    /// Rows and columns.
    pub console_size: Option<[u16; 2]>,
    pub attach_stdin: bool,
    pub attach_stdout: bool,
    pub attach_stderr: bool,
    pub detach_keys: String,
    pub env: Vec<String>,
    pub working_dir: String,
    pub cmd: Vec<String>,
}

/// The response to an [`ExecCreate`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ExecCreated {
    pub id: String,
}

/// `POST /exec/{id}/start`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ExecStart {
    pub detach: bool,
    pub tty: bool,
    /// Rows and columns.
    pub console_size: Option<[u16; 2]>,
}

/// `GET /exec/{id}/json`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct Exec {
    #[serde(rename = "ID")]
    pub id: String,
    pub running: bool,
    /// Null until the process has exited.
    pub exit_code: Option<i32>,
    pub process_config: ExecProcess,
    pub open_stdin: bool,
    pub open_stderr: bool,
    pub open_stdout: bool,
    pub can_remove: bool,
    #[serde(rename = "ContainerID")]
    pub container_id: String,
    pub detach_keys: String,
    /// Always 0: mesh does not report the process id.
    pub pid: u32,
}

/// The process of an [`Exec`]. The keys are in lower case, as in Docker.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ExecProcess {
    pub tty: bool,
    pub entrypoint: String,
    pub arguments: Vec<String>,
    pub privileged: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub user: String,
}

/// A container's exit status: the response to `POST /containers/{id}/wait`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ContainerEnd {
    pub status_code: i64,
}

/// `GET /containers/{id}/top`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ContainerTop {
    pub titles: Vec<String>,
    pub processes: Vec<Vec<String>>,
}

/// `POST /containers/prune`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ContainersPruned {
    pub containers_deleted: Vec<String>,
    pub space_reclaimed: u64,
}

/// A task's resource usage: an element of `GET /mesh/task/stats`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskStats {
    /// The task's id.
    #[serde(rename = "TaskID")]
    pub task_id: String,
    /// The task's name.
    pub name: String,
    /// The id of the task's node.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The name of the task's node.
    pub node: String,
    /// Why no statistics are available; empty if they are.
    pub error: String,
    /// CPU time, in percent of one CPU.
    pub cpu_percent: f64,
    /// The CPU limit in CPUs, or 0 without a limit.
    pub cpu_limit: Option<f64>,
    /// The percentage of CPU scheduler periods in which the task was throttled. It is `None` if the
    /// task has no CPU limit.
    pub throttled_percent: Option<f64>,
    /// How long the task has been paused at its CPU limit since its start, summed over CPUs, in
    /// nanoseconds. It is `None` if `ThrottledPercent` is `None`.
    pub throttled_time: Option<u64>,
    /// Memory usage in bytes, excluding reclaimable page cache.
    pub memory: u64,
    /// The memory limit in bytes.
    pub memory_limit: u64,
    /// Bytes received.
    pub received_bytes: u64,
    /// Bytes sent.
    pub sent_bytes: u64,
    /// The number of processes and threads.
    pub pids: u64,
}
