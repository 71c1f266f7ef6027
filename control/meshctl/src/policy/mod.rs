//! `meshctl policy`: lists, checks and suggests the rules of network policy.

pub(crate) mod suggest;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Args, Subcommand};
use mesh_api::{
    FlowPeerKind, PolicyCheck, PolicyResult, PolicyRule, PolicySuggestion, WorkloadPolicy,
};
use serde::de::DeserializeOwned;

use crate::{
    client::{Client, escape},
    output::{Format, ObjectFormat, Table, fields, object, print_lines},
    since::since,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the rules of each service and attached container
    #[command(visible_alias = "list")]
    Ls(LsArgs),
    /// Check whether the rules allow a connection, without sending a packet
    ///
    /// The exit status is 0 if the connection is allowed or only audited, and 1 if it is denied.
    Check(CheckArgs),
    /// Print rules that allow the observed connections
    ///
    /// With STACK, prints a Compose file to deploy as an additional -c file. Without STACK, prints
    /// commands for the services that belong to no stack. New rules start in audit mode.
    Suggest(SuggestArgs),
}

#[derive(Debug, Args)]
#[command(after_help = fields(&[], &[COLUMNS]))]
pub(crate) struct LsArgs {
    /// Output format: `table`, `json` (one object per workload), a Go template per row, or `table
    /// TEMPLATE`
    #[arg(long, default_value = "table", hide_default_value = true, value_name = "FORMAT")]
    format: Format,
    /// Do not shorten long lists of rules
    #[arg(long)]
    no_trunc: bool,
}

#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    /// Print `json` or a Go template instead of text
    #[arg(long, value_name = "FORMAT")]
    format: Option<ObjectFormat>,
    /// A service, an attached container, a node, an address, or `own-node` (the host that the
    /// other end runs on)
    #[arg(value_name = "CLIENT")]
    from: String,
    /// Like CLIENT, or a DNS name, with the port that the server listens on: db:5432, dns:53/udp.
    /// Without a port, a ping is checked
    #[arg(value_name = "SERVER:PORT")]
    to: String,
}

#[derive(Debug, Args)]
pub(crate) struct SuggestArgs {
    /// Print `json` or a Go template instead of text
    #[arg(long, value_name = "FORMAT")]
    format: Option<ObjectFormat>,
    /// Use the flows since this time: a timestamp, or a relative time such as 24h [default: up to 7
    /// days]
    #[arg(long, value_parser = since, value_name = "TIME")]
    since: Option<String>,
    /// The stack to suggest rules for
    stack: Option<String>,
}

const COLUMNS: &[(&str, &str)] = &[
    ("NAME", "Name"),
    ("MODE", "Mode"),
    ("DIRECTION", "Direction"),
    ("CLOSED BY NETWORK", "ClosedBy"),
    ("RULES", "Rules"),
];
/// Without `--no-trunc`, the table shows this many of a workload's rules for each direction.
const RULES_SHOWN: usize = 8;

