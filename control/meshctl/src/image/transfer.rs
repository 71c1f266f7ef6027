//! The commands that transfer images: `pull`, `push`, `save` and `load`.

use std::{
    collections::BTreeMap,
    io::{self, IsTerminal as _},
    path::PathBuf,
};

use anyhow::{Context, Result, bail};
use clap::Args;
use http::Method;
use http_body_util::{BodyExt as _, Empty, StreamBody};
use hyper::body::{Bytes, Frame, Incoming};
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use serde_json::Value;
use tokio::{
    fs::File,
    io::{AsyncRead, AsyncReadExt as _},
    sync::mpsc,
};
use tokio_stream::wrappers::ReceiverStream;

use super::{error_of, share, split};
use crate::{
    client::{Body, Client, escape},
    login,
    output::{escaped, print_line},
    usage::Usage,
};

/// How many bytes of an archive are read at a time.
const CHUNK_BYTES: usize = 256 << 10;
/// The limit for one progress line. Real lines are far shorter.
const LINE_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, Args)]
pub(crate) struct PullArgs {
    /// The platform, such as linux/arm64 [default: the node's platform]
    #[arg(long, value_name = "OS/ARCH")]
    platform: Option<String>,
    /// Do not show progress
    #[arg(short, long)]
    quiet: bool,
    /// NAME[:TAG] or NAME@DIGEST
    name: String,
}

#[derive(Debug, Args)]
pub(crate) struct PushArgs {
    /// Do not show progress
    #[arg(short, long)]
    quiet: bool,
    /// NAME[:TAG]
    name: String,
}

#[derive(Debug, Args)]
pub(crate) struct SaveArgs {
    /// Write to this file instead of standard output
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Names or ids
    #[arg(required = true)]
    images: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct LoadArgs {
    /// Read from this file instead of standard input; the archive may be compressed
    #[arg(short, long, value_name = "FILE")]
    input: Option<PathBuf>,
    /// Give the images to the cluster, as `image share` does
    #[arg(long)]
    share: bool,
    /// Print only errors
    #[arg(short, long)]
    quiet: bool,
}

pub(crate) fn empty_body() -> Body {
    Empty::new().map_err(|never| match never {}).boxed_unsync()
}

pub(super) async fn pull(client: &Client, args: PullArgs) -> Result<()> {
    let (name, tag) = split(&args.name);
    let platform = args.platform.as_deref().unwrap_or_default();
    let path = format!(
        "/images/create?fromImage={}&tag={}&platform={}",
        escape(name),
        escape(tag),
        escape(platform)
    );
    let client = client.with_credentials(login::header(name)?);
    let response = client.transfer(Method::POST, &path, empty_body()).await?;
    follow(response, args.quiet).await?;
    if args.quiet { print_line(&args.name) } else { Ok(()) }
}

pub(super) async fn push(client: &Client, args: PushArgs) -> Result<()> {
    let (name, tag) = split(&args.name);
    let path = format!("/images/{}/push?tag={}", escape(name), escape(tag));
    let client = client.with_credentials(login::header(name)?);
    let response = client.transfer(Method::POST, &path, empty_body()).await?;
    follow(response, args.quiet).await?;
    if args.quiet { print_line(&args.name) } else { Ok(()) }
}

pub(super) async fn save(client: &Client, args: SaveArgs) -> Result<()> {
    if args.output.is_none() && io::stdout().is_terminal() {
        bail!(Usage("cannot write an archive to a terminal: use --output or a pipe".into()));
    }
    let names = args.images.iter().map(|name| format!("names={}", escape(name)));
    let path = format!("/images/get?{}", names.collect::<Vec<_>>().join("&"));
    let mut archive = client.transfer(Method::GET, &path, empty_body()).await?;
    let Some(output) = args.output else {
        return copy(&mut archive, &mut io::stdout().lock()).await;
    };
    // Write to a temporary name, so that a partial archive is not mistaken for a complete one.
    let mut temporary = output.clone().into_os_string();
    temporary.push(".part");
    let written = async {
        let mut file = std::fs::File::create(&temporary)?;
        copy(&mut archive, &mut file).await?;
        file.sync_all()?;
        std::fs::rename(&temporary, &output)?;
        anyhow::Ok(())
    };
    let written = written.await;
    if written.is_err() {
        let _ = std::fs::remove_file(&temporary);
    }
    written.with_context(|| format!("cannot write {}", output.display()))
}

async fn copy(archive: &mut Incoming, to: &mut impl io::Write) -> Result<()> {
    while let Some(chunk) = archive.frame().await {
        let chunk = chunk.context("the archive is truncated")?;
        to.write_all(chunk.data_ref().map(AsRef::as_ref).unwrap_or_default())?;
    }
    Ok(to.flush()?)
}

pub(super) async fn load(client: &Client, args: LoadArgs) -> Result<()> {
    let archive: Box<dyn AsyncRead + Send + Unpin> = match &args.input {
        Some(path) => {
            let file = File::open(path).await;
            Box::new(file.with_context(|| format!("cannot read {}", path.display()))?)
        }
        None if io::stdin().is_terminal() => {
            bail!(Usage("cannot read an archive from a terminal: use --input or a pipe".into()))
        }
        None => Box::new(tokio::io::stdin()),
    };
    if args.share {
        share::require_manager(client).await?;
    }
    let loaded = load_body(client, body(archive), args.quiet).await?;
    if args.share { share::share(client, "", &loaded, args.quiet).await } else { Ok(()) }
}

/// Loads an archive. Returns the names of its images, and the ids of those that have none.
pub(crate) async fn load_body(client: &Client, archive: Body, quiet: bool) -> Result<Vec<String>> {
    let path = format!("/images/load?quiet={quiet}");
    let messages = follow(client.transfer(Method::POST, &path, archive).await?, quiet).await?;
    Ok(messages.iter().filter_map(|it| it.split_whitespace().last()).map(str::to_owned).collect())
}

/// Streams a reader as a request body.
pub(crate) fn body(mut source: Box<dyn AsyncRead + Send + Unpin>) -> Body {
    let (sender, chunks) = mpsc::channel(4);
    tokio::spawn(async move {
        loop {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES);
            let read = source.read_buf(&mut chunk).await;
            if matches!(read, Ok(0)) {
                return;
            }
            let failed = read.is_err();
            let chunk = read.map(|_| Frame::data(Bytes::from(chunk)));
            if sender.send(chunk).await.is_err() || failed {
                return;
            }
        }
    });
    StreamBody::new(ReceiverStream::new(chunks)).boxed_unsync()
}

