//! Creates containers, in their shim. libcontainer handles namespaces, mounts, devices and the
//! change of the root. This module adds what libcontainer lacks or leaves open.
//!
//! | | libcontainer | here |
//! |---|---|---|
//! | files | mounts Docker's own into the container | stacks the layers ([`rootfs`]) |
//! | mounts | by path, without propagation | the user's mounts, by descriptor ([`mounts`]) |
//! | user | changes to a number | finds it in the image ([`user`]) |
//! | system calls | needs a C library, and omits `exec` | a filter of our own ([`seccomp`]) |
//! | devices | needs C libraries on cgroup v2 | a program of our own ([`devices`]) |
//! | cgroups | moves the container into one | a temporary one first, then the task's own |
//!
//! The shim has its own mount namespace for this. When the last process in it exits, for whatever
//! reason, the kernel removes all of the container's mounts.

mod config;
mod confine;
mod devices;
mod mounts;
mod rootfs;
mod seccomp;
mod sysctl;
mod user;
pub(crate) mod view;

use std::{
    fs, io,
    os::fd::{AsFd, AsRawFd as _, OwnedFd},
    path::{Path, PathBuf},
    rc::Rc,
};

use libcontainer::{
    container::{Container, builder::ContainerBuilder},
    oci_spec::runtime::Spec,
    syscall::syscall::SyscallType,
    workload::{Executor, ExecutorError, ExecutorSetEnvsError, ExecutorValidationError},
};
use nix::{
    fcntl::OFlag,
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, unshare},
    sys::{prctl::set_dumpable, stat::fstat},
    unistd::{Pid, pipe2},
};

pub(crate) use self::confine::{Confinement, allows_real_time};
use self::{mounts::Mounts, sysctl::Sysctls};
use crate::{
    cgroup::{Cgroup, Cgroups},
    contract::{ContainerSpec, ShimSpec, TaskDir},
    process::{Stdio, exec_program, stay_as_init},
    secret_files::SecretFiles,
    start_pipe::{NotStarted, wait_for_start},
    sys,
    terminal::Terminal,
};

/// Where libcontainer and the programs of a container look for cgroups.
const CGROUPS: &str = "/sys/fs/cgroup";

/// A container that waits for its start.
pub(crate) struct CreatedContainer {
    container: Container,
    pub(crate) pid: Pid,
    /// Applied to the processes of an `exec`.
    pub(crate) confinement: Confinement,
    /// The environment of the container's program.
    pub(crate) env: Vec<String>,
    /// Reaches EOF when the program runs, or carries the reason why it does not.
    failure: fs::File,
}

/// Lets every user of the container listen on any port and send pings, as Docker does, since the
/// network namespace is the container's own. The calling process must be in that namespace.
pub(crate) fn set_network_defaults() -> io::Result<()> {
    for (name, value) in [("ip_unprivileged_port_start", "0"), ("ping_group_range", "0 2147483647")]
    {
        let path = format!("/proc/sys/net/ipv4/{name}");
        fs::write(&path, value)
            .map_err(|error| io::Error::new(error.kind(), format!("{path}: {error}")))?;
    }
    Ok(())
}

