//! `POST /mesh/networks/bench`: measures the paths from one node to another.
//!
//! Each overlay is a network of its own that exists only while it is measured. If this manager
//! fails meanwhile, the nodes close their stations and the leader removes the network.

use std::{convert::Infallible, ops::RangeInclusive, time::Duration};

use axum::{
    body::{Body, Bytes},
    extract::State,
    http::header,
    response::{IntoResponse as _, Response},
};
use futures::{
    StreamExt as _,
    future::{join, try_join},
};
use mesh_api::{BenchEvent, BenchPath};
use mesh_control::{
    command::Command,
    model::Node,
    store::{Store, bench_network},
};
use mesh_diagnosis::{
    bench::{self, Measured},
    frames::{self, Conclusion, End, Path},
};
use mesh_types::{
    NetworkId, NodeId,
    duration::parse_nanos,
    measure::{CpuTime, DURATION_MAX, FLOWS, Fault, Load, MeasureResponse, Place, Site, Step},
};
use tokio::{
    sync::{mpsc, oneshot},
    time::sleep,
};
use tokio_stream::wrappers::ReceiverStream;

use super::{
    error::ApiError,
    find,
    measure::Party,
    request::Params,
    shared::{Shared, manager, read},
};

/// How long one test may take.
const DURATIONS: RangeInclusive<Duration> = Duration::from_millis(100)..=DURATION_MAX;
const DEFAULT_DURATION: Duration = Duration::from_secs(2);
/// How long the CPUs are watched without test traffic.
const REST: Duration = Duration::from_millis(300);
const PATHS: [Path; 3] = [Path::Encrypted, Path::Clear, Path::Host];

/// The times of each CPU of a node.
type Times = Vec<CpuTime>;

/// `POST /mesh/networks/bench[?from=…&to=…][&duration=…][&port=…]`.
pub(super) async fn run(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Response, ApiError> {
    let duration = match params.text("duration") {
        "" => DEFAULT_DURATION,
        text => (parse_nanos(text).ok().map(Duration::from_nanos))
            .filter(|duration| DURATIONS.contains(duration))
            .ok_or_else(|| {
                let (min, max) = DURATIONS.into_inner();
                ApiError::bad_request(format!("duration {text:?} is not from {min:?} to {max:?}"))
            })?,
    };
    let port = params.port("port")?.unwrap_or(0);
    let (own, run) = (manager(&node_api), node_api.fresh_id() as u64);
    let party = |node: &Node| Party {
        node_api: node_api.clone(),
        run,
        node: node.id,
        name: node.name().to_owned(),
    };
    let ends = read(&node_api, |store| choose(store, own, &params).map(|ends| ends.map(party)))??;
    let (events, received) = mpsc::channel(16);
    let (started, start) = oneshot::channel();
    // The run is spawned, so that it cleans up even if the client leaves.
    tokio::spawn(async move {
        let [from, to] = &ends;
        let (sender, receiver) =
            join(from.open(&Place::Host, 0), to.open(&Place::Host, port)).await;
        match sender.and_then(|sender| Ok([sender, receiver?])) {
            Ok(hosts) => {
                let _ = started.send(Ok(()));
                let bench = Bench { ends: &ends, hosts, duration, events: &events };
                for path in PATHS {
                    bench.try_path(path).await;
                }
                join(from.close(None), to.close(None)).await;
                let _ = events.send(BenchEvent::Done {}).await;
            }
            Err(error) => {
                join(from.close(None), to.close(None)).await;
                let _ = started.send(Err(error));
            }
        }
    });
    start.await.map_err(|_| ApiError::internal("the benchmark ended before it began"))??;
    let lines = ReceiverStream::new(received).map(|event| {
        let line = serde_json::to_string(&event).unwrap_or_default() + "\n";
        Ok::<_, Infallible>(Bytes::from(line))
    });
    let headers = [(header::CONTENT_TYPE, "application/x-ndjson")];
    Ok((headers, Body::from_stream(lines)).into_response())
}

/// Finds the sender and the receiver. The default is this node, and the first other one by name.
fn choose<'a>(
    store: &'a Store,
    own: Option<NodeId>,
    params: &Params,
) -> Result<[&'a Node; 2], ApiError> {
    let from = match params.text("from") {
        "" => own.and_then(|own| store.nodes.get(&own)).ok_or_else(ApiError::worker)?,
        name => find::node(store, name)?,
    };
    let to = match params.text("to") {
        "" => {
            let others = store.nodes.values().filter(|it| it.id != from.id && !it.is_down());
            others.min_by_key(|node| node.name()).ok_or_else(|| {
                ApiError::conflict("a benchmark needs two nodes, and no other is up: join one")
            })?
        }
        name => find::node(store, name)?,
    };
    if from.id == to.id {
        let name = from.name();
        return Err(ApiError::bad_request(format!(
            "both nodes are {name}: name two different ones"
        )));
    }
    match [from, to].into_iter().find(|node| node.is_down()) {
        Some(node) => Err(ApiError::conflict(format!(
            "node {} is {}: see `meshctl status`, or name another node",
            node.name(),
            node.status.state.name()
        ))),
        None => Ok([from, to]),
    }
}

/// A run whose nodes have agreed to take part.
struct Bench<'a> {
    /// The sender and the receiver.
    ends: &'a [Party; 2],
    /// Their stations at [`Place::Host`].
    hosts: [Site; 2],
    duration: Duration,
    events: &'a mpsc::Sender<BenchEvent>,
}

