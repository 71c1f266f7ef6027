//! What a test run covers.

use std::{collections::BTreeSet, time::Duration};

use clap::ValueEnum;
use xtask::LONG_PLANS;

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
    /// Installing the Debian package and the tarball on fresh Debian systems (--all)
    Packages,
    /// The unit tests and a lab of one node in an arm64 virtual machine (--all)
    Arm64,
    /// The dependencies' licences and sources, and banned crates (--all)
    Deny,
}

impl Part {
    /// The parts that `cargo xtask test` runs by default.
    const STANDARD: [Self; 4] = [Self::Lints, Self::Units, Self::Labs, Self::OldestKernel];

    fn boots_a_vm(self) -> bool {
        matches!(
            self,
            Self::OldestKernel | Self::Systemd | Self::Kernels | Self::Ipvs | Self::Arm64
        )
    }
}

/// The packages that are linted and tested.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Packages {
    All,
    Named(BTreeSet<String>),
}

impl Packages {
    /// The cargo arguments that select these packages. `mesh-features` is added so that
    /// dependencies keep the features that they have in a build of the whole workspace.
    pub(super) fn arguments(&self) -> Vec<&str> {
        let Self::Named(names) = self else { return vec!["--workspace"] };
        let names = names.iter().map(String::as_str).chain(["mesh-features"]);
        names.flat_map(|name| ["--package", name]).collect()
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
}

impl Scope {
    /// A scope that runs all tests of these parts.
    pub(crate) fn of(parts: &[Part]) -> Self {
        let parts = parts.iter().copied().collect();
        Self { parts, packages: Packages::All, labs: BTreeSet::new(), filter: None }
    }

    /// What continuous integration runs.
    pub(crate) fn standard() -> Self {
        Self::of(&Part::STANDARD)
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

    /// Removes the parts that boot a virtual machine.
    pub(crate) fn without_vms(mut self) -> Self {
        self.parts.retain(|part| !part.boots_a_vm());
        self
    }

    pub(super) fn has(&self, part: Part) -> bool {
        self.parts.contains(&part)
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

    /// Whether this test run includes the lab plan `long-clients`, which tests API clients that
    /// take minutes to install.
    pub(super) fn has_clients(&self) -> bool {
        let names_it = |name: &String| name.trim_start_matches(LONG_PLANS).starts_with("clients");
        self.has(Part::LongLabs) || self.labs.iter().any(names_it)
    }

    /// Whether the run lints the client programs in `tests/clients`, which are outside the
    /// workspace.
    pub(super) fn lints_clients(&self) -> bool {
        self.has_clients() || self.has(Part::Lints) && matches!(self.packages, Packages::All)
    }

    pub(super) fn has_vms(&self) -> bool {
        self.parts.iter().any(|part| part.boots_a_vm())
    }

    /// The time after which the test run aborts itself. CI kills a job after 90 minutes without
    /// reporting the cause, so the default tests must time out well before that. The slow tests of
    /// `--all` add three hours to the timeout.
    pub(super) fn timeout(&self) -> Duration {
        let (standard, long): (Vec<&Part>, Vec<_>) =
            self.parts.iter().partition(|part| Part::STANDARD.contains(part));
        let minutes = |parts: &[&Part], minutes| if parts.is_empty() { 0 } else { minutes };
        Duration::from_secs(60 * (minutes(&standard, 75) + minutes(&long, 180)))
    }
}
