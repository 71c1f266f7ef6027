//! The configuration file: [`Options`] in TOML. Keys have the same names and rules as the flags,
//! since both come from the same clap definitions. A flag overrides the environment, the
//! environment overrides the file, and the file overrides the default.

mod daemon_json;
mod proxies;

use std::{
    any::TypeId,
    collections::BTreeMap,
    ffi::OsString,
    fmt::{self, Write as _},
    fs,
    io::{self, Read as _},
    path::{Path, PathBuf},
};

use clap::{Arg, ArgMatches, Args as _, Command, FromArgMatches as _, parser::ValueSource};
use serde::Serialize;
use toml::de::{DeTable, DeValue};

pub use self::daemon_json::{Imported, import};
use crate::options::Options;

/// The file that is read if no other is named; it may be missing.
pub const DEFAULT_PATH: &str = "/etc/mesh/meshd.toml";
/// The maximum size of a configuration file.
const BYTES_MAX: u64 = 1 << 20;
/// How similar a known key must be to a misspelled one to be suggested. Identical names score 1.
const SIMILARITY_MIN: f64 = 0.8;
/// The width of the comments in the example file, without their `# `.
const COMMENT_COLUMNS: usize = 96;

/// The errors in a configuration, one line for each.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigErrors(Vec<String>);

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join("\n"))
    }
}

impl std::error::Error for ConfigErrors {}

/// The effective value of one option.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Setting {
    /// The option's key in the file.
    pub key: String,
    /// The value, or `None` if the option is not set and has no default.
    pub value: Option<String>,
    /// The kind of source that set the value.
    pub source: Source,
    /// Where the value was set: a flag, a variable, or a line of the file.
    #[serde(rename = "where")]
    pub place: Option<String>,
}

/// The sources of a value, highest precedence first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Source {
    /// The command line.
    Flag,
    /// The environment.
    Environment,
    /// The configuration file.
    File,
    /// The built-in default.
    Default,
}

/// The options in effect.
#[derive(Debug, Clone)]
pub struct Effective {
    /// The parsed options, for the daemon.
    pub options: Options,
    /// The same options with the source of each, for display.
    pub settings: Vec<Setting>,
}

/// Merges the command line, the environment and the file. Without `file`, the default file is read
/// if it exists.
///
/// # Errors
/// Lists every error in the file, or every conflict among the merged options.
pub fn effective(args: &ArgMatches, file: Option<&Path>) -> Result<Effective, ConfigErrors> {
    let entries = read(file)?;
    let mut command = definitions();
    for (key, entry) in &entries {
        // The file's values become clap's defaults, which every flag and variable overrides. Clap
        // needs `'static` strings. Leaking them is fine: they are few, and read once.
        let value: &'static str = Box::leak(entry.value.clone().into_boxed_str());
        command = command.mut_arg(key, |arg| arg.default_value(value));
    }
    let flags = definitions();
    let flags = flags.get_arguments().filter_map(|arg| {
        let id = arg.get_id().as_str();
        let has_flag = args.value_source(id) == Some(ValueSource::CommandLine);
        let mut flag = OsString::from(format!("--{}=", arg.get_long()?));
        flag.push(has_flag.then(|| args.get_raw(id))??.next()?);
        Some(flag)
    });
    let matches = command
        .clone()
        .try_get_matches_from(flags)
        .map_err(|e| ConfigErrors(vec![clap_message(&e)]))?;
    let mut options = Options::from_arg_matches(&matches)
        .map_err(|error| ConfigErrors(vec![clap_message(&error)]))?;
    let mut settings: Vec<Setting> =
        keys(&command).map(|arg| setting(arg, &matches, &entries)).collect();
    let conflicts = options.contradictions().into_iter().map(|(key, why)| {
        let setting = settings.iter().find(|setting| setting.key == key);
        let place = setting.and_then(|setting| setting.place.as_deref()).unwrap_or("default");
        format!("{place}: `{key}`: {why}")
    });
    let conflicts: Vec<String> = conflicts.collect();
    if conflicts.is_empty() {
        proxies::inherit(&mut options, &mut settings);
        Ok(Effective { options, settings })
    } else {
        Err(ConfigErrors(conflicts))
    }
}

