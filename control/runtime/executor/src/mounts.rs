//! Prepares the bind mounts, volumes and tmpfs mounts that a task's service and image request. The
//! task's shim then mounts them ([`crate::oci`]).

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fs, io,
    os::unix::ffi::OsStrExt as _,
    path::{Component, Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use mesh_types::{
    container::{Container, DOCKER_SOCKETS, Mount, MountSource},
    task::{Content, TaskAssignment},
};
use mesh_volume::{Access, NewVolume, Visit, Volumes};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{
    DockerPaths, Image,
    contract::{ContainerMount, ContainerMountSource, ShimSpec, TaskDir},
};

/// The bind sources whose existence is being checked, with the start time of each check. A check
/// hangs and occupies a thread if the source's file server is down. This list keeps such checks
/// from piling up.
static PENDING_CHECKS: Mutex<Vec<(PathBuf, Instant)>> = Mutex::new(Vec::new());
/// Checking whether a bind mount's source exists hangs if its file server is down. Once a check has
/// hung for this long, further checks of the same path fail immediately.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Prepares all mounts, outermost first, and marks the volumes as in use by the task. This may wait
/// for the disk and for file servers.
///
/// `earlier` maps mount targets to the volumes of the task's previous run, so that the task gets
/// the same anonymous volumes again.
///
/// # Errors
/// A message for the user.
pub(crate) async fn prepare(
    task: &TaskAssignment,
    image: Image,
    volumes: Option<Volumes>,
    docker: Option<(DockerPaths, TaskDir)>,
    earlier: &BTreeMap<PathBuf, String>,
) -> Result<Vec<ContainerMount>, String> {
    let mut requested = requested_mounts(&task.spec.container.mounts, &image);
    for mount in &mut requested {
        if let MountSource::Volume { name: name @ None, .. } = &mut mount.source {
            *name = earlier.get(&normalize(&mount.target)).cloned();
        }
    }
    if requested.is_empty() {
        return Ok(Vec::new());
    }
    let user = task.id.to_string();
    let is_service = task.standalone.is_none();
    let container = task.spec.container.clone();
    // Let the blocking thread detect cancellation. If this future is dropped, so is `caller`. The
    // thread sees that through `weak_caller`, and stops acquiring volumes for the task.
    let caller = Arc::new(());
    let weak_caller = Arc::downgrade(&caller);
    let work = move || {
        let prepared = requested.iter().map(|mount| match weak_caller.strong_count() {
            0 => Err("timed out while preparing the mounts".to_owned()),
            _ => prepare_mount(
                mount,
                &image,
                volumes.as_ref(),
                docker.as_ref(),
                &user,
                &container,
                is_service,
            ),
        });
        prepared.collect::<Result<Vec<_>, _>>()
    };
    let result = tokio::task::spawn_blocking(work).await;
    drop(caller);
    result.unwrap_or_else(|error| Err(format!("cannot prepare the mounts: {error}")))
}

/// Whether one of the mounts is a bind of this path.
pub(crate) fn has_bind(mounts: &[ContainerMount], source: &Path) -> bool {
    let mut sources = mounts.iter().map(|mount| &mount.source);
    sources.any(
        |candidate| matches!(candidate, ContainerMountSource::Bind { path, .. } if path == source),
    )
}

/// Whether the container with this task directory has a writable volume. Returns `None` if the
/// task's spec cannot be read or the task is not a container.
pub(crate) fn writes_volume(dir: &TaskDir) -> Option<bool> {
    let container = TaskDir::read_json::<ShimSpec>(&dir.spec()).ok()??.container?;
    let mut writable = container.mounts.iter().filter(|mount| !mount.read_only);
    Some(writable.any(|mount| matches!(mount.source, ContainerMountSource::Volume { .. })))
}

pub(crate) fn access(read_only: bool) -> Access {
    if read_only { Access::Read } else { Access::Write }
}

/// Tells the store which users from before the daemon's start only read their volumes. One whose
/// spec cannot be read still counts as a writer.
pub(crate) fn mark_readers(volumes: &Volumes, tasks_dir: &Path) {
    for volume in volumes.list() {
        for user in &volume.users {
            if only_reads(&TaskDir::new(tasks_dir.join(user)), &volume.name) {
                volumes.mark_reader(&volume.name, user);
            }
        }
    }
}

fn only_reads(dir: &TaskDir, volume: &str) -> bool {
    let spec = TaskDir::read_json::<ShimSpec>(&dir.spec()).ok().flatten();
    let Some(container) = spec.and_then(|spec| spec.container) else { return false };

    let mut mounts = container.mounts;
    mounts.retain(|mount| match &mount.source {
        ContainerMountSource::Volume { name, .. } => name == volume,
        _ => false,
    });
    !mounts.is_empty() && mounts.iter().all(|mount| mount.read_only)
}

/// Mounts the task's API socket at the usual path of `docker.sock`. This mount comes last, so that
/// no other mount hides it.
pub(crate) fn add_api_socket(mounts: &mut Vec<ContainerMount>, dir: &TaskDir) {
    let target = PathBuf::from(DOCKER_SOCKETS[0]);
    let source = ContainerMountSource::Bind {
        path: dir.api_socket(),
        propagation: String::new(),
        non_recursive: false,
        writable_below: false,
        within: Vec::new(),
    };
    mounts.retain(|mount| mount.target != target);
    mounts.push(ContainerMount { target, read_only: true, source });
}

/// Populates the task's named volumes from the image. The copy may be large, so it runs as part of
/// `Executor::fetch`, which has no timeout. [`prepare`] then finds the volumes populated.
///
/// # Errors
/// A message for the user.
pub(crate) async fn fill(
    task: &TaskAssignment,
    image: Image,
    volumes: Volumes,
    progress: &watch::Sender<String>,
) -> Result<(), String> {
    for mount in requested_mounts(&task.spec.container.mounts, &image) {
        let MountSource::Volume { name: Some(name), no_copy: false, subpath: None, .. } =
            &mount.source
        else {
            continue;
        };
        // Skip a mount that contains a template, because templates are not expanded yet. `prepare`
        // sets up that volume later.
        if task.spec.container.templates && has_template(&mount) {
            continue;
        }
        // Skip a volume with mount options. It is mounted only while a task uses it, so it cannot
        // be filled yet. `prepare` fills it later.
        let new = new_volume(&mount.source);
        if !new.options.is_empty() {
            continue;
        }
        let target = normalize(&mount.target);
        progress.send_replace(format!("copying the image's {} to {name}", target.display()));
        let (layers, volumes) = (image.layers.clone(), volumes.clone());
        let is_service = task.standalone.is_none();
        let copy = move || {
            let volume = volumes.create(new)?;
            if !volume.options.is_empty() {
                return Ok(());
            }

            let _thawed = (is_service && volume.is_empty()).then(|| volumes.thaw(&volume.name));
            volumes.fill(&volume.name, &layers, &target)
        };
        let copied = tokio::task::spawn_blocking(copy).await.map_err(|error| error.to_string())?;
        copied.map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// See [`crate::Executor::volume_contents`].
pub(crate) fn contents(volumes: &Volumes, names: Vec<String>) -> BTreeMap<String, Content> {
    let mut contents = BTreeMap::new();
    for name in names {
        let Ok(volume) = volumes.get(&name) else { continue };
        if volume.options.is_empty() {
            contents.insert(name, if volume.is_blank() { Content::Blank } else { Content::Data });
        }
    }
    contents
}

fn has_template(mount: &Mount) -> bool {
    let MountSource::Volume { name, labels, .. } = &mount.source else { return false };
    let mut texts = name.iter().chain(labels.values()).chain([&mount.target]);
    texts.any(|text| text.contains("{{"))
}

/// The task's mounts, plus an anonymous volume for each of the image's `VOLUME` paths that has no
/// mount yet.
fn requested_mounts(mounts: &[Mount], image: &Image) -> Vec<Mount> {
    let mut requested = mounts.to_vec();
    let mut targets: BTreeSet<PathBuf> =
        requested.iter().map(|mount| normalize(&mount.target)).collect();
    let config = image.config.config().clone().unwrap_or_default();
    for target in config.volumes().clone().unwrap_or_default() {
        if targets.insert(normalize(&target)) {
            let source = MountSource::Volume {
                name: None,
                no_copy: false,
                subpath: None,
                driver: None,
                options: Default::default(),
                labels: Default::default(),
            };
            requested.push(Mount { target, read_only: false, source });
        }
    }
    // Sort the outermost mounts first, since an outer mount would hide earlier mounts inside it.
    requested.sort_by_key(|mount| normalize(&mount.target).components().count());
    requested
}

/// An absolute path without `.`, `..` and doubled slashes.
fn normalize(path: &str) -> PathBuf {
    let mut normalized = PathBuf::from("/");
    for part in Path::new(path).components() {
        match part {
            Component::Normal(name) => normalized.push(name),
            Component::ParentDir => drop(normalized.pop()),
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    normalized
}

/// The directory above `path` that `pattern` names. In a component of the pattern, a template and
/// all that follows it match any text.
fn ancestor_like(path: &Path, pattern: &str) -> Option<PathBuf> {
    let (pattern, mut above) = (normalize(pattern), path.parent()?.iter());
    let matching = |wanted: &OsStr| {
        let (name, text) = (above.next()?, wanted.to_str()?);
        let is_like =
            |(fixed, _): (&str, &str)| name.as_bytes().starts_with(fixed.trim_end().as_bytes());
        text.split_once("{{").map_or(name == wanted, is_like).then_some(name)
    };
    pattern.iter().map(matching).collect()
}

/// Ends the freeze of a volume that a service's task will write or fill. The managers assign no
/// writer during a lock, so the operation has failed already, or has no lock and must yield.
fn thaw(volumes: &Volumes, mount: &Mount) -> Option<Visit> {
    let MountSource::Volume { name: Some(name), no_copy, subpath, .. } = &mount.source else {
        return None;
    };
    let volume = volumes.get(name).ok().filter(|volume| volume.options.is_empty())?;

    let will_write = !mount.read_only || (!no_copy && subpath.is_none() && volume.is_empty());
    if will_write { volumes.thaw(name) } else { None }
}

fn prepare_mount(
    mount: &Mount,
    image: &Image,
    volumes: Option<&Volumes>,
    docker: Option<&(DockerPaths, TaskDir)>,
    user: &str,
    container: &Container,
    is_service: bool,
) -> Result<ContainerMount, String> {
    let target = normalize(&mount.target);
    // The API refuses these targets too, but it cannot see what a template expands to.
    if target == Path::new("/") || target.starts_with("/proc") {
        return Err(format!("invalid mount config: nothing can be mounted at {}", mount.target));
    }
    let source = match &mount.source {
        MountSource::Bind { path, propagation, non_recursive, writable_below, create } => {
            let (normalized, path) = (normalize(path), PathBuf::from(path));
            if !path.is_absolute() {
                return Err(format!(
                    "invalid mount config for type \"bind\": mount path must be absolute: {}",
                    path.display()
                ));
            }
            let dirs = container.deployer_dirs.iter();
            let within = dirs.filter_map(|dir| ancestor_like(&normalized, dir)).collect();
            let replacement =
                docker.map(|(paths, task)| paths.source(&normalized, task)).transpose()?;
            let path = match replacement.flatten() {
                Some(replacement) => replacement,
                None => find_source(&path, *create).map(|()| path)?,
            };

            // Later mounts arrive writable, and a service may be that of a deployer who may only
            // read this path.
            let must_stay_read_only = is_service && mount.read_only;
            let follows_host = !must_stay_read_only
                && docker.is_some_and(|(paths, _)| paths.overlaps_engine(&normalized));
            let default_propagation = if follows_host { "rslave" } else { "" };
            ContainerMountSource::Bind {
                path,
                propagation: propagation.as_deref().unwrap_or(default_propagation).to_owned(),
                non_recursive: *non_recursive,
                writable_below: *writable_below,
                within,
            }
        }
        MountSource::Volume { no_copy, subpath, .. } => {
            let volumes = volumes.ok_or("this node has no volume store")?;
            let _thawed = is_service.then(|| thaw(volumes, mount));
            let taken = volumes.take_for(new_volume(&mount.source), user, access(mount.read_only));
            let volume = taken.map_err(|error| error.to_string())?;
            // Mount options can expose any path of the node. So the `plain_volumes`, which a
            // user with the deployer role requested, must have none. `take` has marked the volume
            // as in use, so nobody can replace it after this check.
            if !volume.options.is_empty() && container.plain_volumes.contains(&volume.name) {
                return Err(format!(
                    "volume {} has mount options on this node, so a deployer needs a grant for it: \
                     ask an admin, and then run `service update --force`. \
                     See /usr/share/doc/mesh/docs/roles.md#volumes",
                    volume.name
                ));
            }
            if !no_copy && subpath.is_none() {
                let filled = volumes.fill(&volume.name, &image.layers, &target);
                filled.map_err(|error| error.to_string())?;
            }
            let subpath = subpath.as_ref().map(PathBuf::from);
            ContainerMountSource::Volume { name: volume.name, path: volume.path, subpath }
        }
        MountSource::Tmpfs { size_bytes, mode, options } => {
            let size = size_bytes.map(|bytes| format!("size={bytes}"));
            let mode = mode.map(|mode| format!("mode={mode:o}"));
            // Docker's defaults, which the user's options may override.
            let defaults = ["noexec", "nosuid", "nodev"].map(str::to_owned).into_iter();
            let options = defaults.chain(size).chain(mode).chain(options.iter().cloned());
            ContainerMountSource::Tmpfs { options: options.collect() }
        }
    };
    Ok(ContainerMount { target, read_only: mount.read_only, source })
}

fn new_volume(source: &MountSource) -> NewVolume {
    let MountSource::Volume { name, driver, options, labels, .. } = source.clone() else {
        return NewVolume::default();
    };
    NewVolume { name, driver: driver.unwrap_or_default(), labels, options }
}

/// Checks that a bind source exists on this node, and creates it if `create` is set.
fn find_source(path: &Path, create: bool) -> Result<(), String> {
    let pending = || PENDING_CHECKS.lock();
    let check = (path.to_owned(), Instant::now());
    let mut checks = pending();
    if checks.iter().any(|(other, since)| other == path && since.elapsed() > SOURCE_TIMEOUT) {
        return Err(format!(
            "invalid mount config for type \"bind\": still waiting for the source path {}: check \
             that its file server is up",
            path.display()
        ));
    }
    checks.push(check.clone());
    drop(checks);
    let found = check_source(path, create);
    let mut checks = pending();
    if let Some(index) = checks.iter().position(|other| *other == check) {
        checks.swap_remove(index);
    }
    found
}

fn check_source(path: &Path, create: bool) -> Result<(), String> {
    let invalid = |reason: &dyn std::fmt::Display| {
        format!("invalid mount config for type \"bind\": {reason}: {}", path.display())
    };
    match fs::metadata(path) {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound && create => {
            let created = fs::create_dir_all(path);
            created
                .map_err(|error| invalid(&format_args!("cannot create the source path ({error})")))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(invalid(&"bind source path does not exist"))
        }
        Err(error) => Err(invalid(&format_args!("cannot stat the source path ({error})"))),
    }
}

#[cfg(test)]
mod tests {
    use oci_spec::image::{ConfigBuilder, ImageConfigurationBuilder};

    use super::*;

    #[test]
    fn outer_mounts_come_first_and_the_task_wins_over_its_image() {
        let volumes = ["/data", "/srv/", "/data/deep/er"].map(str::to_owned);
        let config = ConfigBuilder::default().volumes(volumes).build().unwrap();
        let config = ImageConfigurationBuilder::default().config(config).build().unwrap();
        let memory = |target: &str| Mount {
            target: target.into(),
            read_only: false,
            source: MountSource::Tmpfs { size_bytes: None, mode: None, options: Vec::new() },
        };
        let mounts = [memory("/data/deep"), memory("//srv/./x/..")];
        let requested = requested_mounts(&mounts, &Image { config, layers: Vec::new() });
        let actual: Vec<_> = requested
            .iter()
            .map(|mount| (mount.target.as_str(), matches!(mount.source, MountSource::Tmpfs { .. })))
            .collect();
        assert_eq!(
            actual,
            [
                ("//srv/./x/..", true),
                ("/data", false),
                ("/data/deep", true),
                ("/data/deep/er", false)
            ]
        );
    }

    #[test]
    fn a_deployers_directory_bounds_only_the_paths_below_it() {
        for (pattern, path, expected) in [
            ("/srv/shop/", "/srv/shop/a/conf", Some("/srv/shop")),
            ("/srv/shop", "/srv/shop", None),
            ("/srv/shop", "/srv/shopping/conf", None),
            ("/srv/shop-{{.Node.Hostname}}", "/srv/shop-w1/conf", Some("/srv/shop-w1")),
            ("/srv/shop-{{.Node.Hostname}}", "/srv/data/conf", None),
        ] {
            assert_eq!(ancestor_like(Path::new(path), pattern), expected.map(PathBuf::from));
        }
    }

    #[test]
    fn a_missing_source_is_the_tasks_error() {
        let dir = std::env::temp_dir().join(format!("mesh-mounts-{}", std::process::id()));
        let error = find_source(&dir, false).unwrap_err();
        let prefix = "invalid mount config for type \"bind\": bind source path does not exist: ";
        assert_eq!(error, format!("{prefix}{}", dir.display()));
        find_source(&dir, true).unwrap();
        find_source(&dir, false).unwrap();
        // Simulate a check that has been hanging.
        let since = Instant::now().checked_sub(2 * SOURCE_TIMEOUT).unwrap();
        PENDING_CHECKS.lock().push((dir.clone(), since));
        assert!(find_source(&dir, false).unwrap_err().contains("still waiting for"));
        find_source(&std::env::temp_dir(), false).unwrap();
        fs::remove_dir(&dir).unwrap();
    }
}
