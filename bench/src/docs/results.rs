//! Reads the benchmarks' result files, and decides for each unit whether more or less is better.

use std::path::Path;

use anyhow::{Context, Result, bail};

use crate::table::{Results, Row};

/// Translates the names of measured setups in release 2's result files. Each entry is (benchmark,
/// old name, current name).
const RENAMED: [(&str, &str, &str); 3] = [
    ("encrypted", "mesh, AES-256-GCM", "mesh"),
    ("lb", "mesh", "mesh, clear"),
    ("lb", "mesh, encrypted", "mesh"),
];
/// A row of the `overlay` benchmark in the result files of release 2. It is left out because the
/// `lb` benchmark measures the same thing.
const DUPLICATE: &str = "new connections, from outside";

/// Whether a benchmark, or a part with a file of its own, was ever run.
pub(super) fn exist(dir: &Path, name: &str) -> bool {
    dir.join(format!("{name}.json")).exists()
}

/// Reads a benchmark's results. A file from release 2 is a bare list of rows, and leaves
/// `Results::conditions` empty.
pub(super) fn load(dir: &Path, name: &str) -> Result<Results> {
    let file = dir.join(format!("{name}.json"));
    let (text, parsing) = (super::read(&file)?, || format!("parsing {}", file.display()));
    if !text.starts_with('[') {
        return serde_json::from_str(&text).with_context(parsing);
    }
    let mut rows: Vec<Row> = serde_json::from_str(&text).with_context(parsing)?;
    rows.retain(|row| row.measure != DUPLICATE);
    for Row { figures, verdicts, .. } in &mut rows {
        let compared = verdicts.iter_mut().flat_map(|it| [&mut it.path, &mut it.against]);
        for path in figures.iter_mut().map(|it| &mut it.path).chain(compared) {
            if let Some((.., new)) = RENAMED.iter().find(|it| it.0 == name && it.1 == *path) {
                *path = (*new).to_owned();
            }
        }
    }
    Ok(Results { conditions: String::new(), rows })
}

/// The direction in which a figure improves.
#[derive(Debug, Clone, Copy)]
pub(super) enum Better {
    More,
    Less,
}

impl Better {
    /// Returns the direction in which a figure with this unit improves. Rates should be high.
    /// Times, sizes and CPU shares should be low.
    pub(super) fn of(unit: &str) -> Result<Self> {
        Ok(match unit {
            "Gbit/s" | "k/s" | "k queries/s" | "kpps received" | "per second" => Self::More,
            "Mbit/s" | "k" => Self::More,
            // This is one cost divided by another.
            "times" => Self::Less,
            "s" | "ms" | "µs" | "µs p50" | "s/GB" | "MiB" | "%" | "% of a core" => Self::Less,
            // These count an idle process's wake-ups and traffic, needless moves, and failures.
            "per s" | "kB/s" | "tasks" | "terms" | "connections" | "sessions" => Self::Less,
            _ => bail!("is more or less of the unit {unit:?} better? Add it to `Better::of`"),
        })
    }

    pub(super) fn word(self) -> String {
        match self {
            Self::More => "more".into(),
            Self::Less => "less".into(),
        }
    }
}
