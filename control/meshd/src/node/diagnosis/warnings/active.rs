//! Turns the findings of consecutive polls into warnings, and carries those over a restart.
//!
//! A new daemon needs several seconds to notice some problems. Without its predecessor's warnings,
//! `status` would show a sound node until then.

use std::collections::BTreeMap;

use mesh_control::{events::Action, warnings::NodeWarning};
use mesh_types::{NodeId, ServiceId};
use serde::{Deserialize, Serialize};

use super::finding::Finding;

/// The number of polls between updates of a warning's text. Updates are kept rare because each one
/// is written to the raft log.
const STABLE_POLLS: u64 = 30;
/// For so many polls, a warning of the former daemon stays although no check finds its problem.
const INHERITED_POLLS: u64 = 10;

type Key = (String, Option<ServiceId>, Option<NodeId>, String);

fn key(warning: &NodeWarning, detail: String) -> Key {
    let service = warning.service.as_ref().map(|(id, _)| *id);
    (warning.kind.clone(), service, warning.peer, detail)
}

/// A published warning, as it is persisted for the next daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Published {
    warning: NodeWarning,
    /// See [`Finding::detail`].
    detail: String,
}

#[derive(Debug, Default)]
struct Problem {
    /// The number of consecutive polls that have found the problem.
    seen: u64,
    /// `None` until the problem has lasted long enough.
    warning: Option<NodeWarning>,
    /// For so many more polls, the warning stays without a finding.
    kept_polls: u64,
    /// See [`Finding::outlasts_restart`].
    outlasts_restart: bool,
}

/// The problems that the latest poll found, and those that are left from the former daemon.
#[derive(Debug, Default)]
pub(super) struct ActiveFindings(BTreeMap<Key, Problem>);

impl ActiveFindings {
    pub(super) fn inherit(published: Vec<Published>) -> Self {
        let problem = |Published { warning, detail }| {
            let key = key(&warning, detail);
            let warning = Some(warning);
            (key, Problem { seen: 0, warning, kept_polls: INHERITED_POLLS, outlasts_restart: true })
        };

        // The managers would refuse the node's whole description for one warning that is too long.
        Self(published.into_iter().filter(|it| it.warning.fits()).map(problem).collect())
    }

    /// Records the problems that one poll has found. Returns the warnings that this poll raised or
    /// cleared.
    pub(super) fn record(&mut self, found: Vec<Finding>) -> Vec<(Action, NodeWarning)> {
        let mut before = std::mem::take(&mut self.0);
        let mut changes = Vec::new();

        for problem in before.values_mut() {
            problem.kept_polls = problem.kept_polls.saturating_sub(1);
        }

        for Finding { warning, detail, polls, outlasts_restart } in found {
            self.0.entry(key(&warning, detail)).or_insert_with_key(|key| {
                let mut problem = before.remove(key).unwrap_or_default();
                problem.seen += 1;
                problem.outlasts_restart = outlasts_restart;

                if problem.seen == polls && problem.warning.is_none() {
                    changes.push((Action::Create, warning.clone()));
                }
                if problem.seen >= polls && (problem.seen - polls).is_multiple_of(STABLE_POLLS) {
                    problem.warning = Some(warning);
                }
                problem
            });
        }

        for (key, problem) in before {
            if problem.kept_polls > 0 {
                self.0.insert(key, Problem { seen: 0, ..problem });
            } else if let Some(warning) = problem.warning {
                changes.push((Action::Remove, warning));
            }
        }
        changes
    }

    pub(super) fn warnings(&self) -> Vec<NodeWarning> {
        self.0.values().filter_map(|problem| problem.warning.clone()).collect()
    }

    /// The warnings that the next daemon inherits.
    pub(super) fn published(&self) -> Vec<Published> {
        let published = |((.., detail), problem): (&Key, &Problem)| {
            Some(Published { warning: problem.warning.clone()?, detail: detail.clone() })
        };

        self.0
            .iter()
            .filter(|(_, problem)| problem.outlasts_restart)
            .filter_map(published)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use mesh_control::warnings::Kind;

    use super::*;

    /// Records a poll, and returns its first change and the texts of the warnings.
    fn poll(active: &mut ActiveFindings, text: Option<&str>) -> (Option<Action>, String) {
        let found = text.map(|text| Finding::new(Kind::Disk, 2, "/", text));

        // Two tasks can produce the same finding, which must count only once.
        let changes = active.record(found.iter().chain(&found).cloned().collect());

        let texts = Vec::from_iter(active.warnings().into_iter().map(|it| it.text));
        (changes.first().map(|(action, _)| *action), texts.join("|"))
    }

    /// The state of a daemon whose predecessor had this warning.
    fn restarted(text: &str) -> ActiveFindings {
        let mut former = ActiveFindings::default();
        poll(&mut former, Some(text));
        assert_eq!(former.published(), [], "a finding is no warning yet");

        poll(&mut former, Some(text));
        ActiveFindings::inherit(former.published())
    }

    #[test]
    fn a_finding_must_persist_and_then_keeps_its_text() {
        let active = &mut ActiveFindings::default();
        for text in [Some("a"), None, Some("b")] {
            assert_eq!(poll(active, text), (None, String::new()));
        }

        assert_eq!(poll(active, Some("c")), (Some(Action::Create), "c".to_owned()));
        for _ in 1..STABLE_POLLS {
            assert_eq!(poll(active, Some("d")), (None, "c".to_owned()));
        }

        assert_eq!(poll(active, Some("e")), (None, "e".to_owned()));
        assert_eq!(poll(active, None), (Some(Action::Remove), String::new()));
    }

    #[test]
    fn an_inherited_warning_has_no_gap_although_its_problem_is_found_late() {
        let active = &mut restarted("a");
        for _ in 1..INHERITED_POLLS {
            assert_eq!(poll(active, None), (None, "a".to_owned()));
        }

        assert_eq!(poll(active, Some("b")), (None, "a".to_owned()));
        assert_eq!(poll(active, Some("b")), (None, "b".to_owned()));
        assert_eq!(poll(active, None), (Some(Action::Remove), String::new()));
    }

    #[test]
    fn an_inherited_warning_outlasts_a_second_restart_and_then_ends() {
        let first = &mut restarted("a");
        poll(first, None);

        let second = &mut ActiveFindings::inherit(first.published());
        for _ in 1..INHERITED_POLLS {
            assert_eq!(poll(second, None), (None, "a".to_owned()));
        }

        assert_eq!(poll(second, None), (Some(Action::Remove), String::new()));
        assert_eq!(second.published(), []);
    }

    #[test]
    fn a_warning_about_the_daemon_itself_is_not_inherited() {
        let mut active = ActiveFindings::default();
        active.record(vec![Finding::new(Kind::NoSession, 1, "", "a").until_restart()]);

        assert_eq!((active.warnings().len(), active.published()), (1, Vec::new()));
    }
}
