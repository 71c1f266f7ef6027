//! DNS servers that failed a query, and whether they fail others too.
//!
//! One failure says little: a single domain may be broken or slow. So the server is asked again,
//! for that name, for the root and for the last name that it answered, until it answers one of
//! them or a task. A server may know inner names alone. Nobody is asked while all goes well.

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
    serve::{Serving, Shared, lock},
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
    /// It has answered a task since, which counts for more than any check.
    answered: bool,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Doubts {
    open: BTreeMap<Whose, Doubt>,
    /// The last query that each server in use has answered.
    good: BTreeMap<Whose, Vec<u8>>,
}

impl Doubts {
    /// Those that failed their last check.
    pub(crate) fn failing(&self) -> Vec<FailingServer> {
        let failing = |(&(server, task), doubt): (&Whose, &Doubt)| {
            let failure = doubt.failure.filter(|_| !doubt.answered)?;
            Some(FailingServer { server, task, why: failure.to_string() })
        };
        self.open.iter().filter_map(failing).collect()
    }

    /// Forgets the answers of servers that are not used any more.
    pub(crate) fn keep_to(&mut self, serving: &Serving) {
        self.good.retain(|(server, task), _| match task {
            Some(task) => serving.own_servers.contains_key(task),
            None => serving.upstreams.contains(server),
        });
    }
}

/// A server answered this query of a task.
pub(crate) fn answered(shared: &Shared, whose: Whose, query: &[u8]) {
    let mut doubts = lock(&shared.doubts);
    query.clone_into(doubts.good.entry(whose).or_default());
    if let Some(doubt) = doubts.open.get_mut(&whose) {
        doubt.answered = true;
        shared.news.notify_one();
    }
}

/// A server failed this query, or is late with its answer.
pub(crate) fn raise(shared: &Arc<Shared>, whose: Whose, query: &[u8], transport: Transport) {
    let mut doubts = lock(&shared.doubts);
    let (room, needed) = (doubts.open.len() < DOUBTS_MAX, Instant::now());
    match doubts.open.entry(whose) {
        Entry::Occupied(mut known) => known.get_mut().needed = needed,
        Entry::Vacant(new) if room => {
            new.insert(Doubt { needed, failure: None, answered: false });
            tokio::spawn(settle(Arc::clone(shared), whose, query.to_vec(), transport));
        }
        Entry::Vacant(_) => {}
    }
}

async fn settle(shared: Arc<Shared>, whose: Whose, query: Vec<u8>, transport: Transport) {
    loop {
        let failure = check(&shared, whose, &query, transport).await;
        let mut needed = false;
        if let Some(doubt) = lock(&shared.doubts).open.get_mut(&whose) {
            doubt.failure = failure;
            needed = !doubt.answered && doubt.needed.elapsed() < NEEDED;
        }
        shared.news.notify_one();
        // Also after a good answer: a broken domain must not double the server's load.
        sleep(PATIENCE).await;
        if failure.is_none() || !needed {
            lock(&shared.doubts).open.remove(&whose);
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
    let good = lock(&shared.doubts).good.get(&(server, task)).cloned();
    let answers_as_before = async {
        let Some(good) = &good else { return false };
        ask(good, server, transport, from.as_deref(), PATIENCE).await.is_ok()
    };
    let (again, root, as_before) = tokio::join!(
        ask(query, server, transport, from.as_deref(), PATIENCE),
        ask(ROOT, server, transport, from.as_deref(), PATIENCE),
        answers_as_before,
    );
    root.err().and(again.err()).filter(|_| !as_before).map(|(failure, _)| failure)
}

#[cfg(test)]
mod tests {
    use tokio::{net::UdpSocket, time::timeout};

    use super::*;

    /// For the address of a name of one letter.
    fn query(name: u8) -> Vec<u8> {
        vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 1, name, 0, 0, 1, 0, 1]
    }

    /// A server that refuses all names but `i`.
    async fn inner_server() -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut buffer = [0_u8; 512];
            while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
                buffer[2] |= 0x80;
                buffer[3] = if buffer[13] == b'i' { 0 } else { 5 };
                socket.send_to(&buffer[..length], from).await.unwrap();
            }
        });
        address
    }

    #[tokio::test]
    async fn a_server_that_answers_inner_names_alone_is_not_failing() {
        let (server, task) = (inner_server().await, TaskId::from_bits(1));
        let shared = Arc::new(Shared::new().unwrap());
        shared.serve(Serving { upstreams: vec![server], ..Serving::default() });
        let failing = || lock(&shared.doubts).failing().len();
        let (inner, outer) = (query(b'i'), query(b'o'));
        shared.forward(task, &outer, Transport::Udp).await;
        while failing() == 0 {
            timeout(PATIENCE * 10, shared.news.notified()).await.unwrap();
        }
        shared.forward(task, &inner, Transport::Udp).await.unwrap();
        assert_eq!(failing(), 0);
        // Nor does the next name that it refuses bring the warning back.
        assert_eq!(check(&shared, (server, None), &outer, Transport::Udp).await, None);
        shared.serve(Serving::default());
        assert!(lock(&shared.doubts).good.is_empty());
    }
}
