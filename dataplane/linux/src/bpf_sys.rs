//! The bpf(2) calls that `aya` does not offer: maps as raw bytes, links by id, and pins.
//!
//! Layouts: `union bpf_attr` and `struct bpf_link_info` in `include/uapi/linux/bpf.h`.

#![allow(unsafe_code, reason = "bpf(2) and mmap(2)")]

use std::{
    ffi::CString,
    fs, io,
    os::{
        fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd},
        unix::{ffi::OsStrExt, net::UnixDatagram},
    },
    path::Path,
    ptr::NonNull,
    sync::atomic::{AtomicU64, Ordering},
    thread,
};

use mesh_esp::tables::GRACE_FALLBACK;

const BPF_MAP_CREATE: i32 = 0;
const BPF_MAP_LOOKUP_ELEM: i32 = 1;
const BPF_MAP_UPDATE_ELEM: i32 = 2;
const BPF_MAP_DELETE_ELEM: i32 = 3;
const BPF_MAP_GET_NEXT_KEY: i32 = 4;
const BPF_PROG_LOAD: i32 = 5;
const BPF_OBJ_PIN: i32 = 6;
const BPF_OBJ_GET: i32 = 7;
const BPF_PROG_DETACH: i32 = 9;
const BPF_PROG_TEST_RUN: i32 = 10;
const BPF_PROG_GET_FD_BY_ID: i32 = 13;
const BPF_OBJ_GET_INFO_BY_FD: i32 = 15;
const BPF_PROG_QUERY: i32 = 16;
const BPF_MAP_LOOKUP_AND_DELETE_ELEM: i32 = 21;
const BPF_MAP_LOOKUP_BATCH: i32 = 24;
const BPF_LINK_CREATE: i32 = 28;
const BPF_LINK_UPDATE: i32 = 29;
const BPF_LINK_GET_FD_BY_ID: i32 = 30;
const BPF_LINK_DETACH: i32 = 34;
const BPF_MAP_TYPE_ARRAY: u32 = 2;
/// `BPF_MAP_TYPE_PERCPU_HASH`, `BPF_MAP_TYPE_PERCPU_ARRAY` and `BPF_MAP_TYPE_LRU_PERCPU_HASH`.
const PER_CPU_TYPES: [u32; 3] = [5, 6, 10];
/// Flags of `BPF_MAP_UPDATE_ELEM`.
const BPF_ANY: u64 = 0;
const BPF_NOEXIST: u64 = 1;
const BPF_EXIST: u64 = 2;
const BPF_PROG_TYPE_SCHED_CLS: u32 = 3;
const BPF_LINK_TYPE_TCX: u32 = 11;
/// Values of `enum bpf_attach_type`.
pub(crate) const TCX_INGRESS: u32 = 46;
pub(crate) const TCX_EGRESS: u32 = 47;
pub(crate) const CGROUP_BIND4: u32 = 8;
pub(crate) const CGROUP_BIND6: u32 = 9;
/// From `include/uapi/asm-generic/socket.h`.
const SO_NETNS_COOKIE: i32 = 71;

/// The argument of bpf(2), `union bpf_attr`, as raw bytes. It starts zeroed, and callers write each
/// field at its byte offset in the kernel's struct for their command.
#[repr(C, align(8))]
struct Attr([u8; 128]);

impl Attr {
    fn new() -> Self {
        Self([0; 128])
    }
    fn u32(mut self, at: usize, value: u32) -> Self {
        self.0[at..at + 4].copy_from_slice(&value.to_ne_bytes());
        self
    }
    fn u64(mut self, at: usize, value: u64) -> Self {
        self.0[at..at + 8].copy_from_slice(&value.to_ne_bytes());
        self
    }
    fn fd(self, at: usize, fd: BorrowedFd) -> Self {
        self.u32(at, fd.as_raw_fd() as u32)
    }
    /// Reads a value that the kernel wrote at this offset.
    fn read_u32(&self, at: usize) -> u32 {
        let [a, b, c, d] = [0, 1, 2, 3].map(|byte| self.0[at + byte]);
        u32::from_ne_bytes([a, b, c, d])
    }

