//! Captures a link's packets in pcap format. This takes only a packet socket and a file header, so
//! a capture does not depend on an external program.

use std::{
    io::{ErrorKind, Write},
    os::fd::{AsFd, AsRawFd, BorrowedFd},
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result};
use nix::{
    errno::Errno,
    net::if_::if_nametoindex,
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::socket::{
        AddressFamily, LinkAddr, SockFlag, SockProtocol, SockType, recvfrom, setsockopt, socket,
        sockopt,
    },
};

/// The largest packet that is captured whole. It allows for GSO packets, not yet segmented.
const PACKET_MAX: usize = 256 << 10;
/// The size of the socket's receive buffer in bytes. It holds the packets that arrive while earlier
/// ones are written to the output.
const RECEIVE_BUFFER: usize = 16 << 20;
/// LINKTYPE_ETHERNET.
pub(crate) const ETHERNET: u32 = 1;
/// LINKTYPE_RAW: IP packets without a header before them.
pub(crate) const RAW: u32 = 101;

/// The header of a pcap file with microsecond timestamps (draft-ietf-opsawg-pcap).
fn header(link_type: u32) -> [u8; 24] {
    let mut out = [0; 24];
    out[..4].copy_from_slice(&0xa1b2_c3d4_u32.to_le_bytes());
    out[4..6].copy_from_slice(&2_u16.to_le_bytes());
    out[6..8].copy_from_slice(&4_u16.to_le_bytes());
    out[16..20].copy_from_slice(&u32::try_from(PACKET_MAX).unwrap_or(u32::MAX).to_le_bytes());
    out[20..].copy_from_slice(&link_type.to_le_bytes());
    out
}

/// The pcap record header that precedes each packet.
fn packet_header(time: SystemTime, length: usize) -> [u8; 16] {
    let time = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    let length = u32::try_from(length).unwrap_or(u32::MAX);
    // pcap stores the seconds as a `u32`, which is enough until 2106.
    let seconds = u32::try_from(time.as_secs()).unwrap_or(u32::MAX);
    let mut out = [0; 16];
    for (field, value) in [seconds, time.subsec_micros(), length, length].into_iter().enumerate() {
        out[field * 4..][..4].copy_from_slice(&value.to_le_bytes());
    }
    out
}

/// Writes the packets of `link` to `out` as pcap. The link must be in the calling thread's
/// namespace. Returns when `stop` becomes readable, or when the reader closes `out`.
pub(crate) fn run(
    link: &str,
    link_type: u32,
    out: &mut (dyn Write + Send),
    stop: BorrowedFd<'_>,
) -> Result<()> {
    let index = usize::try_from(if_nametoindex(link).with_context(|| format!("find {link}"))?)?;
    let packets = socket(
        AddressFamily::Packet,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK,
        SockProtocol::EthAll,
    )
    .context("open a packet socket")?;
    setsockopt(&packets, sockopt::RcvBufForce, &RECEIVE_BUFFER)
        .context("enlarge the socket's receive buffer")?;
    let written =
        out.write_all(&header(link_type)).and_then(|()| write_all(&packets, index, out, stop));
    match written {
        // The reader, such as `head`, has closed the pipe.
        Err(e) if e.kind() == ErrorKind::BrokenPipe => Ok(()),
        other => other.context("write the capture"),
    }
}

fn write_all(
    packets: &impl AsFd,
    index: usize,
    out: &mut (dyn Write + Send),
    stop: BorrowedFd<'_>,
) -> std::io::Result<()> {
    let mut buffer = vec![0; PACKET_MAX];
    loop {
        // Flush before blocking, so that the reader sees all packets captured so far.
        out.flush()?;
        let mut ready =
            [PollFd::new(packets.as_fd(), PollFlags::POLLIN), PollFd::new(stop, PollFlags::POLLIN)];
        match poll(&mut ready, PollTimeout::NONE) {
            Err(Errno::EINTR) => continue,
            other => other?,
        };
        let stopped = ready[1].any().unwrap_or(true);
        // Drain the socket even if `stop` has fired, so that packets that arrived earlier are not
        // lost.
        loop {
            let socket = packets.as_fd().as_raw_fd();
            match recvfrom::<LinkAddr>(socket, &mut buffer) {
                Ok((length, Some(from))) if from.ifindex() == index => {
                    out.write_all(&packet_header(SystemTime::now(), length))?;
                    out.write_all(&buffer[..length])?;
                }
                Ok(_) => {}
                Err(Errno::EAGAIN) => break,
                // Keep capturing after a signal, and after the link went down: it may come up
                // again.
                Err(Errno::ENETDOWN | Errno::EINTR) => {}
                Err(e) => return Err(e.into()),
            }
        }
        if stopped {
            return out.flush();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn headers_match_the_pcap_format() {
        let header = header(ETHERNET);
        assert_eq!(header[..8], [0xd4, 0xc3, 0xb2, 0xa1, 2, 0, 4, 0]);
        assert_eq!(header[16..], [0, 0, 4, 0, 1, 0, 0, 0]);
        let time = UNIX_EPOCH + Duration::new(1, 2_000);
        let packet = packet_header(time, 60);
        assert_eq!(packet, [1, 0, 0, 0, 2, 0, 0, 0, 60, 0, 0, 0, 60, 0, 0, 0]);
    }
}
