//! Parses YAML into a tree whose values record their line numbers. Anchors and merge keys are
//! resolved here.

use std::{collections::BTreeMap, fmt, sync::Arc};

use anyhow::{Context, Result, bail};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use saphyr_parser::{Event, Parser, ScalarStyle, Span, StrInput, Tag};

use super::yaml_compat::standardized;

/// The limit on the number of values, far above any real stack. Nested aliases could otherwise
/// expand to billions of values.
const NODES_MAX: usize = 200_000;
const DEPTH_MAX: usize = 50;
/// The limit on the text that aliases or variables add, since each may repeat a long value.
const EXPANDED_MIB_MAX: usize = 256;

/// Fails if aliases or variables have added too many bytes.
pub(super) fn check_expansion(bytes: usize, at: &Position) -> Result<()> {
    if bytes > EXPANDED_MIB_MAX << 20 {
        bail!(
            "{at}: aliases or variables expand to more than {EXPANDED_MIB_MAX} MiB: put long \
             values into configs"
        );
    }
    Ok(())
}

/// A position in a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Position {
    pub(super) file: Arc<str>,
    pub(super) line: usize,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.file, self.line)
    }
}

/// A value and its position. For a value in a mapping, `at` is the position of its key.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Node {
    pub(super) at: Position,
    pub(super) value: Value,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Value {
    Null,
    /// An unquoted scalar. Its meaning depends on the kind of value that its key expects.
    Plain(String),
    Text(String),
    Int(i64),
    Float(f64),
    Flag(bool),
    List(Vec<Node>),
    Map(Vec<(String, Node)>),
}

impl Node {
    pub(super) fn get(&self, key: &str) -> Option<&Self> {
        self.fields().iter().find(|(name, _)| name == key).map(|(_, node)| node)
    }

    pub(super) fn get_mut(&mut self, key: &str) -> Option<&mut Self> {
        let Value::Map(fields) = &mut self.value else { return None };
        fields.iter_mut().find(|(name, _)| name == key).map(|(_, node)| node)
    }

    /// Returns the fields of a mapping, or an empty slice for any other value.
    pub(super) fn fields(&self) -> &[(String, Self)] {
        if let Value::Map(fields) = &self.value { fields } else { &[] }
    }

    /// Returns the items of the list at `key`, or an empty slice if there is no such list.
    pub(super) fn items(&self, key: &str) -> &[Self] {
        match self.get(key).map(|node| &node.value) {
            Some(Value::List(items)) => items,
            _ => &[],
        }
    }

    pub(super) fn as_text(&self) -> Option<&str> {
        if let Value::Text(text) = &self.value { Some(text) } else { None }
    }

    pub(super) fn text(&self, key: &str) -> Option<String> {
        Some(self.get(key)?.as_text()?.to_owned())
    }

    pub(super) fn texts(&self, key: &str) -> Vec<String> {
        self.items(key).iter().filter_map(Self::as_text).map(str::to_owned).collect()
    }

    pub(super) fn int(&self, key: &str) -> Option<i64> {
        if let Value::Int(number) = self.get(key)?.value { Some(number) } else { None }
    }

    pub(super) fn flag(&self, key: &str) -> Option<bool> {
        if let Value::Flag(flag) = self.get(key)?.value { Some(flag) } else { None }
    }

    /// Sets the value of a key. Does nothing if this node is not a mapping.
    pub(super) fn set(&mut self, key: &str, value: Value) {
        let node = Self { at: self.at.clone(), value };
        if let Value::Map(fields) = &mut self.value {
            match fields.iter_mut().find(|(name, _)| name == key) {
                Some((_, old)) => *old = node,
                None => fields.push((key.to_owned(), node)),
            }
        }
    }

