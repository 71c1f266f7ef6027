//! `meshctl task stats`.

use anyhow::{Result, bail};
use clap::Args;
use mesh_api::TaskStats;
use serde_json::json;

use crate::{
    client::{Client, escape},
    output::{Format, Table, fields, memory_size, print_error},
    paths::size,
};

#[derive(Debug, Args)]
#[command(after_help = fields(&[], &[COLUMNS]))]
pub(crate) struct StatsArgs {
    /// `table`, `json` (an object per line), a Go template per line, or `table TEMPLATE`
    #[arg(long, default_value = "table", hide_default_value = true, value_name = "FORMAT")]
    format: Format,
    /// Print one sample, as it does anyway; for the habit of `docker stats`
    #[arg(long = "no-stream")]
    _no_stream: bool,
    /// Ids, names, or `SERVICE.SLOT`; all that run if none is given
    tasks: Vec<String>,
}

const COLUMNS: &[(&str, &str)] = &[
    ("TASK", "Name"),
    ("NODE", "Node"),
    ("CPU %", "CPUPerc"),
    ("MEM USAGE / LIMIT", "MemUsage"),
    ("NET I/O", "NetIO"),
    ("PIDS", "PIDs"),
];

pub(super) async fn run(client: &Client, args: StatsArgs) -> Result<()> {
    let names: Vec<String> = args.tasks.iter().map(|name| escape(name)).collect();
    let path = format!("/mesh/task/stats?task={}", names.join(","));
    let stats: Vec<TaskStats> = client.get(&path).await?;
    let (known, unknown): (Vec<_>, Vec<_>) = stats.into_iter().partition(|s| s.error.is_empty());
    let mut table = Table::new(COLUMNS);
    for task in known {
        table.values(vec![
            json!(task.name),
            json!(task.node),
            json!(format!("{:.2}%", task.cpu_percent)),
            json!(format!("{} / {}", memory_size(task.memory), memory_size(task.memory_limit))),
            json!(format!("{} / {}", size(task.received_bytes), size(task.sent_bytes))),
            json!(task.pids),
        ]);
    }
    table.print(&args.format)?;
    let mut failed = unknown.iter().map(|task| format!("{}: {}", task.name, task.error));
    let Some(last) = failed.next_back() else { return Ok(()) };
    for text in failed {
        print_error(&anyhow::Error::msg(text));
    }
    bail!(last)
}
