//! The flags of `meshctl import swarm`.

use clap::Args;

use crate::output::Format;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Docker's socket, on this machine and by default on each node
    #[arg(long, value_name = "URL", default_value = "unix:///var/run/docker.sock")]
    pub(super) from: String,
    /// Docker's socket on a node where it differs (may be repeated)
    #[arg(long, value_name = "NODE=URL", value_parser = pair)]
    pub(super) from_node: Vec<(String, String)>,
    /// Only print the plan
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Read the secrets without asking
    #[arg(short, long)]
    pub(super) yes: bool,
    /// Stop a group in the Swarm, copy its data, and start it here; any of its stacks names it
    #[arg(long, value_name = "GROUP", group = "direction")]
    pub(super) cut_over: Option<String>,
    /// Cut over, or go back, although anonymous volumes have data, which then stays behind
    #[arg(long, requires = "direction")]
    pub(super) leave_anonymous_volumes: bool,
    /// Give the services your registry logins, so that they can pull private images
    #[arg(long)]
    pub(super) with_registry_auth: bool,
    /// Stop a group here, and start it in the Swarm again
    #[arg(long, value_name = "GROUP", group = "direction", conflicts_with = "dry_run")]
    pub(super) undo: Option<String>,
    /// Copy what was written here back to Docker's volumes
    #[arg(long, requires = "undo")]
    pub(super) copy_back: bool,
    /// Go back without what was written here; the next cut-over overwrites it
    #[arg(long, requires = "undo", conflicts_with = "copy_back")]
    pub(super) discard: bool,
    /// Go back although the Swarm may give a replica another slot's node
    #[arg(long, requires = "undo")]
    pub(super) mix_slots: bool,
    /// How many seconds services may take to stop, and to start
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    pub(super) timeout: u32,
    /// The plan's format: `table`, `json` (one object per line), a Go template, or `table TEMPLATE`
    #[arg(long, default_value = "table", hide_default_value = true, value_name = "FORMAT")]
    pub(super) format: Format,
}

fn pair(text: &str) -> Result<(String, String), &'static str> {
    let (node, url) = text.split_once('=').ok_or("write NODE=unix://PATH")?;
    Ok((node.to_owned(), url.to_owned()))
}
