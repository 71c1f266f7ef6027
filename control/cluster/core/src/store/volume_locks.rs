//! Takes, renews and commits [volume locks](VolumeLock), and finds the tasks that they stop.

use mesh_types::{LockId, NodeId, task::TaskState};

use super::{ApplyContext, Store};
use crate::{
    command::{Outcome, Rejection, VolumeChange},
    model::{Home, HomeKey, LockPurpose, Source, Task, VolumeLock, import_pin, local_data},
    volumes::PassedOver,
};

const LOCKS_MAX: usize = 64;

impl Store {
    pub(super) fn change_volumes(
        &mut self,
        at: ApplyContext,
        change: &VolumeChange,
    ) -> Result<Outcome, Rejection> {
        match change {
            VolumeChange::Lock { id, lock } => self.lock_volumes(at, *id, lock)?,
            VolumeChange::Renew { id } => {
                let lock = self.volume_locks.get_mut(id).ok_or_else(expired)?;
                lock.renewed_ms = at.now_ms;
            }
            VolumeChange::Unlock { id } => {
                self.volume_locks.remove(id);
            }
            VolumeChange::Commit { id } => self.commit_lock(at, *id)?,
            VolumeChange::Found { copies } => self.note_found(at, copies),
            VolumeChange::Unanswered { searches } => self.add_searches(searches),
            VolumeChange::Searched { key, node, has_files } => {
                self.end_search(at, key, *node, *has_files)
            }
            VolumeChange::Forget { node, volumes } => self.forget_copies(*node, |source| {
                source.is_volume() && volumes.contains(source.as_str())
            }),
            VolumeChange::SetHomes { service, slots } => self.set_homes(at, *service, slots)?,
        }
        Ok(Outcome::Done)
    }

    fn lock_volumes(
        &mut self,
        at: ApplyContext,
        id: LockId,
        lock: &VolumeLock,
    ) -> Result<(), Rejection> {
        for (_, other) in self.volume_locks.iter().filter(|(other, _)| **other != id) {
            let share_a_node =
                self.nodes.keys().any(|node| lock.covers(*node) && other.covers(*node));
            if share_a_node && let Some(source) = other.sources.intersection(&lock.sources).next() {
                return Err(Rejection::Exists(format!(
                    "{source} is being {}: try again when that has ended. An interrupted \
                     operation ends within {:?}",
                    other.purpose.participle(),
                    VolumeLock::TIMEOUT,
                )));
            }
        }
        if self.volume_locks.len() >= LOCKS_MAX {
            return Err(Rejection::Exhausted(format!(
                "{LOCKS_MAX} operations on volumes are running, which is the limit: try again later"
            )));
        }

        // Another operation may have ended since this move was planned. Its source would be stale.
        let mut homes = lock.homes.iter().filter_map(|key| self.homes.get(key));
        if let LockPurpose::Move { from } = lock.purpose
            && homes.any(|home| home.node != from)
        {
            return Err(Rejection::Precondition(format!(
                "the copy on node {} is no longer the one in use: try again",
                self.node_name(from)
            )));
        }

        self.volume_locks.insert(id, VolumeLock { renewed_ms: at.now_ms, ..lock.clone() });
        Ok(())
    }

    fn commit_lock(&mut self, at: ApplyContext, id: LockId) -> Result<(), Rejection> {
        let lock = self.volume_locks.get(&id).ok_or_else(expired)?.clone();
        let Some(target) = self.nodes.get(&lock.node) else {
            return Err(Rejection::NotFound(format!("node {} has been removed", lock.node)));
        };
        let hostname = target.description.hostname.clone();

        // A slot that first ran between the plan and the lock moves too.
        let mut keys = lock.homes.clone();
        if let LockPurpose::Move { from } = lock.purpose {
            let rows = lock.sources.iter().flat_map(|source| self.homes.of_source(source));
            keys.extend(rows.filter(|(_, home)| home.node == from).map(|(key, _)| key.clone()));
        }

        if lock.purpose == LockPurpose::Choice {
            self.volume_searches.retain(|(key, _)| !keys.contains(key));
            for key in &keys {
                self.accept_stand_in(at, key);
            }
        }

        if lock.purpose == LockPurpose::Restore {
            for source in &lock.sources {
                self.note_data(source, lock.node);
            }
        }

        let mut moved = lock.readers.clone();
        for key in keys {
            let mut home = Home::new(at, lock.node);
            if let Some(old) = self.homes.remove(&key) {
                if let Some(service) = self.services.named(&key.service)
                    && service.writes(&key)
                    && old.node != lock.node
                {
                    moved.insert(service.id);
                }

                home.made = old.made;
                home.given_up = old.given_up;
                for (node, used_ms) in old.others.into_iter().chain([(old.node, old.used_ms)]) {
                    if lock.covers(node) {
                        home.given_up.insert(node);
                    } else if self.nodes.contains_key(&node) {
                        home.others.insert(node, used_ms);
                    }
                }
                home.given_up.remove(&lock.node);
            }
            self.homes.insert(key, home);
        }

        for id in moved {
            let Some(service) = self.services.get_mut(&id) else { continue };
            // A rollback must not pin the service to the old copy again.
            if let Some(previous) = &mut service.previous_spec {
                import_pin::carry(previous, &hostname);
            }
            if import_pin::carry(&mut service.spec, &hostname) {
                service.spec_version = at.revision;
                at.touch(&mut service.meta);
            }
        }

        self.volume_locks.remove(&id);
        Ok(())
    }

