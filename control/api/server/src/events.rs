//! `GET /events`: streams the cluster's events, as this manager sees them, and the events of this
//! node ([`LocalEvents`]), which every node serves.
//!
//! Each client has a position in the event history. If a client is so slow that unread events drop
//! out of the history, it gets a last event that says so, and its stream ends. The history never
//! waits or grows for a slow client.

use std::{
    convert::Infallible,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    body::Body,
    extract::State,
    http::{HeaderMap, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures::StreamExt;
use jiff::Timestamp;
use mesh_api as api;
use mesh_control::events::{Event, EventKind, EventLog, Forgotten};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{
    access::{Access, redact},
    error::ApiError,
    image_fields::forms,
    node_api::events::{Feed, LocalEvents},
    request::{Filters, Params},
    shared::Shared,
    time::unix_ns,
    version::Minor,
};

/// The filter keys that Docker accepts for events, and `task`.
const FILTERS: [&str; 15] = [
    "config",
    "container",
    "daemon",
    "event",
    "image",
    "label",
    "network",
    "node",
    "plugin",
    "scope",
    "secret",
    "service",
    "type",
    "volume",
    "task",
];

/// How often a stream without the cluster's events checks whether this node has become a manager.
const FEED_POLL: Duration = Duration::from_secs(1);
/// For so long after its first object, a new manager's events may be old ones from its log. Their
/// times come from the leader's clock, so a stream must not keep comparing them with this node's.
const CATCH_UP: Duration = Duration::from_secs(5);

/// In this format, each record begins with [`RECORD_SEPARATOR`] (RFC 7464).
const JSON_SEQUENCE: &str = "application/json-seq";
const RECORD_SEPARATOR: u8 = 0x1e;
const JSON_LINES: &str = "application/jsonl";
const NDJSON: &str = "application/x-ndjson";

/// Chooses the first format in the header `Accept` that the API version has.
fn media_type(headers: &HeaderMap, minor: u32) -> &'static str {
    let (default, offered): (_, &[&'static str]) = match minor {
        ..52 => return "application/json",
        52 => (NDJSON, &[NDJSON, JSON_SEQUENCE]),
        _ => (JSON_LINES, &[JSON_LINES, NDJSON, JSON_SEQUENCE]),
    };

    let lists = headers.get_all(header::ACCEPT).iter().filter_map(|list| list.to_str().ok());
    for entry in lists.flat_map(|list| list.split(',')) {
        let name = entry.split(';').next().unwrap_or_default().trim();
        if let Some(media) = offered.iter().copied().find(|media| *media == name) {
            return media;
        }
    }
    default
}

fn encode(event: &api::Event, media: &str) -> Bytes {
    let mut line = serde_json::to_vec(event).unwrap_or_default();
    if media == JSON_SEQUENCE {
        line.insert(0, RECORD_SEPARATOR);
    }
    line.push(b'\n');
    line.into()
}

/// The filters and the time range of a `GET /events` request.
struct Selection {
    filters: Filters,
    since_ns: Option<i64>,
    until_ns: Option<i64>,
}

/// `GET /events`.
pub(super) async fn stream(
    State(node_api): State<Shared>,
    access: Access,
    Minor(minor): Minor,
    headers: HeaderMap,
    params: Params,
) -> Result<Response, ApiError> {
    let filters = params.filters(&FILTERS)?;
    let time = |name: &str| match params.text(name) {
        "" | "0" => Ok(None),
        text => unix_ns(text).map(Some).ok_or_else(|| {
            let message = format!("invalid value for \"{name}\": `{text}` is not a Unix time");
            ApiError::bad_request(message)
        }),
    };
    let selection = Selection { filters, since_ns: time("since")?, until_ns: time("until")? };
    if let (Some(since), Some(until)) = (selection.since_ns, selection.until_ns)
        && since > until
    {
        return Err(ApiError::bad_request("`since` time cannot be after `until` time"));
    }
    // A node that is not a manager has only its local events.
    let (feed, local) = (node_api.events().ok(), node_api.local_events());
    let (sender, receiver) = mpsc::channel(8);
    // As in Docker, past events are replayed if `since` or `until` is given.
    let with_history = selection.since_ns.is_some() || selection.until_ns.is_some();
    // Choose the starting position in the event history before responding. Otherwise the stream
    // could miss events caused by the client's very next request.
    let position = feed.as_ref().map_or(0, |feed| {
        feed.with_log(|log| if with_history { log.oldest() } else { log.next() })
    });
    let local_position = if with_history { local.oldest() } else { *local.watch().borrow() };
    tokio::spawn(async move {
        let find_feed = || node_api.events().ok();
        let cluster = (feed, position, find_feed);

        // An error only means that the client disconnected.
        let _ = follow(cluster, (&local, local_position), &selection, &access, &sender).await;
    });

    let media = media_type(&headers, minor);
    let lines = ReceiverStream::new(receiver).map(move |event| encode(&event, media));
    let body = Body::from_stream(lines.map(Ok::<_, Infallible>));
    Ok(([(header::CONTENT_TYPE, media)], body).into_response())
}

/// The client disconnected.
struct Disconnected;

/// A new manager applies its whole log, which repeats the events from before a request.
struct CatchUp {
    /// The time of the request, or 0 if the client wants past events too.
    first_ms: u64,
    /// Unknown while the manager's store is still empty.
    end: Option<Instant>,
}

impl CatchUp {
    fn drop_past(&mut self, events: &mut Vec<Arc<Event>>, has_objects: bool, now: Instant) {
        if has_objects {
            self.end.get_or_insert(now + CATCH_UP);
        }
        if self.end.is_none_or(|end| now < end) {
            events.retain(|event| event.at_ms >= self.first_ms);
        }
    }
}

/// Sends the selected events. Without a feed, it takes the one that `find_feed` returns once this
/// node is unlocked or promoted, or has founded a cluster.
async fn follow(
    (mut feed, mut position, find_feed): (Option<Feed>, u64, impl Fn() -> Option<Feed>),
    (local, mut local_position): (&LocalEvents, u64),
    selection: &Selection,
    access: &Access,
    sender: &mpsc::Sender<api::Event>,
) -> Result<(), Disconnected> {
    let send = async |event: api::Event| sender.send(event).await.map_err(|_| Disconnected);
    let mut local_next = local.watch();

    let skips_past = feed.is_none() && selection.since_ns.is_none() && selection.until_ns.is_none();
    let first_ms = if skips_past { Timestamp::now().as_millisecond().unsigned_abs() } else { 0 };
    let mut catch_up = CatchUp { first_ms, end: None };

    loop {
        if feed.is_none() {
            feed = find_feed();
            position = feed.as_ref().map_or(0, |feed| feed.with_log(|log| log.oldest()));
        }

        let events =
            feed.as_ref().map_or(Ok(Vec::new()), |feed| feed.with_log(|log| log.from(position)));
        let (mut events, mut local_events) = match (events, local.since(local_position)) {
            (Ok(events), Ok(local_events)) => (events, local_events),
            (Err(Forgotten(count)), _) | (_, Err(count)) => return send(lost_event(count)).await,
        };
        position += events.len() as u64;
        local_position += local_events.len() as u64;

        let has_objects = feed.as_ref().is_some_and(|feed| feed.with_log(EventLog::has_objects));
        catch_up.drop_past(&mut events, has_objects, Instant::now());

        if !access.is_admin() {
            // Non-admins get none of the node's own events, which describe its containers and quote
            // `exec` commands.
            local_events.clear();
            events = events.iter().filter_map(|it| redact::event(it)).map(Arc::new).collect();
        }
        let events =
            events.iter().filter(|event| selection.matches(event)).map(|event| to_api(event));
        let local_events = local_events
            .iter()
            .filter(|event| selection.matches_local(event))
            .map(|e| (**e).clone());
        let mut all: Vec<api::Event> = events.chain(local_events).collect();
        all.sort_by_key(|event| event.time_nano);
        for event in all {
            send(event).await?;
        }
        let now_ns = i64::try_from(Timestamp::now().as_nanosecond()).unwrap_or(i64::MAX);
        let remaining = selection.until_ns.map(|until| until.saturating_sub(now_ns));
        let remaining =
            remaining.map(|remaining| Duration::from_nanos(u64::try_from(remaining).unwrap_or(0)));
        if remaining == Some(Duration::ZERO) {
            return Ok(());
        }
        let deadline = async {
            match remaining {
                Some(remaining) => tokio::time::sleep(remaining).await,
                None => std::future::pending().await,
            }
        };
        let cluster_changed = async {
            match &mut feed {
                Some(feed) => feed.next.wait_for(|next| *next > position).await.is_ok(),
                None => {
                    tokio::time::sleep(FEED_POLL).await;
                    true
                }
            }
        };
        tokio::select! {
            // The feed closes when this node stops being a manager.
            is_open = cluster_changed => if !is_open { return Ok(()) },
            is_open = local_next.wait_for(|next| *next > local_position) => {
                if is_open.is_err() {
                    return Ok(());
                }
            }
            () = deadline => {}
            () = sender.closed() => return Err(Disconnected),
        }
    }
}

impl Selection {
    fn in_time(&self, at_ns: i64) -> bool {
        self.since_ns.is_none_or(|since| at_ns >= since)
            && self.until_ns.is_none_or(|until| at_ns <= until)
    }

    /// Whether one of this node's own events passes the filters. As in Docker, a filter such as
    /// `service=` or `container=` matches a prefix of the id or name of any kind of object. So
    /// `service=web` also matches the containers of `web`.
    fn matches_local(&self, event: &api::Event) -> bool {
        const OBJECTS: [&str; 9] = [
            "config",
            "container",
            "daemon",
            "network",
            "node",
            "plugin",
            "secret",
            "service",
            "volume",
        ];
        let attributes = &event.actor.attributes;
        let name = attributes.get("name").map_or("", String::as_str);
        let is_prefix =
            |wanted: &str| event.actor.id.starts_with(wanted) || name.starts_with(wanted);
        // An exec event's action looks like `exec_start: COMMAND`. Keep only the part before the
        // colon.
        let action = event.action.split(':').next().unwrap_or_default();
        let image = |wanted: &str| {
            let is_image = event.kind == "image";
            let name = attributes.get(if is_image { "name" } else { "image" });
            forms(name.map_or("", String::as_str)).contains(&wanted)
                || is_image && forms(&event.actor.id).contains(&wanted)
        };
        self.in_time(event.time_nano)
            && self.filters.any("type", |wanted| wanted == event.kind)
            && self.filters.any("event", |wanted| wanted == action || wanted == event.action)
            && self.filters.any("scope", |wanted| wanted == "local")
            && self.filters.labels("label", attributes)
            && self.filters.any("image", image)
            && OBJECTS.iter().all(|key| self.filters.any(key, is_prefix))
            && self.filters.values("task").is_none()
    }

    fn matches(&self, event: &Event) -> bool {
        let at_ns = nanos(event.at_ms);
        let name = event.attributes.get("name").map_or("", String::as_str);
        // As in Docker, a filter matches a prefix of the id or name. `service=web` selects the
        // events of that service, and also task and warning events that name it. It excludes all
        // other events.
        let is_prefix = |wanted: &str| event.id.starts_with(wanted) || name.starts_with(wanted);
        let matches_object = |key: &str, kind: EventKind| {
            self.filters.any(key, |wanted| {
                let mentions_object = || {
                    let mut named =
                        event.attributes.get(key).into_iter().flat_map(|names| names.split(','));
                    matches!(event.kind, EventKind::Task | EventKind::Warning)
                        && named.any(|names| names.starts_with(wanted))
                };
                (event.kind == kind && is_prefix(wanted)) || mentions_object()
            })
        };
        let local_kinds = ["container", "daemon", "image", "plugin", "volume"];
        let kind = event.kind.name();
        // Docker has no task events, so a client must ask for them explicitly.
        let task_wanted = || {
            ["type", "task"].iter().any(|key| {
                let values = self.filters.values(key);
                values.is_some_and(|values| *key == "task" || values.contains("task"))
            })
        };
        self.in_time(at_ns)
            && (event.kind != EventKind::Task || task_wanted())
            && self.filters.any("type", |wanted| wanted == kind)
            && self.filters.any("event", |wanted| wanted == event.action.name())
            && self.filters.any("scope", |wanted| wanted == "swarm")
            && self.filters.labels("label", &event.attributes)
            && matches_object("service", EventKind::Service)
            && matches_object("node", EventKind::Node)
            && matches_object("network", EventKind::Network)
            && matches_object("task", EventKind::Task)
            && matches_object("secret", EventKind::Secret)
            && matches_object("config", EventKind::Config)
            && local_kinds.iter().all(|key| self.filters.values(key).is_none())
    }
}

fn nanos(ms: u64) -> i64 {
    i64::try_from(ms).unwrap_or(i64::MAX).saturating_mul(1_000_000)
}

fn to_api(event: &Event) -> api::Event {
    let time_nano = nanos(event.at_ms);
    api::Event {
        kind: event.kind.name().into(),
        action: event.action.name().into(),
        actor: api::Actor { id: event.id.clone(), attributes: event.attributes.clone() },
        scope: "swarm".into(),
        time: time_nano / 1_000_000_000,
        time_nano,
        ..api::Event::default()
    }
}

/// The last event that a client gets if it read too slowly.
fn lost_event(count: u64) -> api::Event {
    let now = Timestamp::now();
    let reason = format!("{count} events were discarded before they were read: subscribe again");
    api::Event {
        kind: "daemon".into(),
        action: "lost".into(),
        actor: api::Actor {
            id: String::new(),
            attributes: api::Map::from([("error".to_owned(), reason)]),
        },
        scope: "local".into(),
        time: now.as_second(),
        time_nano: i64::try_from(now.as_nanosecond()).unwrap_or(i64::MAX),
        ..api::Event::default()
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use mesh_control::events::Action;
    use tokio::sync::watch;

    use super::*;

    fn event(kind: EventKind, name: &str) -> Event {
        let mut attributes = api::Map::from([("name".to_owned(), name.to_owned())]);
        if kind == EventKind::Task {
            attributes.insert("service".to_owned(), "web".to_owned());
        }
        Event { at_ms: 5_000, kind, action: Action::Create, id: "abc".to_owned(), attributes }
    }

    fn passes(filters: &str, event: &Event) -> bool {
        let filters = Filters::parse(filters, &FILTERS).unwrap();
        Selection { filters, since_ns: None, until_ns: None }.matches(event)
    }

    #[test]
    fn filters_match_as_in_docker_and_task_events_are_opt_in() {
        let (service, node) = (event(EventKind::Service, "web"), event(EventKind::Node, "web"));
        let task = event(EventKind::Task, "web.1.abc");
        let cases = [
            ("", [true, true, false]),
            (r#"{"type":["task"]}"#, [false, false, true]),
            (r#"{"type":["service","task"]}"#, [true, false, true]),
            (r#"{"service":["web"]}"#, [true, false, false]),
            (r#"{"service":["web"],"type":["task"]}"#, [false, false, true]),
            (r#"{"service":["other"],"type":["task"]}"#, [false, false, false]),
            (r#"{"task":["web.1"]}"#, [false, false, true]),
            (r#"{"node":["ab"]}"#, [false, true, false]),
            (r#"{"event":["update"]}"#, [false, false, false]),
            (r#"{"event":["create"],"scope":["swarm"]}"#, [true, true, false]),
            (r#"{"scope":["local"]}"#, [false, false, false]),
            (r#"{"label":["name=web"]}"#, [true, true, false]),
            (r#"{"container":["web"]}"#, [false, false, false]),
        ];
        for (filters, expected) in cases {
            let got = [&service, &node, &task].map(|event| passes(filters, event));
            assert_eq!(got, expected, "{filters}");
        }
    }

    #[test]
    fn local_events_match_dockers_filters() {
        let local = LocalEvents::default();
        let attributes = [("name", "web.1.x"), ("image", "nginx:1@sha256:00"), ("tier", "front")];
        let attributes = attributes.map(|(key, value)| (key.to_owned(), value.to_owned()));
        local.record("container", "exec_start: sh -c x", "abc".into(), attributes.into());
        let event = &local.since(0).unwrap()[0];
        let passes = |filters: &str| {
            let filters = Filters::parse(filters, &FILTERS).unwrap();
            Selection { filters, since_ns: None, until_ns: None }.matches_local(event)
        };
        for filters in [
            "",
            r#"{"type":["container"],"scope":["local"],"label":["tier=front"]}"#,
            r#"{"event":["exec_start"],"container":["web.1"]}"#,
            r#"{"service":["web"]}"#,
            r#"{"container":["ab"],"image":["nginx"]}"#,
        ] {
            assert!(passes(filters), "{filters}");
        }
        for filters in [r#"{"type":["service"]}"#, r#"{"service":["eb"]}"#, r#"{"task":["web"]}"#] {
            assert!(!passes(filters), "{filters}");
        }
    }

    #[test]
    fn since_and_until_bound_the_events() {
        let within = |since_ns, until_ns| {
            let wanted = Selection { filters: Filters::default(), since_ns, until_ns };
            wanted.matches(&event(EventKind::Service, "web"))
        };
        let second = 1_000_000_000;
        assert!(within(Some(5 * second), Some(5 * second)) && within(None, None));
        assert!(!within(Some(6 * second), None) && !within(None, Some(4 * second)));
        assert_eq!(to_api(&event(EventKind::Node, "n")).time, 5);
    }

    /// The client reads nothing until the event history has overflowed. It must then get an event
    /// that reports the loss, and its stream must end.
    #[tokio::test]
    async fn a_slow_client_gets_an_error_and_its_stream_ends() {
        let mut log = EventLog::with_capacity(4);
        let mut store = mesh_control::store::Store::default();
        log.poll(&store, 0);
        let (next, watched) = watch::channel(0);
        let feed = Feed { log: Arc::new(Mutex::new(log)), next: watched };
        let (sender, mut receiver) = mpsc::channel(1);
        let wanted = Selection { filters: Filters::default(), since_ns: None, until_ns: None };
        let following = tokio::spawn({
            let feed = feed.clone();
            let local = LocalEvents::default();
            async move {
                let cluster = (Some(feed), 0, || None);
                follow(cluster, (&local, 0), &wanted, &Access::Local, &sender).await.is_ok()
            }
        });
        tokio::task::yield_now().await;
        for number in 1..100_u128 {
            add_network(&mut store, number);
            let at = feed.log.lock().poll(&store, 0);
            next.send(at).unwrap();
            tokio::task::yield_now().await;
        }
        let mut lines = Vec::new();
        while let Some(event) = receiver.recv().await {
            lines.push(serde_json::to_string(&event).unwrap());
        }
        assert!(following.await.unwrap(), "the server ends the stream");
        assert!(lines.len() < 20, "{lines:?}");
        assert!(lines.pop().unwrap().contains("were discarded before they were read"));
        assert!(lines[0].contains(r#""Type":"node","Action":"create""#), "{lines:?}");
    }

    #[tokio::test]
    async fn a_stream_gets_the_clusters_new_events_once_the_node_is_a_manager() {
        let found = Arc::new(Mutex::new(None));
        let (sender, mut receiver) = mpsc::channel(8);
        let wanted = Selection { filters: Filters::default(), since_ns: None, until_ns: None };

        tokio::spawn({
            let found = Arc::clone(&found);
            let cluster = (None, 0, move || found.lock().clone());
            let local = LocalEvents::default();
            async move { follow(cluster, (&local, 0), &wanted, &Access::Local, &sender).await }
        });
        tokio::task::yield_now().await;

        let at_ms = Timestamp::now().as_millisecond().unsigned_abs();
        let new = Event { at_ms, ..event(EventKind::Service, "new") };
        let mut log = EventLog::with_capacity(4);
        let next = watch::Sender::new(log.append(vec![event(EventKind::Service, "old"), new]));
        *found.lock() = Some(Feed { log: Arc::new(Mutex::new(log)), next: next.subscribe() });

        let first = tokio::time::timeout(30 * FEED_POLL, receiver.recv()).await.unwrap().unwrap();
        assert_eq!(first.actor.attributes["name"], "new");
    }

    #[test]
    fn past_events_are_dropped_however_late_the_log_arrives_but_not_for_ever() {
        let past = Arc::new(event(EventKind::Service, "past"));
        let mut catch_up = CatchUp { first_ms: past.at_ms + 1, end: None };
        let start = Instant::now();
        catch_up.drop_past(&mut Vec::new(), false, start);

        for (elapsed, kept) in [(10 * CATCH_UP, 0), (11 * CATCH_UP, 1)] {
            let mut events = vec![Arc::clone(&past)];
            catch_up.drop_past(&mut events, true, start + elapsed);
            assert_eq!(events.len(), kept, "after {elapsed:?}");
        }
    }

    fn add_network(store: &mut mesh_control::store::Store, number: u128) {
        use mesh_control::{command::*, model::*};
        let revision = store.revision.next().unwrap();
        let command = if number == 1 {
            let (id, address) = (mesh_types::NodeId::from_bits(1), ([192, 0, 2, 1], 2377));
            let first = NewNode::example(id, Role::Manager, address.into());
            Command::Init(Box::new(InitCluster::example(first)))
        } else {
            let input = serde_json::json!({"Name": format!("n{number}"), "Driver": "overlay"});
            let spec = super::super::convert::network::spec(serde_json::from_value(input).unwrap());
            let id = mesh_types::NetworkId::from_bits(number);
            Command::CreateNetwork { id, spec: spec.unwrap() }
        };
        store.apply(revision, &Proposal { now_ms: 0, command }).unwrap();
    }
}
