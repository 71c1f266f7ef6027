//! Holds the table of the stock CLI's verbs and flags, `tests/surface.txt`, against what `docker`
//! itself says it has. That meshctl does what the table says is meshctl's own test.
#![expect(clippy::unwrap_used, reason = "a test")]

use std::{
    collections::{BTreeMap, BTreeSet},
    process::Command,
};

/// Flags of a later `docker` than that which is installed for the tests.
const LATER: &[&str] = &["--memory-swap=", "--memory-swappiness="];

/// The table: verb to its flags, `-s --name=` each.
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

/// A verb, as `docker … --help` tells of it.
struct Verb {
    /// All of its names, `container ls` and `ps`, if there is more than one.
    names: Vec<String>,
    flags: BTreeSet<String>,
}

/// All verbs that begin with these words.
fn verbs(words: &[&str]) -> BTreeMap<String, Verb> {
    // Without a daemon nothing is hidden, and without a directory of settings there are no plugins.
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
    // Those of plugins have a star.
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

/// The lines under headings that end like this.
fn under<'a>(text: &'a str, heading: &'a str) -> impl Iterator<Item = &'a str> {
    let parts = text.split("\n\n").map(|part| part.trim_start_matches('\n'));
    let parts = parts.filter(move |part| part.lines().next().is_some_and(|l| l.ends_with(heading)));
    parts.flat_map(|part| part.lines().skip(1))
}

/// `-f, --filter filter   Filter output` as `-f --filter=`; nothing for a text's second line.
fn flag(line: &str) -> Option<String> {
    let signature = line.trim_start();
    // `-s, --name` or `    --name`.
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
    if Command::new("docker").arg("--version").output().is_err() {
        eprintln!("docker is not installed: the table is not held against it");
        return;
    }
    let table = table();
    let mut wrong = Vec::new();
    let docker = verbs(&[]);
    for (verb, Verb { names, .. }) in &docker {
        if !table.contains_key(verb) && !names.iter().any(|name| table.contains_key(name)) {
            wrong.push(format!("{verb} is missing"));
        }
    }
    for (verb, flags) in &table {
        let Some(Verb { flags: theirs, .. }) = docker.get(verb) else {
            wrong.push(format!("{verb} is not in docker"));
            continue;
        };
        for missing in theirs.difference(flags) {
            wrong.push(format!("{verb} {missing} is missing"));
        }
        for more in flags.difference(theirs).filter(|flag| !LATER.contains(&flag.as_str())) {
            wrong.push(format!("{verb} {more} is not in docker"));
        }
    }
    assert!(wrong.is_empty(), "tests/surface.txt against `docker --help`:\n{}", wrong.join("\n"));
}
