//! Parsers for flag values that several commands share.

use anyhow::{Result, bail};
use mesh_api::Map;
pub(crate) use mesh_types::duration::parse_nanos as duration;

use crate::usage::Usage;

/// Parses a [`duration`] that may begin with whole days, such as `30d` or `1d12h`. Do not use this
/// for labels or stack files: the Docker CLI and the daemon read those too, and cannot parse days.
pub(crate) fn long_duration(text: &str) -> Result<u64, String> {
    const DAY_NANOS: u64 = 86_400 * 1_000_000_000;
    let parse = || {
        let Some((days, rest)) = text.split_once('d') else { return duration(text).ok() };
        let rest = if rest.is_empty() { 0 } else { duration(rest).ok()? };
        days.parse::<u64>().ok()?.checked_mul(DAY_NANOS)?.checked_add(rest)
    };
    parse().ok_or_else(|| {
        format!("`{text}` is not a duration: use a number and a unit, like 1h30m or 7d")
    })
}

/// Splits `KEY=VALUE` flags into pairs. A key without `=` gets an empty value.
pub(crate) fn key_values(flags: &[String]) -> impl Iterator<Item = (String, String)> {
    flags.iter().map(|flag| {
        let (key, value) = flag.split_once('=').unwrap_or((flag, ""));
        (key.to_owned(), value.to_owned())
    })
}

/// Collects `--label` flags into a map.
pub(crate) fn labels(flags: &[String]) -> Map {
    key_values(flags).collect()
}

/// Resolves `--env` flags as Docker does: a bare `KEY` takes its value from `environment`, and is
/// dropped if the variable is not set there.
pub(crate) fn env(flags: &[String], environment: impl Fn(&str) -> Option<String>) -> Vec<String> {
    let entry = |flag: &String| {
        if flag.contains('=') {
            Some(flag.clone())
        } else {
            environment(flag).map(|value| format!("{flag}={value}"))
        }
    };
    flags.iter().filter_map(entry).collect()
}

/// Splits text as a shell does: at whitespace, except in quotes and after a backslash.
pub(crate) fn words(text: &str) -> Result<Vec<String>> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut chars = text.chars();
    while let Some(ch) = chars.next() {
        match (ch, quote) {
            (end, Some(open)) if end == open => quote = None,
            ('"' | '\'', None) => {
                quote = Some(ch);
                word.get_or_insert_default();
            }
            ('\\', None | Some('"')) => {
                let Some(next) = chars.next() else { bail!(unmatched(text, "backslash")) };
                word.get_or_insert_default().push(next);
            }
            (blank, None) if blank.is_whitespace() => words.extend(word.take()),
            // The rest of the line is a comment.
            ('#', None) if word.is_none() => drop(chars.find(|ch| *ch == '\n')),
            (other, _) => word.get_or_insert_default().push(other),
        }
    }
    if quote.is_some() {
        bail!(unmatched(text, "quote"));
    }
    words.extend(word);
    Ok(words)
}

fn unmatched(text: &str, token: &str) -> Usage {
    Usage(format!("invalid command `{text}`: unmatched {token}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_use_go_syntax() {
        assert_eq!(duration("5s"), Ok(5_000_000_000));
        assert_eq!(duration("1m30s"), Ok(90_000_000_000));
        assert_eq!(duration("1.5s"), Ok(1_500_000_000));
        assert_eq!(duration("250ms"), Ok(250_000_000));
        assert_eq!(duration("0"), Ok(0));
        for bad in ["", "5", "s", "5x", "-1s", "5s3", "1e3s", "999999999999h", "1..2s"] {
            assert!(duration(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn texts_split_as_in_a_shell() {
        let cases: [(&str, &[&str]); 6] = [
            ("a#b #c 'd\ne", &["a#b", "e"]),
            ("", &[]),
            ("  a  b ", &["a", "b"]),
            ("a '' \"b c\"d", &["a", "", "b cd"]),
            (r#"a\ b "\"" '\'"#, &["a b", "\"", "\\"]),
            ("x=\"y z\"", &["x=y z"]),
        ];
        for (text, expected) in cases {
            assert_eq!(words(text).unwrap(), expected, "{text}");
        }
    }
}
