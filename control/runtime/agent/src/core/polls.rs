//! Polls a task's sockets, to wait until a new task listens and until a draining task's connections
//! have closed.

use mesh_types::{port_ranges::always_open, stop::DRAIN_DEFAULT};

use super::*;
use crate::sockets::PortPair;

/// A task whose published ports stay closed for this long counts as running anyway. Its server may
/// be slow, or the agent may be unable to tell whether it is ready.
pub(super) const LISTEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Replaces [`LISTEN_TIMEOUT`] for a task that publishes no ports, and so may not be a server at
/// all.
pub(super) const LISTEN_TIMEOUT_NO_PORTS: Duration = Duration::from_millis(500);
/// How long a task that listens only on IPv6 is given to open its IPv4 sockets. Many servers open
/// one socket for each family, one right after the other.
pub(super) const IPV4_GRACE: Duration = Duration::from_millis(100);
/// The bounds of the interval at which a starting task is polled for a listening socket. The
/// interval is a quarter of the time waited so far. It starts short because most servers listen
/// within a few milliseconds.
pub(super) const POLL_OPENING_MIN: Duration = Duration::from_millis(3);
pub(super) const POLL_OPENING_MAX: Duration = Duration::from_millis(25);
/// The interval between polls of a draining task while it has connections.
pub(super) const POLL_DRAINING: Duration = Duration::from_millis(100);
/// The interval between polls of a draining task that has no connections left.
///
/// It is short because each step of a rolling update waits this long. It only has to cover packets
/// that are still queued: the leader asks for the drain after the nodes have confirmed that they
/// send the task no new connections.
pub(super) const POLL_QUIET: Duration = Duration::from_millis(25);
/// The number of consecutive polls that must find no connection before a drain ends. One is not
/// enough, since a new connection's packets may still be in flight.
pub(super) const QUIET_POLLS_MIN: u32 = 2;
/// For how long before the stop signal the remaining connections are observed.
pub(super) const OBSERVED: Duration = Duration::from_secs(3);

/// The progress of polling a task's sockets. `waited` adds up the polls' durations instead of
/// comparing timestamps, so a change of the system clock cannot affect the timeouts.
#[derive(Debug, Default)]
pub(super) struct Polls {
    pub(super) waited: Duration,
    pub(super) has_polled: bool,
    /// The number of consecutive polls that found no connection.
    pub(super) quiet: u32,
    /// The value of `waited` when the task was first seen listening, on IPv4 or IPv6.
    listens_since: Option<Duration>,
    /// The connections that a drain waits for.
    awaited: BTreeSet<PortPair>,
    /// See [`Outcome::CutRequest`].
    pub(super) has_cut_request: bool,
}

impl Polls {
    /// Whether the last poll of a drain found a connection.
    pub(super) fn is_busy(&self) -> bool {
        self.has_polled && self.quiet == 0
    }

    /// Counts the connections that a drain still waits for.
    ///
    /// A service's only task keeps getting new ones, which could fill a drain timeout of hours. So
    /// those that arrive after the default timeout do not count.
    fn count_awaited(&mut self, sockets: &Sockets, waited: Duration) -> usize {
        let is_served = |pair: &&PortPair| sockets.listening.contains(&(pair.0, pair.1));
        let served = sockets.port_pairs.iter().filter(is_served).copied();
        let (awaited, late): (Vec<PortPair>, Vec<PortPair>) =
            served.partition(|pair| waited < DRAIN_DEFAULT || self.awaited.contains(pair));

        self.awaited = awaited.into_iter().collect();
        sockets.open().saturating_sub(late.len())
    }
}

impl Task {
    /// Handles the start of the task's process. The task receives traffic once it listens.
    pub(super) fn started(&mut self, now_ms: u64, pid: u32) {
        if self.listen_timeout() == Duration::ZERO {
            return self.running(now_ms, pid);
        }
        self.status.pid = Some(pid);
        self.opening = Some(Polls::default());
        self.report_progress(now_ms, TaskState::Starting, "started; it does not listen yet");
    }

    /// How long to wait for a new task to open a listening socket. There is no wait for a
    /// standalone container. Nor is there one for a task without published ports or overlay
    /// networks, because it has no clients.
    fn listen_timeout(&self) -> Duration {
        let Some(assignment) = &self.assignment else { return Duration::ZERO };
        let overlay = |kind| matches!(kind, InterfaceKind::Overlay { .. });
        if self.is_standalone() {
            Duration::ZERO
        } else if !assignment.ports.is_empty() {
            LISTEN_TIMEOUT
        } else if assignment.leases.iter().any(|lease| overlay(lease.kind)) {
            LISTEN_TIMEOUT_NO_PORTS
        } else {
            Duration::ZERO
        }
    }

