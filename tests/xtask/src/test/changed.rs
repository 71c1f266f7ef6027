//! `cargo xtask test --changed`: maps changed files to the tests that they can affect.
//!
//! Lints and unit tests are selected by following the dependencies between packages, which finds
//! all that are affected. That method would always select every lab case, because each case runs
//! the whole product. So a table maps source paths to lab cases instead. It can miss an affected
//! case, which only a full run then covers.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    path::Path,
};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use xtask::cargo;

use super::{
    programs::Packages,
    scope::{Part, Scope},
};
use crate::shell::output;

/// The lab cases that test the code below each path. The longest matching path wins.
const LABS: &[(&str, &[&str])] = &[
    ("control/api/http/", &["direct/cluster/", "load/cni/"]),
    ("control/api/metrics/", &["direct/metrics/"]),
    ("control/api/server/src/containers/", &["images/node_containers/", "standalone/"]),
    ("control/api/server/src/flows/", &["direct/flows/"]),
    ("control/api/server/src/node_api/containers.rs", &["images/node_containers/", "standalone/"]),
    ("control/api/server/src/node_api/standalone.rs", &["images/node_containers/", "standalone/"]),
    ("control/api/", &["direct/cli/", "direct/service/", "images/node_containers/"]),
    ("control/cluster/core/", &["direct/service/", "load/updates/", "load/jobs/"]),
    ("control/cluster/gossip/", &["long-few/"]),
    ("control/cluster/raft/", &["five/", "roles/managers/"]),
    ("control/cluster/", &["hand/join/", "roles/roles/", "roles/rotation/"]),
    ("control/cni/", &["load/cni/", "load/runtimes/"]),
    ("control/lab/", &["hand/lab/", "direct/cluster/"]),
    ("control/meshctl/src/flows/", &["direct/flows/"]),
    ("control/meshctl/src/stack/", &["images/common_stacks/"]),
    ("control/meshctl/", &["direct/cli/", "direct/service/"]),
    ("control/meshd/src/node/workloads/standalone/", &["standalone/"]),
    ("control/meshd/src/node/diagnosis/traffic/", &["direct/flows/"]),
    ("control/meshd/", &["direct/cluster/", "direct/service/", "direct/vip/", "hand/join/"]),
    ("control/runtime/image/", &["images/images/", "standalone/files/"]),
    ("control/runtime/local/", &["standalone/"]),
    ("control/runtime/volume/", &["images/mounts/"]),
    ("control/runtime/", &["images/containers/", "images/health/", "images/daemon_crash/"]),
    ("dataplane/core/src/traffic/", &["direct/flows/"]),
    ("dataplane/esp/", &["direct/encryption/", "roles/keys/"]),
    ("dataplane/linux/src/traffic", &["direct/flows/"]),
    ("dataplane/paths/", &["direct/path_mtu/", "long-few/paths/"]),
    (
        "dataplane/vtep/",
        &["direct/encryption/", "direct/datagrams/", "load/bpf_path/", "load/invalid_frames/"],
    ),
    ("dataplane/", &["direct/vip/", "direct/mesh/", "direct/ipv6/", "direct/heal/"]),
    ("dns/", &["direct/dns/"]),
    ("docs/", &["manual/"]),
    ("ebpf/", &["clear/", "direct/mesh/", "direct/bindings/", "load/bpf_path/"]),
    ("tests/clients/", &["clients/"]),
    ("tests/guides.txt", &["guides/"]),
    ("tests/harness/", &["direct/cluster/"]),
    ("tests/manual.", &["manual/"]),
    ("tests/oracle/", &["images/oracle/"]),
    ("tests/src/cases/standalone/clients.rs", &["clients/"]),
    ("tests/src/cases/standalone/", &["standalone/"]),
    ("tests/src/", &["direct/cluster/"]),
    ("tests/stacks/", &["images/common_stacks/"]),
    ("tests/tests/lab.rs", &["direct/cluster/"]),
];

