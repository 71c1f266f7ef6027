//! Errors with their causes, for people.

use core::{error::Error, fmt::Write as _};

/// An error and all that caused it in one line, each cause once: many errors say in their own words
/// what they also name as their source, so `{:#}` of `anyhow` would say it twice.
#[must_use]
pub fn whole(error: &impl AsRef<dyn Error>) -> String {
    let error = error.as_ref();
    let mut said = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let text = cause.to_string();
        if !said.contains(&text) {
            // Writing to a string cannot fail.
            let _ = write!(said, ": {text}");
        }
        next = cause.source();
    }
    said
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    enum Odd {
        #[error("cannot write {path}: {source}")]
        SaysIt { path: &'static str, source: std::io::Error },
        #[error("no disk")]
        LeavesIt(#[source] Box<Self>),
    }

    #[test]
    fn a_cause_is_said_once() {
        let full = || std::io::Error::from_raw_os_error(28);
        let inner = Odd::SaysIt { path: "/a", source: full() };
        let all = "cannot write /a: No space left on device (os error 28)";
        let boxed = |error: Odd| -> Box<dyn Error> { error.into() };
        assert_eq!(whole(&boxed(inner)), all);
        let outer = Odd::LeavesIt(Box::new(Odd::SaysIt { path: "/a", source: full() }));
        assert_eq!(whole(&boxed(outer)), format!("no disk: {all}"));
    }
}
