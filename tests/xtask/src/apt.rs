//! Installs missing Debian packages, and never removes an installed package to do so.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail};

use crate::{
    daemons,
    shell::{on_path, output, require_root, visible},
};

/// The arguments of every installation. `--no-remove` makes apt fail rather than remove a package.
const INSTALL: &[&str] =
    &["install", "--yes", "--no-remove", "--quiet=2", "--no-install-recommends"];
/// The suites that images and kernels come from, whatever this machine runs: their recipes name
/// the packages of Debian 12.
const PINNED: &str = "bookworm bookworm-security";
/// The keys of Debian's archive, which Ubuntu does not install by default.
const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
/// Without these options, apt prefers a newer version that this machine has installed or pinned.
const IGNORE_HOST: &[&str] = &[
    "--option=Dir::State::status=/dev/null",
    "--option=Dir::Etc::preferences=/dev/null",
    "--option=Dir::Etc::preferencesparts=/dev/null",
];

fn apt_get() -> Command {
    let mut apt = Command::new("apt-get");
    apt.env("DEBIAN_FRONTEND", "noninteractive");
    // An interrupted test run must not kill an installation half way.
    apt.env_remove(xtask::RUN_ID);
    apt
}

/// Updates apt's package lists.
pub(crate) fn update() -> Result<()> {
    require_root("installing packages")?;
    if !on_path("apt-get") {
        bail!("apt-get is missing: install the packages that the set-up names by hand");
    }
    visible(apt_get().args(["update", "--quiet=2"])).context("update the list of packages")
}

/// Downloads packages of this machine's release into a directory.
pub(crate) fn download(packages: &[&str], to: &Path) -> Result<()> {
    let mut apt = apt_get();
    apt.args(["download", "--quiet=2", "--option=APT::Sandbox::User=root"]).args(packages);
    visible(apt.current_dir(to)).with_context(|| format!("download {}", packages.join(" ")))
}

/// Installs packages from this Debian release. Their daemons do not start, now or at boot.
pub(crate) fn install(packages: &[&str]) -> Result<()> {
    // The policy against starts is one file for the whole machine.
    let _lock = xtask::cache::lock("apt")?;
    daemons::keep_idle(|| install_or_backport(packages))
}

/// If apt refuses a package, its backport is installed instead: the regular version may conflict
/// with another backport that is already installed.
fn install_or_backport(packages: &[&str]) -> Result<()> {
    let plain = |packages: &[&str]| visible(apt_get().args(INSTALL).args(packages));
    if plain(packages).is_ok() {
        return Ok(());
    }
    // Install the packages one by one, because a single refusal fails the whole batch.
    for package in packages {
        if plain(&[package]).is_ok() {
            continue;
        }
        println!("set-up: {package} of this release is refused; trying its backports");
        backport(package).with_context(|| {
            format!("install {package}: neither this release nor its backports has one that fits")
        })?;
    }
    Ok(())
}

fn backport(package: &str) -> Result<()> {
    let release = release()?;
    let backports = format!("{release}-backports");
    let suites = Suites::new("target/backports", &format!("{release} {backports}"))?;
    suites.apt_get(INSTALL, &["--target-release", &backports, package])?;
    suites.remove()
}

/// The codename of this Debian release.
pub(crate) fn release() -> Result<String> {
    let about = fs::read_to_string("/etc/os-release").context("read /etc/os-release")?;
    let name = about.lines().find_map(|line| line.strip_prefix("VERSION_CODENAME="));
    name.map(str::to_owned).context("/etc/os-release has no VERSION_CODENAME")
}

/// Debian suites that are not among this machine's sources. They get their own package lists and
/// caches, so the system's apt state is untouched.
pub(crate) struct Suites {
    directory: PathBuf,
}

impl Suites {
    /// Creates a private apt configuration in `directory` for the Debian suites in `names`, and
    /// downloads their package lists.
    pub(crate) fn new(directory: impl AsRef<Path>, names: &str) -> Result<Self> {
        let directory = std::path::absolute(directory)?;
        for inside in ["etc", "lists/partial", "cache/archives/partial"] {
            fs::create_dir_all(directory.join(inside))
                .with_context(|| format!("create {}", directory.display()))?;
        }
        let sources: String = names.split(' ').map(source).collect();
        fs::write(directory.join("etc/own.sources"), sources)
            .context("write the list of suites")?;
        let suites = Self { directory };
        suites.apt_get(&["update", "--quiet=2"], &[])?;
        Ok(suites)
    }

    /// Like [`Self::new`], for the suites of images and kernels.
    pub(crate) fn pinned(directory: impl AsRef<Path>) -> Result<Self> {
        install_keyring()?;
        Self::new(directory, PINNED)
    }

    fn options(&self) -> [String; 6] {
        let inside = |name: &str| self.directory.join(name).display().to_string();
        [
            "--option=Dir::Etc::sourcelist=/dev/null".to_owned(),
            format!("--option=Dir::Etc::sourceparts={}", inside("etc")),
            format!("--option=Dir::State::lists={}", inside("lists")),
            format!("--option=Dir::Cache={}", inside("cache")),
            "--option=APT::Default-Release=".to_owned(),
            "--option=APT::Sandbox::User=root".to_owned(),
        ]
    }

