//! Runs a capture: one stream from each task's node, merged into one to the client.

use std::{future::pending, time::Duration};

use axum::{
    extract::{Path, Request, State},
    response::Response,
};
use jiff::Timestamp;
use mesh_api::{CaptureEnd, CaptureRequest};
use mesh_types::{
    TaskId,
    task_socket::{SNAP_LENGTH_MAX, SocketRequest},
};
use tokio::{
    sync::{Semaphore, mpsc, watch},
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, sleep, timeout},
};

use super::{
    recording::Recording,
    scope::{Scope, Target},
    shares::{CAPTURES_MAX, Resource, Share},
};
use crate::{
    access::Access,
    error::ApiError,
    node_api::{ExecInput, ExecOutput, ExecSession},
    shared::{Shared, read, read_stale},
    task_exec::Upgrade,
};

const SECONDS_MAX: u64 = 24 * 3600;
const BYTES_MIN: u64 = 1 << 10;
const BYTES_MAX: u64 = 64 << 30;
/// A task whose stream takes longer to open lacks the beginning of the capture.
const START_UP: Duration = Duration::from_secs(3);
/// How often a task that was lost is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// After the end, a node that is silent for this long has not delivered all packets.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// After the end, the client has this long to read the rest.
const READ_TIMEOUT: Duration = Duration::from_secs(600);

static CAPTURES: Semaphore = Semaphore::const_new(CAPTURES_MAX);

/// `POST /mesh/service/{id}/capture`.
pub(crate) async fn capture(
    State(node_api): State<Shared>,
    access: Access,
    Path(id): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    let (upgrade, body) = Upgrade::split(request).await?;
    let request: CaptureRequest = body.parse()?;
    let scope = read(&node_api, |store| Scope::find(store, &access, &id))??;

    validate(&request)?;
    upgrade.require("capture")?;

    let recording =
        read(&node_api, |store| Recording::new(store, scope, access.clone(), &request))??;
    let share = Share::take(&access, Resource::Capture)?;
    let Ok(permit) = CAPTURES.try_acquire() else {
        return Err(ApiError::unavailable(format!(
            "this manager already runs {CAPTURES_MAX} captures, which is the maximum: end one, or \
             use another manager"
        )));
    };

    let (input, from_client) = mpsc::channel(1);
    let (to_client, output) = mpsc::channel(4);
    let capture = Capture {
        node_api: node_api.clone(),
        access: access.clone(),
        request,
        end: watch::Sender::new(None),
    };
    tokio::spawn(async move {
        let _permit = permit;
        let _share = share;
        tokio::select! {
            () = capture.run(recording, &to_client) => {}
            () = capture.limit_time(from_client) => {}
            () = to_client.closed() => {}
        }
    });

    Ok(upgrade.serve_socket(ExecSession { input, output }, scope.revoked(node_api, access)))
}

fn validate(request: &CaptureRequest) -> Result<(), ApiError> {
    let problem = if !(1..=SECONDS_MAX).contains(&request.seconds) {
        "a capture's duration must be from 1s to 24h"
    } else if !(BYTES_MIN..=BYTES_MAX).contains(&request.max_bytes) {
        "a capture's size must be from 1 KiB to 64 GiB"
    } else if !(1..=SNAP_LENGTH_MAX).contains(&request.snap_length) {
        "a capture's snap length must be from 1 to 262144 bytes"
    } else if request.port == Some(0) {
        "a capture's port must be from 1 to 65535"
    } else {
        return Ok(());
    };
    Err(ApiError::bad_request(problem))
}

#[derive(Clone)]
struct Capture {
    node_api: Shared,
    access: Access,
    request: CaptureRequest,
    end: watch::Sender<Option<CaptureEnd>>,
}

impl Capture {
    fn stop(&self, reason: CaptureEnd) {
        self.end.send_modify(|end| *end = end.or(Some(reason)));
    }

    async fn stopped(&self) -> CaptureEnd {
        let mut changes = self.end.subscribe();
        let end = changes.wait_for(Option::is_some).await.map(|end| *end);
        end.ok().flatten().unwrap_or_default()
    }

