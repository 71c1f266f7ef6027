//! `volume restore`: replaces a volume's files with those of a tar archive.

use std::{fs::File, io, path::PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, builder::NonEmptyStringValueParser};
use http::Method;
use http_body_util::BodyExt as _;
use mesh_api::{Info, Volume, VolumeResult};
use mesh_types::error_chain;

use super::{
    archive_file::{names_stream, open_source},
    copies,
    operation::OperationArgs,
    progress::Progress,
};
use crate::{
    client::{Client, Refused, escape},
    image::transfer,
    network::confirm,
    paths::size,
};

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// The node with the copy to replace or create [default: the one that services use]
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    node: Option<String>,
    /// Replace an existing volume without asking
    #[arg(short, long)]
    force: bool,
    #[command(flatten)]
    operation: OperationArgs,
    /// Name of the volume
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    volume: String,
    /// The archive to read, or `-` for standard input
    file: PathBuf,
}

pub(super) async fn run(client: &Client, args: RestoreArgs) -> Result<()> {
    let RestoreArgs { node, force, operation, volume, file } = args;
    let (archive, total) = open_source(&file)?;

    if !force && may_exist(client, &volume, node.as_deref()).await? {
        let refusal = format!("volume {volume} was not restored: use --force to replace its files");
        // The answer would be read from the archive.
        ensure!(!names_stream(&file, io::stdin()), "{refusal}");

        let question = format!(
            "WARNING! This will replace all files of volume {}.\n\
             Are you sure you want to continue? [y/N] ",
            volume.escape_debug()
        );
        let is_confirmed = confirm(&question)?;
        ensure!(is_confirmed, "{refusal}");
    }

    let route = operation.path(&volume, "archive", node.as_deref());
    let result = match upload(client, &route, archive, total).await {
        Ok(result) => result,
        Err(error) if error.is::<Refused>() => return Err(error),
        Err(error) => bail!(
            "{}. Volume {volume} has either all its old files or all new ones: restore it again",
            error_chain(&error)
        ),
    };

    let summary =
        format!("Restored volume {volume} on node {} ({})", result.node, size(result.bytes));
    operation.finish(client, &result, &summary).await
}

/// Whether the restore could replace a volume. A node that gives no list may have one.
async fn may_exist(client: &Client, volume: &str, node: Option<&str>) -> Result<bool> {
    let info: Info = client.get("/info").await?;
    if !info.swarm.control_available {
        let local: Option<Volume> = client.find(&format!("/volumes/{}", escape(volume))).await?;
        return Ok(local.is_some());
    }

    let found = copies::fetch(client, node).await?;
    let is_listed = found.copies.iter().any(|copy| copy.name == volume);
    Ok(is_listed || !found.uncounted.is_empty())
}

async fn upload(client: &Client, route: &str, archive: File, total: u64) -> Result<VolumeResult> {
    const STEP: &str = "sending the archive, then waiting for the readers and writers to end";
    let mut progress = Progress::new();
    progress.show(STEP, 0, total);

    let mut sent = 0;
    let body = transfer::body(Box::new(tokio::fs::File::from_std(archive)));
    let counted = body.map_frame(move |frame| {
        sent += frame.data_ref().map_or(0, |chunk| chunk.len() as u64);
        progress.show(STEP, sent, total);
        frame
    });

    let response = client.transfer(Method::PUT, route, counted.boxed_unsync()).await?;
    let answer = response.collect().await.context("the connection to the daemon broke")?;
    serde_json::from_slice(&answer.to_bytes()).context("the daemon's answer has no result")
}
