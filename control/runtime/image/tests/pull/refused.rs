//! Tests misbehaving registries, and the errors that users see.

use std::{net::TcpListener, time::Instant};

use mesh_image::{Digest, Limits};
use serde_json::json;

use super::*;
use crate::{
    made::{push_for, zeros},
    server::Answer,
};

impl Node {
    /// Asserts that the pull fails with an error that contains `why`, and leaves nothing behind.
    async fn refused(&self, server: &Server, name: &str, why: &str) {
        let error = self.pull(server, name).await.unwrap_err().to_string();
        assert!(error.contains(why), "`{error}` does not say `{why}`");
        self.is_empty().await;
    }
}

#[tokio::test]
async fn an_unreachable_registry_is_reported() {
    let (mut server, node) = (Server::start(), Node::new());
    // Nothing listens on this port, because the listener is dropped at once.
    server.address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    node.refused(&server, "a", "cannot reach registry 127.0.0.1:").await;
    node.refused(&server, "a", "Connection refused").await;
}

/// A client that creates many services must not wait for the timeout each time.
#[tokio::test]
async fn resolving_fails_at_once_after_a_timeout() {
    let (server, node) = (Server::start(), Node::new());
    push(&server, "v1", &[Layer::large("a")]);
    let resolve = || async {
        let resolved = node.registry.resolve(&named(&server, "a:v1"), &node.credentials).await;
        resolved.map(drop).map_err(|error| error.to_string())
    };
    assert_eq!(resolve().await, Ok(()));
    server.answer(|_, _| Some(Answer::silence()));
    assert!(resolve().await.unwrap_err().contains("nothing came"));
    let start = Instant::now();
    let said = resolve().await.unwrap_err();
    assert!(said.contains("nothing came") && said.contains("not asked again for"), "{said}");
    assert!(start.elapsed() < SILENCE);
}

#[tokio::test]
async fn a_hanging_registry_times_out() {
    let (server, node) = (Server::start(), Node::new());
    let made = push(&server, "v1", &[Layer::large("a")]);
    let layer = format!("{}", made.layers[0]);
    server.answer(move |request, honest| {
        let is_layer = request.path.ends_with(&layer);
        let is_first = request.header("range").is_none();
        Some(if is_layer { honest.hang(if is_first { 1000 } else { 0 }) } else { honest })
    });
    node.refused(&server, "a:v1", "stopped in the middle: nothing came for 0.3 s").await;
    server.answer(|_, _| Some(Answer::silence()));
    let start = Instant::now();
    node.refused(&server, "a:v1", "nothing came for 0.3 s").await;
    assert!(start.elapsed() < 3 * SILENCE, "it asked again: {:?}", start.elapsed());
}

#[tokio::test]
async fn a_digest_mismatch_is_refused() {
    let (server, node) = (Server::start(), Node::new());
    let made = push(&server, "v1", &[Layer::of(&[("a", b"text")])]);
    let other = push(&server, "v2", &[Layer::of(&[("a", b"lies")])]);
    let lies = [
        (made.manifest, other.manifest, "does not match sha256:"),
        (made.config, other.config, "does not match sha256:"),
        (made.layers[0], other.layers[0], "does not match its digest"),
    ];
    for (asked, given, why) in lies {
        let given = server.content(given);
        server.answer(move |request, honest| {
            let lie = request.method == "GET" && request.path.ends_with(&asked.to_string());
            Some(if lie { honest.with_body(&given[..]) } else { honest })
        });
        node.refused(&server, "a:v1", why).await;
    }
    server.answer(|_, honest| Some(honest));
    node.pull(&server, "a:v1").await.unwrap();
}

/// The layer matches the manifest's digest, but not the configuration's diff id.
#[tokio::test]
async fn a_diff_id_mismatch_is_refused() {
    let (server, node) = (Server::start(), Node::new());
    let Layer { sent, .. } = Layer::of(&[("a", b"text")]);
    push(&server, "v1", &[Layer { archive: b"another".to_vec(), sent }]);
    node.refused(&server, "a:v1", "does not match the image's configuration").await;
    let (archive, sent) = (b"no archive".to_vec(), b"no archive".to_vec());
    push(&server, "v2", &[Layer { archive, sent }]);
    node.refused(&server, "a:v2", "cannot be used").await;
}

#[tokio::test]
async fn a_decompression_bomb_is_refused() {
    let server = Server::start();
    push(&server, "v1", &[zeros(8 << 20)]);
    let limits = Limits { bytes: 1 << 20, ratio: 10 };
    let node = Node::with_limits(limits);
    node.refused(&server, "a:v1", "it unpacks to more than 1048576 bytes").await;
}

#[tokio::test]
async fn the_image_is_for_other_machines() {
    let (server, node) = (Server::start(), Node::new());
    let layer = || [Layer::of(&[("a", b"")])];
    let odd = push_for(&server, "odd", &layer(), "s390x");
    let here = push(&server, "here", &layer());
    node.refused(&server, "a:odd", "only for linux/s390x").await;
    let entry = |manifest: Digest, architecture: &str| {
        json!({"mediaType": "application/vnd.oci.image.manifest.v1+json", "size": 1,
            "digest": manifest, "platform": {"os": "linux", "architecture": architecture}})
    };
    let list = |entries: &[serde_json::Value]| {
        server.add(json!({"schemaVersion": 2, "manifests": entries}).to_string())
    };
    server.tag("list", list(&[entry(odd.manifest, "s390x")]));
    node.refused(&server, "a:list", "only for linux/s390x").await;
    let architecture = Platform::of_this_machine().architecture;
    let both = list(&[entry(odd.manifest, "s390x"), entry(here.manifest, &architecture)]);
    server.tag("list", both);
    let image = node.pull(&server, "a:list").await.unwrap();
    assert_eq!(image.id, here.config);
    assert_eq!(image.repo_digests, [named(&server, "a").at(both)]);
}

#[tokio::test]
async fn there_is_no_such_image() {
    let (server, node) = (Server::start(), Node::new());
    node.refused(&server, "a:v1", "not found in registry").await;
    node.refused(&server, "a:v1", "no such thing").await;
    server.answer(|_, _| Some(Answer::new(429, "").with("retry-after", 7)));
    node.refused(&server, "a:v1", "wait 7 s").await;
}
