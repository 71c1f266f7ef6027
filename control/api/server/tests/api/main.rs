//! Tests the API end to end: the real HTTP server on a unix socket, over a store without raft. The
//! clients are a plain HTTP client and, if it is installed, the stock `docker` CLI. The tests check
//! the API's formats and messages, not the behaviour of the daemon behind it.

#![allow(clippy::unwrap_used, reason = "test helpers fail by panicking")]

mod autoscale;
mod balancing;
mod containers;
mod fake;
mod flows;
mod held_ports;
mod http;
mod images;
mod limits;
mod logs;
mod networks;
mod policy;
mod protocol;
mod registry_logins;
mod roles;
mod round_trip;
mod secrets;
mod services;
mod standalone;
mod stock;
mod swarm;
mod tasks;
mod volume_copies;
mod volumes;

use std::{path::PathBuf, sync::Arc, time::Duration};

use fake::Fake;
use serde_json::{Value, json};
use tokio::net::UnixListener;

/// A server in its own directory. Dropping it stops the server and removes the directory.
struct Server {
    fake: Arc<Fake>,
    dir: PathBuf,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl Server {
    fn start(name: &str) -> Self {
        Self::limited(name, mesh_server::Limits::default())
    }

    fn limited(name: &str, limits: mesh_server::Limits) -> Self {
        let dir = std::env::temp_dir().join(format!("mesh-api-{}-{name}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let listener = UnixListener::bind(dir.join("sock")).unwrap();
        let fake = Arc::new(Fake::new(&dir));
        let (server, ticker) = (fake.clone(), fake.clone());
        let serve = tokio::spawn(async move {
            mesh_server::serve(listener, limits, server).await.unwrap();
        });
        let tick = tokio::spawn(async move {
            let mut interval = tokio::time::interval(Duration::from_millis(20));
            loop {
                interval.tick().await;
                ticker.tick();
            }
        });
        Self { fake, dir, tasks: vec![serve, tick] }
    }

    /// A server whose node has created a cluster.
    async fn manager(name: &str) -> Self {
        let server = Self::start(name);
        let (status, _) = server.post("/swarm/init", json!({"ListenAddr": "0.0.0.0:2377"})).await;
        assert_eq!(status, 200);
        server
    }

    async fn get(&self, path: &str) -> (u16, Value) {
        self.json("GET", path, None).await
    }

    async fn post(&self, path: &str, body: Value) -> (u16, Value) {
        self.json("POST", path, Some(body)).await
    }

    async fn json(&self, method: &str, path: &str, body: Option<Value>) -> (u16, Value) {
        let body = body.map(|body| body.to_string().into_bytes()).unwrap_or_default();
        let answer = http::send(&self.dir, method, path, "application/json", body).await;
        (answer.status, serde_json::from_slice(&answer.body).unwrap_or_default())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.tasks.iter().for_each(tokio::task::JoinHandle::abort);
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

/// The spec of a service that runs a host program instead of an image, in the form that the Docker
/// CLI sends.
fn web(name: &str) -> Value {
    json!({
        "Name": name, "Labels": {"tier": "front"},
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": "host", "Labels": {"mesh.runtime": "process"},
                "Args": ["meshctl", "whoami"], "DNSConfig": {},
            },
            "Resources": {"Limits": {}, "Reservations": {}}, "Placement": {}, "ForceUpdate": 0,
        },
        "Mode": {"Replicated": {}},
        "EndpointSpec": {"Mode": "vip"},
    })
}

fn message(answer: &Value) -> &str {
    answer["message"].as_str().unwrap_or_default()
}
