//! The header `X-Registry-Auth`, and the login that a service stores.

use base64::{Engine as _, prelude::BASE64_URL_SAFE};
use hyper::Request;
use mesh_server::NodeApi as _;
use serde_json::{Value, json};

use crate::{Server, http};

const IMAGE: &str = "127.0.0.1:1/web";

async fn post(server: &Server, path: &str, header: &str) -> http::Answer {
    let spec = json!({"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": IMAGE}}});
    let request = Request::post(path).header("content-type", "application/json");
    let request = request.header("x-registry-auth", header);

    http::send_built(&server.dir, request, spec.to_string().into_bytes()).await
}

async fn update(server: &Server, query: &str, header: &str) -> http::Answer {
    let (_, service) = server.get("/services/web").await;
    let path = format!("/services/web/update?version={}{query}", service["Version"]["Index"]);

    post(server, &path, header).await
}

fn stored(server: &Server) -> Option<Value> {
    let mut login = None;
    let mut find = |store: &mesh_control::store::Store| {
        login = store.services.named("web").unwrap().spec.task.container.registry_auth.clone();
    };
    server.fake.read(&mut find).unwrap();

    Some(serde_json::from_slice(&BASE64_URL_SAFE.decode(login?.0).unwrap()).unwrap())
}

#[tokio::test]
async fn a_service_loses_its_login_only_on_request() {
    let server = Server::manager("stored-login").await;
    let sent = BASE64_URL_SAFE.encode(r#"{"Username": "me", "Password": "word", "auth": null}"#);
    let login = Some(json!({"username": "me", "password": "word"}));

    assert_eq!(post(&server, "/services/create", &sent).await.status, 201);
    assert_eq!(stored(&server), login, "older nodes read only this spelling");

    for empty in ["", "{}", r#"{"username": "me"}"#, r#"{"serveraddress": "127.0.0.1:1"}"#] {
        let answer = update(&server, "", &BASE64_URL_SAFE.encode(empty)).await.text();
        assert_eq!(stored(&server), login, "{empty}");
        assert!(answer.contains("keeps its stored one"), "{answer}");
    }

    assert_eq!(update(&server, "", "damaged").await.status, 400);
    assert_eq!(stored(&server), login);

    assert_eq!(update(&server, "&registryAuthFrom=none", "").await.status, 200);
    assert_eq!(stored(&server), None);
}

#[tokio::test]
async fn a_corrected_typo_in_the_registry_gets_the_login_back() {
    let server = Server::manager("mistyped-registry").await;
    let login = json!({"username": "me", "password": "word"});
    let sent = BASE64_URL_SAFE.encode(login.to_string());
    assert_eq!(post(&server, "/services/create", &sent).await.status, 201);

    for (image, expected) in [("127.0.0.1:2/web", None), (IMAGE, Some(login))] {
        let (_, service) = server.get("/services/web").await;
        let path = format!("/services/web/update?version={}", service["Version"]["Index"]);
        let request = Request::post(path).header("content-type", "application/json");
        let spec = json!({"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": image}}});

        let answer = http::send_built(&server.dir, request, spec.to_string().into_bytes()).await;
        assert_eq!((answer.status, stored(&server)), (200, expected), "{image}");
    }
}

#[tokio::test]
async fn a_damaged_login_is_refused() {
    let server = Server::manager("damaged-login").await;

    for path in [
        format!("/images/create?fromImage={IMAGE}&tag=1"),
        format!("/images/{IMAGE}/push?tag=1"),
        "/services/create".to_owned(),
    ] {
        let answer = post(&server, &path, "damaged").await;
        assert_eq!(answer.status, 400, "{path}");
        assert!(answer.text().contains("X-Registry-Auth"), "{path}: {}", answer.text());
    }
}
