//! A failed node leaves the balancing even while no round can run.
//!
//! In practice a round waits for the kernel's lock on links and routes. Holding that would stall
//! the whole machine, so the case stops the one thread that runs the rounds.

#![allow(unsafe_code, reason = "only ptrace stops a single thread")]

use std::{fs, thread, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use nix::{errno::Errno, libc};

use super::{
    availability::pause,
    encryption::path_via,
    group,
    metrics::{scrape, value},
    paths::cut,
};
use crate::{
    cluster::{Cluster, SOON, WHOAMI, eventually},
    load::{Load, RATE},
};

group!("withdrawal": a_stalled_round_does_not_keep_a_dead_node);

const BALANCER: &str = "w1";
const DEAD: &str = "w2";
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(1);
/// A request that takes this long has lost its first SYN, which counts as a failure here.
const SYN_TIMEOUT: Duration = Duration::from_secs(1);
const REPAIRS: &str = "mesh_reconciler_healed_total";

fn a_stalled_round_does_not_keep_a_dead_node(c: &Cluster) -> Result<()> {
    c.service("--name web --mode global --publish 8080:80", WHOAMI)?;
    let address = c.lab.member(BALANCER)?.address;
    let is_balanced = || {
        let load = Load::through(c, &[address], 8080, RATE)?;
        pause();
        load.stop()?.last_answer_of(DEAD).context("it has answered nothing")
    };
    eventually("the node to get requests", SOON, is_balanced)?;
    let repairs = value(&scrape(c, BALANCER)?, REPAIRS);

    without_rounds(c, BALANCER, || {
        let load = Load::through(c, &[address], 8080, RATE)?;
        pause();
        cut(c, DEAD, false)?;
        let cut_at = load.elapsed();
        thread::sleep(2 * WITHDRAW_TIMEOUT);
        let report = load.stop();
        c.lab.heal()?;

        let report = report?;
        let repeated = report.requests.iter().rfind(|request| request.latency >= SYN_TIMEOUT);
        let last_failure = report.last_failure().max(repeated.map(|request| request.start));
        let last_failure = last_failure.unwrap_or_default().saturating_sub(cut_at);
        println!("    {report}; the last failure began {last_failure:.2?} after the cut");
        ensure!(last_failure < WITHDRAW_TIMEOUT, "a request failed {last_failure:?} after the cut");

        // The driver is never to see the node withdrawn, and must still bring it back.
        eventually("the path to be up", SOON, || {
            let path = path_via(c, "m1", BALANCER, DEAD)?;
            ensure!(path["State"] == "up", "{path}");
            Ok(())
        })?;
        pause();
        Ok(())
    })?;

    eventually("the node to get requests again", SOON, is_balanced)?;
    ensure!(value(&scrape(c, BALANCER)?, REPAIRS) <= repairs, "the withdrawal counts as damage");
    Ok(())
}

/// The threads that the driver starts inherit its name, and are listed after it.
fn driver_thread(c: &Cluster, node: &str) -> Result<i32> {
    let row = c.lab.ps().into_iter().find(|row| row.name == node);
    let pid = row.and_then(|row| row.pid).context("the node has no daemon")?;

    let mut threads = fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
    let driver = threads.find(|thread| {
        fs::read_to_string(thread.path().join("comm")).is_ok_and(|name| name == "dataplane\n")
    });
    Ok(driver.context("the daemon has no driver")?.file_name().to_string_lossy().parse()?)
}

/// Runs `work` while a node's driver is stopped. It goes on when its tracing thread has ended.
pub(super) fn without_rounds(
    c: &Cluster,
    node: &str,
    work: impl FnOnce() -> Result<()> + Send,
) -> Result<()> {
    let id = driver_thread(c, node)?;

    let trace = || {
        for request in [libc::PTRACE_SEIZE, libc::PTRACE_INTERRUPT] {
            // SAFETY: neither request reads or writes this process's memory.
            let result = unsafe { libc::ptrace(request, id, 0_usize, 0_usize) };
            Errno::result(result).context("stopping the driver")?;
        }
        work()
    };
    thread::scope(|scope| scope.spawn(trace).join()).map_err(|_| anyhow!("the case panicked"))?
}
