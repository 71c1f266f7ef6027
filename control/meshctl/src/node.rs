//! `meshctl node`.

mod addresses;

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use mesh_api::{Info, NatInfo, Node, NodeStats, TlsInfo};
use serde_json::{Value, json};

use crate::{
    client::{Client, escape},
    flags::key_values,
    inspect::inspect_all,
    output::{
        self, Format, InspectFormat, Layout, ListArgs, Table, fields, for_each, natural_key,
        objects, print_line, title,
    },
    role::{self, Role},
    service::ps::{self, TaskListArgs},
    swarm::Availability,
    usage::Usage,
    volume::departure,
    warnings,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List nodes
    #[command(alias = "list", after_help = fields(FILTERS, &[COLUMNS]))]
    Ls(ListArgs),
    /// Show details of nodes
    Inspect {
        /// Names or ids; `self` is the current node
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Print readable text instead of JSON
        #[arg(long, conflicts_with = "format")]
        pretty: bool,
        #[command(flatten)]
        format: InspectFormat,
    },
    /// Show the counters of a node's data plane and gossip, including the reason for each drop
    Stats {
        /// Name or id [default: the current node]
        node: Option<String>,
        /// Show only non-zero counters
        #[arg(long)]
        nonzero: bool,
        /// Output format: `table`, `json` (one object per line), a Go template, or `table TEMPLATE`
        #[arg(long, default_value = "table", hide_default_value = true, value_name = "FORMAT")]
        format: Format,
    },
    /// Change a node's availability, role or labels
    Update(UpdateArgs),
    /// Promote workers to managers; their tasks keep running
    Promote {
        /// Names or ids
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Demote managers to workers; their tasks keep running
    Demote {
        /// Names or ids
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// List the tasks of nodes
    #[command(after_help = fields(ps::FILTERS, &[ps::COLUMNS]))]
    Ps {
        #[command(flatten)]
        list: TaskListArgs,
        /// Names or ids [default: `self`, the current node]
        nodes: Vec<String>,
    },
    /// Say that a lost node is off, so that its writers on file servers are replaced
    ///
    /// Make sure of it first: if the node still runs, two tasks write to the same files.
    ConfirmOff {
        /// Name or id
        node: String,
    },
    /// Remove nodes that are down from the cluster
    #[command(alias = "remove")]
    Rm {
        /// Names or ids
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Also remove nodes that are not down
        #[arg(short, long)]
        force: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct UpdateArgs {
    /// Whether the node accepts tasks
    #[arg(long, value_enum)]
    availability: Option<Availability>,
    /// Before a drain, move the volumes of the node's services to other nodes
    #[arg(long)]
    move_volumes: bool,
    /// With --move-volumes, replace the files of copies that those nodes have
    #[arg(long, requires = "move_volumes")]
    overwrite: bool,
    /// The node's role in the cluster
    #[arg(long, value_enum)]
    role: Option<Role>,
    /// Add or replace a label (may be repeated)
    #[arg(long, value_name = "KEY=VALUE")]
    label_add: Vec<String>,
    /// Remove a label (may be repeated)
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Name or id
    node: String,
}

const COLUMNS: &[(&str, &str)] = &[
    ("ID", "ID"),
    ("HOSTNAME", "Hostname"),
    ("STATUS", "Status"),
    ("AVAILABILITY", "Availability"),
    ("MANAGER STATUS", "ManagerStatus"),
    ("ENGINE VERSION", "EngineVersion"),
    ("NAT", "NAT"),
    ("TLS STATUS", "TLSStatus"),
    ("SELF", "Self"),
];
/// How many of [`COLUMNS`] `node ls` shows by default. The next column, `NAT`, is added if any node
/// is behind NAT.
const DEFAULT_COLUMN_COUNT: usize = 6;
/// `node ls` prints at most this many warnings. Each node that is down has one, and in a large
/// cluster they would push the table off the screen.
const WARNINGS_MAX: usize = 10;
const FILTERS: &[&str] = &["id", "label", "membership", "name", "node.label", "role"];
const COUNTERS: &[(&str, &str)] = &[("COUNTER", "Counter"), ("KIND", "Kind"), ("VALUE", "Value")];

pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Ls(args) => list(client, args).await,
        Command::Inspect { nodes, pretty, format } => {
            let names = resolve_self(client, nodes).await?;
            let (found, failed) =
                inspect_all(client, &names, |name| format!("/nodes/{name}")).await;
            match pretty {
                true => output::pretty(&found, Layout::Node)?,
                false => objects(&found, &format)?,
            }
            failed
        }
        Command::Stats { node, nonzero, format } => stats(client, node, nonzero, format).await,
        Command::Update(args) => update(client, args).await,
        Command::Promote { nodes } => {
            role::change(client, &resolve_self(client, nodes).await?, Role::Manager).await
        }
        Command::Demote { nodes } => {
            role::change(client, &resolve_self(client, nodes).await?, Role::Worker).await
        }
        Command::Ps { list, mut nodes } => {
            if nodes.is_empty() {
                nodes.push("self".to_owned());
            }
            ps::for_nodes(client, &list, &resolve_self(client, nodes).await?).await
        }
        Command::ConfirmOff { node } => {
            let path = format!("/mesh/node/{}/confirm-off", escape(&node));
            client.post_unit(&path, None::<&()>).await?;
            print_line(node)
        }
        Command::Rm { nodes, force } => {
            let query = if force { "?force=1" } else { "" };
            for_each(&nodes, async |node| {
                let left_behind =
                    departure::left_behind(client, &node, departure::Kind::Removal).await;
                let kept = addresses::before_removal(client, &node).await;
                client.delete(&format!("/nodes/{}{query}", escape(&node))).await?;

                warnings::print(left_behind.warnings.into_iter().chain(kept));
                print_line(node)
            })
            .await
        }
    }
}

async fn list(client: &Client, args: ListArgs) -> Result<()> {
    let query = args.query(FILTERS, std::iter::empty())?;
    let mut nodes: Vec<Node> = client.get(&format!("/nodes?{query}")).await?;
    nodes.sort_by_key(|node| natural_key(&node.description.hostname));
    if args.ids_only() {
        return nodes.iter().try_for_each(|node| print_line(&node.id));
    }
    let info: Info = client.get("/info").await?;
    let trust = info.swarm.cluster.map(|cluster| cluster.tls_info).unwrap_or_default();
    let mut node_warnings = warnings::read(client, None).await?;
    node_warnings.retain(|warning| nodes.iter().any(|node| warning.node_ids.contains(&node.id)));
    let has_nat = nodes.iter().any(|node| node.nat.is_some());
    // If no node is behind NAT, omit the column about NAT even from JSON, so that the fields match
    // the Docker CLI's.
    let columns = &COLUMNS[..DEFAULT_COLUMN_COUNT + usize::from(has_nat)];
    let mut table = Table::with_extra(columns, &COLUMNS[DEFAULT_COLUMN_COUNT + 1..]);
    if node_warnings.len() > WARNINGS_MAX {
        // The table shows which nodes are not ready, so their warnings are the first to be cut.
        let is_ready = |id: &_| nodes.iter().any(|it| it.id == *id && it.status.state == "ready");
        node_warnings.sort_by_cached_key(|it| !it.node_ids.iter().any(is_ready));
    }
    for node in nodes {
        let is_self = node.id == info.swarm.node_id;
        let mark = if is_self && args.format == Format::Table { " *" } else { "" };
        let manager = node.manager_status.map(|status| match status.leader {
            true => "Leader".to_owned(),
            false => title(&status.reachability),
        });
        let mut row = vec![
            json!(format!("{}{mark}", node.id)),
            json!(node.description.hostname),
            json!(title(&node.status.state)),
            json!(title(&node.spec.availability)),
            json!(manager.unwrap_or_default()),
            json!(node.description.engine.engine_version),
        ];
        row.extend(has_nat.then(|| json!(node.nat.as_ref().map_or("", NatInfo::kind))));
        row.extend([json!(tls_status(&node.description.tls_info, &trust)), json!(is_self)]);
        table.values(row);
    }
    table.print(&args.format)?;
    let more = node_warnings.len().saturating_sub(WARNINGS_MAX);
    let rest = (more > 0).then(|| format!("and {more} more: `meshctl status` lists them all"));
    warnings::print(node_warnings.into_iter().take(WARNINGS_MAX).map(|it| it.text).chain(rest));
    Ok(())
}

/// Returns the Docker CLI's TLS status for a node, which says whether the node's root certificate
/// and issuer match the cluster's.
fn tls_status(node: &TlsInfo, cluster: &TlsInfo) -> &'static str {
    let unknown = TlsInfo::default();
    match () {
        () if *node == unknown || *cluster == unknown => "Unknown",
        () if node == cluster => "Ready",
        () => "Needs Rotation",
    }
}

/// Replaces `self` with the id of the node that the client is connected to.
async fn resolve_self(client: &Client, nodes: Vec<String>) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for node in nodes {
        if node == "self" {
            let info: Info = client.get("/info").await?;
            names.push(info.swarm.node_id);
        } else {
            names.push(node);
        }
    }
    Ok(names)
}

