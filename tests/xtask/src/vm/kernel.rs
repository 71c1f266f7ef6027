//! Downloads and unpacks Debian's kernels.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail};

use super::command::{quiet, text};
use crate::architecture::Architecture;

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

    /// Downloads and unpacks Debian's newest kernel of a series, unless it is already unpacked.
    pub(super) fn fetch(dir: &Path, series: &'static str, prefix: &str) -> Result<Self> {
        let mut package = newest(prefix)?;
        if package.is_none() {
            quiet(Command::new("apt-get").arg("update"))?;
            package = newest(prefix)?;
        }
        let package = package.with_context(|| {
            format!(
                "apt knows no package {prefix}*-amd64: add Debian 12 and its security updates to \
                 its sources, or leave these tests out by --no-vm"
            )
        })?;
        let release = package.trim_start_matches("linux-image-").to_owned();
        let _lock = xtask::cache::share("target/vm/kernels")?;
        let root = dir.join("kernels").join(&release);
        if !root.join("done").exists() {
            let _ = fs::remove_dir_all(&root);
            fs::create_dir_all(&root)?;
            quiet(Command::new("apt-get").args(["download", &package]).current_dir(&root))
                .with_context(|| format!("downloading {package}"))?;
            let deb = fs::read_dir(&root)?
                .filter_map(Result::ok)
                .map(|entry| entry.path())
                .find(|path| path.extension().is_some_and(|e| e == "deb"))
                .context("apt-get downloaded no package")?;
            quiet(Command::new("dpkg-deb").arg("-x").arg(&deb).arg(&root))?;
            fs::remove_file(deb)?;
            // With a merged `/usr`, the package has its modules in `usr/lib`, but `depmod` looks in
            // `lib`.
            if !root.join("lib").exists() {
                std::os::unix::fs::symlink("usr/lib", root.join("lib"))?;
            }
            quiet(Command::new("depmod").arg("-b").arg(&root).arg(&release))?;
            fs::write(root.join("done"), "")?;
        }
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

/// Returns the newest stock kernel package that apt knows whose name starts with `prefix`.
fn newest(prefix: &str) -> Result<Option<String>> {
    let pattern = format!("^{}[0-9].*-amd64$", prefix.replace('.', r"\."));
    let found = text("apt-cache", &["search", "--names-only", &pattern])?;
    let names = found.lines().filter_map(|line| line.split_whitespace().next());
    let stock =
        names.filter(|name| !["cloud", "rt-", "dbg", "unsigned"].iter().any(|w| name.contains(w)));
    Ok(stock.max_by_key(|name| version_key(name)).map(str::to_owned))
}

/// A sort key that compares versions numerically, so that 6.12.107 is newer than 6.12.99.
fn version_key(name: &str) -> Vec<u64> {
    name.split(|c: char| !c.is_ascii_digit()).filter_map(|n| n.parse().ok()).collect()
}
