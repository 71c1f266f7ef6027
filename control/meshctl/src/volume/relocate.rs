//! `volume use` and `volume move`: they change the node on which tasks find a volume.

use anyhow::{Result, bail};
use clap::{Args, builder::NonEmptyStringValueParser};
use mesh_api::{VolumeMove, VolumeProgress, VolumeResult, VolumeUse};
use mesh_types::error_chain;
use serde::Serialize;

use super::{
    operation::{OperationArgs, describe},
    progress::Progress,
};
use crate::{client::Client, json_lines, paths::size};

#[derive(Debug, Args)]
pub(crate) struct UseArgs {
    /// Change only the replicas that have a copy on this node
    #[arg(long, value_name = "NODE")]
    from: Option<String>,
    /// Give up the data, and start on a node that has no files in the volume
    #[arg(long)]
    empty: bool,
    #[command(flatten)]
    operation: OperationArgs,
    /// Name of the volume, or the source of a bind mount
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    volume: String,
    /// Name or id of the node with the copy to use; with --empty, mesh can pick the node
    #[arg(value_parser = NonEmptyStringValueParser::new(), required_unless_present = "empty")]
    node: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct MoveArgs {
    /// The node with the copy to move [default: the only one in use]
    #[arg(long, value_name = "NODE")]
    from: Option<String>,
    /// Replace the files of a copy that the target has
    #[arg(long)]
    overwrite: bool,
    /// Move the tasks even if they also write to data that cannot move, such as host paths
    #[arg(long)]
    leave_behind: bool,
    #[command(flatten)]
    operation: OperationArgs,
    /// Name of the volume
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    volume: String,
    /// Name or id of the target
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    node: String,
}

pub(super) async fn use_copy(client: &Client, args: UseArgs) -> Result<()> {
    let mut request = VolumeUse::default();
    request.node = args.node.unwrap_or_default();
    request.empty = args.empty;
    request.from = args.from.unwrap_or_default();
    let result = follow(client, &args.operation.path(&args.volume, "use", None), &request).await?;

    let summary = format!("Tasks now use {} on node {}", subject(&result), result.node);
    args.operation.finish(client, &result, &summary).await
}

pub(super) async fn move_volume(client: &Client, args: MoveArgs) -> Result<()> {
    let mut request = VolumeMove::default();
    request.node = args.node;
    request.from = args.from.unwrap_or_default();
    request.overwrite = args.overwrite;
    request.leave_behind = args.leave_behind;

    send_move(client, &args.volume, &request, &args.operation).await.map(drop)
}

/// Moves a volume, or only checks the move. Returns it and the volumes that go with it.
pub(super) async fn send_move(
    client: &Client,
    volume: &str,
    request: &VolumeMove,
    operation: &OperationArgs,
) -> Result<Vec<String>> {
    let result = follow(client, &operation.path(volume, "move", None), request).await?;
    if request.dry_run {
        return Ok(result.volumes);
    }

    let VolumeResult { node, from, bytes, .. } = &result;
    let summary = if from.is_empty() {
        format!("Volume {volume} is on node {node} already")
    } else {
        format!("Moved {} from node {from} to node {node} ({})", subject(&result), size(*bytes))
    };
    operation.finish(client, &result, &summary).await?;
    Ok(result.volumes)
}

fn subject(result: &VolumeResult) -> String {
    let names: Vec<_> = result.volumes.iter().map(|name| describe(name)).collect();
    names.join(" and ")
}

/// Starts an operation and shows its progress. Only its last line says whether it has succeeded.
async fn follow(client: &Client, path: &str, request: &impl Serialize) -> Result<VolumeResult> {
    let body = client.post_stream(path, request).await?;

    let mut progress = Progress::new();
    let mut last = VolumeProgress::default();
    let show = |line: VolumeProgress| {
        progress.show(&line.status, line.current, line.total);
        last = line;
        Ok(())
    };
    let read = json_lines::for_each(body, show).await;

    if let Some(error) = last.error {
        bail!(error);
    }
    if let Some(result) = last.done {
        return Ok(result);
    }

    let reason = match read {
        Ok(()) => "the daemon's answer ended without a result".to_owned(),
        Err(error) => error_chain(&error),
    };
    bail!("{reason}. `meshctl volume ls --cluster` shows which copy is in use; repeat the command")
}
