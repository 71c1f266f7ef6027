//! Reconciles `POLICIES` and `POLICY_RULES`, so that the BPF programs only ever read complete rule
//! sets.
//!
//! `POLICY_RULES` holds rule sets, each under an id that is a hash of its entries. `POLICIES` maps
//! each workload to such an id. An update writes the new set, switches the workload to it with a
//! single write, and deletes the old set later. The maps are the only persistent state, so the next
//! daemon can finish an update that was interrupted after any write.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use mesh_ebpf_abi::policy::{AUDIT, POLICIES, Policy, RULES, RuleKey};
use mesh_net_types::{
    policy::{Direction, Mode, PolicyRecord},
    traffic::Identity,
};

use super::{
    Wanted,
    compile::{Digest, ENTRIES_MAX, RuleSet, compile, direction_bit},
};

/// How long unused entries stay in the maps. A BPF program that is still reading the old rule set
/// would treat a missing entry as a denial, and reset the connection.
pub(super) const GRACE_PERIOD: Duration = Duration::from_millis(200);

/// Access to `POLICIES` and `POLICY_RULES`. The methods return the kernel's errors.
pub trait PolicyMaps {
    /// The maximum number of entries in `POLICY_RULES`.
    fn capacity(&self) -> usize;
    /// Lists `POLICIES`.
    fn policies(&self) -> io::Result<BTreeMap<Identity, Policy>>;
    /// Writes an entry of `POLICIES`, or deletes it.
    fn set_policy(&mut self, workload: Identity, policy: Option<Policy>) -> io::Result<()>;
    /// Visits all entries of `POLICY_RULES`.
    fn each_rule(&self, visit: impl FnMut(RuleKey, u64)) -> io::Result<()>;
    /// Writes an entry of `POLICY_RULES`, or deletes it.
    fn set_rule(&mut self, key: &RuleKey, value: Option<u64>) -> io::Result<()>;
    /// Waits until all BPF programs that are currently running have returned.
    fn wait_for_programs(&mut self);
}

/// The changes and failures of one reconciliation of the policy maps.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The changes, in order. Writing a rule set counts as one change.
    pub applied: Vec<String>,
    /// How many of the changes repaired damage to the maps, rather than applying changed rules.
    pub healed: usize,
    /// One message for each workload whose rules are not in force.
    pub failures: Vec<String>,
}

/// Why a workload's rules are not in force.
#[derive(Debug, thiserror::Error)]
enum InstallError {
    #[error(
        "its rules expand to more than {ENTRIES_MAX} entries; list fewer ports for `any`, \
         `outside` and wide ranges, because every peer that they cover inherits those ports"
    )]
    TooLarge,
    #[error(
        "its rules need {needed} entries, and {RULES} has only {free} free; remove rules from \
         this or other services"
    )]
    Full { needed: usize, free: usize },
    #[error("the kernel rejected an entry of its rules: {0}; the node will retry")]
    Kernel(#[from] io::Error),
}

/// The cached result of compiling a workload's rules. Only the digest is stored: the rules are
/// compiled again if their entries must be written.
#[derive(Debug)]
struct Compiled {
    record: Arc<PolicyRecord>,
    /// `None` if the rules are too large.
    digest: Option<Digest>,
}

/// Reconciles `POLICIES` and `POLICY_RULES` with the records. Each reconciliation of the data plane
/// calls [`Self::install`] before it applies its plan, and [`Self::retire`] afterwards.
#[derive(Debug, Default)]
pub struct Installer {
    compiled: BTreeMap<Identity, Compiled>,
    /// A cached digest of each rule set in `POLICY_RULES`, by id. `None` if the map must be read
    /// again.
    installed: Option<BTreeMap<u64, Digest>>,
    /// The entries of `POLICIES` as the last reconciliation left them. They show whether a write
    /// repairs damage or applies changed rules.
    written: BTreeMap<Identity, Policy>,
    /// When each obsolete entry of `POLICIES` became unused.
    unused_policies: BTreeMap<Identity, Duration>,
    /// When each obsolete rule set became unused.
    unused_sets: BTreeMap<u64, Duration>,
}

impl Installer {
    /// Discards the cached digests of the installed rule sets, so that the next reconciliation
    /// reads `POLICY_RULES` from the kernel again.
    pub fn forget_rules(&mut self) {
        self.installed = None;
    }

    /// Whether unused entries wait for a later reconciliation to remove them.
    #[must_use]
    pub fn has_unused(&self) -> bool {
        !self.unused_policies.is_empty() || !self.unused_sets.is_empty()
    }

