//! `meshctl doctor` and `doctor service`: prints the results of the nodes' checks, and summarizes
//! those that passed.

use anyhow::{Result, bail};
use clap::Args;
use mesh_api::{Finding, Verdict};
use serde_json::json;

use crate::{
    client::{Client, Refused, escape},
    output::{Format, Table},
};

pub(super) const COLUMNS: &[(&str, &str)] = &[
    ("CHECK", "Check"),
    ("RESULT", "Result"),
    ("FROM", "From"),
    ("TO", "To"),
    ("DETAIL", "Detail"),
];
/// When a check has more passed or skipped rows than this, one summary row replaces them.
const ROWS_MAX: usize = 3;

#[derive(Debug, Args)]
pub(crate) struct ShowArgs {
    /// Show each try; the table else folds those that went well
    #[arg(short, long)]
    all: bool,
    /// `table`, `json` (an object per line), a Go template per line, or `table TEMPLATE`
    #[arg(long, default_value = "table", hide_default_value = true, value_name = "FORMAT")]
    format: Format,
}

impl ShowArgs {
    /// Whether the flags ask for any output other than the summarized table.
    pub(super) fn is_given(&self) -> bool {
        self.all || self.format != Format::Table
    }
}

#[derive(Debug, Args)]
pub(crate) struct ServiceArgs {
    /// The service's name or id
    service: String,
    /// Call it from tasks of this service alone
    #[arg(long, value_name = "SERVICE")]
    from: Option<String>,
    /// The TCP port that callers use [default: its published targets, else those it listens on]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    #[command(flatten)]
    show: ShowArgs,
}

pub(super) async fn cluster(client: &Client, args: &ShowArgs) -> Result<()> {
    show(ask(client, "/mesh/doctor").await?, args)
}

pub(super) async fn service(client: &Client, args: &ServiceArgs) -> Result<()> {
    if args.service.is_empty() {
        bail!("the service's name is empty");
    }
    let (service, from) = (escape(&args.service), escape(args.from.as_deref().unwrap_or("")));
    let port = args.port.map(|port| port.to_string()).unwrap_or_default();
    let path = format!("/mesh/doctor?service={service}&from={from}&port={port}");
    show(ask(client, &path).await?, &args.show)
}

async fn ask(client: &Client, path: &str) -> Result<Vec<Finding>> {
    match client.get::<Vec<Finding>>(path).await {
        Err(err) if err.downcast_ref().is_some_and(Refused::is_unknown_route) => {
            bail!("this daemon is too old for the doctor: upgrade it, or ask another manager")
        }
        other => other,
    }
}

fn show(found: Vec<Finding>, args: &ShowArgs) -> Result<()> {
    let tried = found.iter().filter(|it| it.result != Verdict::Skipped).count();
    let failed = found.iter().filter(|it| it.result == Verdict::Failed).count();
    let found = if args.is_given() { found } else { folded(&found) };
    let mut table = Table::new(COLUMNS);
    for Finding { check, from, to, result, detail, .. } in found {
        table.values(vec![json!(check), json!(result), json!(from), json!(to), json!(detail)]);
    }
    table.print(&args.format)?;
    if failed > 0 {
        bail!("{failed} of {tried} checks failed");
    }
    Ok(())
}

/// Orders each check's rows with the problems first, and summarizes long runs of the other rows.
fn folded(found: &[Finding]) -> Vec<Finding> {
    let mut rows = Vec::new();
    for check in found.chunk_by(|a, b| a.check == b.check) {
        let mut check = check.to_vec();
        // Notes and skipped rows are summarized together only if they have the same reason.
        let key = |it: &Finding| {
            let reason = (it.note || it.result == Verdict::Skipped).then(|| it.detail.clone());
            (std::cmp::Reverse(it.result), reason)
        };
        check.sort_by_key(|it| (key(it), it.from.clone(), it.to.clone()));
        for alike in check.chunk_by(|a, b| key(a) == key(b)) {
            let [first, ..] = alike else { continue };
            if first.result > Verdict::Skipped || alike.len() <= ROWS_MAX {
                rows.extend_from_slice(alike);
                continue;
            }
            let same = alike.iter().all(|it| it.detail == first.detail);
            let detail = if same { format!(": {}", first.detail) } else { String::new() };
            let detail = format!("{} checks{detail}", alike.len());
            rows.push(Finding { from: String::new(), to: String::new(), detail, ..first.clone() });
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_passed_checks_are_summarized() {
        let row = |check: &str, result| Finding {
            check: check.into(),
            from: "m1".into(),
            to: "w1".into(),
            result,
            detail: "so".into(),
            note: false,
        };
        let mut found = vec![row("path", Verdict::Ok); 5];
        found.extend(vec![row("path", Verdict::Failed); 4]);
        found.extend(vec![row("dns", Verdict::Ok); 2]);
        let rows = folded(&found);
        assert_eq!(rows[..4], found[5..9]);
        assert_eq!((&*rows[4].from, &*rows[4].detail), ("", "5 checks: so"));
        assert_eq!(rows[5..], found[9..]);
        found[0] = Finding { note: true, ..row("path", Verdict::Ok) };
        assert_eq!(folded(&found)[5], found[0], "a note is not folded with other rows");
    }
}