/// Returns an example file that sets nothing and describes every key.
#[must_use]
pub fn example() -> String {
    let mut text = String::new();
    let header = [
        &format!(
            "The configuration of meshd: {DEFAULT_PATH}, unless --config or MESH_CONFIG names \
             another."
        ),
        "Written by `meshd config example`; `meshd config check` shows the effective values.",
        "Each key is also a flag and a variable: `dns_ttl` is --dns-ttl and MESH_DNS_TTL. A flag \
         overrides the variable, which overrides this file. A value in capitals has no default.",
    ];
    for line in header.iter().flat_map(|paragraph| wrap(paragraph)) {
        let _ = writeln!(text, "# {line}");
    }
    for arg in keys(&definitions()) {
        text.push('\n');
        let help = arg.get_long_help().or(arg.get_help()).map(ToString::to_string);
        for line in wrap(&help.unwrap_or_default()) {
            let _ = writeln!(text, "# {line}");
        }
        let value = match arg.get_default_values().first().and_then(|value| value.to_str()) {
            Some(value) if Kind::of(arg) == Kind::Text => format!("\"{value}\""),
            Some(value) => value.to_owned(),
            None => format!("\"{}\"", value_name(arg)),
        };
        let _ = writeln!(text, "#{} = {value}", arg.get_id());
    }
    text
}

/// Formats the settings as a table.
#[must_use]
pub fn table(settings: &[Setting]) -> String {
    let rows: Vec<[&str; 3]> = [["KEY", "VALUE", "FROM"]]
        .into_iter()
        .chain(settings.iter().map(|setting| {
            let value = setting.value.as_deref().unwrap_or("-");
            [&*setting.key, value, setting.place.as_deref().unwrap_or("default")]
        }))
        .collect();
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let (keys, values) = (width(0), width(1));
    rows.iter().fold(String::new(), |mut text, [key, value, place]| {
        let _ = writeln!(text, "{key:keys$}  {value:values$}  {place}");
        text
    })
}

/// Returns a clap command that has only the options' definitions.
fn definitions() -> Command {
    Options::augment_args(Command::new("meshd").no_binary_name(true).disable_help_flag(true))
}

/// Returns the options that a file may set: all except the hidden ones, which are for tests.
fn keys(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|arg| !arg.is_hide_set())
}

fn setting(arg: &Arg, matches: &ArgMatches, entries: &BTreeMap<String, Entry>) -> Setting {
    let id = arg.get_id().as_str();
    let raw = matches.get_raw(id).and_then(|mut raw| raw.next());
    let (source, place) = match matches.value_source(id) {
        Some(ValueSource::CommandLine) => {
            (Source::Flag, arg.get_long().map(|long| format!("--{long}")))
        }
        Some(ValueSource::EnvVariable) => {
            (Source::Environment, arg.get_env().map(|name| name.to_string_lossy().into_owned()))
        }
        _ => match entries.get(id) {
            Some(entry) => (Source::File, Some(entry.place.clone())),
            None => (Source::Default, None),
        },
    };
    let value = raw.map(|raw| proxies::masked(id, &raw.to_string_lossy()));
    Setting { key: id.to_owned(), value, source, place }
}

/// The value that a file sets for one key.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Entry {
    /// The value in the syntax of the flag.
    value: String,
    /// `FILE:LINE`.
    place: String,
}

/// Reads a file of at most [`BYTES_MAX`]. A pipe or a device tells no size beforehand.
fn read_bounded(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    fs::File::open(path)?.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;

    if bytes.len() as u64 > BYTES_MAX {
        let why = format!("more than {BYTES_MAX} bytes is too large for a configuration file");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
    }
    Ok(bytes)
}

fn read(file: Option<&Path>) -> Result<BTreeMap<String, Entry>, ConfigErrors> {
    let path = file.map_or_else(|| PathBuf::from(DEFAULT_PATH), Path::to_owned);
    let read_error = |why: &dyn fmt::Display| {
        ConfigErrors(vec![format!("cannot read the configuration {}: {why}", path.display())])
    };
    let bytes = match read_bounded(&path) {
        Ok(bytes) => bytes,
        Err(error) if file.is_none() && error.kind() == io::ErrorKind::NotFound => {
            return Ok(BTreeMap::new());
        }
        Err(error) => return Err(read_error(&error)),
    };
    let text = String::from_utf8(bytes).map_err(|error| read_error(&error))?;
    parse(&text, &path.display().to_string())
}

