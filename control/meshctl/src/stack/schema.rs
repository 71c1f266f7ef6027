//! The schema of a Compose file: every allowed key and the kind of its value.

use crate::{
    flags::duration,
    service::{bytes, cpus, place},
};

/// The type of a value in a Compose file. One variant covers all spellings of the value, such as a
/// mapping or a list of `NAME=VALUE`.
#[derive(Debug, Clone, Copy)]
pub(super) enum Kind {
    Text,
    /// A string that must pass the given validation function.
    Checked(fn(&str) -> Result<(), String>),
    Int,
    /// A number from 0 to 1.
    Ratio,
    Flag,
    /// A command: a list, or one string that is split as in a shell.
    Command,
    /// A health check command: a list, or one string that a shell runs.
    Test,
    /// A string, or a list of strings.
    Texts,
    /// A mapping, or a list of `NAME=VALUE`. A bare name takes its value from the environment.
    Variables,
    /// A mapping, or a list of `NAME=VALUE`.
    Labels,
    /// A mapping, or a list of `NAME:IP`.
    Hosts,
    Ports,
    Mounts,
    /// References to secrets or configs.
    Files,
    /// Networks that a service joins.
    Networks,
    /// Services that a service waits for.
    Dependencies,
    Ulimits,
    /// A boolean, or a mapping with the key `name`.
    External,
    List(&'static Self),
    /// A mapping from user-chosen names to definitions. A later file's definition replaces an
    /// earlier one.
    Definitions(Fields),
    /// A mapping from service names to definitions. If several files define the same service, their
    /// definitions are merged.
    Services(Fields),
    Fields(Fields),
    /// `FieldsOr(key, fields)` is a mapping with `fields`, or a bare string. The string is
    /// shorthand for `{key: string}`.
    FieldsOr(&'static str, Fields),
    /// A validated string, for a key that seldom does what the user intends. The key still takes
    /// effect, with a warning that names the alternative.
    Discouraged(fn(&str) -> Result<(), String>, &'static str),
    /// A key that mesh uses but `docker stack` ignores. Files that deploy with Docker may have any
    /// value there, so an invalid value is ignored with a warning rather than rejected.
    Tolerant(&'static Self),
    /// A key that has no meaning in a cluster. It is ignored with a warning.
    Ignored(&'static str),
    /// A key that is rejected. The text says what to do instead.
    Refused(&'static str),
}

pub(super) type Fields = &'static [(&'static str, Kind)];

use Kind::{
    Checked, Command, Definitions, External, Files, Flag, Hosts, Ignored, Int, Labels, List,
    Mounts, Networks, Ports, Ratio, Refused, Services, Test, Text, Texts, Ulimits, Variables,
};

const DURATION: Kind = Checked(|text| duration(text).map(drop));
const SIZE: Kind = Checked(|text| bytes(text).map(drop));
const PLACE: Kind = Checked(|text| place(text).map(drop));
const CPUS: Kind = Checked(|text| cpus(text).map(drop));

/// The top-level keys of a file.
pub(super) const FILE: Fields = &[
    ("version", Checked(version)),
    ("name", Ignored("the stack's name comes from the command line")),
    ("services", Services(SERVICE)),
    ("networks", Definitions(NETWORK)),
    ("volumes", Definitions(VOLUME)),
    ("secrets", Definitions(FILE_OBJECT)),
    ("configs", Definitions(FILE_OBJECT)),
    ("include", List(&Kind::FieldsOr("path", INCLUDE))),
];

const INCLUDE: Fields = &[
    ("env_file", Refused("variables come from the environment of the command")),
    ("path", Texts),
    ("project_directory", Text),
];

const RESOURCES_INSTEAD: &str = "use deploy.resources";
const RESTART_INSTEAD: &str = "is for single containers: use deploy.restart_policy, without which \
                               tasks restart even with `no`";

pub(super) const SERVICE: Fields = &[
    ("cap_add", List(&Text)),
    ("cap_drop", List(&Text)),
    ("command", Command),
    ("configs", Files),
    ("depends_on", Kind::Dependencies),
    ("deploy", Kind::Fields(DEPLOY)),
    ("devices", Kind::Tolerant(&List(&Kind::FieldsOr("source", DEVICE)))),
    ("dns", Texts),
    ("dns_search", Texts),
    ("entrypoint", Command),
    ("env_file", Texts),
    ("environment", Variables),
    ("extends", Kind::FieldsOr("service", &[("file", Text), ("service", Text)])),
    ("extra_hosts", Hosts),
    ("healthcheck", Kind::Fields(HEALTH)),
    ("hostname", Text),
    ("image", Text),
    ("init", Flag),
    ("labels", Labels),
    ("logging", Kind::Fields(LOGGING)),
    ("networks", Networks),
    ("oom_score_adj", Int),
    ("ports", Ports),
    ("privileged", Kind::Tolerant(&Flag)),
    ("read_only", Flag),
    ("restart", Kind::Discouraged(restart, RESTART_INSTEAD)),
    ("secrets", Files),
    ("stdin_open", Flag),
    ("stop_grace_period", DURATION),
    ("stop_signal", Text),
    ("sysctls", Labels),
    ("tty", Flag),
    ("ulimits", Ulimits),
    ("user", Text),
    ("volumes", Mounts),
    ("working_dir", Text),
    // These keys are meant for Compose on a single machine, so they are ignored with a warning.
    ("build", Ignored("the image must be in a registry")),
    ("cgroup_parent", Ignored("")),
    ("cgroupns_mode", Ignored("")),
    ("container_name", Ignored("containers are named after their service")),
    ("domainname", Ignored("")),
    ("expose", Ignored("services on one network reach each other's ports anyway")),
    ("external_links", Ignored("")),
    ("ipc", Ignored("")),
    ("isolation", Ignored("it applies only to Windows")),
    ("links", Ignored("services on one network find each other by name")),
    ("mac_address", Ignored("")),
    ("network_mode", Ignored("use networks")),
    ("pid", Ignored("")),
    ("profiles", Ignored("all services are deployed")),
    ("pull_policy", Ignored("use --resolve-image")),
    ("security_opt", Ignored("use `meshctl service update --security-opt`")),
    ("shm_size", Ignored("mount a tmpfs of that size at /dev/shm")),
    ("tmpfs", Ignored("use volumes, with `type: tmpfs`")),
    ("userns_mode", Ignored("")),
    // These keys are refused, because ignoring them would change how the service runs.
    ("cpu_quota", Refused(RESOURCES_INSTEAD)),
    ("cpu_shares", Refused(RESOURCES_INSTEAD)),
    ("cpus", Refused(RESOURCES_INSTEAD)),
    ("cpuset", Refused(RESOURCES_INSTEAD)),
    ("credential_spec", Refused("it applies only to Windows")),
    ("group_add", Refused("use `meshctl service update --group-add`")),
    ("mem_limit", Refused(RESOURCES_INSTEAD)),
    ("mem_reservation", Refused(RESOURCES_INSTEAD)),
    ("memswap_limit", Refused(RESOURCES_INSTEAD)),
    ("pids_limit", Refused(RESOURCES_INSTEAD)),
    ("platform", Refused("use deploy.placement.constraints, with node.platform.arch")),
    ("scale", Refused("use deploy.replicas")),
    ("volume_driver", Refused("define the volume in the top-level `volumes`")),
    ("volumes_from", Refused("define a volume in the top-level `volumes`")),
];

/// The keys of a `devices` entry. A string `SOURCE:TARGET:PERMISSIONS` is stored unsplit in
/// `source`.
const DEVICE: Fields = &[("permissions", Text), ("source", Text), ("target", Text)];

const DEPLOY: Fields = &[
    ("endpoint_mode", Text),
    ("labels", Labels),
    ("mode", Text),
    ("placement", Kind::Fields(PLACEMENT)),
    ("replicas", Int),
    ("resources", Kind::Fields(RESOURCES)),
    ("restart_policy", Kind::Fields(RESTART)),
    ("rollback_config", Kind::Fields(POLICY)),
    ("update_config", Kind::Fields(POLICY)),
];

const PLACEMENT: Fields = &[
    ("constraints", List(&Text)),
    ("max_replicas_per_node", Int),
    ("preferences", List(&Kind::Fields(&[("spread", Text)]))),
];

const RESOURCES: Fields = &[
    ("limits", Kind::Fields(&[("cpus", CPUS), ("memory", SIZE), ("pids", Int)])),
    (
        "reservations",
        Kind::Fields(&[
            ("cpus", CPUS),
            (
                "generic_resources",
                List(&Kind::Fields(&[("discrete_resource_spec", DISCRETE_RESOURCE)])),
            ),
            ("memory", SIZE),
            ("devices", Refused("use generic_resources")),
        ]),
    ),
];

const DISCRETE_RESOURCE: Kind = Kind::Fields(&[("kind", Text), ("value", Int)]);

const RESTART: Fields =
    &[("condition", Text), ("delay", DURATION), ("max_attempts", Int), ("window", DURATION)];

const POLICY: Fields = &[
    ("delay", DURATION),
    ("failure_action", Text),
    ("max_failure_ratio", Ratio),
    ("monitor", DURATION),
    ("order", Text),
    ("parallelism", Int),
];

const HEALTH: Fields = &[
    ("disable", Flag),
    ("interval", DURATION),
    ("retries", Int),
    ("start_interval", DURATION),
    ("start_period", DURATION),
    ("test", Test),
    ("timeout", DURATION),
];

const LOGGING: Fields = &[("driver", Text), ("options", Labels)];

/// A port in its long form.
pub(super) const PORT: Fields =
    &[("host_ip", PLACE), ("mode", Text), ("protocol", Text), ("published", Int), ("target", Int)];

/// A mount in its long form.
pub(super) const MOUNT: Fields = &[
    (
        "bind",
        Kind::Fields(&[
            ("create_host_path", Ignored("the directory must exist on the nodes")),
            ("propagation", Text),
            ("selinux", Ignored("")),
        ]),
    ),
    ("consistency", Text),
    ("read_only", Flag),
    ("source", Text),
    ("target", Text),
    ("tmpfs", Kind::Fields(&[("size", SIZE)])),
    ("type", Text),
    ("volume", Kind::Fields(&[("nocopy", Flag), ("subpath", Text)])),
];

/// A reference to a secret or config in its long form.
pub(super) const FILE_USE: Fields =
    &[("gid", Text), ("mode", Int), ("source", Text), ("target", Text), ("uid", Text)];

/// An entry of `depends_on`.
pub(super) const DEPENDENCY: Fields = &[
    ("condition", Text),
    ("required", Flag),
    ("restart", Ignored("a service is updated only when its own definition changes")),
];

/// A service's options for one of its networks.
pub(super) const NETWORK_OPTIONS: Fields = &[
    ("aliases", Texts),
    ("driver_opts", Refused("it is not implemented yet by mesh")),
    ("ipv4_address", Text),
    ("ipv6_address", Text),
    ("priority", Ignored("")),
];

const NETWORK: Fields = &[
    ("attachable", Flag),
    ("driver", Text),
    ("driver_opts", Labels),
    ("enable_ipv4", Flag),
    ("enable_ipv6", Flag),
    ("external", External),
    ("internal", Flag),
    ("ipam", Kind::Fields(&[("config", List(&Kind::Fields(SUBNET))), ("driver", Text)])),
    ("labels", Labels),
    ("name", Text),
];

const SUBNET: Fields =
    &[("aux_addresses", Labels), ("gateway", Text), ("ip_range", Text), ("subnet", Text)];

const VOLUME: Fields = &[
    ("driver", Text),
    ("driver_opts", Labels),
    ("external", External),
    ("labels", Labels),
    ("name", Text),
    ("x-cluster-spec", Refused("cluster volumes are not implemented yet by mesh")),
];

const FILE_OBJECT: Fields = &[
    ("content", Refused("put it into a file, and use `file`")),
    ("driver", Text),
    ("driver_opts", Refused("they are not passed to drivers: use `labels`")),
    ("environment", Refused("put it into a file, and use `file`")),
    ("external", External),
    ("file", Text),
    ("labels", Labels),
    ("name", Text),
    ("template_driver", Text),
];

/// Validates `version`, which must be 3 to 3.13. A file without a version uses the newest.
fn version(text: &str) -> Result<(), String> {
    let minor = text.strip_prefix("3.").and_then(|minor| minor.parse::<u8>().ok());
    if text == "3" || minor.is_some_and(|minor| minor <= 13) {
        return Ok(());
    }
    Err(format!("`{text}` is not a supported Compose file version: use 3 to 3.13, or leave it out"))
}

/// Validates a service's `restart` key. The key is discouraged in favour of
/// `deploy.restart_policy`.
fn restart(text: &str) -> Result<(), String> {
    let (policy, attempts) = text.split_once(':').unwrap_or((text, "1"));
    let known = match policy {
        "no" | "always" | "unless-stopped" => policy == text,
        "on-failure" => attempts.parse::<u32>().is_ok(),
        _ => false,
    };
    let choices = "no, always, unless-stopped, on-failure or on-failure:N";
    if known { Ok(()) } else { Err(format!("`{text}` is not a restart policy: use {choices}")) }
}
