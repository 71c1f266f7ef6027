//! Does a node's part of an operation on its volumes.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use mesh_types::{NodeId, TaskId};
use mesh_volume::{Exclude, Frozen, Outsider, Staged, Summary, Volume, VolumeError, Volumes};
use serde::Serialize;
use tokio::{
    sync::mpsc,
    time::{Instant, timeout},
};

use super::{
    link::{self, MESSAGE_BYTES_MAX, Part, Reader, STALL_TIMEOUT, Writer},
    records::{self, Step},
    requests::{Facts, Request, User, Wanted},
};
use crate::{
    error::ApiError,
    node_api::{
        NodeApi,
        trail::AUDIT,
        volumes::{Pipe, PipeTo},
    },
    shared::{Shared, with_disk},
    tar_body::{self, Upload},
};

/// How often a node says that it is still at work.
const HEARTBEAT: Duration = Duration::from_millis(500);
/// How long a node may work without moving a byte, as in a sync. Services may be stopped meanwhile.
const DISK_TIMEOUT: Duration = Duration::from_secs(600);
/// The longest message between the source and the target of a move.
const PEER_MESSAGE_BYTES_MAX: usize = 32 << 10;
/// How many pieces of an archive wait for the disk.
const QUEUED_MAX: usize = 16;

/// Serves a manager's requests until it closes the pipe.
pub async fn serve_manager(node_api: Arc<dyn NodeApi>, pipe: Pipe) {
    let (mut writer, mut reader) = link::split(pipe, "the manager", MESSAGE_BYTES_MAX);
    let mut session = Session { node_api, frozen: BTreeMap::new(), staged: BTreeMap::new() };

    while reader.ready().await.is_ok() {
        if let Err(error) = session.serve(&mut writer, &mut reader).await {
            drop(session);
            let _ = writer.failure(error).await;
            reader.linger().await;
            return;
        }
    }
}

/// Sends a volume to `target`, if a manager confirms that it is being moved there.
pub async fn serve_target(node_api: Arc<dyn NodeApi>, target: NodeId, pipe: Pipe) {
    let (mut writer, mut reader) = link::split(pipe, "the target", PEER_MESSAGE_BYTES_MAX);

    if let Err(error) = send(&node_api, target, &mut writer, &mut reader).await {
        let _ = writer.failure(error).await;
    }
    reader.linger().await;
}

async fn send(
    node_api: &Shared,
    target: NodeId,
    writer: &mut Writer,
    reader: &mut Reader,
) -> Result<(), ApiError> {
    let Wanted { name, lock } = reader.value::<Wanted>(drop).await?;
    records::confirm(node_api, lock, &name, Step::SendTo(target)).await?;

    tracing::info!(target: AUDIT, node = %target, object = %name, "sending a volume");

    // The freeze belongs to the manager's link, so a target that hangs cannot prolong it.
    let frozen = with_disk(node_api, move |volumes| {
        let frozen = volumes.borrow_freeze(&name)?;
        volumes.mark_sent(&name)?;
        Ok(frozen)
    });
    pack(node_api, frozen.await?, writer).await
}

struct Session {
    node_api: Shared,
    frozen: BTreeMap<String, Frozen>,
    staged: BTreeMap<String, Staged>,
}

impl Session {
    async fn serve(&mut self, writer: &mut Writer, reader: &mut Reader) -> Result<(), ApiError> {
        let node_api = &self.node_api;
        let received = AtomicU64::new(0);
        let mut reply = Reply { writer, received: &received };

        let request: Request = reader.value(drop).await?;
        match request {
            Request::List => {
                reply.with(with_disk(node_api, |volumes| Ok(all_facts(volumes)))).await
            }
            Request::Inspect(name) => {
                let found = with_disk(node_api, move |volumes| {
                    Ok(volumes.get(&name).ok().map(|volume| facts(volumes, volume)))
                });
                reply.with(found).await
            }
            Request::Measure(name) => {
                let bytes =
                    with_disk(node_api, move |volumes| Ok(volumes.get(&name)?.disk_bytes()));
                reply.with(bytes).await
            }
            Request::FreeSpace => reply.with(with_disk(node_api, Volumes::free_bytes)).await,
            Request::Users { names, with_readers } => {
                reply.with(users(node_api, names, with_readers)).await
            }
            Request::Container(name) => reply.with(container_of(node_api, name)).await,
            Request::Freeze(name) => {
                let frozen = reply.wait(freeze(node_api, name.clone())).await?;
                self.frozen.insert(name, frozen);
                reply.writer.value(()).await
            }
            Request::Pack(name) => {
                let frozen = self.frozen.remove(&name).ok_or_else(|| unprepared(&name))?;
                pack(node_api, frozen, reply.writer).await
            }
            Request::Stage(name) => {
                let (staged, _) = reply.wait(stage(node_api, reader, &received)).await?;
                self.staged.insert(name, staged);
                reply.writer.value(received.load(Ordering::Relaxed)).await
            }
            Request::Fetch { wanted, node, node_name, address } => {
                let source = PipeTo::Source(node, address);
                let staged =
                    reply.wait(fetch(node_api, source, &node_name, &wanted, &received)).await?;
                self.staged.insert(wanted.name, staged);
                reply.writer.value(received.load(Ordering::Relaxed)).await
            }
            Request::Install { name, labels, overwrite, lock } => {
                let mut staged = self.staged.remove(&name).ok_or_else(|| unprepared(&name))?;
                if let Some(lock) = lock {
                    reply.wait(records::confirm(node_api, lock, &name, Step::Install)).await?;
                }

                tracing::info!(target: AUDIT, object = %name, "replacing a volume's files");
                let installed = with_disk(node_api, move |_| {
                    staged.install(&name, labels, overwrite).map_err(used_again)
                });
                reply.with(installed).await
            }
        }
    }
}

