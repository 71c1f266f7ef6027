//! Tests misbehaving registries, and the errors that users see.

use std::net::TcpListener;

use mesh_image::{Digest, Limits};
use serde_json::json;

use super::*;
use crate::{
    fixtures::{push_for, zeros},
    mock_registry::Response,
};

impl Node {
    /// Asserts that the pull fails with an error that contains `expected`, and leaves nothing
    /// behind.
    async fn assert_pull_fails(&self, server: &Server, name: &str, expected: &str) {
        let error = self.pull(server, name).await.unwrap_err().to_string();
        assert!(error.contains(expected), "`{error}` does not contain `{expected}`");
        self.assert_empty().await;
    }
}

#[tokio::test]
async fn an_unreachable_registry_is_reported() {
    let (mut server, node) = (Server::start(), Node::new());
    // Nothing listens on this port, because the listener is dropped at once.
    server.address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    node.assert_pull_fails(&server, "a", "cannot reach registry 127.0.0.1:").await;
    node.assert_pull_fails(&server, "a", "Connection refused").await;
}

/// After a registry has timed out, the next attempt must fail at once. Otherwise a client that
/// creates many services would wait for the timeout each time.
#[tokio::test]
async fn resolving_fails_at_once_after_a_timeout() {
    let (server, node) = (Server::start(), Node::new());
    push(&server, "v1", &[Layer::large("a")]);
    let resolve = || async {
        let resolved = node.registry.resolve(&named(&server, "a:v1"), &node.credentials).await;
        resolved.map(drop).map_err(|error| error.to_string())
    };
    assert_eq!(resolve().await, Ok(()));
    server.set_hook(|_, _| Some(Response::silence()));
    assert!(resolve().await.unwrap_err().contains("no data for"));
    let asked = server.requests().len();
    let message = resolve().await.unwrap_err();
    assert!(
        message.contains("no data for") && message.contains("not tried again for"),
        "{message}"
    );
    assert_eq!(server.requests().len(), asked);
}

#[tokio::test]
async fn a_hanging_registry_times_out() {
    let (server, node) = (Server::start(), Node::new());
    let pushed = push(&server, "v1", &[Layer::large("a")]);
    let layer = format!("{}", pushed.layers[0]);
    server.set_hook(move |request, normal| {
        let is_layer = request.path.ends_with(&layer);
        let is_first = request.header("range").is_none();
        Some(if is_layer { normal.hang(if is_first { 1000 } else { 0 }) } else { normal })
    });
    node.assert_pull_fails(&server, "a:v1", "stopped responding: no data for 0.3 s").await;
    server.set_hook(|_, _| Some(Response::silence()));
    let asked = server.requests().len();
    node.assert_pull_fails(&server, "a:v1", "no data for 0.3 s").await;
    assert!(server.requests().len() <= asked + 2, "the client retried");
}

#[tokio::test]
async fn a_digest_mismatch_is_refused() {
    let (server, node) = (Server::start(), Node::new());
    let pushed = push(&server, "v1", &[Layer::with_files(&[("a", b"text")])]);
    let other = push(&server, "v2", &[Layer::with_files(&[("a", b"lies")])]);
    let mismatches = [
        (pushed.manifest, other.manifest, "does not match sha256:"),
        (pushed.config, other.config, "does not match sha256:"),
        (pushed.layers[0], other.layers[0], "does not match its digest"),
    ];
    for (requested, served, expected) in mismatches {
        let served = server.content(served);
        server.set_hook(move |request, normal| {
            let is_swapped =
                request.method == "GET" && request.path.ends_with(&requested.to_string());
            Some(if is_swapped { normal.with_body(&served[..]) } else { normal })
        });
        node.assert_pull_fails(&server, "a:v1", expected).await;
    }
    server.set_hook(|_, normal| Some(normal));
    node.pull(&server, "a:v1").await.unwrap();
}

/// The compressed layer matches the manifest's digest, but its content does not match the diff id
/// in the image's configuration. The pull must fail.
#[tokio::test]
async fn a_diff_id_mismatch_is_refused() {
    let (server, node) = (Server::start(), Node::new());
    let Layer { compressed, .. } = Layer::with_files(&[("a", b"text")]);
    push(&server, "v1", &[Layer { archive: b"another".to_vec(), compressed }]);
    node.assert_pull_fails(&server, "a:v1", "does not match the image's configuration").await;
    let (archive, compressed) = (b"no archive".to_vec(), b"no archive".to_vec());
    push(&server, "v2", &[Layer { archive, compressed }]);
    node.assert_pull_fails(&server, "a:v2", "cannot be used").await;
}

#[tokio::test]
async fn a_decompression_bomb_is_refused() {
    let server = Server::start();
    push(&server, "v1", &[zeros(8 << 20)]);
    let limits = Limits { bytes: 1 << 20, ratio: 10 };
    let node = Node::with_limits(limits);
    node.assert_pull_fails(&server, "a:v1", "it unpacks to more than 1048576 bytes").await;
}

#[tokio::test]
async fn an_image_for_another_platform_is_refused() {
    let (server, node) = (Server::start(), Node::new());
    let layer = || [Layer::with_files(&[("a", b"")])];
    let odd = push_for(&server, "odd", &layer(), "s390x");
    let native = push(&server, "here", &layer());
    node.assert_pull_fails(&server, "a:odd", "only for linux/s390x").await;
    let entry = |manifest: Digest, architecture: &str| {
        json!({"mediaType": "application/vnd.oci.image.manifest.v1+json", "size": 1,
            "digest": manifest, "platform": {"os": "linux", "architecture": architecture}})
    };
    let list = |entries: &[serde_json::Value]| {
        server.add(json!({"schemaVersion": 2, "manifests": entries}).to_string())
    };
    server.tag("list", list(&[entry(odd.manifest, "s390x")]));
    node.assert_pull_fails(&server, "a:list", "only for linux/s390x").await;
    let architecture = Platform::of_this_machine().architecture;
    let both = list(&[entry(odd.manifest, "s390x"), entry(native.manifest, &architecture)]);
    server.tag("list", both);
    let image = node.pull(&server, "a:list").await.unwrap();
    assert_eq!(image.id, native.config);
    assert_eq!(image.repo_digests, [named(&server, "a").at(both)]);
}

#[tokio::test]
async fn a_missing_image_is_reported() {
    let (server, node) = (Server::start(), Node::new());
    node.assert_pull_fails(&server, "a:v1", "not found in registry").await;
    node.assert_pull_fails(&server, "a:v1", "no such thing").await;
    server.set_hook(|_, _| Some(Response::new(429, "").with_header("retry-after", 7)));
    node.assert_pull_fails(&server, "a:v1", "wait 7 s").await;
}
