//! What a test run says at its end beside its failures, whichever of its programs found it.

use std::{env, fmt, fs, path::Path};

use anyhow::{Context, Result, ensure};

/// So many tests may fail at first and pass alone, in a whole run. More of them are no accident.
pub const UNSTABLE_MAX: usize = 3;

/// Names the file in which a program leaves its notes to the run that it is a part of.
pub const NOTES: &str = "MESH_TESTS_NOTES";

/// Tests that neither failed nor simply passed. Of each the first line is shown.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Notes {
    /// What failed at first and passed alone.
    pub unstable: Vec<String>,
    /// What cannot run here, and why.
    pub skipped: Vec<String>,
}

impl Notes {
    /// Ends a run: prints them, and judges whether there are too many. In a program that is a part
    /// of another run they are left to that.
    ///
    /// # Errors
    /// With more than [`UNSTABLE_MAX`] unstable tests, or if nothing can be left.
    pub fn close(&self) -> Result<()> {
        if let Some(file) = env::var_os(NOTES) {
            return self.leave(file.as_ref());
        }
        print!("{self}");
        let few = self.unstable.len() <= UNSTABLE_MAX;
        ensure!(few, "more than {UNSTABLE_MAX} unstable tests fail the run");
        Ok(())
    }

    fn leave(&self, file: &Path) -> Result<()> {
        let text = serde_json::to_vec(&[&self.unstable, &self.skipped])?;
        fs::write(file, text).with_context(|| format!("write {}", file.display()))
    }

    /// Adds what a program left, if anything, and clears it away.
    ///
    /// # Errors
    /// When that cannot be read or removed.
    pub fn take(&mut self, file: &Path) -> Result<()> {
        if !file.exists() {
            return Ok(());
        }
        let text = fs::read(file).with_context(|| format!("read {}", file.display()))?;
        fs::remove_file(file).with_context(|| format!("remove {}", file.display()))?;
        let [unstable, skipped]: [Vec<String>; 2] = serde_json::from_slice(&text)?;
        self.unstable.extend(unstable);
        self.skipped.extend(skipped);
        Ok(())
    }
}

impl fmt::Display for Notes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (what, tests) in [
            ("unstable: failed at first, passed alone", &self.unstable),
            ("skipped: not tested in this run", &self.skipped),
        ] {
            if !tests.is_empty() {
                writeln!(f, "{} {what}", tests.len())?;
            }
            for test in tests {
                writeln!(f, "    {}", test.lines().next().unwrap_or_default())?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unstable(names: &[&str]) -> Notes {
        let unstable = names.iter().map(|&name| name.to_owned()).collect();
        Notes { unstable, ..Notes::default() }
    }

    #[test]
    fn too_many_unstable_tests_fail_the_run() {
        assert!(unstable(&["a", "b", "c"]).close().is_ok());
        assert!(unstable(&["a", "b", "c", "d"]).close().is_err());
    }

    #[test]
    fn notes_of_programs_add_up() {
        let file = env::temp_dir().join(format!("mesh-notes-{}", std::process::id()));
        let skipped = vec!["c: none here".to_owned()];
        Notes { skipped, ..unstable(&["b: broke\nas follows"]) }.leave(&file).unwrap();
        let mut all = unstable(&["a"]);
        for _ in 0..2 {
            all.take(&file).unwrap();
        }
        assert_eq!(
            all.to_string(),
            "2 unstable: failed at first, passed alone\n    a\n    b: broke\n\
             1 skipped: not tested in this run\n    c: none here\n"
        );
        assert_eq!(Notes::default().to_string(), "");
    }
}
