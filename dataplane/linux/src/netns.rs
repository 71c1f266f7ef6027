//! Identifies network namespaces, and runs code inside them.
//!
//! A thread that has changed its namespace is never reused: the work runs on a dedicated thread,
//! which ends afterwards.

use std::{
    fs::File,
    io,
    os::{fd::AsFd, unix::fs::MetadataExt},
    path::{Path, PathBuf},
    thread,
};

use mesh_dataplane::{NetnsId, desired::LOOPBACK_IFINDEX};
use nix::sched::{CloneFlags, setns, unshare};

use crate::{
    netlink::Socket,
    rtnl::{self, LinkChange},
};

/// The path of a namespace file: `/proc/<pid>/ns/net`, `/run/netns/<name>`.
pub type NetnsPath = Path;

/// An open namespace. This handle keeps the namespace alive, so do not hold it for long.
#[derive(Debug)]
pub struct Netns {
    file: File,
    id: NetnsId,
}

impl Netns {
    /// Opens the namespace at `path`.
    ///
    /// # Errors
    /// Fails if the file does not exist or permission is denied.
    pub fn open(path: &NetnsPath) -> io::Result<Self> {
        let file = File::open(path)?;
        let meta = file.metadata()?;
        Ok(Self { file, id: NetnsId { dev: meta.dev(), ino: meta.ino() } })
    }

    /// Opens the calling thread's namespace.
    ///
    /// # Errors
    /// Fails if `/proc` is not mounted.
    pub fn current() -> io::Result<Self> {
        Self::open(Path::new("/proc/thread-self/ns/net"))
    }

    /// The namespace's identity.
    #[must_use]
    pub fn id(&self) -> NetnsId {
        self.id
    }

    /// Runs `work` on a thread that is inside this namespace.
    ///
    /// # Errors
    /// Fails if the thread cannot start or cannot enter the namespace, or if `work` fails.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        on_thread(|| {
            setns(self.file.as_fd(), CloneFlags::CLONE_NEWNET)?;
            work()
        })
    }

    /// Brings the namespace's `lo` up. Do this before binding a socket to a loopback address. The
    /// bind succeeds while `lo` is down, but the socket then treats the address as a broadcast
    /// address, and always replies from a different one.
    ///
    /// # Errors
    /// Fails if the namespace cannot be entered or the kernel rejects the change.
    pub fn set_loopback_up(&self) -> io::Result<()> {
        self.run(|| {
            let up = LinkChange { up: Some(true), ..LinkChange::default() };
            rtnl::set_link(&mut Socket::route()?, LOOPBACK_IFINDEX, &up).map_err(io::Error::other)
        })
    }

    /// Runs `work` inside this namespace on the calling thread, and then returns to `origin`. The
    /// thread must have been started by [`on_thread`].
    ///
    /// # Panics
    /// Panics if the thread cannot return to `origin`, because it would continue in the wrong
    /// namespace.
    pub(crate) fn visit<T>(
        &self,
        origin: &Self,
        work: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        setns(self.file.as_fd(), CloneFlags::CLONE_NEWNET)?;
        let result = work();
        if let Err(error) = setns(origin.file.as_fd(), CloneFlags::CLONE_NEWNET) {
            panic!("cannot return from {} to {}: {error}", self.id, origin.id);
        }
        result
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }
}

/// Runs `work` in a new namespace, which is destroyed afterwards unless something holds it open.
///
/// # Errors
/// Fails if the thread cannot start, if the namespace cannot be created, or if `work` fails.
pub fn scratch<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    on_thread(|| {
        unshare(CloneFlags::CLONE_NEWNET)?;
        work()
    })
}

/// Creates a namespace and mounts it at `/run/netns/<name>`, where `ip netns` finds it.
///
/// # Errors
/// Fails if the name is taken or mounting is not permitted.
pub fn create(name: &str) -> io::Result<PathBuf> {
    use nix::mount::{MsFlags, mount};
    let directory = Path::new("/run/netns");
    std::fs::create_dir_all(directory)?;
    let path = directory.join(name);
    File::options().write(true).create_new(true).open(&path)?;
    let mounted = scratch(|| {
        let own = Path::new("/proc/thread-self/ns/net");
        Ok(mount(Some(own), &path, None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
    });
    if mounted.is_err() {
        let _ = std::fs::remove_file(&path);
    }
    mounted.map(|()| path)
}

/// Unmounts and deletes the file `/run/netns/<name>` that [`create`] made. The namespace is
/// destroyed once nothing uses it.
///
/// # Errors
/// Fails if the name does not exist.
pub fn remove(name: &str) -> io::Result<()> {
    use nix::mount::{MntFlags, umount2};
    let path = Path::new("/run/netns").join(name);
    // If nothing is mounted there, only the file remains to be removed.
    let _ = umount2(&path, MntFlags::MNT_DETACH);
    std::fs::remove_file(path)
}

/// Runs `work` on a thread of its own.
pub(crate) fn on_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    thread::scope(|scope| {
        let handle = thread::Builder::new().name("netns".to_owned()).spawn_scoped(scope, work)?;
        handle.join().unwrap_or_else(|_| Err(io::Error::other("the netns thread panicked")))
    })
}
