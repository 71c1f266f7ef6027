//! The TAP device. Each descriptor is one queue, each frame has a `virtio_net_hdr` in front, and
//! the kernel leaves segmentation to the packet process.

#![allow(unsafe_code, reason = "ioctls, and reads and writes of several parts")]

use std::{
    fs::{self, OpenOptions},
    io::{self, IoSlice},
    os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd},
};

use mesh_esp::vnet::VnetHdr;
use mesh_net_types::net::Mtu;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};

use crate::rtnl;

/// The maximum length of an interface name. `IFNAMSIZ` is one more, because it counts the final NUL
/// (netdevice(7)).
const NAME_MAX: usize = libc::IFNAMSIZ - 1;

nix::ioctl_write_int!(tun_set_iff, b'T', 202);
nix::ioctl_write_int!(tun_set_offload, b'T', 208);
nix::ioctl_write_ptr!(tun_set_vnet_hdr_size, b'T', 216, libc::c_int);
// The kernel defines this ioctl as a read, although it passes data to the kernel.
nix::ioctl_read!(tun_set_steering, b'T', 224, libc::c_int);

const TUN_F_CSUM: u64 = 0x01;
const TUN_F_TSO4: u64 = 0x02;
const TUN_F_TSO6: u64 = 0x04;
const TUN_F_TSO_ECN: u64 = 0x08;
const TUN_F_USO4: u64 = 0x20;
const TUN_F_USO6: u64 = 0x40;

/// Creates a TAP, and returns its queues.
///
/// # Errors
/// Fails if a system call fails, for example if `/dev/net/tun` is missing or another link has this
/// name.
pub(crate) fn create(name: &str, queues: usize, mtu: Mtu) -> io::Result<Vec<OwnedFd>> {
    let mut fds = vec![first_queue(name)?];
    for _ in 1..queues {
        fds.push(queue(name, 0)?);
    }
    steer(&fds)?;
    // Disable IPv6 before the link is up, or the link gets an address and solicits routers.
    let _ = fs::write(format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6"), "1");
    set_mtu(name, mtu)?;
    up(name)?;
    Ok(fds)
}

/// Creates the TAP with `IFF_TUN_EXCL`, and returns its first queue. If a TAP of this name exists,
/// it belongs to a packet process that meshd can no longer reach. That TAP is deleted first, which
/// makes the old process exit.
fn first_queue(name: &str) -> io::Result<OwnedFd> {
    match queue(name, libc::IFF_TUN_EXCL) {
        Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
            // Check that the existing interface is a TAP like ours, by attaching a queue to it. Any
            // other interface makes this fail, and so is not deleted.
            drop(queue(name, 0)?);
            tracing::warn!("recreating the link {name}, which an unreachable packet process holds");

            match rtnl::delete_link(name) {
                // That process has exited meanwhile, and its TAP went with it.
                Err(error) if error.raw_os_error() == Some(libc::ENODEV) => {}
                outcome => outcome?,
            }

            queue(name, libc::IFF_TUN_EXCL)
        }
        result => result,
    }
}

fn queue(name: &str, extra_flags: libc::c_int) -> io::Result<OwnedFd> {
    let tun = OpenOptions::new().read(true).write(true).open("/dev/net/tun")?;
    let mut request = request(name)?;
    let flags = libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR | libc::IFF_MULTI_QUEUE;
    request.ifr_ifru.ifru_flags = (flags | extra_flags) as libc::c_short;
    let fd = tun.as_raw_fd();
    // SAFETY: the request outlives the call, and has the type that the kernel reads.
    unsafe { libc_ok(libc::ioctl(fd, libc::TUNSETIFF, &raw const request))? };
    let header = VnetHdr::LEN as libc::c_int;
    // SAFETY: the integer outlives the call, and has the type that the kernel reads.
    unsafe { tun_set_vnet_hdr_size(fd, &raw const header)? };
    offload(fd)?;
    Ok(tun.into())
}

