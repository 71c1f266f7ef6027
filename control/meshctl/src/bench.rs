//! `meshctl network bench`: measures the paths between two nodes, and prints what limits them.

use anyhow::{Result, ensure};
use clap::Args;
use http::Method;
use mesh_api::{BenchEvent, BenchPath};
use serde_json::{Value, json};

use crate::{
    client::{Body, Client, escape},
    flags, json_lines,
    output::{Format, Table, note, print_line},
    paths::micros,
};

pub(crate) const COLUMNS: &[(&str, &str)] = &[
    ("PATH", "Path"),
    ("LIMIT", "Limit"),
    ("ROUND TRIP", "RoundTrip"),
    ("1 FLOW", "OneFlow"),
    ("8 FLOWS", "ManyFlows"),
    ("SMALL PACKETS", "SmallPackets"),
    ("CPU", "CPU"),
];
pub(crate) const EXTRA_FIELDS: &[(&str, &str)] = &[
    ("FROM", "From"),
    ("TO", "To"),
    ("ERROR", "Error"),
    ("LIMITS", "Limits"),
    ("ROUND TRIP MICROS", "RoundTripMicros"),
    ("1 FLOW BITS", "OneFlowBits"),
    ("8 FLOWS BITS", "ManyFlowsBits"),
    ("PACKETS", "Packets"),
    ("MSS", "MSS"),
    ("CPU PERCENT", "CPUPercent"),
];

#[derive(Debug, Args)]
pub(crate) struct BenchArgs {
    /// The node that sends [default: this node]
    #[arg(requires = "to", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    from: Option<String>,
    /// The node that receives [default: the first other node that is up]
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    to: Option<String>,
    /// How long each of the 12 tests runs, from 100ms to 10s
    #[arg(long, default_value = "2s", value_name = "DURATION")]
    #[arg(value_parser = |text: &str| flags::duration(text).map(|_| text.to_owned()))]
    duration: String,
    /// The receiver's TCP and UDP port for the test without mesh [default: a free one]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Output format: `table`, `json` (one object per line), a Go template, or `table TEMPLATE`
    #[arg(long, default_value = "table", hide_default_value = true, value_name = "FORMAT")]
    format: Format,
}

pub(crate) async fn run(client: &Client, args: BenchArgs) -> Result<()> {
    let mut table = Table::with_extra(COLUMNS, EXTRA_FIELDS);
    table.check(&args.format)?;
    let [from, to] = [&args.from, &args.to].map(|node| escape(node.as_deref().unwrap_or("")));
    let port = args.port.map(|port| port.to_string()).unwrap_or_default();
    let duration = escape(&args.duration);
    let path = format!("/mesh/networks/bench?from={from}&to={to}&duration={duration}&port={port}");
    let body = client.transfer(Method::POST, &path, Body::default()).await?;
    let (mut rows, mut is_done) = (Vec::new(), false);
    json_lines::for_each(body, |event| {
        match event {
            BenchEvent::Progress(test) => note(format!("measuring {test}")),
            BenchEvent::Path(row) => rows.push(row),
            BenchEvent::Done {} => is_done = true,
            _ => {}
        }
        Ok(())
    })
    .await?;
    ensure!(is_done, "the daemon ended the benchmark early: see its log, and try again");
    rows.iter().for_each(|row| table.values(cells(row)));
    table.print(&args.format)?;
    if args.format == Format::Table {
        print_line("")?;
        explanations(&rows).iter().try_for_each(print_line)?;
    }
    let failed = rows.iter().filter(|row| !row.error.is_empty()).count();
    ensure!(failed == 0, "{failed} of {} paths could not be measured", rows.len());
    Ok(())
}

fn cells(row: &BenchPath) -> Vec<Value> {
    let mut kinds = Vec::from_iter(row.limits.iter().map(|limit| limit.kind.as_str()));
    kinds.dedup();
    let is_measured = row.error.is_empty();
    let limit = if is_measured { kinds.join(", ") } else { "failed".to_owned() };
    let figures = [
        micros(row.round_trip_micros),
        rate(row.one_flow_bits, "bit/s"),
        rate(row.many_flows_bits, "bit/s"),
        rate(row.packets, "pps"),
        format!("{}% / {}%", row.cpu_percent[0], row.cpu_percent[1]),
    ];
    let mut cells = vec![json!(row.path), json!(limit)];
    cells.extend(figures.map(|text| json!(if is_measured { &text } else { "" })));
    // The extra fields are those of the API, under the same names.
    let fields = json!(row);
    cells.extend(EXTRA_FIELDS.iter().map(|(_, name)| fields[name].clone()));
    cells
}

/// Formats a rate in powers of 1000.
fn rate(value: u64, unit: &str) -> String {
    let prefixes = [(1e9, "G"), (1e6, "M"), (1e3, "k")];
    match prefixes.into_iter().find(|(size, _)| value as f64 >= *size) {
        Some((size, prefix)) => format!("{:.1} {prefix}{unit}", value as f64 / size),
        None => format!("{value} {unit}"),
    }
}

/// Lists each error and limit once, with the paths that have it. Errors come first.
fn explanations(rows: &[BenchPath]) -> Vec<String> {
    let errors = rows.iter().filter(|row| !row.error.is_empty()).map(|row| (row, &row.error));
    let limits = rows.iter().flat_map(|row| row.limits.iter().map(move |it| (row, &it.detail)));
    let mut lines: Vec<(Vec<&str>, &String)> = Vec::new();
    for (row, text) in errors.chain(limits) {
        match lines.iter_mut().find(|(_, known)| *known == text) {
            Some((paths, _)) => paths.push(&row.path),
            None => lines.push((vec![&row.path], text)),
        }
    }
    lines.into_iter().map(|(paths, text)| format!("{}: {text}", paths.join(", "))).collect()
}

#[cfg(test)]
mod tests {
    use mesh_api::BenchLimit;

    use super::*;

    #[test]
    fn errors_come_first_and_a_shared_limit_is_explained_once() {
        let mut rows = ["encrypted", "clear", "host"].map(|path| BenchPath::new(path, "m1", "w1"));
        for row in &mut rows[..2] {
            row.limits.push(BenchLimit::new("offload", "GRO is off".to_owned()));
            row.one_flow_bits = 9_410_000_000;
        }
        rows[2].error = "no answer".to_owned();
        assert_eq!(explanations(&rows), ["host: no answer", "encrypted, clear: GRO is off"]);
        assert_eq!(cells(&rows[0])[1..4], ["offload", "0us", "9.4 Gbit/s"]);
        assert_eq!(cells(&rows[2])[1..4], ["failed", "", ""]);
        assert!(!cells(&rows[0]).contains(&Value::Null));
    }
}
