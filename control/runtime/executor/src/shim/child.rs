//! The children of a shim: the task's init, and the helper process that supervises the command of
//! an `exec`.
//!
//! The init is PID 1 of the task's PID namespace. It does not exec the command itself, since the
//! kernel drops signals for which a PID 1 has no handler (pid_namespaces(7)): a plain program would
//! ignore SIGTERM. So it forks the command, forwards signals to it, reaps orphans, and exits with
//! the command's status. The kernel then kills whatever is left in the namespace.

use std::{
    fs::File,
    io,
    os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd},
    path::Path,
};

use mesh_types::{Cause, Failure};
use nix::{
    errno::Errno,
    mount::MsFlags,
    sched::{CloneFlags, setns},
    unistd::{Pid, chdir, dup, getcwd, pipe2, setsid},
};

use super::host_mounts;
use crate::{
    cgroup::{Cgroup, Cgroups},
    contract::{ShimSpec, TaskDir},
    oci::Confinement,
    oom_score,
    process::{Stdio, exec_program, forward_signals_until_exit},
    start_pipe::{NotStarted, fail, wait_for_start},
    sys::{self, Fork},
    terminal::Terminal,
};

/// One process to run in the task.
pub(super) struct Program<'a> {
    pub(super) argv: &'a [String],
    pub(super) env: &'a [String],
    pub(super) dir: Option<&'a Path>,
    pub(super) stdio: Stdio,
    /// The container's confinement. `None` for a host program.
    pub(super) confinement: Option<&'a Confinement>,
    /// The user to run as, instead of the container's user.
    pub(super) user: Option<&'a str>,
}

/// Creates the task's namespaces and starts its program in them. Returns the init's process id once
/// the program runs.
///
/// # Errors
/// A message for the user.
pub(super) fn start_task(
    dir: &TaskDir,
    spec: &ShimSpec,
    program: &Program<'_>,
) -> Result<Pid, NotStarted> {
    let namespaces =
        libc::CLONE_NEWPID | libc::CLONE_NEWNS | libc::CLONE_NEWUTS | libc::CLONE_NEWIPC;
    let (pid, reader) = launch(namespaces, program, || {
        sys::set_name(c"mesh-init");
        nix::unistd::sethostname(&spec.hostname)
            .map_err(|error| format!("cannot set the host name `{}`: {error}", spec.hostname))?;
        let cgroups = Cgroups::open(spec)?;
        host_mounts::mount_all(dir)?;
        cgroups.join()?;
        Cgroup::new(&spec.cgroup).hide_others(MsFlags::empty())
    })?;
    wait_for_start(File::from(reader)).map(|()| pid)
}

/// Runs an additional program in the namespaces of the task whose init is `init`, without waiting
/// for it to start.
///
/// Returns a helper's process id and a pipe. The helper exits with the program's status. The pipe
/// reaches EOF once the program runs, or carries the error if it cannot start.
///
/// # Errors
/// A message for the user.
pub(super) fn start_exec(
    init: Pid,
    spec: &ShimSpec,
    program: &Program<'_>,
) -> Result<(Pid, OwnedFd), String> {
    launch(0, program, || {
        sys::set_name(c"mesh-exec");
        let cgroups = Cgroups::for_exec(init, spec)?;
        // Open all namespaces before entering any, and enter the mount namespace last. It has the
        // task's own `/proc`, in which the host's process id `init` is not valid.
        let kinds = ["cgroup", "ipc", "uts", "net", "pid", "mnt"];
        let open = |kind: &str| {
            let path = format!("/proc/{init}/ns/{kind}");
            File::open(&path).map_err(|error| format!("cannot open {path}: {error}"))
        };
        let files = kinds.iter().map(|kind| open(kind)).collect::<Result<Vec<_>, _>>()?;
        for (kind, file) in kinds.iter().zip(files) {
            setns(file, CloneFlags::empty())
                .map_err(|error| format!("cannot enter the task's {kind} namespace: {error}"))?;
        }
        cgroups.join()
    })
}

