//! The nft table that bounds a flood of new flows without the daemon, as text for `nft -f`.
//!
//! No rule can read how full conntrack is, so the table has two measures of its own:
//!
//! - The *budget* is the room that a process last saw, less each flow since. It is exact for a
//!   flood, but flows that end give nothing back. So it counts alone only for a few seconds after a
//!   process has confirmed it.
//! - [`Samples`] of the flows estimate what is held now, and by which workload. They need no
//!   process.

use std::{
    collections::BTreeSet,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    time::Duration,
};

use super::samples::{CONFIRMED, HOST_IS_LARGE, LEVELS, Samples, Unseen, checks};
use crate::sweep::usage::ClosedTimeouts;

pub(super) const NAME: &str = "mesh-share";
pub(super) const FAMILIES: [&str; 2] = ["ip", "inet"];
/// The chain and the set for the workloads that a sweep has chosen.
pub(super) const CHOSEN: &str = "chosen";
/// The one element of this set is the [`Unseen`] share that the checks allow for. No rule reads it.
pub(super) const UNSEEN: &str = "unseen";

/// How many more flows each level admits unchecked.
pub(super) type Budgets = [usize; LEVELS.len()];

/// The kernel keeps a burst in nanoseconds, which must fit into 63 bits.
pub(super) const BURST_MAX: usize = 100_000_000;
/// The kernel forgets a choice that is not renewed, since its workload would get no further budget.
const CHOSEN_SECONDS: u32 = 4;
/// For how long a confirmed budget needs no sample to agree.
pub(super) const CONFIRMED_FOR: Duration = Duration::from_secs(6);

/// The table for one size of conntrack.
#[derive(Debug)]
pub(super) struct Table {
    pub(super) family: &'static str,
    /// The name and the declaration of each set.
    sets: Vec<(String, String)>,
    /// The name and the rules of each chain whose length never changes.
    chains: Vec<(String, Vec<String>)>,
    /// These names end in a hash of the levels, by which the next daemon knows a table to keep.
    pub(super) budget_chains: [String; LEVELS.len()],
}

impl Table {
    /// Together these hooks see each flow once, after the host's firewall has accepted it.
    const HOOKS: [&str; 2] = ["input", "postrouting"];
    /// The earliest that the kernel allows for a NAT chain.
    const PRIORITY: i32 = -199;

    pub(super) fn new(family: &'static str, capacity: usize, timeouts: ClosedTimeouts) -> Self {
        let Samples { mut sets, mut chains, .. } = Samples::new(capacity, timeouts);
        sets.push((CHOSEN.to_owned(), "type devgroup; flags timeout;".to_owned()));
        sets.push((UNSEEN.to_owned(), "type mark;".to_owned()));
        chains.extend(checks(Unseen::NONE));

        let mut hasher = DefaultHasher::new();
        (&sets, &chains, Self::PRIORITY).hash(&mut hasher);
        let hash = hasher.finish();
        let budget_chains: [String; LEVELS.len()] =
            std::array::from_fn(|index| format!("{}{hash:x}", budget_prefix(index)));

        let mut first = vec![format!("iifgroup @{CHOSEN} jump {CHOSEN}")];
        first.extend(budget_chains.iter().map(|chain| format!("jump {chain}")));
        first.push("goto opening".to_owned());
        chains.push(("first".to_owned(), first));

        Self { family, sets, chains, budget_chains }
    }

    /// How many rules an undamaged table has, apart from those of [`CHOSEN`].
    pub(super) fn rule_count(&self) -> usize {
        let fixed: usize = self.chains.iter().map(|(_, rules)| rules.len()).sum();
        fixed + LEVELS.len() + 2 * Self::HOOKS.len()
    }

