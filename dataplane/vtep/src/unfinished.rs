//! Lets the first segments of a TCP frame wait for the rest, as the kernel's GRO can.
//!
//! Linux sets PSH on the last segment of each write and of each GSO frame. So a segment without it
//! is no lone packet. The thread keeps reading its socket, and any other frame ends the wait.

use std::{
    io,
    os::fd::{AsFd, OwnedFd},
    time::Duration,
};

use mesh_ebpf_core::{
    path::BULK_HOLD_NS,
    wire::{PROTOCOL_TCP, TCP_ACK},
};
use mesh_types::mac::KIND_MESH_RETURN;
use nix::{
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::{
        time::TimeSpec,
        timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags},
    },
};

use crate::priority::SMALL;

/// The longest wait, for a frame whose end is lost or slow.
const WAIT_MAX: Duration = Duration::from_nanos(BULK_HOLD_NS / 2);
/// The TTL or hop limit of a packet from Linux that nobody has routed.
const INITIAL_TTL: u8 = 64;

/// Whether more of a segment's data is on its way, and none can overtake it on the BPF path.
///
/// The sender's programs ensure the latter by looking at the flow's socket. They cannot for a
/// client of the routing mesh, or for a flow that a task routes.
pub(crate) fn may_wait(frame: &[u8]) -> bool {
    // A shorter frame may be a pure ACK.
    let Some(head) = frame.first_chunk::<SMALL>() else { return false };
    let (ethernet, ip) = head.split_at(14);

    let is_plain_v4 = ip[0] == 0x45 && u16::from_be_bytes([ip[6], ip[7]]) & 0x3fff == 0;
    let (protocol, ttl, tcp) = match ethernet {
        [.., 0x08, 0x00] if is_plain_v4 => (ip[9], ip[8], &ip[20..]),
        [.., 0x86, 0xdd] => (ip[6], ip[7], &ip[40..]),
        _ => return false,
    };

    let is_forwarded = ethernet[6] == KIND_MESH_RETURN || ttl != INITIAL_TTL;
    protocol == PROTOCOL_TCP && tcp[13] == TCP_ACK && !is_forwarded
}

/// Limits the wait. It is set once for each frame, where a timeout would be set for each packet.
pub(crate) struct Deadline(TimerFd);

impl Deadline {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self(TimerFd::new(ClockId::CLOCK_MONOTONIC, TimerFlags::TFD_CLOEXEC)?))
    }

    /// Begins a wait. The kernel forgets that an earlier one has expired.
    pub(crate) fn start(&self) -> io::Result<()> {
        let expiration = Expiration::OneShot(TimeSpec::from_duration(WAIT_MAX));
        Ok(self.0.set(expiration, TimerSetTimeFlags::empty())?)
    }

    /// Blocks until the socket has a packet. Returns `false` if the wait must end instead.
    pub(crate) fn wait_for_packet(&self, socket: &OwnedFd) -> bool {
        let mut fds = [self.0.as_fd(), socket.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        let polled = poll(&mut fds, PollTimeout::NONE);

        polled.is_ok() && fds[0].revents() == Some(PollFlags::empty())
    }
}

#[cfg(test)]
mod tests {
    use std::{os::unix::net::UnixDatagram, time::Instant};

    use super::*;

    const V4: &[u8] = &[0x08, 0x00, 0x45, 0, 0, 0, 0, 0, 0x40, 0, 64, PROTOCOL_TCP];
    const V6: &[u8] = &[0x86, 0xdd, 0x60, 0, 0, 0, 0, 0, PROTOCOL_TCP, 64];

    #[test]
    fn only_the_middle_of_a_tasks_tcp_write_may_wait() {
        let changes = [
            ("UDP", V4, 23, 17),
            ("UDP", V6, 20, 17),
            ("PSH", V4, 47, 0x18),
            ("PSH", V6, 67, 0x18),
            ("FIN", V4, 47, 0x11),
            ("routed", V4, 22, 63),
            ("routed", V6, 21, 63),
            ("from outside", V4, 6, KIND_MESH_RETURN),
            ("options", V4, 14, 0x46),
            ("a fragment", V4, 20, 0x20),
            ("not IP", V4, 12, 0x88),
        ];
        for (what, start, at, byte) in changes {
            let mut frame = [&[2; 12][..], start, &[TCP_ACK; 1300]].concat();
            assert!(may_wait(&frame));
            assert!(!may_wait(&frame[..114]), "a pure ACK");

            frame[at] = byte;
            assert!(!may_wait(&frame), "{what}");
        }
    }

    #[test]
    fn a_packet_or_the_deadline_wakes_the_thread() {
        let (sender, receiver) = UnixDatagram::pair().unwrap();
        let receiver = OwnedFd::from(receiver);
        let deadline = Deadline::new().unwrap();

        let began = Instant::now();
        deadline.start().unwrap();
        assert!(!deadline.wait_for_packet(&receiver));
        assert!(began.elapsed() >= WAIT_MAX);

        sender.send(&[0]).unwrap();
        assert!(!deadline.wait_for_packet(&receiver), "packets prolong no wait");

        // A busy machine can stall the test beyond a deadline.
        assert!((0..100).any(|_| {
            deadline.start().unwrap();
            deadline.wait_for_packet(&receiver)
        }));
    }
}
