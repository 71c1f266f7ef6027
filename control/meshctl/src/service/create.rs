//! `meshctl service create`.

use std::{net::IpAddr, path::PathBuf};

use anyhow::{Context, Result, bail};
use clap::{Args, ValueEnum};
use mesh_api::{
    ContainerSpec, DnsConfig, EndpointSpec, GenericResource, GlobalMode, Mount, NetworkTarget,
    Placement, PlacementPreference, ReplicatedJob, ReplicatedMode, ServiceCreated, ServiceMode,
    ServiceSpec, TaskTemplate, UpdateConfig,
};
use serde_json::Value;

use super::{
    access::AccessArgs,
    addresses::AddressArgs,
    autoscale::AutoscaleArgs,
    balance::BalanceArgs,
    bindings,
    container::{self, ContainerArgs, ContainerListArgs},
    generic,
    health::HealthArgs,
    image::resolved,
    log_driver::LogArgs,
    mount,
    progress::{self, WaitArgs},
    publish::{self, EndpointMode, Published},
    release::Goal,
    resources::{ResourceArgs, preference},
    restart::RestartArgs,
    rules::RuleArgs,
    secret::SecretArgs,
    spec::RUNTIME_LABEL,
    update_config::PolicyArgs,
};
use crate::{
    client::Client,
    env_file,
    flags::{env, labels, words},
    login,
    output::{print_line, warning},
    usage::Usage,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Mode {
    /// A set number of tasks, on any nodes
    Replicated,
    /// One task on each node
    Global,
    /// A set number of tasks that run to completion
    ReplicatedJob,
    /// One task on each node, run to completion
    GlobalJob,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Runtime {
    /// A container created from the image
    Oci,
    /// A host program, run in the task's own namespaces
    Process,
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// The service's name: up to 63 letters, digits, `-` and `_`, starting and ending with a letter
    /// or digit
    #[arg(long, default_value = "", hide_default_value = true)]
    name: String,
    /// The service mode, which decides how many tasks run
    #[arg(long, value_enum, default_value = "replicated")]
    mode: Mode,
    /// The number of tasks [default: 1]
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    replicas: Option<u64>,
    #[command(flatten)]
    autoscale: AutoscaleArgs,
    /// The maximum number of concurrent tasks of a replicated job [default: all]
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    max_concurrent: Option<u64>,
    /// Join a network: NAME or name=NAME,alias=ALIAS; `host` is the node's own network (may be
    /// repeated)
    #[arg(long, value_parser = publish::network, value_name = "NETWORK")]
    network: Vec<NetworkTarget>,
    /// Publish a port on every node: PUBLISHED:TARGET[/PROTOCOL], or
    /// published=…,target=…,protocol=tcp|udp|sctp. With mode=host, the port is published only on
    /// each task's node. To publish it on one address or link, use a prefix (`127.0.0.1:8080:80`,
    /// `[::1]:8080:80`, `eth1::80`) or host_ip=…, which sets the label mesh.publish-on (may be
    /// repeated)
    #[arg(short, long, value_parser = publish::parse, value_name = "PORT")]
    publish: Vec<Vec<Published>>,
    /// Set an environment variable; a name alone takes its value from your environment (may be
    /// repeated)
    #[arg(short, long, value_name = "KEY=VALUE")]
    env: Vec<String>,
    /// Read environment variables from a file of KEY=VALUE lines; --env takes precedence (may be
    /// repeated)
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Set a service label (may be repeated)
    #[arg(short, long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// Set a container label (may be repeated)
    #[arg(long, value_name = "KEY=VALUE")]
    container_label: Vec<String>,
    /// Override the image's entry point; quoted as in a shell
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    #[command(flatten)]
    health: HealthArgs,
    #[command(flatten)]
    log: LogArgs,
    /// The host name of the tasks
    #[arg(long, default_value = "", hide_default_value = true)]
    hostname: String,
    /// The working directory inside the container
    #[arg(short, long, default_value = "", hide_default_value = true, value_name = "DIR")]
    workdir: String,
    #[command(flatten)]
    restart: RestartArgs,
    /// Whether the service's name resolves to a VIP or to its tasks' addresses
    #[arg(long, value_enum, default_value = "vip")]
    endpoint_mode: EndpointMode,
    #[command(flatten)]
    balance: BalanceArgs,
    #[command(flatten)]
    rules: RuleArgs,
    #[command(flatten)]
    addresses: AddressArgs,
    /// A DNS server for names outside the cluster, instead of the node's (may be repeated)
    #[arg(long, value_name = "IP")]
    dns: Vec<IpAddr>,
    /// A DNS search domain (may be repeated)
    #[arg(long, value_name = "DOMAIN")]
    dns_search: Vec<String>,
    /// A resolv.conf option, like ndots:2 (may be repeated)
    #[arg(long, value_name = "OPTION")]
    dns_option: Vec<String>,
    /// A placement constraint, like node.labels.zone==a (may be repeated)
    #[arg(long, value_name = "CONSTRAINT")]
    constraint: Vec<String>,
    /// Spread the tasks over the values of a node label, like spread=node.labels.zone (may be
    /// repeated)
    #[arg(long, value_parser = preference, value_name = "PREFERENCE")]
    placement_pref: Vec<PlacementPreference>,
    #[command(flatten)]
    container: ContainerArgs,
    #[command(flatten)]
    access: AccessArgs,
    #[command(flatten)]
    container_lists: ContainerListArgs,
    /// Mount a volume, a host directory or a tmpfs: type=volume,source=NAME,target=/PATH,
    /// type=bind,source=/PATH,target=/PATH or type=tmpfs,target=/PATH (may be repeated)
    #[arg(long, value_parser = mount::parse, value_name = "MOUNT")]
    mount: Vec<Mount>,
    #[command(flatten)]
    secrets: SecretArgs,
    #[command(flatten)]
    resources: ResourceArgs,
    /// Reserve resources that nodes declare, like gpu=2, for each task (may be repeated)
    #[arg(long, value_parser = generic::parse, value_name = "KIND=N")]
    generic_resource: Vec<GenericResource>,
    #[command(flatten)]
    policy: PolicyArgs,
    /// The runtime of the tasks, `oci` by default; sets the container label mesh.runtime
    #[arg(long, value_enum)]
    runtime: Option<Runtime>,
    /// Send your registry credentials (see `meshctl login`) to the nodes, so they can pull the
    /// image
    #[arg(long)]
    with_registry_auth: bool,
    #[command(flatten)]
    wait: WaitArgs,
    /// The image; for a host program, write `--` instead
    #[arg(value_name = "IMAGE")]
    first: Option<String>,
    /// The command and its arguments
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "CMD")]
    rest: Vec<String>,
}

