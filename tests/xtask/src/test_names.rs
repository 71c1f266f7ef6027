//! Lists the tests of an executable, and checks patterns against their names.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::shell::command_line;

/// Returns the names that a test executable lists.
pub(crate) fn listed(program: &mut Command) -> Result<Vec<String>> {
    Ok(names_in(&listing(program)?))
}

/// Returns what a test executable prints for `--list`.
pub(crate) fn listing(program: &mut Command) -> Result<String> {
    let output = program.arg("--list").output().context("list tests")?;
    ensure!(output.status.success(), "{}: {}", command_line(program), output.status);
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the names in a [`listing`].
pub(crate) fn names_in(listing: &str) -> Vec<String> {
    listing.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect()
}

/// Fails unless each pattern is a part of some name. `what` says what the names belong to.
pub(crate) fn each_matches(
    patterns: impl IntoIterator<Item = impl AsRef<str>>,
    names: &[String],
    what: &str,
) -> Result<()> {
    let patterns = patterns.into_iter().map(|pattern| pattern.as_ref().to_owned());
    let idle: Vec<_> = patterns.filter(|it| !names.iter().any(|name| name.contains(it))).collect();
    ensure!(idle.is_empty(), "no name of a {what} contains {idle:?}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::each_matches;

    #[test]
    fn one_pattern_without_a_test_is_an_error() {
        let names = ["a::b".to_owned(), "lab/c/d".to_owned()];
        each_matches(["b", "/c/"], &names, "test").unwrap();
        let error = each_matches(["b", "typo"], &names, "test").unwrap_err();
        assert_eq!(error.to_string(), "no name of a test contains [\"typo\"]");
    }
}