/// Shows the daemon's progress messages: as bars on a terminal, and as lines otherwise. Returns
/// the messages that name results.
pub(crate) async fn follow(mut response: Incoming, quiet: bool) -> Result<Vec<String>> {
    let mut results = Vec::new();
    let mut display = ProgressDisplay::new(quiet);
    let mut rest = Vec::new();
    while let Some(part) = response.frame().await {
        let part = part.context("the connection to the daemon broke")?;
        rest.extend_from_slice(part.data_ref().map(AsRef::as_ref).unwrap_or_default());
        while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = rest.drain(..=end).collect();
            let line: Value = serde_json::from_slice(&line)
                .context("cannot parse a line from the daemon: is meshd a different version?")?;
            if let Some(error) = error_of(&line) {
                bail!("{error}");
            }
            display.show(&line)?;
            results.extend(line["stream"].as_str().map(str::to_owned));
        }
        if rest.len() > LINE_BYTES_MAX {
            bail!("a line from the daemon is too long: is meshd a different version?");
        }
    }
    Ok(results)
}

struct ProgressDisplay {
    quiet: bool,
    bars: Option<MultiProgress>,
    layers: BTreeMap<String, ProgressBar>,
}

impl ProgressDisplay {
    fn new(quiet: bool) -> Self {
        let bars = (!quiet && io::stdout().is_terminal()).then(MultiProgress::new);
        Self { quiet, bars, layers: BTreeMap::new() }
    }

    fn show(&mut self, line: &Value) -> Result<()> {
        if self.quiet {
            return Ok(());
        }
        let text = |key: &str| line[key].as_str().unwrap_or_default();
        let (id, status) = (text("id"), text("status"));
        let detail = &line["progressDetail"];
        let (done, total) = (detail["current"].as_u64(), detail["total"].as_u64());
        if let (Some(bars), true) = (&self.bars, detail.is_object() && !id.is_empty()) {
            let bar = self.layers.entry(id.to_owned()).or_insert_with(|| {
                let style = ProgressStyle::with_template("{prefix}: {msg} {wide_bar} {bytes:>10}");
                let bar = bars.add(ProgressBar::new(1));
                bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
                bar.set_prefix(escaped(id));
                bar
            });
            if let (Some(done), Some(total)) = (done, total) {
                bar.set_length(total);
                bar.set_position(done);
            }
            bar.set_message(escaped(status));
            return Ok(());
        }
        if done.is_some() || line["aux"].is_object() {
            return Ok(());
        }
        let message = match (text("stream"), id) {
            ("", "") => status.to_owned(),
            ("", id) => format!("{id}: {status}"),
            (stream, _) => stream.trim_end().to_owned(),
        };
        match &self.bars {
            Some(bars) => bars.println(escaped(&message)).context("cannot print"),
            None => print_line(message),
        }
    }
}
