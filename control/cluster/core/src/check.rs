//! Rejects specs whose tasks would fail to start on every node.
//!
//! These checks run before a command is proposed, not when the raft log is applied. Older releases
//! lack them, and every manager must apply a log entry in the same way. A service may keep invalid
//! values that it already has, so that its other settings can still be updated.

pub(crate) mod autoscale;
pub(crate) mod canary;
mod container;
pub(crate) mod disabled_ipv6;
mod host;
mod mounts;
mod networks;
mod policy;
mod ports;
mod secrets;

use mesh_types::{
    port_ranges::PORTS_MAX,
    resources::Limits,
    signal::parse_signal,
    spec::{EndpointMode, Labels, Runtime, ServiceMode, ServiceSpec, TaskSpec, UpdatePolicy},
    template::{self, quoted},
};

pub(crate) use self::ports::sctp_error;
use crate::{
    command::{Command, Rejection},
    labels,
    model::{Service, VOLUMES_LABEL, local_data::VolumePolicy},
    store::{Store, asks_for_bindings, sets_label},
    volumes,
};

/// The kernel's maximum length of a host name (sethostname(2)).
const HOSTNAME_MAX: usize = 64;
/// The kernel's maximum length of one argument or variable (execve(2)), less the trailing NUL.
const STRING_MAX: usize = 128 * 1024 - 1;
/// The kernel rejects a process limit above `PID_MAX_LIMIT`.
const PIDS_MAX: u64 = 4 * 1024 * 1024;
/// The highest CPU limit, in CPUs. The kernel's quota is a 44-bit number of microseconds per 100 ms
/// period.
const CPUS_MAX: u64 = ((1 << 44) - 1) / 100_000;

impl Command {
    /// Validates the spec in a command.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] names the value and what to use instead.
    pub fn check(&self, store: &Store) -> Result<(), Rejection> {
        match self {
            Self::CreateService { id, spec } => {
                check_service(store, spec, None)?;
                volumes::constraints::check(store, *id, spec)?;
                store.check_room_for_service(spec, None)
            }
            Self::UpdateService { id, spec, .. } => {
                let old = store.services.get(id);
                check_service(store, spec, old)?;
                volumes::constraints::check(store, *id, spec)?;
                store.check_room_for_service(spec, old)
            }
            Self::RollBackService { id, .. } => {
                let previous = store.services.get(id).and_then(|it| it.previous_spec.as_deref());
                previous.map_or(Ok(()), |spec| volumes::constraints::check(store, *id, spec))
            }
            Self::CreateSecret { kind, spec, .. } => refuse(spec.validation_error(*kind)),
            Self::CreateNetwork { spec, .. } => {
                refuse(networks::spec_error(spec))?;
                policy::check_network(spec)
            }
            Self::UpdateCluster { spec, .. } => store.check_address_pool(spec),
            Self::UpdateNode { id, spec, .. } => {
                let before = store.nodes.get(id).map(|node| &node.spec.labels);
                refuse(labels::node_error(&spec.labels, before))
            }
            Self::AddNode(node) | Self::RedeemJoinToken { node, .. } => {
                store.check_node_level(&node.description)
            }
            Self::Attach { node, id, spec } => store.check_room_for_container(*node, *id, spec),
            _ => Ok(()),
        }
    }
}

/// Validates the task of a standalone container as if it were the only task of a service. Returns
/// the error message if it is invalid.
#[must_use]
pub fn task_error(task: &TaskSpec) -> Option<String> {
    let service = ServiceSpec {
        name: String::new(),
        labels: Labels::new(),
        mode: ServiceMode::Global,
        task: task.clone(),
        networks: Vec::new(),
        endpoint_mode: EndpointMode::Vip,
        ports: Vec::new(),
        update: UpdatePolicy::default(),
        rollback: UpdatePolicy::default(),
        raw: None,
    };
    errors(&service).into_iter().next()
}

fn refuse(error: Option<String>) -> Result<(), Rejection> {
    error.map_or(Ok(()), |error| Err(Rejection::Invalid(error)))
}

