//! Boots, enters and kills the machines of a lab. A machine is a cgroup and an init process that
//! holds its namespaces.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, bail};
use nix::{
    errno::Errno,
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, setns},
    sys::wait::{WaitPidFlag, waitpid},
    unistd::Pid,
};

use crate::{
    host::{self, Places, netns_path, wait_for},
    topology::{LabName, Role},
};

/// How long a machine's init may take to set itself up.
const BOOT_TIMEOUT: Duration = Duration::from_secs(20);

/// Starts a machine: creates its cgroup, spawns its init process, and names its network namespace
/// for `ip netns`.
pub(crate) fn boot(meshctl: &Path, lab: &LabName, places: &Places, member: &str) -> Result<()> {
    let cgroup = places.system_cgroup(member);
    fs::create_dir_all(&cgroup).with_context(|| format!("create cgroup {}", cgroup.display()))?;
    let pid = start_helper(meshctl, lab, places, "init", member)?;
    host::write_atomically(&init_pid_file(places, member), &pid.to_string())?;
    name_netns(&lab.netns(member), &format!("/proc/{pid}/ns/net"))
}

/// Starts the long-running helper `meshctl lab COMMAND MEMBER`, and waits until it prints `ready`.
pub(crate) fn start_helper(
    meshctl: &Path,
    lab: &LabName,
    places: &Places,
    command: &str,
    member: &str,
) -> Result<u32> {
    let log = places.log(&format!("{member}.{command}"));
    let log = File::create(&log).with_context(|| format!("create {}", log.display()))?;
    let mut helper = Command::new(meshctl)
        .args(["lab", "--name", lab.as_str(), command, member])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(log)
        .process_group(0)
        .spawn()
        .with_context(|| format!("start {}", meshctl.display()))?;
    let mut line = String::new();
    if let Some(stdout) = helper.stdout.take() {
        BufReader::new(stdout).read_line(&mut line).context("read from the machine's helper")?;
    }
    if line.trim() != "ready" {
        // A line other than `ready` is the helper's error message. Report the exit status too, in
        // case it printed nothing.
        let status = helper.wait().context("wait for the machine's helper")?;
        bail!("machine {member} does not come up: {} ({status})", line.trim());
    }
    Ok(helper.id())
}

/// Creates a named network namespace without any process. Its bind mount in `/run/netns` keeps it
/// alive.
pub(crate) fn create_netns(netns: &str) -> Result<()> {
    crate::links::probe(|| name_netns(netns, "/proc/thread-self/ns/net"))
}

/// Gives the network namespace at `source` a name that `ip netns` shows.
fn name_netns(netns: &str, source: &str) -> Result<()> {
    let path = netns_path(netns);
    File::create_new(&path).with_context(|| {
        format!("namespace {netns} exists already; remove it with `meshctl lab down --name LAB`")
    })?;
    let none = None::<&str>;
    mount(Some(source), &path, none, MsFlags::MS_BIND, none)
        .with_context(|| format!("bind {source} to {}", path.display()))
}

/// Removes a namespace's name. The namespace itself ends with its last process.
pub(crate) fn remove_netns_name(netns: &str) -> Result<()> {
    let path = netns_path(netns);
    match umount2(&path, MntFlags::MNT_DETACH) {
        // `EINVAL` means that the file is not a mount point, because `lab up` died between creating
        // and mounting it.
        Ok(()) | Err(Errno::EINVAL) => {}
        Err(Errno::ENOENT) => return Ok(()),
        Err(e) => return Err(e).with_context(|| format!("unmount {}", path.display())),
    }
    fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))
}

/// Opens a machine's network namespace.
pub(crate) fn open_netns(lab: &LabName, member: &str) -> Result<File> {
    let path = netns_path(&lab.netns(member));
    File::open(&path).with_context(|| format!("open namespace {}", path.display()))
}

fn init_pid_file(places: &Places, member: &str) -> PathBuf {
    places.run.join(format!("{member}.init"))
}

/// Returns the pid of the machine's init, if it is running.
pub(crate) fn init_pid(places: &Places, member: &str) -> Option<Pid> {
    live_pid(&init_pid_file(places, member), &places.cgroup_of(member))
}

