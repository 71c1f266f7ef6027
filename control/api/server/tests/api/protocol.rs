//! What all routes share: versions, paths and bodies. Also the listener for metrics.

use std::{sync::Arc, time::Duration};

use serde_json::json;

use super::{Server, fake::Fake, http, message, web};

#[tokio::test]
async fn ping_names_versions_and_membership() {
    let server = Server::start("ping");
    for method in ["GET", "HEAD"] {
        let answer = http::send(&server.dir, method, "/_ping", "", Vec::new()).await;
        assert_eq!(answer.status, 200);
        assert_eq!(answer.header("api-version"), "1.54");
        assert_eq!(answer.header("ostype"), "linux");
        assert_eq!(answer.header("swarm"), "inactive");
        assert_eq!(answer.header("docker-experimental"), "false");
        assert_eq!(answer.header("content-type").split(';').next(), Some("text/plain"));
        assert_eq!(answer.body, if method == "GET" { b"OK".to_vec() } else { Vec::new() });
    }
    server.post("/swarm/init", json!({})).await;
    let answer = http::send(&server.dir, "HEAD", "/_ping", "", Vec::new()).await;
    assert_eq!(answer.header("swarm"), "active/manager");
}

#[tokio::test]
async fn every_supported_version_prefix_works() {
    let server = Server::start("versions");
    for path in ["/info", "/v1.24/info", "/v1.51/info", "/v1.50/version", "/version"] {
        assert_eq!(server.get(path).await.0, 200, "{path}");
    }
    let (status, answer) = server.get("/v1.99/info").await;
    let expected = "client version 1.99 is too new. Maximum supported API version is 1.54";
    assert_eq!((status, message(&answer)), (400, expected));
    for path in ["/v1.12/info", "/v1/info"] {
        let old = http::send(&server.dir, "GET", path, "", Vec::new()).await;
        assert_eq!(old.status, 400, "{path}");
        assert!(old.header("content-type").starts_with("text/plain"));
        assert!(old.text().contains("Minimum supported API version is 1.24"), "{path}");
    }
    for (method, path) in [("GET", "/nosuch"), ("DELETE", "/info"), ("PUT", "/v1.51/services")] {
        let (status, answer) = server.json(method, path, None).await;
        assert_eq!((status, message(&answer)), (404, "page not found"), "{method} {path}");
        assert_eq!(answer["cause"], "unknown_route");
    }
}

/// A user may pass an image name like `library/nginx` where a container name is expected. Despite
/// the slash, the error must report an unknown object and not an unknown route.
#[tokio::test]
async fn names_with_slashes_are_unknown_names() {
    let server = Server::start("slashes");
    server.post("/swarm/init", json!({})).await;
    for (method, path, expected) in [
        ("GET", "/v1.51/containers/a/b/json?size=1", "No such container: a/b"),
        ("GET", "/containers/a/b/c/logs?stdout=1", "No such container: a/b/c"),
        ("POST", "/containers/library/nginx/exec", "No such container: library/nginx"),
        ("POST", "/containers/a/b/stop", "No such container: a/b"),
        ("DELETE", "/containers/a/b", "No such container: a/b"),
        ("GET", "/services/a/b", "service a/b not found"),
        ("GET", "/networks/a/b", "network a/b not found"),
        ("GET", "/volumes/a/b", "get a/b: no such volume"),
        ("GET", "/containers/a/b/nosuch", "page not found"),
        ("PUT", "/services/a/b", "page not found"),
    ] {
        let body = (method == "POST").then(|| json!({"Cmd": ["ls"]}));
        let (status, answer) = server.json(method, path, body).await;
        assert_eq!((status, message(&answer)), (404, expected), "{method} {path}");
    }
}

#[tokio::test]
async fn invalid_bodies_are_refused() {
    let server = Server::manager("bodies").await;
    let path = "/services/create";
    let send =
        |content: &'static str, body: Vec<u8>| http::send(&server.dir, "POST", path, content, body);
    for body in ["{", "[]", "\"x\"", "{\"Name\": 1}", "nul", "{}x"] {
        let answer = send("application/json", body.into()).await;
        assert_eq!(answer.status, 400, "{body}");
        assert!(answer.text().contains("invalid JSON: "), "{body}: {}", answer.text());
    }
    let answer = send("application/json", Vec::new()).await;
    // An empty body is parsed as `{}`, so the error is about a missing field.
    assert!(answer.status == 400 && answer.text().contains("ContainerSpec is missing"));
    let answer = send("text/plain", b"{}".to_vec()).await;
    assert_eq!(answer.status, 400);
    assert!(answer.text().contains("unsupported Content-Type header (text/plain)"));
    let answer = send("application/json", vec![b' '; (4 << 20) + 1]).await;
    assert_eq!(answer.status, 413);
    assert!(answer.text().contains("request body too large"));
    let deep = "[".repeat(100_000);
    let answer = send("application/json", format!("{{\"Name\":{deep}").into_bytes()).await;
    assert_eq!(answer.status, 400);
    assert_eq!(server.get("/services").await, (200, json!([])));
}

/// docker-py sends a lower-case key when it scales a service.
#[tokio::test]
async fn json_keys_are_case_insensitive() {
    let server = Server::manager("keys").await;
    server.post("/services/create", web("web")).await;
    let (_, service) = server.get("/services/web").await;
    let mut spec = service["Spec"].clone();
    spec["Mode"] = json!({"replicated": {"Replicas": 5}});
    let path = format!("/services/web/update?version={}", service["Version"]["Index"]);
    assert_eq!(server.post(&path, spec).await.0, 200);
    let (_, service) = server.get("/services/web").await;
    assert_eq!(service["Spec"]["Mode"], json!({"Replicated": {"Replicas": 5}}));
    let mut spec = web("b");
    spec["TaskTemplate"]["ContainerSpec"]["mounts"] = json!([{"Target": "/x"}]);
    assert_eq!(server.post("/services/create", spec).await.0, 400, "not ignored either");
    let (status, network) =
        server.post("/networks/create", json!({"name": "app", "driver": "overlay"})).await;
    assert_eq!(status, 201, "{network}");
    assert_eq!(server.get("/networks/app").await.0, 200);
}

/// Idle connections do not block a scraper for long.
#[tokio::test]
async fn metrics_are_served_despite_idle_clients() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let listener = mesh_server::metrics::listen(([127, 0, 0, 1], 0).into()).await.unwrap();
    let address = listener.local_addr().unwrap();
    let dir = std::env::temp_dir().join(format!("mesh-api-{}-scraped", std::process::id()));
    let fake = Arc::new(Fake::new(&dir));
    let serve = tokio::spawn(mesh_server::metrics::serve(listener, fake));
    let mut silent = Vec::new();
    for _ in 0..24 {
        silent.push(tokio::net::TcpStream::connect(address).await.unwrap());
    }
    let mut scraper = tokio::net::TcpStream::connect(address).await.unwrap();
    scraper.write_all(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    let read = scraper.read_to_string(&mut answer);
    tokio::time::timeout(Duration::from_secs(60), read).await.unwrap().unwrap();
    assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
    assert!(answer.contains("openmetrics-text") && answer.ends_with("# EOF\n"), "{answer}");
    serve.abort();
}