pub(super) async fn run(client: &Client, mut args: CreateArgs, argv: &[String]) -> Result<()> {
    let (mut env, mut notes) = (Vec::new(), Vec::new());
    for path in &args.env_file {
        let bytes = crate::input::file(path)
            .with_context(|| format!("cannot read --env-file {}", path.display()))?;
        let file = path.to_string_lossy();
        env.extend(env_file::variables(&file, &bytes, env_file::BadName::Warn, &mut notes)?);
    }
    notes.iter().for_each(warning);
    env.append(&mut args.env);
    args.env = env;
    let references = args.secrets.references(client).await?;
    let (wait, with_registry_auth) = (args.wait, args.with_registry_auth);
    let mut spec = spec(args, argv, |name| std::env::var(name).ok())?;
    if let Some(container) = &mut spec.task_template.container_spec
        && !wait.no_resolve_image
        && container.labels.get(RUNTIME_LABEL).is_none_or(|runtime| runtime == "oci")
    {
        let client = client.with_credentials(login::header(&container.image)?);
        let (image, platforms) = resolved(&client, &container.image).await;
        container.image = image;
        if !platforms.is_empty() {
            spec.task_template.placement.get_or_insert_default().platforms = platforms;
        }
    }
    if let Some(container) = &mut spec.task_template.container_spec {
        (container.secrets, container.configs) = (references.secrets, references.configs);
    }
    let image = spec.task_template.container_spec.as_ref().map(|container| &container.image[..]);
    let sender = match image.filter(|_| with_registry_auth) {
        Some(image) => client.with_credentials(login::header(image)?),
        None => client.clone(),
    };
    let response: Value = sender.post("/services/create", Some(&spec)).await?;
    let created: ServiceCreated = serde_json::from_value(response.clone())?;
    created.warnings.iter().flatten().for_each(warning);
    print_line(&created.id)?;
    progress::wait(client, &created.id, &response, Goal::Update, wait).await
}

