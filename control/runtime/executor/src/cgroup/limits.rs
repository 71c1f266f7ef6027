//! Translates resource limits into cgroup files: which file of which hierarchy gets which value.
//!
//! Each controller is used where the machine has it: on the cgroup2 hierarchy that tasks live in,
//! or, on hybrid machines, on a version 1 hierarchy. There the task gets a cgroup of the same path,
//! its *twin*. A limit whose controller is missing is an error, so a task is never silently
//! unlimited. Controllers that only account for usage are enabled where possible.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use mesh_types::{
    container::Container,
    resources::{Limits, Tuning},
};

use super::{Cgroup, tuning};

/// Raspberry Pi OS has the memory controller, but boots without it.
const ENABLE_MEMORY: &str =
    ". On Raspberry Pi OS, add cgroup_enable=memory to /boot/firmware/cmdline.txt, and reboot";

/// The period of a CPU quota, in microseconds. This is the kernel's default.
pub(super) const PERIOD_US: u64 = 100_000;
/// The smallest CPU quota that the kernel accepts, in microseconds. If a CPU limit would give a
/// smaller quota, the longest period (`PERIOD_US_MAX`) is used instead of the default.
const QUOTA_US_MIN: u64 = 1_000;
const PERIOD_US_MAX: u64 = 1_000_000;
/// The controllers that usage statistics need. `cpu` is not among them, because the kernel accounts
/// CPU time without it.
///
/// Each controller is enabled with a separate write, because one unavailable controller would make
/// a combined write fail.
const ACCOUNTING: [&str; 2] = ["+io", "+memory"];
/// The controllers that language runtimes read on cgroup v2, in addition to those in `ACCOUNTING`.
/// The JVM ignores all limits if one of these controllers is missing.
const READ_BY_RUNTIMES: [&str; 3] = ["+cpu", "+cpuset", "+pids"];
/// The controllers that language runtimes read on cgroup v1, in addition to those that enforce
/// limits.
const READ_BY_RUNTIMES_V1: [&str; 2] = ["cpuacct", "cpuset"];
/// The further controllers that a container engine needs on cgroup v1. `freezer` is not among them,
/// because SIGKILL does not end a process that it has frozen.
const USED_BY_ENGINES_V1: [&str; 2] = ["blkio", "devices"];

/// A cgroup controller that enforces a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Controller {
    Cpu,
    Cpuset,
    Io,
    Memory,
    Pids,
}

impl Controller {
    /// The controllers of [`Limits`].
    const ALL: [Self; 3] = [Self::Cpu, Self::Memory, Self::Pids];

    fn name(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Cpuset => "cpuset",
            Self::Io => "io",
            Self::Memory => "memory",
            Self::Pids => "pids",
        }
    }

    /// The controllers with these names.
    fn from_names<'a>(names: impl Iterator<Item = &'a str>) -> BTreeSet<Self> {
        let names: BTreeSet<&str> = names.collect();
        Self::ALL.into_iter().filter(|controller| names.contains(controller.name())).collect()
    }
}

/// A machine's cgroup hierarchies, and which controllers each of them has.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Hierarchies {
    /// Where the cgroup2 hierarchy is mounted.
    unified: PathBuf,
    /// The controllers of the cgroup2 hierarchy.
    controllers: BTreeSet<Controller>,
    /// The mount points of the controllers on version 1 hierarchies.
    v1: BTreeMap<Controller, PathBuf>,
    /// The mount points of the controllers in [`READ_BY_RUNTIMES_V1`].
    v1_others: BTreeMap<&'static str, PathBuf>,
    /// The mount points of the controllers in [`USED_BY_ENGINES_V1`].
    v1_for_engines: BTreeMap<&'static str, PathBuf>,
}

/// A cgroup file and the value to write to it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Setting {
    file: PathBuf,
    value: String,
    /// A kernel may lack the file, which is not an error.
    optional: bool,
}

/// How a task's memory may be swapped out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Swap {
    /// The swap limit in bytes, or -1 for no limit. By default a memory limit allows no swap.
    pub bytes: Option<i64>,
    /// The swappiness, from 0 to 100.
    pub swappiness: Option<u8>,
}

