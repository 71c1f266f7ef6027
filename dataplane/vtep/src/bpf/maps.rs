//! Maps the BPF arrays `ESP_PEERS` and `ESP_INBOUND` into this process's memory, and finds the
//! entries of peers and SAs in them.

#![allow(unsafe_code, reason = "memory that is shared with the kernel and another process")]

use std::{
    fmt, fs, io,
    num::NonZeroUsize,
    os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd},
    ptr::NonNull,
    sync::atomic::Ordering,
};

use mesh_ebpf_abi::esp::{self, INBOUND_CAPACITY, PEERS_CAPACITY, PLACES};
use mesh_esp::{RxSa, TxSa};
use mesh_net_types::NodeNumber;
use nix::sys::mman::{MapFlags, ProtFlags, mmap, munmap};

use super::{Inbound, Peer};

/// A mapped array of `N` entries. `T` must consist of atomic integers.
struct Array<T, const N: usize> {
    entries: NonNull<[T; N]>,
    fd: OwnedFd,
}

// SAFETY: the array gives out only shared references, as a `&[T]` does.
unsafe impl<T: Sync, const N: usize> Send for Array<T, N> {}
// SAFETY: the array gives out only shared references to its entries, and `T` is `Sync`.
unsafe impl<T: Sync, const N: usize> Sync for Array<T, N> {}

impl<T, const N: usize> Array<T, N> {
    fn map(name: &str, fd: OwnedFd) -> io::Result<Self> {
        let length = NonZeroUsize::new(size_of::<[T; N]>())
            .ok_or_else(|| io::Error::other("the layout is empty"))?;
        let flags = ProtFlags::PROT_READ | ProtFlags::PROT_WRITE;
        // SAFETY: this is a new mapping. The kernel refuses one that is longer than the BPF map.
        let entries = unsafe { mmap(None, length, flags, MapFlags::MAP_SHARED, &fd, 0) };
        let entries = entries.map_err(|errno| {
            let error = io::Error::from(errno);
            io::Error::new(error.kind(), format!("cannot mmap the BPF map {name}: {error}"))
        })?;
        Ok(Self { entries: entries.cast(), fd })
    }

    fn at(&self, index: u32) -> &T {
        // SAFETY: the memory is page aligned and mapped until `self` is dropped, and any bytes are
        // valid atomic integers.
        let entries = unsafe { self.entries.as_ref() };
        &entries[index as usize % N]
    }
}

impl<T, const N: usize> Drop for Array<T, N> {
    fn drop(&mut self) {
        // SAFETY: `map` mapped the memory with this length, and all references to it borrow `self`.
        let _ = unsafe { munmap(self.entries.cast(), size_of::<[T; N]>()) };
    }
}

/// The maps [`esp::PEERS`] and [`esp::INBOUND`].
pub(crate) struct Maps {
    peers: Array<Peer, { PEERS_CAPACITY as usize }>,
    inbound: Array<Inbound, { INBOUND_CAPACITY as usize }>,
}

impl fmt::Debug for Maps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Maps").field(&self.fds()).finish()
    }
}

impl Maps {
    pub(crate) fn open((peers, inbound): (OwnedFd, OwnedFd)) -> io::Result<Self> {
        Ok(Self {
            peers: Array::map(esp::PEERS, peers)?,
            inbound: Array::map(esp::INBOUND, inbound)?,
        })
    }

    /// Opens the maps from the next two descriptors of a control message. Returns `None` if fewer
    /// than two are left.
    pub(crate) fn received(mut fds: impl Iterator<Item = OwnedFd>) -> io::Result<Option<Self>> {
        fds.next().zip(fds.next()).map(Self::open).transpose()
    }

    /// Creates stand-ins for the maps from two memfds. They behave like real maps that no BPF
    /// program uses.
    #[cfg(test)]
    pub(crate) fn in_memory() -> Self {
        use nix::sys::memfd::{MFdFlags, memfd_create};
        let memory = |bytes: usize| {
            let fd = memfd_create("map", MFdFlags::MFD_CLOEXEC).unwrap();
            nix::unistd::ftruncate(&fd, bytes as i64).unwrap();
            fd
        };
        let peers = memory(size_of::<Peer>() * PEERS_CAPACITY as usize);
        Self::open((peers, memory(size_of::<Inbound>() * INBOUND_CAPACITY as usize))).unwrap()
    }

    pub(crate) fn fds(&self) -> [BorrowedFd<'_>; 2] {
        [self.peers.fd.as_fd(), self.inbound.fd.as_fd()]
    }

    /// Whether these descriptors refer to the same two maps.
    pub(crate) fn is_same_as(&self, (peers, inbound): &(OwnedFd, OwnedFd)) -> io::Result<bool> {
        Ok(identity(&self.peers.fd)? == identity(peers)?
            && identity(&self.inbound.fd)? == identity(inbound)?)
    }

    pub(crate) fn peer_at(&self, index: u32) -> &Peer {
        self.peers.at(index)
    }

    pub(crate) fn inbound_at(&self, index: u32) -> &Inbound {
        self.inbound.at(index)
    }

    /// Finds the index of a node's entry in `ESP_PEERS`, by the same search as the BPF programs
    /// use.
    pub(crate) fn find_peer(&self, node: NodeNumber) -> Option<u32> {
        peer_indexes(node).find(|at| self.peer_at(*at).node.load(Ordering::Acquire) == node.get())
    }

    /// Finds a node's entry in `ESP_PEERS`, by the same search as the BPF programs use.
    pub(crate) fn peer(&self, node: NodeNumber) -> Option<&Peer> {
        self.find_peer(node).map(|at| self.peer_at(at))
    }

    /// Finds the index of an SA's entry in `ESP_INBOUND`. Only entries that the BPF programs would
    /// find by the SA's SPI are considered.
    pub(crate) fn find_inbound(&self, sa: &RxSa) -> Option<u32> {
        inbound_indexes(sa).find(|at| {
            let entry = self.inbound_at(*at);
            entry.spi_be.load(Ordering::Acquire) == sa.spi.get().to_be()
                && entry.id.load(Ordering::Relaxed) == sa.id.0
        })
    }

    /// How many sequence numbers of an SA the BPF programs have used. `None` if the SA is not
    /// published in the map.
    pub(crate) fn taken(&self, node: NodeNumber, sa: &TxSa) -> Option<u64> {
        let entry = self.peer(node)?.in_use()?;
        (entry.id.load(Ordering::Relaxed) == sa.id.0)
            .then(|| entry.sequence.load(Ordering::Relaxed))
    }
}

/// The indexes in `ESP_PEERS` at which the BPF programs search for a node.
pub(super) fn peer_indexes(node: NodeNumber) -> impl Iterator<Item = u32> + Clone {
    (0..PLACES).map(move |nth| esp::peer_index(node.get(), nth))
}

/// The indexes in `ESP_INBOUND` at which the BPF programs search for an SA.
pub(super) fn inbound_indexes(sa: &RxSa) -> impl Iterator<Item = u32> + Clone + use<> {
    let spi = sa.spi.get();
    (0..PLACES).map(move |nth| esp::inbound_index(spi, nth))
}

/// Returns a descriptor's inode and BPF map id. The inode alone cannot identify a map, because all
/// BPF maps share one inode.
fn identity(fd: &OwnedFd) -> io::Result<(u64, Option<String>)> {
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", fd.as_raw_fd()))?;
    let id = info.lines().find_map(|line| line.strip_prefix("map_id:"));
    Ok((nix::sys::stat::fstat(fd)?.st_ino, id.map(str::to_owned)))
}
