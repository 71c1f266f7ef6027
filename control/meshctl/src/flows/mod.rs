//! `meshctl flows`: who talks to whom.

pub(crate) mod coverage;
mod follow;

use anyhow::{Result, anyhow};
use clap::Args;
use jiff::Timestamp;
use mesh_api::{ErrorCause, Flow, FlowPeer, FlowPeerKind, Flows};
use serde_json::json;

pub(crate) use self::coverage::uncounted;
use crate::{
    client::{Client, cause_of, escape},
    output::{Format, ObjectFormat, Table, ago, fields, note, object, warning},
    since::since,
};

#[derive(Debug, Args)]
#[command(after_help = template_help())]
pub(crate) struct FlowsArgs {
    /// Stream single connections as they begin, instead of showing sums
    #[arg(short, long, conflicts_with = "since")]
    follow: bool,
    /// `table`, `json` (one object; with --follow, one per line), a Go template per row, or `table
    /// TEMPLATE`
    #[arg(long, default_value = "table", hide_default_value = true, value_name = "FORMAT")]
    format: Format,
    /// Count only from this time on, or for a duration like 10m; otherwise for up to 7 days
    #[arg(long, value_parser = since, value_name = "TIME")]
    since: Option<String>,
    /// Show only connections from and to this service or attachment
    service: Option<String>,
}

const COLUMNS: &[(&str, &str)] = &[
    ("SOURCE", "Source"),
    ("DESTINATION", "Destination"),
    ("PORT", "Port"),
    ("CONNECTIONS", "Connections"),
    ("REFUSED", "Refused"),
    ("NEW/S", "Rate"),
    ("LAST SEEN", "LastSeen"),
];
const MORE: &[(&str, &str)] =
    &[("SOURCE STACK", "SourceStack"), ("DESTINATION STACK", "DestinationStack")];

fn template_help() -> String {
    let followed: Vec<_> = follow::COLUMNS.iter().map(|(_, key)| format!(".{key}")).collect();
    format!("{}\nWith --follow: {}", fields(&[], &[COLUMNS, MORE]), followed.join(" "))
}

pub(crate) async fn run(client: &Client, args: FlowsArgs) -> Result<()> {
    let query = format!("service={}", escape(args.service.as_deref().unwrap_or_default()));
    let done = match args.follow {
        true => follow::run(client, &query, &args.format).await,
        false => list(client, &query, &args).await,
    };
    done.map_err(explain_old_daemon)
}

/// Replaces the error of a daemon that has no route for flows.
pub(crate) fn explain_old_daemon(err: anyhow::Error) -> anyhow::Error {
    match cause_of(&err) {
        Some(ErrorCause::UnknownRoute) => {
            anyhow!("this daemon is too old to show flows: upgrade it, or ask another manager")
        }
        _ => err,
    }
}

async fn list(client: &Client, query: &str, args: &FlowsArgs) -> Result<()> {
    let since = args.since.as_deref().unwrap_or_default();
    let answer: Flows = client.get(&format!("/mesh/flows?{query}&since={since}")).await?;
    if args.format == Format::Json {
        return object(&answer, &ObjectFormat::Json);
    }
    let (mut table, now) = (Table::with_more(COLUMNS, MORE), Timestamp::now());
    for flow in &answer.flows {
        table.values(vec![
            json!(shown(&flow.source)),
            json!(shown(&flow.destination)),
            json!(port(flow)),
            json!(flow.connections),
            json!(flow.refused),
            json!(flow.rate),
            json!(format!("{} ago", ago(&flow.last_seen, now))),
            json!(flow.source.stack),
            json!(flow.destination.stack),
        ]);
    }
    table.print(&args.format)?;
    if args.format == Format::Table || answer.empty.is_some() {
        note(coverage::summary(&answer, args.service.as_deref()));
    }
    coverage::warnings(&answer).iter().for_each(warning);
    Ok(())
}

/// Formats a flow's port, as in `80/tcp`.
pub(crate) fn port(flow: &Flow) -> String {
    let port = flow.port.map_or("other".to_owned(), |port| port.to_string());
    format!("{port}/{}", flow.protocol)
}

/// Formats a peer. Only services and addresses appear without a remark in parentheses.
pub(crate) fn shown(peer: &FlowPeer) -> String {
    let name = &peer.name;
    match peer.kind {
        _ if peer.removed => format!("{name} (removed)"),
        FlowPeerKind::Outside if name.is_empty() => "(other addresses)".to_owned(),
        FlowPeerKind::Unknown if name.is_empty() => "(unknown)".to_owned(),
        FlowPeerKind::Service | FlowPeerKind::Outside | FlowPeerKind::Unknown => name.clone(),
        FlowPeerKind::Attachment => format!("{name} (attachment)"),
        FlowPeerKind::Node => format!("{name} (node)"),
    }
}
