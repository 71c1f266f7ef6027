//! Turns a container's output or a user's input into text that is safe to store and to show.

use core::{iter::Peekable, str::Chars};

const ESCAPE: char = '\x1b';
const BELL: char = '\x07';

/// Returns the text as one line that cannot control a terminal. Escape sequences (ECMA-48) and the
/// marks that reverse the direction of text are removed. Other control characters and line breaks
/// become one space between words.
#[must_use]
pub fn plain_line(text: &str) -> String {
    let mut line = String::with_capacity(text.len());
    let (mut chars, mut gap) = (text.chars().peekable(), false);
    while let Some(next) = chars.next() {
        match next {
            ESCAPE => skip_sequence(&mut chars),
            '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => {}
            _ if next.is_control() || matches!(next, '\u{2028}' | '\u{2029}') => gap = true,
            _ => {
                let after_word = line.chars().next_back().is_some_and(|last| last != ' ');
                if core::mem::take(&mut gap) && after_word && next != ' ' {
                    line.push(' ');
                }
                line.push(next);
            }
        }
    }
    line
}

/// Skips the rest of the sequence whose escape character was just read.
fn skip_sequence(chars: &mut Peekable<Chars<'_>>) {
    if chars.next_if(|it| matches!(it, ']' | 'P' | 'X' | '^' | '_')).is_some() {
        // These characters start a control string, such as a window title. It ends with BEL or with
        // another escape sequence.
        while chars.next_if(|it| !it.is_control()).is_some() {}
        chars.next_if_eq(&BELL);
        return;
    }
    let last_parameter = if chars.next_if_eq(&'[').is_some() { '?' } else { '/' };
    while chars.next_if(|it| (' '..=last_parameter).contains(it)).is_some() {}
    chars.next_if(char::is_ascii_graphic);
}

/// Quotes a text for a message. The text is truncated, and control characters are escaped.
#[must_use]
pub fn quoted(text: &str) -> String {
    const CHARS_MAX: usize = 80;
    let ellipsis = if text.chars().nth(CHARS_MAX).is_some() { "…" } else { "" };
    let text: String = text.chars().take(CHARS_MAX).collect();
    format!("`{}{ellipsis}`", text.escape_debug())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn escape_sequences_and_control_characters_are_removed() {
        for (printed, line) in [
            ("no such path: /a  b/größe", "no such path: /a  b/größe"),
            ("\x1b[1;31mdown\x1b[0m\r\n", "down"),
            ("\x1b[2J\x1b[Hone\nweb.2\tRunning", "one web.2 Running"),
            ("a\x1b]0;title\x07b\x1b]8;;http://x\x1b\\c", "abc"),
            ("a\x1b(Bb\x1bc\x1b", "ab"),
            ("a: \nb\u{9b}c\u{202e}d", "a: b cd"),
        ] {
            assert_eq!(plain_line(printed), line);
        }
    }

    proptest! {
        #[test]
        fn no_control_character_is_left(text in "[\\x1b\\x07\\n\\x9b \\[\\];0mPa]{0,20}") {
            let line = plain_line(&text);
            prop_assert!(!line.contains(char::is_control));
            prop_assert_eq!(plain_line(&line), line);
        }
    }
}
