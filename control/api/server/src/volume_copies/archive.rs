//! Backs a volume up as a tar archive, and restores it from one.

use std::{collections::BTreeSet, time::Duration};

use axum::{
    Json,
    body::{Body, BodyDataStream, HttpBody as _},
    extract::{Path, State},
    http::{HeaderMap, HeaderValue, Method},
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use mesh_api as api;
use mesh_control::{
    model::{Source, VolumeLock},
    store::Store,
    volumes::{home_nodes, plan_backup, plan_default_restore, plan_restore},
};
use mesh_types::{NodeId, spec::Labels};
use mesh_volume::{Exclude, Summary, Verifier, VolumeError};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::{
    link::{self, Part, STALL_TIMEOUT, Writer},
    lock::{self, Held},
    progress::Progress,
    requests::Request,
    site::{self, Site, Tasks},
};
use crate::{
    error::ApiError,
    node_api::{SwarmState, trail::AUDIT},
    request::Params,
    shared::{Shared, manager, read, read_stale},
    tar_body,
};

const CLIENT: &str = "the client";
/// How many pieces of an archive wait for the client.
const QUEUED_MAX: usize = 8;

/// `GET /mesh/volume/{name}/archive`.
pub(crate) async fn backup(
    State(node_api): State<Shared>,
    Path(name): Path<String>,
    method: Method,
    params: Params,
) -> Result<Response, ApiError> {
    let job = Job::new(node_api, name.clone(), Kind::Backup, &params).await?;
    let mut site = job.open().await?;
    site.plain(&name).await?.ok_or_else(|| site::missing(&name, &site.name))?;
    let size: u64 = site.ask(Request::Measure(name.clone())).await?;

    // The router sends `HEAD` here too, and that must stop no service.
    if method == Method::HEAD {
        return Ok(headers(&site.name, size, &[]).into_response());
    }

    let held = job.stop_users(&mut site).await?;
    let held = during(held, site.ask(Request::Freeze(name.clone()))).await?;
    let headers = headers(&site.name, size, &services(held.as_ref()));

    let (sender, chunks) = mpsc::channel(QUEUED_MAX);
    let sending = tokio::spawn(async move {
        let sent = during(held, download(site, name.clone(), sender)).await;
        let held = sent.inspect_err(|error| {
            tracing::warn!(target: AUDIT, object = %name, %error, "a volume's backup has failed");
        })?;

        if let Some(mut held) = held {
            held.release().await;
        }
        Ok::<_, ApiError>(Bytes::new())
    });

    // An error breaks the body, so that no client takes a part for the whole.
    let end = stream::once(async move {
        sending.await.unwrap_or_else(|error| Err(ApiError::internal(error.to_string())))
    });
    let body = ReceiverStream::new(chunks).map(Ok::<Bytes, ApiError>).chain(end);
    Ok((headers, Body::from_stream(body)).into_response())
}

fn headers(node: &str, size: u64, services: &[String]) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (key, text) in [
        ("content-type", "application/x-tar".to_owned()),
        ("mesh-volume-node", node.to_owned()),
        ("mesh-volume-size", size.to_string()),
        ("mesh-volume-services", services.join(",")),
    ] {
        if let Ok(value) = HeaderValue::from_bytes(text.as_bytes()) {
            headers.insert(key, value);
        }
    }
    headers
}

async fn download(
    mut site: Site,
    name: String,
    client: mpsc::Sender<Bytes>,
) -> Result<(), ApiError> {
    site.writer.value(Request::Pack(name)).await?;

    loop {
        let data = match site.reader.part::<Summary>().await? {
            Part::Value(_) => return Ok(()),
            Part::Working(_) if client.is_closed() => {
                return Err(link::broken(CLIENT, "it was closed"));
            }
            Part::Working(_) => continue,
            Part::Data(data) => data,
        };

        let sent = timeout(STALL_TIMEOUT, client.send(data)).await;
        let sent = sent.map_err(|_| link::stalled(CLIENT))?;
        sent.map_err(|_| link::broken(CLIENT, "it was closed"))?;
    }
}

/// `PUT /mesh/volume/{name}/archive`.
pub(crate) async fn restore(
    State(node_api): State<Shared>,
    Path(name): Path<String>,
    params: Params,
    body: Body,
) -> Result<Json<api::VolumeResult>, ApiError> {
    let length = body.size_hint().lower();
    let mut chunks = body.into_data_stream();

    let result = replace(node_api, name, params, &mut chunks, length).await;
    if result.is_err() {
        tar_body::discard(chunks);
    }
    result
}