/// Parses the file's text, and reports all errors at once.
fn parse(text: &str, name: &str) -> Result<BTreeMap<String, Entry>, ConfigErrors> {
    let place = |at: usize| {
        let line = text.bytes().take(at).filter(|byte| *byte == b'\n').count() + 1;
        format!("{name}:{line}")
    };
    let table = DeTable::parse(text).map_err(|error| {
        let at = error.span().map_or(0, |span| span.start);
        ConfigErrors(vec![format!("{}: {}", place(at), error.message())])
    })?;
    let mut command = definitions();
    // Clap can name an option in an error only after the command is built.
    command.build();
    let mut found: Vec<_> = table.get_ref().iter().collect();
    found.sort_by_key(|(key, _)| key.span().start);
    let (mut entries, mut errors) = (BTreeMap::new(), Vec::new());
    for (key, value) in found {
        let (place, key) = (place(key.span().start), key.get_ref());
        let parsed = match keys(&command).find(|arg| arg.get_id() == &**key) {
            Some(arg) => flag_value(arg, value.get_ref()),
            None => Err(format!("no such key{}", did_you_mean(key, &command))),
        };
        match parsed {
            Ok(value) => drop(entries.insert(key.to_string(), Entry { value, place })),
            Err(why) => errors.push(format!("{place}: `{key}`: {why}")),
        }
    }
    if errors.is_empty() { Ok(entries) } else { Err(ConfigErrors(errors)) }
}

/// Checks that any text either parses or yields errors that name the file.
#[cfg(feature = "fuzz")]
pub fn fuzz(text: &str) {
    if let Err(ConfigErrors(errors)) = parse(text, "meshd.toml") {
        assert!(!errors.is_empty() && errors.iter().all(|why| why.starts_with("meshd.toml:")));
    }
}

fn did_you_mean(word: &str, command: &Command) -> String {
    let similarity = |arg: &Arg| strsim::jaro_winkler(word, arg.get_id().as_str());
    let similar = keys(command)
        .map(|arg| (similarity(arg), arg))
        .filter(|(score, _)| *score > SIMILARITY_MIN);
    similar
        .max_by(|(a, _), (b, _)| a.total_cmp(b))
        .map_or_else(String::new, |(_, arg)| format!("; did you mean `{}`?", arg.get_id()))
}

/// The TOML type of an option's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Text,
    Integer,
    Boolean,
}

impl Kind {
    fn of(arg: &Arg) -> Self {
        let id = arg.get_value_parser().type_id();
        let integers = [TypeId::of::<u16>(), TypeId::of::<u32>(), TypeId::of::<u64>()];
        if id == TypeId::of::<bool>() {
            Self::Boolean
        } else if integers.iter().any(|integer| id == *integer) {
            Self::Integer
        } else {
            Self::Text
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Text => "a string in quotes",
            Self::Integer => "an integer",
            Self::Boolean => "true or false",
        }
    }
}

/// Converts a TOML value to the flag's syntax, and validates it with the flag's parser.
fn flag_value(arg: &Arg, value: &DeValue<'_>) -> Result<String, String> {
    let kind = Kind::of(arg);
    let text = match (kind, value) {
        (Kind::Text, DeValue::String(text)) => text.to_string(),
        (Kind::Boolean, DeValue::Boolean(value)) => value.to_string(),
        (Kind::Integer, DeValue::Integer(integer)) => {
            match i64::from_str_radix(integer.as_str(), integer.radix()) {
                Ok(number) => number.to_string(),
                Err(error) => return Err(format!("{}: {error}", integer.as_str())),
            }
        }
        _ => return Err(format!("expected {}, found {}", kind.name(), value.type_str())),
    };
    let validator = Command::new("meshd").no_binary_name(true).arg(arg.clone());
    let flag = format!("--{}={text}", arg.get_long().unwrap_or_default());
    match validator.try_get_matches_from([flag]) {
        Ok(_) => Ok(text),
        Err(error) => Err(clap_message(&error).replace(&format!(" for '{arg}'"), "")),
    }
}

/// Returns the message of a clap error, without its prefix and usage hints.
///
/// Decides by text: clap offers the message only in its rendered form.
fn clap_message(error: &clap::Error) -> String {
    let text = error.to_string();
    let message = text.split("\n\n").next().unwrap_or_default().replace("\n ", "");
    message.strip_prefix("error: ").unwrap_or(&message).trim().to_owned()
}

fn value_name(arg: &Arg) -> &str {
    arg.get_value_names().and_then(|names| names.first()).map_or("VALUE", |name| name.as_str())
}

