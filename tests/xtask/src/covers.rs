//! The file `tests/covers.txt`: the source paths in which each group of tests would notice a fault.

use std::{fs, path::Path, str::FromStr};

use anyhow::{Context as _, Result, ensure};

/// The file's path in the repository.
pub const FILE: &str = "tests/covers.txt";

/// Some groups, and the patterns of the paths that they cover.
#[derive(Debug, Default)]
pub struct Entry {
    /// Each name also stands for the groups below it.
    pub groups: Vec<String>,
    pub patterns: Vec<String>,
}

/// All entries of the file.
#[derive(Debug)]
pub struct Covers {
    pub entries: Vec<Entry>,
}

impl Covers {
    /// Reads the file of the repository at `root`.
    ///
    /// # Errors
    /// When the file is missing, or an entry lacks groups or patterns.
    pub fn read(root: &Path) -> Result<Self> {
        let text = fs::read_to_string(root.join(FILE)).with_context(|| format!("read {FILE}"))?;
        text.parse()
    }

    /// The names of the groups that cover a file.
    pub fn groups_of(&self, file: &str) -> impl Iterator<Item = &str> {
        let covers = move |entry: &&Entry| entry.patterns.iter().any(|path| matches(path, file));
        self.entries.iter().filter(covers).flat_map(|entry| &entry.groups).map(String::as_str)
    }
}

/// Whether a file's path begins with `pattern`, in which `*` stands for any text.
#[must_use]
pub fn matches(pattern: &str, file: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(rest) = parts.next().and_then(|first| file.strip_prefix(first)) else { return false };

    parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1)).is_some()
}

impl FromStr for Covers {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut entries = Vec::new();
        let mut entry = Entry::default();
        for (number, line) in crate::content_lines(text) {
            let words = line.split_whitespace().map(str::to_owned);
            if line.starts_with(char::is_whitespace) {
                ensure!(!entry.groups.is_empty(), "{FILE}:{number}: paths before any group");
                entry.patterns.extend(words);
                continue;
            }

            if !entry.patterns.is_empty() {
                entries.push(std::mem::take(&mut entry));
            }
            entry.groups.extend(words);
        }

        ensure!(!entry.patterns.is_empty(), "{FILE}: the last entry has no indented paths");
        entries.push(entry);
        Ok(Self { entries })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_gets_the_groups_of_all_entries_that_match() {
        let covers: Covers = "# x\na b\nc\n  dns/\nd\n  ebpf/ *src/*zone\n".parse().unwrap();
        let groups = |file| Vec::from_iter(covers.groups_of(file)).concat();

        assert_eq!(groups("dns/src/a/zone.rs"), "abcd");
        assert_eq!(groups("dns/zone/src/a.rs"), "abc");
        assert_eq!(groups("docs/dns/a.md"), "");
    }
}
