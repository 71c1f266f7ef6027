//! The UDP sockets: one per queue, all on the ESP port. An incoming packet is steered to the queue
//! that its SPI names. Outgoing packets are segmented by the kernel or the NIC (UDP GSO).

#![allow(unsafe_code, reason = "socket options and messages that nix does not wrap")]

use std::{
    io,
    mem::{MaybeUninit, size_of},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    os::fd::{AsRawFd, FromRawFd, OwnedFd},
    thread,
    time::{Duration, Instant},
};

use mesh_esp::Queue;

/// The size of each socket buffer, in bytes: a few milliseconds of traffic on a fast link.
const BUFFER: libc::c_int = 7 << 20;
const SO_MEMINFO: libc::c_int = 55;
const UDP_SEGMENT: libc::c_int = 103;
const UDP_GRO: libc::c_int = 104;
/// The level and the type of the control message that carries the type of service.
const TOS_V4: (libc::c_int, libc::c_int) = (libc::IPPROTO_IP, libc::IP_TOS);
const TOS_V6: (libc::c_int, libc::c_int) = (libc::IPPROTO_IPV6, libc::IPV6_TCLASS);
/// The maximum number of segments in one UDP GSO send. This is the kernel's `UDP_MAX_SEGMENTS`
/// (include/linux/udp.h) before Linux 6.9.
pub(crate) const SEGMENTS_MAX: usize = 64;
/// The most bytes in one send: the size limit of an IP packet, less room for the headers.
pub(crate) const BYTES_MAX: usize = 65_000;
/// The most bytes that one receive can return.
pub(crate) const DATAGRAM_MAX: usize = 65_536;
/// If the buffers of one `recvmmsg` call hold more than this many bytes on average, the traffic
/// counts as a bulk transfer.
const BULK: usize = 16 << 10;
/// After this many `recvmmsg` calls that each received one packet, the next call offers more
/// buffers, to find out whether more packets are queued.
const LOOK_AHEAD_EVERY: u32 = 8;

/// How long to wait for the ESP port to become free. An old packet process whose TAP was just
/// removed needs time to exit and close its sockets.
const BIND_TIMEOUT: Duration = Duration::from_secs(1);

/// Creates the sockets of all queues.
///
/// # Errors
/// Fails if the address is not local, or if the port is in use.
pub(crate) fn create(local: SocketAddr, queues: usize) -> io::Result<Vec<OwnedFd>> {
    // With `SO_REUSEPORT`, the sockets could share the port with another process, which would then
    // get some of the packets. So first check with a test socket that the port can be bound
    // exclusively. If another thread forks meanwhile, the child keeps the test socket open until it
    // execs, so both steps are retried.
    let bind_all = || -> io::Result<Vec<OwnedFd>> {
        drop(UdpSocket::bind(local)?);
        (0..queues).map(|_| bind(local)).collect()
    };
    let deadline = Instant::now() + BIND_TIMEOUT;
    let sockets = loop {
        match bind_all() {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline => {
                thread::sleep(Duration::from_millis(1));
            }
            bound => break bound?,
        }
    };
    if let (Some(first), true) = (sockets.first(), queues > 1) {
        steer(first, queues)?;
    }
    Ok(sockets)
}

/// Creates one socket. With port 0 the kernel chooses a port that no other socket has.
pub(crate) fn bind(local: SocketAddr) -> io::Result<OwnedFd> {
    // The UDP checksum stays on, although ESP needs none. Without it the kernel refuses UDP_SEGMENT
    // (EINVAL in `udp_send_skb`), and each packet would need its own send.
    let fd = open(local.is_ipv6(), libc::SOCK_DGRAM, 0)?;
    set(&fd, libc::SOL_SOCKET, libc::SO_REUSEPORT, &libc::c_int::from(local.port() != 0))?;
    set(&fd, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, &BUFFER)?;
    if local.is_ipv6() {
        set(&fd, libc::IPPROTO_IPV6, libc::IPV6_V6ONLY, &1)?;
    }
    set(&fd, libc::IPPROTO_UDP, UDP_GRO, &1)?;
    bound(fd, local)
}

