//! Names of signals as users write them.

/// Linux's signals, plus Docker's aliases for some. The numbers are the same on all architectures
/// that tasks run on.
const SIGNALS: [(&str, i32); 34] = [
    ("HUP", 1),
    ("INT", 2),
    ("QUIT", 3),
    ("ILL", 4),
    ("TRAP", 5),
    ("ABRT", 6),
    ("IOT", 6),
    ("BUS", 7),
    ("FPE", 8),
    ("KILL", 9),
    ("USR1", 10),
    ("SEGV", 11),
    ("USR2", 12),
    ("PIPE", 13),
    ("ALRM", 14),
    ("TERM", 15),
    ("STKFLT", 16),
    ("CHLD", 17),
    ("CLD", 17),
    ("CONT", 18),
    ("STOP", 19),
    ("TSTP", 20),
    ("TTIN", 21),
    ("TTOU", 22),
    ("URG", 23),
    ("XCPU", 24),
    ("XFSZ", 25),
    ("VTALRM", 26),
    ("PROF", 27),
    ("WINCH", 28),
    ("IO", 29),
    ("POLL", 29),
    ("PWR", 30),
    ("SYS", 31),
];

/// The real-time signals that the C library leaves to programs.
const REAL_TIME: std::ops::RangeInclusive<i32> = 34..=64;

/// Parses `SIGTERM`, `term`, `15` or `SIGRTMIN+3` into a signal number.
///
/// # Errors
/// A message that quotes the text.
pub fn parse_signal(text: &str) -> Result<i32, String> {
    let upper = text.trim().to_ascii_uppercase();
    let number = match upper.parse::<i32>() {
        Ok(number) => (1..=64).contains(&number).then_some(number),
        Err(_) => signal_by_name(upper.strip_prefix("SIG").unwrap_or(&upper)),
    };
    number.ok_or_else(|| {
        let text = text.escape_debug();
        format!("`{text}` is not a signal: use a name like SIGTERM or a number from 1 to 64")
    })
}

fn signal_by_name(name: &str) -> Option<i32> {
    let offset = |text: &str, sign| match text {
        "" => Some(0),
        text => text.strip_prefix(sign)?.parse::<u8>().ok().map(i32::from),
    };
    let number = if let Some(rest) = name.strip_prefix("RTMIN") {
        REAL_TIME.start() + offset(rest, '+')?
    } else if let Some(rest) = name.strip_prefix("RTMAX") {
        REAL_TIME.end() - offset(rest, '-')?
    } else {
        return SIGNALS.iter().find(|(known, _)| *known == name).map(|(_, number)| *number);
    };
    REAL_TIME.contains(&number).then_some(number)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn signals_parse_by_name_or_number() {
        for text in ["SIGTERM", "TERM", "term", " 15 "] {
            assert_eq!(parse_signal(text), Ok(15), "{text}");
        }
        assert_eq!(parse_signal("SIGQUIT"), Ok(3));
        assert_eq!(parse_signal("SIGIOT"), parse_signal("SIGABRT"));
        assert_eq!(parse_signal("SIGRTMIN+3"), Ok(37));
        assert_eq!(parse_signal("RTMAX-1"), Ok(63));
        for text in ["", "0", "65", "-9", "SIGNOPE", "RTMIN+99", "RTMIN-1", "SIG", "SIGFOO"] {
            assert!(parse_signal(text).is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn any_text_gives_a_valid_number_or_none(text: String) {
            if let Ok(number) = parse_signal(&text) {
                prop_assert!((1..=64).contains(&number));
            }
        }
    }
}
