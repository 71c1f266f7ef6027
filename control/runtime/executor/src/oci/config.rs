//! Builds a container's `config.json` for the OCI runtime specification, with Docker's defaults.
//!
//! The file leaves out what other code sets up. The container inherits the shim's network
//! namespace, and gets its cgroups and limits separately. [`super::confine`] sets the user, the
//! capabilities and the system call filter, and [`super::sysctl`] sets the sysctls.

use std::{collections::BTreeMap, fs, path::Path};

use mesh_types::host_access::DeviceKind;
use serde_json::{Value, json};

use crate::contract::{ContainerSpec, Grants, ShimSpec, TaskDir};

/// The default size of `/dev/shm`.
const SHM_BYTES: u64 = 64 << 20;

/// Paths in `/proc` and `/sys` that reveal too much about the machine or its other workloads.
const MASKED: &[&str] = &[
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];

/// The files in `/etc` that are generated for each task.
pub(super) const OWN_FILES: &[&str] = &["resolv.conf", "hostname", "hosts"];

/// Paths in `/proc` through which a process could change the host's settings.
const READ_ONLY: &[&str] =
    &["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// Returns the content of `config.json`. `root` is where the container's files are mounted.
/// `staging` is the path by which libcontainer finds the temporary cgroup for creating the
/// container.
pub(super) fn config(
    dir: &TaskDir,
    spec: &ShimSpec,
    container: &ContainerSpec,
    root: &Path,
    staging: &str,
) -> Value {
    let mount = |kind: &str, source: &str, target: &str, options: &[&str]| json!({ "destination": target, "type": kind, "source": source, "options": options });
    let plain = |kind, target, extra: &[&str]| {
        mount(kind, kind, target, &[&["nosuid", "noexec", "nodev"], extra].concat())
    };
    let host = &container.host_access;
    let shm = if host.ipc {
        mount("bind", "/dev/shm", "/dev/shm", &["rbind", "rprivate"])
    } else {
        let size = format!("size={}", container.shm_bytes.unwrap_or(SHM_BYTES));
        mount("tmpfs", "shm", "/dev/shm", &["nosuid", "noexec", "nodev", "mode=1777", &size])
    };
    let mut mounts = vec![
        plain("proc", "/proc", &[]),
        mount("tmpfs", "tmpfs", "/dev", &["nosuid", "strictatime", "mode=755", "size=65536k"]),
        mount(
            "devpts",
            "devpts",
            "/dev/pts",
            &["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"],
        ),
        plain("sysfs", "/sys", if host.privileged { &[] } else { &["ro"] }),
        plain("mqueue", "/dev/mqueue", &[]),
    ];
    let run = spec.standalone.as_ref();
    let options = run.map(|run| run.runtime.clone()).unwrap_or_default();
    mounts.extend((!options.no_shm).then_some(shm));
    for name in OWN_FILES {
        let source = dir.etc().join(name);
        let target = format!("/etc/{name}");
        mounts.push(mount("bind", &source.to_string_lossy(), &target, &["rbind", "rprivate"]));
    }
    mounts.extend(device_mounts(&container.grants));
    let owned = |paths: &'static [&str]| paths.iter().map(|path| (*path).to_owned());
    // A request that replaces one list counts as unmasked, but keeps the other list.
    let replaces = options.masked_paths.is_some() || options.readonly_paths.is_some();
    let has_defaults = !host.unmasked || replaces && !host.privileged;
    let masked = options
        .masked_paths
        .or_else(|| has_defaults.then(|| owned(MASKED).chain(thermal_throttles()).collect()));
    let read_only =
        options.readonly_paths.or_else(|| has_defaults.then(|| owned(READ_ONLY).collect()));
    let pidns = run.and_then(|run| run.pidns.as_ref());
    let kinds = [
        ("mount", false, None),
        ("uts", host.uts, None),
        ("ipc", host.ipc, run.and_then(|run| run.ipcns.as_ref())),
        ("pid", host.pid, pidns),
    ];
    let unshared = kinds.iter().filter(|(_, shared, _)| !shared);
    let namespaces: Vec<Value> =
        unshared.map(|(kind, _, path)| json!({ "type": kind, "path": path })).collect();
    json!({
        "ociVersion": "1.0.2",
        "hostname": (!host.uts).then_some(&spec.hostname),
        "domainname": run.and_then(|run| run.domain.as_ref()),
        "annotations": options.annotations,
        "hooks": hooks(&container.grants),
        "root": { "path": root, "readonly": container.read_only },
        "process": {
            "args": spec.argv,
            "cwd": spec.dir.as_deref().unwrap_or(Path::new("/")),
            "user": { "uid": 0, "gid": 0 },
        },
        "mounts": mounts,
        "linux": {
            "cgroupsPath": staging,
            "namespaces": namespaces,
            "devices": devices(&container.grants),
            "maskedPaths": masked,
            "readonlyPaths": read_only,
        },
    })
}

fn devices(grants: &Grants) -> Vec<Value> {
    let devices = grants.files.iter().map(|(path, file)| {
        json!({
            "path": path,
            "type": if file.kind == DeviceKind::Block { "b" } else { "c" },
            "major": file.major,
            "minor": file.minor,
            "fileMode": file.mode,
            "uid": file.uid,
            "gid": file.gid,
        })
    });
    devices.collect()
}

/// The mounts that CDI devices need. They go into `config.json`, so that libcontainer makes them
/// before it runs the devices' hooks. The user's mounts are attached later, by our own code.
fn device_mounts(grants: &Grants) -> impl Iterator<Item = Value> {
    grants.mounts.iter().map(|mount| {
        let is_bind = mount.options.iter().any(|option| option == "bind" || option == "rbind");
        json!({
            "destination": mount.container_path,
            "type": if is_bind { Some("bind") } else { mount.kind.as_deref() },
            "source": mount.host_path,
            "options": mount.options,
        })
    })
}

/// The `hooks` section of `config.json`. Returns `None` if there are no hooks, because omitting the
/// section saves libcontainer a round trip between its processes.
fn hooks(grants: &Grants) -> Option<Value> {
    let mut stages: BTreeMap<_, Vec<Value>> = BTreeMap::new();
    for hook in &grants.hooks {
        stages.entry(hook.stage).or_default().push(json!({
            "path": hook.path,
            "args": hook.args,
            "env": hook.env,
            "timeout": hook.timeout,
        }));
    }
    (!stages.is_empty()).then(|| json!(stages))
}

/// The `thermal_throttle` path of each core. These paths are masked, because a core's thermal state
/// is a side channel that reveals what other workloads compute on it.
fn thermal_throttles() -> impl Iterator<Item = String> {
    let cores = fs::read_dir("/sys/devices/system/cpu").into_iter().flatten().flatten();
    let files = cores.map(|core| core.path().join("thermal_throttle"));
    files.filter(|path| path.exists()).map(|path| path.to_string_lossy().into_owned())
}
