//! Finds the binaries of earlier releases, for tests of compatibility between versions.

use std::{
    env, fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
pub use xtask::release::Release;

use crate::runner::Skipped;

/// Returns the path of a program of an earlier release. It uses the binary that `cargo xtask
/// nightly upgrade` built, or else unpacks it from `../shared/released`.
///
/// # Errors
/// [`Skipped`] when the program is in neither place; otherwise when it cannot be unpacked.
pub fn program(release: Release, name: &str) -> Result<PathBuf> {
    // The test binary is target/PROFILE/deps/lab-….
    let exe = env::current_exe().context("find this test")?;
    let target = exe.ancestors().nth(3).context("this test is not in a target directory")?;
    let dir = release.dir(target);
    let program = dir.join(name);
    if program.exists() {
        return Ok(program);
    }
    let archive = release.archive(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), name);
    if !archive.exists() {
        let commit = release.commit;
        let remedy = "`cargo xtask nightly upgrade` builds and tests it";
        return Err(Skipped(format!("no {name} of release {commit} here; {remedy}")).into());
    }
    fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
    // Unpack to a unique temporary name. Another process or thread may unpack the program at the
    // same time, and must never execute a partly written file.
    let part = dir.join(format!("{name}.{}.{:?}", std::process::id(), std::thread::current().id()));
    // Let the child process open the output file. If this process opened it, a child that another
    // thread is starting could inherit the descriptor, and executing the program would then fail
    // with `ETXTBSY`.
    let mut xz = Command::new("sh");
    xz.args(["-c", r#"xz -dc "$0" > "$1""#]).arg(&archive).arg(&part);
    let unpacked = xz.output().context("run xz")?;
    let stderr = String::from_utf8_lossy(&unpacked.stderr);
    ensure!(unpacked.status.success(), "unpack {}: {stderr}", archive.display());
    fs::set_permissions(&part, fs::Permissions::from_mode(0o755))
        .and_then(|()| fs::rename(&part, &program))
        .with_context(|| format!("write {}", program.display()))?;
    Ok(program)
}
