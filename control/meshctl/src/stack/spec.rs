//! Converts a loaded file to API objects, with the names, labels and specs that
//! `docker stack deploy` would use.

use anyhow::{Result, anyhow, bail};
use mesh_api::{
    BindOptions, ConfigReference, ContainerSpec, Data, DiscreteResource, DnsConfig, DriverConfig,
    EndpointSpec, FileTarget, GenericResource, GlobalMode, Healthcheck, Ipam, IpamConfig, Limit,
    Map, Mount, NetworkCreate, NetworkTarget, Placement, PlacementPreference, Port, ReplicatedJob,
    ReplicatedMode, Reservation, ResourceRequirements, RestartPolicy, SecretReference, SecretSpec,
    ServiceMode, ServiceSpec, SpreadOver, TaskTemplate, TmpfsOptions, Ulimit, UpdateConfig,
    VolumeOptions,
};

use super::{
    deployed::{IMAGE, NAMESPACE},
    fixed_vips::FixedVips,
    load::{DEFAULT_NETWORK, read},
    yaml::{Node, Value},
};
use crate::{
    flags::duration,
    service::{self, ContainerArgs, ContainerListArgs, Published, bytes, cpus, host},
};

/// The API objects of a stack.
#[derive(Debug, Default)]
pub(super) struct Stack {
    pub(super) networks: Vec<NetworkCreate>,
    /// The names of the external networks, which must exist already.
    pub(super) external: Vec<String>,
    pub(super) secrets: Vec<SecretSpec>,
    pub(super) configs: Vec<SecretSpec>,
    /// The services' specs. They refer to secrets, configs and networks by name, and have no ids
    /// for them yet.
    pub(super) services: Vec<ServiceSpec>,
    pub(super) fixed_vips: FixedVips,
}

/// Converts a loaded file to the API objects of the stack `name`.
pub(super) fn stack(name: &str, file: &Node) -> Result<Stack> {
    let all = |key: &str| file.get(key).map(Node::fields).unwrap_or_default();
    let converter = Converter { stack: name, file };
    let mut result = Stack::default();
    for (service, node) in all("services") {
        let mut spec = converter.service(service, node)?;
        result.fixed_vips.label(&mut spec, networks_of(node).filter_map(|(_, options)| options));
        result.services.push(spec);
    }
    let mut joined: Vec<&str> = Vec::new();
    for (_, service) in all("services") {
        joined.extend(networks_of(service).map(|(network, _)| network));
    }
    joined.sort_unstable();
    joined.dedup();
    for network in joined {
        let node = file.get("networks").and_then(|all| all.get(network));
        if node.is_some_and(is_external) {
            result.external.push(converter.name_of("networks", network));
        } else {
            result.networks.push(converter.network(network, node));
        }
    }
    for (kind, specs) in [("secrets", &mut result.secrets), ("configs", &mut result.configs)] {
        for (name, node) in all(kind).iter().filter(|(_, node)| !is_external(node)) {
            specs.push(converter.secret_or_config(kind, name, node)?);
        }
    }
    Ok(result)
}

pub(super) fn is_external(node: &Node) -> bool {
    node.flag("external") == Some(true)
}

/// Lists a service's networks by their names in the file.
fn networks_of(service: &Node) -> impl Iterator<Item = (&str, Option<&Node>)> {
    let joined = service.get("networks").map(Node::fields).unwrap_or_default();
    let default = joined.is_empty().then_some((DEFAULT_NETWORK, None));
    default.into_iter().chain(joined.iter().map(|(name, node)| (&**name, Some(node))))
}

struct Converter<'a> {
    stack: &'a str,
    file: &'a Node,
}

