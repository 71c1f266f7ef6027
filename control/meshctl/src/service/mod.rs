//! `meshctl service`.

pub(crate) mod access;
mod addresses;
mod autoscale;
mod balance;
mod bindings;
mod canary;
mod change;
mod container;
mod create;
mod dns;
mod generic;
mod health;
mod image;
pub(crate) mod job;
mod lb;
mod log_driver;
pub(crate) mod logs;
mod mount;
mod overwrite;
mod ports;
pub(crate) mod progress;
pub(crate) mod ps;
mod publish;
mod rebalance;
pub(crate) mod release;
pub(crate) mod resources;
mod restart;
pub(crate) mod rules;
mod secret;
mod spec;
mod task_state;
mod update;
mod update_config;
pub(crate) mod verdict;
pub(crate) mod view;
mod why;

use anyhow::{Result, bail};
use clap::Subcommand;
use mesh_api::{Network, Service};
use serde_json::Value;

pub(crate) use bindings::gather;
pub(crate) use container::{ContainerArgs, ContainerListArgs, host, new as container};
pub(crate) use image::{resolved, same_image};
pub(crate) use ports::listed as ports;
use progress::{WaitArgs, warn};
pub(crate) use publish::{Published, parse as published, place};
use release::{Goal, Release};
pub(crate) use resources::{bytes, cpus};
use spec::set_replicas;
pub(crate) use spec::{image_name, mode_name, normalized, spec_of};

use crate::{
    client::{Client, escape},
    inspect::inspect_all,
    output::{
        self, InspectFormat, Layout, ListArgs, Table, fields, for_each, natural_key, objects,
        print_line, short,
    },
    usage::Usage,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a service
    ///
    /// To run a host program, use `--runtime process -- CMD…`. With Docker's CLI, use
    /// `--container-label mesh.runtime=process IMAGE CMD…`; the image is then only a label.
    Create(Box<create::CreateArgs>),
    /// List services
    #[command(alias = "list", after_help = fields(FILTERS, &[COLUMNS]))]
    Ls(ListArgs),
    /// List the tasks of services
    #[command(after_help = fields(ps::FILTERS, &[ps::COLUMNS]))]
    Ps(ps::PsArgs),
    /// Show whether each node can run another task of a service, and if not, why
    Why(why::WhyArgs),
    /// Show the logs of a service or task
    Logs(logs::LogsArgs),
    /// Show how a service is balanced: its backends with state, weight, flows and rate
    ///
    /// The flows are summed over all nodes. The command takes one second, to measure the rate.
    Lb(lb::LbArgs),
    /// Show details of services
    Inspect {
        /// Names or ids
        #[arg(required = true)]
        services: Vec<String>,
        /// Print readable text instead of JSON
        #[arg(long, conflicts_with = "format")]
        pretty: bool,
        #[command(flatten)]
        format: InspectFormat,
    },
    /// Change the number of tasks of services
    Scale {
        #[command(flatten)]
        wait: WaitArgs,
        /// Each service with its new number of tasks, such as web=3
        #[arg(required = true, value_name = "SERVICE=REPLICAS")]
        services: Vec<String>,
    },
    /// Update a service, and replace its tasks if the change requires it
    Update(Box<update::UpdateArgs>),
    /// Compare a service's canary with its stable version
    Canary(canary::CanaryArgs),
    /// Roll out a service's canary
    Promote(canary::PromoteArgs),
    /// Return a service to its previous spec, or end its canary
    Rollback(update::RollbackArgs),
    /// Redistribute running tasks over the nodes, for example after a node comes back
    ///
    /// Each new task starts before its old task stops, at the pace of the service's update
    /// settings. Tasks with a writable volume or bind mount are not moved.
    Rebalance(rebalance::RebalanceArgs),
    /// Remove services and their tasks
    #[command(alias = "remove")]
    Rm {
        /// Names or ids
        #[arg(required = true)]
        services: Vec<String>,
    },
}

pub(crate) async fn run(client: &Client, command: Command, argv: &[String]) -> Result<()> {
    match command {
        Command::Create(args) => create::run(client, *args, argv).await,
        Command::Ls(args) => list(client, args, std::iter::empty()).await,
        Command::Ps(args) => ps::run(client, args).await,
        Command::Why(args) => why::run(client, args).await,
        Command::Logs(args) => logs::run(client, args).await,
        Command::Lb(args) => lb::run(client, args).await,
        Command::Inspect { services, pretty, format } => {
            let path = |name: &str| format!("/services/{name}?insertDefaults=true");
            let (mut found, failed) = inspect_all(client, &services, path).await;
            if pretty {
                name_networks(&mut found, &client.get::<Vec<Network>>("/networks").await?);
                found.iter_mut().for_each(balance::describe);
                output::pretty(&found, Layout::Service)?;
            } else {
                objects(&found, &format)?;
            }
            failed
        }
        Command::Scale { wait, services } => scale(client, wait, &services).await,
        Command::Update(args) => update::run(client, *args).await,
        Command::Canary(args) => canary::show(client, args).await,
        Command::Promote(args) => canary::promote(client, args).await,
        Command::Rollback(args) => update::roll_back(client, args).await,
        Command::Rebalance(args) => rebalance::run(client, args).await,
        Command::Rm { services } => {
            for_each(&services, async |service| {
                client.delete(&format!("/services/{}", escape(&service))).await?;
                print_line(service)
            })
            .await
        }
    }
}

