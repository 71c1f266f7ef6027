//! Socket options for path probing.

#![allow(unsafe_code, reason = "socket options that nix does not have")]

use std::{io, net::UdpSocket, os::fd::AsRawFd};

/// Makes a socket send unfragmented datagrams up to its link's MTU, ignoring the kernel's cached
/// path MTU (RFC 8899 section 4.5).
///
/// # Errors
/// See setsockopt(2).
pub fn never_fragment(socket: &UdpSocket) -> io::Result<()> {
    if socket.local_addr()?.is_ipv6() {
        set(socket, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, &libc::IPV6_PMTUDISC_PROBE)?;
        set(socket, libc::IPPROTO_IPV6, libc::IPV6_DONTFRAG, &1_i32)
    } else {
        set(socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, &libc::IP_PMTUDISC_PROBE)
    }
}

/// Attaches a filter that accepts only frames with two or four `bytes` at offset `at`, and
/// truncates them to 256 bytes. `at` includes the 14 bytes of an Ethernet header, even if the frame
/// has none.
pub(crate) fn attach_match_filter(
    socket: &impl AsRawFd,
    at: usize,
    bytes: &[u8],
) -> io::Result<()> {
    let at = at.checked_sub(libc::ETH_HLEN as usize).and_then(|at| u32::try_from(at).ok());
    let at = at.ok_or(io::ErrorKind::InvalidInput)?.wrapping_add_signed(libc::SKF_NET_OFF);
    let step = |code: u32, jf, k| libc::sock_filter { code: code as u16, jt: 0, jf, k };
    let width = if bytes.len() == 2 { libc::BPF_H } else { libc::BPF_W };
    let value = bytes.iter().fold(0, |value, byte| value << 8 | u32::from(*byte));
    let mut steps = [
        step(libc::BPF_LD | width | libc::BPF_ABS, 0, at),
        step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, value),
        step(libc::BPF_RET | libc::BPF_K, 0, 256),
        step(libc::BPF_RET | libc::BPF_K, 0, 0),
    ];
    // The kernel copies the instructions during `setsockopt`, so `steps` need not outlive the call.
    let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
    set(socket, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program)
}

pub(crate) fn set<T>(socket: &impl AsRawFd, level: i32, name: i32, value: &T) -> io::Result<()> {
    let (value, length) = (std::ptr::from_ref(value).cast(), size_of::<T>() as libc::socklen_t);
    // SAFETY: the value lives through the call, and `length` is its size.
    let result = unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, value, length) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
