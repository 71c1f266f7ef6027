//! A task's container settings, apart from the program that runs in the container.

use core::{fmt, time::Duration};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use serde::{Deserialize, Serialize};

use crate::{
    host_access::HostAccess, labels::Labels, plain_text::quoted, resources::Tuning,
    secret::SecretRef,
};

/// Container settings. An unset value defaults to the image's, and then to the node's.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Container {
    /// The user to run as: a name from the image's `/etc/passwd`, or a numeric id. Either may be
    /// followed by `:group`.
    pub user: Option<String>,
    /// The user's supplementary groups, by name or number.
    pub groups: Vec<String>,
    /// Whether the program gets a terminal.
    pub tty: bool,
    /// Whether standard input stays open.
    pub stdin: bool,
    /// Whether the root file system is read-only.
    pub read_only: bool,
    /// Whether a small init process starts the program and reaps orphaned processes.
    pub init: bool,
    /// Entries for the container's `/etc/hosts`.
    pub hosts: Vec<HostEntry>,
    /// Names that `/etc/hosts` resolves to the container's node ([`HOST_GATEWAY`]).
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub node_names: Vec<String>,
    /// Capabilities to add to the default set, such as `CAP_NET_ADMIN` or `ALL`.
    pub cap_add: BTreeSet<String>,
    /// Capabilities to remove from the default set.
    pub cap_drop: BTreeSet<String>,
    /// Kernel parameters to set in the container's own namespaces.
    pub sysctls: BTreeMap<String, String>,
    /// Per-process resource limits by name, such as `nofile`.
    pub ulimits: BTreeMap<String, Ulimit>,
    /// Adjusts how likely the kernel is to kill the container when the machine runs out of memory.
    pub oom_score_adj: i32,
    /// The swap space that the container may use on top of its memory, in bytes. -1 means no limit.
    pub swap_bytes: Option<i64>,
    /// How readily the kernel swaps the container's memory out, from 0 to 100.
    pub swappiness: Option<u8>,
    /// Directories and files to mount into the container.
    pub mounts: Vec<Mount>,
    /// Volumes that the node must refuse to mount if they have driver options, because such options
    /// can expose any path of the node. The managers set this field for specs from users with the
    /// deployer role, and the API never shows it.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub plain_volumes: BTreeSet<String>,
    /// Directories of the node in which a deployer can put symbolic links. The source of a bind
    /// mount below one must stay inside it. The managers set this field only in assignments.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub deployer_dirs: BTreeSet<String>,
    /// The secrets and configs that the container receives.
    #[serde(rename = "payloads")]
    pub secrets: Vec<SecretRef>,
    /// The health check.
    pub health: Option<Health>,
    /// Further confinement: seccomp, AppArmor and `no_new_privileges`.
    pub privileges: Privileges,
    /// The node's privileges, devices and namespaces that the container may use.
    #[serde(skip_serializing_if = "HostAccess::is_default")]
    pub host_access: HostAccess,
    /// Whether the container gets a read-only socket to the cluster's API, with the rights of the
    /// viewer role ([`API_LABEL`]).
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub reads_api: bool,
    /// Whether the image comes from other nodes instead of a registry. Its digest is then its id.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub shared_image: bool,
    /// Further cgroup settings. Only standalone containers have them.
    #[serde(skip_serializing_if = "Tuning::is_default")]
    pub tuning: Tuning,
    /// The size of `/dev/shm`, in bytes. Only standalone containers set it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shm_bytes: Option<u64>,
    /// The log driver for the container's output.
    pub log: Option<LogDriver>,
    /// Credentials for the image's registry.
    pub registry_auth: Option<RegistryAuth>,
    /// Whether `{{…}}` is expanded in the environment variables, the host name and the mounts. This
    /// is false for a service created by release 1 until the service is updated.
    pub templates: bool,
}

/// The service label that gives the tasks a read-only socket to the cluster's API. Its only value
/// is `read`.
pub const API_LABEL: &str = "mesh.api";

/// Where clients look for Docker's socket. The first path is their default.
pub const DOCKER_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];

/// Docker's placeholder for the address of the node that a container runs on.
pub const HOST_GATEWAY: &str = "host-gateway";