async fn replace(
    node_api: Shared,
    name: String,
    params: Params,
    body: &mut BodyDataStream,
    length: u64,
) -> Result<Json<api::VolumeResult>, ApiError> {
    let job = Job::new(node_api, name.clone(), Kind::Restore, &params).await?;
    let mut site = job.open().await?;
    let is_new = site.plain(&name).await?.is_none();
    site.check_space(&name, length).await?;

    site.writer.value(Request::Stage(name.clone())).await?;
    let (bytes, ()) =
        tokio::try_join!(site.reader.value::<u64>(drop), upload(body, &mut site.writer))?;

    let held = job.stop_users(&mut site).await?;
    let services = services(held.as_ref());
    let lock = held.as_ref().map(|held| held.id);
    let install =
        Request::Install { name: name.clone(), labels: Labels::new(), overwrite: true, lock };
    let held = during(held, site.ask(install)).await?;

    // The files are in place, so the restore has succeeded whatever becomes of its lock.
    let mut warnings = Vec::from_iter(job.unused_copy_warning(&site.name));
    if is_new {
        warnings.push(format!(
            "node {} had no volume {name}, so a new one was created: if you meant to replace one, \
             check the name and the node",
            site.name
        ));
    }
    if let Some(held) = held
        && let Err(error) = held.commit().await
    {
        warnings.push(format!("the files are restored, but {error}"));
    }

    let mut result = api::VolumeResult::new(vec![name], site.name);
    result.bytes = bytes;
    result.services = services;
    result.warnings = warnings;
    Ok(Json(result))
}

/// Verifies the archive on its way, since the volume's node may run a release that does not.
async fn upload(chunks: &mut BodyDataStream, writer: &mut Writer) -> Result<(), ApiError> {
    let mut verifier = Verifier::default();
    loop {
        let chunk = timeout(STALL_TIMEOUT, chunks.next()).await;
        let Some(chunk) = chunk.map_err(|_| link::stalled(CLIENT))? else { break };

        let chunk = chunk.map_err(|error| link::broken(CLIENT, error))?;
        verifier.update(&chunk).map_err(VolumeError::from)?;
        writer.data(chunk).await?;
    }

    verifier.finish().map_err(VolumeError::from)?;
    writer.value(None::<Summary>).await
}

/// As [`Held::during`], if there is a lock.
async fn during(
    held: Option<Held>,
    work: impl Future<Output = Result<(), ApiError>>,
) -> Result<Option<Held>, ApiError> {
    match held {
        Some(held) => held.during(work).await.map(|(held, ())| Some(held)),
        None => work.await.map(|()| None),
    }
}

fn services(held: Option<&Held>) -> Vec<String> {
    held.map(|held| held.services.clone()).unwrap_or_default()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Backup,
    Restore,
}

/// The steps that a backup and a restore share.
struct Job {
    node_api: Shared,
    name: String,
    kind: Kind,
    progress: Progress,
    /// The node with the copy. It is `None` if this node can take no lock, and uses its own copy.
    node: Option<NodeId>,
    is_node_named: bool,
}

impl Job {
    async fn new(
        node_api: Shared,
        name: String,
        kind: Kind,
        params: &Params,
    ) -> Result<Self, ApiError> {
        site::check_name(&name)?;
        let progress = Progress::new(params)?;
        let needle = params.text("node");

        let node = if manager(&node_api).is_some() {
            Some(find_copy(&node_api, &name, needle).await?)
        } else {
            check_own_node(&node_api, needle)?;
            None
        };
        Ok(Self { node_api, name, kind, progress, node, is_node_named: !needle.is_empty() })
    }

    async fn open(&self) -> Result<Site, ApiError> {
        let Some(node) = self.node else {
            return Ok(Site::local(&self.node_api, self.node_api.local().engine.hostname));
        };

        self.plan(node)?;
        Site::open(&self.node_api, node).await
    }

    fn plan(&self, node: NodeId) -> Result<VolumeLock, ApiError> {
        lock::plan(&self.node_api, |store| match self.kind {
            Kind::Backup => plan_backup(store, &self.name, node),
            Kind::Restore if self.is_node_named => plan_restore(store, &self.name, node),
            Kind::Restore => plan_default_restore(store, &self.name, node),
        })
    }

