//! Checks `tests/surface.txt`, which lists the Docker CLI's commands and flags, against the
//! `--help` output of the real `docker`. A test in meshctl checks that meshctl follows the same
//! list.

use std::{
    collections::{BTreeMap, BTreeSet},
    process::Command,
};

/// Flags that exist only in a newer `docker` than the one installed for the tests.
const LATER: &[&str] = &["--memory-swap=", "--memory-swappiness="];

/// Parses `surface.txt` into a map from each `docker` command to its flags. A flag has the form `-s
/// --name`, followed by `=` if it takes a value.
fn table() -> BTreeMap<String, BTreeSet<String>> {
    let text = include_str!("../../surface.txt");
    let mut verbs: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let mut last = String::new();
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(flag) = line.strip_prefix("  ") {
            let names: Vec<_> =
                flag.split_whitespace().skip(1).take_while(|word| word.starts_with('-')).collect();
            verbs.get_mut(&last).unwrap().insert(names.join(" "));
        } else {
            last = line.split(": ").next().unwrap().to_owned();
            verbs.insert(last.clone(), BTreeSet::new());
        }
    }
    verbs
}

/// A verb as `docker … --help` describes it.
struct Verb {
    /// All its names, such as `container ls` and `ps`, if it has more than one.
    names: Vec<String>,
    flags: BTreeSet<String>,
}

/// Returns all `docker` subcommands below `words`, by parsing `--help` recursively.
fn verbs(words: &[&str]) -> BTreeMap<String, Verb> {
    // Point `docker` at a socket and a config directory that do not exist. It then hides no
    // commands based on the daemon's features, and loads none of the user's plugins.
    let nowhere = concat!(env!("CARGO_TARGET_TMPDIR"), "/no-docker");
    let output = Command::new("docker")
        .args(words)
        .arg("--help")
        .env("DOCKER_HOST", format!("unix://{nowhere}"))
        .env("DOCKER_CONFIG", nowhere)
        .env_remove("DOCKER_CONTEXT")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let commands = under(&text, "Commands:").filter_map(|line| line.split_whitespace().next());
    // Plugins' commands are marked with an asterisk.
    let commands: Vec<&str> = commands.filter(|name| !name.ends_with('*')).collect();
    if commands.is_empty() {
        let names = under(&text, "Aliases:").flat_map(|line| line.split(", "));
        let names = names.filter_map(|name| name.trim().strip_prefix("docker "));
        let verb = Verb {
            names: names.map(str::to_owned).collect(),
            flags: under(&text, "Options:").filter_map(flag).collect(),
        };
        return [(words.join(" "), verb)].into();
    }
    commands.iter().flat_map(|command| verbs(&[words, &[*command]].concat())).collect()
}

/// Returns the lines under every heading that ends with `heading`.
fn under<'a>(text: &'a str, heading: &'a str) -> impl Iterator<Item = &'a str> {
    let parts = text.split("\n\n").map(|part| part.trim_start_matches('\n'));
    let parts = parts.filter(move |part| part.lines().next().is_some_and(|l| l.ends_with(heading)));
    parts.flat_map(|part| part.lines().skip(1))
}

/// Turns `-f, --filter filter   Filter output` into `-f --filter=`. Returns `None` for a line that
/// continues a description.
fn flag(line: &str) -> Option<String> {
    let signature = line.trim_start();
    // A flag's line starts with `-s, --name` or `    --name`, so it is indented by six at most.
    if line.len() - signature.len() > 6 || !signature.starts_with('-') {
        return None;
    }
    let signature = signature.split("  ").next()?;
    let mut words = signature.split_whitespace().map(|word| word.trim_end_matches(','));
    let mut names = Vec::new();
    let mut value = "";
    for word in &mut words {
        if word.starts_with('-') {
            names.push(word);
        } else {
            value = "=";
        }
    }
    Some(format!("{}{value}", names.join(" ")))
}

#[test]
fn help_is_read_as_it_is_meant() {
    assert_eq!(flag("  -f, --filter filter   Filter").unwrap(), "-f --filter=");
    assert_eq!(flag("      --no-trunc        Do not").unwrap(), "--no-trunc");
    assert_eq!(flag("                        of output"), None);
    assert_eq!(flag("                        --replicas)"), None);
}

#[test]
fn the_table_has_every_verb_and_flag_of_docker() {
    let table = table();
    let mut wrong = Vec::new();
    let docker = verbs(&[]);
    for (verb, Verb { names, .. }) in &docker {
        if !table.contains_key(verb) && !names.iter().any(|name| table.contains_key(name)) {
            wrong.push(format!("{verb} is missing"));
        }
    }
    for (verb, flags) in &table {
        let Some(Verb { flags: docker_flags, .. }) = docker.get(verb) else {
            wrong.push(format!("{verb} is not in docker"));
            continue;
        };
        for missing in docker_flags.difference(flags) {
            wrong.push(format!("{verb} {missing} is missing"));
        }
        for more in flags.difference(docker_flags).filter(|flag| !LATER.contains(&flag.as_str())) {
            wrong.push(format!("{verb} {more} is not in docker"));
        }
    }
    assert!(wrong.is_empty(), "tests/surface.txt against `docker --help`:\n{}", wrong.join("\n"));
}
