//! Warnings about [counters](mesh_types::counters) that keep showing a problem, and about ejected
//! backends.

use std::collections::BTreeMap;

use mesh_control::warnings::Kind;
use mesh_types::{
    TaskId,
    counters::{Counter, Reading, Sample, Unit},
    record::RecordSet,
    task::TaskState,
};

use super::{finding::Finding, sources::Sources};
use crate::node::diagnosis::counters;

/// Counters are read once in this many polls.
const READ_EVERY: u64 = 5;
/// The same while no task has traffic or a symptom. A task needs no packet to reach a limit.
const IDLE_READ_EVERY: u64 = 30;
/// For how long a [total](Unit::Total) is a symptom after it has grown.
const RECENT_US: u64 = 600_000_000;
/// The most tasks with a symptom that are read each time, and the most without one.
const TASKS_MAX: usize = 16;
/// A symptom becomes a warning if it shows in this many readings, and ends after as many without.
const READINGS: u8 = 3;
/// The most warnings of each kind, which leaves room for the node's others.
const WARNINGS_MAX: usize = 8;

/// The last sample of a task or of the node, and its symptoms.
#[derive(Debug, Default)]
struct History {
    last: Sample,
    /// Each recent symptom's score, up to [`READINGS`], and whether it has reached that.
    symptoms: BTreeMap<Counter, (u8, bool)>,
    /// When each [total](Unit::Total) last grew.
    grown_at_us: BTreeMap<Counter, u64>,
}

impl History {
    fn record(&mut self, sample: Sample) {
        let found = sample.since(&self.last).into_iter().filter(Reading::is_symptom);
        let mut found = Vec::from_iter(found.map(|reading| reading.row.counter));
        found.retain(|counter| self.is_recent(*counter, &sample));

        self.symptoms.retain(|counter, (score, _)| {
            *score -= u8::from(!found.contains(counter));
            *score > 0
        });
        for counter in found {
            let (score, lasts) = self.symptoms.entry(counter).or_default();
            *score = READINGS.min(*score + 1);
            *lasts |= *score == READINGS;
        }
        self.last = sample;
    }

    fn is_recent(&mut self, counter: Counter, sample: &Sample) -> bool {
        if counter.row().unit != Unit::Total {
            return true;
        }

        let grown_at_us = self.grown_at_us.entry(counter).or_insert(sample.at_us);
        if sample.part(counter) > self.last.part(counter) {
            *grown_at_us = sample.at_us;
        }
        sample.at_us.saturating_sub(*grown_at_us) < RECENT_US
    }

    /// The warning about the first lasting symptom, which is the likely cause of the others. It has
    /// no figures, because each change of its text is an entry in the raft log.
    fn finding(&self, subject: impl FnOnce() -> String) -> Option<Finding> {
        let row = self.symptoms.iter().find(|(_, (_, lasts))| *lasts)?.0.row();
        let at = self.last.mount(row.counter).map(|it| format!(", at {it}")).unwrap_or_default();
        let text = format!("{} {}{at}; {}", subject(), row.meaning, row.remedy);
        Some(Finding::new(Kind::Symptom, 1, &text, &text))
    }
}

#[derive(Debug, Default)]
pub(super) struct Symptoms {
    node: History,
    tasks: BTreeMap<TaskId, History>,
    /// The tasks' packets at the last reading.
    packets: u64,
    found: Vec<Finding>,
}

impl Symptoms {
    pub(super) async fn poll(&mut self, sources: &Sources<'_>, poll: u64) -> Vec<Finding> {
        let packets = sources.dataplane.activity.borrow().packets;
        let has_symptom = self.tasks.values().chain([&self.node]).any(|it| !it.symptoms.is_empty());
        let is_idle = self.packets == packets && !has_symptom;

        if poll.is_multiple_of(if is_idle { IDLE_READ_EVERY } else { READ_EVERY }) {
            self.packets = packets;
            self.read(sources).await;
        }
        self.found.clone()
    }

    async fn read(&mut self, sources: &Sources<'_>) {
        let view = sources.agent.snapshot();
        let running = view.cluster_tasks().filter(|(_, it)| it.status.state == TaskState::Running);
        let running = Vec::from_iter(running.map(|(_, task)| &task.assignment));
        let kept = running.iter().map(|it| (it.id, self.tasks.remove(&it.id).unwrap_or_default()));
        self.tasks = kept.collect();
        let mut oldest = Vec::from_iter(&self.tasks);
        oldest.sort_by_key(|(_, history)| history.last.at_us);
        let due = [true, false].into_iter().flat_map(|is_well| {
            oldest.iter().filter(move |(_, it)| it.symptoms.is_empty() == is_well).take(TASKS_MAX)
        });
        let due = Vec::from_iter(due.map(|(id, _)| **id));
        let mut sampled = counters::sample(sources.agent, sources.dataplane, due.clone(), 0).await;
        for id in due {
            let sample = sampled.tasks.remove(&id).unwrap_or(Sample::at(sampled.node.at_us));
            self.tasks.entry(id).or_default().record(sample);
        }
        self.node.record(sampled.node);
        let of_tasks = running.iter().filter_map(|task| {
            let history = self.tasks.get_mut(&task.id)?;
            // A task at its limit of processes or of CPU time has a warning of its own.
            history.symptoms.remove(&Counter::Processes);
            if task.spec.resources.limits.amount.nano_cpus > 0 {
                history.symptoms.remove(&Counter::CpuPressure);
            }
            let slot = task.slot.map(|slot| format!("task {}.{slot}", task.service_name));
            let finding = history.finding(|| slot.unwrap_or_else(|| "its task".to_owned()))?;
            Some(finding.with_service(Some((task.service, task.service_name.clone()))))
        });
        let of_node = self.node.finding(|| "it".to_owned());
        self.found = of_node.into_iter().chain(of_tasks).take(WARNINGS_MAX).collect();
    }
}

pub(super) fn ejected(sources: &Sources<'_>, records: &RecordSet) -> Vec<Finding> {
    let activity = sources.dataplane.activity.borrow();
    let found = activity.ejected.iter().filter_map(|(key, fault)| {
        let backend = records.endpoints.get(key)?;
        let service = records.services.get(&(backend.network, backend.service))?;
        let text = format!(
            "backend {} is ejected, because it {} most new connections; `meshctl doctor service \
             {}` looks for the cause",
            backend.short_name(),
            fault.verb(),
            service.name
        );
        let finding = Finding::new(Kind::Ejected, 1, backend.task, &text);
        Some(finding.with_service(Some((service.id, service.name.clone()))))
    });
    found.take(WARNINGS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kill_is_a_warning_for_ten_minutes() {
        let mut history = History::default();
        let marks = "011111111111111222".bytes().zip(0..).map(|(kills, minute): (u8, u64)| {
            let mut sample = Sample::at(minute * 60_000_000);
            sample.set(Counter::OomKills, (kills - b'0').into(), 0);
            history.record(sample);
            history.finding(String::new).map_or('.', |_| '!')
        });
        assert_eq!(marks.collect::<String>(), "...!!!!!!!!!!....!");
    }

    #[test]
    fn a_symptom_must_last_to_begin_and_to_end() {
        let mut history = History::default();
        let marks = ".x.xx...xxx.x...".chars().map(|mark| {
            let mut sample = Sample::default();
            sample.set(Counter::Descriptors, if mark == 'x' { 64 } else { 3 }, 64);
            history.record(sample);
            history.finding(String::new).map_or('.', |_| '!')
        });
        assert_eq!(marks.collect::<String>(), "..........!!!!!.");
    }
}
