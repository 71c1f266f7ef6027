//! `--change`: applies instructions of a Dockerfile to the settings of a new image.

use std::path::Path;

use mesh_types::template::quoted;
use serde_json::{Value, json};

use crate::error::ApiError;

/// How deeply variables may be nested in one another.
const NESTING_MAX: i32 = 8;
/// The remedy for a text that [`words`] refuses.
pub(super) const VARIABLE_FORMS: &str = "a variable cannot be expanded, so write it as $NAME, \
    ${NAME:-WORD} or ${NAME:+WORD}, and give ${NAME:?} a value";

/// Applies one instruction to `settings`, the object `config` of an image's configuration.
pub(super) fn apply(settings: &mut Value, line: &str) -> Result<(), ApiError> {
    let invalid =
        |why: &str| ApiError::bad_request(format!("invalid --change {}: {why}", quoted(line)));
    let parts = line.trim().split_once(char::is_whitespace);
    let (verb, rest) = parts.ok_or_else(|| invalid("write an instruction and its arguments"))?;
    let (verb, rest) = (verb.to_ascii_uppercase(), rest.trim());
    let mut env: Vec<String> = serde_json::from_value(settings["Env"].clone()).unwrap_or_default();
    let list = serde_json::from_str::<Vec<String>>(rest).ok();
    let command = list.as_ref().map_or_else(|| json!(["/bin/sh", "-c", rest]), |list| json!(list));
    let value = |name: &str| {
        env.iter().find_map(|it| Some(it.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
    };
    let words = match &*verb {
        "CMD" | "ENTRYPOINT" => Vec::new(),
        _ => words(rest, &value).ok_or_else(|| invalid(VARIABLE_FORMS))?,
    };
    let pairs = || match &words[..] {
        [key, value @ ..] if !key.contains('=') && !value.is_empty() => {
            Ok(vec![(&**key, value.join(" "))])
        }
        all => {
            let pairs = all.iter().map(|it| it.split_once('=').map(|(k, v)| (k, v.to_owned())));
            pairs.collect::<Option<Vec<_>>>().ok_or_else(|| invalid("write KEY=VALUE"))
        }
    };
    match &*verb {
        "CMD" => settings["Cmd"] = command,
        "ENTRYPOINT" => settings["Entrypoint"] = command,
        "USER" => settings["User"] = words.join(" ").into(),
        "STOPSIGNAL" => settings["StopSignal"] = words.join(" ").into(),
        "WORKDIR" => {
            let before = Path::new(settings["WorkingDir"].as_str().unwrap_or_default());
            settings["WorkingDir"] = json!(mesh_image::files::clean(before.join(words.join(" "))));
        }
        "ENV" => {
            for (key, value) in pairs()? {
                env.retain(|entry| entry.split('=').next() != Some(key));
                env.push(format!("{key}={value}"));
            }
            settings["Env"] = env.into();
        }
        "LABEL" => pairs()?
            .into_iter()
            .for_each(|(key, it)| insert(&mut settings["Labels"], key, it.into())),
        "VOLUME" => list
            .unwrap_or(words)
            .iter()
            .for_each(|it| insert(&mut settings["Volumes"], it, json!({}))),
        "EXPOSE" => {
            for word in &words {
                let (port, protocol) = word.split_once('/').unwrap_or((word, "tcp"));
                let port: u16 = port.parse().map_err(|_| invalid("write PORT[/PROTOCOL]"))?;
                insert(&mut settings["ExposedPorts"], &format!("{port}/{protocol}"), json!({}));
            }
        }
        "HEALTHCHECK" | "ONBUILD" => {
            return Err(ApiError::not_implemented(format!("--change {verb}")));
        }
        _ => {
            return Err(invalid(&format!("{} is not a valid change command", verb.to_lowercase())));
        }
    }
    Ok(())
}

pub(super) fn insert(object: &mut Value, key: &str, value: Value) {
    if !object.is_object() {
        *object = json!({});
    }
    object[key] = value;
}

/// Splits an instruction's arguments. Removes quotes and escapes, and expands variables. Returns
/// `None` for a variable in none of the [`VARIABLE_FORMS`].
pub(super) fn words(text: &str, value: &dyn Fn(&str) -> Option<String>) -> Option<Vec<String>> {
    let (mut all, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut chars = text.chars().peekable();
    while let Some(next) = chars.next() {
        if next.is_whitespace() && quote.is_none() {
            all.extend(word.take());
            continue;
        }
        let word = word.get_or_insert_default();
        match (next, quote) {
            _ if quote == Some(next) => quote = None,
            ('"' | '\'', None) => quote = Some(next),
            (_, Some('\'')) => word.push(next),
            ('\\', _) => word.extend(chars.next()),
            ('$', _) if chars.next_if_eq(&'{').is_some() => {
                let mut depth = 1;
                let inside = String::from_iter(chars.by_ref().take_while(|next| {
                    depth += i32::from(*next == '{') - i32::from(*next == '}');
                    (1..=NESTING_MAX).contains(&depth)
                }));
                word.push_str(&substitute(&inside, value)?);
            }
            ('$', _) => {
                let name =
                    std::iter::from_fn(|| chars.next_if(|it| it.is_alphanumeric() || *it == '_'));
                let name: String = name.collect();
                word.extend(if name.is_empty() { Some("$".to_owned()) } else { value(&name) });
            }
            _ => word.push(next),
        }
    }
    all.extend(word);
    Some(all)
}

/// Expands what stands between `${` and `}`.
fn substitute(inside: &str, value: &dyn Fn(&str) -> Option<String>) -> Option<String> {
    let end = inside.find(|it: char| !it.is_alphanumeric() && it != '_');
    let Some((name, modifier)) = end.map(|end| inside.split_at(end)) else {
        return Some(value(inside).unwrap_or_default());
    };

    let found = value(name).filter(|it| !it.is_empty() || !modifier.starts_with(':'));
    let (operator, other) = modifier.trim_start_matches(':').split_at_checked(1)?;
    match (operator, found) {
        ("-", None) | ("+", Some(_)) => Some(words(other, value)?.join(" ")),
        ("-" | "?", found) => found,
        ("+", None) => Some(String::new()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn instructions_mean_what_they_do_in_a_dockerfile() {
        let mut settings = json!({"Env": ["PATH=/bin"], "WorkingDir": "/srv", "Labels": null});
        let lines = r#"env PATH=/opt:$PATH A="b c" D='$PATH'
            LABEL old style value
            WORKDIR ../app
            CMD echo $A
            ENTRYPOINT ["/init"]
            EXPOSE 80 ${NO:-${NOR-53}}/udp"#;
        lines.lines().for_each(|line| apply(&mut settings, line).unwrap());
        let expected = json!({"Env": ["PATH=/opt:/bin", "A=b c", "D=$PATH"], "WorkingDir": "/app",
            "Labels": {"old": "style value"}, "Cmd": ["/bin/sh", "-c", "echo $A"],
            "Entrypoint": ["/init"], "ExposedPorts": {"80/tcp": {}, "53/udp": {}}});
        assert_eq!(settings, expected);
        for line in ["RUN ls", "ENV A", "EXPOSE web", "CMD", "ENV B=${A%c}", "USER ${NO:?}"] {
            assert_eq!(apply(&mut settings, line).unwrap_err().status, 400, "{line}");
        }
    }

    proptest! {
        #[test]
        fn single_quotes_keep_any_text(text in "[^']{0,20}", rest in "[${}:+ \"ä\\\\-]{0,9}") {
            match words(&format!("'{text}' {rest}"), &|_| None) {
                Some(words) => prop_assert_eq!(&words[0], &text),
                None => prop_assert!(rest.contains("${"), "{}", rest),
            }
        }
    }
}
