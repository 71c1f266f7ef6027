//! Runs the data plane's tests on stock Debian kernels in QEMU: 6.1, which lacks tcx, and 6.12,
//! which has it. No disk image is needed, because an initramfs holds busybox, the modules, a few
//! tools, and the test executables with their libraries.
//!
//! The [`systemd`] module boots a machine that is set up like an operator's. The [`lab`] module
//! runs whole clusters in a guest, for the tests that need IPVS. The [`stock`] module boots
//! machines with NICs and little memory.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::Instant,
};

use anyhow::{Context, Result, anyhow, ensure};
use xtask::notes::Notes;

use self::{
    guest::Guest,
    hardware::Hardware,
    initramfs::initramfs,
    kernel::{KERNELS, Kernel},
    machine::DEADLINE,
};
use crate::{
    shell::executables,
    test_names::{each_matches, listed},
};

pub(crate) mod arm64;
pub(crate) mod bench;
mod command;
mod guest;
mod hardware;
mod initramfs;
mod kernel;
pub(crate) mod lab;
mod machine;
pub(crate) mod peers;
pub(crate) mod stock;
mod systemd;
/// The name of mesh-linux's integration test binary, which is run in virtual machines to cover
/// other kernel versions.
pub(crate) const KERNEL_TEST: &str = "kernel";
/// The tests that pass each BPF program through a kernel's verifier.
pub(crate) const VERIFIER: &[&str] =
    &["verifier::each_program", "verifier::the_cipher", "the_verifier_accepts_the_migrating"];
/// The tests that together send a packet along each path. The list is short because, without KVM,
/// the verifier takes seconds for each node of each test. [`COSTS`] adds the paths with rules and
/// with the cipher.
pub(crate) const PATHS: &[&str] = &[
    "wire::mixed",
    "a_published_port_is_in_use",
    "vpn::a_trace_follows",
    "ipvs::the_wire_is_the_same",
    "dual::each_path_once",
    "dual::sctp::over_a_clear",
];
/// The other tests that depend heavily on the kernel.
pub(crate) const THOROUGH: &[&str] = &[
    "wire::encrypted_kernel",
    "wire::via_device",
    "wire::over_tun",
    "a_kernel_is_not_refused",
    "bpf_path::cipher",
    "bpf_path::exchange",
    "bpf_path::loading",
    "bpf_path::packets",
    "links_without_ethernet",
    "vpn::",
    "places::",
    "nat::clear_tunnels",
    "a_firewall_in_the_way_is_named",
    "a_namespace_that_ends_is_reported",
    "a_program_keeps_its_port",
    "a_restart_cuts_nothing",
    "answers_to_published_ports_arrive",
    "corruption_heals",
    "every_link_has_the_published_ports",
    "filters_behind_ours_still_run",
    "flows_survive_a_migration",
    "foreign_objects_are_untouched",
    "no_host_becomes_a_router",
    "the_way_out_is_masqueraded",
    "traced_programs_report",
    "xfrm::",
    "ipvs::it_balances_heals_and_is_removed",
    "dual::",
    "model::",
    "local::containers_share_a_parent",
];
/// The most kernel tests in one boot. Without KVM a test takes 40 s on average, so this keeps a
/// boot well within the [`DEADLINE`].
const TESTS_PER_BOOT: usize = 14;
/// How many groups share the tests of [`other_kernels`].
pub(crate) const SHARES: usize = 8;
/// The test that holds each path of a packet to its budget of instructions.
pub(crate) const COSTS: &str = "cost::each_path_keeps_its_budget";
/// How the names of the lab cases that run in virtual machines begin.
const LAB_PLANS: &[&str] = &["ipvs/", "kernel-esp/"];
/// The end-to-end IPVS tests whose results depend on the kernel's version. The other IPVS tests are
/// skipped on the oldest kernel, where each test takes twice as long as on the newest.
pub(crate) const IPVS_ESSENTIAL: &[&str] =
    &["ipvs/ipvs/", "ipvs/balance/algorithms", "ipvs/balance/flows", "ipvs/balance/a_roll_out"];

/// Whether a lab case runs only in a virtual machine.
pub(crate) fn is_needed_by(case: &str) -> bool {
    LAB_PLANS.iter().any(|plan| case.starts_with(*plan))
}

/// Downloads the oldest kernel in advance, while the processors are busy with the build.
pub(crate) fn fetch_oldest_kernel() -> Result<()> {
    oldest(&directory()?).map(drop)
}

fn oldest(dir: &Path) -> Result<Kernel> {
    let (series, prefix) = KERNELS[0];
    Kernel::fetch(dir, series, prefix)
}

/// Fetches the newest Debian kernels of the 6.1 and 6.12 series, and returns them in that order.
fn kernels(dir: &Path) -> Result<[Kernel; 2]> {
    let [oldest, newest] = KERNELS.map(|(series, prefix)| Kernel::fetch(dir, series, prefix));
    Ok([oldest?, newest?])
}