    /// # Safety
    /// Every pointer in the attribute must be valid for the accesses that the command makes.
    unsafe fn call(mut self, command: i32) -> io::Result<i32> {
        // SAFETY: the caller guarantees that the pointers are valid.
        unsafe { self.call_in_place(command) }
    }

    /// Like [`Attr::call`], for commands that write results into the attribute.
    ///
    /// # Safety
    /// See [`Attr::call`].
    unsafe fn call_in_place(&mut self, command: i32) -> io::Result<i32> {
        // SAFETY: the length is the attribute's size, and the caller guarantees that the pointers
        // in the attribute are valid.
        let result =
            unsafe { libc::syscall(libc::SYS_bpf, command, self.0.as_mut_ptr(), self.0.len()) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result as i32) }
    }

    /// # Safety
    /// See [`Attr::call`]. In addition, the command must return a file descriptor.
    unsafe fn call_fd(self, command: i32) -> io::Result<OwnedFd> {
        // SAFETY: the caller guarantees that the pointers are valid.
        let fd = unsafe { self.call(command)? };
        // SAFETY: the kernel just opened this descriptor, so nothing else owns it.
        Ok(unsafe { OwnedFd::from_raw_fd(fd) })
    }
}

fn c_path(path: &Path) -> io::Result<CString> {
    CString::new(path.as_os_str().as_bytes())
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "the path contains a NUL byte"))
}

/// Pins an object at a path on a bpffs.
pub(crate) fn pin(fd: BorrowedFd, path: &Path) -> io::Result<()> {
    let path = c_path(path)?;
    // SAFETY: `path` is a C string that lives through the call.
    unsafe { Attr::new().u64(0, path.as_ptr() as u64).fd(8, fd).call(BPF_OBJ_PIN) }.map(|_| ())
}

/// Opens a pinned object.
pub(crate) fn open_pin(path: &Path) -> io::Result<OwnedFd> {
    let path = c_path(path)?;
    // SAFETY: `path` is a C string that lives through the call.
    unsafe { Attr::new().u64(0, path.as_ptr() as u64).call_fd(BPF_OBJ_GET) }
}

/// Prepares a path for a pin: creates its directory and removes any file at the path.
pub(crate) fn prepare_pin_path(path: &Path) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Creates an array map with `u32` keys and values of `value` bytes.
pub(crate) fn create_array(value: usize, entries: u32) -> io::Result<OwnedFd> {
    let attr = Attr::new()
        .u32(0, BPF_MAP_TYPE_ARRAY)
        .u32(4, size_of::<u32>() as u32)
        .u32(8, value as u32)
        .u32(12, entries);
    // SAFETY: the attribute contains no pointers.
    unsafe { attr.call_fd(BPF_MAP_CREATE) }
}

/// Attaches a program to an interface in the calling thread's namespace, ahead of the others there,
/// and returns the tcx link. Needs Linux 6.6.
pub(crate) fn attach_tcx(program: BorrowedFd, ifindex: u32, attach: u32) -> io::Result<OwnedFd> {
    const BPF_F_BEFORE: u32 = 1 << 3;
    let attr = Attr::new().fd(0, program).u32(4, ifindex).u32(8, attach).u32(12, BPF_F_BEFORE);
    // SAFETY: the attribute contains no pointers.
    unsafe { attr.call_fd(BPF_LINK_CREATE) }
}

/// Attaches a program to a cgroup, alongside any other programs there.
pub(crate) fn attach_cgroup(
    program: BorrowedFd,
    cgroup: BorrowedFd,
    attach: u32,
) -> io::Result<OwnedFd> {
    // SAFETY: the attribute contains no pointers.
    unsafe { Attr::new().fd(0, program).fd(4, cgroup).u32(8, attach).call_fd(BPF_LINK_CREATE) }
}

