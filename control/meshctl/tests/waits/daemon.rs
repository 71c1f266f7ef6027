//! A daemon with one service, whose change meets a chosen fate.

use serde_json::{Value, json};

use crate::import;

/// What becomes of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    Succeeds,
    /// It succeeds, and the task serves on while the daemon of its node is away.
    DaemonRestarts,
    Refused,
    QuorumLost,
    NeverEnds,
    /// It is still under way at Ctrl-C.
    Interrupted,
    /// A task fails for good.
    Fails,
    /// The same, and nobody reads the command's output.
    FailsUnread,
    CrashLoop,
    Unhealthy,
    NodeCrashes,
    /// The managers give that node's task up between two requests of one poll.
    NodeIsLost,
    Paused,
    RolledBack,
    /// The rollback is over before the first poll.
    RolledBackAtOnce,
    /// A later change clears the status of the rollback.
    RolledBackAndCleared,
    RollbackPaused,
    Replaced,
    /// Another update comes before the first poll.
    ReplacedAtOnce,
    /// Another update removes the label that the change has set, and replaces no task.
    LabelOverwritten,
    /// It succeeds, while another update sets another label.
    LabelAdded,
    /// Another update turns autoscaling on.
    Autoscaled,
    ScaledToZero,
    Removed,
    /// The service is removed, and another one takes its name.
    Recreated,
    CanaryIdle,
    CanaryBad,
    CanaryOpen,
    /// The verdict is good, without the counts of a connected node.
    CanaryUncounted,
    /// The canary runs, and the stable version does not.
    StableDown,
}

/// What a command waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    Update,
    Rollback,
    Job,
    Canary,
    Removal,
    CutOver,
    Undo,
}

#[derive(Debug)]
pub(crate) struct Daemon {
    pub(crate) change: Change,
    pub(crate) fate: Fate,
    /// The path that the command polls. Its requests are this daemon's clock.
    pub(crate) clock: &'static str,
    /// The polls since the change began.
    pub(crate) polls: Option<u32>,
}

impl Daemon {
    /// The first poll finds a change under way, unless its fate comes at once.
    fn now(&self) -> Fate {
        match self.fate {
            Fate::ReplacedAtOnce if self.polls > Some(0) => Fate::Replaced,
            Fate::RolledBackAtOnce if self.polls > Some(0) => Fate::RolledBack,
            fate if self.polls > Some(1) && fate != Fate::Interrupted => fate,
            _ => Fate::NeverEnds,
        }
    }

    pub(crate) fn imports(&self) -> bool {
        matches!(self.change, Change::CutOver | Change::Undo)
    }

    fn has_failed(&self) -> bool {
        matches!(self.now(), Fate::Fails | Fate::FailsUnread)
    }

    fn has_crashed(&self) -> bool {
        matches!(self.now(), Fate::NodeCrashes | Fate::NodeIsLost)
    }

    pub(crate) fn answer(&mut self, method: &str, target: &str) -> (u16, Value) {
        // Only the requests to an import's Docker have no version.
        let versioned = target.strip_prefix("/v1.");
        let target = versioned.map_or(target, |rest| rest.trim_start_matches(char::is_numeric));
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let error = |status: u16| (status, json!({"message": "scripted"}));

        // A stack's network comes before the change, and must not start the clock.
        if path == "/networks/create" {
            return (200, json!({}));
        }
        if method != "GET" || path.ends_with("/archive") {
            self.polls.get_or_insert(0);
            return if self.fate == Fate::Refused { error(409) } else { (200, self.write(path)) };
        }
        if self.imports() {
            let is_source = versioned.is_some() == (self.change == Change::Undo);
            if let Some(body) = import::inventory(path, query, is_source) {
                return (200, body);
            }
        }
        if path.starts_with(self.clock) {
            self.polls = self.polls.map(|polls| polls + 1);
        }

        match self.now() {
            Fate::QuorumLost => error(503),
            Fate::Removed if path.starts_with("/services/") => error(404),
            Fate::Recreated if path == "/services/id1" => error(404),
            _ => self.read(path, query).map_or(error(404), |body| (200, body)),
        }
    }

