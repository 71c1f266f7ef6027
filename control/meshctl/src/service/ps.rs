//! `meshctl service ps`.

use std::collections::BTreeMap;

use anyhow::{Result, anyhow};
use clap::Args;
use jiff::Timestamp;
use mesh_api::{Node, Port, Service, Task};

use super::{
    autoscale,
    ports::place_names,
    spec::{image_name, spec_of},
    task_state::{abrupt_stop, preparation},
};
use crate::{
    client::{Client, escape, filter_query, is_missing},
    output::{ListArgs, Table, ago, natural_key, note, print_error, print_line, short, title},
};

#[derive(Debug, Args)]
pub(crate) struct PsArgs {
    #[command(flatten)]
    list: TaskListArgs,
    /// Names or ids
    #[arg(required = true)]
    services: Vec<String>,
}

/// How tasks are listed.
#[derive(Debug, Args)]
pub(crate) struct TaskListArgs {
    #[command(flatten)]
    list: ListArgs,
    /// Print ids of nodes and services instead of their names
    #[arg(long)]
    no_resolve: bool,
}

pub(crate) const COLUMNS: &[(&str, &str)] = &[
    ("ID", "ID"),
    ("NAME", "Name"),
    ("IMAGE", "Image"),
    ("NODE", "Node"),
    ("DESIRED STATE", "DesiredState"),
    ("CURRENT STATE", "CurrentState"),
    ("ERROR", "Error"),
    ("PORTS", "Ports"),
];
pub(crate) const FILTERS: &[&str] =
    &["desired-state", "id", "label", "name", "node", "runtime", "service"];
/// Errors longer than this are truncated unless `--no-trunc` is given.
const ERROR_LEN: usize = 30;

pub(super) async fn run(client: &Client, args: PsArgs) -> Result<()> {
    let mut names = BTreeMap::new();
    let mut warnings = Vec::new();
    let mut decisions = Vec::new();
    let mut failure = None;
    for reference in &args.services {
        let path = format!("/services/{}?insertDefaults=false", escape(reference));
        match client.get::<Service>(&path).await {
            Ok(service) => {
                let name = spec_of(&service)?.name;
                if let Some(status) = &service.autoscale_status {
                    decisions.push(autoscale::describe(&name, status, Timestamp::now()));
                }
                let found = crate::warnings::read(client, Some(&service.id)).await?;
                warnings.extend(found.into_iter().map(|warning| warning.text));
                names.insert(service.id, name);
            }
            Err(err) => {
                print_error(&err);
                failure = Some(match is_missing(&err) {
                    true => anyhow!("no such service: {reference}"),
                    false => anyhow!("cannot read service {reference}"),
                });
            }
        }
    }
    if !names.is_empty() {
        let filters = names.keys().map(|id| format!("service={id}"));
        print(client, &args.list, &names, filters).await?;
    }
    if !args.list.list.ids_only() {
        decisions.iter().for_each(note);
    }
    crate::warnings::print(warnings);
    failure.map_or(Ok(()), Err)
}

/// Lists the tasks of all services on the given nodes.
pub(crate) async fn for_nodes(
    client: &Client,
    args: &TaskListArgs,
    nodes: &[String],
) -> Result<()> {
    let services: Vec<Service> = client.get("/services").await?;
    let names = services
        .into_iter()
        .map(|service| Ok((service.id.clone(), spec_of(&service)?.name)))
        .collect::<Result<BTreeMap<_, _>>>()?;
    print(client, args, &names, nodes.iter().map(|node| format!("node={node}"))).await
}

/// Lists the tasks that match `filter`. `services` supplies the names of their services.
pub(crate) async fn for_services(
    client: &Client,
    args: &TaskListArgs,
    services: &[Service],
    filter: String,
) -> Result<()> {
    let name = |service: &Service| Ok((service.id.clone(), spec_of(service)?.name));
    let names = services.iter().map(name).collect::<Result<BTreeMap<_, _>>>()?;
    print(client, args, &names, std::iter::once(filter)).await
}

async fn print(
    client: &Client,
    args: &TaskListArgs,
    services: &BTreeMap<String, String>,
    filters: impl Iterator<Item = String>,
) -> Result<()> {
    let query = args.list.query(FILTERS, filters)?;
    let tasks: Vec<Task> = client.get(&format!("/tasks?{query}")).await?;
    let nodes: Vec<Node> = if args.no_resolve { Vec::new() } else { client.get("/nodes").await? };
    let nodes: BTreeMap<String, String> =
        nodes.into_iter().map(|node| (node.id, node.description.hostname)).collect();
    let no_names = BTreeMap::new();
    let services = if args.no_resolve { &no_names } else { services };
    let rows = ordered(tasks, services);
    let id = |task: &Task| if args.list.no_trunc { task.id.clone() } else { short(&task.id) };
    if args.list.ids_only() {
        return rows.iter().try_for_each(|(_, task)| print_line(id(task)));
    }
    let now = Timestamp::now();
    let mut table = Table::new(COLUMNS);
    for (name, task) in &rows {
        let image = task.spec.container_spec.as_ref().map_or("", |container| &container.image);
        table.row(vec![
            id(task),
            name.clone(),
            image_name(image),
            nodes.get(&task.node_id).unwrap_or(&task.node_id).clone(),
            title(&task.desired_state),
            state(task, now),
            error(&task.status.err, args.list.no_trunc),
            host_ports(task),
        ]);
    }
    table.print(&args.list.format)
}