    /// Makes the slots that were [`PassedOver`] for a chosen home the youngest. Their data stays.
    fn accept_stand_in(&mut self, at: ApplyContext, chosen: &HomeKey) {
        let Some(passed) = PassedOver::by(self, chosen) else { return };
        let slots = Vec::from_iter(passed.idle.iter().map(|(key, _)| key.slot));

        let rows =
            self.homes.of_service(&chosen.service).filter(|(key, _)| slots.contains(&key.slot));
        let rows = Vec::from_iter(rows.map(|(key, home)| (key.clone(), home.clone())));
        for (key, home) in rows {
            self.homes.insert(key, Home { made: at.revision, ..home });
        }
    }

    /// The source because of which a lock forbids a task on a node.
    pub(crate) fn locked_source(
        &self,
        lock: &VolumeLock,
        task: &Task,
        node: NodeId,
    ) -> Option<Source> {
        let node = self.nodes.get(&node).filter(|node| lock.covers(node.id))?;

        if lock.purpose == LockPurpose::Choice {
            return self.rejected_source(lock, task, node.id);
        }

        let mounts = task.spec.container.mounts.iter();
        let mounts = mounts.filter(|mount| !mount.read_only || lock.purpose != LockPurpose::Backup);
        let facts = self.slot_facts(task);
        let sources = mounts.filter_map(|mount| local_data::source(&task.spec, mount, facts));
        sources.map(|source| source.on(node)).find(|source| lock.sources.contains(source))
    }

    /// The source of which a task on `node` would write or read a copy that a choice rejects.
    fn rejected_source(&self, choice: &VolumeLock, task: &Task, node: NodeId) -> Option<Source> {
        if node == choice.node {
            return None;
        }
        if let Some(key) = self.home_keys(task).into_iter().find(|key| choice.homes.contains(key)) {
            return Some(key.source);
        }

        local_data::read_volumes(&task.spec, self.slot_facts(task)).find(|volume| {
            let chosen = choice.homes.iter().filter(|key| key.source == *volume);
            task.slot.is_some()
                && chosen.filter_map(|key| self.homes.get(key)).any(|home| home.has_copy_on(node))
        })
    }

    /// Why a task must not run on a node now, if a lock forbids it.
    pub(crate) fn lock_against(&self, task: &Task, node: NodeId) -> Option<String> {
        self.volume_locks.values().find_map(|lock| {
            let source = self.locked_source(lock, task, node)?;
            Some(format!("waits while {source} is being {}", lock.purpose.participle()))
        })
    }

    /// The tasks that must end before the holder of a lock may go on. Tasks of nodes that are
    /// presumed dead are left out. This scans all tasks.
    pub fn tasks_stopped_by<'a>(&'a self, lock: &'a VolumeLock) -> impl Iterator<Item = &'a Task> {
        self.tasks.values().filter(move |task| {
            let is_live = task.status.state >= TaskState::Assigned && !task.status.state.is_final();
            if !is_live {
                return false;
            }

            let node = task.node.and_then(|node| self.nodes.get(&node));
            node.is_some_and(|node| {
                !node.is_presumed_dead() && self.locked_source(lock, task, node.id).is_some()
            })
        })
    }
}

fn expired() -> Rejection {
    Rejection::Precondition(format!(
        "the lock on the volume has expired, since it was not renewed for {:?}; its services use \
         the same copy as before. Check `meshctl status`, and try again",
        VolumeLock::TIMEOUT
    ))
}
