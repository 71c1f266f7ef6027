//! Confines a container's processes: user, capabilities, resource limits, system call filter and
//! AppArmor profile. The container's first process and those of an `exec` apply the confinement in
//! the same way, as their last step.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Read as _},
    os::unix::fs::OpenOptionsExt as _,
    str::FromStr as _,
};

use caps::{CapSet, Capability, CapsHashSet};
use libc::sock_filter;
use mesh_types::container::Ulimit;
use nix::{
    errno::Errno,
    sys::{
        prctl::set_no_new_privs,
        resource::{RLIM_INFINITY, Resource, getrlimit, setrlimit},
        stat::{Mode, fstat, umask},
    },
    unistd::{Gid, Uid, fchown, setgid, setgroups, setuid},
};

use super::{
    rootfs::FILE_BYTES_MAX,
    seccomp,
    user::{self, User},
};
use crate::{apparmor, contract::ContainerSpec, sys};

/// Docker's default capabilities.
const CAPABILITIES: [Capability; 14] = [
    Capability::CAP_AUDIT_WRITE,
    Capability::CAP_CHOWN,
    Capability::CAP_DAC_OVERRIDE,
    Capability::CAP_FOWNER,
    Capability::CAP_FSETID,
    Capability::CAP_KILL,
    Capability::CAP_MKNOD,
    Capability::CAP_NET_BIND_SERVICE,
    Capability::CAP_NET_RAW,
    Capability::CAP_SETFCAP,
    Capability::CAP_SETGID,
    Capability::CAP_SETPCAP,
    Capability::CAP_SETUID,
    Capability::CAP_SYS_CHROOT,
];

/// The confinement of a container's processes.
#[derive(Clone)]
pub(crate) struct Confinement {
    user: User,
    capabilities: CapsHashSet,
    no_new_privileges: bool,
    apparmor: Option<String>,
    /// The seccomp filter. Empty means unconfined.
    filter: Vec<sock_filter>,
    ulimits: BTreeMap<String, Ulimit>,
    oom_score_adj: i32,
}

impl Confinement {
    pub(super) fn new(user: User, container: &ContainerSpec) -> Result<Self, String> {
        let all = caps::read(None, CapSet::Bounding)
            .map_err(|error| format!("cannot read the available capabilities: {error}"))?;
        let capabilities = capabilities(container, &all)?;
        let privileges = &container.privileges;
        let filter = match &privileges.seccomp_profile {
            _ if privileges.seccomp_unconfined => Vec::new(),
            Some(profile) => seccomp::profile::compile(profile, &capabilities)?,
            None => seccomp::compile(&capabilities),
        };
        Ok(Self {
            user,
            capabilities,
            no_new_privileges: privileges.no_new_privileges,
            apparmor: container.apparmor.clone(),
            filter,
            ulimits: container.ulimits.clone(),
            oom_score_adj: container.oom_score_adj,
        })
    }

    /// The same confinement for another user, who is looked up in the `/etc/passwd` and
    /// `/etc/group` that the calling process sees.
    ///
    /// # Errors
    /// A message for the user.
    pub(crate) fn for_user(&self, name: &str) -> Result<Self, String> {
        let user = user::find(name, &read_text("/etc/passwd")?, &read_text("/etc/group")?)?;
        Ok(Self { user, ..self.clone() })
    }

    /// The user's home directory.
    pub(crate) fn home(&self) -> &str {
        &self.user.home
    }

    /// Confines the calling process, which must be root and about to exec its program.
    ///
    /// # Errors
    /// A message for the user.
    pub(crate) fn apply(&self) -> Result<(), String> {
        let (uid, gid) = (Uid::from_raw(self.user.uid), Gid::from_raw(self.user.gid));
        umask(Mode::from_bits_truncate(0o022));
        // This process has inherited a score of 0: see `oom_score`.
        if self.oom_score_adj != 0 {
            let failed = |error| format!("cannot set oom_score_adj: {error}");
            fs::write("/proc/self/oom_score_adj", self.oom_score_adj.to_string())
                .map_err(failed)?;
        }
        for (name, limit) in &self.ulimits {
            limit_resource(name, *limit)?;
        }
        self.apparmor.as_deref().map_or(Ok(()), apparmor::confine_program)?;
        chown_streams(uid)
            .map_err(|error| format!("cannot chown the streams to {uid}: {error}"))?;
        let failed = |error: &dyn std::fmt::Display| format!("cannot set capabilities: {error}");
        for capability in caps::read(None, CapSet::Bounding).map_err(|e| failed(&e))? {
            if !self.capabilities.contains(&capability) {
                caps::drop(None, CapSet::Bounding, capability).map_err(|e| failed(&e))?;
            }
        }
        caps::clear(None, CapSet::Inheritable).map_err(|e| failed(&e))?;
        if self.no_new_privileges {
            set_no_new_privs().map_err(|error| format!("cannot set no_new_privs: {error}"))?;
        }
        // Load the seccomp filter before changing the user, because loading it needs
        // `CAP_SYS_ADMIN`. Even if that capability was just dropped from the bounding set, this
        // process keeps it until it changes user or calls `execve`.
        if !self.filter.is_empty() {
            sys::install_seccomp_filter(&self.filter)
                .map_err(|error| format!("cannot load the system call filter: {error}"))?;
        }
        let groups: Vec<Gid> = self.user.groups.iter().copied().map(Gid::from_raw).collect();
        setgroups(&groups)
            .and_then(|()| setgid(gid))
            .and_then(|()| setuid(uid))
            .map_err(|error| format!("cannot become user {uid}:{gid}: {error}"))
    }
}

