//! `meshctl service rebalance`: spreads running tasks over the nodes again.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use http::StatusCode;
use mesh_api::{Rebalance, Service};
use serde_json::json;

use crate::{
    client::{Client, Refused, escape},
    output::{Format, Table, natural_key, note},
};

#[derive(Debug, Args)]
pub(crate) struct RebalanceArgs {
    /// Print the planned moves without making them
    #[arg(long)]
    dry_run: bool,
    /// Do not wait for the tasks to move
    #[arg(short, long)]
    detach: bool,
    /// Output format: `table`, `json` (one object per line), a Go template, or `table TEMPLATE`
    #[arg(long, default_value = "table", hide_default_value = true, value_name = "FORMAT")]
    format: Format,
    /// Name or id [default: all services]
    service: Option<String>,
}

const COLUMNS: &[(&str, &str)] = &[("TASK", "Task"), ("FROM", "From"), ("TO", "To")];
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How many times in a row a poll is retried while the cluster has no leader.
const UNAVAILABLE_MAX: u32 = 20;

pub(super) async fn run(client: &Client, args: RebalanceArgs) -> Result<()> {
    let service = args.service.map(|name| format!("/service/{}", escape(&name)));
    let path = format!("/mesh{}/rebalance?dry-run={}", service.unwrap_or_default(), args.dry_run);
    let mut plans: Vec<Rebalance> = client.post(&path, None::<&()>).await?;
    plans.sort_by_key(|plan| natural_key(&plan.name));
    for skipped in plans.extract_if(.., |plan| plan.moves.is_empty()) {
        note(format!("Service {} is skipped: {}.", skipped.name, skipped.error));
    }
    if plans.is_empty() {
        note("No move would spread the tasks more evenly.");
        return Ok(());
    }
    let mut table = Table::with_extra(COLUMNS, &[("TASK ID", "TaskID")]);
    for plan in &plans {
        for it in &plan.moves {
            let task = format!("{}.{}", plan.name, it.slot);
            table.values(vec![json!(task), json!(it.from), json!(it.to), json!(it.task_id)]);
        }
    }
    table.print(&args.format)?;
    if args.dry_run || args.detach { Ok(()) } else { wait(client, &plans).await }
}

async fn wait(client: &Client, plans: &[Rebalance]) -> Result<()> {
    let count = |all: &[Rebalance]| all.iter().map(|it| it.moves.len()).sum::<usize>();
    let (total, mut last_reported) = (count(plans), None);
    loop {
        let mut pending =
            poll(client).await.context("cannot read the progress; the moves continue")?;
        pending.retain(|it| plans.iter().any(|plan| plan.service_id == it.service_id));
        let remaining = count(&pending);
        if remaining == 0 {
            let errors: Vec<_> = pending.into_iter().map(|it| it.error).collect();
            ensure!(errors.is_empty(), "{}. Fix that, and rebalance again", errors.join("; "));
            check_not_removed(client, plans).await?;
            note("The tasks have moved.");
            return Ok(());
        }
        if last_reported.replace(remaining) != Some(remaining) {
            note(format!("Moves left: {remaining} of {total}"));
        }
    }
}

/// A removed service has no moves left either.
async fn check_not_removed(client: &Client, plans: &[Rebalance]) -> Result<()> {
    for plan in plans {
        let found = client.find::<Service>(&format!("/services/{}", plan.service_id)).await?;
        ensure!(found.is_some(), "service {} was removed while its tasks moved", plan.name);
    }
    Ok(())
}

/// Sleeps, then fetches the progress. Retries while a new leader is being elected.
async fn poll(client: &Client) -> Result<Vec<Rebalance>> {
    let is_unavailable = |refused: &Refused| refused.status == StatusCode::SERVICE_UNAVAILABLE;
    let mut retries = UNAVAILABLE_MAX;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        match client.get("/mesh/rebalance").await {
            Err(err) if retries > 0 && err.downcast_ref().is_some_and(is_unavailable) => {
                retries -= 1;
            }
            response => return response,
        }
    }
}
