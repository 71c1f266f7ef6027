//! Files of variables: `--env-file`, and `env_file` in a stack.

use anyhow::{Context, Result, bail};

use crate::text::decode;

/// Returns the lines `NAME=VALUE` and `NAME` of a file, without blank lines and comments. Warnings
/// are added to `notes`.
pub(crate) fn variables(file: &str, bytes: &[u8], notes: &mut Vec<String>) -> Result<Vec<String>> {
    let text = decode(bytes).with_context(|| format!("cannot read {file}"))?;
    let text = text.replace("\r\n", "\n");
    if text.trim_end().contains('\r') {
        notes.push(format!(
            "{file} has lines that end with CR alone, which `docker` joins into one: save it \
             with LF if you use both clients"
        ));
    }
    let mut found = Vec::new();
    for (number, line) in (1..).zip(text.split(['\n', '\r']).map(str::trim_start)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let name = line.split_once('=').map_or(line, |(name, _)| name);
        if name.is_empty() || name.contains([' ', '\t']) {
            bail!("{file}:{number}: `{name}` is not the name of a variable: use NAME=VALUE");
        }
        found.push(line.to_owned());
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "\u{feff}# c\nA=1 # b\n\n  HOME\nB=\n";

    #[test]
    fn every_line_end_gives_the_same_variables() {
        for (end, warnings) in [("\n", 0), ("\r\n", 0), ("\r", 1)] {
            let mut notes = Vec::new();
            let read = variables("f", FILE.replace('\n', end).as_bytes(), &mut notes).unwrap();
            assert_eq!(read, ["A=1 # b", "HOME", "B="], "{end:?}");
            assert_eq!(notes.len(), warnings, "{end:?}");
        }
    }

    #[test]
    fn a_bad_name_is_refused_with_its_line() {
        let err = variables("f", b"A=1\r\nexport B=secret\r\n", &mut Vec::new()).unwrap_err();
        assert_eq!(
            err.to_string(),
            "f:2: `export B` is not the name of a variable: use NAME=VALUE"
        );
    }
}
