//! `GET /mesh/trace`: follows one packet and its answer over all nodes that they pass.
//!
//! [`plan`] decides which nodes look for which packets, [`journey`] joins their sightings, and
//! [`words`] describes the result. This file polls the nodes in rounds. The cause of a sighting in
//! one round may be reported by another node only in the next, so the verdict waits for one more
//! round.

mod directory;
mod firewall;
mod journey;
mod names;
mod plan;
mod policy;
mod target;
#[cfg(test)]
mod tests;
mod words;

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    net::SocketAddr,
    time::Duration,
};

use axum::{
    body::Body,
    extract::State,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use futures::{StreamExt as _, future::join_all};
use mesh_api::{Trace, TraceProgress, TraceResult, Unwatched};
use mesh_types::{
    NodeId,
    trace::{Heard, Probe, SIZES, STEP_TIMEOUT, TraceRequest, TraceResponse, TraceStep},
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;

use self::{
    directory::Directory,
    firewall::Firewalls,
    journey::{Journey, Seen},
    plan::{Origin, Plan},
    target::Target,
    words::Facts,
};
use super::{
    ApiError, Shared,
    doctor::{addresses, exposure::Family},
    request::Params,
};

/// The default timeout for an answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// The default timeout when the trace watches for a packet instead of sending one.
const WATCH_TIMEOUT: Duration = Duration::from_secs(60);
const TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// The pause between two rounds.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout of the DNS look-up for a name outside the cluster.
const DNS_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of nodes in one trace.
const NODES_MAX: usize = 128;
/// The maximum number of sightings that are kept once the packet has been seen.
const SIGHTINGS_MAX: usize = 1 << 16;
/// The maximum length of `from` and of `to`, in bytes.
const NAME_MAX: usize = 300;
const CROWDED: &str = "more packets matched than it could report: name a more specific sender";

/// `GET /mesh/trace?from=&to=[&family=4|6][&watch=true][&timeout=MS][&size=BYTES]`: streams lines
/// of [`TraceProgress`]. It needs no quorum, since a trace may show why there is none.
pub(super) async fn run(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Response, ApiError> {
    let mut all = directory(&node_api)?;
    let plan = planned(&node_api, &mut all, &params).await?;
    let watch = params.flag("watch") || matches!(plan.origin, Origin::Outside(_));
    let time_limit = number(&params, "timeout")?.map(Duration::from_millis);
    let time_limit = time_limit.unwrap_or(if watch { WATCH_TIMEOUT } else { ANSWER_TIMEOUT });
    if time_limit.is_zero() || time_limit > TIMEOUT_MAX {
        return Err(ApiError::bad_request("the timeout of a trace is from 1ms to 10m"));
    }
    let probe = probe(&plan, watch, number(&params, "size")?)?;
    let (news, lines) = mpsc::channel(2);
    let id = node_api.fresh_id() as u64;
    let nodes = Nodes { node_api, id, asked: Vec::new(), unwatched: BTreeMap::new() };
    let mut tracing = Tracing { nodes, all, plan, probe, time_limit };
    tokio::spawn(async move {
        let traced = tokio::select! {
            traced = tracing.follow(&news) => traced,
            () = news.closed() => Err(String::new()),
        };
        // End the trace on the nodes first: a client that has the result may trace again at once.
        tracing.nodes.end().await;
        let last = match traced {
            Ok(trace) => TraceProgress { trace: Some(trace), ..TraceProgress::default() },
            Err(error) => TraceProgress { error, ..TraceProgress::default() },
        };
        let _ = news.send(last).await;
    });
    let line = |news: TraceProgress| serde_json::to_string(&news).unwrap_or_default() + "\n";
    let body = Body::from_stream(ReceiverStream::new(lines).map(line).map(Ok::<_, Infallible>));
    Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
}

fn directory(node_api: &Shared) -> Result<Directory, ApiError> {
    let mut all = Directory::default();
    node_api.recall(&mut |store| all = Directory::of(store))?;
    Ok(all)
}

fn number(params: &Params, name: &str) -> Result<Option<u64>, ApiError> {
    let text = Some(params.text(name)).filter(|text| !text.is_empty());
    let bad = |_| ApiError::bad_request(format!("`{name}` must be a whole number"));
    text.map(|text| text.parse().map_err(bad)).transpose()
}

/// Makes the plan. If it may lead to addresses of nodes that the store lacks, the nodes are asked
/// for theirs.
async fn planned(
    node_api: &Shared,
    all: &mut Directory,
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
    let mut plan = Plan::make(all, from, &target);
    if plan.as_ref().is_err_and(|error| error.status == StatusCode::NOT_FOUND) {
        resolve(&mut target).await;
        plan = Plan::make(all, from, &target);
    }
    let is_final = match &plan {
        Ok(plan) => plan.overlay || (plan.family == Family::V4 && !all.has_bindings()),
        Err(error) => error.status != StatusCode::BAD_REQUEST || target.family.is_none(),
    };
    if is_final {
        return plan;
    }
    let up = all.hosts.iter().filter(|host| host.away.is_none() && !host.is_old);
    let up: Vec<NodeId> = up.map(|host| host.id).collect();
    let reported = addresses::ask(node_api, up).await;
    all.learn(&reported);
    Plan::make(all, from, &target)
}

/// Looks up a destination that has a dot in this node's DNS.
async fn resolve(target: &mut Target) {
    // No top-level domain is a number, so `web.7` is a task that no longer exists.
    let domain = target.name.rsplit_once('.').is_some_and(|(_, top)| top.parse::<u64>().is_err());
    if !domain || target.address.is_some() {
        return;
    }
    let found = timeout(DNS_TIMEOUT, tokio::net::lookup_host((target.name.clone(), 0))).await;
    let found = found.into_iter().flatten().flatten().map(|address| address.ip());
    let found = found.filter(|address| target.allows(*address));
    target.address = found.min_by_key(|address| Family::of(*address));
}

/// The probe to send; `None` if the trace only watches for a packet.
fn probe(plan: &Plan, watch: bool, size: Option<u64>) -> Result<Option<Probe>, ApiError> {
    if size.is_some() && (watch || plan.transport.connects()) {
        return Err(ApiError::bad_request(
            "--size is for a ping or a datagram that the trace sends",
        ));
    }
    let sizes = match plan.family {
        Family::V4 => SIZES,
        Family::V6 => SIZES.start() + 20..=*SIZES.end(),
    };
    let size = size.map(|size| {
        u16::try_from(size).ok().filter(|size| sizes.contains(size)).ok_or_else(|| {
            ApiError::bad_request(format!("--size is {} to {} bytes", sizes.start(), sizes.end()))
        })
    });
    let size = size.transpose()?;
    let from = if let Origin::Task(_, own) = &plan.origin { own.first().copied() } else { None };
    let to = plan.addresses.first().filter(|_| !watch).map(|to| SocketAddr::new(*to, plan.port));
    Ok(to.map(|to| Probe { from, transport: plan.transport, to, size }))
}

/// The nodes of one trace.
struct Nodes {
    node_api: Shared,
    id: u64,
    /// Every node that may have begun the trace, and whether it still takes part.
    asked: Vec<(NodeId, bool)>,
    /// The nodes whose sightings are missing or incomplete, and why.
    unwatched: BTreeMap<NodeId, String>,
}

impl Nodes {
    /// Runs on each participating node the step that `step` returns for it, if any. A node that
    /// fails takes no further part.
    async fn round(
        &mut self,
        step: impl Fn(NodeId) -> Option<TraceStep>,
    ) -> Vec<(NodeId, TraceResponse)> {
        let (mut called, mut calls) = (Vec::new(), Vec::new());
        for (node, on) in &mut self.asked {
            let Some(step) = step(*node).filter(|_| *on) else { continue };
            calls.push(self.node_api.trace(*node, TraceRequest { id: self.id, step }));
            called.push((*node, on));
        }
        let (results, mut answers) = (join_all(calls).await, Vec::new());
        for ((node, on), result) in called.into_iter().zip(results) {
            match result {
                Ok(answer) => answers.push((node, answer)),
                Err(error) => {
                    *on = false;
                    self.unwatched.insert(node, error.message);
                }
            }
        }
        answers
    }

    fn watched(&self) -> BTreeSet<NodeId> {
        let asked = self.asked.iter().map(|(node, _)| *node);
        asked.filter(|node| !self.unwatched.contains_key(node)).collect()
    }

    async fn end(&mut self) {
        // A node that timed out may still have begun. Tell it to end, but do not wait for it again.
        for &(node, _) in self.asked.iter().filter(|(_, on)| !on) {
            let (node_api, id) = (self.node_api.clone(), self.id);
            let request = TraceRequest { id, step: TraceStep::End };
            tokio::spawn(async move { node_api.trace(node, request).await });
        }
        self.round(|_| Some(TraceStep::End)).await;
    }
}

struct Tracing {
    nodes: Nodes,
    all: Directory,
    plan: Plan,
    probe: Option<Probe>,
    time_limit: Duration,
}

/// What the nodes have reported so far.
#[derive(Default)]
struct Reports {
    seen: Vec<Seen>,
    /// The first sighting of the packet.
    first: Option<Seen>,
    heard: Option<Heard>,
    firewalls: Firewalls,
}

impl Tracing {
    async fn follow(&mut self, news: &mpsc::Sender<TraceProgress>) -> Result<Trace, String> {
        let port = self.begin().await?;
        let (filter, origin) = (self.plan.filter(port), self.plan.origin.node());
        self.nodes.round(|_| Some(TraceStep::Look(filter))).await;
        let mut reports = Reports::default();
        if port.is_some() {
            self.nodes.round(|node| (Some(node) == origin).then_some(TraceStep::Send)).await;
        } else {
            // A packet that came before all nodes were watching cannot be followed, so it must not
            // start a journey.
            self.take(&mut reports).await;
            let waiting = format!("a packet from {} to {}", self.plan.from, self.plan.to);
            let _ = news.send(TraceProgress { waiting, ..TraceProgress::default() }).await;
        }
        let mut deadline = Instant::now() + self.time_limit;
        loop {
            let before = reports.seen.len();
            self.take(&mut reports).await;
            if reports.first.is_none() {
                self.can_begin()?;
                let mut new = reports.seen[before..].iter();
                reports.first = new.find(|seen| seen.begins(&self.plan, port)).cloned();
                if reports.first.is_none() {
                    reports.seen.drain(..before);
                } else if port.is_none() {
                    deadline = Instant::now() + ANSWER_TIMEOUT;
                }
            }
            let result = self.trace(&reports).result;
            let settled = matches!(
                result,
                TraceResult::Answered | TraceResult::Refused | TraceResult::Dropped
            );
            if settled || reports.heard.is_some() || Instant::now() >= deadline {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        self.take(&mut reports).await;
        // Add the names of tasks that were created during the trace.
        if let Ok(now) = directory(&self.nodes.node_api) {
            self.all.parties.extend(now.parties);
        }
        self.ask_for_routes(&reports).await;
        Ok(self.trace(&reports))
    }

    /// Asks the nodes that may have used a relay for their routes. The packet process chooses the
    /// relay, so no program sees it. The relays of a node that does not answer stay unnamed.
    async fn ask_for_routes(&mut self, reports: &Reports) {
        let senders: BTreeSet<NodeId> = reports
            .seen
            .iter()
            .filter(|seen| seen.is_encrypted())
            .map(|seen| seen.node)
            .filter(|node| self.all.host(*node).is_some_and(|host| host.outbound_only))
            .collect();
        let mut calls = Vec::new();
        for node in &senders {
            calls.push(timeout(STEP_TIMEOUT, self.nodes.node_api.paths(Some(*node), false)));
        }
        let answers = join_all(calls).await;
        for (node, answer) in senders.into_iter().zip(answers) {
            let Ok(Ok(answer)) = answer else { continue };
            let routes = answer.paths.into_iter().map(|path| ((node, path.node), path.route));
            self.all.routes.extend(routes);
        }
    }

    /// Makes the nodes attach their tracing programs. Returns the probe's source port.
    async fn begin(&mut self) -> Result<Option<u16>, String> {
        for &node in &self.plan.nodes {
            let many = (self.nodes.asked.len() >= NODES_MAX)
                .then(|| format!("a trace watches {NODES_MAX} nodes at most"));
            let host = self.all.host(node);
            // An old node could not even read the request.
            let novelty = self.plan.novelty().filter(|_| host.is_some_and(|host| host.is_old));
            let old =
                novelty.map(|what| format!("its meshd is too old to trace {what}: upgrade it"));
            match host.and_then(|host| host.away.clone()).or(old).or(many) {
                Some(why) => drop(self.nodes.unwatched.insert(node, why)),
                None => self.nodes.asked.push((node, true)),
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
                    "node {} is tracing {other}, and a node takes one trace at a time: end that \
                     one, or wait for it",
                    self.all.node_name(node)
                ));
            }
            port = port.or(probe.filter(|_| Some(node) == origin).map(|_| answer.port));
        }
        self.can_begin().map(|()| port)
    }

    /// Fails if no participating node could have the first sighting of the packet.
    fn can_begin(&self) -> Result<(), String> {
        let first = |node: NodeId| self.plan.origin.node().is_none_or(|origin| origin == node);
        if self.nodes.asked.iter().any(|(node, on)| *on && first(*node)) {
            return Ok(());
        }
        let failed = self.nodes.unwatched.iter().find(|(node, _)| first(**node));
        Err(failed.map_or("no node can trace".to_owned(), |(node, why)| {
            format!("node {} cannot trace: {why}", self.all.node_name(*node))
        }))
    }

    async fn take(&mut self, reports: &mut Reports) {
        for (node, answer) in self.nodes.round(|_| Some(TraceStep::Take)).await {
            let full = reports.first.is_some()
                && reports.seen.len() + answer.sightings.len() > SIGHTINGS_MAX;
            if answer.crowded || full {
                self.nodes.unwatched.insert(node, CROWDED.to_owned());
            }
            if !full {
                let seen = answer.sightings.into_iter().map(|it| Seen { node, it });
                reports.seen.extend(seen.filter(|seen| !seen.is_stray(&self.all)));
            }
            reports.firewalls.add(node, answer.firewall);
            reports.heard = reports.heard.take().or(answer.heard);
        }
    }

    fn trace(&self, reports: &Reports) -> Trace {
        let journey =
            reports.first.as_ref().map(|first| Journey::starting_at(first, &reports.seen));
        let facts = Facts {
            all: &self.all,
            plan: &self.plan,
            journey: journey.unwrap_or_default(),
            probed: self.probe.is_some(),
            heard: reports.heard.as_ref(),
            firewalls: &reports.firewalls,
            watched: self.nodes.watched(),
        };
        let unwatched = self.nodes.unwatched.iter();
        let unwatched = unwatched
            .map(|(node, why)| Unwatched { node: self.all.node_name(*node), why: why.clone() });
        Trace { unwatched: unwatched.collect(), ..facts.describe() }
    }
}