    fn apt_get(&self, command: &[&str], arguments: &[&str]) -> Result<()> {
        visible(apt_get().args(command).args(self.options()).args(arguments))
    }

    /// Downloads packages into a directory.
    pub(crate) fn download(&self, packages: &[&str], to: &Path) -> Result<()> {
        let mut apt = apt_get();
        apt.args(["download", "--quiet=2"]).args(self.options()).args(IGNORE_HOST).args(packages);
        visible(apt.current_dir(to)).with_context(|| format!("download {}", packages.join(" ")))
    }

    /// The names of the packages that begin with `prefix`.
    pub(crate) fn names(&self, prefix: &str) -> Result<Vec<String>> {
        let options = self.options();
        let mut arguments = vec!["pkgnames", prefix];
        arguments.extend(options.iter().map(String::as_str));
        arguments.extend(IGNORE_HOST);

        Ok(output("apt-cache", &arguments)?.lines().map(str::to_owned).collect())
    }

    /// Downloads a package, unpacks it into a directory shared by all packages, and returns that
    /// directory.
    ///
    /// The package's version is written to `PACKAGE.version` next to the directory, because some
    /// programs report an older version than their package has.
    pub(crate) fn unpack(&self, package: &str) -> Result<PathBuf> {
        self.download(&[package], &self.directory)?;
        let file = fs::read_dir(&self.directory)?
            .filter_map(|entry| Some(entry.ok()?.path()))
            .find(|path| path.extension().is_some_and(|extension| extension == "deb"))
            .context("apt-get download left no package")?;
        let version = output("dpkg-deb", &["--field", &file.to_string_lossy(), "Version"])?;
        fs::write(self.directory.join(format!("{package}.version")), version)?;
        let to = self.directory.join("package");
        visible(Command::new("dpkg-deb").arg("-x").arg(&file).arg(&to))?;
        fs::remove_file(&file).with_context(|| format!("remove {}", file.display()))?;
        Ok(to)
    }

    /// Deletes the directory with the package lists and caches.
    pub(crate) fn remove(self) -> Result<()> {
        let Self { directory } = self;
        fs::remove_dir_all(&directory).with_context(|| format!("remove {}", directory.display()))
    }
}

/// A suite's paragraph in a list of sources (sources.list(5)).
fn source(suite: &str) -> String {
    let archive = if suite.ends_with("-security") { "debian-security" } else { "debian" };
    format!(
        "Types: deb\nURIs: http://deb.debian.org/{archive}\nSuites: {suite}\n\
         Components: main\nSigned-By: {KEYRING}\n\n"
    )
}

fn install_keyring() -> Result<()> {
    if Path::new(KEYRING).exists() {
        return Ok(());
    }

    update()?;
    install(&["debian-archive-keyring"])
}

/// The first of these packages that this Debian release has.
pub(crate) fn available<'a>(packages: &[&'a str]) -> Option<&'a str> {
    let has_candidate = |package: &str| {
        let policy = output("apt-cache", &["policy", package]).unwrap_or_default();
        let candidate = policy.lines().find_map(|line| line.trim().strip_prefix("Candidate:"));
        candidate.is_some_and(|version| version.trim() != "(none)")
    };
    packages.iter().copied().find(|package| has_candidate(package))
}

#[cfg(test)]
mod tests {
    use std::{env, process};

    use super::{INSTALL, apt_get, fs, output};

    /// The package `old` is installed, and `new` conflicts with it. A simulated installation of
    /// `new` must fail rather than remove `old`.
    #[test]
    fn nothing_is_removed_for_what_is_installed() {
        let machine = env::temp_dir().join(format!("mesh-apt-{}", process::id()));
        let at = |name: &str| machine.join(name).display().to_string();
        let about = "Version: 1\nArchitecture: all\nMaintainer: me\nDescription: none\n";
        fs::create_dir_all(at("new/DEBIAN")).unwrap();
        let new = format!("Package: new\nConflicts: old\n{about}");
        fs::write(at("new/DEBIAN/control"), new).unwrap();
        output("dpkg-deb", &["--build", &at("new"), &at("new.deb")]).unwrap();
        let old = format!("Package: old\nStatus: install ok installed\n{about}\n");
        fs::write(at("status"), old).unwrap();
        let installs = |more: &[&str]| {
            let mut apt = apt_get();
            apt.args(INSTALL).args(["--simulate", &at("new.deb")]).args(more);
            apt.arg(format!("--option=Dir::State={}", at("")));
            apt.arg(format!("--option=Dir::State::status={}", at("status")));
            apt.arg(format!("--option=Dir::Cache={}", at("")));
            apt.status().unwrap().success()
        };
        assert!(installs(&["--option=APT::Get::Remove=true"]), "for another reason");
        assert!(!installs(&[]));
        fs::remove_dir_all(machine).unwrap();
    }
}
