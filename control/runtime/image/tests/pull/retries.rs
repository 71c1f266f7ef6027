//! Tests registries that limit their clients' rate, or fail for a while.

use std::sync::{
    Mutex,
    atomic::{AtomicBool, Ordering},
};

use super::*;
use crate::mock_registry::Response;

#[tokio::test]
async fn every_request_of_a_pull_is_retried() {
    let server = Server::start();
    push(&server, "v1", &[Layer::large("a")]);
    for status in [408, 429, 500, 503] {
        let seen = Mutex::new(Vec::new());
        server.set_hook(move |request, normal| {
            let mut seen = seen.lock().unwrap();
            let is_first = !seen.contains(request);
            seen.push(request.clone());
            Some(if is_first { Response::new(status, "") } else { normal })
        });
        Node::new().pull(&server, "a:v1").await.unwrap();
    }
}

#[tokio::test]
async fn retry_after_is_waited_for_and_shown() {
    let date = |second: u8| format!("Sun, 06 Nov 1994 08:49:{second} GMT");
    let wait_for = async |busy: Response, reason: &str| {
        let (server, node) = (Server::start(), Node::new());
        push(&server, "v1", &[Layer::with_files(&[("a", b"")])]);
        let has_received = AtomicBool::new(false);
        server.set_hook(move |_, normal| {
            Some(if has_received.swap(true, Ordering::Relaxed) { normal } else { busy.clone() })
        });
        let mut progress = node.progress.subscribe();
        let reported = async {
            let progress = progress.wait_for(|progress| progress.retry.is_some()).await.unwrap();
            progress.retry.as_ref().unwrap().to_string()
        };
        let start = Instant::now();
        let (pulled, reported) =
            tokio::join!(node.pull(&server, "a:v1"), tokio::time::timeout(DEADLINE, reported));
        pulled.unwrap();
        assert!(start.elapsed() >= Duration::from_secs(1));
        let expected = format!("Retrying in 1 s (1 of 3): registry {} {reason}", server.address);
        assert_eq!(reported.unwrap(), expected);
        assert_eq!(node.progress.borrow().retry, None);
    };
    let by_date =
        Response::new(503, "").with_header("date", date(36)).with_header("retry-after", date(37));
    tokio::join!(
        wait_for(
            Response::new(429, "").with_header("retry-after", 1),
            "answered 429 Too Many Requests"
        ),
        wait_for(by_date, "answered 503 Service Unavailable"),
    );
}

/// Makes a pull of `a:v1` fail at its second layer, once the first one is stored.
async fn fail_half_way(server: &Server, node: &Node) -> fixtures::TestImage {
    let pushed = push(server, "v1", &[Layer::large("first"), Layer::large("second")]);
    let (first, second) = (pushed.diff_ids[0].to_string(), pushed.layers[1].to_string());
    let state = node.directory.path().join("state.json");
    server.set_hook(move |request, normal| {
        if !request.path.ends_with(&second) {
            return Some(normal);
        }
        let has_first = fs::read_to_string(&state).unwrap_or_default().contains(&first);
        Some(Response::new(429, "").with_header("retry-after", if has_first { 3600 } else { 1 }))
    });
    let error = node.pull(server, "a:v1").await.unwrap_err().to_string();
    assert!(error.starts_with("toomanyrequests"), "{error}");
    // Wait until the failed pull's manifest and configuration are removed, and only the first layer
    // is left.
    until(|| (node.count("l"), node.count("blobs"), node.count("tmp")) == (1, 1, 0)).await;
    pushed
}

fn node_with_free_percent(free_percent: u8) -> Node {
    let (directory, retention) =
        (tempfile::tempdir().unwrap(), Retention { unused: None, free_percent });
    let store = Store::with_rules(directory.path(), Limits::default(), retention).unwrap();
    Node::with_store(directory, store)
}

#[tokio::test]
async fn finished_layers_are_reused_by_the_next_pull() {
    let (server, node) = (Server::start(), node_with_free_percent(0));
    let pushed = fail_half_way(&server, &node).await;
    node.store.collect().await.unwrap();
    server.set_hook(|_, normal| Some(normal));
    let requests = server.request_count(pushed.layers[0]);
    let image = node.pull(&server, "a:v1").await.unwrap();
    assert_eq!(server.request_count(pushed.layers[0]), requests);
    assert!(image.layers[0].join("first").exists());
    node.store.remove(&image.id.to_string(), true).await.unwrap();
    node.assert_empty().await;
}

#[tokio::test]
async fn low_space_removes_the_layers_of_a_failed_pull() {
    let (server, node) = (Server::start(), node_with_free_percent(100));
    fail_half_way(&server, &node).await;
    node.store.collect().await.unwrap();
    node.assert_empty().await;
}

#[tokio::test]
async fn a_push_states_its_lengths_and_is_retried() {
    let (server, node) = (Server::start(), Node::new());
    push(&server, "v1", &[Layer::with_files(&[("a", b"text")])]);
    node.pull(&server, "a:v1").await.unwrap();
    let seen = Mutex::new(Vec::new());
    server.accept_pushes(move |request| {
        let mut seen = seen.lock().unwrap();
        let is_first = !seen.contains(&request.path);
        seen.push(request.path.clone());
        is_first.then(|| Response::new(503, ""))
    });
    let name = named(&server, "a:v1");
    node.store.push(&node.registry, &name, &node.credentials, &node.progress).await.unwrap();
    let puts = server.requests().into_iter().filter(|request| request.method == "PUT");
    assert_eq!(
        puts.count(),
        6,
        "the layer, the configuration and the manifest are each sent twice"
    );
}

#[tokio::test]
async fn an_upload_that_fails_late_is_retried() {
    let (server, node) = (Server::start(), Node::new());
    push(&server, "v1", &[Layer::with_files(&[("a", b"text")])]);
    node.pull(&server, "a:v1").await.unwrap();
    let has_stalled = AtomicBool::new(false);
    server.accept_pushes(move |request| {
        let stalls = request.method == "PUT" && !has_stalled.swap(true, Ordering::Relaxed);
        stalls.then(Response::silence)
    });
    let name = named(&server, "a:v1");
    node.store.push(&node.registry, &name, &node.credentials, &node.progress).await.unwrap();
}
