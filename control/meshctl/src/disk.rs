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
    network::confirmed,
    output::{Format, Table, fields, print_deleted, short},
    system,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show disk usage
    #[command(after_help = fields(&[], &[COLUMNS]))]
    Df(DfArgs),
    /// Remove unused images and networks, and stopped containers
    Prune(PruneArgs),
    /// The same as `meshctl events`
    Events(events::EventsArgs),
    /// The same as `meshctl info`
    Info(system::FormatArgs),
    /// Connect standard input and output to the daemon; clients run this for ssh:// hosts
    #[command(hide = true)]
    DialStdio,
}

#[derive(Debug, Args)]
pub(crate) struct DfArgs {
    /// `table`, `json` (an object per line), a Go template per line, or `table TEMPLATE`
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
const EACH: &[(&str, &str)] =
    &[("TYPE", "Type"), ("ID", "ID"), ("NAME", "Name"), ("USES", "Uses"), ("SIZE", "Size")];

/// The fields of `GET /system/df` that this command uses.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Disk {
    layers_size: u64,
    images: Vec<ImageSummary>,
    containers: Vec<Value>,
    volumes: Vec<Value>,
    /// The daemon's own data.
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
struct Sum {
    total: usize,
    active: usize,
    bytes: u64,
    reclaimable: u64,
}

impl Disk {
    fn sums(&self) -> [(&'static str, Sum); 4] {
        // A shared layer is freed only with the last image that uses it.
        let used = self.images.iter().filter(|image| image.containers > 0);
        let own = |image: &ImageSummary| {
            image.size.saturating_sub(u64::try_from(image.shared_size).unwrap_or(0))
        };
        let images = Sum {
            total: self.images.len(),
            active: used.clone().count(),
            bytes: self.layers_size,
            reclaimable: self.layers_size.saturating_sub(used.map(own).sum()),
        };
        let sum = |all: &[Value], size: &str, active: fn(&Value) -> bool| {
            let bytes =
                |all: &mut dyn Iterator<Item = &Value>| all.map(|one| number(one, size)).sum();
            Sum {
                total: all.len(),
                active: all.iter().filter(|one| active(one)).count(),
                bytes: bytes(&mut all.iter()),
                reclaimable: bytes(&mut all.iter().filter(|one| !active(one))),
            }
        };
        let runs = |container: &Value| container["State"] == "running";
        let used = |volume: &Value| number(volume, "/UsageData/RefCount") > 0;
        [
            ("Images", images),
            ("Containers", sum(&self.containers, "/SizeRw", runs)),
            ("Local Volumes", sum(&self.volumes, "/UsageData/Size", used)),
            ("Daemon", sum(&self.daemon, "/Size", |_| true)),
        ]
    }
}

async fn df(client: &Client, args: &DfArgs) -> Result<()> {
    let disk: Disk = client.get("/system/df").await?;
    if args.verbose {
        return each(&disk, &args.format);
    }
    let mut table = Table::new(COLUMNS);
    for (kind, sum) in disk.sums() {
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

fn each(disk: &Disk, format: &Format) -> Result<()> {
    let mut table = Table::new(EACH);
    let mut row = |kind: &str, id: &str, name: &str, uses: u64, bytes: u64| {
        let texts = [kind, &short(id.trim_start_matches("sha256:")), name].map(str::to_owned);
        let numbers = [uses.to_string(), image::size(bytes)];
        table.row(texts.into_iter().chain(numbers).collect());
    };
    for one in &disk.images {
        let name = one.repo_tags.first().or(one.repo_digests.first());
        let uses = u64::try_from(one.containers).unwrap_or(0);
        row("image", &one.id, name.map_or("<none>", |name| name), uses, one.size);
    }
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    for one in &disk.containers {
        let name = text(&one["Names"][0]);
        let runs = u64::from(one["State"] == "running");
        let name = name.trim_start_matches('/');
        row("container", &text(&one["Id"]), name, runs, number(one, "/SizeRw"));
    }
    for one in &disk.volumes {
        let (uses, size) = (number(one, "/UsageData/RefCount"), number(one, "/UsageData/Size"));
        row("volume", "", &text(&one["Name"]), uses, size);
    }
    for one in &disk.daemon {
        row("daemon", "", &text(&one["Name"]), 1, number(one, "/Size"));
    }
    table.print(format)
}

async fn prune(client: &Client, args: PruneArgs) -> Result<()> {
    let PruneArgs { all, filter, force, volumes } = args;
    let images = if all { "all images that nothing uses" } else { "all images without a name" };
    let volumes = volumes.then_some("volumes");
    let question = format!(
        "WARNING! This will remove all ended containers, all networks that nothing uses{} and \
         {images}.\nAre you sure you want to continue? [y/N] ",
        if volumes.is_some() { ", all volumes without a name that nothing uses" } else { "" }
    );
    if !force && !confirmed(&question)? {
        bail!("nothing was removed");
    }
    let query = filter_query(&filter)?;
    let mut reclaimed = 0;
    // Containers go first, because they keep the other objects in use.
    for kind in ["containers", "networks"].into_iter().chain(volumes) {
        let answer = client.post::<Value>(&format!("/{kind}/prune?{query}"), NO_BODY).await;
        let answer = match answer {
            // The node has no objects of this kind, or only a manager could prune them.
            Err(error) if is_missing(&error) || is_unavailable(&error) => continue,
            answer => answer?,
        };
        reclaimed += number(&answer, "/SpaceReclaimed");
        for (kind, gone) in deleted(&answer) {
            print_deleted(&kind, &gone)?;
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
fn deleted(answer: &Value) -> BTreeMap<String, Vec<String>> {
    let lists = answer.as_object().into_iter().flatten();
    let lists = lists.filter_map(|(key, gone)| {
        let gone = gone.as_array()?.iter().filter_map(Value::as_str);
        let gone: Vec<_> = gone.map(str::to_owned).collect();
        Some((key.strip_suffix("Deleted")?.to_owned(), gone))
    });
    lists.filter(|(_, gone)| !gone.is_empty()).collect()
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
        let [(_, images), (_, containers), (_, volumes), (_, daemon)] = disk.sums();
        assert_eq!(images, Sum { total: 2, active: 1, bytes: 100, reclaimable: 60 });
        assert_eq!(containers, Sum { total: 2, active: 1, bytes: 12, reclaimable: 7 });
        assert_eq!(volumes, Sum { total: 1, active: 1, bytes: 9, reclaimable: 0 });
        assert_eq!(daemon, Sum { total: 1, active: 1, bytes: 3, reclaimable: 0 });
    }
}
