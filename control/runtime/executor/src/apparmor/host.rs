//! A machine's AppArmor: which profiles it has, and loading the default one.

use std::{
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, Ordering},
};

use nix::mount::{MsFlags, mount};
use thiserror::Error;

use super::DEFAULT;

const PROFILE: &str = include_str!("mesh-default");

/// Why the default profile cannot be loaded.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum LoadError {
    /// The kernel's interface is not there, and the daemon may not mount it.
    #[error(
        "meshd sees no /sys/kernel/security/apparmor, and cannot mount securityfs ({0}): mount it \
         at /sys/kernel/security"
    )]
    NoInterface(io::Error),
    /// The parser is not on the `PATH`.
    #[error("apparmor_parser is missing: install the package apparmor")]
    NoParser,
    /// The parser is there, and does not start.
    #[error("cannot run apparmor_parser: {0}")]
    Run(io::Error),
    /// The parser or the kernel refuses the profile. This has the parser's words.
    #[error("apparmor_parser, which must be of version 3 or newer, cannot load {DEFAULT}: {0}")]
    Refused(String),
}

pub(super) struct Host<'a> {
    /// The file that says whether the kernel has AppArmor on.
    switch: &'a str,
    /// The mount point of securityfs.
    securityfs: &'a str,
    parser: &'a str,
    /// Whether this process has loaded the profile. Until then, one of that name may have the
    /// rules of another release.
    has_loaded: AtomicBool,
}

impl<'a> Host<'a> {
    pub(super) const fn new(switch: &'a str, securityfs: &'a str, parser: &'a str) -> Self {
        Self { switch, securityfs, parser, has_loaded: AtomicBool::new(false) }
    }

    /// Whether the kernel has AppArmor on. Any sign of it counts, because mounts can hide each of
    /// the files, and a running kernel never turns AppArmor off.
    pub(super) fn is_enabled(&self) -> bool {
        self.has_loaded.load(Ordering::Relaxed)
            || self.interface().exists()
            || fs::read(self.switch).is_ok_and(|text| text.starts_with(b"Y"))
    }

    /// The kernel's directory in securityfs.
    fn interface(&self) -> PathBuf {
        Path::new(self.securityfs).join("apparmor")
    }

    /// Mounts securityfs if it is missing, as it is in a container and under `ip netns exec`.
    fn mount_interface(&self) -> Result<(), LoadError> {
        if self.interface().exists() {
            return Ok(());
        }

        let kind = Some("securityfs");
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        match mount(kind, self.securityfs, kind, flags, None::<&str>) {
            // The mount also fails if another thread has just made it.
            Err(error) if !self.interface().exists() => Err(LoadError::NoInterface(error.into())),
            _ => Ok(()),
        }
    }

    /// The loaded profiles, one per line: `NAME (enforce)`.
    pub(super) fn profiles(&self) -> io::Result<String> {
        fs::read_to_string(self.interface().join("profiles"))
    }

    /// Makes sure that the default profile has the rules of this release.
    pub(super) fn load(&self) -> Result<(), LoadError> {
        if self.has_loaded.load(Ordering::Relaxed) {
            self.load_if_missing()
        } else {
            self.replace()
        }
    }

    /// Makes sure that there is a default profile, of whichever release.
    pub(super) fn load_if_missing(&self) -> Result<(), LoadError> {
        if self.profiles().is_ok_and(|profiles| is_listed(&profiles, DEFAULT)) {
            return Ok(());
        }

        self.replace()
    }

    /// The kernel applies the new rules to running containers too.
    fn replace(&self) -> Result<(), LoadError> {
        self.mount_interface()?;

        let mut command = Command::new(self.parser);
        command.args(["--skip-cache", "--replace"]);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut parser = command.spawn().map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => LoadError::NoParser,
            _ => LoadError::Run(error),
        })?;

        if let Some(mut stdin) = parser.stdin.take() {
            // Ignore a write error: if the parser stops reading, it reports the reason itself.
            let _ = stdin.write_all(PROFILE.as_bytes());
        }

        let output = parser.wait_with_output().map_err(LoadError::Run)?;
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            return Err(LoadError::Refused(stderr.trim().to_owned()));
        }

        self.has_loaded.store(true, Ordering::Relaxed);
        Ok(())
    }
}

pub(super) fn is_listed(profiles: &str, name: &str) -> bool {
    let mut names = profiles.lines().filter_map(|line| Some(line.rsplit_once(" (")?.0));
    names.any(|listed| listed == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_profile_has_its_name_and_rules_for_sockets() {
        assert!(PROFILE.contains(&format!("\nabi <abi/3.0>,\n\nprofile {DEFAULT} ")));
        assert!(!PROFILE.contains(super::super::DOCKER_DEFAULT));

        let families = "alg vsock ax25 ipx appletalk netrom rose econet atmsvc irda wanpipe isdn \
                        caif";
        for family in families.split(' ') {
            assert!(PROFILE.contains(&format!("  deny network {family},\n")), "{family}");
        }
    }

    #[test]
    fn a_new_daemon_replaces_the_profile_that_it_finds() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("apparmor")).unwrap();
        let list = dir.path().join("apparmor/profiles");
        fs::write(&list, "mesh-default (enforce)\n").unwrap();

        // This parser fails, which shows whether it is run.
        let mut host = Host::new("/no/switch", dir.path().to_str().unwrap(), "false");
        assert!(matches!(host.load(), Err(LoadError::Refused(_))));
        assert!(host.load_if_missing().is_ok(), "running containers keep their health checks");

        host.parser = "true";
        host.load().unwrap();
        host.parser = "false";
        assert!(host.load().is_ok(), "once is enough");

        fs::write(&list, "other (enforce)\n").unwrap();
        assert!(host.load().is_err(), "a profile that was removed is loaded again");
    }
}