/// Attaches a BPF program that picks the TAP queue by the packet's flow hash, so that each flow
/// stays on one queue.
///
/// By default a TAP sends a flow to the queue on which its replies last arrived (`tun_flow_update`
/// in drivers/net/tun.c). Both ends of a tunnel do this. If they once pick different queues, they
/// swap queues on every round trip for the rest of the flow, which reorders its packets.
///
/// # Errors
/// Fails if the kernel refuses the BPF program.
pub(crate) fn steer(queues: &[OwnedFd]) -> io::Result<()> {
    /// `struct bpf_insn`, with both registers in one byte.
    #[repr(C)]
    struct Instruction(u8, u8, i16, i32);
    /// The start of `union bpf_attr` for `BPF_PROG_LOAD`.
    #[repr(C)]
    struct Load {
        kind: u32,
        count: u32,
        code: *const Instruction,
        licence: *const libc::c_char,
    }
    const PROG_LOAD: libc::c_long = 5;
    const SOCKET_FILTER: u32 = 1;
    /// The offset of `hash` in `struct __sk_buff`.
    const HASH: i16 = 68;
    let [queue, _, ..] = queues else { return Ok(()) };
    // r0 = *(u32 *)(r1 + HASH); exit. The kernel takes the result modulo the number of queues.
    let code = [Instruction(0x61, 0x10, HASH, 0), Instruction(0x95, 0, 0, 0)];
    let load = Load {
        kind: SOCKET_FILTER,
        count: code.len() as u32,
        code: code.as_ptr(),
        licence: c"GPL".as_ptr(),
    };
    let size = size_of::<Load>();
    // SAFETY: the attributes have this size, and they and their pointers are valid throughout the
    // call. The descriptor is new, and nothing else owns it.
    let program = unsafe {
        let fd = libc::syscall(libc::SYS_bpf, PROG_LOAD, &raw const load, size) as libc::c_int;
        libc_ok(fd)?;
        OwnedFd::from_raw_fd(fd)
    };
    let mut fd = program.as_raw_fd();
    // SAFETY: the kernel only reads the descriptor, and takes its own reference to the program.
    unsafe { tun_set_steering(queue.as_raw_fd(), &raw mut fd)? };
    Ok(())
}

/// Enables checksum and segmentation offloads. Returns whether the kernel supports UDP segmentation
/// offload too.
fn offload(fd: i32) -> io::Result<bool> {
    let tcp = TUN_F_CSUM | TUN_F_TSO4 | TUN_F_TSO6 | TUN_F_TSO_ECN;
    // SAFETY: the call takes only integers.
    let all = unsafe { tun_set_offload(fd, tcp | TUN_F_USO4 | TUN_F_USO6) };
    if all.is_ok() {
        return Ok(true);
    }
    // SAFETY: the call takes only integers.
    unsafe { tun_set_offload(fd, tcp)? };
    Ok(false)
}

/// Returns whether the TAP accepts UDP GSO frames.
pub(crate) fn supports_udp_gso(queue: &impl AsRawFd) -> bool {
    offload(queue.as_raw_fd()).unwrap_or(false)
}

fn request(name: &str) -> io::Result<libc::ifreq> {
    // SAFETY: all zeros are a valid `ifreq`: it holds integers, and pointers that are not followed.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    if name.is_empty() || name.len() > NAME_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("link name {name:?}")));
    }
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = from as libc::c_char;
    }
    Ok(request)
}

