//! Reconciles `POLICIES` and `POLICY_RULES`, so that the programs only ever read whole rule sets.
//!
//! The maps are the only lasting state. So a daemon may die after any write.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use mesh_ebpf_abi::policy::{AUDIT, POLICIES, Policy, RULES, RuleKey};
use mesh_types::{
    policy::{Direction, Mode, PolicyRecord},
    traffic::Identity,
};

use super::{
    Wanted,
    compile::{Digest, ENTRIES_MAX, RuleSet, compile, direction_bit},
};

/// How long unused entries stay. A program that is still running would take a missing entry for a
/// denial, and reset the connection.
pub(super) const GRACE: Duration = Duration::from_millis(200);

/// The two maps. Their errors are the kernel's.
pub trait PolicyMaps {
    /// The most entries of `POLICY_RULES`.
    fn capacity(&self) -> usize;
    /// Lists `POLICIES`.
    fn policies(&self) -> io::Result<BTreeMap<Identity, Policy>>;
    /// Writes an entry of `POLICIES`, or deletes it.
    fn set_policy(&mut self, workload: Identity, policy: Option<Policy>) -> io::Result<()>;
    /// Visits all entries of `POLICY_RULES`.
    fn each_rule(&self, visit: impl FnMut(RuleKey, u64)) -> io::Result<()>;
    /// Writes an entry of `POLICY_RULES`, or deletes it.
    fn set_rule(&mut self, key: &RuleKey, value: Option<u64>) -> io::Result<()>;
    /// Waits until the programs that are running have ended.
    fn wait_for_programs(&mut self);
}

/// What one round did to the two maps.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The changes, in order. A rule set counts as one.
    pub applied: Vec<String>,
    /// How many of the changes were repairs.
    pub healed: usize,
    /// One message for each workload whose rules are not in force.
    pub failures: Vec<String>,
}

/// Why a workload's rules are not in force.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error(
        "its rules expand to more than {ENTRIES_MAX} entries; name fewer ports for `any`, \
         `outside` and wide ranges, which each peer within them inherits"
    )]
    TooLarge,
    #[error(
        "its rules need {needed} entries, and {RULES} has only {free} free; remove rules from \
         this or other services"
    )]
    Full { needed: usize, free: usize },
    #[error("the kernel refuses an entry of its rules: {0}; the node tries again")]
    Kernel(#[from] io::Error),
}

/// The cached result of compiling a workload's rules. They are compiled again only when they must
/// be written.
#[derive(Debug)]
struct Compiled {
    record: Arc<PolicyRecord>,
    /// `None` if the rules are too large.
    digest: Option<Digest>,
}

/// Reconciles the two maps with the records. A round calls [`Self::install`] before it applies its
/// plan, and [`Self::retire`] afterwards.
#[derive(Debug, Default)]
pub struct Installer {
    compiled: BTreeMap<Identity, Compiled>,
    /// What `POLICY_RULES` holds under each id, or `None` if the map must be read.
    held: Option<BTreeMap<u64, Digest>>,
    /// The entries of `POLICIES` as the last round left them. They distinguish a repair from a
    /// change.
    written: BTreeMap<Identity, Policy>,
    /// Since when each entry of `POLICIES` has been unused.
    unused_policies: BTreeMap<Identity, Duration>,
    /// Since when each rule set has been unused.
    unused_sets: BTreeMap<u64, Duration>,
}

impl Installer {
    /// Makes the next round read `POLICY_RULES` again.
    pub fn forget_rules(&mut self) {
        self.held = None;
    }

    /// Whether unused entries wait for a later round to remove them.
    #[must_use]
    pub fn has_unused(&self) -> bool {
        !self.unused_policies.is_empty() || !self.unused_sets.is_empty()
    }