pub(crate) async fn run(client: &Client, command: Command) -> Result<ExitCode> {
    match command {
        Command::Ls(args) => list(&get::<Vec<_>>(client, "").await?, &args)?,
        Command::Check(CheckArgs { format, from, to }) => {
            let query = format!("/check?from={}&to={}", escape(&from), escape(&to));
            let response: PolicyCheck = get(client, &query).await?;
            match format {
                Some(format) => object(&response, &format)?,
                None => print_lines(verdict(&response))?,
            }
            if response.result == PolicyResult::Denied {
                return Ok(ExitCode::FAILURE);
            }
        }
        Command::Suggest(SuggestArgs { format, since, stack }) => {
            let (stack, since) = (stack.unwrap_or_default(), since.unwrap_or_default());
            let query = format!("/suggest?stack={}&since={since}", escape(&stack));
            let response: PolicySuggestion = get(client, &query).await?;
            match format {
                Some(format) => object(&response, &format)?,
                None if stack.is_empty() => print_lines(suggest::commands(&response))?,
                None => print_lines(suggest::compose(&response, &stack))?,
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn get<T: DeserializeOwned>(client: &Client, rest: &str) -> Result<T> {
    client.get(&format!("/mesh/policy{rest}")).await
}

fn list(workloads: &[WorkloadPolicy], args: &LsArgs) -> Result<()> {
    if args.format == Format::Json {
        return workloads.iter().try_for_each(|it| object(it, &ObjectFormat::Json));
    }
    let is_short = args.format == Format::Table && !args.no_trunc;
    let limit = if is_short { RULES_SHOWN } else { usize::MAX };
    let mut table = Table::new(COLUMNS);
    workloads.iter().flat_map(|it| rows(it, limit)).for_each(|row| table.row(row));
    table.print(&args.format)
}

/// Returns one row for the inbound rules and one for the outbound rules, or a single row if the
/// workload is unrestricted in both directions.
fn rows(workload: &WorkloadPolicy, limit: usize) -> Vec<Vec<String>> {
    let WorkloadPolicy { name, kind, mode, inbound, outbound, closed_by, .. } = workload;
    let remark = if *kind == FlowPeerKind::Attachment { " (attachment)" } else { "" };
    let row = |direction: &str, rules: Option<&[PolicyRule]>| {
        let (mode, rules) = rules.map_or(("open", String::new()), |it| (mode, cell(it, limit)));
        vec![format!("{name}{remark}"), mode.into(), direction.into(), closed_by.join(", "), rules]
    };
    match (inbound.as_deref(), outbound.as_deref()) {
        (None, None) => vec![row("both", None)],
        (inbound, outbound) => vec![row("from", inbound), row("to", outbound)],
    }
}

fn cell(rules: &[PolicyRule], limit: usize) -> String {
    let is_empty = |rule: &&PolicyRule| rule.selects == Some(0);
    let (listed, rest) = rules.split_at(limit.min(rules.len()));
    let text = |it: &PolicyRule| {
        if is_empty(&it) { format!("{} (selects nothing)", it.rule) } else { it.rule.clone() }
    };
    let listed = listed.iter().map(text).collect::<Vec<_>>().join(", ");
    match (rest.len(), rest.iter().filter(is_empty).count()) {
        _ if rules.is_empty() => "none".to_owned(),
        (0, _) => listed,
        (more, 0) => format!("{listed} and {more} more"),
        (more, empty) => format!("{listed} and {more} more ({empty} selecting nothing)"),
    }
}

fn verdict(response: &PolicyCheck) -> Vec<String> {
    let result = match response.result {
        PolicyResult::Allowed => "allowed",
        PolicyResult::Audited => "audited",
        PolicyResult::Denied => "denied",
    };
    let mut lines = vec![format!("{result}: {} to {}", response.source, response.destination)];
    lines.extend(response.ends.iter().map(|end| format!("  {}", end.reason)));
    lines.extend(response.notes.iter().map(|note| format!("note: {note}")));
    let forbidding = response.ends.iter().filter(|end| end.result != PolicyResult::Allowed);
    lines.extend(forbidding.map(|end| format!("to allow it: {}", end.fix)));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_distinguish_open_from_none_and_flag_rules_that_select_nothing() {
        let render =
            |it: &WorkloadPolicy| Vec::from_iter(rows(it, 2).iter().map(|it| it.join("|")));
        let mut db =
            WorkloadPolicy { name: "db".into(), mode: "audit".into(), ..Default::default() };
        assert_eq!(render(&db), ["db|open|both||"]);
        db.outbound = Some(Vec::new());
        assert_eq!(render(&db), ["db|open|from||", "db|audit|to||none"]);
        let rules = [("a", Some(0)), ("outside", None), ("b", Some(1)), ("c", Some(0))];
        let rules = rules.map(|(rule, selects)| PolicyRule { rule: rule.into(), selects });
        assert_eq!(
            cell(&rules, 2),
            "a (selects nothing), outside and 2 more (1 selecting nothing)"
        );
    }
}