fn check_service(
    store: &Store,
    spec: &ServiceSpec,
    old: Option<&Service>,
) -> Result<(), Rejection> {
    let existing = old.map_or_else(Vec::new, |old| errors(&old.spec));
    refuse(errors(spec).into_iter().find(|error| !existing.contains(error)))?;

    let before = old.and_then(|old| disabled_ipv6::networks_error(store, &old.spec));
    refuse(disabled_ipv6::networks_error(store, spec).filter(|it| before.as_ref() != Some(it)))?;

    if VolumePolicy::of(spec) == Some(VolumePolicy::Any) && sets_label(VOLUMES_LABEL, spec, old) {
        store.check_current("the label mesh.volumes=any")?;
    }

    policy::check_service(spec, old)?;
    if asks_for_bindings(spec, old) {
        refuse(ports::bindings_error(spec, &old.map(Service::bindings).unwrap_or_default()))?;
        refuse(disabled_ipv6::bindings_error(spec))?;
    }
    Ok(())
}

/// All validation errors, one sentence each.
fn errors(spec: &ServiceSpec) -> Vec<String> {
    // List every field, so that a new field does not compile until its validation is considered.
    let TaskSpec {
        image,
        runtime,
        command,
        args,
        env,
        dir,
        hostname,
        labels,
        stop_signal,
        stop_grace_period: _,
        restart: _,
        constraints: _,
        force_update: _,
        dns: _,
        resources,
        spread: _,
        max_per_node: _,
        platforms: _,
        container: settings,
        host_ports: _,
        host_network: _,
    } = &spec.task;
    let mut errors = Vec::new();
    if spec.ports.len() > PORTS_MAX {
        // Keep the actual port count out of this message. An update may keep an existing error only
        // if the message stays the same, and a service with too many ports must be able to remove
        // them a few at a time.
        errors
            .push(format!("too many published ports for one service: publish at most {PORTS_MAX}"));
    }
    let program = (command.iter().chain(args)).map(|text| ("argument", text));
    let program = program.chain(env.iter().map(|text| ("environment variable", text)));
    let labels = labels.iter().chain(&spec.labels).flat_map(|(name, value)| [name, value]);
    let others = [Some(image), dir.as_ref(), hostname.as_ref(), stop_signal.as_ref()];
    let others = ["image", "working directory", "host name", "stop signal"].into_iter().zip(others);
    let others = others.filter_map(|(field, text)| Some((field, text?)));
    let others = others.chain(labels.map(|text| ("label", text)));
    for (field, text) in program.clone().chain(others) {
        if text.contains('\0') {
            errors.push(format!("invalid {field} {}: remove the NUL byte", quoted(text)));
        }
    }
    for (field, text) in program.filter(|(_, text)| text.len() > STRING_MAX) {
        let (text, bytes) = (quoted(text), text.len());
        errors.push(format!(
            "invalid {field} {text}: it has {bytes} bytes, but may have at most {STRING_MAX}"
        ));
    }
    // Host programs get looser checks of their environment, working directory and host name than
    // containers. Release 1 let them use any value that the kernel accepts, and such specs must
    // stay valid.
    let is_container = *runtime == Runtime::Oci;
    let nameless = |entry: &&String| entry.starts_with('=') || (is_container && entry.is_empty());
    for entry in env.iter().filter(nameless) {
        errors.push(format!(
            "invalid environment variable {}: it has no name, write KEY=value",
            quoted(entry)
        ));
    }
    if let Some(dir) = dir.as_ref().filter(|dir| is_container && !dir.starts_with('/')) {
        errors.push(format!("invalid working directory {}: must be an absolute path", quoted(dir)));
    }
    errors.extend(hostname.as_ref().and_then(|name| hostname_error(name, is_container)));
    errors.extend(stop_signal.as_ref().and_then(|signal| parse_signal(signal).err()));
    errors.extend(host::errors(spec));
    errors.extend(ports::all(spec).find_map(sctp_error));
    errors.extend(labels::errors(spec));
    errors.extend(limits_error(&resources.limits));
    errors.extend(container::errors(settings, *runtime, &resources.limits));
    errors.extend(template::validation_errors(&spec.task, &spec.name, &spec.labels));
    errors
}

fn hostname_error(name: &str, is_container: bool) -> Option<String> {
    // Skip a host name that is a template. `template::validation_errors` expands and validates it.
    if name.contains("{{") {
        return None;
    }
    // The characters of RFC 1123, plus the underscore, which many names contain anyway.
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    let is_allowed = |byte| if is_container { is_allowed(byte) } else { !byte.is_ascii_control() };
    let reason = if name.len() > HOSTNAME_MAX {
        format!("it has {} bytes, but may have at most {HOSTNAME_MAX}", name.len())
    } else if name.is_empty() || !name.bytes().all(is_allowed) {
        "use letters, digits, `-`, `_` and `.`".to_owned()
    } else {
        return None;
    };
    Some(format!("invalid host name {}: {reason}", quoted(name)))
}