/// Wraps text at [`COMMENT_COLUMNS`].
fn wrap(text: &str) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in text.split_whitespace() {
        if let Some(line) = lines.last_mut()
            && (line.is_empty() || line.len() + 1 + word.len() <= COMMENT_COLUMNS)
        {
            let space = if line.is_empty() { "" } else { " " };
            line.extend([space, word]);
        } else {
            lines.push(word.to_owned());
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors(text: &str) -> String {
        parse(text, "f.toml").unwrap_err().to_string()
    }

    #[test]
    fn every_option_is_a_key_a_flag_and_a_variable() {
        let command = definitions();
        for arg in command.get_arguments() {
            let id = arg.get_id().as_str();
            assert_eq!(arg.get_long(), Some(&*id.replace('_', "-")));
            let variable = arg.get_env().map(|name| name.to_string_lossy().into_owned());
            if arg.is_hide_set() {
                // Hidden options inject faults for tests. They must work only as flags, so that a
                // forgotten configuration or environment file cannot turn them on.
                assert_eq!(variable, None, "{id}");
                let message = errors(&format!("{id} = 1"));
                assert!(message.contains("no such key"), "{message}");
            } else {
                assert_eq!(variable, Some(format!("MESH_{}", id.to_uppercase())));
                assert!(example().contains(&format!("\n#{id} = ")), "{id}");
            }
        }
    }

    /// The committed example file must be up to date. Uncommenting the defaults in it must have the
    /// same effect as having no file.
    #[test]
    fn the_example_is_committed_and_its_keys_can_be_set() {
        let committed = include_str!("../../../dist/meshd.toml");
        assert_eq!(committed, example(), "regenerate it: meshd config example > dist/meshd.toml");
        assert_eq!(parse(&example(), "f.toml"), Ok(BTreeMap::new()));
        let command = definitions();
        let with_default: Vec<_> =
            keys(&command).filter(|arg| !arg.get_default_values().is_empty()).collect();
        let set: String = example()
            .lines()
            .filter_map(|line| line.strip_prefix('#'))
            .filter(|line| {
                with_default.iter().any(|arg| line.starts_with(&format!("{} = ", arg.get_id())))
            })
            .map(|line| format!("{line}\n"))
            .collect();
        let entries = parse(&set, "f.toml").unwrap();
        assert_eq!(entries.len(), with_default.len());
        for arg in with_default {
            let entry = &entries[arg.get_id().as_str()];
            assert_eq!(arg.get_default_values(), [entry.value.as_str()]);
        }
    }

    #[test]
    fn values_are_validated_like_flags_and_all_errors_are_reported() {
        let entries = parse("dns_ttl = 0x1e\nvxlan_via_device = true\nlog = 'debug'", "f").unwrap();
        assert_eq!(entries["dns_ttl"], Entry { value: "30".into(), place: "f:1".into() });
        assert_eq!(entries["vxlan_via_device"].value, "true");
        let text = "\ndns_tll = 5\n\ndns_ttl = 86_401\nstate_dir = \"var\"\nsocket = 7\n\
                    advertise_addr = '0.0.0.0'\n[dns]\nttl = 1\n";
        let expected = [
            "f.toml:2: `dns_tll`: no such key; did you mean `dns_ttl`?",
            "f.toml:4: `dns_ttl`: invalid value '86401': 86401 is not in 0..=86400",
            "f.toml:5: `state_dir`: invalid value 'var': not an absolute path",
            "f.toml:6: `socket`: expected a string in quotes, found integer",
            "f.toml:7: `advertise_addr`: invalid value '0.0.0.0': not the address of one machine",
            "f.toml:8: `dns`: no such key; did you mean `dns_ttl`?",
        ];
        assert_eq!(errors(text), expected.join("\n"));
        assert_eq!(
            errors("dns_ttl = \"30\""),
            "f.toml:1: `dns_ttl`: expected an integer, found string"
        );
        assert!(errors("log = 'a'\nlog = 'b'").starts_with("f.toml:2: "), "duplicate key");
        assert!(errors("log = 'a'\nlog").starts_with("f.toml:2: "), "invalid TOML");
    }

    #[test]
    fn a_missing_file_is_fine_unless_it_was_named() {
        let message = read(Some(Path::new("/nonexistent/meshd.toml"))).unwrap_err().to_string();
        assert!(message.contains("/nonexistent/meshd.toml: No such file"), "{message}");
    }
}
