//! Lets expensive readers take turns, so that they leave room for everything else.
//!
//! Each route has its own queues, so a flood of one request delays no other. A reader's turn ends
//! when its answer is encoded, however slowly the client reads it.

mod unread;

use std::{num::NonZero, sync::Arc, thread, time::Duration};

use axum::{extract::Request, response::Response};
use tokio::{
    runtime::Handle,
    sync::{Semaphore, oneshot},
    task::spawn_blocking,
    time::timeout,
};

pub(crate) use self::unread::Unread;
use crate::{error::ApiError, request::is_from_meshctl, rule::Rule};

/// The most requests that wait in one queue.
const WAITING_MAX: usize = 256;
/// How long a request waits for its turn.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// The routes that compute their answer from many objects of the store.
const LISTS: &[&str] = &[
    "/configs",
    "/mesh/policy",
    "/mesh/rebalance",
    "/mesh/service/{id}/why",
    "/mesh/warnings",
    "/networks",
    "/nodes",
    "/secrets",
    "/services",
    "/tasks",
];

/// The routes that also wait for other nodes or for the disk, so more of them run at once.
const SURVEYS: &[&str] = &[
    "/containers/json",
    "/images/json",
    "/mesh/audit",
    "/mesh/counters",
    "/mesh/doctor",
    "/mesh/flows",
    "/mesh/network-paths",
    "/mesh/policy/check",
    "/mesh/policy/suggest",
    "/mesh/service/{id}/lb",
    "/mesh/service/{id}/outcomes",
    "/mesh/swarm/backup",
    "/mesh/task/stats",
    "/mesh/volumes",
    "/metrics",
    "/networks/{id}",
    "/system/df",
    "/volumes",
];
const SURVEY_TURNS: usize = 4;

/// The readers of one route.
pub(crate) struct Readers {
    path: &'static str,
    /// One for each [`Class`].
    queues: [Queue; 4],
    unread: Arc<Unread>,
}

/// Who shares a queue. A deployment polls with a filter, and must not wait behind those who list
/// everything. Nor must an operator's `meshctl status` wait behind other programs.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Class {
    Whole,
    Filtered,
    MeshctlWhole,
    MeshctlFiltered,
}

impl Class {
    pub(crate) fn of(request: &Request) -> Self {
        let has_query = request.uri().query().is_some_and(|query| !query.is_empty());
        match (is_from_meshctl(request.headers()), has_query) {
            (false, false) => Self::Whole,
            (false, true) => Self::Filtered,
            (true, false) => Self::MeshctlWhole,
            (true, true) => Self::MeshctlFiltered,
        }
    }
}

struct Queue {
    turns: Arc<Semaphore>,
    waiting: Semaphore,
}

impl Readers {
    /// Returns `None` for a route that needs no queue.
    pub(crate) fn of(rule: Rule, unread: &Arc<Unread>) -> Option<Self> {
        let path = rule.path;
        let turns = match rule.method {
            "GET" if LISTS.contains(&path) => {
                (thread::available_parallelism().map_or(1, NonZero::get) / 2).clamp(1, 4)
            }
            "GET" if SURVEYS.contains(&path) => SURVEY_TURNS,
            _ => return None,
        };

        let queue = |_| Queue {
            turns: Arc::new(Semaphore::new(turns)),
            waiting: Semaphore::new(WAITING_MAX),
        };
        Some(Self { path, queues: std::array::from_fn(queue), unread: Arc::clone(unread) })
    }

    /// Waits for a turn, and then runs `handler` on a thread that serves nothing else.
    pub(crate) async fn serve(
        &self,
        class: Class,
        handler: impl Future<Output = Response> + Send + 'static,
    ) -> Result<Response, ApiError> {
        let queue = &self.queues[class as usize];
        let Ok(waiting) = queue.waiting.try_acquire() else {
            return Err(self.busy(&format!("{WAITING_MAX} such requests are waiting")));
        };
        let Ok(Ok(turn)) = timeout(WAIT_MAX, Arc::clone(&queue.turns).acquire_owned()).await else {
            return Err(self.busy(&format!("earlier requests have taken over {WAIT_MAX:?}")));
        };
        drop(waiting);

        // The thread keeps the turn, because a client that leaves cannot interrupt a computation.
        let (mut done, answer) = oneshot::channel();
        spawn_blocking(move || {
            let response = Handle::current().block_on(async {
                tokio::select! {
                    biased;
                    () = done.closed() => None,
                    response = handler => Some(response),
                }
            });
            if let Some(response) = response {
                let _ = done.send((response, turn));
            }
        });

        let failed = |_| ApiError::internal(format!("GET {} failed: see meshd's log", self.path));
        let (response, _turn) = answer.await.map_err(failed)?;
        self.unread.keep(response).await
    }

    fn busy(&self, why: &str) -> ApiError {
        ApiError::unavailable(format!(
            "this node is too busy for GET {}: {why}. Try again later, and let clients poll less \
             often. See /usr/share/doc/mesh/docs/limits.md#readers",
            self.path
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::FutureExt as _;

    use super::*;
    use crate::routes::rules;

    fn readers(path: &str) -> Option<Readers> {
        let rule = rules().find(|rule| rule.path == path && rule.method == "GET")?;
        Readers::of(rule, &Arc::default())
    }

    #[test]
    fn every_queue_has_a_route() {
        for path in LISTS.iter().chain(SURVEYS) {
            assert!(readers(path).is_some(), "{path}");
        }
    }

    #[tokio::test]
    async fn a_full_queue_refuses_until_its_clients_leave() {
        let readers = readers("/mesh/doctor").unwrap();
        let quick = |class| readers.serve(class, ready(Response::default()));

        let mut clients = Vec::new();
        for _ in 0..SURVEY_TURNS + WAITING_MAX {
            let mut client = Box::pin(readers.serve(Class::Whole, pending()));
            assert!(client.as_mut().now_or_never().is_none());
            clients.push(client);
        }

        assert_eq!(quick(Class::Whole).await.unwrap_err().status, 503);
        quick(Class::MeshctlWhole).await.unwrap();

        drop(clients);
        quick(Class::Whole).await.unwrap();
    }
}
