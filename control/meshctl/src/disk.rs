//! `meshctl system`: shows this node's disk usage and removes unused data.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use mesh_api::ImageSummary;
use serde::Deserialize;
use serde_json::Value;

use crate::{
    client::{Client, NO_BODY, Refused, filter_query, is_missing},
    events, image,
    network::confirm,
    output::{Format, Table, fields, print_deleted, short},
    system, volume,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show disk usage
    #[command(after_help = fields(&[], &[COLUMNS]))]
    Df(DfArgs),
    /// Remove unused images and networks, and stopped containers
    Prune(PruneArgs),
    /// Alias for `meshctl events`
    Events(events::EventsArgs),
    /// Alias for `meshctl info`
    Info(system::FormatArgs),
    /// Connect standard input and output to the daemon; clients run this for ssh:// hosts
    #[command(hide = true)]
    DialStdio,
}

#[derive(Debug, Args)]
pub(crate) struct DfArgs {
    /// Output format: `table`, `json` (one object per line), a Go template, or `table TEMPLATE`
    #[arg(long, default_value = "table", hide_default_value = true, value_name = "FORMAT")]
    format: Format,
    /// Show each image, container and volume, and the daemon's own files
    #[arg(short, long)]
    verbose: bool,
}

#[derive(Debug, Args)]
pub(crate) struct PruneArgs {
    /// Also remove unused images that have a tag
    #[arg(short, long)]
    all: bool,
    /// Filter by label=KEY, label!=KEY, or until=TIME for the creation time (may be repeated)
    #[arg(long, value_name = "KEY=VALUE")]
    filter: Vec<String>,
    /// Do not ask for confirmation
    #[arg(short, long)]
    force: bool,
    /// Also remove anonymous volumes
    #[arg(long)]
    volumes: bool,
}

const COLUMNS: &[(&str, &str)] = &[
    ("TYPE", "Type"),
    ("TOTAL", "TotalCount"),
    ("ACTIVE", "Active"),
    ("SIZE", "Size"),
    ("RECLAIMABLE", "Reclaimable"),
];
const VERBOSE_COLUMNS: &[(&str, &str)] =
    &[("TYPE", "Type"), ("ID", "ID"), ("NAME", "Name"), ("USES", "Uses"), ("SIZE", "Size")];

/// The fields of `GET /system/df` that this command uses.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Disk {
    layers_size: u64,
    images: Vec<ImageSummary>,
    containers: Vec<Value>,
    volumes: Vec<Value>,
    /// The disk usage of the daemon's own files.
    daemon: Vec<Value>,
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Df(args) => df(client, &args).await,
        Command::Prune(args) => prune(client, args).await,
        Command::Events(args) => events::run(client, args).await,
        Command::Info(args) => system::info(client, args).await,
        Command::DialStdio => client.host().dial_stdio().await,
    }
}

fn number(value: &Value, path: &str) -> u64 {
    value.pointer(path).and_then(Value::as_u64).unwrap_or(0)
}

/// The totals for one kind of object.
#[derive(Debug, Default, PartialEq, Eq)]
struct Totals {
    total: usize,
    active: usize,
    bytes: u64,
    reclaimable: u64,
}

