//! Supports DNS names in outbound network policy rules. When a task resolves such a name, this
//! module writes the answer's addresses to a map that the BPF programs read. [`ResolvedMap`]
//! abstracts that map and the kernel's clock.

mod history;
mod reply;
#[cfg(test)]
mod tests;

use std::{
    cmp::Reverse,
    collections::{BTreeSet, HashMap},
    io,
    net::IpAddr,
    path::{Path, PathBuf},
};

use mesh_ebpf_abi::policy::Name;
pub use mesh_ebpf_abi::policy::Resolved;
use mesh_net_types::{TaskId, doctor::KnownName, policy::NamePattern, traffic::Identity};

use self::{history::History, reply::Reply};
use crate::snapshot::Snapshot;

/// Limits how many addresses are written for one workload when the BPF map is filled from past DNS
/// answers. Without a limit, a rule with a broad wildcard could evict the entries of all other
/// workloads.
const SEEDS_MAX: usize = 4096;
/// No further name is reported for an address that has this many pairs of a name and a task.
const NAMES_PER_ADDRESS: usize = 32;

/// The BPF map `POLICY_RESOLVED`. Its key is a workload (a service or an attached container) and an
/// address. Its value lists which DNS name patterns of the workload's rules resolved to that
/// address.
pub trait ResolvedMap: Send {
    /// Opens the map that is pinned in `pin_dir`, unless that same map is already open. Returns
    /// whether it opened the map.
    ///
    /// # Errors
    /// The map cannot be opened.
    fn follow(&mut self, pin_dir: &Path) -> io::Result<bool>;

    /// Reads an entry. A missing entry is returned as one with no names.
    ///
    /// # Errors
    /// The kernel rejects the call.
    fn get(&self, workload: Identity, address: IpAddr) -> io::Result<Resolved>;

    /// Writes an entry.
    ///
    /// # Errors
    /// The kernel rejects the call.
    fn put(&self, workload: Identity, address: IpAddr, names: &Resolved) -> io::Result<()>;

    /// The current time in seconds, on the kernel clock that the entries' expiry times refer to.
    fn now_secs(&self) -> u32;
}

/// Which upstream servers gave an answer: a task's own servers (`--dns`), or the node's servers if
/// this is `None`.
type Source = Option<TaskId>;

/// An address from a DNS answer. Network policy allows new connections to it until `until_secs`.
#[derive(Debug, Clone, Copy)]
struct Grant {
    address: IpAddr,
    until_secs: u32,
}

/// A service or attached container that runs on this node and has DNS names in its outbound network
/// policy rules.
#[derive(PartialEq, Eq)]
struct Workload {
    patterns: Vec<NamePattern>,
    /// The upstream DNS servers that the workload's tasks use. Answers from other servers are
    /// ignored for this workload.
    sources: BTreeSet<Source>,
}

impl Workload {
    /// The ids of the workload's DNS name patterns that match `name`.
    fn matching(&self, name: &str) -> Vec<u32> {
        self.patterns.iter().filter(|it| it.matches(name)).map(NamePattern::id).collect()
    }

    /// Adds the DNS name patterns `ids` to an address's BPF map entry, valid until `until_secs`. A
    /// pattern that is already in the entry has its expiry extended.
    ///
    /// An entry holds only a few patterns. On overflow, those that no rule uses any more are
    /// evicted first, and then those that expire soonest. `ids` are evicted last, because a task
    /// has just resolved the name and is about to connect. They get no such priority if
    /// `until_secs` has already passed.
    fn merge(&self, entry: &Resolved, ids: &[u32], until_secs: u32, now_secs: u32) -> Resolved {
        let mut names: Vec<_> = entry.iter().copied().filter(|name| name.id != 0).collect();
        for &id in ids {
            match names.iter_mut().find(|name| name.id == id) {
                Some(name) => name.until_secs = name.until_secs.max(until_secs),
                None => names.push(Name { id, until_secs }),
            }
        }
        if names.len() > entry.len() {
            names.sort_by_cached_key(|name| {
                let is_answered = until_secs > now_secs && ids.contains(&name.id);
                let has_rule = self.patterns.iter().any(|pattern| pattern.id() == name.id);
                Reverse((is_answered, has_rule, name.until_secs))
            });
        }
        std::array::from_fn(|slot| names.get(slot).copied().unwrap_or_default())
    }
}

/// Keeps the BPF map `POLICY_RESOLVED` in step with the DNS answers and the outbound rules.
pub(crate) struct Learner {
    map: Box<dyn ResolvedMap>,
    pin_dir: PathBuf,
    /// Maps each task to its key in `workloads`. Only tasks with DNS names in their rules are
    /// listed.
    tasks: HashMap<TaskId, Identity>,
    workloads: HashMap<Identity, Workload>,
    history: History,
    /// The error that may have left the BPF map incomplete. It is cleared only after all entries
    /// have been rewritten.
    failure: Option<String>,
}

impl Learner {
    pub(crate) fn new(map: Box<dyn ResolvedMap>) -> Self {
        Self {
            map,
            pin_dir: PathBuf::new(),
            tasks: HashMap::new(),
            workloads: HashMap::new(),
            history: History::default(),
            failure: None,
        }
    }

