//! Provides the programs of earlier releases. Those that are missing are built from git history.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};

use xtask::{cargo, release::Release};

use crate::shell::{output, visible};

/// Returns the directory with all programs of a release, after building them if necessary.
pub(crate) fn provide(release: Release) -> Result<PathBuf> {
    // Another clone may be building the same release.
    let _lock = xtask::cache::lock(release.commit)?;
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
    xtask::user::give(into)?;
    let target = into.join("target");

    // An unoptimised build in this clone's build directory reuses the compiled dependencies. The
    // wrapper changes nothing, but makes cargo keep the release's own crates apart from ours.
    let mut build = cargo(&["build", "--locked", "--workspace"]);
    build.env("CARGO_BUILD_BUILD_DIR", fs::canonicalize("target")?);
    build.env("RUSTC_WORKSPACE_WRAPPER", wrapper(into)?).env("CARGO_INCREMENTAL", "0");
    build.args(programs.iter().flat_map(|program| ["--bin", program]));
    build.arg("--manifest-path").arg(source.join("Cargo.toml"));
    visible(build.arg("--target-dir").arg(&target))?;
    for program in programs {
        fs::rename(target.join("debug").join(program), into.join(program))
            .with_context(|| format!("move {program} to {}", into.display()))?;
    }
    for done in [source, target] {
        fs::remove_dir_all(&done).with_context(|| format!("remove {}", done.display()))?;
    }
    fs::remove_file(&archive).with_context(|| format!("remove {}", archive.display()))
}

/// A program that only runs its arguments, at a path that no other release has.
fn wrapper(dir: &Path) -> Result<PathBuf> {
    let path = dir.join("env");
    if !path.exists() {
        symlink("/usr/bin/env", &path).with_context(|| format!("create {}", path.display()))?;
    }
    Ok(path)
}
