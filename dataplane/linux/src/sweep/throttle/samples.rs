//! The rules by which the kernel alone estimates how full conntrack is, and who holds much.
//!
//! `ct count` follows the open flows. It skips closed connections, so sets keep those for as long
//! as conntrack does. A rule can compare either number with a constant, but cannot add them. So
//! each number records the *marks* that it has passed, and each pair of marks has a rule.
//!
//! The table enters at the chains `opening` and `closing`, and at each level's `verdict`. It must
//! also have the chains of [`checks`].

use mesh_dataplane::nft::THROTTLED_CLASS;

use crate::sweep::usage::{ClosedTimeouts, Usage};

/// When a workload's new flows are dropped. All are percentages of conntrack's capacity.
#[derive(Debug, Clone, Copy)]
pub(super) struct Level {
    /// The budget lasts until so much is used.
    pub(super) ceiling: usize,
    /// Unless the budget is confirmed, the samples must show so much in use. No rule sees expired
    /// entries, which take up to a quarter more before new flows remove them as fast as they come.
    total: usize,
    /// The workload must hold so much.
    own: usize,
    /// Whether the level is off while the host holds [`HOST_MUCH`]. Only the last one may be, or
    /// one workload could fill the room that a busy host leaves.
    spares_for_host: bool,
}

/// The first two levels stop one workload, or a few, and spare their busy neighbours. The last
/// stops many. Totals that differ are two marks apart, since both terms of a sum are rounded.
pub(super) const LEVELS: [Level; 3] = [
    Level { ceiling: 94, total: 60, own: 40, spares_for_host: false },
    Level { ceiling: 96, total: 70, own: 10, spares_for_host: false },
    Level { ceiling: 97, total: 70, own: 1, spares_for_host: true },
];

/// Small workloads are not to blame while the host's own flows hold so many percent.
pub(crate) const HOST_MUCH: usize = 50;
/// This set has the key 0 if they have held that much lately.
pub(super) const HOST_IS_LARGE: &str = "host_is_large";
/// For how long a workload or the host counts as large. Unanswered and closed entries go by then.
const LARGE_FOR: &str = "3m";

/// Whether a level drops the new flows of a sender that holds `own` percent, while `used` percent
/// are in use.
pub(crate) fn is_throttled(own: usize, used: usize, host_is_large: bool) -> bool {
    LEVELS.into_iter().any(|level| {
        let is_off = level.spares_for_host && host_is_large;

        // Entries expire between two budgets, so the count stays just below the ceiling.
        used + 1 >= level.ceiling && own >= level.own && !is_off
    })
}

/// This set has one element at most, which matches every first packet.
pub(super) const CONFIRMED: &str = "confirmed";

/// The percentage between two marks.
const MARK_STEP: usize = 5;
/// The samples of a full conntrack table. `ct count` walks its whole list to add one.
const OPEN_SAMPLES: usize = 512;
const CLOSED_SAMPLES: usize = 2048;
/// How often the marks are compared while so many flows begin as conntrack holds.
const CHECKS: usize = 4096;
/// The size of a set of groups. The kernel walks its buckets each second, even if it is empty.
const GROUPS_MAX: usize = 1536;

/// A flow that reuses its ports replaces its entry, and so keeps this key.
const FLOW_KEY: &str = "symhash mod 2147483647";
const TASK_LINKS: &str = "\"mv*\"";
/// In each direction of a connection, the link of the task that opened it.
const SENDER_LINKS: [(&str, &str); 2] = [("original", "iif"), ("reply", "oif")];

/// The percentage of conntrack that [no sample can see](super::unseen), in whole marks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(super) struct Unseen(pub(super) usize);

impl Unseen {
    pub(super) const NONE: Self = Self(0);

    pub(super) fn of(entries: usize, usage: Usage) -> Self {
        let percent = (entries * 100).checked_div(usage.capacity).unwrap_or(0).min(100);
        Self(percent - percent % MARK_STEP)
    }

    /// The share of all present entries.
    pub(super) fn all(usage: Usage) -> Self {
        Self::of(usage.used, usage)
    }

    /// The most entries that have this share. Less than a mark counts as none.
    pub(super) fn count_max(self, usage: Usage) -> usize {
        match self {
            Self::NONE => 0,
            Self(percent) => (usage.capacity * (percent + MARK_STEP) / 100).saturating_sub(1),
        }
    }
}

/// The sets and chains for one size of conntrack.
#[derive(Debug)]
pub(super) struct Samples {
    /// The name and the declaration of each set.
    pub(super) sets: Vec<(String, String)>,
    /// The name and the rules of each chain.
    pub(super) chains: Vec<(String, Vec<String>)>,
    capacity: usize,
}

