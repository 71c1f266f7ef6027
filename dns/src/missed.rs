//! Remembers the names for which tasks have lately got NXDOMAIN, or had to wait for a server.

use std::{
    collections::VecDeque,
    net::IpAddr,
    time::{SystemTime, UNIX_EPOCH},
};

use mesh_net_types::{TaskId, usage::MissedName};

use crate::wire::{self, HEADER_LEN, Key};

/// How many names are kept for one task, so that one task cannot displace those of all others.
const PER_TASK: usize = 8;
/// How many are kept in all. The whole list is part of each status.
const NAMES_MAX: usize = 256;
/// After a longer pause, a name's count starts anew.
const PAUSE_MAX_SECS: u64 = 600;
const NXDOMAIN: u8 = 3;

/// The names, the most recent first.
#[derive(Debug, Default)]
pub(crate) struct Missed(VecDeque<MissedName>);

impl Missed {
    /// Records the name that a reply is about, if the reply says that it does not exist.
    #[inline]
    pub(crate) fn note(&mut self, task: TaskId, reply: &[u8]) {
        if reply.get(3).is_some_and(|flags| flags & 0xf == NXDOMAIN) {
            self.add(task, reply, None);
        }
    }

    /// Records the name in a query or reply. See [`MissedName::server`].
    pub(crate) fn add(&mut self, task: TaskId, message: &[u8], server: Option<IpAddr>) {
        // Most addresses have no name, and programs expect that.
        let key = message.get(HEADER_LEN..).and_then(Key::read);
        let Some(key) = key.filter(|key| !crate::reverse::is_reverse(key.as_bytes())) else {
            return;
        };
        let name = wire::text(key.as_bytes());
        let is_same = |it: &MissedName| it.name == name && it.server == server;
        let own = self.0.iter().enumerate().filter(|(_, it)| it.task == task);
        let replaced = own.zip(1..).find(|((_, it), nth)| is_same(it) || *nth == PER_TASK);
        let replaced = replaced.map(|((at, _), _)| at).and_then(|at| self.0.remove(at));
        let last_secs = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |it| it.as_secs());
        let is_recent = |it: &MissedName| last_secs.saturating_sub(it.last_secs) <= PAUSE_MAX_SECS;
        let count = replaced.filter(is_same).filter(is_recent).map_or(0, |it| it.count) + 1;
        self.0.push_front(MissedName { task, name, count, last_secs, server, hidden_by: None });
        self.0.truncate(NAMES_MAX);
    }

    pub(crate) fn list(&self) -> Vec<MissedName> {
        self.0.iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_names_displaces_only_those_of_its_task() {
        let mut missed = Missed::default();
        let mut answer = |task, name: &str, code| {
            let mut reply = crate::ask::question(7, Some(name)).unwrap();
            reply[3] = code;
            missed.note(TaskId::from_bits(task), &reply);
        };
        for (name, code) in [("Databse", 3), ("database", 0), ("1.in-addr.arpa", 3), ("databse", 3)]
        {
            answer(1, name, code);
        }
        (0..1000).for_each(|number| answer(2, &format!("n{number}"), 3));
        let all = missed.list();
        assert_eq!((all.len(), &*all[0].name), (PER_TASK + 1, "n999"));
        assert_eq!((&*all[PER_TASK].name, all[PER_TASK].count), ("databse", 2));
    }
}