impl From<&Container> for Swap {
    fn from(container: &Container) -> Self {
        Self { bytes: container.swap_bytes, swappiness: container.swappiness }
    }
}

/// The operations that set the limits of one task.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Plan {
    /// The task's cgroups on v1 hierarchies, which must be created and which its processes must
    /// join.
    pub twins: Vec<PathBuf>,
    /// Each `cgroup.subtree_control` from the hierarchy's root down to the task's own cgroup.
    controls: Vec<PathBuf>,
    /// The root of the v1 cpuset hierarchy. A new cgroup there has no CPUs, so it needs a copy of
    /// its parent's CPU list before a process can join it.
    cpusets: Option<PathBuf>,
    /// Written in this order.
    settings: Vec<Setting>,
}

impl Hierarchies {
    /// Finds this machine's hierarchies, for cgroups below `parent`.
    ///
    /// # Errors
    /// File system errors.
    pub fn observe(parent: &Path) -> io::Result<Self> {
        let mounts = fs::read_to_string("/proc/self/mountinfo")?;
        let mut hierarchies = Self::parse(&mounts, parent);
        let names = fs::read_to_string(hierarchies.unified.join("cgroup.controllers"))?;
        hierarchies.controllers = Controller::from_names(names.split_whitespace());
        let is_listed = |it: &Controller| names.split_whitespace().any(|word| word == it.name());
        hierarchies
            .controllers
            .extend([Controller::Cpuset, Controller::Io].into_iter().filter(is_listed));
        Ok(hierarchies)
    }

    /// Where the cgroup2 hierarchy is mounted.
    pub(crate) fn unified(&self) -> &Path {
        &self.unified
    }

    /// Finds the cgroup mounts in the text of `/proc/self/mountinfo`: see proc_pid_mountinfo(5).
    fn parse(mounts: &str, parent: &Path) -> Self {
        let mut hierarchies = Self::default();
        for line in mounts.lines() {
            let Some((mount, kind)) = line.split_once(" - ") else { continue };
            let Some(mount_point) = mount.split(' ').nth(4).map(PathBuf::from) else { continue };
            let mut kind = kind.split(' ');
            match (kind.next(), kind.nth(1)) {
                // Choose the cgroup2 mount that contains `parent` and has the longest path. Among
                // mounts at the same path, the last one is on top.
                (Some("cgroup2"), _)
                    if parent.starts_with(&mount_point)
                        && mount_point.starts_with(&hierarchies.unified) =>
                {
                    hierarchies.unified = mount_point;
                }
                (Some("cgroup"), Some(options)) => {
                    let controllers = Controller::from_names(options.split(','));
                    hierarchies.v1.extend(
                        controllers.into_iter().map(|controller| (controller, mount_point.clone())),
                    );
                    let has = |word: &str| options.split(',').any(|option| option == word);
                    let writable =
                        mount.split(' ').nth(5).is_some_and(|flags| flags.starts_with("rw"));
                    // Skip a hierarchy that is mounted with `noprefix`, since its files lack the
                    // `cpuset.` prefix.
                    if writable && !has("noprefix") {
                        let others = READ_BY_RUNTIMES_V1.into_iter().filter(|name| has(name));
                        hierarchies
                            .v1_others
                            .extend(others.map(|name| (name, mount_point.clone())));
                        if let Some(name) = USED_BY_ENGINES_V1.into_iter().find(|name| has(name)) {
                            hierarchies.v1_for_engines.insert(name, mount_point);
                        }
                    }
                }
                _ => {}
            }
        }
        hierarchies
    }

    /// Whether this machine can limit a task's CPU time, memory and number of processes, in that
    /// order.
    #[must_use]
    pub fn can_limit(&self) -> [bool; 3] {
        Controller::ALL.map(|controller| {
            self.controllers.contains(&controller) || self.v1.contains_key(&controller)
        })
    }

    /// Whether this machine can pin containers to CPUs and NUMA nodes.
    #[must_use]
    pub fn has_cpusets(&self) -> bool {
        let cpuset = Controller::Cpuset;
        self.controllers.contains(&cpuset) || self.v1_others.contains_key(cpuset.name())
    }

