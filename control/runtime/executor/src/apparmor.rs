//! AppArmor profiles, which keep a container from mounting and from changing the machine's
//! settings, whatever its user and capabilities. The kernel knows profiles by name, and
//! `apparmor_parser` compiles them.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, Ordering},
};

use mesh_types::container::Privileges;
use nix::sys::statfs::{PROC_SUPER_MAGIC, fstatfs};

/// The default profile of containers. It is equivalent to `docker-default`, but must not have that
/// name: Docker would then use our profile as its own, and runc could not signal Docker's
/// containers.
pub const DEFAULT: &str = "mesh-default";
/// A container that asks for this profile gets [`DEFAULT`] instead, because Docker's profile may
/// not be loaded, or may block signals from mesh.
const DOCKER_DEFAULT: &str = "docker-default";

const PROFILE: &str = "\
profile mesh-default flags=(attach_disconnected, mediate_deleted) {
  capability,
  file,
  network,
  umount,
  unix,

  # The host may signal and trace containers, and their processes may do so to each other.
  signal (receive) peer=unconfined,
  signal (send, receive) peer=mesh-default,
  ptrace (trace, read, tracedby, readby) peer=mesh-default,

  deny mount,

  # In /proc, only the directories of processes and the shared memory limits are writable.
  deny /proc/* w,
  deny /proc/[^0-9s]*/** w,
  deny /proc/s[^y]*/** w,
  deny /proc/sys?*/** w,
  deny /proc/sys/[^k]** w,
  deny /proc/sys/kernel/[^s]** w,
  deny /proc/sys/kernel/s[^h]** w,
  deny /proc/sys/kernel/sh[^m]** w,
  deny /proc/{kcore,sysrq-trigger} rwklx,

  # In /sys, only cgroups are writable.
  deny /sys/[^f]** wklx,
  deny /sys/f[^s]** wklx,
  deny /sys/fs/[^c]** wklx,
  deny /sys/fs/c[^g]** wklx,
  deny /sys/{firmware,devices/virtual/powercap,kernel/security}/** rwklx,
}
";

/// Whether [`load`] has succeeded in this process. If so, the node reports its containers as
/// confined.
static WAS_LOADED: AtomicBool = AtomicBool::new(false);

/// Whether AppArmor is enabled in this machine's kernel.
#[must_use]
pub fn is_enabled() -> bool {
    fs::read("/sys/module/apparmor/parameters/enabled").is_ok_and(|text| text.starts_with(b"Y"))
}

/// Loads [`DEFAULT`] into the kernel if it is missing. Call this for every container start and
/// every `exec`, since a reload of the machine's profiles may drop it.
///
/// # Errors
/// Why the profile cannot be loaded, and the remedy.
pub fn load() -> Result<(), String> {
    load_if_missing().inspect(|()| WAS_LOADED.store(true, Ordering::Relaxed))
}

fn load_if_missing() -> Result<(), String> {
    if profiles().is_ok_and(|profiles| is_listed(&profiles, DEFAULT)) {
        return Ok(());
    }
    let mut parser = Command::new("apparmor_parser");
    parser.args(["--skip-cache", "--replace"]);
    parser.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let output = parser.spawn().and_then(|mut parser| {
        // Ignore a write error: if the parser stops reading, it reports the reason itself.
        let _ = parser.stdin.take().map(|mut stdin| stdin.write_all(PROFILE.as_bytes()));
        parser.wait_with_output()
    });
    match output {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => {
            let stderr = String::from_utf8_lossy(&output.stderr);
            Err(format!("apparmor_parser cannot load {DEFAULT}: {}", stderr.trim()))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err("apparmor_parser is missing: install the package apparmor".to_owned())
        }
        Err(error) => Err(format!("cannot run apparmor_parser: {error}")),
    }
}

/// The loaded profiles, one per line: `NAME (enforce)`.
fn profiles() -> io::Result<String> {
    fs::read_to_string("/sys/kernel/security/apparmor/profiles")
}

fn is_listed(profiles: &str, name: &str) -> bool {
    let mut names = profiles.lines().filter_map(|line| Some(line.rsplit_once(" (")?.0));
    names.any(|listed| listed == name)
}

/// Whether a profile is certainly not loaded. Returns false for profiles of other namespaces,
/// stacked profiles and `unconfined`, which are never listed under the requested name. The kernel
/// validates those when they are applied.
fn is_missing(profiles: &str, name: &str) -> bool {
    name != "unconfined" && !name.contains([':', '&']) && !is_listed(profiles, name)
}

fn missing_message(name: &str) -> String {
    format!("no AppArmor profile {name} on this node: load it there (apparmor_parser)")
}

/// Chooses the profile that confines a container, if any.
///
/// # Errors
/// A message for the user, when the required profile is unavailable on this node.
pub(crate) fn profile(privileges: &Privileges) -> Result<Option<String>, String> {
    match &privileges.apparmor_profile {
        _ if privileges.apparmor_unconfined => Ok(None),
        Some(name) if !is_enabled() => {
            Err(format!("no AppArmor profile {name}: this node's kernel has AppArmor off"))
        }
        Some(name) if [DEFAULT, DOCKER_DEFAULT].contains(&name.as_str()) => {
            load().map(|()| Some(DEFAULT.to_owned()))
        }
        // Check for a missing profile in advance, since the container may exit before it can report
        // that error.
        Some(name) if profiles().is_ok_and(|profiles| is_missing(&profiles, name)) => {
            Err(missing_message(name))
        }
        Some(name) => Ok(Some(name.clone())),
        None if is_enabled() => default_profile(load(), WAS_LOADED.load(Ordering::Relaxed)),
        None => Ok(None),
    }
}

/// Chooses the profile for a container that names none. `loaded` is the result of loading the
/// default profile just now, and `was_loaded` says whether that has ever succeeded.
fn default_profile(loaded: Result<(), String>, was_loaded: bool) -> Result<Option<String>, String> {
    match loaded {
        Ok(()) => Ok(Some(DEFAULT.to_owned())),
        Err(reason) if was_loaded => {
            Err(format!("the AppArmor profile {DEFAULT} is gone from this node: {reason}"))
        }
        // The profile has never been loaded, so run without it. The daemon already logged the
        // reason at its start.
        Err(_) => Ok(None),
    }
}

/// Confines the calling process with this profile from its next exec on.
pub(crate) fn confine_program(profile: &str) -> Result<(), String> {
    set_profile(open("exec")?, "exec", profile)
}

/// Opens the file that [`confine_now`] writes to. This is a separate step, since a seccomp filter
/// may forbid opening the file later.
pub(crate) fn open_current() -> Result<File, String> {
    open("current")
}

/// Confines the calling process immediately, for a process that does not exec.
pub(crate) fn confine_now(current: File, profile: &str) -> Result<(), String> {
    set_profile(current, "changeprofile", profile)
}

/// Opens a file through which the calling process sets its profile.
fn open(name: &str) -> Result<File, String> {
    let path = format!("/proc/thread-self/attr/apparmor/{name}");
    let opened = || -> io::Result<File> {
        let file = File::options().write(true).open(&path)?;
        // Check that the file is on procfs, since the container may have mounted something else
        // over `/proc`.
        if fstatfs(&file)?.filesystem_type() != PROC_SUPER_MAGIC {
            return Err(io::Error::other("/proc is not a procfs mount"));
        }
        Ok(file)
    };
    opened().map_err(|error| format!("cannot open {path}: {error}"))
}

fn set_profile(mut file: File, verb: &str, profile: &str) -> Result<(), String> {
    let written = file.write_all(format!("{verb} {profile}").as_bytes());
    written.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => missing_message(profile),
        _ => format!("cannot apply the AppArmor profile {profile}: {error}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_profile_has_its_name() {
        assert!(PROFILE.starts_with(&format!("profile {DEFAULT} ")));
        assert!(!PROFILE.contains(DOCKER_DEFAULT));
    }

    #[test]
    fn a_missing_profile_is_detected_from_the_kernels_list() {
        let profiles = "mine (enforce)\nmine//hat (complain)\nwith spaces (enforce)\n";
        for name in ["mine", "mine//hat", "unconfined", ":other:mine", "mine//&other"] {
            assert!(!is_missing(profiles, name), "{name}");
        }
        for name in ["min", "hat", "with", "other"] {
            assert!(is_missing(profiles, name), "{name}");
        }
    }

    #[test]
    fn a_node_that_had_the_profile_runs_nothing_without_it() {
        let failed = || Err("no parser".to_owned());
        assert_eq!(default_profile(Ok(()), true), Ok(Some(DEFAULT.to_owned())));
        assert!(default_profile(failed(), true).unwrap_err().ends_with("this node: no parser"));
        assert_eq!(default_profile(failed(), false), Ok(None));
    }
}
