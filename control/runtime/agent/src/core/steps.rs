//! The steps that the core requests from its driver, and their outcomes.

use super::*;

/// One step for one task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Action {
    pub(crate) task: TaskId,
    pub(crate) step: Step,
    /// The delay before the step runs.
    pub(crate) after: Duration,
}

/// An operation on a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Fetches the task's image, volumes, secrets and configs onto this node.
    Fetch(Box<TaskAssignment>),
    /// Creates the task's namespaces.
    Prepare(Box<TaskAssignment>),
    /// Attaches the task's interfaces. It is repeated after a restart of meshd, and may then change
    /// nothing.
    Attach(Box<TaskAssignment>, PathBuf),
    /// Reads the bandwidth limit of the task's namespace. It runs alongside the other steps.
    ReadLimit(PathBuf),
    Start,
    /// Waits for the task's exit, and answers with [`Outcome::Ended`], [`Outcome::Terminated`] or
    /// [`Outcome::Lost`]. It runs alongside the other steps.
    Watch,
    /// Polls the sockets of the task's network namespace.
    Poll {
        netns: PathBuf,
        /// Whether to list connections too.
        connections: bool,
        /// The drain is about to time out, so what becomes of its connections is to be observed.
        observes: bool,
    },
    /// Runs a health check, alongside the other steps.
    Check(Box<Check>),
    /// Redirects new connections to other tasks.
    Close,
    Stop {
        /// Defaults to the image's stop signal.
        signal: Option<i32>,
        grace: Duration,
    },
    Detach,
    /// Kills the task's remaining processes and removes its files.
    Remove,
    /// Waits for the task's restart delay. The step itself does nothing: the driver delays every
    /// step by its action's `after` field, which here holds the restart delay.
    Pause,
}

/// One run of a task's health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Check {
    /// The process that is checked, so that the result is not applied to a later run of the task.
    pub(crate) pid: Option<u32>,
    pub(crate) argv: Vec<String>,
    pub(crate) timeout: Duration,
}

/// The result of a health check, with its timing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CheckReport {
    pub(crate) pid: Option<u32>,
    /// The delay before the check began.
    pub(crate) after: Duration,
    pub(crate) took: Duration,
    pub(crate) result: HealthResult,
}

/// The outcome of a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The progress of a fetch that is still running.
    Fetching(String),
    /// The reason why a fetch cannot continue yet.
    Waiting(String),
    Prepared(PathBuf, Option<HealthCheck>),
    /// The container's mounts are set up. This is an interim outcome of the prepare step, whose
    /// final outcome is [`Self::Prepared`].
    Mounted {
        writes_volume: bool,
    },
    /// See [`TaskStatus::portable_sources`]. This is an interim outcome of the prepare step too,
    /// but for an adopted task it may arrive at any time.
    Portable(Portable),
    /// See [`TaskStatus::volumes`]. This is an interim outcome of [`Step::Watch`].
    Volumes(BTreeMap<String, Content>),
    /// The task is attached, but other nodes are not ready for its packets.
    Obstructed(String),
    /// An interim outcome of [`Step::Attach`].
    Limit(LimitStatus),
    /// The end of [`Step::ReadLimit`]. It is `None` if the data plane did not answer.
    LimitRead(Option<LimitStatus>),
    Started(u32),
    /// A standalone container's program could not be run. The exit status says why.
    NotStarted(Exit),
    /// The sockets that a poll found in the task's network namespace, and the time since the poll
    /// was requested.
    Polled(Sockets, Duration),
    Checked(Box<CheckReport>),
    /// A step without a result succeeded: fetch, attach, close, stop, detach, remove or pause.
    Done,
    /// A step failed, with the reason for the user.
    Failed(Failure),
    /// The task has closed a connection instead of answering. This precedes [`Self::Ended`].
    CutRequest,
    /// The program has exited, and [`Self::Ended`] follows once its last data is sent. A health
    /// check ends with this too, and no further one is run.
    Flushing,
    /// The watched task exited.
    Ended(Exit),
    /// The watched task exited because its shim received SIGTERM.
    Terminated(Exit),
    /// The watched task disappeared without an exit status.
    Lost(String),
}