fn limits_error(limits: &Limits) -> Option<String> {
    let cpus = limits.amount.nano_cpus / 1_000_000_000;
    if limits.pids > PIDS_MAX {
        let pids = limits.pids;
        return Some(format!("invalid limit of {pids} processes: must be at most {PIDS_MAX}"));
    }
    (cpus >= CPUS_MAX)
        .then(|| format!("invalid limit of {cpus} CPUs: must be less than {CPUS_MAX}"))
}

#[cfg(test)]
mod tests {
    use mesh_types::balance::{
        AFFINITY_LABEL, AFFINITY_TIMEOUT_LABEL, ALGORITHM_LABEL, PREFER_LABEL, WEIGHT_LABEL,
    };

    use super::*;
    use crate::fixtures::{Bench, port, service, service_id};

    fn create(change: impl FnOnce(&mut TaskSpec)) -> Result<(), Rejection> {
        let mut spec = service("web", 1, &[]);
        spec.task.runtime = Runtime::Oci;
        change(&mut spec.task);
        let id = service_id(1);
        Command::CreateService { id, spec: Box::new(spec) }.check(&Store::default())
    }

    #[test]
    fn invalid_specs_are_rejected_with_the_value_and_the_remedy() {
        type Change = Box<dyn FnOnce(&mut TaskSpec)>;
        let long = "h".repeat(65);
        let cases: Vec<(Change, &str, &str)> = vec![
            (Box::new(|t| t.stop_signal = Some("SIGFOO".into())), "`SIGFOO`", "like SIGTERM"),
            (Box::new(|t| t.hostname = Some(long)), "`hhh", "at most 64"),
            (Box::new(|t| t.hostname = Some("a b".into())), "`a b`", "letters, digits"),
            (Box::new(|t| t.hostname = Some("a\n::1 b".into())), "\\n", "letters, digits"),
            (Box::new(|t| t.dir = Some("srv/app".into())), "`srv/app`", "absolute path"),
            (Box::new(|t| t.dir = Some(String::new())), "``", "absolute path"),
            (Box::new(|t| t.env = vec!["A=1".into(), "=x".into()]), "`=x`", "KEY=value"),
            (Box::new(|t| t.env = vec![String::new()]), "``", "KEY=value"),
            (Box::new(|t| t.env = vec!["A=\0".into()]), "`A=\\0`", "NUL"),
            (Box::new(|t| t.args = vec!["a\0b".into()]), "argument `a\\0b`", "NUL"),
            (Box::new(|t| t.image = "\0".into()), "image", "NUL"),
            (Box::new(|t| drop(t.labels.insert("\0".into(), "x".into()))), "label", "NUL"),
            (Box::new(|t| t.args = vec!["x".repeat(1 << 17)]), "131072 bytes", "at most 131071"),
            (Box::new(|t| t.resources.limits.pids = 5_000_000), "5000000", "at most 4194304"),
            (Box::new(|t| t.resources.limits.amount.nano_cpus = u64::MAX), "CPUs", "less than"),
        ];
        for (change, value, remedy) in cases {
            let refused = create(change).unwrap_err();
            let Rejection::Invalid(text) = &refused else { panic!("{refused:?}") };
            assert!(text.contains(value) && text.contains(remedy), "{text}");
            assert!(text.len() < 250 && !text.contains(['\n', '\0']), "{text}");
        }
    }

    #[test]
    fn the_number_of_published_ports_is_limited() {
        let publish = |last: u16| {
            let spec =
                ServiceSpec { ports: (1..=last).map(port).collect(), ..service("web", 1, &[]) };
            let create = Command::CreateService { id: service_id(1), spec: Box::new(spec) };
            create.check(&Store::default())
        };
        assert_eq!(publish(16_500), Ok(()));
        let refused = publish(20_000).unwrap_err().to_string();
        assert!(refused.contains("too many") && refused.contains("at most 16500"), "{refused}");
    }

    #[test]
    fn host_programs_accept_any_value_that_the_kernel_accepts() {
        let create_process = |change: fn(&mut TaskSpec)| {
            create(|task| {
                task.runtime = Runtime::Process;
                change(task);
            })
        };
        assert_eq!(create_process(|t| t.dir = Some("srv".into())), Ok(()));
        assert_eq!(create_process(|t| t.env = vec![String::new()]), Ok(()));
        assert_eq!(create_process(|t| t.hostname = Some("büro 1".into())), Ok(()));
        assert!(create_process(|t| t.hostname = Some("a\nb".into())).is_err());
        assert!(create_process(|t| t.env = vec!["=x".into()]).is_err());
    }

