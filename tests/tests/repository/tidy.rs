//! Checks the workspace rules that the compiler cannot, such as line and file lengths, dependencies
//! between crates, and the names of log fields.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::Value;

/// The most columns that a line of code may have.
const COLUMNS_MAX: usize = 100;
/// The most lines that a file may have. The soft limit is 600.
const LINES_MAX: usize = 1000;

/// The crates that each crate may depend on. Adding an entry is a design decision.
const ARROWS: &[(&str, &[&str])] = &[
    ("mesh-net-types", &[]),
    ("mesh-ebpf-abi", &["mesh-net-types"]),
    ("mesh-ebpf-core", &["mesh-ebpf-abi"]),
    ("mesh-dataplane", &["mesh-net-types", "mesh-ebpf-abi"]),
    (
        "mesh-linux",
        &[
            "mesh-net-types",
            "mesh-files",
            "mesh-ebpf-abi",
            "mesh-ebpf-core",
            "mesh-dataplane",
            "mesh-esp",
        ],
    ),
    ("mesh-files", &[]),
    ("mesh-esp", &["mesh-net-types"]),
    ("mesh-vtep", &["mesh-net-types", "mesh-ebpf-abi", "mesh-ebpf-core", "mesh-esp", "mesh-paths"]),
    ("mesh-paths", &["mesh-net-types"]),
    (
        "mesh-driver",
        &[
            "mesh-net-types",
            "mesh-files",
            "mesh-dataplane",
            "mesh-linux",
            "mesh-esp",
            "mesh-vtep",
            "mesh-paths",
            "mesh-dns",
        ],
    ),
    ("mesh-types", &["mesh-net-types"]),
    ("mesh-cipher", &[]),
    ("mesh-gossip", &["mesh-cipher", "mesh-types", "mesh-paths"]),
    ("mesh-control", &["mesh-types"]),
    ("mesh-raft-codec", &["mesh-control"]),
    ("mesh-raft", &["mesh-cipher", "mesh-files", "mesh-control", "mesh-raft-codec", "mesh-types"]),
    ("mesh-pki", &["mesh-types", "mesh-control", "mesh-raft"]),
    (
        "mesh-rpc",
        &["mesh-types", "mesh-control", "mesh-esp", "mesh-gossip", "mesh-pki", "mesh-raft"],
    ),
    // Replaces a dependency of openraft.
    ("base2histogram", &[]),
    ("mesh-executor", &["mesh-files", "mesh-types", "mesh-volume"]),
    ("mesh-tar", &[]),
    ("mesh-credentials", &[]),
    ("mesh-image", &["mesh-credentials", "mesh-files", "mesh-tar"]),
    ("mesh-local", &["mesh-types"]),
    ("mesh-volume", &["mesh-files", "mesh-tar", "mesh-types"]),
    // Replaces a dependency of libcontainer.
    ("rust-criu", &[]),
    ("mesh-api", &["mesh-types"]),
    ("mesh-diagnosis", &["mesh-types", "mesh-control", "mesh-api"]),
    ("mesh-http", &[]),
    ("mesh-dns", &["mesh-files", "mesh-net-types", "mesh-ebpf-abi"]),
    ("mesh-metrics", &[]),
    // The agent runs a node's tasks and the server serves its API. Neither depends on the other or
    // on the daemon.
    ("mesh-agent", &["mesh-types", "mesh-executor", "mesh-metrics"]),
    (
        "mesh-server",
        &[
            "mesh-types",
            "mesh-control",
            "mesh-api",
            "mesh-credentials",
            "mesh-diagnosis",
            "mesh-image",
            "mesh-local",
            "mesh-metrics",
            "mesh-volume",
        ],
    ),
    (
        "meshd",
        &[
            "mesh-types",
            "mesh-driver",
            "mesh-linux",
            "mesh-esp",
            "mesh-vtep",
            "mesh-dataplane",
            "mesh-ebpf-abi",
            "mesh-executor",
            "mesh-image",
            "mesh-local",
            "mesh-volume",
            "mesh-gossip",
            "mesh-control",
            "mesh-raft",
            "mesh-pki",
            "mesh-rpc",
            "mesh-paths",
            "mesh-dns",
            "mesh-metrics",
            "mesh-agent",
            "mesh-api",
            "mesh-server",
        ],
    ),
    (
        "meshctl",
        &["mesh-credentials", "mesh-files", "mesh-api", "mesh-types", "mesh-lab", "mesh-volume"],
    ),
    ("mesh-cni", &["mesh-files", "mesh-api", "mesh-http", "mesh-types"]),
    ("mesh-lab", &["mesh-files", "mesh-types", "mesh-api", "mesh-http", "mesh-linux"]),
    ("mesh-history", &[]),
    // The demo builds these two, so they must not pull in the tests or the other benchmarks.
    ("mesh-harness", &["mesh-esp", "mesh-lab", "xtask"]),
    ("mesh-trust", &["mesh-ebpf-abi", "mesh-harness", "mesh-lab"]),
    // `xtask` installs what the other crates need to compile, so it cannot depend on them.
    ("xtask", &[]),
];
/// The test and benchmark crates, which may depend on any crate.
const FREE: &[&str] = &["mesh-tests", "mesh-bench", "mesh-fuzz", "mesh-features"];
/// Crates that run in simulations. They must not depend on an async runtime or on a crate that
/// wraps the kernel.
const SIMULATED: &[&str] = &[
    "mesh-net-types",
    "mesh-types",
    "mesh-control",
    "mesh-local",
    "mesh-dataplane",
    "mesh-esp",
    "mesh-paths",
    "mesh-gossip",
    "mesh-cipher",
    "mesh-ebpf-core",
    "mesh-diagnosis",
];
const FORBIDDEN_IN_SIMULATED: &[&str] = &["tokio", "rtnetlink", "nix", "aya", "hyper"];

