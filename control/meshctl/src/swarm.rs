//! `meshctl swarm`.

pub(crate) mod autolock;
mod backup;
pub(crate) mod hold;
mod token;

use anyhow::Result;
use clap::{Args, Subcommand, ValueEnum};
use mesh_api::{
    CaConfig, ClusterSpec, Dispatcher, ExternalCa, Info, Orchestration, RaftConfig, Swarm,
    SwarmInit, SwarmJoin,
};

use self::token::{TokenRole, join_line, manager_address, secret, unjoinable_reason};
use crate::{
    client::{Client, NO_BODY},
    flags::duration,
    output::{InspectFormat, objects, print_line, print_lines, warning},
    swarm_settings, warnings,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a cluster, with this node as its first manager
    Init(InitArgs),
    /// Join a cluster; the token determines whether the node becomes a worker or a manager
    Join(JoinArgs),
    /// Leave the cluster
    Leave {
        /// Leave even if this node is a manager
        #[arg(short, long)]
        force: bool,
    },
    /// Show the cluster's settings, root certificate and tokens
    Inspect(InspectFormat),
    /// Change the cluster's settings
    Update(swarm_settings::UpdateArgs),
    /// Show or replace the root certificate that every node trusts
    Ca(swarm_settings::CaArgs),
    /// Replace the key that encrypts gossip between nodes
    ///
    /// This locks out anyone who has the old key, such as a removed node. Every node receives the
    /// new key, switches to it, and then drops the old key. A node that is down receives the key
    /// when it returns.
    RotateGossipKey {
        /// Do not wait until the old key is dropped
        #[arg(short, long)]
        detach: bool,
    },
    /// Unlock a manager that was restarted with autolock on; reads the key from standard input
    Unlock,
    /// Show or rotate the key that unlocks managers
    UnlockKey(autolock::KeyArgs),
    /// Save the cluster's state to a file while the cluster runs
    ///
    /// The file holds all secrets and the root CA's key. With autolock it is encrypted with the
    /// unlock key. Volumes and images are not included.
    Backup(backup::BackupArgs),
    /// Restore a cluster from a backup, with this node as its only manager
    ///
    /// This node must not be part of a cluster, and the cluster's managers must be gone. The unlock
    /// key of an encrypted backup is read from standard input.
    Restore(backup::RestoreArgs),
    /// Show or rotate a join token, or manage tokens that expire
    JoinToken(token::TokenArgs),
}

/// Whether a node accepts tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Availability {
    /// Accepts new tasks
    Active,
    /// Keeps its tasks, but accepts no new ones
    Pause,
    /// Accepts no tasks, and its tasks move to other nodes
    Drain,
}

impl Availability {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Pause => "pause",
            Self::Drain => "drain",
        }
    }
}

#[derive(Debug, Args)]
struct AddressArgs {
    /// The address at which other nodes reach this one: an IP address or a link's name. Behind 1:1
    /// NAT, use the public address
    #[arg(long, default_value = "", hide_default_value = true, value_name = "ADDR")]
    advertise_addr: String,
    /// The address of this node's tunnels [default: the advertised address]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "ADDR")]
    data_path_addr: String,
    /// The listen address of the managers' port. Behind 1:1 NAT, set it to the private address if
    /// that is not detected
    #[arg(long, default_value = "0.0.0.0:2377", value_name = "ADDR")]
    listen_addr: String,
    /// Whether this node accepts tasks [default: active for a new node, unchanged for a recovered
    /// node]
    #[arg(long, value_enum)]
    availability: Option<Availability>,
}

#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    #[command(flatten)]
    address: AddressArgs,
    /// Recover from a lost quorum: continue with this manager's state, and demote the other
    /// managers
    #[arg(long)]
    force_new_cluster: bool,
    /// Encrypt the managers' keys on disk: a restarted manager then needs `swarm unlock`
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_name = "BOOL")]
    autolock: Option<bool>,
    /// VXLAN's UDP port, 1024-49151 [default: 4789]
    #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "PORT")]
    data_path_port: u32,
    /// The pool for the subnets of networks (may be repeated); by default the node's
    /// `default_addr_pool`, 10.0.0.0/8
    #[arg(long, value_delimiter = ',', value_name = "SUBNET")]
    default_addr_pool: Vec<String>,
    /// The prefix length of the subnets that networks get from the address pools
    #[arg(long, default_value_t = 24, value_name = "BITS")]
    default_addr_pool_mask_length: u32,
    /// The address range of the tasks' gateway interfaces, which carry outbound traffic [default:
    /// the node's `gateway_range`, or 10.59.0.0/16]
    #[arg(long, value_name = "SUBNET")]
    gateway_range: Option<String>,
    /// Also publish ports on the nodes' IPv6 addresses [default: true]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_name = "BOOL")]
    publish_ipv6: Option<bool>,
    /// The number of finished tasks to retain per slot
    #[arg(long, default_value_t = 5, value_name = "N")]
    task_history_limit: i64,
    /// How long both a node's daemon and its data path must be unresponsive before its tasks are
    /// replaced [default: 15s]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    reschedule_after: Option<u64>,
    /// The validity period of node certificates
    #[arg(long, value_parser = duration, default_value = "2160h", value_name = "DURATION")]
    cert_expiry: u64,
    /// A server that signs the nodes' certificates, and its root:
    /// protocol=cfssl,url=URL,cacert=FILE (may be repeated)
    #[arg(long, value_parser = swarm_settings::external_ca, value_name = "SPEC")]
    external_ca: Vec<ExternalCa>,
    #[command(flatten)]
    encryption: swarm_settings::EncryptionArgs,
    #[command(flatten)]
    inert: swarm_settings::InertArgs,
}

