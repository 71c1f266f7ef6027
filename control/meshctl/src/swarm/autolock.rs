//! `meshctl swarm unlock` and `swarm unlock-key`.

use std::io::{self, BufRead as _, IsTerminal as _, Read as _};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use mesh_api::{Info, Swarm, SwarmUnlock};

use crate::{
    client::Client,
    login,
    output::{print_line, print_lines},
};

/// The maximum length of the input line that holds the unlock key. A key has 52 characters.
const LINE_BYTES_MAX: u64 = 512;

#[derive(Debug, Args)]
pub(crate) struct KeyArgs {
    /// Print only the key
    #[arg(short, long)]
    quiet: bool,
    /// Replace the key; managers that are down or locked now still need the old key
    #[arg(long)]
    rotate: bool,
}

/// Reads the unlock key from the terminal, or from the first line of standard input.
pub(super) fn read_key() -> Result<String> {
    let mut key = String::new();
    if io::stdin().is_terminal() {
        key = login::prompt_line("Enter unlock key: ", false)?;
    } else {
        let read = io::stdin().lock().take(LINE_BYTES_MAX).read_line(&mut key);
        read.context("cannot read the unlock key")?;
    }
    ensure!(!key.trim().is_empty(), "the unlock key is needed: pass it on standard input");
    Ok(key)
}

pub(super) async fn unlock(client: &Client) -> Result<()> {
    let info: Info = client.get("/info").await?;
    match info.swarm.local_node_state.as_str() {
        "locked" => {
            client.post_unit("/swarm/unlock", Some(&SwarmUnlock { unlock_key: read_key()? })).await
        }
        "inactive" => bail!("this node is not part of a swarm"),
        _ => bail!("swarm is not locked"),
    }
}

pub(super) async fn key(client: &Client, args: &KeyArgs) -> Result<()> {
    if args.rotate {
        let swarm: Swarm = client.get("/swarm").await?;
        let version = swarm.version.index;
        let path = format!("/swarm/update?version={version}&rotateManagerUnlockKey=true");
        client.post_unit(&path, Some(&swarm.spec)).await?;
        if !args.quiet {
            print_lines(["Successfully rotated manager unlock key.", ""])?;
        }
    }
    show(client, args.quiet).await
}

pub(crate) async fn show(client: &Client, quiet: bool) -> Result<()> {
    let SwarmUnlock { unlock_key } = client.get("/swarm/unlockkey").await?;
    ensure!(!unlock_key.is_empty(), "no unlock key is set: `swarm update --autolock` creates one");
    if quiet {
        return print_line(unlock_key);
    }
    print_lines([
        "To unlock a restarted manager, run 'meshctl swarm unlock' and give this key:",
        "",
        &format!("    {unlock_key}"),
        "",
        "Keep it in a password manager: managers and backups need it.",
    ])
}
