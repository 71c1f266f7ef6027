//! The releases that the upgrade tests start from, and where their programs are.

use std::path::{Path, PathBuf};

/// A commit that was released.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Release {
    /// The short hash of the commit.
    pub commit: &'static str,
    /// The highest `Store::level` that the release understands.
    pub level: u8,
    /// The programs that the release has.
    pub programs: &'static [&'static str],
}

impl Release {
    /// The oldest release whose state on disk this build can read.
    pub const FIRST: Self = Self { commit: "b079404", level: 1, programs: &["meshd", "meshctl"] };
    /// The newest release.
    pub const LAST: Self =
        Self { commit: "3d94782", level: 2, programs: &["meshd", "meshctl", "mesh-cni"] };

    /// The directory that holds the release's binaries, below cargo's target directory.
    #[must_use]
    pub fn dir(self, target: &Path) -> PathBuf {
        target.join("released").join(self.commit)
    }

    /// The path at which a prebuilt, xz-compressed binary of this release may be found, next to the
    /// checkout. If that file exists, the binary need not be built.
    #[must_use]
    pub fn archive(self, checkout: &Path, program: &str) -> PathBuf {
        checkout.join("../shared/released").join(self.commit).join(format!("{program}.xz"))
    }
}