/// Creates a socket that only sends. It is connected to its own address, so it receives nothing,
/// and does not count as a listener that holds a published port. `SO_REUSEADDR` lets a program of
/// the host bind the port too.
pub(crate) fn for_sending(local: SocketAddr) -> io::Result<OwnedFd> {
    let fd = open(local.is_ipv6(), libc::SOCK_DGRAM, 0)?;
    set(&fd, libc::SOL_SOCKET, libc::SO_REUSEADDR, &1)?;
    let socket = UdpSocket::from(bound(fd, local)?);
    socket.connect(local)?;
    Ok(socket.into())
}

/// Creates a raw socket that sends whole IP packets. It is bound to `local`, so the routes for that
/// source address apply.
pub(crate) fn raw(local: IpAddr) -> io::Result<OwnedFd> {
    bound(open(local.is_ipv6(), libc::SOCK_RAW, libc::IPPROTO_RAW)?, (local, 0).into())
}

fn open(v6: bool, kind: libc::c_int, protocol: libc::c_int) -> io::Result<OwnedFd> {
    let family = if v6 { libc::AF_INET6 } else { libc::AF_INET };
    // SAFETY: the call takes only integers; the descriptor is new, and nothing else owns it.
    let fd = unsafe {
        let fd = libc::socket(family, kind | libc::SOCK_CLOEXEC, protocol);
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        OwnedFd::from_raw_fd(fd)
    };
    set(&fd, libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, &BUFFER)?;
    // Our own probes find the path MTU, so tell the kernel to ignore its cached path MTU and never
    // to fragment.
    if v6 {
        set(&fd, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, &libc::IPV6_PMTUDISC_PROBE)?;
    } else {
        set(&fd, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, &libc::IP_PMTUDISC_PROBE)?;
    }
    Ok(fd)
}

fn bound(fd: OwnedFd, local: SocketAddr) -> io::Result<OwnedFd> {
    let (address, length) = to_sockaddr(local);
    // SAFETY: the address has this length, and is borrowed for the call.
    let status = unsafe { libc::bind(fd.as_raw_fd(), (&raw const address).cast(), length) };
    if status < 0 { Err(io::Error::last_os_error()) } else { Ok(fd) }
}

/// Returns the address and the port from which a socket sends.
pub(crate) fn local_address(socket: &OwnedFd) -> Option<SocketAddr> {
    // SAFETY: all zeros are a valid address with an unspecified family.
    let mut name: libc::sockaddr_storage = unsafe { std::mem::zeroed() };
    let mut length = size_of_val(&name) as libc::socklen_t;
    let (fd, to) = (socket.as_raw_fd(), (&raw mut name).cast());
    // SAFETY: the kernel writes at most `length` bytes into `name`, which is borrowed for the call.
    let status = unsafe { libc::getsockname(fd, to, &raw mut length) };
    from_sockaddr(&name).filter(|_| status == 0)
}

