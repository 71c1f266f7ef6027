//! `/_ping`, `/version`, `/info`.

use axum::{
    Json,
    extract::State,
    http::{HeaderMap, HeaderValue, header},
    response::IntoResponse,
};
use ipnetwork::IpNetwork;
use jiff::Timestamp;
use mesh_api::{
    ComponentVersion, Info, MIN_API_VERSION, Map, RemoteManager, SwarmInfo, VersionInfo,
};
use mesh_control::model::Role;
use mesh_image::DOCKER_IO;
use mesh_types::logging::DRIVERS;
use serde_json::{Value, json};

use super::{
    access::{Access, redact},
    containers::{DRIVER, lookup},
    convert,
    node_api::{EngineFacts, LocalState, Membership, SwarmState},
    paths,
    shared::{Shared, read},
    version::advertised,
};

/// The build time in seconds since the Unix epoch. Only reproducible builds set this variable;
/// other builds report no build time.
const BUILD_EPOCH: Option<&str> = option_env!("SOURCE_DATE_EPOCH");

/// `GET` and `HEAD /_ping`.
pub(super) async fn ping(State(node_api): State<Shared>) -> impl IntoResponse {
    let swarm = match node_api.local().swarm {
        SwarmState::Inactive => "inactive",
        SwarmState::Pending => "pending",
        SwarmState::Locked => "locked",
        SwarmState::Error(_) | SwarmState::Removed(_) => "error",
        SwarmState::Active(Membership { role: Role::Worker, .. }) => "active/worker",
        SwarmState::Active(Membership { role: Role::Manager, .. }) => "active/manager",
    };
    let mut headers = HeaderMap::new();
    headers.insert("swarm", HeaderValue::from_static(swarm));
    headers.insert("builder-version", HeaderValue::from_static("2"));
    headers.insert(
        header::CACHE_CONTROL,
        HeaderValue::from_static("no-cache, no-store, must-revalidate"),
    );
    headers.insert(header::PRAGMA, HeaderValue::from_static("no-cache"));
    (headers, "OK")
}