    fn write(&mut self, path: &str) -> Value {
        if path.ends_with("/promote") {
            self.change = Change::Update;
        }

        if path.ends_with("/rebalance") {
            self.moves()
        } else if path.starts_with("/images/") {
            json!({"status": "Working"})
        } else if path.starts_with("/mesh/volume/") {
            let result = json!({"Volumes": ["rows"], "Node": "w1", "Services": ["s_web"]});
            if path.ends_with("/archive") { result } else { json!({"Done": result}) }
        } else {
            let written = Self { polls: None, ..*self }.service()["Spec"].take();
            json!({"ID": "id1", "Spec": written, "PreviousSpec": {}})
        }
    }

    fn read(&self, path: &str, query: &str) -> Option<Value> {
        let is_done = self.now() == Fate::Succeeds;
        let epoch = u8::from(is_done);

        Some(match path {
            "/services" => json!([self.service()]),
            "/services/id1" | "/services/s_web" if self.change != Change::Removal || !is_done => {
                self.service()
            }
            "/services/s_front" => json!({"ID": "id3"}),
            "/tasks" if query.contains("false") && self.fate == Fate::StableDown => json!([]),
            "/tasks" if query.contains("desired") && self.now() == Fate::NodeIsLost => json!([]),
            "/tasks" if self.change == Change::Removal && is_done => json!([]),
            "/tasks" => self.tasks(),
            "/tasks/t1" if !is_done => self.tasks()[0].take(),
            "/nodes" => json!([self.node()]),
            "/nodes/w1" if self.clock != "/nodes/" || is_done => self.node(),
            "/nodes/w1" => json!({"Status": {"State": "down"}}),
            "/networks" | "/secrets" | "/configs" | "/mesh/warnings" => json!([]),
            "/swarm" => json!({"Spec": {}, "RootRotationInProgress": !is_done}),
            "/mesh/status" => json!({"GossipKey": {"Epoch": epoch}}),
            "/mesh/swarm/level" => json!(5),
            "/mesh/volumes" if self.polls > Some(0) => json!({}),
            "/mesh/volumes" => json!({"Copies": [
                {"Name": "rows", "Node": "w1", "Home": true, "Services": ["s_web"]},
            ]}),
            "/mesh/rebalance" => self.moves(),
            "/mesh/network-paths" => {
                json!({"Nodes": [{"Paths": [{"State": "up", "Epoch": epoch}]}]})
            }
            _ if path.ends_with("/outcomes") => self.outcomes(),
            _ => return None,
        })
    }

