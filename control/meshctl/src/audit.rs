//! `meshctl audit`: who changed what, and who was refused.

use anyhow::Result;
use clap::Args;
use jiff::Timestamp;
use mesh_api::Audit;
use mesh_types::audit::{AuditRecord, AuditResult};
use serde_json::{Value, json};

use crate::{
    client::{Client, escape},
    output::{Format, Table, note, warning},
    since::since,
};

#[derive(Debug, Args)]
pub(crate) struct AuditArgs {
    /// Show only objects whose name starts with this prefix, such as a service or stack name
    object: Option<String>,
    /// Show only this user's requests; root on a node's socket is uid:0
    #[arg(short, long)]
    user: Option<String>,
    /// Show only actions that contain these words, such as exec or "service update"
    #[arg(long, value_name = "WORDS")]
    action: Option<String>,
    /// Show only requests with this result
    #[arg(long, value_parser = AuditResult::ALL.map(AuditResult::name))]
    result: Option<String>,
    /// Show only the requests that this node received
    #[arg(long)]
    node: Option<String>,
    /// Show records since this time: a timestamp, or a relative time such as 10m
    #[arg(long, value_parser = since, value_name = "TIME")]
    since: Option<String>,
    /// Show records before this time
    #[arg(long, value_parser = since, value_name = "TIME")]
    until: Option<String>,
    /// Show at most this many of the newest records (up to 10000)
    #[arg(short = 'n', long, default_value_t = 1000, value_name = "COUNT")]
    limit: usize,
    /// Output format: `table`, `json` (one record per line), or a Go template
    #[arg(long, value_name = "FORMAT")]
    format: Option<Format>,
}

const COLUMNS: &[(&str, &str)] = &[
    ("TIME", "Time"),
    ("NODE", "Node"),
    ("USER", "User"),
    ("ACTION", "Action"),
    ("OBJECT", "Object"),
    ("RESULT", "Result"),
    ("NOTE", "Note"),
];
const EXTRA_FIELDS: &[(&str, &str)] =
    &[("STATUS", "Status"), ("REASON", "Reason"), ("DETAILS", "Details")];

pub(crate) async fn run(client: &Client, args: AuditArgs) -> Result<()> {
    let audit: Audit = client.get(&format!("/mesh/audit?{}", query(&args))).await?;
    let format = args.format.unwrap_or(Format::Table);
    let mut table = Table::with_extra(COLUMNS, EXTRA_FIELDS);
    for record in &audit.records {
        table.values(cells(record, &format));
    }
    table.print(&format)?;
    report_gaps(&audit);
    Ok(())
}

fn query(args: &AuditArgs) -> String {
    let filters = [
        ("object", &args.object),
        ("user", &args.user),
        ("action", &args.action),
        ("result", &args.result),
        ("node", &args.node),
        ("since", &args.since),
        ("until", &args.until),
    ];
    let params = filters
        .iter()
        .filter_map(|(key, value)| Some(format!("&{key}={}", escape(value.as_ref()?))));
    format!("limit={}{}", args.limit, params.collect::<String>())
}

fn time(record: &AuditRecord) -> Timestamp {
    Timestamp::from_nanosecond(record.time_nano.into()).unwrap_or_default()
}

fn cells(record: &AuditRecord, format: &Format) -> Vec<Value> {
    let AuditRecord { node, user, action, object, details, result, status, reason, .. } = record;
    let digits = if *format == Format::Table { 0 } else { 9 };
    let time = format!("{:.digits$}", time(record));
    let note = match (result, status) {
        (AuditResult::Refused, _) => reason.clone(),
        (AuditResult::Failed, Some(status)) => format!("status={status}"),
        _ => details
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect::<Vec<_>>()
            .join(" "),
    };
    let texts =
        [&time, node, user, action, object, &result.to_string(), &note].map(|value| json!(value));
    texts.into_iter().chain([json!(status), json!(reason), json!(details)]).collect()
}

/// Reports on standard error which audit records are missing from the output.
fn report_gaps(audit: &Audit) {
    if let Some(oldest) = audit.records.first().filter(|_| audit.more) {
        note(format!("Older records match too: add --until {}", time(oldest)));
    }
    if audit.local_only {
        note("These are this node's records. A manager shows those of all nodes.");
    }
    for missing in &audit.missing {
        warning(format!("the records of {} are missing: {}", missing.node, missing.reason));
    }
    for (node, count) in &audit.unstored {
        warning(format!("{node} could not store {count} of its records: see its log and its disk"));
    }
}
