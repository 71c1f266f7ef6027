//! Derives an error's cause from its text, since shims of older releases send only the text.
//!
//! The patterns match what those releases send, so they must never change.

use mesh_types::{Cause, Failure};

/// Classifies an older release's message about a command that did not run in a task.
#[must_use]
pub fn exec_failure(text: String) -> Failure {
    if text.starts_with("not a request") {
        let explained = "the task was started by an older version of meshd, which cannot run \
                         commands with a terminal or as another user: replace it with `docker \
                         service update --force SERVICE`";
        return explained.into();
    }
    // These messages have user input in the middle, so only their prefix and suffix are matched.
    let names_file = text.starts_with("exec: \"") || text.starts_with("working directory \"");
    let missing = text.ends_with(": no such file or directory")
        || text.ends_with(": executable file not found in $PATH");
    Failure::new(if names_file && missing { Cause::FileNotFound } else { Cause::Other }, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_input_does_not_affect_the_cause() {
        for (text, cause) in [
            (r#"exec: "x": executable file not found in $PATH"#, Cause::FileNotFound),
            (r#"exec: "/x": stat /x: no such file or directory"#, Cause::FileNotFound),
            (r#"working directory "/x": no such file or directory"#, Cause::FileNotFound),
            (r#"exec: "/not found/x": permission denied"#, Cause::Other),
        ] {
            assert_eq!(exec_failure(text.to_owned()), Failure::new(cause, text));
        }
        let unknown = exec_failure("not a request: unknown variant `exec_as`".to_owned());
        assert!(unknown.text.contains("older version"), "{unknown}");
    }
}
