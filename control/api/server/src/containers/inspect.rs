//! Converts containers to Docker's format.

pub(super) mod stored;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use mesh_api as api;
use mesh_local::Status;
use mesh_types::{
    container::{HOST_GATEWAY, LogDriver, Privileges},
    spec::{Labels, PortSpec, Runtime, TaskSpec},
    task::TaskAssignment,
};

use crate::{
    convert::{self, health, ipam, time},
    disk::bytes,
    error::ApiError,
    node_api::containers::{Container, Interface},
};

/// The storage driver that is reported: Docker's name for overlayfs.
pub(crate) const DRIVER: &str = "overlay2";

/// Returns a container's labels. For a service's task, they include the `com.docker.swarm.*` labels
/// that Swarm would add.
pub(super) fn labels(task: &TaskAssignment) -> Labels {
    let mut labels = task.spec.labels.clone();
    if task.standalone.is_some() {
        return labels;
    }
    let swarm_labels = [
        ("node.id", task.node.to_string()),
        ("service.id", task.service.to_string()),
        ("service.name", task.service_name.clone()),
        ("task", String::new()),
        ("task.id", task.id.to_string()),
        ("task.name", task.name.clone()),
    ];
    labels.extend(swarm_labels.map(|(key, value)| (format!("com.docker.swarm.{key}"), value)));
    labels
}

/// Docker's name for the container's health.
pub(super) fn health(container: &Container) -> &str {
    container.health.as_ref().map_or("none", |health| &health.status)
}

/// The human-readable status that `docker ps` shows.
fn status(container: &Container, now_ms: u64) -> String {
    let since = |ms: u64| format_duration(Duration::from_millis(now_ms.saturating_sub(ms)));
    match (container.state(), container.started_ms, &container.end) {
        (Status::Running, Some(started), _) => {
            let health = match health(container) {
                "none" => String::new(),
                "starting" => " (health: starting)".to_owned(),
                known => format!(" ({known})"),
            };
            format!("Up {}{health}", since(started))
        }
        (Status::Paused, Some(started), _) => format!("Up {} (Paused)", since(started)),
        (Status::Restarting, _, Some(end)) => {
            format!("Restarting ({}) {} ago", end.code, since(end.at_ms))
        }
        (Status::Removing, ..) => "Removal In Progress".to_owned(),
        (Status::Exited, _, Some(end)) => format!("Exited ({}) {} ago", end.code, since(end.at_ms)),
        // The container's shim was lost, so the exit status is unknown.
        (Status::Exited, ..) => format!("Exited (255) {} ago", since(container.status.since_ms)),
        _ => "Created".to_owned(),
    }
}

/// Formats a duration as Docker's CLI does.
fn format_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let (minutes, hours) = (seconds / 60, (seconds + 1800) / 3600);
    match (seconds, minutes, hours) {
        (0, ..) => "Less than a second".to_owned(),
        (1, ..) => "1 second".to_owned(),
        (2..60, ..) => format!("{seconds} seconds"),
        (_, 1, _) => "About a minute".to_owned(),
        (_, 2..60, _) => format!("{minutes} minutes"),
        (_, _, 1) => "About an hour".to_owned(),
        (_, _, 2..48) => format!("{hours} hours"),
        (_, _, 48..336) => format!("{} days", hours / 24),
        (_, _, 336..1440) => format!("{} weeks", hours / 24 / 7),
        (_, _, 1440..17520) => format!("{} months", hours / 24 / 30),
        _ => format!("{} years", hours / 24 / 365),
    }
}

/// The program and its arguments in one line.
fn command(container: &Container) -> String {
    let quoted = |arg: &String| if arg.contains(' ') { format!("'{arg}'") } else { arg.clone() };
    let (first, rest) = container.program.argv.split_first().unzip();
    let rest = rest.unwrap_or_default().iter().map(quoted);
    first.cloned().into_iter().chain(rest).collect::<Vec<_>>().join(" ")
}

