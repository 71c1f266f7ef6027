//! The read-only API socket of tasks with the label `mesh.api=read`.
//!
//! A task's shim relays each connection to this listener, and first sends the task's id. The node
//! [`forward`]s each request to a manager, which decides whether to answer it. A manager's own
//! tasks take the same path.

mod forward;

use std::{
    convert::Infallible,
    fs,
    os::unix::net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::Result;
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use mesh_executor::DockerPaths;
use mesh_server::{Api, Limits};
use mesh_types::TaskId;
use tokio::{
    io::AsyncReadExt as _,
    net::{UnixListener, UnixStream},
    task::JoinSet,
    time::{sleep, timeout},
};

use self::forward::Forwarder;
use super::state::Node;
use crate::service;

/// The listener behind the read-only sockets of this node's tasks.
#[derive(Debug)]
pub struct TaskApi {
    /// `None` if `path` is too long for a socket.
    listener: Option<UnixListener>,
    path: PathBuf,
}

impl TaskApi {
    /// Binds the listener behind the tasks' read-only API sockets. Only root can connect to it.
    ///
    /// Its path is the API's `socket` plus `.ro`. If that is too long for a Unix socket, the daemon
    /// logs a warning and runs without the listener.
    ///
    /// # Errors
    /// The socket cannot be created.
    pub fn bind(socket: &Path) -> Result<Self> {
        let path = DockerPaths::read_only_socket(socket);
        if SocketAddr::from_pathname(&path).is_err() {
            tracing::warn!(
                path = %path.display(),
                "this path is too long for a socket, so this node's tasks with `mesh.api=read` \
                 cannot reach the API: shorten the option `socket` to at most 104 bytes"
            );
            return Ok(Self { listener: None, path });
        }
        Ok(Self { listener: Some(service::listen(&path, None)?), path })
    }

    /// Serves until dropped.
    pub async fn serve(self, node: Arc<Node>) {
        let api = Arc::new(Api::new(Arc::clone(&node) as _));
        node.machine.task_api.get_or_init(|| Arc::downgrade(&api));
        // Even without a listener, do not return: that would drop `api`, which a manager needs to
        // answer the requests that other nodes forward for their tasks.
        let Some(listener) = &self.listener else { return std::future::pending().await };
        let forwarder = Arc::new(Forwarder::new(node));
        // No connection limit is needed here, since each shim limits the connections of its task.
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept() => match accepted {
                    Ok((stream, _)) => {
                        connections.spawn(serve_connection(Arc::clone(&forwarder), stream));
                    }
                    Err(error) => {
                        // The usual cause is a lack of file descriptors, so pause instead of
                        // retrying at once.
                        tracing::warn!(%error, "cannot accept tasks' connections to the API");
                        sleep(Duration::from_millis(100)).await;
                    }
                },
                Some(_) = connections.join_next() => {}
            }
        }
    }
}

impl Drop for TaskApi {
    fn drop(&mut self) {
        if self.listener.is_some() {
            let _ = fs::remove_file(&self.path);
        }
    }
}

async fn serve_connection(forwarder: Arc<Forwarder>, mut stream: UnixStream) {
    let limits = Limits::default();
    let Ok(Ok(bits)) = timeout(limits.request, stream.read_u128()).await else { return };
    let task = TaskId::from_bits(bits);
    let service = service_fn(move |request| {
        let forwarder = Arc::clone(&forwarder);
        async move { Ok::<_, Infallible>(forwarder.respond(task, request).await) }
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.request)
        .max_buf_size(limits.headers)
        .serve_connection(TokioIo::new(stream), service)
        .await;
    if let Err(error) = served {
        tracing::debug!(%task, %error, "a task's connection to the API broke");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_longest_api_socket_paths_do_not_stop_the_daemon() {
        let dir = std::env::temp_dir().join(format!("meshd-task-api-{}", std::process::id()));
        let bind = |length: usize| {
            TaskApi::bind(&dir.join("s".repeat(length - dir.as_os_str().len() - 1))).unwrap()
        };
        for length in 105..=107 {
            assert!(bind(length).listener.is_none(), "{length}");
        }

        let api = bind(104);
        UnixStream::connect(&api.path).await.unwrap();
        fs::remove_dir_all(&dir).unwrap();
    }
}
