//! An idle metered node behind a home router that forgets its ports.

use std::{
    fs,
    net::UdpSocket,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use mesh_lab::{DaemonSignal, Lab};

use super::{
    encryption::{connected, tasks_on_each_node},
    group,
    idle::{WINDOW, latest_rates, make_w2_metered},
    restart::netns,
};
use crate::cluster::{Cluster, eventually, promptly};

group!("idle_home": peers_reach_it_soon_after_its_routers_reset);

/// In bytes a second.
const BUDGET: u64 = 500;
/// A keepalive after 2 s, a request after 0.3 s, and slack for a busy machine.
const REACHED_WITHIN: Duration = Duration::from_millis(3500);
const RESETS: u8 = 8;

fn peers_reach_it_soon_after_its_routers_reset(c: &Cluster) -> Result<()> {
    make_w2_metered(c)?;
    let pair = Pair::open(c)?;
    wait_quiet(c)?;

    // A daemon would report the silent node, which then probes all its peers.
    c.lab.end_daemon("w1", DaemonSignal::Kill)?;
    let outcome = pair.survives_resets(c);

    c.lab.start("w1")?;
    c.wait_node("m1", "w1", "Ready")?;
    outcome
}

/// Sockets in tasks on `w1` and `w2`. The second never answers, so its node stays idle.
struct Pair {
    sender: UdpSocket,
    receiver: UdpSocket,
}

impl Pair {
    fn open(c: &Cluster) -> Result<Self> {
        let (from, to, address) = connected(c, &tasks_on_each_node(c, "")?, "w1", "w2")?;
        let sender = Lab::inside_netns(&netns(c, &from)?, || Ok(UdpSocket::bind("0.0.0.0:0")?))?;
        let receiver =
            Lab::inside_netns(&netns(c, &to)?, || Ok(UdpSocket::bind((address.as_str(), 0))?))?;

        receiver.set_read_timeout(Some(Duration::from_millis(100)))?;
        Ok(Self { sender, receiver })
    }

    /// Each reset follows the packet that has repaired the last one, which is the worst moment.
    fn survives_resets(&self, c: &Cluster) -> Result<()> {
        let mut waits = Vec::new();
        for reset in 0..RESETS {
            c.lab.forget_ports("w2")?;
            let reset_at = Instant::now();

            promptly("a datagram to arrive", WINDOW, || self.deliver(reset))?;
            waits.push(reset_at.elapsed());
            ensure!(reset_at.elapsed() < REACHED_WITHIN, "its peer waits for {waits:.1?}");
        }

        println!("    its peer waits for {waits:.1?}");
        Ok(())
    }

    fn deliver(&self, mark: u8) -> Result<()> {
        self.sender.send_to(&[mark], self.receiver.local_addr()?)?;

        let mut received = [!mark];
        while received != [mark] {
            self.receiver.recv(&mut received)?;
        }
        Ok(())
    }
}

fn wait_quiet(c: &Cluster) -> Result<()> {
    let mut samples = Vec::new();
    eventually("the node to be quiet", 4 * WINDOW, || {
        samples.push((Instant::now(), vec![sent(c)?]));

        let rate = latest_rates(&samples).context("the first window is not over")?[0];
        ensure!(rate <= BUDGET, "it sends {rate} B/s");
        Ok(())
    })
}

/// The bytes that `w2` has sent so far.
fn sent(c: &Cluster) -> Result<u64> {
    let devices = c.lab.inside("w2", || Ok(fs::read_to_string("/proc/thread-self/net/dev")?))?;
    let row = devices.lines().find_map(|line| line.trim().strip_prefix("eth0:"));
    let bytes = row.and_then(|row| row.split_whitespace().nth(8));
    Ok(bytes.with_context(|| format!("no uplink in {devices}"))?.parse()?)
}
