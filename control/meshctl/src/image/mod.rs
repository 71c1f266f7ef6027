//! `meshctl image`: manages the images of the node that the client is connected to.

mod share;
pub(crate) mod transfer;

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use jiff::Timestamp;
use mesh_api::{ImageDeleted, ImageHistory, ImageSummary, ImagesPruned};
use serde_json::Value;

use crate::{
    client::{Client, NO_BODY, escape, filter_query},
    inspect::inspect_all,
    network::confirm,
    output::{
        InspectFormat, ListArgs, Table, ago, fields, for_each, objects, print_deleted, print_line,
        short,
    },
    usage::Usage,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List images
    #[command(alias = "list", after_help = fields(FILTERS, &[COLUMNS, EXTRA_FIELDS]))]
    Ls(LsArgs),
    /// Pull an image from its registry
    Pull(transfer::PullArgs),
    /// Push an image to its registry
    Push(transfer::PushArgs),
    /// Show details of images
    Inspect {
        /// Names or ids
        #[arg(required = true)]
        images: Vec<String>,
        #[command(flatten)]
        format: InspectFormat,
    },
    /// Show the build steps of an image
    #[command(after_help = fields(&[], &[HISTORY_COLUMNS]))]
    History {
        /// Name or id
        image: String,
        /// Output format: `table`, `json` (one object per line), a Go template, or `table TEMPLATE`
        #[arg(long, default_value = "table", hide_default_value = true, value_name = "FORMAT")]
        format: crate::output::Format,
        /// Do not truncate ids and commands
        #[arg(long)]
        no_trunc: bool,
        /// Print only ids
        #[arg(short, long)]
        quiet: bool,
    },
    /// Add a name to an image
    Tag {
        /// Name or id
        image: String,
        /// The additional name
        #[arg(value_name = "NEW")]
        target: String,
    },
    /// Remove images; an image that has other tags is only untagged
    #[command(alias = "remove")]
    Rm {
        /// Names or ids
        #[arg(required = true)]
        images: Vec<String>,
        /// Remove an image even if it has several tags or a task uses it; the image of a running
        /// task is only untagged
        #[arg(short, long)]
        force: bool,
    },
    /// Remove unused images that have no tag
    Prune {
        /// Also remove unused images that have a tag
        #[arg(short, long)]
        all: bool,
        /// Filter by label=KEY, label!=KEY, or until=TIME for the creation time (may be repeated)
        #[arg(long, value_name = "KEY=VALUE")]
        filter: Vec<String>,
        /// Do not ask for confirmation
        #[arg(short, long)]
        force: bool,
    },
    /// Write images to an archive
    Save(transfer::SaveArgs),
    /// Load images from an archive
    Load(transfer::LoadArgs),
    #[command(flatten)]
    Sharing(share::Command),
}

#[derive(Debug, Args)]
pub(crate) struct LsArgs {
    /// Accepted for compatibility with Docker; all images are always shown
    #[arg(short, long, hide = true)]
    all: bool,
    /// Show digests
    #[arg(long)]
    digests: bool,
    #[command(flatten)]
    list: ListArgs,
    /// Show only images with this name
    #[arg(value_name = "NAME[:TAG]")]
    name: Option<String>,
}

const COLUMNS: &[(&str, &str)] = &[
    ("REPOSITORY", "Repository"),
    ("TAG", "Tag"),
    ("IMAGE ID", "ID"),
    ("CREATED", "CreatedSince"),
    ("SIZE", "Size"),
];
const EXTRA_FIELDS: &[(&str, &str)] = &[("DIGEST", "Digest"), ("CREATED AT", "CreatedAt")];
const WITH_DIGESTS: &[(&str, &str)] = &[
    ("REPOSITORY", "Repository"),
    ("TAG", "Tag"),
    ("DIGEST", "Digest"),
    ("IMAGE ID", "ID"),
    ("CREATED", "CreatedSince"),
    ("SIZE", "Size"),
];
const FILTERS: &[&str] = &["before", "dangling", "label", "reference", "since", "until"];
const HISTORY_COLUMNS: &[(&str, &str)] = &[
    ("IMAGE", "ID"),
    ("CREATED", "CreatedSince"),
    ("CREATED BY", "CreatedBy"),
    ("SIZE", "Size"),
    ("COMMENT", "Comment"),
];
/// The maximum number of characters that `image history` shows of a command.
const COMMAND_MAX: usize = 45;

pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Ls(args) => list(client, args).await,
        Command::Pull(args) => transfer::pull(client, args).await,
        Command::Push(args) => transfer::push(client, args).await,
        Command::Save(args) => transfer::save(client, args).await,
        Command::Load(args) => transfer::load(client, args).await,
        Command::Sharing(command) => share::run(client, command).await,
        Command::Inspect { images, format } => {
            let path = |name: &str| format!("/images/{name}/json");
            let (found, failed) = inspect_all(client, &images, path).await;
            objects(&found, &format)?;
            failed
        }
        Command::History { image, format, no_trunc, quiet } => {
            let path = format!("/images/{}/history", escape(&image));
            let steps: Vec<ImageHistory> = client.get(&path).await?;
            history(&steps, &format, no_trunc, quiet)
        }
        Command::Tag { image, target } => {
            let (name, tag) = split(&target);
            let query = format!("repo={}&tag={}", escape(name), escape(tag));
            client.post_unit(&format!("/images/{}/tag?{query}", escape(&image)), NO_BODY).await
        }
        Command::Rm { images, force } => {
            for_each(&images, async |image| {
                let path = format!("/images/{}?force={force}", escape(&image));
                let removed: Vec<ImageDeleted> = client.delete_json(&path).await?;
                removed.iter().filter_map(removal_line).try_for_each(print_line)
            })
            .await
        }
        Command::Prune { all, filter, force } => prune(client, all, filter, force).await,
    }
}

/// Formats one result of a removal as `Untagged: NAME` or `Deleted: ID`.
fn removal_line(removed: &ImageDeleted) -> Option<String> {
    let untagged = removed.untagged.as_ref().map(|name| format!("Untagged: {name}"));
    untagged.or_else(|| removed.deleted.as_ref().map(|id| format!("Deleted: {id}")))
}

/// Splits an image reference into its name and its tag or digest. The default tag is `latest`.
pub(crate) fn split(name: &str) -> (&str, &str) {
    if let Some((name, digest)) = name.split_once('@') {
        return (name, digest);
    }
    match name.rsplit_once(':') {
        // A colon in front of a slash belongs to the registry's port.
        Some((name, tag)) if !tag.contains('/') => (name, tag),
        _ => (name, "latest"),
    }
}

async fn list(client: &Client, args: LsArgs) -> Result<()> {
    let LsArgs { all: _, digests, list, name } = args;
    let name_filter = name.map(|name| format!("reference={name}"));
    let query = list.query(FILTERS, name_filter.into_iter())?;
    let images: Vec<ImageSummary> = client.get(&format!("/images/json?{query}")).await?;
    let id = |image: &ImageSummary| {
        let id = image.id.strip_prefix("sha256:").unwrap_or(&image.id);
        if list.no_trunc { image.id.clone() } else { short(id) }
    };
    if list.ids_only() {
        return images.iter().try_for_each(|image| print_line(id(image)));
    }
    let mut table = match digests {
        true => Table::with_extra(WITH_DIGESTS, &EXTRA_FIELDS[1..]),
        false => Table::with_extra(COLUMNS, EXTRA_FIELDS),
    };
    let now = Timestamp::now();
    for image in &images {
        let created = Timestamp::from_second(image.created).unwrap_or_default().to_string();
        let since = format!("{} ago", ago(&created, now));
        for (repository, tag, digest) in names(image) {
            let mut cells = vec![repository, tag];
            let rest = [id(image), since.clone(), size(image.size)];
            if digests {
                cells.push(digest);
                cells.extend(rest);
            } else {
                cells.extend(rest);
                cells.push(digest);
            }
            cells.push(created.clone());
            table.row(cells);
        }
    }
    table.print(&list.format)
}

/// Returns an image's table rows as (repository, tag, digest): one for each tag, and one for each
/// repository in which the image has only a digest.
fn names(image: &ImageSummary) -> Vec<(String, String, String)> {
    let none = || "<none>".to_owned();
    let digests: Vec<_> = image.repo_digests.iter().filter_map(|d| d.split_once('@')).collect();
    let mut rows = Vec::new();
    for (name, tag) in image.repo_tags.iter().map(|name| split(name)) {
        let digest = digests.iter().find(|(repository, _)| *repository == name);
        let digest = digest.map_or_else(none, |(_, digest)| (*digest).to_owned());
        rows.push((name.to_owned(), tag.to_owned(), digest));
    }
    for (name, digest) in digests {
        if !rows.iter().any(|(repository, ..)| repository == name) {
            rows.push((name.to_owned(), none(), digest.to_owned()));
        }
    }
    if rows.is_empty() {
        rows.push((none(), none(), none()));
    }
    rows
}