/// Runs those of the kernel tests in `tests` on the oldest kernel that match `patterns`.
pub(crate) fn oldest_kernel(tests: &[PathBuf], patterns: &[&str], notes: &mut Notes) -> Result<()> {
    let dir = directory()?;
    let names = matching(tests, patterns)?;
    summarize([run_each(&dir, &oldest(&dir)?, tests, &names)], notes)
}

/// Runs [`COSTS`] on the oldest kernel.
pub(crate) fn budgets(tests: &[PathBuf], notes: &mut Notes) -> Result<()> {
    let dir = directory()?;
    summarize([costs(&dir, &oldest(&dir)?, tests)], notes)
}

/// Runs [`COSTS`] in a machine whose clock counts instructions. A failure gets a second boot,
/// because the kernel's random hash seeds move a count by up to one per cent.
fn costs(dir: &Path, kernel: &Kernel, programs: &[PathBuf]) -> Result<Vec<String>> {
    let (series, start) = (kernel.series, Instant::now());
    println!("vm {series}: counting instructions");
    let test = programs.first().and_then(|it| it.file_name()).context("no kernel test is built")?;
    let text = &format!("{} --ignored --nocapture --exact {COSTS}", test.display());
    let (hardware, timeout) = (Hardware::PLAIN, DEADLINE);
    let script = lab::Script { name: "costs", kernel, hardware, programs, text, timeout };
    let is_stable = script.passes_at_once(dir, series)?;
    println!("vm {series}: {} s", start.elapsed().as_secs());
    Ok(Vec::from_iter((!is_stable).then(|| format!("{series}: {COSTS}"))))
}

/// Runs the kernel tests that [`oldest_kernel`] leaves out: [`THOROUGH`] on both kernels, and
/// [`VERIFIER`] and [`PATHS`] on the newer one. `share` chooses one of the [`SHARES`].
pub(crate) fn other_kernels(share: usize, notes: &mut Notes) -> Result<()> {
    let (dir, tests) = (directory()?, executables(KERNEL_TEST)?);
    let [oldest, newest] = kernels(&dir)?;
    let all = matching(&tests, &[VERIFIER, PATHS, THOROUGH].concat())?.into_iter();
    let on_newest: Vec<_> = all.skip(share).step_by(SHARES).collect();
    let mut on_oldest = on_newest.clone();
    on_oldest.retain(|name| !VERIFIER.iter().chain(PATHS).any(|pattern| name.contains(pattern)));
    let guests: Vec<Boot<'_>> = vec![
        Box::new(|| run_each(&dir, &oldest, &tests, &on_oldest)),
        Box::new(|| run_each(&dir, &newest, &tests, &on_newest)),
    ];
    all_at_once(guests, notes)
}

/// Runs the cases that match `patterns` in clusters of IPVS nodes, on both kernels. Without
/// patterns, it runs [`IPVS_ESSENTIAL`] on the older kernel and all cases on the newer one. The
/// nodes run the programs in `binaries`.
pub(crate) fn ipvs_clusters(patterns: &[&str], binaries: &Path, notes: &mut Notes) -> Result<()> {
    let dir = directory()?;
    let [oldest, newest] = kernels(&dir)?;
    let chosen = |usual: &[&str]| {
        let filters = if patterns.is_empty() { usual } else { patterns };
        lab::Cases::chosen(filters, Some(binaries))?
            .with_context(|| format!("no lab case matches {filters:?}"))
    };
    let essential = chosen(IPVS_ESSENTIAL)?;
    let all = chosen(LAB_PLANS)?;
    let guests: Vec<Boot<'_>> =
        vec![Box::new(|| essential.run(&dir, &oldest)), Box::new(|| all.run(&dir, &newest))];
    all_at_once(guests, notes)
}

/// Runs the tests in which systemd starts the daemon, in a virtual machine.
pub(crate) fn with_systemd(notes: &mut Notes) -> Result<()> {
    let dir = directory()?;
    let [_, newest] = kernels(&dir)?;
    summarize([systemd::run(&dir, &newest)], notes)
}

/// Runs the tests that match `filter` in virtual machines, on each kernel version. Returns whether
/// any test matched.
///
/// The filter selects among mesh-linux's kernel tests and the end-to-end IPVS cases. Without a
/// filter, this runs [`VERIFIER`], [`PATHS`], [`THOROUGH`], [`COSTS`] and the systemd tests.
pub(crate) fn run(filter: Option<&str>, notes: &mut Notes) -> Result<bool> {
    if filter == Some(systemd::NAME) {
        return with_systemd(notes).map(|()| true);
    }
    let (dir, tests) = (&directory()?, &executables(KERNEL_TEST)?);
    let counts = filter.is_none_or(|filter| COSTS.contains(filter));
    let mut names = test_names(tests)?;
    match filter {
        Some(filter) => names.retain(|name| name.contains(filter)),
        None => names = matching(tests, &[VERIFIER, PATHS, THOROUGH].concat())?,
    }
    let (some_tests, names) = (!names.is_empty(), &names);
    let labs = filter.map_or(Ok(None), |filter| lab::Cases::chosen(&[filter], None))?;
    if let (Some(filter), false, None) = (filter, some_tests || counts, &labs) {
        println!("no test whose name contains {filter:?} runs in other kernels");
        return Ok(false);
    }
    let kernels = kernels(dir)?;
    let mut guests: Vec<Boot<'_>> = Vec::new();
    for kernel in &kernels {
        if some_tests {
            guests.push(Box::new(move || run_each(dir, kernel, tests, names)));
        }
        if let Some(labs) = &labs {
            guests.push(Box::new(move || labs.run(dir, kernel)));
        }
    }
    if counts {
        guests.push(Box::new(|| costs(dir, &kernels[0], tests)));
    }
    if filter.is_none() {
        guests.push(Box::new(|| systemd::run(dir, &kernels[1])));
    }
    all_at_once(guests, notes).map(|()| true)
}

