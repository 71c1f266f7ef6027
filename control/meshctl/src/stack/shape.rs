//! Normalizes a Compose file: rejects unknown keys, converts each value to its key's kind, and
//! expands short forms.

use anyhow::{Result, bail};

use super::{
    scalar,
    schema::{DEPENDENCY, FILE_USE, Fields, JOINED, Kind, MOUNT, PORT},
    short,
    yaml::{Node, Place, Value},
};
use crate::{flags::words, unknown::did_you_mean};

/// Normalizes a value of the given kind. `path` locates the value in messages. Warnings, such as
/// those about ignored keys, are added to `notes`.
pub(super) fn shape(node: Node, kind: Kind, path: &str, notes: &mut Vec<String>) -> Result<Node> {
    let Node { at, value } = node;
    let wrong = |wanted: &str, value: &Value| -> Result<Value> {
        bail!("{at}: {path} wants {wanted}, not {}", describe(value))
    };
    let value = match (kind, value) {
        // A key has no value if, for example, all lines below it are commented out.
        (_, Value::Null) => Value::Null,
        (Kind::Ignored(_) | Kind::Refused(_), value) => value,
        (Kind::Text, value) => match text(value) {
            Ok(text) => Value::Text(text),
            Err(value) => wrong("a text", &value)?,
        },
        (Kind::Checked(check), value) => match text(value) {
            Ok(text) => match check(&text) {
                Ok(()) => Value::Text(text),
                Err(why) => bail!("{at}: {path}: {why}"),
            },
            Err(value) => wrong("a text", &value)?,
        },
        (Kind::Dubious(check, why), value) => {
            notes.push(format!("{at}: {path} {why}"));
            return shape(Node { at, value }, Kind::Checked(check), path, notes);
        }
        (Kind::Tolerant(of), value) => {
            match shape(Node { at: at.clone(), value }, *of, path, notes) {
                Ok(node) => node.value,
                Err(err) => {
                    notes.push(format!("{err}; {path} is ignored"));
                    Value::Null
                }
            }
        }
        (Kind::Int, value) => match whole(&value) {
            Some(number) => Value::Int(number),
            None => wrong("a whole number", &value)?,
        },
        (Kind::Ratio, value) => {
            let number = word(&value).and_then(scalar::float);
            match number.filter(|number| (0.0..=1.0).contains(number)) {
                Some(number) => Value::Float(number),
                None => wrong("a number from 0 to 1", &value)?,
            }
        }
        (Kind::Flag, value) => match flag(&value) {
            Some(flag) => Value::Flag(flag),
            None => wrong("true or false", &value)?,
        },
        (Kind::Words, value) => match text(value) {
            Ok(line) => match words(&line) {
                Ok(words) => texts(&at, words),
                Err(err) => bail!("{at}: {path}: {err}"),
            },
            Err(value) => list(value, Kind::Text, &at, path, notes)?,
        },
        (Kind::Test, value) => match text(value) {
            Ok(line) => texts(&at, vec!["CMD-SHELL".to_owned(), line]),
            Err(value) => list(value, Kind::Text, &at, path, notes)?,
        },
        (Kind::Texts, value) => match text(value) {
            Ok(one) => texts(&at, vec![one]),
            Err(value) => list(value, Kind::Text, &at, path, notes)?,
        },
        (Kind::List(of), value) => list(value, *of, &at, path, notes)?,
        (Kind::Variables, value) => pairs(value, true, &at, path, notes)?,
        (Kind::Labels, value) => pairs(value, false, &at, path, notes)?,
        (Kind::Hosts, value) => hosts(value, &at, path)?,
        (Kind::Ports, value) => {
            let mut ports = Vec::new();
            for item in items(value, &at, path)? {
                for port in short::ports(item, path)? {
                    let port = shape(port, Kind::Fields(PORT), path, notes)?;
                    short::check_port(&port, path)?;
                    ports.push(port);
                }
            }
            Value::List(ports)
        }
        (Kind::Mounts, value) => {
            let mut mounts = Vec::new();
            for item in items(value, &at, path)? {
                let item = short::mount(item, path)?;
                mounts.push(shape(item, Kind::Fields(MOUNT), path, notes)?);
            }
            Value::List(mounts)
        }
        (Kind::Files, value) => {
            let mut uses = Vec::new();
            for item in items(value, &at, path)? {
                let item = short::file_use(item, path, notes);
                uses.push(shape(item, Kind::Fields(FILE_USE), path, notes)?);
            }
            Value::List(uses)
        }
        (Kind::Joined, value) => {
            let joined = match value {
                Value::List(names) => {
                    let mut joined = Vec::new();
                    for name in names {
                        let Ok(text) = text(name.value) else {
                            bail!("{}: {path} wants names of networks", name.at);
                        };
                        joined.push((text, Node { at: name.at, value: Value::Map(Vec::new()) }));
                    }
                    Value::Map(joined)
                }
                value => value,
            };
            each(joined, Kind::Fields(JOINED), &at, path, notes)?
        }
        // `docker stack` ignores the list form, so existing files have such lists, even with
        // cycles.
        (Kind::Dependencies, Value::List(_)) => {
            notes.push(format!(
                "{at}: {path} is ignored as a list; to wait, write \
                 `NAME: {{condition: service_healthy}}`"
            ));
            Value::Null
        }
        (Kind::Dependencies, value) => each(value, Kind::Fields(DEPENDENCY), &at, path, notes)?,
        (Kind::Ulimits, Value::Map(limits)) => {
            const LIMIT: Kind = Kind::Fields(&[("hard", Kind::Int), ("soft", Kind::Int)]);
            let long = |(name, limit): (String, Node)| match whole(&limit.value) {
                Some(number) => {
                    let one = |key: &str| {
                        (key.to_owned(), Node { at: limit.at.clone(), value: Value::Int(number) })
                    };
                    (name, Node { value: Value::Map(vec![one("hard"), one("soft")]), at: limit.at })
                }
                None => (name, limit),
            };
            each(Value::Map(limits.into_iter().map(long).collect()), LIMIT, &at, path, notes)?
        }
        (Kind::Ulimits, value) => wrong("a mapping", &value)?,
        (Kind::External, value) => match flag(&value) {
            Some(flag) => Value::Flag(flag),
            None => fields(value, &[("name", Kind::Text)], &at, path, notes)?,
        },
        (Kind::Services(of) | Kind::Definitions(of), value) => {
            each(value, Kind::Fields(of), &at, path, notes)?
        }
        (Kind::FieldsOr(key, known), value) => {
            let long = match word(&value) {
                Some(_) => Value::Map(vec![(key.to_owned(), Node { at: at.clone(), value })]),
                None => value,
            };
            fields(long, known, &at, path, notes)?
        }
        (Kind::Fields(known), value) => fields(value, known, &at, path, notes)?,
    };
    Ok(Node { at, value })
}

