//! `meshctl network`.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr},
};

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use mesh_api::{
    EndpointAddresses, EndpointConfig, Ipam, IpamConfig, Map, Network, NetworkConnect,
    NetworkCreate, NetworkCreated, NetworksPruned,
};

use crate::{
    bench,
    client::{Client, NO_BODY, escape, filter_query, is_missing},
    flags::key_values,
    inspect::inspect_all,
    output::{
        InspectFormat, ListArgs, Table, fields, for_each, natural_key, objects, print_deleted,
        print_line, prompt, short, warning,
    },
    paths,
    usage::Usage,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a network
    Create(CreateArgs),
    /// Connect a container of this node to a network
    Connect(ConnectArgs),
    /// Disconnect a container of this node from a network
    Disconnect {
        /// Has no effect, since no endpoint outlives its container
        #[arg(short, long)]
        force: bool,
        /// The network's name or id
        network: String,
        /// The container's name or id
        container: String,
    },
    /// List networks
    #[command(alias = "list", after_help = fields(FILTERS, &[COLUMNS, EXTRA_FIELDS]))]
    Ls(ListArgs),
    /// Show details of networks
    Inspect {
        /// Names or ids
        #[arg(required = true)]
        networks: Vec<String>,
        /// Also show their services and tasks
        #[arg(short, long)]
        verbose: bool,
        #[command(flatten)]
        format: InspectFormat,
    },
    /// Remove all unused networks
    Prune {
        /// Filter by label=KEY, label!=KEY, or until=TIME for the creation time (may be repeated)
        #[arg(long, value_name = "KEY=VALUE")]
        filter: Vec<String>,
        /// Do not ask for confirmation
        #[arg(short, long)]
        force: bool,
    },
    /// Show the encrypted paths between nodes: packets, keys, drops, MTU, round-trip time, loss
    #[command(after_help = fields(&[], &[paths::COLUMNS, paths::EXTRA_FIELDS]))]
    Stats(paths::StatsArgs),
    /// Measure the network between two nodes, and name what limits it
    ///
    /// Measures the round trip, bulk TCP and small packets from one node to another: over an
    /// encrypted network, over a clear one, and without mesh. The tests fill the link and compete
    /// with the nodes' tasks. If a path cannot be measured, the exit status is 1.
    #[command(after_help = fields(&[], &[bench::COLUMNS, bench::EXTRA_FIELDS]))]
    Bench(bench::BenchArgs),
    /// Replace the keys of encrypted networks
    ///
    /// No packets are lost during the rotation. A node that is down gets new keys when it returns.
    RotateKeys {
        /// Rotate only the keys of the nodes on this network [default: all encrypted networks]
        network: Option<String>,
        /// Do not wait until the new keys are in use
        #[arg(short, long)]
        detach: bool,
    },
    /// Remove networks
    #[command(alias = "remove")]
    Rm {
        /// Names or ids
        #[arg(required = true)]
        networks: Vec<String>,
        /// Do not fail if a network does not exist
        #[arg(short, long)]
        force: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// The driver: `overlay` for the whole cluster, or `bridge` for this node's containers
    #[arg(short, long, default_value = "overlay")]
    driver: String,
    /// Assign IPv4 addresses; with `false`, the network is IPv6-only
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_name = "BOOL")]
    ipv4: Option<bool>,
    /// Also assign IPv6 addresses; implied by an IPv6 --subnet
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_name = "BOOL")]
    ipv6: Option<bool>,
    /// A subnet, at most one per address family. By default, the IPv4 subnet is leased from the
    /// cluster's pool and grows as needed, and the IPv6 subnet is a unique local /64
    #[arg(long, value_delimiter = ',', value_name = "CIDR")]
    subnet: Vec<String>,
    /// A subnet's gateway, at most one per address family [default: the subnet's first address]
    #[arg(long, value_delimiter = ',', value_name = "IP")]
    gateway: Vec<String>,
    /// Lease addresses only from this part of a subnet; at most one range per address family
    #[arg(long, value_delimiter = ',', value_name = "CIDR")]
    ip_range: Vec<String>,
    /// Never lease this address of a subnet (may be repeated)
    #[arg(long, value_name = "NAME=IP")]
    aux_address: Vec<String>,
    /// Encrypt packets between nodes [default: true]
    #[arg(
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    encrypt: Option<bool>,
    /// A driver option: `com.docker.network.driver.mtu=BYTES`; `encrypted` in place of --encrypt;
    /// or `routed`, which makes all ports of the network's tasks reachable at their IPv6 addresses
    /// and turns IPv6 masquerading off (may be repeated)
    #[arg(short, long, value_name = "KEY=VALUE")]
    opt: Vec<String>,
    /// Allow containers to attach, from `docker run` or from other runtimes through CNI
    #[arg(long)]
    attachable: bool,
    /// Do not route traffic from this network to the outside
    #[arg(long)]
    internal: bool,
    /// A label (may be repeated)
    #[arg(long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// The name of the new network
    name: String,
}

