//! A disk of its own for a node's state, which can be frozen.

use std::{
    io::Read as _,
    os::unix::process::CommandExt as _,
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use anyhow::{Context as _, Result};

use crate::cluster::{Cluster, run};

/// Unmounts the disk when dropped. It is mounted on the host, so that it outlasts a crash.
pub(in crate::cases) struct LoopDisk(PathBuf);

impl LoopDisk {
    pub(in crate::cases) fn mount(c: &Cluster, node: &str) -> Result<Self> {
        const MOVE: &str = r#"truncate -s 8G "$0.img"
            mkfs.ext4 -q -E lazy_journal_init=1 "$0.img"
            mv "$0" "$0.old"; mkdir "$0"; mount -o loop,noinit_itable "$0.img" "$0"
            cp -aT "$0.old" "$0"; rm -r "$0.old" "$0.img""#;

        let disk = Self(c.lab.places().state_dir(node));
        let mut command = Command::new("sh");
        command.args(["-ec", MOVE]).arg(&disk.0);

        c.lab.crash(node)?;
        run(command, b"")?.ok()?;
        c.lab.start(node)?;
        Ok(disk)
    }

    /// Returns the node's state to the host's disk.
    pub(in crate::cases) fn move_back(self, c: &Cluster, node: &str) -> Result<()> {
        const MOVE: &str = r#"cp -aT "$0" "$0.new"; umount --lazy "$0"; mv -T "$0.new" "$0""#;

        let mut command = Command::new("sh");
        command.args(["-ec", MOVE]).arg(&self.0);

        c.lab.crash(node)?;
        run(command, b"")?.ok()?;
        drop(self);
        c.lab.start(node)
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).output();
    }
}

/// Keeps a [`LoopDisk`] frozen. Another process thaws it, so that this happens even if the test is
/// killed or hangs.
pub(in crate::cases) struct Frozen(Child);

impl Frozen {
    pub(in crate::cases) fn freeze(c: &Cluster, node: &str) -> Result<Self> {
        // Without a disk of its own, the directory would stand for the host's file system.
        const FREEZE: &str = r#"findmnt -no SOURCE --mountpoint "$0" | grep -qx '/dev/loop[0-9]*'
            cd "$0"; trap 'fsfreeze -u .' EXIT; trap exit HUP INT PIPE TERM
            fsfreeze -f .; echo; timeout 200 cat"#;

        let mut command = Command::new("sh");
        command.args(["-ec", FREEZE]).arg(c.lab.places().state_dir(node));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        let mut frozen = Self(command.spawn()?);

        let output = frozen.0.stdout.as_mut().context("no output")?;
        output.read_exact(&mut [0]).with_context(|| format!("freezing the disk of {node}"))?;
        Ok(frozen)
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        // This closes the process's input first.
        let _ = self.0.wait();
    }
}
