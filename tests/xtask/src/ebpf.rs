//! Builds the BPF object with pinned versions of nightly Rust, bpf-linker and LLVM. Nightly is
//! needed to build `core` from source for the BPF target. The object is committed, so that other
//! builds need none of these tools.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail, ensure};

use crate::{
    apt, dependencies, setup,
    shell::{output, visible},
};

/// The nightly, as rustup names it, and the commit that it is built from.
const TOOLCHAIN: &str = "nightly-2026-05-20";
const TOOLCHAIN_COMMIT: &str = "e50aa6fba4e63ab34c72bf9acfd2c307c1155d1a";
const LINKER: &str = "0.13.0";
const LLVM: &str = "22";

const SOURCE: &str = "ebpf/prog";
const OBJECT: &str = "ebpf/mesh.bpf.o";

/// Builds the BPF object and replaces the committed one. With `check`, it replaces nothing, and
/// fails if the two differ.
pub(crate) fn run(check: bool) -> Result<()> {
    let toolchain = toolchain()?;
    let linker = linker()?;
    dependencies::BPF.restore();
    let built = build(&toolchain, &linker)?;
    dependencies::BPF.save();
    let object = fs::read(&built).with_context(|| format!("read {}", built.display()))?;
    let committed = fs::read(OBJECT).unwrap_or_default();
    let same = object == committed;
    if !check && !same {
        fs::write(OBJECT, &object).with_context(|| format!("write {OBJECT}"))?;
    }
    if check && !same {
        bail!(
            "{OBJECT} is not what {SOURCE} gives ({} bytes committed, {} built as {}): run `cargo \
             xtask ebpf` and commit the object with the source. Built with {TOOLCHAIN}, bpf-linker \
             {LINKER}, LLVM {}",
            committed.len(),
            object.len(),
            built.display(),
            llvm_version(),
        );
    }
    println!("{OBJECT}: {} bytes, {}", object.len(), if same { "as committed" } else { "new" });
    Ok(())
}

/// The beginning of the object's SHA-256.
pub(crate) fn object_hash() -> Result<String> {
    Ok(output("sha256sum", &[OBJECT])?.chars().take(16).collect())
}

/// Builds the object. The result does not depend on the path of the checkout.
fn build(toolchain: &str, linker: &Path) -> Result<PathBuf> {
    // The flags are joined as CARGO_ENCODED_RUSTFLAGS requires. They must hold no absolute path,
    // because cargo includes them in the hash that names each crate.
    let flags = [
        // This path is relative to the root of the BPF programs' workspace.
        "-Clinker=./link.sh",
        "-Clinker-plugin-lto",
        "-Clink-arg=-O3",
        // The instruction set of Linux 5.4 and later.
        "-Ctarget-cpu=v3",
    ]
    .join("\x1f");
    let target = Path::new("target/ebpf");
    let mut cargo = Command::new("rustup");
    cargo
        .args(["run", toolchain, "cargo", "build", "--release", "--locked", "--quiet"])
        // The crates that the object shares with the product name the product's newer compiler.
        .arg("--ignore-rust-version")
        // The cache of dependencies knows only the layout of the product's cargo.
        .arg("-Zbuild-dir-new-layout")
        .args(["--target=bpfel-unknown-none", "-Zbuild-std=core"])
        .arg(format!("--manifest-path={SOURCE}/Cargo.toml"))
        .arg("--target-dir")
        .arg(target)
        // An incremental build gives other code, and the object must be reproducible.
        .env("CARGO_INCREMENTAL", "0")
        .env("BPF_LINKER", linker)
        .env("CARGO_ENCODED_RUSTFLAGS", flags);
    // Drop the variables that the outer cargo set for its own toolchain.
    for name in ["CARGO", "RUSTC", "RUSTUP_TOOLCHAIN", "RUSTFLAGS", "CARGO_BUILD_TARGET"] {
        cargo.env_remove(name);
    }
    visible(&mut cargo).with_context(|| format!("build {SOURCE}"))?;
    Ok(target.join("bpfel-unknown-none/release/mesh"))
}

/// Returns the name under which the pinned nightly is installed, and installs it if it is missing.
fn toolchain() -> Result<String> {
    for name in [TOOLCHAIN, "nightly"] {
        // Check the list first, because rustup may install a missing toolchain when asked to run
        // it.
        let here = output("rustup", &["toolchain", "list"])?.lines().any(|line| {
            line.strip_prefix(name)
                .is_some_and(|rest| rest.starts_with("-x86_64") || rest.starts_with("-aarch64"))
        });
        if here && commit(name)? == TOOLCHAIN_COMMIT {
            visible(Command::new("rustup").args([
                "component",
                "add",
                "--toolchain",
                name,
                "rust-src",
            ]))?;
            return Ok(name.to_owned());
        }
    }
    let mut install = Command::new("rustup");
    install.args(["toolchain", "install", TOOLCHAIN, "--profile=minimal", "--component=rust-src"]);
    visible(&mut install).with_context(|| format!("install {TOOLCHAIN}"))?;
    let found = commit(TOOLCHAIN)?;
    ensure!(found == TOOLCHAIN_COMMIT, "{TOOLCHAIN} is of {found}, not of {TOOLCHAIN_COMMIT}");
    Ok(TOOLCHAIN.to_owned())
}

/// The commit that a toolchain is built from.
fn commit(toolchain: &str) -> Result<String> {
    let version = output("rustup", &["run", toolchain, "rustc", "-vV"])?;
    let commit = version.lines().find_map(|line| line.strip_prefix("commit-hash: "));
    Ok(commit.unwrap_or_default().to_owned())
}

/// Returns the pinned linker. It is built into the cache, unless it is on the `PATH`.
fn linker() -> Result<PathBuf> {
    let wanted = format!("bpf-linker {LINKER}");
    if output("bpf-linker", &["--version"]).is_ok_and(|version| version == wanted) {
        return Ok("bpf-linker".into());
    }
    let prefix = format!("/usr/lib/llvm-{LLVM}");
    if !Path::new(&prefix).join("include").is_dir() {
        apt::update()?;
        let [llvm, polly] = ["llvm", "libpolly"].map(|name| format!("{name}-{LLVM}-dev"));
        apt::install(&[&llvm, &polly, "zlib1g-dev", "libzstd-dev", "libxml2-dev"])
            .with_context(|| format!("install LLVM {LLVM}, which bpf-linker needs"))?;
    }
    setup::cargo_tool("bpf-linker", LINKER, |install| {
        install.args(["--no-default-features", "--features", &format!("llvm-{LLVM}")]);
        install.env("LLVM_PREFIX", prefix);
    })
}

/// LLVM's full version. It is only reported, not pinned, because Debian may update it within a
/// release.
fn llvm_version() -> String {
    let config = format!("/usr/lib/llvm-{LLVM}/bin/llvm-config");
    output(config, &["--version"]).unwrap_or_else(|_| format!("{LLVM} (unknown)"))
}
