//! Daemons run for a while with a wrong clock, which libfaketime gives them. Each case creates its
//! own cluster.

use std::{fs, os::unix::fs::PermissionsExt as _, path::PathBuf};

use anyhow::{Result, ensure};

use super::{
    group,
    join::{init, join, leave_all, token},
};
use crate::cluster::{Cluster, SOON, binaries, eventually};

group!("clocks": clocks_that_were_ahead_leave_no_trace, a_clock_that_is_behind_issues_nothing);

/// Writes a program that runs `meshd` with a clock that is off by `offset`, such as `+80d`.
pub(super) fn wrapper(c: &Cluster, offset: &str) -> Result<PathBuf> {
    let wrapper = c.lab.places().state.join(format!("meshd{offset}"));
    // The program `faketime` would stay as the daemon's parent, so use its library directly.
    let script = format!(
        "#!/bin/sh\nFAKETIME={offset} DONT_FAKE_MONOTONIC=1 \
         LD_PRELOAD='/usr/$LIB/faketime/libfaketimeMT.so.1' exec '{}' \"$@\"\n",
        binaries()?.with_file_name("meshd").display()
    );
    fs::write(&wrapper, script)?;
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;
    Ok(wrapper)
}

/// Runs `case` while the daemons of `nodes` have wrong clocks. Then restarts them with the right
/// time.
fn with_clocks(
    c: &Cluster,
    nodes: &[&str],
    offset: &str,
    case: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let (meshd, wrapper) = (binaries()?.with_file_name("meshd"), wrapper(c, offset)?);
    let start = |program| nodes.iter().try_for_each(|it| c.lab.replace_daemon(it, program, &[]));
    let result = start(&wrapper).and_then(|()| case());
    result.and(start(&meshd))
}

fn certificate(c: &Cluster, node: &str) -> Result<String> {
    Ok(fs::read_to_string(c.lab.places().state_dir(node).join("identity/cert.pem"))?)
}

/// Waits until the job `cron` has begun two more runs. The second needs a working session.
fn runs_twice(c: &Cluster) -> Result<()> {
    let runs = || {
        let index = &c.api("GET", "/services/cron")?["JobStatus"]["JobIteration"]["Index"];
        anyhow::Ok(index.as_u64().unwrap_or_default())
    };
    let before = eventually("the manager to answer", SOON, runs)?;
    eventually("two more runs of the job", SOON, || {
        ensure!(runs()? >= before + 2, "{:?}", c.tasks("cron"));
        Ok(())
    })
}

fn clocks_that_were_ahead_leave_no_trace(c: &Cluster) -> Result<()> {
    const NODES: [&str; 2] = ["m1", "w1"];
    init(c, "m1")?;
    join(c, "w1", &token(c, "m1", "worker")?)?.ok()?;
    let job = "--name cron --mode replicated-job --constraint node.role==worker --label";
    let job: Vec<_> = job.split(' ').chain(["mesh.schedule=* * * * * *"]).collect();
    c.create(&job, &["true"])?;
    runs_twice(c)?;
    let before = NODES.map(|node| certificate(c, node).ok());
    with_clocks(c, &NODES, "+80d", || {
        eventually("both nodes to renew their certificates", SOON * 2, || {
            for (node, before) in NODES.iter().zip(&before) {
                ensure!(Some(certificate(c, node)?) != *before, "{node} has not");
            }
            Ok(())
        })?;
        runs_twice(c)
    })?;
    runs_twice(c)?;
    leave_all(c)
}

fn a_clock_that_is_behind_issues_nothing(c: &Cluster) -> Result<()> {
    init(c, "m1")?;
    let (token, before) = (token(c, "m1", "worker")?, certificate(c, "m1")?);
    for offset in ["-2d", "-50y"] {
        with_clocks(c, &["m1"], offset, || {
            eventually("a warning of the clock", SOON, || {
                let status = c.meshctl("m1", "status")?;
                ensure!(status.stdout.contains("set its clock"), "{status:?}");
                Ok(())
            })?;
            join(c, "w1", &token)?.refused(&["its clock is behind"])?;
            c.meshctl("m1", "swarm ca --rotate --detach")?.refused(&["its clock is behind"])
        })?;
    }
    ensure!(certificate(c, "m1")? == before, "the manager has another certificate");
    eventually("a join", SOON, || join(c, "w1", &token)?.ok())?;
    c.wait_node("m1", "w1", "Ready")?;
    leave_all(c)
}
