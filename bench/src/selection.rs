//! The options that select what a run measures, and decide whether its results are saved.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};

use crate::subject::Subject;

/// The directory of the committed results.
pub(crate) const RESULTS: &str = "bench/results";
/// The error of a selection that matches nothing.
pub(crate) const NOTHING: &str =
    "none of these measures has one of these paths: select others, or omit --path";
/// The least number of rounds whose median is good enough for the manual.
pub(crate) const ROUNDS_MIN: u16 = 7;

/// Which of a benchmark's measurements (`M`) to run, and on which setups.
#[derive(Debug, Args)]
pub(crate) struct Selection<M: ValueEnum + Send + Sync + 'static> {
    /// Only these measures.
    #[arg(long, value_enum, value_delimiter = ',', value_name = "MEASURE,...")]
    only: Vec<M>,
    /// Only these paths.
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
    /// Where the table and the JSON go. The default is bench/results for a whole run of at least 7
    /// rounds. Any other run only prints its table.
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

impl<M: ValueEnum + PartialEq + Send + Sync + 'static> Selection<M> {
    /// Whether a measure is selected.
    pub(crate) fn has(&self, measure: &M) -> bool {
        self.only.is_empty() || self.only.contains(measure)
    }

    /// Returns the subjects in `all` that are selected and available.
    pub(crate) fn paths(&self, all: &[Subject]) -> Vec<Subject> {
        let selected = |subject: &Subject| self.path.is_empty() || self.path.contains(subject);
        let available = |subject: &Subject| !subject.is_baseline() || self.baseline.is_some();
        all.iter().copied().filter(selected).filter(available).collect()
    }

    /// Returns the directory of the earlier release.
    pub(crate) fn baseline(&self) -> Option<&Path> {
        self.baseline.as_deref()
    }

    /// Returns the directory to which the results are saved, if any.
    pub(crate) fn out(&self, rounds: u16) -> Option<&Path> {
        self.out_if(self.only.is_empty(), rounds)
    }

    /// Like [`Self::out`], for a result file that has only these measures.
    pub(crate) fn out_of(&self, measures: &[M], rounds: u16) -> Option<&Path> {
        self.out_if(measures.iter().all(|measure| self.has(measure)), rounds)
    }

    fn out_if(&self, has_all: bool, rounds: u16) -> Option<&Path> {
        let whole = has_all && self.path.is_empty() && rounds >= ROUNDS_MIN;
        self.out.as_deref().or(whole.then_some(Path::new(RESULTS)))
    }
}

/// Parses the directory of another release's programs.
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
            assert_eq!(selection.out(rounds), out.map(Path::new), "{line}");
        }
        assert!(Cli::try_parse_from(["bench", "--path", "mesh,baseline"]).is_err());
    }
}