fn spec(
    args: CreateArgs,
    argv: &[String],
    environment: impl Fn(&str) -> Option<String>,
) -> Result<ServiceSpec> {
    let entrypoint = args.entrypoint.as_deref().map(words).transpose()?;
    let positionals: Vec<String> = args.first.iter().chain(&args.rest).cloned().collect();
    let (image, command) = image_and_command(&positionals, argv);
    let mut container_labels = labels(&args.container_label);
    match args.runtime {
        Some(Runtime::Process) => {
            container_labels.insert(RUNTIME_LABEL.into(), "process".into());
        }
        Some(Runtime::Oci) => {
            container_labels.insert(RUNTIME_LABEL.into(), "oci".into());
        }
        None => {}
    }
    let process = container_labels.get(RUNTIME_LABEL).is_some_and(|runtime| runtime == "process");
    let image = match image {
        Some(image) => image,
        None if process => "process".to_owned(),
        None => bail!(Usage(
            "no image given: put it before the command, or use `--runtime process -- CMD…` to \
             run a host program"
                .to_owned()
        )),
    };
    let max_replicas = args.resources.replicas_max_per_node.unwrap_or(0);
    if max_replicas > 0 && matches!(args.mode, Mode::Global | Mode::GlobalJob) {
        let message = "--replicas-max-per-node requires --mode replicated or replicated-job";
        bail!(Usage(message.to_owned()));
    }
    let placement = Placement {
        constraints: args.constraint,
        preferences: args.placement_pref,
        max_replicas,
        platforms: Vec::new(),
    };
    let mut service_labels = labels(&args.label);
    args.balance.label(&mut service_labels, &[])?;
    args.access.label(&mut service_labels)?;
    service_labels.extend(args.rules.labels()?);
    service_labels.extend(args.autoscale.label());
    service_labels.extend(args.addresses.label());
    service_labels.extend(args.restart.drain_label());
    let ports = bindings::gather(args.publish.concat(), &mut service_labels).map_err(Usage)?;
    Ok(ServiceSpec {
        name: if args.name.is_empty() { random_name() } else { args.name },
        labels: service_labels,
        mode: mode(args.mode, args.replicas, args.max_concurrent)?,
        task_template: TaskTemplate {
            container_spec: Some(ContainerSpec {
                image,
                labels: container_labels,
                command: entrypoint.unwrap_or_default(),
                args: command,
                hostname: args.hostname,
                env: env(&args.env, environment),
                dir: args.workdir,
                stop_grace_period: args.restart.stop_grace_period,
                stop_signal: args.restart.stop_signal.clone().unwrap_or_default(),
                dns_config: dns_config(&args.dns, args.dns_search, args.dns_option),
                mounts: args.mount,
                healthcheck: args.health.healthcheck()?,
                ..container::new(&args.container, args.container_lists)?
            }),
            resources: args.resources.requirements(args.generic_resource)?,
            restart_policy: args.restart.policy(),
            placement: (placement != Placement::default()).then_some(placement),
            networks: args.network,
            force_update: 0,
            runtime: "container".into(),
            log_driver: args.log.driver(),
        },
        update_config: with_parallelism(args.policy.update()),
        rollback_config: with_parallelism(args.policy.rollback()),
        networks: Vec::new(),
        endpoint_spec: Some(EndpointSpec { mode: args.endpoint_mode.as_str().into(), ports }),
    })
}

fn dns_config(servers: &[IpAddr], search: Vec<String>, options: Vec<String>) -> Option<DnsConfig> {
    let nameservers = servers.iter().map(ToString::to_string).collect();
    let config = DnsConfig { nameservers, search, options };
    (config != DnsConfig::default()).then_some(config)
}

/// Sets the default parallelism of 1 explicitly, because other clients read a missing parallelism
/// as "update all tasks at once".
fn with_parallelism(policy: Option<UpdateConfig>) -> Option<UpdateConfig> {
    policy.map(|config| UpdateConfig { parallelism: config.parallelism.or(Some(1)), ..config })
}

/// Splits the positional arguments into the image and the command. If all of them follow `--`, they
/// are the command. Otherwise the first one is the image. clap drops the `--`, so this function
/// looks for it in the raw command line.
fn image_and_command(positionals: &[String], argv: &[String]) -> (Option<String>, Vec<String>) {
    let escaped = argv.iter().position(|word| word == "--").map(|at| &argv[at + 1..]);
    if escaped.is_some_and(|command| command == positionals) {
        return (None, positionals.to_vec());
    }
    match positionals.split_first() {
        None => (None, Vec::new()),
        Some((image, command)) => {
            let command = command.strip_prefix(&["--".to_owned()]).unwrap_or(command);
            (Some(image.clone()), command.to_vec())
        }
    }
}