impl Bench<'_> {
    /// Measures a path unless the client has left, and reports its figures or why there are none.
    async fn try_path(&self, path: Path) {
        if self.events.is_closed() {
            return;
        }
        let row = match path {
            Path::Host => self.measure(path, &Place::Host, &self.hosts[1]).await,
            Path::Encrypted | Path::Clear => self.on_overlay(path).await,
        };
        let row = match row {
            // A daemon that has died looks like a fault of the path, so ask both once more.
            Err(error) => Err(self.sample().await.err().unwrap_or(error)),
            row => row,
        };
        let row = row.unwrap_or_else(|error| {
            let mut row = BenchPath::new(path.name(), &self.ends[0].name, &self.ends[1].name);
            row.error = error.message;
            row
        });
        let _ = self.events.send(BenchEvent::Path(row)).await;
    }

    async fn on_overlay(&self, path: Path) -> Result<BenchPath, ApiError> {
        let [from, to] = self.ends;
        if let Some(end) = self.ends.iter().find(|it| path == Path::Clear && is_outbound_only(it)) {
            let name = &end.name;
            return Err(ApiError::conflict(format!(
                "{name} is outbound-only, and has no such path"
            )));
        }
        let id = NetworkId::from_bits(from.node_api.fresh_id());
        let spec = bench_network(id, path == Path::Encrypted);
        let place = Place::Network(spec.name.clone());
        from.node_api.propose(Command::CreateNetwork { id, spec }).await?;
        let row = match join(from.open(&place, 0), to.open(&place, 0)).await {
            (Ok(_), Ok(site)) => self.measure(path, &place, &site).await,
            (Err(error), _) | (_, Err(error)) => Err(error),
        };
        join(from.close(Some(&place)), to.close(Some(&place))).await;
        // This fails if a node has not released its address. The leader then removes the network.
        let _ = from.node_api.propose(Command::RemoveNetwork { id }).await;
        row
    }

    /// Runs all tests on a path, and stops at once if the client leaves.
    async fn measure(&self, path: Path, place: &Place, to: &Site) -> Result<BenchPath, ApiError> {
        tokio::select! {
            row = self.run_tests(path, place, to) => row,
            () = self.events.closed() => Err(ApiError::unavailable("the client has left")),
        }
    }

    async fn run_tests(&self, path: Path, place: &Place, to: &Site) -> Result<BenchPath, ApiError> {
        let [sender, receiver] = self.ends;
        let [from, end] =
            [0, 1].map(|it| End { node: &self.ends[it].name, nic: &self.hosts[it].nic });
        let target = (receiver.node, to.address);
        let failed = |fault: Fault| {
            let cause = match fault {
                Fault::Silent => "gives no answer".to_owned(),
                Fault::Failed(error) => format!("is not reached: {error}"),
            };
            let (name, port) = (end.node, to.address.port());
            ApiError::unavailable(match path {
                Path::Host if is_outbound_only(receiver) => {
                    format!("{name} is outbound-only, and {cause}. Name it first, as the sender")
                }
                Path::Host => format!(
                    "port {port} of {name} {cause}. Open a port for TCP and UDP in the firewalls, \
                     and name it with --port"
                ),
                _ => format!("{name} {cause}. `meshctl doctor` checks the tunnels and offloads"),
            })
        };
        let frames = Ok(sender.send_frames(place, target).await?.map_err(failed)?);
        if let Conclusion::Broken(cause) = frames::evaluate(path, from, end, &frames) {
            return Err(ApiError::unavailable(cause));
        }
        let test = async |title: &str, load| {
            let progress = format!("{} to {}, {}: {title}", from.node, end.node, path.name());
            let _ = self.events.send(BenchEvent::Progress(progress)).await;
            // Sampling also renews the receiver's lease, which would otherwise run out.
            let before = self.sample().await?;
            let measured =
                sender.send(place, target, load, self.duration).await?.map_err(failed)?;
            Ok::<_, ApiError>((measured, self.sample_since(before).await?))
        };
        let (mut all, before) = (Measured::default(), self.sample().await?);
        sleep(self.duration.min(REST)).await;
        all.cpus_at_rest = self.sample_since(before).await?;
        let round_trip = Load::Exchange { segments: 0, rounds: u32::MAX };
        all.round_trip = test("round trip", round_trip).await?.0;
        all.one_flow = test("1 flow", Load::Bulk(1)).await?.0;
        (all.many_flows, all.cpus) = test(&format!("{FLOWS} flows"), Load::Bulk(FLOWS)).await?;
        all.datagrams = test("small packets", Load::Datagrams).await?.0;
        Ok(bench::evaluate(path, from, end, &all))
    }

    /// Reads the CPU times of the sender and of the receiver.
    async fn sample(&self) -> Result<(Times, Times), ApiError> {
        try_join(cpu_times(&self.ends[0]), cpu_times(&self.ends[1])).await
    }

    /// Pairs each node's earlier CPU times with its current ones.
    async fn sample_since(
        &self,
        (sender, receiver): (Times, Times),
    ) -> Result<[[Times; 2]; 2], ApiError> {
        let now = self.sample().await?;
        Ok([[sender, now.0], [receiver, now.1]])
    }
}

fn is_outbound_only(party: &Party) -> bool {
    let check = |store: &Store| store.nodes.get(&party.node).is_some_and(Node::is_outbound_only);
    read(&party.node_api, check).unwrap_or(false)
}

async fn cpu_times(party: &Party) -> Result<Times, ApiError> {
    match party.ask(Step::Sample).await? {
        MeasureResponse::Sample(times) => Ok(times),
        _ => Err(party.unexpected()),
    }
}
