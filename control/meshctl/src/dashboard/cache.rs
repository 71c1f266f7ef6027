//! Limits the load on the cluster: all open pages share one cached copy of each view, and a view
//! that is slow to fetch is fetched less often.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use http::StatusCode;
use serde_json::json;
use tokio::{sync::Mutex, time::timeout};

use super::views::{Streams, View};
use crate::client::Client;

const VIEWS_MAX: usize = 64;
const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// A reply stays cached this many times as long as it took to fetch, so expensive queries run less
/// often.
const LIFETIME_FACTOR: u32 = 10;
const LIFETIME_MAX: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub(super) struct Reply {
    pub(super) status: StatusCode,
    pub(super) body: Bytes,
}

impl Reply {
    pub(super) fn error(status: StatusCode, message: &str) -> Self {
        Self { status, body: json!({ "message": message }).to_string().into() }
    }
}

struct CachedReply {
    reply: Reply,
    expires: Instant,
}

/// An entry is locked during a fetch, so that concurrent requests wait for the same result.
type Entry = Arc<Mutex<Option<CachedReply>>>;

pub(super) struct Cache {
    client: Client,
    streams: Streams,
    entries: Mutex<BTreeMap<View, Entry>>,
}

impl Cache {
    pub(super) fn new(client: Client) -> Self {
        Self { client, streams: Streams::default(), entries: Mutex::default() }
    }

    pub(super) async fn get(&self, view: &View) -> Reply {
        let entry = self.entry(view).await;
        let mut cached = entry.lock().await;
        let started = Instant::now();
        if let Some(fresh) = cached.as_ref().filter(|cached| started < cached.expires) {
            return fresh.reply.clone();
        }
        let reply = match timeout(READ_TIMEOUT, view.read(&self.client, &self.streams)).await {
            Ok(Ok(body)) => Reply { status: StatusCode::OK, body: body.into() },
            Ok(Err(err)) => Reply::error(StatusCode::BAD_GATEWAY, &format!("{err:#}")),
            Err(_) => Reply::error(
                StatusCode::GATEWAY_TIMEOUT,
                &format!("the daemon did not answer within {READ_TIMEOUT:?}: check meshd's log"),
            ),
        };
        // Cache an error only briefly, so that the page recovers soon. A timeout is the exception:
        // the daemon may be overloaded, so it is treated like a slow reply and cached for longer.
        let lifetime = if reply.status == StatusCode::BAD_GATEWAY {
            view.interval()
        } else {
            (started.elapsed() * LIFETIME_FACTOR).clamp(view.interval(), LIFETIME_MAX)
        };
        *cached = Some(CachedReply { reply: reply.clone(), expires: Instant::now() + lifetime });
        reply
    }

    async fn entry(&self, view: &View) -> Entry {
        let mut entries = self.entries.lock().await;
        if entries.len() >= VIEWS_MAX && !entries.contains_key(view) {
            entries.clear();
        }
        Arc::clone(entries.entry(view.clone()).or_default())
    }
}
