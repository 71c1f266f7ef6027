//! Measures multicast from one sender to 8 listeners on two nodes, beside a bridge with VXLAN.
//!
//! One thread sends a burst and then empties the listeners' sockets, so the rate is that of one
//! core for all the work.

use std::{
    net::{Ipv4Addr, UdpSocket},
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use mesh_lab::Lab;

use crate::{
    cluster::{Cluster, Setup},
    peers::Peers,
    policy::Sampling,
    shell::{Netns, retry},
    table::{Figure, Row, Verdict},
};

pub(crate) const STEM: &str = "overlay-multicast";
const GROUP: (Ipv4Addr, u16) = (Ipv4Addr::new(239, 1, 2, 3), 7010);
const LISTENERS_PER_NODE: u32 = 4;
/// A burst fits into a socket's default buffer.
const BURST: usize = 64;

struct Group {
    sender: UdpSocket,
    listeners: Vec<UdpSocket>,
}

impl Group {
    /// Returns once every listener receives.
    fn join(sender: &Netns, listeners: &[Netns]) -> Result<Self> {
        let listen = || {
            let socket = UdpSocket::bind(GROUP)?;
            socket.join_multicast_v4(&GROUP.0, &Ipv4Addr::UNSPECIFIED)?;
            socket.set_nonblocking(true)?;
            Ok(socket)
        };
        let group = Self {
            sender: Lab::inside_netns(&sender.0, || Ok(UdpSocket::bind("0.0.0.0:0")?))?,
            listeners: listeners
                .iter()
                .map(|it| Lab::inside_netns(&it.0, listen))
                .collect::<Result<_>>()?,
        };
        group.sender.connect(GROUP)?;
        retry(Duration::from_secs(30), || {
            let received = group.burst()?;
            ensure!(received == BURST * listeners.len(), "{received} copies of a burst arrived");
            Ok(())
        })?;
        Ok(group)
    }

    /// Returns how many copies were received.
    fn burst(&self) -> Result<usize> {
        let (mut payload, mut received) = ([0; 64], 0);
        for _ in 0..BURST {
            self.sender.send(&payload)?;
        }
        for listener in &self.listeners {
            while listener.recv(&mut payload).is_ok() {
                received += 1;
            }
        }
        Ok(received)
    }

    fn kpps(&self, secs: f64) -> Result<f64> {
        let (start, mut received) = (Instant::now(), 0);
        while start.elapsed().as_secs_f64() < secs {
            received += self.burst()?;
        }
        Ok(received as f64 / start.elapsed().as_secs_f64() / 1e3)
    }
}

pub(crate) fn row(Sampling { rounds, secs }: Sampling, setup: Setup<'_>) -> Result<Row> {
    let network = "--opt multicast --opt multicast-rate=10000000";
    let cluster = Cluster::up("bench", Setup { network, ..setup })?;
    let mut peers = Peers::build(setup.mtu)?;
    let (mut tasks, mut bridged) = (Vec::new(), Vec::new());
    for (number, node) in [(1, "m1"), (2, "w1")] {
        for index in 1..=LISTENERS_PER_NODE {
            tasks.push(cluster.add_task(&format!("{node}-{index}"), node)?);
            bridged.push(peers.add_docker_task(number, index)?);
        }
    }
    let sender = peers.add_docker_task(1, LISTENERS_PER_NODE + 1)?;
    peers.flood_docker()?;
    let (mesh, bridge) =
        (Group::join(&cluster.add_task("sender", "m1")?, &tasks)?, Group::join(&sender, &bridged)?);
    let mut all = [("mesh", mesh, Vec::new()), ("bridge with VXLAN", bridge, Vec::new())];
    for round in 0..rounds {
        eprintln!("multicast · round {}/{rounds}", round + 1);
        for index in [round % 2, 1 - round % 2] {
            let (_, group, rates) = &mut all[index];
            rates.push(group.kpps(secs)?);
        }
    }
    let figures = Vec::from(all.map(|(name, _, rates)| Figure::new(name, rates, 0, 0)));
    let verdicts = Vec::from_iter(Verdict::of(&figures, "mesh", "bridge with VXLAN", 1.0));
    let measure = "64 bytes to 8 listeners on two nodes".into();
    Ok(Row { measure, unit: "kpps received".into(), figures, verdicts })
}
