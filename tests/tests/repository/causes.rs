//! Checks that code branches on typed causes and never on the text of an error.

use std::fs;

use crate::tidy::{files, relative_path};

/// The variables and expressions that hold an error's text in this workspace.
const TEXTS: &[&str] = &[
    "err",
    "error",
    "message",
    "why",
    "reason",
    "complaint",
    "detail",
    "error_chain(&err)",
    "error_chain(&error)",
];
/// Source fragments that search or compare a string. Each ends with the opening quote of the
/// literal that is searched for.
const SEARCHES: &[&str] = &[
    ".contains(\"",
    ".starts_with(\"",
    ".ends_with(\"",
    ".strip_prefix(\"",
    ".split_once(\"",
    ".find(\"",
    " == \"",
];
/// A function that cannot avoid matching on an error's text is exempt if its comment has this
/// marker, followed by the reason.
const EXCUSE: &str = "Decides by text:";

fn searches_an_error(line: &str) -> bool {
    let is_text = |before: &str| {
        let before = before.trim_end_matches(".to_string()");
        let rests = TEXTS.iter().filter_map(|name| before.strip_suffix(name));
        rests.into_iter().any(|rest| !rest.ends_with(|c: char| c.is_alphanumeric() || c == '_'))
    };
    SEARCHES.iter().any(|search| line.match_indices(search).any(|(at, _)| is_text(&line[..at])))
}

/// Returns the numbers of the non-test lines that search an error's text without an exemption.
fn offences(source: &str) -> Vec<usize> {
    let product = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let (mut announced, mut excused, mut found) = (false, false, Vec::new());
    for (index, line) in product.lines().enumerate() {
        if line.trim_start().starts_with("//") {
            announced |= line.contains(EXCUSE);
            continue;
        }
        if line.split_whitespace().any(|word| word == "fn") {
            excused = std::mem::take(&mut announced);
        }
        // Assertions are exempt, because fuzz targets check error texts just as tests do.
        let decides = !excused && !line.trim_start().starts_with("assert");
        found.extend((decides && searches_an_error(line)).then_some(index + 1));
    }
    found
}

#[test]
fn nothing_decides_by_the_text_of_an_error() {
    let sample = "/// Decides by text: nft.\nfn a() { err.contains(\"x\") }\n\
                  fn b() { e.message == \"x\" }\nfn c() { stderr.contains(\"x\") }";
    assert_eq!(offences(sample), [3]);
    let mut wrong = Vec::new();
    for path in files(&[".rs"]) {
        let name = relative_path(&path);
        // Tests may check error texts, and modules named `legacy` must classify the error texts of
        // older releases.
        let exempt = ["tests", "bench/", "/sim", "legacy"].iter().any(|part| name.contains(part));
        if !exempt {
            let lines = offences(&fs::read_to_string(&path).unwrap());
            wrong.extend(lines.into_iter().map(|line| format!("{name}:{line}")));
        }
    }
    assert!(
        wrong.is_empty(),
        "give the error a typed cause. If a foreign program forces this, do it in one function \
         whose comment says `{EXCUSE}` and why:\n{}",
        wrong.join("\n")
    );
}

#[test]
fn only_the_daemons_api_modules_know_http_errors() {
    for path in files(&[".rs"]) {
        let name = relative_path(&path);
        let serves_api = name.contains("/api") || name.contains("_api/");
        if name.starts_with("control/meshd/src/") && !serves_api {
            let source = fs::read_to_string(&path).unwrap();
            assert!(!source.contains("ApiError"), "{name}: return a typed error instead");
        }
    }
}
