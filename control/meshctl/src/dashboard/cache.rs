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

use super::views::View;
use crate::client::Client;

const VIEWS_MAX: usize = 64;
const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// A view stays cached for the duration of its fetch, multiplied by this factor.
const LIFETIME_FACTOR: u32 = 10;
const LIFETIME_MAX: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub(super) struct Answer {
    pub(super) status: StatusCode,
    pub(super) body: Bytes,
}

impl Answer {
    pub(super) fn error(status: StatusCode, message: &str) -> Self {
        Self { status, body: json!({ "message": message }).to_string().into() }
    }
}

struct Reading {
    answer: Answer,
    expires: Instant,
}

/// An entry is locked during a fetch, so that concurrent requests wait for the same result.
type Entry = Arc<Mutex<Option<Reading>>>;

pub(super) struct Cache {
    client: Client,
    entries: Mutex<BTreeMap<View, Entry>>,
}

impl Cache {
    pub(super) fn new(client: Client) -> Self {
        Self { client, entries: Mutex::default() }
    }

    pub(super) async fn get(&self, view: &View) -> Answer {
        let entry = self.entry(view).await;
        let mut reading = entry.lock().await;
        let began = Instant::now();
        if let Some(fresh) = reading.as_ref().filter(|reading| began < reading.expires) {
            return fresh.answer.clone();
        }
        let answer = match timeout(READ_TIMEOUT, view.read(&self.client)).await {
            Ok(Ok(body)) => Answer { status: StatusCode::OK, body: body.into() },
            Ok(Err(err)) => Answer::error(StatusCode::BAD_GATEWAY, &format!("{err:#}")),
            Err(_) => Answer::error(
                StatusCode::GATEWAY_TIMEOUT,
                &format!("the daemon did not answer within {READ_TIMEOUT:?}: check meshd's log"),
            ),
        };
        // After an error the page should recover soon. A timeout keeps the long pause, because the
        // daemon may be overloaded.
        let lifetime = if answer.status == StatusCode::BAD_GATEWAY {
            view.interval()
        } else {
            (began.elapsed() * LIFETIME_FACTOR).clamp(view.interval(), LIFETIME_MAX)
        };
        *reading = Some(Reading { answer: answer.clone(), expires: Instant::now() + lifetime });
        answer
    }

    async fn entry(&self, view: &View) -> Entry {
        let mut entries = self.entries.lock().await;
        if entries.len() >= VIEWS_MAX && !entries.contains_key(view) {
            entries.clear();
        }
        Arc::clone(entries.entry(view.clone()).or_default())
    }
}