/// Returns the cookie by which BPF programs identify the calling thread's network namespace.
pub(crate) fn netns_cookie() -> io::Result<u64> {
    let socket = UnixDatagram::unbound()?;
    let (mut cookie, mut len) = (0u64, size_of::<u64>() as libc::socklen_t);
    // SAFETY: the kernel writes at most `len` bytes, which is the size of `cookie`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            SO_NETNS_COOKIE,
            (&raw mut cookie).cast(),
            &raw mut len,
        )
    };
    if result == 0 { Ok(cookie) } else { Err(io::Error::last_os_error()) }
}

/// Atomically replaces a BPF link's program, so every packet is handled by either the old or the
/// new one.
pub(crate) fn update_link(link: BorrowedFd, program: BorrowedFd) -> io::Result<()> {
    // SAFETY: the attribute contains no pointers.
    unsafe { Attr::new().fd(0, link).fd(4, program).call(BPF_LINK_UPDATE) }.map(|_| ())
}

/// Returns when a BPF link's program no longer runs.
pub(crate) fn detach_link(link: BorrowedFd) -> io::Result<()> {
    // SAFETY: the attribute contains no pointers.
    unsafe { Attr::new().fd(0, link).call(BPF_LINK_DETACH) }.map(|_| ())
}

/// How many map entries one system call reads.
const BATCH: usize = 1024;

/// What the kernel reports about a tcx link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct TcxInfo {
    /// The tcx link's id.
    pub(crate) link: u32,
    pub(crate) program: u32,
    /// The device's index, or 0 if the device is gone.
    pub(crate) ifindex: u32,
}

/// Reads a link's `struct bpf_link_info`.
fn raw_link_info(link: BorrowedFd) -> io::Result<[u64; 16]> {
    let mut info = [0u64; 16];
    let attr =
        Attr::new().fd(0, link).u32(4, size_of_val(&info) as u32).u64(8, info.as_mut_ptr() as u64);
    // SAFETY: `info` has the stated length and outlives the call.
    unsafe { attr.call(BPF_OBJ_GET_INFO_BY_FD)? };
    Ok(info)
}

/// Returns the program id of a cgroup link, or `None` if someone detached the link.
pub(crate) fn program_at(link: BorrowedFd) -> io::Result<Option<u32>> {
    // The 64-bit words of `bpf_link_info` are: type, id | prog_id, (padding) | cgroup.cgroup_id
    let info = raw_link_info(link)?;
    Ok((info[2] != 0).then_some((info[1].to_le() & 0xffff_ffff) as u32))
}

/// Describes a tcx link. Returns `None` for any other kind of link.
pub(crate) fn link_info(link: BorrowedFd) -> io::Result<Option<TcxInfo>> {
    let info = raw_link_info(link)?;
    // The 64-bit words of `info` are: type, id | prog_id, (padding) | tcx.ifindex, tcx.attach_type
    let low = |word: u64| (word & 0xffff_ffff) as u32;
    if low(info[0].to_le()) != BPF_LINK_TYPE_TCX {
        return Ok(None);
    }
    Ok(Some(TcxInfo {
        link: (info[0].to_le() >> 32) as u32,
        program: low(info[1].to_le()),
        ifindex: low(info[2].to_le()),
    }))
}

/// The maximum number of tcx programs on a device's ingress or egress hook (`BPF_MPROG_MAX`).
const TCX_MAX: usize = 64;

/// Lists the programs on a device in the calling thread's namespace, each with the id of its tcx
/// link, or 0 if it has none.
pub(crate) fn attached(ifindex: u32, attach: u32) -> io::Result<Vec<(u32, u32)>> {
    let (mut programs, mut links) = ([0u32; TCX_MAX], [0u32; TCX_MAX]);
    let mut attr = Attr::new()
        .u32(0, ifindex)
        .u32(4, attach)
        .u64(16, programs.as_mut_ptr() as u64)
        .u32(24, TCX_MAX as u32)
        .u64(40, links.as_mut_ptr() as u64);
    // SAFETY: both arrays have the stated length and outlive the call.
    match unsafe { attr.call_in_place(BPF_PROG_QUERY) } {
        // Nothing was ever attached there, or the device is gone.
        Err(error) if [libc::ENOENT, libc::ENODEV].map(Some).contains(&error.raw_os_error()) => {
            return Ok(Vec::new());
        }
        other => other?,
    };
    let count = attr.read_u32(24) as usize;
    Ok(programs.into_iter().zip(links).take(count).collect())
}