    /// The size of all keys and strings in this value.
    fn text_bytes(&self) -> usize {
        match &self.value {
            Value::Plain(text) | Value::Text(text) => text.len(),
            Value::List(items) => items.iter().map(Self::text_bytes).sum(),
            Value::Map(all) => all.iter().map(|(key, node)| key.len() + node.text_bytes()).sum(),
            Value::Null | Value::Int(_) | Value::Float(_) | Value::Flag(_) => 0,
        }
    }

    /// Removes a key and returns its value.
    pub(super) fn take(&mut self, key: &str) -> Option<Self> {
        let Value::Map(fields) = &mut self.value else { return None };
        let at = fields.iter().position(|(name, _)| name == key)?;
        Some(fields.remove(at).1)
    }
}

/// Parses the first non-empty document of a file. Warnings about ignored parts are added to
/// `warnings`.
pub(super) fn parse(file: &str, text: &str, warnings: &mut Vec<String>) -> Result<Node> {
    // Text that fails to parse may use syntax that only Docker accepts, so it is rewritten to
    // standard YAML. Valid text is left untouched.
    let is_standard = Parser::new_from_str(text).all(|event| event.is_ok());
    let rewritten = (!is_standard).then(|| standardized(text));
    let text = rewritten.as_deref().unwrap_or(text);
    let mut composer = Composer {
        events: Parser::new_from_str(text),
        file: file.into(),
        anchors: BTreeMap::new(),
        nodes: 0,
        aliased_bytes: 0,
        text,
        warnings,
    };
    let mut document = None;
    loop {
        let (event, _) = composer.next()?;
        match event {
            Event::StreamEnd => break,
            Event::DocumentStart(_) => {
                let (event, span) = composer.next()?;
                let at = composer.place(&span);
                let is_empty = matches!(&event, Event::Scalar(text, ..) if is_null(text));
                if is_empty {
                    continue;
                }
                if document.is_some() {
                    let note = format!("{at}: a second document begins here, and is ignored");
                    composer.warnings.push(note);
                    break;
                }
                document = Some(composer.node(event, &span, 0)?);
            }
            _ => {}
        }
    }
    match document {
        Some(node) => Ok(node),
        None => bail!("{file}: the file is empty"),
    }
}

struct Composer<'a> {
    events: Parser<'a, StrInput<'a>>,
    file: Arc<str>,
    /// Maps the parser's anchor ids to the anchored node and the number of values in it.
    anchors: BTreeMap<usize, (Node, usize)>,
    nodes: usize,
    aliased_bytes: usize,
    text: &'a str,
    warnings: &'a mut Vec<String>,
}

impl<'a> Composer<'a> {
    fn next(&mut self) -> Result<(Event<'a>, Span)> {
        match self.events.next() {
            Some(Ok(next)) => Ok(next),
            None => Ok((Event::StreamEnd, Span::default())),
            Some(Err(err)) => {
                let line = err.marker().line().max(1);
                let hint = self.hint(line);
                bail!("{}:{line}: this is not valid YAML: {}{hint}", self.file, err.info())
            }
        }
    }

