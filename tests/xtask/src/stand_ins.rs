//! Unpacks programs that the tests use in place of this machine's, where those do not fit.
//! Installing them would remove a package, or bring a Docker engine along.

use std::{
    env,
    ffi::OsString,
    fs,
    os::unix::fs::symlink,
    path::{self, Path},
};

use anyhow::{Context as _, Result};

use crate::{setup, shell::output};

/// The directory with a link to each stand-in.
const DIR: &str = "target/peers/bin";
/// The tests use commands and flags that older clients lack. Debian 12 has version 20.
const OLDEST_DOCKER: u32 = 28;

/// The `PATH` of a test run, on which the stand-ins come first.
pub(crate) fn path() -> OsString {
    let mut path = xtask::root().join(DIR).into_os_string();
    path.push(":");
    path.push(env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into()));
    path
}

pub(crate) fn provide() -> Result<()> {
    let version = output("docker", &["--version"]).unwrap_or_default();
    if !is_recent_docker(&version) {
        unpack(setup::UNSTABLE, "docker-cli", "usr/bin/docker")?;
    }

    // Debian's installer leaves a busybox that needs libraries, so it cannot be a container's only
    // file. ldd fails for a static program.
    if output("sh", &["-c", r#"ldd "$(command -v busybox)""#]).is_ok() {
        unpack("bookworm", "busybox-static", "bin/busybox")?;
    }
    Ok(())
}

fn is_recent_docker(version: &str) -> bool {
    let major = || version.strip_prefix("Docker version ")?.split('.').next()?.parse().ok();
    major() >= Some(OLDEST_DOCKER)
}

fn unpack(suite: &str, package: &str, program: &str) -> Result<()> {
    let directory = format!("target/peers/{package}");
    setup::unpack(suite, &directory, &[package])?;

    let program = path::absolute(directory)?.join("package").join(program);
    let link = Path::new(DIR).join(program.file_name().unwrap_or_default());
    xtask::user::create_dir_all(DIR.as_ref())?;
    let _ = fs::remove_file(&link);
    symlink(program, &link).with_context(|| format!("create {}", link.display()))
}

#[cfg(test)]
mod tests {
    use super::is_recent_docker;

    #[test]
    fn only_a_recent_client_of_docker_fits() {
        assert!(is_recent_docker("Docker version 28.2.2, build e6534b4"));
        for other in ["Docker version 20.10.24+dfsg1, build 297e128", "podman version 5.4.2", ""] {
            assert!(!is_recent_docker(other), "{other}");
        }
    }
}
