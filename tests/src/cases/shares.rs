//! A greedy service, and what it leaves to its neighbours.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};

use super::group;
use crate::cluster::{Cluster, SOON, eventually, list};

group!("shares": a_silent_server_costs_a_neighbour_nothing, output_is_held_to_the_cpu_limit);

/// Makes the task's own loopback a DNS server that never answers, and asks for `a.test` for ever.
const ASK: &str = r"nft 'table ip silent { chain input { type filter hook input priority 0;
        ip daddr 127.0.0.1 udp dport 53 drop; }; }' || exit
    exec 3>/dev/udp/127.0.0.11/53
    while sleep 0.1; do
        for _ in {1..24}; do printf '\0\7\1\0\0\1\0\0\0\0\0\0\1a\4test\0\0\1\0\1' >&3; done
    done";
/// A warning about output needs three readings, 5 s apart.
const NAMED_WITHIN: Duration = Duration::from_secs(60);

fn start_askers(c: &Cluster, node: &str, script: &str) -> Result<()> {
    let options = format!(
        "--name greedy --replicas 6 --network app --dns 127.0.0.1 --limit-cpu 0.05 \
         --constraint node.hostname=={node}"
    );
    c.service_args(&Vec::from_iter(options.split(' ')), &["bash", "-c", script])
}

/// Starts a service that floods a node's resolver, and writes output without end.
pub(super) fn start_greedy(c: &Cluster, node: &str) -> Result<()> {
    start_askers(c, node, &format!("case $MESH_TASK in greedy.1.*) yes & ;; esac; {ASK}"))
}

/// Removes that service. Another fault may still keep some of `managers` from doing so.
pub(super) fn remove_greedy(c: &Cluster, managers: &[&str]) -> Result<()> {
    let mut managers = managers.iter().cycle();
    eventually("the greedy service to be removed", SOON, || {
        let socket = c.lab.places().socket(managers.next().context("no manager")?);
        let limit = Duration::from_secs(3);
        let answer = mesh_lab::http::send(&socket, "DELETE", "/services/greedy", b"", limit)?;
        ensure!(matches!(answer.status, 200 | 404), "status {}", answer.status);
        Ok(())
    })
}

pub(super) fn wait_named(c: &Cluster, words: &str) -> Result<()> {
    eventually("the greedy service alone to be named", NAMED_WITHIN, || {
        let warnings = c.api("GET", "/mesh/warnings")?;
        let named = list(&warnings).iter().filter(|warning| warning["Kind"] == "share");
        let named = Vec::from_iter(named.map(ToString::to_string));
        let is_right = |text: &str| text.contains("greedy") && text.contains(words);
        ensure!(matches!(&named[..], [only] if is_right(only)), "{warnings}");
        Ok(())
    })
}

fn a_silent_server_costs_a_neighbour_nothing(c: &Cluster) -> Result<()> {
    c.network("app")?;
    c.service("--name modest --network app --constraint node.hostname==w1", "sleep 1d")?;
    let dropped = || c.counter("w1", "dns_too_many_forwarded");
    let before = dropped()?;
    start_askers(c, "w1", ASK)?;
    eventually("the resolver to be full", SOON, || {
        ensure!(dropped()? > before + 500, "it drops too few queries");
        Ok(())
    })?;

    let script = "for n in $(seq 30); do dig +tries=1 +time=2 n$n.example.test || exit; done";
    c.task_sh("modest.1", script).context("a neighbour's look-up got no answer")?;
    wait_named(c, "look-ups")?;
    remove_greedy(c, &["m1"])
}

fn output_is_held_to_the_cpu_limit(c: &Cluster) -> Result<()> {
    c.service("--name greedy --limit-cpu 0.05 --constraint node.hostname==w1", "seq inf")?;
    let task = c.wait_running("greedy", 1)?.pop().context("no task")?;
    let stat = c.lab.places().cgroup_of("w1").join(&task.id).join("shim/cpu.stat");
    let used = || -> Result<Duration> {
        let text = fs::read_to_string(&stat)?;
        let micros = text.lines().find_map(|line| line.strip_prefix("usage_usec "));
        Ok(Duration::from_micros(micros.context("no usage_usec")?.parse()?))
    };

    let before = used()?;
    let began = Instant::now();
    let spent = eventually("the shim to work for a while", NAMED_WITHIN, || {
        let spent = used()? - before;
        ensure!(spent > Duration::from_millis(800), "{spent:?}");
        Ok(spent)
    })?;
    let cores = spent.div_duration_f64(began.elapsed());
    ensure!(cores < 0.08, "the shim took {cores:.2} cores");
    wait_named(c, "output")?;

    let output = c.meshctl("m1", "service logs --raw --tail 20000 greedy")?.ok()?;
    let numbers = output.lines().map(str::parse).collect::<Result<Vec<u64>, _>>()?;
    ensure!(numbers.len() > 1000, "only {} lines", numbers.len());
    ensure!(numbers.windows(2).all(|pair| pair[1] == pair[0] + 1), "a line was lost");
    Ok(())
}
