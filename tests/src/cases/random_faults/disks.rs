//! Small disks for the nodes' state, which a fault can fill or freeze.

use std::{path::Path, process::Command};

use anyhow::Result;

use super::stalls::{self, FREEZABLE};
use crate::{
    cases::stalls::disk::LoopDisk,
    cluster::{Cluster, run},
};

/// The nodes whose state is on a small disk.
pub(super) const SMALL: &[&str] = &["m3", "w2"];

/// Unmounts the disks when dropped. They are mounted on the host, so that they outlast a crash.
pub(super) struct SmallDisks<'a>(&'a Cluster, Vec<LoopDisk>);

impl<'a> SmallDisks<'a> {
    pub(super) fn mount(c: &'a Cluster) -> Result<Self> {
        const MOVE: &str = r#"mv "$0" "$0.old"; mkdir "$0"; mount -t tmpfs -o size=512m small "$0"
            cp -aT "$0.old" "$0"; rm -r "$0.old""#;
        let mut disks = Self(c, Vec::new());
        for node in SMALL {
            c.lab.crash(node)?;
            sh(MOVE, &c.lab.places().state_dir(node))?;
            c.lab.start(node)?;
        }
        for node in FREEZABLE {
            disks.1.push(LoopDisk::mount(c, node)?);
        }
        Ok(disks)
    }
}

impl Drop for SmallDisks<'_> {
    fn drop(&mut self) {
        FREEZABLE.iter().copied().for_each(stalls::end);
        for node in SMALL {
            let _ = sh(r#"umount --lazy "$0""#, &self.0.lab.places().state_dir(node));
        }
    }
}

/// Runs a script on the host, with `path` as its `$0`.
pub(super) fn sh(script: &str, path: &Path) -> Result<()> {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).arg(path);
    run(command, b"")?.ok().map(drop)
}
