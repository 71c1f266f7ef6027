//! `meshctl volume`: manages the volumes of the node that the client is connected to. The
//! submodules work across the cluster.

mod archive_file;
mod backup;
mod copies;
pub(crate) mod departure;
mod operation;
mod progress;
mod relocate;
mod restore;
#[cfg(test)]
mod tests;

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use mesh_api::{Volume, VolumeCreate, VolumeList, VolumePruneReport};

use crate::{
    client::{Client, NO_BODY, escape, filter_query},
    flags::key_values,
    inspect::inspect_all,
    network::confirm,
    output::{
        InspectFormat, ListArgs, Table, fields, for_each, natural_key, note, objects,
        print_deleted, print_line,
    },
    paths::size,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a volume on this node
    ///
    /// A service creates the volumes that it names, on each node that runs its tasks.
    Create(CreateArgs),
    /// List the volumes of this node, or of the whole cluster
    #[command(alias = "list", after_help = list_help())]
    Ls {
        /// List the copies on all nodes, and the host paths that services write to
        #[arg(long)]
        cluster: bool,
        #[command(flatten)]
        args: ListArgs,
    },
    /// Choose which node's copy of a volume its tasks use
    ///
    /// Tasks that use another copy stop, and start on that node. No copy is changed or deleted.
    Use(relocate::UseArgs),
    /// Move a volume and its tasks to another node
    ///
    /// The tasks stop while it is copied, and their other volumes move too. The old copy is kept.
    Move(relocate::MoveArgs),
    /// Write a volume to a tar archive
    ///
    /// Tasks that write to it stop meanwhile. Standalone containers are only waited for.
    Backup(backup::BackupArgs),
    /// Replace a volume's files with those of a tar archive
    ///
    /// The archive is unpacked beside the volume, and its tasks stop only for the swap. A missing
    /// volume is created.
    Restore(restore::RestoreArgs),
    /// Show details of volumes
    Inspect {
        /// Names of volumes
        #[arg(required = true)]
        volumes: Vec<String>,
        #[command(flatten)]
        format: InspectFormat,
    },
    /// Remove unused volumes
    Prune {
        /// Also remove named volumes, not only anonymous ones
        #[arg(short, long)]
        all: bool,
        /// Filter by label=KEY or label!=KEY (may be repeated)
        #[arg(long, value_name = "KEY=VALUE")]
        filter: Vec<String>,
        /// Do not ask for confirmation
        #[arg(short, long)]
        force: bool,
    },
    /// Remove volumes and their data
    #[command(alias = "remove")]
    Rm {
        /// Names of volumes
        #[arg(required = true)]
        volumes: Vec<String>,
        /// Do not fail if a volume does not exist
        #[arg(short, long)]
        force: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// The driver; only `local` is supported
    #[arg(short, long, default_value = "local")]
    driver: String,
    /// A driver option, like type=nfs, device=:/srv or o=addr=10.0.0.1,rw (may be repeated)
    #[arg(short, long, value_name = "KEY=VALUE")]
    opt: Vec<String>,
    /// A label (may be repeated)
    #[arg(long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// The name of the new volume [default: a random name]
    #[arg(default_value = "", hide_default_value = true)]
    name: String,
}

const COLUMNS: &[(&str, &str)] = &[("DRIVER", "Driver"), ("VOLUME NAME", "Name")];
const EXTRA_FIELDS: &[(&str, &str)] =
    &[("SCOPE", "Scope"), ("MOUNTPOINT", "Mountpoint"), ("LABELS", "Labels")];
const FILTERS: &[&str] = &["dangling", "driver", "label", "name"];

pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Create(args) => {
            let request = VolumeCreate {
                name: args.name,
                driver: args.driver,
                driver_opts: key_values(&args.opt).collect(),
                labels: key_values(&args.label).collect(),
                cluster_volume_spec: None,
            };
            let created: Volume = client.post("/volumes/create", Some(&request)).await?;
            print_line(created.name)
        }
        Command::Ls { cluster: false, args } => list(client, args).await,
        Command::Ls { cluster: true, args } => copies::list(client, args).await,
        Command::Use(args) => relocate::use_copy(client, args).await,
        Command::Move(args) => relocate::move_volume(client, args).await,
        Command::Backup(args) => backup::run(client, args).await,
        Command::Restore(args) => restore::run(client, args).await,
        Command::Inspect { volumes, format } => {
            let path = |name: &str| format!("/volumes/{name}");
            let (found, failed) = inspect_all(client, &volumes, path).await;
            objects(&found, &format)?;
            failed
        }
        Command::Prune { all, filter, force } => prune(client, all, filter, force).await,
        Command::Rm { volumes, force } => {
            for_each(&volumes, async |volume| {
                client.delete(&format!("/volumes/{}?force={force}", escape(&volume))).await?;
                print_line(volume)
            })
            .await
        }
    }
}

fn list_help() -> String {
    let local = fields(FILTERS, &[COLUMNS, EXTRA_FIELDS]);
    let cluster = fields(copies::FILTERS, &[copies::COLUMNS, copies::EXTRA_FIELDS]);
    format!("{local}\n\nWith --cluster:\n{cluster}")
}

async fn list(client: &Client, args: ListArgs) -> Result<()> {
    let query = args.query(FILTERS, std::iter::empty())?;
    let VolumeList { mut volumes, .. } = client.get(&format!("/volumes?{query}")).await?;
    volumes.sort_by_key(|volume| natural_key(&volume.name));
    if args.ids_only() {
        return volumes.iter().try_for_each(|volume| print_line(&volume.name));
    }
    let mut table = Table::with_extra(COLUMNS, EXTRA_FIELDS);
    for volume in volumes {
        let labels: Vec<_> = volume.labels.iter().map(|(k, v)| format!("{k}={v}")).collect();
        let cells = [volume.driver, volume.name, volume.scope, volume.mountpoint, labels.join(",")];
        table.labelled(cells.map(Into::into).into(), &volume.labels);
    }
    table.print(&args.format)
}

async fn prune(client: &Client, all: bool, mut filter: Vec<String>, force: bool) -> Result<()> {
    let which = if all { "all local volumes" } else { "anonymous local volumes" };
    let question = format!(
        "WARNING! This will remove {which} not used by at least one task.\n\
         Are you sure you want to continue? [y/N] "
    );
    if all {
        filter.push("all=true".to_owned());
    }
    let query = filter_query(&filter)?;
    if !force && !confirm(&question)? {
        bail!("nothing was removed");
    }
    let report: VolumePruneReport =
        client.post(&format!("/volumes/prune?{query}"), NO_BODY).await?;
    print_kept(&report);

    let pruned = report.pruned;
    if pruned.volumes_deleted.is_empty() {
        return Ok(());
    }
    let bytes = size(pruned.space_reclaimed);
    print_deleted("Volumes", &pruned.volumes_deleted)?;
    print_line(format!("Total reclaimed space: {bytes}"))
}

/// Says on standard error why a prune has kept unused volumes.
pub(crate) fn print_kept(report: &VolumePruneReport) {
    for (name, reason) in &report.volumes_kept {
        note(format!("Kept volume {name}: {reason}"));
    }
}
