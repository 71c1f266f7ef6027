//! What the core asks its driver to do, and what the driver answers.

use super::*;

/// One step for one task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Action {
    pub(crate) task: TaskId,
    pub(crate) step: Step,
    /// Wait this long first: the step failed before.
    pub(crate) after: Duration,
}

/// What to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Bring what it is made of onto this node.
    Fetch(Box<TaskAssignment>),
    /// Make its namespaces.
    Prepare(Box<TaskAssignment>),
    /// Plug its interfaces (again, after a restart of meshd: that may change nothing).
    Attach(Box<TaskAssignment>, PathBuf),
    Start,
    /// Tell its end by [`Outcome::Ended`] or [`Outcome::Lost`]; not a step in the sequence.
    Watch,
    /// Look at the sockets of its network namespace.
    Look {
        netns: PathBuf,
        /// Also at its connections.
        connections: bool,
    },
    /// Find out whether it is well; not a step in the sequence.
    Test(Box<Test>),
    /// Give its new connections to others.
    Close,
    Stop {
        /// That of what it is made of if not given.
        signal: Option<i32>,
        grace: Duration,
    },
    Detach,
    /// End what is left of it and remove all that is on disk.
    Remove,
    /// Nothing: the pause before it is started again.
    Pause,
}

/// One test of a task's health.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Test {
    /// Of this process, and no later one of the task.
    pub(crate) pid: Option<u32>,
    pub(crate) argv: Vec<String>,
    pub(crate) timeout: Duration,
}

/// How a test went.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Tested {
    pub(crate) pid: Option<u32>,
    /// How long it was waited for before.
    pub(crate) after: Duration,
    pub(crate) took: Duration,
    pub(crate) result: HealthResult,
}

/// How a step went.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Of a fetch that goes on: how far it is.
    Fetching(String),
    /// Of a fetch that cannot go on yet: why.
    Waiting(String),
    Prepared(PathBuf, Option<HealthCheck>),
    Started(u32),
    /// Of a look, with how long it took from when it was asked for.
    Looked(Sockets, Duration),
    Tested(Box<Tested>),
    /// Of a step without a result: fetch, attach, close, stop, detach, remove.
    Done,
    /// Of any step, with the reason for the user.
    Failed(Failure),
    /// Of a watch.
    Ended(Exit),
    /// Of a watch: the task ended because its shim got SIGTERM.
    Terminated(Exit),
    /// Of a watch.
    Lost(String),
}