/// Releases the port of a socket that was bound to port 0 (see the kernel's `__udp_disconnect`).
/// The next send assigns a new random port. A thread that is blocked in a receive on the socket
/// then receives on the new port.
pub(crate) fn release_port(socket: &OwnedFd) -> io::Result<()> {
    let nowhere = libc::sockaddr { sa_family: libc::AF_UNSPEC as u16, sa_data: [0; 14] };
    let length = size_of::<libc::sockaddr>() as libc::socklen_t;
    // SAFETY: the address has this length, and is borrowed for the call.
    let status = unsafe { libc::connect(socket.as_raw_fd(), &raw const nowhere, length) };
    if status < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn set<T>(fd: &OwnedFd, level: libc::c_int, option: libc::c_int, value: &T) -> io::Result<()> {
    let length = size_of::<T>() as libc::socklen_t;
    // SAFETY: the value is borrowed for the call, and its size is given.
    let status = unsafe {
        libc::setsockopt(fd.as_raw_fd(), level, option, (&raw const *value).cast(), length)
    };
    if status < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Returns how many packets were dropped because the socket's receive buffer was full.
pub(crate) fn dropped(socket: &OwnedFd) -> u64 {
    let mut info = [0_u32; libc::SK_MEMINFO_DROPS as usize + 1];
    let mut length = size_of_val(&info) as libc::socklen_t;
    let (fd, to) = (socket.as_raw_fd(), (&raw mut info).cast());
    // SAFETY: the kernel writes at most `length` bytes into `info`, which is borrowed for the call.
    let status = unsafe { libc::getsockopt(fd, libc::SOL_SOCKET, SO_MEMINFO, to, &raw mut length) };
    info.last().filter(|_| status == 0).map_or(0, |drops| u64::from(*drops))
}

/// Returns how many bytes of the socket's packets have not left the host yet.
pub(crate) fn unsent(socket: &OwnedFd) -> usize {
    let mut bytes: libc::c_int = 0;
    // SAFETY: the kernel writes one integer, which is borrowed for the call.
    unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    usize::try_from(bytes).unwrap_or(0)
}

/// Steers each packet to the socket that the low bits of its SPI name. The SPI is the first word of
/// the UDP payload, which classic BPF loads in host byte order.
fn steer(first: &OwnedFd, queues: usize) -> io::Result<()> {
    let op = |code: u32, k: u32| libc::sock_filter { code: code as u16, jt: 0, jf: 0, k };
    let mut program = [
        op(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0),
        op(libc::BPF_ALU | libc::BPF_AND | libc::BPF_K, Queue::MAX as u32 - 1),
        op(libc::BPF_ALU | BPF_MOD | libc::BPF_K, queues as u32),
        op(libc::BPF_RET | BPF_A, 0),
    ];
    let program = libc::sock_fprog { len: program.len() as u16, filter: program.as_mut_ptr() };
    set(first, libc::SOL_SOCKET, libc::SO_ATTACH_REUSEPORT_CBPF, &program)
}
const BPF_MOD: u32 = 0x90;
const BPF_A: u32 = 0x10;

/// Converts an address to the kernel's representation.
pub(crate) fn to_sockaddr(address: SocketAddr) -> (libc::sockaddr_storage, libc::socklen_t) {
    // SAFETY: all zeros are a valid address with an unspecified family.
    let mut storage: libc::sockaddr_storage = unsafe { std::mem::zeroed() };
    let at = &raw mut storage;
    let length = match address {
        SocketAddr::V4(v4) => {
            let raw = libc::sockaddr_in {
                sin_family: libc::AF_INET as u16,
                sin_port: v4.port().to_be(),
                sin_addr: libc::in_addr { s_addr: u32::from(*v4.ip()).to_be() },
                sin_zero: [0; 8],
            };
            // SAFETY: `sockaddr_storage` is large enough and aligned for any address.
            unsafe { at.cast::<libc::sockaddr_in>().write(raw) };
            size_of::<libc::sockaddr_in>()
        }
        SocketAddr::V6(v6) => {
            let raw = libc::sockaddr_in6 {
                sin6_family: libc::AF_INET6 as u16,
                sin6_port: v6.port().to_be(),
                sin6_flowinfo: 0,
                sin6_addr: libc::in6_addr { s6_addr: v6.ip().octets() },
                sin6_scope_id: v6.scope_id(),
            };
            // SAFETY: `sockaddr_storage` is large enough and aligned for any address.
            unsafe { at.cast::<libc::sockaddr_in6>().write(raw) };
            size_of::<libc::sockaddr_in6>()
        }
    };
    (storage, length as libc::socklen_t)
}

fn from_sockaddr(storage: &libc::sockaddr_storage) -> Option<SocketAddr> {
    let at = &raw const *storage;
    match i32::from(storage.ss_family) {
        libc::AF_INET => {
            // SAFETY: the kernel wrote an address of this family.
            let v4 = unsafe { *at.cast::<libc::sockaddr_in>() };
            let ip = Ipv4Addr::from(u32::from_be(v4.sin_addr.s_addr));
            Some((IpAddr::from(ip), u16::from_be(v4.sin_port)).into())
        }
        libc::AF_INET6 => {
            // SAFETY: the kernel wrote an address of this family.
            let v6 = unsafe { *at.cast::<libc::sockaddr_in6>() };
            let ip = Ipv6Addr::from(v6.sin6_addr.s6_addr);
            Some((IpAddr::from(ip), u16::from_be(v6.sin6_port)).into())
        }
        _ => None,
    }
}

#[repr(C)]
#[derive(Clone, Copy)]
union Control {
    header: libc::cmsghdr,
    /// There is room for a timestamp, which comes first while [`crate::backlog`] reads its reports.
    bytes: [u8; 128],
}

const NO_CONTROL: Control = Control { bytes: [0; 128] };

/// One datagram to send, or several consecutive datagrams of equal length (the last may be
/// shorter).
#[derive(Debug, Clone, Copy)]
pub(crate) struct Send {
    /// The offset in the buffer.
    pub(crate) start: usize,
    pub(crate) len: usize,
    /// The length of each datagram but the last.
    pub(crate) segment: usize,
    /// The number of datagrams.
    pub(crate) count: usize,
    /// The peer's index.
    pub(crate) peer: usize,
    pub(crate) outer: Outer,
}

/// What varies between the outer headers of the packets to one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Outer {
    /// How far the source port is above the ESP port.
    pub(crate) port: u8,
    /// The type of service, or the traffic class.
    pub(crate) tos: u8,
}

impl Send {
    /// Splits this send into single datagrams.
    pub(crate) fn pieces(self) -> impl Iterator<Item = Self> {
        let end = self.start + self.len;
        (self.start..end).step_by(self.segment.max(1)).map(move |start| {
            let len = self.segment.min(end - start);
            Self { start, len, segment: len, count: 1, ..self }
        })
    }
}

/// How long packets are segmented in user space after the kernel has refused GSO for some link.
const NO_GSO_PERIOD: Duration = Duration::from_secs(1);

/// What a send does if the socket's buffer is full.
#[derive(Debug, Clone, Copy)]
pub(crate) enum WhenFull {
    /// The send blocks, which slows the sending tasks.
    Wait,
    /// The send fails and its packets are dropped. This is for threads with other work, which a
    /// slow link must not delay.
    Drop,
}

/// Sends batches of datagrams. Its buffers are reused from call to call.
pub(crate) struct Sender {
    /// The socket that was passed to the current call of `send`.
    fd: libc::c_int,
    flags: libc::c_int,
    headers: Vec<libc::mmsghdr>,
    parts: Vec<libc::iovec>,
    controls: Vec<Control>,
    /// The datagrams of a send that is segmented in user space, because the kernel refused GSO.
    singles: Vec<Send>,
    no_gso_until: Option<Instant>,
}

impl Sender {
    pub(crate) fn new(when_full: WhenFull) -> Self {
        Self {
            fd: -1,
            flags: match when_full {
                WhenFull::Wait => 0,
                WhenFull::Drop => libc::MSG_DONTWAIT,
            },
            headers: Vec::new(),
            parts: Vec::new(),
            controls: Vec::new(),
            singles: Vec::new(),
            no_gso_until: None,
        }
    }

    /// Sends everything in order, and calls `failed` for each send that the kernel rejected.
    pub(crate) fn send<'a>(
        &mut self,
        socket: &OwnedFd,
        buffer: &[u8],
        sends: &[Send],
        to: impl Fn(usize) -> &'a (libc::sockaddr_storage, libc::socklen_t),
        mut failed: impl FnMut(&Send, io::Error),
    ) {
        self.fd = socket.as_raw_fd();
        self.no_gso_until = self.no_gso_until.filter(|until| Instant::now() < *until);
        let mut rest = sends;
        while !rest.is_empty() {
            let done = self.send_unsplit(buffer, rest, &to, &mut failed);
            rest = rest.get(done..).unwrap_or_default();
            let Some((first, others)) = rest.split_first() else { break };
            let mut singles = std::mem::take(&mut self.singles);
            singles.clear();
            singles.extend(first.pieces());
            self.send_unsplit(buffer, &singles, &to, &mut failed);
            self.singles = singles;
            rest = others;
        }
    }

    /// Transmits `sends` in order, leaving their segmentation to the kernel (GSO). Stops before the
    /// first entry that the kernel cannot segment. Returns the number of entries that were sent or
    /// passed to `failed`.
    fn send_unsplit<'a>(
        &mut self,
        buffer: &[u8],
        sends: &[Send],
        to: &impl Fn(usize) -> &'a (libc::sockaddr_storage, libc::socklen_t),
        failed: &mut impl FnMut(&Send, io::Error),
    ) -> usize {
        let mut done = 0;
        while let Some(first) = sends.get(done) {
            if first.count > 1 && self.no_gso_until.is_some() {
                break;
            }
            let (sent, error) = self.send_some(buffer, sends.get(done..).unwrap_or_default(), to);
            done += sent;
            let (Some(error), Some(first)) = (error, sends.get(done)) else { continue };
            match error.raw_os_error() {
                Some(libc::EINTR) => {}
                // The link has no checksum offload, so the kernel refuses GSO (`udp_send_skb`).
                Some(libc::EIO) if first.count > 1 => {
                    self.no_gso_until = Some(Instant::now() + NO_GSO_PERIOD);
                }
                // The segments exceed the MTU. Linux reports that as EINVAL before 6.13, and as
                // EMSGSIZE since. Send them one by one, because the last segment may be short
                // enough to fit.
                Some(libc::EINVAL | libc::EMSGSIZE) if first.count > 1 => break,
                _ => {
                    failed(first, error);
                    done += 1;
                }
            }
        }
        done
    }

    fn send_some<'a>(
        &mut self,
        buffer: &[u8],
        sends: &[Send],
        to: &impl Fn(usize) -> &'a (libc::sockaddr_storage, libc::socklen_t),
    ) -> (usize, Option<io::Error>) {
        let Self { headers, parts, controls, .. } = self;
        headers.clear();
        parts.clear();
        controls.clear();
        for send in sends {
            if send.count > 1 && self.no_gso_until.is_some() {
                break;
            }
            let Some(bytes) = buffer.get(send.start..send.start + send.len) else { break };
            parts.push(libc::iovec {
                iov_base: bytes.as_ptr().cast_mut().cast(),
                iov_len: bytes.len(),
            });
            controls.push(NO_CONTROL);
        }
        if parts.is_empty() {
            return (0, Some(io::Error::from_raw_os_error(libc::EFAULT)));
        }
        for ((send, part), control) in sends.iter().zip(parts.iter_mut()).zip(controls.iter_mut()) {
            let (address, length) = to(send.peer);
            // SAFETY: all zeros are a valid, empty `mmsghdr`. The pointers that are set below stay
            // valid throughout the call.
            let mut header: libc::mmsghdr = unsafe { std::mem::zeroed() };
            header.msg_hdr.msg_name = (&raw const *address).cast_mut().cast();
            header.msg_hdr.msg_namelen = *length;
            header.msg_hdr.msg_iov = part;
            header.msg_hdr.msg_iovlen = 1;
            header.msg_hdr.msg_controllen = control.describe(send, address.ss_family);
            header.msg_hdr.msg_control = (&raw mut *control).cast();
            headers.push(header);
        }
        let count = headers.len() as libc::c_uint;
        // SAFETY: there are `count` headers, whose iovecs, addresses and control messages all
        // outlive the call.
        let sent = unsafe { libc::sendmmsg(self.fd, headers.as_mut_ptr(), count, self.flags) };
        match usize::try_from(sent) {
            Ok(sent) => (sent, None),
            Err(_) => (0, Some(io::Error::last_os_error())),
        }
    }
}

