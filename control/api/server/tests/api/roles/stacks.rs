//! A deployer stays within its stacks.

use axum::{Router, http::StatusCode};
use base64::prelude::{BASE64_URL_SAFE, Engine as _};
use mesh_control::{command::Command, model::UserRole};
use mesh_server::NodeApi;
use mesh_types::container::RegistryAuth;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::{Client, STACK, cluster, create, service, with};
use crate::message;

const CREATE: &str = "POST /services/create";

#[tokio::test]
async fn another_stack_is_out_of_reach() {
    let server = cluster("roles-foreign").await;
    let object = |stack: &str| json!({"Name": "blog_a", "Labels": {STACK: stack}});
    create(&server, "services", service("blog", "a")).await;
    create(&server, "networks", with(object("blog"), "/Driver", json!("overlay"))).await;
    for kind in ["secrets", "configs"] {
        create(&server, kind, with(object("blog"), "/Data", json!("YQ=="))).await;
    }
    let deployer = Client::deployer(&server, "shop", &[]).await;
    let body = with(with(object("shop"), "/Cmd", json!(["id"])), "/Data", json!("Yg=="));
    for route in [
        "DELETE /services/blog_a",
        "DELETE /networks/blog_a",
        "DELETE /networks/ingress",
        "DELETE /secrets/blog_a",
        "GET /configs/blog_a",
        "GET /services/blog_a/logs?stdout=1",
        "GET /tasks/blog_a.1/logs?stdout=1",
        "POST /secrets/blog_a/update?version=1",
        "POST /services/blog_a/update?version=1&rollback=previous",
        "POST /mesh/task/blog_a.1/exec",
        "POST /networks/create",
    ] {
        deployer.expect(403, route, &body).await;
    }
    assert_eq!(deployer.expect(200, "GET /configs", &body).await, json!([]));
    deployer.expect(403, CREATE, &service("wiki", "a")).await;
    deployer.expect(403, CREATE, &with(service("shop", "a"), "/Labels", json!({}))).await;
    deployer.expect(201, CREATE, &service("shop", "a")).await;
    deployer.update(403, "shop_a", "/Labels", json!({STACK: "blog"})).await;
    deployer.update(403, "blog_a", "/Labels", json!({STACK: "shop"})).await;
}

#[tokio::test]
async fn what_an_admin_added_runs_no_code_of_the_deployer() {
    let server = cluster("roles-more").await;
    let mounts = json!([{"Type": "bind", "Source": "/", "Target": "/host"}]);
    create(&server, "services", with(service("shop", "a"), "Mounts", mounts)).await;
    let deployer = Client::deployer(&server, "shop", &[]).await;
    deployer.expect(403, "POST /mesh/task/shop_a.1/exec", &json!({"Cmd": ["id"]})).await;
    deployer.update(200, "shop_a", "/Mode/Replicated/Replicas", json!(3)).await;
    deployer.update(200, "shop_a", "/TaskTemplate/ForceUpdate", json!(1)).await;
    deployer.update(403, "shop_a", "Image", json!("busybox")).await;
    deployer.update(403, "shop_a", "Env", json!(["A=b"])).await;
    deployer.update(200, "shop_a", "Mounts", json!([])).await;
    let version = server.get("/services/shop_a").await.1["Version"]["Index"].clone();
    let rollback = format!("POST /services/shop_a/update?rollback=previous&version={version}");
    deployer.expect(403, &rollback, &Value::Null).await;
}

#[tokio::test]
async fn the_first_deployer_owns_a_new_stack() {
    let server = cluster("roles-owner").await;
    let trusts = with(service("blog", "db"), "/Labels/mesh.allow-from", json!("backup_job"));
    create(&server, "services", trusts).await;
    let first = Client::user(&server, UserRole::Deployer.into()).await;
    let second = Client::user(&server, UserRole::Deployer.into()).await;
    let mounting = |name: &str| {
        let mounts = json!([{"Type": "volume", "Source": name, "Target": "/a"}]);
        with(service("shop", "db"), "Mounts", mounts)
    };
    let refusal = first.expect(403, CREATE, &mounting("shop_left")).await;
    assert!(message(&refusal).contains("already exists on node"), "{refusal}");
    first.expect(201, CREATE, &mounting("shop_data")).await;
    first.expect(200, "DELETE /services/shop_db", &Value::Null).await;
    for stack in ["shop", "SHOP", "shop_eu", "blog", "backup"] {
        second.expect(403, CREATE, &service(stack, "web")).await;
    }
    second.expect(201, CREATE, &service("shopping", "web")).await;
    first.expect(201, CREATE, &mounting("shop_data")).await;
}

#[tokio::test]
async fn another_stacks_private_image_needs_a_login() {
    let mut server = cluster("roles-image").await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let image = format!("{}/private", listener.local_addr().unwrap());
    let registry = Router::new().fallback(async || StatusCode::FORBIDDEN);
    server.tasks.push(tokio::spawn(async { axum::serve(listener, registry).await.unwrap() }));
    create(&server, "services", with(service("blog", "a"), "Image", json!(image))).await;
    let mut found = None;
    server.fake.read(&mut |store| found = store.services.named("blog_a").cloned()).unwrap();
    let found = found.unwrap();
    let (id, version, mut spec) = (found.id, found.meta.version, Box::new(found.spec));
    let login = BASE64_URL_SAFE.encode(r#"{"username":"a","password":"b"}"#);
    spec.task.container.registry_auth = Some(RegistryAuth(login));
    server.fake.propose(Command::UpdateService { id, version, spec }).await.unwrap();

    let spec = with(service("shop", "a"), "Image", json!(format!("{image}:2")));
    let grant = format!("image={image}");
    let refusal = Client::deployer(&server, "shop", &[]).await.expect(403, CREATE, &spec).await;
    assert!(message(&refusal).contains(&grant), "{refusal}");
    Client::deployer(&server, "shop", &[&grant]).await.expect(201, CREATE, &spec).await;
}
