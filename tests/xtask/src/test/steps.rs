//! The groups that are one step of a run, unlike those of unit tests and lab cases.

use crate::{systems, vm};

pub(super) const SET_UP: &str = "build/set-up";
pub(super) const SET_UP_DASHBOARD: &str = "build/dashboard";
pub(super) const BUILD_PROGRAMS: &str = "build/programs";
pub(super) const BUILD_TESTS: &str = "build/tests";
pub(super) const FORMAT: &str = "lints/format";
pub(super) const CLIPPY: &str = "lints/clippy";
pub(super) const PATTERNS: &str = "lints/patterns";
pub(super) const LINT_DASHBOARD: &str = "lints/dashboard";
pub(super) const LINT_CLIENTS: &str = "lints/clients";
pub(super) const LINT_SCRIPTS: &str = "lints/scripts";
pub(super) const BROWSER: &str = "units/dashboard";
pub(super) const VERIFIER: &str = "oldest-kernel/verifier";
pub(super) const PATHS: &str = "oldest-kernel/paths";
pub(super) const BUDGETS: &str = "oldest-kernel/budgets";
pub(super) const SYSTEMD: &str = "systemd";
pub(super) const IPVS: &str = "ipvs";
pub(super) const NICS: &str = "nics";
pub(super) const PACKET_PROCESS: &str = "packet-process";
pub(super) const FUZZ: &str = "fuzz";
pub(super) const DENY: &str = "deny";
pub(super) const SEMVER: &str = "semver";
pub(super) const DEMO: &str = "demo";
pub(super) const PACKAGES: &str = "packages";
pub(super) const ARM64: &str = "arm64";

/// The steps whose cost depends on what a clone has built before. Only a fresh clone with a full
/// cache measures them, since the budget is for such a clone.
pub(super) const INCREMENTAL: &[&str] =
    &[SET_UP, SET_UP_DASHBOARD, BUILD_PROGRAMS, BUILD_TESTS, CLIPPY, LINT_CLIENTS];

/// The name of one of the [`vm::SHARES`] of the kernel tests, which are counted from 0.
pub(super) fn kernels(share: usize) -> String {
    format!("kernels/{}", share + 1)
}

/// The names of all steps.
pub(super) fn all() -> impl Iterator<Item = String> {
    let short = [
        FORMAT,
        PATTERNS,
        LINT_SCRIPTS,
        LINT_DASHBOARD,
        BROWSER,
        VERIFIER,
        PATHS,
        BUDGETS,
        SYSTEMD,
    ];
    let long = [IPVS, NICS, PACKET_PROCESS, FUZZ, DENY, SEMVER, DEMO, PACKAGES, ARM64];
    let systems = systems::ALL.map(|system| system.group);

    let named = [INCREMENTAL, &short, &long, &systems].concat();
    named.into_iter().map(str::to_owned).chain((0..vm::SHARES).map(kernels))
}