fn root() -> PathBuf {
    fs::canonicalize(concat!(env!("CARGO_MANIFEST_DIR"), "/..")).unwrap()
}

/// Lists the repository's files that end in one of `suffixes`. Untracked files are included unless
/// git ignores them.
pub(crate) fn files(suffixes: &[&str]) -> Vec<PathBuf> {
    let listed = Command::new("git")
        .args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"])
        .current_dir(root())
        .output()
        .unwrap();
    assert!(listed.status.success(), "{}", String::from_utf8_lossy(&listed.stderr));
    let paths: Vec<_> = String::from_utf8(listed.stdout)
        .unwrap()
        .split('\0')
        .filter(|path| suffixes.iter().any(|suffix| path.ends_with(suffix)))
        .map(|path| root().join(path))
        .filter(|path| path.is_file())
        .collect();
    assert!(!paths.is_empty(), "no files end in {suffixes:?}: is this a git tree?");
    paths
}

pub(crate) fn relative_path(path: &Path) -> String {
    path.strip_prefix(root()).unwrap_or(path).display().to_string()
}

/// Maps each package of the workspace to its dependencies and its directory. Dev-dependencies are
/// left out.
fn packages() -> BTreeMap<String, (BTreeSet<String>, PathBuf)> {
    let output = xtask::cargo(&["metadata", "--no-deps", "--offline", "--format-version", "1"])
        .current_dir(root())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    let package = |package: &Value| {
        let dependencies = package["dependencies"].as_array().unwrap().iter();
        let names = dependencies
            .filter(|dependency| dependency["kind"] != "dev")
            .map(|dependency| dependency["name"].as_str().unwrap().to_owned())
            .collect();
        let manifest = Path::new(package["manifest_path"].as_str().unwrap());
        let directory = manifest.parent().unwrap().to_owned();
        (package["name"].as_str().unwrap().to_owned(), (names, directory))
    };
    metadata["packages"].as_array().unwrap().iter().map(package).collect()
}

#[test]
fn crates_depend_only_along_the_arrows() {
    let allowed: BTreeMap<_, _> = ARROWS.iter().copied().collect();
    let packages = packages();
    let mut wrong = Vec::new();
    for (name, (dependencies, _)) in &packages {
        if FREE.contains(&name.as_str()) {
            continue;
        }
        let Some(allowed) = allowed.get(name.as_str()) else {
            wrong.push(format!("{name} is new: say in ARROWS what it may depend on"));
            continue;
        };
        for dependency in dependencies.iter().filter(|d| packages.contains_key(*d)) {
            if !allowed.contains(&dependency.as_str()) {
                wrong.push(format!("{name} -> {dependency}"));
            }
        }
    }
    assert!(wrong.is_empty(), "arrows that are not allowed:\n{}", wrong.join("\n"));
}

