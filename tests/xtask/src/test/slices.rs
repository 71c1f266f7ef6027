//! The short pieces of `--all` that take turns in the standard run, so that no part goes untested
//! for long.

use std::fmt;

use anyhow::{Context as _, Result};

use super::scope::Part;
use crate::{shell::output, vm};

/// How many commits in a row get the same slice. A contributor's last run and CI's then agree,
/// although a few commits may lie between them.
const COMMITS_PER_SLICE: usize = 50;

/// Some tests of one part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Slice {
    pub(super) part: Part,
    /// Selects the part's tests whose name contains one of these. Without any, the whole part runs.
    pub(super) patterns: &'static [&'static str],
    /// Selects one of the [`vm::SHARES`] of the kernel tests, counted from 0.
    pub(super) share: Option<usize>,
}

const fn slice(part: Part, patterns: &'static [&'static str]) -> Slice {
    Slice { part, patterns, share: None }
}

const fn kernels(share: usize) -> Slice {
    Slice { part: Part::Kernels, patterns: &[], share: Some(share) }
}

const fn labs(plans: &'static [&'static str]) -> Slice {
    slice(Part::LongLabs, plans)
}

/// The slices in their order. Each long plan is in one, and each part of `--all` has one.
pub(super) const SLICES: &[Slice] = &[
    kernels(0),
    labs(&["long-manual/", "long-guides/", "long-tutorial/", "long-import/"]),
    slice(Part::Fuzz, &[]),
    kernels(1),
    slice(Part::Nics, &[]),
    labs(&["long-routed/", "long-vpn/", "long-nat/", "long-underlay/"]),
    slice(Part::Packages, &[]),
    kernels(2),
    labs(&["long-upgrade/", "long-mixed-upgrade/"]),
    slice(Part::Ipvs, &["ipvs/ipvs/"]),
    labs(&["long-trust/", "long-five/"]),
    slice(Part::Systemd, &[]),
    kernels(3),
    labs(&["long-team/", "long-clients/", "long-readdress/", "long-wireguard/"]),
    slice(Part::Arm64, vm::arm64::KERNEL_TESTS),
    labs(&["long-few/", "long-ebpf/", "long-order/"]),
    slice(Part::Deny, &[]),
    kernels(4),
    labs(&["long-homes/", "long-distance/", "long-slow/", "long-releases/"]),
    kernels(5),
    labs(&["long-room/", "long-faults/"]),
    slice(Part::Semver, &[]),
    kernels(6),
    slice(Part::Demo, &[]),
    kernels(7),
    labs(&["long-images/", "long-direct/", "long-roles/", "long-clear/", "long-load/"]),
    labs(&["long-fallback/", "long-ipv6-only/", "long-ipv6-only-clear/", "long-ipv4-only/"]),
];

impl Slice {
    /// Returns the slice whose turn it is at this commit.
    pub(crate) fn current() -> Result<Self> {
        let commits = output("git", &["rev-list", "--count", "HEAD"])
            .context("count the commits, which choose the slice of the long tests")?;
        let commits: usize = commits.parse().context("git counted no commits")?;
        let (number, left) = (number(commits), COMMITS_PER_SLICE - commits % COMMITS_PER_SLICE);
        println!("slice {number} of {} has its turn, for {left} more commits", SLICES.len());
        Self::numbered(number)
    }

    /// Returns the slice with this number, counted from 1.
    pub(crate) fn numbered(number: usize) -> Result<Self> {
        number.checked_sub(1).and_then(|index| SLICES.get(index)).copied().with_context(|| {
            let all = (1..).zip(SLICES).map(|(number, slice)| format!("\n{number:>4}  {slice}"));
            format!("there is no slice {number}. The slices are:{}", all.collect::<String>())
        })
    }
}

fn number(commits: usize) -> usize {
    commits / COMMITS_PER_SLICE % SLICES.len() + 1
}

impl fmt::Display for Slice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.part)?;
        self.share.iter().try_for_each(|share| write!(f, " {} of {}", share + 1, vm::SHARES))?;
        let (shown, more) = self.patterns.split_at(self.patterns.len().min(4));
        shown.iter().try_for_each(|pattern| write!(f, " {pattern}"))?;
        if more.is_empty() { Ok(()) } else { write!(f, " and {} more", more.len()) }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::ValueEnum as _;

    use super::*;

    #[test]
    fn each_long_part_gets_its_turn_for_fifty_commits() {
        assert_eq!([0, 49, 50, 99, 100].map(number), [1, 1, 2, 2, 3]);
        let round = 1000..1000 + COMMITS_PER_SLICE * SLICES.len();
        let parts = round.map(|commits| Slice::numbered(number(commits)).unwrap().part);
        let parts: BTreeSet<_> = parts.chain(Part::STANDARD).collect();
        assert_eq!(Vec::from_iter(parts), Part::value_variants());
        assert!(SLICES.iter().filter_map(|slice| slice.share).eq(0..vm::SHARES));
    }
}
