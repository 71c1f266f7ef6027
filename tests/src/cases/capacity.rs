//! Networks get more subnets before they run out of addresses, and a cluster handles large numbers
//! of published services and tasks.

use std::{
    collections::BTreeSet,
    fs,
    net::{TcpListener, TcpStream},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use mesh_lab::{Lab, topology::CLIENT};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::json;

use super::{
    availability::ids,
    balance::{ECHO, dialer},
    group,
    ipv6::{answered, from_task, wait_source_preserved},
    join::{join, leave_all, token},
    restart::netns,
};
use crate::{
    cluster::{Cluster, SOON, WHOAMI, eventually},
    dialer::Dialer,
    load::TIMEOUT,
    runner::Skipped,
};

group!("capacity": networks_grow_under_running_tasks;
    long: two_thousand_services_are_published, a_thousand_published_tasks_get_traffic);

/// Creates its own cluster, whose subnets hold only five tasks, and scales a service to eight. The
/// networks must get additional subnets.
fn networks_grow_under_running_tasks(c: &Cluster) -> Result<()> {
    const TASKS: usize = 8;
    leave_all(c)?;
    let pool = "--default-addr-pool 10.88.0.0/16 --default-addr-pool-mask-length 29";
    c.docker("m1", &format!("swarm init --advertise-addr eth0 {pool}"))?.ok()?;
    join(c, "w1", &token(c, "m1", "worker")?)?.ok()?;
    c.wait_node("m1", "w1", "Ready")?;
    c.web(&format!("--replicas 2 -p {ECHO}:7 --lb round-robin"))?;
    let (old, before) = (c.wait_running("web", 2)?.remove(0), ids(c, "web")?);
    let held = answered(&dialer(c, "m1")?)?;

    let tasks = c.scale("web", TASKS)?;
    for network in ["app", "ingress"] {
        let config = &c.api("GET", &format!("/networks/{network}"))?["IPAM"]["Config"];
        ensure!(config[1]["Subnet"].is_string(), "{network} has not grown: {config}");
    }
    for task in &tasks {
        wait_source_preserved(&from_task(c, &old, task.addresses_on("app")?[0], 7)?)?;
        answered(&from_task(c, task, CLIENT.into(), 7)?)?;
    }
    for dialer in
        [dialer(c, "m1")?, dialer(c, "w1")?, from_task(c, &old, c.vips("web", "app")?[0], 7)?]
    {
        eventually(&format!("all tasks to answer {dialer}"), SOON, || {
            let tasks = BTreeSet::from_iter(dialer.answers(TASKS)?);
            ensure!(tasks.len() == TASKS, "only {tasks:?} answer");
            Ok(())
        })?;
    }
    held.echo()?;
    ensure!(ids(c, "web")?.is_superset(&before), "tasks were replaced");
    // Close the connection, or its task would wait for it before stopping.
    drop(held);
    leave_all(c)
}

/// Publishes 2,000 services. Only about one in 50 has a task, because the machine could not run
/// 2,000 tasks.
fn two_thousand_services_are_published(c: &Cluster) -> Result<()> {
    const PORTS: std::ops::Range<u16> = 10_000..12_000;
    let runs = |port: u16| port.is_multiple_of(50) || port + 1 == PORTS.end;
    let begin = Instant::now();
    for port in PORTS {
        let command = Vec::from_iter(WHOAMI.split(' '));
        let labels = json!({"mesh.runtime": "process"});
        let spec = json!({
            "Name": format!("s{port}"),
            "TaskTemplate": {"ContainerSpec": {"Image": "host", "Args": command, "Labels": labels}},
            "Mode": {"Replicated": {"Replicas": u8::from(runs(port))}},
            "EndpointSpec": {"Ports": [{"PublishedPort": port, "TargetPort": 7}]},
        });
        c.lab.call("m1", "POST", "/services/create", Some(&spec))?;
    }
    println!("    created in {:.1?}", begin.elapsed());
    for node in c.lab.nodes() {
        // Try the newest service first. Once a node serves it, the node knows all earlier services
        // too.
        for port in PORTS.rev() {
            let dialer = Dialer::outside(c, node.address, port);
            if runs(port) {
                let connection =
                    eventually(&format!("an answer {dialer}"), SOON * 6, || dialer.connect())?;
                ensure!(
                    connection.task == format!("s{port}.1"),
                    "{} answers {dialer}",
                    connection.task
                );
            } else {
                dialer.is_closed()?;
            }
        }
    }
    Ok(())
}

/// Each of 1,000 tasks must get connections through a published port. To save memory the tasks run
/// no server: they sleep, and the test listens in their namespaces.
fn a_thousand_published_tasks_get_traffic(c: &Cluster) -> Result<()> {
    const TASKS: usize = 1000;
    const MEMORY_KIB: u64 = 8 << 20;
    const START_TIMEOUT: Duration = Duration::from_secs(15 * 60);
    if available_kib()? < MEMORY_KIB {
        return Err(Skipped(format!("{TASKS} tasks need 8 GiB of free memory")).into());
    }
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit)?;
    let (begin, options) = (Instant::now(), format!("--replicas {TASKS} -p {ECHO}:7 --lb rr"));
    let options = format!("--name web --stop-grace-period 0s {options}");
    c.create(&Vec::from_iter(options.split(' ')), &["sleep", "infinity"])?;
    let tasks = eventually("all tasks to run", START_TIMEOUT, || {
        // Poll slowly, because listing so many tasks delays the manager in starting them.
        thread::sleep(Duration::from_secs(5));
        let tasks = c.running("web")?;
        ensure!(tasks.len() == TASKS, "only {} run", tasks.len());
        Ok(tasks)
    })?;
    println!("    running after {:.1?}", begin.elapsed());
    let mut listeners = Vec::new();
    for task in &tasks {
        let listener = Lab::inside_netns(&netns(c, task)?, || Ok(TcpListener::bind("[::]:7")?))?;
        listener.set_nonblocking(true)?;
        listeners.push(listener);
    }
    for address in c.lab.addresses(&c.lab.node("m1")?) {
        let mut waiting = Vec::from_iter(&listeners);
        eventually(&format!("all tasks to be called through {address}"), SOON * 3, || {
            let connect =
                |_| TcpStream::connect_timeout(&(address, ECHO).into(), TIMEOUT).map(drop);
            c.lab.inside("client", || Ok((0..TASKS).try_for_each(connect)?))?;
            waiting.retain(|listener| accept_all(listener) == 0);
            ensure!(waiting.is_empty(), "{} got no connection", waiting.len());
            Ok(())
        })?;
        // Drain the listeners. Otherwise a leftover connection could make a task look reachable
        // when the next address family is tested.
        listeners.iter().for_each(|listener| _ = accept_all(listener));
    }
    Ok(())
}

/// Closes the connections that wait at a listener, and returns their number.
fn accept_all(listener: &TcpListener) -> usize {
    std::iter::from_fn(|| listener.accept().ok()).count()
}

fn available_kib() -> Result<u64> {
    let memory = fs::read_to_string("/proc/meminfo")?;
    let line = memory.lines().find_map(|line| line.strip_prefix("MemAvailable:"));
    let number = line.and_then(|line| line.split_whitespace().next());
    Ok(number.context("/proc/meminfo has no MemAvailable")?.parse()?)
}
