//! Writes the result tables: the median of each path, and the ratios between paths.

use std::{fmt::Write as _, fs, path::Path};

use anyhow::{Context, Result};
use serde::Serialize;

/// The median, minimum and maximum of one path's rounds.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Figure {
    path: String,
    pub(crate) median: f64,
    min: f64,
    max: f64,
    rounds: Vec<f64>,
    stalled: u64,
    errors: u64,
}

impl Figure {
    /// Whether this figure belongs to `path`.
    pub(crate) fn is_of(&self, path: &str) -> bool {
        self.path == path
    }

    /// Whether anything was measured.
    pub(crate) fn is_there(&self) -> bool {
        !self.rounds.is_empty()
    }

    /// Summarises a path's rounds. `rounds` is empty if the path could not be measured.
    pub(crate) fn new(path: &str, rounds: Vec<f64>, stalled: u64, errors: u64) -> Self {
        let mut sorted = rounds.clone();
        sorted.sort_by(f64::total_cmp);
        let at = |index: usize| sorted.get(index).copied().unwrap_or(f64::NAN);
        Self {
            path: path.to_owned(),
            median: at(sorted.len() / 2),
            min: at(0),
            max: at(sorted.len().saturating_sub(1)),
            rounds,
            stalled,
            errors,
        }
    }
}

/// Whether a path meets its target.
#[derive(Debug, Serialize)]
pub(crate) struct Verdict {
    path: String,
    against: String,
    ratio: f64,
    target: f64,
    met: bool,
}

impl Verdict {
    /// Compares the ratio of two paths' medians with a target. A positive target is a minimum, and
    /// a negative one stands for a maximum. Returns `None` if either path was not measured.
    pub(crate) fn of(figures: &[Figure], path: &str, against: &str, target: f64) -> Option<Self> {
        let there = |name: &str| figures.iter().find(|f| f.path == name && f.is_there());
        let median = |name: &str| there(name).map(|f| f.median);
        Some(Self::new(path, against, median(path)? / median(against)?, target))
    }

    /// Compares one path's median with an absolute maximum.
    pub(crate) fn below(figures: &[Figure], path: &str, ceiling: f64, unit: &str) -> Option<Self> {
        let figure = figures.iter().find(|f| f.path == path && f.is_there())?;
        Some(Self::new(path, unit, figure.median, -ceiling))
    }

    fn new(path: &str, against: &str, ratio: f64, target: f64) -> Self {
        let met = if target < 0.0 { ratio <= -target } else { ratio >= target };
        let (path, against) = (path.to_owned(), against.to_owned());
        Self { path, against, ratio, target: target.abs(), met }
    }
}

/// One measurement, with a figure for each path and the verdicts on them.
#[derive(Debug, Serialize)]
pub(crate) struct Row {
    pub(crate) measure: String,
    pub(crate) unit: String,
    pub(crate) figures: Vec<Figure>,
    pub(crate) verdicts: Vec<Verdict>,
}

/// Prints the table, and writes it to `STEM.md` and `STEM.json`. `spoilt` is the heading of the
/// column with the two failure counts.
pub(crate) fn write(
    dir: &Path,
    stem: &str,
    heading: &str,
    spoilt: &str,
    rows: &[Row],
) -> Result<()> {
    let table = format!("{heading}\n{}", render(spoilt, rows));
    print!("{table}");
    fs::create_dir_all(dir).with_context(|| format!("making {}", dir.display()))?;
    fs::write(dir.join(format!("{stem}.md")), table)?;
    fs::write(dir.join(format!("{stem}.json")), serde_json::to_string_pretty(rows)? + "\n")?;
    Ok(())
}

fn render(spoilt: &str, rows: &[Row]) -> String {
    let mut out =
        format!("| measure | path | median | range | {spoilt} |\n|---|---|---|---|---|\n");
    for row in rows {
        for figure in &row.figures {
            if !figure.is_there() {
                let (measure, unit, path) = (&row.measure, &row.unit, &figure.path);
                let _ = writeln!(out, "| {measure} ({unit}) | {path} | not measured | | |");
                continue;
            }
            let _ = writeln!(
                out,
                "| {} ({}) | {} | {:.1} | {:.1}–{:.1} | {} / {} |",
                row.measure,
                row.unit,
                figure.path,
                figure.median,
                figure.min,
                figure.max,
                figure.stalled,
                figure.errors
            );
        }
    }
    out.push_str("\n| measure | ratio | is | target | |\n|---|---|---|---|---|\n");
    for row in rows {
        for v in &row.verdicts {
            let _ = writeln!(
                out,
                "| {} | {} / {} | {:.2} | {:.2} | {} |",
                row.measure,
                v.path,
                v.against,
                v.ratio,
                v.target,
                if v.met { "met" } else { "missed" }
            );
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_not_measured_is_named_and_not_compared() {
        let figures = vec![Figure::new("a", vec![2.0], 0, 0), Figure::new("b", Vec::new(), 0, 0)];
        assert!(Verdict::of(&figures, "a", "b", 1.0).is_none());
        assert!(Verdict::below(&figures, "b", 1.0, "s").is_none());
        let row = Row { measure: "time".into(), unit: "s".into(), figures, verdicts: Vec::new() };
        let table = render("errors", &[row]);
        assert!(table.contains("| time (s) | b | not measured | | |"), "{table}");
    }
}
