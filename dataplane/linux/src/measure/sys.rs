//! The system calls of test traffic that nix does not have.

#![allow(unsafe_code, reason = "TCP_INFO and SIOCETHTOOL have no safe wrappers")]

use std::{
    io,
    net::TcpStream,
    os::fd::{AsRawFd as _, OwnedFd},
};

use mesh_net_types::measure::Measurement;
use nix::{
    errno::Errno,
    sys::socket::{AddressFamily, SockFlag, SockType, socket},
};

/// The size of the buffer for an ethtool request, in 32-bit words.
const WORDS: usize = 4096;
/// The length of a feature's name, with its padding.
pub(super) const NAME_LEN: usize = 32;
/// The number of the string set that names the features.
const ETH_SS_FEATURES: u32 = 4;

/// The ethtool requests that only read. See `linux/ethtool.h` for their structures.
#[derive(Clone, Copy)]
pub(super) enum Ethtool {
    /// `ETHTOOL_GSET`.
    Settings,
    /// `ETHTOOL_GCHANNELS`.
    Channels,
    /// `ETHTOOL_GSSET_INFO` for the features.
    FeatureCount,
    /// `ETHTOOL_GSTRINGS` for the features.
    FeatureNames,
    /// `ETHTOOL_GFEATURES`.
    Features,
}

/// Reads a connection's counters. `count` is the number of bytes that were acknowledged.
pub(super) fn tcp_info(stream: &TcpStream) -> io::Result<Measurement> {
    // The C libraries declare `struct tcp_info` with different lengths, so it is read as words.
    let mut info = [0_u32; 40];
    let (fd, mut length) = (stream.as_raw_fd(), size_of_val(&info) as libc::socklen_t);
    let to = info.as_mut_ptr().cast();
    // SAFETY: the kernel writes at most `length` bytes, which is the size of `info`.
    Errno::result(unsafe { libc::getsockopt(fd, libc::SOL_TCP, libc::TCP_INFO, to, &mut length) })?;
    let [[a, b, c, d], [e, f, g, h]] = [info[30], info[31]].map(u32::to_ne_bytes);
    let bytes_acked = u64::from_ne_bytes([a, b, c, d, e, f, g, h]);
    let (snd_mss, total_retrans, data_segs_out) = (info[4], info[25], info[39]);
    Ok(Measurement {
        count: bytes_acked,
        mss: snd_mss,
        segments: data_segs_out.into(),
        retransmitted: total_retrans.into(),
        ..Measurement::default()
    })
}

/// Sends a request about an interface of the calling thread's namespace. Returns the request's
/// structure as the kernel has filled it in.
pub(super) fn ethtool(link: &str, request: Ethtool) -> io::Result<Box<[u32; WORDS]>> {
    let head: &[u32] = match request {
        Ethtool::Settings => &[0x01],
        Ethtool::Channels => &[0x3c],
        // The mask of string sets has 64 bits, and all supported machines are little-endian.
        Ethtool::FeatureCount => &[0x37, 0, 1 << ETH_SS_FEATURES, 0],
        Ethtool::FeatureNames => {
            // The kernel writes all names whatever the size of the buffer, so check that they fit.
            let count = ethtool(link, Ethtool::FeatureCount)?[4] as usize;
            if count == 0 || count > (WORDS - 3) * 4 / NAME_LEN {
                return Err(io::ErrorKind::Unsupported.into());
            }
            &[0x1b, ETH_SS_FEATURES]
        }
        Ethtool::Features => &[0x3a, (WORDS as u32 - 2) / 4],
    };
    let mut words = Box::new([0; WORDS]);
    words[..head.len()].copy_from_slice(head);
    let mut ifr_name = [0; libc::IFNAMSIZ];
    for (to, byte) in ifr_name.iter_mut().zip(link.bytes().take(libc::IFNAMSIZ - 1)) {
        *to = byte as libc::c_char;
    }
    let ifr_ifru = libc::__c_anonymous_ifr_ifru { ifru_data: words.as_mut_ptr().cast() };
    let mut ifreq = libc::ifreq { ifr_name, ifr_ifru };
    let flags = SockFlag::SOCK_CLOEXEC;
    let fd: OwnedFd = socket(AddressFamily::Inet, SockType::Datagram, flags, None)?;
    // SAFETY: `ifreq` and `words` live through the call, and each request's answer fits `words`.
    Errno::result(unsafe { libc::ioctl(fd.as_raw_fd(), libc::SIOCETHTOOL as _, &mut ifreq) })?;
    Ok(words)
}