    /// Puts the wanted rules in force. A workload whose rule set cannot be written keeps its
    /// earlier one, or gets the empty one.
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
        let (mut waiting, mut result) = (Vec::new(), Ok(()));
        for (&workload, &record) in wanted {
            let old = present.get(&workload).copied();
            match self.provide_set(workload, record, maps, outcome) {
                Ok(id) => {
                    result = result.and(self.switch(workload, record, old, id, maps, outcome))
                }
                Err(_) => waiting.push((workload, record, old)),
            }
        }
        if !waiting.is_empty() {
            result = result.and(self.make_room(maps, outcome));
        }
        for (workload, record, old) in waiting {
            let id = match self.provide_set(workload, record, maps, outcome) {
                Ok(id) => id,
                Err(obstacle) => {
                    let held = self.held(maps)?;
                    let is_whole = |id: &u64| held.get(id).is_some_and(|it| it.id() == *id);
                    // An entry without flags is left from rules that were removed.
                    let in_force = old.filter(|old| old.flags != 0);
                    let earlier = in_force.map(|old| old.rules).filter(is_whole);
                    let state = match earlier {
                        Some(_) => "keeps its earlier network policy",
                        None => "has a network policy that allows nothing",
                    };
                    let name = record.name.escape_debug();
                    outcome.failures.push(format!("{name} {state} on this node: {obstacle}"));
                    earlier.unwrap_or(Digest::default().id())
                }
            };
            result = result.and(self.switch(workload, record, old, id, maps, outcome));
        }
        result
    }

    /// Disables the rules that the last [`Self::install`] did not want, and removes entries that
    /// have been unused for a while. No other map may refer to those rules any more. `now` is a
    /// monotonic time.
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
            } else if now >= *self.unused_policies.entry(workload).or_insert(now) + GRACE {
                maps.set_policy(workload, None)?;
                self.unused_policies.remove(&workload);
                outcome.applied.push(format!("delete {POLICIES}[{:x}]", workload.bits()));
            } else {
                lingering.insert(policy.rules);
                // A published port has no flag: it is filtered as long as the entry closes it.
                if policy.flags != 0 {
                    maps.set_policy(workload, Some(Policy { flags: 0, ..policy }))?;
                    outcome.applied.push(format!("change {POLICIES}[{:x}]", workload.bits()));
                }
            }
        }
        let mut unused = self.sets_except(&used, maps)?;
        self.unused_sets.retain(|id, _| unused.contains(id));
        unused.retain(|id| {
            now >= *self.unused_sets.entry(*id).or_insert(now) + GRACE && !lingering.contains(id)
        });
        self.remove_sets(&unused, maps, outcome)
    }

    fn held(&mut self, maps: &impl PolicyMaps) -> io::Result<&mut BTreeMap<u64, Digest>> {
        if self.held.is_none() {
            let mut held: BTreeMap<u64, Digest> = BTreeMap::new();
            maps.each_rule(|key, value| held.entry(key.rules).or_default().add(&key, value))?;
            self.held = Some(held);
        }
        Ok(self.held.get_or_insert_default())
    }

    fn sets_except(
        &mut self,
        used: &BTreeSet<u64>,
        maps: &impl PolicyMaps,
    ) -> io::Result<BTreeSet<u64>> {
        Ok(self.held(maps)?.keys().filter(|id| !used.contains(id)).copied().collect())
    }

    /// Makes sure that the map has the record's whole rule set, and returns the set's id.
    fn provide_set(
        &mut self,
        workload: Identity,
        record: &Arc<PolicyRecord>,
        maps: &mut impl PolicyMaps,
        outcome: &mut Outcome,
    ) -> Result<u64, Obstacle> {
        // `Arc` compares the pointers first, so an unchanged record costs nothing.
        let known = self.compiled.get(&workload).filter(|known| known.record == *record);
        let fresh = if known.is_none() { compile(record) } else { None };
        let digest = known.map_or(fresh.as_ref().map(|set| set.digest), |known| known.digest);
        self.compiled.insert(workload, Compiled { record: Arc::clone(record), digest });
        let digest = digest.ok_or(Obstacle::TooLarge)?;
        let (id, held) = (digest.id(), self.held(maps)?);
        let present = held.get(&id).copied().unwrap_or_default();
        if present == digest {
            return Ok(id);
        }
        let others = held.values().map(|set| set.len).sum::<usize>() - present.len;
        let free = maps.capacity().saturating_sub(others);
        if digest.len > free {
            return Err(Obstacle::Full { needed: digest.len, free });
        }
        let set = fresh.or_else(|| compile(record)).ok_or(Obstacle::TooLarge)?;
        held.insert(id, digest);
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

    /// Removes the sets that no entry of `POLICIES` names, without waiting for a later round.
    fn make_room(&mut self, maps: &mut impl PolicyMaps, outcome: &mut Outcome) -> io::Result<()> {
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
        self.held(maps)?.retain(|id, _| !ids.contains(id));
        self.unused_sets.retain(|id, _| !ids.contains(id));
        outcome.applied.extend(ids.iter().map(|id| format!("delete {RULES}[{id:x}]")));
        Ok(())
    }
}

/// Writes a rule set. If the map has entries under its id, the correct ones stay untouched.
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