impl Converter<'_> {
    /// Returns the name that an object gets in the cluster, usually `STACK_name`. `kind` is its
    /// section in the Compose file, such as `volumes`, and `name` is its key there.
    fn name_of(&self, kind: &str, name: &str) -> String {
        let node = self.file.get(kind).and_then(|all| all.get(name));
        let explicit = node.and_then(|node| node.text("name")).filter(|name| !name.is_empty());
        match explicit {
            Some(explicit) => explicit,
            None if node.is_some_and(is_external) => name.to_owned(),
            None => format!("{}_{name}", self.stack),
        }
    }

    fn labels(&self, node: Option<&Node>) -> Map {
        let mut labels = node.map(|node| texts(node, "labels")).unwrap_or_default();
        labels.insert(NAMESPACE.to_owned(), self.stack.to_owned());
        labels
    }

    fn network(&self, name: &str, node: Option<&Node>) -> NetworkCreate {
        let text = |node: Option<&Node>, key: &str| node.and_then(|node| node.text(key));
        let flag = |key: &str| node.and_then(|node| node.flag(key)).unwrap_or(false);
        let ipam = node.and_then(|node| node.get("ipam"));
        let subnet = |pool: &Node| IpamConfig {
            subnet: pool.text("subnet").unwrap_or_default(),
            ip_range: pool.text("ip_range").unwrap_or_default(),
            gateway: pool.text("gateway").unwrap_or_default(),
            auxiliary_addresses: texts(pool, "aux_addresses"),
        };
        NetworkCreate {
            name: self.name_of("networks", name),
            driver: text(node, "driver").unwrap_or_else(|| "overlay".to_owned()),
            enable_ipv4: node.and_then(|node| node.flag("enable_ipv4")),
            enable_ipv6: node.and_then(|node| node.flag("enable_ipv6")),
            ipam: Ipam {
                driver: text(ipam, "driver").unwrap_or_else(|| "default".to_owned()),
                options: None,
                config: ipam
                    .map(|ipam| ipam.items("config"))
                    .unwrap_or_default()
                    .iter()
                    .map(subnet)
                    .collect(),
            },
            internal: flag("internal"),
            attachable: flag("attachable"),
            options: node.map(|node| texts(node, "driver_opts")).unwrap_or_default(),
            labels: self.labels(node),
            ..NetworkCreate::default()
        }
    }

    fn secret_or_config(&self, kind: &str, name: &str, node: &Node) -> Result<SecretSpec> {
        let at = &node.at;
        if node.get("driver").is_some() && (kind != "secrets" || node.get("file").is_some()) {
            bail!("{at}: {kind}.{name}: `driver` is for secrets without a `file`");
        }
        let data = node.text("file").map(|file| read(&file)).transpose();
        let data = data.map_err(|err| anyhow!("{at}: {kind}.{name}: {err:#}"))?;
        // Reject an empty file, because in an update the API would treat empty data as "unchanged".
        if data.as_ref().is_some_and(Vec::is_empty) {
            bail!("{at}: {kind}.{name}: its file is empty");
        }
        let driver = |name| DriverConfig { name, ..DriverConfig::default() };
        Ok(SecretSpec {
            name: self.name_of(kind, name),
            labels: self.labels(Some(node)),
            data: data.map(|data| Data(data.into())),
            driver: node.text("driver").map(driver),
            templating: node.text("template_driver").map(driver),
        })
    }

    fn service(&self, name: &str, node: &Node) -> Result<ServiceSpec> {
        let empty = Node { at: node.at.clone(), value: Value::Null };
        let deploy = node.get("deploy").unwrap_or(&empty);
        let placement = deploy.get("placement").unwrap_or(&empty);
        let image = node.text("image").unwrap_or_default();
        let mut labels = self.labels(Some(deploy));
        // Validate the network policy labels now. The daemon would reject them only midway through
        // the deployment, after other services' rules have been applied.
        if let Some((label, why)) = service::rules::invalid_label(&labels) {
            let at = &deploy.get("labels").and_then(|all| all.get(label)).unwrap_or(deploy).at;
            bail!("{at}: services.{name}: {why}");
        }
        labels.insert(IMAGE.to_owned(), image);
        let ports = ports(name, node, &mut labels)?;
        super::access::label(node, &mut labels)?;
        let network = |(network, joined): (&str, Option<&Node>)| {
            let mut aliases = joined.map(|joined| joined.texts("aliases")).unwrap_or_default();
            let target = self.name_of("networks", network);
            if target != mesh_api::HOST_NETWORK {
                aliases.push(name.to_owned());
            }
            NetworkTarget { target, aliases }
        };
        let mut networks: Vec<_> = networks_of(node).map(network).collect();
        networks.sort_by(|a, b| a.target.cmp(&b.target));
        let preference = |node: &Node| PlacementPreference {
            spread: Some(SpreadOver { spread_descriptor: node.text("spread").unwrap_or_default() }),
        };
        let log = |log: &Node| DriverConfig {
            name: log.text("driver").unwrap_or_default(),
            options: texts(log, "options"),
        };
        Ok(ServiceSpec {
            name: format!("{}_{name}", self.stack),
            labels,
            task_template: TaskTemplate {
                container_spec: Some(self.container(name, node)?),
                resources: Some(resources(deploy.get("resources").unwrap_or(&empty))?),
                restart_policy: restart_policy(node, deploy)?,
                placement: Some(Placement {
                    constraints: placement.texts("constraints"),
                    preferences: placement.items("preferences").iter().map(preference).collect(),
                    max_replicas: number(placement, "max_replicas_per_node")?.unwrap_or(0),
                    platforms: Vec::new(),
                }),
                networks,
                log_driver: node.get("logging").map(log),
                ..TaskTemplate::default()
            },
            mode: mode(deploy)?,
            update_config: deploy.get("update_config").map(policy).transpose()?,
            rollback_config: deploy.get("rollback_config").map(policy).transpose()?,
            networks: Vec::new(),
            endpoint_spec: Some(EndpointSpec {
                mode: deploy.text("endpoint_mode").unwrap_or_default().to_lowercase(),
                ports,
            }),
        })
    }

    fn container(&self, name: &str, node: &Node) -> Result<ContainerSpec> {
        let text = |key: &str| node.text(key).unwrap_or_default();
        let args = ContainerArgs {
            user: node.text("user"),
            tty: node.flag("tty"),
            read_only: node.flag("read_only"),
            init: node.flag("init"),
            cap_add: node.texts("cap_add"),
            cap_drop: node.texts("cap_drop"),
            oom_score_adj: node.int("oom_score_adj"),
            ..ContainerArgs::default()
        };
        let hosts = node.texts("extra_hosts");
        let sysctls =
            texts(node, "sysctls").into_iter().map(|(key, value)| format!("{key}={value}"));
        let lists = ContainerListArgs {
            host: hosts
                .iter()
                .map(|text| host(text).map_err(|why| anyhow!(why)))
                .collect::<Result<_>>()?,
            sysctl: sysctls.collect(),
            ulimit: ulimits(node),
            ..ContainerListArgs::default()
        };
        let dns = DnsConfig {
            nameservers: node.texts("dns"),
            search: node.texts("dns_search"),
            options: Vec::new(),
        };
        let mounts = node.items("volumes").iter().map(|mount| self.mount(name, mount));
        Ok(ContainerSpec {
            image: text("image"),
            labels: self.labels(Some(node)),
            command: node.texts("entrypoint"),
            args: node.texts("command"),
            hostname: text("hostname"),
            env: variables(node),
            dir: text("working_dir"),
            stop_signal: text("stop_signal"),
            stop_grace_period: nanos(node, "stop_grace_period")?,
            dns_config: (dns != DnsConfig::default()).then_some(dns),
            open_stdin: node.flag("stdin_open").unwrap_or(false),
            mounts: mounts.collect::<Result<_>>()?,
            healthcheck: node.get("healthcheck").map(health).transpose()?,
            secrets: self
                .uses("secrets", node)?
                .into_iter()
                .map(|(secret_name, file)| SecretReference {
                    file: Some(file),
                    secret_name,
                    secret_id: String::new(),
                })
                .collect(),
            configs: self
                .uses("configs", node)?
                .into_iter()
                .map(|(config_name, file)| ConfigReference {
                    file: Some(file),
                    config_name,
                    config_id: String::new(),
                })
                .collect(),
            ..service::container(&args, lists)?
        })
    }

    /// Returns a service's secrets or configs, sorted by name, so that reordering them in the file
    /// does not replace tasks.
    fn uses(&self, kind: &str, service: &Node) -> Result<Vec<(String, FileTarget)>> {
        let mut uses = Vec::new();
        for used in service.items(kind) {
            let source = used.text("source").unwrap_or_default();
            let text = |key: &str, default: &str| {
                let explicit = used.text(key).filter(|text| !text.is_empty());
                explicit.unwrap_or_else(|| default.to_owned())
            };
            let file = FileTarget {
                name: text("target", &source),
                uid: text("uid", "0"),
                gid: text("gid", "0"),
                mode: number(used, "mode")?.unwrap_or(0o444),
            };
            uses.push((self.name_of(kind, &source), file));
        }
        uses.sort_by(|(a, _), (b, _)| a.cmp(b));
        Ok(uses)
    }

    fn mount(&self, service: &str, node: &Node) -> Result<Mount> {
        let kind = node.text("type").unwrap_or_else(|| "volume".to_owned());
        if let Some(other) = ["bind", "volume", "tmpfs"]
            .into_iter()
            .find(|other| *other != kind && node.get(other).is_some())
        {
            bail!(
                "{}: services.{service}.volumes: `{other}` is not valid for type {kind}",
                node.at
            );
        }
        let source = node.text("source").unwrap_or_default();
        let mount = Mount {
            kind: kind.clone(),
            source: source.clone(),
            target: node.text("target").unwrap_or_default(),
            read_only: node.flag("read_only").unwrap_or(false),
            consistency: node.text("consistency").unwrap_or_default(),
            ..Mount::default()
        };
        Ok(match kind.as_str() {
            "volume" if source.is_empty() => mount,
            "volume" => Mount {
                source: self.name_of("volumes", &source),
                volume_options: Some(self.volume(&source, node.get("volume"))),
                ..mount
            },
            "bind" => {
                let propagation = |bind: &Node| BindOptions {
                    propagation: bind.text("propagation").unwrap_or_default(),
                    ..BindOptions::default()
                };
                Mount { bind_options: node.get("bind").map(propagation), ..mount }
            }
            "tmpfs" if !source.is_empty() => {
                bail!("{}: services.{service}.volumes: a tmpfs has no source", node.at)
            }
            "tmpfs" => {
                let size = node.get("tmpfs").and_then(|tmpfs| tmpfs.text("size"));
                let size_bytes = size.map(|size| parsed(node, bytes(&size))).transpose()?;
                let size = |_| TmpfsOptions {
                    size_bytes: size_bytes.unwrap_or(0),
                    ..TmpfsOptions::default()
                };
                Mount { tmpfs_options: node.get("tmpfs").map(size), ..mount }
            }
            _ => bail!(
                "{}: services.{service}.volumes: type {kind} is not implemented by mesh: use \
                 volume, bind or tmpfs",
                node.at
            ),
        })
    }

    /// Returns a volume's mount options. They include the volume's driver and labels from the
    /// Compose file, because a node creates the volume when a task first mounts it.
    fn volume(&self, name: &str, options: Option<&Node>) -> VolumeOptions {
        let node = self.file.get("volumes").and_then(|all| all.get(name));
        let mut result = VolumeOptions {
            no_copy: options.and_then(|options| options.flag("nocopy")).unwrap_or(false),
            subpath: options.and_then(|options| options.text("subpath")).unwrap_or_default(),
            ..VolumeOptions::default()
        };
        if let Some(node) = node.filter(|node| !is_external(node)) {
            result.labels = self.labels(Some(node));
            let driver = DriverConfig {
                name: node.text("driver").unwrap_or_default(),
                options: texts(node, "driver_opts"),
            };
            result.driver_config = (driver != DriverConfig::default()).then_some(driver);
        }
        result
    }
}

