//! Finds the images that a Dockerfile builds on, so that the node can provide them.

use std::collections::{BTreeMap, BTreeSet};

use super::changes::words;

/// No name of an image is longer, and arguments that repeat one another must not grow for ever.
const VALUE_MAX: usize = 512;

/// An image that an instruction names.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Base {
    /// The name as it is written, perhaps with variables.
    pub(super) written: String,
    pub(super) name: String,
    /// The value of `FROM --platform`, or empty.
    pub(super) platform: String,
}

/// Lists the images in `FROM`, `COPY --from` and `RUN --mount`. `args` are the build's arguments.
pub(super) fn bases(dockerfile: &str, args: &BTreeMap<String, String>) -> BTreeSet<Base> {
    let lines = dockerfile.trim_start_matches('\u{feff}').lines().map(str::trim_end);
    let lines = lines.filter(|line| !line.is_empty() && !line.trim_start().starts_with('#'));
    let joined = Vec::from_iter(lines).join("\n").replace("\\\n", "");
    let (given, mut args, mut found, mut is_global) = (args, args.clone(), BTreeSet::new(), true);
    let mut stages = BTreeSet::from(["scratch".to_owned(), String::new()]);
    for line in joined.lines() {
        let Some((verb, rest)) = line.trim().split_once(char::is_whitespace) else { continue };
        let expanded = |text: &str| words(text, &|name| args.get(name).cloned());
        let all = Vec::from_iter(rest.split_whitespace());
        let (flags, plain) = all.split_at(all.iter().take_while(|it| it.starts_with("--")).count());
        let flag = |name| flags.iter().filter_map(move |flag| flag.strip_prefix(name));
        let (named, stage) = match (&*verb.to_ascii_uppercase(), plain) {
            ("FROM", [image]) => (vec![*image], None),
            ("FROM", [image, word, stage]) if word.eq_ignore_ascii_case("as") => {
                (vec![*image], Some(stage))
            }
            ("COPY", _) => (flag("--from=").collect(), None),
            ("RUN", _) => {
                let options = flag("--mount=").flat_map(|mount| mount.split(','));
                (options.filter_map(|option| option.strip_prefix("from=")).collect(), None)
            }
            ("ARG", _) => {
                for (name, default) in expanded(rest).iter().filter_map(|it| it.split_once('=')) {
                    if default.len() <= VALUE_MAX
                        && !given.contains_key(name)
                        && (is_global || !args.contains_key(name))
                    {
                        args.insert(name.to_owned(), default.to_owned());
                    }
                }
                continue;
            }
            _ => continue,
        };
        is_global = false;
        for written in named {
            let name = expanded(written).concat();
            if !stages.contains(&name.to_lowercase()) && name.parse::<u8>().is_err() {
                let platform = flag("--platform=").flat_map(expanded).collect();
                found.insert(Base { written: written.to_owned(), name, platform });
            }
        }
        stages.extend(stage.map(|stage| stage.to_lowercase()));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stages_are_not_images() {
        let dockerfile = r#"ARG GO=1.2 BASE="alpine"
            from --platform=$BUILDPLATFORM golang:${GO} as Build
            # FROM comment
            RUN --mount=type=bind,from=tools,target=/t \
                from nothing
            FROM $BASE AS alpine
            COPY --from=build --chown=1 /a /a
            COPY --from=0 /a /a
            COPY \
              --from=nginx:1 /a /a
            FROM scratch"#;
        let args = [("GO", "1.9"), ("BUILDPLATFORM", "linux/arm64")];
        let args = args.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        for text in [dockerfile.to_owned(), format!("\u{feff}{}", dockerfile.replace('\n', "\r\n"))]
        {
            let found = bases(&text, &args).into_iter().map(|it| it.name + " " + &it.platform);
            assert_eq!(
                Vec::from_iter(found),
                ["alpine ", "golang:1.9 linux/arm64", "nginx:1 ", "tools "]
            );
        }
    }
}