impl Control {
    /// Writes the control messages of a send, and returns their length.
    fn describe(&mut self, send: &Send, family: libc::sa_family_t) -> usize {
        let mut len = 0;
        if send.count > 1 {
            len += self.put(len, (libc::IPPROTO_UDP, UDP_SEGMENT), send.segment as u16);
        }
        if send.outer.tos != 0 {
            let kind = if i32::from(family) == libc::AF_INET { TOS_V4 } else { TOS_V6 };
            len += self.put(len, kind, libc::c_int::from(send.outer.tos));
        }
        len
    }

    /// Writes a message with one integer after the `at` bytes of at most one other such message.
    /// Returns the space that it takes.
    fn put<T>(&mut self, at: usize, (cmsg_level, cmsg_type): (i32, i32), value: T) -> usize {
        let size = size_of::<T>() as u32;
        // SAFETY: the union has room for two such messages. It is aligned for a header, and
        // `CMSG_SPACE` keeps the next header aligned.
        unsafe {
            let header = (&raw mut *self).byte_add(at).cast::<libc::cmsghdr>();
            let cmsg_len = libc::CMSG_LEN(size) as usize;
            header.write(libc::cmsghdr { cmsg_len, cmsg_level, cmsg_type });
            libc::CMSG_DATA(header).cast::<T>().write_unaligned(value);
            libc::CMSG_SPACE(size) as usize
        }
    }
}