impl Samples {
    pub(super) fn new(capacity: usize, timeouts: ClosedTimeouts) -> Self {
        let mut samples = Self { sets: Vec::new(), chains: Vec::new(), capacity };
        samples.add_set(CONFIRMED, "type ct_dir; flags timeout;".to_owned());
        let flags = format!("flags dynamic,timeout; timeout {LARGE_FOR};");
        samples.add_set(HOST_IS_LARGE, numbers(&flags));

        for index in 0..LEVELS.len() {
            samples.add_verdict(index);
            samples.add_groups("large", index, Some(LARGE_FOR));
        }
        samples.add_opening();
        samples.add_closing(timeouts);
        samples
    }

    /// A throttled group is checked again each second. A mere timeout would let a few flows pass
    /// each time.
    fn add_verdict(&mut self, index: usize) {
        let throttled = self.add_groups("throttled", index, Some("1h"));
        let checked = self.add_groups("checked", index, Some("1s"));

        let throttle = format!("update {throttled} {{ iifgroup }} update {checked} {{ iifgroup }}");
        self.chains.push((format!("short{index}"), vec![throttle]));

        let rules = vec![
            skip_host(),
            format!("iifgroup != {throttled} return"),
            format!("iifgroup != {checked} jump open"),
            format!("iifgroup {checked} counter meta priority set {THROTTLED_CLASS} accept"),
            format!("delete {throttled} {{ iifgroup }}"),
        ];
        self.chains.push((format!("verdict{index}"), rules));
    }

    /// Adds the chain for the first packet of an admitted flow.
    fn add_opening(&mut self) {
        // An even stride would see only one half of pairs such as a look-up and its connection.
        let stride = (self.capacity / OPEN_SAMPLES) | 1;
        let counts = self.add_set("open", numbers("flags dynamic;"));
        let passed = self.add_marks("open", 1);

        let mut rules = Vec::new();
        for mark in marks() {
            let key = constant(mark);
            let limit = format!("ct count over {}", self.count_for(mark, stride));
            rules.push(format!("add {counts} {{ {key} {limit} }} update {passed} {{ {key} }}"));
        }

        // No mark has the key 0.
        let key = constant(0);
        let limit = format!("ct count over {}", self.count_for(HOST_MUCH, stride));
        let is_large = format!("iifname != {TASK_LINKS} add {counts} {{ {key} {limit} }}");
        rules.push(format!("{is_large} update @{HOST_IS_LARGE} {{ {key} }}"));

        let check_stride = (self.capacity / CHECKS).max(2);
        let mut opening = vec![format!("numgen inc mod {stride} 0 goto open")];
        for (index, level) in LEVELS.into_iter().enumerate() {
            let held = self.add_groups("held", index, None);
            let limit = format!("ct count over {}", self.count_for(level.own, stride));
            let is_large = format!("iifname {TASK_LINKS} add {held} {{ iifgroup {limit} }}");

            rules.push(format!("{is_large} update @large{index} {{ iifgroup }}"));
            rules.push(format!("jump check{index}"));
            opening.push(format!("symhash mod {check_stride} 0 jump check{index}"));
        }

        self.chains.push(("open".to_owned(), rules));
        self.chains.push(("opening".to_owned(), opening));
    }

    /// Adds the chain for a packet with a FIN or a reset.
    fn add_closing(&mut self, timeouts: ClosedTimeouts) {
        let stride = (self.capacity / CLOSED_SAMPLES).max(2);

        let flows = format!("typeof {FLOW_KEY}; flags dynamic,timeout;");
        for mark in marks() {
            let size = self.count_for(mark, stride);
            self.add_set(&format!("closed{mark}"), format!("{flows} size {size};"));
        }
        self.add_set("metered", flows);

        // The reset that refuses a connection has already removed its entry.
        let has_entry = "ct status & dying == 0";
        let mut rules = vec![format!("symhash mod {stride} != 0 return")];
        for (flag, seconds) in [("rst", timeouts.reset), ("fin", timeouts.time_wait)] {
            self.add_meters(flag, seconds, stride);
            self.add_closed_sample(flag, seconds.max(1));
            rules.push(format!("tcp flags & {flag} == {flag} {has_entry} goto on_{flag}"));
        }
        self.chains.push(("closing".to_owned(), rules));
    }

    /// A mark is passed if its set has no room, and stays for as long as the entry that found none.
    fn add_closed_sample(&mut self, flag: &str, seconds: usize) {
        let passed = self.add_marks(flag, seconds);
        let element = format!("{{ {FLOW_KEY} timeout {seconds}s }}");

        let mut rules = vec![
            format!("{FLOW_KEY} != @metered jump meter_{flag}"),
            format!("update @metered {element}"),
        ];
        for mark in marks() {
            let key = constant(mark);
            rules.push(format!("update @closed{mark} {element}"));
            rules.push(format!("{FLOW_KEY} != @closed{mark} update {passed} {{ {key} }}"));
        }
        self.chains.push((format!("on_{flag}"), rules));
    }