    /// Returns a hint about common mistakes that are invisible: tabs or no-break spaces in the
    /// indentation.
    fn hint(&self, line: usize) -> &'static str {
        let indent = |line: &'a str| &line[..line.len() - line.trim_start().len()];
        let before = self.text.lines().take(line).skip(line.saturating_sub(2));
        let indents: String = before.map(indent).collect();
        if indents.contains('\t') {
            "; indent with spaces, not tabs"
        } else if indents.contains('\u{a0}') {
            "; the indentation contains no-break spaces: use plain spaces"
        } else {
            ""
        }
    }

    fn place(&self, span: &Span) -> Position {
        Position { file: self.file.clone(), line: span.start.line().max(1) }
    }

    /// Builds the node that starts with `event`.
    fn node(&mut self, event: Event<'a>, span: &Span, depth: usize) -> Result<Node> {
        let at = self.place(span);
        self.nodes += 1;
        if depth > DEPTH_MAX || self.nodes > NODES_MAX {
            bail!("{at}: the file is too large or too deeply nested");
        }
        let before = self.nodes;
        let (value, anchor) = match event {
            Event::Alias(anchor) => {
                let Some((node, nodes)) = self.anchors.get(&anchor) else {
                    bail!("{at}: this is a cycle: the alias is inside its own anchor");
                };
                self.nodes += nodes;
                if self.nodes > NODES_MAX {
                    bail!("{at}: the file is too large or too deeply nested");
                }
                self.aliased_bytes += node.text_bytes();
                check_expansion(self.aliased_bytes, &at)?;
                return Ok(Node { at, value: node.value.clone() });
            }
            Event::Scalar(text, style, anchor, tag) => {
                let value = match self.tag(tag.as_deref(), &at)? {
                    Some("binary") => Value::Text(binary(&text, &at)?),
                    Some("str") => Value::Text(text.into_owned()),
                    _ if style != ScalarStyle::Plain => Value::Text(text.into_owned()),
                    _ if is_null(&text) => Value::Null,
                    _ => Value::Plain(text.into_owned()),
                };
                (value, anchor)
            }
            Event::SequenceStart(anchor, tag) => {
                self.tag(tag.as_deref(), &at)?;
                let mut items = Vec::new();
                loop {
                    match self.next()? {
                        (Event::SequenceEnd, _) => break,
                        (event, span) => items.push(self.node(event, &span, depth + 1)?),
                    }
                }
                (Value::List(items), anchor)
            }
            Event::MappingStart(anchor, tag) => {
                self.tag(tag.as_deref(), &at)?;
                (Value::Map(self.fields(depth)?), anchor)
            }
            _ => bail!("{at}: this is not valid YAML: a value is missing"),
        };
        let node = Node { at, value };
        if anchor > 0 {
            self.anchors.insert(anchor, (node.clone(), self.nodes - before + 1));
        }
        Ok(node)
    }

    /// Reads the fields of a mapping. Its own fields take precedence over those merged with `<<`.
    fn fields(&mut self, depth: usize) -> Result<Vec<(String, Node)>> {
        let mut fields: Vec<(String, Node)> = Vec::new();
        let mut lines: BTreeMap<String, usize> = BTreeMap::new();
        let mut merged: Option<Node> = None;
        loop {
            let (event, span) = self.next()?;
            if event == Event::MappingEnd {
                break;
            }
            let at = self.place(&span);
            let merges =
                matches!(&event, Event::Scalar(text, ScalarStyle::Plain, ..) if text == "<<");
            let key = match self.node(event, &span, depth + 1)?.value {
                Value::Plain(key) | Value::Text(key) => key,
                Value::Null => "null".to_owned(),
                _ => bail!("{at}: a key must be a string, not a list or a mapping"),
            };
            let (event, span) = self.next()?;
            let mut value = self.node(event, &span, depth + 1)?;
            value.at = at;
            let earlier_merge = if merges { merged.as_ref() } else { None };
            if let Some(first) = lines.get(&key).or(earlier_merge.map(|node| &node.at.line)) {
                bail!("{}: `{key}` is defined twice: first on line {first}", value.at);
            }
            if merges {
                merged = Some(value);
            } else {
                lines.insert(key.clone(), value.at.line);
                fields.push((key, value));
            }
        }
        let Some(merged) = merged else { return Ok(fields) };
        let sources = match merged.value {
            Value::List(sources) => sources,
            _ => vec![merged],
        };
        for source in sources {
            let Value::Map(more) = source.value else {
                bail!("{}: `<<` merges only mappings", source.at);
            };
            for (key, value) in more {
                if lines.insert(key.clone(), value.at.line).is_none() {
                    fields.push((key, value));
                }
            }
        }
        Ok(fields)
    }

    /// Returns the name of a standard YAML tag. A value with any other tag is treated as a string.
    fn tag<'t>(&mut self, tag: Option<&'t Tag>, at: &Position) -> Result<Option<&'t str>> {
        const KNOWN: [&str; 10] =
            ["binary", "bool", "float", "int", "map", "merge", "null", "seq", "str", "timestamp"];
        let Some(tag) = tag else { return Ok(None) };
        if tag.is_yaml_core_schema() && KNOWN.contains(&tag.suffix.as_str()) {
            return Ok(Some(&tag.suffix));
        }
        match tag.suffix.as_str() {
            "!" | "" => Ok(None),
            // Reject the Compose tags `!reset` and `!override`. Ignoring them, as `docker stack`
            // does, would silently keep the values that the user meant to remove.
            "reset" | "override" => bail!("{at}: the tag `{tag}` is not implemented yet by mesh"),
            _ => {
                self.warnings.push(format!("{at}: the tag `{tag}` is ignored"));
                Ok(Some("str"))
            }
        }
    }
}