/// Reads a file of the container, or returns an empty text if it is missing. The container may have
/// put a device, a FIFO or a huge file there, so only regular files are read, up to a size limit.
fn read_text(path: &str) -> Result<String, String> {
    let flags = libc::O_NONBLOCK | libc::O_NOCTTY;
    let read = || -> io::Result<String> {
        // Check the type first, because opening a device may have side effects.
        if !fs::metadata(path)?.is_file() {
            return Err(io::Error::other("not a regular file"));
        }
        let file = fs::OpenOptions::new().read(true).custom_flags(flags).open(path)?;
        let mut bytes = Vec::new();
        file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    match read() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        read => read.map_err(|error| format!("cannot read the container's {path}: {error}")),
    }
}

impl Confinement {
    /// Confines the calling process, which must be root and will not exec. The kernel applies the
    /// capability bounding set only at exec, so this function drops the excess capabilities itself.
    pub(crate) fn apply_now(&self) -> Result<(), String> {
        let failed = |error: caps::errors::CapsError| format!("cannot set capabilities: {error}");
        // Open the file that sets the AppArmor profile before `apply` loads the seccomp filter,
        // since the filter may allow `write` but refuse `open`.
        let apparmor = match &self.apparmor {
            Some(profile) => Some((apparmor::open_current()?, profile)),
            None => None,
        };
        self.apply()?;
        if let Some((current, profile)) = apparmor {
            apparmor::confine_now(current, profile)?;
        }
        if self.user.uid != 0 {
            return Ok(());
        }
        caps::set(None, CapSet::Effective, &self.capabilities).map_err(failed)?;
        caps::set(None, CapSet::Permitted, &self.capabilities).map_err(failed)
    }
}

/// The default capabilities plus `cap_add` and minus `cap_drop`, computed as Docker does. `ALL`
/// stands for all that this machine has.
fn capabilities(container: &ContainerSpec, all: &CapsHashSet) -> Result<CapsHashSet, String> {
    let parse = |names: &std::collections::BTreeSet<String>| {
        let names = names.iter().filter(|name| *name != ALL);
        let find = |name: &String| {
            Capability::from_str(name)
                .ok()
                .filter(|capability| all.contains(capability))
                .ok_or_else(|| {
                    format!("this node cannot grant {name}: its kernel or its daemon lacks it")
                })
        };
        names.map(find).collect::<Result<CapsHashSet, _>>()
    };
    let add = parse(&container.cap_add)?;
    // Dropping an unknown capability is not an error.
    let drop: CapsHashSet =
        container.cap_drop.iter().filter_map(|name| Capability::from_str(name).ok()).collect();
    Ok(if container.cap_add.contains(ALL) {
        all.difference(&drop).copied().collect()
    } else if container.cap_drop.contains(ALL) {
        add
    } else {
        let defaults = CAPABILITIES.into_iter().filter(|capability| !drop.contains(capability));
        defaults.chain(add.iter().copied()).collect()
    })
}

/// Whether the container's capabilities or limits let it choose a real-time scheduling policy.
pub(crate) fn allows_real_time(container: &ContainerSpec) -> bool {
    let held = capabilities(container, &caps::all());
    held.is_ok_and(|held| held.contains(&Capability::CAP_SYS_NICE))
        || container.ulimits.get("rtprio").is_some_and(|limit| limit.hard != Some(0))
}

/// Stands for every capability.
const ALL: &str = "ALL";

/// Sets a resource limit of the calling process. `name` is the name in Docker's `--ulimit`, such as
/// `nofile`.
fn limit_resource(name: &str, limit: Ulimit) -> Result<(), String> {
    let Some(resource) = resource(name) else { return Err(format!("unknown ulimit {name}")) };
    let [soft, hard] = [limit.soft, limit.hard].map(|value| value.unwrap_or(RLIM_INFINITY));
    setrlimit(resource, soft, hard).map_err(|error| match (error, resource) {
        // `nofile` has a system-wide maximum, `fs.nr_open`, which even root cannot exceed.
        (Errno::EPERM, Resource::RLIMIT_NOFILE) => {
            let max = fs::read_to_string("/proc/sys/fs/nr_open").unwrap_or_default();
            match (max.trim().parse::<u64>(), getrlimit(resource)) {
                (Ok(max), Ok((_, current))) if hard <= max => format!(
                    "cannot set ulimit nofile: meshd's own limit is {current}, and it lacks \
                     CAP_SYS_RESOURCE to raise that"
                ),
                _ => format!(
                    "cannot set ulimit nofile: this node allows {} at most (fs.nr_open)",
                    max.trim()
                ),
            }
        }
        _ => format!("cannot set ulimit {name}: {}", error.desc().to_lowercase()),
    })
}

