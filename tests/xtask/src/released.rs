//! Provides the programs of earlier releases. Those that are missing are built from git history.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};

use xtask::{cargo, release::Release};

use crate::shell::{output, visible};

/// Returns the directory with all programs of a release, after building them if necessary.
pub(crate) fn provide(release: Release) -> Result<PathBuf> {
    // Another clone may be building the same release.
    let lock = xtask::cache::dir().join(format!("{}.lock", release.commit));
    let _locked = fs::File::create(&lock)
        .and_then(|file| file.lock().map(|()| file))
        .with_context(|| format!("lock {}", lock.display()))?;
    for name in release.programs {
        if release.program(name)?.is_none() {
            build(release, &release.dir())
                .with_context(|| format!("build release {} from git history", release.number))?;
        }
    }
    Ok(release.dir())
}

fn build(Release { number, commit, programs, .. }: Release, into: &Path) -> Result<()> {
    println!("set-up: building release {number} ({commit})");
    let source = into.join("source");
    fs::create_dir_all(&source).with_context(|| format!("make {}", source.display()))?;
    let archive = into.join("source.tar");
    output("git", &["archive", "--output", &archive.to_string_lossy(), commit])
        .context("a shallow clone needs `git fetch --unshallow`")?;
    visible(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(&source))?;
    let target = into.join("target");
    let mut build = cargo(&["build", "--release", "--locked", "--workspace"]);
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