fn is_null(text: &str) -> bool {
    matches!(text, "" | "~" | "null" | "Null" | "NULL")
}

/// Decodes a value with the tag `!!binary`.
fn binary(text: &str, at: &Position) -> Result<String> {
    let bytes = BASE64_STANDARD.decode(text.split_whitespace().collect::<String>());
    let decoded = bytes.ok().and_then(|bytes| String::from_utf8(bytes).ok());
    decoded.with_context(|| format!("{at}: `!!binary` needs UTF-8 text in base64"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Formats the tree as one line, without positions.
    fn render(node: &Node) -> String {
        let all = |nodes: &mut dyn Iterator<Item = String>| nodes.collect::<Vec<_>>().join(" ");
        match &node.value {
            Value::List(items) => format!("[{}]", all(&mut items.iter().map(render))),
            Value::Map(fields) => {
                let field = |(key, value): &(String, Node)| format!("{key}={}", render(value));
                format!("{{{}}}", all(&mut fields.iter().map(field)))
            }
            Value::Plain(text) => text.clone(),
            Value::Text(text) => format!("{text:?}"),
            other => format!("{other:?}"),
        }
    }

    fn read(text: &str) -> String {
        render(&parse("f", text, &mut Vec::new()).unwrap())
    }

    #[test]
    fn a_tree_has_all_values_and_their_lines() {
        let text = "a: 1\nb:\n  - 'x'\n  - !!str 2\n  -\nc:\n  d: yes\n  e: |\n    u\n";
        let tree = parse("f", text, &mut Vec::new()).unwrap();
        assert_eq!(render(&tree), r#"{a=1 b=["x" "2" Null] c={d=yes e="u\n"}}"#);
        let Value::Map(fields) = &tree.value else { panic!("{tree:?}") };
        let lines: Vec<usize> = fields.iter().map(|(_, value)| value.at.line).collect();
        assert_eq!(lines, [1, 2, 6]);
        let Value::List(items) = &fields[1].1.value else { panic!("{fields:?}") };
        assert_eq!((items[1].at.line, items[1].at.to_string()), (4, "f:4".to_owned()));
    }

    #[test]
    fn own_fields_override_merged_fields() {
        let text =
            "x: &x {a: 1, b: 2}\ny: &y {b: 3, c: 4}\nz:\n  <<: [*x, *y]\n  a: 0\nw: {<<: *y}\n";
        let expected = "{x={a=1 b=2} y={b=3 c=4} z={a=0 b=2 c=4} w={b=3 c=4}}";
        assert_eq!(read(text), expected);
    }

    #[test]
    fn line_ends_and_empty_documents_are_ignored() {
        assert_eq!(read("---\r\na: |\r\n  x\r\n  y\r\n...\r\n---\r\n"), r#"{a="x\ny\n"}"#);
        assert_eq!(read("a: 22:22\nb: on"), "{a=22:22 b=on}");
    }

    /// The expected values are those that `docker stack config` prints for these inputs.
    #[test]
    fn nonstandard_yaml_is_parsed_like_docker() {
        for (text, standard) in [
            ("a:\n  b: [\n    \"x\",\n    \"y\"\n  ]\n  c: 1", "a: {b: ['x', 'y'], c: 1}"),
            ("a:\n  - b: {\nc: [x\ny, # ]\n\tz]\n}\n    d: 1", "a: [{b: {c: [x y, z]}, d: 1}]"),
            ("a:\r\n  b: \"x\r\ny\\\r\nz\r\n\r\n\tw\"", r#"a: {b: "x yz\nw"}"#),
            ("a:\n  b: 'it''s\n[x'\n  c: &d [\n1]", r#"a: {b: "it's [x", c: [1]}"#),
            ("a: \"x\"#c\nb: [y,#c\n z]#c\nc: |#c\n  w\n", r#"{a: "x", b: [y, z], c: "w\n"}"#),
            ("a: [cat, -]\nb: [tar -f -, x-]", "{a: [cat, '-'], b: [tar -f - , x-]}"),
            ("a:\tx\nb: \"it\\'s \\\\'\"", r#"{a: x, b: "it's \\'"}"#),
            ("a: &a {b: 1}\nc: {!!merge <<: *a}", "{a: {b: 1}, c: {b: 1}}"),
            ("a: !!binary aGk=\nb: ! 5", "{a: 'hi', b: 5}"),
        ] {
            assert_eq!(read(text), read(standard), "{text}");
        }
    }

    /// Neither the standard nor Docker allows these, but releases of mesh have deployed them.
    #[test]
    fn control_characters_and_bare_indicators_stay_text() {
        assert_eq!(read("a: \"\x1b[0m\""), read(r#"a: "\e[0m""#));
        assert_eq!(read("a: [cat, |, wc, >x]"), "{a=[cat | wc >x]}");
    }

    #[test]
    fn rewriting_one_value_leaves_the_others_alone() {
        let others = "a: |\n  x: [\n\n  \"y\"#z\t\\'\nb:\n  - it's [\n    \"x#y\n  - >\n   '\n    z\n\
                      c:\n  x\t[-]\n  'y\n# \"\n";
        let read = |last| read(&format!("{others}{last}"));
        assert_eq!(read("d:\n  e: [\n1\n]"), read("d: {e: [1]}"));
    }

    #[test]
    fn ignored_tags_and_documents_get_warnings() {
        let mut warnings = Vec::new();
        let tree = parse("f", "a: !mine 1\n---\nb: 2\n", &mut warnings).unwrap();
        assert_eq!(render(&tree), r#"{a="1"}"#);
        let second = "f:3: a second document begins here, and is ignored";
        assert_eq!(warnings, ["f:1: the tag `!mine` is ignored", second]);
    }

    #[test]
    fn errors_have_a_line_and_a_reason() {
        let bomb = "a: &a [x,x,x,x,x,x,x,x,x,x]\n".to_owned()
            + &('b'..'h')
                .zip('a'..)
                .map(|(next, last)| {
                    format!("{next}: &{next} [{}]\n", vec![format!("*{last}"); 10].join(","))
                })
                .collect::<String>();
        let deep = "[".repeat(200) + &"]".repeat(200);
        for (text, fragment) in [
            ("a: 1\nb: 2\na: 3\n", "f:3: `a` is defined twice: first on line 1"),
            ("a: &a\n  b: *a\n", "f:2: this is a cycle"),
            ("a:\n\tb: 1\n", "not tabs"),
            ("a: [1\n", "f:"),
            ("a: [\n1\n]\nb: c: d\n", "f:4: this is not valid YAML"),
            ("a: !reset 1\n", "f:1: the tag `!reset`"),
            ("{[a]: b}\n", "a key must be a string"),
            ("a: {<<: 1}\n", "merges only mappings"),
            ("# nothing\n", "the file is empty"),
            (&bomb, "too large or too"),
            (&deep, "too large or too"),
        ] {
            let err = parse("f", text, &mut Vec::new()).unwrap_err().to_string();
            assert!(err.contains(fragment), "{text}: {err}");
        }
    }
}
