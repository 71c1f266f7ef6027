//! Rewrites YAML that Docker's reader accepts, but the YAML 1.2 standard does not.
//!
//! Docker's reader descends from libyaml. It ignores the indentation inside brackets and quotes,
//! and allows `"a"#comment`, `[cat, -]`, `"it\'s"` and a tab after a colon. The rewritten text has
//! the same values on the same lines, so that our parser's errors still point to the right place.
//!
//! `libyaml-safer` 0.3 cannot replace this, because it panics if a file ends within a line of a
//! block scalar, or after a backslash in quotes.

/// No more indentation is added once the output has this size, so that a crafted file cannot
/// exhaust memory.
const BYTES_MAX: usize = 16 << 20;

/// Rewrites the nonstandard syntax that Docker's YAML reader accepts as standard YAML. Real syntax
/// errors are left in place for the parser to report.
pub(super) fn standardized(text: &str) -> String {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let mut scanner = Scanner { rest: &text, out: String::new(), column: 0, parent: 0 };
    while !scanner.rest.is_empty() {
        scanner.block_line();
    }
    scanner.out
}

/// Copies YAML from `rest` to `out` token by token, and rewrites nonstandard syntax on the way.
struct Scanner<'a> {
    rest: &'a str,
    out: String,
    /// The column of `rest` in the original line.
    column: usize,
    /// The column of the latest key or dash. The lines of its value must be indented further.
    parent: usize,
}

fn is_blank(c: char) -> bool {
    c == ' ' || c == '\t'
}

/// Whether `text` is empty or starts with whitespace, and so ends the preceding token.
fn is_separator(text: &str) -> bool {
    text.is_empty() || text.starts_with([' ', '\t', '\n'])
}

impl Scanner<'_> {
    fn peek(&self) -> Option<char> {
        self.rest.chars().next()
    }

    fn skip(&mut self) -> Option<char> {
        let c = self.peek()?;
        self.rest = &self.rest[c.len_utf8()..];
        self.column = if c == '\n' { 0 } else { self.column + 1 };
        Some(c)
    }

    fn copy(&mut self) {
        let c = self.skip();
        self.out.extend(c);
    }

    fn copy_while(&mut self, predicate: impl Fn(char) -> bool) {
        while self.peek().is_some_and(|c| c != '\n' && predicate(c)) {
            self.copy();
        }
    }

    /// Whether the next token is this YAML indicator, such as `-` or `:`, and not a word that
    /// begins with it.
    fn at(&self, indicator: &str) -> bool {
        self.rest.strip_prefix(indicator).is_some_and(is_separator)
    }

    /// Copies one line of block-style YAML. If a value on it continues over more lines, copies
    /// those too.
    fn block_line(&mut self) {
        self.copy_while(is_blank);
        // The column where the current node begins. The node is a key if a colon follows.
        let mut node = None;
        let mut text_continues = false;
        while let Some(c) = self.peek().filter(|c| *c != '\n') {
            match c {
                ' ' | '\t' => self.blank(),
                '#' => self.comment(),
                _ if self.column == 0 && self.at("---") => self.copy_while(|c| c == '-'),
                _ if self.at("-") || self.at("?") || self.at(":") => {
                    self.parent = node.take().unwrap_or(self.column);
                    text_continues = false;
                    self.copy();
                }
                _ => {
                    node.get_or_insert(self.column);
                    text_continues = self.block_token(c);
                }
            }
        }
        self.copy();
        while text_continues && !self.rest.is_empty() && self.line_is_inside_value() {
            self.copy_while(|_| true);
            self.copy();
        }
    }

    /// Copies one token. Returns true for a plain or block scalar, whose text may continue on more
    /// deeply indented lines.
    fn block_token(&mut self, first: char) -> bool {
        match first {
            '&' | '!' | '*' => self.copy_while(|c| !is_blank(c)),
            '"' | '\'' => self.quoted(first),
            '[' | '{' => self.flow(),
            '|' | '>' => {
                self.copy_while(|c| c != '#');
                return true;
            }
            _ => {
                self.plain(false);
                return true;
            }
        }
        false
    }

    fn line_is_inside_value(&self) -> bool {
        let content = self.rest.trim_start_matches(' ');
        content.starts_with('\n') || self.rest.len() - content.len() > self.parent
    }

    /// Copies a blank between tokens. A tab becomes a space.
    fn blank(&mut self) {
        self.skip();
        self.out.push(' ');
    }

    fn comment(&mut self) {
        if !self.out.is_empty() && !self.out.ends_with([' ', '\t', '\n']) {
            self.out.push(' ');
        }
        self.copy_while(|_| true);
    }

    /// Copies a newline inside brackets or quotes, and re-indents the next line as YAML 1.2
    /// requires. This changes no value, because the leading blanks of such a line are not
    /// significant.
    fn indent_next_line(&mut self) {
        self.copy();
        while self.peek().is_some_and(is_blank) {
            self.skip();
        }
        if self.out.len() < BYTES_MAX {
            self.out.extend(std::iter::repeat_n(' ', self.parent + 2));
        }
    }

    fn quoted(&mut self, quote: char) {
        self.copy();
        while let Some(c) = self.peek() {
            match c {
                '\n' => self.indent_next_line(),
                '\\' if quote == '"' && self.rest.starts_with("\\'") => drop(self.skip()),
                '\\' if quote == '"' && !self.rest.starts_with("\\\n") => {
                    self.copy();
                    self.copy();
                }
                // The escape `''` needs no special case: it is copied as the end of one string and
                // the start of another.
                _ if c == quote => return self.copy(),
                _ => self.copy(),
            }
        }
    }

    /// Copies a collection in brackets.
    fn flow(&mut self) {
        let mut depth = 0_usize;
        while let Some(c) = self.peek() {
            match c {
                '[' | '{' => {
                    depth += 1;
                    self.copy();
                }
                ']' | '}' => {
                    depth -= 1;
                    self.copy();
                    if depth == 0 {
                        return;
                    }
                }
                '\n' => self.indent_next_line(),
                ' ' | '\t' => self.blank(),
                '#' => self.comment(),
                ',' | ':' | '?' => self.copy(),
                '"' | '\'' => self.quoted(c),
                '&' | '!' | '*' => self.copy_while(|c| !" \t,[]{}".contains(c)),
                '-' if self.rest[1..].starts_with([',', ']', '}']) => {
                    self.skip();
                    self.out.push_str("'-'");
                }
                _ => self.plain(true),
            }
        }
    }

    /// Copies an unquoted scalar. It may span several lines only inside brackets (`in_flow`);
    /// otherwise copying stops at the end of the line.
    fn plain(&mut self, in_flow: bool) {
        self.copy();
        while let Some(c) = self.peek() {
            match c {
                ':' if self.at(":") => return,
                '#' if self.out.ends_with([' ', '\t']) => return,
                ',' | '[' | ']' | '{' | '}' if in_flow => {
                    // Our YAML parser may reject a `-` directly before a comma or bracket, as in
                    // `[tar -f -, x]`, so insert a space.
                    if self.out.ends_with('-') {
                        self.out.push(' ');
                    }
                    return;
                }
                '\n' if in_flow => self.indent_next_line(),
                '\n' => return,
                _ => self.copy(),
            }
        }
    }
}
