//! Runs whole clusters in a virtual machine whose kernel has IPVS, for lab cases or a user's
//! script.
//!
//! Nodes consider a peer failed after 300 ms, a deadline that an emulator on a busy host cannot
//! meet in real time. So the guest's clock advances with the instructions that it executes.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use xtask::{IN_VM, notes::NOTES};

use super::{
    Kernel, arm64,
    command::quiet,
    directory,
    hardware::Hardware,
    initramfs::{copy, copy_with_libraries, init_script, lay_out, load_modules, pack, which},
    machine::{Clock, DEADLINE, Machine},
};
use crate::{
    architecture::Architecture, setup, shell::visible, test::lab_programs, test_names::listed,
};

/// Tools for inspecting a lab, in addition to those that every guest has.
const TOOLS: &[&str] = &["bash", "curl", "jq", "nsenter", "ss", "tcpdump"];
/// The kernel modules that `TOOLS`, containers and bandwidth limits need.
const MODULES: &[&str] =
    &["inet_diag", "tcp_diag", "udp_diag", "overlay", "ifb", "sch_tbf", "act_mirred"];
/// Files that must exist in the guest. The C library reads some of them. The others are mount
/// points, over which a lab mounts a separate copy for each of its machines.
const FILES: &[(&str, &str)] = &[
    ("etc/passwd", "root:x:0:0::/:/bin/sh\ntcpdump:x:1:1::/:/bin/false\n"),
    ("etc/group", "root:x:0:\ntcpdump:x:1:\n"),
    ("etc/hostname", "vm\n"),
    ("etc/hosts", "127.0.0.1 localhost\n"),
    ("etc/resolv.conf", ""),
];
/// Runs the script without a terminal, so that nothing prompts for input or colours the logs.
const WORK: &str = r#"ln -s /proc/self/fd /dev/fd
{ bash /script; echo "VM-RESULT $?"; } < /dev/null 2>&1 | while IFS= read -r line; do
  printf '%s\n' "$line"
  # What it left running keeps the pipe open.
  case $line in *VM-RESULT*) break; esac
done"#;
/// A script that runs longer than this is considered hung.
const SCRIPT_MAX: Duration = Duration::from_secs(3600);

/// A script, and the machine that it runs in.
pub(super) struct Script<'a> {
    /// The base name of the machine's files in `target/vm`.
    pub(super) name: &'a str,
    pub(super) kernel: &'a Kernel,
    pub(super) hardware: Hardware,
    /// Programs to copy into the guest and put on the script's `PATH`, in addition to `TOOLS`.
    pub(super) programs: &'a [PathBuf],
    pub(super) text: &'a str,
    pub(super) timeout: Duration,
}

impl Script<'_> {
    /// Boots the machine, passes each line that the script prints to `on_line`, and returns the
    /// script's exit status.
    pub(super) fn run(&self, dir: &Path, mut on_line: impl FnMut(&str)) -> Result<i32> {
        let Self { kernel, hardware, timeout, .. } = *self;
        let name = format!("{}-{}", self.name, kernel.series);
        let log = dir.join(format!("{name}.log"));
        let initrd = self.image(dir, &name).with_context(|| format!("lay out machine {name}"))?;
        let mut script_output = ScriptOutput::default();
        let machine = Machine {
            kernel,
            initrd: &initrd,
            clock: Clock::Instructions,
            hardware,
            // Only the arm64 machine runs a container, and it has no parser. The others keep the
            // stock kernel's security modules, which change the counts of instructions.
            allows_apparmor: kernel.architecture == Architecture::Amd64,
        };
        let late = machine
            .run(&log, timeout, |line| script_output.line(line).into_iter().for_each(&mut on_line));
        let _ = fs::remove_file(initrd);
        let log = log.display();
        match (late?, script_output.status) {
            (_, Some(status)) => Ok(status),
            (true, _) => bail!("{name} was killed after {} s; see {log}", timeout.as_secs()),
            (false, _) => bail!("{name} went down before its work was done; see {log}"),
        }
    }

    /// Runs the script, shows its lines after `label`, and gives a failure a second boot. Returns
    /// whether the first one passed.
    pub(super) fn passes_at_once(&self, dir: &Path, label: &str) -> Result<bool> {
        let passes = || self.run(dir, |line| println!("  {label}: {line}")).map(|it| it == 0);
        let (name, series, is_stable) = (self.name, self.kernel.series, passes()?);
        ensure!(is_stable || passes()?, "{name} failed twice; see target/vm/{name}-{series}.log");
        Ok(is_stable)
    }

    fn image(&self, dir: &Path, name: &str) -> Result<PathBuf> {
        let root = dir.join(name);
        let (bin, architecture) = (Path::new("usr/sbin"), self.kernel.architecture);
        match architecture {
            Architecture::Amd64 => {
                lay_out(&root)?;
                for tool in TOOLS {
                    copy_with_libraries(&which(tool)?, &bin.join(tool), &root)?;
                }
                symlink("bash", root.join(bin).join("sh"))?;
            }
            Architecture::Arm64 => arm64::lay_out(self.kernel, &root)?,
        }
        for program in self.programs {
            let inside = bin.join(program.file_name().unwrap_or_default());
            match architecture {
                Architecture::Amd64 => copy_with_libraries(program, &inside, &root)?,
                Architecture::Arm64 => copy(program, &root.join(&inside))?,
            }
            quiet(Command::new(architecture.tool("strip")).arg(root.join(inside)))?;
        }
        for (file, text) in FILES {
            fs::write(root.join(file), text)?;
        }
        fs::write(root.join("script"), self.text)?;
        let wanted = [MODULES, self.hardware.modules(), self.hardware.model.modules()].concat();
        let modules = load_modules(self.kernel, &wanted, &root)?;
        fs::write(root.join("init"), init_script(&modules, WORK))?;
        quiet(Command::new("chmod").args(["-R", "a+rx"]).arg(&root))?;
        // Leave the initramfs uncompressed, because decompressing it would take the guest longer
        // than booting.
        let image = pack(&root, &dir.join(format!("{name}.cpio")))?;
        fs::remove_dir_all(root)?;
        Ok(image)
    }
}

