//! The counts of `bench peers`: how the guest prints them, their file, and their table.

use std::{collections::BTreeSet, fs, io::ErrorKind, path::Path};

use anyhow::{Context, Result, ensure};
use serde_json::{Map, Value, json};

pub(super) const MESH: &str = "mesh";
/// Each path's name on the command line, and in the table.
pub(super) const PATHS: [(&str, &str); 4] = [
    (MESH, "mesh"),
    ("kernel", "mesh, kernel backend"),
    ("wireguard", "WireGuard"),
    ("swarm", "Swarm"),
];
/// The paths by whose counts the table divides those of mesh.
const PEERS: &[(&str, &str)] = PATHS.split_at(2).1;

/// One path's samples, as they are saved. A path that was never counted has no rows.
pub(super) struct Counts(Value);

impl Counts {
    /// Reads the output of a guest with this kernel release.
    pub(super) fn parse(kernel: &str, output: &str) -> Result<Self> {
        let mut rows = Vec::<Value>::new();
        for line in output.lines().filter_map(|line| line.strip_prefix("COUNT ")) {
            rows.push(line.parse().with_context(|| format!("a count is not understood: {line}"))?);
        }

        ensure!(!rows.is_empty(), "nothing was counted");
        Ok(Self(json!({ "kernel": kernel, "rows": rows })))
    }

    fn rows(&self) -> impl Iterator<Item = &Value> {
        self.0["rows"].as_array().into_iter().flatten()
    }

    /// The median of a row, in thousands of instructions.
    pub(super) fn thousands(&self, name: &str) -> Option<f64> {
        let row = self.rows().find(|row| row["row"] == name)?;
        let mut samples =
            Vec::from_iter(row["samples"].as_array()?.iter().filter_map(Value::as_f64));

        samples.sort_by(f64::total_cmp);
        Some(samples.get(samples.len() / 2)? / 1000.0)
    }
}

/// Replaces one path's counts in `dir`, and returns the new table.
pub(super) fn save(dir: &Path, path: &str, counts: &Counts) -> Result<String> {
    let file = dir.join("peers.json");
    let mut saved = load(&file).with_context(|| format!("read {}", file.display()))?;
    saved.insert(path.to_owned(), counts.0.clone());

    let saved = Value::Object(saved);
    fs::create_dir_all(dir).with_context(|| format!("make {}", dir.display()))?;
    write(&file, &format!("{saved:#}\n"))?;

    let text = format!("{}\n\n{}", conditions(&saved), table(&saved, counts));
    write(&dir.join("peers.md"), &format!("# Instructions, side by side\n\n{text}"))?;
    Ok(text)
}

fn load(file: &Path) -> Result<Map<String, Value>> {
    match fs::read_to_string(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Map::new()),
        text => Ok(serde_json::from_str(&text?)?),
    }
}

fn write(file: &Path, text: &str) -> Result<()> {
    fs::write(file, text).with_context(|| format!("write {}", file.display()))
}

fn conditions(saved: &Value) -> String {
    let kernels = PATHS.iter().filter_map(|(path, _)| saved[path]["kernel"].as_str());
    format!(
        "Emulated: Linux {} in QEMU, one Haswell processor. Medians of the samples of one boot. \
         Less is better, and a ratio is bold where mesh takes more.",
        Vec::from_iter(BTreeSet::from_iter(kernels)).join(" and ")
    )
}

/// Formats all paths' counts for the rows that the `newest` has.
fn table(saved: &Value, newest: &Counts) -> String {
    let mut heads = vec!["thousands of instructions".to_owned()];
    heads.extend(PATHS.map(|(_, title)| title.to_owned()));
    heads.extend(PEERS.iter().map(|(_, title)| format!("mesh / {title}")));
    let mut table = format!("| {} |\n{}|\n", heads.join(" | "), "|---".repeat(heads.len()));

    for name in newest.rows().filter_map(|row| row["row"].as_str()) {
        let count = |path: &str| Counts(saved[path].clone()).thousands(name);
        let counts = PATHS.iter().map(|(path, _)| Some(format!("{:.0}", count(path)?)));
        let ratios = PEERS.iter().map(|(path, _)| Some(ratio(count(MESH)?, count(path)?)));

        let cells = Vec::from_iter(counts.chain(ratios).map(Option::unwrap_or_default));
        table.push_str(&format!("| {name} | {} |\n", cells.join(" | ")));
    }
    table
}

fn ratio(ours: f64, theirs: f64) -> String {
    let emphasis = if ours > theirs { "**" } else { "" };
    format!("{emphasis}{:.2}{emphasis}", ours / theirs)
}

#[cfg(test)]
mod tests {
    use std::{env, process};

    use super::*;

    #[test]
    fn a_path_replaces_only_its_own_column_and_losses_stand_out() {
        let dir = env::temp_dir().join(format!("mesh-peers-{}", process::id()));
        let add = |path, samples: &[u32]| {
            let output = format!("other output\nCOUNT {}", json!({"row": "a", "samples": samples}));
            save(&dir, path, &Counts::parse("6.12", &output).unwrap()).unwrap()
        };

        add("mesh", &[1000]);
        add("wireguard", &[8000]);
        add("swarm", &[2000]);
        let table = add("mesh", &[9000, 3000, 4000]);
        fs::remove_dir_all(&dir).unwrap();

        assert!(table.ends_with("| a | 4 |  | 8 | 2 | 0.50 | **2.00** |\n"), "{table}");
    }

    #[test]
    fn missing_or_cut_output_is_an_error() {
        assert!(Counts::parse("6.12", "other output").is_err());
        assert!(Counts::parse("6.12", "COUNT {\"row\":").is_err());
    }
}
