//! `mesh-bench docs`: writes the manual's tables and its plot from the benchmarks' results.
//!
//! A page marks the place of each table with `<!-- bench NAME -->` and `<!-- end -->`, each on a
//! line of its own. The text between the two is replaced.

mod plot;
mod results;
mod summary;
mod tables;

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::{
    containers::standalone, encrypted, floating, lb::BACKENDS_STEM, multicast, policy,
    selection::RESULTS, subject::Subject,
};

/// The pages that contain generated result tables.
const PAGES: [&str; 2] = ["README.md", "docs/performance.md"];
const PLOT: &str = "docs/pictures/responses.svg";
const BEGIN: &str = "<!-- bench ";
const END: &str = "<!-- end -->";

/// The release that each saved run had as `--baseline`. A run cannot find that out, because the
/// programs of 0.1 to 0.3 all report the same version.
const BASELINES: [(&str, &str); 5] = [
    (encrypted::RESPONSES_STEM, "release 0.4"),
    (encrypted::TRAFFIC_STEM, "release 0.4"),
    ("encrypted", "release 0.3"),
    ("lb", "release 0.3"),
    ("overlay", "release 0.2"),
];

/// Options of the command.
#[derive(Debug, Args)]
pub(crate) struct Docs {
    /// Change nothing, and fail if a table differs from the results.
    #[arg(long)]
    check: bool,
    /// The root of the repository.
    #[arg(long, default_value = ".", value_name = "DIR")]
    root: PathBuf,
}

pub(crate) fn run(options: &Docs) -> Result<()> {
    let results = options.root.join(RESULTS);
    let table = |name: &str| name_baseline(name, block(&results, name)?);

    for page in PAGES {
        let old = read(&options.root.join(page))?;
        ensure!(old.contains(BEGIN), "{page} has no line that begins with `{BEGIN}`");
        let new = fill(&old, table).with_context(|| page.to_owned())?;
        update(options, page, &new)?;
    }

    let responses = results::load(&results, encrypted::RESPONSES_STEM)?;
    let picture = name_baseline(encrypted::RESPONSES_STEM, plot::responses(&responses)?)?;
    update(options, PLOT, &picture)
}

/// Calls the baseline in a run's table or plot by its release's number.
fn name_baseline(run: &str, text: String) -> Result<String> {
    let unnamed = Subject::Baseline.name();
    if !text.contains(unnamed) {
        return Ok(text);
    }

    let known = BASELINES.iter().find(|(name, _)| *name == run);
    let (_, release) = known.context("which release was its baseline? Add it to `BASELINES`")?;
    Ok(text.replace(unnamed, release))
}

fn update(Docs { check, root }: &Docs, name: &str, new: &str) -> Result<()> {
    let file = root.join(name);
    if read(&file).is_ok_and(|old| old == new) {
        return Ok(());
    }

    ensure!(!check, "{name} differs from {RESULTS}: run `cargo xtask bench docs`");
    fs::write(&file, new).with_context(|| format!("writing {}", file.display()))?;
    println!("wrote {name}");
    Ok(())
}

fn read(file: &Path) -> Result<String> {
    fs::read_to_string(file).with_context(|| format!("reading {}", file.display()))
}

/// Generates the text that follows the marker `<!-- bench NAME -->`.
fn block(results: &Path, name: &str) -> Result<String> {
    // Some `--only` parts of a benchmark write a separate result file, which is missing if that
    // part was never run.
    let part = |command| match results::exist(results, name) {
        true => tables::side_by_side(command, &results::load(results, name)?),
        false => Ok("Not measured.".into()),
    };
    let trust = |command| -> Result<String> {
        let text = read(&results.join(format!("{name}.json")))?;
        tables::trust(command, &serde_json::from_str(&text)?)
    };
    match name {
        "summary" => summary::table(results),
        "trust" => trust("trust"),
        "trust-crashes" => trust("trust --only 'in use,idle node'"),
        "trust-daemons" => trust("trust --only 'stopped,30 s'"),
        "trust-baseline-daemons" => trust("trust --only 'stopped,30 s' --against DIR"),
        "ipvs" | "peers" => tables::copied(name, &read(&results.join(format!("{name}.md")))?),
        BACKENDS_STEM => part("lb --only backends,change"),
        standalone::STEM => part("containers --only standalone"),
        "scale-nodes" => part("scale --nodes SIZES"),
        "scale-traffic" => part("scale --nodes SIZES --only traffic,metered"),
        encrypted::RESPONSES_STEM => part("encrypted --only responses"),
        encrypted::TRAFFIC_STEM => part("encrypted --only upload,shaped,pgbench,connections"),
        floating::STEM => part("trust --only floating"),
        multicast::STEM => part("overlay --only multicast"),
        policy::LB_STEM => part("lb --only policy"),
        policy::OVERLAY_STEM => part("overlay --only policy"),
        _ => tables::side_by_side(name, &results::load(results, name)?),
    }
}

/// Replaces the text between each `<!-- bench NAME -->` and its `<!-- end -->` with `block(NAME)`.
fn fill(page: &str, block: impl Fn(&str) -> Result<String>) -> Result<String> {
    let (mut out, mut lines) = (String::new(), page.lines());
    while let Some(line) = lines.next() {
        out.extend([line, "\n"]);
        let Some(name) = line.strip_prefix(BEGIN) else { continue };
        let name = name.trim_end_matches(" -->");
        let next = lines.find(|line| *line == END || line.starts_with(BEGIN));
        ensure!(next == Some(END), "the table {name} lacks its `{END}`");
        let text = block(name).with_context(|| format!("the table {name}"))?;
        out.push_str(&format!("\n{}\n\n{END}\n", text.trim_end()));
    }
    Ok(out)
}

/// Formats a Markdown table.
fn markdown(heads: &[&str], rows: &[Vec<String>]) -> String {
    let rows: String = rows.iter().map(|row| format!("| {} |\n", row.join(" | "))).collect();
    format!("| {} |\n{}|\n{rows}", heads.join(" | "), "|---".repeat(heads.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_has_the_figures_of_the_results() {
        run(&Docs { check: true, root: concat!(env!("CARGO_MANIFEST_DIR"), "/..").into() })
            .unwrap();
    }

    #[test]
    fn only_the_text_between_markers_is_replaced() {
        let filled = |page| fill(page, |name| Ok(name.to_uppercase()));
        assert_eq!(
            filled("a\n<!-- bench x -->\nold\n<!-- end -->\nb\n").unwrap(),
            "a\n<!-- bench x -->\n\nX\n\n<!-- end -->\nb\n"
        );
        assert!(filled("<!-- bench x -->\nprose\n<!-- bench y -->\n<!-- end -->\n").is_err());
    }
}
