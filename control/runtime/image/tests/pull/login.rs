//! Tests authentication, and which servers receive credentials.

use std::sync::atomic::{AtomicUsize, Ordering};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use mesh_image::Digest;

use super::*;
use crate::mock_registry::{Request, Response};

const USER: &str = "Aladdin";
const PASSWORD: &str = "open sesame";

fn password(password: &str) -> Credentials {
    Credentials::Password { user: USER.to_owned(), password: password.to_owned() }
}

fn has_valid_password(request: &Request) -> bool {
    let expected = BASE64_STANDARD.encode(format!("{USER}:{PASSWORD}"));
    request.header("authorization") == Some(&format!("Basic {expected}"))
}

fn unauthorized(challenge: &str) -> Response {
    let body = r#"{"errors":[{"code":"UNAUTHORIZED","message":"who are you?"}]}"#;
    Response::new(401, body).with_header("www-authenticate", challenge)
}

#[tokio::test]
async fn a_password_is_sent_with_each_request() {
    let (server, mut node) = (Server::start(), Node::new());
    push(&server, "v1", &[Layer::with_files(&[("a", b"")])]);
    server.set_hook(|request, normal| {
        Some(if has_valid_password(request) { normal } else { unauthorized("Basic realm=\"a\"") })
    });
    for wrong in [Credentials::Anonymous, password("open barley")] {
        node.credentials = wrong;
        let error = node.pull(&server, "a:v1").await.unwrap_err().to_string();
        assert!(error.contains("pull access denied for 127.0.0.1:"), "{error}");
        assert!(error.contains("who are you?"), "{error}");
    }
    node.credentials = password(PASSWORD);
    node.pull(&server, "a:v1").await.unwrap();
}

/// Tokens expire within minutes, so a long pull needs several. Here the layer requires a newer
/// token than the manifest.
#[tokio::test]
async fn tokens_are_fetched_and_renewed() {
    let (server, mut node) = (Server::start(), Node::new());
    let layer = push(&server, "v1", &[Layer::with_files(&[("a", b"")])]).layers[0];
    let challenge = format!("Bearer realm=\"http://{}/token\",service=\"test\"", server.address);
    let issued = AtomicUsize::new(0);
    server.set_hook(move |request, normal| {
        let wanted = "service=test&scope=repository%3Ab%2Fa%3Apull";
        let is_layer = request.path.ends_with(&layer.to_string());
        let token = request.header("authorization").and_then(|text| text.strip_prefix("Bearer "));
        Some(match request.path.strip_prefix("/token") {
            Some(query) if query == format!("?{wanted}") && has_valid_password(request) => {
                let token = issued.fetch_add(1, Ordering::Relaxed);
                Response::new(200, format!("{{\"token\":\"{token}\"}}"))
            }
            Some("") if request.body.ends_with(&format!("&refresh_token=kept&{wanted}")) => {
                Response::new(200, "{\"access_token\":\"9\"}")
            }
            Some(_) => unauthorized(""),
            None if token.is_some_and(|token| token != "0" || !is_layer) => normal,
            None => unauthorized(&challenge),
        })
    });
    for wrong in [Credentials::Anonymous, password("open barley")] {
        node.credentials = wrong;
        let error = node.pull(&server, "b/a:v1").await.unwrap_err().to_string();
        assert!(error.contains("pull access denied"), "{error}");
    }
    node.credentials = password(PASSWORD);
    node.pull(&server, "b/a:v1").await.unwrap();
    assert_eq!(server.request_count(layer), 2);

    let mut node = Node::new();
    node.credentials = Credentials::IdentityToken("kept".to_owned());
    node.pull(&server, "b/a:v1").await.unwrap();
    let mut node = Node::new();
    node.credentials = Credentials::RegistryToken("9".to_owned());
    node.pull(&server, "b/a:v1").await.unwrap();
}

/// A registry redirects a layer's download to third-party storage. That server must get no
/// credentials, even if it asks for them with a 401.
#[tokio::test]
async fn redirect_targets_receive_no_credentials() {
    let (server, storage, mut node) = (Server::start(), Server::start(), Node::new());
    let pushed = push(&server, "v1", &[Layer::with_files(&[("a", b"")])]);
    let layer: Digest = storage.add(server.content(pushed.layers[0]));
    let to = format!("http://{}/elsewhere/{layer}", storage.address);
    server.set_hook(move |request, normal| {
        let is_layer = request.path.ends_with(&layer.to_string());
        Some(match has_valid_password(request) {
            false => unauthorized("Basic realm=\"a\""),
            true if is_layer => Response::new(307, "").with_header("location", &to),
            true => normal,
        })
    });
    node.credentials = password(PASSWORD);
    node.pull(&server, "a:v1").await.unwrap();
    assert_eq!(storage.requests().len(), 1);
    let name = named(&server, "a:v1").to_string();
    node.store.remove(&name, true).await.unwrap();

    let realm = format!("Bearer realm=\"http://{}/token\"", storage.address);
    storage.set_hook(move |_, _| Some(unauthorized(&realm)));
    let error = node.pull(&server, "a:v1").await.unwrap_err().to_string();
    assert!(error.contains("pull access denied"), "{error}");
    let requests = storage.requests();
    assert!(
        requests.len() > 1 && requests.iter().all(|request| request.path.starts_with("/elsewhere"))
    );
    assert!(requests.iter().all(|request| request.header("authorization").is_none()));
}
