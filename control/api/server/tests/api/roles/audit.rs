//! What the audit trail records of each caller, and what it never records.

use futures::{FutureExt as _, stream};

use super::*;

async fn records(server: &Server, query: &str) -> Vec<Value> {
    let (status, audit) = server.get(&format!("/mesh/audit?{query}")).await;
    assert_eq!((status, &audit["Missing"]), (200, &json!([])), "{audit}");
    audit["Records"].as_array().unwrap().clone()
}

async fn lines(server: &Server, query: &str) -> Vec<String> {
    let line =
        |it: &Value| ["Action", "Object", "Result"].map(|key| it[key].as_str().unwrap()).join("|");
    records(server, query).await.iter().map(line).collect()
}

#[tokio::test]
async fn writes_and_refusals_are_recorded_by_name() {
    let server = cluster("audit-names").await;
    let foreign = create(&server, "services", service("blog", "web")).await;
    let user = Client::deployer(&server, "shop", &[]).await;
    let own = user.expect(201, "POST /v1.51/services/create", &service("shop", "web")).await;
    user.expect(409, "POST /services/create?name=decoy", &service("shop", "web")).await;
    user.expect(200, "GET /services", &Value::Null).await;
    user.expect(403, "GET /mesh/audit", &Value::Null).await;
    for (status, id) in [(403, &foreign), (200, &own["ID"])] {
        let route = format!("DELETE /services/{}", id.as_str().unwrap());
        user.expect(status, &route, &Value::Null).await;
    }
    let Caller::User(name) = user.caller else { unreachable!() };
    let expected = [
        "service create|shop_web|ok",
        "service create|shop_web|failed",
        "audit read||refused",
        "service remove|blog_web|refused",
        "service remove|shop_web|ok",
    ];
    assert_eq!(lines(&server, &format!("user={name}")).await, expected);
    let blog = records(&server, "object=blog").await;
    assert!(blog[0]["User"].as_str().unwrap().starts_with("uid:"));
    assert_eq!(blog[0]["Details"], json!({"image": "nginx", "replicas": "1"}));
    assert!(blog[1]["Reason"].as_str().unwrap().contains("permission denied"));
}

#[tokio::test]
async fn every_route_records_its_refusal() {
    let server = cluster("audit-routes").await;
    let stranger = Client::new(&server, Caller::User(UserId::from_bits(1)));
    for rule in rules() {
        let route = format!("{} {}", rule.method, rule.path).replace(['{', '}', '*'], "-");
        stranger.expect(401, &route, &Value::Null).await;
    }
    assert_eq!(records(&server, "result=refused").await.len(), rules().count());
}

#[tokio::test]
async fn no_confidential_value_is_recorded() {
    // The value is also valid base64, so it can be sent as a secret's `Data`.
    const VALUE: &str = "hunter22";
    let server = cluster("audit-values").await;
    let local = Client::new(&server, Caller::Local { uid: Some(7) });
    let web = |path, value| with_field(service("shop", "web"), path, value);
    let requests = [
        ("POST /secrets/create", json!({"name": "key", "Data": VALUE})),
        ("POST /secrets/create", json!({"Name": "bad", "Labels": VALUE})),
        ("POST /services/create", web("Env", json!([format!("KEY={VALUE}")]))),
        ("POST /services/create", web("Env", json!(VALUE))),
        ("POST /mesh/task/none/exec", json!({"Cmd": ["mysql", VALUE], "Env": [VALUE]})),
        ("POST /mesh/task/none/exec", json!({"Cmd": [format!("KEY={VALUE} mysql")]})),
        ("POST /swarm/unlock?key=hunter22", json!({"UnlockKey": VALUE})),
        ("DELETE /mesh/join-tokens/SWMTKN-1-hunter22", Value::Null),
    ];
    for (route, body) in &requests {
        local.send(route, body).await;
    }
    let all = records(&server, "user=uid:7").await;
    assert_eq!(all.len(), requests.len());
    assert_eq!(all[0]["Object"], "key");
    assert_eq!(all[4]["Details"], json!({"program": "mysql"}));
    assert!(!json!(all).to_string().contains(VALUE), "{all:?}");
}

#[tokio::test]
async fn a_request_is_recorded_although_its_client_leaves() {
    let server = cluster("audit-leaves").await;
    let body = Body::from_stream(stream::pending::<std::io::Result<Vec<u8>>>());
    let request = Request::post("/services/web/update").body(body).unwrap();
    let answer = Api::new(server.fake.clone()).answer(Caller::Local { uid: Some(7) }, request);
    assert!(answer.now_or_never().is_none());
    assert_eq!(lines(&server, "user=uid:7").await, ["service update|web|unknown"]);
}

#[tokio::test]
async fn a_node_outside_a_cluster_pages_through_its_own_records() {
    let server = Server::start("audit-pages");
    for name in ["aa", "bb", "cc"] {
        server.post("/volumes/create", json!({"Name": name})).await;
    }
    let (_, page) = server.get("/mesh/audit?limit=2&action=volume").await;
    assert!(page["More"] == true && page["LocalOnly"] == true, "{page}");
    let oldest = page["Records"][0]["TimeNano"].as_i64().unwrap();
    let until = format!("until={}.{:09}", oldest / 1_000_000_000, oldest % 1_000_000_000);
    assert_eq!(lines(&server, &until).await, ["volume create|aa|ok"]);
    for bad in ["limit=0", "limit=10001", "since=x", "since=2&until=1", "result=fine"] {
        assert_eq!(server.get(&format!("/mesh/audit?{bad}")).await.0, 400, "{bad}");
    }
}