/// Detaches a program from a device in the calling thread's namespace. Succeeds if the program or
/// the device is already gone.
pub(crate) fn detach_tcx(ifindex: u32, attach: u32, program: u32, link: u32) -> io::Result<()> {
    let detach = || {
        if link != 0 {
            // SAFETY: the attribute contains no pointers.
            let link = unsafe { Attr::new().u32(0, link).call_fd(BPF_LINK_GET_FD_BY_ID)? };
            return detach_link(link.as_fd());
        }
        let program = program_by_id(program)?;
        let attr = Attr::new().u32(0, ifindex).fd(4, program.as_fd()).u32(8, attach);
        // SAFETY: the attribute contains no pointers.
        unsafe { attr.call(BPF_PROG_DETACH) }.map(|_| ())
    };
    match detach() {
        Err(error) if ![libc::ENOENT, libc::ENODEV].map(Some).contains(&error.raw_os_error()) => {
            Err(error)
        }
        _ => Ok(()),
    }
}

pub(crate) fn program_by_id(program: u32) -> io::Result<OwnedFd> {
    // SAFETY: the attribute contains no pointers.
    unsafe { Attr::new().u32(0, program).call_fd(BPF_PROG_GET_FD_BY_ID) }
}

/// Returns a program's name, which may be empty.
pub(crate) fn name_of(program: u32) -> io::Result<String> {
    let (program, mut info) = (program_by_id(program)?, [0u8; 80]);
    let attr = Attr::new()
        .fd(0, program.as_fd())
        .u32(4, info.len() as u32)
        .u64(8, info.as_mut_ptr() as u64);
    // SAFETY: `info` has the stated length and outlives the call. Its pointers are null.
    unsafe { attr.call(BPF_OBJ_GET_INFO_BY_FD)? };
    // `struct bpf_prog_info` has the name at 64.
    Ok(info[64..].iter().take_while(|byte| **byte != 0).map(|byte| char::from(*byte)).collect())
}

/// Returns a program's instructions as the verifier left them, or zeros if the kernel hides them.
pub(crate) fn code_of(program: u32) -> io::Result<Vec<u64>> {
    let program = program_by_id(program)?;
    let read = |code: &mut [u64]| -> io::Result<usize> {
        // `struct bpf_prog_info`: xlated_prog_len at 20, xlated_prog_insns at 32.
        let mut info = [0, 0, (size_of_val(code) as u64) << 32, 0, code.as_mut_ptr() as u64];
        let attr = Attr::new().fd(0, program.as_fd()).u32(4, size_of_val(&info) as u32);
        // SAFETY: `info` and `code` have the stated lengths and outlive the call.
        unsafe { attr.u64(8, info.as_mut_ptr() as u64).call(BPF_OBJ_GET_INFO_BY_FD)? };
        Ok((info[2] >> 32) as usize / size_of::<u64>())
    };

    let mut code = vec![0; read(&mut [])?];
    read(&mut code)?;
    Ok(code)
}

/// Lists the ids of the maps that a program uses.
pub(crate) fn maps_of(program: u32) -> io::Result<Vec<u32>> {
    let program = program_by_id(program)?;
    let mut maps = [0u32; 64];
    // `struct bpf_prog_info`: nr_map_ids at 52, map_ids at 56.
    let mut info = [0u64; 16];
    info[6] = (maps.len() as u64) << 32;
    info[7] = maps.as_mut_ptr() as u64;
    let attr = Attr::new()
        .fd(0, program.as_fd())
        .u32(4, size_of_val(&info) as u32)
        .u64(8, info.as_mut_ptr() as u64);
    // SAFETY: `info` and `maps` have the stated lengths and outlive the call.
    unsafe { attr.call(BPF_OBJ_GET_INFO_BY_FD)? };
    let count = (info[6] >> 32) as usize;
    Ok(maps.into_iter().take(count).collect())
}

