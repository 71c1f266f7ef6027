//! `meshctl flows`: who talks to whom.

pub(crate) mod coverage;
mod follow;

use anyhow::Result;
use clap::Args;
use jiff::Timestamp;
use mesh_api::{Flow, FlowPeer, FlowPeerKind, FlowViolation, Flows};
use serde_json::json;

pub(crate) use self::coverage::uncounted;
use crate::{
    client::{Client, escape},
    output::{Format, ObjectFormat, Table, ago, fields, note, object, warning},
    since::since,
};

#[derive(Debug, Args)]
#[command(after_help = template_help())]
pub(crate) struct FlowsArgs {
    /// Show only connections that rules denied, or would deny without audit mode
    #[arg(long)]
    denied: bool,
    /// Stream each new connection instead of showing totals
    #[arg(short, long, conflicts_with = "since")]
    follow: bool,
    /// Output format: `table`, `json` (one object; with --follow, one per line), a Go template per
    /// row, or `table TEMPLATE`
    #[arg(long, default_value = "table", hide_default_value = true, value_name = "FORMAT")]
    format: Format,
    /// Count only connections since this time: a timestamp, or a relative time such as 10m
    /// [default: up to 7 days]
    #[arg(long, value_parser = since, value_name = "TIME")]
    since: Option<String>,
    /// Show only connections from and to this service or attachment
    service: Option<String>,
}

const FIELDS: &[(&str, &str)] = &[
    ("SOURCE", "Source"),
    ("DESTINATION", "Destination"),
    ("PORT", "Port"),
    ("CONNECTIONS", "Connections"),
    ("REFUSED", "Refused"),
    ("DENIED", "Denied"),
    ("AUDITED", "Audited"),
    ("NEW/S", "Rate"),
    ("LAST SEEN", "LastSeen"),
    ("FORBIDDEN BY", "ForbiddenBy"),
    ("LAST FORBIDDEN", "LastForbidden"),
    ("SOURCE STACK", "SourceStack"),
    ("DESTINATION STACK", "DestinationStack"),
];
/// The default table shows only the first `COLUMNS` entries of `FIELDS`.
const COLUMNS: usize = 9;
/// The default table of `--denied`.
const DENIED_TABLE: &str = "table {{.Source}}\t{{.Destination}}\t{{.Port}}\t{{.Denied}}\t\
    {{.Audited}}\t{{.LastForbidden}}\t{{.ForbiddenBy}}";

fn template_help() -> String {
    let followed: Vec<_> = follow::FIELDS.iter().map(|(_, key)| format!(".{key}")).collect();
    format!("{}\nWith --follow: {}", fields(&[], &[FIELDS]), followed.join(" "))
}

pub(crate) async fn run(client: &Client, args: FlowsArgs) -> Result<()> {
    let service = escape(args.service.as_deref().unwrap_or_default());
    let query = format!("service={service}&denied={}", args.denied);
    if args.follow {
        follow::run(client, &query, &args.format).await
    } else {
        list(client, &query, &args).await
    }
}

async fn list(client: &Client, query: &str, args: &FlowsArgs) -> Result<()> {
    let since = args.since.as_deref().unwrap_or_default();
    let report: Flows = client.get(&format!("/mesh/flows?{query}&since={since}")).await?;
    if args.format == Format::Json {
        return object(&report, &ObjectFormat::Json);
    }
    let (columns, more) = FIELDS.split_at(COLUMNS);
    let (mut table, now) = (Table::with_extra(columns, more), Timestamp::now());
    let age = |time: &str| format!("{} ago", ago(time, now));
    for flow in &report.flows {
        let latest =
            flow.forbidden_by.iter().max_by_key(|it| it.last_seen.parse::<Timestamp>().ok());
        table.values(vec![
            json!(peer_name(&flow.source)),
            json!(peer_name(&flow.destination)),
            json!(port(flow)),
            json!(flow.connections),
            json!(flow.refused),
            json!(flow.denied),
            json!(flow.audited),
            json!(flow.rate),
            json!(age(&flow.last_seen)),
            json!(Vec::from_iter(flow.forbidden_by.iter().map(label)).join(", ")),
            json!(latest.map(|it| age(&it.last_seen)).unwrap_or_default()),
            json!(flow.source.stack),
            json!(flow.destination.stack),
        ]);
    }
    match &args.format {
        Format::Table if args.denied => {
            table.print(&DENIED_TABLE.parse::<Format>().map_err(anyhow::Error::msg)?)?
        }
        format => table.print(format)?,
    }
    if args.format == Format::Table || report.empty.is_some() {
        note(coverage::summary(&report, args.service.as_deref(), args.denied));
    }
    coverage::warnings(&report).iter().for_each(warning);
    Ok(())
}

/// Formats a flow's port, as in `80/tcp`.
pub(crate) fn port(flow: &Flow) -> String {
    let port = flow.port.map_or("other".to_owned(), |port| port.to_string());
    format!("{port}/{}", flow.protocol)
}

/// Formats the label that forbids a connection, as in `db's mesh.allow-from`.
pub(crate) fn label(violation: &FlowViolation) -> String {
    let FlowViolation { workload, label, audit, .. } = violation;
    let owner = if workload.is_empty() { "(unknown)" } else { workload };
    format!("{owner}'s {label}{}", if *audit { " (audit)" } else { "" })
}

/// Formats a flow's source or destination. Anything other than a service or an address gets a
/// remark in parentheses.
pub(crate) fn peer_name(peer: &FlowPeer) -> String {
    let name = &peer.name;
    match peer.kind {
        _ if peer.removed => format!("{name} (removed)"),
        FlowPeerKind::Outside if name.is_empty() => "(other addresses)".to_owned(),
        FlowPeerKind::Unknown if name.is_empty() => "(unknown)".to_owned(),
        FlowPeerKind::Service | FlowPeerKind::Outside | FlowPeerKind::Unknown => name.clone(),
        FlowPeerKind::Attachment => format!("{name} (attachment)"),
        FlowPeerKind::Node => match peer.address {
            Some(address) => format!("{name} (node, {address})"),
            None => format!("{name} (own node)"),
        },
    }
}
