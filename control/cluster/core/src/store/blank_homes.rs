//! Records which homes are blank, from what the nodes report of their tasks' volumes.
//!
//! No report says that below level 6, so nothing here changes a store of an earlier level.

use mesh_types::{
    NodeId, TaskId,
    task::{Content, TaskStatus},
};

use super::Store;
use crate::model::{Source, Task};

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
    pub(super) fn note_contents(&mut self, id: TaskId) {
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