/// Returns the pid in `file` if that process is alive and in `cgroup`. The cgroup is checked
/// because pids are reused.
pub(crate) fn live_pid(file: &Path, cgroup: &Path) -> Option<Pid> {
    let pid: i32 = fs::read_to_string(file).ok()?.trim().parse().ok()?;
    let root = host::cgroup_root().ok()?;
    let relative = cgroup.strip_prefix(&root).ok()?;
    // Reap the process if it is our own zombie child. Other zombies are reaped by their parents.
    let _ = waitpid(Pid::from_raw(pid), Some(WaitPidFlag::WNOHANG));
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let state = stat.rsplit(") ").next()?.chars().next()?;
    let cgroups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    let in_cgroup = cgroups
        .lines()
        .filter_map(|line| line.strip_prefix("0::/"))
        .any(|path| Path::new(path).starts_with(relative));
    // A zombie main thread does not mean that the process is gone: other threads may still hold its
    // sockets.
    let threads = fs::read_dir(format!("/proc/{pid}/task")).map_or(0, Iterator::count);
    (in_cgroup && (threads > 1 || !matches!(state, 'Z' | 'X'))).then(|| Pid::from_raw(pid))
}

/// Kills every process of a cgroup and of those below it, and waits until none is left.
pub(crate) fn kill_cgroup(cgroup: &Path) -> Result<()> {
    if !cgroup.exists() {
        return Ok(());
    }
    let events = cgroup.join("cgroup.events");
    wait_for(&format!("the exit of all processes in {}", cgroup.display()), BOOT_TIMEOUT, || {
        // Kill again at each poll. If `lab up` was killed, an init process that it spawned may
        // still be about to join the cgroup.
        kill(cgroup)?;
        let text = fs::read_to_string(&events).unwrap_or_default();
        Ok(!text.lines().any(|line| line == "populated 1"))
    })
}

fn kill(cgroup: &Path) -> Result<()> {
    let file = cgroup.join("cgroup.kill");
    fs::write(&file, "1").with_context(|| format!("write {}", file.display()))
}

/// Removes an empty cgroup and its descendants, and their counterparts in any cgroup v1
/// hierarchies.
pub(crate) fn remove_cgroup(cgroup: &Path) -> Result<()> {
    remove_tree(cgroup)?;
    host::v1_cgroups(cgroup)?.iter().try_for_each(|v1_cgroup| remove_tree(v1_cgroup))
}

fn remove_tree(cgroup: &Path) -> Result<()> {
    for name in host::list(cgroup)? {
        let child = cgroup.join(name);
        if child.is_dir() {
            remove_tree(&child)?;
        }
    }
    // Retry, because a cgroup stays busy for a moment after its last process has exited (cgroup-v2,
    // "populated").
    wait_for(&format!("cgroup {} to be free", cgroup.display()), BOOT_TIMEOUT, || {
        match fs::remove_dir(cgroup) {
            Ok(()) => Ok(true),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(true),
            Err(e) if e.kind() == std::io::ErrorKind::ResourceBusy => {
                // Kill again, because a process may have joined since the last kill. Ignore errors,
                // because cgroup v1 has no `cgroup.kill`.
                let _ = kill(cgroup);
                Ok(false)
            }
            Err(e) => Err(e).with_context(|| format!("remove cgroup {}", cgroup.display())),
        }
    })
}

/// Moves the calling process into a machine's cgroup and namespaces, so that the program it
/// executes next runs there. The process must be single-threaded, or the kernel refuses to change
/// its mount namespace.
///
/// # Errors
/// When there is no such machine, or it is down.
pub fn enter(lab: &LabName, places: &Places, member: &str) -> Result<()> {
    if Role::of_name(member).is_none() || !places.cgroup_of(member).exists() {
        bail!("lab {lab} has no machine {member}; see `meshctl lab ps --name {lab}`");
    }
    let Some(init) = init_pid(places, member) else {
        bail!("{member} is down; `meshctl lab node {member} start --name {lab}` brings it back");
    };
    // Open all namespaces first, because /proc may differ in the machine's mount namespace.
    let open = |kind: &str| {
        let path = format!("/proc/{init}/ns/{kind}");
        File::open(&path).with_context(|| format!("open {path}"))
    };
    let (net, uts, mnt) = (open("net")?, open("uts")?, open("mnt")?);
    let working_dir = std::env::current_dir().ok();
    join_cgroup(&places.system_cgroup(member))?;
    for (file, flag) in [
        (net, CloneFlags::CLONE_NEWNET),
        (uts, CloneFlags::CLONE_NEWUTS),
        (mnt, CloneFlags::CLONE_NEWNS),
    ] {
        setns(&file, flag).with_context(|| format!("enter the namespaces of {member}"))?;
    }
    if let Some(working_dir) = working_dir {
        // Joining a mount namespace resets the working directory to `/`. Restore it if it exists in
        // that namespace.
        let _ = std::env::set_current_dir(working_dir);
    }
    Ok(())
}

/// Moves this process into a cgroup.
pub(crate) fn join_cgroup(cgroup: &Path) -> Result<()> {
    let file = cgroup.join("cgroup.procs");
    fs::write(&file, "0").with_context(|| format!("join cgroup {}", cgroup.display()))
}
