//! Parses the subset of shell syntax that the manual uses, to find which programs a command starts
//! and with which arguments. Nothing is expanded.

use std::{iter::Peekable, mem, str::Chars};

/// Stands for the output of `$(…)` or `<(…)`.
const SUBSTITUTED: &str = "$…";

/// Wrappers and shell keywords that can precede a program's name. The parser skips them to find the
/// program.
const PREFIXES: &[&str] = &["sudo", "watch", "time", "!", "if", "then", "while", "until", "do"];

/// The programs and files that a shell command uses.
#[derive(Debug, Default)]
pub struct Parsed {
    /// The argument list of each program that the command starts, beginning with the program's
    /// name.
    pub calls: Vec<Vec<String>>,
    /// The files that it redirects to or from.
    pub files: Vec<String>,
}

/// Parses a command. Returns `None` if the command continues on the next line.
#[must_use]
pub fn parse(text: &str) -> Option<Parsed> {
    let mut parser = Parser { rest: text.chars().peekable(), parsed: Parsed::default() };
    parser.list(None)?;
    Some(parser.parsed)
}

/// Whether a word stands for something that the reader fills in: `IMAGE`, `url=…`, `$NAME`.
#[must_use]
pub fn is_placeholder(word: &str) -> bool {
    let capitals = |part: &str| !part.is_empty() && part.chars().all(|c| c.is_ascii_uppercase());
    word.contains(['…', '$']) || word.split(['=', ':', '.', '/', '_', '|']).any(capitals)
}

struct Parser<'a> {
    rest: Peekable<Chars<'a>>,
    parsed: Parsed,
}

impl Parser<'_> {
    /// Parses a sequence of commands, up to the character `end` or to the end of the text.
    fn list(&mut self, end: Option<char>) -> Option<()> {
        let (mut words, mut piped, mut heredoc) = (Vec::new(), false, None);
        while let Some(&c) = self.rest.peek() {
            if !" \t\n#|&;()<>".contains(c) {
                let word = self.word()?;
                // Leave two things out of the argument list: a line continuation, for which `word`
                // is `None`, and the descriptor number of a redirection such as `2>`.
                let redirects = self.rest.peek() == Some(&'>');
                words.extend(word.filter(|word| !(redirects && word.parse::<u8>().is_ok())));
                piped &= words.is_empty();
                continue;
            }
            self.rest.next();
            match c {
                '#' => while self.rest.next_if(|&c| c != '\n').is_some() {},
                '<' if self.rest.next_if_eq(&'(').is_some() => {
                    self.list(Some(')'))?;
                    words.push(SUBSTITUTED.to_owned());
                }
                '<' | '>' => {
                    let mut operator = String::from(c);
                    while let Some(more) = self.rest.next_if(|&c| "<>& ".contains(c)) {
                        operator.push(more);
                    }
                    let target = self.word()?;
                    match operator.trim() {
                        "<<" => heredoc = target,
                        "<<<" | ">&" => {}
                        _ => self.parsed.files.extend(target),
                    }
                }
                '(' => {
                    self.list(Some(')'))?;
                    piped = false;
                }
                ')' if end == Some(c) => {
                    self.call(words);
                    return Some(());
                }
                '\n' if heredoc.is_some() => {
                    let body: String = self.rest.by_ref().collect();
                    heredoc = heredoc.filter(|last| body.lines().last() != Some(last));
                }
                '|' | '&' | ';' | '\n' => {
                    piped |= c == '|' || (c == '&' && self.rest.next_if_eq(&'&').is_some());
                    self.call(mem::take(&mut words));
                }
                _ => {}
            }
        }
        self.call(words);
        (end.is_none() && !piped && heredoc.is_none()).then_some(())
    }

    /// Reads a word and removes its quotes. Returns `Some(None)` for a bare line continuation, and
    /// `None` if the word is unfinished.
    fn word(&mut self) -> Option<Option<String>> {
        let (mut word, mut quote) = (None::<String>, None);
        while let Some(c) = self.rest.next_if(|&c| quote.is_some() || !" \t\n|&;()<>".contains(c)) {
            match (c, quote) {
                ('\'' | '"', None) => {
                    quote = Some(c);
                    word.get_or_insert_default();
                }
                _ if quote == Some(c) => quote = None,
                (_, Some('\'')) => word.get_or_insert_default().push(c),
                ('\\', _) => match self.rest.next()? {
                    '\n' => {}
                    escaped => word.get_or_insert_default().push(escaped),
                },
                ('$', _) if self.rest.next_if_eq(&'(').is_some() => {
                    self.list(Some(')'))?;
                    word.get_or_insert_default().push_str(SUBSTITUTED);
                }
                _ => word.get_or_insert_default().push(c),
            }
        }
        quote.is_none().then_some(word)
    }

    fn call(&mut self, words: Vec<String>) {
        let before = |word: &String| PREFIXES.contains(&word.as_str()) || word.contains('=');
        let words: Vec<_> = words.into_iter().skip_while(before).collect();
        // `meshctl lab exec MACHINE -- CMD` starts CMD too.
        let exec = words.iter().skip(1).take(2).eq(["lab", "exec"]);
        let inner = exec.then(|| words.iter().skip(4).skip_while(|word| *word == "--").cloned());
        let inner: Vec<_> = inner.into_iter().flatten().collect();
        self.parsed.calls.extend([words, inner].into_iter().filter(|words| !words.is_empty()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calls(text: &str) -> Vec<String> {
        parse(text).unwrap().calls.iter().map(|words| words.join(",")).collect()
    }

    #[test]
    fn programs_and_their_words_are_found() {
        assert_eq!(calls("a 'b $(c)' \"d e\" '' \\\n  f#g # h's"), ["a,b $(c),d e,,f#g"]);
        assert_eq!(calls("X=1 sudo a | b && (c; d) &"), ["a", "b", "c", "d"]);
        assert_eq!(calls("a \"$(b -q)\" <(c)"), ["b,-q", "c", "a,$…,$…"]);
        assert_eq!(calls("meshctl lab exec w1 -- a b")[1], "a,b");
        let redirected = parse("a 2>&1 >/x < y").unwrap();
        assert_eq!(redirected.calls, [["a"]]);
        assert_eq!(redirected.files, ["/x", "y"]);
    }

    #[test]
    fn an_unfinished_command_is_none() {
        for text in ["a \\", "a 'b", "a |", "a &&", "a $(b", "a <<END", "a <<'END'\nb"] {
            assert!(parse(text).is_none(), "{text}");
        }
        assert_eq!(calls("a <<'END'\nb's\nEND"), ["a"]);
    }
}