/// Returns the mapping of strings at `key`.
pub(super) fn texts(node: &Node, key: &str) -> Map {
    let all = node.get(key).map(Node::fields).unwrap_or_default();
    let text = |node: &Node| node.as_text().unwrap_or_default().to_owned();
    all.iter().map(|(key, node)| (key.clone(), text(node))).collect()
}

fn parsed<T>(node: &Node, value: Result<T, String>) -> Result<T> {
    value.map_err(|why| anyhow!("{}: {why}", node.at))
}

/// Reads an integer, and rejects it if the API's type cannot hold it, as with a negative count.
fn number<T: TryFrom<i64>>(node: &Node, key: &str) -> Result<Option<T>> {
    let Some(number) = node.int(key) else { return Ok(None) };
    let at = node.get(key).map_or(&node.at, |node| &node.at);
    match T::try_from(number) {
        Ok(number) => Ok(Some(number)),
        Err(_) => bail!("{at}: {key} cannot be {number}"),
    }
}

fn nanos(node: &Node, key: &str) -> Result<Option<u64>> {
    node.text(key).map(|text| parsed(node, duration(&text))).transpose()
}

/// Reads a duration in nanoseconds, for an API field that is signed. The value always fits, because
/// Go's durations are limited to `i64::MAX`.
fn signed(node: &Node, key: &str) -> Result<Option<i64>> {
    Ok(nanos(node, key)?.map(|nanos| i64::try_from(nanos).unwrap_or(i64::MAX)))
}

