//! Tests registries that limit their clients' rate, or fail for a while.

use std::sync::{
    Mutex,
    atomic::{AtomicBool, Ordering},
};

use super::*;
use crate::server::Answer;

#[tokio::test]
async fn every_request_of_a_pull_is_retried() {
    let server = Server::start();
    push(&server, "v1", &[Layer::large("a")]);
    for status in [408, 429, 500, 503] {
        let seen = Mutex::new(Vec::new());
        server.answer(move |request, honest| {
            let mut seen = seen.lock().unwrap();
            let is_first = !seen.contains(request);
            seen.push(request.clone());
            Some(if is_first { Answer::new(status, "") } else { honest })
        });
        Node::new().pull(&server, "a:v1").await.unwrap();
    }
}

#[tokio::test]
async fn retry_after_is_waited_for_and_shown() {
    let date = |second: u8| format!("Sun, 06 Nov 1994 08:49:{second} GMT");
    let wait_for = async |busy: Answer, why: &str| {
        let (server, node) = (Server::start(), Node::new());
        push(&server, "v1", &[Layer::of(&[("a", b"")])]);
        let was_asked = AtomicBool::new(false);
        server.answer(move |_, honest| {
            Some(if was_asked.swap(true, Ordering::Relaxed) { honest } else { busy.clone() })
        });
        let mut progress = node.progress.subscribe();
        let shown = async {
            let progress = progress.wait_for(|progress| progress.retry.is_some()).await.unwrap();
            progress.retry.as_ref().unwrap().to_string()
        };
        let start = Instant::now();
        let (pulled, shown) =
            tokio::join!(node.pull(&server, "a:v1"), tokio::time::timeout(DEADLINE, shown));
        pulled.unwrap();
        assert!(start.elapsed() >= Duration::from_secs(1));
        let expected = format!("Retrying in 1 s (1 of 3): registry {} {why}", server.address);
        assert_eq!(shown.unwrap(), expected);
        assert_eq!(node.progress.borrow().retry, None);
    };
    let by_date = Answer::new(503, "").with("date", date(36)).with("retry-after", date(37));
    tokio::join!(
        wait_for(Answer::new(429, "").with("retry-after", 1), "answered 429 Too Many Requests"),
        wait_for(by_date, "answered 503 Service Unavailable"),
    );
}

/// Makes a pull of `a:v1` fail at its second layer, once the first one is stored.
async fn fail_half_way(server: &Server, node: &Node) -> made::TestImage {
    let made = push(server, "v1", &[Layer::large("first"), Layer::large("second")]);
    let (first, second) = (made.diff_ids[0].to_string(), made.layers[1].to_string());
    let state = node.directory.path().join("state.json");
    server.answer(move |request, honest| {
        if !request.path.ends_with(&second) {
            return Some(honest);
        }
        let has_first = fs::read_to_string(&state).unwrap_or_default().contains(&first);
        Some(Answer::new(429, "").with("retry-after", if has_first { 3600 } else { 1 }))
    });
    let error = node.pull(server, "a:v1").await.unwrap_err().to_string();
    assert!(error.starts_with("toomanyrequests"), "{error}");
    // The manifest and the configuration are removed.
    until(|| (node.count("l"), node.count("blobs"), node.count("tmp")) == (1, 1, 0)).await;
    made
}

fn keeping_free(free_percent: u8) -> Node {
    let (directory, keep) = (tempfile::tempdir().unwrap(), Keep { unused: None, free_percent });
    let store = Store::with_rules(directory.path(), Limits::default(), keep).unwrap();
    Node::with_store(directory, store)
}

#[tokio::test]
async fn finished_layers_are_kept_for_the_next_pull() {
    let (server, node) = (Server::start(), keeping_free(0));
    let made = fail_half_way(&server, &node).await;
    node.store.collect().await.unwrap();
    server.answer(|_, honest| Some(honest));
    let asked = server.request_count(made.layers[0]);
    let image = node.pull(&server, "a:v1").await.unwrap();
    assert_eq!(server.request_count(made.layers[0]), asked);
    assert!(image.layers[0].join("first").exists());
    node.store.remove(&image.id.to_string(), true).await.unwrap();
    node.is_empty().await;
}

#[tokio::test]
async fn low_space_removes_the_layers_of_a_failed_pull() {
    let (server, node) = (Server::start(), keeping_free(100));
    fail_half_way(&server, &node).await;
    node.store.collect().await.unwrap();
    node.is_empty().await;
}

#[tokio::test]
async fn a_push_states_its_lengths_and_is_retried() {
    let (server, node) = (Server::start(), Node::new());
    push(&server, "v1", &[Layer::of(&[("a", b"text")])]);
    node.pull(&server, "a:v1").await.unwrap();
    let seen = Mutex::new(Vec::new());
    server.accept_pushes(move |request| {
        let mut seen = seen.lock().unwrap();
        let is_first = !seen.contains(&request.path);
        seen.push(request.path.clone());
        is_first.then(|| Answer::new(503, ""))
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
    push(&server, "v1", &[Layer::of(&[("a", b"text")])]);
    node.pull(&server, "a:v1").await.unwrap();
    let has_stalled = AtomicBool::new(false);
    server.accept_pushes(move |request| {
        let stalls = request.method == "PUT" && !has_stalled.swap(true, Ordering::Relaxed);
        stalls.then(Answer::silence)
    });
    let name = named(&server, "a:v1");
    node.store.push(&node.registry, &name, &node.credentials, &node.progress).await.unwrap();
}