    pub(super) fn drain_timeout(&self) -> Duration {
        if self.is_standalone() {
            return Duration::ZERO;
        }
        let limit = self.assignment.as_ref().map_or(Duration::ZERO, |assignment| assignment.drain);
        // An unhealthy task is replaced only after it has ended, so cap its drain to avoid delaying
        // the replacement.
        let blocks_successor = self.has_health(HealthStatus::Unhealthy) && !self.stopping;
        if blocks_successor { limit.min(DRAIN_DEFAULT) } else { limit }
    }

    /// The delay before the next poll. The first poll runs immediately.
    pub(super) fn poll_delay(&self) -> Duration {
        match (&self.draining, &self.opening) {
            (Some(polls), _) if polls.has_polled => {
                let interval = if polls.quiet > 0 { POLL_QUIET } else { POLL_DRAINING };
                interval.min(self.drain_timeout().saturating_sub(polls.waited))
            }
            (None, Some(polls)) if polls.has_polled => {
                (polls.waited / 4).clamp(POLL_OPENING_MIN, POLL_OPENING_MAX)
            }
            _ => Duration::ZERO,
        }
    }

    /// Handles the result of a socket poll.
    pub(super) fn polled(&mut self, now_ms: u64, sockets: &Sockets, took: Duration) {
        let polls = self.draining.as_mut().or(self.opening.as_mut());
        let Some(polls) = polls.filter(|_| self.process == Process::Running) else { return };
        let first = !std::mem::replace(&mut polls.has_polled, true);
        let before = polls.waited;
        polls.waited = polls.waited.saturating_add(took);
        // Report at most once a second, since each status is written to this node's state file and
        // to the raft log.
        let should_report = first || before.as_secs() != polls.waited.as_secs();
        if let Some(polls) = &mut self.draining {
            let open = polls.count_awaited(sockets, before);
            self.polled_draining(now_ms, open, should_report);
        } else {
            self.polled_opening(now_ms, sockets);
        }
    }

    fn polled_draining(&mut self, now_ms: u64, open: usize, should_report: bool) {
        let Some(polls) = &mut self.draining else { return };
        polls.quiet = if open == 0 { polls.quiet.saturating_add(1) } else { 0 };

        // The health check's error must stay, since `status` warns only of tasks that have one.
        if !should_report || self.status.cause == Some(Cause::Unhealthy) {
            return;
        }
        let message = match open {
            0 => "draining: no connection open".to_owned(),
            1 => "draining: 1 connection open".to_owned(),
            _ => format!("draining: {open} connections open"),
        };
        self.report_progress(now_ms, TaskState::Running, &message);
    }

    fn polled_opening(&mut self, now_ms: u64, sockets: &Sockets) {
        let serves = |port: &(Protocol, u16)| {
            self.assignment.as_ref().is_some_and(|assignment| sockets.serves(assignment, *port))
        };
        let ports = self.assignment.as_ref().map(|assignment| assignment.ports.as_slice());
        let ports = ports.unwrap_or_default();
        let open = match ports {
            [] => sockets.listening.iter().any(serves),
            _ => ports.iter().all(serves),
        };
        let listens = match ports {
            [] => !sockets.listening.is_empty(),
            _ => ports.iter().all(|port| sockets.listening.contains(port)),
        };
        let Some(polls) = &mut self.opening else { return };
        let waited = polls.waited;
        polls.listens_since = listens.then_some(polls.listens_since.unwrap_or(waited));
        let stays_on_ipv6 =
            polls.listens_since.is_some_and(|since| waited.saturating_sub(since) >= IPV4_GRACE);
        if !open && !stays_on_ipv6 && waited < self.listen_timeout() {
            return;
        }
        let (mut closed, mut ipv6_only) = (Vec::new(), Vec::new());
        for port in always_open(ports.iter()).filter(|port| !serves(port)) {
            let list = if sockets.listening.contains(port) { &mut ipv6_only } else { &mut closed };
            list.push(format!("{}/{}", port.1, port.0));
        }
        let mut message = self.restarts.message();
        if !closed.is_empty() {
            message.push_str(&format!("; nothing listens on port {} yet", closed.join(", ")));
        }
        if !ipv6_only.is_empty() {
            message.push_str(&format!("; port {} accepts only IPv6", ipv6_only.join(", ")));
        }
        self.opening = None;
        self.report_serving(now_ms, &message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_connections_do_not_prolong_a_drain() {
        let from = |peers: &[u16]| Sockets {
            listening: [(Protocol::Tcp, 80)].into(),
            connections: vec![80; peers.len()],
            port_pairs: peers.iter().map(|peer| (Protocol::Tcp, 80, *peer)).collect(),
            ..Sockets::default()
        };
        let mut polls = Polls::default();

        assert_eq!(polls.count_awaited(&from(&[1, 2]), Duration::ZERO), 2);
        assert_eq!(polls.count_awaited(&from(&[2, 3]), DRAIN_DEFAULT), 1);
        assert_eq!(polls.count_awaited(&from(&[1, 3]), DRAIN_DEFAULT), 0);
    }
}
