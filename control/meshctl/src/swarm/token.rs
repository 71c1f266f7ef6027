//! `meshctl swarm join-token`.

use std::net::SocketAddr;

use anyhow::{Context, Result, bail};
use clap::{Args, ValueEnum};
use jiff::Timestamp;
use mesh_api::{Info, JoinTokenCreate, Node, Swarm, TemporaryToken};
use serde_json::json;

use crate::{
    client::{Client, escape},
    flags::long_duration,
    output::{Format, Table, print_line, print_lines, short},
    usage::Usage,
};

#[derive(Debug, Args)]
pub(crate) struct TokenArgs {
    /// The role that the token grants
    #[arg(required_unless_present_any = ["list", "revoke"])]
    role: Option<TokenRole>,
    /// Print only the token, or only the ids with --list
    #[arg(short, long)]
    quiet: bool,
    /// Replace the token, and revoke the role's temporary tokens; nodes that have already joined
    /// are not affected
    #[arg(long, conflicts_with_all = ["ttl", "uses"])]
    rotate: bool,
    /// Create a temporary token that expires after this time (default with --uses: 24h)
    #[arg(long, value_parser = long_duration, value_name = "DURATION")]
    ttl: Option<u64>,
    /// Create a temporary token that admits only this many nodes
    #[arg(long, value_name = "COUNT")]
    uses: Option<u32>,
    /// List the temporary tokens that are still valid
    #[arg(long, conflicts_with_all = ["rotate", "ttl", "uses"])]
    list: bool,
    /// Revoke a temporary token
    #[arg(long, value_name = "ID", conflicts_with_all = ["role", "rotate", "ttl", "uses", "list"])]
    revoke: Option<String>,
    /// With --list, --ttl or --uses: `table`, `json` or a Go template
    #[arg(long, value_name = "FORMAT", conflicts_with_all = ["quiet", "revoke"])]
    format: Option<Format>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum TokenRole {
    Worker,
    Manager,
}

const PATH: &str = "/mesh/join-tokens";
const COLUMNS: &[(&str, &str)] = &[
    ("ID", "ID"),
    ("ROLE", "Role"),
    ("EXPIRES", "ExpiresAt"),
    ("USES LEFT", "UsesLeft"),
    ("TOKEN", "Token"),
];

pub(super) async fn run(client: &Client, args: TokenArgs) -> Result<()> {
    let role = args.role.filter(|_| !args.list);
    if let Some(role) = role.filter(|_| args.ttl.is_none() && args.uses.is_none()) {
        return show_permanent(client, role, &args).await;
    }
    match (role, &args.revoke) {
        (Some(role), _) => create(client, role, &args).await,
        (None, Some(id)) if id.starts_with("SWMTKN-") => {
            bail!(Usage("--revoke takes the id that --list shows, not the token".into()))
        }
        (None, Some(id)) => {
            client.delete(&format!("{PATH}/{}", escape(id))).await?;
            print_line(id)
        }
        (None, None) => list(client, &args).await,
    }
}

async fn show_permanent(client: &Client, role: TokenRole, args: &TokenArgs) -> Result<()> {
    if args.format.is_some() {
        bail!(Usage("--format needs --list, --ttl or --uses: -q prints the token alone".into()));
    }
    let mut swarm: Swarm = client.get("/swarm").await?;
    if args.rotate {
        let path = format!(
            "/swarm/update?version={}&rotateWorkerToken={}&rotateManagerToken={}",
            swarm.version.index,
            role == TokenRole::Worker,
            role == TokenRole::Manager
        );
        client.post_unit(&path, Some(&swarm.spec)).await?;
        swarm = client.get("/swarm").await?;
        if !args.quiet {
            print_lines([&format!("Successfully rotated {} join token.", role_name(role)), ""])?;
        }
    }
    let token = secret(&swarm, role)?;
    if args.quiet { print_line(token) } else { print_instructions(client, &token, role).await }
}

async fn create(client: &Client, role: TokenRole, args: &TokenArgs) -> Result<()> {
    let request = JoinTokenCreate { role: role_name(role).into(), ttl: args.ttl, uses: args.uses };
    let created: TemporaryToken = client.post(PATH, Some(&request)).await?;
    if args.quiet {
        return print_line(created.token);
    }
    if args.format.is_some() {
        return print_table(&[created], COLUMNS, args);
    }
    print_instructions(client, &created.token, role).await?;
    let (id, end) = (short(&created.id), expiry(&created)?);
    print_lines(["", &format!("Token {id} expires at {end}. It cannot be shown again.")])
}

async fn list(client: &Client, args: &TokenArgs) -> Result<()> {
    let mut tokens: Vec<TemporaryToken> = client.get(PATH).await?;
    tokens.retain(|token| args.role.is_none_or(|role| role_name(role) == token.role));
    if args.quiet {
        return print_lines(tokens.iter().map(|token| short(&token.id)));
    }
    print_table(&tokens, &COLUMNS[..COLUMNS.len() - 1], args)
}

fn print_table(
    tokens: &[TemporaryToken],
    columns: &'static [(&str, &str)],
    args: &TokenArgs,
) -> Result<()> {
    let format = args.format.as_ref().unwrap_or(&Format::Table);
    let mut table = Table::new(columns);
    for token in tokens {
        let shows_any = token.uses_left.is_none() && *format != Format::Json;
        let uses = if shows_any { json!("any") } else { json!(token.uses_left) };
        let (id, end) = (short(&token.id), expiry(token)?);
        let cells = [json!(id), json!(token.role), json!(end), uses, json!(token.token)];
        table.values(cells.into_iter().take(columns.len()).collect());
    }
    table.print(format)
}

fn expiry(token: &TemporaryToken) -> Result<String> {
    let time: Timestamp = token.expires_at.parse().context("cannot read the token's expiry")?;
    Ok(format!("{time:.0}"))
}

/// Prints the command with which a node joins.
async fn print_instructions(client: &Client, token: &str, role: TokenRole) -> Result<()> {
    let info: Info = client.get("/info").await?;
    let address = manager_address(client, &info.swarm.node_id).await?;
    match unjoinable_reason(&address) {
        Some(why) => print_line(why),
        None => join_line(&address, token, role),
    }
}

fn role_name(role: TokenRole) -> &'static str {
    match role {
        TokenRole::Worker => "worker",
        TokenRole::Manager => "manager",
    }
}

pub(super) fn secret(swarm: &Swarm, role: TokenRole) -> Result<String> {
    let Some(tokens) = &swarm.join_tokens else { bail!("only an admin may see the join tokens") };
    Ok(match role {
        TokenRole::Worker => tokens.worker.clone(),
        TokenRole::Manager => tokens.manager.clone(),
    })
}

pub(super) async fn manager_address(client: &Client, node: &str) -> Result<String> {
    let manager: Node = client.get(&format!("/nodes/{}", escape(node))).await?;
    manager.manager_status.map(|status| status.addr).context("this node is not a manager")
}

pub(super) fn unjoinable_reason(manager: &str) -> Option<String> {
    let address = manager.parse::<SocketAddr>().ok()?.ip();
    address.is_loopback().then(|| {
        format!(
            "No other node can join this swarm: it advertises the loopback address {address}. \
             See /usr/share/doc/mesh/docs/install.md#one-machine"
        )
    })
}

pub(super) fn join_line(address: &str, token: &str, role: TokenRole) -> Result<()> {
    print_lines([
        &format!("To add a {} to this swarm, run the following command:", role_name(role)),
        "",
        &format!("    meshctl swarm join --token {token} {address}"),
    ])
}
