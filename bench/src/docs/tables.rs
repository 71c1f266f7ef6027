//! The tables of docs/performance.md.

use anyhow::{Context, Result};
use serde_json::Value;

use super::{markdown, results::Better};
use crate::table::{Results, Row, median, number};

/// The setups that a table lists first, starting with mesh's default settings. The remaining setups
/// keep their order from the result file, except that mesh's setups precede competitors.
const FIRST: [&str; 6] = [
    "mesh",
    "mesh, encrypted, worker",
    "mesh, encrypted, manager",
    "mesh, clear, worker",
    "mesh, VIP",
    "mesh, through a follower",
];

fn rank(path: &str) -> (usize, bool) {
    let place = FIRST.iter().position(|first| *first == path);
    (place.unwrap_or(FIRST.len()), !path.starts_with("mesh"))
}

/// Returns the caption of a benchmark's tables: the command, the number of rounds and the
/// conditions.
fn source(name: &str, rounds: usize, conditions: &str) -> String {
    let rounds = if rounds > 1 { format!("{rounds} rounds") } else { "one run".to_owned() };
    let conditions = if conditions.is_empty() { String::new() } else { format!("; {conditions}") };
    format!("`cargo xtask bench {name}`: {rounds}{conditions}.\n")
}

/// Formats a benchmark's medians, with a column for each measured setup.
pub(super) fn side_by_side(name: &str, Results { conditions, rows }: &Results) -> Result<String> {
    let first = rows.first().and_then(|row| row.figures.first()).context("it has no figures")?;
    let mut blocks = vec![source(name, first.rounds.len(), conditions)];
    let share_a_path = |a: &Row, b: &Row| {
        a.figures.iter().any(|figure| median(&b.figures, &figure.path).is_some())
    };
    for rows in rows.chunk_by(share_a_path) {
        blocks.push(medians(rows)?);
    }
    Ok(blocks.join("\n"))
}

fn medians(rows: &[Row]) -> Result<String> {
    let mut paths = Vec::new();
    for figure in rows.iter().flat_map(|row| &row.figures) {
        if !paths.contains(&figure.path.as_str()) {
            paths.push(figure.path.as_str());
        }
    }
    paths.sort_by_key(|path| rank(path));
    let line = |row: &Row| {
        let mut cells =
            vec![format!("{} ({})", row.measure, row.unit), Better::of(&row.unit)?.word()];
        let cell = |path: &&str| median(&row.figures, path).map(number).unwrap_or_default();
        cells.extend(paths.iter().map(cell));
        Ok(cells)
    };
    let lines: Vec<_> = rows.iter().map(line).collect::<Result<_>>()?;
    Ok(markdown(&[&["measure", "better is"], &paths[..]].concat(), &lines))
}

/// Formats the results of the `trust` benchmark. Each figure is a time, a resource cost or a count
/// of failures.
pub(super) fn trust(command: &str, results: &Value) -> Result<String> {
    let line = |row: &Value| {
        let format_value = |value: &Value| {
            let value = value.as_f64()?;
            Some(match row["unit"].as_str() {
                Some("seconds") => format!("{value:.2} s"),
                Some("mebibytes") => format!("{value:.1} MiB"),
                Some("percent") => format!("{value:.1} %"),
                _ => value.to_string(),
            })
        };
        let mut figure = row["figure"].as_str()?.to_owned();
        if let Some(total) = row["of"].as_f64().filter(|total| *total > 0.0) {
            figure = format!("{figure}, of {} in all rounds", number(total));
        }
        Some(vec![
            row["event"].as_str()?.to_owned(),
            figure,
            format_value(&row["median"])?,
            format_value(&row["worst"])?,
        ])
    };
    let table = || {
        let rows: Vec<_> =
            results["rows"]["rows"].as_array()?.iter().map(line).collect::<Option<_>>()?;
        let heads = ["event", "figure", "median", "worst"];
        let rounds = results["rounds"].as_u64()? as usize;
        let mut text = source(command, rounds, results["conditions"].as_str()?);
        let broken = results["broken"].as_array()?.len();
        if broken > 0 {
            text.push_str(&format!(
                "Events that ended with an error and have no figures: {broken}.\n"
            ));
        }
        Some(format!("{text}\n{}", markdown(&heads, &rows)))
    };
    table().context("trust.json has an unknown format")
}

/// Copies the results of a benchmark that writes only Markdown, without their title.
pub(super) fn copied(name: &str, results: &str) -> Result<String> {
    let (_title, rest) = results.split_once("\n\n").context("its results have no title")?;
    Ok(format!("`cargo xtask bench {name}`. {rest}"))
}
