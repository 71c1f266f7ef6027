//! What a test run covers.

use std::{collections::BTreeSet, fmt, time::Duration};

use clap::ValueEnum;
use xtask::{LONG_PLANS, release::Release};

use super::{programs::Packages, slices::Slice};

/// A part of the tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Part {
    /// rustfmt and clippy, and tsc and eslint for the dashboard
    Lints,
    /// Unit and integration tests, simulations, and the fuzzers' committed inputs
    Units,
    /// Clusters in network namespaces
    Labs,
    /// Each BPF program and packet path on the oldest supported kernel
    OldestKernel,
    /// A virtual machine in which systemd runs the daemon (--all)
    Systemd,
    /// The slow labs, such as those with nodes behind NAT or on a VPN (--all)
    LongLabs,
    /// Half a minute for each fuzzer (--all)
    Fuzz,
    /// The kernel-dependent tests that `oldest-kernel` leaves out, on Linux 6.1 and 6.12 (--all)
    Kernels,
    /// Clusters of IPVS nodes in virtual machines (--all)
    Ipvs,
    /// Nodes with emulated NICs, little memory and the kernel's default limits (--all)
    Nics,
    /// Installing the Debian package and the tarball on fresh Debian systems (--all)
    Packages,
    /// The unit tests and a lab of one packaged node in an arm64 virtual machine (--all)
    Arm64,
    /// The dependencies' licences and sources, and banned crates (--all)
    Deny,
    /// That `mesh-api` and `mesh-lab` keep the interfaces of the last release (--all)
    Semver,
    /// The README's demo, with optimised programs (--all)
    Demo,
}

/// A slice begins only if this much of the run's time is left.
const SLICE_TIME: Duration = Duration::from_secs(26 * 60);

/// How much of a part a run covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    Whole,
    Some,
}

/// Writes the part's name on the command line.
impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_possible_value().map_or(Ok(()), |value| f.write_str(value.get_name()))
    }
}

impl Part {
    /// The parts that `cargo xtask test` runs by default.
    pub(super) const STANDARD: [Self; 4] =
        [Self::Lints, Self::Units, Self::Labs, Self::OldestKernel];

    fn boots_a_vm(self) -> bool {
        matches!(
            self,
            Self::OldestKernel
                | Self::Systemd
                | Self::Kernels
                | Self::Ipvs
                | Self::Nics
                | Self::Arm64
        )
    }
}

/// The selection of lints and tests for one run of `cargo xtask test`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Scope {
    pub(super) parts: BTreeSet<Part>,
    pub(super) packages: Packages,
    /// Name filters: a lab case runs if its name contains any of them. An empty set runs all cases.
    pub(super) labs: BTreeSet<String>,
    /// The name filter for tests other than lab cases: such a test runs if its name contains this
    /// text.
    pub(super) filter: Option<String>,
    /// The slice to which its part is limited.
    slice: Option<Slice>,
    /// The release whose programs the lab cases run, instead of this tree's.
    pub(super) against: Option<Release>,
    /// Whether releases to upgrade from are built if they are missing. Otherwise their cases are
    /// skipped.
    pub(super) builds_releases: bool,
    /// Further environment variables of the lab test.
    pub(super) lab_variables: Vec<(&'static str, String)>,
}

impl Scope {
    /// A scope that runs all tests of these parts.
    pub(crate) fn of(parts: &[Part]) -> Self {
        Self {
            parts: parts.iter().copied().collect(),
            packages: Packages::All,
            labs: BTreeSet::new(),
            filter: None,
            slice: None,
            against: None,
            builds_releases: parts.contains(&Part::LongLabs),
            lab_variables: Vec::new(),
        }
    }

    /// What continuous integration runs: the standard parts, and one slice of the others.
    pub(crate) fn standard(slice: Slice) -> Self {
        Self::of(&Part::STANDARD).with(slice)
    }

    /// Adds a slice of a part that this scope lacks.
    pub(crate) fn with(mut self, slice: Slice) -> Self {
        self.parts.insert(slice.part);
        Self { slice: Some(slice), ..self }
    }

    /// Every part.
    pub(crate) fn all() -> Self {
        Self::of(Part::value_variants())
    }

    /// Selects the unit tests, lab cases and virtual machine tests whose name contains `filter`.
    pub(crate) fn named(filter: String) -> Self {
        let whole = Self::of(&[Part::Units, Part::Labs, Part::Kernels]);
        Self { labs: [filter.clone()].into(), filter: Some(filter), ..whole }
    }

    /// Selects the lab cases whose name contains `filter`, to run them with a release's programs.
    /// Other tests have the code under test compiled in.
    pub(crate) fn against(release: Release, filter: String) -> Self {
        let parts = [Part::Labs, Part::Ipvs].into();
        Self { parts, against: Some(release), ..Self::named(filter) }
    }

