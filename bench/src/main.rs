//! `mesh-bench` compares mesh with similar tools, measures how failures affect users, and writes
//! the results as tables. The compared tools take turns within one run.

mod cluster;
mod cni;
mod connections;
mod containers;
mod control;
mod dns;
mod dns_servers;
mod docs;
mod encrypted;
mod failed;
mod floating;
mod instructions;
mod lb;
mod multicast;
mod outgoing;
mod overlay;
mod parent;
mod peers;
mod policy;
mod scale;
mod selection;
mod shell;
mod subject;
mod table;
mod volumes;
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
    /// Compares the unencrypted overlay with plain routing and with Docker's overlay.
    Overlay(overlay::Overlay),
    /// Compares the encrypted overlay with wireguard-go and nebula.
    Encrypted(encrypted::Encrypted),
    /// Compares load balancing with nftables, iptables and haproxy.
    Lb(lb::Lb),
    /// Compares the throughput of an outgoing address with that of a published port.
    Outgoing(outgoing::Outgoing),
    /// Measures a node that holds a million connections through a published port.
    Connections(connections::Connections),
    /// Compares the DNS resolver with unbound, nsd and dnsmasq.
    Dns(dns::Dns),
    /// Compares the CNI plugin with Debian's `bridge` plugin.
    Cni(cni::Cni),
    /// Compares running containers on mesh and on Docker's engine.
    Containers(containers::Containers),
    /// Compares deployments and rolling updates with Docker Swarm.
    Stacks(containers::Options),
    /// Compares the move of a volume with `tar` through a TCP connection.
    Volumes(volumes::Volumes),
    /// Measures the cost of many tasks and of many services, or of many nodes.
    Scale(scale::Scale),
    /// Records the responses of Docker's engine, which tests compare with mesh's.
    Record(containers::Record),
    /// Compares raft writes with etcd.
    Control(control::Control),
    /// Runs a manager or the etcd writers, as a child process of the `control` benchmark.
    #[command(hide = true, subcommand)]
    ControlPart(control::Part),
    /// Measures how failures and planned changes affect clients. Each event is repeated many times.
    Trust(mesh_trust::Options),
    /// Builds the networks that mesh is compared with (plain routing and Docker's overlay), and
    /// checks that they carry packets.
    Peers,
    /// Counts one path's instructions. `cargo xtask bench peers` starts this in an emulator.
    #[command(hide = true)]
    Instructions(instructions::Instructions),
    /// Writes the tables of docs/performance.md and README.md from the results.
    Docs(docs::Docs),
    /// Runs one traffic generator or its server. The benchmarks start this inside a namespace.
    #[command(hide = true)]
    Work(work::Work),
}

fn main() -> Result<()> {
    match Cli::parse().command {
        Command::Overlay(options) => overlay::run(&options),
        Command::Encrypted(options) => parent::watch(encrypted::clean, || encrypted::run(&options)),
        Command::Lb(options) => parent::watch(lb::clean, || lb::run(&options)),
        Command::Connections(options) => {
            parent::watch(connections::clean, || connections::run(&options))
        }
        Command::Outgoing(options) => parent::watch(outgoing::clean, || outgoing::run(&options)),
        Command::Dns(options) => dns::run(&options),
        Command::Cni(options) => parent::watch(cni::clean, || cni::run(&options)),
        Command::Containers(options) => containers::run(&options),
        Command::Stacks(options) => containers::stacks::run(&options),
        Command::Volumes(options) => parent::watch(volumes::clean, || volumes::run(&options)),
        Command::Scale(options) => parent::watch(scale::clean, || scale::run(&options)),
        Command::Record(options) => containers::record(&options),
        Command::Control(options) => control::run(&options),
        Command::ControlPart(part) => control::part(part),
        Command::Trust(options) => {
            let events = || mesh_trust::run(&options, &table::machine());
            let floating = || floating::run(options.rounds, &options.out);
            match options.only.as_deref() {
                _ if options.against.is_some() => events(),
                Some("floating") => floating(),
                Some(_) => events(),
                None => events().and_then(|()| floating()),
            }
        }
        Command::Peers => {
            let peers = peers::Peers::build(1500)?;
            for path in [peers.raw(), peers.docker(), peers.routed_from_outside()] {
                let _server = path.server.serve(1, "--bind 0.0.0.0")?;
                let out = path.client.work(0, &format!("rr --to {} --secs 0.5", path.to))?;
                println!("{}: {out}", path.name);
            }
            Ok(())
        }
        Command::Instructions(options) => instructions::run(&options),
        Command::Docs(options) => docs::run(&options),
        Command::Work(work) => work::run(work),
    }
}