    #[test]
    fn values_that_docker_accepts_are_valid() {
        let names = ["box", "my_host", "a.example.com", "{{.Node.Hostname}}-x", &"h".repeat(64)];
        for name in names {
            assert_eq!(create(|task| task.hostname = Some(name.to_owned())), Ok(()), "{name}");
        }
        for signal in ["SIGTERM", "int", "9", "SIGRTMIN+3", "SIGPOLL"] {
            assert_eq!(create(|task| task.stop_signal = Some(signal.into())), Ok(()), "{signal}");
        }
        let env = ["A=", "A", "A==", "my.var=x", "ä=ö"].map(str::to_owned).to_vec();
        assert_eq!(create(|task| task.env = env), Ok(()));
        assert_eq!(create(|task| task.dir = Some("/not/there yet".into())), Ok(()));
    }

    #[test]
    fn an_update_may_keep_invalid_values_but_not_add_any() {
        let mut bench = Bench::with_nodes(1);
        let mut spec = service("old", 1, &[]);
        spec.task.stop_signal = Some("SIGFOO".into());
        let id = bench.create_service(1, spec.clone());
        let mut update = |change: &dyn Fn(&mut TaskSpec)| {
            change(&mut spec.task);
            let (version, spec) = (bench.version(id), Box::new(spec.clone()));
            let command = Command::UpdateService { id, version, spec };
            command.check(&bench.store).and_then(|()| bench.apply(command).map(drop))
        };
        assert_eq!(update(&|task| task.env = vec!["A=1".into()]), Ok(()));
        assert!(update(&|task| task.dir = Some("/srv\0".into())).is_err());
        assert_eq!(update(&|task| task.dir = None), Ok(()));
        assert!(update(&|task| task.stop_signal = Some("SIGBAR".into())).is_err());
        assert_eq!(update(&|task| task.stop_signal = None), Ok(()));
        assert!(update(&|task| task.stop_signal = Some("SIGFOO".into())).is_err());
    }

    #[test]
    fn a_bad_balancing_label_may_stay_but_hides_no_other() {
        let mut bench = Bench::with_nodes(1);
        let spec_with = |algorithm: &str, weights: &str, replicas| {
            let labels = [(ALGORITHM_LABEL, algorithm), (WEIGHT_LABEL, weights)];
            let labels = labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
            ServiceSpec { labels, ..service("old", replicas, &[]) }
        };
        let id = bench.create_service(1, spec_with("nginx", "1", 1));
        let check = |spec| {
            let (version, spec) = (bench.version(id), Box::new(spec));
            Command::UpdateService { id, version, spec }.check(&bench.store)
        };
        assert_eq!(check(spec_with("nginx", "1", 3)), Ok(()));
        assert_eq!(check(spec_with("wrr", "old.1=3", 1)), Ok(()));
        assert!(check(spec_with("traefik", "1", 1)).is_err());
        assert!(check(spec_with("nginx", "0", 1)).is_err());
    }

    #[test]
    fn affinity_and_preference_are_validated() {
        for (name, good, bad) in [
            (AFFINITY_LABEL, "client-ip", "cookie"),
            (AFFINITY_TIMEOUT_LABEL, "1m", "0s"),
            (PREFER_LABEL, "label:zone", "zone"),
        ] {
            let message = |value: &str| {
                let labels = Labels::from([(name.to_owned(), value.to_owned())]);
                errors(&ServiceSpec { labels, ..service("web", 1, &[]) }).join("|")
            };
            assert_eq!(message(good), "");
            assert!(
                message(bad).starts_with(&format!("invalid label {name}: ")),
                "{}",
                message(bad)
            );
        }
    }

    #[test]
    fn a_service_with_too_many_ports_can_shed_them_gradually() {
        let mut bench = Bench::with_nodes(1);
        let with_ports = |count: u16| {
            let ports = (10_000..10_000 + count).map(port).collect();
            ServiceSpec { ports, ..service("old", 1, &[]) }
        };
        let id = bench.create_service(1, with_ports(17_300));
        let (version, spec) = (bench.version(id), Box::new(with_ports(16_900)));
        let fewer = Command::UpdateService { id, version, spec };
        assert_eq!(fewer.check(&bench.store), Ok(()));
    }
}
