//! Nodes behind home routers, in difficult situations: a shared public address, equal private
//! subnets, a changing public address, and a relay that dies.
//!
//! `m1` is behind 1:1 NAT and `w1` has no NAT, so both can relay packets for other nodes. `w2` and
//! `w3` are behind the same home router. `w4` is behind another router, whose LAN has the same
//! private subnet.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use mesh_lab::{DaemonSignal, Role, Shape};

use super::{
    address_in, all_reach_all, is_direct, reaches, relay_of, serves, task_on, wait_healthy,
};
use crate::{
    cases::{availability::pause, encryption::tasks_on_each_node, group, restart::netns},
    cluster::{Cluster, SOON, Task, WHOAMI, eventually},
    prober::Prober,
};

group!("homes": a_plain_join_gives_working_networks, a_cloud_node_has_its_public_address,
    both_nodes_of_one_home_serve, one_home_needs_no_hairpin_nat, a_public_node_needs_no_relay,
    a_node_returns_after_its_router_changes_address, a_node_returns_after_its_router_forgets_it,
    one_restart_needs_no_other, neighbours_use_a_relay_only_when_their_lan_fails,
    a_new_home_learns_the_cluster, another_relay_takes_over, homes_follow_a_recovery);

/// The longest allowed outage between nodes behind different home routers, after the node that
/// relays their packets dies.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// The nodes behind home routers joined with only a token and the manager's address. That must be
/// enough for all tasks to reach each other.
fn a_plain_join_gives_working_networks(c: &Cluster) -> Result<()> {
    all_reach_all(c, &tasks_on_each_node(c, "")?, "app")?;
    wait_healthy(c)
}

fn a_cloud_node_has_its_public_address(c: &Cluster) -> Result<()> {
    let (node, public) = (c.api("GET", "/nodes/m1")?, c.lab.node("m1")?.address);
    ensure!(node["Status"]["Addr"] == public.to_string(), "{node}");
    ensure!(node["NAT"]["PrivateAddr"] == c.lab.local_address("m1")?.to_string(), "{node}");
    let command = c.meshctl("m1", "swarm join-token worker")?.ok()?;
    ensure!(command.contains(&format!(" {public}:2377")), "{command}");
    Ok(())
}

/// `w2` and `w3` are behind the same home router, so peers see them at the same public address.
/// Requests must still reach the tasks on both.
fn both_nodes_of_one_home_serve(c: &Cluster) -> Result<()> {
    c.service("--name web --mode global --publish 8080:80", WHOAMI)?;
    ["m1", "w1"].into_iter().try_for_each(|node| serves(c, node, 8080, &["w2", "w3", "w4"]))
}

fn one_home_needs_no_hairpin_nat(c: &Cluster) -> Result<()> {
    let tasks = tasks_on_each_node(c, "")?;
    reaches(c, task_on(&tasks, "w2")?, task_on(&tasks, "w3")?, "app")?;
    is_direct(c, "w2", "w3")?;
    // Nodes behind different home routers must use a relay, even if their private subnets are
    // equal.
    ensure!(relay_of(c, "w2", "w4")?.is_some(), "w2 claims a direct path to another home");
    Ok(())
}