async fn stats(client: &Client, node: Option<String>, nonzero: bool, format: Format) -> Result<()> {
    let query = node.map(|node| format!("?node={}", escape(&node))).unwrap_or_default();
    let mut stats: NodeStats = client.get(&format!("/mesh/node/stats{query}")).await?;
    stats.counters.retain(|counter| !nonzero || counter.value > 0);
    let mut table = Table::with_extra(COUNTERS, &[("NODE", "Node")]);
    for counter in stats.counters {
        table.values(vec![
            json!(counter.name),
            json!(kind(counter.drop)),
            json!(counter.value),
            json!(stats.hostname),
        ]);
    }
    table.print(&format)
}

fn kind(drop: bool) -> &'static str {
    if drop { "drop" } else { "count" }
}

async fn update(client: &Client, args: UpdateArgs) -> Result<()> {
    let drains = args.availability == Some(Availability::Drain);
    if args.move_volumes {
        if !drains {
            bail!(Usage("--move-volumes needs --availability drain".into()));
        }
        departure::move_all(client, &args.node, args.overwrite).await?;
    }

    let left_behind = if drains {
        departure::left_behind(client, &args.node, departure::Kind::Drain).await
    } else {
        departure::LeftBehind::default()
    };
    let path = format!("/nodes/{}", escape(&args.node));
    client.modify("/nodes", &path, "", |spec| edit(spec, &args)).await?;

    warnings::print(left_behind.warnings.clone());
    if drains {
        warnings::print(disconnected_warning(client, &args.node).await);
        warnings::print(addresses::after_drain(client, &args.node).await);
    }

    left_behind.check_drained(&args.node)?;
    print_line(args.node)
}

