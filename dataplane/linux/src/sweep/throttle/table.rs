//! The nft table that bounds a flood of new flows without the daemon, as text for `nft -f`.
//!
//! No rule can read how full conntrack is, so the table has two measures of its own:
//!
//! - The *budget* is the room that a process last saw, less each flow since. It is exact for a
//!   flood, but flows that end give nothing back. So it counts alone only for a few seconds after a
//!   process has confirmed it.
//! - *Samples* of the flows estimate what is held now, and by which link. They may miss entries,
//!   but never find an empty table short.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    time::Duration,
};

pub(super) const NAME: &str = "mesh-share";
pub(super) const FAMILIES: [&str; 2] = ["ip", "inet"];
/// The chain and the set for the workloads that a sweep has chosen.
pub(super) const CHOSEN: &str = "chosen";

/// When a link's new flows are dropped. All are percentages of conntrack's capacity.
#[derive(Debug, Clone, Copy)]
pub(super) struct Level {
    /// The budget lasts until so much is used.
    pub(super) ceiling: usize,
    /// Unless the budget is confirmed, the sample of open flows must show so much in use.
    total: usize,
    /// The link must hold so much.
    own: usize,
    /// Whether each recent connection counts as held. Otherwise only those with a FIN do, which
    /// spares a link whose connections are refused, but misses one that resets them.
    counts_attempts: bool,
}

/// The first level stops one task and spares its busy neighbours. The second stops many tasks.
pub(super) const LEVELS: [Level; 2] = [
    Level { ceiling: 94, total: 80, own: 40, counts_attempts: false },
    Level { ceiling: 97, total: 95, own: 1, counts_attempts: true },
];

/// How many more flows each level admits unchecked.
pub(super) type Budgets = [usize; LEVELS.len()];

/// The samples of a full conntrack table. `ct count` walks its whole list to add one.
const OPEN_SAMPLES: usize = 512;
const RECENT_SAMPLES: usize = 4096;
/// The size of a set of links. The kernel walks its buckets each second, even if it is empty.
const LINKS_MAX: usize = 1536;
/// The kernel keeps a burst in nanoseconds, which must fit into 63 bits.
pub(super) const BURST_MAX: usize = 100_000_000;
/// The kernel forgets a choice that is not renewed, since its workload would get no further budget.
const CHOSEN_SECONDS: u32 = 4;
/// For how long a confirmed budget needs no sample to agree.
pub(super) const CONFIRMED_FOR: Duration = Duration::from_secs(6);
/// This set has one element at most, which matches every first packet.
pub(super) const CONFIRMED: &str = "confirmed";

/// A flow that reuses its ports replaces its entry, and so keeps this key.
const FLOW_KEY: &str = "symhash mod 2147483647";
const FROM_TASK: &str = "iifname \"mv*\"";

/// The table for one size of conntrack.
#[derive(Debug)]
pub(super) struct Table {
    pub(super) family: &'static str,
    /// The name and the declaration of each set.
    sets: Vec<(String, String)>,
    /// The name and the rules of each chain that never changes.
    chains: Vec<(String, Vec<String>)>,
    /// The rules for a task's packets with a FIN.
    closing: Vec<String>,
    /// These names end in a hash of the levels, by which the next daemon knows a table to keep.
    pub(super) budget_chains: [String; LEVELS.len()],
}

impl Table {
    /// Together these hooks see each flow once, after the host's firewall has accepted it.
    const HOOKS: [&str; 2] = ["input", "postrouting"];

    pub(super) fn new(family: &'static str, capacity: usize, time_wait: usize) -> Self {
        let mut table = Self {
            family,
            sets: vec![
                (CHOSEN.to_owned(), "type ifname; flags timeout;".to_owned()),
                (CONFIRMED.to_owned(), "type ct_dir; flags timeout;".to_owned()),
            ],
            chains: Vec::new(),
            closing: Vec::new(),
            budget_chains: LEVELS.map(|_| String::new()),
        };

        let mut sampling = Vec::new();
        for (index, level) in LEVELS.into_iter().enumerate() {
            table.add_verdict(index);
            sampling.push(table.add_open_sample(index, level, capacity));
            sampling.push(table.add_recent_sample(index, level, capacity, time_wait));
        }

        let mut hasher = DefaultHasher::new();
        (&table.sets, &table.chains, &table.closing, &sampling).hash(&mut hasher);
        let hash = hasher.finish();
        table.budget_chains =
            std::array::from_fn(|index| format!("{}{hash:x}", budget_prefix(index)));

        let mut first = vec![format!("iifname @{CHOSEN} jump {CHOSEN}")];
        first.extend(table.budget_chains.iter().map(|chain| format!("jump {chain}")));
        first.extend(sampling);
        table.chains.push(("first".to_owned(), first));
        table
    }

    /// How many rules an undamaged table has, apart from those of [`CHOSEN`].
    pub(super) fn rule_count(&self) -> usize {
        let fixed: usize = self.chains.iter().map(|(_, rules)| rules.len()).sum();
        fixed + self.closing.len() + LEVELS.len() + Self::HOOKS.len()
    }

    /// The commands that replace the table. It then needs a [`grant`].
    pub(super) fn create(&self) -> Vec<String> {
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
            let kind = format!("type nat hook {hook} priority -190;");
            lines.push(format!("add chain {table} {hook} {{ {kind} }}"));
            lines.push(format!("add rule {table} {hook} jump first"));
        }

