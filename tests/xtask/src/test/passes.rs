//! Remembers when each part of the tests last passed on this machine, so that a part which has not
//! run for long stands out.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use clap::ValueEnum as _;

use super::scope::{Extent, Part};
use crate::shell::output;

/// The time and commit of the last pass, by [`key`].
#[derive(Debug, Default)]
struct Passes(BTreeMap<String, String>);

/// Describes the code in the clone: its commit, and whether files differ from that.
pub(super) fn commit() -> String {
    output("git", &["describe", "--always", "--dirty", "--exclude=*"]).unwrap_or_default()
}

/// Records that a part has passed now. `detail` names the code, and what the run skipped.
pub(super) fn record(part: Part, extent: Extent, detail: &str) -> Result<()> {
    let now = output("date", &["+%F %R"])?;
    let mut passes = Passes::read(&file());
    passes.add(part, extent, &format!("{now} {detail}"));
    fs::write(file(), serde_json::to_vec_pretty(&passes.0)?)
        .with_context(|| format!("write {}", file().display()))
}

/// The table of all parts' last passes.
pub(super) fn table() -> String {
    Passes::read(&file()).table()
}

fn file() -> PathBuf {
    xtask::cache::dir().join("passed.json")
}

fn key(part: Part, extent: Extent) -> String {
    match extent {
        Extent::Whole => part.to_string(),
        Extent::Some => format!("some of {part}"),
    }
}

impl Passes {
    /// A file that is missing or damaged counts as empty.
    fn read(file: &Path) -> Self {
        Self(serde_json::from_slice(&fs::read(file).unwrap_or_default()).unwrap_or_default())
    }

    fn add(&mut self, part: Part, extent: Extent, when: &str) {
        self.0.insert(key(part, extent), when.to_owned());
    }

    fn table(&self) -> String {
        let mut text = format!("\n== {:<14} {:<44} some of it\n", "last passed", "whole");
        for &part in Part::value_variants() {
            let when = |extent| self.0.get(&key(part, extent)).map(String::as_str);
            let (whole, some) = (when(Extent::Whole), when(Extent::Some));
            // Both begin with their time, so the later one sorts last.
            let later = some.filter(|_| some > whole).unwrap_or_default();
            let row = format!("{:<14} {:<44} {later}", part.to_string(), whole.unwrap_or("never"));
            let _ = writeln!(text, "   {}", row.trim_end());
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slice_does_not_count_as_the_whole_part() {
        let mut passes = Passes::read(Path::new("/no/such/file"));
        passes.add(Part::Fuzz, Extent::Some, "2026-01-01");
        passes.add(Part::Ipvs, Extent::Some, "2026-01-01");
        passes.add(Part::Fuzz, Extent::Whole, "2026-01-02");
        let table = passes.table();
        let row = |name| {
            let rows = table.lines().map(|row| row.split_whitespace().collect::<Vec<_>>());
            rows.into_iter().find(|row| row.first() == Some(&name)).unwrap()[1..].join(" ")
        };
        assert_eq!(row("fuzz"), "2026-01-02");
        assert_eq!(row("ipvs"), "never 2026-01-01");
        assert_eq!(row("long-labs"), "never");
    }
}
