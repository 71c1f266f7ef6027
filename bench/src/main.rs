//! `mesh-bench` compares mesh with similar tools in interleaved rounds of one run, measures how
//! failures affect users, and writes the results as tables.

mod cluster;
mod cni;
mod containers;
mod control;
mod dns;
mod dns_servers;
mod docs;
mod encrypted;
mod failed;
mod lb;
mod overlay;
mod parent;
mod peers;
mod policy;
mod selection;
mod shell;
mod subject;
mod table;
mod trust;
mod work;

use anyhow::Result;
use clap::{Parser, Subcommand};

#[derive(Debug, Parser)]
#[command(name = "mesh-bench", version, about)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// The clear overlay beside raw routing and Docker's path.
    Overlay(overlay::Overlay),
    /// The encrypted overlay beside wireguard-go and nebula.
    Encrypted(encrypted::Encrypted),
    /// Balancing beside nftables, iptables and haproxy.
    Lb(lb::Lb),
    /// The resolver beside unbound, nsd and dnsmasq.
    Dns(dns::Dns),
    /// The CNI plugin beside Debian's `bridge`.
    Cni(cni::Cni),
    /// Containers beside Docker's engine.
    Containers(containers::Containers),
    /// Deployments and rolling updates beside Docker Swarm.
    Stacks(containers::Options),
    /// What many tasks and many services cost.
    Scale(containers::scale::Scale),
    /// Records what Docker's engine answers, for the tests.
    Record(containers::Record),
    /// Writes through raft beside etcd's.
    Control(control::Control),
    /// A manager, or writers to etcd (used by `control`).
    #[command(hide = true, subcommand)]
    ControlPart(control::Part),
    /// The effect of failures and changes on users, each measured many times.
    Trust(trust::Trust),
    /// One event of `trust` in a lab that is up (used by the demo).
    #[command(hide = true)]
    Event(trust::One),
    /// Builds only the reference paths and checks that they carry packets.
    Peers,
    /// Writes the tables of docs/performance.md and README.md from the results.
    Docs(docs::Docs),
    /// One workload, inside a namespace (used by the benchmarks themselves).
    #[command(hide = true)]
    Work(work::Work),
}

fn main() -> Result<()> {
    match Cli::parse().command {
        Command::Overlay(options) => overlay::run(&options),
        Command::Encrypted(options) => parent::watch(encrypted::clean, || encrypted::run(&options)),
        Command::Lb(options) => parent::watch(lb::clean, || lb::run(&options)),
        Command::Dns(options) => dns::run(&options),
        Command::Cni(options) => parent::watch(cni::clean, || cni::run(&options)),
        Command::Containers(options) => containers::run(&options),
        Command::Stacks(options) => containers::stacks::run(&options),
        Command::Scale(options) => containers::scale::run(&options),
        Command::Record(options) => containers::record(&options),
        Command::Control(options) => control::run(&options),
        Command::ControlPart(part) => control::part(part),
        Command::Trust(options) => trust::run(&options),
        Command::Event(options) => trust::one(&options),
        Command::Peers => {
            let peers = peers::Peers::build(1500)?;
            for path in [peers.raw(), peers.docker(), peers.routed_from_outside()] {
                let _server = path.server.serve(1, "--bind 0.0.0.0")?;
                let out = path.client.work(0, &format!("rr --to {} --secs 0.5", path.to))?;
                println!("{}: {out}", path.name);
            }
            Ok(())
        }
        Command::Docs(options) => docs::run(&options),
        Command::Work(work) => work::run(work),
    }
}
