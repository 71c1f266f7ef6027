//! Runs the upgrade tests. Earlier releases whose binaries are missing are first built from git
//! history.

use std::{fs, path::Path, process::Command};

use anyhow::{Context, Result};

use xtask::{cargo, release::Release};

use crate::shell::{output, require_root, visible};

/// Builds any earlier release whose binaries are missing, and runs the upgrade tests.
pub(crate) fn run() -> Result<()> {
    require_root("a test of upgrades")?;
    for release in [Release::FIRST, Release::LAST] {
        let dir = release.dir(Path::new("target"));
        let exists = |program: &&str| {
            dir.join(program).exists() || release.archive(Path::new("."), program).exists()
        };
        if !release.programs.iter().all(exists) {
            build(release, &dir).with_context(|| format!("build release {}", release.commit))?;
        }
    }
    visible(&mut cargo(&["test", "--workspace", "--test", "lab", "--", "upgrade/"]))
}

fn build(Release { commit, programs, .. }: Release, into: &Path) -> Result<()> {
    println!("upgrade: building release {commit}");
    let source = into.join("source");
    fs::create_dir_all(&source).with_context(|| format!("make {}", source.display()))?;
    let archive = into.join("source.tar");
    output("git", &["archive", "--output", &archive.to_string_lossy(), commit])?;
    visible(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(&source))?;
    let target = into.join("target");
    let mut build = cargo(&["build", "--release", "--workspace"]);
    build.args(programs.iter().flat_map(|program| ["--bin", program]));
    build.arg("--manifest-path").arg(source.join("Cargo.toml"));
    visible(build.arg("--target-dir").arg(&target))?;
    for program in programs {
        fs::rename(target.join("release").join(program), into.join(program))
            .with_context(|| format!("move {program} to {}", into.display()))?;
    }
    for done in [source, target] {
        fs::remove_dir_all(&done).with_context(|| format!("remove {}", done.display()))?;
    }
    fs::remove_file(&archive).with_context(|| format!("remove {}", archive.display()))
}
