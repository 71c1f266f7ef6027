//! Decides how long an exited task's connections are waited for, and whether the limit or a peer
//! is the cause of what they lose. It does no IO, and its times count from the exit.
//!
//! A peer is the cause only if it acknowledges nothing after the exit, although the queue has let
//! its packets pass. If a peer fails later, the limit is the cause, because without the limit that
//! peer could have had all its data.

use std::{collections::BTreeMap, time::Duration};

/// The queue holds a second of packets at most.
const QUEUE_TIMEOUT: Duration = Duration::from_millis(1200);
/// How long a retransmission may take to pass the queue and be acknowledged.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the peers may acknowledge nothing.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(60);
/// After so many timeouts in a row, the kernel does not try a closed connection again.
const ORPHAN_RETRIES: u32 = 8;

/// A connection's local port and its peer, as `/proc/net/tcp` writes them.
pub(super) type Key = String;

/// The state of the namespace at one moment.
#[derive(Default)]
pub(super) struct Sample {
    /// The closed sockets that still have data.
    pub(super) sockets: BTreeMap<Key, Socket>,
    /// The sockets that have ended since the last sample, with their unacknowledged bytes.
    pub(super) ended: Vec<(Key, u32)>,
    pub(super) queue: Queue,
}

#[derive(Clone, Copy)]
pub(super) struct Socket {
    /// The bytes that the peer has not acknowledged.
    pub(super) unsent: u32,
    /// The retransmission timeouts in a row.
    pub(super) timeouts: u32,
    /// Nothing is in flight. If that lasts, the peer's window is closed.
    pub(super) is_probing: bool,
    /// The peer had closed its side before the program did.
    pub(super) peer_closed_first: bool,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Queue {
    pub(super) drops: u32,
    pub(super) is_busy: bool,
}

/// The unacknowledged bytes, by their cause.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::shim) struct Loss {
    pub(in crate::shim) by_limit: u64,
    pub(in crate::shim) by_peers: u64,
}

struct Connection {
    socket: Socket,
    state: State,
    has_progressed: bool,
    /// The queue may have dropped its latest packet.
    may_be_starved: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Sending,
    Delivered,
    Aborted,
}

#[derive(Default)]
pub(super) struct Delivery {
    connections: BTreeMap<Key, Connection>,
    queue: Queue,
    was_busy_at_exit: bool,
    /// Whether the queue dropped a packet between the last two samples.
    has_dropped: bool,
    /// The samples in a row in which nothing was left to send.
    idle_samples: u32,
    now: Duration,
    last_sending: Duration,
    stalls_at: Duration,
}

impl Delivery {
    pub(super) fn new(sample: &Sample) -> Self {
        let mut delivery = Self {
            queue: sample.queue,
            was_busy_at_exit: sample.queue.is_busy,
            stalls_at: STALL_TIMEOUT,
            ..Self::default()
        };
        delivery.update(Duration::ZERO, sample);
        delivery
    }

    pub(super) fn update(&mut self, now: Duration, sample: &Sample) {
        // A sample is not atomic, so a drop may show one sample before its retransmission.
        let has_new_drops = sample.queue.drops != self.queue.drops;
        let is_dropping = has_new_drops || self.has_dropped;
        self.has_dropped = has_new_drops;
        self.queue = sample.queue;
        self.now = now;

        for connection in self.connections.values_mut() {
            if connection.state == State::Sending {
                connection.state = State::Delivered;
            }
        }
        for (key, socket) in &sample.sockets {
            self.update_connection(key, *socket, is_dropping);
        }

        for (key, unsent) in sample.ended.iter().filter(|(_, unsent)| *unsent > 0) {
            let Some(connection) = self.connections.get_mut(key) else { continue };
            connection.has_progressed |= *unsent < connection.socket.unsent;
            connection.socket.unsent = *unsent;
            connection.state = State::Aborted;
        }

        let is_idle = sample.sockets.is_empty() && !sample.queue.is_busy;
        self.idle_samples = if is_idle { self.idle_samples + 1 } else { 0 };
    }

