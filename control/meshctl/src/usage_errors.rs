//! Improves clap's errors. A Docker command or flag that mesh lacks is reported as unsupported
//! instead of as a typing error, and an invalid number gets a plain explanation.

use std::{
    error::Error as _,
    num::{IntErrorKind, ParseIntError},
};

use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Lists every command and flag of the docker CLI, and whether mesh supports it.
const TABLE: &str = include_str!("../../../tests/surface.txt");

const SEE: &str = "See /usr/share/doc/mesh/docs/differences.md#not-available";

/// Whether mesh supports a command or a flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Support {
    /// Works as in Docker.
    Works,
    /// Is not implemented yet.
    Planned,
    /// Will never be implemented.
    Refused,
    /// meshctl lacks the command or flag. It works through the Docker CLI, for the containers of a
    /// single mesh node.
    Docker,
}

impl Support {
    fn parse(word: &str) -> Option<Self> {
        match word {
            "works" => Some(Self::Works),
            "due" => Some(Self::Planned),
            "refused" => Some(Self::Refused),
            "docker" => Some(Self::Docker),
            _ => None,
        }
    }

    /// Returns the error message, or `None` if the command or flag works.
    fn refusal(self, subject: &str, reason: &str) -> Option<String> {
        match self {
            Self::Works => None,
            Self::Planned => {
                Some(format!("{subject} is not implemented yet by mesh: {reason}. {SEE}"))
            }
            Self::Refused => Some(format!("{subject} is refused by mesh: {reason}. {SEE}")),
            Self::Docker => Some(format!(
                "{subject} is served by mesh to the stock CLI, for containers of one node: {reason}"
            )),
        }
    }
}

/// A command of the docker CLI.
#[derive(Debug)]
struct Verb<'a> {
    name: &'a str,
    support: Support,
    reason: &'a str,
    flags: Vec<Flag<'a>>,
}

#[derive(Debug)]
struct Flag<'a> {
    support: Support,
    /// The flag's long name and its short name, if it has one.
    names: Vec<&'a str>,
    /// Whether the flag takes a value.
    #[cfg_attr(not(test), expect(dead_code, reason = "tests compare meshctl's flags with it"))]
    valued: bool,
    reason: &'a str,
}

/// Parses a table of Docker's commands and flags. Returns `None` if a line is malformed. A test
/// checks that [`TABLE`] parses.
fn verbs(table: &str) -> Option<Vec<Verb<'_>>> {
    let mut verbs: Vec<Verb<'_>> = Vec::new();
    for line in table.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let Some(flag) = line.strip_prefix("  ") else {
            let (name, rest) = line.split_once(": ")?;
            let (support, reason) = rest.split_once(' ').unwrap_or((rest, ""));
            let (support, reason) = (Support::parse(support)?, reason.trim());
            verbs.push(Verb { name, support, reason, flags: Vec::new() });
            continue;
        };
        let (support, rest) = flag.split_once(' ')?;
        let mut words = rest.split_whitespace().peekable();
        let mut names = Vec::new();
        while let Some(name) = words.next_if(|word| word.starts_with('-')) {
            names.push(name);
        }
        let last = names.last_mut()?;
        let valued = last.ends_with('=');
        *last = last.trim_end_matches('=');
        let reason = match words.next() {
            Some(word) => rest[rest.find(&format!(" {word}"))?..].trim(),
            None => verbs.last()?.reason,
        };
        let flag = Flag { support: Support::parse(support)?, names, valued, reason };
        verbs.last_mut()?.flags.push(flag);
    }
    Some(verbs)
}

/// Returns a message to print instead of clap's, if there is a better one.
pub(crate) fn explain(err: &clap::Error, argv: &[String]) -> Option<String> {
    let context = |kind| match err.get(kind) {
        Some(ContextValue::String(text)) => Some(text.as_str()),
        _ => None,
    };
    match err.kind() {
        ErrorKind::UnknownArgument => {
            let word = context(ContextKind::InvalidArg)?;
            let word = word.split(['=', ' ']).next()?;
            if matches!(word, "-p" | "--publish") && has_verb(argv, "service update") {
                return Some(format!(
                    "`service update` has no {word}: use --publish-add or --publish-rm"
                ));
            }
            let verbs = verbs(TABLE)?;
            // Take the longest match: `docker image inspect` is not `docker inspect`.
            let matching = verbs.iter().filter(|verb| has_verb(argv, verb.name));
            let verb = matching.max_by_key(|verb| verb.name.len())?;
            let flag = verb.flags.iter().find(|flag| flag.names.contains(&word))?;
            flag.support.refusal(&format!("{word} of `docker {}`", verb.name), flag.reason)
        }
        ErrorKind::InvalidSubcommand => {
            let word = context(ContextKind::InvalidSubcommand)?;
            let verbs = verbs(TABLE)?;
            let named = verbs.iter().filter(|verb| verb.name.split(' ').any(|part| part == word));
            // If no full command matches, `word` may name a group such as `docker secret`. Use the
            // entry of the group's first subcommand then.
            let exact = named.clone().find(|verb| has_verb(argv, verb.name));
            let first = named.into_iter().find(|verb| verb.name.starts_with(&format!("{word} ")));
            let Some(verb) = exact.or(first.filter(|_| argv.iter().any(|arg| arg == word))) else {
                return explain_short_form(word, argv);
            };
            verb.support.refusal(&format!("`docker {}`", verb.name), verb.reason)
        }
        ErrorKind::ValueValidation => {
            let why = err.source()?.downcast_ref::<ParseIntError>()?;
            let flag = context(ContextKind::InvalidArg)?.split(' ').next()?;
            let value = context(ContextKind::InvalidValue)?;
            Some(match why.kind() {
                IntErrorKind::PosOverflow => format!("`{value}` is too large for {flag}"),
                _ if value.parse::<i64>().is_ok() => {
                    format!("`{value}` is not a number for {flag}: use 0 or more")
                }
                _ => format!("`{value}` is not an integer, which {flag} requires"),
            })
        }
        _ => None,
    }
}

