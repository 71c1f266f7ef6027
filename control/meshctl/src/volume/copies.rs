//! `volume ls --cluster`: lists the volumes of all nodes, and what each copy is for.

use anyhow::{Result, bail};
use jiff::Timestamp;
use mesh_api::{VolumeCopies, VolumeCopy};

use crate::{
    client::{Client, escape},
    flags::key_values,
    output::{ListArgs, Table, ago, natural_key, print_lines, warning},
    usage::Usage,
};

pub(super) const COLUMNS: &[(&str, &str)] = &[
    ("VOLUME NAME", "Name"),
    ("NODE", "Node"),
    ("STATE", "State"),
    ("SERVICES", "Services"),
    ("LAST USED", "LastUsed"),
];
pub(super) const EXTRA_FIELDS: &[(&str, &str)] = &[("NODE ID", "NodeID"), ("LABELS", "Labels")];
pub(super) const FILTERS: &[&str] = &["label", "name", "node", "service", "state"];
const STATES: [&str; 4] = ["in use", "home", "unused", "undecided"];

/// Fetches the copies of one node, or of all.
pub(super) async fn fetch(client: &Client, node: Option<&str>) -> Result<VolumeCopies> {
    let query = node.map(|node| format!("?node={}", escape(node))).unwrap_or_default();
    client.get(&format!("/mesh/volumes{query}")).await
}

pub(super) async fn list(client: &Client, args: ListArgs) -> Result<()> {
    // The daemon does not filter this list, so the query only checks the keys.
    args.query(FILTERS, std::iter::empty())?;
    let filters: Vec<_> = key_values(&args.filter).collect();
    for (key, value) in &filters {
        if key == "state" && !STATES.contains(&value.as_str()) {
            bail!(Usage(format!("there is no state `{value}`; available: {}", STATES.join(", "))));
        }
    }

    let VolumeCopies { mut copies, uncounted, .. } = fetch(client, None).await?;
    copies.retain(|copy| is_selected(copy, &filters));
    copies.sort_by_cached_key(|copy| {
        (natural_key(&copy.name), copy.name.clone(), natural_key(&copy.node))
    });

    if args.ids_only() {
        copies.dedup_by(|one, other| one.name == other.name);
        print_lines(copies.iter().map(|copy| &copy.name))?;
    } else {
        table(copies).print(&args.format)?;
    }

    for node in uncounted {
        warning(format!("node {} may have more volumes: {}", node.node, node.reason));
    }
    Ok(())
}

fn table(copies: Vec<VolumeCopy>) -> Table {
    let mut table = Table::with_extra(COLUMNS, EXTRA_FIELDS);
    for copy in copies {
        let state = states(&copy).join(", ");
        let services = copy.services.join(",");
        let labels: Vec<_> = copy.labels.iter().map(|(k, v)| format!("{k}={v}")).collect();
        let last_used = match &copy.last_used {
            _ if copy.in_use => "now".to_owned(),
            Some(time) => format!("{} ago", ago(time, Timestamp::now())),
            None => String::new(),
        };

        let cells =
            [copy.name, copy.node, state, services, last_used, copy.node_id, labels.join(",")];
        table.labelled(cells.map(Into::into).into(), &copy.labels);
    }
    table
}

fn states(copy: &VolumeCopy) -> Vec<&'static str> {
    let mut states = Vec::new();
    if copy.in_use {
        states.push("in use");
    } else if copy.home {
        states.push("home");
    }

    if copy.undecided {
        states.push("undecided");
    } else if states.is_empty() {
        states.push("unused");
    }
    states
}

/// As in other lists, every label must match, and one value of each other key.
fn is_selected(copy: &VolumeCopy, filters: &[(String, String)]) -> bool {
    filters.iter().all(|(key, value)| {
        if key == "label" {
            return matches(copy, key, value);
        }
        filters.iter().any(|(other, value)| other == key && matches(copy, key, value))
    })
}

fn matches(copy: &VolumeCopy, key: &str, value: &str) -> bool {
    match key.trim() {
        "name" => copy.name.contains(value),
        "node" => copy.node == value || copy.node_id == value,
        "service" => copy.services.iter().any(|service| service == value),
        "state" => states(copy).contains(&value),
        _ => match value.split_once('=') {
            Some((label, wanted)) => copy.labels.get(label).is_some_and(|found| found == wanted),
            None => copy.labels.contains_key(value),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_select_copies_and_an_undecided_one_is_never_unused() {
        let mut copy = VolumeCopy::default();
        copy.name = "shop_rows".into();
        copy.node = "w1".into();
        copy.labels.insert("tier".to_owned(), "db".to_owned());
        copy.undecided = true;

        for (flags, expected) in [
            ("name=rows label=tier=db state=undecided", true),
            ("node=w2 node=w1", true),
            ("name=rows node=w2", false),
            ("label=tier label=other", false),
            ("state=unused", false),
        ] {
            let flags: Vec<_> = flags.split(' ').map(str::to_owned).collect();
            let filters: Vec<_> = key_values(&flags).collect();
            assert_eq!(is_selected(&copy, &filters), expected, "{flags:?}");
        }
    }
}
