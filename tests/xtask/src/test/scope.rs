//! What a test run covers.

use std::{collections::BTreeSet, env, time::Duration};

use anyhow::{Result, ensure};
use clap::ValueEnum;
use xtask::{
    LONG_PLANS,
    groups::{self, Table, is_below},
    release::Release,
};

use super::{programs::Packages, steps};

/// A part of the tests. The names of its groups begin with its own.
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
    /// The packet process's budgets of instructions, with optimised programs (--all)
    PacketProcess,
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
    /// The demo and the tests' set-up in an empty Debian 12, 13 and unstable (--all)
    Systems,
}

impl Part {
    /// The part of a test or a group.
    pub(super) fn of(name: &str) -> Option<Self> {
        if groups::plan_of(name).is_some_and(|plan| plan.starts_with(LONG_PLANS)) {
            return Some(Self::LongLabs);
        }
        Self::from_str(name.split('/').next()?, false).ok()
    }

    pub(super) fn boots_a_vm(self) -> bool {
        matches!(
            self,
            Self::OldestKernel
                | Self::Systemd
                | Self::Kernels
                | Self::Ipvs
                | Self::Nics
                | Self::PacketProcess
                | Self::Arm64
        )
    }
}

/// Which groups of a scope's parts run.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Groups {
    All,
    /// Those of the standard run, for the BPF object with this hash.
    Standard {
        object: String,
    },
    /// These rows of the table, without the rows below them.
    Rows(BTreeSet<String>),
    /// All tests below these names.
    Below(BTreeSet<String>),
}

/// The selection of lints and tests for one run of `cargo xtask test`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Scope {
    pub(super) parts: BTreeSet<Part>,
    groups: Groups,
    pub(super) packages: Packages,
    /// Only the tests whose name contains this text run.
    pub(super) filter: Option<String>,
    /// The release whose programs the lab cases run, instead of this tree's.
    pub(super) against: Option<Release>,
    /// Further environment variables of the lab test.
    pub(super) lab_variables: Vec<(&'static str, String)>,
    /// Whether the groups that pass are written to the table.
    pub(super) records: bool,
}

impl Scope {
    /// A scope that runs all tests of these parts.
    pub(crate) fn of(parts: &[Part]) -> Self {
        Self {
            parts: parts.iter().copied().collect(),
            groups: Groups::All,
            packages: Packages::All,
            filter: None,
            against: None,
            lab_variables: Vec::new(),
            records: false,
        }
    }

    /// What continuous integration runs, given the hash of the BPF object.
    pub(crate) fn standard(table: &Table, object: String) -> Self {
        let rows = table.groups.keys().filter(|name| table.is_standard(name, &object));
        let parts = rows.filter_map(|name| Part::of(name)).collect();
        Self { parts, groups: Groups::Standard { object }, ..Self::of(&[]) }
    }

    /// Every part.
    pub(crate) fn all() -> Self {
        Self::of(Part::value_variants())
    }

    /// Selects these rows of the table.
    pub(super) fn rows(rows: BTreeSet<String>) -> Self {
        let needed = Self::for_groups(&Vec::from_iter(&rows));
        Self { groups: Groups::Rows(rows), ..needed }
    }

    /// Selects all tests below these names, which need no row in the table yet.
    pub(crate) fn below(table: &Table, names: BTreeSet<String>) -> Result<Self> {
        for name in &names {
            let file = groups::FILE;
            ensure!(!groups::is_preparation(name), "{name} runs only with the groups that need it");
            ensure!(Part::of(name).is_some(), "there is no group {name:?}: {file} lists them");
        }

        let rows = table.groups.keys().filter(|row| names.iter().any(|name| is_below(row, name)));
        let needed = Self::for_groups(&Vec::from_iter(rows.chain(&names)));
        Ok(Self { groups: Groups::Below(names), ..needed })
    }

    /// A scope with the parts and packages that these groups need.
    fn for_groups(names: &[&String]) -> Self {
        let parts = names.iter().filter_map(|name| Part::of(name)).collect();

        let units = names.iter().filter(|name| **name != steps::BROWSER);
        let packages = units.filter_map(|name| name.strip_prefix("units/")?.split('/').next());
        let needs_all =
            |name: &&String| ["units", steps::CLIPPY, steps::PATTERNS].contains(&name.as_str());
        let packages = if names.iter().any(needs_all) {
            Packages::All
        } else {
            Packages::Named(packages.map(str::to_owned).collect())
        };

        Self { parts, packages, ..Self::of(&[]) }
    }

    /// Selects the unit tests, lab cases and virtual machine tests whose name contains `filter`.
    pub(crate) fn named(filter: String) -> Self {
        let parts = [Part::Units, Part::Labs, Part::LongLabs, Part::Kernels].into();
        Self { parts, filter: Some(filter), ..Self::of(&[]) }
    }

    /// Selects the lab cases whose name contains `filter`, to run them with a release's programs.
    /// Other tests have the code under test compiled in.
    pub(crate) fn against(release: Release, filter: String) -> Self {
        let parts = [Part::Labs, Part::LongLabs, Part::Ipvs].into();
        Self { parts, against: Some(release), ..Self::named(filter) }
    }

