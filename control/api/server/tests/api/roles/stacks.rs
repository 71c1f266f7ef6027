//! Tests that a user with the deployer role is confined to its own stacks.

use axum::{Router, http::StatusCode};
use mesh_control::model::UserRole;
use serde_json::{Value, json};

use super::{Client, STACK, cluster, create, registry, service, with_field};
use crate::message;

const CREATE: &str = "POST /services/create";

#[tokio::test]
async fn another_stack_is_out_of_reach() {
    let server = cluster("roles-foreign").await;
    let object = |stack: &str| json!({"Name": "blog_a", "Labels": {STACK: stack}});
    create(&server, "services", service("blog", "a")).await;
    create(&server, "networks", with_field(object("blog"), "/Driver", json!("overlay"))).await;
    for kind in ["secrets", "configs"] {
        create(&server, kind, with_field(object("blog"), "/Data", json!("YQ=="))).await;
    }
    let deployer = Client::deployer(&server, "shop", &[]).await;
    let body =
        with_field(with_field(object("shop"), "/Cmd", json!(["id"])), "/Data", json!("Yg=="));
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
        "GET /mesh/service/blog_a/forward",
        "POST /mesh/service/blog_a/forward",
        "POST /mesh/service/blog_a.1/forward",
        "POST /mesh/service/blog_a/capture",
        "POST /networks/create",
    ] {
        deployer.expect(403, route, &body).await;
    }
    assert_eq!(deployer.expect(200, "GET /configs", &body).await, json!([]));
    deployer.expect(403, CREATE, &service("wiki", "a")).await;
    deployer.expect(403, CREATE, &with_field(service("shop", "a"), "/Labels", json!({}))).await;
    deployer.expect(201, CREATE, &service("shop", "a")).await;
    deployer.update(403, "shop_a", "/Labels", json!({STACK: "blog"})).await;
    deployer.update(403, "blog_a", "/Labels", json!({STACK: "shop"})).await;
}

#[tokio::test]
async fn a_deployer_cannot_run_code_with_access_that_an_admin_added() {
    let server = cluster("roles-more").await;
    let mounts = json!([{"Type": "bind", "Source": "/", "Target": "/host"}]);
    create(&server, "services", with_field(service("shop", "a"), "Mounts", mounts)).await;
    let deployer = Client::deployer(&server, "shop", &[]).await;
    deployer.expect(403, "POST /mesh/task/shop_a.1/exec", &json!({"Cmd": ["id"]})).await;
    deployer.update(200, "shop_a", "/Mode/Replicated/Replicas", json!(3)).await;
    deployer.update(200, "shop_a", "/TaskTemplate/ForceUpdate", json!(1)).await;
    deployer.update(403, "shop_a", "Image", json!("busybox")).await;
    deployer.update(403, "shop_a", "Env", json!(["A=b"])).await;
    deployer.update(200, "shop_a", "Mounts", json!([])).await;
    deployer.roll_back(403, "shop_a").await;
}

#[tokio::test]
async fn the_first_deployer_owns_a_new_stack() {
    let server = cluster("roles-owner").await;
    let trusts = with_field(service("blog", "db"), "/Labels/mesh.allow-from", json!("backup_job"));
    create(&server, "services", trusts).await;
    let first = Client::user(&server, UserRole::Deployer.into()).await;
    let second = Client::user(&server, UserRole::Deployer.into()).await;
    let mounting = |name: &str| {
        let mounts = json!([{"Type": "volume", "Source": name, "Target": "/a"}]);
        with_field(service("shop", "db"), "Mounts", mounts)
    };
    let refusal = first.expect(403, CREATE, &mounting("shop_left")).await;
    assert!(message(&refusal).contains("already exists, so"), "{refusal}");
    first.expect(201, CREATE, &mounting("shop_data")).await;
    first.expect(200, "DELETE /services/shop_db", &Value::Null).await;
    for stack in ["shop", "SHOP", "shop_eu", "blog", "backup"] {
        second.expect(403, CREATE, &service(stack, "web")).await;
    }
    second.expect(201, CREATE, &service("shopping", "web")).await;
    first.expect(201, CREATE, &mounting("shop_data")).await;
}

