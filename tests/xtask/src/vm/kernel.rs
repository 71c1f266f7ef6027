//! Downloads and unpacks Debian's kernels.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail};

use super::command::{quiet, text};
use crate::{apt::Suites, architecture::Architecture};

/// A kernel's package is named by this and the kernel's release.
const PACKAGE_PREFIX: &str = "linux-image-";

/// Each kernel series, as its display name and the name prefix of its Debian packages. The newest
/// matching package is used.
pub(super) const KERNELS: [(&str, &str); 2] =
    [("6.1", "linux-image-6.1.0-"), ("6.12", "linux-image-6.12.")];

pub(super) struct Kernel {
    pub(super) series: &'static str,
    pub(super) architecture: Architecture,
    pub(super) release: String,
    pub(super) root: PathBuf,
}

impl Kernel {
    /// Fetches the newest kernel of the series that the user named.
    pub(super) fn of(dir: &Path, series: &str) -> Result<Self> {
        let Some((series, prefix)) = KERNELS.iter().find(|(name, _)| *name == series) else {
            let known: Vec<_> = KERNELS.iter().map(|(name, _)| *name).collect();
            bail!("there is no machine with kernel {series:?}: take {}", known.join(" or "));
        };
        Self::fetch(dir, series, prefix)
    }

    /// Downloads and unpacks Debian 12's newest kernel of a series, unless one is unpacked.
    pub(super) fn fetch(dir: &Path, series: &'static str, prefix: &str) -> Result<Self> {
        let _lock = xtask::cache::share("target/vm/kernels")?;
        let kernels = dir.join("kernels");

        let release = match newest(unpacked(&kernels), prefix) {
            Some(release) => release,
            None => download(&kernels, prefix)?,
        };

        let root = kernels.join(&release);
        Ok(Self { series, architecture: Architecture::Amd64, release, root })
    }

    /// The files of a module and of its dependencies, in loading order.
    pub(super) fn module_files(&self, module: &str) -> Result<Vec<PathBuf>> {
        let root = self.root.to_string_lossy();
        let args = ["-d", &root, "-S", &self.release, "--show-depends", module];
        // A module that is built in, or unknown to this kernel, has no file to load.
        let Ok(out) = text("modprobe", &args) else { return Ok(Vec::new()) };
        // The host's options for a module follow its path.
        Ok(out
            .lines()
            .filter_map(|line| Some(line.strip_prefix("insmod ")?.split(' ').next()?.into()))
            .collect())
    }
}

/// The packages that are completely unpacked in `kernels`.
fn unpacked(kernels: &Path) -> Vec<String> {
    let entries = fs::read_dir(kernels).into_iter().flatten().flatten();
    let complete = entries.filter(|entry| entry.path().join("done").exists());
    complete.map(|entry| format!("{PACKAGE_PREFIX}{}", entry.file_name().display())).collect()
}

/// Unpacks the newest package of a series below `kernels`, and returns its release.
fn download(kernels: &Path, prefix: &str) -> Result<String> {
    // An interrupted download may have left another kernel's files.
    let work = kernels.join("download");
    let _ = fs::remove_dir_all(&work);

    let suites = Suites::pinned(work)?;
    let release = newest(suites.names(prefix)?, prefix).with_context(|| {
        format!("Debian 12 has no package {prefix}*-amd64: leave these tests out by --no-vm")
    })?;

    let root = kernels.join(&release);
    let _ = fs::remove_dir_all(&root);
    fs::rename(suites.unpack(&format!("{PACKAGE_PREFIX}{release}"))?, &root)?;
    suites.remove()?;

    // With a merged `/usr`, the package has its modules in `usr/lib`, but `depmod` looks in `lib`.
    if !root.join("lib").exists() {
        std::os::unix::fs::symlink("usr/lib", root.join("lib"))?;
    }
    quiet(Command::new("depmod").arg("-b").arg(&root).arg(&release))?;

    fs::write(root.join("done"), "")?;
    Ok(release)
}

/// The release of the newest stock kernel among the packages that begin with `prefix`.
fn newest(packages: Vec<String>, prefix: &str) -> Option<String> {
    let is_stock = |name: &String| {
        let is_variant = name.contains("-cloud-") || name.contains("-rt-");
        name.starts_with(prefix) && name.ends_with("-amd64") && !is_variant
    };

    let package = packages.into_iter().filter(is_stock).max_by_key(|name| version_key(name))?;
    package.strip_prefix(PACKAGE_PREFIX).map(str::to_owned)
}

/// A sort key that compares versions numerically, so that 6.12.107 is newer than 6.12.99.
fn version_key(name: &str) -> Vec<u64> {
    name.split(|c: char| !c.is_ascii_digit()).filter_map(|n| n.parse().ok()).collect()
}
