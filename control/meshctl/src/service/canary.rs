//! `meshctl service canary` and `meshctl service promote`.

use anyhow::Result;
use clap::Args;
use mesh_api::OutcomesReport;
use serde_json::json;

use super::{
    lb::{OUTCOME_COLUMNS, outcome_cells},
    progress::{self, WaitArgs},
    release::{Goal, Release},
    spec::image_name,
    verdict,
};
use crate::{
    client::{Client, escape},
    flows::uncounted,
    output::{Format, ObjectFormat, Table, fields, object, print_line, print_lines, warning},
};

#[derive(Debug, Args)]
#[command(after_help = fields(&[], &[COLUMNS, OUTCOME_COLUMNS]))]
pub(crate) struct CanaryArgs {
    /// Exit by the verdict: 0 if it is good, 2 if it is open, 1 if it is bad or no canary runs
    #[arg(long)]
    check: bool,
    /// Output format: `table`, `json` (one object), a Go template per version, or `table TEMPLATE`
    #[arg(long, default_value = "table", hide_default_value = true, value_name = "FORMAT")]
    format: Format,
    /// Name or id
    service: String,
}

const COLUMNS: &[(&str, &str)] = &[
    ("VERSION", "Version"),
    ("IMAGE", "Image"),
    ("SHARE", "Share"),
    ("HEALTHY", "Healthy"),
    ("RESTARTS", "Restarts"),
];

pub(super) async fn show(client: &Client, args: CanaryArgs) -> Result<()> {
    let path = format!("/mesh/service/{}/outcomes", escape(&args.service));
    let report: OutcomesReport = client.get(&path).await?;
    print(report.clone(), &args)?;

    if args.check { verdict::require_good(client, &report.outcomes).await } else { Ok(()) }
}

fn print(report: OutcomesReport, args: &CanaryArgs) -> Result<()> {
    let OutcomesReport { outcomes: found, answers, .. } = report;
    let name = &found.name;
    let status = verdict::running(&found)?;
    uncounted(&found.uncounted).into_iter().for_each(warning);
    let next = match (status.promoted, status.automatic) {
        (true, _) => "it is promoted as soon as all its tasks are ready".to_owned(),
        (_, true) => "the leader promotes it or rolls it back".to_owned(),
        _ if status.verdict == "bad" => format!("`meshctl service rollback {name}`"),
        _ if status.verdict == "open" => format!(
            "wait for a verdict, or decide with `meshctl service promote {name}` or `meshctl \
             service rollback {name}`"
        ),
        _ => format!("`meshctl service promote {name}`, or `meshctl service rollback {name}`"),
    };
    let verdict = format!("Verdict: {}: {}", status.verdict, status.reason);
    match args.format {
        Format::Json => {
            let mut all = json!(status);
            all["Stable"]["Answers"] = json!(answers.stable);
            all["Canary"]["Answers"] = json!(answers.canary);
            return object(&all, &ObjectFormat::Json);
        }
        Format::Table => print_lines([verdict, format!("Next:    {next}"), String::new()])?,
        Format::Rows(_) | Format::TableOf(_) => {}
    }
    let mut table = Table::new(&[COLUMNS, OUTCOME_COLUMNS].concat());
    for (name, version, answers, share) in [
        ("stable", &status.stable, answers.stable, 100u8.saturating_sub(status.percent)),
        ("canary", &status.canary, answers.canary, status.percent),
    ] {
        let healthy = version.running.saturating_sub(version.unhealthy);
        let cells = [
            json!(name),
            json!(image_name(&version.image)),
            json!(format!("{share}%")),
            json!(format!("{healthy}/{}", version.desired)),
            json!(version.restarts),
        ];
        table.values([&cells[..], &outcome_cells(&version.outcomes, answers)[..]].concat());
    }
    table.print(&args.format)
}

#[derive(Debug, Args)]
pub(crate) struct PromoteArgs {
    /// Start all new tasks first, and then give them all new connections together (blue/green)
    #[arg(long)]
    at_once: bool,
    /// Refuse unless the verdict is good: exit with 2 if it is open, and with 1 if it is bad
    #[arg(long)]
    if_good: bool,
    #[command(flatten)]
    wait: WaitArgs,
    /// Name or id
    service: String,
}

pub(super) async fn promote(client: &Client, args: PromoteArgs) -> Result<()> {
    let release = Release::read(client, &args.service, Goal::Update).await?;
    let found = verdict::fetch(client, &release.id).await;

    let mut path =
        format!("/mesh/service/{}/promote?at-once={}", escape(&args.service), args.at_once);
    if args.if_good {
        verdict::require_good(client, &found?).await?;
        // The daemon refuses if another canary has replaced the one that was judged.
        path += &format!("&version={}", release.service().version.index);
    } else if let Some(status) = found.ok().and_then(|found| found.canary)
        && status.verdict == "bad"
    {
        warning(format!(
            "the canary of service {name} is bad: {}; `meshctl service rollback {name}` returns to \
             the stable version",
            status.reason,
            name = release.name
        ));
    }

    client.post_unit(&path, None::<&()>).await?;
    print_line(&args.service)?;
    progress::wait_for(client, release, args.wait).await
}
