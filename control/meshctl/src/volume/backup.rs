//! `volume backup`: writes a volume to a tar archive while its writers are stopped.

use std::{
    fs::File,
    io::{self, Write as _},
    path::{Path, PathBuf},
    pin::pin,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail};
use clap::{Args, builder::NonEmptyStringValueParser};
use http_body_util::BodyExt as _;
use mesh_api::VolumeResult;
use mesh_volume::{Damage, Verifier};
use tokio::{
    runtime::Handle,
    signal::unix::{SignalKind, signal},
    task::spawn_blocking,
    time::timeout,
};

use super::{
    archive_file::{names_stream, open_special},
    operation::OperationArgs,
    progress::Progress,
};
use crate::{
    client::Client, interrupt::exit_soon_after, output::note, paths::size, private_file,
    usage::Usage,
};

/// A refusal arrives within this time, so no wait is announced before it.
const NOTE_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct BackupArgs {
    /// The node with the copy to read [default: the one that services use]
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    node: Option<String>,
    #[command(flatten)]
    operation: OperationArgs,
    /// Name of the volume
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    volume: String,
    /// The archive to write, or `-` for standard output
    file: PathBuf,
}

pub(super) async fn run(client: &Client, args: BackupArgs) -> Result<()> {
    let BackupArgs { node, mut operation, volume, file } = args;
    let mut destination = file.display().to_string();
    if names_stream(&file, io::stdout()) {
        if operation.format.is_some() {
            bail!(Usage("--format and the archive cannot both use standard output".into()));
        }
        operation.reserve_stdout();
        destination = String::from("standard output");
    }

    let route = operation.path(&volume, "archive", node.as_deref());
    let download = Download { client: client.clone(), route, volume: volume.clone() };
    let result = spawn_blocking(move || download.save(&file)).await??;

    let summary = format!(
        "Saved volume {volume} of node {} to {destination} ({})",
        result.node,
        size(result.bytes)
    );
    let finished = operation.finish(client, &result, &summary);
    until_signal(finished, "the backup is complete, and its services are starting").await
}

struct Download {
    client: Client,
    route: String,
    volume: String,
}

impl Download {
    /// Blocks its thread. The file is opened first, so that a wrong path stops no service.
    fn save(&self, path: &Path) -> Result<VolumeResult> {
        let runtime = Handle::current();
        if let Some(file) = open_special(path)? {
            return runtime.block_on(self.copy_to(&file, path));
        }

        private_file::replace_with(path, |file| {
            runtime.block_on(until_signal(self.copy_to(file, path), "no backup was written"))
        })
    }

    async fn copy_to(&self, mut file: &File, path: &Path) -> Result<VolumeResult> {
        let volume = &self.volume;
        let mut request = pin!(self.client.stream_with_headers(&self.route));
        let (headers, mut body) = if let Ok(answer) = timeout(NOTE_DELAY, request.as_mut()).await {
            answer?
        } else {
            note(format!("waiting for the writers of volume {volume} to end"));
            request.await?
        };

        let header = |name: &str| match headers.get(name) {
            Some(value) => String::from_utf8_lossy(value.as_bytes()).into_owned(),
            None => String::new(),
        };
        let node = header("mesh-volume-node");
        let total: u64 = header("mesh-volume-size").parse().unwrap_or(0);
        let stopped = header("mesh-volume-services");
        let services = stopped.split_terminator(',').map(|name| name.trim().to_owned()).collect();

        let step = format!("copying volume {volume} from node {node}");
        let mut progress = Progress::new();
        let mut verifier = Verifier::default();
        let damaged = |damage: Damage| {
            anyhow!(
                "the backup of volume {volume} arrived damaged: {damage}. Check the memory of node \
                 {node} and of this machine, and try again"
            )
        };

        let mut bytes = 0;
        while let Some(frame) = body.frame().await {
            let Ok(frame) = frame else {
                bail!(
                    "the backup of volume {volume} broke off after {}: see `meshctl status` and \
                     meshd's log on node {node}, and try again",
                    size(bytes)
                );
            };

            let chunk = frame.into_data().unwrap_or_default();
            verifier.update(&chunk).map_err(damaged)?;
            file.write_all(&chunk).with_context(|| format!("cannot write {}", path.display()))?;
            bytes += chunk.len() as u64;
            progress.show(&step, bytes, total);
        }
        verifier.finish().map_err(damaged)?;

        let mut result = VolumeResult::new(vec![volume.clone()], node.clone());
        if !verifier.has_checksums() {
            result.warnings.push(format!(
                "the archive has no checksums, so a restore may miss damage: upgrade node {node}"
            ));
        }
        result.bytes = bytes;
        result.services = services;
        Ok(result)
    }
}

/// Turns SIGINT and SIGTERM into an error, so that a temporary file is removed. They never get
/// their default action back, so all later waits need this too.
async fn until_signal<T>(work: impl Future<Output = Result<T>>, outcome: &str) -> Result<T> {
    exit_soon_after(SignalKind::interrupt())?;
    exit_soon_after(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;

    tokio::select! {
        result = work => result,
        _ = interrupt.recv() => bail!("interrupted: {outcome}"),
        _ = terminate.recv() => bail!("terminated: {outcome}"),
    }
}
