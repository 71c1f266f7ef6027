//! The commands for images that nodes get from one another instead of from a registry.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use clap::Subcommand;
use mesh_api::{Info, SharedImage};

use crate::{
    client::{Client, NO_BODY, escape},
    output::{Format, Table, fields, for_each, print_line},
};

const COLUMNS: &[(&str, &str)] =
    &[("NAME", "Name"), ("CURRENT", "Current"), ("NODE", "Node"), ("IMAGE ID", "ID")];

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Give images to the cluster, so that services run them on any node without a registry
    ///
    /// A service that exists gets the image with `service update --image NAME`.
    Share {
        /// The node that has the images [default: this manager]
        #[arg(long)]
        node: Option<String>,
        /// Names, with or without a tag
        #[arg(required = true)]
        images: Vec<String>,
    },
    /// Let the names of shared images stand for those in their registries again
    Unshare {
        /// Names, with or without a tag
        #[arg(required = true)]
        images: Vec<String>,
    },
    /// List the shared images, newest first
    #[command(after_help = fields(&[], &[COLUMNS]))]
    Shared {
        /// Output format: `table`, `json` (one object per line), a Go template, or `table TEMPLATE`
        #[arg(long, default_value = "table", hide_default_value = true, value_name = "FORMAT")]
        format: Format,
    },
}

pub(super) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Share { node, images } => {
            require_manager(client).await?;
            share(client, &node.unwrap_or_default(), &images, false).await
        }
        Command::Unshare { images } => {
            for_each(&images, async |name| {
                let path = format!("/mesh/images/unshare?name={}", escape(&name));
                client.post_unit(&path, NO_BODY).await?;
                print_line(name)
            })
            .await
        }
        Command::Shared { format } => {
            let (mut table, mut seen) = (Table::new(COLUMNS), BTreeSet::new());
            for it in client.get::<Vec<SharedImage>>("/mesh/images/shared").await? {
                let is_current = seen.insert(it.name.clone());
                table.row(vec![it.name, is_current.to_string(), it.node, it.id]);
            }
            table.print(&format)
        }
    }
}

pub(super) async fn require_manager(client: &Client) -> Result<()> {
    let Info { name, swarm, .. } = client.get("/info").await?;
    ensure!(
        swarm.control_available,
        "only a manager can share an image: load or build it here, and run `meshctl image share \
         --node {name} IMAGE` on a manager"
    );
    Ok(())
}

pub(super) async fn share(
    client: &Client,
    node: &str,
    names: &[String],
    quiet: bool,
) -> Result<()> {
    for_each(names, async |name| {
        let path = format!("/mesh/images/share?name={}&node={}", escape(&name), escape(node));
        let SharedImage { name, id, .. } = client.post(&path, NO_BODY).await?;
        if quiet { Ok(()) } else { print_line(format!("Shared image: {name}@{id}")) }
    })
    .await
}
