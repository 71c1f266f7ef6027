//! Sets a container's namespaced sysctls: those of its network, System V IPC and message queues.

use std::{
    collections::BTreeMap,
    fs::{File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt,
    path::PathBuf,
};

use nix::{
    fcntl::{OFlag, openat},
    sys::stat::Mode,
};

use crate::contract::ContainerSpec;

/// The sysctls to set, and a handle to the shim's `/proc/sys`.
///
/// The container's own `/proc/sys` is read-only, so the container writes through the shim's mount
/// instead. That works because a sysctl file applies to the namespaces of the process that opens
/// it.
pub(super) struct Sysctls {
    root: File,
    values: BTreeMap<String, String>,
}

impl Sysctls {
    pub(super) fn open(container: &ContainerSpec) -> Result<Self, String> {
        let ipc_setting = container.sysctls.keys().find(|name| !name.starts_with("net."));
        if let Some(name) = ipc_setting.filter(|_| container.host_access.ipc) {
            return Err(format!("cannot set {name} with --ipc host: set it on the node instead"));
        }
        let root = OpenOptions::new().read(true).custom_flags(libc::O_PATH).open("/proc/sys");
        let root = root.map_err(|error| format!("cannot open /proc/sys: {error}"))?;
        Ok(Self { root, values: container.sysctls.clone() })
    }

    /// Sets the sysctls in the namespaces of the calling process.
    pub(super) fn apply(&self) -> Result<(), String> {
        self.values.iter().try_for_each(|(name, value)| {
            self.set(name, value).map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => format!(
                    "cannot set {name}: this node's kernel has no such setting for a container"
                ),
                _ => format!("cannot set {name} to `{value}`: {error}"),
            })
        })
    }

    fn set(&self, name: &str, value: &str) -> io::Result<()> {
        let path = PathBuf::from(name.replace('.', "/"));
        let file = openat(&self.root, &path, OFlag::O_WRONLY | OFlag::O_CLOEXEC, Mode::empty())?;
        File::from(file).write_all(value.as_bytes())
    }
}