pub(crate) const COLUMNS: &[(&str, &str)] = &[
    ("ID", "ID"),
    ("NAME", "Name"),
    ("MODE", "Mode"),
    ("REPLICAS", "Replicas"),
    ("IMAGE", "Image"),
    ("PORTS", "Ports"),
];
pub(crate) const FILTERS: &[&str] = &["id", "label", "mode", "name", "runtime"];

/// Lists services. `extra_filters` holds filters in addition to the `--filter` flags.
pub(crate) async fn list(
    client: &Client,
    args: ListArgs,
    extra_filters: impl Iterator<Item = String>,
) -> Result<()> {
    let query = args.query(FILTERS, extra_filters)?;
    let services: Vec<Service> = client.get(&format!("/services?status=true&{query}")).await?;
    let mut services = services
        .into_iter()
        .map(|service| Ok((spec_of(&service)?, service)))
        .collect::<Result<Vec<_>>>()?;
    services.sort_by_key(|(spec, _)| natural_key(&spec.name));
    let id = |service: &Service| {
        if args.no_trunc { service.id.clone() } else { short(&service.id) }
    };
    if args.ids_only() {
        return services.iter().try_for_each(|(_, service)| print_line(id(service)));
    }
    let mut table = Table::new(COLUMNS);
    for (spec, service) in services {
        let status = service.service_status.unwrap_or_default();
        let container = spec.task_template.container_spec.unwrap_or_default();
        let per_node = spec.task_template.placement.map_or(0, |placement| placement.max_replicas);
        let suffix = match (&service.job_status, per_node) {
            (Some(run), _) => format!(" ({})", job::completed(run)),
            (None, 0) => String::new(),
            (None, max) => format!(" (max {max} per node)"),
        };
        table.row(vec![
            id(&service),
            spec.name,
            mode_name(&service).to_owned(),
            format!("{}/{}{suffix}", status.running_tasks, status.desired_tasks),
            image_name(&container.image),
            ports(&service.endpoint.ports),
        ]);
    }
    table.print(&args.format)
}

/// Replaces the network ids in the services' specs with the networks' names.
fn name_networks(services: &mut [Value], networks: &[Network]) {
    let attached = services.iter_mut().filter_map(|service| {
        service.pointer_mut("/Spec/TaskTemplate/Networks").and_then(Value::as_array_mut)
    });
    for target in attached.flatten().filter_map(|attached| attached.get_mut("Target")) {
        if let Some(network) = networks.iter().find(|network| *target == network.id) {
            *target = Value::from(&*network.name);
        }
    }
}

async fn scale(client: &Client, wait: WaitArgs, pairs: &[String]) -> Result<()> {
    let mut targets = Vec::new();
    for pair in pairs {
        let Some((name, replicas)) = pair.split_once('=') else {
            bail!(Usage(format!(
                "invalid scale specifier `{pair}`: expected SERVICE=REPLICAS, like web=3"
            )))
        };
        match replicas.parse() {
            Ok(replicas) => targets.push((name, replicas)),
            Err(_) => bail!(Usage(format!(
                "`{replicas}` is not a number of replicas for {name}: use 0 or more, like {name}=3"
            ))),
        }
    }

    let mut releases = Vec::new();
    for (name, replicas) in targets {
        let found = release::inspect(client, name).await?;
        let (id, response, goal) = if release::has_failed_at_scale(&found, replicas) {
            // A write that changes nothing would clear the failure.
            (found.service.id, Value::Null, Goal::Rollback)
        } else {
            let (id, response) = scale_one(client, name, replicas).await?;
            (id, response, Goal::Update)
        };
        print_line(format!("{name} scaled to {replicas}"))?;

        if !wait.detach {
            let release = Release::written(client, &id, &response, goal).await?;
            // If a service is named twice, its last number holds.
            releases.retain(|earlier: &Release| earlier.id != id);
            releases.push(release.scaled_to(replicas));
        }
    }

    for release in releases {
        progress::wait_for(client, release, wait).await?;
    }
    Ok(())
}

async fn scale_one(client: &Client, name: &str, replicas: u64) -> Result<(String, Value)> {
    let path = format!("/services/{}", escape(name));
    let change = |spec: &mut Value| {
        autoscale::check_manual_scaling(spec, name)?;
        set_replicas(spec, name, replicas)
    };
    let (id, response) = client.modify("/services", &path, "", change).await?;
    warn(&response["Warnings"]);
    Ok((id, response))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn network_ids_are_replaced_with_names() {
        let attached = |targets: [&str; 2]| {
            let targets = targets.map(|target| json!({"Target": target}));
            json!({"Spec": {"TaskTemplate": {"Networks": targets}}})
        };
        let mut services = [attached(["n1", "n2"]), json!({"Spec": {}})];
        let known = Network { id: "n1".into(), name: "front".into(), ..Network::default() };
        name_networks(&mut services, &[known]);
        assert_eq!(services[0], attached(["front", "n2"]), "n2 was removed meanwhile");
    }

    #[test]
    fn images_are_printed_without_digest() {
        assert_eq!(image_name("a:v1@sha256:00"), "a:v1");
    }
}