    /// A set cannot count by group, so meters find the groups that add most to it.
    fn add_meters(&mut self, flag: &str, seconds: usize, stride: usize) {
        let mut rules = Vec::new();
        for (index, level) in LEVELS.into_iter().enumerate() {
            let limit = self.rate_for(level.own, seconds, stride);
            let rates = self.add_groups(&format!("{flag}_rates"), index, Some("3m"));

            for (direction, link) in SENDER_LINKS {
                let is_of_task = format!("ct direction {direction} {link}name {TASK_LINKS}");
                let group = format!("{link}group");
                let is_large = format!("update {rates} {{ {group} {limit} }}");
                rules.push(format!("{is_of_task} {is_large} update @large{index} {{ {group} }}"));
            }
        }

        let limit = self.rate_for(HOST_MUCH, seconds, stride);
        let of_host = format!("meter_host_{flag}");
        for (direction, link) in SENDER_LINKS {
            rules.push(format!(
                "ct direction {direction} {link}name != {TASK_LINKS} goto {of_host}"
            ));
        }

        let note_large = format!("{limit} update @{HOST_IS_LARGE} {{ {} }}", constant(0));
        self.chains.push((of_host, vec![note_large]));
        self.chains.push((format!("meter_{flag}"), rules));
    }

    /// Matches once the samples of entries that last `seconds` stand for so many percent.
    fn rate_for(&self, percent: usize, seconds: usize, stride: usize) -> String {
        let count = self.count_for(percent, stride);
        let hourly = (count * 3600).div_ceil(seconds * 5 / 4 + 1);
        format!("limit rate over {hourly}/hour burst {count} packets")
    }

    fn add_marks(&mut self, name: &str, seconds: usize) -> String {
        let flags = format!("flags dynamic,timeout; timeout {seconds}s;");
        self.add_set(&format!("{name}_marks"), numbers(&flags))
    }

    fn add_groups(&mut self, name: &str, index: usize, timeout: Option<&str>) -> String {
        let flags = match timeout {
            Some(timeout) => format!("flags dynamic,timeout; timeout {timeout};"),
            None => "flags dynamic;".to_owned(),
        };
        self.add_set(
            &format!("{name}{index}"),
            format!("type devgroup; size {GROUPS_MAX}; {flags}"),
        )
    }

    /// Returns how the rules refer to the set.
    fn add_set(&mut self, name: &str, declaration: String) -> String {
        self.sets.push((name.to_owned(), declaration));
        format!("@{name}")
    }

    /// How many samples stand for so many percent of the capacity.
    fn count_for(&self, percent: usize, stride: usize) -> usize {
        (self.capacity * percent / 100 / stride).max(1)
    }
}

/// The name and the rules of each level's check. Their number does not depend on `unseen`.
pub(super) fn checks(unseen: Unseen) -> impl Iterator<Item = (String, Vec<String>)> {
    let levels = LEVELS.into_iter().enumerate();
    levels.map(move |(index, level)| (format!("check{index}"), check(index, level, unseen)))
}

/// Throttles a large group if the table is short. A confirmed budget decides that by itself.
fn check(index: usize, level: Level, unseen: Unseen) -> Vec<String> {
    let mut rules = vec![skip_host(), format!("iifgroup != @large{index} return")];
    if level.spares_for_host {
        rules.push(format!("{} @{HOST_IS_LARGE} return", constant(0)));
    }

    let has_rest = |closed: usize| match level.total.saturating_sub(unseen.0 + closed) {
        0 => String::new(),
        open => format!("{} @open_marks", constant(open)),
    };
    rules.push(format!("ct direction @{CONFIRMED} goto short{index}"));
    rules.push(format!("{} goto short{index}", has_rest(0)));

    for closed in marks().take_while(|mark| *mark <= level.total) {
        let has_rest = has_rest(closed);
        for set in ["@fin_marks", "@rst_marks"] {
            rules.push(format!("{} {set} {has_rest} goto short{index}", constant(closed)));
        }
    }
    rules
}

/// The host's own packets have no incoming link, so no rule about its group would match them.
fn skip_host() -> String {
    format!("iifname != {TASK_LINKS} return")
}

fn marks() -> impl Iterator<Item = usize> {
    let [.., last] = LEVELS;
    (MARK_STEP..=last.total).step_by(MARK_STEP)
}

/// An expression with this value, since nft looks up no literal in a set.
fn constant(value: usize) -> String {
    format!("numgen inc mod 1 offset {value}")
}

/// The declaration of a set whose keys are [`constant`]s.
fn numbers(flags: &str) -> String {
    format!("typeof {}; {flags}", constant(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_small_sender_is_spared_for_a_large_host() {
        for (own, used, host_is_large, expected) in [
            (19, 92, false, false),
            (19, 95, false, true),
            (22, 97, true, true),
            (3, 97, false, true),
            (3, 100, true, false),
            (0, 100, false, false),
        ] {
            assert_eq!(is_throttled(own, used, host_is_large), expected, "{own} % of {used} %");
        }
    }
}
