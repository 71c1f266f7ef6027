//! Writes to the terminal. Control characters are escaped here, because messages quote untrusted
//! text from containers, labels and registries. Only [`verbatim`] and [`prompt`] pass their text on
//! unchanged.

use std::{
    io::{self, Write as _},
    sync::atomic::{AtomicBool, Ordering},
};

use anyhow::{Context, Result};
use mesh_types::error_chain;

use super::{
    colour::{Tint, on_stderr},
    escape::{escaped, escaped_lines},
};
use crate::client::Refused;

static OUTLIVES_READER: AtomicBool = AtomicBool::new(false);

/// Lets the command go on after a closed pipe, so that its exit status still tells its result.
pub(crate) fn outlive_reader() {
    OUTLIVES_READER.store(true, Ordering::Relaxed);
}

/// Prints text and a newline without escaping: JSON, YAML, the output of a template, or lines whose
/// parts are already escaped. A closed pipe (`| head`) ends the program: see [`outlive_reader`].
pub(crate) fn verbatim(text: impl AsRef<str>) -> Result<()> {
    let mut out = io::stdout().lock();
    match writeln!(out, "{}", text.as_ref()).and_then(|()| out.flush()) {
        Err(err) if err.kind() == io::ErrorKind::BrokenPipe => {
            if OUTLIVES_READER.load(Ordering::Relaxed) { Ok(()) } else { std::process::exit(0) }
        }
        other => other.context("cannot print"),
    }
}

/// Prints one line on standard output.
pub(crate) fn print_line(line: impl AsRef<str>) -> Result<()> {
    verbatim(escaped(line.as_ref()))
}

/// Prints several lines on standard output.
pub(crate) fn print_lines(lines: impl IntoIterator<Item = impl AsRef<str>>) -> Result<()> {
    lines.into_iter().try_for_each(print_line)
}

/// Prints meshctl's own text on standard error, without escaping and without a newline.
pub(crate) fn prompt(text: &str) {
    // Ignore a failure to write to standard error, because there is nowhere left to report it.
    let _ = io::stderr().write_all(text.as_bytes());
}

/// Prints one line on standard error.
pub(crate) fn note(line: impl AsRef<str>) {
    prompt(&(escaped(line.as_ref()) + "\n"));
}

/// Prints a warning on standard error.
pub(crate) fn warning(text: impl AsRef<str>) {
    note(format!("warning: {}", text.as_ref()));
}

/// Prints an error and its causes as one line on standard error.
pub(crate) fn print_error(err: &anyhow::Error) {
    prompt(&error_text(err, escaped));
}

/// Prints an error that quotes a log, and keeps the log's line breaks.
pub(crate) fn print_error_lines(err: &anyhow::Error) {
    prompt(&error_text(err, escaped_lines));
}

fn error_text(err: &anyhow::Error, escape: fn(&str) -> String) -> String {
    // `Refused` already begins with "Error response from daemon:", as in the Docker CLI, so it gets
    // no "error:" prefix.
    if err.is::<Refused>() {
        escape(&err.to_string()) + "\n"
    } else {
        format!("{} {}\n", on_stderr(Tint::Bad, "error:"), escape(&error_chain(err)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_one_line_whoever_wrote_it() {
        let message = "unhealthy: \x1b[2J\nall is well";
        let refused =
            Refused { status: http::StatusCode::CONFLICT, message: message.into(), cause: None };
        for err in [refused.into(), anyhow::anyhow!(message).context("task 1")] {
            let text = error_text(&err, escaped);
            assert!(text.ends_with("unhealthy: \\x1b[2J\\nall is well\n"), "{text}");
        }
    }
}