/// Forks a supervisor process into new namespaces. The supervisor calls `set_up` and then forks the
/// program. The returned pipe reaches EOF once the program has been exec'd, or carries the error if
/// it cannot start.
fn launch(
    namespaces: libc::c_int,
    program: &Program<'_>,
    set_up: impl FnOnce() -> Result<(), String>,
) -> Result<(Pid, OwnedFd), String> {
    // A successful exec closes the write end, so the shim reads EOF. A child that fails before the
    // exec writes its error to the pipe.
    let (reader, writer) = pipe2(nix::fcntl::OFlag::O_CLOEXEC)
        .map_err(|error| format!("cannot create a pipe: {error}"))?;
    let forked = sys::fork_into(namespaces)
        .map_err(|error| format!("cannot fork into the task's namespaces: {error}"))?;
    let pid = match forked {
        Fork::Child => {
            drop(reader);
            supervise(program, writer, set_up)
        }
        Fork::Parent(pid) => pid,
    };
    drop(writer);
    Ok((pid, reader))
}

/// Runs `set_up`, forks the program, forwards signals to it, and exits with its status.
fn supervise(
    program: &Program<'_>,
    writer: OwnedFd,
    set_up: impl FnOnce() -> Result<(), String>,
) -> ! {
    sys::die_with_parent();
    // If the shim died before `die_with_parent`, no signal will come. The shim's end of the pipe is
    // closed in that case, so check for that.
    if sys::reader_is_gone(writer.as_fd()) {
        sys::exit_now(1);
    }
    sys::block_signals();
    if let Err(error) = oom_score::reset() {
        fail(writer.as_fd(), format!("cannot reset oom_score_adj: {error}"));
    }
    if program.confinement.is_some() {
        // Become non-dumpable, or a process in the container could reach the host through this
        // process's entries in `/proc`.
        let _ = nix::sys::prctl::set_dumpable(false);
    }
    let null = File::open("/dev/null");
    if let Err(reason) = set_up() {
        fail(writer.as_fd(), reason);
    }
    let child = match sys::fork_into(0) {
        Err(error) => fail(writer.as_fd(), format!("cannot fork: {error}")),
        Ok(Fork::Child) => run(program, writer.as_fd()),
        Ok(Fork::Parent(child)) => child,
    };
    // Close the inherited copies of the shim's sockets and the task's pipes. Otherwise readers
    // would see no EOF when the program closes its output.
    if let Ok(null) = null {
        for standard in 0..=2 {
            let _ = sys::install_fd(null.as_raw_fd(), standard);
        }
    }
    let _ = sys::close_from(3, false);
    sys::exit_now(forward_signals_until_exit(child))
}

/// Sets up the forked process for the program, and then execs the program.
fn run(program: &Program<'_>, writer: BorrowedFd<'_>) -> ! {
    sys::die_with_parent();
    let _ = setsid();
    let as_user = match (program.user, program.confinement) {
        (None, _) => None,
        (Some(user), Some(confinement)) => match confinement.for_user(user) {
            Ok(as_user) => Some(as_user),
            Err(reason) => fail(writer, reason),
        },
        (Some(_), None) => fail(writer, "a host program runs as root: omit the user"),
    };
    let confinement = as_user.as_ref().or(program.confinement);
    let mut env = program.env.to_vec();
    if let Some(confinement) = confinement
        && !env.iter().any(|entry| entry.starts_with("HOME="))
    {
        env.push(format!("HOME={}", confinement.home()));
    }
    let dir = program.dir.unwrap_or(Path::new("/"));
    // A working directory such as `/proc/self/fd/N` may lie outside the container's root. `getcwd`
    // fails for such a directory, so calling it keeps the program from escaping this way.
    if let Err(error) = chdir(dir).and_then(|()| getcwd()) {
        let cause = if error == Errno::ENOENT { Cause::FileNotFound } else { Cause::Other };
        let text =
            format!("working directory \"{}\": {}", dir.display(), error.desc().to_lowercase());
        fail(writer, Failure::new(cause, text));
    }
    exec_program(program.argv, &env, writer, || {
        let streams = [&program.stdio.stdin, &program.stdio.stdout, &program.stdio.stderr];
        // First copy the streams to descriptors above 2. A stream could itself be descriptor 0, 1
        // or 2, and installing another stream would then overwrite it.
        let copies: Result<Vec<OwnedFd>, _> = streams.iter().map(dup).collect();
        let installed = copies.map_err(io::Error::from).and_then(|copies| {
            let mut numbered = copies.iter().zip(0..);
            numbered.try_for_each(|(fd, target)| sys::install_fd(fd.as_raw_fd(), target))
        });
        installed.map_err(|error| format!("cannot set up the standard streams: {error}"))?;
        program.stdio.terminal.as_ref().map_or(Ok(()), Terminal::install)?;
        confinement.map_or(Ok(()), Confinement::apply)
    })
}
