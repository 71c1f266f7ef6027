//! `meshctl service canary` and `meshctl service promote`.

use anyhow::{Result, bail};
use clap::Args;
use mesh_api::OutcomesReport;
use serde_json::json;

use super::{
    lb::{OUTCOME_COLUMNS, outcome_cells},
    progress::{self, Goal, WaitArgs},
    spec::image_name,
};
use crate::{
    client::{Client, escape},
    flows::uncounted,
    output::{Format, ObjectFormat, Table, fields, object, print_line, print_lines, warning},
};

#[derive(Debug, Args)]
#[command(after_help = fields(&[], &[COLUMNS, OUTCOME_COLUMNS]))]
pub(crate) struct CanaryArgs {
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
    let OutcomesReport { outcomes: found, answers } = client.get(&path).await?;
    let name = &found.name;
    let status = match (&found.canary, &*found.failed_canary) {
        (Some(status), _) => status,
        (None, "") => bail!(
            "service {name} has no canary: start one with `meshctl service update --canary 10% \
             --image IMAGE {name}`"
        ),
        (None, reason) => bail!("the last canary of service {name} was rolled back: {reason}"),
    };
    uncounted(&found.uncounted).into_iter().for_each(warning);
    let next = match (status.promoted, status.automatic) {
        (true, _) => "it is promoted as soon as all its tasks are ready".to_owned(),
        (_, true) => "the leader promotes it or rolls it back".to_owned(),
        _ if status.verdict == "bad" => format!("`meshctl service rollback {name}`"),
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
    #[command(flatten)]
    wait: WaitArgs,
    /// Name or id
    service: String,
}

pub(super) async fn promote(client: &Client, args: PromoteArgs) -> Result<()> {
    let name = escape(&args.service);
    let path = format!("/mesh/service/{name}/promote?at-once={}", args.at_once);
    client.post_unit(&path, None::<&()>).await?;
    print_line(&args.service)?;
    progress::wait(client, &name, Goal::Update, args.wait).await
}
