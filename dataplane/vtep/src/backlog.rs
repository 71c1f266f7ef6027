//! Keeps the uplink's queue short.
//!
//! TCP limits what it has in its own host's queues, but the TAP ends that accounting. So a slow
//! uplink with a plain FIFO would fill up, and delay all packets, probes included. A small send
//! buffer is no cure: packets that wait for a dead neighbour's address would use it up, and stop
//! all others.
//!
//! So while a socket has a backlog, the kernel reports how long some of its packets have waited.
//! That gives the rate at which the backlog drains, and frames beyond [`TARGET`]'s worth are
//! dropped.

use std::{
    io::IoSliceMut,
    os::fd::{AsRawFd, OwnedFd},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use nix::sys::socket::{
    ControlMessageOwned, MsgFlags, TimestampingFlag, Timestamps, recvmsg, setsockopt, sockopt,
};

use crate::socket::{self, Send};

/// How long a packet may wait in the uplink's queue.
const TARGET: Duration = Duration::from_millis(20);
/// This many bytes of all queues together may always wait.
const FLOOR: usize = 128 << 10;
/// The limit of all queues together before the first measurement.
const INITIAL: usize = 4 << 20;
/// A queue gets at most this share of those, however few there are.
const SHARES_MIN: usize = 4;
/// The least time between two looks for a measurement.
const LOOK_EVERY: Duration = Duration::from_millis(2);
/// A limit that no measurement has renewed for this long is doubled when a frame meets it. The link
/// may have become faster, and some drivers report no packets at all.
const DOUBLE_AFTER: Duration = Duration::from_millis(250);
/// After this long a measured packet counts as lost.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(2);

/// A send whose wait is being measured.
struct Sample {
    sent: SystemTime,
    /// The bytes that were waiting before it.
    behind: usize,
}

/// What one thread's socket has in the uplink's queue.
pub(crate) struct Backlog {
    /// The bytes that wait, at most.
    bytes: usize,
    limit: usize,
    /// This queue's share of [`FLOOR`].
    floor: usize,
    /// When the limit was set.
    limited: Instant,
    /// How long the last measured packet has waited.
    wait: Duration,
    /// When the latest period of `wait` began, and the bytes that were admitted since.
    recent: (Instant, usize),
    sample: Option<Sample>,
    looked: Instant,
}

impl Backlog {
    pub(crate) fn new(queues: usize) -> Self {
        let (now, shares) = (Instant::now(), queues.max(SHARES_MIN));
        Self {
            bytes: 0,
            limit: INITIAL / shares,
            floor: FLOOR / shares,
            limited: now,
            wait: TARGET,
            recent: (now, 0),
            sample: None,
            looked: now,
        }
    }

    /// Whether a frame of `len` bytes may join the queue.
    pub(crate) fn admits(&mut self, socket: &OwnedFd, len: usize) -> bool {
        if self.bytes > self.limit {
            self.look(socket);
            if self.recent.0.elapsed() > self.wait {
                self.recent = (Instant::now(), 0);
            }
            if self.bytes > self.limit && self.limited.elapsed() > DOUBLE_AFTER {
                self.set_limit(self.limit.saturating_mul(2));
            }
        }
        // The socket's backlog also has relayed packets, and those for a dead neighbour.
        let fits = self.bytes <= self.limit || self.recent.1 < self.floor;
        if fits {
            self.bytes += len;
            self.recent.1 = self.recent.1.saturating_add(len);
        }
        fits
    }

    /// Passes `sends` to `send`, and measures the first if a measurement is due.
    pub(crate) fn send(&mut self, socket: &OwnedFd, sends: &[Send], mut send: impl FnMut(&[Send])) {
        if self.bytes <= self.floor || self.looked.elapsed() < LOOK_EVERY {
            return send(sends);
        }
        self.looked = Instant::now();
        self.look(socket);
        let (behind, (first, rest)) = (self.bytes, sends.split_at(sends.len().min(1)));
        self.bytes += sends.iter().map(|it| it.len).sum::<usize>();
        if behind <= self.floor || self.sample.is_some() {
            return send(sends);
        }
        self.sample = Some(Sample { sent: SystemTime::now(), behind });
        with_flag(socket, TimestampingFlag::SOF_TIMESTAMPING_TX_SOFTWARE, || send(first));
        send(rest);
    }

    /// Reads the backlog, and sets the limit if the measurement has ended.
    fn look(&mut self, socket: &OwnedFd) {
        self.bytes = socket::unsent(socket);
        let Some(Sample { sent, behind }) = self.sample else { return };
        let departures = std::iter::from_fn(|| departure(socket));
        let longest = || departures.filter_map(|left| left.duration_since(sent).ok()).max();
        if let Some(wait) = with_flag(socket, TimestampingFlag::SOF_TIMESTAMPING_SOFTWARE, longest)
        {
            self.wait = wait;
            self.set_limit((behind as f64 * TARGET.div_duration_f64(wait)) as usize);
        } else if sent.elapsed().is_ok_and(|it| it < SAMPLE_TIMEOUT) {
            return;
        }
        self.sample = None;
    }

    fn set_limit(&mut self, limit: usize) {
        (self.limit, self.limited) = (limit.max(self.floor), Instant::now());
    }
}

/// Runs `work` with a flag of `SO_TIMESTAMPING`. No flag may stay, because the one that reads
/// reports also adds timestamps to received packets. A failure shows as a missing report.
fn with_flag<T>(socket: &OwnedFd, flag: TimestampingFlag, work: impl FnOnce() -> T) -> T {
    // This flag only keeps the packet itself out of its report.
    let always = TimestampingFlag::SOF_TIMESTAMPING_OPT_TSONLY;
    let _ = setsockopt(socket, sockopt::Timestamping, &(always | flag));
    let result = work();
    let _ = setsockopt(socket, sockopt::Timestamping, &always);
    result
}

/// When the driver took the next packet that the kernel has reported.
fn departure(socket: &OwnedFd) -> Option<SystemTime> {
    // The report also has an error, with an address.
    let mut control = nix::cmsg_space!(Timestamps, libc::sock_extended_err, libc::sockaddr_in6);
    let (nothing, flags): (&mut [IoSliceMut<'_>], _) = (&mut [], MsgFlags::MSG_ERRQUEUE);
    let report = recvmsg::<()>(socket.as_raw_fd(), nothing, Some(&mut control), flags).ok()?;
    report.cmsgs().ok()?.find_map(|message| match message {
        ControlMessageOwned::ScmTimestampsns(at) => Some(UNIX_EPOCH + Duration::from(at.system)),
        _ => None,
    })
}
