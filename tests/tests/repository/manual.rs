//! Checks the manual without a cluster: its commands parse, its links resolve, the Debian package
//! contains the link targets, and every page and command that a message names exists.

use std::{fs, path::Path};

use clap::{
    Parser as _,
    error::{ContextKind, ErrorKind},
};
use mesh_tests::manual::{Page, files, pages, root, script::Script, shell};

/// Where the package installs the manual. Error messages refer to a page by its full path in this
/// directory.
const INSTALLED: &str = "/usr/share/doc/mesh/";

/// The subcommands that have the same verbs and flags in `docker` and `meshctl`.
const SHARED: &[&str] = &["service", "stack", "swarm", "node", "network", "secret", "volume"];

/// How much of a command is written out.
#[derive(Clone, Copy, PartialEq)]
enum Written {
    /// The whole command, as in a code block.
    Whole,
    /// Only the start of the command, as prose might mention it: `meshctl service ps`.
    Partly,
}

/// Returns the error with which `meshctl`, `meshd` or `docker` would reject these words, if any.
fn refusal(words: &[String], written: Written) -> Option<clap::Error> {
    let shared = words.get(1).is_some_and(|noun| SHARED.contains(&noun.as_str()));
    let error = match words[0].as_str() {
        "meshd" => meshd::cli::Cli::try_parse_from(words).err()?,
        "meshctl" => meshctl::parse_only(words).err()?,
        // Check `docker` commands only in code blocks, because prose also names Docker features
        // that mesh lacks.
        "docker" if shared && written == Written::Whole => meshctl::parse_only(words).err()?,
        _ => return None,
    };
    let context = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    let value = context(ContextKind::InvalidValue);
    let partly = written == Written::Partly;
    let fine = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => true,
        ErrorKind::InvalidValue | ErrorKind::ValueValidation => {
            shell::is_placeholder(&value) || (partly && value.is_empty())
        }
        ErrorKind::InvalidSubcommand => {
            shell::is_placeholder(&context(ContextKind::InvalidSubcommand))
        }
        ErrorKind::UnknownArgument => context(ContextKind::InvalidArg).contains('…'),
        ErrorKind::MissingRequiredArgument
        | ErrorKind::MissingSubcommand
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => partly,
        _ => false,
    };
    (!fine).then_some(error)
}

/// Lists the errors in a command.
fn mistakes(text: &str, written: Written) -> Vec<String> {
    let text = match written {
        Written::Whole => text.to_owned(),
        // Brackets mark optional arguments.
        Written::Partly => text.replace(['[', ']'], ""),
    };
    let Some(parsed) = shell::parse(&text) else {
        return Vec::from_iter((written == Written::Whole).then(|| "it does not end".to_owned()));
    };
    let errors = parsed.calls.iter().filter_map(|words| refusal(words, written));
    errors.map(|error| error.to_string().lines().take(2).collect::<Vec<_>>().join(" ")).collect()
}

/// Checks inline code that omits the program's name, such as `service ps --no-trunc`. Returns the
/// flag that `meshctl` does not know, if there is one.
fn unknown_flag(span: &str) -> Option<String> {
    let words = shell::parse(&format!("meshctl {span}"))?.calls.into_iter().next()?;
    words.get(1).filter(|noun| SHARED.contains(&noun.as_str()))?;
    let error = refusal(&words, Written::Partly)?;
    let word = error.get(ContextKind::InvalidArg)?.to_string();
    (error.kind() == ErrorKind::UnknownArgument && word.starts_with("--")).then_some(word)
}

#[test]
fn mistakes_in_commands_are_found() {
    for (text, whole, partly) in [
        ("meshctl node ls --format json | jq .", true, true),
        ("meshctl service create --replicas N IMAGE", true, true),
        ("meshctl service ps", false, true),
        ("meshctl swarm init --data-path-port", false, true),
        ("meshctl node lss", false, false),
        ("echo $(meshctl node ls --quite)", false, false),
        ("meshctl lab exec m1 -- meshctl wait node w1 --for tea", false, false),
        ("meshd --dns-ttl soon", false, false),
        ("docker service ls --all", false, true),
    ] {
        assert_eq!(mistakes(text, Written::Whole).is_empty(), whole, "{text}");
        assert_eq!(mistakes(text, Written::Partly).is_empty(), partly, "{text}");
    }
    assert_eq!(unknown_flag("service ps --whole").as_deref(), Some("--whole"));
    assert_eq!(unknown_flag("service ps --no-trunc"), None);
}