fn neighbours_use_a_relay_only_when_their_lan_fails(c: &Cluster) -> Result<()> {
    let tasks = tasks_on_each_node(c, "")?;
    let (from, to) = (task_on(&tasks, "w2")?, task_on(&tasks, "w3")?);
    is_direct(c, "w2", "w3")?;
    let changes = || -> Result<usize> {
        let log = |node| fs::read_to_string(c.lab.places().log(node));
        Ok((log("w2")? + &log("w3")?).matches("reached at its private address").count())
    };
    let before = changes()?;
    c.lab.end_daemon("w2", DaemonSignal::Kill)?;
    c.lab.start("w2")?;
    reaches(c, from, to, "app")?;
    ensure!(changes()? == before, "a restart changed the neighbours");

    // Simulate an access point that begins to isolate its clients.
    let other = format!("{}/32", c.lab.local_address("w3")?);
    let route = |verb| c.on("w2", &["ip", "route", verb, "blackhole", &other])?.ok();
    route("add")?;
    let relayed = eventually("a relay to take over", SOON * 2, || {
        relay_of(c, "w2", "w3")?.context("the path is still direct")
    });
    let relayed = relayed.and_then(|_| reaches(c, from, to, "app"));
    route("del")?;
    relayed?;
    eventually("the LAN to be used again", SOON * 4, || {
        ensure!(relay_of(c, "w2", "w3")?.is_none(), "the path is still relayed");
        Ok(())
    })?;
    reaches(c, from, to, "app")
}

fn a_public_node_needs_no_relay(c: &Cluster) -> Result<()> {
    let tasks = tasks_on_each_node(c, "")?;
    for public in ["m1", "w1"] {
        reaches(c, task_on(&tasks, public)?, task_on(&tasks, "w4")?, "app")?;
        is_direct(c, public, "w4")?;
    }
    Ok(())
}

/// Waits until the task on `w4` and all the other `tasks` reach each other, and the cluster is
/// healthy. Fails if one of the tasks was replaced.
fn w4_is_back(c: &Cluster, tasks: &[Task]) -> Result<()> {
    let own = task_on(tasks, "w4")?;
    for other in tasks.iter().filter(|task| task.id != own.id) {
        reaches(c, other, own, "app")?;
        reaches(c, own, other, "app")?;
    }
    c.wait_node("m1", "w4", "Ready")?;
    wait_healthy(c)
}

fn a_node_returns_after_its_router_changes_address(c: &Cluster) -> Result<()> {
    let tasks = tasks_on_each_node(c, "")?;
    w4_is_back(c, &tasks)?;
    let new = c.lab.change_public_address("w4")?.to_string();
    w4_is_back(c, &tasks)?;
    eventually("the manager to show the new address", SOON, || {
        let status = &c.api("GET", "/nodes/w4")?["Status"];
        ensure!(status["Addr"] == new, "{status}");
        Ok(())
    })
}

fn a_node_returns_after_its_router_forgets_it(c: &Cluster) -> Result<()> {
    let tasks = tasks_on_each_node(c, "")?;
    w4_is_back(c, &tasks)?;
    c.lab.forget_ports("w4")?;
    w4_is_back(c, &tasks)
}

fn one_restart_needs_no_other(c: &Cluster) -> Result<()> {
    let tasks = tasks_on_each_node(c, "")?;
    for node in ["w4", "w1", "m1"] {
        c.lab.end_daemon(node, DaemonSignal::Kill)?;
        c.lab.start(node)?;
        eventually("the manager to answer", SOON, || c.api("GET", "/nodes"))?;
        w4_is_back(c, &tasks).with_context(|| format!("after a restart of {node}"))?;
    }
    Ok(())
}

fn a_new_home_learns_the_cluster(c: &Cluster) -> Result<()> {
    let before = tasks_on_each_node(c, "")?;
    let new = c.lab.add_shaped_node(Role::Worker, &Shape::Home(None), Vec::new())?.name;
    let learned = c.wait_running("each", before.len() + 1).and_then(|tasks| {
        let own = task_on(&tasks, &new)?;
        before.iter().try_for_each(|other| reaches(c, own, other, "app"))?;
        let names = c.task_sh(&own.id, "dig +short tasks.each")?;
        ensure!(names.lines().count() == tasks.len(), "{names}");
        wait_healthy(c)
    });
    learned.and(c.lab.remove_node(&new))
}

