//! `${NAME}` in texts: variables of the environment, as the stock CLI fills them in. What it
//! would misread is refused.

use anyhow::{Result, bail};

use super::yaml::{Node, Place, Value};

/// Where variables come from.
pub(super) type Lookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Fills in the variables of all texts below a node; what is filled in is text. `unset` gets the
/// names of those that are nowhere.
pub(super) fn fill_in(node: &mut Node, lookup: Lookup<'_>, unset: &mut Vec<String>) -> Result<()> {
    match &mut node.value {
        Value::Plain(text) | Value::Text(text) if text.contains('$') => {
            node.value = Value::Text(substituted(text, &node.at, lookup, unset)?);
        }
        Value::List(items) => {
            items.iter_mut().try_for_each(|item| fill_in(item, lookup, unset))?;
        }
        Value::Map(fields) => {
            fields.iter_mut().try_for_each(|(_, value)| fill_in(value, lookup, unset))?;
        }
        _ => {}
    }
    Ok(())
}

fn substituted(
    text: &str,
    at: &Place,
    lookup: Lookup<'_>,
    unset: &mut Vec<String>,
) -> Result<String> {
    let (mut made, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once('$') {
        made.push_str(before);
        if let Some(after) = after.strip_prefix('$') {
            made.push('$');
            rest = after;
            continue;
        }
        let braced = after.strip_prefix('{');
        let (name, after) = name(braced.unwrap_or(after));
        if name.is_empty() {
            bail!("{at}: `{text}`: a variable's name is missing after `$`; for a `$` write `$$`");
        }
        if braced.is_none() {
            if after.starts_with(['-', '?']) || after.starts_with(":-") || after.starts_with(":?") {
                bail!(
                    "{at}: `{text}`: the stock CLI takes what follows `${name}` for its default: \
                     write `${{{name}}}`"
                );
            }
            made.push_str(&value(name, lookup, unset));
            rest = after;
            continue;
        }
        let Some((operation, after)) = after.split_once('}') else {
            bail!("{at}: `{text}`: the `}}` of `${{{name}` is missing; for a `$` write `$$`");
        };
        if operation.contains('$') {
            bail!("{at}: `{text}`: a default is plain text here, without variables");
        }
        made.push_str(&operated(name, operation, text, at, lookup, unset)?);
        rest = after;
    }
    Ok(made + rest)
}

/// The value of `${NAME…}`.
fn operated(
    name: &str,
    operation: &str,
    text: &str,
    at: &Place,
    lookup: Lookup<'_>,
    unset: &mut Vec<String>,
) -> Result<String> {
    if operation.is_empty() {
        return Ok(value(name, lookup, unset));
    }
    let (empty_counts, operation) = match operation.strip_prefix(':') {
        Some(operation) => (false, operation),
        None => (true, operation),
    };
    let value = lookup(name).filter(|value| empty_counts || !value.is_empty());
    match (operation.split_at_checked(1), value) {
        (Some(("-" | "?", _)), Some(value)) => Ok(value),
        (Some(("-", default)), None) => Ok(default.to_owned()),
        (Some(("?", "")), None) => bail!("{at}: the variable {name} has to be set"),
        (Some(("?", why)), None) => bail!("{at}: the variable {name} has to be set: {why}"),
        _ => bail!(
            "{at}: `{text}`: after a variable's name come `}}`, `:-default`, `-default`, \
             `:?message` or `?message`; for a `$` write `$$`"
        ),
    }
}

fn value(name: &str, lookup: Lookup<'_>, unset: &mut Vec<String>) -> String {
    lookup(name).unwrap_or_else(|| {
        if !unset.iter().any(|other| other == name) {
            unset.push(name.to_owned());
        }
        String::new()
    })
}

/// The name in front of a text, and the rest.
fn name(text: &str) -> (&str, &str) {
    if text.starts_with(|c: char| c.is_ascii_digit()) {
        return ("", text);
    }
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    text.split_at(end.unwrap_or(text.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(text: &str) -> Result<(Value, Vec<String>)> {
        let at = Place { file: "f".into(), line: 7 };
        let mut node = Node { at, value: Value::Plain(text.to_owned()) };
        let mut unset = Vec::new();
        let lookup = |name: &str| match name {
            "A" => Some("a".to_owned()),
            "EMPTY" => Some(String::new()),
            _ => None,
        };
        fill_in(&mut node, &lookup, &mut unset)?;
        Ok((node.value, unset))
    }

    #[test]
    fn variables_are_those_of_the_stock_cli() {
        for (text, made) in [
            ("x${A}y$A.z", "xaya.z"),
            ("$$A $${A}", "$A ${A}"),
            ("${NO:-x y}|${NO-}|${EMPTY:-d}|${EMPTY-d}|${A:-d}", "x y||d||a"),
            ("${A:?why}${EMPTY?why}", "a"),
            ("${A?a-b}", "a"),
        ] {
            assert_eq!(filled(text).unwrap(), (Value::Text(made.to_owned()), vec![]), "{text}");
        }
        assert_eq!(filled("5").unwrap().0, Value::Plain("5".to_owned()));
        assert_eq!(filled("$NO$NO").unwrap(), (Value::Text(String::new()), vec!["NO".to_owned()]));
    }

    #[test]
    fn what_would_be_misread_is_refused_with_the_remedy() {
        for (text, said) in [
            ("app:$A-alpine", "write `${A}`"),
            ("$A:-x", "write `${A}`"),
            ("${NO:?set it}", "NO has to be set: set it"),
            ("${EMPTY:?}", "EMPTY has to be set"),
            ("5$", "write `$$`"),
            ("${A", "missing"),
            ("${1A}", "name is missing"),
            ("${A B}", "`:-default`"),
            ("${A:}", "`:-default`"),
            ("${A:-${B}}", "without variables"),
        ] {
            let err = filled(text).unwrap_err().to_string();
            assert!(err.starts_with("f:7: ") && err.contains(said), "{text}: {err}");
        }
    }
}
