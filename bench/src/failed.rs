//! Collects failed measurements, so that a benchmark can continue and report those that succeeded.

use anyhow::{Result, ensure};

use crate::subject::Subject;

/// The measurements that failed, each as a sentence with the reason.
#[derive(Default)]
pub(crate) struct Failed(Vec<String>);

impl Failed {
    /// Returns the value of a result, or records its error.
    pub(crate) fn check<T>(
        &mut self,
        what: &str,
        subject: Subject,
        result: Result<T>,
    ) -> Option<T> {
        let record = |error: anyhow::Error| {
            let sentence = format!("{what} over {}: {error:#}", subject.name());
            eprintln!("not measured: {sentence}");
            self.0.push(sentence);
        };
        result.map_err(record).ok()
    }

    /// Returns a paragraph for each failure, to follow a report's heading.
    pub(crate) fn paragraphs(&self) -> String {
        self.0.iter().map(|what| format!("\nNot measured: {what}.\n")).collect()
    }

    /// Fails if anything was not measured.
    pub(crate) fn result(&self) -> Result<()> {
        ensure!(self.0.is_empty(), "some measurements failed: {}", self.0.join("; "));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_reported_and_fails_the_run() {
        let mut failed = Failed::default();
        assert_eq!(failed.check("rate", Subject::Mesh, Ok(1)), Some(1));
        assert!(failed.result().is_ok() && failed.paragraphs().is_empty());
        assert_eq!(failed.check::<u8>("rate", Subject::Mesh, Err(anyhow::anyhow!("no lab"))), None);
        assert!(failed.result().is_err() && failed.paragraphs().ends_with(": no lab.\n"));
    }
}