    /// The upgrade cases of all plans.
    pub(crate) fn upgrades() -> Self {
        let labs = ["upgrade/".to_owned()].into();
        Self { labs, builds_releases: true, ..Self::of(&[Part::Labs]) }
    }

    /// Random faults for this long. After a failure the lab stays up, and there is no second try.
    pub(crate) fn faults(seed: u64, minutes: u64) -> Self {
        let variables =
            [("MESH_TESTS_SEED", seed), ("MESH_TESTS_MINUTES", minutes), ("MESH_TESTS_KEEP", 1)];
        let lab_variables = variables.map(|(name, value)| (name, value.to_string())).into();
        Self { labs: ["long-faults/".to_owned()].into(), lab_variables, ..Self::upgrades() }
    }

    /// Removes the parts that boot a virtual machine.
    pub(crate) fn without_vms(mut self) -> Self {
        self.parts.retain(|part| !part.boots_a_vm());
        self
    }

    pub(super) fn has(&self, part: Part) -> bool {
        self.parts.contains(&part)
    }

    /// Whether this run needs the unoptimised programs and the lab test.
    pub(super) fn needs_build(&self) -> bool {
        let own_build = [Part::Packages, Part::Arm64, Part::Deny, Part::Semver, Part::Demo];
        self.parts.iter().any(|part| !own_build.contains(part))
    }

    /// Whether this run compiles all that the standard run does.
    pub(super) fn builds_everything(&self) -> bool {
        self.has(Part::Lints) && self.has(Part::Units) && self.packages == Packages::All
    }

    /// The patterns to which a slice limits `part`. Without any, the whole part runs.
    pub(super) fn patterns(&self, part: Part) -> &'static [&'static str] {
        self.slice.filter(|slice| slice.part == part).map_or(&[], |slice| slice.patterns)
    }

    /// The share to which a slice limits `part`.
    pub(super) fn share(&self, part: Part) -> Option<usize> {
        self.slice.filter(|slice| slice.part == part)?.share
    }

    pub(super) fn extent(&self, part: Part) -> Extent {
        let has_all_tests = self.packages == Packages::All && self.labs.is_empty();
        let is_sliced = !self.patterns(part).is_empty() || self.share(part).is_some();
        if has_all_tests && !is_sliced { Extent::Whole } else { Extent::Some }
    }

    /// Whether this run includes the dashboard's checks for `part`: its lints for `Lints`, or its
    /// browser test for `Units`.
    pub(crate) fn checks_page(&self, part: Part) -> bool {
        let has_meshctl = match &self.packages {
            Packages::All => true,
            Packages::Named(names) => names.contains("meshctl"),
        };
        let is_named = self.filter.as_deref().is_none_or(|filter| filter == "dashboard");
        self.has(part) && has_meshctl && is_named
    }

    /// Whether the run lints the client programs in `tests/clients`, which are outside the
    /// workspace.
    pub(super) fn lints_clients(&self) -> bool {
        let names_them = |name: &String| name.trim_start_matches(LONG_PLANS).starts_with("clients");
        self.labs.iter().any(names_them) || self.has(Part::Lints) && self.packages == Packages::All
    }

    pub(super) fn has_vms(&self) -> bool {
        self.parts.iter().any(|part| part.boots_a_vm())
    }

    /// Whether `part` is the slice of a standard run, and the timeout would cut it short if it
    /// began after `elapsed`. That happens on a slow machine.
    pub(super) fn is_too_late_for(&self, part: Part, elapsed: Duration) -> bool {
        let is_slice = self.has(part) && self.slice.is_some_and(|slice| slice.part == part);
        is_slice && self.has(Part::Labs) && elapsed + SLICE_TIME > self.timeout()
    }

    /// The time after which the test run aborts itself. CI kills a job after 90 minutes without
    /// reporting the cause, so the standard run must time out before that. The slow tests of
    /// `--all` add four hours to the timeout.
    pub(super) fn timeout(&self) -> Duration {
        let is_long = |part: &Part| !Part::STANDARD.contains(part) && self.slice.is_none();
        let is_long = self.builds_releases || self.parts.iter().any(is_long);
        Duration::from_secs(60 * if is_long { 320 } else { 86 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_slice_yields_to_the_timeout() {
        let slice = Slice::numbered(1).unwrap();
        let scope = Scope::standard(slice);
        let minutes = |count: u64| Duration::from_secs(60 * count);
        assert!(!scope.is_too_late_for(slice.part, minutes(59)));
        assert!(scope.is_too_late_for(slice.part, minutes(61)));
        assert!(Part::STANDARD.iter().all(|part| !scope.is_too_late_for(*part, minutes(79))));
        assert!(!Scope::all().is_too_late_for(slice.part, minutes(319)));
        assert!(!Scope::of(&[]).with(slice).is_too_late_for(slice.part, minutes(79)));
    }
}
