//! `meshctl secret` and `meshctl config`: files that the cluster stores for its containers.

use std::{
    fs::File,
    io::{self, Read},
};

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use jiff::Timestamp;
use mesh_api::{Data, DriverConfig, Secret, SecretCreated, SecretSpec};

use crate::{
    client::{Client, escape},
    flags::key_values,
    inspect::inspect_all,
    output::{
        InspectFormat, Layout, ListArgs, Table, ago, fields, for_each, natural_key, objects,
        pretty, print_line,
    },
};

/// The maximum number of bytes read from a file. It exceeds the daemon's limit, so a file that is
/// cut off here is rejected as too large rather than stored incomplete.
const BYTES_MAX: u64 = 2 << 20;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a secret or config from a file or from standard input
    Create(CreateArgs),
    /// List secrets or configs
    #[command(alias = "list", after_help = fields(FILTERS, &[COLUMNS, EXTRA_FIELDS]))]
    Ls(ListArgs),
    /// Show details of secrets or configs; a secret's content is never shown
    Inspect {
        /// Names or ids
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Print readable text instead of JSON
        #[arg(long, conflicts_with = "format")]
        pretty: bool,
        #[command(flatten)]
        format: InspectFormat,
    },
    /// Remove secrets or configs that no service uses
    #[command(alias = "remove")]
    Rm {
        /// Names or ids
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// A label (may be repeated)
    #[arg(short, long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// With `golang`, the content is a template that each node expands for its tasks
    #[arg(long, value_name = "DRIVER")]
    template_driver: Option<String>,
    /// Get the value from this driver, a program on the managers, instead of from a file
    #[arg(short, long, value_name = "DRIVER", conflicts_with = "file")]
    driver: Option<String>,
    /// The name of the new secret or config
    name: String,
    /// The file with the content, or `-` for standard input
    #[arg(required_unless_present = "driver")]
    file: Option<String>,
}

/// Hides `--driver` from the help for configs, which have no drivers. The flag is still parsed, so
/// that the user gets the daemon's explanation rather than a usage error.
pub(crate) fn hide_driver(create: clap::Command) -> clap::Command {
    create.mut_arg("driver", |arg| arg.hide(true))
}

/// Distinguishes secrets from configs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Secret,
    Config,
}

impl Kind {
    /// The noun to use in messages.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Secret => "secret",
            Self::Config => "config",
        }
    }

    /// The API path of the collection.
    pub(crate) fn path(self) -> &'static str {
        match self {
            Self::Secret => "/secrets",
            Self::Config => "/configs",
        }
    }
}

const COLUMNS: &[(&str, &str)] =
    &[("ID", "ID"), ("NAME", "Name"), ("CREATED", "CreatedAt"), ("UPDATED", "UpdatedAt")];
const EXTRA_FIELDS: &[(&str, &str)] = &[("DRIVER", "Driver"), ("LABELS", "Labels")];
const FILTERS: &[&str] = &["id", "label", "name"];

pub(crate) async fn run(client: &Client, kind: Kind, command: Command) -> Result<()> {
    let collection = kind.path();
    match command {
        Command::Create(args) => create(client, kind, args).await,
        Command::Ls(args) => list(client, kind, args).await,
        Command::Inspect { names, pretty: is_pretty, format } => {
            let (found, failed) =
                inspect_all(client, &names, |name| format!("{collection}/{name}")).await;
            match is_pretty {
                true => pretty(&found, Layout::Secret)?,
                false => objects(&found, &format)?,
            }
            failed
        }
        Command::Rm { names } => {
            for_each(&names, async |name| {
                client.delete(&format!("{collection}/{}", escape(&name))).await?;
                print_line(name)
            })
            .await
        }
    }
}

fn read(file: &str) -> Result<Data> {
    let mut bytes = Vec::new();
    let read = match file {
        "-" => io::stdin().take(BYTES_MAX).read_to_end(&mut bytes),
        file => File::open(file).and_then(|file| file.take(BYTES_MAX).read_to_end(&mut bytes)),
    };
    read.with_context(|| format!("cannot read {file}"))?;
    Ok(Data(bytes.into()))
}

async fn create(client: &Client, kind: Kind, args: CreateArgs) -> Result<()> {
    let driver = |name| DriverConfig { name, ..DriverConfig::default() };
    let spec = SecretSpec {
        name: args.name,
        labels: key_values(&args.label).collect(),
        data: args.file.as_deref().map(read).transpose()?,
        driver: args.driver.map(driver),
        templating: args.template_driver.map(driver),
    };
    let path = format!("{}/create", kind.path());
    let created: SecretCreated = client.post(&path, Some(&spec)).await?;
    print_line(created.id)
}

async fn list(client: &Client, kind: Kind, args: ListArgs) -> Result<()> {
    let query = args.query(FILTERS, std::iter::empty())?;
    let mut items: Vec<Secret> = client.get(&format!("{}?{query}", kind.path())).await?;
    items.sort_by_key(|item| natural_key(&item.spec.name));
    if args.ids_only() {
        return items.iter().try_for_each(|item| print_line(&item.id));
    }
    let now = Timestamp::now();
    let mut table = Table::with_extra(COLUMNS, EXTRA_FIELDS);
    for Secret { id, created_at, updated_at, spec, .. } in items {
        let labels: Vec<_> = spec.labels.iter().map(|(k, v)| format!("{k}={v}")).collect();
        let since = |time: &str| format!("{} ago", ago(time, now));
        let (created, updated) = (since(&created_at), since(&updated_at));
        let driver = spec.driver.unwrap_or_default().name;
        let cells = [id, spec.name, created, updated, driver, labels.join(",")];
        table.labelled(cells.map(Into::into).into(), &spec.labels);
    }
    table.print(&args.format)
}