    fn update_connection(&mut self, key: &str, socket: Socket, is_dropping: bool) {
        let is_given_up = socket.timeouts >= ORPHAN_RETRIES && !self.queue.is_busy;
        let connection = self.connections.entry(key.to_owned()).or_insert(Connection {
            socket,
            state: State::Sending,
            has_progressed: false,
            may_be_starved: self.queue.drops > 0 && !is_given_up,
        });

        if socket.unsent < connection.socket.unsent {
            connection.has_progressed = true;
            self.stalls_at = self.now + STALL_TIMEOUT;
        }

        if is_dropping {
            connection.may_be_starved = true;
        } else if connection.may_be_starved && socket.timeouts > connection.socket.timeouts {
            connection.may_be_starved = false;
            self.stalls_at = self.stalls_at.max(self.now + ANSWER_TIMEOUT);
        }

        connection.socket = socket;
        connection.state = State::Sending;
        self.last_sending = self.now;
    }

    pub(super) fn is_over(&self) -> bool {
        let all = self.connections.values();
        let mut sending = all.filter(|connection| connection.state == State::Sending).peekable();
        if sending.peek().is_none() {
            // The kernel announces a socket's end only after its packets have left the queue.
            return self.idle_samples >= 2 || self.now >= self.last_sending + QUEUE_TIMEOUT;
        }

        let awaits_retry =
            sending.any(|connection| connection.may_be_starved && !connection.socket.is_probing);
        let has_stalled = self.now >= self.stalls_at && !awaits_retry && !self.queue.is_busy;
        has_stalled || self.now >= TIMEOUT
    }

    pub(super) fn loss(&self) -> Loss {
        let mut loss = Loss::default();

        let all = self.connections.values();
        for connection in all.filter(|connection| connection.state != State::Delivered) {
            let unsent = u64::from(connection.socket.unsent);
            if self.had_peer_stopped(connection) {
                loss.by_peers += unsent;
            } else {
                loss.by_limit += unsent;
            }
        }
        loss
    }

    /// Whether the peer had stopped receiving before the exit.
    fn had_peer_stopped(&self, connection: &Connection) -> bool {
        let Socket { timeouts, is_probing, peer_closed_first, .. } = connection.socket;
        let was_starved = connection.may_be_starved && timeouts > 0;
        if connection.has_progressed {
            return false;
        }

        if connection.state == State::Aborted {
            // A peer may also give up while its data waits in the queue.
            let was_delayed = was_starved || self.was_busy_at_exit;
            return peer_closed_first || !was_delayed;
        }

        if is_probing {
            // Whatever was in the queue at the exit has had time to open the peer's window.
            return self.now >= QUEUE_TIMEOUT;
        }

        // A retransmission has passed the queue, and got no answer.
        timeouts > 0 && !was_starved && !self.queue.is_busy
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One connection with 100 bytes, behind an empty queue that once overflowed.
    fn silent(timeouts: u32) -> Sample {
        let socket = Socket { unsent: 100, timeouts, is_probing: false, peer_closed_first: false };
        let queue = Queue { drops: 1, is_busy: false };
        Sample { sockets: [(Key::new(), socket)].into(), ended: Vec::new(), queue }
    }

    #[test]
    fn a_peer_is_the_cause_only_after_a_retry_has_passed_the_queue() {
        let mut delivery = Delivery::new(&silent(6));
        delivery.update(STALL_TIMEOUT, &silent(6));
        assert!(!delivery.is_over());
        assert_eq!(delivery.loss(), Loss { by_limit: 100, by_peers: 0 });

        delivery.update(Duration::from_secs(12), &silent(7));
        assert!(!delivery.is_over());

        delivery.update(Duration::from_secs(15), &silent(7));
        assert!(delivery.is_over());
        assert_eq!(delivery.loss(), Loss { by_limit: 0, by_peers: 100 });
    }

    #[test]
    fn a_goodbye_to_a_closed_peer_is_no_loss_behind_a_busy_queue() {
        for (peer_closed_first, by_limit) in [(true, 0), (false, 25)] {
            let socket = Socket { unsent: 25, timeouts: 0, is_probing: false, peer_closed_first };
            let queue = Queue { drops: 0, is_busy: true };
            let at_exit =
                Sample { sockets: [(Key::new(), socket)].into(), ended: Vec::new(), queue };
            let reset = Sample { ended: vec![(Key::new(), 25)], ..Sample::default() };

            let mut delivery = Delivery::new(&at_exit);
            delivery.update(Duration::from_secs(1), &reset);
            assert_eq!(delivery.loss(), Loss { by_limit, by_peers: 25 - by_limit });
        }
    }

    #[test]
    fn a_peer_that_the_kernel_has_given_up_needs_no_retry() {
        let delivery = Delivery::new(&silent(ORPHAN_RETRIES));
        assert_eq!(delivery.loss(), Loss { by_limit: 0, by_peers: 100 });
    }
}