/// Creates a container, with its secrets and configs. Its network need not be attached yet.
///
/// # Errors
/// A message for the user.
pub(crate) fn create(
    dir: &TaskDir,
    spec: &ShimSpec,
    container: &ContainerSpec,
    secrets: &SecretFiles,
    mut stdio: Stdio,
) -> Result<CreatedContainer, String> {
    // Open the sources while still in the host's mount namespace, since some mounts must share
    // propagation with the host's.
    let mut mounts = Mounts::open(&container.mounts, dir)?;
    unshare_mounts().map_err(|error| format!("cannot create a mount namespace: {error}"))?;
    secrets.attach(dir)?;
    mounts.add_secrets(secrets)?;
    let mount_overlay =
        if spec.is_volatile() { rootfs::mount_volatile_overlay } else { rootfs::mount_overlay };
    let files = mount_overlay(dir, &container.layers)?;
    let (passwd, group) = (files.read_text("/etc/passwd")?, files.read_text("/etc/group")?);
    let mut user = user::find(&container.user, &passwd, &group)?;
    user.add_groups(&container.groups, &group)?;
    if let Some(dir) = &spec.dir {
        files.create_dir(dir)?;
    }
    config::OWN_FILES.iter().for_each(|name| files.remove_dangling(&format!("/etc/{name}")));
    files.mark_as_container()?;
    // A mount would follow the link into /proc.
    if !mounts.has_target(Path::new(rootfs::MTAB)) {
        files.link_mtab()?;
    }
    mounts.create_mount_points(&files)?;
    let mut env = spec.env.clone();
    if !env.iter().any(|entry| entry.starts_with("HOME=")) {
        env.push(format!("HOME={}", user.home));
    }
    let confinement = Confinement::new(user, container)?;
    let cgroup = Cgroup::new(&spec.cgroup);
    if let Some(program) = devices::program(container) {
        sys::allow_devices(&cgroup.task(), &program).map_err(|error| {
            format!("cannot restrict the container's access to the machine's devices: {error}")
        })?;
    }

    let (reader, writer) =
        pipe2(OFlag::O_CLOEXEC).map_err(|error| format!("cannot create a pipe: {error}"))?;
    let cgroups = Cgroups::open(spec)?;
    let entry = FirstProcess(Rc::new(Settings {
        argv: spec.argv.clone(),
        env: env.clone(),
        sysctls: Sysctls::open(container)?,
        confinement: confinement.clone(),
        cgroup: cgroup.clone(),
        mounts,
        dir: spec.dir.clone(),
        terminal: stdio.terminal.take(),
        init: container.init,
        privileged: container.host_access.privileged,
        sees_all_cgroups: container.host_access.cgroup,
        failure: writer,
    }));
    let container = in_staging_cgroup(&cgroup, |staging| {
        let config = config::config(dir, spec, container, &files.path, staging);
        fs::write(dir.path().join("config.json"), config.to_string())
            .map_err(|error| format!("cannot write config.json: {error}"))?;
        build_container(dir, entry, stdio)
    })?;
    let pid = container.pid().ok_or("the container ended before it was started")?;
    let pid = Pid::from_raw(pid.as_raw());
    // The shim moves the process now, rather than the process itself after its start, so that the
    // move overlaps with attaching the network.
    cgroups.add(pid)?;
    let _ = fs::remove_dir(cgroup.staging());
    Ok(CreatedContainer { container, pid, confinement, env, failure: reader.into() })
}

impl CreatedContainer {
    /// Starts the container's program, and returns once it runs.
    ///
    /// # Errors
    /// A message for the user.
    pub(crate) fn start(&mut self) -> Result<(), NotStarted> {
        let started = self.container.start();
        started.map_err(|error| describe("cannot start the container", &error))?;
        wait_for_start(&self.failure)
    }
}

/// Enters a new mount namespace, whose mounts only this process and its children see. The host's
/// unmounts still propagate into it, so that a container does not keep the host's file systems
/// busy.
fn unshare_mounts() -> nix::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    let none: Option<&str> = None;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)
}

/// Calls `create` with a temporary cgroup in which libcontainer may create the container.
///
/// libcontainer always moves the container into a cgroup, looks for cgroups in one fixed place, and
/// kills everything in that cgroup when it fails. So it gets a cgroup of its own, and sees none
/// above this task's. This also keeps the cost of the creation from counting against the
/// container's limits.
fn in_staging_cgroup<T>(
    cgroup: &Cgroup,
    create: impl FnOnce(&str) -> Result<T, String>,
) -> Result<T, String> {
    let failed =
        |error: &dyn std::fmt::Display| format!("cannot create the container's cgroup: {error}");
    let none: Option<&str> = None;
    fs::create_dir(cgroup.staging()).map_err(|error| failed(&error))?;
    mount(Some(cgroup.path()), CGROUPS, none, MsFlags::MS_BIND, none).map_err(|e| failed(&e))?;
    let created = create(Cgroup::STAGING);
    umount2(CGROUPS, MntFlags::MNT_DETACH).map_err(|error| failed(&error))?;
    created
}