    /// Runs beside the recording, which a client that does not read holds up.
    async fn limit_time(&self, mut from_client: mpsc::Receiver<ExecInput>) {
        match timeout(Duration::from_secs(self.request.seconds), from_client.recv()).await {
            Ok(_) => self.stop(CaptureEnd::Client),
            Err(_) => self.stop(CaptureEnd::Duration),
        }
        sleep(READ_TIMEOUT).await;
    }

    async fn run(&self, recording: Recording, to_client: &mpsc::Sender<ExecOutput>) {
        let last = match self.record(recording, to_client).await {
            Ok(()) => ExecOutput::Exit(0),
            Err(error) => ExecOutput::Failed(error.message),
        };
        let _ = to_client.send(last).await;
    }

    async fn record(
        &self,
        mut recording: Recording,
        to_client: &mpsc::Sender<ExecOutput>,
    ) -> Result<(), ApiError> {
        let (sender, mut items) = mpsc::channel(4);
        let mut streams = JoinSet::new();
        let mut changes = self.node_api.events()?.next;
        let mut retries = interval(RETRY_INTERVAL);
        retries.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let began = Instant::now();
        let mut end = None;
        while end.is_none() {
            flush(&mut recording, to_client).await;
            tokio::select! {
                Some((task, item)) = items.recv() => {
                    recording.receive(task, item, began.elapsed() < START_UP);
                    if recording.is_full() {
                        recording.cut_at(Timestamp::now().as_microsecond().unsigned_abs());
                        self.stop(CaptureEnd::Size);
                    }
                    continue;
                }
                Some(_) = streams.join_next() => continue,
                Ok(()) = changes.changed() => {}
                _ = retries.tick() => recording.retry(),
                reason = self.stopped() => end = Some(reason),
            }

            // The last scan only finds the tasks that were missed.
            match read_stale(&self.node_api, |store| recording.scan(store))? {
                Ok(_) if end.is_some() => {}
                Ok(targets) => {
                    for target in targets {
                        streams.spawn(self.clone().stream(target, sender.clone()));
                    }
                }
                Err(reason) => self.stop(reason),
            }
        }

        drop(sender);
        while let Some((task, item)) = items.recv().await {
            recording.receive(task, item, false);
            flush(&mut recording, to_client).await;
        }

        let has_quorum = read(&self.node_api, |_| ()).is_ok();
        recording.finish(end.unwrap_or_default(), has_quorum);
        flush(&mut recording, to_client).await;
        Ok(())
    }

    /// Passes one task's stream on. Its last item is an exit only if the node has delivered all.
    async fn stream(self, target: Target, items: mpsc::Sender<(TaskId, ExecOutput)>) {
        let task = target.task;
        let (ExecSession { input, mut output }, _share) = match self.open(&target).await {
            Ok(opened) => opened,
            Err(error) => {
                let _ = items.send((task, ExecOutput::Failed(error.message))).await;
                return;
            }
        };

        let pass_stop = async {
            self.stopped().await;
            let _ = input.send(ExecInput::Eof).await;
            pending::<()>().await;
        };
        let pass_items = async {
            loop {
                let item = self.next_item(&mut output).await;
                let is_last = item.is_last();
                if items.send((task, item)).await.is_err() || is_last {
                    break;
                }
            }
        };
        tokio::select! {
            () = pass_stop => {}
            () = pass_items => {}
        }
    }

    async fn open(&self, target: &Target) -> Result<(ExecSession, Share), ApiError> {
        let share = Share::take(&self.access, Resource::CapturedTask(target.node))?;

        let CaptureRequest { port, host, snap_length, .. } = self.request;
        let request = SocketRequest::Capture { task: target.task, port, host, snap_length };
        let session = self.node_api.task_socket(target.node, request).await?;
        Ok((session, share))
    }

    async fn next_item(&self, output: &mut mpsc::Receiver<ExecOutput>) -> ExecOutput {
        let overdue = async {
            self.stopped().await;
            sleep(DRAIN_TIMEOUT).await;
        };
        let item = tokio::select! {
            biased;
            item = output.recv() => item,
            () = overdue => None,
        };
        item.unwrap_or_else(|| ExecOutput::Failed("its node stopped answering".to_owned()))
    }
}

async fn flush(recording: &mut Recording, to_client: &mpsc::Sender<ExecOutput>) {
    for item in recording.take_output() {
        // The whole capture is dropped once its client is gone.
        let _ = to_client.send(item).await;
    }
}