/// Describes a value for an error message.
fn describe(value: &Value) -> String {
    match value {
        Value::Null => "nothing".to_owned(),
        Value::Plain(text) | Value::Text(text) => format!("`{text}`"),
        Value::Int(number) => format!("`{number}`"),
        Value::Float(number) => format!("`{number}`"),
        Value::Flag(flag) => format!("`{flag}`"),
        Value::List(_) => "a list".to_owned(),
        Value::Map(_) => "a mapping".to_owned(),
    }
}

fn word(value: &Value) -> Option<&str> {
    match value {
        Value::Plain(text) | Value::Text(text) => Some(text),
        _ => None,
    }
}

/// Returns a scalar's text as written. Any other value is handed back as the error.
fn text(value: Value) -> Result<String, Value> {
    match value {
        Value::Plain(text) | Value::Text(text) => Ok(text),
        other => Err(other),
    }
}

fn whole(value: &Value) -> Option<i64> {
    match value {
        Value::Int(number) => Some(*number),
        value => word(value).and_then(scalar::int)?.try_into().ok(),
    }
}

fn flag(value: &Value) -> Option<bool> {
    match value {
        Value::Flag(flag) => Some(*flag),
        value => word(value).and_then(scalar::flag),
    }
}

fn texts(at: &Place, all: Vec<String>) -> Value {
    let node = |text| Node { at: at.clone(), value: Value::Text(text) };
    Value::List(all.into_iter().map(node).collect())
}

fn items(value: Value, at: &Place, path: &str) -> Result<Vec<Node>> {
    match value {
        Value::List(items) => Ok(items),
        other => bail!("{at}: {path} wants a list, not {}", describe(&other)),
    }
}

fn list(value: Value, of: Kind, at: &Place, path: &str, notes: &mut Vec<String>) -> Result<Value> {
    let mut made = Vec::new();
    for item in items(value, at, path)? {
        if item.value == Value::Null {
            bail!("{}: {path} has an empty entry", item.at);
        }
        made.push(shape(item, of, path, notes)?);
    }
    Ok(Value::List(made))
}

/// Normalizes a mapping whose keys are user-chosen names.
fn each(value: Value, of: Kind, at: &Place, path: &str, notes: &mut Vec<String>) -> Result<Value> {
    let Value::Map(all) = value else {
        bail!("{at}: {path} wants a mapping, not {}", describe(&value));
    };
    let mut made = Vec::new();
    for (name, mut node) in all {
        if name.starts_with("x-") {
            continue;
        }
        let known = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        if name.is_empty() || !name.chars().all(known) {
            bail!(
                "{}: {path}: `{name}` is not a valid name: use letters, digits, `.`, `_`, `-`",
                node.at
            );
        }
        // A name without a value, such as `data:`, is a definition with all defaults.
        if node.value == Value::Null {
            node.value = Value::Map(Vec::new());
        }
        let node = shape(node, of, &format!("{path}.{name}"), notes)?;
        made.push((name, node));
    }
    Ok(Value::Map(made))
}

