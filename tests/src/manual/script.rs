//! Parses `tests/manual.txt`, which says what the manual's commands need in a lab and what they
//! must print. The top of that file explains its syntax.

use std::{collections::BTreeMap, fs};

use anyhow::{Context, Result, bail};

use super::root;

/// The parsed contents of `tests/manual.txt`.
#[derive(Debug, Default)]
pub struct Script {
    /// Commands that run once, before all pages.
    pub setup: Vec<String>,
    /// Commands that run after each page.
    pub cleanup: Vec<String>,
    /// The objects that examples assume to exist, by name, with the command that creates each.
    pub objects: BTreeMap<String, String>,
    /// The pages that the script covers, in the order in which they run.
    pub pages: Vec<PageScript>,
}

/// The section of `tests/manual.txt` for one page of the manual.
#[derive(Debug)]
pub struct PageScript {
    /// The page's path.
    pub path: String,
    /// The instructions for the page's commands.
    pub cues: Vec<Cue>,
}

/// Instructions from `tests/manual.txt` on how to test a command of the manual. They apply to the
/// commands that contain the text `at`.
#[derive(Debug, Default)]
pub struct Cue {
    /// The text that selects the commands.
    pub at: String,
    /// Set-up commands that run before the manual's command.
    pub before: Vec<String>,
    /// Checks that must succeed soon after the manual's command has run.
    pub after: Vec<String>,
    /// The node to run the command on, if not `m1`.
    pub on: Option<String>,
    /// Placeholders, and what replaces each.
    pub with: Vec<(String, String)>,
    /// Texts that the command must print.
    pub prints: Vec<String>,
    /// Whether the command runs until it is interrupted.
    pub follows: bool,
    /// Whether the command must fail.
    pub fails: bool,
    /// The reason why the command cannot run in a lab, if it cannot.
    pub skip: Option<String>,
}

impl Script {
    /// Reads and parses `tests/manual.txt`.
    ///
    /// # Errors
    /// Fails at the first invalid line.
    pub fn read() -> Result<Self> {
        let text = fs::read_to_string(root().join("tests/manual.txt"))?;
        let mut script = Self::default();
        for line in text.replace("\\\n", "").lines().map(str::trim) {
            if !line.is_empty() && !line.starts_with('#') {
                script.parse_line(line).with_context(|| format!("tests/manual.txt: {line}"))?;
            }
        }
        Ok(script)
    }

    fn parse_line(&mut self, line: &str) -> Result<()> {
        let (key, value) = first_word(line);
        match key.as_str() {
            "setup" => self.setup.push(value),
            "cleanup" => self.cleanup.push(value),
            "object" => self.objects.extend([first_word(&value)]),
            "page" => self.pages.push(PageScript { path: value, cues: Vec::new() }),
            _ => {
                let cues = &mut self.pages.last_mut().context("no `page` is above it")?.cues;
                if key == "at" {
                    cues.push(Cue { at: value, ..Cue::default() });
                } else {
                    cues.last_mut().context("no `at` is above it")?.parse_line(&key, value)?;
                }
            }
        }
        Ok(())
    }
}

impl Cue {
    fn parse_line(&mut self, key: &str, value: String) -> Result<()> {
        match key {
            "before" => self.before.push(value),
            "after" => self.after.push(value),
            "on" => self.on = Some(value),
            "with" => self.with.push(first_word(&value)),
            "prints" => self.prints.push(value),
            "follows" => self.follows = true,
            "fails" => self.fails = true,
            "skip" if !value.is_empty() => self.skip = Some(value),
            _ => bail!("the first word is unknown, or lacks its value"),
        }
        Ok(())
    }
}

fn first_word(line: &str) -> (String, String) {
    let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
    (word.to_owned(), rest.trim().to_owned())
}