    /// The cgroup version that limits tasks: 1 if any controller is only on version 1, else 2.
    #[must_use]
    pub fn version(&self) -> u32 {
        let only_v1 = |controller: &Controller| !self.controllers.contains(controller);
        if self.v1.keys().any(only_v1) { 1 } else { 2 }
    }

    /// The paths that correspond to a v2 cgroup on the v1 hierarchies, whether or not they exist.
    #[must_use]
    pub fn twins(&self, cgroup: &Path) -> Vec<PathBuf> {
        let Ok(relative) = cgroup.strip_prefix(&self.unified) else { return Vec::new() };
        let roots = self.v1_roots().into_iter().chain(self.v1_for_engines.values());
        roots.map(|root| root.join(relative)).collect()
    }

    /// Creates the further v1 cgroups with which a privileged container can run `dockerd`.
    pub(crate) fn add_engine_controllers(&self, cgroup: &Path) -> Vec<PathBuf> {
        let relative = cgroup.strip_prefix(&self.unified).ok().filter(|_| self.version() == 1);
        self.v1_for_engines.values().filter_map(|root| create_twin(root, relative?).ok()).collect()
    }

    fn v1_roots(&self) -> BTreeSet<&PathBuf> {
        self.v1.values().chain(self.v1_others.values()).collect()
    }

    /// Each `cgroup.subtree_control` from the hierarchy's root down to `cgroup`.
    fn controls(&self, cgroup: &Path) -> Vec<PathBuf> {
        let above = cgroup.ancestors().take_while(|path| path.starts_with(&self.unified));
        let mut controls: Vec<_> = above.map(|path| path.join("cgroup.subtree_control")).collect();
        controls.reverse();
        controls
    }

    /// Enables the cgroup controllers whose files language runtimes read, even if the task has no
    /// limit that needs them. On cgroup v1 this creates a cgroup in each hierarchy, and returns
    /// them for the task to join.
    ///
    /// Controllers that this machine refuses are skipped. If `real_time` is set, v1 cgroups that
    /// would prevent real-time scheduling are skipped too.
    pub(crate) fn add_controllers(&self, cgroup: &Path, real_time: bool) -> Vec<PathBuf> {
        if self.version() == 1 {
            let Ok(relative) = cgroup.strip_prefix(&self.unified) else { return Vec::new() };
            // With `CONFIG_RT_GROUP_SCHED`, a new `cpu` cgroup has no real-time budget, so its
            // processes cannot use real-time scheduling. The file `cpu.rt_runtime_us` exists only
            // on such kernels.
            let blocks_real_time =
                |root: &Path| real_time && root.join("cpu.rt_runtime_us").exists();
            let roots = self.v1_roots().into_iter().filter(|root| !blocks_real_time(root));
            return roots.filter_map(|root| create_twin(root, relative).ok()).collect();
        }
        let controls = self.controls(cgroup);
        let enable = |controller| controls.iter().try_for_each(|file| set(file, controller));
        // Enable `memory` first, because it fails if one of these cgroups already has processes.
        // The other controllers would succeed in that case, but would leave child cgroups that no
        // process can join.
        if enable("+memory").is_ok() {
            for controller in READ_BY_RUNTIMES {
                let _ = enable(controller);
            }
        }
        Vec::new()
    }

    fn twin(&self, controller: Controller, cgroup: &Path) -> Option<PathBuf> {
        let relative = cgroup.strip_prefix(&self.unified).ok()?;
        let root = match controller {
            Controller::Io => self.v1_for_engines.get("blkio")?,
            _ => self.v1.get(&controller).or_else(|| self.v1_others.get(controller.name()))?,
        };
        Some(root.join(relative))
    }

    /// Plans the cgroup writes for a task's limits.
    ///
    /// # Errors
    /// Names the limit that this machine cannot enforce, and why.
    pub fn plan(&self, cgroup: &Path, limits: &Limits, swap: Swap) -> Result<Plan, String> {
        self.plan_tuned(cgroup, limits, swap, &Tuning::default())
    }

