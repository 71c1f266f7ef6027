//! DNS servers that failed a query, and whether they fail others too.
//!
//! One failure says little: a single domain may be broken or slow. So the server is asked again,
//! for that name and for the root, until it answers either. Nobody is asked while all goes well.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use mesh_types::TaskId;
use tokio::time::sleep;

use crate::{
    answer::Transport,
    control::FailingServer,
    forward::{Failure, ask},
    serve::{Shared, lock},
};

/// Servers in doubt at one time.
const DOUBTS_MAX: usize = 64;
/// How long a check waits for its answers, and the pause after it.
const PATIENCE: Duration = Duration::from_secs(2);
/// A server that no task has needed for so long is nobody's trouble.
const NEEDED: Duration = Duration::from_secs(300);
/// The name servers of the root, recursion desired.
const ROOT: &[u8] = &[0, 0, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 1];

/// A server, and the task whose own it is; `None`: it is the node's.
type Whose = (SocketAddr, Option<TaskId>);

#[derive(Debug)]
struct Doubt {
    /// When it last failed a task.
    needed: Instant,
    /// What the last check found.
    failure: Option<Failure>,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Doubts(BTreeMap<Whose, Doubt>);

impl Doubts {
    /// Those that failed their last check.
    pub(crate) fn failing(&self) -> Vec<FailingServer> {
        let failing = |(&(server, task), doubt): (&Whose, &Doubt)| {
            Some(FailingServer { server, task, why: doubt.failure?.to_string() })
        };
        self.0.iter().filter_map(failing).collect()
    }
}

/// A server failed this query, or is late with its answer.
pub(crate) fn raise(shared: &Arc<Shared>, whose: Whose, query: &[u8], transport: Transport) {
    let mut doubts = lock(&shared.doubts);
    let (room, needed) = (doubts.0.len() < DOUBTS_MAX, Instant::now());
    match doubts.0.entry(whose) {
        Entry::Occupied(mut known) => known.get_mut().needed = needed,
        Entry::Vacant(new) if room => {
            new.insert(Doubt { needed, failure: None });
            tokio::spawn(settle(Arc::clone(shared), whose, query.to_vec(), transport));
        }
        Entry::Vacant(_) => {}
    }
}

async fn settle(shared: Arc<Shared>, whose: Whose, query: Vec<u8>, transport: Transport) {
    loop {
        let failure = check(&shared, whose, &query, transport).await;
        let mut needed = false;
        if let Some(doubt) = lock(&shared.doubts).0.get_mut(&whose) {
            doubt.failure = failure;
            needed = doubt.needed.elapsed() < NEEDED;
        }
        shared.news.notify_one();
        // Also after a good answer: a broken domain must not double the server's load.
        sleep(PATIENCE).await;
        if failure.is_none() || !needed {
            lock(&shared.doubts).0.remove(&whose);
            return shared.news.notify_one();
        }
    }
}

/// How a server fails. `None`: it does not, or is not used any more.
async fn check(
    shared: &Shared,
    (server, task): Whose,
    query: &[u8],
    transport: Transport,
) -> Option<Failure> {
    let from = match task {
        Some(task) => Some(shared.serving().own_servers.get(&task)?.0.clone()),
        None if shared.serving().upstreams.contains(&server) => None,
        None => return None,
    };
    let (again, root) = tokio::join!(
        ask(query, server, transport, from.as_deref(), PATIENCE),
        ask(ROOT, server, transport, from.as_deref(), PATIENCE),
    );
    root.err().and(again.err()).map(|(failure, _)| failure)
}
