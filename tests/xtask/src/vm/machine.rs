//! Runs a virtual machine in QEMU, and passes each line of its console output to the caller.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    path::Path,
    process::Stdio,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};

use super::{
    hardware::Hardware,
    kernel::{KERNELS, Kernel},
};
use crate::architecture::Architecture;

/// The time limit for one virtual machine. Without KVM, a guest boots in 15 s and finishes its
/// kernel tests in 10 minutes, or in 20 on a slow and busy host.
pub(super) const DEADLINE: Duration = Duration::from_secs(1800);

/// The guest's kernel command line. Without KVM on a busy host the guest's timer may be late, and
/// `no_timer_check` keeps the kernel from panicking over that. The last two options speed up
/// emulation and affect no test.
const COMMAND_LINE: &str = "panic=-1 quiet no_timer_check mitigations=off init_on_alloc=0";

/// The number of processors of a guest: the host's count divided by the number of kernels under
/// test, clamped to one or two.
fn cpus() -> String {
    let all = thread::available_parallelism().map_or(1, usize::from);
    (all / KERNELS.len()).clamp(1, 2).to_string()
}

/// The source of a guest's time.
#[derive(Clone, Copy)]
pub(super) enum Clock {
    /// The host's clock. The busier the host is, the slower the guest's processors appear.
    Host,
    /// Each executed instruction advances the guest's clock by one nanosecond. While the guest is
    /// idle, time jumps to its next timer. The guest thus sees one 1 GHz processor whatever the
    /// host's load is, and timeouts need no adjustment. Several processors take turns, and share
    /// that speed.
    Instructions,
}

/// A QEMU virtual machine: its kernel, its initramfs, its clock source and its hardware.
pub(super) struct Machine<'a> {
    pub(super) kernel: &'a Kernel,
    pub(super) initrd: &'a Path,
    pub(super) clock: Clock,
    pub(super) hardware: Hardware,
    /// Whether the kernel may enforce AppArmor. If it does, containers need the parser.
    pub(super) allows_apparmor: bool,
}

impl Machine<'_> {
    /// Runs the machine until it powers off, and passes each line of output to `log` and `on_line`.
    /// Returns whether it was killed for taking longer than `timeout`.
    pub(super) fn run(
        &self,
        log: &Path,
        timeout: Duration,
        mut on_line: impl FnMut(&str),
    ) -> Result<bool> {
        let mut log = fs::File::create(log).with_context(|| format!("make {}", log.display()))?;
        let (accelerator, processors): (&[&str], _) = match self.clock {
            Clock::Host => (&["-accel", "tcg,thread=multi"], cpus()),
            Clock::Instructions => (&["-accel", "tcg", "-icount", "shift=0,sleep=off"], "1".into()),
        };
        let qemu = format!("qemu-system-{}", self.kernel.architecture.machine());
        let (board, processor, console) = match self.kernel.architecture {
            Architecture::Amd64 => ("q35", self.hardware.model.name(), "ttyS0"),
            // The processor of a Raspberry Pi 4.
            Architecture::Arm64 => ("virt", "cortex-a72", "ttyAMA0"),
        };
        let apparmor = if self.allows_apparmor { "" } else { "apparmor=0" };
        let options = [self.hardware.kernel_options(), self.hardware.model.kernel_options()];
        let mut child = self
            .hardware
            .command(&qemu)
            .args(["-M", board, "-cpu", processor])
            .args(accelerator)
            .args(["-smp", self.hardware.processors.unwrap_or(&processors)])
            .args(["-nographic", "-no-reboot"])
            .arg("-kernel")
            .arg(self.kernel.root.join(format!("boot/vmlinuz-{}", self.kernel.release)))
            .arg("-initrd")
            .arg(self.initrd)
            .arg("-append")
            .arg(format!("console={console} {COMMAND_LINE} {apparmor} {}", options.join(" ")))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .spawn()
            .with_context(|| format!("starting {qemu}: `cargo xtask setup` installs it"))?;
        let stdout = child.stdout.take().context("qemu has no standard output")?;
        let (lines, received) = mpsc::channel();
        thread::spawn(move || {
            for line in BufReader::new(stdout).split(b'\n').map_while(Result::ok) {
                let line = String::from_utf8_lossy(&line).trim_end().to_owned();
                if lines.send(line).is_err() {
                    return;
                }
            }
        });
        let start = Instant::now();
        let timed_out = loop {
            match received.recv_timeout(timeout.saturating_sub(start.elapsed())) {
                Ok(line) => {
                    writeln!(log, "[{:6.1}] {line}", start.elapsed().as_secs_f32())?;
                    on_line(&line);
                }
                Err(error) => break error == RecvTimeoutError::Timeout,
            }
        };
        let _ = child.kill();
        let _ = xtask::cost::wait(&mut child);
        Ok(timed_out)
    }
}
