//! Prints an error together with its sources.

use core::{error::Error, fmt::Write as _};

/// Like [`with_sources`], for boxed errors and `anyhow` errors.
#[must_use]
pub fn error_chain(error: &impl AsRef<dyn Error>) -> String {
    with_sources(error.as_ref())
}

/// Formats an error and all its sources as one line.
///
/// Decides by text: many errors include their source's message in their own. Comparing the texts is
/// the only way to avoid printing that message twice.
#[must_use]
pub fn with_sources(error: &dyn Error) -> String {
    let mut message = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let text = cause.to_string();
        if !message.contains(&text) {
            // Writing to a string cannot fail.
            let _ = write!(message, ": {text}");
        }
        next = cause.source();
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    enum TestError {
        #[error("cannot write {path}: {source}")]
        RepeatsSource { path: &'static str, source: std::io::Error },
        #[error("no disk")]
        OmitsSource(#[source] Box<Self>),
    }

    #[test]
    fn a_source_is_printed_once() {
        let disk_full = || std::io::Error::from_raw_os_error(28);
        let inner = TestError::RepeatsSource { path: "/a", source: disk_full() };
        let expected = "cannot write /a: No space left on device (os error 28)";
        let boxed = |error: TestError| -> Box<dyn Error> { error.into() };
        assert_eq!(error_chain(&boxed(inner)), expected);
        let outer = TestError::OmitsSource(Box::new(TestError::RepeatsSource {
            path: "/a",
            source: disk_full(),
        }));
        assert_eq!(error_chain(&boxed(outer)), format!("no disk: {expected}"));
    }
}