/// The virtual machine tests that cover the code below each path.
const VMS: &[(&str, Part)] = &[
    ("dataplane/linux/", Part::OldestKernel),
    ("ebpf/", Part::OldestKernel),
    ("tests/xtask/src/vm.rs", Part::OldestKernel),
    ("tests/xtask/src/vm/command.rs", Part::OldestKernel),
    ("tests/xtask/src/vm/guest.rs", Part::OldestKernel),
    ("tests/xtask/src/vm/initramfs.rs", Part::OldestKernel),
    ("tests/xtask/src/vm/kernel.rs", Part::OldestKernel),
    ("tests/xtask/src/vm/machine.rs", Part::OldestKernel),
    ("control/meshd/src/node/network/limits.rs", Part::Nics),
    ("tests/xtask/src/vm/hardware.rs", Part::Nics),
    ("tests/xtask/src/vm/stock", Part::Nics),
    ("dist/mesh", Part::Systemd),
    ("tests/xtask/src/vm/systemd", Part::Systemd),
];

/// Paths that packages read from outside their own directory, each with the packages that read it.
const READERS: &[(&str, &[&str])] = &[
    ("dist/", &["meshd", "mesh-metrics"]),
    ("docs/", &["mesh-control", "mesh-linux"]),
    ("docs/performance.md", &["mesh-bench"]),
    ("ebpf/", &["mesh-linux"]),
    ("README.md", &["mesh-bench"]),
    ("tests/dashboard/", &["meshctl"]),
    ("tests/surface.txt", &["meshctl"]),
];

/// Files that decide how every package is built.
const WORKSPACE_FILES: &[&str] =
    &["Cargo.toml", "Cargo.lock", "clippy.toml", "rust-toolchain.toml", ".cargo/config.toml"];

/// The package whose tests check rules for the whole repository. Any file can make them fail.
const REPOSITORY_TESTS: &str = "mesh-tests";

/// A package of the workspace.
#[derive(Debug)]
struct Package {
    /// The package's directory, relative to the root of the repository.
    directory: String,
    dependencies: BTreeSet<String>,
}

/// All patterns that select lab cases here.
pub(super) fn lab_patterns() -> impl Iterator<Item = &'static &'static str> {
    LABS.iter().flat_map(|(_, patterns)| *patterns)
}

/// Selects the tests that the difference between the working tree and `commit` can affect.
pub(crate) fn scope(commit: &str) -> Result<Scope> {
    let changed = output("git", &["diff", "--name-only", "--no-renames", "-z", commit, "--"])
        .with_context(|| format!("compare the working tree with {commit:?}"))?;
    let new = output("git", &["ls-files", "-z", "--others", "--exclude-standard"])?;
    let files: Vec<_> = changed.split('\0').chain(new.split('\0')).collect();
    let files: Vec<_> = files.into_iter().filter(|file| !file.is_empty()).collect();
    ensure!(!files.is_empty(), "nothing differs from {commit}: name an earlier commit");
    let scope = affected(&files, &workspace()?);
    println!("{} files differ from {commit}", files.len());
    if let Packages::Named(names) = &scope.packages {
        println!("packages: {}", Vec::from_iter(names.iter().cloned()).join(" "));
    }
    println!("lab cases: {}", Vec::from_iter(scope.labs.iter().cloned()).join(" "));
    Ok(scope)
}

fn affected(files: &[&str], workspace: &BTreeMap<String, Package>) -> Scope {
    let mut scope = Scope::of(&[Part::Lints, Part::Units]);
    let mut names = BTreeSet::new();
    for file in files {
        let owners = workspace.iter().filter(|(_, p)| Path::new(file).starts_with(&p.directory));
        names.extend(owners.max_by_key(|(_, p)| p.directory.len()).map(|(name, _)| name.as_str()));
        names.extend(below(READERS, file).flat_map(|(_, readers)| readers.iter().copied()));
        scope.parts.extend(below(VMS, file).map(|(_, part)| *part));
        scope.labs.extend(labs_of(file));
    }
    if !scope.labs.is_empty() {
        scope.parts.insert(Part::Labs);
    }
    if !files.iter().any(|file| WORKSPACE_FILES.contains(file)) {
        let mut names = with_dependents(names, workspace);
        names.insert(REPOSITORY_TESTS);
        scope.packages = Packages::Named(names.into_iter().map(str::to_owned).collect());
    }
    scope
}

/// Returns the rows of a table whose path is a prefix of the file's path.
fn below<'a, T>(
    table: &'a [(&'a str, T)],
    file: &'a str,
) -> impl Iterator<Item = &'a (&'a str, T)> {
    table.iter().filter(move |(path, _)| file.starts_with(path))
}