fn endpoint_settings(interface: &Interface) -> api::EndpointSettings {
    let lease = &interface.lease;
    let mut settings = api::EndpointSettings {
        network_id: interface.network.to_string(),
        endpoint_id: lease.endpoint.to_string(),
        mac_address: lease.mac().to_string(),
        ..api::EndpointSettings::default()
    };
    for (address, gateway) in ipam::leased(lease).zip([interface.gateway, interface.gateway6]) {
        let gateway = gateway.map(|gateway| gateway.to_string()).unwrap_or_default();
        let (ip, prefix) = (address.ip().to_string(), address.prefix());
        if address.is_ipv4() {
            (settings.ip_address, settings.ip_prefix_len) = (ip, prefix);
            settings.gateway = gateway;
        } else {
            (settings.global_ipv6_address, settings.global_ipv6_prefix_len) = (ip, prefix);
            settings.ipv6_gateway = gateway;
        }
    }
    settings
}

fn networks(container: &Container) -> BTreeMap<String, api::EndpointSettings> {
    if let Some(stored) = &container.stored {
        return stored::networks(stored, &container.interfaces);
    }
    let to_entry = |interface: &Interface| {
        let name = &interface.name;
        let name = if name.is_empty() { interface.network.to_string() } else { name.clone() };
        (name, endpoint_settings(interface))
    };
    let host = container.assignment.spec.host_network.then(|| {
        let network_id = api::HOST_NETWORK.to_owned();
        (network_id.clone(), api::EndpointSettings { network_id, ..Default::default() })
    });
    container.interfaces.iter().map(to_entry).chain(host).collect()
}

/// The id of the container's image; empty for host programs.
fn image_id(container: &Container) -> String {
    container.image.as_ref().map(|image| image.id.to_string()).unwrap_or_default()
}

