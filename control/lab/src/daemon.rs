//! Starts and signals the daemons of a lab's nodes, and checks whether they are running.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::{Read, Seek, SeekFrom},
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, bail};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::{
    host::{self, Places, wait_for},
    http,
    machine::live_pid,
    record::Record,
    topology::{LabName, Member},
};

/// How long a daemon may take to answer after its start.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a daemon may take to persist its state and exit after a signal.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// The size of each connection tracking map. It is small because all nodes share one machine.
const CONNTRACK_ENTRIES: &str = "65536";

/// How to end a daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DaemonSignal {
    /// SIGTERM: the daemon shuts down, and its tasks keep running.
    Stop,
    /// SIGKILL.
    Kill,
}

fn pid_file(places: &Places, node: &str) -> PathBuf {
    places.run.join(format!("{node}.pid"))
}

/// Returns the pid of a node's daemon, if it is running.
pub(crate) fn pid(places: &Places, node: &str) -> Option<Pid> {
    live_pid(&pid_file(places, node), &places.cgroup_of(node))
}

/// Starts a node's daemon in the node's namespaces and cgroup, without waiting for it to come up.
pub(crate) fn spawn(
    record: &Record,
    lab: &LabName,
    places: &Places,
    node: &str,
    extra: &[&str],
) -> Result<()> {
    let path = places.log(node);
    let log = File::options().create(true).append(true).open(&path);
    let log = log.with_context(|| format!("open {}", path.display()))?;
    let child = Command::new(&record.meshctl)
        .args(["lab", "--name", lab.as_str(), "daemon", node])
        .args(extra)
        .stdin(Stdio::null())
        .stdout(log.try_clone().context("share the log")?)
        .stderr(log)
        .process_group(0)
        .spawn()
        .with_context(|| format!("start {}", record.meshctl.display()))?;
    // The child enters the node's namespaces and then execs `meshd`, so its pid is the daemon's.
    host::write_atomically(&pid_file(places, node), &child.id().to_string())
}

/// Builds the command line of a node's daemon. It passes no address or interface, so that the
/// daemon must detect them as in a real installation.
pub(crate) fn command(
    record: &Record,
    places: &Places,
    node: &Member,
    extra: &[String],
) -> Command {
    let mut meshd = Command::new(record.other_meshds.get(&node.name).unwrap_or(&record.meshd));
    let path_dir = record.meshctl.parent().map(OsString::from).unwrap_or_default();
    let own: Vec<_> = record.node_args.get(&node.name).into_iter().flatten().chain(extra).collect();

    let size = format!("--conntrack-entries={CONNTRACK_ENTRIES}");
    let has_size = own.iter().copied().chain(&record.meshd_args).any(|arg| overrides(arg, &size));

    meshd
        // A lab must not read the configuration of a daemon that is installed on this host.
        .args(["--config", "/dev/null"])
        .arg("--state-dir")
        .arg(places.state_dir(&node.name))
        .arg("--socket")
        .arg(places.socket(&node.name))
        .args(["--node-name", &node.name])
        .arg("--pin-dir")
        .arg(places.pins_of(&node.name))
        .arg("--cgroup-parent")
        .arg(places.cgroup_of(&node.name))
        .arg("--path-dir")
        .arg(path_dir)
        .args((!has_size).then_some(size))
        .args(record.meshd_args.iter().filter(|arg| !own.iter().any(|own| overrides(own, arg))))
        .args(own)
        // Keep the lab from running hooks that are installed on this host.
        .env("MESH_HOOKS_DIR", places.hooks_dir(&node.name))
        .env_remove("MESH_HOST")
        .env_remove("DOCKER_HOST");
    // Remove the host's proxy settings, because a proxy could not reach the lab's image registry.
    for name in ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"] {
        meshd.env_remove(name).env_remove(name.to_lowercase()).env_remove(format!("MESH_{name}"));
    }
    meshd
}

/// Whether a node's own `--flag=value` overrides a lab-wide argument. Only one of the two can be
/// passed, because `meshd` refuses a repeated flag.
fn overrides(own: &str, lab_wide: &str) -> bool {
    let both = own.split_once('=').zip(lab_wide.split_once('='));
    both.is_some_and(|((own, _), (lab_wide, _))| own.starts_with("--") && own == lab_wide)
}

/// Waits until a node's daemon answers on its socket.
pub(crate) fn wait_until_up(places: &Places, node: &str) -> Result<()> {
    let socket = places.socket(node);
    // `pid` returns `None` both before the daemon has joined its cgroup and after it has exited.
    // `seen` helps to tell the two cases apart.
    let mut seen = false;
    let waited = wait_for(&format!("a response from {node}'s daemon"), START_TIMEOUT, || {
        let ping = http::send(&socket, "GET", "/_ping", b"", Duration::from_secs(5));
        if ping.is_ok_and(|answer| answer.status == 200) {
            return Ok(true);
        }
        match pid(places, node) {
            Some(_) => seen = true,
            None if seen || !is_starting(places, node) => bail!("{node}'s daemon has ended"),
            None => {}
        }
        Ok(false)
    });
    waited.with_context(|| {
        let path = places.log(node);
        format!("{node} does not start. The end of {}:\n{}", path.display(), tail(&path))
    })
}

/// Whether the daemon that was just spawned for `node` is alive. This uses the pid file, because
/// the daemon may not have joined its cgroup yet.
fn is_starting(places: &Places, node: &str) -> bool {
    let text = fs::read_to_string(pid_file(places, node)).unwrap_or_default();
    let stat = fs::read_to_string(format!("/proc/{}/stat", text.trim())).unwrap_or_default();
    stat.rsplit(") ").next().is_some_and(|s| !s.is_empty() && !s.starts_with(['Z', 'X']))
}

/// Signals a node's daemon and waits until it has exited. Does nothing if it is not running.
pub(crate) fn end(places: &Places, node: &str, how: DaemonSignal) -> Result<()> {
    let Some(daemon) = pid(places, node) else { return Ok(()) };
    let signal = match how {
        DaemonSignal::Stop => Signal::SIGTERM,
        DaemonSignal::Kill => Signal::SIGKILL,
    };
    kill(daemon, signal).with_context(|| format!("send {signal} to {node}'s daemon {daemon}"))?;
    let waited = wait_for(&format!("the exit of {node}'s daemon {daemon}"), STOP_TIMEOUT, || {
        Ok(pid(places, node).is_none())
    });

    let lab = places.run.file_name().unwrap_or_default().to_string_lossy();
    waited.with_context(|| format!("`meshctl lab node {node} kill --name {lab}` ends it at once"))
}

/// The last lines of a log.
pub(crate) fn tail(path: &std::path::Path) -> String {
    const BYTES: u64 = 2000;
    let read = || -> std::io::Result<String> {
        let mut file = File::open(path)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(BYTES)))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    read().unwrap_or_else(|e| format!("(not readable: {e})"))
}