    fn service(&self) -> Value {
        let fate = self.now();
        let state = match (fate, self.change) {
            (Fate::Paused, _) => "paused",
            (Fate::RolledBack, _) => "rollback_completed",
            (Fate::RolledBackAndCleared, _) if self.polls == Some(2) => "rollback_started",
            (Fate::RolledBackAndCleared, _) => "",
            (Fate::RollbackPaused, _) => "rollback_paused",
            (Fate::Replaced, _) => "completed",
            (Fate::NeverEnds, Change::Rollback) => "rollback_started",
            (Fate::NeverEnds, _) | (_, Change::Canary) => "updating",
            (_, Change::Rollback) => "rollback_completed",
            _ => "completed",
        };
        let is_undone = matches!(fate, Fate::RolledBack | Fate::RolledBackAndCleared);
        let version = u8::from(is_undone || fate == Fate::Replaced);

        let mut service = json!({
            "ID": if fate == Fate::Recreated { "id2" } else { "id1" },
            "Version": {"Index": 1},
            "Spec": {
                "Name": "s_web",
                "Labels": {"mesh.canary": "10%"},
                "TaskTemplate": {"ContainerSpec": {"Image": format!("web:{version}")}},
                "Mode": {"Replicated": {"Replicas": u8::from(fate != Fate::ScaledToZero)}},
                "UpdateConfig": {"Monitor": 100_000_000},
            },
            "ServiceStatus": {"RunningTasks": u8::from(!self.has_crashed())},
        });
        match fate {
            Fate::LabelOverwritten => service["Spec"]["Labels"] = json!({}),
            Fate::LabelAdded => service["Spec"]["Labels"]["team"] = json!("shop"),
            Fate::RolledBack if self.imports() => return import::stopped_service(),
            Fate::Autoscaled => {
                service["Spec"]["Mode"]["Replicated"]["Replicas"] = json!(2);
                service["AutoscaleStatus"] = json!({"Min": 2, "Max": 3});
            }
            _ => {}
        }
        if !is_undone {
            service["PreviousSpec"] = json!({});
        }

        if self.change == Change::Job {
            service["JobStatus"] = json!({
                "JobIteration": {"Index": version},
                "TotalTasks": 1,
                "CompletedTasks": u8::from(fate != Fate::NeverEnds && !self.has_failed()),
                "FailedTasks": u8::from(self.has_failed()),
            });
        } else if !state.is_empty() {
            service["UpdateStatus"] = json!({"State": state, "StartedAt": version.to_string()});
        }
        service
    }

    fn tasks(&self) -> Value {
        let task = |desired: &str, mut status: Value| {
            status["ContainerStatus"] = json!({});
            json!({"ID": "t1", "ServiceID": "id1", "Slot": 1, "NodeID": "n1",
                "Spec": {"ContainerSpec": {"Mounts": [{"Source": "rows"}]}},
                "DesiredState": desired, "Status": status})
        };

        match self.now() {
            Fate::ScaledToZero => json!([]),
            Fate::NeverEnds => json!([task("running", json!({"State": "pending"}))]),
            Fate::Fails | Fate::FailsUnread => {
                json!([task("shutdown", json!({"State": "failed", "AttemptsSpent": true}))])
            }
            Fate::Unhealthy => {
                json!([task("running", json!({"State": "running", "Cause": "unhealthy"}))])
            }
            // Each poll finds another task that has just started.
            Fate::CrashLoop => {
                let started = format!("2999-01-01T00:00:{:02}Z", self.polls.unwrap_or(0));
                let mut young = task("running", json!({"State": "running", "Timestamp": started}));
                young["ID"] = json!(started);
                json!([task("shutdown", json!({"State": "failed"})), young])
            }
            _ => json!([task("running", json!({"State": "running"}))]),
        }
    }

    fn node(&self) -> Value {
        let is_away = self.has_crashed() || self.now() == Fate::DaemonRestarts;
        json!({
            "ID": "n1",
            "Version": {"Index": 1},
            "Spec": {},
            "Description": {"Hostname": "w1"},
            "Status": {"State": if is_away { "disconnected" } else { "ready" }},
        })
    }

    fn outcomes(&self) -> Value {
        if self.change != Change::Canary {
            return json!({});
        }

        let verdict = match self.fate {
            Fate::CanaryBad => "bad",
            Fate::CanaryOpen | Fate::CanaryIdle => "open",
            _ => "good",
        };
        let mut outcomes = json!({"Name": "s_web", "Canary": {
            "Percent": if self.fate == Fate::CanaryIdle { 0 } else { 10 },
            "Verdict": verdict,
            "Stable": {"Desired": 1},
            "Canary": {"Desired": 1},
        }});
        if self.fate == Fate::CanaryUncounted {
            outcomes["Uncounted"] = json!([{"Node": "w1"}]);
        }
        outcomes
    }

    fn moves(&self) -> Value {
        match self.now() {
            Fate::NeverEnds => json!([{"ServiceID": "id1", "Moves": [{}]}]),
            _ if self.has_failed() => json!([{"ServiceID": "id1", "Error": "no room"}]),
            _ => json!([]),
        }
    }
}