/// Returns the container's ports. These are the ports that it or its image exposes, plus the ports
/// that its service publishes.
fn ports(container: &Container) -> BTreeSet<(u16, String)> {
    let published = container.assignment.ports.iter();
    let published = published.map(|(kind, port)| (*port, kind.to_string()));
    let config = container.image.as_ref().and_then(|image| image.config.oci.config().as_ref());
    let exposed = config.and_then(|config| config.exposed_ports().as_ref()).into_iter().flatten();
    let own = container.stored.iter().filter_map(|it| it.spec.request["ExposedPorts"].as_object());
    let exposed = exposed.chain(own.flat_map(serde_json::Map::keys)).filter_map(|port| {
        let (port, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
        Some((port.parse().ok()?, protocol.to_owned()))
    });
    published.chain(exposed).collect()
}

/// Like [`ports`], but empty for a standalone container that is not running.
fn open_ports(container: &Container) -> BTreeSet<(u16, String)> {
    if container.stored.is_none() || container.runs() { ports(container) } else { BTreeSet::new() }
}

/// The [open ports](open_ports), each with the node's addresses and ports that are mapped to it.
fn mapped_ports(container: &Container) -> BTreeMap<(u16, String), Vec<SocketAddr>> {
    const ANY: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
    let mut all = BTreeMap::from_iter(open_ports(container).into_iter().map(|it| (it, Vec::new())));
    let mut add = |port: &PortSpec, address: IpAddr| {
        if let Some(mapped) = all.get_mut(&(port.target, port.protocol.to_string())) {
            mapped.push(SocketAddr::new(address, port.published));
        }
    };
    if let Some(stored) = &container.stored {
        stored.leased.ports.iter().for_each(|it| add(&it.port, it.host_ip.unwrap_or(ANY)));
    } else if container.runs() {
        for port in &container.assignment.spec.host_ports {
            let addresses = container.host_addresses.get(port).map_or(&[ANY][..], Vec::as_slice);
            addresses.iter().for_each(|address| add(port, *address));
        }
    }
    all
}

/// Returns a port's entries for `docker ps`, one for each host address and port that maps to it. An
/// unpublished port gets a single entry.
fn listed_port((port, public): ((u16, String), Vec<SocketAddr>)) -> Vec<api::ContainerPort> {
    let listed = |public: Option<SocketAddr>| api::ContainerPort {
        ip: public.map(|socket| socket.ip().to_string()),
        private_port: port.0,
        public_port: public.map(|socket| socket.port()),
        protocol: port.1.clone(),
    };
    let private = public.is_empty().then_some(None);
    public.into_iter().map(Some).chain(private).map(listed).collect()
}

fn bindings(container: &Container) -> BTreeMap<String, Option<Vec<api::Map>>> {
    let binding = |socket: SocketAddr| {
        [("HostIp".into(), socket.ip().to_string()), ("HostPort".into(), socket.port().to_string())]
            .into()
    };
    let to_entry = |(port, public): ((u16, String), Vec<SocketAddr>)| {
        let bound: Vec<api::Map> = public.into_iter().map(binding).collect();
        (format!("{}/{}", port.0, port.1), (!bound.is_empty()).then_some(bound))
    };
    mapped_ports(container).into_iter().map(to_entry).collect()
}

/// As in Docker, `--tmpfs` is shown only in `HostConfig`.
fn mounts(container: &Container) -> Vec<api::MountPoint> {
    let tmpfs = container.stored.as_ref().map(|it| &it.spec.request["HostConfig"]["Tmpfs"]);
    let is_shown =
        |it: &&api::MountPoint| tmpfs.is_none_or(|all| all.get(&it.destination).is_none());
    container.mounts.iter().filter(is_shown).cloned().collect()
}

fn network_mode(spec: &TaskSpec) -> String {
    if spec.host_network { api::HOST_NETWORK } else { "default" }.to_owned()
}

/// The effective health check: the image supplies whatever the service leaves unset.
fn healthcheck(container: &Container) -> Option<api::Healthcheck> {
    let from_image = container.image.as_ref().and_then(|image| image.config.healthcheck.as_ref());
    let from_image = from_image.map(health::from_image);
    let own = container.assignment.spec.container.health.as_ref().map(health::healthcheck);
    merge_healthchecks(own, from_image)
}

fn merge_healthchecks(
    own: Option<api::Healthcheck>,
    from_image: Option<api::Healthcheck>,
) -> Option<api::Healthcheck> {
    let (Some(own), Some(from_image)) = (&own, &from_image) else { return own.or(from_image) };
    let either = |field: fn(&api::Healthcheck) -> i64| {
        if field(own) == 0 { field(from_image) } else { field(own) }
    };
    Some(api::Healthcheck {
        test: if own.test.is_empty() { &from_image.test } else { &own.test }.clone(),
        interval: either(|check| check.interval),
        timeout: either(|check| check.timeout),
        start_period: either(|check| check.start_period),
        start_interval: either(|check| check.start_interval),
        retries: either(|check| check.retries),
    })
}

/// A container as `docker ps` lists it.
pub(super) fn summary(container: &Container, now_ms: u64) -> api::ContainerSummary {
    let task = &container.assignment;
    let request = container.stored.as_ref().map(|stored| &stored.spec.request);
    let mode = request.and_then(|request| request["HostConfig"]["NetworkMode"].as_str());
    let mode = mode.map_or_else(|| network_mode(&task.spec), str::to_owned);
    api::ContainerSummary {
        id: task.id.container_id(),
        names: vec![format!("/{}", task.name)],
        image: task.spec.image.clone(),
        image_id: image_id(container),
        command: command(container),
        created: i64::try_from(container.created_ms / 1000).unwrap_or(i64::MAX),
        ports: mapped_ports(container).into_iter().flat_map(listed_port).collect(),
        size_rw: None,
        size_root_fs: None,
        labels: labels(task),
        state: container.state().name().into(),
        status: status(container, now_ms),
        host_config: [("NetworkMode".to_owned(), mode)].into(),
        network_settings: api::SummaryNetworks { networks: networks(container) },
        mounts: mounts(container),
    }
}

/// A container as `docker inspect` shows it.
pub(super) fn inspected(container: &Container) -> api::Container {
    let task = &container.assignment;
    let (path, args) = container.program.argv.split_first().unzip();
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let file = |name: &str| text(&container.dir.join(name));
    // Docker shows Go's zero time for a start or an exit that has not happened yet.
    let timestamp = |ms: Option<u64>| ms.map_or_else(|| "0001-01-01T00:00:00Z".to_owned(), time);
    let runs = container.runs();
    let lost = container.state() == Status::Exited && container.end.is_none();
    // If the container runs again, hide the exit code and error of its previous run. Only the time
    // of that exit is still shown.
    let end = container.end.as_ref().filter(|_| !runs);
    let ports = ports(container).into_iter().map(|(port, protocol)| format!("{port}/{protocol}"));
    let ports: Vec<String> = ports.collect();
    api::Container {
        id: task.id.container_id(),
        created: time(container.created_ms),
        path: path.cloned().unwrap_or_default(),
        args: args.unwrap_or_default().to_vec(),
        state: api::ContainerState {
            status: container.state().name().into(),
            running: container.is_up(),
            paused: container.state() == Status::Paused,
            restarting: container.state() == Status::Restarting,
            oom_killed: end.is_some_and(|end| end.oom),
            pid: container.status.pid.filter(|_| runs).unwrap_or_default(),
            exit_code: end.map_or(if lost { 255 } else { 0 }, |end| end.code),
            error: end.map_or_else(|| container.status.err.clone(), |end| end.error.clone()),
            started_at: timestamp(container.started_ms),
            finished_at: timestamp(container.end.as_ref().map(|end| end.at_ms)),
            health: container.health.clone(),
            ..api::ContainerState::default()
        },
        image: image_id(container),
        resolv_conf_path: file("etc/resolv.conf"),
        hostname_path: file("etc/hostname"),
        hosts_path: file("etc/hosts"),
        log_path: file("log.json"),
        name: format!("/{}", task.name),
        restart_count: container.stored.as_ref().map_or(0, |it| it.state.restart_count.into()),
        driver: DRIVER.into(),
        platform: "linux".into(),
        host_config: host_config(&task.spec, container.log.as_ref()),
        mounts: mounts(container),
        config: config(container, &ports),
        network_settings: api::NetworkSettings {
            sandbox_id: task.id.container_id(),
            sandbox_key: container.netns.as_deref().map(text).unwrap_or_default(),
            ports: bindings(container),
            networks: networks(container),
        },
        ..api::Container::default()
    }
}

fn host_config(spec: &TaskSpec, log: Option<&LogDriver>) -> api::HostConfig {
    let (settings, limits) = (&spec.container, &spec.resources.limits);
    let default_driver = || LogDriver { name: "json-file".into(), ..LogDriver::default() };
    let log = log.cloned().unwrap_or_else(default_driver);
    let hosts = settings
        .hosts
        .iter()
        .flat_map(|host| host.names.iter().map(move |name| format!("{name}:{}", host.address)))
        .chain(settings.node_names.iter().map(|name| format!("{name}:{HOST_GATEWAY}")));
    let list = |set: &BTreeSet<String>| (!set.is_empty()).then(|| set.iter().cloned().collect());
    api::HostConfig {
        network_mode: network_mode(spec),
        restart_policy: [("Name".to_owned(), "no".to_owned())].into(),
        log_config: api::LogConfig { kind: log.name, config: log.options },
        memory: limits.amount.memory_bytes,
        nano_cpus: limits.amount.nano_cpus,
        pids_limit: (limits.pids > 0).then_some(limits.pids),
        cap_add: list(&settings.cap_add),
        cap_drop: list(&settings.cap_drop),
        dns: spec.dns.servers.iter().map(ToString::to_string).collect(),
        dns_options: spec.dns.options.clone(),
        dns_search: spec.dns.search.clone(),
        extra_hosts: hosts.collect(),
        group_add: settings.groups.clone(),
        init: settings.init,
        oom_score_adj: settings.oom_score_adj,
        readonly_rootfs: settings.read_only,
        security_opt: security_options(&settings.privileges),
        sysctls: settings.sysctls.clone(),
        ulimits: convert::container::spec(settings).ulimits,
        privileged: settings.host_access.privileged,
        devices: settings.host_access.devices.iter().map(convert::run::device_to_api).collect(),
        ..api::HostConfig::default()
    }
}

/// The privileges in the form that `docker run --security-opt` takes.
fn security_options(privileges: &Privileges) -> Vec<String> {
    let unconfined = |is_set: bool| is_set.then(|| "unconfined".to_owned());
    let seccomp = unconfined(privileges.seccomp_unconfined);
    let apparmor = unconfined(privileges.apparmor_unconfined);
    [
        ("seccomp", seccomp.or_else(|| privileges.seccomp_profile.clone())),
        ("apparmor", apparmor.or_else(|| privileges.apparmor_profile.clone())),
        ("no-new-privileges", privileges.no_new_privileges.then(|| "true".to_owned())),
    ]
    .into_iter()
    .filter_map(|(option, value)| Some(format!("{option}={}", value?)))
    .collect()
}

fn config(container: &Container, ports: &[String]) -> api::ContainerConfig {
    let (spec, program) = (&container.assignment.spec, &container.program);
    let entrypoint = (!spec.command.is_empty()).then(|| spec.command.clone());
    // Split `argv` into Docker's two fields. `Entrypoint` is the spec's `command`, if there is one,
    // and `Cmd` is the rest.
    let own = entrypoint.as_ref().map_or(0, Vec::len).min(program.argv.len());
    api::ContainerConfig {
        hostname: program.hostname.clone(),
        user: program.user.clone(),
        exposed_ports: ports.iter().map(|port| (port.clone(), api::Map::new())).collect(),
        healthcheck: healthcheck(container),
        tty: spec.container.tty,
        open_stdin: spec.container.stdin,
        env: program.env.clone(),
        cmd: program.argv[own..].to_vec(),
        image: spec.image.clone(),
        working_dir: program.dir.clone(),
        entrypoint,
        labels: labels(&container.assignment),
        stop_signal: spec
            .stop_signal
            .clone()
            .or_else(|| program.stop_signal.clone())
            .unwrap_or_default(),
        stop_timeout: spec.stop_grace_period.map(|grace| grace.as_secs()),
        ..api::ContainerConfig::default()
    }
}

/// The size of a container's root file system: its image's size plus the `written` bytes that the
/// container has added.
pub(super) fn root_size(container: &Container, written: u64) -> u64 {
    container.image.as_ref().map_or(0, |image| image.size) + written
}

/// The size of a container's writable layer, in bytes.
pub(super) async fn size(container: &Container) -> Result<u64, ApiError> {
    if container.assignment.spec.runtime == Runtime::Process {
        return Ok(0);
    }
    let upper: PathBuf = container.dir.join("upper");
    let measured = tokio::task::spawn_blocking(move || bytes(&upper)).await;
    measured.map_err(io::Error::other).flatten().map_err(|error| {
        let name = &container.assignment.name;
        ApiError::internal(format!("cannot measure how much container {name} wrote: {error}"))
    })
}

#[cfg(test)]
mod tests {
    use mesh_types::container::{HostEntry, Ulimit};
    use serde_json::json;

    use super::*;

    #[test]
    fn host_config_shows_the_requested_settings() {
        let mut spec = TaskSpec::default();
        let settings = &mut spec.container;
        (settings.init, settings.oom_score_adj, settings.groups) = (true, -5, vec!["video".into()]);
        let names = ["db", "db.test"].map(str::to_owned).to_vec();
        settings.hosts = vec![HostEntry { address: [10, 0, 0, 9].into(), names }];
        settings.sysctls = [("net.core.somaxconn".to_owned(), "9".to_owned())].into();
        settings.ulimits = [("core".to_owned(), Ulimit { soft: Some(0), hard: None })].into();
        settings.privileges = Privileges {
            no_new_privileges: true,
            seccomp_unconfined: true,
            apparmor_profile: Some("mine".into()),
            ..Privileges::default()
        };
        let options = [("tag".to_owned(), "x".to_owned())].into();
        let log = LogDriver { name: "syslog".into(), options };
        let security = ["seccomp=unconfined", "apparmor=mine", "no-new-privileges=true"];
        let view = serde_json::to_value(host_config(&spec, Some(&log))).unwrap();
        for (key, value) in [
            ("ExtraHosts", json!(["db:10.0.0.9", "db.test:10.0.0.9"])),
            ("GroupAdd", json!(["video"])),
            ("Init", json!(true)),
            ("LogConfig", json!({"Type": "syslog", "Config": {"tag": "x"}})),
            ("OomScoreAdj", json!(-5)),
            ("SecurityOpt", json!(security)),
            ("Sysctls", json!({"net.core.somaxconn": "9"})),
            ("Ulimits", json!([{"Name": "core", "Soft": 0, "Hard": -1}])),
        ] {
            assert_eq!(view[key], value, "{key}");
        }
        assert_eq!(host_config(&TaskSpec::default(), None).log_config.kind, "json-file");
    }

    #[test]
    fn each_family_has_its_own_fields() {
        let view = |address: &str, address6: Option<&str>, gateway: &str| {
            let network = mesh_types::NetworkId::from_bits(1);
            let lease = mesh_types::task::EndpointLease {
                endpoint: mesh_types::EndpointId::MIN,
                kind: mesh_types::task::InterfaceKind::Overlay { network, index: 0 },
                address: address.parse().unwrap(),
                address6: address6.map(|it| it.parse().unwrap()),
                name: None,
                fixed_mac: None,
            };
            let (gateway, gateway6) = (gateway.parse().ok(), "fd00::1".parse().ok());
            let interface = Interface { lease, network, name: String::new(), gateway, gateway6 };
            let view = json!(endpoint_settings(&interface));
            let keys = ["IPAddress", "Gateway", "GlobalIPv6Address", "IPv6Gateway"];
            json!(keys.map(|key| view[key].clone()))
        };
        let both = view("10.0.1.5/24", Some("fd00::5/64"), "10.0.1.1");
        assert_eq!(both, json!(["10.0.1.5", "10.0.1.1", "fd00::5", "fd00::1"]));
        assert_eq!(view("fd00::5/64", None, "fd00::9"), json!([null, null, "fd00::5", "fd00::9"]));
    }

    #[test]
    fn the_image_fills_in_unset_health_check_fields() {
        let check = |test: &str, interval, retries| api::Healthcheck {
            test: test.split_whitespace().map(str::to_owned).collect(),
            interval,
            retries,
            ..api::Healthcheck::default()
        };
        let image = || Some(check("CMD true", 5, 2));
        assert_eq!(
            merge_healthchecks(Some(check("", 0, 7)), image()),
            Some(check("CMD true", 5, 7))
        );
        assert_eq!(
            merge_healthchecks(Some(check("NONE", 0, 0)), image()),
            Some(check("NONE", 5, 2))
        );
        assert_eq!(merge_healthchecks(None, image()), image());
        assert_eq!(merge_healthchecks(image(), None), image());
    }

    #[test]
    fn durations_are_formatted_as_in_docker() {
        for (seconds, text) in [
            (0, "Less than a second"),
            (1, "1 second"),
            (59, "59 seconds"),
            (60, "About a minute"),
            (3599, "59 minutes"),
            (3600, "About an hour"),
            (5400, "2 hours"),
            (47 * 3600, "47 hours"),
            (48 * 3600, "2 days"),
            (15 * 86400, "2 weeks"),
            (61 * 86400, "2 months"),
            (800 * 86400, "2 years"),
        ] {
            assert_eq!(format_duration(Duration::from_secs(seconds)), text, "{seconds}");
        }
    }
}
