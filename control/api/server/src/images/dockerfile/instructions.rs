//! Splits a Dockerfile into instructions. Nothing is refused here: buildah checks the syntax.
//!
//! Each byte becomes one `char`, so a file in any encoding is written back as it came.

use std::{collections::BTreeSet, fmt};

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

pub(super) struct Source {
    /// The character that continues a line.
    pub(super) escape: char,
    pub(super) instructions: Vec<Instruction>,
}

pub(super) struct Instruction {
    /// In upper case.
    pub(super) verb: String,
    pub(super) flags: Vec<String>,
    pub(super) rest: String,
    /// The lines of its here-documents, with their terminators.
    pub(super) documents: Vec<String>,
}

impl Source {
    pub(super) fn parse(bytes: &[u8]) -> Self {
        let bytes = bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(bytes);
        let text = String::from_iter(bytes.iter().copied().map(char::from));
        let escape = escape_of(&text);
        let whole_lines = BTreeSet::from_iter(text.lines().map(str::trim_ascii));

        let mut instructions = Vec::new();
        let mut lines = text.split('\n');
        while let Some(line) = joined(&mut lines, escape) {
            let mut instruction = Instruction::parse(&line, escape);

            // A shell's shift looks like a here-document, but no line ends it.
            let mut ends = instruction.document_ends(escape);
            ends.retain(|end| whole_lines.contains(end.name.as_str()));
            for end in ends {
                for line in lines.by_ref() {
                    instruction.documents.push(line.to_owned());
                    if end.is_at(line) {
                        break;
                    }
                }
            }
            instructions.push(instruction);
        }
        Self { escape, instructions }
    }
}

/// The inverse of [`Source::parse`]'s decoding.
pub(super) fn encode(lines: &[String]) -> Vec<u8> {
    let characters = lines.iter().flat_map(|line| line.chars().chain(['\n']));
    characters.map(|it| u8::try_from(it).unwrap_or(b'?')).collect()
}

/// Reads the parser directives, which end at the first line of another kind.
fn escape_of(text: &str) -> char {
    let mut directives = text.lines().map_while(|line| {
        let (name, value) = line.trim_ascii().strip_prefix('#')?.split_once('=')?;
        let name = name.trim_ascii().to_ascii_lowercase();
        matches!(name.as_str(), "check" | "escape" | "syntax").then_some((name, value))
    });

    let is_backtick = directives.any(|(name, value)| name == "escape" && value.trim_ascii() == "`");
    if is_backtick { '`' } else { '\\' }
}

/// The next line with its continuations, and without the comments among them.
fn joined<'a>(lines: &mut impl Iterator<Item = &'a str>, escape: char) -> Option<String> {
    let mut whole = String::new();
    for line in lines.map(str::trim_ascii_end) {
        if line.is_empty() || line.trim_ascii_start().starts_with('#') {
            continue;
        }

        let continued = line.strip_suffix(escape);
        whole.push_str(continued.unwrap_or(line));
        if continued.is_none() {
            break;
        }
    }
    (!whole.is_empty()).then_some(whole)
}

/// Splits off a word with its quotes, and returns it and what follows.
fn first_word(text: &str, escape: char) -> (&str, &str) {
    let mut quote = None;
    let mut characters = text.char_indices();
    while let Some((index, next)) = characters.next() {
        if next == escape && quote != Some('\'') {
            characters.next();
        } else if quote.is_some() {
            quote = quote.filter(|open| *open != next);
        } else if matches!(next, '"' | '\'') {
            quote = Some(next);
        } else if next.is_ascii_whitespace() {
            let (word, rest) = text.split_at(index);
            return (word, rest.trim_ascii_start());
        }
    }
    (text, "")
}

/// Removes the quotes that a flag does not need, since they would hide its options.
fn unquoted(flag: &str) -> String {
    let is_nested = flag.contains('"') && flag.contains('\'');
    if is_nested || flag.contains([' ', '\t', '\\', '`']) {
        return flag.to_owned();
    }
    flag.replace(['"', '\''], "")
}

struct DocumentEnd {
    name: String,
    may_follow_tabs: bool,
}

impl DocumentEnd {
    fn parse(word: &str) -> Option<Self> {
        let marker = word.trim_start_matches(|it: char| it.is_ascii_digit()).strip_prefix("<<")?;
        let name = marker.strip_prefix('-').unwrap_or(marker).replace(['"', '\'', '\\'], "");

        (!name.is_empty()).then_some(Self { name, may_follow_tabs: marker.starts_with('-') })
    }

    fn is_at(&self, line: &str) -> bool {
        let line = if self.may_follow_tabs { line.trim_start_matches('\t') } else { line };
        line.trim_end_matches('\r') == self.name
    }
}

impl Instruction {
    fn parse(line: &str, escape: char) -> Self {
        let (verb, mut rest) = first_word(line.trim_ascii_start(), escape);

        let mut flags = Vec::new();
        while rest.starts_with("--") {
            let (flag, after) = first_word(rest, escape);
            flags.push(unquoted(flag));
            rest = after;
        }
        Self { verb: verb.to_ascii_uppercase(), flags, rest: rest.to_owned(), documents: vec![] }
    }

    /// The words after the flags, as they are written.
    pub(super) fn words(&self, escape: char) -> impl Iterator<Item = &str> {
        let mut rest = self.rest.as_str();
        std::iter::from_fn(move || {
            let (word, after) = first_word(rest, escape);
            rest = after;
            (!word.is_empty()).then_some(word)
        })
    }

    fn document_ends(&self, escape: char) -> Vec<DocumentEnd> {
        if !matches!(self.verb.as_str(), "ADD" | "COPY" | "ONBUILD" | "RUN") {
            return Vec::new();
        }

        let mut ends = Vec::new();
        let mut words = self.words(escape);
        while let Some(word) = words.next() {
            let is_bare = word.ends_with("<<") || word.ends_with("<<-");
            let name = if is_bare { words.next().unwrap_or_default() } else { "" };
            ends.extend(DocumentEnd::parse(&format!("{word}{name}")));
        }
        ends
    }
}

impl fmt::Display for Instruction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.verb)?;
        for word in self.flags.iter().chain([&self.rest]) {
            write!(f, " {word}")?;
        }
        self.documents.iter().try_for_each(|line| write!(f, "\n{line}"))
    }
}