fn another_relay_takes_over(c: &Cluster) -> Result<()> {
    let tasks = tasks_on_each_node(c, "")?;
    let (from, to) = (task_on(&tasks, "w2")?, task_on(&tasks, "w4")?);
    reaches(c, from, to, "app")?;
    let relay = relay_of(c, "w2", "w4")?.context("two homes have a direct path")?;
    let pings = Prober::ping(&netns(c, from)?, address_in(to, "app")?)?;
    pause();
    // Cut off the node that relays the packets. It may be the only manager, so make no API call
    // until it is back.
    c.lab.set_link(&relay, false)?;
    (0..8).for_each(|_| pause());
    let answers = pings.count();
    c.lab.set_link(&relay, true)?;
    let answers = answers?;
    let first = answers.lost.first().context("the relay carried none of the pings")?;
    let gap = answers.lost.last().map_or(Duration::ZERO, |last| *last - *first);
    println!("    without {relay}, the homes were apart for {gap:.2?}");
    ensure!(gap < FAILOVER_TIMEOUT, "{answers}");
    c.lab.nodes().iter().try_for_each(|node| c.wait_node("m1", &node.name, "Ready"))
}

/// The manager is restored on a new machine, and then on its own again. The first time, the homes
/// hear of it from `w1`. The second time that is down, and one of them is given the address.
fn homes_follow_a_recovery(c: &Cluster) -> Result<()> {
    c.service("--name home --mode global --constraint node.role==worker", WHOAMI)?;
    let ids = || Ok(Vec::from_iter(c.running("home")?.into_iter().map(|it| it.id)));
    let before = ids()?;
    let file = c.lab.places().state.join("backup").display().to_string();
    let restore = |from, to| -> Result<()> {
        c.meshctl(from, &format!("swarm backup {file}"))?.ok()?;
        c.lab.crash(from)?;
        fs::remove_dir_all(c.lab.places().state_dir(from))?;
        c.lab.start(from)?;
        let (public, own) = (c.lab.node(to)?.address, c.lab.local_address(to)?);
        let addresses = format!("--advertise-addr {public} --listen-addr {own}");
        c.meshctl(to, &format!("swarm restore {addresses} {file}"))?.ok().map(drop)
    };
    // Only a node with a session learns of a new task.
    let follows = |manager, node: &str| {
        let name = format!("{node}-via-{manager}");
        let options = format!("--name {name} --constraint node.hostname=={node} --runtime process");
        c.meshctl(manager, &format!("service create --detach {options} -- sleep 1d"))?.ok()?;
        eventually(&format!("{node} to follow {manager}"), SOON, || {
            let tasks = c.docker(node, "ps")?.ok()?;
            ensure!(tasks.contains(&name), "{tasks}");
            Ok(())
        })
    };
    let spare = c.lab.add_shaped_node(Role::Worker, &Shape::Flat, Vec::new())?.name;
    c.meshctl(&spare, "swarm leave")?.ok()?;
    c.meshctl("m1", &format!("node rm --force {spare}"))?.ok()?;
    restore("m1", &spare)?;
    ["w2", "w4"].into_iter().try_for_each(|node| follows(&spare, node))?;

    c.lab.end_daemon("w1", DaemonSignal::Kill)?;
    restore(&spare, "m1")?;
    let token = c.meshctl("m1", "swarm join-token --quiet worker")?.ok()?;
    let join = format!("swarm join --token {token} {}", c.lab.node("m1")?.address);
    let wrong = format!("swarm join --token {token} {}", c.lab.node("w1")?.address);
    c.docker("w4", &wrong)?.refused(&["none of its managers answers there"])?;
    c.docker("w4", &join)?.ok()?;
    follows("m1", "w4")?;
    c.docker("w4", &join)?.refused(&["already part of a swarm"])?;
    c.lab.start("w1")?;
    follows("m1", "w2")?;
    eventually("the first tasks to run on", SOON, || {
        let now: Result<_> = ids();
        ensure!(now? == before, "{:?}", c.tasks("home"));
        Ok(())
    })?;
    c.lab.remove_node(&spare)
}
