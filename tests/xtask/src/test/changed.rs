//! `cargo xtask test --changed`: maps changed files to the tests that they can affect.
//!
//! Lints and unit tests are selected by following the dependencies between packages, which finds
//! all that are affected. That method would always select every lab case, because each case runs
//! the whole product. So the other groups [name the paths](xtask::covers) that they cover.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    path::Path,
};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use xtask::{
    cargo,
    covers::Covers,
    groups::{Table, is_below},
};

use super::{programs::Packages, scope::Scope, steps};
use crate::shell::output;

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

/// Selects the tests that the difference between the working tree and `commit` can affect.
pub(crate) fn scope(table: &Table, commit: &str) -> Result<Scope> {
    let changed = output("git", &["diff", "--name-only", "--no-renames", "-z", commit, "--"])
        .with_context(|| format!("compare the working tree with {commit:?}"))?;
    let new = output("git", &["ls-files", "-z", "--others", "--exclude-standard"])?;
    let files: Vec<_> = changed.split('\0').chain(new.split('\0')).collect();
    let files: Vec<_> = files.into_iter().filter(|file| !file.is_empty()).collect();
    ensure!(!files.is_empty(), "nothing differs from {commit}: name an earlier commit");

    let (groups, packages) = affected(table, &files)?;
    println!("{} files differ from {commit}", files.len());
    println!("they affect: {}", Vec::from_iter(groups.iter().cloned()).join(" "));

    let mut scope = Scope::below(table, groups)?;
    scope.packages = packages;
    Ok(scope)
}

/// The groups that these files affect, and the packages to build and lint.
fn affected(table: &Table, files: &[&str]) -> Result<(BTreeSet<String>, Packages)> {
    let covers = Covers::read(xtask::root())?;
    let covering = files.iter().flat_map(|file| covers.groups_of(file));
    let mut groups: BTreeSet<_> = covering
        .chain([steps::FORMAT, steps::CLIPPY, steps::LINT_SCRIPTS])
        .map(str::to_owned)
        .collect();

    if files.iter().any(|file| WORKSPACE_FILES.contains(file)) {
        groups.extend(["lints", "units"].map(str::to_owned));
        return Ok((groups, Packages::All));
    }

    let workspace = workspace()?;
    let owners = files.iter().filter_map(|file| owner(&workspace, file)).collect();
    let mut packages = with_dependents(owners, &workspace);
    packages.insert(REPOSITORY_TESTS);

    for name in workspace.keys() {
        let group = format!("units/{name}");
        let has_tests = table.groups.keys().any(|row| is_below(row, &group));

        if groups.iter().any(|covering| is_below(covering, &group)) {
            packages.insert(name);
        }
        if packages.contains(name.as_str()) && has_tests {
            groups.insert(group);
        }
    }
    Ok((groups, Packages::Named(packages.into_iter().map(str::to_owned).collect())))
}

/// The innermost package whose directory has the file.
fn owner<'a>(workspace: &'a BTreeMap<String, Package>, file: &str) -> Option<&'a str> {
    let around = workspace.iter().filter(|(_, package)| is_below(file, &package.directory));
    around.max_by_key(|(_, package)| package.directory.len()).map(|(name, _)| name.as_str())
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

    fn affects(file: &str, group: &str) -> bool {
        let (groups, _) = affected(&Table::read(xtask::root()).unwrap(), &[file]).unwrap();
        groups.iter().any(|name| is_below(name, group) || is_below(group, name))
    }

    #[test]
    fn a_crate_affects_its_dependents_and_not_its_dependencies() {
        for group in ["units/mesh-dns", "units/meshd", "units/mesh-bench", "labs/direct/dns"] {
            assert!(affects("dns/src/lib.rs", group), "{group}");
        }
        for group in ["units/mesh-net-types", "units/meshctl", "oldest-kernel"] {
            assert!(!affects("dns/src/lib.rs", group), "{group}");
        }
    }

    #[test]
    fn the_bpf_object_is_tried_on_the_oldest_kernel() {
        for group in ["units/mesh-linux", steps::VERIFIER, steps::PATHS, steps::BUDGETS] {
            assert!(affects("ebpf/mesh.bpf.o", group), "{group}");
        }
    }

    #[test]
    fn a_feature_leads_to_its_lab_cases() {
        for (file, group) in [
            ("policy.rs", "labs/direct/policy"),
            ("store/floating.rs", "labs/direct/floating"),
            ("access.rs", "labs/team"),
            ("level.rs", "labs/upgrade"),
        ] {
            assert!(affects(&format!("control/cluster/core/src/{file}"), group), "{file}");
        }
    }

    #[test]
    fn a_file_without_lab_cases_starts_no_lab() {
        assert!(!affects("bench/src/main.rs", "labs"));
        assert!(affects("Cargo.lock", "units/mesh-types"));
    }
}
