//! Reads the files of `--env-file`: the part of Compose's `.env` format whose values are literal.

use std::collections::BTreeMap;

use anyhow::{Context, Result};

use crate::encoding::decode;

/// Adds a file's variables. Errors do not quote it, because its values may be passwords.
pub(super) fn read(file: &str, bytes: &[u8], all: &mut BTreeMap<String, String>) -> Result<()> {
    let text = decode(bytes).with_context(|| format!("cannot read {file}"))?;
    for (number, line) in (1..).zip(text.replace("\r\n", "\n").split(['\n', '\r']).map(str::trim)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, value) = variable(line).with_context(|| {
            format!(
                "{file}:{number}: expected NAME=VALUE on one line; nothing is expanded here, so \
                 put a value with `$` or `\\` in single quotes"
            )
        })?;
        all.insert(name.to_owned(), value.to_owned());
    }
    Ok(())
}

/// Returns `None` also for a value that Compose would read differently.
fn variable(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.strip_prefix("export ").unwrap_or(line).split_once('=')?;
    let name = Some(name.trim()).filter(|it| !it.is_empty() && !it.contains([' ', '\t']))?;
    let (value, rest) = match value.trim_start().split_at_checked(1) {
        Some(("'", quoted)) => quoted.split_once('\'')?,
        Some(("\"", quoted)) => quoted.split_once('"').filter(|it| !it.0.contains(['$', '\\']))?,
        _ => (
            value.split(" #").next()?.split("\t#").next().filter(|it| !it.contains('$'))?.trim(),
            "",
        ),
    };
    (rest.is_empty() || rest.trim_start().starts_with('#')).then_some((name, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_literal_or_refused() {
        let file = "\u{feff}# c\nA=1 # b\n\nexport B = 'x $y' # c\nC=\"a #b\"\nD=\nE=é#=\nA=2";
        for end in ["\n", "\r\n", "\r"] {
            let mut all = BTreeMap::new();
            read("f", file.replace('\n', end).as_bytes(), &mut all).unwrap();
            assert_eq!(Vec::from_iter(all.values()), ["2", "x $y", "a #b", "", "é#="]);
        }
        for line in ["A=$B", "A=\"${B}\"", "A=\"x\\n\"", "A='open", "A='x'y", "A", "=1", "A B=1"] {
            assert_eq!(variable(line), None, "{line}");
        }
    }
}
