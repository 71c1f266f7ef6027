//! `meshctl task stats`.

use anyhow::{Result, bail};
use clap::Args;
use mesh_api::{Counters, TaskStats};
use serde_json::json;

use crate::{
    client::{Client, escape},
    output::{Format, Table, fields, memory_size, print_error, warning},
    paths::size,
};

#[derive(Debug, Args)]
#[command(after_help = fields(&[], &[COLUMNS, COUNTER_COLUMNS]))]
pub(crate) struct StatsArgs {
    /// Output format: `table`, `json` (one object per line), a Go template, or `table TEMPLATE`
    #[arg(long, default_value = "table", hide_default_value = true, value_name = "FORMAT")]
    format: Format,
    /// Accepted for compatibility with `docker stats`; the command always prints one sample
    #[arg(long = "no-stream")]
    _no_stream: bool,
    /// List what the kernel counts for the tasks and their nodes: resets, drops, pressure and more
    #[arg(long)]
    counters: bool,
    /// Task ids, names, or `SERVICE.SLOT` [default: all running tasks]
    tasks: Vec<String>,
}

const COLUMNS: &[(&str, &str)] = &[
    ("TASK", "Name"),
    ("NODE", "Node"),
    ("CPU %", "CPUPerc"),
    ("MEM USAGE / LIMIT", "MemUsage"),
    ("NET I/O", "NetIO"),
    ("PIDS", "PIDs"),
    ("CPU LIMIT", "CPULimit"),
    ("THROTTLED", "Throttled"),
    ("THROTTLED TIME", "ThrottledTime"),
];

const COUNTER_COLUMNS: &[(&str, &str)] = &[
    ("TASK", "Name"),
    ("NODE", "Node"),
    ("COUNTER", "Counter"),
    ("VALUE", "Value"),
    ("SYMPTOM", "Symptom"),
];

fn list_counters(counters: &Counters, format: &Format) -> Result<()> {
    let mut table = Table::new(COUNTER_COLUMNS);
    let tasks = counters.tasks.iter().map(|it| (&*it.name, &it.node, &it.counters));
    for (task, node, readings) in
        tasks.chain(counters.nodes.iter().map(|it| ("-", &it.name, &it.counters)))
    {
        for it in readings {
            table.row([task, node, &it.name, &it.text, &it.symptom].map(str::to_owned).into());
        }
    }
    counters.uncounted.iter().for_each(|node| warning(&node.reason));
    table.print(format)
}

pub(super) async fn run(client: &Client, args: StatsArgs) -> Result<()> {
    let names: Vec<String> = args.tasks.iter().map(|name| escape(name)).collect();
    let path = format!("/mesh/task/stats?task={}", names.join(","));
    let counters = format!("/mesh/counters?task={}", names.join(","));
    if args.counters {
        return list_counters(&client.get(&counters).await?, &args.format);
    }
    let (stats, counters): (Vec<TaskStats>, Counters) =
        tokio::try_join!(client.get(&path), client.get(&counters))?;
    let (known, unknown): (Vec<_>, Vec<_>) = stats.into_iter().partition(|s| s.error.is_empty());
    let mut table = Table::new(COLUMNS);
    for task in known {
        let [limit, throttled, throttled_time] = cpu_limit_cells(&task);
        table.values(vec![
            json!(task.name),
            json!(task.node),
            json!(format!("{:.2}%", task.cpu_percent)),
            json!(format!("{} / {}", memory_size(task.memory), memory_size(task.memory_limit))),
            json!(format!("{} / {}", size(task.received_bytes), size(task.sent_bytes))),
            json!(task.pids),
            json!(limit),
            json!(throttled),
            json!(throttled_time),
        ]);
    }
    table.print(&args.format)?;
    for task in &counters.tasks {
        let first = task.counters.iter().find(|it| !it.symptom.is_empty());
        first
            .iter()
            .for_each(|it| warning(format!("{} on {} {}", task.name, task.node, it.symptom)));
    }
    let mut failed = unknown.iter().map(|task| format!("{}: {}", task.name, task.error));
    let Some(last) = failed.next_back() else { return Ok(()) };
    for text in failed {
        print_error(&anyhow::Error::msg(text));
    }
    bail!(last)
}

/// Formats the CPU limit and the throttling. A cell without a value says `unknown`.
fn cpu_limit_cells(task: &TaskStats) -> [String; 3] {
    if task.cpu_limit.is_some_and(|cpus| cpus <= 0.0) {
        return ["none", "-", "-"].map(str::to_owned);
    }
    let cells = [
        task.cpu_limit.map(|cpus| cpus.to_string()),
        task.throttled_percent.map(|percent| format!("{percent:.0}%")),
        task.throttled_time.map(|ns| format!("{:.1}s", ns as f64 / 1e9)),
    ];
    cells.map(|cell| cell.unwrap_or_else(|| "unknown".to_owned()))
}