        let kind = "type filter hook prerouting priority 0;";
        lines.push(format!("add chain {table} closing {{ {kind} }}"));
        lines.extend(self.closing.iter().map(|rule| format!("add rule {table} closing {rule}")));
        lines
    }

    /// The commands that give the links of each chosen workload a budget, whatever the samples say.
    /// With a common one, a flood would spend that of the others.
    pub(super) fn choose(&self, workloads: &[Vec<String>], budget: usize) -> Vec<String> {
        let chosen = format!("{} {NAME} {CHOSEN}", self.family);
        let mut lines = vec![format!("flush chain {chosen}"), format!("flush set {chosen}")];

        for links in workloads {
            let quoted = Vec::from_iter(links.iter().map(|link| format!("\"{link}\"")));
            let all = quoted.join(", ");
            lines.push(format!("add rule {chosen} iifname {{ {all} }} {} drop", beyond(budget)));

            for link in quoted {
                lines.push(format!("add element {chosen} {{ {link} timeout {CHOSEN_SECONDS}s }}"));
            }
        }
        lines
    }

    /// A sample that finds the table short throttles its link, if that is large. A throttled link
    /// is checked again each second. A mere timeout would let a few flows pass each time.
    fn add_verdict(&mut self, index: usize) {
        let large = self.add_links("large", index, Some("3m"));
        let throttled = self.add_links("throttled", index, Some("1h"));
        let checked = self.add_links("checked", index, Some("1s"));

        let throttle = format!("update {throttled} {{ iifname }} update {checked} {{ iifname }}");
        self.chains.push((format!("short{index}"), vec![format!("iifname {large} {throttle}")]));

        let rules = vec![
            format!("iifname != {throttled} return"),
            format!("iifname != {checked} jump open{index}"),
            format!("iifname != {checked} jump recent{index}"),
            format!("iifname {checked} drop"),
            format!("delete {throttled} {{ iifname }}"),
        ];
        self.chains.push((format!("spent{index}"), rules));
    }

    /// Returns the rule that takes the sample.
    fn add_open_sample(&mut self, index: usize, level: Level, capacity: usize) -> String {
        // An even stride would see only one half of pairs such as a look-up and its connection.
        let stride = (capacity / OPEN_SAMPLES) | 1;
        let total = samples(capacity, level.total, stride);
        let own = samples(capacity, level.own, stride);

        let held = self.add_links("held", index, None);
        let is_large = format!("add {held} {{ iifname ct count over {own} }}");
        let rules = vec![
            format!("{FROM_TASK} {is_large} update @large{index} {{ iifname }}"),
            format!("ct count over {total} goto short{index}"),
        ];
        self.chains.push((format!("open{index}"), rules));

        format!("numgen inc mod {stride} 0 jump open{index}")
    }

    /// Returns the rule that takes the sample of recent connections, since `ct count` misses the
    /// closed ones. It proves no shortage, so it throttles only beside a confirmed budget.
    fn add_recent_sample(
        &mut self,
        index: usize,
        level: Level,
        capacity: usize,
        time_wait: usize,
    ) -> String {
        let stride = (capacity / RECENT_SAMPLES).max(2);
        let own = samples(capacity, level.own, stride);
        let seconds = time_wait * 5 / 4 + 1;
        let connections = self.add_flows("connections", index);

        // A set cannot count by link, so a meter finds the links that add most to it.
        let hourly = (own * 3600).div_ceil(seconds);
        let limit = format!("limit rate over {hourly}/hour burst {own} packets");
        let rates = self.add_links("rates", index, Some("3m"));
        let is_large = format!("{FLOW_KEY} != {connections} update {rates} {{ iifname {limit} }}");

        let meter = vec![
            format!("{is_large} update @large{index} {{ iifname }}"),
            format!("update {connections} {{ {FLOW_KEY} timeout {seconds}s }}"),
        ];
        self.chains.push((format!("meter{index}"), meter));

        let is_sampled = format!("symhash mod {stride} 0");
        let mut rules = vec![format!("ct direction != @{CONFIRMED} return")];
        if level.counts_attempts {
            rules.push(format!("meta l4proto tcp {FROM_TASK} jump meter{index}"));
        } else {
            let is_closing = format!("tcp flags & fin == fin {FROM_TASK}");
            self.closing.push(format!("{is_closing} {is_sampled} jump meter{index}"));
        }
        rules.push(format!("goto short{index}"));

        let recent = format!("recent{index}");
        self.chains.push((recent.clone(), rules));

        format!("{is_sampled} jump {recent}")
    }

    /// Adds a set of flows that the rules fill, and returns how they refer to it.
    fn add_flows(&mut self, name: &str, index: usize) -> String {
        let declaration = format!("typeof {FLOW_KEY}; flags dynamic,timeout;");

        self.sets.push((format!("{name}{index}"), declaration));
        format!("@{name}{index}")
    }

    /// Adds a set of links that the rules fill, and returns how they refer to it.
    fn add_links(&mut self, name: &str, index: usize, timeout: Option<&str>) -> String {
        let flags = match timeout {
            Some(timeout) => format!("flags dynamic,timeout; timeout {timeout};"),
            None => "flags dynamic;".to_owned(),
        };

        let declaration = format!("type ifname; size {LINKS_MAX}; {flags}");
        self.sets.push((format!("{name}{index}"), declaration));
        format!("@{name}{index}")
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
        lines.push(format!("add rule {chain} counter {} goto spent{index}", beyond(budget)));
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

/// How many samples stand for so many percent of the capacity.
fn samples(capacity: usize, percent: usize, stride: usize) -> usize {
    (capacity * percent / 100 / stride).max(1)
}

/// Matches all packets but the first `budget`.
fn beyond(budget: usize) -> String {
    format!("limit rate over 1/minute burst {} packets", budget.clamp(1, BURST_MAX))
}