    /// Takes the network policy rules that contain DNS names from a snapshot. For each workload
    /// whose rules changed, writes the addresses of matching past DNS answers to the BPF map.
    pub(crate) fn apply(&mut self, snapshot: &Snapshot) {
        self.pin_dir.clone_from(&snapshot.name_rules.pin_dir);
        let before = std::mem::take(&mut self.workloads);
        self.tasks.clear();
        for view in &snapshot.tasks {
            let Some(patterns) = snapshot.name_rules.patterns.get(&view.workload) else { continue };
            let new = || Workload { patterns: patterns.clone(), sources: BTreeSet::new() };
            let workload = self.workloads.entry(view.workload).or_insert_with(new);
            workload.sources.insert((!view.servers.is_empty()).then_some(view.task));
            self.tasks.insert(view.task, view.workload);
        }
        if self.workloads.is_empty() {
            self.failure = None;
            return;
        }
        let seeded = self.follow().and_then(|()| {
            let mut changed = self.workloads.iter().filter(|(id, it)| before.get(id) != Some(it));
            changed.try_for_each(|(identity, workload)| self.seed(*identity, workload))
        });
        self.record_result(seeded);
    }

    /// Records the addresses in an upstream server's reply. Call this before the task gets the
    /// reply, so that network policy already allows those addresses when the task connects.
    pub(crate) fn forwarded(&mut self, task: TaskId, source: Source, reply: &[u8]) {
        let Some(reply) = Reply::read(reply, self.map.now_secs()) else { return };
        let written = self.allow(task, &reply);
        self.record_result(written);
        let name = reply.name.clone();
        self.history.insert(source, reply);
        self.history.asked(task, source, &name);
    }

    /// Like [`Self::forwarded`], but for a reply from the resolver's cache.
    ///
    /// Only notes who asked if the task's rules contain no DNS names. Such a task needs no
    /// BPF map entries, and the reply was added to `history` when it first arrived.
    pub(crate) fn cached(&mut self, task: TaskId, source: Source, reply: &[u8]) {
        if self.tasks.contains_key(&task) {
            self.forwarded(task, source, reply);
        } else if let Some(name) = Reply::name(reply) {
            self.history.asked(task, source, &name);
        }
    }

    /// The latest names that were answered with each of these addresses, and who asked for them.
    pub(crate) fn names_of(&self, addresses: &[IpAddr]) -> Vec<KnownName> {
        let mut found: HashMap<_, _> = addresses.iter().map(|it| (*it, Vec::new())).collect();
        for (askers, name, grants) in self.history.all() {
            for &Grant { address, .. } in grants {
                if let Some(names) = found.get_mut(&address)
                    && names.len() < NAMES_PER_ADDRESS
                {
                    let known = |task| KnownName { name: name.to_owned(), address, task };
                    names.extend(askers.iter().copied().map(known));
                }
            }
        }
        found.into_values().flatten().collect()
    }

    /// The error that may have left the BPF map incomplete, if any.
    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.clone()
    }

    /// If an update of the BPF map has failed, tries to fill the map again from past DNS answers.
    pub(crate) fn retry(&mut self) {
        if self.failure.is_some()
            && self.map.follow(&self.pin_dir).and_then(|_| self.seed_all()).is_ok()
        {
            tracing::info!("the addresses of name rules are recorded again");
            self.failure = None;
        }
    }

    fn record_result(&mut self, result: io::Result<()>) {
        if let Err(error) = result
            && self.failure.replace(error.to_string()).is_none()
        {
            tracing::warn!(
                %error, "cannot record the addresses of name rules, so those rules do not match"
            );
        }
    }

    fn allow(&mut self, task: TaskId, reply: &Reply) -> io::Result<()> {
        let Some(&identity) = self.tasks.get(&task) else { return Ok(()) };
        let ids = self.workloads[&identity].matching(&reply.name);
        if ids.is_empty() {
            return Ok(());
        }
        self.follow()?;
        reply.grants.iter().try_for_each(|grant| self.write(identity, &ids, *grant))
    }

    /// If the pinned BPF map was replaced, opens the new map and fills it from past DNS answers.
    fn follow(&mut self) -> io::Result<()> {
        if self.map.follow(&self.pin_dir)? { self.seed_all() } else { Ok(()) }
    }

    fn seed_all(&self) -> io::Result<()> {
        self.workloads.iter().try_for_each(|(identity, workload)| self.seed(*identity, workload))
    }

    /// Writes the addresses of past DNS answers that match a workload's rules to the BPF map. They
    /// keep their original expiry times. Expired answers are written too, because an expired entry
    /// still allows established connections, though no new ones.
    fn seed(&self, identity: Identity, workload: &Workload) -> io::Result<()> {
        let mut remaining = SEEDS_MAX;
        for (name, grants) in self.history.newest_first(&workload.sources) {
            let ids = workload.matching(name);
            if ids.is_empty() {
                continue;
            }
            grants
                .iter()
                .take(remaining)
                .try_for_each(|grant| self.write(identity, &ids, *grant))?;
            remaining = remaining.saturating_sub(grants.len());
        }
        Ok(())
    }

    /// Records in the BPF map that the DNS name patterns `ids` resolved to an address.
    ///
    /// They are merged into the address's existing entry. That entry is not cached, because the
    /// kernel may have evicted it, or an earlier resolver process may have written it.
    fn write(&self, identity: Identity, ids: &[u32], grant: Grant) -> io::Result<()> {
        let old = self.map.get(identity, grant.address)?;
        let new = self.workloads[&identity].merge(&old, ids, grant.until_secs, self.map.now_secs());
        if new == old { Ok(()) } else { self.map.put(identity, grant.address, &new) }
    }
}