fn with_dependents<'a>(
    mut names: BTreeSet<&'a str>,
    workspace: &'a BTreeMap<String, Package>,
) -> BTreeSet<&'a str> {
    loop {
        let before = names.len();
        for (name, package) in workspace {
            if package.dependencies.iter().any(|dependency| names.contains(dependency.as_str())) {
                names.insert(name);
            }
        }
        if names.len() == before {
            return names;
        }
    }
}

fn labs_of(file: &str) -> Vec<String> {
    if let Some(module) = file.strip_prefix("tests/src/cases/") {
        // A change to a file of lab cases selects that file's group. Read the group's name from the
        // `group!` call in the module's root file.
        let module = module.split(['/', '.']).next().unwrap_or_default();
        let sources = [format!("{module}.rs"), format!("{module}/mod.rs")];
        let read = |name: &String| fs::read_to_string(format!("tests/src/cases/{name}")).ok();
        if let Some(group) = sources.iter().find_map(read).as_deref().and_then(group_name) {
            return vec![format!("/{group}/")];
        }
    }
    let row = below(LABS, file).max_by_key(|(path, _)| path.len());
    row.into_iter().flat_map(|(_, labs)| labs.iter().map(|&lab| lab.to_owned())).collect()
}

fn group_name(source: &str) -> Option<&str> {
    source.split_once("group!(\"")?.1.split('"').next()
}

fn workspace() -> Result<BTreeMap<String, Package>> {
    let metadata = cargo(&["metadata", "--no-deps", "--format-version=1"]).output()?;
    ensure!(metadata.status.success(), "{}", String::from_utf8_lossy(&metadata.stderr));
    let metadata: Value = serde_json::from_slice(&metadata.stdout)?;
    let root = metadata["workspace_root"].as_str().map_or(env::current_dir()?, Into::into);
    let name = |value: &Value| value["name"].as_str().map(str::to_owned);
    let package = |package: &Value| {
        let directory = Path::new(package["manifest_path"].as_str()?).parent()?;
        let directory = directory.strip_prefix(&root).ok()?.to_str()?.to_owned();
        let dependencies = package["dependencies"].as_array()?.iter().filter_map(name).collect();
        Some((name(package)?, Package { directory, dependencies }))
    };
    let packages = metadata["packages"].as_array().into_iter().flatten();
    packages.map(package).collect::<Option<_>>().context("cargo's metadata has an unknown form")
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

    fn scope_of(files: &[&str]) -> (Vec<String>, Scope) {
        let scope = affected(files, &workspace().unwrap());
        let names = scope.packages.arguments().into_iter().map(str::to_owned).collect();
        (names, scope)
    }

    #[test]
    fn a_crate_affects_its_dependents_and_not_its_dependencies() {
        let (names, scope) = scope_of(&["dns/src/lib.rs"]);
        let has = |name: &str| names.iter().any(|other| other == name);
        assert!(has("mesh-dns") && has("meshd") && has("mesh-bench"), "{names:?}");
        assert!(!has("mesh-types") && !has("meshctl"), "{names:?}");
        assert_eq!(Vec::from_iter(&scope.labs), ["direct/dns/"]);
        assert!(scope.has(Part::Labs) && !scope.has_vms());
    }

    #[test]
    fn the_bpf_object_is_tried_on_the_oldest_kernel() {
        let (names, scope) = scope_of(&["ebpf/mesh.bpf.o"]);
        assert!(names.contains(&"mesh-linux".to_owned()) && scope.has(Part::OldestKernel));
    }

    #[test]
    fn a_file_without_lab_cases_starts_no_lab() {
        assert!(!scope_of(&["bench/src/main.rs"]).1.has(Part::Labs));
        assert_eq!(scope_of(&["Cargo.lock"]).1.packages, Packages::All);
    }

    #[test]
    fn the_tables_name_what_exists() {
        let files = output("git", &["-C", ROOT, "ls-files"]).unwrap();
        let paths = LABS.iter().map(|row| row.0).chain(VMS.iter().map(|row| row.0));
        for path in paths.chain(READERS.iter().map(|row| row.0)) {
            assert!(files.lines().any(|file| file.starts_with(path)), "{path} does not exist");
        }
        let workspace = workspace().unwrap();
        for reader in READERS.iter().flat_map(|row| row.1) {
            assert!(workspace.contains_key(*reader), "{reader} is no package");
        }
    }
}
