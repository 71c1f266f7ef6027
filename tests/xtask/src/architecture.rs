//! The processor architectures that mesh is built for, and cross-compiling for the one that this
//! machine does not have.

use std::{
    ffi::OsStr,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result};
use clap::ValueEnum;
use xtask::cargo;

use crate::{
    apt,
    shell::{on_path, output, visible},
};

/// An architecture, by Debian's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Architecture {
    /// Intel and AMD
    #[value(alias = "x86_64")]
    Amd64,
    /// 64-bit Arm, such as Raspberry Pi and Ampere
    #[value(alias = "aarch64")]
    Arm64,
}

impl Architecture {
    /// This machine's architecture.
    pub(crate) const HOST: Self =
        if cfg!(target_arch = "aarch64") { Self::Arm64 } else { Self::Amd64 };

    /// The name in Debian's packages and in images.
    pub(crate) const fn debian(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    /// The name that the kernel, Rust, GCC and QEMU use.
    pub(crate) const fn machine(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    /// Rust's target triple for cross-compiling, or `None` if this is the machine's own
    /// architecture.
    fn cross_target(self) -> Option<String> {
        (self != Self::HOST).then(|| format!("{}-unknown-linux-gnu", self.machine()))
    }

    /// The name of a program of GCC or binutils that handles this architecture.
    pub(crate) fn tool(self, name: &str) -> String {
        match self.cross_target() {
            Some(_) => format!("{}-linux-gnu-{name}", self.machine()),
            None => name.to_owned(),
        }
    }

    /// Installs what cross-compiling needs and this machine lacks.
    pub(crate) fn install_toolchain(self) -> Result<()> {
        let Some(target) = self.cross_target() else { return Ok(()) };
        if !on_path(&self.tool("gcc")) || !on_path(&self.emulator()) {
            let gcc = format!("gcc-{}-linux-gnu", self.machine().replace('_', "-"));
            apt::update()?;
            apt::install(&[&gcc, &format!("libc6-dev-{}-cross", self.debian()), "qemu-user"])?;
        }
        // Look for the target's standard library before calling rustup: a toolchain that rustup
        // does not manage may already have it.
        let library = output("rustc", &["--print", "target-libdir", "--target", &target])?;
        if Path::new(&library).is_dir() {
            return Ok(());
        }
        visible(xtask::user::command("rustup").args(["--quiet", "target", "add", &target]))
            .with_context(|| format!("install Rust's standard library for {target}"))
    }

    /// A cargo command that builds for this architecture.
    pub(crate) fn cargo(self, arguments: &[&str]) -> Command {
        let mut command = cargo(arguments);
        if let Some(target) = self.cross_target() {
            let name = target.to_uppercase().replace('-', "_");
            command.env(format!("CARGO_TARGET_{name}_LINKER"), self.tool("gcc"));
            command.args(["--target", &target]);
        }
        command
    }

    /// Where cargo puts the programs of a profile: `debug` or `release`.
    pub(crate) fn programs(self, profile: &str) -> PathBuf {
        Path::new("target").join(self.cross_target().unwrap_or_default()).join(profile)
    }

    /// A command that runs a program of this architecture, emulated if necessary.
    pub(crate) fn command(self, program: impl AsRef<OsStr>) -> Command {
        if self == Self::HOST {
            return Command::new(program);
        }
        let mut command = Command::new(self.emulator());
        command.args(["-L", &format!("/usr/{}-linux-gnu", self.machine())]).arg(program);
        command
    }

    fn emulator(self) -> String {
        format!("qemu-{}", self.machine())
    }
}
