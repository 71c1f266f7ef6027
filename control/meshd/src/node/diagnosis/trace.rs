//! A node's part in `meshctl trace`. The node runs one trace at a time, step by step as a manager
//! directs, and ends the trace itself if the manager falls silent.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, anyhow, bail};
use mesh_driver::dataplane::Handle;
use mesh_linux::{FirewallWatch, Sender, Tap};
use mesh_types::trace::{
    BEGIN_TIMEOUT, Filter, Probe, SIZES, STEP_TIMEOUT, TraceRequest, TraceResponse, TraceStep,
};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, timeout},
};

use super::traffic;
use crate::{node::manager::peer::Peer, rpc::CallError};

/// A node ends a trace if the manager that directs it sends no further step for this long. This
/// exceeds two step timeouts, since the manager may wait twice for other nodes before it sends this
/// node's next step.
const LEASE: Duration = Duration::from_secs(2 * STEP_TIMEOUT.as_secs() + 2);
/// A trace expires if its second step does not follow within this time. During the first step the
/// other nodes load the tracing BPF programs, which may be slow.
const FIRST_LEASE: Duration = Duration::from_secs(BEGIN_TIMEOUT.as_secs() + 5);
/// The maximum length of a trace's title, in bytes.
const TITLE_MAX: usize = 512;
const TOO_SLOW: &str = "it does not answer in time, most likely because it is busy and slow to \
                        load the traced programs; try again";

/// The trace that runs on this node, if one does.
#[derive(Default)]
pub(crate) struct Tracer(Mutex<Option<Running>>);

struct Running {
    id: u64,
    title: String,
    tap: Tap,
    filter: Option<Filter>,
    firewall: Option<FirewallWatch>,
    sender: Option<Sender>,
    until: Instant,
}

impl Tracer {
    /// Runs one step of a packet trace. The step is spawned, so it completes even if the caller
    /// disconnects.
    pub(crate) async fn serve(
        self: &Arc<Self>,
        dataplane: &Handle,
        request: TraceRequest,
    ) -> Result<TraceResponse> {
        tokio::spawn(Arc::clone(self).step(dataplane.clone(), request)).await?
    }

    async fn step(
        self: Arc<Self>,
        dataplane: Handle,
        TraceRequest { id, step }: TraceRequest,
    ) -> Result<TraceResponse> {
        let mut running = self.0.lock().await;
        let mut response = TraceResponse::default();
        let is_current = running.as_ref().is_some_and(|running| running.id == id);
        if is_current && matches!(step, TraceStep::Look(_)) {
            traffic::expect_probes(&dataplane).await;
        }
        match (step, running.as_mut()) {
            (TraceStep::Begin { .. }, Some(other)) => response.busy = Some(other.title.clone()),
            (TraceStep::Begin { mut title, probe }, None) => {
                let sender = match probe {
                    Some(probe) => Some(open(&dataplane, probe).await?),
                    None => None,
                };
                let tap = begin(&dataplane).await?;
                title.truncate(title.floor_char_boundary(TITLE_MAX));
                tracing::info!(reason = title, "a trace started");
                response.port = sender.as_ref().map_or(0, Sender::port);
                let until = Instant::now() + FIRST_LEASE;
                *running =
                    Some(Running { id, title, tap, filter: None, firewall: None, sender, until });
                tokio::spawn(Arc::clone(&self).expire(dataplane, id));
            }
            (TraceStep::End, _) if is_current => {
                *running = None;
                end(&dataplane).await;
            }
            (TraceStep::End, _) => {}
            (step, Some(running)) if is_current => response = running.step(step)?,
            _ => bail!("the trace has ended there: the manager was too slow, or meshd restarted"),
        }
        Ok(response)
    }

    /// Ends a trace when the manager has not sent the next step in time.
    async fn expire(self: Arc<Self>, dataplane: Handle, id: u64) {
        loop {
            sleep(Duration::from_secs(1)).await;
            let mut running = self.0.lock().await;
            let Some(own) = running.as_ref().filter(|running| running.id == id) else { return };
            if own.until <= Instant::now() {
                tracing::info!(reason = own.title, "stopping a trace: its manager is silent");
                *running = None;
                return end(&dataplane).await;
            }
        }
    }
}

