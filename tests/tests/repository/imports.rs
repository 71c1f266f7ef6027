//! Checks the direction of imports inside a crate: the order of the daemon's groups, and the size
//! of circles of files.
//!
//! A file imports another if it names an item that the other defines, in a `use` tree or in an
//! inline path, directly or through re-exports. Declaring a module is not an import, and neither is
//! re-exporting an item that the file does not use. Names that a glob re-exports are not followed.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use crate::tidy::{files, relative_path};

/// The groups below `meshd::node`, lowest first. A group imports only from those before it. The
/// files directly in `node` stand above them all.
const GROUPS: &[&str] = &["base", "network", "manager", "workloads", "diagnosis", "membership"];
/// The modules of `node` that are in no group. They are the `Node` and what it serves.
const ABOVE_GROUPS: &[&str] = &[
    "api",
    "force_new",
    "remote_api",
    "resume",
    "scrape",
    "shutdown",
    "simulated",
    "state",
    "task_api",
    "tests",
    "unlock",
    "zone",
];
/// The most files that may import one another in a circle.
const CIRCLE_MAX: usize = 5;
const DAEMON: &str = "control/meshd";

/// A path from the crate's root, such as `["node", "state"]`.
type Module = Vec<String>;
/// Maps the module of each file to the modules of the files that it imports.
type Imports = BTreeMap<Module, BTreeSet<Module>>;

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Returns the length of the comment, string or character at the start of `text`, if there is one.
fn comment_or_literal(text: &str) -> Option<usize> {
    let through = |from: usize, end: &str| {
        Some(text[from..].find(end).map_or(text.len(), |at| from + at + end.len()))
    };
    if text.starts_with("//") {
        return through(2, "\n");
    }
    if text.starts_with("/*") {
        return through(2, "*/");
    }
    if let Some(raw) = ["r", "br", "cr"].iter().find_map(|prefix| text.strip_prefix(prefix)) {
        let quoted = raw.trim_start_matches('#');
        let end = format!("\"{}", &raw[..raw.len() - quoted.len()]);
        return through(text.len() - quoted.strip_prefix('"')?.len(), &end);
    }
    let mut chars = text.char_indices();
    let (_, quote) = chars.next().filter(|(_, c)| ['"', '\''].contains(c))?;
    let is_lifetime = || !text.starts_with("'\\") && text.chars().nth(2) != Some('\'');
    if quote == '\'' && is_lifetime() {
        return None;
    }
    while let Some((at, c)) = chars.next() {
        if c == quote {
            return Some(at + 1);
        }
        if c == '\\' {
            chars.next();
        }
    }
    None
}

/// Splits source into words, `::` and single characters, without comments and literals.
fn tokens(mut text: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    while let Some(first) = text.chars().next() {
        if let Some(length) = comment_or_literal(text) {
            text = &text[length..];
            continue;
        }
        let length = match first {
            ':' if text.starts_with("::") => 2,
            _ if is_word(first) => text.find(|c| !is_word(c)).unwrap_or(text.len()),
            _ => first.len_utf8(),
        };
        let (token, rest) = text.split_at(length);
        tokens.extend((!first.is_whitespace()).then_some(token));
        text = rest;
    }
    tokens
}

/// Reads a path or a `use` tree from the start of `rest`, and returns each path in it.
fn read_tree<'a>(rest: &mut &[&'a str], mut path: Vec<&'a str>) -> Vec<Vec<&'a str>> {
    if rest.first() == Some(&"{") {
        let mut paths = Vec::new();
        while let ["{" | ",", tail @ ..] = *rest {
            *rest = tail;
            if rest.first() != Some(&"}") {
                paths.extend(read_tree(rest, path.clone()));
            }
        }
        rest.split_off_first();
        return paths;
    }
    path.extend(rest.split_off_first());
    match *rest {
        ["::", tail @ ..] => {
            *rest = tail;
            return read_tree(rest, path);
        }
        ["as", _, tail @ ..] => *rest = tail,
        _ => {}
    }
    vec![path]
}

/// The paths in a file, each from the crate's root. A path into another crate comes out as one
/// below the file's module, where no file has it.
#[derive(Default)]
struct Paths {
    /// What the file needs itself.
    used: Vec<Module>,
    /// What its `use` trees bring into scope, and other files may import from there.
    in_scope: Vec<Module>,
}

