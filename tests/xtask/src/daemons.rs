//! Keeps the packages that the set-up installs from starting their daemons, now or at boot.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result};

use crate::shell::visible;

/// The script that decides whether a package may start its daemon (invoke-rc.d(8)).
const POLICY: &str = "/usr/sbin/policy-rc.d";
const START_NOTHING: &str = "#!/bin/sh\n# Written by the set-up of mesh's tests.\nexit 101\n";

/// What makes a daemon start at boot or at a login.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Trigger {
    /// The link that enables a unit of systemd.
    Unit(PathBuf),
    /// The name of a script in `/etc/init.d`.
    InitScript(String),
}

/// Runs an installation that starts nothing, and disables what it has enabled.
pub(crate) fn keep_idle(install: impl FnOnce() -> Result<()>) -> Result<()> {
    let policy = Path::new(POLICY);
    if !policy.exists() {
        fs::write(policy, START_NOTHING).with_context(|| format!("write {POLICY}"))?;
        fs::set_permissions(policy, fs::Permissions::from_mode(0o755))?;
    }

    let installed = disable_added(Path::new("/etc"), install);
    allow_starts()?;
    installed
}

/// Removes the policy that [`keep_idle`] has written. The user's own policy stays.
pub(crate) fn allow_starts() -> Result<()> {
    if fs::read_to_string(POLICY).is_ok_and(|policy| policy == START_NOTHING) {
        fs::remove_file(POLICY).with_context(|| format!("remove {POLICY}"))?;
    }
    Ok(())
}

/// An installation that fails may have enabled some daemons already, so those are disabled too.
fn disable_added(etc: &Path, install: impl FnOnce() -> Result<()>) -> Result<()> {
    let before = triggers(etc);
    let installed = install();

    for trigger in triggers(etc).difference(&before) {
        match trigger {
            Trigger::Unit(link) => {
                println!("set-up: disabling {}", link.display());
                fs::remove_file(link).with_context(|| format!("remove {}", link.display()))?;
            }
            Trigger::InitScript(name) => {
                println!("set-up: disabling /etc/init.d/{name}");
                visible(Command::new("/usr/sbin/update-rc.d").args([name, "disable"]))?;
            }
        }
    }
    installed
}

/// Reads files rather than asking systemd, which does not run while a machine's image is prepared.
fn triggers(etc: &Path) -> BTreeSet<Trigger> {
    let managers = ["systemd/system", "systemd/user"].map(|manager| entries(&etc.join(manager)));
    let targets = managers.iter().flatten().filter(|path| {
        path.extension().is_some_and(|extension| extension == "wants" || extension == "requires")
    });
    let units = targets.flat_map(|target| entries(target)).map(Trigger::Unit);

    let levels = ["rcS.d", "rc2.d"].map(|level| entries(&etc.join(level)));
    // A link's name has the script's place in the boot order, which an installation may change.
    let scripts = levels.iter().flatten().filter_map(|link| {
        let name = link.file_name()?.to_str()?.strip_prefix('S')?.get(2..)?;
        Some(Trigger::InitScript(name.to_owned()))
    });

    units.chain(scripts).collect()
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    let found = fs::read_dir(directory).into_iter().flatten().flatten();
    found.map(|entry| entry.path()).collect()
}

#[cfg(test)]
mod tests {
    use std::{env, process};

    use anyhow::bail;

    use super::*;

    #[test]
    fn only_what_an_installation_has_enabled_is_disabled() {
        let etc = env::temp_dir().join(format!("mesh-daemons-{}", process::id()));
        let enable = |link: &str| {
            let link = etc.join(link);
            fs::create_dir_all(link.parent().unwrap()).unwrap();
            fs::write(&link, "").unwrap();
            link
        };
        let own_unit = enable("systemd/system/default.target.wants/unbound.service");
        let own_script = enable("rc2.d/S01ssh");

        let outcome = disable_added(&etc, || {
            enable("systemd/system/default.target.wants/podman.service");
            enable("systemd/user/timers.target.wants/podman-auto-update.timer");
            fs::rename(&own_script, own_script.with_file_name("S02ssh"))?;
            bail!("the last package failed")
        });

        assert_eq!(outcome.unwrap_err().to_string(), "the last package failed");
        let kept = [Trigger::Unit(own_unit), Trigger::InitScript("ssh".to_owned())];
        assert_eq!(triggers(&etc), kept.into());
        fs::remove_dir_all(etc).unwrap();
    }
}
