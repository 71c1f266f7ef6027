//! Creating, updating and removing services.

use std::time::Duration;

use serde_json::json;

use super::{Server, message, web};

#[tokio::test]
async fn a_service_is_created_updated_and_removed() {
    let server = Server::manager("life").await;
    let (status, created) = server.post("/v1.50/services/create", web("web")).await;
    assert_eq!(status, 201, "{created}");
    let id = created["ID"].as_str().unwrap().to_owned();
    assert_eq!(id.len(), 25);

    let (status, answer) = server.post("/services/create", web("web")).await;
    assert_eq!(status, 409);
    let expected = "name conflicts with an existing object: service web already exists";
    assert!(message(&answer).ends_with(expected));

    let (_, service) = server.get("/services/web?insertDefaults=false").await;
    let mut echoed = web("web");
    echoed["Mode"]["Replicated"]["Replicas"] = json!(1);
    echoed["TaskTemplate"]["Runtime"] = json!("container");
    echoed["TaskTemplate"]["ContainerSpec"]["Isolation"] = json!("default");
    assert_eq!(service["Spec"], echoed);
    assert_eq!(service["Endpoint"], json!({"Spec": {}}));
    let (_, full) = server.get(&format!("/services/{}?insertDefaults=true", &id[..8])).await;
    assert_eq!(full["Spec"]["TaskTemplate"]["RestartPolicy"]["Condition"], "any");

    let version = service["Version"]["Index"].as_u64().unwrap();
    let mut spec = echoed.clone();
    spec["Mode"]["Replicated"]["Replicas"] = json!(3);
    let update = |version: String| format!("/services/{id}/update?version={version}");
    let (status, answer) = server.post(&update(String::new()), spec.clone()).await;
    assert_eq!(status, 400);
    assert!(message(&answer).starts_with("invalid service version ''"));
    let (status, answer) = server.post(&update("1".into()), spec.clone()).await;
    assert_eq!(status, 500);
    assert_eq!(message(&answer), "rpc error: code = Unknown desc = update out of sequence");
    assert_eq!(answer["cause"], "out_of_sequence");
    assert_eq!(server.post(&update(version.to_string()), spec).await.0, 200);

    let up = || async {
        let (_, list) = server.get("/services?status=true").await;
        list[0]["ServiceStatus"].clone()
    };
    let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
    while up().await != json!({"RunningTasks": 3, "DesiredTasks": 3, "CompletedTasks": 0}) {
        assert!(tokio::time::Instant::now() < deadline, "{}", up().await);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    let (_, service) = server.get("/services/web").await;
    let index = &service["Version"]["Index"];
    for (key, value) in [("Name", json!("other")), ("Mode", json!({"Global": {}}))] {
        let mut spec = service["Spec"].clone();
        spec[key] = value;
        let path = format!("/services/{id}/update?version={index}&rollback=none");
        let (status, answer) = server.post(&path, spec).await;
        assert!(status == 501 && message(&answer).contains("Unimplemented"), "{key}: {answer}");
    }
    assert_eq!(server.json("DELETE", "/services/web", None).await.0, 200);
    let (status, answer) = server.json("DELETE", "/services/nosuch", None).await;
    assert_eq!((status, message(&answer)), (404, "service nosuch not found"));
}

#[tokio::test]
async fn a_service_without_a_name_gets_one() {
    let server = Server::manager("nameless").await;
    let mut spec = web("");
    let (status, _) = server.post("/services/create", spec.clone()).await;
    assert_eq!(status, 201);
    spec.as_object_mut().unwrap().remove("Name");
    let (status, created) = server.post("/services/create", spec).await;
    assert_eq!(status, 201, "{created}");
    let (_, service) = server.get(&format!("/services/{}", created["ID"].as_str().unwrap())).await;
    let name = service["Spec"]["Name"].as_str().unwrap();
    assert!(name.contains('_'), "{name}");
    assert_eq!(server.get(&format!("/services/{name}")).await.1["ID"], created["ID"]);
}

#[tokio::test]
async fn an_unrunnable_spec_is_not_stored() {
    let server = Server::manager("never").await;
    let mut spec = web("web");
    spec["TaskTemplate"]["ContainerSpec"]["StopSignal"] = json!("SIGFOO");
    let (status, answer) = server.post("/services/create", spec).await;
    assert!(status == 400 && message(&answer).contains("`SIGFOO`"), "{status} {answer}");
    assert_eq!(server.get("/services").await.1, json!([]));
}

/// The node loses its leader right after the update is committed. The request must succeed: after
/// an error the client would retry with an outdated version, and be refused.
#[tokio::test]
async fn a_committed_update_succeeds_despite_losing_the_leader() {
    let server = Server::manager("done").await;
    server.post("/services/create", web("web")).await;
    let (_, mut service) = server.get("/services/web").await;
    service["Spec"]["Mode"]["Replicated"]["Replicas"] = json!(3);
    let path = format!("/services/web/update?version={}", service["Version"]["Index"]);
    server.fake.lose_leader_after_command();
    let (status, answer) = server.post(&path, service["Spec"].take()).await;
    assert_eq!(status, 200, "{answer}");
}
