//! AppArmor profiles, which keep a container from mounting and from changing the machine's
//! settings, whatever its user and capabilities. The kernel knows profiles by name, and
//! `apparmor_parser` compiles them.

mod host;

use std::{
    fs::File,
    io::{self, Write as _},
};

use mesh_types::container::Privileges;
use nix::sys::statfs::{PROC_SUPER_MAGIC, fstatfs};

pub use self::host::LoadError;
use self::host::{Host, is_listed};

/// The default profile of containers. It is equivalent to `docker-default`, but must not have that
/// name: Docker would then use our profile as its own, and runc could not signal Docker's
/// containers.
pub const DEFAULT: &str = "mesh-default";
/// A container that asks for this profile gets [`DEFAULT`] instead, because Docker's profile may
/// not be loaded, or may block signals from mesh.
const DOCKER_DEFAULT: &str = "docker-default";

static HOST: Host<'static> =
    Host::new("/sys/module/apparmor/parameters/enabled", "/sys/kernel/security", "apparmor_parser");

/// Whether this node must confine containers with AppArmor.
#[must_use]
pub fn is_enabled() -> bool {
    HOST.is_enabled()
}

/// Loads [`DEFAULT`] into the kernel, in place of the one that an earlier daemon has left.
///
/// # Errors
/// [`LoadError`].
pub fn load() -> Result<(), LoadError> {
    HOST.load()
}

/// Loads [`DEFAULT`] again if a reload of the machine's profiles has dropped it.
pub(crate) fn load_if_missing() -> Result<(), LoadError> {
    HOST.load_if_missing()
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
    profile_on(&HOST, privileges)
}

fn profile_on(host: &Host<'_>, privileges: &Privileges) -> Result<Option<String>, String> {
    match privileges.apparmor_profile.as_deref() {
        _ if privileges.apparmor_unconfined => Ok(None),
        None if !host.is_enabled() => Ok(None),
        Some(name) if !host.is_enabled() => {
            Err(format!("no AppArmor profile {name}: this node's kernel has AppArmor off"))
        }
        None | Some(DEFAULT | DOCKER_DEFAULT) => match host.load() {
            Ok(()) => Ok(Some(DEFAULT.to_owned())),
            Err(error) => Err(format!(
                "this node enforces AppArmor, and cannot confine the container: {error}. To run it \
                 without a profile, give --security-opt apparmor=unconfined. \
                 See /usr/share/doc/mesh/docs/containers.md#apparmor"
            )),
        },
        // Check for a missing profile in advance, since the container may exit before it can report
        // that error.
        Some(name) if host.profiles().is_ok_and(|profiles| is_missing(&profiles, name)) => {
            Err(missing_message(name))
        }
        Some(name) => Ok(Some(name.to_owned())),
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
    use std::fs;

    use super::*;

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
    fn only_a_host_without_apparmor_or_the_user_waives_the_profile() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("apparmor")).unwrap();
        let host = |parser| Host::new("/no/switch", dir.path().to_str().unwrap(), parser);
        let default = Privileges::default();
        let unconfined = Privileges { apparmor_unconfined: true, ..Privileges::default() };

        let refusal = profile_on(&host("/no/parser"), &default).unwrap_err();
        assert!(refusal.contains("install the package apparmor"), "{refusal}");
        assert_eq!(profile_on(&host("/no/parser"), &unconfined), Ok(None));

        assert!(profile_on(&host("false"), &default).is_err());
        assert_eq!(profile_on(&host("true"), &default), Ok(Some(DEFAULT.into())));

        let without_apparmor = Host::new("/no/switch", "/no/securityfs", "/no/parser");
        assert_eq!(profile_on(&without_apparmor, &default), Ok(None));
    }

    #[test]
    fn a_missing_securityfs_waives_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let switch = dir.path().join("enabled");
        let securityfs = dir.path().join("security");
        let host = Host::new(switch.to_str().unwrap(), securityfs.to_str().unwrap(), "true");
        let default = Privileges::default();

        fs::write(&switch, "N\n").unwrap();
        assert_eq!(profile_on(&host, &default), Ok(None));

        // The mount point does not exist, so even root cannot mount there.
        fs::write(&switch, "Y\n").unwrap();
        let refusal = profile_on(&host, &default).unwrap_err();
        assert!(refusal.contains("cannot mount securityfs"), "{refusal}");

        fs::create_dir_all(securityfs.join("apparmor")).unwrap();
        assert_eq!(profile_on(&host, &default), Ok(Some(DEFAULT.into())));

        fs::remove_dir_all(&securityfs).unwrap();
        fs::remove_file(&switch).unwrap();
        assert!(profile_on(&host, &default).is_err(), "all of /sys is gone");
    }
}