fn variables(node: &Node) -> Vec<String> {
    let all = node.get("environment").map(Node::fields).unwrap_or_default();
    let line = |(name, value): &(String, Node)| match value.as_text() {
        Some(value) => format!("{name}={value}"),
        None => name.clone(),
    };
    let mut lines: Vec<String> = all.iter().map(line).collect();
    lines.sort_unstable();
    lines
}

fn ulimits(node: &Node) -> Vec<Ulimit> {
    let all = node.get("ulimits").map(Node::fields).unwrap_or_default();
    let limit = |(name, node): &(String, Node)| Ulimit {
        name: name.clone(),
        soft: node.int("soft").unwrap_or(0),
        hard: node.int("hard").unwrap_or(0),
    };
    let mut limits: Vec<Ulimit> = all.iter().map(limit).collect();
    limits.sort_by(|a, b| a.name.cmp(&b.name));
    limits
}

fn health(node: &Node) -> Result<Healthcheck> {
    let test = node.texts("test");
    if node.flag("disable") == Some(true) {
        if !test.is_empty() {
            bail!("{}: healthcheck has `disable` and `test`: leave one of them out", node.at);
        }
        return Ok(Healthcheck { test: vec!["NONE".to_owned()], ..Healthcheck::default() });
    }
    let time = |key: &str| signed(node, key).map(Option::unwrap_or_default);
    Ok(Healthcheck {
        test,
        interval: time("interval")?,
        timeout: time("timeout")?,
        start_period: time("start_period")?,
        start_interval: time("start_interval")?,
        retries: node.int("retries").unwrap_or(0),
    })
}

