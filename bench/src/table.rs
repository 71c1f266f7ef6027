//! Writes the result tables: the median of each measured setup (a *path*), and the ratios between
//! the medians.

use std::{fmt::Write as _, fs, path::Path, thread};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

/// The median, minimum and maximum of one measured setup over all rounds.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Figure {
    pub(crate) path: String,
    pub(crate) median: f64,
    min: f64,
    max: f64,
    pub(crate) rounds: Vec<f64>,
    stalled: u64,
    errors: u64,
}

impl Figure {
    /// Summarises the samples of one benchmarked setup. `path` is the setup's name, and `rounds`
    /// has one sample from each repetition.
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

/// Returns the median of the setup named `path`, if it was measured.
pub(crate) fn median(figures: &[Figure], path: &str) -> Option<f64> {
    figures.iter().find(|figure| figure.path == path).map(|figure| figure.median)
}

/// Whether a measured setup meets its target.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Verdict {
    pub(crate) path: String,
    /// The name of the setup that serves as the baseline for the setup `path`. If the target is an
    /// absolute value and not a ratio, this holds the value's unit instead.
    pub(crate) against: String,
    pub(crate) ratio: f64,
    pub(crate) target: f64,
    pub(crate) met: bool,
}

impl Verdict {
    /// Divides the median of `path` by the median of `against`, and compares the ratio with
    /// `target`. A positive target is a minimum. A negative one is a maximum: -0.5 means at most
    /// 0.5. Returns `None` if either setup was not measured.
    pub(crate) fn of(figures: &[Figure], path: &str, against: &str, target: f64) -> Option<Self> {
        Some(Self::new(path, against, median(figures, path)? / median(figures, against)?, target))
    }

    /// Checks that one setup reaches at least `share` of another's speed. If the figures are times,
    /// their ratio must be at most `1 / share`.
    pub(crate) fn of_speed(
        figures: &[Figure],
        (path, against): (&str, &str),
        share: f64,
        are_times: bool,
    ) -> Option<Self> {
        Self::of(figures, path, against, if are_times { -1.0 / share } else { share })
    }

    /// Compares the median of the setup named `path` with an absolute maximum.
    pub(crate) fn below(figures: &[Figure], path: &str, ceiling: f64, unit: &str) -> Option<Self> {
        Some(Self::new(path, unit, median(figures, path)?, -ceiling))
    }

    fn new(path: &str, against: &str, ratio: f64, target: f64) -> Self {
        let met = if target.is_sign_negative() { ratio <= -target } else { ratio >= target };
        let (path, against) = (path.to_owned(), against.to_owned());
        Self { path, against, ratio, target: target.abs(), met }
    }
}

/// One measurement, with a figure for each compared setup and a verdict on each target.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Row {
    pub(crate) measure: String,
    pub(crate) unit: String,
    pub(crate) figures: Vec<Figure>,
    pub(crate) verdicts: Vec<Verdict>,
}

/// The content of a result file.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Results {
    /// The machine, the length of a sample, and the versions of the competing programs.
    pub(crate) conditions: String,
    pub(crate) rows: Vec<Row>,
}

/// One run of a benchmark.
#[derive(Debug)]
pub(crate) struct Report<'a> {
    /// The name of the result files, without the extension.
    pub(crate) stem: &'a str,
    /// The text above the table.
    pub(crate) heading: &'a str,
    /// The conditions of the run, such as the length of a sample. `write` appends a description of
    /// the machine. The manual prints the conditions above its tables.
    pub(crate) details: &'a [String],
    /// The heading of the column that counts failures, such as `stalled / errors`.
    pub(crate) failures: &'a str,
}

impl Report<'_> {
    /// Prints the table. If there is a directory, writes `STEM.md` and `STEM.json` there.
    pub(crate) fn write(&self, dir: Option<&Path>, rows: Vec<Row>) -> Result<()> {
        let Self { stem, heading, details, failures } = self;
        let table = format!("{heading}\n{}", render(failures, &rows));
        print!("{table}");
        let Some(dir) = dir else { return Ok(()) };
        let results = Results { conditions: [*details, &[machine()]].concat().join("; "), rows };
        fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;
        fs::write(dir.join(format!("{stem}.md")), table)?;
        fs::write(
            dir.join(format!("{stem}.json")),
            serde_json::to_string_pretty(&results)? + "\n",
        )?;
        Ok(())
    }
}

/// Describes this machine: `2 cores, Linux 6.18`.
pub(crate) fn machine() -> String {
    format!(
        "{} cores, Linux {}",
        thread::available_parallelism().map_or(0, usize::from),
        fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim(),
    )
}

/// Formats a figure with three significant digits, but at most two decimals. A figure of 1,000 or
/// more keeps all its integer digits.
pub(crate) fn number(value: f64) -> String {
    match value {
        ..9.995 => format!("{value:.2}"),
        ..99.95 => format!("{value:.1}"),
        ..999.5 => format!("{value:.0}"),
        _ => {
            let whole = value.round() as u64;
            format!("{},{:03}", whole / 1000, whole % 1000)
        }
    }
}

fn render(failures: &str, rows: &[Row]) -> String {
    let mut out =
        format!("| measure | path | median | range | {failures} |\n|---|---|---|---|---|\n");
    for row in rows {
        for figure in &row.figures {
            let _ = writeln!(
                out,
                "| {} ({}) | {} | {} | {}–{} | {} / {} |",
                row.measure,
                row.unit,
                figure.path,
                number(figure.median),
                number(figure.min),
                number(figure.max),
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
    fn a_path_that_was_not_measured_is_not_compared() {
        let figures = [Figure::new("a", vec![2.0], 0, 0), Figure::new("b", vec![4.0], 0, 0)];
        assert!(Verdict::of(&figures, "a", "b", -0.5).unwrap().met);
        assert!(!Verdict::of(&figures, "a", "b", 0.6).unwrap().met);
        assert!(Verdict::of(&figures, "a", "c", 1.0).is_none());
        assert!(Verdict::below(&figures, "c", 1.0, "s").is_none());
    }

    #[test]
    fn a_share_of_speed_is_a_longer_time() {
        let figures = [Figure::new("a", vec![2.0], 0, 0), Figure::new("b", vec![4.0], 0, 0)];
        let met =
            |paths, are_times| Verdict::of_speed(&figures, paths, 0.9, are_times).unwrap().met;
        assert!(met(("b", "a"), false) && !met(("a", "b"), false));
        assert!(met(("a", "b"), true) && !met(("b", "a"), true));
    }

    #[test]
    fn a_ceiling_of_zero_can_be_missed() {
        let figures = [Figure::new("a", vec![0.0], 0, 0), Figure::new("b", vec![1.0], 0, 0)];
        assert!(Verdict::below(&figures, "a", 0.0, "tasks").unwrap().met);
        assert!(!Verdict::below(&figures, "b", 0.0, "tasks").unwrap().met);
    }

    #[test]
    fn numbers_have_three_digits() {
        let formatted = [0.134, 4.912, 9.996, 131.8, 999.6, 19_010.9].map(number);
        assert_eq!(formatted, ["0.13", "4.91", "10.0", "132", "1,000", "19,011"]);
    }
}