    /// The commands that replace the table. It then needs a [`grant`].
    pub(super) fn create(&self, unseen: Unseen) -> Vec<String> {
        let table = format!("{} {NAME}", self.family);
        let mut lines = Vec::new();
        for verb in ["add", "delete", "add"] {
            lines.push(format!("{verb} table {table}"));
        }

        for (set, declaration) in &self.sets {
            lines.push(format!("add set {table} {set} {{ {declaration} }}"));
        }
        lines.push(format!("add chain {table} {CHOSEN}"));
        for chain in self.chains.iter().map(|(name, _)| name).chain(&self.budget_chains) {
            lines.push(format!("add chain {table} {chain}"));
        }
        for (chain, rules) in &self.chains {
            lines.extend(rules.iter().map(|rule| format!("add rule {table} {chain} {rule}")));
        }

        // Only a flow's first packet enters NAT chains, and only until one of them translates it.
        for hook in Self::HOOKS {
            let kind = format!("type nat hook {hook} priority {};", Self::PRIORITY);
            lines.push(format!("add chain {table} {hook} {{ {kind} }}"));
            lines.push(format!("add rule {table} {hook} jump first"));
        }

        // Between the two translations, both directions of a flow have the same hash.
        for hook in Self::HOOKS {
            let chain = format!("{table} closing_{hook}");
            lines.push(format!("add chain {chain} {{ type filter hook {hook} priority 0; }}"));
            lines.push(format!("add rule {chain} tcp flags & (fin | rst) != 0 goto closing"));
        }

        lines.extend(allow_for(self.family, unseen));
        lines
    }

    /// A script that creates the table with empty budgets, which the next refill replaces. It must
    /// run with its [`script_ending`](super::script_ending).
    pub(super) fn script(&self) -> String {
        let mut lines = self.create(Unseen::NONE);
        lines.extend(grant(self.family, &self.budget_chains, Budgets::default()));
        lines.join("\n") + "\n"
    }

    /// The commands that give the group of each chosen workload a budget, whatever the samples say.
    /// With a common one, a flood would spend that of the others.
    pub(super) fn choose(&self, groups: &BTreeSet<u32>, budget: usize) -> Vec<String> {
        let chosen = format!("{} {NAME} {CHOSEN}", self.family);
        let mut lines = vec![format!("flush chain {chosen}"), format!("flush set {chosen}")];

        for group in groups {
            lines.push(format!("add rule {chosen} iifgroup {group} {} drop", beyond(budget)));
            lines.push(format!("add element {chosen} {{ {group} timeout {CHOSEN_SECONDS}s }}"));
        }
        lines
    }

    /// The commands that make the host count as large, for as long as a sample would.
    pub(super) fn note_large_host(&self) -> [String; 2] {
        let set = format!("{} {NAME} {HOST_IS_LARGE}", self.family);
        [format!("flush set {set}"), format!("add element {set} {{ 0 }}")]
    }
}

/// How the name of a level's budget chain begins.
pub(super) fn budget_prefix(index: usize) -> String {
    format!("budget{index}_")
}

/// The commands that replace the budgets in these chains.
pub(super) fn grant(family: &str, chains: &[String], budgets: Budgets) -> Vec<String> {
    let mut lines = Vec::new();
    for (index, (name, budget)) in chains.iter().zip(budgets).enumerate() {
        let chain = format!("{family} {NAME} {name}");
        lines.push(format!("flush chain {chain}"));
        lines.push(format!("add rule {chain} counter {} goto verdict{index}", beyond(budget)));
    }
    lines
}

/// The commands that lower the samples' limits by the share that they cannot see.
pub(super) fn allow_for(family: &str, unseen: Unseen) -> Vec<String> {
    let set = format!("{family} {NAME} {UNSEEN}");
    let mut lines =
        vec![format!("flush set {set}"), format!("add element {set} {{ {} }}", unseen.0)];

    for (name, rules) in checks(unseen) {
        let chain = format!("{family} {NAME} {name}");
        lines.push(format!("flush chain {chain}"));
        lines.extend(rules.iter().map(|rule| format!("add rule {chain} {rule}")));
    }
    lines
}

pub(super) fn delete_rule(family: &str, chain: &str, handle: u64) -> String {
    format!("delete rule {family} {NAME} {chain} handle {handle}")
}

/// The commands that confirm that the budgets match the room.
pub(super) fn confirm(family: &str) -> Vec<String> {
    let set = format!("{family} {NAME} {CONFIRMED}");
    let element = format!("original timeout {}s", CONFIRMED_FOR.as_secs());

    vec![format!("flush set {set}"), format!("add element {set} {{ {element} }}")]
}

/// Matches all packets but the first `budget`.
fn beyond(budget: usize) -> String {
    format!("limit rate over 1/minute burst {} packets", budget.clamp(1, BURST_MAX))
}