/// Formats a size as Docker does: `142MB`.
pub(crate) fn size(bytes: u64) -> String {
    let (mut value, mut units) = (bytes as f64, ["B", "kB", "MB", "GB", "TB"].iter());
    let mut unit = units.next().unwrap_or(&"");
    while value >= 1000.0 {
        let Some(next) = units.next() else { break };
        (value, unit) = (value / 1000.0, next);
    }
    // Three significant digits.
    let decimals = if value >= 100.0 {
        0
    } else if value >= 10.0 {
        1
    } else {
        2
    };
    let text = format!("{value:.decimals$}");
    let text =
        if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { &text };
    format!("{text}{unit}")
}

fn history(
    steps: &[ImageHistory],
    format: &crate::output::Format,
    no_trunc: bool,
    quiet: bool,
) -> Result<()> {
    let id = |step: &ImageHistory| match step.id.strip_prefix("sha256:") {
        Some(id) if !no_trunc => short(id),
        _ => step.id.clone(),
    };
    if quiet {
        return steps.iter().try_for_each(|step| print_line(id(step)));
    }
    let mut table = Table::new(HISTORY_COLUMNS);
    let now = Timestamp::now();
    for step in steps {
        let created = Timestamp::from_second(step.created).unwrap_or_default().to_string();
        let mut command = step.created_by.replace('\t', " ");
        if !no_trunc && command.chars().count() > COMMAND_MAX {
            command = command.chars().take(COMMAND_MAX - 1).chain(['…']).collect();
        }
        let since = format!("{} ago", ago(&created, now));
        table.row(vec![id(step), since, command, size(step.size), step.comment.clone()]);
    }
    table.print(format)
}

async fn prune(client: &Client, all: bool, mut filter: Vec<String>, force: bool) -> Result<()> {
    let which = if all { "all unused images" } else { "all untagged images" };
    let question =
        format!("WARNING! This will remove {which}.\nAre you sure you want to continue? [y/N] ");
    if filter.iter().any(|filter| filter.starts_with("dangling")) {
        bail!(Usage("--all replaces the filter `dangling`".to_owned()));
    }
    if !force && !confirm(&question)? {
        bail!("nothing was removed");
    }
    filter.push(format!("dangling={}", !all));
    report_pruned(&pruned(client, &filter).await?, 0)
}

pub(crate) async fn pruned(client: &Client, filter: &[String]) -> Result<ImagesPruned> {
    client.post(&format!("/images/prune?{}", filter_query(filter)?), NO_BODY).await
}

/// Prints the pruned images and the reclaimed space. `other_bytes` is the number of bytes that
/// pruning other objects reclaimed.
pub(crate) fn report_pruned(pruned: &ImagesPruned, other_bytes: u64) -> Result<()> {
    let deleted: Vec<_> = pruned.images_deleted.iter().flatten().filter_map(removal_line).collect();
    if !deleted.is_empty() {
        print_deleted("Images", &deleted)?;
    }
    print_line(format!("Total reclaimed space: {}", size(pruned.space_reclaimed + other_bytes)))
}

/// Returns the error in one of the daemon's progress lines, if it has one.
fn error_of(line: &Value) -> Option<&str> {
    line["errorDetail"]["message"].as_str().or_else(|| line["error"].as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_match_docker() {
        let formatted = |bytes| size(bytes);
        for (bytes, text) in [
            (0, "0B"),
            (999, "999B"),
            (1500, "1.5kB"),
            (142_340_000, "142MB"),
            (12_340_000, "12.3MB"),
            (100_000_000, "100MB"),
            (7_000_000_000, "7GB"),
        ] {
            assert_eq!(formatted(bytes), text);
        }
    }

    #[test]
    fn an_image_has_a_row_for_each_name() {
        let image = ImageSummary {
            repo_tags: vec!["a:1".into(), "r.test:5000/b:2".into()],
            repo_digests: vec!["a@sha256:00".into(), "c@sha256:11".into()],
            ..ImageSummary::default()
        };
        let rows = names(&image);
        let row = |a: &str, b: &str, c: &str| (a.to_owned(), b.to_owned(), c.to_owned());
        let expected = [
            row("a", "1", "sha256:00"),
            row("r.test:5000/b", "2", "<none>"),
            row("c", "<none>", "sha256:11"),
        ];
        assert_eq!(rows, expected);
        assert_eq!(names(&ImageSummary::default()).len(), 1);
    }
}
