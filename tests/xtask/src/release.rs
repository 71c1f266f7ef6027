//! The releases that the upgrade tests start from, and where their programs are.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{self, Command},
    str::FromStr,
    thread,
};

use anyhow::{Context as _, Result, ensure};

const WITH_CNI: &[&str] = &["meshd", "meshctl", "mesh-cni"];

/// A commit that was released.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Release {
    /// The release's name in the manual, such as `0.3`. Up to 0.3, the programs report 0.1.0.
    pub number: &'static str,
    /// The short hash of the commit.
    pub commit: &'static str,
    /// The highest `Store::level` that the release understands.
    pub level: u8,
    /// The programs that the release has.
    pub programs: &'static [&'static str],
}

impl Release {
    /// The oldest release whose state on disk this build can read. Its tasks are processes.
    pub const V0_1: Self =
        Self { number: "0.1", commit: "b079404", level: 1, programs: &["meshd", "meshctl"] };
    /// The first release with images, stacks and the CNI plugin.
    pub const V0_2: Self = Self { number: "0.2", commit: "3d94782", level: 2, programs: WITH_CNI };
    /// The first release with standalone containers, users, network policy and IPv6.
    pub const V0_3: Self = Self { number: "0.3", commit: "6994efa", level: 3, programs: WITH_CNI };
    /// The first release with floating addresses, canaries and shared images.
    pub const V0_4: Self = Self { number: "0.4", commit: "6efb50b", level: 4, programs: WITH_CNI };
    /// The first release that can hold the cluster's level.
    pub const V0_5: Self = Self { number: "0.5", commit: "0877ab3", level: 5, programs: WITH_CNI };
    /// All releases, oldest first.
    pub const ALL: [Self; 5] = [Self::V0_1, Self::V0_2, Self::V0_3, Self::V0_4, Self::V0_5];
    /// The newest release, and the only one that runs beside this build.
    pub const LAST: Self = Self::ALL[Self::ALL.len() - 1];

    /// The directory in the cache that holds the release's programs.
    #[must_use]
    pub fn dir(self) -> PathBuf {
        crate::cache::dir().join("released").join(self.commit)
    }

    /// Returns the path of one of the release's programs, or `None` if it must be built first. A
    /// program that the cache lacks is unpacked from `../shared/released` beside the clone.
    ///
    /// # Errors
    /// When the program cannot be unpacked.
    pub fn program(self, name: &str) -> Result<Option<PathBuf>> {
        let dir = self.dir();
        let program = dir.join(name);
        let archives = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../shared/released");
        let archive = archives.join(self.commit).join(format!("{name}.xz"));
        if program.exists() || !archive.exists() {
            return Ok(program.exists().then_some(program));
        }
        fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
        // Unpack to a unique temporary name. Another process or thread may unpack the program at
        // the same time, and must never execute a partly written file.
        let part = dir.join(format!("{name}.{}.{:?}", process::id(), thread::current().id()));
        // Let the child process open the output file. If this process opened it, a child that
        // another thread is starting could inherit the descriptor, and executing the program would
        // then fail with `ETXTBSY`.
        let mut xz = Command::new("sh");
        xz.args(["-c", r#"xz -dc "$0" > "$1""#]).arg(&archive).arg(&part);
        let unpacked = xz.output().context("run xz")?;
        let stderr = String::from_utf8_lossy(&unpacked.stderr);
        ensure!(unpacked.status.success(), "unpack {}: {stderr}", archive.display());
        fs::set_permissions(&part, fs::Permissions::from_mode(0o755))
            .and_then(|()| fs::rename(&part, &program))
            .with_context(|| format!("write {}", program.display()))?;
        Ok(Some(program))
    }
}

/// Parses a release's number, or its commit's hash of at least seven digits.
impl FromStr for Release {
    type Err = anyhow::Error;

    fn from_str(name: &str) -> Result<Self> {
        let is_named = |release: &Self| release.number == name || name.starts_with(release.commit);
        Self::ALL.into_iter().find(is_named).with_context(|| {
            let all = Self::ALL.map(|Self { number, commit, .. }| format!("{number} ({commit})"));
            format!("the releases are {}", all.join(", "))
        })
    }
}
