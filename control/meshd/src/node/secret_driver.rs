//! Secrets of external stores. The leader runs a program for them, and no value enters the store.
//!
//! A program may take longer than a call between nodes does. So it runs apart from the call, and
//! the node asks again until the answer is there.

mod protocol;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use mesh_server::AUDIT;
use mesh_types::{TaskId, payload::Sensitive};
use tokio::{
    sync::{Semaphore, watch},
    time::{Instant, sleep, timeout},
};
use zeroize::Zeroizing;

pub(super) use self::protocol::Question;
use self::protocol::{Answer, Scope};
use super::program::{self, Fault, Listen, OUTPUT_MAX};
use crate::rpc::messages::{PayloadPart, PayloadsResponse};

/// A program that takes longer is killed.
const RUN_MAX: Duration = Duration::from_secs(30);
/// The same with the wait for its turn: tasks behind a driver that hangs fail together.
const ANSWER_MAX: Duration = Duration::from_secs(60);
/// Programs that run at a time.
const RUNS_MAX: usize = 16;
/// The first call for a task waits this long. The node's other tasks wait behind it.
const WAIT: Duration = Duration::from_millis(500);
/// How long an answer is kept for its task, and may be given to others of its scope.
const KEEP: Duration = Duration::from_secs(60);
/// Answers that are awaited or kept.
const ANSWERS_MAX: usize = 4096;

type Outcome = watch::Receiver<Option<Result<Sensitive, String>>>;
/// Locked while a program runs whose value the others may get: only its answer tells whether they
/// need runs of their own.
type Shared = Arc<tokio::sync::Mutex<Reuse>>;
type Answers = BTreeMap<(Scope, TaskId), (Outcome, Shared)>;

/// What a driver said last about the tasks of a scope.
#[derive(Default)]
enum Reuse {
    #[default]
    Unknown,
    /// They share this value, which came then.
    Of(Sensitive, Instant),
    /// Each gets its own, so none waits for another.
    Never,
}

/// See the module.
pub(super) struct Drivers {
    dir: PathBuf,
    runs: Semaphore,
    answers: Mutex<Answers>,
}

impl Drivers {
    /// For the programs of a directory.
    pub(super) fn new(dir: PathBuf) -> Arc<Self> {
        Arc::new(Self { dir, runs: Semaphore::new(RUNS_MAX), answers: Mutex::default() })
    }

    fn answers(&self) -> MutexGuard<'_, Answers> {
        self.answers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A value goes in one part, since another leader would get another value.
    pub(super) async fn ask(self: &Arc<Self>, question: Question) -> PayloadsResponse {
        let Some((mut outcome, wait)) = self.begin(&question) else {
            return PayloadsResponse::Pending("too many tasks ask secret drivers".to_owned());
        };
        let _ = timeout(wait, outcome.changed()).await;
        let outcome = outcome.borrow().clone();
        let Question { driver, name: payload, task, template, scope, .. } = question;
        let Scope { node, service, .. } = scope;
        match outcome {
            None => PayloadsResponse::Pending(format!("driver {driver} has not answered yet")),
            Some(Err(why)) => PayloadsResponse::Failed(format!("driver {driver}: {why}")),
            Some(Ok(data)) => {
                tracing::info!(
                    target: AUDIT, %task, %node, %service, payload, "gave a task a secret"
                );
                PayloadsResponse::Part(PayloadPart { data, left: 0, template })
            }
        }
    }

    /// Where a task's answer is or will be, and how long to wait for it. `None`: there is no room.
    fn begin(self: &Arc<Self>, question: &Question) -> Option<(Outcome, Duration)> {
        let (mut answers, key) = (self.answers(), (question.scope, question.task));
        if let Some((outcome, _)) = answers.get(&key) {
            return Some((outcome.clone(), Duration::ZERO));
        }
        if answers.len() >= ANSWERS_MAX {
            return None;
        }
        let sibling = answers.range((question.scope, TaskId::from_bits(0))..).next();
        let sibling = sibling.filter(|((scope, _), _)| *scope == question.scope);
        let shared = sibling.map(|(_, (_, shared))| Arc::clone(shared)).unwrap_or_default();
        let (sender, outcome) = watch::channel(None);
        answers.insert(key, (outcome.clone(), Arc::clone(&shared)));
        let (drivers, question) = (Arc::clone(self), question.clone());
        tokio::spawn(async move {
            let value = timeout(ANSWER_MAX, drivers.value(&question, &shared)).await;
            let late = |_| Err("earlier runs of drivers took too long".to_owned());
            sender.send_replace(Some(value.unwrap_or_else(late)));
            sleep(KEEP).await;
            drivers.answers().remove(&key);
        });
        Some((outcome, WAIT))
    }

    async fn value(&self, question: &Question, shared: &Shared) -> Result<Sensitive, String> {
        let shared = shared.lock().await;
        let shared = match &*shared {
            Reuse::Of(value, at) if at.elapsed() < KEEP => return Ok(value.clone()),
            Reuse::Of(..) | Reuse::Unknown => Some(shared),
            Reuse::Never => {
                drop(shared);
                None
            }
        };
        let _run = self.runs.acquire().await;
        let path = self.dir.join(&question.driver);
        let Answer { value, reuse } = run(&path, question.json.as_bytes(), RUN_MAX).await?;
        if let Some(mut shared) = shared {
            *shared = if reuse { Reuse::Of(value.clone(), Instant::now()) } else { Reuse::Never };
        }
        Ok(value)
    }
}

async fn run(path: &Path, input: &[u8], limit: Duration) -> Result<Answer, String> {
    // A buffer that grew would leave copies behind.
    let mut output = Zeroizing::new(Vec::with_capacity(OUTPUT_MAX + 1));
    // Its diagnostics may quote the secret, so they go to no log.
    let ended = program::run(program::command(path), input, limit, Listen::Answer, &mut output);
    let status = ended.await.map_err(|fault| match fault {
        Fault::Start(error) => {
            format!("the leader cannot run {}: {error}; install it on all managers", path.display())
        }
        Fault::Late => format!("it did not answer within {} s", limit.as_secs()),
        Fault::Flood => format!("cannot read its answer: it has {OUTPUT_MAX} bytes or more"),
        Fault::Read(error) => format!("cannot read its answer: {error}"),
    })?;
    Answer::read(status, &output)
}

#[cfg(test)]
mod tests;