/// Reads a map's `struct bpf_map_info`: type, id, key_size, value_size, max_entries, …
fn raw_map_info(map: BorrowedFd) -> io::Result<[u32; 32]> {
    let mut info = [0u32; 32];
    let attr =
        Attr::new().fd(0, map).u32(4, size_of_val(&info) as u32).u64(8, info.as_mut_ptr() as u64);
    // SAFETY: `info` has the stated length and outlives the call.
    unsafe { attr.call(BPF_OBJ_GET_INFO_BY_FD)? };
    Ok(info)
}

/// Returns the kernel's id of a map.
pub(crate) fn map_id(map: BorrowedFd) -> io::Result<u32> {
    Ok(raw_map_info(map)?[1])
}

/// Returns the type and the id of a map, a program or a link, whose infos all begin with these.
pub(crate) fn kind_and_id(object: BorrowedFd) -> io::Result<(u32, u32)> {
    let [kind, id, ..] = raw_map_info(object)?;
    Ok((kind, id))
}

/// Returns a map's key size, value size and capacity.
pub(crate) fn map_info(map: BorrowedFd) -> io::Result<(usize, usize, u32)> {
    let info = raw_map_info(map)?;
    Ok((info[2] as usize, info[3] as usize, info[4]))
}

/// Waits until all BPF programs that are running now have finished. They run under RCU, and a
/// global `membarrier` waits for an RCU grace period. Kernels with `nohz_full` refuse that call, so
/// there this sleeps for [`GRACE_FALLBACK`] instead.
pub(crate) fn wait_for_running_programs() {
    barrier_or_sleep(libc::MEMBARRIER_CMD_GLOBAL);
}

fn barrier_or_sleep(command: libc::c_int) {
    // SAFETY: the call takes no pointers.
    if unsafe { libc::syscall(libc::SYS_membarrier, command, 0, 0) } < 0 {
        thread::sleep(GRACE_FALLBACK);
    }
}

/// Loads a program that does nothing, to test whether the kernel allows loading and attaching.
pub(crate) fn load_trivial() -> io::Result<OwnedFd> {
    // r0 = 0; exit
    load_classifier(&[0xb7, 0x95])
}

/// Loads these instructions as a tc program.
pub(crate) fn load_classifier(code: &[u64]) -> io::Result<OwnedFd> {
    let attr = Attr::new()
        .u32(0, BPF_PROG_TYPE_SCHED_CLS)
        .u32(4, code.len() as u32)
        .u64(8, code.as_ptr() as u64)
        .u64(16, c"GPL".as_ptr() as u64);
    // SAFETY: the instructions and the licence string outlive the call.
    unsafe { attr.call_fd(BPF_PROG_LOAD) }
}

/// The flag of [`test_run`] that marks the frame as `CHECKSUM_COMPLETE`.
pub(crate) const TEST_CHECKSUM_COMPLETE: u32 = 1 << 2;

/// Runs a tc program on a copy of `frame`, as if it had arrived on the interface `ifindex` in the
/// calling thread's namespace. Returns the program's action and the resulting frame.
pub(crate) fn test_run(
    program: BorrowedFd,
    ifindex: u32,
    frame: &[u8],
    flags: u32,
) -> io::Result<(i32, Vec<u8>)> {
    // `struct __sk_buff` up to its ifindex.
    let mut context = [0u32; 11];
    context[10] = ifindex;
    // Leave room for tunnel headers that the program may add.
    let mut out = vec![0u8; frame.len() + 256];
    let mut attr = Attr::new()
        .fd(0, program)
        .u32(8, frame.len() as u32)
        .u32(12, out.len() as u32)
        .u64(16, frame.as_ptr() as u64)
        .u64(24, out.as_mut_ptr() as u64)
        .u32(32, 1)
        .u32(40, size_of_val(&context) as u32)
        .u64(48, context.as_ptr() as u64)
        .u32(64, flags);
    // SAFETY: `frame`, `out` and `context` have the lengths given in `attr`, and outlive the call.
    unsafe { attr.call_in_place(BPF_PROG_TEST_RUN)? };
    out.truncate(attr.read_u32(12) as usize);
    Ok((attr.read_u32(4).cast_signed(), out))
}

