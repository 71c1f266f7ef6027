//! Gives the daemon access to a container's files (a [`View`]), whether the container runs, has
//! stopped or never started.
//!
//! A writable layer must not be part of two overlays at once, so mounting it requires an exclusive
//! lock on the task's directory. That lock is taken to start the container, and to open a view of a
//! container that has no shim. Views of a running container reuse the shim's overlay, and need only
//! a shared lock.

use std::{
    fs::{self, File, TryLockError},
    io,
    os::fd::{AsFd, BorrowedFd},
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use mesh_volume::{NewVolume, Visit, Volumes};

use crate::{
    contract::{ContainerMount, ContainerMountSource, ShimSpec, TaskDir},
    error::ExecutorError,
    mounts::access,
    oci::view::{Mounted, mount_files, stored_mounts},
};

/// How long a container's start, or a new [`View`] of its files, waits for earlier views to close.
/// A slow client can keep a view open.
const LOCK_TIMEOUT: Duration = Duration::from_secs(20);
const LOCK_INTERVAL: Duration = Duration::from_millis(5);

/// The root directory of a container. Dropping a view unmounts it, which may wait for the disk.
#[derive(Debug)]
pub struct View {
    // The fields are dropped in this order, so the lock outlasts the mounts.
    mounted: Mounted,
    _devices: Vec<Device>,
    _visits: Vec<Visit>,
    _lock: Lock,
}

impl View {
    /// The ids of the container's user and group, if the container names a user.
    ///
    /// # Errors
    /// A message for the user, if the container's files lack the name.
    pub fn user(&self) -> Result<Option<(u32, u32)>, String> {
        self.mounted.user.clone()
    }
}

impl AsFd for View {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.mounted.root.as_fd()
    }
}

/// Opens a view of the container in `dir`.
pub(crate) async fn open(
    dir: TaskDir,
    with_mounts: bool,
    volumes: Option<Volumes>,
    shim_is_alive: impl Fn() -> bool + Send + Sync,
) -> Result<View, ExecutorError> {
    let failed = |error| ExecutorError::io("open the container's files in", dir.path(), error);
    let locked = Lock::wait(&dir, |file| {
        file.try_lock_shared()?;
        // Open the namespace first, and then check that the pid is still the shim's. In the other
        // order, another process could reuse the pid in between.
        let shim = shim_namespace(&dir).filter(|_| shim_is_alive());
        if shim.is_none() {
            file.try_lock()?;
        }
        Ok(shim)
    });
    let (lock, shim) = locked.await.map_err(failed)?;
    let task_dir = dir.clone();
    let mount = move || {
        let spec: ShimSpec =
            TaskDir::read_json(&task_dir.spec())?.ok_or(io::ErrorKind::NotFound)?;
        let container = spec.container.ok_or(io::ErrorKind::NotFound)?;
        let mounts = if with_mounts { stored_mounts(&task_dir, &container) } else { Vec::new() };
        let visits = mounts.iter().filter_map(|mount| visit(volumes.as_ref()?, mount));
        let visits = visits.collect::<io::Result<_>>()?;
        let devices = mounts.iter().filter_map(|mount| Device::hold(volumes.as_ref()?, mount));
        let devices = devices.collect::<io::Result<_>>()?;
        let mounted = mount_files(&task_dir, &container, spec.dir.as_deref(), &mounts, shim)
            .map_err(io::Error::other)?;
        Ok(View { mounted, _devices: devices, _visits: visits, _lock: lock })
    };
    tokio::task::spawn_blocking(mount).await.map_err(io::Error::other).flatten().map_err(failed)
}

/// Waits until no [`View`] of the task's files is open. No new view can open until the returned
/// lock is dropped.
pub(crate) async fn exclude(dir: &TaskDir) -> Result<Option<Lock>, ExecutorError> {
    match Lock::wait(dir, File::try_lock).await {
        Ok((lock, ())) => Ok(Some(lock)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(ExecutorError::io("lock the files in", dir.path(), error)),
    }
}

/// If `mount` is a volume, keeps a backup, a move or a restore of it from overlapping with a view.
fn visit(volumes: &Volumes, mount: &ContainerMount) -> Option<io::Result<Visit>> {
    let ContainerMountSource::Volume { name, .. } = &mount.source else { return None };
    Some(volumes.visit(name, access(mount.read_only)).map_err(io::Error::other))
}

fn shim_namespace(dir: &TaskDir) -> Option<File> {
    let pid: u32 = fs::read_to_string(dir.shim_pid()).ok()?.trim().parse().ok()?;
    File::open(format!("/proc/{pid}/ns/mnt")).ok()
}

/// A lock on a task's directory.
#[derive(Debug)]
pub(crate) struct Lock(File);

impl Lock {
    /// Calls `attempt` until it gets the lock or `LOCK_TIMEOUT` has passed. This polls because a
    /// thread that waits in flock(2) cannot be cancelled.
    async fn wait<T>(
        dir: &TaskDir,
        attempt: impl Fn(&File) -> Result<T, TryLockError>,
    ) -> io::Result<(Self, T)> {
        let deadline = Instant::now() + LOCK_TIMEOUT;
        while Instant::now() < deadline {
            let lock = Self(File::open(dir.path())?);
            match attempt(&lock.0) {
                Ok(value) => return Ok((lock, value)),
                Err(TryLockError::Error(error)) => return Err(error),
                Err(TryLockError::WouldBlock) => drop(lock),
            }
            tokio::time::sleep(LOCK_INTERVAL).await;
        }
        let reason = "a `docker cp` or `docker export` still uses them: try again when it ends";
        Err(io::Error::new(io::ErrorKind::ResourceBusy, reason))
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // Unlock explicitly. Closing the file would not release the lock while a child that was
        // just forked has a copy of the descriptor.
        let _ = self.0.unlock();
    }
}

/// Keeps a volume's device mounted during a `docker cp`, even if the container is stopped.
///
/// It registers `user`, a made-up name, as a user of the volume. That registration cannot leak if
/// the daemon is killed: at its next start, the daemon drops all users that are not tasks.
#[derive(Debug)]
struct Device {
    volumes: Volumes,
    user: String,
}

impl Device {
    /// If `mount` is a volume whose options name a device, keeps that device mounted until the
    /// result is dropped. Returns `None` for any other mount.
    fn hold(volumes: &Volumes, mount: &ContainerMount) -> Option<io::Result<Self>> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let ContainerMountSource::Volume { name, .. } = &mount.source else { return None };
        volumes.get(name).ok().filter(|volume| !volume.options.is_empty())?;
        let user = format!("copy-{}", NEXT.fetch_add(1, Ordering::Relaxed));
        let held = Self { volumes: volumes.clone(), user };
        let volume = NewVolume { name: Some(name.clone()), ..NewVolume::default() };
        Some(volumes.take(volume, &held.user).map(|_| held).map_err(io::Error::other))
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        if let Err(error) = self.volumes.release(&self.user) {
            tracing::warn!(%error, "cannot release a volume after a copy");
        }
    }
}