    /// As [`Self::plan`], with the further settings of a standalone container.
    pub(crate) fn plan_tuned(
        &self,
        cgroup: &Path,
        limits: &Limits,
        swap: Swap,
        tuning: &Tuning,
    ) -> Result<Plan, String> {
        let cpusets = self.v1_others.get(Controller::Cpuset.name()).cloned();
        let mut plan = Plan { controls: self.controls(cgroup), cpusets, ..Plan::default() };
        let mut to_enable = String::new();
        let mut leaf_files = Vec::new();
        let all = [tuning::files(tuning), tuning::disk_files(tuning)?, files(limits, swap)];
        for (controller, limit, v2, v1) in all.concat() {
            if self.controllers.contains(&controller) {
                if controller == Controller::Memory && swap.swappiness.is_some() {
                    return Err("this node cannot set a task's swappiness: version 2 of cgroups \
                                has no such setting. Omit --memory-swappiness, and limit swap \
                                with --memory-swap"
                        .to_owned());
                }
                to_enable.push_str(&format!(" +{}", controller.name()));
                leaf_files.extend(v2.into_iter().map(|file| (Cgroup::new(cgroup).task(), file)));
            } else if let Some(twin) = self.twin(controller, cgroup) {
                if !plan.twins.contains(&twin) {
                    plan.twins.push(twin.clone());
                }
                leaf_files.extend(v1.into_iter().map(|file| (twin.clone(), file)));
            } else {
                let name = controller.name();
                let hint = if controller == Controller::Memory { ENABLE_MEMORY } else { "" };
                return Err(format!(
                    "this node cannot limit {limit}: its kernel has no {name} controller, neither \
                     on {} nor on a version 1 hierarchy. Remove the limit, or keep the service off \
                     this node with --constraint{hint}",
                    self.unified.display()
                ));
            }
        }
        if !to_enable.is_empty() {
            plan.settings.extend(plan.controls.iter().map(|file| Setting {
                file: file.clone(),
                value: to_enable.trim_start().to_owned(),
                optional: false,
            }));
        }
        plan.settings.extend(leaf_files.into_iter().map(|(dir, (name, value, optional))| {
            Setting { file: dir.join(name), value, optional }
        }));
        Ok(plan)
    }
}

