//! Builds the Debian package and the tarball. Both contain the same files and run the same
//! maintainer scripts.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{self, Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};

use crate::{
    architecture::Architecture,
    setup,
    shell::{PROGRAMS, output, visible},
};

const DIR: &str = "target/dist";
/// The packaged files, each as its source and its installed path.
const FILES: &[(&str, &str)] = &[
    ("dist/meshd.toml", "etc/mesh/meshd.toml"),
    ("dist/fail2ban/mesh-blackhole.conf", "etc/fail2ban/action.d/mesh-blackhole.conf"),
    ("dist/meshd.service", "usr/lib/systemd/system/meshd.service"),
    ("dist/mesh-docker-socket.service", "usr/lib/systemd/system/mesh-docker-socket.service"),
    ("dist/mesh-shutdown.service", "usr/lib/systemd/system/mesh-shutdown.service"),
    ("dist/mesh.sysusers.conf", "usr/lib/sysusers.d/mesh.conf"),
    ("dist/mesh.network", "usr/lib/systemd/network/10-mesh.network"),
    ("dist/mesh.link", "usr/lib/systemd/network/10-mesh.link"),
    ("dist/mesh.networkmanager.conf", "usr/lib/NetworkManager/conf.d/10-mesh.conf"),
    ("LICENSE", "usr/share/doc/mesh/copyright"),
    ("control/meshctl/src/dashboard/page/vendor/LICENSE", "usr/share/doc/mesh/copyright.dagre"),
];
/// A list of the files that make up the manual: its pages, and the other files that they link to.
/// Each is installed below [`DOCUMENTS`], with its relative path unchanged.
const MANUAL: &str = "dist/package/manual";
/// Where the manual is installed. Error messages refer to pages by this path.
const DOCUMENTS: &str = "usr/share/doc/mesh";
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "usr/share/bash-completion/completions/meshctl"),
    ("fish", "usr/share/fish/vendor_completions.d/meshctl.fish"),
    ("zsh", "usr/share/zsh/vendor-completions/_meshctl"),
];

/// Builds the package and the tarball, and tests them if `test` is set. Returns the package.
pub(crate) fn run(architecture: Architecture, test: bool) -> Result<PathBuf> {
    if test {
        ensure!(
            architecture == Architecture::HOST,
            "--test runs the packages, and this machine is not {}: leave it out, or test the \
             programs with `cargo xtask test --only arm64`",
            architecture.debian()
        );
        setup::install(&[setup::DEMO, setup::PACKAGES].concat())?;
    }
    let version = version();
    architecture.install_toolchain()?;
    println!("building {version} for {} (release)", architecture.debian());
    let mut build = architecture.cargo(&["build", "--release"]);
    visible(build.env("MESH_BUILD_VERSION", &version))?;
    let dir = path::absolute(DIR)?;
    clear(&dir, architecture)?;
    let artifacts = [debian(&dir, &version, architecture)?, tarball(&dir, &version, architecture)?];
    artifacts.iter().for_each(|file| println!("{}", file.display()));
    if test {
        let script = "tests/xtask/src/package.sh";
        visible(Command::new("bash").arg(script).args(&artifacts).arg(dir.join("root")))?;
    }
    let [package, _] = artifacts;
    Ok(package)
}

/// Removes what earlier runs left in `dir`, except the packages of other architectures.
fn clear(dir: &Path, architecture: Architecture) -> Result<()> {
    let own =
        [format!("_{}.deb", architecture.debian()), format!("-{}.tar.gz", architecture.machine())];
    for entry in fs::read_dir(dir).into_iter().flatten() {
        let path = entry?.path();
        if path.is_dir() || own.iter().any(|end| path.to_string_lossy().ends_with(end)) {
            visible(Command::new("rm").args(["-rf", "--one-file-system"]).arg(path))?;
        }
    }
    Ok(())
}

fn version() -> String {
    let commit = commit()
        .inspect_err(|error| eprintln!("warning: the version names no commit: {error:#}"))
        .unwrap_or_default();
    format!("{}{commit}", env!("CARGO_PKG_VERSION"))
}

/// Returns the version's suffix: the commit's time, its hash, and `.dirty` if the tree has changes.
/// The time comes first, so that apt treats a later commit as an upgrade.
fn commit() -> Result<String> {
    let commit = output("git", &["log", "-1", "--no-show-signature", "--format=+%ct.g%h"])?;
    let clean = output("git", &["status", "--porcelain"])?.is_empty();
    Ok(if clean { commit } else { commit + ".dirty" })
}

