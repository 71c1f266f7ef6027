//! Planned changes under load: roll-outs, scaling, and draining a node.

use std::time::Instant;

use anyhow::{Result, ensure};
use mesh_harness::cluster::{SOON, promptly};

use super::{
    figure::Figure,
    testbed::{REPLICAS, SERVICE, Testbed, pause},
};

/// Makes a change under load. The target is that no request fails.
fn under_load(testbed: &Testbed, change: impl FnOnce() -> Result<()>) -> Result<Vec<Figure>> {
    let load = testbed.load()?;
    let begin = Instant::now();
    let changed = change();
    let took = begin.elapsed();
    pause();
    let report = load.stop()?;
    changed?;
    Ok(vec![
        Figure::count("requests failed", report.failed.len(), report.requests.len()).at_most(0.0),
        Figure::time("done", took),
    ])
}

pub(super) fn roll_out(testbed: &Testbed) -> Result<Vec<Figure>> {
    testbed.settle()?;
    testbed.step("replacing all tasks, two at a time");
    under_load(testbed, || testbed.roll("--update-parallelism 2"))
}

pub(super) fn scale(testbed: &Testbed) -> Result<Vec<Figure>> {
    testbed.settle()?;
    under_load(testbed, || {
        for count in [REPLICAS + 3, 2, REPLICAS] {
            testbed.step(&format!("scaling to {count}"));
            testbed.scale(count)?;
        }
        Ok(())
    })
}

pub(super) fn drain(testbed: &Testbed) -> Result<Vec<Figure>> {
    const NODE: &str = "w1";
    testbed.settle_spread()?;
    testbed.step(&format!("draining {NODE}"));
    let figures = under_load(testbed, || {
        testbed.cluster.meshctl("m1", &format!("node update --availability drain {NODE}"))?.ok()?;
        promptly("the node to be left", SOON * 3, || {
            let tasks = testbed.cluster.tasks(SERVICE)?;
            let alive: Vec<_> = tasks.iter().filter(|task| task.state == "running").collect();
            ensure!(alive.len() == REPLICAS, "{} run", alive.len());
            ensure!(alive.iter().all(|task| task.node != NODE), "not left yet");
            Ok(())
        })
    });
    testbed.cluster.meshctl("m1", &format!("node update --availability active {NODE}"))?.ok()?;
    figures
}