/// Separates a script's output from that of the firmware and the kernel.
#[derive(Default)]
struct ScriptOutput {
    begun: bool,
    status: Option<i32>,
}

impl ScriptOutput {
    /// Returns the part of a console line that the script printed, if any.
    fn line<'a>(&mut self, line: &'a str) -> Option<&'a str> {
        if !self.begun || self.status.is_some() {
            self.begun |= line.contains("VM-KERNEL");
            return None;
        }
        let Some((rest, status)) = line.rsplit_once("VM-RESULT ") else { return Some(line) };
        self.status = status.parse().ok();
        // If the script's last line lacks a newline, `VM-RESULT` follows on the same line. Return
        // the text before it.
        (!rest.is_empty()).then_some(rest)
    }
}

/// The paths of `meshd` and `meshctl` in `dir`.
pub(super) fn products(dir: &Path) -> Vec<PathBuf> {
    ["meshd", "meshctl"].map(|program| dir.join(program)).into()
}

/// Builds `meshd` and `meshctl` without optimisation, and returns their paths.
fn build_products(architecture: Architecture) -> Result<Vec<PathBuf>> {
    let build = ["build", "--workspace", "--bin", "meshd", "--bin", "meshctl"];
    // Add a test target to the build, so that cargo enables the same features of dependencies as
    // `cargo test` does. Otherwise it would compile the dependencies a second time.
    visible(architecture.cargo(&build).args(["--test", super::KERNEL_TEST]))?;
    Ok(products(&architecture.programs("debug")))
}

/// Runs a user's script, and returns its exit status.
pub(crate) fn script(series: &str, path: &Path) -> Result<i32> {
    let text = fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
    setup::install(setup::ALL)?;
    let dir = directory()?;
    let kernel =
        &if series == arm64::NAME { arm64::fetch(&dir)? } else { Kernel::of(&dir, series)? };
    let programs = &build_products(kernel.architecture)?;
    println!("vm {series}: booting {}", kernel.release);
    let (hardware, text) = (Hardware::PLAIN, &text);
    let script = Script { name: "script", kernel, hardware, programs, text, timeout: SCRIPT_MAX };
    script.run(&dir, |line| println!("{line}"))
}

/// Lab cases that are to run in virtual machines.
pub(super) struct Cases {
    programs: Vec<PathBuf>,
    script: String,
}

impl Cases {
    /// Builds the lab test executable, and selects the cases whose name contains one of `filters`.
    /// Returns `None` if no case matches. The nodes run the programs in `binaries`, by default this
    /// tree's.
    pub(super) fn chosen(filters: &[&str], binaries: Option<&Path>) -> Result<Option<Self>> {
        let (test, built) = lab_programs()?;
        let names = listed(Command::new(&test).args(filters).env(IN_VM, "1"))?;
        if names.is_empty() {
            return Ok(None);
        }
        let script = format!(
            "MESH_BIN_DIR=/usr/sbin {NOTES}=/notes {} --test-threads=1 --exact {} || exit\n\
             jq -r '.[0][] | \"{UNSTABLE}\" + split(\"\\n\")[0]' /notes\n",
            test.file_name().unwrap_or_default().display(),
            names.join(" ")
        );
        let programs = [products(binaries.unwrap_or(&built)), vec![test]].concat();
        Ok(Some(Self { programs, script }))
    }

    /// Runs the cases on a kernel, and returns those that passed only at the second try.
    pub(super) fn run(&self, dir: &Path, kernel: &Kernel) -> Result<Vec<String>> {
        let Kernel { series, release, .. } = kernel;
        println!("vm {series} labs: booting {release}");
        let (start, mut unstable) = (Instant::now(), Vec::new());
        let Self { programs, script: text } = self;
        // Allow twice the usual time: several virtual machines share the host, and a failed test
        // case may be run a second time.
        let (hardware, timeout) = (Hardware::PLAIN, DEADLINE * 2);
        let script = Script { name: "labs", kernel, hardware, programs, text, timeout };
        let status = script.run(dir, |line| match line.strip_prefix(UNSTABLE) {
            Some(case) => unstable.push(format!("{series}: {case}")),
            None => println!("  {series} labs: {line}"),
        });
        println!("vm {series} labs: {} s", start.elapsed().as_secs());
        ensure!(status? == 0, "labs failed in {release}; see target/vm/labs-{series}.log");
        Ok(unstable)
    }
}

/// The prefix of a line that names a case which passed only at the second try.
const UNSTABLE: &str = "VM-UNSTABLE ";

#[cfg(test)]
mod tests {
    use super::ScriptOutput;

    #[test]
    fn a_scripts_whole_output_is_captured() {
        let mut script_output = ScriptOutput::default();
        let all = "SeaBIOS\nVM-KERNEL 6.1\none\n\ntwoVM-RESULT 3\nreboot: Power down";
        let lines: Vec<_> = all.lines().filter_map(|line| script_output.line(line)).collect();
        assert_eq!((lines, script_output.status), (vec!["one", "", "two"], Some(3)));
    }

    #[test]
    fn a_machine_that_dies_gives_no_status() {
        let mut script_output = ScriptOutput::default();
        assert_eq!(
            ["VM-KERNEL 6.1", "panic"].map(|line| script_output.line(line)),
            [None, Some("panic")]
        );
        assert_eq!(script_output.status, None);
    }
}
