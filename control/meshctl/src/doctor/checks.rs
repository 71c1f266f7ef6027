//! `meshctl doctor` and `doctor service`: prints the results of the nodes' checks.

use anyhow::{Result, bail};
use clap::Args;
use mesh_api::{Finding, Verdict};
use serde_json::json;

use super::summary::summarize;
use crate::{
    client::{Client, escape},
    output::{Format, Table, print_line},
};

pub(super) const COLUMNS: &[(&str, &str)] = &[
    ("CHECK", "Check"),
    ("RESULT", "Result"),
    ("FROM", "From"),
    ("TO", "To"),
    ("DETAIL", "Detail"),
];
pub(super) const EXTRA_FIELDS: &[(&str, &str)] = &[("SECONDARY", "Secondary")];

#[derive(Debug, Args)]
pub(crate) struct ShowArgs {
    /// Show every check, including those that passed and failures that follow from another failure
    #[arg(short, long)]
    all: bool,
    /// Output format: `table`, `json` (one object per line), a Go template, or `table TEMPLATE`
    #[arg(long, default_value = "table", hide_default_value = true, value_name = "FORMAT")]
    format: Format,
}

impl ShowArgs {
    /// Whether the flags ask for any output other than the summarized table.
    pub(super) fn wants_details(&self) -> bool {
        self.all || self.format != Format::Table
    }
}

#[derive(Debug, Args)]
pub(crate) struct ServiceArgs {
    /// The service's name, alias or id
    service: String,
    /// Probe only from the tasks of this service
    #[arg(long, value_name = "SERVICE")]
    from: Option<String>,
    /// The TCP port to probe [default: the targets of the published ports, or else the ports that
    /// the tasks listen on]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    #[command(flatten)]
    show: ShowArgs,
}

pub(super) async fn cluster(client: &Client, args: &ShowArgs) -> Result<()> {
    show(client.get("/mesh/doctor").await?, args)
}

pub(super) async fn service(client: &Client, args: &ServiceArgs) -> Result<()> {
    if args.service.is_empty() {
        bail!("the service's name is empty");
    }
    let (service, from) = (escape(&args.service), escape(args.from.as_deref().unwrap_or("")));
    let port = args.port.map(|port| port.to_string()).unwrap_or_default();
    let path = format!("/mesh/doctor?service={service}&from={from}&port={port}");
    show(client.get(&path).await?, &args.show)
}

fn show(findings: Vec<Finding>, args: &ShowArgs) -> Result<()> {
    let tried = findings.iter().filter(|it| it.result != Verdict::Skipped).count();
    let failed = findings.iter().filter(|it| it.result == Verdict::Failed).count();
    let (findings, omitted) =
        if args.wants_details() { (findings, None) } else { summarize(&findings) };
    let mut table = Table::with_extra(COLUMNS, EXTRA_FIELDS);
    for Finding { check, from, to, result, detail, secondary, .. } in findings {
        table.values(vec![
            json!(check),
            json!(result),
            json!(from),
            json!(to),
            json!(detail),
            json!(secondary),
        ]);
    }
    table.print(&args.format)?;
    if let Some(omitted) = omitted {
        print_line("")?;
        print_line(omitted)?;
    }
    if failed > 0 {
        bail!("{failed} of {tried} checks failed");
    }
    Ok(())
}