#[derive(Debug, Args)]
pub(crate) struct ConnectArgs {
    /// An alias for the container on this network (may be repeated)
    #[arg(long, value_delimiter = ',', value_name = "NAME")]
    alias: Vec<String>,
    /// `com.docker.network.endpoint.ifname=NAME` names the interface
    #[arg(long, value_name = "KEY=VALUE")]
    driver_opt: Vec<String>,
    /// The network with the highest priority carries the default route
    #[arg(long, default_value_t = 0, allow_negative_numbers = true, value_name = "N")]
    gw_priority: i64,
    /// A fixed IPv4 address
    #[arg(long, value_name = "IP")]
    ip: Option<Ipv4Addr>,
    /// A fixed IPv6 address
    #[arg(long, value_name = "IP")]
    ip6: Option<Ipv6Addr>,
    /// An alias by which this container reaches another container (may be repeated)
    #[arg(long, value_name = "CONTAINER:ALIAS")]
    link: Vec<String>,
    /// The network's name or id
    network: String,
    /// The container's name or id
    container: String,
}

const COLUMNS: &[(&str, &str)] =
    &[("NETWORK ID", "ID"), ("NAME", "Name"), ("DRIVER", "Driver"), ("SCOPE", "Scope")];
const EXTRA_FIELDS: &[(&str, &str)] = &[
    ("CREATED AT", "CreatedAt"),
    ("INTERNAL", "Internal"),
    ("IPV4", "IPv4"),
    ("IPV6", "IPv6"),
    ("LABELS", "Labels"),
    ("SUBNETS", "Subnets"),
];
const FILTERS: &[&str] = &["dangling", "driver", "id", "label", "name", "scope", "type"];

pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Create(args) => create(client, args).await,
        Command::Connect(args) => connect(client, args).await,
        Command::Disconnect { force: _, network, container } => {
            let path = format!("/networks/{}/disconnect", escape(&network));
            client
                .post_unit(&path, Some(&NetworkConnect { container, endpoint_config: None }))
                .await
        }
        Command::Ls(args) => list(client, args).await,
        Command::Inspect { networks, verbose, format } => {
            let query = if verbose { "?verbose=true" } else { "" };
            let path = |name: &str| format!("/networks/{name}{query}");
            let (found, failed) = inspect_all(client, &networks, path).await;
            objects(&found, &format)?;
            failed
        }
        Command::Prune { filter, force } => prune(client, &filter, force).await,
        Command::Stats(args) => paths::stats(client, args).await,
        Command::Bench(args) => bench::run(client, args).await,
        Command::RotateKeys { network, detach } => {
            paths::rotate_keys(client, network.as_deref(), detach).await
        }
        Command::Rm { networks, force } => {
            for_each(&networks, async |network| {
                match client.delete(&format!("/networks/{}", escape(&network))).await {
                    Err(err) if force && is_missing(&err) => Ok(()),
                    Err(err) => Err(err),
                    Ok(()) => print_line(network),
                }
            })
            .await
        }
    }
}

/// Lists the cluster's networks. The node's local networks are left out, because one of them may
/// have the same name as a cluster network.
pub(crate) async fn overlays(client: &Client) -> Result<Vec<Network>> {
    let mut networks: Vec<Network> = client.get("/networks").await?;
    networks.retain(|network| network.scope != "local");
    Ok(networks)
}

/// Returns the driver options from `--opt`, plus the option `encrypted` if `--encrypt` is given.
fn options(args: &CreateArgs) -> Result<Map> {
    let mut options: Map = key_values(&args.opt).collect();
    let Some(encrypt) = args.encrypt else { return Ok(options) };
    if options.insert("encrypted".into(), encrypt.to_string()).is_some() {
        bail!(Usage("--encrypt and --opt encrypted are equivalent: use only one".into()));
    }
    Ok(options)
}

/// Groups `--subnet`, `--gateway` and the other address flags into one IPAM entry for each address
/// family. The daemon validates the values.
fn ipam_configs(args: &CreateArgs) -> Result<Vec<IpamConfig>> {
    let mut configs = Vec::new();
    for (family, is_ipv6) in [("IPv4", false), ("IPv6", true)] {
        let in_family = |text: &str| text.contains(':') == is_ipv6;
        let single = |flag: &str, values: &[String]| {
            let mut values = values.iter().filter(|value| !value.is_empty() && in_family(value));
            match (values.next(), values.next()) {
                (first, None) => Ok(first.cloned().unwrap_or_default()),
                _ => {
                    Err(Usage(format!("--{flag} has two {family} values: give one of each family")))
                }
            }
        };
        let aux_addresses = key_values(&args.aux_address).filter(|(_, ip)| in_family(ip));
        configs.push(IpamConfig {
            subnet: single("subnet", &args.subnet)?,
            ip_range: single("ip-range", &args.ip_range)?,
            gateway: single("gateway", &args.gateway)?,
            auxiliary_addresses: aux_addresses.collect(),
        });
    }
    configs.retain(|config| *config != IpamConfig::default());
    Ok(configs)
}