/// A file's name, its value, and whether kernels may lack it.
type File = (&'static str, String, bool);

/// A limit's controller, its name for messages, its files on cgroup v2, and its files on cgroup v1.
pub(super) type Limit = (Controller, &'static str, Vec<File>, Vec<File>);

/// Lists the cgroup files and values for each limit that is set.
fn files(limits: &Limits, swap: Swap) -> Vec<Limit> {
    let required = |name, value: String| (name, value, false);
    let mut all = Vec::new();
    if limits.amount.nano_cpus > 0 {
        let (quota, period) = quota_and_period(limits.amount.nano_cpus);
        let v2 = vec![required("cpu.max", format!("{quota} {period}"))];
        let v1 = vec![
            required("cpu.cfs_period_us", period.to_string()),
            required("cpu.cfs_quota_us", quota.to_string()),
        ];
        all.push((Controller::Cpu, "CPU time", v2, v1));
    }
    let (mut v2, mut v1) = (Vec::new(), Vec::new());
    if limits.amount.memory_bytes > 0 {
        let bytes = limits.amount.memory_bytes;
        v2.push(required("memory.max", bytes.to_string()));
        v1.push(required("memory.limit_in_bytes", bytes.to_string()));
        // Swap is off unless requested, since it would let the task exceed its memory limit.
        let optional = swap.bytes.is_none();
        let swap = u64::try_from(swap.bytes.unwrap_or(0)).ok();
        let max = swap.map_or_else(|| "max".to_owned(), |swap| swap.to_string());
        v2.push(("memory.swap.max", max, optional));
        // Version 1 limits the sum of memory and swap.
        let max = swap.map_or_else(|| "-1".to_owned(), |swap| (bytes + swap).to_string());
        v1.push(("memory.memsw.limit_in_bytes", max, optional));
    }
    if let Some(swappiness) = swap.swappiness {
        v1.push(required("memory.swappiness", swappiness.to_string()));
    }
    if !v1.is_empty() {
        all.push((Controller::Memory, "memory", v2, v1));
    }
    if limits.pids > 0 {
        let pids = vec![required("pids.max", limits.pids.to_string())];
        all.push((Controller::Pids, "processes", pids.clone(), pids));
    }
    all
}

/// Converts a CPU limit to a quota and a period, in microseconds.
fn quota_and_period(nano_cpus: u64) -> (u64, u64) {
    let quota_for = |period: u64| {
        let micros = u128::from(nano_cpus) * u128::from(period) / 1_000_000_000;
        u64::try_from(micros).unwrap_or(u64::MAX)
    };
    match quota_for(PERIOD_US) {
        quota if quota >= QUOTA_US_MIN => (quota, PERIOD_US),
        _ => (quota_for(PERIOD_US_MAX).max(QUOTA_US_MIN), PERIOD_US_MAX),
    }
}

impl Plan {
    /// Whether the plan sets any limit.
    pub(crate) fn has_limits(&self) -> bool {
        !self.settings.is_empty()
    }

    /// Creates the cgroups and writes the limits. The task's processes must then join `cgroup` and
    /// the v1 cgroups in `twins` before they run anything.
    ///
    /// # Errors
    /// A file system error, with the file's path.
    pub fn apply(&self, cgroup: &Cgroup) -> io::Result<()> {
        cgroup.create()?;
        for controller in ACCOUNTING {
            // Missing statistics are no reason to fail a task.
            let _ = self.controls.iter().try_for_each(|file| set(file, controller));
        }
        let with_path = |path: &Path, error: io::Error| {
            io::Error::new(error.kind(), format!("{}: {error}", path.display()))
        };
        for twin in &self.twins {
            let created = if let Some(root) = &self.cpusets
                && let Ok(relative) = twin.strip_prefix(root)
            {
                create_twin(root, relative).map(drop)
            } else {
                fs::create_dir_all(twin)
            };
            created.map_err(|error| with_path(twin, error))?;
        }
        for Setting { file, value, optional } in &self.settings {
            match set(file, value) {
                Err(error) if *optional && error.kind() == io::ErrorKind::NotFound => {}
                Err(error)
                    if error.kind() == io::ErrorKind::NotFound
                        && file.file_prefix().is_some_and(|it| it == "memory") =>
                {
                    let missing = format!(
                        "this node's kernel has no {}: swap accounting is off or unavailable \
                         (boot it with swapaccount=1)",
                        file.display()
                    );
                    return Err(io::Error::new(error.kind(), missing));
                }
                Err(error) if file.file_stem().is_some_and(|stem| stem == "cpuset") => {
                    let kind = file.extension().unwrap_or_default().display();
                    let reason = format!("--cpuset-{kind} {value} is not available on this node");
                    return Err(io::Error::new(error.kind(), format!("{reason}: {error}")));
                }
                result => result.map_err(|error| with_path(file, error))?,
            }
        }
        Ok(())
    }
}

/// Creates the cgroup at `relative` below the root of a version 1 hierarchy, with its ancestors.
fn create_twin(root: &Path, relative: &Path) -> io::Result<PathBuf> {
    let mut parent = root.to_owned();
    let tasks_parent = relative.parent().map(|above| root.join(above));
    for name in relative {
        let child = parent.join(name);
        fs::create_dir_all(&child)?;
        for file in ["cpuset.cpus", "cpuset.mems"] {
            let Ok(current) = fs::read_to_string(child.join(file)) else { continue };
            if current.trim().is_empty() {
                // A new cpuset has no CPUs or memory nodes, so no process could join it. Copy the
                // parent's.
                set(&child.join(file), &fs::read_to_string(parent.join(file))?)?;
            } else if tasks_parent.as_ref() == Some(&child)
                && let Ok(available) = fs::read_to_string(parent.join(file))
                && available != current
            {
                // Refresh the CPU or memory node list of the tasks' parent cgroup. When a CPU comes
                // online, the kernel adds it only to the root cpuset. Cgroups above the tasks'
                // parent may belong to the operator, so they stay unchanged. If the write is
                // refused, the old list still works.
                let _ = set(&child.join(file), &available);
            }
        }
        parent = child;
    }
    Ok(parent)
}

/// Writes to an existing cgroup file, without `O_CREAT`. With that flag, a cgroup file system would
/// report a missing file as a permission error, and an unmounted hierarchy would get a plain file.
fn set(file: &Path, value: &str) -> io::Result<()> {
    fs::File::options().write(true).open(file)?.write_all(value.as_bytes())
}

#[cfg(test)]
mod tests {
    use mesh_types::resources::Amount;

    use super::*;

    const HYBRID: &str = "\
        30 24 0:27 / /sys/fs/cgroup rw shared:9 - tmpfs tmpfs rw,mode=755\n\
        31 30 0:28 / /sys/fs/cgroup/unified rw shared:10 - cgroup2 cgroup2 rw\n\
        32 30 0:29 / /sys/fs/cgroup/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct\n\
        33 30 0:30 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n\
        34 30 0:31 / /sys/fs/cgroup/pids rw - cgroup cgroup rw,pids\n\
        35 30 0:32 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,name=systemd\n";
    const TASK: &str = "/sys/fs/cgroup/unified/mesh/t1";

    fn all() -> Limits {
        let amount = Amount { nano_cpus: 500_000_000, memory_bytes: 64 << 20 };
        Limits { amount, pids: 10 }
    }

    fn written(plan: &Plan) -> Vec<String> {
        let line = |s: &Setting| format!("{}={}", s.file.display(), s.value);
        plan.settings.iter().map(line).collect()
    }

    #[test]
    fn on_a_hybrid_host_a_task_has_twins() {
        let hierarchies = Hierarchies::parse(HYBRID, Path::new("/sys/fs/cgroup/unified/mesh"));
        assert_eq!((hierarchies.can_limit(), hierarchies.version()), ([true; 3], 1));
        let plan = hierarchies.plan(Path::new(TASK), &all(), Swap::default()).unwrap();
        let (cpu, root) = ("/sys/fs/cgroup/cpu,cpuacct/mesh/t1", "/sys/fs/cgroup");
        let expected = [
            format!("{cpu}/cpu.cfs_period_us=100000"),
            format!("{cpu}/cpu.cfs_quota_us=50000"),
            format!("{root}/memory/mesh/t1/memory.limit_in_bytes=67108864"),
            format!("{root}/memory/mesh/t1/memory.memsw.limit_in_bytes=67108864"),
            format!("{root}/pids/mesh/t1/pids.max=10"),
        ];
        assert_eq!(written(&plan), expected);
        assert_eq!(plan.twins.len(), 3);
        let twins = hierarchies.twins(Path::new(TASK));
        assert!(plan.twins.iter().all(|twin| twins.contains(twin)), "the removal finds every twin");
    }

    #[test]
    fn on_version_2_controllers_are_enabled_in_all_ancestors() {
        let mounts = "31 24 0:28 / /sys/fs/cgroup rw shared:10 - cgroup2 cgroup2 rw\n";
        let parent = Path::new("/sys/fs/cgroup/mesh");
        let mut hierarchies = Hierarchies::parse(mounts, parent);
        hierarchies.controllers =
            Controller::from_names("cpuset cpu io memory hugetlb pids".split(' '));
        assert_eq!((hierarchies.can_limit(), hierarchies.version()), ([true; 3], 2));
        let plan = hierarchies.plan(&parent.join("t1"), &all(), Swap::default()).unwrap();
        let enabled = |path: &str| format!("{path}/cgroup.subtree_control=+cpu +memory +pids");
        let root = "/sys/fs/cgroup";
        let expected = [
            enabled(root),
            enabled("/sys/fs/cgroup/mesh"),
            enabled("/sys/fs/cgroup/mesh/t1"),
            format!("{root}/mesh/t1/task/cpu.max=50000 100000"),
            format!("{root}/mesh/t1/task/memory.max=67108864"),
            format!("{root}/mesh/t1/task/memory.swap.max=0"),
            format!("{root}/mesh/t1/task/pids.max=10"),
        ];
        assert_eq!(written(&plan), expected);
        assert!(plan.twins.is_empty() && hierarchies.twins(parent).is_empty());
        // A single limit enables only its own controller.
        let single = Limits { pids: 1, ..Limits::default() };
        let plan = hierarchies.plan(&parent.join("t1"), &single, Swap::default()).unwrap();
        assert!(written(&plan)[0].ends_with("=+pids") && plan.settings.len() == 4);
        let plan = hierarchies.plan(parent, &Limits::default(), Swap::default()).unwrap();
        assert!(plan.settings.is_empty() && plan.twins.is_empty());
    }

    #[test]
    fn a_task_without_limits_gets_accounting_where_possible() {
        let root = tempfile::tempdir().unwrap();
        let hierarchies = Hierarchies { unified: root.path().to_owned(), ..Hierarchies::default() };
        let cgroup = Cgroup::new(root.path().join("t1"));
        let plan = hierarchies.plan(cgroup.path(), &Limits::default(), Swap::default()).unwrap();
        let controls = [root.path(), cgroup.path()].map(|dir| dir.join("cgroup.subtree_control"));
        assert_eq!(plan.controls, controls);
        // The control files do not exist, so every write fails. `apply` must still succeed.
        plan.apply(&cgroup).unwrap();
        for file in &controls {
            fs::write(file, "").unwrap();
        }
        plan.apply(&cgroup).unwrap();
        for file in &controls {
            // These are plain files, not a cgroup file system, so each write overwrites the
            // previous one. `+memory` is written last.
            assert_eq!(fs::read_to_string(file).unwrap(), "+memory");
        }
    }

    #[test]
    fn on_version_1_a_task_gets_a_twin_for_each_controller_that_runtimes_read() {
        let root = tempfile::tempdir().unwrap();
        let mounts = format!(
            "{HYBRID}36 30 0:33 / /sys/fs/cgroup/cpuset rw - cgroup cgroup rw,cpuset\n\
             37 30 0:33 / /sys/fs/cgroup/copy ro - cgroup cgroup rw,cpuset\n"
        );
        let mounts = mounts.replace("/sys/fs/cgroup", &root.path().to_string_lossy());
        let task = root.path().join("unified/mesh/t1");
        let cpuset = root.path().join("cpuset");
        fs::create_dir_all(cpuset.join("mesh/t1")).unwrap();
        for (dir, cpus) in [("", "0-3\n"), ("mesh", "2-3\n"), ("mesh/t1", "\n")] {
            fs::write(cpuset.join(dir).join("cpuset.cpus"), cpus).unwrap();
        }
        let hierarchies = Hierarchies::parse(&mounts, &task);
        let twins = ["cpu,cpuacct", "cpuset", "memory", "pids"];
        let twins = twins.map(|name| root.path().join(name).join("mesh/t1"));
        assert_eq!(hierarchies.add_controllers(&task, false), twins);
        assert_eq!(hierarchies.twins(&task), twins, "the removal finds every twin");
        let cpus = fs::read_to_string(cpuset.join("mesh/t1/cpuset.cpus")).unwrap();
        assert_eq!(cpus, "0-3\n", "CPUs that were added since the first task are used");
    }

    #[test]
    fn a_cpuset_above_the_tasks_parent_is_not_widened() {
        let root = tempfile::tempdir().unwrap();
        let dirs = ["", "half", "half/mesh", "half/mesh/t1"].map(|dir| root.path().join(dir));
        for (dir, cpus) in dirs.iter().zip(["0-7\n", "0-3\n", "0-1\n", "\n"]) {
            fs::create_dir_all(dir).unwrap();
            fs::write(dir.join("cpuset.cpus"), cpus).unwrap();
        }
        create_twin(root.path(), Path::new("half/mesh/t1")).unwrap();
        let cpus = dirs.map(|dir| fs::read_to_string(dir.join("cpuset.cpus")).unwrap());
        assert_eq!(cpus, ["0-7\n", "0-3\n", "0-3\n", "0-3\n"]);
    }

    #[test]
    fn a_real_time_task_gets_no_cpu_twin_where_that_has_no_budget() {
        let root = tempfile::tempdir().unwrap();
        let mounts = HYBRID.replace("/sys/fs/cgroup", &root.path().to_string_lossy());
        let task = root.path().join("unified/mesh/t1");
        let hierarchies = Hierarchies::parse(&mounts, &task);
        let twins = ["cpu,cpuacct", "memory", "pids"];
        let twins = twins.map(|name| root.path().join(name).join("mesh/t1"));
        assert_eq!(hierarchies.add_controllers(&task, true), twins);
        fs::write(root.path().join("cpu,cpuacct/cpu.rt_runtime_us"), "950000\n").unwrap();
        assert_eq!(hierarchies.add_controllers(&task, true), twins[1..]);
        assert_eq!(hierarchies.add_controllers(&task, false), twins);
    }

    #[test]
    fn on_version_2_the_controllers_that_runtimes_read_are_enabled() {
        let root = tempfile::tempdir().unwrap();
        let hierarchies = Hierarchies { unified: root.path().to_owned(), ..Hierarchies::default() };
        let control = root.path().join("cgroup.subtree_control");
        fs::write(&control, "").unwrap();
        // The control file of `t1` is missing, which simulates a kernel that refuses `memory`. No
        // other controller may be tried then, so `+memory` must be the last write to the root's
        // file.
        assert!(hierarchies.add_controllers(&root.path().join("t1"), false).is_empty());
        assert_eq!(fs::read_to_string(&control).unwrap(), "+memory");
        assert!(hierarchies.add_controllers(root.path(), false).is_empty());
        assert!(fs::read_to_string(&control).unwrap().starts_with("+pids"));
    }

    #[test]
    fn swap_settings_follow_the_cgroup_version() {
        let v1 = Hierarchies::parse(HYBRID, Path::new(TASK));
        let mut v2 = v1.clone();
        v2.controllers = Controller::ALL.into();
        let amount = Amount { nano_cpus: 0, memory_bytes: 64 << 20 };
        let limits = Limits { amount, pids: 0 };
        let last = |hierarchies: &Hierarchies, bytes, swappiness| {
            let plan = hierarchies.plan(Path::new(TASK), &limits, Swap { bytes, swappiness })?;
            let (line, setting) = (written(&plan).pop(), plan.settings.last());
            assert!(!setting.unwrap().optional);
            Ok::<_, String>(line.unwrap().rsplit('/').next().unwrap().to_owned())
        };
        let both = "memory.memsw.limit_in_bytes=";
        assert_eq!(last(&v1, Some(1 << 20), None), Ok(format!("{both}68157440")));
        assert_eq!(last(&v1, Some(-1), None), Ok(format!("{both}-1")));
        assert_eq!(last(&v1, None, Some(9)).as_deref(), Ok("memory.swappiness=9"));
        assert_eq!(last(&v2, Some(1 << 20), None).as_deref(), Ok("memory.swap.max=1048576"));
        assert_eq!(last(&v2, Some(-1), None).as_deref(), Ok("memory.swap.max=max"));
        assert!(last(&v2, None, Some(9)).unwrap_err().contains("--memory-swappiness"));
    }

    #[test]
    fn without_a_controller_a_limit_is_refused() {
        let lines: Vec<&str> = HYBRID.lines().filter(|line| !line.contains(",memory")).collect();
        let hierarchies = Hierarchies::parse(&lines.join("\n"), Path::new(TASK));
        assert_eq!(hierarchies.can_limit(), [true, false, true]);
        let error = hierarchies.plan(Path::new(TASK), &all(), Swap::default()).unwrap_err();
        assert!(error.starts_with("this node cannot limit memory: "), "{error}");
        assert!(error.contains("cgroup_enable=memory"), "{error}");
        let mut others = all();
        others.amount.memory_bytes = 0;
        assert_eq!(
            hierarchies.plan(Path::new(TASK), &others, Swap::default()).unwrap().twins.len(),
            2
        );
    }

    #[test]
    fn cpu_quotas_are_within_the_kernels_range() {
        assert_eq!(quota_and_period(2_500_000_000), (250_000, 100_000));
        assert_eq!(quota_and_period(10_000_000), (1_000, 100_000));
        // The smallest limit that the API accepts.
        assert_eq!(quota_and_period(1_000_000), (1_000, 1_000_000));
        assert_eq!(quota_and_period(5_000_000), (5_000, 1_000_000));
        assert_eq!(quota_and_period(u64::MAX).1, 100_000);
    }
}
