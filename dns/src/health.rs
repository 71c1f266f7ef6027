//! Health checks of upstream DNS servers that failed to answer a query.
//!
//! One failure proves little, because a single domain may be broken or slow. So a health check
//! sends three queries: the failed query, a query for the root, and the last query that the server
//! answered. The third is for servers that know only private names.
//!
//! Checks repeat until the server answers one of these queries or a task's query. A server is
//! checked only after a failure.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use mesh_net_types::TaskId;
use tokio::time::sleep;

use crate::{
    answer::Transport,
    control::FailingServer,
    forward::{Failure, ask},
    query_loop::{ServingState, Shared},
};

/// While this many servers are being checked, a workload gets only [`SUSPECTS_ASSURED`] checks.
const SUSPECTS_MAX: usize = 64;
/// Enough for the servers of one task, so that each service's failing servers are named.
const SUSPECTS_ASSURED: usize = 3;
/// How long a check waits for its replies. The pause after a check is equally long.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Health checks of a server stop this long after it last failed to answer a task's query.
const STOP_CHECKS_AFTER: Duration = Duration::from_secs(300);
/// A query for the root's name servers, with recursion desired.
const ROOT: &[u8] = &[0, 0, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 1];

/// Identifies an upstream server by its address and its owner. The owner is the task that
/// configured it (`--dns`), or `None` for the node.
type ServerKey = (SocketAddr, Option<TaskId>);

#[derive(Debug)]
struct Suspect {
    /// When the server last failed a task's query.
    last_failed: Instant,
    /// How the last health check failed, if it did.
    failure: Option<Failure>,
    /// Whether the server has answered a task's query since it failed. That overrides the result of
    /// any check.
    answered: bool,
    /// How the server is checked: over TCP only while nothing else has failed.
    transport: Transport,
}

/// The health of the upstream servers.
#[derive(Debug, Default)]
pub(crate) struct Health {
    suspects: BTreeMap<ServerKey, Suspect>,
    /// The last query that each configured server answered. Health checks repeat it, because the
    /// server is known to resolve that name.
    last_answered: BTreeMap<ServerKey, Vec<u8>>,
}

impl Health {
    /// Lists the upstream DNS servers that failed their last health check, and have answered no
    /// task's query since.
    pub(crate) fn failing(&self) -> Vec<FailingServer> {
        let failing = |(&(server, task), suspect): (&ServerKey, &Suspect)| {
            let failure = suspect.failure.filter(|_| !suspect.answered)?;
            Some(FailingServer { server, task, why: failure.to_string() })
        };
        self.suspects.iter().filter_map(failing).collect()
    }

    /// Those of `servers` that sent no reply at all to their last health check. A firewall may
    /// block TCP alone, so a failure over TCP says nothing about UDP.
    pub(crate) fn dead(
        &self,
        servers: &[SocketAddr],
        owner: Option<TaskId>,
        transport: Transport,
    ) -> Vec<SocketAddr> {
        let is_dead = |server: &SocketAddr| {
            self.suspects.get(&(*server, owner)).is_some_and(|suspect| {
                matches!(suspect.failure, Some(Failure::Silent | Failure::Unreachable(_)))
                    && !suspect.answered
                    && (suspect.transport == Transport::Udp || transport == Transport::Tcp)
            })
        };
        servers.iter().copied().filter(is_dead).collect()
    }

    /// Removes the servers that are no longer in use from `last_answered`.
    pub(crate) fn retain_in_use(&mut self, serving: &ServingState) {
        self.last_answered.retain(|(server, task), _| match task {
            Some(task) => serving.own_servers.contains_key(task),
            None => serving.upstreams.contains(server),
        });
    }
}

/// Records that a server answered a task's query.
pub(crate) fn answered(shared: &Shared, key: ServerKey, query: &[u8]) {
    let mut health = shared.health.lock();
    query.clone_into(health.last_answered.entry(key).or_default());
    if let Some(suspect) = health.suspects.get_mut(&key) {
        suspect.answered = true;
        shared.status_changed.notify_one();
    }
}

/// Records that a server failed a query or is slow to answer, and starts to check the server.
pub(crate) fn record_failure(
    shared: &Arc<Shared>,
    key: ServerKey,
    query: &[u8],
    transport: Transport,
) {
    let mut health = shared.health.lock();
    let last_failed = Instant::now();
    let is_assured = |task: TaskId| {
        let serving = shared.serving();
        let workload = serving.index.workload(task);
        let owners = health.suspects.keys().filter_map(|(_, owner)| *owner);
        owners.filter(|owner| serving.index.workload(*owner) == workload).count() < SUSPECTS_ASSURED
    };
    // The tasks' own servers must not crowd out the few of the node.
    let has_capacity = health.suspects.len() < SUSPECTS_MAX || key.1.is_none_or(is_assured);

    match health.suspects.entry(key) {
        Entry::Occupied(known) => {
            let suspect = known.into_mut();
            suspect.last_failed = last_failed;
            if suspect.transport == Transport::Tcp && transport == Transport::Udp {
                suspect.transport = transport;
                suspect.failure = None;
            }
        }
        Entry::Vacant(new) if has_capacity => {
            new.insert(Suspect { last_failed, failure: None, answered: false, transport });
            tokio::spawn(monitor(Arc::clone(shared), key, query.to_vec(), transport));
        }
        Entry::Vacant(_) => {}
    }
}

