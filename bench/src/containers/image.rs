//! The benchmark's images: `busybox`, which `cargo xtask images` builds, and a large image that is
//! built from this machine's files.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};

use crate::shell::sh;

/// The directory of the OCI image layouts.
const DIR: &str = "target/images";
/// The large image's name, number of layers, and bytes per layer.
pub(super) const LARGE: &str = "large";
const LAYERS: usize = 4;
const LAYER_BYTES: u64 = 60_000_000;
/// The source of the large image's files. Programs and libraries compress like real images do.
const FROM: &str = "/usr/lib";

/// Returns the path of the OCI image layout of `busybox`.
pub(super) fn small() -> Result<PathBuf> {
    let layout = Path::new(DIR).join("busybox");
    ensure!(layout.exists(), "there is no image busybox: `cargo xtask images` makes it");
    Ok(layout)
}

/// Loads the image `busybox` into the daemon that listens on `socket`.
pub(super) fn load_small(socket: &Path) -> Result<()> {
    let archive = socket.with_file_name("busybox.tar");
    let (socket, file) = (socket.display(), archive.display());
    sh(&copy(&small()?, &format!("docker-archive:{file}:busybox:latest")).join(" "))?;
    sh(&format!("docker --host unix://{socket} load --quiet --input {file}"))?;
    Ok(fs::remove_file(&archive)?)
}

/// Returns the path of the OCI layout of the image [`LARGE`], and builds it if it is missing. The
/// image has four layers and unpacks to 240 MB.
pub(super) fn large() -> Result<PathBuf> {
    let layout = Path::new(DIR).join(LARGE);
    if layout.exists() {
        return Ok(layout);
    }
    eprintln!("building an image of 240 MB");
    let work = layout.with_extension("work");
    let _ = fs::remove_dir_all(&work);
    fs::create_dir_all(&work)?;
    let staging = work.join("layout");
    let image = format!("{}:latest", staging.display());
    umoci(&["init", "--layout", &staging.display().to_string()])?;
    umoci(&["new", "--image", &image])?;
    let mut files = Vec::new();
    collect(Path::new(FROM), &mut files)?;
    files.sort();
    let mut files = files.into_iter();
    for layer in 0..LAYERS {
        let (mut bytes, mut names) = (0, String::new());
        while bytes < LAYER_BYTES {
            let (path, size) = files.next().context("/usr/lib has too few files for an image")?;
            bytes += size;
            names.push_str(&format!("{}\0", path.display()));
        }
        let [list, tar] = ["list", "tar"].map(|what| work.join(format!("{layer}.{what}")));
        fs::write(&list, names)?;
        run(Command::new("tar")
            .args(["-C", "/", "--null", "-P", "--transform=s,^/,,", "-cf"])
            .arg(&tar)
            .arg("-T")
            .arg(&list))?;
        umoci(&["raw", "add-layer", "--image", &image, &tar.display().to_string()])?;
    }
    fs::rename(&staging, &layout)?;
    fs::remove_dir_all(&work)?;
    Ok(layout)
}

/// Collects the regular files below a directory with their sizes, skipping very large ones.
fn collect(directory: &Path, files: &mut Vec<(PathBuf, u64)>) -> Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let about = entry.metadata()?;
        if about.is_dir() {
            collect(&entry.path(), files)?;
        } else if about.is_file() && about.len() < LAYER_BYTES / 4 {
            files.push((entry.path(), about.len()));
        }
    }
    Ok(())
}

fn umoci(arguments: &[&str]) -> Result<()> {
    run(Command::new("umoci").arg("--log=error").args(arguments))
}

/// Returns the command line that copies an OCI image layout to `to`, a destination in `skopeo`'s
/// syntax.
pub(super) fn copy(layout: &Path, to: &str) -> [String; 7] {
    let from = format!("oci:{}:latest", layout.display());
    ["skopeo", "--insecure-policy", "copy", "--quiet", "--dest-tls-verify=false", &from, to]
        .map(str::to_owned)
}

/// Runs a command to completion. If it fails, the error includes its standard error.
pub(super) fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("run {command:?}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {}: {}", output.status, stderr.trim());
    Ok(())
}