/// Where a batched read of a map resumes: a bucket number or a key. The default is the start of the
/// map. A cursor stays valid when entries are removed.
#[derive(Debug, Clone, Default)]
pub(crate) struct Cursor(Option<Vec<u8>>);

/// Keys with their values.
type Entries = Vec<(Vec<u8>, Vec<u8>)>;

/// A hash or array map whose keys and values are raw bytes.
#[derive(Debug)]
pub struct RawMap {
    fd: OwnedFd,
    key: usize,
    value: usize,
}

impl RawMap {
    /// Opens a pinned map. For a per-CPU map, each value is the concatenation of the values of all
    /// possible CPUs.
    ///
    /// # Errors
    /// Fails if the pin does not exist or permission is denied.
    pub fn open(path: &Path) -> io::Result<Self> {
        let fd = open_pin(path)?;
        let [kind, _, key, value, ..] = raw_map_info(fd.as_fd())?;
        let (key, mut value) = (key as usize, value as usize);
        if PER_CPU_TYPES.contains(&kind) {
            let cpus = aya::util::nr_cpus().map_err(|(_, error)| error)?;
            value = value.next_multiple_of(8) * cpus;
        }
        Ok(Self { fd, key, value })
    }

    /// Sizes of key and value in bytes.
    #[must_use]
    pub fn sizes(&self) -> (usize, usize) {
        (self.key, self.value)
    }

    /// Wraps an open map. `key` and `value` must be the sizes of its keys and values in bytes,
    /// which this function does not check.
    pub(crate) fn new(fd: OwnedFd, key: usize, value: usize) -> Self {
        Self { fd, key, value }
    }