/// Warns of a drain that the node may not learn of.
async fn disconnected_warning(client: &Client, name: &str) -> Option<String> {
    let node: Node = client.get(&format!("/nodes/{}", escape(name))).await.ok()?;
    if node.status.state != "disconnected" {
        return None;
    }

    Some(format!(
        "node {name} is disconnected: until its meshd reaches a manager, its tasks keep running, \
         and still answer at its own ports. Start meshd there, or send no clients to it."
    ))
}

/// Applies the flags to a spec. Fields that meshctl does not know are preserved.
fn edit(spec: &mut Value, args: &UpdateArgs) -> Result<()> {
    let Some(fields) = spec.as_object_mut() else { bail!("the node has no spec") };
    if let Some(availability) = args.availability {
        fields.insert("Availability".into(), json!(availability.as_str()));
    }
    if let Some(role) = args.role {
        fields.insert("Role".into(), json!(role.as_str()));
    }
    let labels = fields.entry("Labels").or_insert(Value::Null);
    if labels.is_null() {
        *labels = json!({});
    }
    let Some(labels) = labels.as_object_mut() else {
        bail!("the node's labels are not a JSON object")
    };
    for key in &args.label_rm {
        labels.remove(key);
    }
    labels.extend(key_values(&args.label_add).map(|(key, value)| (key, json!(value))));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_changes_only_the_named_fields() {
        let args = UpdateArgs {
            availability: Some(Availability::Drain),
            move_volumes: false,
            overwrite: false,
            role: Some(Role::Manager),
            label_add: vec!["zone=a".into(), "ssd".into()],
            label_rm: vec!["old".into(), "none".into()],
            node: "n1".into(),
        };
        let mut spec = json!({
            "Name": "x", "Role": "worker", "Availability": "active", "Unknown": [1],
            "Labels": {"old": "1", "kept": "2", "zone": "b"},
        });
        edit(&mut spec, &args).unwrap();
        let expected = json!({
            "Name": "x", "Role": "manager", "Availability": "drain", "Unknown": [1],
            "Labels": {"kept": "2", "zone": "a", "ssd": ""},
        });
        assert_eq!(spec, expected);
        let mut unlabelled = json!({"Labels": null});
        edit(&mut unlabelled, &args).unwrap();
        assert_eq!(unlabelled["Labels"]["zone"], "a");
        assert!(edit(&mut Value::Null, &args).is_err());
    }
}