#[test]
fn every_command_parses() {
    let (mut wrong, mut commands) = (Vec::new(), 0);
    for page in pages().unwrap() {
        commands += page.commands.len();
        for (lines, written) in [(&page.commands, Written::Whole), (&page.spans, Written::Partly)] {
            for line in lines {
                let mut found = mistakes(&line.text, written);
                if page.path != "docs/differences.md" {
                    found.extend(unknown_flag(&line.text).map(|flag| format!("no flag {flag}")));
                }
                let at = format!("{}:{}: {}", page.path, line.number, line.text);
                wrong.extend(found.iter().map(|mistake| format!("{at}\n  {mistake}")));
            }
        }
    }
    assert!(commands > 100, "only {commands} commands were found");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The commands that the messages of a source file quote. What `format!` fills in becomes `…`.
fn quoted_commands(source: &str) -> Vec<String> {
    let lines = source.lines().take_while(|line| *line != "mod tests {").map(str::trim_start);
    let lines = Vec::from_iter(lines.filter(|line| !line.starts_with("//")));
    let code = lines.join("\n").replace("\\\n", "");

    let spans = code.split('`').filter(|span| span.starts_with("meshctl "));
    let literal_parts = spans.map(|span| Vec::from_iter(span.split(['{', '}']).step_by(2)));
    literal_parts.map(|parts| parts.join("…")).collect()
}

#[test]
fn every_command_that_a_message_names_parses() {
    let example = "\"run `meshctl node \\\n    rm {name}`\"";
    assert_eq!(quoted_commands(example), ["meshctl node rm …"]);

    let mut wrong = Vec::new();
    let mut commands = 0;
    let sources = files(&["control/*.rs", "dataplane/*.rs", "dns/*.rs"]).unwrap();
    for path in sources.iter().filter(|path| !path.contains("tests")) {
        for command in quoted_commands(&fs::read_to_string(root().join(path)).unwrap()) {
            let found = mistakes(&command, Written::Partly);
            wrong.extend(found.iter().map(|mistake| format!("{path}: {command}\n  {mistake}")));
            commands += 1;
        }
    }

    assert!(commands > 150, "only {commands} commands were found");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Returns why the link `PATH#ANCHOR` is broken, or `None` if it works both in the repository and
/// in the Debian package. The path is relative to the repository's root.
fn dead_end(target: &str) -> Option<&'static str> {
    let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
    let Ok(file) = root().join(path).canonicalize() else { return Some("there is no such file") };
    let shipped = fs::read_to_string(root().join("dist/package/manual")).unwrap();
    if !shipped.lines().any(|line| file.starts_with(root().join(line).canonicalize().unwrap())) {
        return Some("the package lacks it: add it to dist/package/manual");
    }
    let has = |page: Page| page.anchors.iter().any(|known| known == anchor);
    (!anchor.is_empty() && !Page::read(path).is_ok_and(has)).then_some("there is no such heading")
}

#[test]
fn every_link_resolves() {
    assert_eq!(dead_end("docs/../docs/install.md#ports"), None);
    for target in ["docs/nothing.md", "docs/install.md#nothing", "Cargo.toml"] {
        assert!(dead_end(target).is_some(), "{target}");
    }
    let mut wrong = Vec::new();
    for page in pages().unwrap() {
        for link in page.links.iter().filter(|link| !link.text.contains("://")) {
            let target = match link.text.starts_with('#') {
                true => format!("{}{}", page.path, link.text),
                false => Path::new(&page.path).with_file_name(&link.text).display().to_string(),
            };
            let at = format!("{}:{}: {}", page.path, link.number, link.text);
            wrong.extend(dead_end(&target).map(|why| format!("{at}: {why}")));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn the_readme_or_the_architecture_links_to_every_page() {
    let indexes = ["README.md", "ARCHITECTURE.md"].map(|path| Page::read(path).unwrap());
    let linked: Vec<_> = indexes.iter().flat_map(|page| &page.links).collect();
    let mut lost = files(&["docs/*.md"]).unwrap();
    lost.retain(|path| !linked.iter().any(|link| link.text == *path));
    assert!(lost.is_empty(), "add these to the table of pages: {lost:?}");
}

#[test]
fn pages_that_programs_name_are_installed_there() {
    let (mut wrong, mut named) = (Vec::new(), 0);
    let sources = ["control/*.rs", "dataplane/*.rs", "dns/*.rs", "dist/*.service", "dist/package"];
    // Skip test code, because users never see the documentation paths that it mentions.
    for path in files(&sources).unwrap().into_iter().filter(|path| !path.contains("tests")) {
        let text = fs::read_to_string(root().join(&path)).unwrap();
        for (number, line) in (1..).zip(text.lines().take_while(|line| *line != "mod tests {")) {
            let words = line.split(|c: char| !c.is_alphanumeric() && !"/#._-".contains(c));
            for word in words.filter(|word| word.contains("docs/") && word.contains(".md")) {
                let word = word.trim_end_matches('.');
                let why = match word.strip_prefix(INSTALLED) {
                    Some(target) => dead_end(target),
                    None if line.trim_start().starts_with("//") => dead_end(word),
                    None => Some("name it by its installed path, /usr/share/doc/mesh/docs/…"),
                };
                named += 1;
                wrong.extend(why.map(|why| format!("{path}:{number}: {word}: {why}")));
            }
        }
    }
    assert!(named > 5, "only {named} pages are named");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn the_script_names_commands_that_exist() {
    let mut wrong = Vec::new();
    for script in Script::read().unwrap().pages {
        let page = Page::read(&script.path).unwrap();
        let mut commands: Vec<_> = page.commands.iter().collect();
        for cue in &script.cues {
            // Each `at` line of `tests/manual.txt` must apply to some command of the manual. Only
            // the first matching line applies to a command, so remove commands as they match. A
            // line that removes none is unused.
            let before = commands.len();
            commands.retain(|command| !command.text.contains(&cue.at));
            if commands.len() == before {
                wrong.push(format!("{}: at {}", page.path, cue.at));
            }
        }
    }
    assert!(wrong.is_empty(), "tests/manual.txt is out of date:\n{}", wrong.join("\n"));
}
