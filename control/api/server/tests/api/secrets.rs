//! Secrets and configs through the API.

use std::time::Duration;

use mesh_control::{
    command::{Command, TaskChange},
    model::UpdateState,
    store::Store,
};
use mesh_server::NodeApi;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{Server, message, web};

async fn filtered(server: &Server, kind: &str, filter: &str) -> usize {
    let path = format!("/{kind}?filters=%7B{}%7D", filter.replace('"', "%22"));
    let (status, found) = server.get(&path).await;
    assert_eq!(status, 200, "{found}");
    found.as_array().unwrap().len()
}

#[tokio::test]
async fn secrets_and_configs_are_created_shown_updated_and_removed() {
    let server = Server::manager("secrets").await;
    for kind in ["secrets", "configs"] {
        let singular = kind.trim_end_matches('s');
        let make = |name: &str, data: &str| json!({"Name": name, "Labels": {"tier": "db"}, "Data": data, "Templating": null});
        let create = format!("/{kind}/create");
        let (status, created) = server.post(&create, make("key", "aHVudGVyMg==")).await;
        assert_eq!((status, created["ID"].as_str().map(str::len)), (201, Some(25)), "{created}");
        let (status, answer) = server.post(&create, make("key", "eA==")).await;
        assert_eq!(status, 409);
        assert!(message(&answer).ends_with(&format!("{singular} key already exists")), "{answer}");
        for (body, expected) in [
            (make("-x", "eA=="), "invalid name, only 64"),
            (make("x", ""), "data must be larger than 0 and less than"),
            (make("x", &"A".repeat(1_400_000)), "data must be larger than 0 and less than"),
            (json!({"Name": "x", "Driver": {"Name": "a/b"}}), "invalid --driver a/b"),
            (json!({"Name": "x", "Data": "eA==", "Driver": {"Name": "a"}}), "invalid --driver a"),
            (json!({"Name": "x", "Driver": {"Name": "a", "Options": {"b": "c"}}}), "use labels"),
            (make("x", "?"), "Data must be in base64"),
            (json!({"Name": "x", "Data": "eA==", "Templating": {"Name": "jinja"}}), "use golang"),
        ] {
            let (status, answer) = server.post(&create, body).await;
            assert!(status == 400 && message(&answer).contains(expected), "{status} {answer}");
        }

        let path = format!("/{kind}/key");
        let (status, inspected) = server.get(&path).await;
        assert_eq!((status, &inspected["ID"]), (200, &created["ID"]));
        let data = if singular == "config" { json!("aHVudGVyMg==") } else { Value::Null };
        assert_eq!(inspected["Spec"]["Data"], data);
        for (filter, count) in [
            (r#""name":["ke"]"#, 1),
            (r#""name":["ey"]"#, 0),
            (r#""label":["tier=db"]"#, 1),
            (r#""label":["tier=web"]"#, 0),
        ] {
            assert_eq!(filtered(&server, kind, filter).await, count, "{filter}");
        }

        let index = &inspected["Version"]["Index"];
        let update = format!("{path}/update?version={index}");
        let (status, answer) = server.post(&update, make("key", "eA==")).await;
        let expected = "only updates to Labels are allowed";
        assert!(status == 400 && message(&answer).ends_with(expected), "{answer}");
        assert_eq!(answer["cause"], "immutable");
        let mut same = make("key", "aHVudGVyMg==");
        same["Labels"] = json!({"tier": "web"});
        assert_eq!(server.post(&update, same.clone()).await.0, 200);
        assert_eq!(server.post(&update, same).await.0, 500, "out of sequence");
        assert_eq!(filtered(&server, kind, r#""label":["tier=web"]"#).await, 1);

        assert_eq!(server.json("DELETE", &path, None).await.0, 204);
        let (status, answer) = server.get(&path).await;
        assert_eq!((status, message(&answer)), (404, &*format!("{singular} key not found")));
    }
}

#[tokio::test]
async fn an_update_cannot_change_templating() {
    let server = Server::manager("templating").await;
    let golang = json!({"Name": "golang"});
    for (name, own, other) in [("plain", &Value::Null, &golang), ("made", &golang, &Value::Null)] {
        let spec = |templating| json!({"Name": name, "Data": "eA==", "Templating": templating});
        assert_eq!(server.post("/secrets/create", spec(own)).await.0, 201);
        for (body, status) in [(spec(other), 400), (spec(own), 200), (json!({"Name": name}), 200)] {
            let (_, inspected) = server.get(&format!("/secrets/{name}")).await;
            let update =
                format!("/secrets/{name}/update?version={}", inspected["Version"]["Index"]);
            assert_eq!(server.post(&update, body.clone()).await.0, status, "{body}");
        }
    }
}

#[tokio::test]
async fn services_refer_to_secrets() {
    let server = Server::manager("references").await;
    let data = json!({"Name": "key", "Data": "aHVudGVyMg=="});
    let (_, created) = server.post("/secrets/create", data).await;
    let mut spec = web("web");
    let file = json!({"Name": "key", "UID": "0", "GID": "0", "Mode": 292});
    let references = json!([{"File": file, "SecretID": created["ID"], "SecretName": "key"}]);
    let container = &mut spec["TaskTemplate"]["ContainerSpec"];
    (container["Labels"], container["Image"]) = (json!({}), json!("nginx"));
    container["Secrets"] = references.clone();
    let mut twice = spec.clone();
    twice["TaskTemplate"]["ContainerSpec"]["Secrets"] = json!([references[0], references[0]]);
    let (status, answer) = server.post("/services/create", twice).await;
    assert!(status == 400 && message(&answer).contains("conflicting target"), "{answer}");
    let (status, response) = server.post("/services/create", spec).await;
    assert_eq!(status, 201, "{response}");
    let (_, service) = server.get("/services/web").await;
    assert_eq!(service["Spec"]["TaskTemplate"]["ContainerSpec"]["Secrets"], references);
    let (status, answer) = server.json("DELETE", "/secrets/key", None).await;
    let expected = "secret 'key' is in use by the following service: web";
    assert!(status == 400 && message(&answer).ends_with(expected), "{status} {answer}");
    assert_eq!(server.json("DELETE", "/services/web", None).await.0, 200);
    assert_eq!(server.json("DELETE", "/secrets/key", None).await.0, 204);
}

/// With `service update --secret-rm … && secret rm …`, the removal arrives just before the update
/// completes. It must wait for the update, and then succeed.
#[tokio::test]
async fn a_replaced_secret_is_removed_when_the_update_completes() {
    let server = Server::manager("rotation").await;
    let data = json!({"Name": "key", "Data": "aHVudGVyMg=="});
    let (_, created) = server.post("/secrets/create", data).await;
    let mut spec = web("web");
    let file = json!({"Name": "key", "UID": "0", "GID": "0", "Mode": 292});
    let container = &mut spec["TaskTemplate"]["ContainerSpec"];
    (container["Labels"], container["Image"]) = (json!({}), json!("nginx"));
    container["Secrets"] = json!([{"File": file, "SecretID": created["ID"], "SecretName": "key"}]);
    assert_eq!(server.post("/services/create", spec.clone()).await.0, 201);
    let update = async |spec: &Value| {
        let (_, service) = server.get("/services/web").await;
        let path = format!("/services/web/update?version={}", service["Version"]["Index"]);
        assert_eq!(server.post(&path, spec.clone()).await.0, 200);
        service["ID"].as_str().unwrap().parse().unwrap()
    };
    let end = async |service, state| {
        let mut spec_version = None;
        let mut reader = |store: &Store| spec_version = Some(store.services[&service].spec_version);
        server.fake.read(&mut reader).unwrap();
        let (spec_version, message) = (spec_version.unwrap(), String::new());
        let change = TaskChange::Update { service, spec_version, state, message };
        server.fake.propose(Command::ChangeTasks(vec![change])).await.unwrap();
    };

    let mut without = spec.clone();
    without["TaskTemplate"]["ContainerSpec"]["Secrets"] = json!([]);
    let service = update(&without).await;
    let removed = server.json("DELETE", "/secrets/key", None);
    tokio::pin!(removed);
    let early = timeout(Duration::from_millis(100), &mut removed).await;
    assert!(early.is_err(), "the removal must wait for the update: {early:?}");
    // Pause the update. It may never resume, so the secret's removal must stop waiting and fail.
    end(service, UpdateState::Paused).await;
    let (status, answer) = removed.await;
    let expected = "in use by the previous version of service web";
    assert!(status == 400 && message(&answer).contains(expected), "{status} {answer}");

    without["TaskTemplate"]["ForceUpdate"] = json!(1);
    update(&spec).await;
    update(&without).await;
    let removed = server.json("DELETE", "/secrets/key", None);
    tokio::pin!(removed);
    let early = timeout(Duration::from_millis(100), &mut removed).await;
    assert!(early.is_err(), "the removal must wait for the update: {early:?}");
    end(service, UpdateState::Completed).await;
    assert_eq!(removed.await.0, 204);
}
