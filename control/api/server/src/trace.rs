//! `GET /mesh/trace`: follows one packet and its answer over all nodes that they pass.
//!
//! [`mesh_diagnosis::trace`] plans the trace and describes its result. This file polls the nodes
//! repeatedly. They are not polled at the same instant, so an earlier hop may be reported one poll
//! after a later hop. That is why all nodes are polled once more before the verdict.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    time::Duration,
};

use axum::{
    body::Body,
    extract::State,
    http::header,
    response::{IntoResponse, Response},
};
use futures::{
    StreamExt as _,
    future::{join, join_all},
};
use mesh_api::{Trace, TraceProgress, TraceResult, Unwatched};
use mesh_diagnosis::{
    QueryError,
    exposure::Family,
    trace::{directory::Directory, plan::Plan, probe::probe, reports::Reports, target::Target},
};
use mesh_types::{
    NodeId,
    trace::{Probe, STEP_TIMEOUT, TraceRequest, TraceResponse, TraceStep},
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;

use super::{
    counters::Selection,
    doctor::calls,
    error::ApiError,
    request::Params,
    shared::{Shared, read_stale},
};

/// How long a trace waits by default for the answer to the traced packet.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// The default timeout when the trace watches for a packet instead of sending one.
const WATCH_TIMEOUT: Duration = Duration::from_secs(60);
const TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// The pause between two polls of the nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout of the DNS look-up for a name outside the cluster.
const DNS_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of nodes in one trace.
const NODES_MAX: usize = 128;
/// The maximum length of `from` and of `to`, in bytes.
const NAME_MAX: usize = 300;
const OVERFLOW_MESSAGE: &str =
    "more packets matched than the node could report: name a more specific sender";

/// `GET /mesh/trace?from=&to=[&family=4|6][&watch=true][&timeout=MS][&size=BYTES]`: streams lines
/// of [`TraceProgress`]. It needs no quorum, since a trace may show why there is none.
pub(super) async fn run(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Response, ApiError> {
    let mut directory = read_directory(&node_api)?;
    let plan = build_plan(&node_api, &mut directory, &params).await?;
    let watch = params.flag("watch") || plan.must_watch();
    let time_limit = number(&params, "timeout")?.map(Duration::from_millis);
    let time_limit = time_limit.unwrap_or(if watch { WATCH_TIMEOUT } else { ANSWER_TIMEOUT });
    if time_limit.is_zero() || time_limit > TIMEOUT_MAX {
        return Err(ApiError::bad_request("the timeout of a trace must be from 1ms to 10m"));
    }
    let probe = probe(&plan, watch, number(&params, "size")?)?;
    let (progress, lines) = mpsc::channel(2);
    let id = node_api.fresh_id() as u64;
    let nodes = Nodes { node_api, id, participants: Vec::new(), unwatched: BTreeMap::new() };
    let mut tracer = Tracer { nodes, directory, plan, probe, time_limit };
    tokio::spawn(async move {
        let traced = tokio::select! {
            traced = tracer.follow(&progress) => traced,
            () = progress.closed() => Err(String::new()),
        };
        // End the trace on the nodes before sending the result. A node runs one trace at a time,
        // and a client that has the result may start the next at once.
        tracer.nodes.end().await;
        let last = match traced {
            Ok(trace) => TraceProgress { trace: Some(trace), ..TraceProgress::default() },
            Err(error) => TraceProgress { error, ..TraceProgress::default() },
        };
        let _ = progress.send(last).await;
    });
    let line =
        |progress: TraceProgress| serde_json::to_string(&progress).unwrap_or_default() + "\n";
    let body = Body::from_stream(ReceiverStream::new(lines).map(line).map(Ok::<_, Infallible>));
    Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
}

fn read_directory(node_api: &Shared) -> Result<Directory, ApiError> {
    let mut directory = Directory::default();
    node_api.recall(&mut |store| directory = Directory::from_store(store))?;
    Ok(directory)
}

fn number(params: &Params, name: &str) -> Result<Option<u64>, ApiError> {
    let text = Some(params.text(name)).filter(|text| !text.is_empty());
    let bad = |_| ApiError::bad_request(format!("`{name}` must be a whole number"));
    text.map(|text| text.parse().map_err(bad)).transpose()
}

/// Plans the trace. The store does not list every address of a node, so if the destination could be
/// such an address, this asks the nodes for their addresses and plans again.
async fn build_plan(
    node_api: &Shared,
    directory: &mut Directory,
    params: &Params,
) -> Result<Plan, ApiError> {
    let (from, to) = (params.text("from"), params.text("to"));
    if [from, to].iter().any(|name| name.is_empty() || name.len() > NAME_MAX) {
        return Err(ApiError::bad_request(format!(
            "a trace needs `from` and `to`, each of at most {NAME_MAX} bytes"
        )));
    }
    let family = match params.text("family") {
        "" => None,
        "4" => Some(Family::V4),
        "6" => Some(Family::V6),
        _ => return Err(ApiError::bad_request("`family` must be 4 or 6")),
    };
    let mut target = Target::parse(from, to, family)?;
    let mut plan = Plan::new(directory, from, &target);
    if plan.as_ref().is_err_and(|error| matches!(error, QueryError::NotFound(_))) {
        resolve(&mut target).await;
        plan = Plan::new(directory, from, &target);
    }
    let is_final = match &plan {
        Ok(plan) => plan.overlay || (plan.family == Family::V4 && !directory.has_bindings()),
        Err(error) => !matches!(error, QueryError::Invalid(_)) || target.family.is_none(),
    };
    if is_final {
        return Ok(plan?);
    }
    let up = directory.hosts.iter().filter(|host| host.down_reason.is_none());
    let up: Vec<NodeId> = up.map(|host| host.id).collect();
    let reported = calls::addresses(node_api, up).await;
    directory.learn(&reported);
    Ok(Plan::new(directory, from, &target)?)
}

/// Resolves the destination with this node's DNS servers, if it looks like a domain name.
async fn resolve(target: &mut Target) {
    // A top-level domain is never a number. A name like `web.7` therefore refers to a task that no
    // longer exists, and is not looked up in DNS.
    let domain = target.name.rsplit_once('.').is_some_and(|(_, top)| top.parse::<u64>().is_err());
    if !domain || target.address.is_some() {
        return;
    }
    let found = timeout(DNS_TIMEOUT, tokio::net::lookup_host((target.name.clone(), 0))).await;
    let found = found.into_iter().flatten().flatten().map(|address| address.ip());
    let found = found.filter(|address| target.allows(*address));
    target.address = found.min_by_key(|address| Family::of(*address));
}

/// The nodes of one trace.
struct Nodes {
    node_api: Shared,
    id: u64,
    /// The nodes that may have started tracing, each with whether it still takes part. A node drops
    /// out when a request to it fails.
    participants: Vec<(NodeId, bool)>,
    /// The nodes whose packet reports are missing or incomplete, and why.
    unwatched: BTreeMap<NodeId, String>,
}

impl Nodes {
    /// Sends each participating node the request `step(node)`, unless that is `None`. A node that
    /// fails takes no further part in the trace.
    async fn round(
        &mut self,
        step: impl Fn(NodeId) -> Option<TraceStep>,
    ) -> Vec<(NodeId, TraceResponse)> {
        let (mut called, mut calls) = (Vec::new(), Vec::new());
        for (node, active) in &mut self.participants {
            let Some(step) = step(*node).filter(|_| *active) else { continue };
            calls.push(self.node_api.trace(*node, TraceRequest { id: self.id, step }));
            called.push((*node, active));
        }
        let (results, mut answers) = (join_all(calls).await, Vec::new());
        for ((node, active), result) in called.into_iter().zip(results) {
            match result {
                Ok(answer) => answers.push((node, answer)),
                Err(error) => {
                    *active = false;
                    self.unwatched.insert(node, error.message);
                }
            }
        }
        answers
    }

    fn watched(&self) -> BTreeSet<NodeId> {
        let participants = self.participants.iter().map(|(node, _)| *node);
        participants.filter(|node| !self.unwatched.contains_key(node)).collect()
    }

    async fn end(&mut self) {
        // A node that timed out may still have started tracing. Tell it to stop, but do not wait
        // for it again.
        for &(node, _) in self.participants.iter().filter(|(_, active)| !active) {
            let (node_api, id) = (self.node_api.clone(), self.id);
            let request = TraceRequest { id, step: TraceStep::End };
            tokio::spawn(async move { node_api.trace(node, request).await });
        }
        self.round(|_| Some(TraceStep::End)).await;
    }
}

struct Tracer {
    nodes: Nodes,
    directory: Directory,
    plan: Plan,
    probe: Option<Probe>,
    time_limit: Duration,
}

impl Tracer {
    async fn follow(&mut self, progress: &mpsc::Sender<TraceProgress>) -> Result<Trace, String> {
        let node_api = self.nodes.node_api.clone();
        let ends = read_stale(&node_api, |store| {
            Selection::of(store, self.plan.tasks.iter().filter_map(|id| store.tasks.get(id)))
        });
        let (port, measurement) =
            join(self.begin(), ends.unwrap_or_default().begin(&node_api)).await;
        let port = port?;
        let (filter, origin) = (self.plan.filter(port), self.plan.origin.node());
        self.nodes.round(|_| Some(TraceStep::Look(filter))).await;
        let mut reports = Reports::default();
        if port.is_some() {
            self.nodes.round(|node| (Some(node) == origin).then_some(TraceStep::Send)).await;
        } else {
            // Skip the packets that the nodes have reported so far. They may have passed before all
            // nodes were watching, so their paths could be incomplete. The loop below picks the
            // packet to follow from later reports.
            self.poll_reports(&mut reports).await;
            let waiting = format!("a packet from {} to {}", self.plan.from, self.plan.to);
            let _ = progress.send(TraceProgress { waiting, ..TraceProgress::default() }).await;
        }
        let mut deadline = Instant::now() + self.time_limit;
        loop {
            let before = reports.events.len();
            self.poll_reports(&mut reports).await;
            if reports.first.is_none() {
                self.can_begin()?;
                let mut new = reports.events[before..].iter();
                reports.first = new.find(|event| event.begins(&self.plan, port)).cloned();
                if reports.first.is_none() {
                    reports.events.drain(..before);
                } else if port.is_none() {
                    deadline = Instant::now() + ANSWER_TIMEOUT;
                }
            }
            let result = self.trace(&reports).result;
            let settled = matches!(
                result,
                TraceResult::Answered | TraceResult::Refused | TraceResult::Dropped
            );
            if settled || reports.probe_result.is_some() || Instant::now() >= deadline {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        self.poll_reports(&mut reports).await;
        // Add the names of tasks that were created during the trace.
        if let Ok(latest) = read_directory(&self.nodes.node_api) {
            self.directory.add_parties_of(latest);
        }
        let counters = measurement.without_pause().finish(&node_api, |_, _| false);
        let ((), counters) = join(self.query_routes(&reports), counters).await;
        reports.counters = counters.unwrap_or_default();
        Ok(self.trace(&reports))
    }

    /// Asks the sending nodes whether their encrypted packets go through a relay node. The packet
    /// process chooses the relay, so no BPF program can report it. If a node does not respond, the
    /// trace shows no relay for it.
    async fn query_routes(&mut self, reports: &Reports) {
        let senders: BTreeSet<NodeId> = reports
            .events
            .iter()
            .filter(|event| event.is_encrypted())
            .map(|event| event.node)
            .filter(|node| self.directory.host(*node).is_some_and(|host| host.outbound_only))
            .collect();
        let mut calls = Vec::new();
        for node in &senders {
            calls.push(timeout(STEP_TIMEOUT, self.nodes.node_api.paths(Some(*node), false)));
        }
        let answers = join_all(calls).await;
        for (node, answer) in senders.into_iter().zip(answers) {
            let Ok(Ok(answer)) = answer else { continue };
            let routes = answer.paths.into_iter().map(|path| ((node, path.node), path.route));
            self.directory.routes.extend(routes);
        }
    }

    /// Makes the nodes attach their tracing programs. Returns the probe's source port.
    async fn begin(&mut self) -> Result<Option<u16>, String> {
        for &node in &self.plan.nodes {
            let over_limit = (self.nodes.participants.len() >= NODES_MAX)
                .then(|| format!("a trace watches at most {NODES_MAX} nodes"));
            let host = self.directory.host(node);
            match host.and_then(|host| host.down_reason.clone()).or(over_limit) {
                Some(reason) => drop(self.nodes.unwatched.insert(node, reason)),
                None => self.nodes.participants.push((node, true)),
            }
        }
        self.can_begin()?;
        let title = format!("from {} to {}", self.plan.from, self.plan.to);
        let (origin, probe) = (self.plan.origin.node(), self.probe);
        let begin = |node| {
            let probe = probe.filter(|_| Some(node) == origin);
            Some(TraceStep::Begin { title: title.clone(), probe })
        };
        let mut port = None;
        for (node, answer) in self.nodes.round(begin).await {
            if let Some(other) = answer.busy {
                return Err(format!(
                    "node {} is tracing {other}, and a node runs one trace at a time: stop that \
                     trace, or wait for it",
                    self.directory.node_name(node)
                ));
            }
            port = port.or(probe.filter(|_| Some(node) == origin).map(|_| answer.port));
        }
        self.can_begin().map(|()| port)
    }

    /// Fails if the node where the packet starts does not take part in the trace. If the packet may
    /// start at any node, one participating node is enough.
    fn can_begin(&self) -> Result<(), String> {
        let first = |node: NodeId| self.plan.origin.node().is_none_or(|origin| origin == node);
        if self.nodes.participants.iter().any(|(node, active)| *active && first(*node)) {
            return Ok(());
        }
        let failed = self.nodes.unwatched.iter().find(|(node, _)| first(**node));
        Err(failed.map_or("no node can trace".to_owned(), |(node, reason)| {
            format!("node {} cannot trace: {reason}", self.directory.node_name(*node))
        }))
    }

    async fn poll_reports(&mut self, reports: &mut Reports) {
        for (node, answer) in self.nodes.round(|_| Some(TraceStep::Take)).await {
            if !reports.add(&self.directory, node, answer) {
                self.nodes.unwatched.insert(node, OVERFLOW_MESSAGE.to_owned());
            }
        }
    }

    fn trace(&self, reports: &Reports) -> Trace {
        let trace = reports.describe(
            &self.directory,
            &self.plan,
            self.probe.is_some(),
            self.nodes.watched(),
        );
        let unwatched = self.nodes.unwatched.iter();
        let unwatched = unwatched.map(|(node, reason)| Unwatched {
            node: self.directory.node_name(*node),
            why: reason.clone(),
        });
        Trace { unwatched: unwatched.collect(), ..trace }
    }
}