    /// Puts the wanted rules in force. A workload whose rule set cannot be written keeps its
    /// previous set. If it has none, it gets the empty set, which allows nothing.
    ///
    /// # Errors
    /// Fails if a map cannot be read or cleared, or if `POLICIES` cannot be written.
    pub fn install(
        &mut self,
        wanted: &Wanted,
        maps: &mut impl PolicyMaps,
        outcome: &mut Outcome,
    ) -> io::Result<()> {
        self.compiled.retain(|workload, _| wanted.contains_key(workload));
        self.written.retain(|workload, _| wanted.contains_key(workload));
        self.unused_policies.retain(|workload, _| !wanted.contains_key(workload));
        let present = maps.policies()?;
        let (mut deferred, mut result) = (Vec::new(), Ok(()));
        for (&workload, &record) in wanted {
            let old = present.get(&workload).copied();
            match self.ensure_set(workload, record, maps, outcome) {
                Ok(id) => {
                    result = result.and(self.switch(workload, record, old, id, maps, outcome))
                }
                Err(_) => deferred.push((workload, record, old)),
            }
        }
        if !deferred.is_empty() {
            result = result.and(self.reclaim_unused_sets(maps, outcome));
        }
        for (workload, record, old) in deferred {
            let id = match self.ensure_set(workload, record, maps, outcome) {
                Ok(id) => id,
                Err(error) => {
                    let installed = self.installed(maps)?;
                    let is_complete = |id: &u64| installed.get(id).is_some_and(|it| it.id() == *id);
                    // A `POLICIES` entry without flags is a leftover of rules that were removed, so
                    // do not fall back to its rule set.
                    let in_force = old.filter(|old| old.flags != 0);
                    let previous = in_force.map(|old| old.rules).filter(is_complete);
                    let state = match previous {
                        Some(_) => "keeps its earlier network policy",
                        None => "has a network policy that allows nothing",
                    };
                    let name = record.name.escape_debug();
                    outcome.failures.push(format!("{name} {state} on this node: {error}"));
                    previous.unwrap_or(Digest::default().id())
                }
            };
            result = result.and(self.switch(workload, record, old, id, maps, outcome));
        }
        result
    }

    /// Disables the rules of workloads that were not passed to the last [`Self::install`], and
    /// removes map entries that have been unused for `GRACE_PERIOD`.
    ///
    /// Call this after the reconciliation's other kernel changes, when no other map refers to those
    /// rules any more. `now` is a monotonic time.
    ///
    /// # Errors
    /// Returns the first error of the maps.
    pub fn retire(
        &mut self,
        now: Duration,
        maps: &mut impl PolicyMaps,
        outcome: &mut Outcome,
    ) -> io::Result<()> {
        let present = maps.policies()?;
        self.unused_policies.retain(|workload, _| present.contains_key(workload));
        let (mut used, mut lingering) = (BTreeSet::new(), BTreeSet::new());
        for (workload, policy) in present {
            if self.compiled.contains_key(&workload) {
                used.insert(policy.rules);
            } else if now >= *self.unused_policies.entry(workload).or_insert(now) + GRACE_PERIOD {
                maps.set_policy(workload, None)?;
                self.unused_policies.remove(&workload);
                outcome.applied.push(format!("delete {POLICIES}[{:x}]", workload.bits()));
            } else {
                lingering.insert(policy.rules);
                // The `POLICIES` entry stays for the grace period, so disable it by clearing its
                // flags. Interfaces have their own `filtered` flag to switch enforcement off.
                // Published ports do not, and would go on enforcing the removed rules.
                if policy.flags != 0 {
                    maps.set_policy(workload, Some(Policy { flags: 0, ..policy }))?;
                    outcome.applied.push(format!("change {POLICIES}[{:x}]", workload.bits()));
                }
            }
        }
        let mut unused = self.sets_except(&used, maps)?;
        self.unused_sets.retain(|id, _| unused.contains(id));
        unused.retain(|id| {
            now >= *self.unused_sets.entry(*id).or_insert(now) + GRACE_PERIOD
                && !lingering.contains(id)
        });
        self.remove_sets(&unused, maps, outcome)
    }

    fn installed(&mut self, maps: &impl PolicyMaps) -> io::Result<&mut BTreeMap<u64, Digest>> {
        if self.installed.is_none() {
            let mut installed: BTreeMap<u64, Digest> = BTreeMap::new();
            maps.each_rule(|key, value| installed.entry(key.rules).or_default().add(&key, value))?;
            self.installed = Some(installed);
        }
        Ok(self.installed.get_or_insert_default())
    }

    fn sets_except(
        &mut self,
        used: &BTreeSet<u64>,
        maps: &impl PolicyMaps,
    ) -> io::Result<BTreeSet<u64>> {
        Ok(self.installed(maps)?.keys().filter(|id| !used.contains(id)).copied().collect())
    }