/// Normalizes a mapping whose keys must be in `known`.
fn fields(
    value: Value,
    known: Fields,
    at: &Place,
    path: &str,
    notes: &mut Vec<String>,
) -> Result<Value> {
    let Value::Map(all) = value else {
        bail!("{at}: {path} wants a mapping, not {}", describe(&value));
    };
    let mut made = Vec::new();
    for (key, node) in all {
        let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
        let at = &node.at;
        match known.iter().find(|(name, _)| *name == key) {
            Some((_, Kind::Refused(instead))) => bail!("{at}: {path} is refused: {instead}"),
            Some((_, Kind::Ignored(why))) => {
                let why = if why.is_empty() { String::new() } else { format!(": {why}") };
                notes.push(format!("{at}: {path} is ignored{why}"));
            }
            Some((_, kind)) => {
                let node = shape(node, *kind, &path, notes)?;
                if node.value != Value::Null {
                    made.push((key, node));
                }
            }
            None if key.starts_with("x-") => {}
            None => {
                let hint = did_you_mean(&key, known.iter().map(|(name, _)| *name), "");
                bail!("{at}: there is no key {path}{hint}");
            }
        }
    }
    Ok(Value::Map(made))
}

/// Normalizes a mapping or a list of `NAME=VALUE` to a mapping of strings. Numbers are converted as
/// in the stock CLI, with a warning if that changes their text. With `bare`, a name without a value
/// stays null.
fn pairs(
    value: Value,
    bare: bool,
    at: &Place,
    path: &str,
    notes: &mut Vec<String>,
) -> Result<Value> {
    let mut made: Vec<(String, Node)> = Vec::new();
    match value {
        Value::Map(all) => {
            for (name, node) in all {
                let Node { at, value } = node;
                let value = match value {
                    Value::Null if bare => Value::Null,
                    Value::Null => Value::Text(String::new()),
                    Value::Text(text) => Value::Text(text),
                    Value::Plain(text) if scalar::is_flag(&text) => bail!(
                        "{at}: {path}.{name}: `{text}` is a boolean, but must be a string: put it \
                         in quotes"
                    ),
                    Value::Plain(text) if scalar::is_date(&text) => {
                        notes.push(format!(
                            "{at}: {path}.{name}: the stock CLI reformats the date `{text}`: put \
                             it in quotes if both are used"
                        ));
                        Value::Text(text)
                    }
                    Value::Plain(text) => {
                        let made = scalar::number_as_text(&text);
                        if made != text {
                            notes.push(format!(
                                "{at}: {path}.{name}: `{text}` is a number and becomes `{made}`, \
                                 as with the stock CLI: put it in quotes if that is not meant"
                            ));
                        }
                        Value::Text(made)
                    }
                    other => bail!("{at}: {path}.{name} wants a text, not {}", describe(&other)),
                };
                made.push((name, Node { at, value }));
            }
        }
        Value::List(items) => {
            for Node { at, value } in items {
                let text = match text(value) {
                    Ok(text) => text,
                    Err(other) => bail!(
                        "{at}: {path} wants `NAME=VALUE` in a list, not {}: leave out the `-` for \
                         `NAME: VALUE`",
                        describe(&other)
                    ),
                };
                let (name, value) = match text.split_once('=') {
                    Some((name, value)) => (name.to_owned(), Value::Text(value.to_owned())),
                    None if bare => (text, Value::Null),
                    None => (text, Value::Text(String::new())),
                };
                // The last entry for a name wins.
                made.retain(|(other, _)| *other != name);
                made.push((name, Node { at, value }));
            }
        }
        other => bail!("{at}: {path} wants a mapping or a list, not {}", describe(&other)),
    }
    Ok(Value::Map(made))
}

/// Normalizes `extra_hosts` to a list of `NAME:IP`. A mapping's entries are sorted.
fn hosts(value: Value, at: &Place, path: &str) -> Result<Value> {
    let mut made = Vec::new();
    match value {
        Value::Map(all) => {
            for (name, node) in all {
                let Some(address) = word(&node.value) else {
                    bail!("{}: {path}.{name} wants an address", node.at);
                };
                made.push((node.at.clone(), format!("{name}:{address}")));
            }
            made.sort_by(|(_, a), (_, b)| a.cmp(b));
        }
        value => {
            for item in items(value, at, path)? {
                let pair = word(&item.value).and_then(|text| text.split_once(['=', ':']));
                let Some((name, address)) = pair else {
                    bail!("{}: {path} wants `NAME:IP`, not {}", item.at, describe(&item.value));
                };
                made.push((item.at.clone(), format!("{name}:{address}")));
            }
        }
    }
    let host = |(at, text): (Place, String)| {
        let line = crate::service::host(&text);
        match line {
            Ok(_) => Ok(Node { at, value: Value::Text(text) }),
            Err(why) => bail!("{at}: {path}: {why}"),
        }
    };
    Ok(Value::List(made.into_iter().map(host).collect::<Result<_>>()?))
}
