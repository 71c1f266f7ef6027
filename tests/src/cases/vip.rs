//! Virtual IPs: requests to one address are spread over a service's tasks.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::{group, restart::netns};
use crate::{
    cluster::{Cluster, SOON, eventually, field},
    dialer::Dialer,
};

group!("vip": echo_is_answered, scaling_is_followed, a_task_reaches_itself_through_its_vip,
    dnsrr_has_no_vip;
    tunnel: tcp_is_spread, udp_is_answered, a_large_answer_arrives, a_flow_survives_scaling);

/// Sends `count` requests from a task, and returns how many each backend answered, by task name. On
/// a dual-stack network the requests alternate between IPv4 and IPv6.
fn answers(c: &Cluster, task: &str, url: &str, count: usize) -> Result<BTreeMap<String, usize>> {
    let flags = Vec::from_iter(c.family_flags().iter().copied().cycle().take(count)).join(" ");
    let script =
        format!("for flag in {flags}; do curl $flag -s --max-time 5 {url} || exit 1; echo; done");
    let output = c.task_sh(task, &script)?;
    let mut tasks = BTreeMap::new();
    for line in output.lines().filter(|line| !line.trim().is_empty()) {
        let answer: Value = serde_json::from_str(line).with_context(|| format!("{line:?}"))?;
        *tasks.entry(field(&answer, "task")?).or_default() += 1;
    }
    Ok(tasks)
}

fn tcp_is_spread(c: &Cluster) -> Result<()> {
    c.web("--replicas 5")?;
    c.shell()?;
    eventually("requests to be spread", SOON, || {
        let tasks = answers(c, "shell.1", "http://web/", 60)?;
        let total: usize = tasks.values().sum();
        ensure!(total == 60 && tasks.len() == 5, "{total} answers by {tasks:?}");
        Ok(())
    })?;
    let answer = c.fetch_in_task("shell.1", "http://web/")?;
    let shell = c.wait_running("shell", 1)?;
    let own = shell[0].addresses.get("app").context("shell has no address")?;
    let seen = field(&answer, "client")?;
    ensure!(seen.starts_with(&format!("{own}:")), "the task sees {seen}, not {own}");
    Ok(())
}

fn udp_is_answered(c: &Cluster) -> Result<()> {
    c.web("--replicas 3")?;
    c.shell()?;
    let from = netns(c, &c.wait_running("shell", 1)?[0])?;
    for vip in c.vips("web", "app")? {
        let dialer = Dialer { from: from.clone(), to: SocketAddr::new(vip, 7) };
        let mut tasks = BTreeSet::new();
        eventually(&format!("two tasks to answer by UDP {dialer}"), SOON, || {
            let answer = dialer.request_udp()?;
            ensure!(field(&answer, "protocol")? == "udp", "{answer}");
            tasks.insert(field(&answer, "task")?);
            ensure!(tasks.len() > 1, "all by {tasks:?}");
            Ok(())
        })?;
    }
    Ok(())
}

fn echo_is_answered(c: &Cluster) -> Result<()> {
    c.web("--replicas 1")?;
    c.shell()?;
    for &flag in c.family_flags() {
        eventually(&format!("the VIP to answer ping {flag}"), SOON, || {
            c.in_task("shell.1", &["ping", flag, "-c2", "-W1", "-i0.1", "web"])?.ok()
        })?;
    }
    Ok(())
}

fn scaling_is_followed(c: &Cluster) -> Result<()> {
    c.web("--replicas 1")?;
    c.shell()?;
    for count in [4, 2, 5] {
        c.scale("web", count)?;
        eventually(&format!("{count} tasks to answer"), SOON, || {
            let tasks = answers(c, "shell.1", "http://web/", 40)?;
            ensure!(tasks.len() == count, "{tasks:?}");
            Ok(())
        })?;
    }
    Ok(())
}

fn a_task_reaches_itself_through_its_vip(c: &Cluster) -> Result<()> {
    c.web("--replicas 1")?;
    for flag in c.family_flags() {
        let what = format!("web.1 to reach web by {flag}");
        eventually(&what, SOON, || c.fetch_in_task_over(flag, "web.1", "http://web/"))?;
    }
    Ok(())
}

fn dnsrr_has_no_vip(c: &Cluster) -> Result<()> {
    c.network("app")?;
    c.service(
        "--name rr --replicas 3 --network app --endpoint-mode dnsrr",
        crate::cluster::WHOAMI,
    )?;
    c.shell()?;
    eventually("three addresses of rr", SOON, || {
        let all = c.in_task("shell.1", &["dig", "+short", "rr"])?.ok()?;
        let tasks = c.in_task("shell.1", &["dig", "+short", "tasks.rr"])?.ok()?;
        ensure!(all.lines().count() == 3, "{all:?}");
        let sorted = |text: &str| {
            let mut lines: Vec<_> = text.lines().map(str::to_owned).collect();
            lines.sort();
            lines
        };
        ensure!(sorted(&all) == sorted(&tasks), "{all:?} {tasks:?}");
        Ok(())
    })?;
    c.meshctl(
        "m1",
        "service create --name bad --endpoint-mode dnsrr --publish 8099:80 \
        --runtime process -- true",
    )?
    .refused(&["dnsrr"])
}

fn a_large_answer_arrives(c: &Cluster) -> Result<()> {
    c.web("--replicas 5")?;
    c.shell()?;
    // Repeat to reach both local and remote tasks. The answer is large, so its TCP segments are
    // coalesced and split again on the way.
    for flag in c.family_flags().iter().cycle().take(10) {
        let script = format!("curl {flag} -s --max-time 10 'http://web/?size=20MB' | wc -c");
        let length = eventually("20 MB to arrive", SOON, || c.task_sh("shell.1", &script))?;
        ensure!(length.parse::<u64>().is_ok_and(|n| n >= 20_000_000), "received {length} bytes");
    }
    Ok(())
}

/// A connection stays with its task while the service is scaled up and down.
fn a_flow_survives_scaling(c: &Cluster) -> Result<()> {
    c.web("--replicas 2")?;
    c.shell()?;
    let script = "exec 3<>/dev/tcp/web/7; read -r -u3 who; \
        for i in $(seq 40); do echo line$i >&3; read -r -t 3 -u3 back || exit 1; \
        [ \"$back\" = line$i ] || exit 2; sleep 0.1; done; echo done";
    std::thread::scope(|scope| {
        let flow = scope.spawn(|| c.task_sh("shell.1", script));
        for count in [5, 3, 6] {
            c.scale("web", count)?;
        }
        let output = flow.join().map_err(|_| anyhow::anyhow!("the flow panicked"))??;
        ensure!(output == "done", "{output:?}");
        Ok(())
    })
}
