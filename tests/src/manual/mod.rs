//! Reads the manual: its pages, and their commands, links and headings.
//!
//! `tests/tests/repository/manual.rs` checks those without a cluster. `cases::manual` runs the
//! commands in a lab, with the [`script`] of `tests/manual.txt`.

pub mod script;
pub mod shell;

use std::{fs, path::PathBuf, process::Command};

use anyhow::{Context, Result, ensure};

/// Returns the root directory of the repository.
#[must_use]
pub fn root() -> PathBuf {
    concat!(env!("CARGO_MANIFEST_DIR"), "/..").into()
}

/// Lists the files that match any of the git pathspecs, relative to the [`root`].
///
/// # Errors
/// Fails if no file matches.
pub fn files(patterns: &[&str]) -> Result<Vec<String>> {
    let listed = Command::new("git")
        .args(["ls-files", "--cached", "--others", "--exclude-standard", "--"])
        .args(patterns)
        .current_dir(root())
        .output()
        .context("run git")?;
    let listed = String::from_utf8_lossy(&listed.stdout);
    let paths = listed.lines().filter(|path| root().join(path).is_file());
    let paths: Vec<_> = paths.map(str::to_owned).collect();
    ensure!(!paths.is_empty(), "no file matches {patterns:?}: is this a git tree?");
    Ok(paths)
}

/// Every page of the manual.
///
/// # Errors
/// When one cannot be read.
pub fn pages() -> Result<Vec<Page>> {
    let paths = files(&[
        "README.md",
        "ARCHITECTURE.md",
        "CONTRIBUTING.md",
        "SECURITY.md",
        "docs/*.md",
        "ebpf/README.md",
    ])?;
    paths.iter().map(|path| Page::read(path)).collect()
}

/// A Markdown file.
#[derive(Debug, Default)]
pub struct Page {
    /// Its path from the [`root`].
    pub path: String,
    /// The shell commands in the page's code blocks. In a block with `$` prompts, only the prompted
    /// lines count. Other blocks count only if they are marked `sh` or `bash`.
    pub commands: Vec<Line>,
    /// The page's inline code spans: the text in backticks outside code blocks.
    pub spans: Vec<Line>,
    /// The targets of its links.
    pub links: Vec<Line>,
    /// The anchors of its headings, as GitHub makes them.
    pub anchors: Vec<String>,
}

/// A command, an inline code span or a link target, with its position in the page.
#[derive(Debug, PartialEq, Eq)]
pub struct Line {
    /// The number of the line on which `text` begins, counted from 1.
    pub number: usize,
    /// The text, as it is written in the page.
    pub text: String,
}

impl Page {
    /// Reads the file at a path from the [`root`].
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn read(path: &str) -> Result<Self> {
        let text = fs::read_to_string(root().join(path)).with_context(|| format!("read {path}"))?;
        Ok(Self::parse(path, &text))
    }

    fn parse(path: &str, text: &str) -> Self {
        let mut page = Self { path: path.to_owned(), ..Self::default() };
        let mut lines = (1..).zip(text.lines()).peekable();
        while let Some((number, line)) = lines.next() {
            if let Some(language) = fence(line) {
                let block = lines.by_ref().take_while(|(_, line)| fence(line).is_none());
                page.parse_block(language, &block.collect::<Vec<_>>());
            } else if line.starts_with('#') {
                page.parse_heading(line);
            } else if !line.is_empty() {
                // Join the lines of a paragraph, because an inline code span may continue on the
                // next line. A table row, a heading or a code fence ends the paragraph.
                let continues = |(_, next): &(usize, &str)| {
                    !next.is_empty() && !next.starts_with(['|', '#']) && fence(next).is_none()
                };
                let mut paragraph = line.to_owned();
                while let Some((_, next)) = lines.next_if(continues) {
                    paragraph = format!("{paragraph}\n{next}");
                }
                page.parse_paragraph(number, &paragraph);
            }
        }
        page
    }

    fn parse_block(&mut self, language: &str, block: &[(usize, &str)]) {
        let prompted = block.iter().any(|(_, line)| line.starts_with("$ "));
        if !prompted && !matches!(language, "sh" | "bash") {
            return;
        }
        let mut lines = block.iter();
        while let Some(&(number, line)) = lines.next() {
            let line = if prompted { line.strip_prefix("$ ").unwrap_or_default() } else { line };
            let mut text = line.trim_start().to_owned();
            if text.is_empty() || text.starts_with('#') {
                continue;
            }
            while shell::parse(&text).is_none()
                && let Some((_, more)) = lines.next()
            {
                text = format!("{text}\n{more}");
            }
            self.commands.push(Line { number, text });
        }
    }

    fn parse_heading(&mut self, line: &str) {
        let title = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        let anchor = title.replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "");
        let mut numbered = (1..).map(|number| format!("{anchor}-{number}"));
        let mut free = anchor.clone();
        while self.anchors.contains(&free) {
            free = numbered.next().unwrap_or_default();
        }
        self.anchors.push(free);
    }

    fn parse_paragraph(&mut self, mut number: usize, paragraph: &str) {
        for (index, piece) in paragraph.split('`').enumerate() {
            if index % 2 == 1 {
                let text = piece.replace('\n', " ").replace("\\|", "|");
                self.spans.push(Line { number, text });
            } else {
                let targets = piece.split("](").skip(1).filter_map(|rest| rest.split(')').next());
                self.links.extend(targets.map(|target| Line { number, text: target.to_owned() }));
            }
            number += piece.matches('\n').count();
        }
    }
}

/// Returns the language of a code fence, or `None` if the line is not a fence.
fn fence(line: &str) -> Option<&str> {
    line.trim_start().strip_prefix("```")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_is_split_into_commands_spans_links_and_anchors() {
        let page = Page::parse(
            "x.md",
            "# The `host`'s name\n\nSee [`a`](a.md#b) and `node\nls`, not `[c](d)`.\n\n\
             ```sh\n# why\none \\\n  two\ncat <<'END'\nthree\nEND\n```\n\
             ```text\n$ four\nits output\n```\n```\nfive\n```\n## The host's name\n",
        );
        let numbered = |lines: &[Line]| -> Vec<String> {
            lines.iter().map(|line| format!("{} {}", line.number, line.text)).collect()
        };
        assert_eq!(page.anchors, ["the-hosts-name", "the-hosts-name-1"]);
        assert_eq!(numbered(&page.links), ["3 a.md#b"]);
        assert_eq!(numbered(&page.spans), ["3 a", "3 node ls", "4 [c](d)"]);
        let commands = ["8 one \\\n  two", "10 cat <<'END'\nthree\nEND", "15 four"];
        assert_eq!(numbered(&page.commands), commands);
    }
}
