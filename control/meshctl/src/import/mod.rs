//! `meshctl import swarm`: moves a Docker Swarm that runs on the same machines into this cluster.
//!
//! The command keeps no state of its own. A label on each side's services says which side is
//! stopped, and a digest beside each volume says what was last copied. So it can be killed at any
//! moment, and a second run goes on from there.

mod create;
mod cut_over;
mod findings;
mod groups;
mod inventory;
mod left_behind;
mod nodes;
mod options;
mod plan;
mod secrets;
mod slots;
mod spec;
mod step;
mod survey;
mod undo;
mod volume;

use std::os::{
    linux::net::SocketAddrExt as _,
    unix::net::{SocketAddr, UnixListener},
};

use anyhow::{Context as _, Result, ensure};
use clap::Subcommand;

use self::{findings::Verdict, inventory::Inventory, options::Options, plan::Plan};
use crate::{client::Client, output::note};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Import a running Swarm, and cut over to it one group of stacks at a time
    ///
    /// Run it on a machine that is a manager of both. It prints a plan, and creates the networks,
    /// configs, secrets, node labels and services, with the services stopped. Each run can be
    /// repeated. See /usr/share/doc/mesh/docs/from-swarm.md
    Swarm(Box<Options>),
    /// Do the part of a cut-over that needs a node's files
    #[command(hide = true)]
    Step,
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    let Command::Swarm(options) = command else { return step::run().await };
    // A daemon's refusal would be printed alone, without the object and the way to go on.
    import(client, &options)
        .await
        .map_err(|error| anyhow::Error::msg(mesh_types::error_chain(&error)))
}

async fn import(client: &Client, options: &Options) -> Result<()> {
    // The kernel frees an abstract socket's name however the process ends.
    let lock = || UnixListener::bind_addr(&SocketAddr::from_abstract_name("mesh-import")?);
    let _lock = lock().context("another import runs on this machine: wait until it ends")?;
    let (docker, _) = inventory::connect(&options.from, "--from").await?;
    secrets::remove_reader(&docker).await?;
    nodes::remove_helper(client).await?;
    let swarm = Inventory::read(&docker).await.context("cannot read the Swarm")?;
    let mut plan = Plan::make(options, swarm, Inventory::read(client).await?).await?;
    if options.undo.is_some() {
        return undo::run(&plan).await;
    }
    let surveyed = survey::findings(&plan).await;
    plan.findings.extend(surveyed);
    plan.print()?;
    let missing = plan.findings.iter().filter(|it| it.verdict == Verdict::Missing).count();
    if !options.dry_run && (missing == 0 || options.cut_over.is_none()) {
        let mesh = create::all(&plan).await?;
        if options.cut_over.is_some() {
            return cut_over::forward(&plan, &mesh).await;
        }
        for group in plan.groups.iter().filter(|it| !plan.is_blocked(it) && !plan.has_moved(it)) {
            note(format!("Ready for: meshctl import swarm --cut-over {}", group.name));
        }
    }
    ensure!(missing == 0, "follow the plan's rows `missing`, and run this again");
    Ok(())
}
