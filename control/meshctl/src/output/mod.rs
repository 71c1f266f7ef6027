//! Output: Docker-style tables, JSON, Go templates, relative times and errors.

mod colour;
mod escape;
mod format;
mod inspect;
mod pretty;
mod print;
mod table;
pub(crate) mod template;

use anyhow::{Context, Result};
use jiff::{Timestamp, Unit};
use serde::Serialize;

pub(crate) use colour::{Tint, on_stdout};
pub(crate) use escape::escaped;
pub(crate) use format::{Format, ListArgs, fields};
pub(crate) use inspect::{InspectFormat, ObjectFormat, object, objects};
pub(crate) use pretty::{Layout, pretty, size as memory_size};
pub(crate) use print::{
    note, outlive_reader, print_error, print_error_lines, print_line, print_lines, prompt,
    verbatim, warning,
};
pub(crate) use table::{Table, aligned};

/// Prints what a `prune` command removed, and an empty line.
pub(crate) fn print_deleted(kind: &str, names: &[impl AsRef<str>]) -> Result<()> {
    print_line(format!("Deleted {kind}:"))?;
    print_lines(names)?;
    print_line("")
}

/// Formats a value as JSON with an indent of four spaces, as Docker does.
pub(crate) fn indented(value: &impl Serialize) -> Result<String> {
    let mut bytes = Vec::new();
    let formatter = serde_json::ser::PrettyFormatter::with_indent(b"    ");
    let mut serializer = serde_json::Serializer::with_formatter(&mut bytes, formatter);
    value.serialize(&mut serializer).context("cannot print an object")?;
    String::from_utf8(bytes).context("cannot print an object")
}

/// Calls `action` for each name, even after a failure. Returns the last error and prints the
/// earlier ones.
pub(crate) async fn for_each<F: Future<Output = Result<()>>>(
    names: &[String],
    action: impl Fn(String) -> F,
) -> Result<()> {
    let mut last = None;
    for name in names {
        if let Err(err) = action(name.clone()).await
            && let Some(earlier) = last.replace(err)
        {
            print_error(&earlier);
        }
    }
    last.map_or(Ok(()), Err)
}

/// Truncates an id to the 12 characters that tables show.
pub(crate) fn short(id: &str) -> String {
    id.chars().take(12).collect()
}

/// Describes the age of an API timestamp in Docker's words, without "ago".
pub(crate) fn ago(time: &str, now: Timestamp) -> String {
    let Ok(then) = time.parse::<Timestamp>() else { return "an unknown time".to_owned() };
    let seconds = now.since(then).and_then(|span| span.total(Unit::Second)).unwrap_or(0.0).max(0.0);
    human_duration(seconds as u64)
}

fn human_duration(seconds: u64) -> String {
    const MINUTE: u64 = 60;
    const HOUR: u64 = 60 * MINUTE;
    const DAY: u64 = 24 * HOUR;
    match seconds {
        0 => "Less than a second".to_owned(),
        1 => "1 second".to_owned(),
        s if s < MINUTE => format!("{s} seconds"),
        s if s < 2 * MINUTE => "About a minute".to_owned(),
        s if s < HOUR => format!("{} minutes", s / MINUTE),
        s if s < 2 * HOUR => "About an hour".to_owned(),
        s if s < 2 * DAY => format!("{} hours", s / HOUR),
        s if s < 14 * DAY => format!("{} days", s / DAY),
        s if s < 60 * DAY => format!("{} weeks", s / DAY / 7),
        s if s < 730 * DAY => format!("{} months", s / DAY / 30),
        s => format!("{} years", s / DAY / 365),
    }
}

/// Capitalizes a word: `active` becomes `Active`.
pub(crate) fn title(word: &str) -> String {
    let mut chars = word.chars();
    chars.next().map(|first| first.to_uppercase().chain(chars).collect()).unwrap_or_default()
}

/// Returns a key for natural sort order, in which runs of digits compare by their value.
pub(crate) fn natural_key(name: &str) -> Vec<(String, u64)> {
    let mut parts = Vec::new();
    let mut rest = name;
    while !rest.is_empty() {
        let text_end = rest.find(|c: char| c.is_ascii_digit()).unwrap_or(rest.len());
        let (text, tail) = rest.split_at(text_end);
        let digits_end = tail.find(|c: char| !c.is_ascii_digit()).unwrap_or(tail.len());
        let (digits, tail) = tail.split_at(digits_end);
        parts.push((text.to_lowercase(), digits.parse().unwrap_or(0)));
        rest = tail;
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_use_dockers_wording() {
        let phrase = |seconds| human_duration(seconds);
        assert_eq!(phrase(0), "Less than a second");
        assert_eq!(phrase(59), "59 seconds");
        assert_eq!(phrase(61), "About a minute");
        assert_eq!(phrase(7200), "2 hours");
        assert_eq!(phrase(3 * 86_400), "3 days");
        let now = "2026-11-21T00:00:05.5Z".parse().unwrap();
        assert_eq!(ago("2026-11-21T00:00:00.123456789Z", now), "5 seconds");
        assert_eq!(ago("2026-11-21T00:01:00Z", now), "Less than a second");
        assert_eq!(ago("x", now), "an unknown time");
    }

    #[test]
    fn names_order_by_their_numbers() {
        let mut names = ["web10", "web2", "App", "web"];
        names.sort_by_key(|name| natural_key(name));
        assert_eq!(names, ["App", "web", "web2", "web10"]);
    }
}