    pub(crate) fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }

    /// The map's memory in bytes, if that follows its number of entries. It does from Linux 6.4 on,
    /// for a map that is not preallocated. Earlier kernels report a fixed number of whole pages.
    pub(crate) fn memory(&self) -> Option<u64> {
        const NO_PREALLOC: u64 = 1;
        let info = format!("/proc/thread-self/fdinfo/{}", self.fd.as_raw_fd());
        let info = fs::read_to_string(info).ok()?;
        let field = |name| info.lines().find_map(|line| Some(line.strip_prefix(name)?.trim()));
        let flags = u64::from_str_radix(field("map_flags:")?.trim_start_matches("0x"), 16).ok()?;
        let bytes: u64 = field("memlock:")?.parse().ok()?;
        (flags & NO_PREALLOC != 0 && !bytes.is_multiple_of(4096)).then_some(bytes)
    }

    fn attr(&self, key: &[u8]) -> Attr {
        assert_eq!(key.len(), self.key, "wrong key size for this map");
        Attr::new().fd(0, self.fd.as_fd()).u64(8, key.as_ptr() as u64)
    }

    /// Looks up the value of a key.
    ///
    /// # Errors
    /// Fails if the kernel rejects the call.
    ///
    /// # Panics
    /// Panics if the key's size is not the map's key size.
    pub fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let mut value = vec![0; self.value];
        let attr = self.attr(key).u64(16, value.as_mut_ptr() as u64);
        // SAFETY: key and value buffers have the map's sizes.
        match unsafe { attr.call(BPF_MAP_LOOKUP_ELEM) } {
            Ok(_) => Ok(Some(value)),
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Removes and returns the oldest value of a queue.
    pub(crate) fn pop(&self) -> io::Result<Option<Vec<u8>>> {
        let mut value = vec![0; self.value];
        let attr = Attr::new().fd(0, self.fd.as_fd()).u64(16, value.as_mut_ptr() as u64);
        // SAFETY: the buffer has the map's value size, and a queue has no keys.
        match unsafe { attr.call(BPF_MAP_LOOKUP_AND_DELETE_ELEM) } {
            Ok(_) => Ok(Some(value)),
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Writes an entry.
    ///
    /// # Errors
    /// Fails if the map is full (`E2BIG`) or the kernel rejects the call.
    ///
    /// # Panics
    /// Panics if the key or the value has the wrong size for the map.
    pub fn put(&self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.update(key, value, BPF_ANY)
    }

    /// Like [`RawMap::put`], but leaves an existing entry alone. Returns whether it wrote.
    pub(crate) fn insert(&self, key: &[u8], value: &[u8]) -> io::Result<bool> {
        match self.update(key, value, BPF_NOEXIST) {
            Err(error) if error.raw_os_error() != Some(libc::EEXIST) => Err(error),
            done => Ok(done.is_ok()),
        }
    }

    /// Like [`RawMap::put`], but does nothing if the entry does not exist.
    pub(crate) fn replace(&self, key: &[u8], value: &[u8]) -> io::Result<()> {
        match self.update(key, value, BPF_EXIST) {
            Err(error) if error.raw_os_error() != Some(libc::ENOENT) => Err(error),
            _ => Ok(()),
        }
    }

    fn update(&self, key: &[u8], value: &[u8], flags: u64) -> io::Result<()> {
        assert_eq!(value.len(), self.value, "wrong value size for this map");
        let attr = self.attr(key).u64(16, value.as_ptr() as u64).u64(24, flags);
        // SAFETY: key and value buffers have the map's sizes.
        unsafe { attr.call(BPF_MAP_UPDATE_ELEM) }.map(|_| ())
    }

    /// Deletes an entry. A missing entry is not an error.
    ///
    /// # Errors
    /// Fails if the kernel rejects the call.
    ///
    /// # Panics
    /// Panics if the key's size is not the map's key size.
    pub fn delete(&self, key: &[u8]) -> io::Result<()> {
        self.take(key).map(drop)
    }

    /// Like [`RawMap::delete`], but returns whether the entry existed.
    pub(crate) fn take(&self, key: &[u8]) -> io::Result<bool> {
        // SAFETY: the key buffer has the map's size.
        match unsafe { self.attr(key).call(BPF_MAP_DELETE_ELEM) } {
            Err(error) if error.raw_os_error() != Some(libc::ENOENT) => Err(error),
            done => Ok(done.is_ok()),
        }
    }

    /// Returns the key after `key`, or the first key for `None`. If `key` has been deleted, the
    /// kernel restarts from the first key, so callers must limit their number of steps.
    pub(crate) fn next(&self, key: Option<&[u8]>) -> io::Result<Option<Vec<u8>>> {
        let mut next = vec![0; self.key];
        let attr = match key {
            Some(key) => self.attr(key),
            None => Attr::new().fd(0, self.fd.as_fd()),
        };
        // SAFETY: `key` and `next` have the map's key size. Without a `key` the pointer is null,
        // which the kernel accepts as a request for the first key.
        match unsafe { attr.u64(16, next.as_mut_ptr() as u64).call(BPF_MAP_GET_NEXT_KEY) } {
            Ok(_) => Ok(Some(next)),
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Reads up to `limit` entries of a hash map or an array.
    ///
    /// # Errors
    /// Fails if the kernel rejects the call.
    pub fn dump(&self, limit: usize) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let (mut entries, mut cursor) = (Vec::new(), Some(Cursor::default()));
        while let Some(at) = cursor.filter(|_| entries.len() < limit) {
            let (found, next) = self.batch(&at)?;
            entries.extend(found);
            cursor = next;
        }
        entries.truncate(limit);
        Ok(entries)
    }

    /// Reads a batch of entries, starting at the cursor. Also returns the next cursor, or `None` at
    /// the end of the map.
    pub(crate) fn batch(&self, Cursor(position): &Cursor) -> io::Result<(Entries, Option<Cursor>)> {
        let mut capacity = BATCH;
        loop {
            let (mut keys, mut values) =
                (vec![0; capacity * self.key], vec![0; capacity * self.value]);
            let mut next = vec![0; self.key.max(size_of::<u32>())];
            let mut attr = Attr::new()
                .u64(0, position.as_ref().map_or(0, |position| position.as_ptr() as u64))
                .u64(8, next.as_mut_ptr() as u64)
                .u64(16, keys.as_mut_ptr() as u64)
                .u64(24, values.as_mut_ptr() as u64)
                .u32(32, capacity as u32)
                .fd(36, self.fd.as_fd());
            // SAFETY: `keys` and `values` have room for `capacity` entries, and `position` and
            // `next` each have room for the kernel's batch cursor.
            let done = match unsafe { attr.call_in_place(BPF_MAP_LOOKUP_BATCH) } {
                Ok(_) => false,
                Err(error) if error.raw_os_error() == Some(libc::ENOENT) => true,
                // The kernel returns only whole hash buckets, and this one does not fit. Retry with
                // larger buffers.
                Err(error) if error.raw_os_error() == Some(libc::ENOSPC) => {
                    capacity *= 2;
                    continue;
                }
                Err(error) => return Err(error),
            };
            let found = keys.chunks(self.key).zip(values.chunks(self.value));
            let found = found.map(|(key, value)| (key.to_vec(), value.to_vec()));
            let found = found.take(attr.read_u32(32) as usize).collect();
            return Ok((found, (!done).then_some(Cursor(Some(next)))));
        }
    }
}

/// An array of `u64` in memory that is shared with the BPF programs.
#[derive(Debug)]
pub(crate) struct SharedArray {
    base: NonNull<AtomicU64>,
    len: usize,
}

// SAFETY: every access is atomic.
unsafe impl Send for SharedArray {}
// SAFETY: every access is atomic.
unsafe impl Sync for SharedArray {}

impl SharedArray {
    /// Maps a `BPF_F_MMAPABLE` array into memory. `len` is the array's total size in 8-byte words.
    pub(crate) fn map(fd: BorrowedFd, len: usize) -> io::Result<Self> {
        // SAFETY: this creates a new mapping, so no existing memory is affected. The kernel checks
        // that the length fits the BPF map.
        let base = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                len * 8,
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_SHARED,
                fd.as_raw_fd(),
                0,
            )
        };
        if base == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let base = NonNull::new(base.cast())
            .ok_or_else(|| io::Error::other("mmap returned a null pointer"))?;
        Ok(Self { base, len })
    }

    pub(crate) fn slots(&self) -> &[AtomicU64] {
        // SAFETY: the mapping is page aligned, `len` values long, and lives as long as `self`.
        unsafe { std::slice::from_raw_parts(self.base.as_ptr(), self.len) }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn read(&self, limit: usize) -> Vec<u64> {
        self.slots().iter().take(limit).map(|slot| slot.load(Ordering::Relaxed)).collect()
    }

    /// Writes values starting at `offset`. Returns `false` if they do not fit.
    pub(crate) fn write(&self, offset: usize, values: impl ExactSizeIterator<Item = u64>) -> bool {
        let end = offset.saturating_add(values.len());
        let Some(slots) = self.slots().get(offset..end) else { return false };
        for (slot, value) in slots.iter().zip(values) {
            slot.store(value, Ordering::Release);
        }
        true
    }
}

impl Drop for SharedArray {
    fn drop(&mut self) {
        // SAFETY: this is the mapping that `map` created, and no reference outlives `self`.
        unsafe { libc::munmap(self.base.as_ptr().cast(), self.len * 8) };
    }
}

const _: () = assert!(cfg!(target_endian = "little"), "infos are read as words of two fields");

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    /// A kernel with `nohz_full` refuses the global `membarrier` with `EINVAL`. An unknown command
    /// simulates that, and the call must then sleep instead.
    #[test]
    fn a_refused_barrier_still_waits() {
        let start = Instant::now();
        barrier_or_sleep(-1);
        assert!(start.elapsed() >= GRACE_FALLBACK);
    }
}
