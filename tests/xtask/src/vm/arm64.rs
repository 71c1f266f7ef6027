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
    Kernel,
    command::quiet,
    directory,
    hardware::Hardware,
    lab::{Script, products},
};
use crate::{
    architecture::Architecture::Arm64,
    package, setup,
    test::programs::{self, Program},
};

/// The machine's name on the command line.
pub(super) const NAME: &str = "arm64";
/// The guest's Debian packages: the kernel, and the tools that tests and scripts call.
const PACKAGES: &str = "linux-image-arm64,bash,busybox-static,coreutils,curl,dash,gzip,iproute2,\
                        iputils-ping,ipvsadm,jq,libgcc-s1,nftables,python3,sed,tar,tcpdump,\
                        util-linux";
/// The parts of the unpacked Debian system that are left out of the guest's image. The kernel
/// modules that the guest loads are added separately.
const UNUSED: [&str; 6] =
    ["boot", "lib/modules", "usr/share/doc", "usr/share/locale", "usr/share/man", "var/cache"];
/// The packages that are not part of the product, and so need not work on arm64.
const TOOLING: &[&str] = &[
    "mesh-bench",
    "mesh-fuzz",
    "mesh-harness",
    "mesh-history",
    "mesh-tests",
    "mesh-trust",
    "xtask",
];
/// The patterns of the unit tests that are left out.
pub(crate) const SKIPPED: &[&str] = &[
    // The simulations of clusters are plain logic, and take hours in an emulator.
    "sim::",
    "tests::histories",
    "tests::distance",
    "tests::cluster::",
    "tests::every_two_nodes",
    "tests::hours_of",
    "five_thousand_tests::",
    "floating::tests::loss::",
    "floating::tests::partitions::",
    "floating::tests::stalls::",
    // These need `user.*` extended attributes. The guest has only tmpfs, which lacks them before
    // Linux 6.6.
    "logs::tests::a_gap_is",
    "logs::tests::a_rotation_while",
    "logs::tests::an_older_file",
    "logs::tests::only_a_resumed",
    "logs::tests::output_is_read_once",
    "log::tests::a_slow_reader_gets",
    "unpack::tests::attributes_and",
];
/// The kernel tests to run on arm64. They send packets through the BPF programs, and so run the
/// machine code that the arm64 JIT generates.
pub(crate) const KERNEL_TESTS: &[&str] = &["wire::mixed", "bpf_path::cipher"];
/// The script that starts and tests a one-node lab in the guest.
const LAB: &str = include_str!("arm64.sh");
const TIMEOUT: Duration = Duration::from_secs(3600);

/// Installs the cross-compiler and the emulator, and unpacks the guest's Debian system, unless they
/// are already present.
pub(super) fn fetch(dir: &Path) -> Result<Kernel> {
    Arm64.install_toolchain()?;
    setup::install(&[setup::PACKAGES, setup::ARM64].concat())?;
    let root = dir.join("arm64-system");

    // The marker lists the packages, so that a system in the cache is replaced when they change.
    let done = root.join("boot/done");
    let is_current = fs::read_to_string(&done).is_ok_and(|unpacked| unpacked == PACKAGES);
    if !is_current {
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
    if !is_current {
        quiet(Command::new("depmod").arg("-b").arg(&root).arg(&release))?;
        fs::write(done, PACKAGES)?;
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

/// Runs the unit tests and the kernel tests, and then a lab with the package's programs.
pub(crate) fn run() -> Result<()> {
    let dir = directory()?;
    let kernel = &fetch(&dir)?;

    let mut tests = build(&["--test", super::KERNEL_TEST], &KERNEL_TESTS.join(" "))?;
    tests.extend(build(&["--lib"], &format!("--skip {}", SKIPPED.join(" --skip ")))?);

    let mut programs = Vec::new();
    let mut text = String::from("export PROPTEST_CASES=8\nfailed=\n");
    for (test, arguments) in tests {
        let name = test.executable().file_name().unwrap_or_default().display();
        let directory = test.directory().display();
        writeln!(text, "echo '{test}'; cd '{directory}'")?;
        writeln!(text, "CARGO_MANIFEST_DIR=$PWD {name} --quiet {arguments} || failed+=' {test};'")?;
        programs.push(test.executable().to_owned());
    }

    let unpacked = dir.join("arm64-package");
    quiet(Command::new("dpkg-deb").arg("-x").arg(package::run(Arm64, false)?).arg(&unpacked))?;
    programs.extend(products(&unpacked.join("usr/bin")));
    writeln!(text, "cd /tmp; (\n{LAB})\n[ $? = 0 ] || failed+=' the lab'")?;
    text += "echo \"failed:${failed:- nothing}\"; [ -z \"$failed\" ]\n";

    println!("vm {NAME}: booting {}", kernel.release);
    let start = Instant::now();
    let (hardware, programs, text) = (Hardware::PLAIN, &programs, &text);
    let script = Script { name: "tests", kernel, hardware, programs, text, timeout: TIMEOUT };
    let status = script.run(&dir, |line| println!("  {NAME}: {line}"));
    println!("vm {NAME}: {} s", start.elapsed().as_secs());
    ensure!(status? == 0, "tests failed on arm64; see target/vm/tests-{NAME}.log");
    Ok(())
}

/// Whether the arm64 machine runs this executable's unit tests.
pub(crate) fn runs(program: &Program) -> bool {
    program.is_library() && !TOOLING.contains(&program.package())
}

/// Builds the product's test executables that `targets` selects, and pairs each with `arguments`.
fn build(targets: &[&str], arguments: &str) -> Result<Vec<(Program, String)>> {
    let mut build = Arm64.cargo(&["test", "--workspace"]);
    build.args(TOOLING.iter().flat_map(|package| ["--exclude", package])).args(targets);
    Ok(programs::built_by(build)?.into_iter().map(|test| (test, arguments.to_owned())).collect())
}
