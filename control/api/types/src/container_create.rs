//! The requests that create and update a standalone container.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};

use crate::{EndpointConfig, Healthcheck, LogConfig, Map, Mount, Ulimit, is_default};

/// `POST /containers/create`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ContainerCreate {
    pub hostname: String,
    pub domainname: String,
    pub user: String,
    pub attach_stdin: bool,
    pub attach_stdout: bool,
    pub attach_stderr: bool,
    /// The exposed ports, as keys like `80/tcp`. The values are empty objects.
    #[serde(skip_serializing_if = "is_default")]
    pub exposed_ports: BTreeMap<String, Map>,
    pub tty: bool,
    pub open_stdin: bool,
    pub stdin_once: bool,
    pub env: Vec<String>,
    #[serde(deserialize_with = "string_or_list")]
    pub cmd: Option<Vec<String>>,
    /// `None` keeps the image's entry point, and `[""]` removes it.
    #[serde(deserialize_with = "string_or_list")]
    pub entrypoint: Option<Vec<String>>,
    pub healthcheck: Option<Healthcheck>,
    pub image: String,
    /// The paths of anonymous volumes. The values are empty.
    #[serde(skip_serializing_if = "is_default")]
    pub volumes: BTreeMap<String, Map>,
    pub working_dir: String,
    #[serde(skip_serializing_if = "is_default")]
    pub network_disabled: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub mac_address: String,
    pub labels: Map,
    pub stop_signal: String,
    /// How long the container may take to stop before it is killed, in seconds. A negative value
    /// means no limit.
    #[serde(skip_serializing_if = "is_default")]
    pub stop_timeout: Option<i64>,
    pub host_config: HostSettings,
    #[serde(skip_serializing_if = "is_default")]
    pub networking_config: NetworkingConfig,
}

/// The `HostConfig` of a [`ContainerCreate`], and the body of `POST /containers/{id}/update`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct HostSettings {
    pub auto_remove: bool,
    pub restart_policy: ContainerRestart,
    pub log_config: LogConfig,
    pub init: Option<bool>,
    /// Rows and columns.
    pub console_size: [u16; 2],
    /// The path of `--cidfile`. The client writes this file, not the daemon.
    #[serde(rename = "ContainerIDFile")]
    pub container_id_file: String,
    pub runtime: String,
    pub isolation: String,
    pub network_mode: String,
    pub port_bindings: BTreeMap<String, Vec<PortBinding>>,
    pub publish_all_ports: bool,
    pub dns: Vec<String>,
    pub dns_options: Vec<String>,
    pub dns_search: Vec<String>,
    /// Extra entries for `/etc/hosts`, each as `NAME:ADDRESS`.
    pub extra_hosts: Vec<String>,
    /// The values of `--link`, each as `CONTAINER[:ALIAS]`.
    pub links: Option<Vec<String>>,
    /// `SOURCE:TARGET[:OPTIONS]`.
    pub binds: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub mounts: Vec<Mount>,
    /// The mount options for each path.
    #[serde(skip_serializing_if = "is_default")]
    pub tmpfs: Map,
    pub volume_driver: String,
    /// `CONTAINER[:ro]`.
    pub volumes_from: Vec<String>,
    pub readonly_rootfs: bool,
    pub shm_size: u64,
    pub privileged: bool,
    pub cap_add: Vec<String>,
    pub cap_drop: Vec<String>,
    pub group_add: Vec<String>,
    pub security_opt: Vec<String>,
    pub masked_paths: Option<Vec<String>>,
    pub readonly_paths: Option<Vec<String>>,
    pub devices: Vec<DeviceMapping>,
    pub device_cgroup_rules: Vec<String>,
    pub device_requests: Vec<DeviceRequest>,
    pub cgroupns_mode: String,
    pub ipc_mode: String,
    pub pid_mode: String,
    #[serde(rename = "UTSMode")]
    pub uts_mode: String,
    pub userns_mode: String,
    #[serde(skip_serializing_if = "is_default")]
    pub sysctls: Map,
    pub ulimits: Vec<Ulimit>,
    pub oom_score_adj: i64,
    pub nano_cpus: u64,
    pub cpu_shares: u64,
    pub cpu_period: u64,
    pub cpu_quota: i64,
    pub cpuset_cpus: String,
    pub cpuset_mems: String,
    pub memory: u64,
    pub memory_reservation: u64,
    /// Memory plus swap space. -1 means no limit.
    pub memory_swap: i64,
    pub memory_swappiness: Option<i64>,
    /// Zero or less means no limit.
    pub pids_limit: Option<i64>,
    pub oom_kill_disable: bool,
}

/// The restart policy of a standalone container.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ContainerRestart {
    /// `no`, `always`, `unless-stopped` or `on-failure`.
    pub name: String,
    pub maximum_retry_count: u32,
}

/// The host address and port on which a container's port is published.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct PortBinding {
    pub host_ip: String,
    /// A port, a range to choose from, or empty for any free port.
    pub host_port: String,
}

/// One `--device`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct DeviceMapping {
    pub path_on_host: String,
    pub path_in_container: String,
    pub cgroup_permissions: String,
}

/// A request for GPUs (`--gpus`), or for devices by their Container Device Interface (CDI) names.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct DeviceRequest {
    pub driver: String,
    /// The number of devices, or -1 for all of them.
    pub count: i64,
    #[serde(rename = "DeviceIDs")]
    pub device_ids: Vec<String>,
    pub capabilities: Vec<Vec<String>>,
    pub options: Map,
}

/// The networks that a new container joins.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct NetworkingConfig {
    pub endpoints_config: BTreeMap<String, EndpointConfig>,
}

/// The response to a [`ContainerCreate`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ContainerCreated {
    pub id: String,
    pub warnings: Vec<String>,
}

/// The response to `POST /containers/{id}/update`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ContainerUpdated {
    pub warnings: Vec<String>,
}

/// Reads a list of strings. Docker also accepts a single string in its place.
fn string_or_list<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Vec<String>>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a string or a list of strings")]
    enum StringOrList {
        One(String),
        Many(Vec<String>),
    }
    Ok(Option::<StringOrList>::deserialize(deserializer)?.map(|value| match value {
        StringOrList::One(item) => vec![item],
        StringOrList::Many(items) => items,
    }))
}