fn build_container(dir: &TaskDir, entry: FirstProcess, stdio: Stdio) -> Result<Container, String> {
    let created = ContainerBuilder::new("container".to_owned(), SyscallType::default())
        .with_executor(entry)
        .with_stdin(stdio.stdin)
        .with_stdout(stdio.stdout)
        .with_stderr(stdio.stderr)
        .with_root_path(dir.path())
        .and_then(|builder| builder.as_init(dir.path()).with_systemd(false).build());
    // libcontainer makes its caller non-dumpable, which hides it in /proc, where the daemon looks
    // for the network namespace. Undoing that is safe: only a container in the node's PID
    // namespace sees the shim, and needs CAP_SYS_PTRACE to look into it.
    let _ = set_dumpable(true);
    created.map_err(|error| describe("cannot create the container", &error))
}

/// libcontainer leaves an input of `/dev/null` read-only. Docker's can also be written to, and
/// programs that copy it to their other streams rely on that.
fn reopen_null_input() -> io::Result<()> {
    let null = fs::File::options().read(true).write(true).open("/dev/null")?;
    if fstat(io::stdin())?.st_rdev == fstat(&null)?.st_rdev {
        sys::install_fd(null.as_raw_fd(), 0)?;
    }
    Ok(())
}

/// Shows the terminal of the calling process as `/dev/console`, where init systems write.
fn mount_console() -> io::Result<()> {
    const CONSOLE: &str = "/dev/console";
    let none: Option<&str> = None;
    fs::File::create_new(CONSOLE)?;
    Ok(mount(Some("/proc/self/fd/0"), CONSOLE, none, MsFlags::MS_BIND, none)?)
}

/// Formats an error with its chain of sources.
fn describe(context: &str, error: &dyn std::error::Error) -> String {
    format!("{context}: {}", mesh_types::with_sources(error))
}

/// The last steps of the container's first process.
#[derive(Clone)]
struct FirstProcess(Rc<Settings>);

struct Settings {
    argv: Vec<String>,
    env: Vec<String>,
    sysctls: Sysctls,
    confinement: Confinement,
    cgroup: Cgroup,
    mounts: Mounts,
    dir: Option<PathBuf>,
    terminal: Option<Terminal>,
    /// The first process stays as the init of the program.
    init: bool,
    /// The container may write to cgroups.
    privileged: bool,
    sees_all_cgroups: bool,
    /// Closed when the program runs, or receives the reason why it does not.
    failure: OwnedFd,
}

impl Executor for FirstProcess {
    fn exec(&self, _: &Spec) -> Result<(), ExecutorError> {
        let Settings {
            argv, env, sysctls, confinement, cgroup, mounts, dir, terminal, init, ..
        } = &*self.0;
        let privileged = self.0.privileged;
        let prepare = || {
            reopen_null_input().map_err(|error| format!("cannot open /dev/null: {error}"))?;
            if let Some(terminal) = terminal {
                terminal.install()?;
                mount_console().map_err(|error| format!("cannot create /dev/console: {error}"))?;
            }
            // First, so that a mount of the host's /sys or /sys/fs/cgroup covers the task's own.
            let flags = if privileged { MsFlags::empty() } else { MsFlags::MS_RDONLY };
            if self.0.sees_all_cgroups {
                Cgroup::show_all(flags)?;
            } else {
                cgroup.hide_others(flags)?;
            }
            mounts.attach(dir.as_deref(), privileged)?;
            sysctls.apply()?;
            if *init {
                stay_as_init(|| confinement.apply_now())?;
            }
            confinement.apply()
        };
        exec_program(argv, env, self.0.failure.as_fd(), prepare)
    }

    /// Validates nothing, since the program is looked up at exec. The caller is the container's
    /// first process, which next waits for the start. It must die with the shim, or it would wait
    /// for ever.
    fn validate(&self, _: &Spec) -> Result<(), ExecutorValidationError> {
        sys::die_with_parent();
        Ok(())
    }

    /// The environment is passed to the exec instead.
    fn setup_envs(
        &self,
        _: std::collections::HashMap<String, String>,
    ) -> Result<(), ExecutorSetEnvsError> {
        Ok(())
    }
}