fn named_paths(module: &Module, source: &str) -> Paths {
    let tokens = tokens(source);
    let (mut rest, mut paths) = (&tokens[..], Paths::default());
    // A new name is not followed, so the file that gives it counts as a user of the item.
    let is_used = |name: &str| {
        let mentions =
            tokens.windows(3).filter(|it| it[1] == name && !["mod", "."].contains(&it[0]));
        name != "*" && mentions.enumerate().any(|(nth, it)| nth > 0 || it[2] == "as")
    };
    // For each open brace, the name of the inline module that it begins.
    let mut braces: Vec<Option<&str>> = Vec::new();
    while let [first, tail @ ..] = rest {
        let is_path = first.starts_with(is_word) && tail.first() == Some(&"::");
        if *first == "use" || is_path {
            let before = &tokens[..tokens.len() - rest.len()];
            let is_reexport = !is_path && matches!(before, [.., "pub" | ")"]);
            rest = if is_path { rest } else { tail };
            for path in read_tree(&mut rest, Vec::new()) {
                let inline = braces.iter().flatten().map(|name| (*name).to_owned());
                let path = resolve(module.iter().cloned().chain(inline).collect(), &path);
                if !is_reexport || path.last().is_some_and(|name| is_used(name)) {
                    paths.used.push(path.clone());
                }
                paths.in_scope.extend((!is_path && braces.is_empty()).then_some(path));
            }
            continue;
        }
        rest = match (*first, tail) {
            ("pub", ["(", "in", ..]) => &tail[tail.iter().position(|it| *it == ")").unwrap()..],
            ("mod", [name, "{", tail @ ..]) => {
                braces.push(Some(name));
                tail
            }
            ("{", _) => {
                braces.push(None);
                tail
            }
            ("}", _) => {
                braces.pop();
                tail
            }
            _ => tail,
        };
    }
    paths
}

fn resolve(mut scope: Module, path: &[&str]) -> Module {
    for segment in path {
        match *segment {
            "crate" => scope.clear(),
            "super" => drop(scope.pop()),
            "self" => {}
            name => scope.push(name.to_owned()),
        }
    }
    scope
}

/// Returns the file that defines the item at `path`.
fn definition<'a>(files: &'a BTreeMap<Module, Paths>, path: &[String]) -> Option<&'a Module> {
    let file_of = |path: &[String]| {
        (0..=path.len()).rev().find_map(|length| files.get_key_value(&path[..length]))
    };
    let (mut path, mut visited) = (path.to_vec(), BTreeSet::new());
    loop {
        let (file, paths) = file_of(&path)?;
        let [name, below @ ..] = &path[file.len()..] else { return Some(file) };
        match paths.in_scope.iter().find(|source| source.last() == Some(name)) {
            // A function and a module may have the same name, and so seem to lead to each other.
            Some(source) if visited.insert(file) => path = [source, below].concat(),
            _ => return Some(file),
        }
    }
}

/// Finds the imports among `sources`, which maps each file's module to its text.
fn imports(sources: &BTreeMap<Module, String>) -> Imports {
    let files = sources.iter().map(|(module, text)| (module.clone(), named_paths(module, text)));
    let files: BTreeMap<_, _> = files.collect();
    let of_file = |(module, paths): (&Module, &Paths)| {
        let imported = paths.used.iter().filter_map(|path| definition(&files, path));
        (module.clone(), imported.filter(|other| *other != module).cloned().collect())
    };
    files.iter().map(of_file).collect()
}

/// Maps each crate's directory to the text of its modules.
fn crates() -> BTreeMap<String, BTreeMap<Module, String>> {
    let mut crates: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
    for path in files(&[".rs"]) {
        let name = relative_path(&path);
        let Some((directory, name)) = name.split_once("/src/") else { continue };
        let source = fs::read_to_string(&path).unwrap();
        // A `main.rs` without modules only calls the library beside it.
        if name == "main.rs" && !source.contains("\nmod ") {
            continue;
        }
        let parts = name.trim_end_matches(".rs").split('/');
        let module = parts.filter(|part| !["lib", "main", "mod"].contains(part)).map(str::to_owned);
        let sources = crates.entry(directory.to_owned()).or_default();
        let text: &mut String = sources.entry(module.collect()).or_default();
        text.push_str(&source);
    }
    crates
}

/// Returns the sets of files in which each imports every other, directly or not.
fn circles(imports: &Imports) -> BTreeSet<Vec<String>> {
    let reach = |start| {
        let (mut reached, mut queue) = (BTreeSet::from([start]), vec![start]);
        while let Some(module) = queue.pop() {
            queue.extend(imports[module].iter().filter(|next| reached.insert(*next)));
        }
        (start, reached)
    };
    let reached: BTreeMap<&Module, _> = imports.keys().map(reach).collect();
    let circle = |module: &Module| -> Vec<String> {
        let mutual = reached[module].iter().filter(|other| reached[**other].contains(module));
        mutual.map(|other| other.join("::")).collect()
    };
    imports.keys().map(circle).filter(|circle| circle.len() > 1).collect()
}

