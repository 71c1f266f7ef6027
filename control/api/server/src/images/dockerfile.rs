//! Rewrites a Dockerfile, so that buildah builds from it what Docker would.
//!
//! buildah takes a step from its cache if the steps before it and its own text are the same. That
//! misses the values of arguments, mounted files, here-documents, labels and the base's settings.
//! So each of these gets a *cache key*: an empty `ARG` whose name is a hash of what buildah misses.
//! Images are named by their ids, because buildah confuses an image with a stage of the same name.

mod arguments;
mod instructions;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
};

use mesh_image::Digest;

use self::{
    arguments::Arguments,
    instructions::{Instruction, Source, encode},
};
use super::changes::VARIABLE_FORMS;
use crate::error::ApiError;

/// The instructions that pass unchanged. buildah overlooks an unknown one in a stage that it skips.
const SETTINGS: &str = "CMD ENTRYPOINT EXPOSE HEALTHCHECK LABEL MAINTAINER ONBUILD SHELL \
    STOPSIGNAL USER VOLUME WORKDIR";
const PLAIN_TEXT: &str = "save the file as UTF-8, with plain spaces and with LF or CRLF line ends";
const QUOTED_CHARACTERS: usize = 200;
/// Stands for an image that the node could not provide. Only a stage that needs it fails.
const MISSING_IMAGE: &str = "localhost/missing-image";
/// Docker expands no variable in the source of a copy or a mount. Here arguments work there, since
/// Dockerfiles in use rely on that.
const UNKNOWN_SOURCE: &str = "a variable after from= must be an ARG of this stage that has a \
    value and that no ENV changes. Docker allows none there, so add a stage with \
    `FROM $VARIABLE AS NAME`, and write from=NAME";

/// An image that an instruction names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Base {
    pub(super) name: String,
    /// The value of `FROM --platform`, or empty.
    pub(super) platform: String,
}

/// A Dockerfile, and all else that decides what is built from it.
#[derive(Default)]
pub(super) struct Dockerfile {
    pub(super) text: Vec<u8>,
    /// The values of `--build-arg`.
    pub(super) given: BTreeMap<String, String>,
    /// The arguments that need no declaration before `FROM`, such as `TARGETARCH`.
    pub(super) predefined: BTreeMap<String, String>,
    pub(super) labels: BTreeMap<String, String>,
    /// The stage to build, or empty for the last.
    pub(super) target: String,
    /// Differs from build to build.
    pub(super) build_id: u128,
}

/// What buildah gets.
#[derive(Debug)]
pub(super) struct Rewritten {
    pub(super) text: Vec<u8>,
    pub(super) bases: BTreeSet<Base>,
    pub(super) build_args: BTreeMap<String, String>,
    /// Whether a stage begins with another stage's `ONBUILD` steps, which get no cache keys.
    pub(super) runs_triggers: bool,
    pub(super) has_documents: bool,
}

impl Dockerfile {
    /// `ids` has the bases that buildah's store holds. A call without any lists those needed.
    pub(super) fn rewrite(&self, ids: &BTreeMap<Base, String>) -> Result<Rewritten, ApiError> {
        let source = Source::parse(&self.text);
        let mut rewriter = Rewriter {
            dockerfile: self,
            ids,
            escape: source.escape,
            arguments: Arguments::new(&self.given, &self.predefined),
            stages: Vec::new(),
            lines: vec![format!("# escape={}", source.escape)],
            bases: BTreeSet::new(),
            sources: BTreeSet::new(),
            runs_triggers: false,
        };

        let mut has_documents = false;
        for instruction in source.instructions {
            if instruction.verb == "FROM" && rewriter.is_in_target() {
                break;
            }
            has_documents |= !instruction.documents.is_empty();
            rewriter.add(instruction)?;
        }
        if rewriter.stages.is_empty() {
            let text = format!("the Dockerfile has no FROM: add one, and {PLAIN_TEXT}");
            return Err(ApiError::bad_request(text));
        }
        if !self.target.is_empty() && !rewriter.is_in_target() {
            return Err(ApiError::bad_request(format!(
                "target stage {:?} could not be found: name one that follows AS in the Dockerfile",
                self.target
            )));
        }

        let mut build_args = self.given.clone();
        build_args.extend(rewriter.add_labels());

        let Rewriter { lines, bases, runs_triggers, .. } = rewriter;
        Ok(Rewritten { text: encode(&lines), bases, build_args, runs_triggers, has_documents })
    }
}

struct Stage {
    /// In lower case. Every stage gets one, because added stages change the numbers.
    name: String,
    /// The index of its `FROM` among the lines.
    start: usize,
    has_triggers: bool,
}

struct Rewriter<'a> {
    dockerfile: &'a Dockerfile,
    ids: &'a BTreeMap<Base, String>,
    escape: char,
    arguments: Arguments<'a>,
    stages: Vec<Stage>,
    lines: Vec<String>,
    bases: BTreeSet<Base>,
    /// The sources of copies and mounts so far, in lower case. BuildKit would look for them among
    /// the later stages too, which buildah cannot.
    sources: BTreeSet<String>,
    runs_triggers: bool,
}

