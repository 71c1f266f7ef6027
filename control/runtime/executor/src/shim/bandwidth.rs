//! Lets a task with a bandwidth limit send what its program wrote before it exited. The network
//! namespace ends with the shim, and would take that data with it.

use std::{
    fs,
    time::{Duration, Instant},
};

use mesh_types::bandwidth::OUTBOUND_QUEUE;

/// Longer than a full frame takes at the lowest rate.
const POLL_INTERVAL: Duration = Duration::from_millis(150);
/// Datagrams wait only in the queue, which holds a second of them at most.
const QUEUE_TIMEOUT: Duration = Duration::from_millis(1200);
/// How long the peers may acknowledge nothing.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(60);
/// FIN_WAIT1, LAST_ACK and CLOSING, as `/proc/net/tcp` writes them.
const CLOSING_STATES: [&str; 3] = ["04", "09", "0B"];

/// The wait for the last data in the shim's network namespace.
pub(super) struct Flush {
    began: Instant,
    progressed: Instant,
    pub(super) next_poll: Instant,
    /// The bytes of closed connections that their peers have not acknowledged.
    pub(super) unsent: u64,
    /// The bytes that have left the queue.
    sent: Option<u64>,
}

impl Flush {
    /// Returns `None` if the namespace has no limit on sending.
    pub(super) fn begin() -> Option<Self> {
        let sent = Some(sent_bytes()?);
        let now = Instant::now();
        let next_poll = now + POLL_INTERVAL;

        Some(Self { began: now, progressed: now, next_poll, unsent: unsent_bytes(), sent })
    }

    /// Whether all is sent, or the time is up.
    pub(super) fn poll(&mut self) -> bool {
        let now = Instant::now();
        if now < self.next_poll {
            return false;
        }
        self.next_poll = now + POLL_INTERVAL;

        let unsent = unsent_bytes();
        if unsent < self.unsent {
            self.progressed = now;
        }
        self.unsent = unsent;

        let sent = sent_bytes();
        let is_idle = sent == self.sent;
        self.sent = sent;

        if unsent == 0 {
            is_idle || now >= self.began + QUEUE_TIMEOUT
        } else {
            now >= self.progressed + STALL_TIMEOUT || now >= self.began + TIMEOUT
        }
    }
}

fn read(table: &str) -> String {
    fs::read_to_string(format!("/proc/self/net/{table}")).unwrap_or_default()
}

fn sent_bytes() -> Option<u64> {
    let links = read("dev");
    let mut rows = links.lines().filter_map(|line| line.split_once(':'));
    let (_, counters) = rows.find(|(name, _)| name.trim() == OUTBOUND_QUEUE)?;

    counters.split_whitespace().next()?.parse().ok()
}

fn unsent_bytes() -> u64 {
    let sockets = read("tcp") + &read("tcp6");
    sockets.lines().filter_map(unsent_of_socket).sum()
}

fn unsent_of_socket(row: &str) -> Option<u64> {
    let mut fields = row.split_whitespace().skip(3);
    if !CLOSING_STATES.contains(&fields.next()?) {
        return None;
    }

    // The FIN counts as one byte.
    let (queued, _) = fields.next()?.split_once(':')?;
    u64::from_str_radix(queued, 16).ok()?.checked_sub(1)
}