/// The docker CLI's top-level commands for single containers, and what to use instead with meshctl.
const CONTAINER_VERBS: &[(&str, &str)] = &[
    ("attach", "`meshctl task exec -it TASK -- CMD`"),
    ("compose", "`meshctl stack deploy`"),
    ("exec", "`meshctl task exec TASK -- CMD`"),
    ("kill", "`meshctl service rm` or `scale`"),
    ("logs", "`meshctl task logs TASK` or `service logs SERVICE`"),
    ("ps", "`meshctl service ps SERVICE`, or `meshctl node ps NODE`"),
    ("rm", "`meshctl service rm`"),
    ("run", "`meshctl service create IMAGE`"),
    ("stats", "`meshctl task stats`"),
    ("stop", "`meshctl service scale SERVICE=0`"),
    ("top", "`meshctl node ps`"),
    ("update", "`meshctl service update`"),
];

/// The docker CLI's top-level commands for images, and their long forms.
const IMAGE_VERBS: &[(&str, &str)] = &[
    ("build", "image build"),
    ("history", "image history"),
    ("images", "image ls"),
    ("load", "image load"),
    ("pull", "image pull"),
    ("push", "image push"),
    ("rmi", "image rm"),
    ("save", "image save"),
    ("tag", "image tag"),
];

/// If meshctl's first argument is one of Docker's top-level container or image commands, such as
/// `exec` or `pull`, returns a message that says what to use instead or why it is unsupported.
fn explain_short_form(word: &str, argv: &[String]) -> Option<String> {
    if argv.get(1)? != word {
        return None;
    }
    if let Some((_, long)) = IMAGE_VERBS.iter().find(|(verb, _)| *verb == word) {
        let verb = verbs(TABLE)?.into_iter().find(|verb| verb.name == *long)?;
        let refused = verb.support.refusal(&format!("`docker {word}`"), verb.reason);
        return refused.or_else(|| Some(format!("`docker {word}` is `meshctl {long}`")));
    }
    let (_, instead) = CONTAINER_VERBS.iter().find(|(verb, _)| *verb == word)?;
    Some(format!(
        "meshctl has no `{word}`: use `docker {word}` for this node's containers; for services, \
         use {instead}"
    ))
}

/// Returns a "did you mean" hint with the most similar name, or an empty string if no name is
/// similar enough. `prefix` is printed before the name.
pub(crate) fn did_you_mean<'a>(
    word: &str,
    names: impl Iterator<Item = &'a str>,
    prefix: &str,
) -> String {
    let score = |name: &'a str| {
        let similarity = strsim::jaro_winkler(&word.to_lowercase(), &name.to_lowercase());
        (similarity > SIMILARITY_MIN).then_some((similarity, name))
    };
    let nearest = names.filter_map(score).max_by(|(a, _), (b, _)| a.total_cmp(b));
    nearest.map_or_else(String::new, |(_, name)| format!("; did you mean `{prefix}{name}`?"))
}

/// The similarity above which a name is suggested. Identical names score 1.
const SIMILARITY_MIN: f64 = 0.8;

