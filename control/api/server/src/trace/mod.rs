//! `GET /mesh/trace`: follows one packet and its answer over all nodes that they pass.
//!
//! [`plan`] says which nodes look for what, [`journey`] joins what they saw, [`words`] tells it.
//! This file asks the nodes, in rounds. What a node tells in one round was caused by what the
//! others have told by the end of the next: so a verdict waits for one more.

mod directory;
mod journey;
mod plan;
#[cfg(test)]
mod tests;
mod words;

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    net::SocketAddrV4,
    time::Duration,
};

use axum::{
    body::Body,
    extract::State,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use futures::{StreamExt as _, future::join_all};
use mesh_api::{Trace, TraceNews, TraceResult, Unwatched};
use mesh_types::{
    NodeId,
    trace::{Heard, Probe, SIZES, TraceRequest, TraceResponse, TraceStep, Transport},
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;

use self::{
    directory::{Directory, v4},
    journey::{Journey, Seen},
    plan::{Origin, Plan, Target},
    words::Facts,
};
use super::{ApiError, Shared, request::Params};

/// How long an answer is waited for, unless the user says it.
const ANSWER: Duration = Duration::from_secs(3);
/// The same for a packet that is watched for.
const WATCH: Duration = Duration::from_secs(60);
const TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// Between two rounds.
const PAUSE: Duration = Duration::from_millis(100);
/// For a name that the cluster does not have.
const DNS: Duration = Duration::from_secs(3);
/// Nodes that take part in one trace.
const NODES_MAX: usize = 128;
/// Sightings that are kept once the packet was seen.
const KEPT_MAX: usize = 1 << 16;
/// Of either name, in bytes.
const NAME_MAX: usize = 300;
const CROWDED: &str = "more packets matched than it could tell: name a narrower sender";

/// `GET /mesh/trace?from=&to=[&watch=true][&timeout=MS][&size=BYTES]`: lines of [`TraceNews`]. It
/// needs no majority: it may show why there is none.
pub(super) async fn run(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Response, ApiError> {
    let all = directory(&node_api)?;
    let plan = planned(&all, params.text("from"), params.text("to")).await?;
    let watch = params.flag("watch") || matches!(plan.origin, Origin::Outside(_));
    let patience = number(&params, "timeout")?.map(Duration::from_millis);
    let patience = patience.unwrap_or(if watch { WATCH } else { ANSWER });
    if patience.is_zero() || patience > TIMEOUT_MAX {
        return Err(ApiError::bad_request("the timeout of a trace is from 1ms to 10m"));
    }
    let probe = probe(&plan, watch, number(&params, "size")?)?;
    let (news, lines) = mpsc::channel(2);
    let id = node_api.fresh_id() as u64;
    let nodes = Nodes { node_api, id, asked: Vec::new(), unwatched: BTreeMap::new() };
    let mut tracing = Tracing { nodes, all, plan, probe, patience };
    tokio::spawn(async move {
        let traced = tokio::select! {
            traced = tracing.follow(&news) => traced,
            () = news.closed() => Err(String::new()),
        };
        // First: who has the result may trace again at once.
        tracing.nodes.end().await;
        let last = match traced {
            Ok(trace) => TraceNews { trace: Some(trace), ..TraceNews::default() },
            Err(error) => TraceNews { error, ..TraceNews::default() },
        };
        let _ = news.send(last).await;
    });
    let line = |news: TraceNews| serde_json::to_string(&news).unwrap_or_default() + "\n";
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

/// The plan; by this node's DNS where the destination has a dot, and is nothing of the cluster.
async fn planned(all: &Directory, from: &str, to: &str) -> Result<Plan, ApiError> {
    if [from, to].iter().any(|name| name.is_empty() || name.len() > NAME_MAX) {
        return Err(ApiError::bad_request(format!(
            "a trace needs `from` and `to`, each of at most {NAME_MAX} bytes"
        )));
    }
    let mut target = Target::parse(to)?;
    let plan = Plan::make(all, from, &target);
    // `web.7` is a task that is gone: no top-level domain is a number.
    let domain = target.name.rsplit_once('.').is_some_and(|(_, top)| top.parse::<u64>().is_err());
    if !domain || !plan.as_ref().is_err_and(|error| error.status == StatusCode::NOT_FOUND) {
        return plan;
    }
    let found = timeout(DNS, tokio::net::lookup_host((target.name.clone(), 0))).await;
    let mut found = found.into_iter().flatten().flatten();
    target.resolved = found.find_map(|address| v4(address.ip()));
    Plan::make(all, from, &target)
}

/// What is sent; `None` where a packet is waited for.
fn probe(plan: &Plan, watch: bool, size: Option<u64>) -> Result<Option<Probe>, ApiError> {
    if size.is_some() && (watch || plan.transport == Transport::Tcp) {
        return Err(ApiError::bad_request(
            "--size is for a ping or a datagram that the trace sends",
        ));
    }
    let size = size.map(|size| {
        u16::try_from(size).ok().filter(|size| SIZES.contains(size)).ok_or_else(|| {
            ApiError::bad_request(format!("--size is {} to {} bytes", SIZES.start(), SIZES.end()))
        })
    });
    let size = size.transpose()?;
    let from = if let Origin::Task(_, own) = &plan.origin { own.first().copied() } else { None };
    let to = plan.addresses.first().filter(|_| !watch).map(|to| SocketAddrV4::new(*to, plan.port));
    Ok(to.map(|to| Probe { from, transport: plan.transport, to, size }))
}

/// The nodes of one trace.
struct Nodes {
    node_api: Shared,
    id: u64,
    /// All that may have begun, and whether they still take part.
    asked: Vec<(NodeId, bool)>,
    /// Why not all is known of these.
    unwatched: BTreeMap<NodeId, String>,
}

impl Nodes {
    /// Has each node that takes part do its step, if it has one. Who fails takes part no more.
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
        // Those that were too slow may have begun all the same. Nobody waits for them again.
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
    patience: Duration,
}

/// What the nodes have told so far.
#[derive(Default)]
struct Told {
    seen: Vec<Seen>,
    /// The packet, where it was first seen.
    first: Option<Seen>,
    heard: Option<Heard>,
}

impl Tracing {
    async fn follow(&mut self, news: &mpsc::Sender<TraceNews>) -> Result<Trace, String> {
        let port = self.begin().await?;
        let (filter, origin) = (self.plan.filter(port), self.plan.origin.node());
        self.nodes.round(|_| Some(TraceStep::Look(filter))).await;
        let mut told = Told::default();
        if port.is_some() {
            self.nodes.round(|node| (Some(node) == origin).then_some(TraceStep::Send)).await;
        } else {
            // What came before all nodes looked cannot be followed: it begins nothing.
            self.take(&mut told).await;
            let waiting = format!("a packet from {} to {}", self.plan.from, self.plan.to);
            let _ = news.send(TraceNews { waiting, ..TraceNews::default() }).await;
        }
        let mut deadline = Instant::now() + self.patience;
        loop {
            let before = told.seen.len();
            self.take(&mut told).await;
            if told.first.is_none() {
                self.can_begin()?;
                let mut new = told.seen[before..].iter();
                told.first = new.find(|seen| seen.begins(&self.plan, port)).cloned();
                if told.first.is_none() {
                    told.seen.drain(..before);
                } else if port.is_none() {
                    deadline = Instant::now() + ANSWER;
                }
            }
            let result = self.trace(&told).result;
            let settled = matches!(
                result,
                TraceResult::Answered | TraceResult::Refused | TraceResult::Dropped
            );
            if settled || told.heard.is_some() || Instant::now() >= deadline {
                break;
            }
            sleep(PAUSE).await;
        }
        self.take(&mut told).await;
        // Tasks that came meanwhile have names too.
        if let Ok(now) = directory(&self.nodes.node_api) {
            self.all.parties.extend(now.parties);
        }
        Ok(self.trace(&told))
    }

    /// Has the nodes put their traced programs in place. Gives the probe's port.
    async fn begin(&mut self) -> Result<Option<u16>, String> {
        for &node in &self.plan.nodes {
            let many = (self.nodes.asked.len() >= NODES_MAX)
                .then(|| format!("a trace watches {NODES_MAX} nodes at most"));
            match self.all.host(node).and_then(|host| host.away.clone()).or(many) {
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

    /// Fails if no node takes part that the packet could be seen at first.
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

    async fn take(&mut self, told: &mut Told) {
        for (node, answer) in self.nodes.round(|_| Some(TraceStep::Take)).await {
            let full = told.first.is_some() && told.seen.len() + answer.sightings.len() > KEPT_MAX;
            if answer.crowded || full {
                self.nodes.unwatched.insert(node, CROWDED.to_owned());
            }
            if !full {
                let seen = answer.sightings.into_iter().map(|it| Seen { node, it });
                told.seen.extend(seen.filter(|seen| !seen.is_stray(&self.all)));
            }
            told.heard = told.heard.take().or(answer.heard);
        }
    }

    fn trace(&self, told: &Told) -> Trace {
        let journey = told.first.as_ref().map(|first| Journey::starting_at(first, &told.seen));
        let facts = Facts {
            all: &self.all,
            plan: &self.plan,
            journey: journey.unwrap_or_default(),
            probed: self.probe.is_some(),
            heard: told.heard.as_ref(),
            watched: self.nodes.watched(),
        };
        let unwatched = self.nodes.unwatched.iter();
        let unwatched = unwatched
            .map(|(node, why)| Unwatched { node: self.all.node_name(*node), why: why.clone() });
        Trace { unwatched: unwatched.collect(), ..facts.told() }
    }
}
