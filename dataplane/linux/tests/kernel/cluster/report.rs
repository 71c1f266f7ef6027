//! The report that a test cluster prints on failure: the test's last step, and the packet counters
//! that rose during it.

use std::{fmt::Display, fs, path::Path};

use mesh_ebpf_abi::Counter;
use mesh_linux::netns::Netns;

use super::Cluster;

/// Substrings that identify the counters of lost packets in `/proc/net/snmp` and `snmp6`.
const LOSSES: [&str; 6] = ["Errors", "Fails", "Discards", "NoRoutes", "NoPorts", "Truncated"];

/// The step that a test is in, for the failure report.
#[derive(Default)]
pub(super) struct Step {
    what: String,
    /// Each node's counters at the beginning of the step.
    counters: Vec<Vec<(Counter, u64)>>,
}

impl Cluster {
    /// Starts a named step of the test. If the test fails, the report shows the name and the
    /// counters that have risen since.
    pub(crate) fn step(&self, what: impl Display) {
        let counters = self.members.iter().map(|member| member.engine.counters()).collect();
        *self.step.lock().unwrap() = Step { what: what.to_string(), counters };
    }

    /// How much one counter of a node has risen in the current step.
    pub(crate) fn counted_in_step(&self, number: u64, counter: Counter) -> u64 {
        let mut changes = self.changes(number).into_iter();
        changes.find(|(it, _)| *it == counter).map_or(0, |(_, count)| count)
    }

    fn changes(&self, number: u64) -> Vec<(Counter, u64)> {
        let index = number as usize - 1;
        let before = self.step.lock().unwrap().counters.get(index).cloned().unwrap_or_default();
        increases(&before, &self.members[index].engine.counters())
    }

    pub(crate) fn report(&self) -> String {
        let mut text = format!("The nodes have counted:\n{}", self.all_counters());
        let what = self.step.lock().unwrap().what.clone();
        if !what.is_empty() {
            text += &format!("In the last step ({what}) they counted:\n");
            for number in self.members.iter().map(|member| member.number) {
                text += &line(number, &self.changes(number));
            }
        }
        text += "The stacks have counted:\n";
        let nodes = self.members.iter().map(|member| format!("n{}", member.number));
        let others = self.tasks.keys().copied().chain(["router", "client"]);
        for name in nodes.chain(others.map(str::to_owned)) {
            text += &format!("{name}:{}\n", losses(&self.netns(&name)).unwrap_or_default());
        }
        text
    }

    /// Formats each node's non-zero counters, for assertion messages.
    pub(crate) fn all_counters(&self) -> String {
        let members = self.members.iter();
        members
            .map(|member| line(member.number, &increases(&[], &member.engine.counters())))
            .collect()
    }
}

/// The counters that are higher `after` than `before`, with the difference.
pub(crate) fn increases(
    before: &[(Counter, u64)],
    after: &[(Counter, u64)],
) -> Vec<(Counter, u64)> {
    let earlier = before.iter().map(|(_, count)| *count).chain(std::iter::repeat(0));
    let both = after.iter().zip(earlier).filter(|((_, now), earlier)| now > earlier);
    both.map(|((counter, now), earlier)| (*counter, now - earlier)).collect()
}

fn line(number: u64, counters: &[(Counter, u64)]) -> String {
    let word = |(counter, count): &(Counter, u64)| format!(" {}={count}", counter.name());
    format!("n{number}:{}\n", counters.iter().map(word).collect::<String>())
}

/// Formats the counts of packets that a namespace's network stack has dropped, for example for a
/// wrong checksum. This runs while a test panics, so it must not panic itself.
fn losses(netns: &str) -> Option<String> {
    let read = |file: &str| fs::read_to_string(format!("/proc/thread-self/net/{file}"));
    let netns = Netns::open(&Path::new("/run/netns").join(netns)).ok()?;
    let (v4, v6) = netns.run(|| Ok((read("snmp")?, read("snmp6")?))).ok()?;
    let mut all = Vec::new();
    let mut lines = v4.lines().filter_map(|line| line.split_once(": "));
    while let (Some((layer, names)), Some((_, values))) = (lines.next(), lines.next()) {
        let names = names.split(' ').map(|name| format!("{layer}{name}"));
        all.extend(names.zip(values.split(' ')));
    }
    let lines = v6.lines().filter_map(|line| line.split_once(char::is_whitespace));
    all.extend(lines.map(|(name, value)| (name.to_owned(), value.trim())));
    all.retain(|(name, value)| *value != "0" && LOSSES.iter().any(|part| name.contains(*part)));
    Some(all.iter().map(|(name, value)| format!(" {name}={value}")).collect())
}
