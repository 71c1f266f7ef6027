//! What a round prints about its paths.

use std::{collections::BTreeMap, fmt, ops::Range, time::Duration};

use super::{
    paths::Path,
    verdict::{Event, History, Round, Verdict},
};

/// The verdict on each path. If one is broken, the text also has all that `status` has shown.
pub(crate) struct Report {
    pub(super) verdicts: Vec<(Path, Verdict)>,
    /// One for each verdict.
    pub(super) histories: Vec<History>,
    pub(super) round: Round,
    pub(super) moved: Option<Duration>,
    /// How far the clients' clock has fallen behind.
    pub(super) starved: Duration,
}

impl Report {
    pub(crate) fn broken(&self) -> usize {
        self.verdicts.iter().filter(|(_, verdict)| *verdict > Verdict::Excused).count()
    }

    /// Each warning and each set of holders, with when it was first and last seen.
    fn timeline(&self) -> Vec<(String, Range<Duration>)> {
        let mut seen: BTreeMap<String, Range<Duration>> = BTreeMap::new();
        for status in &self.round.statuses {
            let warnings = status.warnings.iter().flatten();
            let warnings = warnings.map(|warning| format!("{}: {}", warning.kind, warning.text));
            let holders = status.holders.iter().map(|(ip, nodes)| format!("{ip} is on {nodes:?}"));

            for line in warnings.chain(holders) {
                seen.entry(line).or_insert(status.at..status.at).end = status.at;
            }
        }
        seen.extend(self.moved.map(|at| ("the move".to_owned(), at..at)));
        seen.extend(self.round.heal.clone().map(|span| ("the heal".to_owned(), span)));

        let mut lines = Vec::from_iter(seen);
        lines.sort_by_key(|(_, span)| span.start);
        lines
    }
}

/// The nodes that have answered in turn, each with its first and last answer.
fn backends(history: &History) -> String {
    let answers = Vec::from_iter(history.iter().filter_map(|(at, event)| match event {
        Event::Answered { node, .. } => Some((*at, node)),
        _ => None,
    }));

    let turns = answers.chunk_by(|(_, earlier), (_, later)| earlier == later).filter_map(|turn| {
        let ((first, node), (last, _)) = turn.first().zip(turn.last())?;
        Some(format!("{node} {first:.1?}..{last:.1?}"))
    });
    Vec::from_iter(turns).join(", ")
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let excused = self.verdicts.iter().filter(|(_, verdict)| *verdict == Verdict::Excused);
        writeln!(
            f,
            "      {} paths for {:.0?}: {} excused, {} broken; the clients were starved for {:.0?}",
            self.verdicts.len(),
            self.round.now,
            excused.count(),
            self.broken(),
            self.starved
        )?;
        if self.broken() == 0 {
            return Ok(());
        }

        for ((path, verdict), history) in self.verdicts.iter().zip(&self.histories) {
            match verdict {
                Verdict::Served | Verdict::Excused => continue,
                Verdict::Pending => writeln!(f, "        UNSETTLED {path}")?,
                Verdict::Lossy(from, to) => {
                    writeln!(f, "        LOSSY {from:.1?}..{to:.1?} {path}")?;
                }
                Verdict::Silent(from, to) => {
                    writeln!(f, "        SILENT {from:.1?}..{to:.1?} {path}")?
                }
                Verdict::Wrong(at, what) => writeln!(f, "        WRONG {at:.1?} {path}: {what}")?,
            }

            if path.from.subject.is_sticky {
                writeln!(f, "          answered by {}", backends(history))?;
            }
        }
        for (line, span) in self.timeline() {
            writeln!(f, "        {span:.1?} {line}")?;
        }
        Ok(())
    }
}