/// Formats a task's host ports: `*:8080->80/tcp,127.0.0.1:53->53/udp`.
fn host_ports(task: &Task) -> String {
    let mut items = Vec::new();
    for port in &task.status.port_status.ports {
        let Port { published_port, target_port, protocol, .. } = port;
        let text = |place: &str| format!("{place}:{published_port}->{target_port}/{protocol}");
        items.extend(place_names(port).map(text));
    }
    items.join(",")
}

/// Returns a name for each task whose desired state is running: `web.1`, or the full name if the
/// task has no slot.
pub(crate) async fn running(client: &Client) -> Result<Vec<String>> {
    let filter = filter_query(&["desired-state=running".to_owned()])?;
    let tasks: Vec<Task> = client.get(&format!("/tasks?{filter}")).await?;
    let services: Vec<Service> = client.get("/services").await?;
    let name = |task: &Task| {
        let service = services.iter().find(|service| service.id == task.service_id)?;
        let service = service.spec["Name"].as_str()?;
        Some(match task.slot {
            Some(slot) => format!("{service}.{slot}"),
            None => format!("{service}.{}.{}", task.node_id, task.id),
        })
    };
    Ok(tasks.iter().filter_map(name).collect())
}

/// Formats a task's state: `Running 5 seconds ago`, or
/// `Preparing 5 seconds ago (pulling: 1 of 2 layers, 4MiB of 39MiB)`.
fn state(task: &Task, now: Timestamp) -> String {
    let since = lower(&ago(&task.status.timestamp, now));
    let detail = preparation(task).or_else(|| abrupt_stop(task));
    let activity = detail.map_or(String::new(), |activity| format!(" ({activity})"));
    format!("{} {since} ago{activity}", title(&task.status.state))
}

/// Lowercases the first letter, as in `Running less than a second ago`.
fn lower(text: &str) -> String {
    let mut chars = text.chars();
    chars.next().map(|first| first.to_lowercase().chain(chars).collect()).unwrap_or_default()
}

fn error(err: &str, no_trunc: bool) -> String {
    if err.is_empty() {
        return String::new();
    }
    if no_trunc || err.chars().count() <= ERROR_LEN {
        return format!("\"{err}\"");
    }
    format!("\"{}…\"", err.chars().take(ERROR_LEN - 1).collect::<String>())
}

/// Sorts tasks by service and slot, newest first within a slot. A slot's older tasks are marked
/// with `\_`.
fn ordered(tasks: Vec<Task>, services: &BTreeMap<String, String>) -> Vec<(String, Task)> {
    let place = |task: &Task| {
        let service = services.get(&task.service_id).unwrap_or(&task.service_id);
        let slot = match task.slot {
            Some(slot) => slot.to_string(),
            // A task without a slot is named after its node's id, as in the Docker CLI. The node's
            // name has its own column.
            None => task.node_id.clone(),
        };
        format!("{service}.{slot}")
    };
    let mut rows: Vec<_> = tasks.into_iter().map(|task| (place(&task), task)).collect();
    rows.sort_by(|(a_place, a), (b_place, b)| {
        natural_key(a_place)
            .cmp(&natural_key(b_place))
            .then_with(|| b.created_at.cmp(&a.created_at))
            .then_with(|| a.desired_state.cmp(&b.desired_state))
    });
    let mut last = String::new();
    for (name, _) in &mut rows {
        if *name == last {
            *name = format!(" \\_ {name}");
        } else {
            last.clone_from(name);
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slots_history_follows_its_newest_task() {
        let task = |slot, created: &str| Task {
            service_id: "s".into(),
            slot: Some(slot),
            created_at: created.into(),
            ..Task::default()
        };
        let tasks = vec![task(10, "2"), task(2, "1"), task(2, "3"), task(1, "1")];
        let services = BTreeMap::from([("s".to_owned(), "web".to_owned())]);
        let rows = ordered(tasks, &services);
        let items: Vec<_> = rows.iter().map(|(name, t)| (&name[..], &t.created_at[..])).collect();
        let expected = [("web.1", "1"), ("web.2", "3"), (" \\_ web.2", "1"), ("web.10", "2")];
        assert_eq!(items, expected);
    }

    #[test]
    fn errors_are_quoted_and_cut() {
        assert_eq!(error("", false), "");
        assert_eq!(error("task: non-zero exit (3)", false), "\"task: non-zero exit (3)\"");
        let long = "no suitable node (no node is ready)";
        assert_eq!(error(long, false), "\"no suitable node (no node is …\"");
        assert_eq!(error(long, true), format!("\"{long}\""));
    }
}