fn resources(node: &Node) -> Result<ResourceRequirements> {
    let nano_cpus = |section: &Node| {
        section
            .text("cpus")
            .map(|text| parsed(section, cpus(&text)))
            .transpose()
            .map(Option::unwrap_or_default)
    };
    let memory = |section: &Node| {
        section
            .text("memory")
            .map(|text| parsed(section, bytes(&text)))
            .transpose()
            .map(Option::unwrap_or_default)
    };
    let limits = |section: &Node| -> Result<Limit> {
        let pids = section.int("pids").unwrap_or(0);
        Ok(Limit { nano_cpus: nano_cpus(section)?, memory_bytes: memory(section)?, pids })
    };
    let generic = |node: &Node| GenericResource {
        named_resource_spec: None,
        discrete_resource_spec: node.get("discrete_resource_spec").map(|section| {
            DiscreteResource {
                kind: section.text("kind").unwrap_or_default(),
                value: section.int("value").unwrap_or(0),
            }
        }),
    };
    let reservations = |section: &Node| -> Result<Reservation> {
        Ok(Reservation {
            nano_cpus: nano_cpus(section)?,
            memory_bytes: memory(section)?,
            generic_resources: section.items("generic_resources").iter().map(generic).collect(),
        })
    };
    Ok(ResourceRequirements {
        limits: node.get("limits").map(limits).transpose()?,
        reservations: node.get("reservations").map(reservations).transpose()?,
        ..ResourceRequirements::default()
    })
}

