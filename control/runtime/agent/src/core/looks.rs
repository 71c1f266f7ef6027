//! Looks at a task's sockets: a new task is awaited until it listens, and one that drains until its
//! connections have ended.

use mesh_types::stop::DRAIN_DEFAULT;

use super::*;

/// A task whose published ports do not open for this long counts as running all the same: its
/// server may be slow, or none of ours to judge.
pub(super) const OPEN_LIMIT: Duration = Duration::from_secs(5);
/// The same for one that publishes none: then nobody says whether it is a server at all.
pub(super) const OPEN_LIMIT_UNKNOWN: Duration = Duration::from_millis(500);
/// Between two looks at the sockets of a task that starts: a quarter of the time so far, within
/// these bounds. Most servers listen after a few milliseconds.
pub(super) const LOOK_OPENING_MIN: Duration = Duration::from_millis(3);
pub(super) const LOOK_OPENING: Duration = Duration::from_millis(25);
/// Between two looks at the sockets of a task that is to end, while it has connections.
pub(super) const LOOK_DRAINING: Duration = Duration::from_millis(100);
/// The same once it has none. All nodes have stopped sending it new ones, a round trip through a
/// manager ago: this is for packets in queues. Each step of a rolling update waits for it.
pub(super) const LOOK_QUIET: Duration = Duration::from_millis(25);
/// So many looks in a row must find no connection: packets may be on their way at the first.
pub(super) const LOOKS_QUIET: u32 = 2;

/// What the looks at a task's sockets came to so far. They are counted by the time that they took,
/// so that a clock that is set moves nothing.
#[derive(Debug, Default)]
pub(super) struct Looks {
    pub(super) waited: Duration,
    pub(super) any: bool,
    /// So many in a row found no connection.
    pub(super) quiet: u32,
}

impl Task {
    /// Its process runs. Others may send to it once it listens.
    pub(super) fn started(&mut self, now_ms: u64, pid: u32) {
        if self.open_limit() == Duration::ZERO {
            return self.running(now_ms, pid);
        }
        self.status.pid = Some(pid);
        self.opening = Some(Looks::default());
        self.say(now_ms, TaskState::Starting, "started; it does not listen yet");
    }

    /// How long to wait until it listens. Nobody connects to one that is on no network.
    fn open_limit(&self) -> Duration {
        let Some(assignment) = &self.assignment else { return Duration::ZERO };
        let overlay = |kind| matches!(kind, InterfaceKind::Overlay { .. });
        if !assignment.ports.is_empty() {
            OPEN_LIMIT
        } else if assignment.leases.iter().any(|lease| overlay(lease.kind)) {
            OPEN_LIMIT_UNKNOWN
        } else {
            Duration::ZERO
        }
    }

    pub(super) fn drain_limit(&self) -> Duration {
        let limit = self.assignment.as_ref().map_or(Duration::ZERO, |assignment| assignment.drain);
        // An unhealthy task gets its successor only when it has ended.
        let blocks_successor = self.is(HealthStatus::Unhealthy) && !self.stopping;
        if blocks_successor { limit.min(DRAIN_DEFAULT) } else { limit }
    }

    /// The first look is taken at once.
    pub(super) fn look_after(&self) -> Duration {
        match (&self.draining, &self.opening) {
            (Some(looks), _) if looks.any => {
                let pause = if looks.quiet > 0 { LOOK_QUIET } else { LOOK_DRAINING };
                pause.min(self.drain_limit().saturating_sub(looks.waited))
            }
            (None, Some(looks)) if looks.any => {
                (looks.waited / 4).clamp(LOOK_OPENING_MIN, LOOK_OPENING)
            }
            _ => Duration::ZERO,
        }
    }

    /// Takes in a look at its sockets.
    pub(super) fn looked(&mut self, now_ms: u64, sockets: &Sockets, took: Duration) {
        let looks = self.draining.as_mut().or(self.opening.as_mut());
        let Some(looks) = looks.filter(|_| self.process == Process::Running) else { return };
        let first = !std::mem::replace(&mut looks.any, true);
        let before = looks.waited;
        looks.waited = looks.waited.saturating_add(took);
        // Each status is written to disk here, and to the log of all managers.
        let tell = first || before.as_secs() != looks.waited.as_secs();
        if self.draining.is_some() {
            self.looked_draining(now_ms, sockets.open(), tell);
        } else {
            self.looked_opening(now_ms, sockets);
        }
    }

    fn looked_draining(&mut self, now_ms: u64, open: usize, tell: bool) {
        let Some(looks) = &mut self.draining else { return };
        looks.quiet = if open == 0 { looks.quiet.saturating_add(1) } else { 0 };
        if !tell {
            return;
        }
        let message = match open {
            0 => "draining: no connection open".to_owned(),
            1 => "draining: 1 connection open".to_owned(),
            _ => format!("draining: {open} connections open"),
        };
        self.say(now_ms, TaskState::Running, &message);
    }

    fn looked_opening(&mut self, now_ms: u64, sockets: &Sockets) {
        let waited = self.opening.as_ref().map_or(Duration::ZERO, |looks| looks.waited);
        let ports = self.assignment.as_ref().map(|assignment| assignment.ports.as_slice());
        let ports = ports.unwrap_or_default();
        let missing: Vec<String> = ports
            .iter()
            .filter(|port| !sockets.listening.contains(port))
            .map(|(protocol, port)| match protocol {
                Protocol::Tcp => format!("{port}/tcp"),
                Protocol::Udp => format!("{port}/udp"),
            })
            .collect();
        let open = missing.is_empty() && !(ports.is_empty() && sockets.listening.is_empty());
        if !open && waited < self.open_limit() {
            return;
        }
        self.opening = None;
        let message = if missing.is_empty() {
            self.restarts.message()
        } else {
            let ports = missing.join(", ");
            format!("{}; nothing listens on port {ports} yet", self.restarts.message())
        };
        self.serve(now_ms, &message);
    }
}
