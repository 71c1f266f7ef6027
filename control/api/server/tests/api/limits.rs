//! Tests that the server enforces each route's requirements and body limit, and its limits on
//! client connections.

use std::time::Duration;

use mesh_server::{
    Limits,
    routes::{Needs, rules},
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
    time::{Instant, timeout},
};

use crate::{Server, fake, http, message};

const TIMEOUT: Duration = Duration::from_secs(10);

/// A concrete path that matches a route's pattern.
fn path(pattern: &str) -> String {
    pattern.replace("{id}", "x").replace("{*image}", "x/json") + "?version=1"
}

#[tokio::test]
async fn every_route_enforces_its_rule() {
    let outside = Server::start("rules-outside");
    let worker = Server::start("rules-worker");
    let token = json!({"RemoteAddrs": ["192.0.2.11:2377"], "JoinToken": fake::TOKEN});
    assert_eq!(worker.post("/swarm/join", token).await.0, 200);
    let leaderless = Server::manager("rules-leaderless").await;
    leaderless.fake.set_leaderless(true);
    let manager = Server::manager("rules-manager").await;
    let (_, before) = manager.get("/swarm").await;
    for rule in rules().filter(|rule| rule.needs == Needs::Manager) {
        // The body is invalid, but the status must be 503, because the server checks the node's
        // state before it parses the body.
        let ask = async |server: &Server| {
            let (status, answer) =
                server.json(rule.method, &path(rule.path), Some(json!("no object"))).await;
            assert_eq!(status, 503, "{rule:?}: {answer}");
            message(&answer).to_owned()
        };
        let error = ask(&outside).await;
        assert!(error.starts_with("This node is not a swarm manager. Use"), "{rule:?}: {error}");
        let error = ask(&worker).await;
        assert!(error.contains("Worker nodes can't be used to view"), "{rule:?}: {error}");
        let error = ask(&leaderless).await;
        assert!(error.starts_with("The swarm does not have a leader."), "{rule:?}: {error}");
    }
    for rule in rules().filter(|rule| rule.body > 0) {
        let big = vec![b' '; rule.body + 1];
        let answer =
            http::send(&manager.dir, rule.method, &path(rule.path), "application/json", big).await;
        assert_eq!(answer.status, 413, "{rule:?}: {}", answer.text());
        let (_, answer) =
            manager.json(rule.method, &path(rule.path), Some(json!("no object"))).await;
        assert!(message(&answer).contains("invalid JSON"), "{rule:?}: {answer}");
    }
    // These routes take no JSON body.
    let bodyless = rules().filter(|rule| rule.method == "POST" && rule.body == 0);
    let bodyless: Vec<_> = bodyless.map(|rule| rule.path).collect();
    let known = [
        "/images/create",
        "/images/prune",
        "/images/load",
        "/images/{*image}",
        "/build/prune",
        "/build",
        "/build/cancel",
        "/session",
        "/grpc",
        "/swarm/leave",
        "/networks/prune",
        "/containers/prune",
        "/containers/{id}/attach",
        "/containers/{id}/resize",
        "/containers/{id}/wait",
        "/containers/{id}/start",
        "/containers/{id}/stop",
        "/containers/{id}/restart",
        "/containers/{id}/kill",
        "/containers/{id}/rename",
        "/containers/{id}/pause",
        "/containers/{id}/unpause",
        "/containers/{id}/checkpoints",
        "/exec/{id}/resize",
        "/volumes/prune",
        "/plugins/{*name}",
        "/mesh/service/{id}/rebalance",
        "/mesh/rebalance",
        "/mesh/images/share",
        "/mesh/images/unshare",
        "/mesh/node/{id}/confirm-off",
        "/mesh/service/{id}/promote",
        "/mesh/gossip-key/rotate",
        "/mesh/networks/bench",
        "/mesh/network-keys/rotate",
        "/mesh/swarm/restore",
    ];
    assert_eq!(bodyless, known);
    for method in ["PUT", "PATCH", "CONNECT", "TRACE", "OPTIONS"] {
        for rule in rules() {
            let (status, _) = manager.json(method, &path(rule.path), None).await;
            assert!([404, 400, 501].contains(&status), "{method} {}: {status}", rule.path);
        }
    }
    assert_eq!(manager.get("/swarm").await.1, before);
}

#[tokio::test]
async fn unsupported_docker_features_are_refused_by_name() {
    let server = Server::manager("refused").await;
    for (method, path, command) in [
        ("POST", "/build/cancel", "cancelling a build by its id"),
        ("GET", "/images/search?term=x", "docker search"),
        ("GET", "/plugins/privileges?remote=a/b", "docker plugin"),
        ("POST", "/plugins/a/b:1/enable", "docker plugin"),
        ("DELETE", "/plugins/a/b", "docker plugin"),
        ("GET", "/containers/x/checkpoints", "docker checkpoint"),
        ("DELETE", "/containers/x/checkpoints/one", "docker checkpoint"),
    ] {
        let (status, answer) = server.json(method, path, None).await;
        let expected = format!("{command} is not implemented by mesh: ");
        assert_eq!(status, 501, "{method} {path}: {answer}");
        assert!(message(&answer).starts_with(&expected), "{method} {path}: {answer}");
    }
    assert_eq!(server.get("/plugins").await, (200, json!([])));
    // `docker inspect` tries each kind of object in turn. Any status but 404 would make it stop at
    // plugins.
    assert_eq!(server.get("/plugins/a/b/json").await.0, 404);
    assert_eq!(server.get("/swarm/unlockkey").await, (200, json!({"UnlockKey": ""})));
    let (status, answer) = server.post("/swarm/unlock", json!({"UnlockKey": "x"})).await;
    assert_eq!((status, message(&answer)), (409, "swarm is not locked"));
}