/// Whether the words of a command appear consecutively on the command line.
fn has_verb(argv: &[String], verb: &str) -> bool {
    let words: Vec<&str> = verb.split(' ').collect();
    argv.windows(words.len()).any(|window| window.iter().zip(&words).all(|(a, b)| a == b))
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    fn explained(line: &str) -> Option<String> {
        let argv: Vec<String> = line.split(' ').map(str::to_owned).collect();
        explain(&crate::Cli::try_parse_from(&argv).unwrap_err(), &argv)
    }

    /// Finds meshctl's clap definition of a command such as `service create`.
    fn command(verb: &str) -> Option<clap::Command> {
        use clap::CommandFactory as _;
        let mut command = crate::Cli::command();
        for word in verb.split(' ') {
            command = command.find_subcommand(word)?.clone();
        }
        Some(command)
    }

    #[test]
    fn supported_verbs_and_flags_exist() {
        let verbs = verbs(TABLE).expect("every line of the table is understood");
        assert!(verbs.len() > 50, "{}", verbs.len());
        for verb in verbs.iter().filter(|verb| verb.support == Support::Works) {
            let command = command(verb.name).unwrap_or_else(|| panic!("no verb {}", verb.name));
            for flag in verb.flags.iter().filter(|flag| flag.support == Support::Works) {
                let subject = format!("{} {:?}", verb.name, flag.names);
                let arg = command.get_arguments().find(|arg| {
                    arg.get_long().is_some_and(|long| flag.names.contains(&&*format!("--{long}")))
                });
                let arg = arg.unwrap_or_else(|| panic!("{subject} is missing"));
                if let [short, _] = flag.names[..] {
                    let own = arg.get_short().map(|short| format!("-{short}"));
                    assert_eq!(own.as_deref(), Some(short), "{subject}");
                }
                // A flag with an optional value, such as `--read-only[=false]`, does not count as
                // taking a value.
                let needs = arg.get_num_args().is_none_or(|number| number.min_values() > 0);
                let needs = needs && arg.get_action().takes_values();
                assert_eq!(needs, flag.valued, "{subject} takes a value");
            }
        }
    }

    #[test]
    fn unsupported_verbs_and_flags_are_refused_with_a_reason() {
        for verb in verbs(TABLE).unwrap() {
            if verb.support != Support::Works {
                let text = explained(&format!("meshctl {} x", verb.name));
                let text = text.unwrap_or_else(|| panic!("{} is not explained", verb.name));
                assert!(text.contains(verb.name) && text.contains(verb.reason), "{text}");
                assert!(text.contains(" by mesh") && !verb.reason.is_empty(), "{text}");
                continue;
            }
            for flag in verb.flags.iter().filter(|flag| flag.support != Support::Works) {
                assert!(!flag.reason.is_empty(), "{} {:?} has no reason", verb.name, flag.names);
                for name in &flag.names {
                    let text = explained(&format!("meshctl {} {name} x", verb.name));
                    let text = text.unwrap_or_else(|| panic!("{} {name}: silent", verb.name));
                    assert!(text.contains(name) && text.contains(flag.reason), "{text}");
                }
            }
        }
    }

    #[test]
    fn other_mistakes_are_left_to_clap() {
        assert_eq!(explained("meshctl service crate"), None);
        assert_eq!(explained("meshctl service create --nosuch"), None);
        assert_eq!(explained("meshctl secrets ls"), None);
        assert!(explained("meshctl ps").unwrap().contains("meshctl service ps"));
        assert_eq!(explained("meshctl network ps"), None);
        for (short, long) in IMAGE_VERBS {
            let explained = explained(&format!("meshctl {short} x")).unwrap();
            match *short {
                "build" => assert!(explained.contains("stock CLI"), "{explained}"),
                _ => assert_eq!(explained, format!("`docker {short}` is `meshctl {long}`")),
            }
        }
        let explained = explained("meshctl image import x").unwrap();
        assert!(explained.starts_with("`docker image import` is served by mesh"), "{explained}");
    }

    #[test]
    fn publishing_in_an_update_points_to_publish_add() {
        for flag in ["-p", "--publish"] {
            let text = explained(&format!("meshctl service update web {flag} 81:80")).unwrap();
            assert!(text.contains("--publish-add"), "{text}");
        }
    }

    #[test]
    fn invalid_numbers_are_explained() {
        for (value, text) in [
            ("-1", "`-1` is not a number for --replicas: use 0 or more"),
            ("two", "`two` is not an integer, which --replicas requires"),
            ("1.5", "`1.5` is not an integer, which --replicas requires"),
            ("99999999999999999999", "`99999999999999999999` is too large for --replicas"),
        ] {
            let line = format!("meshctl service create --replicas={value} nginx");
            assert_eq!(explained(&line).as_deref(), Some(text), "{value}");
        }
    }

    #[test]
    fn malformed_table_lines_are_detected() {
        for bad in ["x", "x: maybe", "  works --x", "x: works\n  perhaps --x", "x: due\n  due y"] {
            assert!(verbs(bad).is_none(), "{bad}");
        }
        let verbs =
            verbs("# c\na b: due  why not\n  works    -x --yes=   because of it\n").unwrap();
        assert_eq!((verbs[0].name, verbs[0].reason), ("a b", "why not"));
        let flag = &verbs[0].flags[0];
        assert_eq!((&flag.names[..], flag.valued), (&["-x", "--yes"][..], true));
        assert_eq!((flag.support, flag.reason), (Support::Works, "because of it"));
    }

    #[test]
    fn near_names_are_suggested() {
        let names = || ["name", "label", "node"].into_iter();
        assert_eq!(did_you_mean("nmae", names(), "--"), "; did you mean `--name`?");
        assert_eq!(did_you_mean("xyz", names(), ""), "");
    }
}