#[derive(Debug, Args)]
pub(crate) struct JoinArgs {
    #[command(flatten)]
    address: AddressArgs,
    /// The join token, `SWMTKN-1-…`
    #[arg(long, value_name = "TOKEN")]
    token: String,
    /// The address of a manager, `HOST:2377`
    manager: String,
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Init(args) => init(client, args).await,
        Command::Join(args) => join(client, args).await,
        Command::Leave { force } => {
            let query = if force { "?force=1" } else { "" };
            client.post_unit(&format!("/swarm/leave{query}"), NO_BODY).await?;
            print_line("Node left the swarm.")
        }
        Command::Inspect(format) => {
            let swarm: serde_json::Value = client.get("/swarm").await?;
            objects(&[swarm], &format)
        }
        Command::Update(args) => swarm_settings::update(client, args).await,
        Command::Ca(args) => swarm_settings::root(client, &args).await,
        Command::RotateGossipKey { detach } => {
            swarm_settings::rotate_gossip_key(client, detach).await
        }
        Command::Unlock => autolock::unlock(client).await,
        Command::UnlockKey(args) => autolock::key(client, &args).await,
        Command::Backup(args) => backup::save(client, &args).await,
        Command::Restore(args) => backup::restore(client, args).await,
        Command::JoinToken(args) => token::run(client, args).await,
    }
}

async fn init(client: &Client, args: InitArgs) -> Result<()> {
    let request = SwarmInit {
        listen_addr: args.address.listen_addr,
        advertise_addr: args.address.advertise_addr,
        data_path_addr: args.address.data_path_addr,
        availability: args.address.availability.map_or("", Availability::as_str).into(),
        data_path_port: args.data_path_port,
        default_addr_pool: args.default_addr_pool,
        subnet_size: args.default_addr_pool_mask_length,
        gateway_range: args.gateway_range.unwrap_or_default(),
        spec: ClusterSpec {
            orchestration: Orchestration {
                task_history_retention_limit: Some(args.task_history_limit),
                reschedule_after: args.reschedule_after,
            },
            raft: RaftConfig {
                snapshot_interval: args.inert.snapshot_interval.unwrap_or(0),
                keep_old_snapshots: args.inert.max_snapshots.unwrap_or(0),
                ..RaftConfig::default()
            },
            dispatcher: Dispatcher {
                heartbeat_period: args.inert.dispatcher_heartbeat.unwrap_or(0),
            },
            encryption_config: args.encryption.config(),
            ca_config: CaConfig {
                node_cert_expiry: args.cert_expiry,
                external_cas: args.external_ca,
                ..CaConfig::default()
            },
            publish_ipv6: args.publish_ipv6,
            ..ClusterSpec::default()
        },
        force_new_cluster: args.force_new_cluster,
        auto_lock_managers: args.autolock == Some(true),
    };
    let node: String = client.post("/swarm/init", Some(&request)).await?;
    if let Ok(info) = client.get("/info").await {
        warn(&info);
        warn_unverified(&info);
    }
    warnings::print_ingress_overlap(client).await;
    print_lines([&format!("Swarm initialized: current node ({node}) is now a manager."), ""])?;
    let swarm: Swarm = client.get("/swarm").await?;
    let address = manager_address(client, &node).await?;
    if let Some(why) = unjoinable_reason(&address) {
        print_line(why)?;
    } else {
        join_line(&address, &secret(&swarm, TokenRole::Worker)?, TokenRole::Worker)?;
        print_lines([
            "",
            "To add a manager, run 'meshctl swarm join-token manager' and follow the instructions.",
        ])?;
    }
    if request.auto_lock_managers {
        print_line("")?;
        autolock::show(client, false).await?;
    }
    Ok(())
}

async fn join(client: &Client, args: JoinArgs) -> Result<()> {
    let request = SwarmJoin {
        listen_addr: args.address.listen_addr,
        advertise_addr: args.address.advertise_addr,
        data_path_addr: args.address.data_path_addr,
        availability: args.address.availability.map_or("", Availability::as_str).into(),
        remote_addrs: vec![args.manager],
        join_token: args.token,
    };
    client.post_unit("/swarm/join", Some(&request)).await?;
    let info: Info = client.get("/info").await?;
    warn(&info);
    let role = if info.swarm.control_available { "manager" } else { "worker" };
    print_line(format!("This node joined a swarm as a {role}."))?;
    let public = &info.swarm.node_addr;
    match &info.swarm.nat {
        None => Ok(()),
        Some(nat) if nat.outbound_only => print_lines([
            &format!(
                "It is outbound-only, since the manager cannot connect to it at {public}: it runs \
                 no tasks of clear networks, and cannot be promoted."
            ),
            "If that is not intended, let TCP port 7946 (or your `gossip_port`) and the nodes' UDP \
             ports pass to it, then leave and join again. \
             See /usr/share/doc/mesh/docs/install.md#ports",
        ]),
        Some(nat) => print_line(format!(
            "It is behind 1:1 NAT: other nodes reach {} at {public}.",
            nat.private_addr
        )),
    }
}

/// If the cluster's first node is behind NAT, warns that its public address is unverified. There is
/// no other node yet that could test the address.
fn warn_unverified(info: &Info) {
    if let Some(nat) = &info.swarm.nat {
        warning(format!(
            "{} is not an address of this host, so it is assumed to be the public address of {} \
             behind 1:1 NAT. Nothing has verified that: if it is mistyped, no node can join",
            info.swarm.node_addr, nat.private_addr
        ));
    }
}

/// Prints a warning for each problem that the daemon has found on this machine, with its remedy.
fn warn(info: &Info) {
    info.advice.iter().for_each(|advice| warning(format!("this node: {advice}")));
}