/// The answer to one request.
struct Reply<'a> {
    writer: &'a mut Writer,
    received: &'a AtomicU64,
}

impl Reply<'_> {
    /// Sends heartbeats during `work`, so that a long sync is not taken for silence. Gives the work
    /// up if the manager has gone, or the disk hangs.
    async fn wait<T>(
        &mut self,
        work: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        let mut work = pin!(work);
        let mut reported = 0;
        let mut moved_at = Instant::now();
        loop {
            if let Ok(result) = timeout(HEARTBEAT, work.as_mut()).await {
                return result;
            }

            let received = self.received.load(Ordering::Relaxed);
            if received != reported {
                reported = received;
                moved_at = Instant::now();
            }
            check_disk(moved_at)?;
            self.writer.working(received).await?;
        }
    }

    async fn with<T: Serialize>(
        &mut self,
        work: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<(), ApiError> {
        let answer = self.wait(work).await?;
        self.writer.value(answer).await
    }
}

fn check_disk(moved_at: Instant) -> Result<(), ApiError> {
    if moved_at.elapsed() < DISK_TIMEOUT {
        return Ok(());
    }
    Err(ApiError::unavailable(format!(
        "a disk has not finished its work within {DISK_TIMEOUT:?}: check it, and try again"
    )))
}

fn unprepared(name: &str) -> ApiError {
    ApiError::internal(format!("the manager has skipped a step for volume {name}"))
}

/// The store words [`VolumeError::InUse`] for a removal.
fn used_again(error: VolumeError) -> VolumeError {
    let VolumeError::InUse { name, users } = error else { return error };
    VolumeError::Invalid(format!(
        "volume {name} is in use by {users}: try again when that has ended"
    ))
}

fn all_facts(volumes: &Volumes) -> Vec<Facts> {
    volumes.list().into_iter().map(|volume| facts(volumes, volume)).collect()
}

fn facts(volumes: &Volumes, volume: Volume) -> Facts {
    Facts {
        has_options: !volume.options.is_empty(),
        is_empty: volume.is_empty(),
        is_blank: volume.is_blank(),
        is_in_use: !volumes.active_users(&volume.name, Exclude::All).is_empty(),
        name: volume.name,
        labels: volume.labels,
    }
}

async fn users(
    node_api: &Shared,
    names: Vec<String>,
    with_readers: bool,
) -> Result<Vec<User>, ApiError> {
    let exclude = if with_readers { Exclude::All } else { Exclude::Writers };
    let found = with_disk(node_api, move |volumes| {
        let mut active = BTreeSet::new();
        let mut outsiders = Vec::new();
        for name in &names {
            active.extend(volumes.active_users(name, exclude));
            outsiders.extend(volumes.outsiders(name, exclude)?);
        }
        Ok((active, outsiders))
    });
    let (active, outsiders) = found.await?;

    let containers = match node_api.containers() {
        Some(containers) if !active.is_empty() || !outsiders.is_empty() => {
            containers.list_live().await?
        }
        _ => Vec::new(),
    };
    let describe = |user: String| {
        let Ok(id) = user.parse::<TaskId>() else {
            return User { description: user, is_task: false };
        };
        let container = containers.iter().find(|container| container.task() == id);

        let is_task = container.is_none_or(|container| container.stored.is_none());
        let kind = if is_task { "task" } else { "container" };
        let name = container.map_or(&user, |container| &container.assignment.name);
        User { description: format!("{kind} {name}"), is_task }
    };
    let mut users = Vec::from_iter(active.into_iter().map(describe));

    // The managers do not know that such a task uses the volume, so no lock stops it.
    let mut ways = BTreeMap::new();
    for Outsider { process, cgroups, way } in outsiders {
        let mut ids = containers.iter().map(|container| container.task().to_string());
        let user = ids.find(|id| cgroups.contains(id)).unwrap_or(process);
        ways.insert(describe(user).description, way);
    }
    for (user, way) in ways {
        users.push(User { description: format!("{user} through {way}"), is_task: false });
    }
    Ok(users)
}