fn libc_ok(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn control() -> io::Result<OwnedFd> {
    Ok(socket(AddressFamily::Inet, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?)
}

/// Sets the link's MTU, which limits inner IP packets.
///
/// # Errors
/// Fails if the link is gone, or if the kernel refuses the MTU.
pub(crate) fn set_mtu(name: &str, mtu: Mtu) -> io::Result<()> {
    let mut request = request(name)?;
    request.ifr_ifru.ifru_mtu = mtu.get() as libc::c_int;
    // SAFETY: the request outlives the call.
    unsafe { libc_ok(libc::ioctl(control()?.as_raw_fd(), libc::SIOCSIFMTU, &raw const request)) }
}

/// Lets the link take GSO frames of any ordinary size, also if it was taken over.
///
/// Tasks keep their frames smaller, but frames from outside and from GRO have up to 64 KiB. The
/// kernel would cut those into packets, and the process would read each packet alone.
///
/// # Errors
/// Fails if the link is gone.
pub(crate) fn take_whole_frames(name: &str) -> io::Result<()> {
    rtnl::set_gso_max_size(name, 64 << 10)
}

/// Returns whether the link has this MTU, and whether it is up.
pub(crate) fn check(name: &str, mtu: Mtu) -> io::Result<(bool, bool)> {
    let control = control()?;
    let (mut size, mut flags) = (request(name)?, request(name)?);
    // SAFETY: each ioctl fills in the union field that is read afterwards.
    let (size, flags) = unsafe {
        libc_ok(libc::ioctl(control.as_raw_fd(), libc::SIOCGIFMTU, &raw mut size))?;
        libc_ok(libc::ioctl(control.as_raw_fd(), libc::SIOCGIFFLAGS, &raw mut flags))?;
        (size.ifr_ifru.ifru_mtu, flags.ifr_ifru.ifru_flags)
    };
    Ok((size == mtu.get() as libc::c_int, flags & libc::IFF_UP as i16 != 0))
}

/// Brings the link up and sets its MTU, where needed. Returns whether anything was changed.
///
/// # Errors
/// Fails if the link is gone, or if the kernel refuses the change.
pub(crate) fn heal(name: &str, mtu: Mtu) -> io::Result<bool> {
    let (fits, is_up) = check(name, mtu)?;
    if !fits {
        set_mtu(name, mtu)?;
    }
    if !is_up {
        up(name)?;
    }
    Ok(!fits || !is_up)
}

fn up(name: &str) -> io::Result<()> {
    let control = control()?;
    let mut request = request(name)?;
    // SAFETY: the first ioctl fills in the flags field, and the second reads it with `IFF_UP`
    // added.
    unsafe {
        libc_ok(libc::ioctl(control.as_raw_fd(), libc::SIOCGIFFLAGS, &raw mut request))?;
        request.ifr_ifru.ifru_flags |= libc::IFF_UP as libc::c_short;
        libc_ok(libc::ioctl(control.as_raw_fd(), libc::SIOCSIFFLAGS, &raw const request))
    }
}

/// Returns how many frames were dropped because their queue was full.
pub(crate) fn dropped(name: &str) -> Option<u64> {
    rtnl::tx_dropped(name)
}

/// One queue of the TAP, borrowed by a packet thread.
#[derive(Debug)]
pub(crate) struct Queue<'a> {
    fd: BorrowedFd<'a>,
}

impl<'a> Queue<'a> {
    pub(crate) fn new(fd: &'a OwnedFd) -> Self {
        Self { fd: fd.as_fd() }
    }

    /// Reads one frame, preceded by its `virtio_net_hdr`. If the queue is empty, this blocks when
    /// `wait` is set, and returns `None` otherwise.
    ///
    /// # Errors
    /// Fails if the link is gone.
    pub(crate) fn read(&self, buffer: &mut [u8], wait: bool) -> io::Result<Option<usize>> {
        let part = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
        let flags = if wait { 0 } else { libc::RWF_NOWAIT };
        loop {
            // SAFETY: the single iovec describes the buffer, which is borrowed for the call.
            let read = unsafe { libc::preadv2(self.fd.as_raw_fd(), &raw const part, 1, -1, flags) };
            if let Ok(read) = usize::try_from(read) {
                return Ok(Some(read));
            }
            let error = io::Error::last_os_error();
            match error.raw_os_error() {
                Some(libc::EAGAIN) if !wait => return Ok(None),
                // Before Linux 6.4 a TAP lacks `RWF_NOWAIT`, so poll first. The read then cannot
                // block, because no other thread reads this queue.
                Some(libc::EOPNOTSUPP) if !wait => {
                    return if self.is_ready()? { self.read(buffer, true) } else { Ok(None) };
                }
                Some(libc::EINTR) => {}
                // An operator may have set the TAP down. Treat that as an empty queue, because
                // [`heal`] brings the TAP up again.
                Some(libc::EIO | libc::EBADFD) if !wait => return Ok(None),
                _ => return Err(error),
            }
        }
    }

    /// Returns whether a read would succeed without blocking.
    fn is_ready(&self) -> io::Result<bool> {
        let mut asked = libc::pollfd { fd: self.fd.as_raw_fd(), events: libc::POLLIN, revents: 0 };
        // SAFETY: there is one entry, which is borrowed for the call.
        match unsafe { libc::poll(&raw mut asked, 1, 0) } {
            -1 => Err(io::Error::last_os_error()),
            _ => Ok(asked.revents & libc::POLLIN != 0),
        }
    }

    /// Writes one frame from several buffers, which must begin with its `virtio_net_hdr`.
    ///
    /// # Errors
    /// Fails if the link is down or gone, or if it rejects the frame.
    pub(crate) fn write(&self, parts: &[IoSlice<'_>]) -> io::Result<()> {
        let count = libc::c_int::try_from(parts.len()).map_err(io::Error::other)?;
        // SAFETY: `IoSlice` is documented to have the layout of an iovec, and all slices are
        // borrowed for the call.
        let written = unsafe { libc::writev(self.fd.as_raw_fd(), parts.as_ptr().cast(), count) };
        if written < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }
}