fn resource(name: &str) -> Option<Resource> {
    Some(match name {
        "core" => Resource::RLIMIT_CORE,
        "cpu" => Resource::RLIMIT_CPU,
        "data" => Resource::RLIMIT_DATA,
        "fsize" => Resource::RLIMIT_FSIZE,
        "locks" => Resource::RLIMIT_LOCKS,
        "memlock" => Resource::RLIMIT_MEMLOCK,
        "msgqueue" => Resource::RLIMIT_MSGQUEUE,
        "nice" => Resource::RLIMIT_NICE,
        "nofile" => Resource::RLIMIT_NOFILE,
        "nproc" => Resource::RLIMIT_NPROC,
        "rss" => Resource::RLIMIT_RSS,
        "rtprio" => Resource::RLIMIT_RTPRIO,
        "rttime" => Resource::RLIMIT_RTTIME,
        "sigpending" => Resource::RLIMIT_SIGPENDING,
        "stack" => Resource::RLIMIT_STACK,
        _ => return None,
    })
}

/// Makes the user the owner of the standard streams. Programs reopen `/dev/stdout`, which only the
/// pipe's owner may do.
fn chown_streams(uid: Uid) -> io::Result<()> {
    let null = nix::sys::stat::stat("/dev/null").map_or(0, |null| null.st_rdev);
    let (stdin, stdout, stderr) = (io::stdin(), io::stdout(), io::stderr());
    let streams = [
        std::os::fd::AsFd::as_fd(&stdin),
        std::os::fd::AsFd::as_fd(&stdout),
        std::os::fd::AsFd::as_fd(&stderr),
    ];
    for stream in streams {
        let stat = fstat(stream)?;
        if stat.st_uid == uid.as_raw() || stat.st_rdev == null {
            continue;
        }
        match fchown(stream, Some(uid), None) {
            // Ignore files whose owner cannot be changed. Ownership does not restrict access to
            // such files.
            Ok(()) | Err(Errno::EINVAL | Errno::EPERM | Errno::EROFS) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use mesh_types::container;

    use super::*;

    #[test]
    fn real_time_needs_a_capability_or_a_limit() {
        let allows = |add: &str, drop: &str, limit: &str| {
            allows_real_time(&ContainerSpec {
                cap_add: [add.to_owned()].into(),
                cap_drop: [drop.to_owned()].into(),
                ulimits: [Ulimit::parse(limit).unwrap()].into(),
                ..ContainerSpec::default()
            })
        };
        assert!(allows("CAP_SYS_NICE", "ALL", "core=0") && allows("ALL", "CAP_KILL", "core=0"));
        assert!(allows("CAP_KILL", "ALL", "rtprio=0:9") && allows("CAP_KILL", "ALL", "rtprio=-1"));
        assert!(!allows("ALL", "CAP_SYS_NICE", "core=9") && !allows("CAP_KILL", "ALL", "rtprio=0"));
    }

    #[test]
    fn capabilities_are_computed_as_in_docker() {
        let all: CapsHashSet = CAPABILITIES
            .into_iter()
            .chain([Capability::CAP_NET_ADMIN, Capability::CAP_SYS_TIME])
            .collect();
        let compute = |add: &[&str], drop: &[&str]| {
            let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
            let (cap_add, cap_drop) = (names(add), names(drop));
            let container = ContainerSpec { cap_add, cap_drop, ..ContainerSpec::default() };
            capabilities(&container, &all)
        };
        assert_eq!(compute(&[], &[]), Ok(CAPABILITIES.into()));
        assert_eq!(compute(&["ALL"], &[]), Ok(all.clone()));
        assert_eq!(compute(&["ALL"], &["CAP_CHOWN"]).unwrap().len(), all.len() - 1);
        let time = CapsHashSet::from([Capability::CAP_SYS_TIME]);
        assert_eq!(compute(&["CAP_SYS_TIME"], &["ALL"]), Ok(time));
        let swapped = compute(&["CAP_NET_ADMIN"], &["CAP_CHOWN", "CAP_BPF"]).unwrap();
        assert!(swapped.contains(&Capability::CAP_NET_ADMIN));
        assert!(!swapped.contains(&Capability::CAP_CHOWN) && swapped.len() == CAPABILITIES.len());
        assert!(compute(&["CAP_BPF"], &[]).unwrap_err().contains("cannot grant CAP_BPF"));
    }

    #[test]
    fn every_capability_and_ulimit_of_the_api_is_known() {
        for name in container::CAPABILITIES {
            assert!(Capability::from_str(&format!("CAP_{name}")).is_ok(), "{name}");
        }
        assert_eq!(container::CAPABILITIES.len(), caps::all().len());
        assert!(container::ULIMITS.iter().all(|name| resource(name).is_some()));
    }
}
