//! Service updates that fail.

use anyhow::{Result, ensure};

use super::group;
use crate::cluster::Cluster;

group!("updates": a_missed_deadline_pauses_and_ps_shows_why);

fn a_missed_deadline_pauses_and_ps_shows_why(c: &Cluster) -> Result<()> {
    c.service("--name late", "sleep 1d")?;
    let update = "service update --label-add mesh.progress-deadline=1s \
                  --constraint-add node.hostname==nowhere late";
    c.docker("m1", update)?.refused(&["missed the progress deadline"])?;
    let listed = c.docker("m1", "service ps --no-trunc late")?.ok()?;
    ensure!(listed.contains("update paused: deadline missed: no suitable node"), "{listed}");
    let warned = c.meshctl("m1", "service ps late")?.stderr;
    let paused = "service late: its update is paused: update paused because task";
    ensure!(warned.contains(paused), "{warned}");
    Ok(())
}
