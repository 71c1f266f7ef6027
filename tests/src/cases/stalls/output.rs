//! What becomes of a task's output while its node's disk is stalled.

use std::fs;

use anyhow::{Result, ensure};

use super::{disk::Frozen, on_loop_disk};
use crate::cluster::{Cluster, SOON, eventually};

const LINES: usize = 50_000;

pub(super) fn non_blocking_output_does_not_wait_for_the_disk(c: &Cluster) -> Result<()> {
    on_loop_disk(c, "w2", || {
        // The tasks and the test signal by files beside the frozen disk.
        let flag = |name: &str| c.lab.places().state_dir("w2").with_extension(name);
        for (name, option) in [("waits", "max-file=1"), ("drops", "mode=non-blocking")] {
            let script = format!(
                "until [ -e {} ]; do sleep 0.2; done; seq {LINES}; touch {}; exec sleep infinity",
                flag("frozen").display(),
                flag(name).display()
            );
            let options = format!(
                "--name {name} --constraint node.hostname==w2 --log-driver json-file --log-opt \
                 max-buffer-size=32k --log-opt {option}"
            );
            c.service_args(&Vec::from_iter(options.split(' ')), &["sh", "-c", &script])?;
        }

        let frozen = Frozen::freeze(c, "w2")?;
        fs::write(flag("frozen"), "")?;
        eventually("the task to get past its output", SOON, || Ok(flag("drops").metadata()?))?;
        ensure!(!flag("waits").exists(), "the other task did not wait");
        drop(frozen);

        ensure!(dropped_lines(c, "drops")? > 0);
        ensure!(dropped_lines(c, "waits")? == 0);
        Ok(())
    })
}

/// Waits until the log has, or has counted, each line.
fn dropped_lines(c: &Cluster, service: &str) -> Result<usize> {
    let count = |notice: &str| -> Option<usize> {
        notice.strip_prefix("[mesh: ")?.split(' ').next()?.parse().ok()
    };

    eventually(&format!("the log of {service}"), SOON, || {
        let log = c.meshctl("m1", &format!("service logs --raw {service}"))?;
        let kept = log.stdout.lines().count();
        let dropped: usize = log.stderr.lines().filter_map(count).sum();
        ensure!(kept + dropped == LINES, "{kept} lines, and {}", log.stderr);
        Ok(dropped)
    })
}
