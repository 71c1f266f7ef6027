//! The arm64 virtual machine: Debian 12 with its Linux 6.1, in which the unit tests and a lab of
//! one node run. The other guests use copies of the host's tools. Those do not run on arm64, so
//! this guest has its own root file system.

use std::{
    env,
    fmt::Write as _,
    fs,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};

use super::{
    Kernel, directory,
    lab::{Script, build_products},
    quiet,
};
use crate::{
    architecture::Architecture::Arm64,
    setup,
    test::programs::{self, Program},
};

/// The machine's name on the command line.
pub(super) const NAME: &str = "arm64";
/// The guest's Debian packages: the kernel, and the tools that tests and scripts call.
const PACKAGES: &str = "linux-image-arm64,bash,busybox-static,coreutils,curl,dash,gzip,iproute2,\
                        iputils-ping,ipvsadm,jq,libgcc-s1,nftables,tar,tcpdump,util-linux";
/// The parts of the unpacked Debian system that are left out of the guest's image. The kernel
/// modules that the guest loads are added separately.
const UNUSED: [&str; 6] =
    ["boot", "lib/modules", "usr/share/doc", "usr/share/locale", "usr/share/man", "var/cache"];
/// The packages that are not part of the product, and so need not work on arm64.
const TOOLING: &[&str] = &["mesh-bench", "mesh-fuzz", "mesh-harness", "mesh-history", "mesh-tests", "mesh-trust", "xtask"];
/// Leaves out the simulations of clusters. They are plain logic, and take hours in an emulator.
const NO_SIMULATIONS: &str = "--skip sim:: --skip tests::histories --skip tests::distance \
                              --skip tests::cluster:: --skip tests::every_two_nodes \
                              --skip tests::hours_of";
/// Leaves out the tests that need `user.*` extended attributes. The guest has only tmpfs, which
/// lacks them before Linux 6.6.
const NO_ATTRIBUTES: &str = "--skip logs::tests::a_gap_is --skip logs::tests::a_rotation_while \
                             --skip logs::tests::an_older_file --skip logs::tests::only_a_resumed \
                             --skip logs::tests::output_is_read_once \
                             --skip log::tests::a_slow_reader_gets \
                             --skip unpack::tests::attributes_and";
/// The kernel tests to run on arm64. They send packets through the BPF programs, and so run the
/// machine code that the arm64 JIT generates.
const KERNEL_TESTS: &str = "wire::mixed bpf_path::cipher";
/// The script that starts and tests a one-node lab in the guest.
const LAB: &str = include_str!("arm64.sh");
const TIMEOUT: Duration = Duration::from_secs(3600);

/// Installs the cross-compiler and the emulator, and unpacks the guest's Debian system, unless they
/// are already present.
pub(super) fn fetch(dir: &Path) -> Result<Kernel> {
    Arm64.install_toolchain()?;
    setup::install(&[setup::PACKAGES, setup::ARM64].concat())?;
    let root = dir.join("arm64-system");
    let done = root.join("boot/done");
    if !done.exists() {
        println!("vm {NAME}: downloading its system");
        let _ = fs::remove_dir_all(&root);
        // `--variant=extract` only unpacks the packages, so no arm64 program has to run on the
        // host.
        let options = ["--variant=extract", "--architectures=arm64", "--include", PACKAGES];
        quiet(Command::new("mmdebstrap").args(options).arg("bookworm").arg(&root))?;
    }
    let mut modules = fs::read_dir(root.join("lib/modules"))?;
    let release = modules.next().context("the arm64 system has no kernel")??.file_name();
    let release = release.to_string_lossy().into_owned();
    if !done.exists() {
        quiet(Command::new("depmod").arg("-b").arg(&root).arg(&release))?;
        fs::write(done, "")?;
    }
    Ok(Kernel { series: NAME, architecture: Arm64, release, root })
}

/// Recreates `root` with the guest's system and this repository's files, which unit tests read.
pub(super) fn lay_out(kernel: &Kernel, root: &Path) -> Result<()> {
    let _ = fs::remove_dir_all(root);
    quiet(Command::new("cp").arg("-a").arg(&kernel.root).arg(root))?;
    for unused in UNUSED {
        let _ = fs::remove_dir_all(root.join(unused));
    }
    let repository = root.join(env::current_dir()?.strip_prefix("/")?);
    fs::create_dir_all(&repository)?;
    let copy = r#"git ls-files -z | xargs -0 cp --parents --target-directory "$0""#;
    quiet(Command::new("sh").args(["-c", copy]).arg(repository))
}

/// Runs the unit tests, and then the lab.
pub(crate) fn run() -> Result<()> {
    let dir = directory()?;
    let kernel = &fetch(&dir)?;
    let mut programs = build_products(Arm64)?;
    let mut text = String::from("export PROPTEST_CASES=8\nfailed=\n");
    for (test, arguments) in tests()? {
        let name = test.executable().file_name().unwrap_or_default().display();
        let directory = test.directory().display();
        writeln!(text, "echo '{test}'; cd '{directory}'")?;
        writeln!(text, "CARGO_MANIFEST_DIR=$PWD {name} --quiet {arguments} || failed+=' {test};'")?;
        programs.push(test.executable().to_owned());
    }
    writeln!(text, "cd /tmp; (\n{LAB})\n[ $? = 0 ] || failed+=' the lab'")?;
    text += "echo \"failed:${failed:- nothing}\"; [ -z \"$failed\" ]\n";
    println!("vm {NAME}: booting {}", kernel.release);
    let start = Instant::now();
    let script =
        Script { name: "tests", kernel, programs: &programs, text: &text, timeout: TIMEOUT };
    let status = script.run(&dir, |line| println!("  {NAME}: {line}"));
    println!("vm {NAME}: {} s", start.elapsed().as_secs());
    ensure!(status? == 0, "tests failed on arm64; see target/vm/tests-{NAME}.log");
    Ok(())
}

/// Builds the product's unit tests and the kernel tests. Returns each test executable with the
/// arguments to run it with.
fn tests() -> Result<Vec<(Program, String)>> {
    let build = |targets: &[&str]| {
        let mut build = Arm64.cargo(&["test", "--workspace"]);
        build.args(TOOLING.iter().flat_map(|package| ["--exclude", package])).args(targets);
        programs::built_by(build)
    };
    let units = build(&["--lib"])?;
    let kernel = build(&["--test", super::KERNEL_TEST])?;
    let units = units.into_iter().map(|test| (test, format!("{NO_SIMULATIONS} {NO_ATTRIBUTES}")));
    Ok(units.chain(kernel.into_iter().map(|test| (test, KERNEL_TESTS.to_owned()))).collect())
}