async fn monitor(shared: Arc<Shared>, key: ServerKey, query: Vec<u8>, mut transport: Transport) {
    loop {
        let failure = check(&shared, key, &query, transport).await;
        let mut is_needed = false;
        if let Some(suspect) = shared.health.lock().suspects.get_mut(&key) {
            if suspect.transport != transport {
                transport = suspect.transport;
                continue;
            }

            suspect.failure = failure;
            is_needed = !suspect.answered && suspect.last_failed.elapsed() < STOP_CHECKS_AFTER;
        }
        shared.status_changed.notify_one();
        // Pause even after a successful check. Otherwise every query for a broken domain would
        // start a new check, and double the server's load.
        sleep(CHECK_TIMEOUT).await;
        if failure.is_none() || !is_needed {
            shared.health.lock().suspects.remove(&key);
            return shared.status_changed.notify_one();
        }
    }
}

/// Checks a server once. Returns `None` if the server is healthy or no longer in use.
async fn check(
    shared: &Shared,
    (server, task): ServerKey,
    query: &[u8],
    transport: Transport,
) -> Option<Failure> {
    let from = match task {
        Some(task) => Some(shared.serving().own_servers.get(&task)?.0.clone()),
        None if shared.serving().upstreams.contains(&server) => None,
        None => return None,
    };
    let last_answered = shared.health.lock().last_answered.get(&(server, task)).cloned();
    let answers_as_before = async {
        let Some(last_answered) = &last_answered else { return false };
        ask(last_answered, server, transport, from.as_deref(), CHECK_TIMEOUT).await.is_ok()
    };
    let (again, root, as_before) = tokio::join!(
        ask(query, server, transport, from.as_deref(), CHECK_TIMEOUT),
        ask(ROOT, server, transport, from.as_deref(), CHECK_TIMEOUT),
        answers_as_before,
    );
    root.err().and(again.err()).filter(|_| !as_before).map(|(failure, _)| failure)
}

#[cfg(test)]
mod tests {
    use tokio::{net::UdpSocket, time::timeout};

    use super::*;
    use crate::{index::Index, snapshot::Snapshot};

    /// Builds an A query for a one-letter name.
    fn query(name: u8) -> Vec<u8> {
        vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 1, name, 0, 0, 1, 0, 1]
    }

    /// Starts a DNS server that answers the name `i`, and replies REFUSED to all others.
    async fn private_server() -> SocketAddr {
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
    async fn a_server_that_answers_only_private_names_is_healthy() {
        let (server, task) = (private_server().await, TaskId::from_bits(1));
        let shared = Arc::new(Shared::new(None).unwrap());
        let snapshot = Snapshot { upstreams: vec![server], ..Snapshot::default() };
        shared.update(|index| *index = Index::new(&snapshot));
        let failing = || shared.health.lock().failing().len();
        let (inner, outer) = (query(b'i'), query(b'o'));
        shared.forward(task, &outer, Transport::Udp).await;
        while failing() == 0 {
            timeout(CHECK_TIMEOUT * 10, shared.status_changed.notified()).await.unwrap();
        }
        shared.forward(task, &inner, Transport::Udp).await.unwrap();
        assert_eq!(failing(), 0);
        // A health check repeats the last query that the server answered, which is now `inner`. So
        // the check must pass, although the server still refuses `outer`.
        assert_eq!(check(&shared, (server, None), &outer, Transport::Udp).await, None);
        shared.update(std::mem::take);
        assert!(shared.health.lock().last_answered.is_empty());
    }

    #[tokio::test]
    async fn a_dead_first_server_delays_no_query_and_is_still_asked() {
        let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let upstreams = vec![silent.local_addr().unwrap(), private_server().await];
        let shared = Arc::new(Shared::new(None).unwrap());
        shared.update(|index| *index = Index::new(&Snapshot { upstreams, ..Snapshot::default() }));
        let task = TaskId::from_bits(1);

        let mut query = query(b'i');
        shared.forward(task, &query, Transport::Udp).await.unwrap();
        while shared.health.lock().failing().is_empty() {
            timeout(CHECK_TIMEOUT * 10, shared.status_changed.notified()).await.unwrap();
        }

        // Another record type keeps the cache from answering.
        query[16] = 28;
        let began = Instant::now();
        let reply = shared.forward(task, &query, Transport::Udp).await.unwrap();
        assert_eq!(reply[3], 0);
        assert!(began.elapsed() < crate::forward::RETRY_AFTER);

        let mut received = [0; 512];
        while received[16] != 28 {
            timeout(CHECK_TIMEOUT, silent.recv(&mut received)).await.unwrap().unwrap();
        }
    }
}
