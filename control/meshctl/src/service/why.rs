//! `meshctl service why`: why each node can or cannot run a service's tasks.

use anyhow::Result;
use clap::Args;
use mesh_api::{NodeFit, Service};
use serde_json::json;

use crate::{
    client::{Client, escape},
    output::{Format, Table, natural_key},
    warnings,
};

#[derive(Debug, Args)]
pub(crate) struct WhyArgs {
    /// Output format: `table`, `json` (one object per line), a Go template, or `table TEMPLATE`
    #[arg(long, default_value = "table", hide_default_value = true, value_name = "FORMAT")]
    format: Format,
    /// Name or id
    service: String,
}

const COLUMNS: &[(&str, &str)] =
    &[("NODE", "Node"), ("TASKS", "Tasks"), ("FITS", "Fits"), ("WHY NOT", "Lacks")];

pub(super) async fn run(client: &Client, args: WhyArgs) -> Result<()> {
    let path = format!("/services/{}?insertDefaults=false", escape(&args.service));
    let service: Service = client.get(&path).await?;
    let path = format!("/mesh/service/{}/why", service.id);
    let mut fits: Vec<NodeFit> = client.get(&path).await?;
    fits.sort_by_key(|fit| natural_key(&fit.name));
    let mut table = Table::with_extra(COLUMNS, &[("NODE ID", "NodeID")]);
    for NodeFit { node_id, name, tasks, lacks } in fits {
        let verdict = if lacks.is_empty() { "yes" } else { "no" };
        table.values(vec![
            json!(name),
            json!(tasks),
            if args.format == Format::Json { json!(lacks.is_empty()) } else { json!(verdict) },
            json!(lacks.join("; ")),
            json!(node_id),
        ]);
    }
    table.print(&args.format)?;
    // Also print the service's warnings. Even with a suitable node, a task may fail there or may
    // have no address yet.
    let service_warnings = warnings::read(client, Some(&service.id)).await?;
    // Prefer a warning's brief text, because the full text tells the user to run this very command.
    warnings::print(service_warnings.into_iter().map(|it| it.brief.unwrap_or(it.text)));
    Ok(())
}
