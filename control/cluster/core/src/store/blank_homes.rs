//! Records which homes are blank, from what the nodes report of their tasks' volumes.
//!
//! No report says that below level 6, so nothing here changes a store of an earlier level.

use mesh_types::{
    NodeId, Revision, TaskId,
    task::{Content, TaskState, TaskStatus},
};

use super::{ApplyContext, Store};
use crate::model::{Home, HomeKey, Source, Task, local_data::read_volumes};

/// Whether a volume that was blank in one status has data in the next.
pub(super) fn has_first_data(before: &TaskStatus, after: &TaskStatus) -> bool {
    let mut blank = before.volumes.iter().filter(|(_, content)| **content == Content::Blank);
    blank.any(|(name, _)| after.volumes.get(name) == Some(&Content::Data))
}

impl Store {
    /// What the task's node has found in a volume, if it has looked.
    pub(super) fn content(&self, task: &Task, source: &Source) -> Option<Content> {
        let node = self.nodes.get(&task.node?)?;
        task.status.volumes.get(source.on(node).as_str()).copied()
    }

    /// Follows a task's report of its volumes.
    pub(super) fn note_contents(&mut self, at: ApplyContext, id: TaskId) {
        let Some(task) = self.tasks.get(&id) else { return };
        let Some(node) = task.node else { return };
        if task.status.volumes.is_empty() {
            return;
        }

        // The report of a task's end may arrive after its successor has written.
        let is_successor = |other: &Task| other.age() > task.age() && other.has_started();
        let is_superseded = self.tasks.at(task.service, task.place()).any(is_successor);

        let mut found = Vec::new();
        for key in self.home_keys(task) {
            found.push((self.content(task, &key.source), key));
        }

        // A reader that has been told to stop may have a copy that was given up since.
        let mut read = Vec::new();
        if task.desired <= TaskState::Running {
            for source in read_volumes(&task.spec, self.slot_facts(task)) {
                read.extend(self.content(task, &source).map(|content| (source, content)));
            }
        }

        for (source, content) in read {
            self.note_read(at, source, node, content);
        }
        for (content, key) in found {
            match content {
                Some(Content::Data) => self.note_data(&key.source, node),
                Some(Content::Blank) if !is_superseded => {
                    if let Some(home) = self.homes.get_mut(&key) {
                        home.is_blank |= home.node == node;
                    }
                }
                Some(Content::Blank) | None => {}
            }
        }
    }

    /// Follows a reader's report. A volume without a present writer, such as that of a site,
    /// gets a home without a service on each node where a reader finds data.
    fn note_read(&mut self, at: ApplyContext, source: Source, node: NodeId, content: Content) {
        if content == Content::Data {
            self.note_data(&source, node);
        }
        if self.homes.of_source(&source).any(|(key, home)| home.has_data() && self.has_writer(key))
        {
            return;
        }

        let mut last_slot = 0;
        let mut is_known = false;
        let mut own = None;
        for (key, home) in self.homes.of_source(&source) {
            is_known |= home.has_copy_on(node) || home.given_up.contains(&node);
            if !key.service.is_empty() {
                continue;
            }

            last_slot = key.slot;
            if home.node == node {
                own = Some(key.clone());
            }
        }

        if let Some(home) = own.and_then(|key| self.homes.get_mut(&key)) {
            home.is_blank = content == Content::Blank;
        } else if content == Content::Data && !is_known {
            let key = HomeKey { service: String::new(), source, slot: last_slot.saturating_add(1) };
            // It counts as the oldest use, so that a new writer prefers a former writer's copy.
            self.homes.insert(key, Home { used: Revision::MIN, ..Home::new(at, node) });
        }
    }

    /// Records that a node's copy has data, for all slots that share it.
    pub(super) fn note_data(&mut self, source: &Source, node: NodeId) {
        let rows = self.homes.of_source(source);
        let blank = rows.filter(|(_, home)| home.is_blank && home.node == node);

        for key in Vec::from_iter(blank.map(|(key, _)| key.clone())) {
            if let Some(home) = self.homes.get_mut(&key) {
                home.is_blank = false;
            }
        }
    }

    /// Drops the blank homes of a deleted task, if it was the last of its slot. Nobody looks at
    /// those volumes any more, so the nodes are asked again before the next start.
    pub(super) fn forget_blank_homes(&mut self, deleted: &Task) {
        if self.tasks.at(deleted.service, deleted.place()).next().is_some() {
            return;
        }

        for key in self.home_keys(deleted) {
            let home = self.homes.get(&key);
            if home.is_some_and(|home| !home.has_data() && home.given_up.is_empty()) {
                self.homes.remove(&key);
            }
        }
    }
}
