//! One service's latest connections, as in `meshctl flows --follow`.
//!
//! No node stores single connections, so meshctl follows them for as long as a page keeps asking.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Weak},
    time::Duration,
};

use anyhow::{Result, bail, ensure};
use mesh_api::{FlowConnection, FlowEvent};
use mesh_types::ServiceId;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use crate::{client::Client, flows, json_lines};

const STREAMS_MAX: usize = 8;
const CONNECTIONS_MAX: usize = 50;
/// A stream ends when no page has asked for this long, because it costs every node some work.
const IDLE: Duration = Duration::from_secs(5);
const RETRY: Duration = Duration::from_secs(2);

#[derive(Clone, Default, Serialize)]
pub(super) struct Connections {
    opened: VecDeque<Connection>,
    /// The refused, denied and audited ones are kept apart, so that no flood displaces them.
    failed: VecDeque<Connection>,
    lost: u64,
    /// The nodes that are not followed, each with the reason.
    uncounted: BTreeMap<String, String>,
    /// Why the stream is interrupted. Empty if it is not.
    error: String,
}

#[derive(Clone, Serialize)]
struct Connection {
    time: String,
    node: String,
    from: String,
    to: String,
    client: String,
    server: String,
    outcome: String,
    /// The label that forbids the connection, if one does.
    label: Option<String>,
}

/// The open streams. Each is owned by the task that reads it.
#[derive(Default)]
pub(in crate::dashboard) struct Streams(Mutex<BTreeMap<ServiceId, Weak<Stream>>>);

#[derive(Default)]
struct Stream {
    seen: Mutex<Connections>,
    asked: Notify,
}

impl Streams {
    pub(super) fn read(&self, client: &Client, id: ServiceId) -> Result<Connections> {
        let mut streams = self.0.lock();
        if let Some(stream) = streams.get(&id).and_then(Weak::upgrade) {
            stream.asked.notify_one();
            return Ok(stream.seen.lock().clone());
        }
        streams.retain(|_, stream| stream.strong_count() > 0);
        ensure!(
            streams.len() < STREAMS_MAX,
            "other pages already follow {STREAMS_MAX} services: close one of them"
        );
        let stream = Arc::<Stream>::default();
        streams.insert(id, Arc::downgrade(&stream));
        tokio::spawn(stream.run(client.clone(), id));
        Ok(Connections::default())
    }
}

impl Stream {
    async fn run(self: Arc<Self>, client: Client, id: ServiceId) {
        let is_wanted = async { while timeout(IDLE, self.asked.notified()).await.is_ok() {} };
        let follow = async {
            while let Err(error) = self.follow(&client, id).await {
                self.seen.lock().error = format!("{error:#}");
                sleep(RETRY).await;
            }
        };
        tokio::select! {
            () = is_wanted => {}
            () = follow => {}
        }
    }

    async fn follow(&self, client: &Client, id: ServiceId) -> Result<()> {
        let body = client.stream(&format!("/mesh/flows/follow?service={id}")).await?;
        self.seen.lock().error.clear();
        json_lines::for_each(body, |event| {
            self.seen.lock().record(event);
            Ok(())
        })
        .await?;
        bail!("the stream ended: the daemon is stopping, or its node is no longer a manager")
    }
}

impl Connections {
    fn record(&mut self, event: FlowEvent) {
        match event {
            FlowEvent::Connection(it) => {
                let list = if it.outcome == "opened" { &mut self.opened } else { &mut self.failed };
                list.push_front(connection(*it));
                list.truncate(CONNECTIONS_MAX);
            }
            FlowEvent::Following { nodes } => self.uncounted.retain(|it, _| !nodes.contains(it)),
            FlowEvent::Uncounted(it) => drop(self.uncounted.insert(it.node, it.reason)),
            FlowEvent::Lost { count, .. } => self.lost = self.lost.saturating_add(count),
            FlowEvent::Unknown => {}
        }
    }
}

fn connection(it: FlowConnection) -> Connection {
    Connection {
        time: it.time,
        node: it.node,
        from: flows::peer_name(&it.source),
        to: flows::peer_name(&it.destination),
        client: it.client.to_string(),
        server: format!("{}/{}", it.server, it.protocol),
        outcome: it.outcome,
        label: it.forbidden_by.as_ref().map(flows::label),
    }
}