async fn create(client: &Client, args: CreateArgs) -> Result<()> {
    let (options, config) = (options(&args)?, ipam_configs(&args)?);
    let request = NetworkCreate {
        name: args.name,
        driver: args.driver,
        enable_ipv4: args.ipv4,
        enable_ipv6: args.ipv6,
        ipam: Ipam { driver: "default".into(), options: None, config },
        internal: args.internal,
        attachable: args.attachable,
        options,
        labels: key_values(&args.label).collect(),
        ..NetworkCreate::default()
    };
    let created: NetworkCreated = client.post("/networks/create", Some(&request)).await?;
    if !created.warning.is_empty() {
        warning(&created.warning);
    }
    print_line(created.id)
}

async fn connect(client: &Client, args: ConnectArgs) -> Result<()> {
    let addresses = EndpointAddresses {
        ipv4_address: args.ip.map(|ip| ip.to_string()).unwrap_or_default(),
        ipv6_address: args.ip6.map(|ip| ip.to_string()).unwrap_or_default(),
        link_local_ips: None,
    };
    let config = EndpointConfig {
        ipam_config: Some(addresses),
        links: Some(args.link),
        aliases: Some(args.alias),
        driver_opts: Some(key_values(&args.driver_opt).collect()),
        gw_priority: args.gw_priority,
        ..EndpointConfig::default()
    };
    let request = NetworkConnect { container: args.container, endpoint_config: Some(config) };
    client.post_unit(&format!("/networks/{}/connect", escape(&args.network)), Some(&request)).await
}

async fn prune(client: &Client, filter: &[String], force: bool) -> Result<()> {
    let query = filter_query(filter)?;
    let question = "WARNING! This will remove all unused networks.\n\
                    Are you sure you want to continue? [y/N] ";
    if !force && !confirm(question)? {
        bail!("nothing was removed");
    }
    let pruned: NetworksPruned = client.post(&format!("/networks/prune?{query}"), NO_BODY).await?;
    if pruned.networks_deleted.is_empty() {
        return Ok(());
    }
    print_deleted("Networks", &pruned.networks_deleted)
}

/// Asks the user for confirmation. End of input counts as no.
pub(crate) fn confirm(question: &str) -> Result<bool> {
    prompt(question);
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).context("cannot read the answer")?;
    Ok(answer.trim().eq_ignore_ascii_case("y"))
}

async fn list(client: &Client, args: ListArgs) -> Result<()> {
    let query = args.query(FILTERS, std::iter::empty())?;
    let mut networks: Vec<Network> = client.get(&format!("/networks?{query}")).await?;
    networks.sort_by_key(|network| natural_key(&network.name));
    let id = |network: &Network| {
        if args.no_trunc { network.id.clone() } else { short(&network.id) }
    };
    if args.ids_only() {
        return networks.iter().try_for_each(|network| print_line(id(network)));
    }
    let mut table = Table::with_extra(COLUMNS, EXTRA_FIELDS);
    for network in &networks {
        let labels: Vec<_> = network.labels.iter().map(|(k, v)| format!("{k}={v}")).collect();
        let subnets: Vec<_> = network.ipam.config.iter().map(|it| it.subnet.as_str()).collect();
        // Every field is a string, even the booleans, to match the Docker CLI's output.
        let cells = [
            id(network),
            network.name.clone(),
            network.driver.clone(),
            network.scope.clone(),
            network.created.clone(),
            network.internal.to_string(),
            network.enable_ipv4.to_string(),
            network.enable_ipv6.to_string(),
            labels.join(","),
            subnets.join(","),
        ];
        table.labelled(cells.map(Into::into).into(), &network.labels);
    }
    table.print(&args.format)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use serde_json::json;

    use super::*;

    fn configs(flags: &str) -> Result<Vec<IpamConfig>> {
        let line = format!("meshctl network create {flags} app");
        let cli = crate::Cli::try_parse_from(line.split_whitespace())?;
        let crate::Command::Network(Command::Create(args)) = cli.command else {
            panic!("not a create: {flags}")
        };
        ipam_configs(&args)
    }

    #[test]
    fn addresses_are_sorted_by_family() {
        let flags = "--subnet fd00::/64,10.1.0.0/24 --gateway fd00::9 --aux-address a=10.1.0.5";
        let expected = json!([
            {"Subnet": "10.1.0.0/24", "AuxiliaryAddresses": {"a": "10.1.0.5"}},
            {"Subnet": "fd00::/64", "Gateway": "fd00::9"},
        ]);
        assert_eq!(json!(configs(flags).unwrap()), expected);
        assert!(configs("--ipv6 --ipv4=false --subnet=").unwrap().is_empty());
        assert!(configs("--subnet fd00::/64 --subnet fd01::/64").unwrap_err().is::<Usage>());
    }
}