async fn container_of(node_api: &Shared, name: String) -> Result<Option<String>, ApiError> {
    let volume = with_disk(node_api, move |volumes| volumes.get(&name)).await?;
    let Some(containers) = node_api.containers() else { return Ok(None) };

    let all = containers.list().await?;
    let mut standalone = all.iter().filter(|container| container.stored.is_some());
    let user = standalone.find(|container| volume.users.contains(&container.task().to_string()));
    Ok(user.map(|container| container.assignment.name.clone()))
}

async fn freeze(node_api: &Shared, name: String) -> Result<Frozen, ApiError> {
    with_disk(node_api, move |volumes| volumes.freeze(&name).map_err(used_again)).await
}

/// Sends an archive, and then its [`Summary`]. By then `frozen` has been dropped.
async fn pack(node_api: &Shared, frozen: Frozen, writer: &mut Writer) -> Result<(), ApiError> {
    let (archive, mut chunks) = tar_body::channel();
    let packed = with_disk(node_api, move |_| frozen.pack(archive));

    let forwarded = async {
        let mut moved_at = Instant::now();
        loop {
            // The final check of many files sends nothing for a long time.
            let Ok(next) = timeout(HEARTBEAT, chunks.recv()).await else {
                check_disk(moved_at)?;
                writer.working(0).await?;
                continue;
            };

            let Some(Ok(chunk)) = next else { break };
            writer.data(chunk).await?;
            moved_at = Instant::now();
        }
        Ok::<_, ApiError>(())
    };
    // A failure of the disk must not interrupt a frame, or its message could not be read.
    let (summary, ()) = tokio::try_join!(async { Ok::<_, ApiError>(packed.await) }, forwarded)?;

    let summary = summary?;
    writer.value(summary).await
}

/// Unpacks an archive. Also returns the sender's summary, which a client's upload lacks.
async fn stage(
    node_api: &Shared,
    reader: &mut Reader,
    received: &AtomicU64,
) -> Result<(Staged, Option<Summary>), ApiError> {
    let (sender, chunks) = mpsc::channel(QUEUED_MAX);
    let archive = Upload::from(chunks);
    let staged = with_disk(node_api, move |volumes| volumes.stage(archive));

    tokio::try_join!(staged, feed(reader, sender, received))
}

async fn feed(
    reader: &mut Reader,
    disk: mpsc::Sender<io::Result<Bytes>>,
    received: &AtomicU64,
) -> Result<Option<Summary>, ApiError> {
    loop {
        let data = match reader.part::<Option<Summary>>().await? {
            Part::Value(summary) => return Ok(summary),
            Part::Working(_) => continue,
            Part::Data(data) => data,
        };
        received.fetch_add(data.len() as u64, Ordering::Relaxed);

        // If the channel is closed, the unpacking has failed, and is about to say why.
        if timeout(STALL_TIMEOUT, disk.send(Ok(data))).await.is_err() {
            return Err(ApiError::unavailable(format!(
                "the disk has accepted nothing for {STALL_TIMEOUT:?}: check it, and try again"
            )));
        }
    }
}

async fn fetch(
    node_api: &Shared,
    source: PipeTo,
    source_name: &str,
    wanted: &Wanted,
    received: &AtomicU64,
) -> Result<Staged, ApiError> {
    let peer = format!("node {source_name}");
    let pipe = node_api.volume_pipe(source).await.map_err(|error| link::broken(&peer, error))?;
    let (mut writer, mut reader) = link::split(pipe, &peer, PEER_MESSAGE_BYTES_MAX);

    writer.value(wanted).await?;
    let (staged, sent) = stage(node_api, &mut reader, received).await?;

    if sent != Some(staged.summary()) {
        return Err(ApiError::internal(format!(
            "the copy of volume {} differs from what {peer} has read, and was discarded: check \
             the memory of both nodes, and try again",
            wanted.name
        )));
    }
    Ok(staged)
}
