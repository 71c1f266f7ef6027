//! The options that select what a run measures, and decide whether its results are saved.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};

use crate::subject::Subject;

/// The directory of the committed results.
pub(crate) const RESULTS: &str = "bench/results";
/// The error message when `--only` and `--path` together select nothing.
pub(crate) const NOTHING: &str =
    "none of these measures has one of these paths: select others, or omit --path";
/// The minimum number of rounds for results to be saved by default. With fewer, the median is too
/// noisy to publish.
pub(crate) const ROUNDS_MIN: u16 = 7;

/// Which of a benchmark's measurements (`M`) to run, and on which setups.
#[derive(Debug, Args)]
pub(crate) struct Selection<M: ValueEnum + Send + Sync + 'static> {
    /// Run only these measurements.
    #[arg(long, value_enum, value_delimiter = ',', value_name = "MEASURE,...")]
    only: Vec<M>,
    /// Measure only these setups.
    #[arg(long, value_enum, value_delimiter = ',', value_name = "PATH,...")]
    path: Vec<Subject>,
    /// Also measure an earlier release or another build, whose meshd and meshctl are in DIR.
    #[arg(
        long,
        value_name = "DIR",
        value_parser = programs,
        required_if_eq_any = [("path", "baseline"), ("path", "baseline-clear")]
    )]
    baseline: Option<PathBuf>,
    /// The directory for the result files (Markdown and JSON). Without --out, a complete run of at
    /// least 7 rounds saves to bench/results, and any other run only prints its table.
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

impl<M: ValueEnum + PartialEq + Send + Sync + 'static> Selection<M> {
    /// Whether a measurement is selected. Without `--only`, all are.
    pub(crate) fn has(&self, measure: &M) -> bool {
        self.only.is_empty() || self.only.contains(measure)
    }

    /// Returns the setups in `all` that `--path` selects. Setups of the earlier release are skipped
    /// unless `--baseline` is given.
    pub(crate) fn paths(&self, all: &[Subject]) -> Vec<Subject> {
        let selected = |subject: &Subject| self.path.is_empty() || self.path.contains(subject);
        let available = |subject: &Subject| !subject.is_baseline() || self.baseline.is_some();
        all.iter().copied().filter(selected).filter(available).collect()
    }

    /// Returns the directory with the earlier release's `meshd` and `meshctl`.
    pub(crate) fn baseline(&self) -> Option<&Path> {
        self.baseline.as_deref()
    }

    /// Returns the directory in which to save the results of `measures`, or `None` if they are not
    /// to be saved.
    ///
    /// Without `--out`, a run is saved only if it has all of `measures`, on all setups.
    pub(crate) fn out_of(&self, measures: &[M], rounds: u16) -> Option<&Path> {
        let has_all = measures.iter().all(|measure| self.has(measure));
        let whole = has_all && self.path.is_empty() && rounds >= ROUNDS_MIN;
        self.out.as_deref().or(whole.then_some(Path::new(RESULTS)))
    }
}

/// Parses `--baseline`: a directory that must contain `meshd` and `meshctl`.
pub(crate) fn programs(text: &str) -> Result<PathBuf> {
    let dir = std::path::absolute(text)?;
    for program in ["meshd", "meshctl"] {
        ensure!(dir.join(program).is_file(), "{} has no {program}", dir.display());
    }
    Ok(dir)
}

/// Parses the length of a sample.
pub(crate) fn seconds(text: &str) -> Result<f64> {
    let secs = text.parse()?;
    ensure!((0.05..=60.0).contains(&secs), "use 0.05 to 60 seconds");
    Ok(secs)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        selection: Selection<Subject>,
    }

    #[test]
    fn only_a_whole_run_replaces_the_results() {
        for (line, rounds, out) in [
            ("bench", 7, Some(RESULTS)),
            ("bench", 6, None),
            ("bench --only mesh", 7, None),
            ("bench --path mesh,nebula", 7, None),
            ("bench --path mesh --out elsewhere", 1, Some("elsewhere")),
        ] {
            let Cli { selection } = Cli::try_parse_from(line.split(' ')).unwrap();
            let saved_in = selection.out_of(Subject::value_variants(), rounds);
            assert_eq!(saved_in, out.map(Path::new), "{line}");
        }
        assert!(Cli::try_parse_from(["bench", "--path", "mesh,baseline"]).is_err());
    }
}
