//! The guest's part of `cargo xtask bench peers`: sets up one encrypted path, and prints what each
//! load costs the whole machine. The figures are instructions only in that command's emulator.

mod clock;
mod load;
mod swarm;
mod wireguard;
mod wiring;

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use mesh_lab::Lab;
use serde_json::json;

use self::{
    load::Load,
    wiring::{HOSTS, Wiring},
};
use crate::{
    cluster::{Cluster, Setup, Via, published},
    peers::Path,
    shell::{Netns, retry},
};

const LAB: &str = "counted";
/// How long a new path may take to carry traffic.
const START_TIMEOUT: Duration = Duration::from_secs(20);
const MEGABYTE: u32 = 1_000_000;

/// A row's name, how its client reaches the server, and what it does.
type Row = (&'static str, Via, Load);

/// The rows for which the switch carries packets, as a wire does.
const IN_PACKETS: &[Row] = &[
    ("response of 64 B", Via::Vip, Load::Download(64)),
    ("response of 1.3 kB", Via::Vip, Load::Download(1300)),
    ("response of 1.4 kB", Via::Vip, Load::Download(1400)),
    ("response of 4 kB", Via::Vip, Load::Download(4000)),
    ("response of 16 kB", Via::Vip, Load::Download(16_000)),
    ("response of 64 kB", Via::Vip, Load::Download(64_000)),
    ("response of 1 MB", Via::Vip, Load::Download(MEGABYTE)),
    ("connection", Via::Vip, Load::Connection),
    ("connection, published port", Via::PublishedPort, Load::Connection),
    ("upload of 1 MB, published port", Via::PublishedPort, Load::Upload(MEGABYTE)),
];
/// The rows for which GSO frames cross the switch whole, as they do between veth links.
const IN_FRAMES: &[Row] = &[("response of 1 MB, whole frames", Via::Vip, Load::Download(MEGABYTE))];

/// Options of the command.
#[derive(Debug, Args)]
pub(crate) struct Instructions {
    tunnel: Tunnel,
    /// How many samples each row gets.
    #[arg(long)]
    samples: u16,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Tunnel {
    Mesh,
    Kernel,
    Wireguard,
    Swarm,
}

/// What the loads need of a lab or of a [`Wiring`]. Both give their machines the same names.
trait Testbed {
    fn machine(&self, name: &str) -> Netns;
    fn ends(&self, via: Via) -> Result<Path>;
}

impl Testbed for Cluster {
    fn machine(&self, name: &str) -> Netns {
        self.netns(name)
    }

    fn ends(&self, via: Via) -> Result<Path> {
        self.path(LAB, via)
    }
}

impl Testbed for Wiring {
    fn machine(&self, name: &str) -> Netns {
        self.netns(name)
    }

    fn ends(&self, via: Via) -> Result<Path> {
        Ok(self.path(via))
    }
}

pub(crate) fn run(options: &Instructions) -> Result<()> {
    let testbed: Box<dyn Testbed> = match options.tunnel {
        Tunnel::Mesh => Box::new(lab(&[], "on")?),
        Tunnel::Kernel => Box::new(lab(&["--encryption-backend=kernel"], "kernel_backend")?),
        Tunnel::Wireguard => Box::new(wireguard::wire()?),
        Tunnel::Swarm => Box::new(swarm::wire()?),
    };
    Lab::inside_netns(&testbed.ends(Via::Vip)?.server.0, load::start_server)?;

    set_segmenting(&*testbed, true)?;
    count(&*testbed, IN_PACKETS, options.samples)?;

    set_segmenting(&*testbed, false)?;
    count(&*testbed, IN_FRAMES, options.samples)
}

/// Starts a lab, and waits until both nodes report this state of their BPF path. Otherwise a node
/// that has fallen back to another way of encrypting would be counted under the wrong name.
fn lab(meshd_args: &[&str], bpf_path: &str) -> Result<Cluster> {
    let cluster = Cluster::up(LAB, Setup { meshd_args, ..Setup::DEFAULT })?;

    retry(START_TIMEOUT, || {
        let paths = cluster.get("/mesh/network-paths")?;
        let is_ready = |node: usize| paths["Nodes"][node]["Paths"][0]["BPFPath"] == bpf_path;
        ensure!((0..HOSTS.len()).all(is_ready), "the BPF path is not {bpf_path:?}: {paths}");
        Ok(())
    })?;
    Ok(cluster)
}

/// Sets whether each host cuts its frames into packets, and merges those that it receives by GRO.
fn set_segmenting(testbed: &dyn Testbed, is_on: bool) -> Result<()> {
    let gro = if is_on { "on" } else { "off" };
    let offload = if is_on { "off" } else { "on" };

    for host in HOSTS {
        testbed.machine(host.name).sh(&format!(
            "ethtool -K eth0 gro {gro} tso {offload} tx-udp-segmentation {offload} \
             tx-udp_tnl-segmentation {offload} tx-udp_tnl-csum-segmentation {offload}"
        ))?;
        // A veth link passes packets to GRO only if its other end has no TSO.
        testbed.machine("router").sh(&format!("ethtool -K {} tso {offload}", host.name))?;
    }
    Ok(())
}

/// Prints a line of JSON for each row.
fn count(testbed: &dyn Testbed, rows: &[Row], samples: u16) -> Result<()> {
    for &(name, via, work) in rows {
        let path = testbed.ends(via)?;
        let port = if via == Via::PublishedPort { published(load::PORT) } else { load::PORT };
        let server = SocketAddr::new(path.to.parse()?, port);

        let counts = Lab::inside_netns(&path.client.0, || {
            retry(START_TIMEOUT, || load::probe(server))?;
            work.count(server, samples)
        });
        println!("COUNT {}", json!({ "row": name, "samples": counts.context(name)? }));
    }
    Ok(())
}