fn mode(mode: Mode, replicas: Option<u64>, max_concurrent: Option<u64>) -> Result<ServiceMode> {
    if max_concurrent.is_some() && mode != Mode::ReplicatedJob {
        bail!(Usage("--max-concurrent requires --mode replicated-job".to_owned()));
    }
    let mut result = ServiceMode::default();
    match mode {
        Mode::Global | Mode::GlobalJob if replicas.is_some() => {
            bail!(Usage("--replicas requires --mode replicated or replicated-job".to_owned()))
        }
        Mode::Replicated => {
            result.replicated = Some(ReplicatedMode { replicas: replicas.or(Some(1)) })
        }
        Mode::Global => result.global = Some(GlobalMode {}),
        Mode::ReplicatedJob => {
            let max_concurrent = max_concurrent.or(replicas);
            result.replicated_job =
                Some(ReplicatedJob { max_concurrent, total_completions: replicas });
        }
        Mode::GlobalJob => result.global_job = Some(GlobalMode {}),
    }
    Ok(result)
}

/// Generates a name for a service that was created without `--name`.
fn random_name() -> String {
    const LEFT: [&str; 8] = ["brave", "calm", "eager", "fond", "keen", "proud", "quiet", "witty"];
    const RIGHT: [&str; 8] =
        ["baker", "clerk", "diver", "miner", "piper", "rider", "smith", "weaver"];
    let bits: u32 = rand::random();
    let (left, right) = (bits as usize % 8, bits as usize / 8 % 8);
    format!("{}_{}_{:04x}", LEFT[left], RIGHT[right], bits >> 16)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    fn parsed(line: &str) -> Result<ServiceSpec> {
        let argv: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let cli = crate::Cli::try_parse_from(&argv)?;
        let crate::Command::Service(crate::service::Command::Create(args)) = cli.command else {
            panic!("not a create: {line}")
        };
        spec(*args, &argv, |name| (name == "HOME").then(|| "/root".to_owned()))
    }

    #[test]
    fn the_labs_example_needs_no_image() {
        let spec = parsed(
            "meshctl service create --name web --replicas 3 --publish 8080:80 --network app \
             --runtime process -- meshctl whoami --http 80",
        )
        .unwrap();
        let container = spec.task_template.container_spec.unwrap();
        assert_eq!(container.args, ["meshctl", "whoami", "--http", "80"]);
        assert_eq!(container.labels["mesh.runtime"], "process");
        assert_eq!(container.image, "process");
        assert_eq!(spec.mode.replicated.unwrap().replicas, Some(3));
        assert_eq!(spec.endpoint_spec.unwrap().ports[0].published_port, 8080);
        assert_eq!(spec.task_template.networks[0].target, "app");
    }

    #[test]
    fn the_stock_form_has_an_image() {
        for line in [
            "meshctl service create --name w --container-label mesh.runtime=process host sh -c -x",
            "meshctl service create --name w --runtime process host -- sh -c -x",
            "meshctl service create --name w --runtime process host sh -c -x",
        ] {
            let container = parsed(line).unwrap().task_template.container_spec.unwrap();
            assert_eq!(container.image, "host", "{line}");
            assert_eq!(container.args, ["sh", "-c", "-x"], "{line}");
        }
        let line =
            "meshctl service create --entrypoint env --no-healthcheck --runtime process h A=1";
        let container = parsed(line).unwrap().task_template.container_spec.unwrap();
        assert_eq!((&container.command[0][..], &container.args[0][..]), ("env", "A=1"));
        let spec = parsed("meshctl service create --runtime process host sh -- x").unwrap();
        assert_eq!(spec.task_template.container_spec.unwrap().args, ["sh", "--", "x"]);
        assert!(!spec.name.is_empty());
    }

    #[test]
    fn flags_become_fields() {
        let spec = parsed(
            "meshctl service create --name w --mode global -e A=b -e HOME -e NOSUCH -l x=y \
             --restart-condition on-failure --restart-delay 1s --stop-signal SIGINT \
             --stop-grace-period 3s --constraint node.role==worker --update-delay 2s \
             --update-order start-first --endpoint-mode dnsrr --hostname h -w /tmp \
             --limit-memory 64m --reserve-cpu 0.5 --placement-pref spread=node.labels.zone \
             --runtime process \
             -- true",
        )
        .unwrap();
        let container = spec.task_template.container_spec.unwrap();
        assert_eq!(container.env, ["A=b", "HOME=/root"]);
        assert_eq!((container.dir.as_str(), container.hostname.as_str()), ("/tmp", "h"));
        assert_eq!(container.stop_grace_period, Some(3_000_000_000));
        let restart = spec.task_template.restart_policy.unwrap();
        assert_eq!(
            (restart.condition.as_str(), restart.delay),
            ("on-failure", Some(1_000_000_000))
        );
        let placement = spec.task_template.placement.unwrap();
        assert_eq!(
            (&placement.constraints[0][..], placement.preferences.len()),
            ("node.role==worker", 1)
        );
        let resources = spec.task_template.resources.unwrap();
        assert_eq!(resources.limits.unwrap().memory_bytes, 64 << 20);
        assert_eq!(resources.reservations.unwrap().nano_cpus, 500_000_000);
        let update = UpdateConfig {
            parallelism: Some(1),
            delay: Some(2_000_000_000),
            order: "start-first".into(),
            ..UpdateConfig::default()
        };
        assert_eq!((spec.update_config, spec.rollback_config), (Some(update), None));
        assert!(spec.mode.global.is_some() && spec.mode.replicated.is_none());
        assert_eq!(spec.endpoint_spec.unwrap().mode, "dnsrr");
    }

    #[test]
    fn balancing_flags_become_labels() {
        let line = "meshctl service create -l mesh.lb-weight=2 --lb wrr --lb-weight w1=3 nginx";
        let labels = serde_json::json!({"mesh.lb": "weighted", "mesh.lb-weight": "2,w1=3"});
        assert_eq!(serde_json::json!(parsed(line).unwrap().labels), labels);
    }

    #[test]
    fn policy_flags_become_labels_and_are_validated() {
        let line = "meshctl service create --allow-from a:1 --allow-from b --policy audit nginx";
        let labels = serde_json::json!({"mesh.allow-from": "a:1, b", "mesh.policy": "audit"});
        assert_eq!(serde_json::json!(parsed(line).unwrap().labels), labels);
        assert!(parsed("meshctl service create --allow-to example.com nginx").is_ok());
        assert!(parsed("meshctl service create --allow-from example.com nginx").is_err());
    }

    #[test]
    fn a_port_on_two_addresses_is_one_port() {
        let spec = parsed("meshctl service create -p 127.0.0.1:81:80 -p [::1]:81:80 a").unwrap();
        assert_eq!(spec.labels["mesh.publish-on"], "127.0.0.1:81/tcp,[::1]:81/tcp");
        assert_eq!(spec.endpoint_spec.unwrap().ports.len(), 1);
    }

    #[test]
    fn the_drain_timeout_becomes_a_label() {
        let spec = parsed("meshctl service create --drain-timeout 1m30s nginx").unwrap();
        assert_eq!(spec.labels["mesh.drain-timeout"], "1m30s");
        assert!(drain_timeout_is_refused("90") && drain_timeout_is_refused("25h"));
    }

    fn drain_timeout_is_refused(value: &str) -> bool {
        let line = ["meshctl", "service", "create", "--drain-timeout", value, "nginx"];
        <crate::Cli as clap::Parser>::try_parse_from(line).is_err()
    }

    #[test]
    fn an_image_needs_no_runtime() {
        for line in [
            "meshctl service create --name web nginx nginx -t",
            "meshctl service create --name web --runtime oci nginx nginx -t",
        ] {
            let container = parsed(line).unwrap().task_template.container_spec.unwrap();
            assert_eq!((container.image, container.args.len()), ("nginx".into(), 2), "{line}");
        }
    }

    #[test]
    fn invalid_combinations_are_usage_errors() {
        for line in [
            "meshctl service create --name w",
            "meshctl service create --name w -- true",
            "meshctl service create --mode global --replicas 2 --runtime process -- true",
            "meshctl service create --mode global --replicas-max-per-node 2 --runtime process x",
            "meshctl service create --mode global-job --max-concurrent 2 --runtime process -- true",
        ] {
            assert!(parsed(line).unwrap_err().is::<Usage>(), "{line}");
        }
        assert!(parsed("meshctl service create -p mode=node,target=80 x").is_err());
    }
}
