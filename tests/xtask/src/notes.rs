//! The flaky ("unstable") and skipped tests that a run lists at its end, collected from all its
//! test programs.

use std::{env, fmt, fs, path::Path};

use anyhow::{Context, Result, ensure};

/// The maximum number of flaky tests in a run. A test is flaky if it fails and then passes when
/// rerun alone. More of them indicate a real fault.
pub const UNSTABLE_MAX: usize = 3;

/// The environment variable through which `cargo xtask test` gives a test program a file path. The
/// program lists its flaky and skipped tests in that file.
pub const NOTES: &str = "MESH_TESTS_NOTES";

/// The flaky and the skipped tests. Only the first line of each entry is shown.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Notes {
    /// Tests that failed at first and passed when rerun alone.
    pub unstable: Vec<String>,
    /// Tests that cannot run here, each with the reason.
    pub skipped: Vec<String>,
}

impl Notes {
    /// Prints the flaky and skipped tests, and fails if too many are flaky. If `cargo xtask test`
    /// started this program, it writes them to the file that [`NOTES`] names instead.
    ///
    /// # Errors
    /// When more than [`UNSTABLE_MAX`] tests are unstable, or the file cannot be written.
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

    /// Adds the flaky and skipped tests that a test program listed in `file`, and deletes the file.
    /// A missing file is not an error.
    ///
    /// # Errors
    /// When the file cannot be read or removed.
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
