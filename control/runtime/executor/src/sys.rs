//! The system calls that need `unsafe`: forking, preparing a child for its exec, and installing
//! seccomp and device filters.
//!
//! The shim is single-threaded, so a forked child may allocate and use all of std.
#![allow(
    unsafe_code,
    reason = "fork, clone3, sigwaitinfo, dup2, descriptors from SCM_RIGHTS, seccomp and bpf"
)]

use std::{
    ffi::CString,
    io::{self, Write},
    os::{
        fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd},
        unix::ffi::OsStrExt,
    },
    path::Path,
};

use mesh_types::{Cause, Failure};
use nix::{
    errno::Errno,
    sys::socket::{AddressFamily, SockFlag, SockType, socket},
    unistd::Pid,
};

/// Which side of a fork this is.
pub(crate) enum Fork {
    Parent(Pid),
    Child,
}

/// Forks into new namespaces (`CLONE_NEW*` flags; 0 is a plain fork).
pub(crate) fn fork_into(namespaces: libc::c_int) -> io::Result<Fork> {
    let args = libc::clone_args {
        flags: namespaces as u64,
        pidfd: 0,
        child_tid: 0,
        parent_tid: 0,
        exit_signal: libc::SIGCHLD as u64,
        stack: 0,
        stack_size: 0,
        tls: 0,
        set_tid: 0,
        set_tid_size: 0,
        cgroup: 0,
    };
    // SAFETY: clone3 without CLONE_VM and without a stack is fork(2). The process has one thread,
    // so the child inherits no lock that another thread holds. Callers end the child with an exec
    // or `_exit`, so it never runs the destructors of the parent's stack frames.
    let pid = unsafe { libc::syscall(libc::SYS_clone3, &raw const args, size_of_val(&args)) };
    match pid {
        0 => Ok(Fork::Child),
        pid if pid > 0 => Ok(Fork::Parent(Pid::from_raw(pid as i32))),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Exits immediately, without running destructors or exit handlers.
pub(crate) fn exit_now(code: i32) -> ! {
    // SAFETY: _exit(2) has no preconditions.
    unsafe { libc::_exit(code) }
}

/// Duplicates `fd` onto the descriptor number `target`, which then stays open across exec.
pub(crate) fn install_fd(fd: RawFd, target: RawFd) -> io::Result<()> {
    // SAFETY: dup2(2) takes no pointers. The caller owns `fd` and wants `target` replaced. If the
    // two are equal, dup2 would leave close-on-exec set, so fcntl(2) clears the flag instead.
    let result = unsafe {
        if fd == target { libc::fcntl(fd, libc::F_SETFD, 0) } else { libc::dup2(fd, target) }
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Closes every descriptor from `first` on, or marks them close-on-exec.
pub(crate) fn close_from(first: RawFd, on_exec: bool) -> io::Result<()> {
    let flags = if on_exec { libc::CLOSE_RANGE_CLOEXEC } else { 0 };
    // SAFETY: close_range(2) takes no pointers. No object uses or drops a closed descriptor
    // afterwards: the caller is either a shim that has opened nothing yet, or a forked child that
    // never touches the inherited objects again.
    let result = unsafe {
        libc::syscall(libc::SYS_close_range, first as libc::c_uint, libc::c_uint::MAX, flags)
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Opens an executable through its own detached read-only mount. If a process is started from this
/// descriptor, nobody can overwrite the executable through its `/proc/PID/exe`, not even a
/// container.
pub(crate) fn read_only_program(path: &Path) -> io::Result<OwnedFd> {
    /// `struct mount_attr`
    #[repr(C)]
    struct Attributes {
        set: u64,
        clear: u64,
        propagation: u64,
        user_namespace: u64,
    }
    const MOUNT_ATTR_RDONLY: u64 = 1;
    let path = CString::new(path.as_os_str().as_bytes())?;
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC;
    // SAFETY: open_tree(2) reads a terminated string; the descriptor that it returns has no other
    // owner.
    let mount = unsafe {
        let fd = libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, path.as_ptr(), flags);
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        OwnedFd::from_raw_fd(fd as RawFd)
    };
    let read_only =
        Attributes { set: MOUNT_ATTR_RDONLY, clear: 0, propagation: 0, user_namespace: 0 };
    // SAFETY: mount_setattr(2) reads a terminated string and the attributes.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            &raw const read_only,
            size_of_val(&read_only),
        )
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(mount) }
}

/// Closes every descriptor except the standard streams and `fd`. Moves `fd` to number 3, and marks
/// it close-on-exec.
pub(crate) fn close_all_except(fd: BorrowedFd<'_>) -> io::Result<BorrowedFd<'static>> {
    install_fd(fd.as_raw_fd(), 3)?;
    // SAFETY: fcntl(2) takes no pointers here. Descriptor 3 stays open until the exec, since
    // callers run nothing that closes it.
    let retained = unsafe {
        libc::fcntl(3, libc::F_SETFD, libc::FD_CLOEXEC);
        BorrowedFd::borrow_raw(3)
    };
    // Seccomp profiles that predate close_range(2) refuse it. Then close the descriptors one by
    // one.
    if close_from(4, false).is_err() {
        for fd in 4..1024 {
            // SAFETY: close(2) takes no pointers. This is a forked child, which never again uses or
            // drops an object that owns one of these descriptors.
            unsafe { libc::close(fd) };
        }
    }
    Ok(retained)
}

/// Blocks every signal, so that [`next_signal`] gets them.
pub(crate) fn block_signals() {
    // SAFETY: the only pointers are null or point to the local signal set.
    unsafe {
        let mut set: libc::sigset_t = std::mem::zeroed();
        libc::sigfillset(&raw mut set);
        libc::sigprocmask(libc::SIG_SETMASK, &raw const set, std::ptr::null_mut());
    }
}

/// Restores the signal state that a program expects at its start: none blocked and none ignored
/// (Rust ignores SIGPIPE).
pub(crate) fn reset_signals() {
    // The kernel's `struct sigaction`, with SIG_DFL, no flags and an empty mask.
    let default = [0_u64; 4];
    let no_old = std::ptr::null_mut::<u64>();
    // SAFETY: the only pointers are null or point to local values. `SIG_DFL` installs no handler.
    unsafe {
        // Use the raw system call, because the C library refuses to reset the two signals that it
        // reserves for itself. They need the reset too, since posix_spawn(3) leaves them ignored.
        for signal in 1..=libc::c_long::from(libc::SIGRTMAX()) {
            libc::syscall(
                libc::SYS_rt_sigaction,
                signal,
                default.as_ptr(),
                no_old,
                size_of::<u64>(),
            );
        }
        let mut set: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&raw mut set);
        libc::sigprocmask(libc::SIG_SETMASK, &raw const set, std::ptr::null_mut());
    }
}

/// Waits for the next of the blocked signals.
pub(crate) fn next_signal() -> i32 {
    // SAFETY: the signal set is a local value, and sigwaitinfo(2) accepts a null `info`.
    unsafe {
        let mut set: libc::sigset_t = std::mem::zeroed();
        libc::sigfillset(&raw mut set);
        loop {
            let signal = libc::sigwaitinfo(&raw const set, std::ptr::null_mut());
            if signal > 0 {
                return signal;
            }
        }
    }
}

/// Sends a signal by its number (real-time ones too).
pub(crate) fn send_signal(pid: Pid, signal: i32) -> io::Result<()> {
    // SAFETY: kill(2) takes no pointers.
    if unsafe { libc::kill(pid.as_raw(), signal) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Asks the kernel for SIGKILL when the parent ends.
pub(crate) fn die_with_parent() {
    // SAFETY: this prctl(2) takes no pointers, and cannot fail with a valid signal.
    unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL, 0, 0, 0) };
}

/// Names the process in `ps`.
pub(crate) fn set_name(name: &std::ffi::CStr) {
    // SAFETY: PR_SET_NAME reads at most 16 bytes of a terminated string.
    unsafe { libc::prctl(libc::PR_SET_NAME, name.as_ptr(), 0, 0, 0) };
}

/// Reaps one exited child, if any, and returns its id and exit status (128 + n for signal n).
pub(crate) fn reap() -> Option<(Pid, i32)> {
    let mut status = 0;
    // SAFETY: waitpid(2) writes one int.
    let pid = unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) };
    if pid <= 0 {
        return None;
    }
    let code = if libc::WIFEXITED(status) {
        libc::WEXITSTATUS(status)
    } else {
        128 + libc::WTERMSIG(status)
    };
    Some((Pid::from_raw(pid), code))
}

/// Execs `argv`, searching the PATH of `env`. Returns only on failure, with Docker's wording of the
/// error.
pub(crate) fn exec(argv: &[String], env: &[String]) -> Failure {
    let Some(name) = argv.first() else { return "exec: no command given".into() };
    let c_strings = |texts: &[String]| -> Result<Vec<CString>, _> {
        texts.iter().map(|text| CString::new(text.as_str())).collect()
    };
    let (Ok(c_argv), Ok(c_env)) = (c_strings(argv), c_strings(env)) else {
        return format!("exec: \"{name}\": an argument or variable holds a NUL byte").into();
    };
    let path = env.iter().find_map(|entry| entry.strip_prefix("PATH=")).unwrap_or_default();
    let mut denied = false;
    let candidates: Vec<String> = if name.contains('/') {
        vec![name.clone()]
    } else {
        let dirs = path.split(':').filter(|dir| !dir.is_empty());
        dirs.map(|dir| format!("{dir}/{name}")).collect()
    };
    for candidate in &candidates {
        let Ok(program) = CString::new(candidate.as_str()) else { continue };
        let Err(error) = nix::unistd::execve(&program, &c_argv, &c_env);
        match error {
            Errno::ENOENT | Errno::ENOTDIR => {}
            Errno::EACCES => denied = true,
            other => {
                return format!("exec: \"{candidate}\": {}", other.desc().to_lowercase()).into();
            }
        }
    }
    if denied {
        format!("exec: \"{name}\": permission denied").into()
    } else if let Some(found) = candidates.iter().find(|it| Path::new(it).is_file()) {
        let text = format!(
            "exec {found}: no such file or directory: the file exists, but its interpreter does \
             not. Check a script's #! line and its line endings, or use an image with the C \
             library that the program was built for"
        );
        Failure::new(Cause::FileNotFound, text)
    } else if name.contains('/') {
        let text = format!("exec: \"{name}\": stat {name}: no such file or directory");
        Failure::new(Cause::FileNotFound, text)
    } else {
        let text = format!("exec: \"{name}\": executable file not found in $PATH");
        Failure::new(Cause::FileNotFound, text)
    }
}

/// Takes ownership of descriptors that the kernel just installed for us.
pub(crate) fn adopt_fds(fds: &[RawFd]) -> Vec<OwnedFd> {
    // SAFETY: the descriptors come from one SCM_RIGHTS message and nothing else knows their
    // numbers.
    fds.iter().map(|fd| unsafe { OwnedFd::from_raw_fd(*fd) }).collect()
}

/// Whether the read end of the pipe is closed. `fd` is the write end.
pub(crate) fn reader_is_gone(fd: BorrowedFd<'_>) -> bool {
    let mut poll = [nix::poll::PollFd::new(fd, nix::poll::PollFlags::empty())];
    let ready = nix::poll::poll(&mut poll, nix::poll::PollTimeout::ZERO);
    ready.is_ok_and(|count| count > 0)
}

/// Writes to a descriptor that a child inherited, and ignores errors such as a missing reader.
pub(crate) fn write_best_effort(fd: BorrowedFd<'_>, text: &str) {
    // SAFETY: `ManuallyDrop` keeps the descriptor from being closed by the temporary owner.
    let mut file =
        std::mem::ManuallyDrop::new(unsafe { std::fs::File::from_raw_fd(fd.as_raw_fd()) });
    let _ = file.write_all(text.as_bytes());
}

/// Installs a seccomp filter for the calling thread and its children, permanently.
pub(crate) fn install_seccomp_filter(filter: &[libc::sock_filter]) -> io::Result<()> {
    let program = libc::sock_fprog {
        len: u16::try_from(filter.len()).map_err(io::Error::other)?,
        filter: filter.as_ptr().cast_mut(),
    };
    // SAFETY: seccomp(2) reads `len` instructions, which `filter` has, and writes nothing.
    let result = unsafe {
        libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, 0, &raw const program)
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// An eBPF instruction (`struct bpf_insn`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub(crate) struct Instruction {
    pub(crate) code: u8,
    /// The destination register in the low four bits, and the source register in the high four.
    pub(crate) registers: u8,
    pub(crate) offset: i16,
    pub(crate) value: i32,
}

/// Attaches a device access program to a cgroup and its descendants.
pub(crate) fn allow_devices(cgroup: &Path, program: &[Instruction]) -> io::Result<()> {
    /// `union bpf_attr` for BPF_PROG_LOAD, up to the last field that is needed.
    #[repr(C)]
    struct Load {
        kind: u32,
        count: u32,
        instructions: u64,
        license: u64,
        log_level: u32,
        log_size: u32,
        log: u64,
    }
    /// `union bpf_attr` for BPF_PROG_ATTACH, up to the last field that is needed.
    #[repr(C)]
    struct Attach {
        target: u32,
        program: u32,
        kind: u32,
        flags: u32,
    }
    const BPF_PROG_LOAD: libc::c_int = 5;
    const BPF_PROG_ATTACH: libc::c_int = 8;
    const BPF_PROG_TYPE_CGROUP_DEVICE: u32 = 15;
    const BPF_CGROUP_DEVICE: u32 = 6;

    let cgroup = std::fs::File::open(cgroup)?;
    let load = Load {
        kind: BPF_PROG_TYPE_CGROUP_DEVICE,
        count: u32::try_from(program.len()).map_err(io::Error::other)?,
        instructions: program.as_ptr().addr() as u64,
        license: c"Apache-2.0".as_ptr().addr() as u64,
        log_level: 0,
        log_size: 0,
        log: 0,
    };
    // SAFETY: bpf(2) reads the attributes, the instructions and the licence, which all live until
    // it returns; the descriptor that it returns has no other owner.
    let loaded = unsafe {
        let fd = libc::syscall(libc::SYS_bpf, BPF_PROG_LOAD, &raw const load, size_of_val(&load));
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        OwnedFd::from_raw_fd(fd as RawFd)
    };
    let attach = Attach {
        target: cgroup.as_raw_fd().cast_unsigned(),
        program: loaded.as_raw_fd().cast_unsigned(),
        kind: BPF_CGROUP_DEVICE,
        flags: 0,
    };
    // SAFETY: bpf(2) reads the attributes.
    let attached = unsafe {
        libc::syscall(libc::SYS_bpf, BPF_PROG_ATTACH, &raw const attach, size_of_val(&attach))
    };
    if attached < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Opens the slave of a pseudo-terminal through its master, rather than by a path that another
/// process could have changed.
pub(crate) fn open_peer(master: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let (unlocked, flags) = (0 as libc::c_int, libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC);
    // SAFETY: TIOCSPTLCK reads one int; the descriptor that TIOCGPTPEER returns has no other owner.
    unsafe {
        if libc::ioctl(master.as_raw_fd(), libc::TIOCSPTLCK, &raw const unlocked) < 0 {
            return Err(io::Error::last_os_error());
        }
        match libc::ioctl(master.as_raw_fd(), libc::TIOCGPTPEER, flags) {
            fd if fd >= 0 => Ok(OwnedFd::from_raw_fd(fd)),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

/// Makes `terminal` the controlling terminal of the calling process's session, which must have
/// none.
pub(crate) fn control_terminal(terminal: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: TIOCSCTTY takes an integer, not a pointer.
    let result = unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCSCTTY, 0) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Sets a terminal's size in characters. Its foreground processes get SIGWINCH on a change.
pub(crate) fn resize(terminal: BorrowedFd<'_>, (columns, rows): (u16, u16)) -> io::Result<()> {
    let size = libc::winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: TIOCSWINSZ reads one `winsize`.
    let result = unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCSWINSZ, &raw const size) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Brings `lo` up in the calling process's network namespace.
pub(crate) fn loopback_up() -> io::Result<()> {
    let socket = socket(AddressFamily::Inet, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
    let mut request = libc::ifreq {
        ifr_name: [0; libc::IFNAMSIZ],
        ifr_ifru: libc::__c_anonymous_ifr_ifru { ifru_flags: libc::IFF_UP as libc::c_short },
    };
    for (to, from) in request.ifr_name.iter_mut().zip(c"lo".to_bytes()) {
        *to = *from as libc::c_char;
    }
    // SAFETY: SIOCSIFFLAGS reads one `ifreq`.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &raw const request) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Puts a descriptor in non-blocking mode.
pub(crate) fn nonblocking(fd: &OwnedFd) -> io::Result<()> {
    nix::fcntl::fcntl(fd, nix::fcntl::FcntlArg::F_SETFL(nix::fcntl::OFlag::O_NONBLOCK))?;
    Ok(())
}

/// Returns free heap memory to the kernel. Otherwise glibc keeps it after a burst of allocations.
pub fn trim_heap() {
    #[cfg(target_env = "gnu")]
    // SAFETY: malloc_trim(3) may be called at any time, from any thread.
    unsafe {
        libc::malloc_trim(0);
    }
}
