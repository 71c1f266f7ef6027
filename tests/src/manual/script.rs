//! `tests/manual.txt`: what the pages' commands need in a lab, and what they must print. The top
//! of that file explains its lines.

use std::{collections::BTreeMap, fs};

use anyhow::{Context, Result, bail};

use super::root;

/// The whole file.
#[derive(Debug, Default)]
pub struct Script {
    /// Commands that run once, before all pages.
    pub setup: Vec<String>,
    /// Commands that run after each page.
    pub cleanup: Vec<String>,
    /// Names that examples take for granted, and the command that creates each.
    pub objects: BTreeMap<String, String>,
    /// The pages that it knows, in the order in which they run.
    pub pages: Vec<PageScript>,
}

/// What it says of one page.
#[derive(Debug)]
pub struct PageScript {
    /// The page's path.
    pub path: String,
    /// What it says of the page's commands.
    pub cues: Vec<Cue>,
}

/// What it says of the commands that contain some text.
#[derive(Debug, Default)]
pub struct Cue {
    /// That text.
    pub at: String,
    /// Commands that run first.
    pub before: Vec<String>,
    /// Commands that must succeed soon afterwards.
    pub after: Vec<String>,
    /// The node that it runs on, if not `m1`.
    pub on: Option<String>,
    /// Placeholders, and what replaces each.
    pub with: Vec<(String, String)>,
    /// What it must print.
    pub prints: Vec<String>,
    /// It goes on until it is interrupted.
    pub follows: bool,
    /// It must fail.
    pub fails: bool,
    /// Why it cannot run in a lab.
    pub skip: Option<String>,
}

impl Script {
    /// Reads it.
    ///
    /// # Errors
    /// At a line that makes no sense.
    pub fn read() -> Result<Self> {
        let text = fs::read_to_string(root().join("tests/manual.txt"))?;
        let mut script = Self::default();
        for line in text.replace("\\\n", "").lines().map(str::trim) {
            if !line.is_empty() && !line.starts_with('#') {
                script.take(line).with_context(|| format!("tests/manual.txt: {line}"))?;
            }
        }
        Ok(script)
    }

    fn take(&mut self, line: &str) -> Result<()> {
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
                    cues.last_mut().context("no `at` is above it")?.take(&key, value)?;
                }
            }
        }
        Ok(())
    }
}

impl Cue {
    fn take(&mut self, key: &str, value: String) -> Result<()> {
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
