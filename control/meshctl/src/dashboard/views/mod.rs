//! The views: the fixed sets of data that the dashboard's page can request.
//!
//! Each view copies named fields from the API into its own type, so a new API field never reaches
//! the page by accident. `page/views.d.ts` declares the same types for the page.

mod backends;
mod cluster;
mod connections;
mod counters;
mod flows;
mod log;
mod paths;
mod release;
mod rules;
mod service;

use std::time::Duration;

use anyhow::Result;
use mesh_types::ServiceId;
use serde_json::to_vec;

pub(super) use self::connections::Streams;
use crate::client::Client;

/// A set of data that the page can request. Nothing of the browser's request is passed to the
/// daemon except the parsed service id.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum View {
    Cluster,
    Flows,
    Paths,
    Service(ServiceId),
    Backends(ServiceId),
    Rules(ServiceId),
    Log(ServiceId),
    Counters(Option<ServiceId>),
    Release(ServiceId),
    Connections(ServiceId),
}

impl View {
    pub(super) fn for_path(path: &str) -> Option<Self> {
        let parts: Vec<&str> = path.strip_prefix("/views/")?.split('/').collect();
        match parts[..] {
            ["cluster"] => Some(Self::Cluster),
            ["flows"] => Some(Self::Flows),
            ["paths"] => Some(Self::Paths),
            ["service", id] => id.parse().ok().map(Self::Service),
            ["backends", id] => id.parse().ok().map(Self::Backends),
            ["rules", id] => id.parse().ok().map(Self::Rules),
            ["log", id] => id.parse().ok().map(Self::Log),
            ["counters"] => Some(Self::Counters(None)),
            ["counters", id] => id.parse().ok().map(Some).map(Self::Counters),
            ["release", id] => id.parse().ok().map(Self::Release),
            ["connections", id] => id.parse().ok().map(Self::Connections),
            _ => None,
        }
    }

    /// The minimum time between two fetches of this view. It is longer if the daemon must call
    /// other nodes to answer.
    pub(super) fn interval(&self) -> Duration {
        Duration::from_secs(match self {
            Self::Connections(_) => 0,
            Self::Cluster | Self::Service(_) | Self::Rules(_) => 2,
            Self::Flows | Self::Paths | Self::Backends(_) | Self::Log(_) | Self::Release(_) => 5,
            Self::Counters(_) => 10,
        })
    }

    /// Reads the view from the daemon, and returns it as JSON.
    pub(super) async fn read(&self, client: &Client, streams: &Streams) -> Result<Vec<u8>> {
        Ok(match *self {
            Self::Cluster => to_vec(&cluster::read(client).await?),
            Self::Flows => to_vec(&flows::read(client).await?),
            Self::Paths => to_vec(&paths::read(client).await?),
            Self::Service(id) => to_vec(&service::read(client, id).await?),
            Self::Backends(id) => to_vec(&backends::read(client, id).await?),
            Self::Rules(id) => to_vec(&rules::read(client, id).await?),
            Self::Log(id) => to_vec(&log::read(client, id).await?),
            Self::Counters(id) => to_vec(&counters::read(client, id).await?),
            Self::Release(id) => to_vec(&release::read(client, id).await?),
            Self::Connections(id) => to_vec(&streams.read(client, id)?),
        }?)
    }
}

fn uncounted(nodes: &[mesh_api::UncountedNode]) -> Vec<String> {
    nodes.iter().map(|it| format!("{} is not counted: {}", it.node, it.reason)).collect()
}