/// Returns the height of a module in `node`, or `None` for a module outside it.
fn layer(module: &Module) -> Option<usize> {
    let name = match &module[..] {
        // `daemon` starts the `Node`, and so stands as high.
        [top] if top == "node" || top == "daemon" => return Some(GROUPS.len()),
        [node, name, ..] if node == "node" => name.as_str(),
        _ => return None,
    };
    let group = GROUPS.iter().position(|group| *group == name);
    assert!(group.is_some() || ABOVE_GROUPS.contains(&name), "put node::{name} in a group");
    group.or(Some(GROUPS.len()))
}

#[test]
fn the_daemons_groups_import_only_downward() {
    let imports = imports(&crates()[DAEMON]);
    for name in GROUPS.iter().chain(ABOVE_GROUPS) {
        let module = vec!["node".to_owned(), (*name).to_owned()];
        assert!(imports.contains_key(&module), "node::{name} does not exist");
    }
    let mut upward = Vec::new();
    for (module, imported) in &imports {
        // The daemon's other modules are used by all groups, so they may not pass on a higher one.
        // `dns_process` needs the records.
        let own = layer(module).or(GROUPS.iter().position(|group| *group == "network"));
        let higher = imported.iter().filter(|other| layer(other) > own);
        upward.extend(higher.map(|other| format!("{} -> {}", module.join("::"), other.join("::"))));
    }
    assert!(
        upward.is_empty(),
        "these imports run against the order {GROUPS:?}. Move the item down, or pass it in:\n{}",
        upward.join("\n")
    );
}

#[test]
fn circles_of_imports_are_small() {
    let mut large = Vec::new();
    for (directory, mut sources) in crates() {
        // A unit test may build its subject with anything in the crate.
        for text in sources.values_mut() {
            text.truncate(text.find("mod tests {").unwrap_or(text.len()));
        }
        let circles = circles(&imports(&sources));
        let circles = circles.iter().filter(|circle| circle.len() > CIRCLE_MAX);
        large.extend(circles.map(|circle| format!("{directory}: {}", circle.join(", "))));
    }
    assert!(
        large.is_empty(),
        "more than {CIRCLE_MAX} files import one another. Move what they share into a file of its \
         own:\n{}",
        large.join("\n")
    );
}

/// Builds a crate in which `a::b` has the text `source`, and `c::d` imports `a::b`.
fn example(source: &str) -> Imports {
    let files = [
        ("a", ""),
        ("a/b", source),
        ("a/b/e", ""),
        ("c", "pub use d::Z;"),
        ("c/d", "crate::a::b::B"),
    ];
    let module = |name: &str| name.split('/').map(str::to_owned).collect();
    imports(&files.map(|(name, text)| (module(name), text.to_owned())).into())
}

#[test]
fn each_form_of_import_is_found() {
    for (source, expected) in [
        ("use crate::c::d::X;", "c::d"),
        ("use crate::c::Z;", "c::d"),
        ("use crate::c; fn f(_: c::Z) {}", "c c::d"),
        ("pub use e::X; pub(crate) use super::Y; pub use crate::c::*;", ""),
        ("pub use e::X; pub use super::Y as W; fn f(_: X) {}", "a a::b::e"),
        ("use crate::{c::{self as x, d::{X, Y},}, a::*};", "a c c::d"),
        ("use {super::X, self::e::Y};", "a a::b::e"),
        ("fn f<'a>(_: &'a u8) { super::super::c::f::<crate::c::d::X>(e::X) }", "a::b::e c c::d"),
        ("mod tests { use super::*; fn f() { '}'; } use super::e; } use super::X;", "a a::b::e"),
        ("mod tests { use super::super::X; }", "a"),
        ("mod e; pub(in crate::a) fn f() { other::e::f() } // crate::c", ""),
        (r##"/* crate::c */ "\" crate::c"; r#"" crate::c"#; '"'; '\''; e::X"##, "a::b::e"),
    ] {
        let imports = example(source);
        let imported = &imports[&vec!["a".to_owned(), "b".to_owned()]];
        let found: Vec<_> = imported.iter().map(|module| module.join("::")).collect();
        assert_eq!(found.join(" "), expected, "{source}");
    }
}

#[test]
fn a_circle_has_only_the_files_that_import_each_other() {
    assert_eq!(circles(&example("use crate::c::X;")), BTreeSet::new());
    let circle = vec!["a::b".to_owned(), "c::d".to_owned()];
    assert_eq!(circles(&example("use crate::c::{X, d};")), BTreeSet::from([circle]));
}
