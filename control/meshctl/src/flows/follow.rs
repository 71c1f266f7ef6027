//! `meshctl flows --follow`: prints single connections as they begin.

use anyhow::{Result, bail};
use jiff::{Timestamp, tz::TimeZone};
use mesh_api::{FlowConnection, FlowEvent};

use super::{coverage, shown};
use crate::{
    Usage,
    client::Client,
    json_lines,
    output::{Format, ObjectFormat, Table, escaped, note, object, print_line, warning},
};

pub(super) const COLUMNS: &[(&str, &str)] = &[
    ("TIME", "Time"),
    ("NODE", "Node"),
    ("SOURCE", "Source"),
    ("DESTINATION", "Destination"),
    ("PORT", "Port"),
    ("OUTCOME", "Outcome"),
    ("CLIENT", "Client"),
    ("SERVER", "Server"),
];
/// The initial widths of the columns. Later rows are unknown, so a column grows when it must.
const WIDTHS: [usize; COLUMNS.len()] = [12, 6, 15, 15, 9, 7, 21, 0];

pub(super) async fn run(client: &Client, query: &str, format: &Format) -> Result<()> {
    match format {
        Format::TableOf(_) => bail!(Usage(
            "--format: a stream cannot be aligned; leave out `table` before the template".into()
        )),
        // This checks the template's fields before the first connection comes.
        Format::Rows(_) => Table::new(COLUMNS).print(format)?,
        Format::Table | Format::Json => {}
    }
    let body = client.stream(&format!("/mesh/flows/follow?{query}")).await?;
    let mut printer = Printer { format, zone: TimeZone::system(), widths: WIDTHS, started: false };
    json_lines::for_each(body, |event| printer.print(event)).await?;
    bail!("the stream of flows ended: the daemon is stopping, or its node is no longer a manager")
}

struct Printer<'a> {
    format: &'a Format,
    zone: TimeZone,
    widths: [usize; COLUMNS.len()],
    started: bool,
}

impl Printer<'_> {
    fn print(&mut self, event: FlowEvent) -> Result<()> {
        match event {
            FlowEvent::Unknown => {}
            event if *self.format == Format::Json => object(&event, &ObjectFormat::Json)?,
            FlowEvent::Following { nodes } if self.started => {
                note(format!("Now also following {}.", nodes.join(", ")));
            }
            FlowEvent::Following { nodes } => {
                self.started = true;
                note(format!("Following new connections on {}.", coverage::nodes(nodes.len())));
                if *self.format == Format::Table {
                    self.row(COLUMNS.iter().map(|(heading, _)| (*heading).to_owned()).collect())?;
                }
            }
            FlowEvent::Connection(connection) => self.row(self.cells(*connection))?,
            FlowEvent::Lost { node, count } => warning(format!(
                "{count} events of {node} were lost: they came faster than they were read. \
                 `meshctl flows` still counts them"
            )),
            FlowEvent::Uncounted(node) => coverage::uncounted(&[node]).iter().for_each(warning),
        }
        Ok(())
    }

    fn cells(&self, connection: FlowConnection) -> Vec<String> {
        let time = connection.time.parse::<Timestamp>().unwrap_or_default();
        vec![
            time.to_zoned(self.zone.clone()).strftime("%H:%M:%S.%3f").to_string(),
            connection.node,
            shown(&connection.source),
            shown(&connection.destination),
            format!("{}/{}", connection.port, connection.protocol),
            connection.outcome,
            connection.client.to_string(),
            connection.server.to_string(),
        ]
    }

    fn row(&mut self, cells: Vec<String>) -> Result<()> {
        if *self.format != Format::Table {
            let mut table = Table::new(COLUMNS);
            table.row(cells);
            return table.print(self.format);
        }
        let padded = cells.iter().zip(&mut self.widths).map(|(cell, width)| {
            let cell = escaped(cell);
            *width = cell.chars().count().max(*width);
            format!("{cell:0$}", *width)
        });
        print_line(Vec::from_iter(padded).join("   ").trim_end())
    }
}