/// The kernel's capabilities, without the `CAP_` prefix.
pub const CAPABILITIES: &[&str] = &[
    "AUDIT_CONTROL",
    "AUDIT_READ",
    "AUDIT_WRITE",
    "BLOCK_SUSPEND",
    "BPF",
    "CHECKPOINT_RESTORE",
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "IPC_LOCK",
    "IPC_OWNER",
    "KILL",
    "LEASE",
    "LINUX_IMMUTABLE",
    "MAC_ADMIN",
    "MAC_OVERRIDE",
    "MKNOD",
    "NET_ADMIN",
    "NET_BIND_SERVICE",
    "NET_BROADCAST",
    "NET_RAW",
    "PERFMON",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYSLOG",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_CHROOT",
    "SYS_MODULE",
    "SYS_NICE",
    "SYS_PACCT",
    "SYS_PTRACE",
    "SYS_RAWIO",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "WAKE_ALARM",
];

/// The valid keys of [`Container::ulimits`]. They are the same as Docker's.
pub const ULIMITS: &[&str] = &[
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rtprio",
    "rttime",
    "sigpending",
    "stack",
];

impl Container {
    /// Whether all settings have their default values.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The names of the volumes that are mounted without options, in the order of the mounts.
    pub fn volumes_without_options(&self) -> impl Iterator<Item = &String> {
        self.mounts.iter().filter_map(|mount| match &mount.source {
            MountSource::Volume { name, options, .. } if options.is_empty() => name.as_ref(),
            _ => None,
        })
    }

    /// The first writable bind mount or volume. Through it, the container can write files to its
    /// node.
    #[must_use]
    pub fn writable_mount(&self) -> Option<&Mount> {
        let mut writable = self.mounts.iter().filter(|mount| !mount.read_only);
        writable.find(|mount| !matches!(mount.source, MountSource::Tmpfs { .. }))
    }

    /// Whether the container has `NET_ADMIN`.
    #[must_use]
    pub fn administers_network(&self) -> bool {
        let (one, all) = ("CAP_NET_ADMIN", "ALL");
        self.host_access.privileged
            || self.cap_add.contains(one)
            || (self.cap_add.contains(all) && !self.cap_drop.contains(one))
    }

    /// Whether the container's sysctls ask for loose reverse-path filtering, as VPN clients do.
    #[must_use]
    pub fn has_loose_rp_filter(&self) -> bool {
        self.sysctls.get("net.ipv4.conf.all.rp_filter").is_some_and(|it| it.trim() == "2")
    }

    /// If one of the container's sysctls disables IPv6 on the interface `link`, returns that
    /// sysctl's name.
    #[must_use]
    pub fn ipv6_disabled_by(&self, link: &str) -> Option<String> {
        let names = ["all", "default", link].map(|it| format!("net.ipv6.conf.{it}.disable_ipv6"));
        names.into_iter().find(|name| self.sysctls.get(name).is_some_and(|it| it.trim() != "0"))
    }
}

/// One address and its names, as a line of hosts(5).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostEntry {
    /// The address.
    pub address: IpAddr,
    /// The host names. There is at least one.
    pub names: Vec<String>,
}

/// A resource limit for setrlimit(2). `None` means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ulimit {
    /// The limit that applies initially.
    pub soft: Option<u64>,
    /// The ceiling up to which the process may raise the soft limit.
    pub hard: Option<u64>,
}

impl Ulimit {
    /// Parses a named limit such as `nofile=1024:4096`. A single number sets both the soft and the
    /// hard limit, and -1 means unlimited.
    ///
    /// # Errors
    /// A message that shows the valid syntax.
    pub fn parse(text: &str) -> Result<(String, Self), String> {
        let invalid = || format!("`{text}` is not a limit: use NAME=SOFT or NAME=SOFT:HARD");
        let (name, limits) = text.split_once('=').ok_or_else(invalid)?;
        let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
        let limit = |text: &str| match text.parse::<i64>() {
            Ok(-1) => Ok(None),
            Ok(number) => u64::try_from(number).map(Some).map_err(|_| invalid()),
            Err(_) => Err(invalid()),
        };
        Ok((name.to_owned(), Self { soft: limit(soft)?, hard: limit(hard)? }))
    }