/// The server refuses each request while the client is still sending a body that is too large for
/// the socket's buffers. The client must still get the response.
#[tokio::test]
async fn a_refused_requests_body_is_drained() {
    let server = Server::start("large");
    for (method, path, status) in [
        ("POST", "/build?version=3", 501),
        ("PUT", "/containers/x/archive", 404),
        ("POST", "/services/create", 503),
        ("POST", "/swarm/init", 413),
        ("POST", "/v1.99/swarm/init", 400),
    ] {
        let large = vec![b' '; 24 << 20];
        let answer = http::send(&server.dir, method, path, "application/x-tar", large).await;
        assert_eq!(answer.status, status, "{path}: {}", answer.text());
    }
}

/// Sends bytes, and reads until the server closes the connection.
async fn raw(server: &Server, bytes: &[u8]) -> String {
    let mut stream = UnixStream::connect(server.dir.join("sock")).await.unwrap();
    // The server may close the connection before everything is sent.
    let _ = stream.write_all(bytes).await;
    let mut answer = Vec::new();
    let _ = timeout(TIMEOUT, stream.read_to_end(&mut answer)).await.expect("the connection closes");
    String::from_utf8_lossy(&answer).into_owned()
}

#[tokio::test]
async fn malformed_requests_are_rejected() {
    let limits = Limits { request: Duration::from_secs(2), ..Limits::default() };
    let server = Server::limited("nonsense", limits);
    server.post("/swarm/init", json!({})).await;
    // Exceed the header limit by a wide margin. The server checks it only when its read buffer is
    // full, so headers just over the limit may pass.
    let long = "a".repeat(limits.headers * 4);
    for (bytes, status) in [
        (format!("GET /{long} HTTP/1.1\r\nHost: x\r\n\r\n"), "431"),
        (format!("GET /_ping HTTP/1.1\r\nHost: x\r\nX: {long}\r\n\r\n"), "431"),
        (format!("GET /_ping HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(1000)), "431"),
        ("GET /_ping HTTP/3.0\r\n\r\n".to_owned(), "400"),
        ("\0\u{1}\r\n\r\n".to_owned(), "400"),
        ("POST /swarm/join HTTP/1.1\r\nHost: x\r\nContent-Length: -1\r\n\r\n".to_owned(), "400"),
    ] {
        let answer = raw(&server, bytes.as_bytes()).await;
        let line = answer.lines().next().unwrap_or_default();
        assert!(line.contains(status), "{:.40}: {line}", bytes);
    }
    // Path traversal finds nothing, since an object's name is never used as a file name.
    for path in ["/../etc/passwd", "/v1.51/../../info", "/services/..%2f..%2fetc", "//info"] {
        let (status, answer) = server.get(path).await;
        assert_eq!(status, 404, "{path}: {answer}");
    }
    // Unknown fields are ignored, as in Docker, unless they are nested too deeply.
    let deep = format!("{{\"X\":{}{}}}", "[".repeat(2000), "]".repeat(2000));
    let (path, json) = ("/services/create", "application/json");
    let answer = http::send(&server.dir, "POST", path, json, deep.into_bytes()).await;
    assert_eq!(answer.status, 400);
    let mut service = crate::web("web");
    service["NoSuchField"] = json!({"a": [1, 2, 3]});
    assert_eq!(server.post("/services/create", service).await.0, 201);
}

#[tokio::test]
async fn slow_and_many_clients_are_bounded() {
    let limits =
        Limits { connections: 40, request: Duration::from_millis(800), ..Limits::default() };
    let server = Server::limited("bounded", limits);
    let sock = server.dir.join("sock");
    // A client that keeps sending one byte at a time must be disconnected.
    let began = Instant::now();
    let mut slow = UnixStream::connect(&sock).await.unwrap();
    let cut = async {
        while slow.write_all(b"G").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(TIMEOUT, cut).await.expect("a slow request is cut off");
    assert!(began.elapsed() >= limits.request / 2);
    // Fill all connection slots with idle clients. A new client must get a 503 until the idle ones
    // time out.
    let mut silent = Vec::new();
    for _ in 0..limits.connections {
        silent.push(UnixStream::connect(&sock).await.unwrap());
    }
    let answer = raw(&server, b"GET /_ping HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.1 503"), "{answer}");
    let (_, body) = answer.split_once("\r\n\r\n").unwrap();
    let body: Value = serde_json::from_str(body).unwrap();
    assert!(message(&body).contains("too many connections"), "{body}");
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let close = b"GET /_ping HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
        if raw(&server, close).await.starts_with("HTTP/1.1 200") {
            break;
        }
        assert!(Instant::now() < deadline, "idle connections were not closed");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
