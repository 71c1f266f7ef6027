//! Finds the node with a volume, and sends it requests.

use std::sync::Arc;

use mesh_control::{store::Store, volumes::home_nodes, warnings::listed};
use mesh_types::{NodeId, spec::Labels, volume::volume_error};
use mesh_volume::Exclude;
use serde::de::DeserializeOwned;

use super::{
    link::{self, MESSAGE_BYTES_MAX, Reader, Writer},
    progress::Wait,
    requests::{Facts, Request, User},
    session::serve_manager,
};
use crate::{
    error::ApiError,
    find,
    node_api::volumes::{Pipe, PipeTo, pipe},
    shared::{Shared, manager, read, with_disk},
    volume_nodes::locate,
};

/// A link to a node that takes part in an operation.
pub(super) struct Site {
    pub(super) name: String,
    pub(super) writer: Writer,
    pub(super) reader: Reader,
}

/// Where an operation stands with the tasks that use its volumes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Tasks {
    /// It will stop them, so only other users count for now.
    StillRunning,
    Stopped,
    /// A worker cannot stop them.
    NeedManager,
}

impl Site {
    fn new(name: String, pipe: Pipe) -> Self {
        let (writer, reader) = link::split(pipe, &format!("node {name}"), MESSAGE_BYTES_MAX);
        Self { name, writer, reader }
    }

    pub(super) fn local(node_api: &Shared, name: String) -> Self {
        let (near, far) = pipe();
        tokio::spawn(serve_manager(Arc::clone(node_api), far));
        Self::new(name, near)
    }

    pub(super) async fn open(node_api: &Shared, node: NodeId) -> Result<Self, ApiError> {
        let name = read(node_api, |store| store.node_name(node))?;
        if manager(node_api) == Some(node) {
            return Ok(Self::local(node_api, name));
        }

        let pipe = node_api.volume_pipe(PipeTo::Node(node)).await;
        let pipe = pipe.map_err(|error| link::broken(&format!("node {name}"), error))?;
        Ok(Self::new(name, pipe))
    }

    pub(super) async fn ask<T: DeserializeOwned>(
        &mut self,
        request: Request,
    ) -> Result<T, ApiError> {
        self.writer.value(request).await?;
        self.reader.value(drop).await
    }

    /// Describes a volume, if it exists. Refuses one with mount options.
    pub(super) async fn plain(&mut self, volume: &str) -> Result<Option<Facts>, ApiError> {
        let facts: Option<Facts> = self.ask(Request::Inspect(volume.to_owned())).await?;
        if facts.as_ref().is_some_and(|facts| facts.has_options) {
            return Err(ApiError::bad_request(format!(
                "volume {volume} has mount options on node {}, so mesh does not hold its files: \
                 use the tools of its file server or device",
                self.name
            )));
        }
        Ok(facts)
    }

    pub(super) async fn check_space(&mut self, volume: &str, needed: u64) -> Result<(), ApiError> {
        use mesh_types::resources::Bytes;

        let free: u64 = self.ask(Request::FreeSpace).await?;
        if free < needed {
            return Err(ApiError::conflict(format!(
                "node {} has too little disk space for volume {volume}: {} are needed, and {} are \
                 free. Free some, or choose another node",
                self.name,
                Bytes(needed),
                Bytes(free)
            )));
        }
        Ok(())
    }

    pub(super) async fn wait_for_users(
        &mut self,
        volumes: &[String],
        exclude: Exclude,
        tasks: Tasks,
        wait: &Wait<'_>,
    ) -> Result<(), ApiError> {
        loop {
            let request =
                Request::Users { names: volumes.to_vec(), with_readers: exclude == Exclude::All };
            let mut users: Vec<User> = self.ask(request).await?;
            users.retain(|user| !user.is_task || tasks != Tasks::StillRunning);
            if users.is_empty() {
                return Ok(());
            }

            let has_task = users.iter().any(|user| user.is_task);
            let remedy = match tasks {
                Tasks::NeedManager if has_task => {
                    "scale the service to 0, or use a manager, which stops it for you"
                }
                _ => "stop that first, or give a longer --timeout",
            };
            let users = Vec::from_iter(users.into_iter().map(|user| user.description));
            let users = format!("{} on node {}", listed(&users), self.name);
            wait.pause(volumes, &users, remedy).await?;
        }
    }
}

pub(super) fn check_name(volume: &str) -> Result<(), ApiError> {
    if volume_error(Some(volume), "", &Labels::new()).is_none() {
        return Ok(());
    }
    Err(ApiError::bad_request(format!(
        "{volume:?} is not a valid name of a volume: see `meshctl volume ls`. Host paths and \
         templates cannot be copied"
    )))
}

pub(super) fn missing(volume: &str, node: &str) -> ApiError {
    ApiError::not_found(format!(
        "no such volume on node {node}: {volume}. `meshctl volume ls --cluster` on a manager \
         lists all copies"
    ))
}

/// Looks up a node that the client may have left out.
pub(super) fn named_node(node_api: &Shared, needle: &str) -> Result<Option<NodeId>, ApiError> {
    if needle.is_empty() {
        return Ok(None);
    }
    read(node_api, |store| find::node(store, needle).map(|node| Some(node.id)))?
}

/// The home of a volume. Several are refused, with the advice to use `flag`.
pub(super) fn only_home(
    store: &Store,
    volume: &str,
    flag: &str,
) -> Result<Option<NodeId>, ApiError> {
    let homes = home_nodes(store, volume);
    if homes.len() > 1 {
        let names = Vec::from_iter(homes.into_iter().map(|node| store.node_name(node)));
        return Err(several(volume, &names, flag));
    }
    Ok(homes.first().copied())
}

/// The node that is meant for a volume without a home: this one, unless only others have a copy.
pub(super) async fn only_holder(
    node_api: &Shared,
    volume: &str,
    flag: &str,
) -> Result<NodeId, ApiError> {
    let own = manager(node_api).ok_or_else(ApiError::worker)?;
    let name = volume.to_owned();
    let is_here = with_disk(node_api, move |volumes| Ok(volumes.get(&name).is_ok())).await?;
    if is_here {
        return Ok(own);
    }

    let nodes = locate(node_api, volume).await?;
    match nodes.found.as_slice() {
        [] => Ok(own),
        [only] => read(node_api, |store| find::node(store, only).map(|node| node.id))?,
        names => Err(several(volume, names, flag)),
    }
}

pub(super) fn several(volume: &str, nodes: &[String], flag: &str) -> ApiError {
    ApiError::conflict(format!(
        "volume {volume} has copies on nodes {}, which may differ: name one with {flag}",
        listed(nodes)
    ))
}