    /// Validates the limit and its `name`. Returns the error message if either is invalid.
    #[must_use]
    pub fn validation_error(&self, name: &str) -> Option<String> {
        if !ULIMITS.contains(&name) {
            return Some(format!("invalid ulimit {}: use {}", quoted(name), ULIMITS.join(", ")));
        }
        let is_inverted = self.hard.is_some_and(|hard| self.soft.is_none_or(|soft| soft > hard));
        is_inverted.then(|| {
            format!(
                "invalid ulimit {name}: the soft limit is above the hard one; write \
                 {name}=SOFT:HARD"
            )
        })
    }
}

/// A directory or file that is mounted into a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// The path inside the container.
    pub target: String,
    /// Whether the container's access is read-only.
    pub read_only: bool,
    /// The source of the mount.
    pub source: MountSource,
}

impl Container {
    /// Whether the container has a writable bind mount or named volume, whose files outlive it.
    #[must_use]
    pub fn has_persistent_mount(&self) -> bool {
        let is_persistent = |source: &MountSource| {
            matches!(source, MountSource::Bind { .. } | MountSource::Volume { name: Some(_), .. })
        };
        self.mounts.iter().any(|mount| !mount.read_only && is_persistent(&mount.source))
    }
}

/// The source of a [`Mount`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MountSource {
    /// A directory or file on the node.
    Bind {
        /// The path on the node.
        path: String,
        /// Mount propagation: whether later submounts on the node appear in the container, and vice
        /// versa. The default is `rprivate`.
        propagation: Option<String>,
        /// Whether submounts are left out.
        non_recursive: bool,
        /// Whether submounts stay writable when this mount is read-only.
        writable_below: bool,
        /// Whether the path is created if it is missing.
        create: bool,
    },
    /// A volume on the node, which is created if it is missing.
    Volume {
        /// The volume's name. An anonymous volume belongs to the task and is removed with it.
        name: Option<String>,
        /// If true, the image's files at the target path are not copied into the volume.
        no_copy: bool,
        /// A directory inside the volume to mount instead of its root.
        subpath: Option<String>,
        /// The volume driver. The default is `local`.
        driver: Option<String>,
        /// Options for the driver.
        options: Labels,
        /// Labels for the volume, if it has to be created.
        labels: Labels,
    },
    /// An in-memory file system that is removed with the task.
    Tmpfs {
        /// The maximum size, in bytes.
        size_bytes: Option<u64>,
        /// The permissions of the root directory.
        mode: Option<u32>,
        /// Further tmpfs mount options.
        options: Vec<String>,
    },
}

/// A task's health check. An unset value defaults to the image's.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Health {
    /// The check to run, in Docker's form: `["NONE"]`, `["CMD", program, args...]` or
    /// `["CMD-SHELL", command]`.
    pub test: Vec<String>,
    /// The interval between two checks.
    pub interval: Option<Duration>,
    /// A check that takes longer than this fails.
    pub timeout: Option<Duration>,
    /// The number of consecutive failures that make the task unhealthy.
    pub retries: Option<u32>,
    /// The time after the task's start during which failures do not count.
    pub start_period: Option<Duration>,
    /// The interval between two checks during the start period.
    pub start_interval: Option<Duration>,
}

impl Health {
    /// Docker's default interval, used if neither the service nor its image sets one.
    pub const DEFAULT_INTERVAL: Duration = Duration::from_secs(30);
}

/// How a container is confined, apart from its user and capabilities.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Privileges {
    /// Sets `no_new_privs`, so that executing a setuid program, for example, grants no privileges.
    pub no_new_privileges: bool,
    /// Disables the system call filter.
    pub seccomp_unconfined: bool,
    /// A seccomp profile, as JSON, to use instead of Docker's default.
    pub seccomp_profile: Option<String>,
    /// Disables AppArmor for the container.
    pub apparmor_unconfined: bool,
    /// An AppArmor profile to use instead of the default. The node must have this profile.
    pub apparmor_profile: Option<String>,
}

/// Where the output of a task goes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LogDriver {
    /// The driver's name, such as `json-file`.
    pub name: String,
    /// The driver's options, such as `max-size`.
    pub options: Labels,
}

/// Registry credentials in the format of the `X-Registry-Auth` header. They never appear in an API
/// response or a log.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RegistryAuth(pub String);

impl fmt::Debug for RegistryAuth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RegistryAuth")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_not_printed() {
        let auth = RegistryAuth("c2VjcmV0".into());
        let container = Container { registry_auth: Some(auth), ..Container::default() };
        assert!(!format!("{container:?}").contains("c2VjcmV0"));
    }
}