    /// Writes the record's rule set unless the map already has all of it, and returns the set's id.
    fn ensure_set(
        &mut self,
        workload: Identity,
        record: &Arc<PolicyRecord>,
        maps: &mut impl PolicyMaps,
        outcome: &mut Outcome,
    ) -> Result<u64, InstallError> {
        // `Arc` compares the pointers first, so an unchanged record costs nothing.
        let cached = self.compiled.get(&workload).filter(|cached| cached.record == *record);
        let fresh = if cached.is_none() { compile(record) } else { None };
        let digest = cached.map_or(fresh.as_ref().map(|set| set.digest), |cached| cached.digest);
        self.compiled.insert(workload, Compiled { record: Arc::clone(record), digest });
        let digest = digest.ok_or(InstallError::TooLarge)?;
        let (id, installed) = (digest.id(), self.installed(maps)?);
        let present = installed.get(&id).copied().unwrap_or_default();
        if present == digest {
            return Ok(id);
        }
        let others = installed.values().map(|set| set.len).sum::<usize>() - present.len;
        let free = maps.capacity().saturating_sub(others);
        if digest.len > free {
            return Err(InstallError::Full { needed: digest.len, free });
        }
        let set = fresh.or_else(|| compile(record)).ok_or(InstallError::TooLarge)?;
        installed.insert(id, digest);
        write_set(&set, present.len > 0, maps).inspect_err(|_| self.forget_rules())?;
        let was_in_force = self.written.get(&workload).is_some_and(|it| it.rules == id);
        outcome.healed += usize::from(was_in_force);
        let verb = if present.len > 0 { "change" } else { "create" };
        outcome.applied.push(format!("{verb} {RULES}[{id:x}]"));
        Ok(id)
    }

    /// Points the workload's entry of `POLICIES` at a rule set.
    fn switch(
        &mut self,
        workload: Identity,
        record: &PolicyRecord,
        old: Option<Policy>,
        rules: u64,
        maps: &mut impl PolicyMaps,
        outcome: &mut Outcome,
    ) -> io::Result<()> {
        let closed = Direction::BOTH.into_iter().filter(|it| record.rules(*it).is_some());
        let mode = if record.mode == Mode::Audit { AUDIT } else { 0 };
        let flags = closed.fold(mode, |flags, it| flags | direction_bit(it)).into();
        let policy = Policy { rules, flags };
        self.unused_sets.remove(&rules);
        if old != Some(policy) {
            maps.set_policy(workload, Some(policy)).map_err(|error| {
                let name = record.name.escape_debug();
                io::Error::new(error.kind(), format!("the entry of {name} in {POLICIES}: {error}"))
            })?;
            outcome.healed += usize::from(self.written.get(&workload) == Some(&policy));
            let verb = if old.is_some() { "change" } else { "create" };
            outcome.applied.push(format!("{verb} {POLICIES}[{:x}]", workload.bits()));
        }
        self.written.insert(workload, policy);
        Ok(())
    }

    /// Frees space in `POLICY_RULES` right away, by removing the rule sets that no entry of
    /// `POLICIES` refers to. Normally a later reconciliation removes them.
    fn reclaim_unused_sets(
        &mut self,
        maps: &mut impl PolicyMaps,
        outcome: &mut Outcome,
    ) -> io::Result<()> {
        let used = maps.policies()?.values().map(|policy| policy.rules).collect();
        let unused = self.sets_except(&used, maps)?;
        if !unused.is_empty() {
            maps.wait_for_programs();
        }
        self.remove_sets(&unused, maps, outcome)
    }

    fn remove_sets(
        &mut self,
        ids: &BTreeSet<u64>,
        maps: &mut impl PolicyMaps,
        outcome: &mut Outcome,
    ) -> io::Result<()> {
        if ids.is_empty() {
            return Ok(());
        }
        let mut keys = Vec::new();
        maps.each_rule(|key, _| keys.extend(ids.contains(&key.rules).then_some(key)))?;
        for key in &keys {
            maps.set_rule(key, None).inspect_err(|_| self.forget_rules())?;
        }
        self.installed(maps)?.retain(|id, _| !ids.contains(id));
        self.unused_sets.retain(|id, _| !ids.contains(id));
        outcome.applied.extend(ids.iter().map(|id| format!("delete {RULES}[{id:x}]")));
        Ok(())
    }
}

/// Writes a rule set to `POLICY_RULES`. If the map already has entries under the set's id
/// (`has_entries`), only wrong or missing entries are changed.
fn write_set(set: &RuleSet, has_entries: bool, maps: &mut impl PolicyMaps) -> io::Result<()> {
    if !has_entries {
        return set.entries.iter().try_for_each(|(key, value)| maps.set_rule(key, Some(*value)));
    }
    let mut missing: BTreeSet<_> = set.entries.iter().copied().collect();
    let (id, mut wrong) = (set.digest.id(), Vec::new());
    maps.each_rule(|key, value| {
        if key.rules == id && !missing.remove(&(key, value)) {
            wrong.push(key);
        }
    })?;
    wrong.iter().try_for_each(|key| maps.set_rule(key, None))?;
    missing.iter().try_for_each(|(key, value)| maps.set_rule(key, Some(*value)))
}
