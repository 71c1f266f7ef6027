//! The former names of exported items.

use std::{net::IpAddr, time::Duration};

use mesh_types::{Epoch, NodeId, secret::SecretKind, spec::UpdatePolicy, task::TaskSet};

use crate::{
    events::{Event, EventLog, Number},
    liveness::Liveness,
    model::{GossipKeys, Node, NodeDescription, NodeStatus, SecretSpec, Service, UpdateState},
    store::Store,
    stream::NodeTasks,
    warnings::{Board, Own, Warning},
};

impl Board {
    #[doc(hidden)]
    #[deprecated(note = "use `poll`")]
    pub fn look(&mut self, store: &Store, now_ms: u64) -> Vec<Event> {
        self.poll(store, now_ms)
    }
}

impl EventLog {
    #[doc(hidden)]
    #[deprecated(note = "use `with_capacity`")]
    #[must_use]
    pub fn keeping(capacity: usize) -> Self {
        Self::with_capacity(capacity)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `poll`")]
    pub fn look(&mut self, store: &Store, now_ms: u64) -> Number {
        self.poll(store, now_ms)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `append`")]
    pub fn tell(&mut self, events: Vec<Event>) -> Number {
        self.append(events)
    }
}

impl GossipKeys {
    #[doc(hidden)]
    #[deprecated(note = "use `encryption_epoch`")]
    #[must_use]
    pub fn sealing(&self) -> Epoch {
        self.encryption_epoch()
    }
}

impl Liveness {
    #[doc(hidden)]
    #[deprecated(note = "use `record_heartbeat`")]
    pub fn heard(&mut self, node: NodeId, now: Duration) {
        self.record_heartbeat(node, now);
    }
}

impl NodeDescription {
    #[doc(hidden)]
    #[deprecated(note = "use `preserve_reachability`")]
    pub fn keep_reach(&mut self, stored: &Self) {
        self.preserve_reachability(stored);
    }
}

impl NodeStatus {
    #[doc(hidden)]
    #[deprecated(note = "use `describe`")]
    #[must_use]
    pub fn told(&self) -> String {
        self.describe()
    }
}

impl NodeTasks {
    #[doc(hidden)]
    #[deprecated(note = "use `full_set`")]
    #[must_use]
    pub fn whole(&self) -> TaskSet {
        self.full_set()
    }
}

impl Own<'_> {
    #[doc(hidden)]
    #[deprecated(note = "use `to_warnings`")]
    #[must_use]
    pub fn alone(&self) -> Vec<Warning> {
        self.to_warnings()
    }
}

impl SecretSpec {
    #[doc(hidden)]
    #[deprecated(note = "use `validation_error`")]
    #[must_use]
    pub fn fault(&self, kind: SecretKind) -> Option<String> {
        self.validation_error(kind)
    }
}

impl Service {
    #[doc(hidden)]
    #[deprecated(note = "use `due_ms`")]
    #[must_use]
    pub fn next_run_ms(&self, store: &Store) -> Option<u64> {
        self.due_ms(store, u64::MAX)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `active_rollout`")]
    #[must_use]
    pub fn rolls(&self) -> Option<(UpdateState, &UpdatePolicy)> {
        self.active_rollout()
    }
}

impl Store {
    #[doc(hidden)]
    #[deprecated(note = "use `conflicting_node`")]
    #[must_use]
    pub fn rival(&self, node: &Node) -> Option<(&Node, IpAddr)> {
        self.conflicting_node(node)
    }
}
