//! `meshctl swarm backup` and `swarm restore`.

use std::{
    fs::File,
    io::{self, IsTerminal as _, Read as _, Write as _},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::Args;
use http::{Method, StatusCode};
use http_body_util::{BodyExt as _, Full};
use mesh_api::{BACKUP_BYTES_MAX, BACKUP_STALE, Info, SwarmRestore};

use super::{AddressArgs, autolock, warn};
use crate::{
    client::{Client, Refused},
    output::{print_line, warning},
    private_file, user,
};

#[derive(Debug, Args)]
pub(crate) struct BackupArgs {
    /// The file to write, or `-` for standard output
    file: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    address: AddressArgs,
    /// A file that `swarm backup` wrote
    file: PathBuf,
}

pub(super) async fn save(client: &Client, BackupArgs { file }: &BackupArgs) -> Result<()> {
    let piped = file == Path::new("-");
    ensure!(
        !(piped && io::stdout().is_terminal()),
        "a backup is binary: write it to a file or a pipe"
    );
    let (headers, body) = client.stream_with_headers("/mesh/swarm/backup").await?;
    let backup = body.collect().await.context("the connection to the daemon broke")?.to_bytes();
    if headers.contains_key(BACKUP_STALE) {
        warning("this manager has no quorum, and may lack the latest changes");
    }
    let info: Info = client.get("/info").await?;
    if info.swarm.cluster.is_some_and(|it| !it.spec.encryption_config.auto_lock_managers) {
        warning("without autolock, secrets and keys in a backup are readable");
    }
    if piped {
        let written = io::stdout().write_all(&backup).and_then(|()| io::stdout().flush());
        return written.context("cannot write the backup");
    }
    private_file::replace(file, &backup)?;
    print_line(format!("Saved the cluster's state to {} ({} bytes).", file.display(), backup.len()))
}

pub(super) async fn restore(client: &Client, args: RestoreArgs) -> Result<()> {
    let RestoreArgs { address, file } = args;
    let mut backup = Vec::new();
    File::open(&file)
        .and_then(|file| file.take(BACKUP_BYTES_MAX as u64 + 1).read_to_end(&mut backup))
        .with_context(|| format!("cannot read {}", file.display()))?;
    ensure!(backup.len() <= BACKUP_BYTES_MAX, "{} is too large for a backup", file.display());
    let mut request = SwarmRestore {
        listen_addr: address.listen_addr,
        advertise_addr: address.advertise_addr,
        data_path_addr: address.data_path_addr,
        availability: address.availability.map_or("", super::Availability::as_str).into(),
        unlock_key: String::new(),
    };
    if let Err(error) = send(client, &request, &backup).await {
        let refused = error.downcast_ref::<Refused>();
        if refused.is_none_or(|refused| refused.status != StatusCode::UNAUTHORIZED) {
            return Err(error);
        }
        request.unlock_key = autolock::read_key()?;
        send(client, &request, &backup).await?;
    }
    let info: Info = client.get("/info").await?;
    warn(&info);
    super::warn_unverified(&info);
    print_line(format!(
        "Swarm restored: current node ({}) is now its only manager.",
        info.swarm.node_id
    ))?;
    if let Err(error) = user::print_restored(client).await {
        warning(format!("check the restored users with `meshctl user ls`: {error}"));
    }
    Ok(())
}

async fn send(client: &Client, request: &SwarmRestore, backup: &[u8]) -> Result<()> {
    let body = [serde_json::to_vec(request)?.as_slice(), b"\n", backup].concat();
    let body = Full::new(Bytes::from(body)).map_err(|never| match never {}).boxed_unsync();
    client.transfer(Method::POST, "/mesh/swarm/restore", body).await.map(drop)
}
