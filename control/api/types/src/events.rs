//! `GET /events`.

use serde::{Deserialize, Serialize};

use crate::{Map, is_default};

/// Something that happened, one JSON line each.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct Event {
    /// `service`, `node`, `network` or `task`; `container` and `image` on their node; `daemon` for
    /// what is about the stream itself.
    #[serde(rename = "Type")]
    pub kind: String,
    /// `create`, `update` or `remove`; of a container `start`, `die` and more, of an image `pull`.
    pub action: String,
    pub actor: Actor,
    /// `swarm`, or `local` for the daemon's own.
    #[serde(rename = "scope")]
    pub scope: String,
    /// Unix seconds.
    #[serde(rename = "time")]
    pub time: i64,
    #[serde(rename = "timeNano")]
    pub time_nano: i64,
    /// Of what happened on one node: the action once more, for clients of long ago, as the next
    /// two.
    #[serde(rename = "status", skip_serializing_if = "is_default")]
    pub status: String,
    #[serde(rename = "id", skip_serializing_if = "is_default")]
    pub id: String,
    /// A container's image.
    #[serde(rename = "from", skip_serializing_if = "is_default")]
    pub from: String,
}

/// What an event is about.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct Actor {
    #[serde(rename = "ID")]
    pub id: String,
    /// Its name, and what changed: `replicas.old`, `replicas.new`.
    pub attributes: Map,
}
