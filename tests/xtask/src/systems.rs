//! Proves the demo and the tests' set-up in an empty Debian system. The programs are built outside.

use std::{
    env, fs,
    path::{self, Path},
    process::Command,
};

use anyhow::{Context as _, Result};

use crate::{
    demo, setup,
    shell::{PROGRAMS, build_release, output, target_directory, visible},
};

pub(crate) struct System {
    pub(crate) group: &'static str,
    suite: &'static str,
    /// The `N` of its glibc 2.N.
    libc: u32,
}

pub(crate) const ALL: [System; 3] = [
    System { group: "systems/12", suite: "bookworm", libc: 36 },
    System { group: "systems/13", suite: "trixie", libc: 41 },
    System { group: "systems/unstable", suite: setup::UNSTABLE, libc: u32::MAX },
];

const BOOTSTRAP: &[&str] = &[
    "--quiet",
    "--variant=apt",
    // Debian's installer leaves these on every machine.
    "--include=systemd,busybox,mount",
    "--dpkgopt=force-unsafe-io",
];

/// How apt reaches the archive. A system inherits these settings, since it uses the host's mirror.
const MIRROR: &[&str] =
    &["Acquire::http::Proxy", "Acquire::Check-Date", "Acquire::Check-Valid-Until"];

impl System {
    /// Whether its C library is older than this machine's, so that our programs may not load.
    pub(crate) fn is_too_old(&self) -> bool {
        let version = output("getconf", &["GNU_LIBC_VERSION"]).unwrap_or_default();
        version.split('.').nth(1).and_then(|minor| minor.parse().ok()) > Some(self.libc)
    }

    pub(crate) fn prove(&self) -> Result<()> {
        setup::install(setup::PACKAGES)?;
        build_release(demo::TRUST)?;

        let root = path::absolute("target")?.join(self.group);
        remove(&root)?;
        fs::create_dir_all(&root).with_context(|| format!("create {}", root.display()))?;

        self.bootstrap(&root)?;
        copy_clone(&root)?;

        // The system shares the host's cgroups, where a kept demo would be in the way.
        output(target_directory().join("release/meshctl"), &["lab", "down", "--name", demo::LAB])?;

        let mut inside = Command::new("bash");
        inside.arg("tests/xtask/src/systems/enter.sh").arg(&root);
        visible(inside.args(["bash", "tests/xtask/src/systems/prove.sh"]))
            .with_context(|| format!("the system is kept in {}", root.display()))?;
        remove(&root)
    }

    fn bootstrap(&self, root: &Path) -> Result<()> {
        let settings = output("apt-config", &[&["dump"], MIRROR].concat())?;

        // If mmdebstrap is killed, its mounts end with the namespace.
        let mut bootstrap = Command::new("unshare");
        bootstrap.args(["--mount", "mmdebstrap"]).args(BOOTSTRAP);
        bootstrap.args(settings.lines().map(|setting| format!("--aptopt={setting}")));
        visible(bootstrap.arg(self.suite).arg(root))
    }
}

/// Copies the tests' files and the built programs. They keep their path, which xtask knows.
fn copy_clone(root: &Path) -> Result<()> {
    let clone = root.join(env::current_dir()?.strip_prefix("/")?);
    let programs = clone.join("target/release");
    fs::create_dir_all(&programs).with_context(|| format!("create {}", programs.display()))?;

    let copy = r#"git ls-files -z tests | xargs -0 cp --parents --target-directory "$0""#;
    visible(Command::new("sh").args(["-c", copy]).arg(&clone))?;

    for name in PROGRAMS.into_iter().chain([demo::TRUST]) {
        let built = target_directory().join("release").join(name);
        fs::copy(built, programs.join(name)).with_context(|| format!("copy {name}"))?;
    }
    fs::copy("/proc/self/exe", root.join("usr/local/bin/xtask")).context("copy xtask")?;
    Ok(())
}

fn remove(root: &Path) -> Result<()> {
    visible(Command::new("rm").args(["-rf", "--one-file-system"]).arg(root))
}