/// Translates `uname -m` to Go's name for the architecture, which Docker uses.
fn go_arch(machine: &str) -> &str {
    match machine {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// `GET /version`.
pub(super) async fn version(State(node_api): State<Shared>, access: Access) -> Json<VersionInfo> {
    let engine = node_api.local().engine;
    let dotted = |(major, minor): (u32, u32)| format!("{major}.{minor}");
    let info = VersionInfo {
        platform: Map::from([("Name".into(), "mesh".into())]),
        version: engine.version,
        api_version: dotted(advertised(matches!(access, Access::Task))),
        min_api_version: dotted(MIN_API_VERSION),
        git_commit: "unknown".into(),
        go_version: "none (Rust)".into(),
        os: "linux".into(),
        arch: go_arch(&engine.architecture).into(),
        kernel_version: engine.kernel,
        build_time: BUILD_EPOCH.and_then(build_time).unwrap_or_default(),
        components: Vec::new(),
    };
    let details = [
        ("ApiVersion", &info.api_version),
        ("MinAPIVersion", &info.min_api_version),
        ("Arch", &info.arch),
        ("Os", &info.os),
        ("GitCommit", &info.git_commit),
        ("GoVersion", &info.go_version),
        ("BuildTime", &info.build_time),
        ("KernelVersion", &info.kernel_version),
        ("Experimental", &"false".to_owned()),
    ];
    let engine = ComponentVersion {
        name: "Engine".into(),
        version: info.version.clone(),
        details: details.into_iter().map(|(k, v)| (k.to_owned(), v.clone())).collect(),
    };
    Json(VersionInfo { components: vec![engine], ..info })
}

/// The id of a daemon outside a cluster. machine-id(5) allows only a hash of the machine's id.
fn engine_id(EngineFacts { hostname, state_dir, .. }: &EngineFacts) -> String {
    let machine = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
    mesh_image::Digest::of(format!("{machine} {hostname} {state_dir}").as_bytes()).hex()[..32]
        .into()
}

fn build_time(seconds: &str) -> Option<String> {
    let at = Timestamp::from_second(seconds.parse().ok()?).ok()?;
    Some(at.to_string())
}

/// `GET /info`. On a manager the response also describes the cluster. If there is no leader, the
/// request still succeeds, and an error message replaces that description.
pub(super) async fn info(State(node_api): State<Shared>, access: Access) -> Json<Value> {
    let local = node_api.local();
    let mut swarm = swarm_info(&node_api, &local);
    swarm.cluster = swarm.cluster.map(|cluster| redact::swarm(&access, cluster));
    let engine = local.engine;
    let [cpu, memory, pids] = engine.can_limit;
    let lacking = [(cpu, "cpu cfs quota"), (memory, "memory limit"), (pids, "pids limit")];
    let lacking = lacking.iter().filter(|(supported, _)| !supported);
    let lacking = lacking.map(|(_, text)| format!("No {text} support"));
    let found = engine.warnings.iter().map(|warning| match &warning.service {
        Some((_, name)) => format!("service {name}: {}", warning.text),
        None => warning.text.clone(),
    });
    let warnings = lacking.chain(engine.advice.iter().cloned()).chain(found);
    let warnings: Vec<String> = warnings.map(|text| format!("WARNING: {text}")).collect();
    let version = engine.cgroup_version.to_string();
    let labels: Vec<String> = engine.labels.iter().map(|(k, v)| format!("{k}={v}")).collect();
    let registries = registries(&engine);
    let (containers, running, paused) = lookup::count(&node_api).await;
    let encryption = paths::local_summary(&node_api, |_| true).await;
    let id = if swarm.node_id.is_empty() { engine_id(&engine) } else { swarm.node_id.clone() };
    let mut security = engine.security;
    security.extend(encryption.iter().map(paths::security_option));
    let info = Info {
        id,
        name: engine.hostname,
        server_version: engine.version,
        containers,
        containers_running: running,
        kernel_version: engine.kernel,
        operating_system: engine.operating_system,
        os_type: "linux".into(),
        architecture: engine.architecture,
        ncpu: engine.cpus,
        mem_total: engine.memory_bytes,
        docker_root_dir: engine.state_dir,
        system_time: format!("{:.9}", Timestamp::now()),
        encryption,
        http_proxy: engine.http_proxy,
        https_proxy: engine.https_proxy,
        no_proxy: engine.no_proxy,
        advice: engine.advice,
        balancer: engine.ipvs_netns.as_deref().map(mesh_api::BalancerInfo::ipvs),
        swarm,
    };
    // Add the remaining fields that clients expect from a Docker daemon. Many are constants in
    // mesh.
    let mut full = json!({
        "ContainersPaused": paused, "ContainersStopped": containers - running - paused,
        "Images": node_api.images().list().len(), "Driver": DRIVER,
        "DriverStatus": [],
        "Plugins": {
            "Volume": ["local"],
            "Network": ["bridge", "host", "ipvlan", "macvlan", "null", "overlay"],
            "Authorization": null, "Log": DRIVERS,
        },
        "OSVersion": engine.os_version, "ExperimentalBuild": false,
        "IndexServerAddress": "https://index.docker.io/v1/",
        // Containers keep running while the daemon is down.
        "LiveRestoreEnabled": true,
        "MemoryLimit": memory, "SwapLimit": memory, "CpuCfsPeriod": cpu, "CpuCfsQuota": cpu,
        "CPUShares": cpu, "CPUSet": engine.has_cpusets, "PidsLimit": pids, "IPv4Forwarding": true,
        "OomKillDisable": false, "Debug": false, "NFd": 0, "NGoroutines": 0, "NEventsListener": 0,
        "LoggingDriver": engine.log_driver, "CgroupDriver": "cgroupfs", "CgroupVersion": version,
        "RegistryConfig": registries,
        "Labels": labels,
        "Runtimes": {"oci": {"path": "meshd"}, "process": {"path": "meshd"}},
        "DefaultRuntime": "oci",
        "SecurityOptions": security, "Warnings": warnings,
    });
    if let (Value::Object(full), Ok(Value::Object(info))) = (&mut full, serde_json::to_value(info))
    {
        full.extend(info);
    }
    Json(redact::info(&access, full))
}

/// The node's insecure registries and mirrors, as Docker's `RegistryConfig`.
fn registries(engine: &EngineFacts) -> Value {
    let (networks, names): (Vec<&String>, Vec<&String>) =
        engine.insecure_registries.iter().partition(|entry| entry.contains('/'));
    // Normalize the networks, because clients parse only standard CIDR notation. Also list the
    // loopback networks, whose registries never need a valid certificate.
    let networks = networks.into_iter().filter_map(|entry| entry.parse::<IpNetwork>().ok());
    let networks = networks.map(|network| network.to_string());
    let networks = ["::1/128", "127.0.0.0/8"].map(str::to_owned).into_iter().chain(networks);
    let host = |name: &str, mirrors: &[String], official: bool| {
        let host =
            json!({"Name": name, "Mirrors": mirrors, "Secure": official, "Official": official});
        (name.to_owned(), host)
    };
    let official = host(DOCKER_IO, &engine.registry_mirrors, true);
    let hosts = names.into_iter().map(|name| host(name, &[], false)).chain([official]);
    json!({
        "InsecureRegistryCIDRs": networks.collect::<Vec<_>>(),
        "IndexConfigs": hosts.collect::<Value>(),
        "Mirrors": engine.registry_mirrors,
    })
}

fn swarm_info(node_api: &Shared, local: &LocalState) -> SwarmInfo {
    let member = match &local.swarm {
        SwarmState::Inactive => {
            return SwarmInfo { local_node_state: "inactive".into(), ..SwarmInfo::default() };
        }
        SwarmState::Pending => {
            return SwarmInfo { local_node_state: "pending".into(), ..SwarmInfo::default() };
        }
        SwarmState::Locked => {
            return SwarmInfo { local_node_state: "locked".into(), ..SwarmInfo::default() };
        }
        SwarmState::Error(reason) | SwarmState::Removed(reason) => {
            let removed = matches!(local.swarm, SwarmState::Removed(_));
            return SwarmInfo {
                local_node_state: "error".into(),
                error: reason.clone(),
                error_cause: removed.then_some(mesh_api::ErrorCause::NodeRemoved),
                ..SwarmInfo::default()
            };
        }
        SwarmState::Active(member) => member,
    };
    let managers = member.managers.iter();
    let info = SwarmInfo {
        node_id: member.node.to_string(),
        node_addr: member.address.to_string(),
        nat: member.nat.map(convert::node::nat),
        local_node_state: "active".into(),
        control_available: member.role == Role::Manager,
        remote_managers: Some(
            managers
                .map(|(id, addr)| RemoteManager { node_id: id.to_string(), addr: addr.to_string() })
                .collect(),
        ),
        ..SwarmInfo::default()
    };
    if member.role == Role::Worker {
        return info;
    }
    let cluster = read(node_api, |store| {
        let managers = store.nodes.values().filter(|node| node.spec.role == Role::Manager).count();
        let cluster = store.cluster.as_ref().map(|cluster| convert::cluster::swarm(cluster, None));
        (store.nodes.len(), managers, cluster)
    });
    match cluster {
        Ok((nodes, managers, cluster)) => {
            SwarmInfo { nodes: Some(nodes), managers: Some(managers), cluster, ..info }
        }
        Err(err) => SwarmInfo { error: err.message, error_cause: err.cause, ..info },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_build_time_is_parsed_from_unix_seconds() {
        assert_eq!(build_time("1766451600").as_deref(), Some("2025-12-23T01:00:00Z"));
        assert_eq!((build_time(""), build_time("now")), (None, None));
    }
}