impl Disk {
    fn totals(&self) -> [(&'static str, Totals); 4] {
        // All image layers count as reclaimable, except those that belong exclusively to an image
        // in use.
        let used = self.images.iter().filter(|image| image.containers > 0);
        let unique_size = |image: &ImageSummary| {
            image.size.saturating_sub(u64::try_from(image.shared_size).unwrap_or(0))
        };
        let images = Totals {
            total: self.images.len(),
            active: used.clone().count(),
            bytes: self.layers_size,
            reclaimable: self.layers_size.saturating_sub(used.map(unique_size).sum()),
        };
        let sum = |all: &[Value], size: &str, active: fn(&Value) -> bool| {
            let bytes = |all: &mut dyn Iterator<Item = &Value>| {
                all.map(|object| number(object, size)).sum()
            };
            Totals {
                total: all.len(),
                active: all.iter().filter(|object| active(object)).count(),
                bytes: bytes(&mut all.iter()),
                reclaimable: bytes(&mut all.iter().filter(|object| !active(object))),
            }
        };
        let running = |container: &Value| container["State"] == "running";
        let used = |volume: &Value| number(volume, "/UsageData/RefCount") > 0;
        [
            ("Images", images),
            ("Containers", sum(&self.containers, "/SizeRw", running)),
            ("Local Volumes", sum(&self.volumes, "/UsageData/Size", used)),
            ("Daemon", sum(&self.daemon, "/Size", |_| true)),
        ]
    }
}

async fn df(client: &Client, args: &DfArgs) -> Result<()> {
    let disk: Disk = client.get("/system/df").await?;
    if args.verbose {
        return df_verbose(&disk, &args.format);
    }
    let mut table = Table::new(COLUMNS);
    for (kind, sum) in disk.totals() {
        let percent = (sum.reclaimable * 100).checked_div(sum.bytes).unwrap_or(0);
        let reclaimable = match percent {
            0 => image::size(sum.reclaimable),
            _ => format!("{} ({percent}%)", image::size(sum.reclaimable)),
        };
        let (total, active) = (sum.total.to_string(), sum.active.to_string());
        table.row(vec![kind.to_owned(), total, active, image::size(sum.bytes), reclaimable]);
    }
    table.print(&args.format)
}

fn df_verbose(disk: &Disk, format: &Format) -> Result<()> {
    let mut table = Table::new(VERBOSE_COLUMNS);
    let mut row = |kind: &str, id: &str, name: &str, uses: u64, bytes: u64| {
        let texts = [kind, &short(id.trim_start_matches("sha256:")), name].map(str::to_owned);
        let numbers = [uses.to_string(), image::size(bytes)];
        table.row(texts.into_iter().chain(numbers).collect());
    };
    for object in &disk.images {
        let name = object.repo_tags.first().or(object.repo_digests.first());
        let uses = u64::try_from(object.containers).unwrap_or(0);
        row("image", &object.id, name.map_or("<none>", |name| name), uses, object.size);
    }
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    for object in &disk.containers {
        let name = text(&object["Names"][0]);
        let running = u64::from(object["State"] == "running");
        let name = name.trim_start_matches('/');
        row("container", &text(&object["Id"]), name, running, number(object, "/SizeRw"));
    }
    for object in &disk.volumes {
        let (uses, size) =
            (number(object, "/UsageData/RefCount"), number(object, "/UsageData/Size"));
        row("volume", "", &text(&object["Name"]), uses, size);
    }
    for object in &disk.daemon {
        row("daemon", "", &text(&object["Name"]), 1, number(object, "/Size"));
    }
    table.print(format)
}

async fn prune(client: &Client, args: PruneArgs) -> Result<()> {
    let PruneArgs { all, filter, force, volumes } = args;
    let images = if all { "all unused images" } else { "all untagged images" };
    let volumes = volumes.then_some("volumes");
    let question = format!(
        "WARNING! This will remove all stopped containers, all unused networks{} and \
         {images}.\nAre you sure you want to continue? [y/N] ",
        if volumes.is_some() { ", all unused anonymous volumes" } else { "" }
    );
    if !force && !confirm(&question)? {
        bail!("nothing was removed");
    }
    let query = filter_query(&filter)?;
    let mut reclaimed = 0;
    // Prune containers first, because networks, volumes and images cannot be pruned while a
    // container uses them.
    for kind in ["containers", "networks"].into_iter().chain(volumes) {
        let response = client.post::<Value>(&format!("/{kind}/prune?{query}"), NO_BODY).await;
        let response = match response {
            // Skip this kind of object if the daemon has no route for pruning it (404), or if only
            // a manager can prune it (503).
            Err(error) if is_missing(&error) || is_unavailable(&error) => continue,
            response => response?,
        };
        reclaimed += number(&response, "/SpaceReclaimed");
        for (kind, names) in deleted(&response) {
            print_deleted(&kind, &names)?;
        }
        if kind == "volumes" {
            volume::print_kept(&serde_json::from_value(response).unwrap_or_default());
        }
    }
    let dangling = format!("dangling={}", !all);
    let filter: Vec<_> = filter.into_iter().chain([dangling]).collect();
    let pruned = image::pruned(client, &filter).await?;
    image::report_pruned(&pruned, reclaimed)
}

fn is_unavailable(error: &anyhow::Error) -> bool {
    let refused = error.downcast_ref::<Refused>();
    refused.is_some_and(|refused| refused.status == http::StatusCode::SERVICE_UNAVAILABLE)
}

/// Returns the objects that a prune response lists as deleted, by kind: `ContainersDeleted`,
/// `NetworksDeleted` and so on.
fn deleted(response: &Value) -> BTreeMap<String, Vec<String>> {
    let lists = response.as_object().into_iter().flatten();
    let lists = lists.filter_map(|(key, names)| {
        let names = names.as_array()?.iter().filter_map(Value::as_str);
        let names: Vec<_> = names.map(str::to_owned).collect();
        Some((key.strip_suffix("Deleted")?.to_owned(), names))
    });
    lists.filter(|(_, names)| !names.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn used_objects_are_not_reclaimable() {
        let disk = json!({"LayersSize": 100, "Images": [
                {"Size": 60, "SharedSize": 20, "Containers": 2}, {"Size": 60, "SharedSize": 20}],
            "Containers": [{"State": "running", "SizeRw": 5}, {"State": "exited", "SizeRw": 7}],
            "Volumes": [{"UsageData": {"Size": 9, "RefCount": 1}}], "Daemon": [{"Size": 3}]});
        let disk: Disk = serde_json::from_value(disk).unwrap();
        let [(_, images), (_, containers), (_, volumes), (_, daemon)] = disk.totals();
        assert_eq!(images, Totals { total: 2, active: 1, bytes: 100, reclaimable: 60 });
        assert_eq!(containers, Totals { total: 2, active: 1, bytes: 12, reclaimable: 7 });
        assert_eq!(volumes, Totals { total: 1, active: 1, bytes: 9, reclaimable: 0 });
        assert_eq!(daemon, Totals { total: 1, active: 1, bytes: 3, reclaimable: 0 });
    }
}