/// Lists the packages that a build with these arguments of `cargo tree` compiles, with their
/// features.
fn built(arguments: &str) -> BTreeSet<String> {
    let output = xtask::cargo(&["tree", "--offline", "--prefix=none", "--format={p} [{f}]"])
        .args(arguments.split(' '))
        .current_dir(root())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let lines = String::from_utf8(output.stdout).unwrap();
    lines.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn builds_and_tests_share_what_they_compile() {
    let (products, tests) = (built("--workspace --edges=no-dev"), built("--workspace"));
    let apart: Vec<_> = products.difference(&tests).map(String::as_str).collect();
    assert!(
        apart.is_empty(),
        "tests ask for more features of these, so they and all that needs them are compiled once \
         for `cargo build` and once for `cargo test`; ask for the same in tests/features:\n{}",
        apart.join("\n")
    );
}

#[test]
fn a_plain_build_makes_only_the_product() {
    let product = built("--edges=no-dev");
    let is_tool = |line: &&String| {
        ["tests", "bench"].iter().any(|dir| line.contains(&*root().join(dir).to_string_lossy()))
            || line.rsplit_once('[').is_some_and(|(_, features)| features.contains("fuzz"))
    };
    assert_eq!(Vec::from_iter(product.iter().filter(is_tool)), [""; 0]);
    // The demo and the benchmarks must measure the product that users get.
    let measured = built("--edges=no-dev -pmeshd -pmeshctl -pmesh-cni -pmesh-bench -pmesh-trust");
    let changed = Vec::from_iter(product.difference(&measured));
    assert!(changed.is_empty(), "the benchmarks turn on more features of {changed:#?}");
}

#[test]
fn simulated_crates_do_no_io() {
    let packages = packages();
    let mut wrong = Vec::new();
    for name in SIMULATED {
        for dependency in &packages[*name].0 {
            if FORBIDDEN_IN_SIMULATED.contains(&dependency.as_str()) {
                wrong.push(format!("{name} -> {dependency}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:?}");
}

#[test]
fn every_crate_is_a_member() {
    let members: BTreeSet<_> = packages().into_values().map(|(_, directory)| directory).collect();
    // The BPF programs and the test of bollard have workspaces of their own.
    let excluded = ["", "ebpf", "ebpf/prog", "tests/clients/bollard"].map(|it| root().join(it));
    for manifest in files(&["Cargo.toml"]) {
        let directory = manifest.parent().unwrap();
        if !excluded.iter().any(|other| other == directory) {
            assert!(
                members.contains(directory),
                "{} is not in the workspace",
                relative_path(&manifest)
            );
        }
    }
}

#[test]
fn every_member_is_explained_and_inherits_the_lints() {
    let manifest = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    for (name, (_, directory)) in packages() {
        let path = format!("\"{}\",", relative_path(&directory));
        let line = manifest.lines().find(|line| line.trim_start().starts_with(&path));
        let line = line.unwrap_or_else(|| panic!("{name}: no line for {path} in Cargo.toml"));
        assert!(line.contains('#'), "{name}: say in Cargo.toml why it is a crate of its own");
        let own = fs::read_to_string(directory.join("Cargo.toml")).unwrap();
        assert!(own.contains("[lints]\nworkspace = true"), "{name} does not inherit the lints");
    }
}

/// Whether a line is exempt from the column limit. A string, a URL or a table row cannot always be
/// broken.
fn may_be_long(line: &str) -> bool {
    let table = line.trim_start().starts_with("//! |") || line.trim_start().starts_with("/// |");
    table || line.contains('"') || line.contains("://") || line.contains("r#")
}

#[test]
fn lines_and_files_are_short_enough() {
    let mut wrong = Vec::new();
    for path in files(&[".rs"]) {
        let text = fs::read_to_string(&path).unwrap();
        let lines = text.lines().count();
        if lines > LINES_MAX {
            wrong.push(format!("{}: {lines} lines", relative_path(&path)));
        }
        for (number, line) in text.lines().enumerate() {
            let columns = line.chars().count();
            if columns > COLUMNS_MAX && !may_be_long(line) {
                wrong.push(format!("{}:{}: {columns} columns", relative_path(&path), number + 1));
            }
        }
    }
    assert!(
        wrong.is_empty(),
        "over {COLUMNS_MAX} columns or {LINES_MAX} lines:\n{}",
        wrong.join("\n")
    );
}

#[test]
fn every_todo_has_an_owner() {
    let mut wrong = Vec::new();
    // Each word is split in two, so that this check does not flag its own source.
    let marks = [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X")];
    for path in files(&[".rs", ".toml", ".sh"]) {
        for (number, line) in fs::read_to_string(&path).unwrap().lines().enumerate() {
            for mark in marks {
                let owned = line.contains(&format!("{mark}("));
                if line.split(|c: char| !c.is_alphanumeric()).any(|word| word == mark) && !owned {
                    wrong.push(format!("{}:{}: {}", relative_path(&path), number + 1, line.trim()));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "write {}(owner):\n{}", marks[0], wrong.join("\n"));
}

#[test]
fn no_file_has_a_machine_specific_path() {
    let words = [concat!("/wo", "rk/"), concat!("/tmp/", "setup"), concat!("/ro", "ot/.")];
    let mut wrong = Vec::new();
    for path in files(&[".rs", ".toml", ".md", ".sh", ".ci/run", ".json"]) {
        for (number, line) in fs::read_to_string(&path).unwrap().lines().enumerate() {
            if words.iter().any(|word| line.contains(word)) {
                wrong.push(format!("{}:{}: {}", relative_path(&path), number + 1, line.trim()));
            }
        }
    }
    assert!(wrong.is_empty(), "paths of one machine:\n{}", wrong.join("\n"));
}

#[test]
fn every_module_has_a_header() {
    let mut wrong = Vec::new();
    for path in files(&[".rs"]) {
        let text = fs::read_to_string(&path).unwrap();
        if !text.trim_start().starts_with("//!") {
            wrong.push(relative_path(&path));
        }
    }
    assert!(wrong.is_empty(), "these begin without `//!`:\n{}", wrong.join("\n"));
}

#[test]
fn the_licence_and_the_readme_are_there() {
    let read = |name: &str| fs::read_to_string(root().join(name)).unwrap();
    assert!(read("LICENSE").contains("Apache License"));
    for command in ["cargo xtask demo", "cargo xtask test"] {
        assert!(read("README.md").contains(command), "README.md lacks {command}");
    }
    assert!(read(".ci/run").contains("cargo xtask test"), ".ci/run is not the README's command");
}

/// The field names that log lines may use. Each concept has one name, so that one search finds
/// every line about it. For example, `node` is a node's id, `number` a node's or voter's number,
/// `address` a peer's address, and `route` its request. `state` and `reason` say what happened and
/// why.
const LOG_FIELDS: &[&str] = &[
    "address", "at", "cluster", "details", "dropped", "epoch", "error", "event", "group", "healed",
    "image", "kind", "left_out", "log", "lost", "most", "network", "node", "number", "numbers",
    "object", "objects", "path", "payload", "peer", "place", "reason", "result", "role", "route",
    "service", "socket", "state", "status", "step", "suite", "task", "term", "token_id", "uid",
    "user", "version",
];

/// Returns the field names of every logging call in a source text.
fn log_fields(text: &str) -> Vec<String> {
    let mut fields = Vec::new();
    for level in ["error", "warn", "info", "debug"] {
        let macro_call = format!("tracing::{level}!(");
        for (at, _) in text.match_indices(&macro_call) {
            // A logging macro's fields come before its message, so stop at the first argument that
            // is a string literal.
            let arguments = &text[at + macro_call.len()..];
            let (mut depth, mut argument) = (0, String::new());
            for c in arguments.chars() {
                match c {
                    '(' | '[' | '{' => depth += 1,
                    ')' | ']' | '}' => depth -= 1,
                    _ => {}
                }
                let ends = depth < 0 || (depth == 0 && c == ',');
                if !ends {
                    argument.push(c);
                    continue;
                }
                let name = argument.trim().trim_start_matches(['%', '?']);
                if name.starts_with('"') || name.is_empty() {
                    break;
                }
                if !name.starts_with("target:") {
                    fields.push(name.split(['=', ' ']).next().unwrap_or_default().to_owned());
                }
                if depth < 0 {
                    break;
                }
                argument.clear();
            }
        }
    }
    fields
}

#[test]
fn log_lines_have_one_word_per_thing() {
    let call = "tracing::warn!(%task, error = %f(a, \"b\"), ?number, \"said, {x}\")";
    assert_eq!(log_fields(call), ["task", "error", "number"]);
    let mut wrong = Vec::new();
    for path in
        files(&[".rs"]).into_iter().filter(|path| !relative_path(path).starts_with("tests/"))
    {
        let fields = log_fields(&fs::read_to_string(&path).unwrap());
        let unknown = fields.into_iter().filter(|field| !LOG_FIELDS.contains(&field.as_str()));
        wrong.extend(unknown.map(|field| format!("{}: `{field}`", relative_path(&path))));
    }
    assert!(wrong.is_empty(), "fields of log lines that are not listed:\n{}", wrong.join("\n"));
}

#[test]
fn the_architecture_maps_only_files_that_exist() {
    let page = fs::read_to_string(root().join("ARCHITECTURE.md")).unwrap();
    let map = page.split("\n## ").find(|section| section.starts_with("Where to find it")).unwrap();
    let mut paths = Vec::new();
    for row in map.lines().filter(|line| line.starts_with("| `")) {
        let mut quoted = row.split('`').skip(1).step_by(2);
        let directory = Path::new(quoted.next().unwrap());
        paths.extend(quoted.map(|file| directory.join(file)));
    }
    assert!(!paths.is_empty(), "the map has no rows");
    paths.retain(|path| !root().join(path).exists());
    assert!(paths.is_empty(), "ARCHITECTURE.md names files that do not exist: {paths:?}");
}
