//! Checks that identifiers use standard technical terms, such as `timeout` and not
//! `patience`, so that a search for a term finds the code.

use std::fs;

use crate::tidy::{files, relative_path};

/// Words that must not appear in a name, and the terms to use instead.
const AVOIDED: &[(&[&str], &str)] = &[
    (&["patience"], "timeout"),
    (&["said", "told", "tell"], "message, output, send or report"),
    (&["hear", "heard", "hearsay"], "receive"),
    (&["news"], "notification"),
    (&["doubt"], "health check"),
    (&["shelf"], "state file"),
    (&["burden"], "load"),
    (&["judge", "judged"], "validate or evaluate"),
    (&["mend"], "fix"),
];
const KEYWORDS: &[&str] = &["let", "const", "static", "fn", "struct", "enum", "type", "mod"];
const QUALIFIERS: &[&str] = &["pub", "pub(crate)", "pub(super)", "async", "mut"];

/// Returns the name that a line declares.
fn declared_name(line: &str) -> Option<&str> {
    let mut tokens = line.split_whitespace().filter(|token| !QUALIFIERS.contains(token));
    tokens.next().filter(|token| KEYWORDS.contains(token))?;
    let token = tokens.find(|token| !KEYWORDS.contains(token))?;
    let name = token.split(|c: char| !c.is_alphanumeric() && c != '_').next()?;

    // A pattern that begins with a path only uses that name.
    let is_path = token[name.len()..].starts_with("::");
    (!is_path).then_some(name)
}

/// Returns the better term if the line declares a name with an avoided word.
fn advice(line: &str) -> Option<&'static str> {
    let name = heck::AsSnakeCase(declared_name(line)?).to_string();
    let is_used = |word: &&str| name.split('_').any(|part| part == *word);
    AVOIDED.iter().find(|(words, _)| words.iter().any(is_used)).map(|(_, term)| *term)
}

#[test]
fn avoided_words_are_found_in_each_case_style() {
    for line in ["let mut patience = 1;", "const DNS_PATIENCE: u8", "pub struct MyPatience;"] {
        assert_eq!(advice(line), Some("timeout"), "{line}");
    }
    for line in ["struct SaId(u64);", "fn heartbeat() {", "// let news"] {
        assert_eq!(advice(line), None, "{line}");
    }
    assert_eq!(advice("let Heard::Bid(bid) = frame else { return };"), None);
}

#[test]
fn names_use_the_standard_terms() {
    let mut offences = Vec::new();
    for path in files(&[".rs"]) {
        for (line, number) in fs::read_to_string(&path).unwrap().lines().zip(1..) {
            if let Some(term) = advice(line) {
                let path = relative_path(&path);
                offences.push(format!("{path}:{number}: use {term}: {}", line.trim()));
            }
        }
    }
    assert!(offences.is_empty(), "rename these:\n{}", offences.join("\n"));
}