/// Returns the service's restart policy. It comes from `deploy.restart_policy` if that is set, and
/// otherwise from Compose's `restart` key.
fn restart_policy(service: &Node, deploy: &Node) -> Result<Option<RestartPolicy>> {
    if let Some(node) = deploy.get("restart_policy") {
        return Ok(Some(RestartPolicy {
            condition: node.text("condition").unwrap_or_default(),
            delay: nanos(node, "delay")?,
            max_attempts: number(node, "max_attempts")?,
            window: nanos(node, "window")?,
        }));
    }
    let Some(restart) = service.text("restart") else { return Ok(None) };
    let (policy, attempts) = restart.split_once(':').unwrap_or((&restart, ""));
    let condition = match policy {
        "no" => return Ok(None),
        "on-failure" => "on-failure",
        _ => "any",
    };
    Ok(Some(RestartPolicy {
        condition: condition.to_owned(),
        max_attempts: attempts.parse().ok().filter(|attempts| *attempts > 0),
        ..RestartPolicy::default()
    }))
}

fn policy(node: &Node) -> Result<UpdateConfig> {
    let ratio = node.get("max_failure_ratio").and_then(|ratio| match ratio.value {
        Value::Float(ratio) => Some(ratio),
        _ => None,
    });
    Ok(UpdateConfig {
        parallelism: Some(number(node, "parallelism")?.unwrap_or(1)),
        delay: signed(node, "delay")?,
        failure_action: node.text("failure_action").unwrap_or_default(),
        monitor: signed(node, "monitor")?,
        max_failure_ratio: ratio,
        order: node.text("order").unwrap_or_default(),
    })
}

fn mode(deploy: &Node) -> Result<ServiceMode> {
    let replicas = number(deploy, "replicas")?;
    let mut mode = ServiceMode::default();
    match deploy.text("mode").as_deref() {
        None | Some("" | "replicated") => mode.replicated = Some(ReplicatedMode { replicas }),
        Some("replicated-job") => {
            let all = replicas.or(Some(1));
            mode.replicated_job =
                Some(ReplicatedJob { max_concurrent: all, total_completions: all });
        }
        Some("global" | "global-job") if replicas.is_some() => {
            bail!(
                "{}: deploy.replicas requires the mode `replicated` or `replicated-job`",
                deploy.at
            )
        }
        Some("global") => mode.global = Some(GlobalMode {}),
        Some("global-job") => mode.global_job = Some(GlobalMode {}),
        Some(other) => bail!(
            "{}: there is no deploy.mode `{other}`: use replicated, global, replicated-job or \
             global-job",
            deploy.at
        ),
    }
    let job = mode.replicated_job.is_some() || mode.global_job.is_some();
    for key in ["update_config", "rollback_config"] {
        if let Some(policy) = deploy.get(key).filter(|_| job) {
            bail!("{}: jobs have no rolling updates: leave out deploy.{key}", policy.at);
        }
    }
    Ok(mode)
}

/// Reads a port in its long form.
pub(super) fn port(node: &Node) -> Result<Published> {
    let port = Port {
        protocol: node.text("protocol").unwrap_or_default(),
        target_port: number(node, "target")?.unwrap_or(0),
        published_port: number(node, "published")?.unwrap_or(0),
        publish_mode: node.text("mode").unwrap_or_default(),
        ..Port::default()
    };
    let place = node.text("host_ip").map(|text| parsed(node, service::place(&text)));
    Ok(Published { port, place: place.transpose()? })
}

/// Returns a service's ports, and records their `host_ip` values in the label `mesh.publish-on`.
/// The ports are sorted first, so that reordering them in the file does not change the spec.
pub(super) fn ports(name: &str, node: &Node, labels: &mut Map) -> Result<Vec<Port>> {
    let mut ports = node.items("ports").iter().map(port).collect::<Result<Vec<_>>>()?;
    ports.sort_by_key(|Published { port, place }| {
        (port.published_port, port.target_port, port.protocol.clone(), place.clone())
    });
    let at = &node.get("ports").unwrap_or(node).at;
    service::gather(ports, labels).map_err(|why| anyhow!("{at}: services.{name}.ports: {why}"))
}
