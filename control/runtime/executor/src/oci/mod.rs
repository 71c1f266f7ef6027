//! Creates containers. This code runs in the task's shim.
//!
//! libcontainer handles namespaces, mounts, devices and the change of the root. This module adds
//! the rest:
//!
//! | | libcontainer | this module |
//! |---|---|---|
//! | files | mounts Docker's defaults, such as `/proc` | stacks the image's layers ([`rootfs`]) |
//! | user's mounts | mounts by path, without propagation | mounts by descriptor ([`mounts`]) |
//! | user | takes only a numeric id | looks the name up in the image ([`user`]) |
//! | seccomp | needs a C library, and skips an `exec` | compiles its own filter ([`seccomp`]) |
//! | device rules | needs C libraries on cgroup v2 | builds its own BPF program ([`devices`]) |
//! | cgroups | puts the container in a temporary cgroup | then moves it to the task's cgroup |
//!
//! The shim makes the mounts in its own mount namespace. When the last process in that namespace
//! exits, for whatever reason, the kernel removes all of the container's mounts.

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
    os::fd::{AsFd, OwnedFd},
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
    sys::prctl::set_dumpable,
    unistd::{Pid, pipe2},
};

pub(crate) use self::confine::{Confinement, allows_real_time};
use self::{mounts::Mounts, sysctl::Sysctls};
use crate::{
    cgroup::{Cgroup, Cgroups},
    contract::{ContainerSpec, ShimSpec, TaskDir},
    oom_score,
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
    /// The container's confinement, kept so that `exec` processes get it too.
    pub(crate) confinement: Confinement,
    /// The environment of the container's program.
    pub(crate) env: Vec<String>,
    /// A pipe that reaches EOF once the container's program is running. If the program cannot
    /// start, the error message arrives on this pipe.
    failure: fs::File,
    /// Whether its devices have hooks, which libcontainer may run at the start.
    has_hooks: bool,
}

/// Lets every user of the container listen on any port and send pings, as Docker does. That is safe
/// because the network namespace is the container's own. The calling process must be in that
/// namespace.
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
    // Open the mount sources while still in the host's mount namespace, since mounts with
    // propagation must stay connected to the host's mounts.
    let mut mounts = Mounts::open(&container.mounts, dir)?;
    if let Some(ipcns) = spec.standalone.as_ref().and_then(|run| run.ipcns.as_ref()) {
        mounts.share_shm(&ipcns.with_file_name("mnt"))?;
    }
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
    // Do not link `/etc/mtab` to `/proc/mounts` if the user mounts something there, because that
    // mount would follow the link into `/proc`.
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
    let has_hooks = !container.grants.hooks.is_empty();
    let container = in_staging_cgroup(&cgroup, |staging| {
        let config = config::config(dir, spec, container, &files.path, staging);
        fs::write(dir.path().join("config.json"), config.to_string())
            .map_err(|error| format!("cannot write config.json: {error}"))?;
        oom_score::unprotected(|| build_container(dir, entry, stdio))
    })?;
    let pid = container.pid().ok_or("the container ended before it was started")?;
    let pid = Pid::from_raw(pid.as_raw());
    // Move the container's process into the task's cgroups now, so that the move overlaps with the
    // daemon's network setup. Leaving it until the container is started would delay that start.
    cgroups.add(pid)?;
    let _ = fs::remove_dir(cgroup.staging());
    Ok(CreatedContainer { container, pid, confinement, env, failure: reader.into(), has_hooks })
}

impl CreatedContainer {
    /// Starts the container's program, and returns once it runs.
    ///
    /// # Errors
    /// A message for the user.
    pub(crate) fn start(&mut self) -> Result<(), NotStarted> {
        let mut start = || {
            self.container.start().map_err(|error| describe("cannot start the container", &error))
        };
        if self.has_hooks {
            oom_score::unprotected(start)?;
        } else {
            start()?;
        }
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
/// libcontainer always moves the container into a cgroup, and kills everything in that cgroup if
/// the creation fails. So nothing else may be in that cgroup. A temporary cgroup also keeps the
/// cost of the creation from counting against the container's limits.
///
/// libcontainer looks for cgroups only in `/sys/fs/cgroup`. So the task's subtree is mounted there
/// during the call, which hides all other cgroups.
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
    // libcontainer may make the shim non-dumpable. That hides its entries in `/proc`, through which
    // the daemon finds the network namespace. Undoing it is safe: a container sees the shim only
    // if it shares the node's PID namespace, and even then needs CAP_SYS_PTRACE to inspect it.
    let _ = set_dumpable(true);

    // There is no terminal to return, because the shim makes its own.
    let (container, _) =
        created.map_err(|error| describe("cannot create the container", &error))?;
    Ok(container)
}

/// Mounts the calling process's terminal at `/dev/console`, where init systems write their output.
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

/// What the container's first process does after libcontainer's setup, up to the exec of the
/// program.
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
    /// Whether the container's first process forks the program and stays as its init (`--init`).
    init: bool,
    /// The container may write to cgroups.
    privileged: bool,
    sees_all_cgroups: bool,
    /// A pipe to the shim that closes once the program runs. If the start fails, the reason is
    /// written to it.
    failure: OwnedFd,
}

impl Executor for FirstProcess {
    fn exec(&self, _: &Spec) -> Result<(), ExecutorError> {
        let Settings {
            argv, env, sysctls, confinement, cgroup, mounts, dir, terminal, init, ..
        } = &*self.0;
        let privileged = self.0.privileged;
        let prepare = || {
            if let Some(terminal) = terminal {
                terminal.install()?;
                mount_console().map_err(|error| format!("cannot create /dev/console: {error}"))?;
            }
            // Mount the cgroups before the user's mounts, so that a bind of the host's `/sys` or
            // `/sys/fs/cgroup` ends up on top.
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

    /// Makes the container's first process die with the shim. Otherwise that process would wait for
    /// ever for its start if the shim died.
    ///
    /// This hook is used because libcontainer calls it in that process, just before the wait. It
    /// validates nothing, since the program is looked up at exec.
    fn validate(&self, _: &Spec) -> Result<(), ExecutorValidationError> {
        sys::die_with_parent();
        Ok(())
    }

    /// Does nothing, because the environment is passed directly to the program's exec.
    fn setup_envs(
        &self,
        _: std::collections::HashMap<String, String>,
    ) -> Result<(), ExecutorSetEnvsError> {
        Ok(())
    }
}
