//! Moves processes into a task's cgroups.

use std::{
    fs::{self, File},
    io::Write as _,
    path::PathBuf,
};

use nix::unistd::Pid;

use super::Cgroup;
use crate::contract::ShimSpec;

/// The open `cgroup.procs` files of a task's cgroups. A process joins a cgroup by writing to that
/// file.
///
/// The files are opened at the start of the task's setup, while the host's cgroups are still
/// visible. They are written only near the end, so that the task's CPU limit does not slow down the
/// setup. Under a limit of 0.001 CPUs, it would take half a minute.
pub(crate) struct Cgroups(Vec<(PathBuf, File)>);

impl Cgroups {
    pub(crate) fn open(spec: &ShimSpec) -> Result<Self, String> {
        Self::open_with(spec, &Cgroup::new(&spec.cgroup).task())
    }

    /// Opens the cgroups that an `exec` process must join: those that the container's PID 1 is in
    /// now.
    ///
    /// They may differ from the task's own cgroup. An init system in a privileged container moves
    /// itself into a child cgroup, and the kernel may then refuse to add processes to the parent.
    pub(crate) fn for_exec(init: Pid, spec: &ShimSpec) -> Result<Self, String> {
        let membership = fs::read_to_string(format!("/proc/{init}/cgroup")).unwrap_or_default();
        let unified = membership.lines().find(|line| line.starts_with("0::"));
        let leaf = format!("/{}/task/", spec.cgroup.file_name().unwrap_or_default().display());
        match unified.and_then(|path| path.split_once(&leaf)) {
            Some((_, subpath)) => {
                Self::open_with(spec, &Cgroup::new(&spec.cgroup).task().join(subpath))
            }
            None => Self::open(spec),
        }
    }

    fn open_with(spec: &ShimSpec, task: &PathBuf) -> Result<Self, String> {
        let open = |cgroup: &PathBuf| {
            let procs = cgroup.join("cgroup.procs");
            match File::options().write(true).open(&procs) {
                Ok(file) => Ok((procs, file)),
                Err(error) => Err(format!("cannot open {}: {error}", procs.display())),
            }
        };
        spec.twins.iter().chain([task]).map(open).collect::<Result<_, _>>().map(Self)
    }

    /// Moves the calling process.
    pub(crate) fn join(&self) -> Result<(), String> {
        self.add(Pid::from_raw(0))
    }

    /// Moves a process.
    pub(crate) fn add(&self, pid: Pid) -> Result<(), String> {
        self.0.iter().try_for_each(|(path, file)| {
            let (mut file, pid): (&File, _) = (file, pid.to_string());
            let moved = file.write_all(pid.as_bytes());
            moved.map_err(|error| format!("cannot join {}: {error}", path.display()))
        })
    }
}