    /// The upgrade cases of all plans.
    pub(crate) fn upgrades() -> Self {
        Self { filter: Some("upgrade/".to_owned()), ..Self::of(&[Part::Labs, Part::LongLabs]) }
    }

    /// Random faults for this long. After a failure the lab stays up, and there is no second try.
    pub(crate) fn faults(seed: u64, minutes: u64) -> Self {
        let variables =
            [("MESH_TESTS_SEED", seed), ("MESH_TESTS_MINUTES", minutes), ("MESH_TESTS_KEEP", 1)];
        let lab_variables = variables.map(|(name, value)| (name, value.to_string())).into();
        Self { filter: Some("long-faults/".to_owned()), lab_variables, ..Self::upgrades() }
    }

    /// Removes the parts that boot a virtual machine.
    pub(crate) fn without_vms(mut self) -> Self {
        self.parts.retain(|part| !part.boots_a_vm());
        self
    }

    /// Makes the run update the table.
    pub(crate) fn recording(self) -> Self {
        Self { records: true, ..self }
    }

    pub(super) fn has(&self, part: Part) -> bool {
        self.parts.contains(&part)
    }

    /// Whether a test is in a selected group. The filter may still leave it out.
    pub(super) fn wants(&self, table: &Table, test: &str) -> bool {
        if !Part::of(test).is_some_and(|part| self.has(part)) {
            return false;
        }

        match &self.groups {
            Groups::All => true,
            Groups::Standard { object } => table.is_standard(table.group_of(test), object),
            Groups::Rows(rows) => rows.contains(table.group_of(test)),
            Groups::Below(names) => names.iter().any(|name| is_below(test, name)),
        }
    }

    /// Whether one of the [`steps`] runs. Only two of them can be selected by a test's name.
    pub(super) fn wants_step(&self, table: &Table, step: &str) -> bool {
        match (self.filter.as_deref(), step) {
            (None, _) | (Some("dashboard"), steps::BROWSER) => self.wants(table, step),
            (Some(filter), steps::LINT_CLIENTS) => {
                filter.trim_start_matches(LONG_PLANS).starts_with("clients")
            }
            (Some(_), _) => false,
        }
    }

    /// Fails if a selected group has none of these tests, since a typo would pass otherwise.
    pub(super) fn check_names(&self, tests: &BTreeSet<String>) -> Result<()> {
        let (Groups::Rows(names) | Groups::Below(names)) = &self.groups else { return Ok(()) };

        for name in names {
            let has_test = tests.iter().any(|test| is_below(test, name));
            ensure!(
                has_test,
                "no test is in the group {name:?}: {} lists the groups",
                groups::FILE
            );
        }
        Ok(())
    }

    /// Whether this run needs the unoptimised programs and the lab test.
    pub(super) fn needs_build(&self) -> bool {
        let own_build = [
            Part::Packages,
            Part::Arm64,
            Part::Deny,
            Part::Semver,
            Part::Demo,
            Part::PacketProcess,
            Part::Systems,
        ];
        self.parts.iter().any(|part| !own_build.contains(part))
    }

    pub(super) fn has_vms(&self) -> bool {
        self.parts.iter().any(|part| part.boots_a_vm())
    }

    /// The time after which a run in CI aborts itself and names what still runs. CI would kill it
    /// a little later, without a word. Elsewhere a run has no deadline: a slow machine is no fault.
    pub(super) fn timeout(&self) -> Option<Duration> {
        env::var_os("CI")?;

        let is_standard = matches!(self.groups, Groups::Standard { .. });
        Some(Duration::from_mins(if is_standard { 86 } else { 350 }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TESTS: [&str; 4] =
        ["labs/a/dns/one", "labs/a/dns/two", "labs/a/new/one", "labs/long-a/b/c"];

    fn table() -> Table {
        "all 1 1 1 - - labs/a/dns\nstandard 1 1 1 - - labs/a/dns/one\nall 1 1 1 - - labs/long-a/b"
            .parse()
            .unwrap()
    }

    fn below(name: &str) -> Result<Scope> {
        Scope::below(&table(), [name.to_owned()].into())
    }

    #[test]
    fn each_selection_wants_its_tests() {
        let wanted = |scope: Scope| TESTS.map(|test| u8::from(scope.wants(&table(), test)));

        assert_eq!(wanted(Scope::standard(&table(), String::new())), [1, 0, 1, 0]);
        assert_eq!(wanted(Scope::rows(["labs/a/dns".to_owned()].into())), [0, 1, 0, 0]);
        assert_eq!(wanted(below("labs/a/dns").unwrap()), [1, 1, 0, 0]);
        assert_eq!(wanted(below("labs").unwrap()), [1, 1, 1, 1]);
        assert_eq!(wanted(Scope::of(&[Part::Labs])), [1, 1, 1, 0]);
    }

    #[test]
    fn a_misspelt_group_is_an_error() {
        let tests = TESTS.map(str::to_owned).into();

        assert!(below("lab/a").is_err());
        assert!(below("labs/a/dn").unwrap().check_names(&tests).is_err());
        below("labs/a/new").unwrap().check_names(&tests).unwrap();
    }
}
