//! Installs missing Debian packages, and never removes an installed package to do so.

use std::{
    collections::BTreeSet,
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use nix::unistd::{geteuid, setsid};

use crate::{
    daemons,
    shell::{on_path, output, output_of, visible},
};

/// The arguments of every installation. `--no-remove` makes apt fail rather than remove a package.
const INSTALL: &[&str] =
    &["install", "--yes", "--no-remove", "--quiet=2", "--no-install-recommends"];
/// The suites that images and kernels come from, whatever this machine runs: their recipes name
/// the packages of Debian 12.
pub(crate) const PINNED: &str = "bookworm bookworm-security";
/// The keys of Debian's archive, which Ubuntu does not install by default.
pub(crate) const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
/// Without these options, apt prefers a newer version that this machine has installed or pinned.
const IGNORE_HOST: &[&str] = &[
    "--option=Dir::State::status=/dev/null",
    "--option=Dir::Etc::preferences=/dev/null",
    "--option=Dir::Etc::preferencesparts=/dev/null",
];

/// The environment variable that names a server with `debian` and `debian-security`.
const MIRROR: &str = "MESH_TESTS_MIRROR";
/// The output of the last installation.
const LOG: &str = "target/apt.log";

fn apt_get() -> Command {
    let mut apt = Command::new("apt-get");
    apt.env("DEBIAN_FRONTEND", "noninteractive").stdin(Stdio::null());
    apt
}

/// Whether this machine can install and unpack Debian packages.
pub(crate) fn exists() -> bool {
    on_path("apt-get") && on_path("dpkg-deb")
}

pub(crate) fn require_apt() -> Result<()> {
    ensure!(
        exists(),
        "this needs Debian packages, and this machine has no apt: use Debian or Ubuntu, or run \
         `cargo xtask demo`, which shows what needs none"
    );
    Ok(())
}

/// Updates apt's package lists.
pub(crate) fn update() -> Result<()> {
    require_apt()?;
    ensure!(geteuid().is_root(), "installing packages needs root: run this command once as root");

    // One dead source of a third party fails the update, though the other lists are fresh.
    if let Err(error) = visible(apt_get().args(["update", "--quiet=2"])) {
        println!("set-up: going on with the package lists that apt has: {error:#}");
    }
    Ok(())
}

/// Unpacks the packages in `directory` into its subdirectory `package`, and deletes them.
///
/// Each version is written to `PACKAGE.version`, because some programs report an older version
/// than their package has.
pub(crate) fn extract(directory: &Path) -> Result<PathBuf> {
    let to = directory.join("package");

    for entry in fs::read_dir(directory)? {
        let file = entry?.path();
        if file.extension().is_none_or(|extension| extension != "deb") {
            continue;
        }

        let field = |name| output("dpkg-deb", &["--field", &file.to_string_lossy(), name]);
        fs::write(directory.join(format!("{}.version", field("Package")?)), field("Version")?)?;
        visible(Command::new("dpkg-deb").arg("-x").arg(&file).arg(&to))?;
        fs::remove_file(&file).with_context(|| format!("remove {}", file.display()))?;
    }
    Ok(to)
}

/// Downloads packages of this machine's release into a directory.
pub(crate) fn download(packages: &[&str], to: &Path) -> Result<()> {
    let mut apt = apt_get();
    apt.args(["download", "--quiet=2", "--option=APT::Sandbox::User=root"]).args(packages);
    visible(apt.current_dir(to)).with_context(|| format!("download {}", packages.join(" ")))
}

/// Installs packages from this machine's release. Their daemons do not start, now or at boot.
///
/// A detached process does the work. If this one is interrupted or killed, that one still leaves
/// no package half installed and no daemon enabled.
pub(crate) fn install(packages: &[&str]) -> Result<()> {
    // The policy against starts is one file for the whole machine.
    let lock = xtask::cache::lock("apt")?;
    fs::create_dir_all("target").context("create target")?;
    let log = fs::File::create(LOG).with_context(|| format!("create {LOG}"))?;

    println!("set-up: apt's output goes to {LOG}");
    let mut installer = Command::new("/proc/self/exe");
    installer.arg("install").args(packages).env_remove(xtask::RUN_ID);
    // The installer inherits the lock, and needs no terminal or pipe that ends with this process.
    installer.stdin(lock).stdout(log.try_clone()?).stderr(log);

    let installed = visible(&mut installer);
    if installed.is_err() {
        eprint!("{}", fs::read_to_string(LOG).unwrap_or_default());
    }
    installed.with_context(|| format!("apt did not install the packages: see {LOG}"))
}

/// The program of the process that [`install`] starts.
pub(crate) fn serve_installation(packages: &[String]) -> Result<()> {
    setsid().context("detach the installation")?;

    // A new machine is often busy with its own installations. This waits for them, so that their
    // daemons are not taken for ours.
    visible(apt_get().args(INSTALL).arg("--option=DPkg::Lock::Timeout=600"))?;

    let packages = Vec::from_iter(packages.iter().map(String::as_str));
    daemons::keep_idle(|| install_or_backport(&packages))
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
        // Another distribution must not get packages from Debian's archive.
        ensure!(about_host("ID")? == "debian", "apt refuses {package}: install it by hand");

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

/// The codename of this machine's release. Only on Debian is that a suite of Debian's archive.
pub(crate) fn release() -> Result<String> {
    about_host("VERSION_CODENAME")
}

fn about_host(field: &str) -> Result<String> {
    let about = fs::read_to_string("/etc/os-release").context("read /etc/os-release")?;
    let value = about.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix('='));
    Ok(value.unwrap_or_default().trim_matches('"').to_owned())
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
        install_keyring()?;

        let directory = std::path::absolute(directory)?;
        for inside in ["etc", "lists/partial", "cache/archives/partial"] {
            fs::create_dir_all(directory.join(inside))
                .with_context(|| format!("create {}", directory.display()))?;
        }
        let sources: String = names.split(' ').map(source).collect();
        fs::write(directory.join("etc/own.sources"), sources)
            .context("write the list of suites")?;
        let suites = Self { directory };
        suites.apt_get(&["update", "--quiet=2"], &[]).with_context(|| {
            format!(
                "list the packages of Debian's {names}: apt says why above. If it misses a key, \
                 install debian-archive-keyring 2023.3 or newer, from packages.debian.org. To use \
                 another mirror, set {MIRROR}=http://HOST"
            )
        })?;
        Ok(suites)
    }

    /// Like [`Self::new`], for the suites of images and kernels.
    pub(crate) fn pinned(directory: impl AsRef<Path>) -> Result<Self> {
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

    /// The libraries that these packages need, except those that every machine with apt has.
    pub(crate) fn libraries(&self, packages: &[&str]) -> Result<Vec<String>> {
        let base = self.with_dependencies(&["apt"])?;
        let needed = self.with_dependencies(&[&["apt"], packages].concat())?;
        Ok(needed.difference(&base).filter(|name| name.starts_with("lib")).cloned().collect())
    }

    /// What apt would install for these packages on an empty machine.
    fn with_dependencies(&self, packages: &[&str]) -> Result<BTreeSet<String>> {
        let mut apt = apt_get();
        apt.args(["install", "--simulate", "--no-install-recommends"]).args(self.options());
        let plan = output_of(apt.args(IGNORE_HOST).args(packages))?;

        let names = plan.lines().filter_map(|line| line.strip_prefix("Inst ")?.split(' ').next());
        Ok(names.map(str::to_owned).collect())
    }

    /// Downloads and [extracts](extract) a package, and returns the directory with its files.
    pub(crate) fn unpack(&self, package: &str) -> Result<PathBuf> {
        self.download(&[package], &self.directory)?;
        extract(&self.directory)
    }

    /// Deletes the directory with the package lists and caches.
    pub(crate) fn remove(self) -> Result<()> {
        let Self { directory } = self;
        fs::remove_dir_all(&directory).with_context(|| format!("remove {}", directory.display()))
    }
}

/// A suite's paragraph in a list of sources (sources.list(5)).
fn source(suite: &str) -> String {
    let mirror = env::var(MIRROR).unwrap_or_else(|_| "http://deb.debian.org".to_owned());
    let archive = if suite.ends_with("-security") { "debian-security" } else { "debian" };
    format!(
        "Types: deb\nURIs: {mirror}/{archive}\nSuites: {suite}\n\
         Components: main\nSigned-By: {KEYRING}\n\n"
    )
}

fn install_keyring() -> Result<()> {
    require_apt()?;
    if Path::new(KEYRING).exists() {
        return Ok(());
    }

    update()?;
    install(&["debian-archive-keyring"])
}

/// The first of these packages that this machine's release has.
pub(crate) fn available<'a>(packages: &[&'a str]) -> Option<&'a str> {
    let has_candidate = |package: &str| {
        // apt translates the names of the fields.
        let policy =
            output("env", &["LC_ALL=C", "apt-cache", "policy", package]).unwrap_or_default();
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
