//! `meshctl service lb`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use clap::Args;
use mesh_api::ServiceBalancing;
use serde_json::json;

use crate::{
    client::{Client, escape},
    output::{Format, ObjectFormat, Table, fields, object, say_lines, warning},
};

#[derive(Debug, Args)]
#[command(after_help = fields(&[], &[COLUMNS, MORE]))]
pub(crate) struct LbArgs {
    /// `table`, `json` (one object), a Go template per backend, or `table TEMPLATE`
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
const MORE: &[(&str, &str)] = &[("ID", "ID"), ("KIND", "Kind"), ("ALGORITHM", "Algorithm")];

pub(super) async fn run(client: &Client, args: LbArgs) -> Result<()> {
    let path = format!("/mesh/service/{}/lb", escape(&args.service));
    let told: ServiceBalancing = client.get(&path).await?;
    match args.format {
        Format::Json => return object(&told, &ObjectFormat::Json),
        Format::Table => say_lines([&format!("Algorithm: {}", told.algorithm), ""])?,
        Format::Rows(_) | Format::TableOf(_) => {}
    }
    let mut table = Table::with_more(COLUMNS, MORE);
    for backend in &told.backends {
        table.values(vec![
            json!(backend.name),
            json!(backend.node),
            json!(backend.addresses.join(", ")),
            json!(backend.state),
            json!(backend.weight),
            json!(backend.flows),
            json!(backend.rate),
            json!(backend.total),
            json!(backend.id),
            json!(backend.kind),
            json!(told.algorithm),
        ]);
    }
    table.print(&args.format)?;
    warnings(&told).iter().for_each(warning);
    Ok(())
}

/// What the table cannot say.
fn warnings(told: &ServiceBalancing) -> Vec<String> {
    let mut said = told.warnings.clone();
    let mut missed: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for backend in &told.backends {
        for from in &backend.unreachable_from {
            missed.entry(&backend.node).or_default().insert(from);
        }
    }
    for (node, from) in missed {
        let from = Vec::from_iter(from).join(", ");
        said.push(format!("the backends on {node} cannot be reached from {from}"));
    }
    let (old, silent): (Vec<_>, Vec<_>) = told.uncounted.iter().partition(|node| node.too_old);
    for node in silent {
        said.push(format!("the flows of {} are not counted: {}", node.node, node.reason));
    }
    if !old.is_empty() {
        let old = old.iter().map(|node| &*node.node).collect::<Vec<_>>().join(", ");
        said.push(format!("the flows of {old} are not counted: meshd is too old there"));
    }
    said
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_missing_is_said_once_for_each_node() {
        let backend = |from: &[&str]| json!({"Node": "w1", "UnreachableFrom": from});
        let told = json!({
            "Backends": [backend(&["m1", "w2"]), backend(&["m1"]), {"Node": "w2"}],
            "Uncounted": [
                {"Node": "w3", "TooOld": true},
                {"Node": "w4", "Reason": "node w4 is down"},
                {"Node": "w5", "TooOld": true},
            ],
        });
        assert_eq!(
            warnings(&serde_json::from_value(told).unwrap()),
            [
                "the backends on w1 cannot be reached from m1, w2",
                "the flows of w4 are not counted: node w4 is down",
                "the flows of w3, w5 are not counted: meshd is too old there",
            ]
        );
    }
}
