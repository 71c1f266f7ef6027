//! `meshctl service lb`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::Result;
use clap::Args;
use mesh_api::{Answers, Outcomes, OutcomesReport, ServiceBalancing};
use serde::Serialize;
use serde_json::{Value, json};

use super::balance::format_affinity;
use crate::{
    client::{Client, escape},
    flows::uncounted,
    output::{Format, ObjectFormat, Table, fields, object, print_lines, warning},
};

#[derive(Debug, Args)]
#[command(after_help = fields(&[], &[COLUMNS, OUTCOME_COLUMNS, EXTRA_FIELDS]))]
pub(crate) struct LbArgs {
    /// Output format: `table`, `json` (one object), a Go template per backend, or `table TEMPLATE`
    #[arg(long, default_value = "table", hide_default_value = true, value_name = "FORMAT")]
    format: Format,
    /// Name or id
    service: String,
}

const COLUMNS: &[(&str, &str)] = &[
    ("BACKEND", "Name"),
    ("NODE", "Node"),
    ("ADDRESS", "Address"),
    ("STATE", "State"),
    ("WEIGHT", "Weight"),
    ("FLOWS", "Flows"),
    ("NEW/S", "Rate"),
    ("TOTAL", "Total"),
];
const EXTRA_FIELDS: &[(&str, &str)] = &[("ID", "ID"), ("KIND", "Kind"), ("ALGORITHM", "Algorithm")];

/// The further columns of a service that has a canary, or ejects failing backends.
pub(super) const OUTCOME_COLUMNS: &[(&str, &str)] = &[
    ("CONNECTIONS", "Connections"),
    ("REFUSED", "Refused"),
    ("RESET", "Reset"),
    ("UNANSWERED", "Unanswered"),
    ("HANDSHAKE", "Handshake"),
    ("REQUESTS", "Requests"),
    ("SILENT", "Silent"),
    ("5XX", "ServerErrors"),
    ("DELAY", "Delay"),
];

pub(super) fn outcome_cells(it: &Outcomes, answers: Answers) -> [Value; 9] {
    let time = |ns: u64| if ns == 0 { json!("-") } else { json!(crate::paths::micros(ns / 1000)) };
    [
        json!(it.connections),
        json!(it.refused),
        json!(it.reset),
        json!(it.unanswered),
        time(it.handshake),
        json!(answers.requests),
        json!(answers.silent),
        json!(answers.server_errors),
        time(answers.delay),
    ]
}

#[derive(Serialize)]
struct WithOutcomes<'a> {
    #[serde(flatten)]
    balancing: &'a ServiceBalancing,
    #[serde(rename = "Outcomes", skip_serializing_if = "<[_]>::is_empty")]
    outcomes: &'a [mesh_api::BackendOutcomes],
    #[serde(rename = "Answers", skip_serializing_if = "BTreeMap::is_empty")]
    answers: &'a BTreeMap<String, Answers>,
}

pub(super) async fn run(client: &Client, args: LbArgs) -> Result<()> {
    let path = format!("/mesh/service/{}/lb", escape(&args.service));
    let balancing: ServiceBalancing = client.get(&path).await?;
    let path = format!("/mesh/service/{}/outcomes", balancing.service_id);
    let report: OutcomesReport = client.get(&path).await?;
    let outcomes = &report.outcomes.backends;
    let answers = &report.answers.backends;
    match args.format {
        Format::Json => {
            let all = WithOutcomes { balancing: &balancing, outcomes, answers };
            return object(&all, &ObjectFormat::Json);
        }
        Format::Table => print_lines(heading(&balancing))?,
        Format::Rows(_) | Format::TableOf(_) => {}
    }
    let all = [COLUMNS, OUTCOME_COLUMNS, EXTRA_FIELDS].concat();
    let (shown, extra) =
        all.split_at(COLUMNS.len() + if outcomes.is_empty() { 0 } else { OUTCOME_COLUMNS.len() });
    let (mut table, mut ejected) = (Table::with_extra(shown, extra), Vec::new());
    for backend in &balancing.backends {
        let own = outcomes.iter().find(|it| it.id == backend.id).cloned().unwrap_or_default();
        let state = match &*backend.state {
            "active" if !own.ejected_by.is_empty() => {
                ejected.push(format!(
                    "{} is ejected by {}",
                    backend.name,
                    own.ejected_by.join(", ")
                ));
                "ejected"
            }
            "active" if own.canary => "canary",
            state => state,
        };
        let mut cells = vec![
            json!(backend.name),
            json!(backend.node),
            json!(backend.addresses.join(", ")),
            json!(state),
            json!(backend.weight),
            json!(backend.flows),
            json!(backend.rate),
            json!(backend.total),
        ];
        let own_answers = answers.get(&backend.id).copied().unwrap_or_default();
        cells.extend(outcome_cells(&own.outcomes, own_answers));
        cells.extend([json!(backend.id), json!(backend.kind), json!(balancing.algorithm)]);
        table.values(cells);
    }
    table.print(&args.format)?;
    ejected.iter().for_each(warning);
    warnings(&balancing).iter().for_each(warning);
    Ok(())
}

/// Returns the lines that are printed above the table of backends.
fn heading(balancing: &ServiceBalancing) -> Vec<String> {
    let mut lines = vec![format!("Algorithm: {}", balancing.algorithm)];
    if !balancing.affinity.is_empty() {
        let timeout = Duration::from_nanos(balancing.affinity_timeout);
        lines.push(format!("Affinity:  {}", format_affinity(&balancing.affinity, timeout)));
    }
    if !balancing.prefer.is_empty() {
        lines.push(format!("Prefer:    {}", balancing.prefer));
    }
    lines.push(String::new());
    lines
}

/// Returns the daemon's warnings, plus warnings about unreachable backends and about nodes whose
/// flows are not counted.
fn warnings(balancing: &ServiceBalancing) -> Vec<String> {
    let mut messages = balancing.warnings.clone();
    let mut unreachable: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for backend in &balancing.backends {
        for from in &backend.unreachable_from {
            unreachable.entry(&backend.node).or_default().insert(from);
        }
    }
    for (node, from) in unreachable {
        let from = Vec::from_iter(from).join(", ");
        messages.push(format!("the backends on {node} cannot be reached from {from}"));
    }
    messages.extend(uncounted(&balancing.uncounted));
    messages
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_gets_one_warning() {
        let backend = |from: &[&str]| json!({"Node": "w1", "UnreachableFrom": from});
        let balancing = json!({
            "Backends": [backend(&["m1", "w2"]), backend(&["m1"]), {"Node": "w2"}],
            "Uncounted": [
                {"Node": "w4", "Reason": "node w4 is down"},
            ],
        });
        assert_eq!(
            warnings(&serde_json::from_value(balancing).unwrap()),
            [
                "the backends on w1 cannot be reached from m1, w2",
                "the flows of w4 are not counted: node w4 is down",
            ]
        );
    }
}