/// The content of one receive buffer: one datagram, or several of equal length (the last may be
/// shorter).
#[derive(Debug, Clone, Copy)]
pub(crate) struct Received {
    pub(crate) len: usize,
    pub(crate) segment: usize,
    pub(crate) from: Option<SocketAddr>,
    /// The type of service, or the traffic class.
    pub(crate) tos: u8,
}

/// Receives into buffers that are allocated once.
pub(crate) struct Receiver {
    fd: libc::c_int,
    pub(crate) buffers: Vec<Box<[u8]>>,
    headers: Vec<libc::mmsghdr>,
    parts: Vec<libc::iovec>,
    controls: Vec<Control>,
    names: Vec<libc::sockaddr_storage>,
    /// How many buffers the next `recvmmsg` call offers to the kernel.
    offered: usize,
    /// Counts the `recvmmsg` calls that received only one packet, modulo `LOOK_AHEAD_EVERY`.
    single_calls: u32,
}

impl Receiver {
    pub(crate) fn new(socket: &OwnedFd, buffers: usize) -> Self {
        // An earlier release may have created the socket. Only the option of its family applies.
        let _ = set(socket, libc::IPPROTO_IP, libc::IP_RECVTOS, &1);
        let _ = set(socket, libc::IPPROTO_IPV6, libc::IPV6_RECVTCLASS, &1);
        // SAFETY: all zeros are valid for both types.
        let (header, name) = unsafe {
            (
                MaybeUninit::<libc::mmsghdr>::zeroed().assume_init(),
                MaybeUninit::<libc::sockaddr_storage>::zeroed().assume_init(),
            )
        };
        let part = libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 0 };
        Self {
            fd: socket.as_raw_fd(),
            buffers: (0..buffers).map(|_| vec![0; DATAGRAM_MAX].into()).collect(),
            headers: vec![header; buffers],
            parts: vec![part; buffers],
            controls: vec![NO_CONTROL; buffers],
            names: vec![name; buffers],
            offered: 1,
            single_calls: 0,
        }
    }

    /// Waits for a datagram, and also receives those that are already queued, up to the number of
    /// offered buffers. Returns how many buffers were filled.
    ///
    /// # Errors
    /// Fails if the socket is broken. ICMP errors about peers are not reported here.
    pub(crate) fn wait(&mut self) -> io::Result<usize> {
        for (at, header) in self.headers.iter_mut().take(self.offered).enumerate() {
            self.parts[at].iov_base = self.buffers[at].as_mut_ptr().cast();
            self.parts[at].iov_len = self.buffers[at].len();
            let message = &mut header.msg_hdr;
            message.msg_name = (&raw mut self.names[at]).cast();
            message.msg_namelen = size_of::<libc::sockaddr_storage>() as libc::socklen_t;
            message.msg_iov = &raw mut self.parts[at];
            message.msg_iovlen = 1;
            message.msg_control = (&raw mut self.controls[at]).cast();
            message.msg_controllen = size_of::<Control>();
            message.msg_flags = 0;
            header.msg_len = 0;
        }
        let count = self.offered as libc::c_uint;
        loop {
            // SAFETY: there are `count` headers, whose pointers were just set to memory that `self`
            // owns.
            let filled = unsafe {
                libc::recvmmsg(
                    self.fd,
                    self.headers.as_mut_ptr(),
                    count,
                    libc::MSG_WAITFORONE,
                    std::ptr::null_mut(),
                )
            };
            if let Ok(filled) = usize::try_from(filled) {
                self.offer_after(filled);
                return Ok(filled);
            }
            let error = io::Error::last_os_error();
            if error.raw_os_error() != Some(libc::EINTR) {
                return Err(error);
            }
        }
    }

    /// Chooses how many buffers the next `recvmmsg` call offers, according to the traffic:
    /// - Isolated packets mostly get one buffer, so they do not wait while the kernel checks for
    ///   more.
    /// - A stream of packets gets all buffers within a few calls.
    /// - A bulk transfer gets one buffer, which stays in the CPU's cache until it is decrypted.
    fn offer_after(&mut self, filled: usize) {
        let bytes: usize = self.headers.iter().take(filled).map(|h| h.msg_len as usize).sum();
        let offered = if bytes > filled * BULK {
            1
        } else if filled > 1 {
            2 * filled
        } else {
            // A call with one buffer cannot show that more packets are queued, so offer more
            // buffers now and then.
            self.single_calls = (self.single_calls + 1) % LOOK_AHEAD_EVERY;
            1 + usize::from(self.single_calls == 0)
        };
        self.offered = offered.min(self.headers.len());
    }

    /// Offers all buffers to the next call, because a batch is expected.
    pub(crate) fn offer_all(&mut self) {
        self.offered = self.headers.len();
    }

    /// Describes the content of the buffer with this index.
    pub(crate) fn received(&self, at: usize) -> Received {
        let header = &self.headers[at];
        let len = (header.msg_len as usize).min(DATAGRAM_MAX);
        let (mut segment, mut tos) = (len, 0);
        // SAFETY: the kernel wrote control messages of the length that the header gives, into
        // memory that `self` owns.
        unsafe {
            let mut control = libc::CMSG_FIRSTHDR(&raw const header.msg_hdr);
            while !control.is_null() {
                let data = libc::CMSG_DATA(control);
                let integer = || data.cast::<libc::c_int>().read_unaligned();
                match ((*control).cmsg_level, (*control).cmsg_type) {
                    (libc::IPPROTO_UDP, UDP_GRO) => {
                        segment =
                            usize::try_from(integer()).ok().filter(|it| *it > 0).unwrap_or(len);
                    }
                    TOS_V4 => tos = data.read(),
                    TOS_V6 => tos = integer() as u8,
                    _ => {}
                }
                control = libc::CMSG_NXTHDR(&raw const header.msg_hdr, control);
            }
        }
        Received { len, segment, tos, from: from_sockaddr(&self.names[at]) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_is_received_in_batches_and_a_lone_packet_alone() {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("root");
        let up = std::process::Command::new("ip").args(["link", "set", "lo", "up"]).status();
        assert!(up.expect("ip").success());
        let local = SocketAddr::from(([127, 0, 0, 1], 4500));
        let socket = bind(local).expect("a socket");
        let mut receiver = Receiver::new(&socket, 32);
        let sender = UdpSocket::bind("127.0.0.1:0").expect("a socket");
        let send = || assert_eq!(sender.send_to(&[0; 100], local).expect("sent"), 100);
        (0..200).for_each(|_| send());
        let mut batches = Vec::new();
        while batches.iter().sum::<usize>() < 200 {
            batches.push(receiver.wait().expect("packets"));
        }
        assert!(batches.contains(&32) && batches.len() < 25, "{batches:?}");
        let mut looked_ahead = 0;
        for _ in 0..80 {
            send();
            assert_eq!(receiver.wait().expect("a packet"), 1);
            looked_ahead += receiver.offered - 1;
        }
        assert_eq!(looked_ahead, 10);
    }
}