impl Running {
    fn step(&mut self, step: TraceStep) -> Result<TraceResponse> {
        let mut response = TraceResponse::default();
        self.until = Instant::now() + LEASE;
        if let TraceStep::Look(filter) = step {
            self.filter = Some(filter);
            // A `FirewallWatch` installs an nftables table. Drop any earlier watch first, because
            // the new one needs the same table.
            self.firewall = None;
            self.firewall = FirewallWatch::start(&filter)
                .inspect_err(|error| tracing::warn!(%error, "the trace cannot watch nftables"))
                .ok();
        }
        if let Some(filter) = &self.filter {
            self.tap.set_filter(filter, LEASE).context("setting the trace filter")?;
        }
        match step {
            TraceStep::Send => {
                self.sender.as_mut().context("the node has no probe to send")?.send()
            }
            TraceStep::Take => {
                // Check the socket for a reply to the traced packet first, and read the BPF trace
                // events afterwards. In the other order, a reply could be reported without the
                // events that show its path.
                response.probe_result = self.sender.as_mut().and_then(Sender::outcome);
                let events = self.tap.take().context("reading the trace events")?;
                (response.sightings, response.crowded) = events;
                response.firewall = self.firewall.as_mut().and_then(FirewallWatch::take);
            }
            TraceStep::Begin { .. } | TraceStep::Look(_) | TraceStep::End => {}
        }
        Ok(response)
    }
}

/// Opens the socket that will send the traced packet. It is created in the sending task's network
/// namespace, or in the host's if `probe.from` is `None`.
async fn open(dataplane: &Handle, probe: Probe) -> Result<Sender> {
    if probe.size.is_some_and(|size| !SIZES.contains(&size)) {
        bail!("a packet must have {} to {} bytes", SIZES.start(), SIZES.end());
    }
    let identifier = rand::random_range(1..=u16::MAX);
    let open = move || Sender::open(probe, identifier);
    let opened = match probe.from {
        None => open(),
        Some(endpoint) => {
            let netns = dataplane.with_engine(move |engine| engine.namespace_of(endpoint)).await?;
            let netns = netns.context("the sender is not plugged in there")?;
            tokio::task::spawn_blocking(move || netns.run(open)).await?
        }
    };
    opened.context("opening a socket for the sender")
}

/// Loads and attaches the tracing variants of the BPF programs.
async fn begin(dataplane: &Handle) -> Result<Tap> {
    let load = dataplane.with_engine(|engine| engine.load_traced()).await?;
    let loaded = tokio::task::spawn_blocking(load).await?;
    let (traced, tap) = loaded.context("loading the traced programs")?;
    dataplane.with_engine(|engine| engine.set_traced(Some(traced))).await??;
    // Allow two reconciliations for attaching the tracing BPF programs. The first can fail on the
    // interface of a task that is just exiting.
    for _ in 0..2 {
        if !dataplane.with_engine(|engine| engine.is_swapping()).await? {
            return Ok(tap);
        }
    }
    end(dataplane).await;
    Err(anyhow!("the traced programs cannot be attached: see the log of meshd there"))
}

/// Tells the data plane to replace the tracing BPF programs with the normal ones. The swap happens
/// later, during reconciliation.
async fn end(dataplane: &Handle) {
    // This fails only if the data plane has stopped. There are then no tracing BPF programs left to
    // replace with the normal ones.
    let _ = dataplane.with_engine(|engine| engine.set_traced(None)).await;
}

/// Runs a step on this node, which is the manager that directs the trace.
pub(crate) async fn ask_self(
    tracer: &Arc<Tracer>,
    dataplane: &Handle,
    request: TraceRequest,
) -> Result<TraceResponse> {
    let limit = request.step.timeout();
    let done = timeout(limit, tracer.serve(dataplane, request)).await;
    done.map_err(|_| anyhow!(TOO_SLOW))?
}

/// Asks another node to run one step of a packet trace. Error messages do not include the node's
/// name.
pub(crate) async fn ask(peer: &Peer, request: &TraceRequest) -> Result<TraceResponse> {
    let asked = peer.client.ask(peer.address, peer.expect, request, request.step.timeout());
    asked.await.map_err(|error| match error {
        CallError::Refused(refusal) => anyhow!(refusal.message),
        // Leave out the TLS library's error text, which adds nothing useful.
        CallError::Broken { .. } => anyhow!("the connection to its meshd broke"),
        CallError::Timeout { .. } => anyhow!(TOO_SLOW),
        other => anyhow!("it does not answer: {other}"),
    })
}
