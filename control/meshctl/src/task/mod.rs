//! `meshctl task`: commands for single tasks on any node of the cluster.

pub(crate) mod exec;
mod stats;
mod terminal;

use std::process::ExitCode;

use anyhow::Result;
use clap::Subcommand;

use crate::{client::Client, service::logs};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a command inside a task's namespaces, on whichever node the task runs
    Exec(exec::ExecArgs),
    /// Show the logs of a task
    Logs(logs::LogsArgs),
    /// Show the resource usage of running tasks
    Stats(stats::StatsArgs),
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<ExitCode> {
    match command {
        Command::Exec(args) => exec::run(client, args).await,
        Command::Stats(args) => stats::run(client, args).await.map(|()| ExitCode::SUCCESS),
        Command::Logs(args) => logs::run(client, args).await.map(|()| ExitCode::SUCCESS),
    }
}