/// A closure that boots a virtual machine and runs its tests. It returns the tests that passed only
/// when retried.
type Boot<'a> = Box<dyn FnOnce() -> Result<Vec<String>> + Send + 'a>;

fn all_at_once(guests: Vec<Boot<'_>>, notes: &mut Notes) -> Result<()> {
    thread::scope(|scope| {
        let threads: Vec<_> = guests.into_iter().map(|guest| scope.spawn(guest)).collect();
        let panicked = |_| Err(anyhow!("a thread that runs a kernel panicked"));
        summarize(threads.into_iter().map(|thread| thread.join().unwrap_or_else(panicked)), notes)
    })
}

/// Where kernels, images and logs are kept.
fn directory() -> Result<PathBuf> {
    let dir = fs::canonicalize(".")?.join("target/vm");
    fs::create_dir_all(&dir).with_context(|| format!("make {}", dir.display()))?;
    Ok(dir)
}

/// Adds the flaky tests of all virtual machines to `notes`, and combines their failures into one
/// error.
fn summarize(
    guests: impl IntoIterator<Item = Result<Vec<String>>>,
    notes: &mut Notes,
) -> Result<()> {
    let mut failures = Vec::new();
    for guest in guests {
        match guest {
            Ok(names) => notes.unstable.extend(names),
            Err(error) => failures.push(format!("{error:#}")),
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Runs the named tests, in as many boots as they need. It stops at the first failure, because the
/// next boot would overwrite the log.
fn run_each(
    dir: &Path,
    kernel: &Kernel,
    tests: &[PathBuf],
    names: &[String],
) -> Result<Vec<String>> {
    let (boots, mut unstable) = (names.len().div_ceil(TESTS_PER_BOOT), Vec::new());
    for boot in 0..boots {
        println!("vm {}: booting {}, {} of {boots}", kernel.series, kernel.release, boot + 1);
        // Neighbouring tests take similar times, so each boot gets some of every module.
        let names: Vec<_> = names.iter().skip(boot).step_by(boots).cloned().collect();
        unstable.extend(run_in(dir, kernel, tests, &names)?);
    }
    Ok(unstable)
}

/// Boots `kernel` in a virtual machine, and runs the named tests.
fn run_in(dir: &Path, kernel: &Kernel, tests: &[PathBuf], names: &[String]) -> Result<Vec<String>> {
    let (series, start) = (kernel.series, Instant::now());
    let guest = Guest { dir, kernel, name: series, programs: tests.len() };
    let result = guest.run(|failed| {
        let arguments = match failed {
            [] => format!("--test-threads=2 --exact {}", names.join(" ")),
            _ => format!("--test-threads=1 --exact {}", failed.join(" ")),
        };
        initramfs(dir, kernel, tests, &arguments)
    });
    println!("vm {series}: {} s", start.elapsed().as_secs());
    let (cases, unstable) = result.with_context(|| {
        // The next group's machine overwrites the log.
        let copy = dir.join(format!("{series}-{}.log", names[0].replace("::", "-")));
        let _ = fs::copy(dir.join(format!("{series}.log")), &copy);
        format!("the log is kept as {}", copy.display())
    })?;
    ensure!(cases >= names.len(), "only {cases} tests ran in {series}");
    Ok(unstable)
}

/// The names of the tests that contain one of `patterns`. Fails if a pattern matches none.
fn matching(tests: &[PathBuf], patterns: &[&str]) -> Result<Vec<String>> {
    let mut names = test_names(tests)?;
    each_matches(patterns, &names, "kernel test")?;
    names.retain(|name| patterns.iter().any(|pattern| name.contains(pattern)));
    Ok(names)
}

/// The names of the tests, without those that run only on request.
fn test_names(tests: &[PathBuf]) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for test in tests {
        let ignored = listed(Command::new(test).arg("--ignored"))?;
        let all = listed(&mut Command::new(test))?;
        names.extend(all.into_iter().filter(|name| !ignored.contains(name)));
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unstable_tests_of_all_guests_are_noted() {
        let guest = |name: &str| Ok(vec![name.to_owned()]);
        let mut notes = Notes::default();
        assert!(summarize([guest("a"), Err(anyhow!("died")), guest("b")], &mut notes).is_err());
        assert_eq!(notes.unstable, ["a", "b"]);
        assert!(summarize([guest("c")], &mut notes).is_ok());
    }
}
