//! Tells the log lines that report an error from those that say that there was none.

/// How the words end that programs use for errors, as in `ValueError`.
const ENDINGS: [&str; 13] = [
    "error",
    "exception",
    "fatal",
    "panic",
    "panicked",
    "failed",
    "failure",
    "refused",
    "denied",
    "timed",
    "unavailable",
    "alert",
    "critical",
];
/// The words after which a number is a count, beside plurals and those that end in `ed`.
const BEFORE_COUNTS: &str = "and are but complete debug done found got had have info notice ok \
    result success summary total were with";

/// A word of a line, and the separators that follow it.
#[derive(Clone, Copy, Default)]
struct Word<'a> {
    text: &'a str,
    gap: &'a str,
}

impl Word<'_> {
    fn names_error(self) -> bool {
        let mut parts = self.text.split(|c: char| !c.is_ascii_alphabetic());
        parts.any(|part| ENDINGS.iter().any(|ending| part.ends_with(ending)))
    }

    /// Whether the next word belongs to the same phrase.
    fn runs_on(self) -> bool {
        !self.gap.is_empty() && self.gap.trim().is_empty()
    }

    fn is_prose(self) -> bool {
        self.text.starts_with(char::is_alphabetic)
            && self.text.ends_with(char::is_alphabetic)
            && self.runs_on()
    }
}

pub(super) fn looks_like_error(line: &str) -> bool {
    let line = line.to_ascii_lowercase();

    // In an access log, the status is the first number of three digits that stands alone.
    let fields = line.split([' ', '=', '\n']).filter(|field| field.len() == 3);
    let status = fields.filter_map(|field| field.parse::<u16>().ok()).next();
    // Any site with a login refuses some requests, and the words in a path are the client's.
    if matches!(status, Some(200..500)) && line.contains(" http/") {
        return false;
    }
    if matches!(status, Some(401 | 403 | 429 | 500..=504)) {
        return true;
    }

    let padding = [Word::default(); 4];
    let words = Vec::from_iter(padding.into_iter().chain(words(&line)).chain(padding));
    words.windows(7).any(|near| {
        let &[time, number, label, before, word, after, next] = near else { return false };

        // In `12 sent 0 failed` both numbers count, unlike the seconds of a time.
        let is_tally = number.runs_on() && number.text.parse::<u16>().is_ok() && time.gap != ":";
        let is_count = before.text == "no" || before.text == "0" && (is_tally || !is_name(label));
        let is_value = label.gap == "=" || label.gap.contains(':') && word.gap.contains(':');
        let counts_none = is_count && !is_value && before.runs_on();

        let is_level = word.text.starts_with('[') && word.text.ends_with(']');
        word.names_error() && (is_level || !(counts_none || has_no_value(word, after, next)))
    })
}

fn words(line: &str) -> impl Iterator<Item = Word<'_>> {
    let is_separator = |c: char| c.is_whitespace() || "=:;,\"{}()".contains(c);

    let mut rest = line;
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }

        let (text, tail) = rest.split_at(rest.find(is_separator).unwrap_or(rest.len()));
        let (gap, tail) = tail.split_at(tail.find(|c| !is_separator(c)).unwrap_or(tail.len()));
        rest = tail;
        Some(Word { text, gap })
    })
}

/// Whether a number after this word says which one is meant, as in `worker 0`.
fn is_name(word: Word<'_>) -> bool {
    let is_plural = word.text.ends_with('s') && !word.text.ends_with("ss");
    let is_listed = BEFORE_COUNTS.split(' ').any(|listed| listed == word.text);

    word.is_prose() && !is_plural && !is_listed && !word.text.ends_with("ed")
}

/// `error: null` has none, but `error: null value in column` begins a sentence.
fn has_no_value(key: Word<'_>, value: Word<'_>, next: Word<'_>) -> bool {
    let is_sentence = key.gap != "=" && value.runs_on() && next.is_prose();
    let is_level = matches!(key.text, "error" | "fatal") && key.gap.contains(':');

    match value.text.trim_matches(['<', '>', '.']) {
        "0" => !(is_level && is_sentence),
        "false" | "nil" | "none" | "null" => !is_sentence,
        _ => key.gap.contains("\"\""),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_differ_from_ordinary_lines() {
        let access = |end| format!("10.0.1.5 - - [01/Jan/2026:10:00:00] \"GET / HTTP/1.1\" {end}");
        for line in [&*access("503 19"), "OSError: no space", "FATAL: too many clients"] {
            assert!(looks_like_error(line), "{line}");
        }
        for line in [
            &*access("200 503"),
            &*access("401 12"),
            "done with 0 errors",
            "timeout is 30s",
            "jobs: 12 done, 0 failed",
            r#"{"error": null}"#,
            "GET /error.css HTTP/1.1 200 7",
        ] {
            assert!(!looks_like_error(line), "{line}");
        }
    }

    #[test]
    fn a_zero_hides_an_error_only_if_it_counts_errors() {
        for line in [
            "worker 0 failed",
            "10:00:01 process 0 timed out",
            "shard 0: failed",
            "retries=0 error=timeout",
            "skipped: 0 failed: 3",
            r#"{"worker":0,"error":"no space"}"#,
            "2026-01-01T10:00:00Z 0 [ERROR] cannot open the table",
            "ERROR: 0 replicas available",
            "[error] 0 servers are left",
            "ERROR:  null value in column",
        ] {
            assert!(looks_like_error(line), "{line}");
        }

        for line in [
            "0 failed",
            "10:00:01 INFO 0 failed",
            "12 sent 0 failed",
            "jobs: 0 failed",
            "12 jobs (0 failed)",
            "retried 0 failed jobs",
            "done with 0 error(s)",
            "there was no error\n",
            "ok=3 failed=0 skipped=1",
            "passed: 3; failed: 0.",
            "error: null took: 3",
            "error=<nil> in a second",
            r#"{"error":"","took":3}"#,
        ] {
            assert!(!looks_like_error(line), "{line}");
        }
    }
}
