//! Holds the standard run to its budget, and the paths that groups cover against the files.

use xtask::{
    covers::{self, Covers},
    groups::{Table, is_below, is_preparation},
};

use crate::tidy::{files, relative_path};

/// The directories whose files need a test of the running product.
const COVERED: &[&str] =
    &["control", "dataplane", "dist", "dns", "ebpf", "tests/harness", "tests/src"];

/// A wider pattern would cover new files without anybody choosing their tests.
const PATTERN_FILES_MAX: usize = 60;

fn all_files() -> Vec<String> {
    files(&[""]).iter().map(|path| relative_path(path)).collect()
}

/// Whether `--changed` finds a group through cargo, so that it needs no paths.
fn follows_packages(group: &str) -> bool {
    let is_foreign = ["units/dashboard", "lints/dashboard", "lints/clients"].contains(&group);
    !is_foreign && (is_below(group, "units") || is_below(group, "lints"))
}

#[test]
fn the_standard_run_fits_its_budget() {
    Table::read(xtask::root()).unwrap().check_budget().unwrap();
}

#[test]
fn some_group_covers_each_file_of_the_product() {
    let covers = Covers::read(xtask::root()).unwrap();
    let runs_the_product = |group: &str| !follows_packages(group) && !is_below(group, "lints");

    let mut files = all_files();
    files.retain(|file| COVERED.iter().any(|directory| is_below(file, directory)));
    files.retain(|file| !file.ends_with(".md"));
    files.retain(|file| !file.ends_with("tests.rs") && !file.contains("/tests/"));
    files.retain(|file| !covers.groups_of(file).any(runs_the_product));

    assert!(files.is_empty(), "add these to a group in {}: {files:#?}", covers::FILE);
}

#[test]
fn each_group_names_its_paths() {
    let covers = Covers::read(xtask::root()).unwrap();
    let table = Table::read(xtask::root()).unwrap();
    let named: Vec<_> = covers.entries.iter().flat_map(|entry| &entry.groups).collect();

    for name in &named {
        let exists = table.groups.keys().any(|group| is_below(group, name));
        assert!(exists, "{} names {name}, which is no group", covers::FILE);
    }
    for group in table.groups.keys() {
        let needs_paths = !follows_packages(group) && !is_preparation(group);
        let has_paths = named.iter().any(|name| is_below(group, name));
        assert!(has_paths || !needs_paths, "name the paths of {group} in {}", covers::FILE);
    }
}

#[test]
fn each_pattern_matches_a_few_files() {
    let covers = Covers::read(xtask::root()).unwrap();
    let files = all_files();

    let mut faults = Vec::new();
    for pattern in covers.entries.iter().flat_map(|entry| &entry.patterns) {
        let count = files.iter().filter(|file| covers::matches(pattern, file)).count();
        if !(1..=PATTERN_FILES_MAX).contains(&count) {
            faults.push(format!("{pattern} matches {count} files"));
        }
    }
    assert!(faults.is_empty(), "in {}: {faults:#?}", covers::FILE);
}