impl Rewriter<'_> {
    fn is_in_target(&self) -> bool {
        let target = &self.dockerfile.target;
        let Some((stage, earlier)) = self.stages.split_last() else { return false };

        stage.name.eq_ignore_ascii_case(target) || target.parse() == Ok(earlier.len())
    }

    fn add(&mut self, instruction: Instruction) -> Result<(), ApiError> {
        match instruction.verb.as_str() {
            "FROM" => self.begin_stage(instruction)?,
            "ARG" => self.add_arguments(&instruction),
            "ADD" | "COPY" | "RUN" => self.add_layer(instruction)?,
            "ENV" => {
                self.arguments.hide(instruction.words(self.escape));
                self.lines.push(instruction.to_string());
            }
            verb if SETTINGS.split(' ').any(|known| known == verb) => {
                if let Some(stage) = self.stages.last_mut() {
                    stage.has_triggers |= verb == "ONBUILD";
                }
                self.lines.push(instruction.to_string());
            }
            _ => {
                let why = format!("unknown instruction, so check its spelling, and {PLAIN_TEXT}");
                return Err(invalid(&instruction, &why));
            }
        }
        Ok(())
    }

    fn begin_stage(&mut self, mut from: Instruction) -> Result<(), ApiError> {
        let words = Vec::from_iter(from.rest.split_ascii_whitespace());
        let (written, name) = match words[..] {
            [image] => (image, format!("mesh-stage-{}", self.stages.len())),
            [image, word, name] if word.eq_ignore_ascii_case("as") => (image, name.to_lowercase()),
            _ if from.rest.contains(['\r', '\u{a0}']) => return Err(invalid(&from, PLAIN_TEXT)),
            _ => return Err(invalid(&from, "expected FROM IMAGE or FROM IMAGE AS NAME")),
        };

        // Later steps would miss such a stage, and take an image or another stage in its place.
        let is_plain = name.chars().all(|it| it.is_ascii_alphanumeric() || "-_.".contains(it));
        if !is_plain || name.parse::<usize>().is_ok() {
            return Err(invalid(&from, "name the stage with a letter, and then a-z, 0-9 or -_."));
        }
        if self.stages.iter().any(|stage| stage.name == name) {
            return Err(invalid(&from, "an earlier stage has this name, so choose another"));
        }
        if self.sources.contains(&name) {
            return Err(invalid(&from, "an earlier step copies from this stage, so move it up"));
        }

        self.arguments.end_stage();
        let image = self.arguments.expand(written).ok_or_else(|| invalid(&from, VARIABLE_FORMS))?;
        let flags: Option<_> = from.flags.iter().map(|flag| self.arguments.expand(flag)).collect();
        from.flags = flags.ok_or_else(|| invalid(&from, VARIABLE_FORMS))?;
        if image.is_empty() {
            return Err(invalid(&from, "the name is empty, so set its ARG before the first FROM"));
        }

        let platform = from.flags.iter().find_map(|flag| flag.strip_prefix("--platform="));
        let base = self.resolve(image, platform.unwrap_or_default(), self.stages.len());

        let parent = self.stages.iter().position(|stage| stage.name == base);
        self.runs_triggers |= parent.is_some_and(|number| self.stages[number].has_triggers);
        self.arguments.begin_stage(parent);

        let key = cache_key(&(&base, &from.flags, &self.dockerfile.predefined));
        from.rest = format!("{base} AS {name}");

        // buildah mounts a stage without the result of its last step, if that came from the cache.
        if !self.stages.is_empty() {
            self.lines.push("ARG mesh_stage_end".to_owned());
        }
        self.stages.push(Stage { name, start: self.lines.len(), has_triggers: false });
        self.lines.extend([from.to_string(), format!("ARG {key}")]);
        Ok(())
    }

    /// Turns a name into that of one of the first `finished` stages, or into an image's id.
    fn resolve(&mut self, name: String, platform: &str, finished: usize) -> String {
        let stages = &self.stages[..finished];

        let by_number = name.parse().ok().and_then(|number: usize| stages.get(number));
        let by_name = || stages.iter().find(|stage| stage.name.eq_ignore_ascii_case(&name));
        if let Some(stage) = by_number.or_else(by_name) {
            return stage.name.clone();
        }
        if name == "scratch" || name.is_empty() {
            return name;
        }

        let base = Base { name, platform: platform.to_owned() };
        let id = self.ids.get(&base).map_or(MISSING_IMAGE, String::as_str);
        self.bases.insert(base);
        id.to_owned()
    }

    /// Each argument gets its own line, since buildah gives `B` in `ARG A=1 B` the value of `A`.
    fn add_arguments(&mut self, instruction: &Instruction) {
        for declaration in instruction.words(self.escape) {
            let origin = self.arguments.declare(declaration);

            if self.stages.is_empty() {
                self.lines.push(format!("ARG {declaration}"));
            } else {
                self.lines.push(format!("ARG {declaration} {}", cache_key(&origin)));
            }
        }
    }

    fn add_layer(&mut self, mut step: Instruction) -> Result<(), ApiError> {
        let is_run = step.verb == "RUN";
        let mounts_files = step.flags.iter().any(|flag| mounts_files(flag));
        let has_options = !is_run && step.flags.iter().any(|flag| !flag.starts_with("--from="));

        if mounts_files {
            self.lines.push(format!("ARG {}", cache_key(&self.dockerfile.build_id)));
        } else if has_options || !step.documents.is_empty() {
            self.lines.push(format!("ARG {}", cache_key(&step.to_string())));
        }

        let flags = step.flags.iter().map(|flag| match flag.strip_prefix("--mount=") {
            Some(mount) => Some(format!("--mount={}", self.resolve_mount(mount)?)),
            None => self.resolve_source(flag, "--from="),
        });
        let flags: Option<_> = flags.collect();
        step.flags = flags.ok_or_else(|| invalid(&step, UNKNOWN_SOURCE))?;

        self.lines.push(step.to_string());
        Ok(())
    }

    fn resolve_mount(&mut self, mount: &str) -> Option<String> {
        const WRITABLE: [&str; 4] = ["rw", "rw=true", "readwrite", "readwrite=true"];
        let options = mount.split(',').map(|option| self.resolve_source(option, "from="));
        let mut options = options.collect::<Option<Vec<_>>>()?;

        let is_bind = options.iter().all(|it| !it.starts_with("type=") || it == "type=bind");
        let is_writable = options.iter().any(|option| WRITABLE.contains(&option.as_str()));
        if is_bind && is_writable {
            let source = options.iter().position(|option| option.starts_with("from="));
            let flag = source.map(|index| format!("--{}", options.remove(index)));
            options.push(format!("from={}", self.add_copy(&flag.unwrap_or_default())));
        }
        Some(options.join(","))
    }

    /// Adds a stage with a copy of a mount's source, and returns its name. Docker discards writes
    /// to a mount, but buildah would show them to later steps.
    fn add_copy(&mut self, source_flag: &str) -> String {
        let name = format!("mesh-copy-{}", self.lines.len());
        let start = self.stages.last().map_or(self.lines.len(), |stage| stage.start);

        self.lines.insert(start, format!("FROM scratch AS {name}\nCOPY {source_flag} / /"));
        name
    }

    /// Returns `None` for an [`UNKNOWN_SOURCE`]. An empty one would mean the context.
    fn resolve_source(&mut self, option: &str, prefix: &str) -> Option<String> {
        let Some(written) = option.strip_prefix(prefix) else { return Some(option.to_owned()) };
        let name = self.arguments.expand(written)?;
        if name.is_empty() && written.contains('$') {
            return None;
        }

        self.sources.insert(name.to_lowercase());

        let finished = self.stages.len().saturating_sub(1);
        Some(format!("{prefix}{}", self.resolve(name, "", finished)))
    }

    /// Makes `--label` the last step, as Docker does. buildah's flag would leave the labels in its
    /// cache. Returns the arguments that carry texts which no quotes could.
    fn add_labels(&mut self) -> BTreeMap<String, String> {
        let mut carriers = BTreeMap::new();
        let mut quote = |text: &String| {
            if text.bytes().all(|it| matches!(it, b' '..=b'~') && !b"'\\`=".contains(&it)) {
                return format!("'{text}'");
            }

            let name = format!("mesh_label_{}", hash(text).short());
            carriers.insert(name.clone(), text.clone());
            format!("\"${name}\"")
        };
        let labels = self.dockerfile.labels.iter();
        let pairs = Vec::from_iter(labels.map(|(key, value)| [quote(key), quote(value)].join("=")));

        self.lines.extend(carriers.keys().map(|name| format!("ARG {name}")));
        if !pairs.is_empty() {
            self.lines.push(format!("LABEL {}", pairs.join(" ")));
        }
        carriers
    }
}

/// Whether a flag of `RUN` mounts files whose change makes Docker run the step again.
fn mounts_files(flag: &str) -> bool {
    const IGNORED: [&str; 4] = ["type=cache", "type=secret", "type=ssh", "type=tmpfs"];
    let Some(mount) = flag.strip_prefix("--mount=") else { return false };

    let is_ignored = mount.split(',').any(|option| IGNORED.contains(&option));
    !is_ignored || mount.contains("from=")
}

fn hash(facts: &impl Debug) -> Digest {
    Digest::of(format!("{facts:?}").as_bytes())
}

fn cache_key(facts: &impl Debug) -> String {
    format!("mesh_cache_{}=", hash(facts).short())
}

fn invalid(instruction: &Instruction, why: &str) -> ApiError {
    let bytes = encode(&[instruction.to_string()]);
    let text = String::from_utf8_lossy(bytes.trim_ascii_end());
    let quote = String::from_iter(text.chars().take(QUOTED_CHARACTERS));

    ApiError::bad_request(format!("cannot build {quote:?}: {why}"))
}
