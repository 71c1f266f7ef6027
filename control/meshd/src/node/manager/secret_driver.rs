//! Fetches secrets from external stores. The leader runs a driver program for them, and no value
//! enters the cluster's store.
//!
//! A driver may run for longer than the timeout of a call between nodes. So it runs in the
//! background, and the requesting node polls until the answer is ready.

mod protocol;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use mesh_server::AUDIT;
use mesh_types::{ServiceId, TaskId, secret::Sensitive};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use zeroize::Zeroizing;

pub(in crate::node) use self::protocol::DriverRequest;
use self::protocol::{Answer, Scope};
use crate::{
    node::base::{
        program::{self, Capture, OUTPUT_MAX, RunError},
        shares::Shares,
    },
    rpc::messages::{SecretChunk, SecretResponse},
};

/// How long a driver may run before it is killed.
const RUN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a task waits for a driver's answer. This includes the time in the queue, so that all
/// tasks queued behind a hung driver fail together instead of one by one.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of drivers that run concurrently for one service.
const RUNS_MAX: usize = 16;
/// How long a node's first request for a task's secret waits for the driver, before the node gets
/// `Pending` and must poll. The wait is short because a node fetches one secret at a time, so its
/// other secrets are held up meanwhile.
const WAIT: Duration = Duration::from_millis(500);
/// How long a secret driver's answer is cached. During that time, other tasks with the same
/// [`Scope`] get the same value if the driver allows reuse.
const CACHE_TTL: Duration = Duration::from_secs(60);
/// The maximum number of pending and cached answers of one service.
const ANSWERS_MAX: usize = 4096;

type Outcome = watch::Receiver<Option<Result<Sensitive, String>>>;
/// The state that the tasks of one [`Scope`] share. While the secret driver runs for one task, the
/// other tasks wait on this lock. The driver's answer then tells them whether they may reuse the
/// value or must run the driver again.
type Shared = Arc<tokio::sync::Mutex<Reuse>>;
type Answers = BTreeMap<(Scope, TaskId), (Outcome, Shared)>;

/// Whether the tasks of one [`Scope`] may share a secret's value, according to the driver's last
/// answer.
#[derive(Default)]
enum Reuse {
    #[default]
    Unknown,
    /// The tasks share this value, which was fetched at this time.
    Value(Sensitive, Instant),
    /// Each task gets its own value, so a task need not wait for the driver's answer to another
    /// task.
    Never,
}

/// Runs secret drivers, and caches their answers.
pub(crate) struct Drivers {
    dir: PathBuf,
    runs: Shares<ServiceId>,
    answer_places: Shares<ServiceId>,
    answers: Mutex<Answers>,
}

impl Drivers {
    /// Uses the drivers in `dir`.
    pub(crate) fn new(dir: PathBuf) -> Arc<Self> {
        Arc::new(Self {
            dir,
            runs: Shares::new(RUNS_MAX),
            answer_places: Shares::new(ANSWERS_MAX),
            answers: Mutex::default(),
        })
    }

    /// Answers a node's request for a secret that comes from a driver.
    ///
    /// The value is always sent in one piece. If it were sent in chunks and the leader changed in
    /// between, the new leader could get a different value from the driver, and the chunks would
    /// not match.
    pub(crate) async fn ask(self: &Arc<Self>, request: DriverRequest) -> SecretResponse {
        let Some((mut outcome, wait)) = self.begin(&request) else {
            return SecretResponse::Pending(
                "too many tasks are waiting for secret drivers".to_owned(),
            );
        };
        let _ = timeout(wait, outcome.changed()).await;
        let outcome = outcome.borrow().clone();
        let DriverRequest { driver, name: secret, task, template, scope, .. } = request;
        let Scope { node, service, .. } = scope;
        match outcome {
            None => SecretResponse::Pending(format!("driver {driver} has not answered yet")),
            Some(Err(why)) => SecretResponse::Failed(format!("driver {driver}: {why}")),
            Some(Ok(data)) => {
                tracing::info!(
                    target: AUDIT, %task, %node, %service, payload = secret, "gave a task a secret"
                );
                SecretResponse::Part(SecretChunk { data, left: 0, template })
            }
        }
    }

    /// Runs the secret driver for a task's request, unless its answer is already pending or cached.
    ///
    /// Returns the channel on which the answer arrives, and how long the caller should wait on it.
    /// Returns `None` if the service has used up its share of [`ANSWERS_MAX`].
    fn begin(self: &Arc<Self>, request: &DriverRequest) -> Option<(Outcome, Duration)> {
        let (mut answers, key) = (self.answers.lock(), (request.scope, request.task));
        if let Some((outcome, _)) = answers.get(&key) {
            return Some((outcome.clone(), Duration::ZERO));
        }
        let place = self.answer_places.try_take(&request.scope.service)?;
        let sibling = answers.range((request.scope, TaskId::from_bits(0))..).next();
        let sibling = sibling.filter(|((scope, _), _)| *scope == request.scope);
        let shared = sibling.map(|(_, (_, shared))| Arc::clone(shared)).unwrap_or_default();
        let (sender, outcome) = watch::channel(None);
        answers.insert(key, (outcome.clone(), Arc::clone(&shared)));
        let (drivers, request) = (Arc::clone(self), request.clone());
        tokio::spawn(async move {
            let value = timeout(ANSWER_TIMEOUT, drivers.value(&request, &shared)).await;
            let timed_out = |_| Err("earlier runs of drivers took too long".to_owned());
            sender.send_replace(Some(value.unwrap_or_else(timed_out)));
            sleep(CACHE_TTL).await;
            drivers.answers.lock().remove(&key);
            drop(place);
        });
        Some((outcome, WAIT))
    }

    async fn value(&self, request: &DriverRequest, shared: &Shared) -> Result<Sensitive, String> {
        let shared = shared.lock().await;
        let shared = match &*shared {
            Reuse::Value(value, at) if at.elapsed() < CACHE_TTL => return Ok(value.clone()),
            Reuse::Value(..) | Reuse::Unknown => Some(shared),
            Reuse::Never => {
                drop(shared);
                None
            }
        };
        let _run = self.runs.take(&request.scope.service).await;
        let path = self.dir.join(&request.driver);
        let Answer { value, reuse } = run(&path, request.json.as_bytes(), RUN_TIMEOUT).await?;
        if let Some(mut shared) = shared {
            *shared =
                if reuse { Reuse::Value(value.clone(), Instant::now()) } else { Reuse::Never };
        }
        Ok(value)
    }
}

async fn run(path: &Path, input: &[u8], limit: Duration) -> Result<Answer, String> {
    // Allocate once: a growing buffer would leave copies of the secret in freed memory.
    let mut output = Zeroizing::new(Vec::with_capacity(OUTPUT_MAX + 1));
    // The driver's standard error may quote the secret, so it is discarded.
    let ended = program::run(program::command(path), input, limit, Capture::Stdout, &mut output);
    let status = ended.await.map_err(|failure| match failure {
        RunError::Start(error) => {
            format!("the leader cannot run {}: {error}; install it on all managers", path.display())
        }
        RunError::Timeout => format!("it did not answer within {} s", limit.as_secs()),
        RunError::OutputLimit => {
            format!("cannot read its answer: it has {OUTPUT_MAX} bytes or more")
        }
        RunError::Read(error) => format!("cannot read its answer: {error}"),
    })?;
    Answer::read(status, &output)
}

#[cfg(test)]
mod tests;