#[tokio::test]
async fn an_image_that_the_registry_withholds_needs_a_grant() {
    let mut server = cluster("roles-image").await;
    let routes = Router::new().fallback(async || StatusCode::FORBIDDEN);
    let image = format!("{}/private", registry(&mut server, routes).await);
    let grant = format!("image={image}");
    let deployer = Client::deployer(&server, "shop", &[]).await;
    deployer.expect(201, CREATE, &service("shop", "public")).await;
    // The registry denies access to the image, so a deployer without a grant must be refused. That
    // holds even though no service uses the image: a node may still have a copy, which would run
    // without a pull.
    let spec = |image: &str| with_field(service("shop", "a"), "Image", json!(image));
    for image in [format!("{image}:2"), format!("{image}@sha256:{}", "a".repeat(64))] {
        let refusal = deployer.expect(403, CREATE, &spec(&image)).await;
        assert!(message(&refusal).contains(&grant), "{refusal}");
        deployer.update(403, "shop_public", "Image", json!(image)).await;
    }
    Client::deployer(&server, "shop", &[&grant]).await.expect(201, CREATE, &spec(&image)).await;
    deployer.update(200, "shop_a", "Env", json!(["A=b"])).await;
}

#[tokio::test]
async fn only_its_own_grant_gives_the_socket() {
    const LABEL: &str = "/Labels/mesh.api";
    let server = cluster("roles-socket").await;
    let reader = |name| with_field(service("shop", name), LABEL, json!("read"));
    create(&server, "services", reader("a")).await;
    let deployer = Client::deployer(&server, "shop", &["label=*"]).await;
    deployer.expect(403, CREATE, &reader("b")).await;
    deployer.update(403, "shop_a", "Args", json!(["other"])).await;
    deployer.update(200, "shop_a", "/Labels", json!({STACK: "shop"})).await;
    // The service no longer has the label `mesh.api`, but its running task still has the API
    // socket. So the deployer must not be able to exec in that task.
    deployer.expect(403, "POST /mesh/task/shop_a.1/exec", &json!({"Cmd": ["id"]})).await;
    deployer.update(403, "shop_a", LABEL, json!("read")).await;
    deployer.update(403, "shop_a", "Labels/mesh.api", json!("read")).await;
    deployer.roll_back(403, "shop_a").await;
    Client::deployer(&server, "shop", &["label=mesh.api"]).await.roll_back(200, "shop_a").await;
}

#[tokio::test]
async fn a_shared_image_needs_a_grant() {
    use mesh_control::{
        command::Command,
        model::{ImageFacts, SharedImage},
    };
    use mesh_server::node_api::NodeApi as _;

    let server = cluster("roles-shared").await;
    let spec = with_field(service("shop", "a"), "Image", json!("own"));
    let id = mesh_image::Digest::of(b"shared").to_string();
    let platform = mesh_types::spec::Platform { architecture: "amd64".into(), os: "linux".into() };
    let (image, node) = (ImageFacts { id: id.clone(), platform }, mesh_types::NodeId::from_bits(1));
    let shared = SharedImage { name: "own:latest".to_owned(), image, node };
    server.fake.propose(Command::ShareImage(Box::new(shared))).await.unwrap();
    let refusal = Client::deployer(&server, "shop", &[]).await.expect(403, CREATE, &spec).await;
    assert!(
        message(&refusal).contains("is shared: ask an admin for the grant image=own"),
        "{refusal}"
    );
    Client::deployer(&server, "shop", &["image=own"]).await.expect(201, CREATE, &spec).await;
    assert!(
        server.get("/services/shop_a").await.1.to_string().contains(&format!("own:latest@{id}"))
    );
}
