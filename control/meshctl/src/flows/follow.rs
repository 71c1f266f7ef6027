//! `meshctl flows --follow`: prints each connection as it is opened.

use anyhow::{Result, bail};
use jiff::{Timestamp, tz::TimeZone};
use mesh_api::{FlowConnection, FlowEvent, FlowPeer, FlowPeerKind};

use super::{coverage, label, peer_name};
use crate::{
    client::Client,
    json_lines,
    output::{
        Format, ObjectFormat, Table, escaped, note, object, print_line, print_lines, warning,
    },
    usage::Usage,
};

pub(super) const FIELDS: &[(&str, &str)] = &[
    ("TIME", "Time"),
    ("NODE", "Node"),
    ("SOURCE", "Source"),
    ("DESTINATION", "Destination"),
    ("PORT", "Port"),
    ("OUTCOME", "Outcome"),
    ("CLIENT", "Client"),
    ("SERVER", "Server"),
    ("FORBIDDEN BY", "ForbiddenBy"),
];
/// The headings of the default table. Addresses appear only in the last column, because with up to
/// 47 characters they would make any other column too wide.
const HEADINGS: [&str; 7] =
    ["TIME", "NODE", "SOURCE", "DESTINATION", "PORT", "OUTCOME", "CONNECTION"];
/// The initial widths of all columns but the last.
const WIDTHS: [usize; 6] = [12, 6, 15, 15, 10, 7];

pub(super) async fn run(client: &Client, query: &str, format: &Format) -> Result<()> {
    match format {
        Format::TableOf(_) => bail!(Usage(
            "--format: a stream cannot be aligned; leave out `table` before the template".into()
        )),
        // Printing an empty table reports unknown fields in the template now, rather than when the
        // first connection arrives.
        Format::Rows(_) => Table::new(FIELDS).print(format)?,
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
    widths: [usize; WIDTHS.len()],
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
                    print_line(self.align(&HEADINGS))?;
                }
            }
            FlowEvent::Connection(connection) if *self.format == Format::Table => {
                print_lines(self.lines(&connection))?;
            }
            FlowEvent::Connection(connection) => {
                let mut table = Table::new(FIELDS);
                table.row(self.fields(&connection, peer_name).into());
                table.print(self.format)?;
            }
            FlowEvent::Lost { node, count } => warning(format!(
                "{count} events of {node} were lost: they came faster than they were read. \
                 `meshctl flows` still counts them"
            )),
            FlowEvent::Uncounted(node) => coverage::uncounted(&[node]).iter().for_each(warning),
        }
        Ok(())
    }

    fn fields(
        &self,
        connection: &FlowConnection,
        peer: fn(&FlowPeer) -> String,
    ) -> [String; FIELDS.len()] {
        let time = connection.time.parse::<Timestamp>().unwrap_or_default();
        [
            time.to_zoned_datetime(self.zone.clone()).strftime("%H:%M:%S.%3f").to_string(),
            connection.node.clone(),
            peer(&connection.source),
            peer(&connection.destination),
            format!("{}/{}", connection.port, connection.protocol),
            connection.outcome.clone(),
            connection.client.to_string(),
            connection.server.to_string(),
            connection.forbidden_by.as_ref().map(label).unwrap_or_default(),
        ]
    }

    /// Returns the lines to print for a connection. That is normally one row. If the row widens a
    /// column, the headings are repeated above it.
    fn lines(&mut self, connection: &FlowConnection) -> Vec<String> {
        let [time, node, from, to, port, outcome, client, server, label] =
            self.fields(connection, without_address);
        let because = if label.is_empty() { "" } else { ", by " };
        let last = format!("{client} -> {server}{because}{label}");
        let before = self.widths;
        let row = self.align(&[&time, &node, &from, &to, &port, &outcome, &last]);
        if self.widths == before { vec![row] } else { vec![self.align(&HEADINGS), row] }
    }

    fn align(&mut self, [cells @ .., last]: &[&str; HEADINGS.len()]) -> String {
        let padded = cells.iter().zip(&mut self.widths).map(|(cell, width)| {
            let cell = escaped(cell);
            *width = cell.chars().count().max(*width);
            format!("{cell:0$}", *width)
        });
        format!("{}   {}", Vec::from_iter(padded).join("   "), escaped(last))
    }
}

fn without_address(peer: &FlowPeer) -> String {
    match peer.kind {
        FlowPeerKind::Outside => "(outside)".to_owned(),
        FlowPeerKind::Node if peer.address.is_some() => format!("{} (node)", peer.name),
        _ => peer_name(peer),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn denied(kind: &str, name: &str, client: &str) -> FlowConnection {
        let connection = json!({
            "Time": "2026-01-01T12:00:00Z", "Node": "w1", "Protocol": "tcp", "Port": 80,
            "Source": {"Kind": kind, "Name": name}, "Client": client,
            "Destination": {"Kind": "service", "Name": "db"}, "Server": "[fd00::5]:80",
            "Outcome": "denied", "ForbiddenBy": {"Workload": "db", "Label": "mesh.allow-from"},
        });
        serde_json::from_value(connection).unwrap()
    }

    #[test]
    fn rows_stay_below_their_headings_and_name_the_label() {
        let mut printer =
            Printer { format: &Format::Table, zone: TimeZone::UTC, widths: WIDTHS, started: true };
        let headings = printer.align(&HEADINGS);
        let address = "2001:db8:1111:2222:3333:4444:5555:6666";
        let client = format!("[{address}]:40000");
        let last = format!("{client} -> [fd00::5]:80, by db's mesh.allow-from");
        let lines = printer.lines(&denied("outside", address, &client));
        assert_eq!((lines.len(), lines[0].find(&last)), (1, headings.find("CONNECTION")));
        let lines =
            printer.lines(&denied("service", "a_name_that_is_wider_than_its_column", &client));
        assert_eq!(lines[1].find(&last).unwrap(), lines[0].find("CONNECTION").unwrap());
    }
}
