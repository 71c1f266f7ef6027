//! An idle metered node behind a home router that forgets its ports.

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow, ensure};
use mesh_lab::{DaemonSignal, Lab};

use super::{
    encryption::{connected, tasks_on_each_node},
    group,
    idle::{WINDOW, latest_rates, make_w2_metered},
    restart::netns,
};
use crate::{
    cluster::{Cluster, Task, eventually, promptly},
    released::{self, Release},
};

group!("idle_home": peers_reach_it_soon_after_its_routers_reset, a_lost_node_of_0_4_reaches_it_too);

/// In bytes a second.
const BUDGET: u64 = 500;
/// The bytes of one keepalive.
const ECHO: u64 = 138;
/// A keepalive after 2 s, a request after 0.3 s, and slack for a busy machine.
const REACHED_WITHIN: Duration = Duration::from_millis(3500);

fn peers_reach_it_soon_after_its_routers_reset(c: &Cluster) -> Result<()> {
    make_w2_metered(c)?;
    let tasks = tasks_on_each_node(c, "")?;

    let mut senders = Vec::new();
    for task in tasks.iter().filter(|task| task.node != "w2") {
        senders.push(netns(c, task)?);
    }

    reset_when_quiet(c, &senders, address_on_w2(&tasks)?, BUDGET)
}

/// Such a node cannot ask for a keepalive.
fn a_lost_node_of_0_4_reaches_it_too(c: &Cluster) -> Result<()> {
    make_w2_metered(c)?;
    c.lab.replace_daemon("w1", &released::program(Release::LAST, "meshd")?, &[])?;
    c.wait_node("m1", "w1", "Ready")?;

    let outcome = reset_beside_lost_w1(c);

    c.lab.set_link("w1", true)?;
    c.lab.replace_daemon("w1", &c.lab.meshctl().with_file_name("meshd"), &[])?;
    c.wait_node("m1", "w1", "Ready")?;
    outcome
}

fn reset_beside_lost_w1(c: &Cluster) -> Result<()> {
    let tasks = tasks_on_each_node(c, "")?;
    let (task, _, address) = connected(c, &tasks, "w1", "w2")?;
    let sender = netns(c, &task)?;

    // It stays lost until its daemon returns.
    c.lab.end_daemon("w1", DaemonSignal::Kill)?;
    c.lab.set_link("w1", false)?;
    eventually("w1 to be lost", 2 * WINDOW, || c.wait_node("m1", "w1", "Down"))?;
    c.lab.set_link("w1", true)?;

    reset_when_quiet(c, &[sender], &address, BUDGET + ECHO)
}

fn address_on_w2(tasks: &[Task]) -> Result<&str> {
    let task = tasks.iter().find(|task| task.node == "w2").context("no task on w2")?;
    task.addresses.get("app").map(String::as_str).context("a task without an address")
}

/// `senders` are the namespaces that must then reach `address`.
fn reset_when_quiet(c: &Cluster, senders: &[PathBuf], address: &str, budget: u64) -> Result<()> {
    let mut samples = Vec::new();
    let rate = eventually("the node to be quiet", 4 * WINDOW, || {
        samples.push((Instant::now(), vec![sent(c)?]));

        let rate = latest_rates(&samples).context("the first window is not over")?[0];
        ensure!(rate <= budget, "it sends {rate} B/s");
        Ok(rate)
    })?;

    // The wait is longest just after a keepalive.
    let before = sent(c)?;
    promptly("the node to send", WINDOW, || {
        ensure!(sent(c)? >= before + ECHO, "it is silent");
        Ok(())
    })?;

    c.lab.forget_ports("w2")?;
    let waits = thread::scope(|scope| {
        let mut threads = Vec::new();
        for sender in senders {
            threads.push(scope.spawn(move || Lab::inside_netns(sender, || time_to_reach(address))));
        }

        let mut waits = Vec::new();
        for thread in threads {
            waits.push(thread.join().map_err(|_| anyhow!("a sender panicked"))??);
        }
        anyhow::Ok(waits)
    })?;

    println!("    it sends {rate} B/s, and its peers wait for {waits:.1?}");
    ensure!(waits.iter().all(|wait| *wait < REACHED_WITHIN), "its peers wait for {waits:.1?}");
    Ok(())
}

fn time_to_reach(address: &str) -> Result<Duration> {
    let server = SocketAddr::new(address.parse()?, 80);
    let started_at = Instant::now();

    promptly("the task to answer", WINDOW, || {
        TcpStream::connect_timeout(&server, Duration::from_millis(200))?;
        Ok(started_at.elapsed())
    })
}

/// The bytes that `w2` has sent so far.
fn sent(c: &Cluster) -> Result<u64> {
    let devices = c.lab.inside("w2", || Ok(fs::read_to_string("/proc/thread-self/net/dev")?))?;
    let row = devices.lines().find_map(|line| line.trim().strip_prefix("eth0:"));
    let bytes = row.and_then(|row| row.split_whitespace().nth(8));
    Ok(bytes.with_context(|| format!("no uplink in {devices}"))?.parse()?)
}