    /// Waits for containers, and then stops the tasks if this node can.
    async fn stop_users(&self, site: &mut Site) -> Result<Option<Held>, ApiError> {
        let volumes = [self.name.clone()];
        let exclude = if self.kind == Kind::Backup { Exclude::Writers } else { Exclude::All };
        let wait = self.progress.wait(Duration::ZERO);

        let Some(node) = self.node else {
            site.wait_for_users(&volumes, exclude, Tasks::NeedManager, &wait).await?;
            return Ok(None);
        };
        site.wait_for_users(&volumes, exclude, Tasks::StillRunning, &wait).await?;

        // An upload or a wait may have taken long, so the first plan is stale.
        self.node_api.catch_up().await?;
        let lock = self.plan(node)?;
        let held = Held::take(&self.node_api, lock.clone()).await?;

        let stopped = async {
            self.check_home(node)?;
            let wait = lock::wait_for_tasks(&self.node_api, &lock, &self.progress).await?;
            site.wait_for_users(&volumes, exclude, Tasks::Stopped, &wait).await
        };
        during(Some(held), stopped).await
    }

    /// Fails if the client meant the copy in use, and that is no longer on `node`.
    fn check_home(&self, node: NodeId) -> Result<(), ApiError> {
        if self.is_node_named {
            return Ok(());
        }

        let home = read_stale(&self.node_api, |store| decided_home(store, &self.name))??;
        if home.is_some_and(|home| home != node) {
            return Err(ApiError::conflict(format!(
                "volume {} has moved to another node meanwhile: try again",
                self.name
            )));
        }
        Ok(())
    }

    fn unused_copy_warning(&self, node_name: &str) -> Option<String> {
        let Some(node) = self.node else {
            let is_member = matches!(self.node_api.local().swarm, SwarmState::Active(_));
            return is_member.then(|| {
                format!(
                    "only the copy on node {node_name} was restored, and services may use another: \
                     see `meshctl volume ls --cluster` on a manager"
                )
            });
        };

        let homes = read_stale(&self.node_api, |store| home_nodes(store, &self.name)).ok()?;
        if homes.is_empty() || homes.contains(&node) {
            return None;
        }

        Some(format!(
            "services use another copy than the restored one: switch with `meshctl volume use {} \
             {node_name}`",
            self.name
        ))
    }
}

async fn find_copy(node_api: &Shared, name: &str, needle: &str) -> Result<NodeId, ApiError> {
    node_api.catch_up().await?;
    if let Some(node) = site::named_node(node_api, needle)? {
        return Ok(node);
    }

    let home = read(node_api, |store| decided_home(store, name))??;
    match home {
        Some(home) => Ok(home),
        None => site::only_holder(node_api, name, "--node").await,
    }
}

/// The volume's only home. While a choice is open, that may well be the empty copy.
fn decided_home(store: &Store, name: &str) -> Result<Option<NodeId>, ApiError> {
    let source = Source::new(name);
    let mut undecided = BTreeSet::<NodeId>::new();
    for (_, home) in store.homes.of_source(&source).filter(|(_, home)| home.is_undecided()) {
        undecided.extend(home.others.keys().chain([&home.node]));
    }

    if undecided.is_empty() {
        return site::only_home(store, name, "--node");
    }
    let nodes = Vec::from_iter(undecided.into_iter().map(|node| store.node_name(node)));
    Err(site::several(name, &nodes, "--node"))
}

fn check_own_node(node_api: &Shared, needle: &str) -> Result<(), ApiError> {
    let local = node_api.local();
    let id = needle.parse::<NodeId>().ok();
    let is_own_id = matches!(&local.swarm, SwarmState::Active(own) if id == Some(own.node));
    if needle.is_empty() || needle == local.engine.hostname || is_own_id {
        return Ok(());
    }

    Err(ApiError::bad_request(format!(
        "this node cannot reach the volumes of node {needle}: run the command there, or on a \
         manager"
    )))
}

#[cfg(test)]
mod tests {
    use mesh_volume::{NewVolume, Volumes};

    use super::*;

    async fn upload_to_a_node_that_checks_nothing(archive: &[u8]) -> Result<(), ApiError> {
        let (sender, _received) = mpsc::channel(QUEUED_MAX);
        let (mut writer, _) = link::split((sender, stream::empty().boxed()), "node a", 0);
        upload(&mut Body::from(archive.to_vec()).into_data_stream(), &mut writer).await
    }

    #[tokio::test]
    async fn an_upload_is_verified_on_its_way() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(dir.path()).unwrap();
        let name = volumes.create(NewVolume::default()).unwrap().name;
        let mut archive = Vec::new();
        volumes.freeze(&name).unwrap().pack(&mut archive).unwrap();

        upload_to_a_node_that_checks_nothing(&archive).await.unwrap();
        upload_to_a_node_that_checks_nothing(&archive[..1536]).await.unwrap_err();
        archive[1536..].fill(0);
        upload_to_a_node_that_checks_nothing(&archive).await.unwrap_err();
    }
}
