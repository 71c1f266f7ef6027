//! `GET /events`.

use serde::{Deserialize, Serialize};

use crate::{Map, is_default};

/// An event. The stream has one JSON line per event.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct Event {
    /// The kind of object, such as `service`, `node`, `network` or `task`. Events of kind
    /// `container` and `image` appear only on the node where they happen. Events of kind `daemon`
    /// are about the event stream itself.
    #[serde(rename = "Type")]
    pub kind: String,
    /// `create`, `update` or `remove`. Containers also have `start`, `die` and others, and images
    /// have `pull`.
    pub action: String,
    pub actor: Actor,
    /// `swarm` for the cluster's events, or `local` for this node's own events.
    #[serde(rename = "scope")]
    pub scope: String,
    /// Unix seconds.
    #[serde(rename = "time")]
    pub time: i64,
    #[serde(rename = "timeNano")]
    pub time_nano: i64,
    /// A copy of `Action`, set in node-local events. `status`, `id` and `from` exist only for old
    /// Docker clients.
    #[serde(rename = "status", skip_serializing_if = "is_default")]
    pub status: String,
    #[serde(rename = "id", skip_serializing_if = "is_default")]
    pub id: String,
    /// A container's image.
    #[serde(rename = "from", skip_serializing_if = "is_default")]
    pub from: String,
}

/// The object that an event is about.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct Actor {
    #[serde(rename = "ID")]
    pub id: String,
    /// The object's name, and what changed, such as `replicas.old` and `replicas.new`.
    pub attributes: Map,
}
