//! The migration to level 5, which records where data is, and who may claim a floating address.

use std::collections::BTreeMap;

use mesh_types::task::TaskState;

use crate::{
    model::{Home, Task},
    store::{ApplyContext, Store},
};

impl Store {
    /// Fills the homes of an upgraded cluster, from the running or else the last task of each slot.
    pub(super) fn learn_homes(&mut self, at: ApplyContext) {
        let mut writers: Vec<&Task> =
            self.tasks.values().filter(|task| task.has_started()).collect();
        writers.sort_by_key(|task| {
            let serves =
                task.status.state == TaskState::Running && task.desired <= TaskState::Running;
            let has_served = task.running.is_some() || task.status.state == TaskState::Complete;
            (serves, has_served, task.age())
        });

        for task in writers {
            let Some(node) = task.node.filter(|node| self.nodes.contains_key(node)) else {
                continue;
            };
            let home =
                Home { since_ms: task.meta.created_ms, used: task.made, ..Home::new(at, node) };
            for key in self.home_keys(task) {
                self.homes.insert(key, home.clone());
            }
        }
    }

    /// Takes every upgraded node that is silent for a standby of all leased addresses, since the
    /// former level has dropped that part of its report. A node's next report replaces the note.
    pub(super) fn note_silent_standbys(&mut self, at: ApplyContext) {
        let leases = self.floating_addresses();
        let leases =
            BTreeMap::from_iter(leases.map(|(address, it)| (address, it.spec.name.clone())));
        if leases.is_empty() {
            return;
        }

        let silent = self.nodes.values().filter(|it| it.follows_leases() && !it.is_reporting());
        for id in Vec::from_iter(silent.map(|node| node.id)) {
            let Some(node) = self.nodes.get_mut(&id) else { continue };

            // A node that went in good order claims nothing, but may have kept an address.
            let mut eligible = leases.clone();
            if node.status.has_left() || node.description.is_shutting_down() {
                eligible.retain(|address, _| node.description.held_addresses.contains(address));
            }

            node.description.eligible_addresses = eligible;
            at.touch(&mut node.meta);
        }
    }
}
