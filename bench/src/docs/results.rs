//! Reads the result files, and says what their units mean.

use std::path::Path;

use anyhow::{Context, Result, bail};

use crate::table::{Results, Row};

/// Paths that release 2's result files name differently: the benchmark, the old name, and the
/// current name.
const RENAMED: [(&str, &str, &str); 3] = [
    ("encrypted", "mesh, AES-256-GCM", "mesh"),
    ("lb", "mesh", "mesh, clear"),
    ("lb", "mesh, encrypted", "mesh"),
];
/// A measure of `overlay` in release 2's result files. It is left out because `lb` has the same
/// measure.
const DUPLICATE: &str = "new connections, from outside";

/// Reads a benchmark's results. The file may also be a bare list of rows, as release 2 writes it.
/// Then the conditions are empty.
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
    /// Rates are better when higher, and times, sizes and CPU shares when lower.
    pub(super) fn of(unit: &str) -> Result<Self> {
        Ok(match unit {
            "Gbit/s" | "k/s" | "k queries/s" | "kpps received" | "per second" => Self::More,
            "s" | "ms" | "µs" | "µs p50" | "s/GB" | "MiB" | "%" | "% of a core" => Self::Less,
            // This is the unit of an idle process's wake-ups.
            "per s" => Self::Less,
            _ => bail!("is more or less of the unit {unit:?} better? Add it to `Better::of`"),
        })
    }

    pub(super) fn word(self) -> String {
        match self {
            Self::More => "more".into(),
            Self::Less => "less".into(),
        }
    }

    /// Returns the sign in front of a target.
    pub(super) fn bound(self) -> char {
        match self {
            Self::More => '≥',
            Self::Less => '≤',
        }
    }
}
