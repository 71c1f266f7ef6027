//! A file in which the processes of a test run record the start and end of each lab, each test
//! case, and each larger part such as the lints.
//!
//! It answers what was still running when the run was stopped, and what has passed at which cost.

use std::{
    collections::BTreeMap,
    env, fs,
    io::Write as _,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};

use crate::cost::Cost;

/// The environment variable that passes the timeline file's path to the test programs.
pub const TIMELINE: &str = "MESH_TESTS_TIMELINE";

/// The kinds of work that a timeline records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A part of the run, such as the lints.
    Part,
    /// A lab, by the name that `meshctl lab down --name` takes.
    Lab,
    /// A lab case, or a unit or integration test.
    Case,
}

impl Kind {
    const ALL: [Self; 3] = [Self::Part, Self::Lab, Self::Case];

    /// The kind's name in the file and in messages.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Part => "part",
            Self::Lab => "lab",
            Self::Case => "case",
        }
    }
}

/// A handle to the timeline file. If the process is not part of a `cargo xtask test` run, there is
/// no file, and nothing is recorded.
#[derive(Debug, Clone)]
pub struct Timeline(Option<PathBuf>);

/// A piece of work in progress. Dropping it records its end.
#[derive(Debug)]
pub struct Span {
    timeline: Timeline,
    /// The kind and the name, separated by a tab, as they are written to the timeline file.
    what: String,
    began: Instant,
}

/// The contents of a timeline.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Recorded {
    /// The steps that began and have not ended, oldest first.
    pub running: Vec<(Kind, String)>,
    /// The steps that ended, with their durations.
    pub ended: Vec<(Kind, String, Duration)>,
    /// The tests that passed, by their names in the [table of groups](crate::groups).
    pub passed: BTreeMap<String, Cost>,
}

impl Timeline {
    /// Creates an empty timeline at `path`.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn create(path: &Path) -> Result<Self> {
        let path = std::path::absolute(path)?;
        fs::write(&path, "").with_context(|| format!("write {}", path.display()))?;
        Ok(Self(Some(path)))
    }

    /// Returns the timeline that another process has created.
    #[must_use]
    pub fn open(path: &Path) -> Self {
        Self(Some(path.to_owned()))
    }

    /// Returns the timeline of the run that started this process.
    #[must_use]
    pub fn inherited() -> Self {
        Self(env::var_os(TIMELINE).map(PathBuf::from))
    }

    /// Returns the environment variables that make a child process write to this timeline.
    pub fn environment(&self) -> impl Iterator<Item = (&'static str, &Path)> {
        self.0.iter().map(|path| (TIMELINE, path.as_path()))
    }

    /// Records the start of a part, lab or case. Dropping the returned `Span` records its end.
    #[must_use]
    pub fn begin(&self, kind: Kind, name: &str) -> Span {
        let what = format!("{}\t{name}", kind.word());
        self.append(&what);
        Span { timeline: self.clone(), what, began: Instant::now() }
    }

    /// Records that a test has passed.
    pub fn pass(&self, name: &str, cost: Cost) {
        self.append(&format!("pass\t{name}\t{}\t{}", cost.cpu.as_millis(), cost.wall.as_millis()));
    }

    /// Reads all that was recorded so far.
    #[must_use]
    pub fn read(&self) -> Recorded {
        let text = self.0.as_ref().and_then(|path| fs::read_to_string(path).ok());
        parse(&text.unwrap_or_default())
    }

    /// Appends a line in a single write, so that lines of several processes do not interleave.
    /// Errors are ignored: a lost line only shortens the summary, and should not fail a test.
    fn append(&self, line: &str) {
        if let Some(path) = &self.0
            && let Ok(mut file) = fs::OpenOptions::new().append(true).open(path)
        {
            let _ = file.write_all(format!("{line}\n").as_bytes());
        }
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        self.timeline.append(&format!("{}\t{}", self.what, self.began.elapsed().as_millis()));
    }
}

/// Parses the timeline file. Each line has a kind and a name. A line that records an end also has
/// the duration, in milliseconds.
fn parse(text: &str) -> Recorded {
    let mut recorded = Recorded::default();
    for line in text.lines() {
        recorded.passed.extend(parse_pass(line));

        let mut fields = line.split('\t');
        let kind = fields.next().and_then(|word| Kind::ALL.into_iter().find(|k| k.word() == word));
        let (Some(kind), Some(name)) = (kind, fields.next()) else { continue };
        match fields.next().and_then(|millis| millis.parse().ok()) {
            None => recorded.running.push((kind, name.to_owned())),
            Some(millis) => {
                recorded.running.retain(|other| (other.0, other.1.as_str()) != (kind, name));
                recorded.ended.push((kind, name.to_owned(), Duration::from_millis(millis)));
            }
        }
    }
    recorded
}

fn parse_pass(line: &str) -> Option<(String, Cost)> {
    let mut fields = line.strip_prefix("pass\t")?.split('\t');
    let name = fields.next()?.to_owned();
    let mut time = || fields.next()?.parse().ok().map(Duration::from_millis);
    Some((name, Cost { cpu: time()?, wall: time()? }))
}

impl Recorded {
    /// Returns the `count` slowest finished entries of this kind, slowest first.
    #[must_use]
    pub fn slowest(&self, kind: Kind, count: usize) -> Vec<(&str, Duration)> {
        let of_kind = self.ended.iter().filter(|(other, ..)| *other == kind);
        let mut all: Vec<_> = of_kind.map(|(_, name, took)| (name.as_str(), *took)).collect();
        all.sort_by_key(|(_, took)| std::cmp::Reverse(*took));
        all.truncate(count);
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_span_runs_until_it_is_dropped() {
        let path = env::temp_dir().join(format!("mesh-timeline-{}", std::process::id()));
        let timeline = Timeline::create(&path).unwrap();
        let _labs = timeline.begin(Kind::Part, "labs");
        drop(timeline.begin(Kind::Case, "labs"));
        let recorded = timeline.read();
        fs::remove_file(path).unwrap();
        assert_eq!(recorded.running, [(Kind::Part, "labs".to_owned())]);
        assert_eq!(recorded.slowest(Kind::Case, 10).len(), 1);
    }

    #[test]
    fn the_slowest_come_first() {
        let recorded = parse("case\ta\t5\ncase\tb\t70\npart\tc\t900\ncase\td\t20\n");
        let millis = Duration::from_millis;
        assert_eq!(recorded.slowest(Kind::Case, 2), [("b", millis(70)), ("d", millis(20))]);
    }
}
