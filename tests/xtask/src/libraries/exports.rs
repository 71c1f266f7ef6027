//! Finds the exports that a release had, and that the working tree lacks.
//!
//! It reads the sources, because `cargo semver-checks` builds each crate and its dependencies
//! twice. That works since rustfmt gives each declaration a line, and the lint `unreachable_pub`
//! allows `pub` only on exports. Only names are compared.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use crate::shell::output;

/// What may stand between `pub` and a name.
const KEYWORDS: [&str; 10] =
    ["async", "const", "enum", "fn", "mod", "static", "struct", "trait", "type", "unsafe"];

/// The exports of each library, by its package's name.
type Libraries = BTreeMap<String, Exports>;

#[derive(Default)]
struct Exports {
    items: BTreeSet<String>,
    /// Fields, variants and methods, each after the name of its type.
    members: BTreeSet<(String, String)>,
    /// The words in `pub use` declarations.
    aliases: BTreeSet<String>,
    /// The libraries that those declarations name.
    sources: BTreeSet<String>,
    /// The words in macros and their calls, which may declare anything.
    in_macros: BTreeSet<String>,
}

/// Describes each export that was removed after `commit`.
pub(super) fn removed_since(commit: &str) -> Result<Vec<String>> {
    Ok(removed(&read(commit)?, &read("--untracked")?))
}

/// Reads the product's libraries. `tree` tells `git grep` where to look.
fn read(tree: &str) -> Result<Libraries> {
    let paths = ["--", "*/Cargo.toml", "*/src/*.rs", ":!tests", ":!bench"];
    let grep = ["grep", "--null", "--no-line-number", "--no-color", "-e", "", tree];
    let found = output("git", &[&grep[..], &paths].concat())?;

    let mut files: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (path, line) in found.lines().filter_map(|line| line.split_once('\0')) {
        files.entry(path).or_default().push(line);
    }

    let mut libraries = Libraries::new();
    for (path, lines) in &files {
        let Some((directory, _)) = path.split_once("/src/") else { continue };
        let file = |name: &str| files.get(format!("{directory}/{name}").as_str());
        let mut manifest = file("Cargo.toml").into_iter().flatten();

        if let Some(name) = manifest.find_map(|line| line.strip_prefix("name = "))
            && file("src/lib.rs").is_some()
        {
            libraries.entry(name.trim_matches('"').to_owned()).or_default().add_file(lines);
        }
    }
    Ok(libraries)
}

fn removed(old: &Libraries, new: &Libraries) -> Vec<String> {
    let mut removed = Vec::new();
    for (library, before) in old {
        let Some(now) = new.get(library) else {
            removed.push(format!("{library}: the whole crate"));
            continue;
        };
        // An alias of a module or a type brings along all that is in it.
        let mut reached = vec![now];
        reached.extend(now.sources.iter().filter_map(|source| new.get(source)));

        for item in before.items.difference(&now.aliases) {
            if !reached.iter().any(|exports| exports.items.contains(item)) {
                removed.push(format!("{library}: {item}"));
            }
        }
        for member @ (owner, name) in &before.members {
            let is_generated = now.in_macros.contains(owner) && now.in_macros.contains(name);
            if !is_generated && !reached.iter().any(|exports| exports.members.contains(member)) {
                removed.push(format!("{library}: {owner}::{name}"));
            }
        }
    }
    removed
}

impl Exports {
    fn add_file(&mut self, lines: &[&str]) {
        // This is the last unindented line, which opens the block of the indented ones.
        let mut block = "";

        for &line in lines {
            if line.starts_with(char::is_alphabetic) && line != "where" {
                block = line;
            } else if line.trim_start().starts_with(['/', '#']) {
                continue;
            }

            if let Some(path) = block.strip_prefix("pub use ") {
                self.aliases.extend(words(line).map(str::to_owned));
                self.sources.extend(words(path).next().map(|source| source.replace('_', "-")));
            } else if block.split(' ').next().is_some_and(|word| word.ends_with('!')) {
                self.in_macros.extend(words(line).map(str::to_owned));
            } else if let Some(item) = line.strip_prefix("pub ").and_then(declared) {
                self.items.insert(item.to_owned());
            } else if let Some((owner, name)) = owner(block).zip(member(block, line)) {
                self.members.insert((owner.to_owned(), name.to_owned()));
            }
        }
    }
}

/// The type or module whose block this line opens.
fn owner(block: &str) -> Option<&str> {
    match block.strip_prefix("impl") {
        Some(generic) if generic.starts_with('<') => declared(generic.split_once("> ")?.1),
        Some(plain) => declared(plain),
        None => declared(block.strip_prefix("pub ")?),
    }
}

/// The public member that a line of this block declares.
fn member<'a>(block: &str, line: &'a str) -> Option<&'a str> {
    let line = line.strip_prefix("    ")?;
    let is_all_public = block.starts_with("pub enum ") || block.starts_with("pub trait ");

    if is_all_public && line.starts_with(char::is_alphabetic) && line != "where" {
        return declared(line);
    }
    declared(line.strip_prefix("pub ")?)
}

fn declared(text: &str) -> Option<&str> {
    words(text).find(|word| !KEYWORDS.contains(word))
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    const RELEASED: &str = "pub const fn open() {}\n\
        pub struct Ring<T> {\n    pub size: T,\n    hidden: u8,\n}\n\
        impl<T> Ring<T> {\n    pub async fn turn() {}\n}\n\
        pub enum Side {\n    /// Port.\n    Left,\n}";

    fn removed_in(now: &[(&str, &str)]) -> Vec<String> {
        let library = |&(name, text): &(&str, &str)| {
            let mut exports = Exports::default();
            exports.add_file(&Vec::from_iter(text.lines()));
            (name.to_owned(), exports)
        };
        removed(&[library(&("old", RELEASED))].into(), &now.iter().map(library).collect())
    }

    #[test]
    fn removed_items_and_members_are_named() {
        let now = "pub(crate) fn open() {}\npub struct Ring;\npub enum Side {}";
        let expected = ["old: open", "old: Ring::size", "old: Ring::turn", "old: Side::Left"];

        assert_eq!(removed_in(&[("old", now)]), expected);
        assert_eq!(removed_in(&[]), ["old: the whole crate"]);
    }

    #[test]
    fn a_macro_may_declare_a_member() {
        let now = RELEASED.replace("pub enum Side {", "pub use sides::Side;\ntable! { Side:");
        assert!(removed_in(&[("old", &now)]).is_empty());
    }

    #[test]
    fn a_move_to_another_crate_needs_an_alias() {
        assert!(removed_in(&[("old", "pub use new_home::*;"), ("new-home", RELEASED)]).is_empty());
        assert_eq!(removed_in(&[("old", ""), ("new-home", RELEASED)]).len(), 6);
    }
}
