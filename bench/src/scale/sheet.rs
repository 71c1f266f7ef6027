//! Collects figures as they are measured, so that a later failure loses none of them.

use std::path::Path;

use anyhow::Result;

use super::{Table, testbed::Setup};
use crate::table::{Figure, Report, Row, Verdict};

/// A measure's name, its unit, and its largest allowed value if it has one.
pub(super) type Measure<'a> = (&'a str, &'a str, Option<f64>);

#[derive(Default)]
pub(super) struct Sheet {
    rows: Vec<Row>,
    failures: Vec<String>,
}

impl Sheet {
    /// Prints and keeps the samples for the column `path`. A baseline has no targets.
    pub(super) fn add(
        &mut self,
        (measure, unit, most): Measure<'_>,
        setup: Setup<'_>,
        path: &str,
        samples: Vec<f64>,
    ) {
        eprintln!("== {measure}, {path}: {samples:.2?} {unit}");
        let known = self.rows.iter().position(|row| row.measure == measure);
        let index = known.unwrap_or(self.rows.len());
        if known.is_none() {
            self.rows.push(Row {
                measure: measure.to_owned(),
                unit: unit.to_owned(),
                figures: Vec::new(),
                verdicts: Vec::new(),
            });
        }

        let row = &mut self.rows[index];
        row.figures.push(Figure::new(path, samples, 0, 0));
        if let Some(most) = most
            && !matches!(setup, Setup::Baseline(_))
        {
            row.verdicts.extend(Verdict::below(&row.figures, path, most, unit));
        }
    }

    /// Judges the newest row, in which `path` may be at most `factor` times `against`.
    pub(super) fn compare(&mut self, path: &str, against: &str, factor: f64) {
        if let Some(row) = self.rows.last_mut() {
            row.verdicts.extend(Verdict::of(&row.figures, path, against, -factor));
        }
    }

    /// Returns the value of a result, or records its error.
    pub(super) fn check<T>(&mut self, what: &str, result: Result<T>) -> Option<T> {
        if let Err(error) = &result {
            eprintln!("== not measured: {what}: {error:#}");
            self.failures.push(format!("\nNot measured: {what}: {error:#}.\n"));
        }
        result.ok()
    }

    pub(super) fn has_failures(&self) -> bool {
        !self.failures.is_empty()
    }

    pub(super) fn write(self, table: &Table, details: String, dir: Option<&Path>) -> Result<()> {
        let heading = format!("{}{}", table.heading, self.failures.concat());
        let report = Report {
            stem: table.stem,
            heading: &heading,
            details: &[details],
            failures: "stalled / errors",
        };
        report.write(dir, self.rows)
    }
}
