//! `mesh-trust`: runs one event of the `trust` benchmark in a running lab, for the demo.

use clap::Parser;
use mesh_lab::LabName;

/// Runs one failure or planned change under load, and prints what the clients saw.
#[derive(Debug, Parser)]
struct Cli {
    /// The event to run, such as "leader killed".
    event: String,
    /// The running lab to use. It must have a service `web` with five tasks on network `app`,
    /// published on port 8080.
    #[arg(long)]
    lab: LabName,
}

fn main() -> anyhow::Result<()> {
    let Cli { event, lab } = Cli::parse();
    mesh_trust::one(&event, &lab)
}
