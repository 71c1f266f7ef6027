//! `meshctl stack`: manages the services of a Compose file under one name. Objects get the same
//! names and labels as with the Docker CLI, so either client can manage a stack that the other
//! deployed.

mod access;
mod compare;
mod depends_on;
mod deploy;
mod deployed;
mod diff;
mod dot_env;
mod empty_name;
mod extends;
mod fixed_vips;
mod interpolate;
mod load;
mod merge;
mod normalize;
mod portable;
mod print;
mod prune;
mod resolve_image;
mod scalar;
mod schema;
mod short_syntax;
mod spec;
#[cfg(test)]
mod tests;
mod versions;
mod yaml;
mod yaml_compat;

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use mesh_api::{Network, Secret, Service, Task};

use load::Loader;
pub(crate) use print::quoted;
use yaml::Node;

pub(crate) use self::deployed::NAMESPACE;
use self::deployed::{label, services_of, wait_until_ended, with_stack_filter};
use crate::{
    client::{Client, escape, filter_query, is_missing},
    interrupt::until_ctrl_c,
    output::{
        Format, ListArgs, Table, fields, for_each, natural_key, note, print_error, print_line,
        verbatim, warning,
    },
    secret::Kind,
    service::{self, ps},
};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create or update a stack from Compose files
    #[command(alias = "up")]
    Deploy(deploy::DeployArgs),
    /// Show what a deployment would change
    Diff(diff::DiffArgs),
    /// Print the merged Compose files, with variables substituted
    Config {
        #[command(flatten)]
        files: FileArgs,
        /// Do not substitute variables
        #[arg(long)]
        skip_interpolation: bool,
    },
    /// List stacks
    #[command(alias = "list", after_help = fields(&[], &[COLUMNS]))]
    Ls(StackListArgs),
    /// List the tasks of a stack
    #[command(after_help = fields(ps::FILTERS, &[ps::COLUMNS]))]
    Ps {
        #[command(flatten)]
        list: ps::TaskListArgs,
        /// The stack's name
        #[arg(value_parser = name)]
        stack: String,
    },
    /// List the services of a stack
    #[command(after_help = fields(service::FILTERS, &[service::COLUMNS]))]
    Services {
        #[command(flatten)]
        list: ListArgs,
        /// The stack's name
        #[arg(value_parser = name)]
        stack: String,
    },
    /// Remove stacks: their services, secrets, configs and networks, but not their volumes
    #[command(aliases = ["remove", "down"])]
    Rm {
        /// Do not wait until the tasks have ended
        #[arg(short, long)]
        detach: bool,
        /// Names of stacks
        #[arg(required = true, value_parser = name)]
        stacks: Vec<String>,
    },
}

/// The files of a stack.
#[derive(Debug, Args)]
pub(crate) struct FileArgs {
    /// A Compose file, or `-` for standard input (may be repeated; later files override earlier
    /// ones)
    #[arg(short, long, required = true, value_delimiter = ',', value_name = "FILE")]
    compose_file: Vec<String>,
    /// A file of NAME=VALUE lines that fill the variables; your environment overrides it (may be
    /// repeated)
    #[arg(long, value_name = "FILE")]
    env_file: Vec<String>,
}

impl FileArgs {
    /// Loads and merges the files, and prints their warnings.
    fn load(&self) -> Result<Node> {
        self.read(false)
    }

    fn read(&self, skip_interpolation: bool) -> Result<Node> {
        let file = |name: &String| Ok((name.clone(), load::read(name)?));
        let files = self.compose_file.iter().map(file).collect::<Result<Vec<_>>>()?;
        let mut defaults = BTreeMap::new();
        for name in &self.env_file {
            dot_env::read(name, &load::read(name)?, &mut defaults)?;
        }
        let mut loader = Loader {
            dir: load::directory(&self.compose_file)?,
            environment: &|name| std::env::var(name).ok().or_else(|| defaults.get(name).cloned()),
            skip_interpolation,
            warnings: Vec::new(),
        };
        let loaded = loader.load(&files);
        loader.warnings.iter().for_each(warning);
        loaded
    }
}

/// How stacks are listed.
#[derive(Debug, Args)]
pub(crate) struct StackListArgs {
    /// Output format: `table`, `json`, a Go template like '{{.Name}}', or 'table {{.Name}}'
    #[arg(long, default_value = "table", hide_default_value = true, value_name = "FORMAT")]
    format: Format,
    /// Print only names
    #[arg(short, long)]
    quiet: bool,
}

const COLUMNS: &[(&str, &str)] = &[("NAME", "Name"), ("SERVICES", "Services")];

pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Deploy(args) => deploy::run(client, args).await,
        Command::Diff(args) => diff::run(client, args).await,
        Command::Config { files, skip_interpolation } => {
            let mut file = files.read(skip_interpolation)?;
            portable::make_portable(&mut file);
            verbatim(print::yaml(&file, skip_interpolation))
        }
        Command::Ls(args) => list(client, &args).await,
        Command::Ps { list, stack } => {
            let services = services_of(client, &stack).await?;
            if services.is_empty() {
                bail!("nothing found in stack: {stack}");
            }
            ps::for_services(client, &list, &services, label(&stack)).await
        }
        Command::Services { list, stack } => {
            if services_of(client, &stack).await?.is_empty() {
                note(format!("Nothing found in stack: {stack}"));
                return Ok(());
            }
            service::list(client, list, std::iter::once(label(&stack))).await
        }
        Command::Rm { detach, stacks } => {
            for_each(&stacks, async |stack| remove(client, &stack, detach).await).await
        }
    }
}

/// Validates a stack's name, which becomes the prefix of its objects' names.
fn name(text: &str) -> Result<String, String> {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if text.starts_with(|c: char| c.is_ascii_alphanumeric()) && text.chars().all(plain) {
        Ok(text.to_owned())
    } else {
        Err("use letters, digits, `-`, `_` and `.`, starting with a letter or digit".to_owned())
    }
}

/// Lists all stacks, each with its number of services.
async fn stacks(client: &Client) -> Result<Vec<(String, usize)>> {
    let filter = filter_query(&[format!("label={NAMESPACE}")])?;
    let services: Vec<Service> = client.get(&format!("/services?{filter}")).await?;
    let mut counts = BTreeMap::<String, usize>::new();
    for service in &services {
        if let Some(stack) = service.spec["Labels"][NAMESPACE].as_str() {
            *counts.entry(stack.to_owned()).or_default() += 1;
        }
    }
    let mut stacks: Vec<_> = counts.into_iter().collect();
    stacks.sort_by_key(|(name, _)| natural_key(name));
    Ok(stacks)
}

/// Lists the names of all stacks.
pub(crate) async fn names(client: &Client) -> Result<Vec<String>> {
    Ok(stacks(client).await?.into_iter().map(|(name, _)| name).collect())
}

async fn list(client: &Client, args: &StackListArgs) -> Result<()> {
    let stacks = stacks(client).await?;
    if args.quiet && args.format == Format::Table {
        return stacks.iter().try_for_each(|(name, _)| print_line(name));
    }
    let mut table = Table::new(COLUMNS);
    for (name, services) in stacks {
        table.row(vec![name, services.to_string()]);
    }
    table.print(&args.format)
}

/// Removes a stack's objects. Services go first, because they use the other objects. If an object
/// cannot be removed, the error is printed and the others are still removed.
async fn remove(client: &Client, stack: &str, detach: bool) -> Result<()> {
    let tasks: Vec<Task> = client.get(&with_stack_filter("/tasks", stack)?).await?;
    let mut objects = Vec::new();
    for service in services_of(client, stack).await? {
        let name = service.spec["Name"].as_str().unwrap_or(&service.id).to_owned();
        objects.push(("service", "/services", service.id, name));
    }
    for (noun, kind) in [("secret", Kind::Secret), ("config", Kind::Config)] {
        let items: Vec<Secret> = client.get(&with_stack_filter(kind.path(), stack)?).await?;
        objects.extend(items.into_iter().map(|item| (noun, kind.path(), item.id, item.spec.name)));
    }
    let networks: Vec<Network> = client.get(&with_stack_filter("/networks", stack)?).await?;
    objects.extend(networks.into_iter().map(|item| ("network", "/networks", item.id, item.name)));
    if objects.is_empty() {
        note(format!("Nothing found in stack: {stack}"));
        return Ok(());
    }
    let mut remaining = Vec::new();
    for (noun, path, id, name) in objects {
        print_line(format!("Removing {noun} {name}"))?;
        if let Err(err) = client.delete(&format!("{path}/{}", escape(&id))).await
            && !is_missing(&err)
        {
            print_error(&err);
            remaining.push(format!("{noun} {name}"));
        }
    }
    if !remaining.is_empty() {
        bail!("stack {stack} was not fully removed: {} could not be removed", remaining.join(", "));
    }
    if detach {
        return Ok(());
    }
    until_ctrl_c("meshctl node ps NODE", wait_until_ended(client, &tasks)).await
}

/// Parses arbitrary bytes as a Compose file. If they are accepted, asserts that the printed file
/// parses back unchanged, and merges the file with itself. No other file is opened.
#[cfg(any(test, feature = "fuzz"))]
pub(crate) fn check_round_trip(bytes: &[u8]) {
    let read = |bytes: &[u8]| {
        let environment = |name: &str| (name == "A").then(|| "a".to_owned());
        let (dir, warnings) = ("/".into(), Vec::new());
        Loader { dir, environment: &environment, skip_interpolation: false, warnings }
            .parse_normalized("f", bytes)
    };
    let Ok(mut file) = read(bytes) else { return };
    let printed = print::yaml(&file, false);
    match read(printed.as_bytes()) {
        Ok(again) => assert_eq!(print::yaml(&again, false), printed),
        Err(err) => panic!("{err:#}:\n{printed}"),
    }
    let over = file.clone();
    merge::merge(&mut file, over, schema::Kind::Fields(schema::FILE));
}