fn debian(dir: &Path, version: &str, architecture: Architecture) -> Result<PathBuf> {
    let root = dir.join("deb");
    let editable = FILES.iter().filter(|(_, to)| to.starts_with("etc/"));
    let editable: String = editable.map(|(_, to)| format!("/{to}\n")).collect();
    fs::write(place(&root, "DEBIAN/conffiles")?, editable)?;
    lay_out(&root, "DEBIAN", architecture)?;
    // Use apparent sizes, because block counts depend on the builder's file system.
    let used = output("du", &["-sk", "--apparent-size", &root.to_string_lossy()])?;
    let control = fs::read_to_string("dist/package/control")?
        .replace("@KIB@", used.split_whitespace().next().context("du printed no size")?)
        .replace("@VERSION@", version)
        .replace("@ARCHITECTURE@", architecture.debian())
        .replace("@LIBC@", &needed_libc(architecture)?);
    let path = root.join("DEBIAN/control");
    fs::write(&path, control)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o644))?;
    let file = dir.join(format!("mesh_{version}_{}.deb", architecture.debian()));
    let options = ["--root-owner-group", "-Zgzip", "-z6", "--build"];
    visible(Command::new("dpkg-deb").args(options).arg(&root).arg(&file))?;
    fs::remove_dir_all(root)?;
    Ok(file)
}

/// The oldest glibc that loads the programs, which may be older than this machine's.
fn needed_libc(architecture: Architecture) -> Result<String> {
    let mut headers = Vec::new();
    for program in PROGRAMS {
        let built = architecture.programs("release").join(program);
        let arguments = ["--private-headers", &built.to_string_lossy()];
        headers.push(output(architecture.tool("objdump"), &arguments)?);
    }

    let minor = newest_minor_version(&headers.join("\n"));
    Ok(format!("2.{}", minor.context("the programs name no version of glibc")?))
}

/// The highest `N` among the references to `GLIBC_2.N` in programs' headers.
fn newest_minor_version(headers: &str) -> Option<u32> {
    let minor = |word: &str| match word.strip_prefix("GLIBC_")? {
        // Packed relocations have a version of their own, which came with glibc 2.36.
        "ABI_DT_RELR" => Some(36),
        version => version.split('.').nth(1)?.parse().ok(),
    };
    headers.split_whitespace().filter_map(minor).max()
}

fn tarball(dir: &Path, version: &str, architecture: Architecture) -> Result<PathBuf> {
    let name = format!("mesh-{version}-{}", architecture.machine());
    let (root, file) = (dir.join(&name), dir.join(format!("{name}.tar.gz")));
    copy("dist/package/install.sh", &root, "install.sh")?;
    lay_out(&root, "scripts", architecture)?;
    let options = ["--owner=0", "--group=0", "--sort=name", "-czf"];
    visible(Command::new("tar").args(options).arg(&file).arg("-C").arg(dir).arg(name))?;
    fs::remove_dir_all(root)?;
    Ok(file)
}

/// Copies the files to be installed into the tree at `root`. The maintainer scripts go into the
/// subdirectory that `scripts` names.
fn lay_out(root: &Path, scripts: &str, architecture: Architecture) -> Result<()> {
    for program in PROGRAMS {
        let built = architecture.programs("release").join(program);
        copy(&built.to_string_lossy(), root, &format!("usr/bin/{program}"))?;
    }
    FILES.iter().try_for_each(|(from, to)| copy(from, root, to))?;
    for path in fs::read_to_string(MANUAL).with_context(|| format!("read {MANUAL}"))?.lines() {
        copy(path, root, &format!("{DOCUMENTS}/{path}"))?;
    }
    for script in ["preinst", "postinst", "prerm", "postrm"] {
        copy(&format!("dist/package/{script}"), root, &format!("{scripts}/{script}"))?;
    }
    let meshctl = || architecture.command(root.join("usr/bin/meshctl"));
    for (shell, to) in COMPLETIONS {
        let file = fs::File::create(place(root, to)?)?;
        visible(meshctl().args(["completion", shell]).stdout(file))?;
    }
    let pages = root.join("usr/share/man/man1");
    visible(meshctl().args(["man", "--dir"]).arg(&pages))?;
    visible(Command::new("gzip").arg("-9nr").arg(pages))?;
    // Make the permissions independent of the builder's umask.
    visible(Command::new("chmod").args(["-R", "u=rwX,go=rX"]).arg(root))
}

fn copy(from: &str, root: &Path, to: &str) -> Result<()> {
    visible(Command::new("cp").args(["-R", from]).arg(place(root, to)?))
}

/// Returns `path` below `root`, after creating its parent directory.
fn place(root: &Path, path: &str) -> Result<PathBuf> {
    let path = root.join(path);
    let dir = path.parent().unwrap_or(root);
    fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_reference_decides_which_glibc_is_needed() {
        let headers = "03 GLIBC_2.2.5\n02 GLIBC_2.34\n17 GLIBC_2.9\n31 GCC_4.40.0\n";

        assert_eq!(newest_minor_version(headers), Some(34));
        assert_eq!(newest_minor_version(&format!("{headers}04 GLIBC_ABI_DT_RELR")), Some(36));
        assert_eq!(newest_minor_version("NEEDED libc.so.6"), None);
    }
}
