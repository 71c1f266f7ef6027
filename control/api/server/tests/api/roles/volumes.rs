//! Tests a service's `plain_volumes`, which managers set for a deployer's service. A node refuses
//! to mount these volumes if they have driver options, because such options can expose any host
//! path.

use mesh_control::model::UserRole;
use mesh_server::NodeApi;
use serde_json::{Value, json};

use super::{Client, cluster, create, service, with_field};
use crate::Server;

const FORCE: &str = "/TaskTemplate/ForceUpdate";

fn mounts(names: &[&str]) -> Value {
    let mount = |name| json!({"Type": "volume", "Source": name, "Target": format!("/{name}")});
    names.iter().map(mount).collect()
}

fn database() -> Value {
    with_field(service("shop", "db"), "Mounts", mounts(&["shop_data"]))
}

fn plain(server: &Server) -> Vec<String> {
    let mut found = None;
    server.fake.read(&mut |store| found = store.services.named("shop_db").cloned()).unwrap();
    found.unwrap().spec.task.container.plain_volumes.into_iter().collect()
}

#[tokio::test]
async fn only_a_grant_lifts_the_restriction() {
    let server = cluster("roles-plain").await;
    let deployer = Client::deployer(&server, "shop", &["volume=*"]).await;
    let admin = Client::user(&server, UserRole::Admin.into()).await;
    for grant in ["volume=shop_data", "volume-options"] {
        let granted = Client::deployer(&server, "shop", &[grant]).await;
        deployer.expect(201, "POST /services/create", &database()).await;
        admin.update(200, "shop_db", "Mounts", mounts(&["shop_data", "shop_more"])).await;
        deployer.update(200, "shop_db", FORCE, json!(1)).await;
        granted.update(200, "shop_db", "/Mode/Replicated/Replicas", json!(2)).await;
        assert_eq!(plain(&server), ["shop_data"]);
        granted.update(200, "shop_db", FORCE, json!(2)).await;
        assert!(plain(&server).is_empty(), "{grant}");
        deployer.expect(200, "DELETE /services/shop_db", &Value::Null).await;
    }
}

#[tokio::test]
async fn an_admins_volume_is_restricted_before_a_deployers_code_runs() {
    let server = cluster("roles-given").await;
    create(&server, "services", database()).await;
    let deployer = Client::deployer(&server, "shop", &[]).await;
    deployer.expect(403, "POST /mesh/task/shop_db.1/exec", &json!({"Cmd": ["id"]})).await;
    deployer.update(200, "shop_db", FORCE, json!(1)).await;
    assert!(plain(&server).is_empty());
    deployer.update(200, "shop_db", "Args", json!(["second"])).await;
    assert_eq!(plain(&server), ["shop_data"]);
    deployer.roll_back(403, "shop_db").await;
    deployer.update(200, "shop_db", "Args", json!(["third"])).await;
    deployer.roll_back(200, "shop_db").await;
}

#[tokio::test]
async fn a_deployer_locates_only_its_own_and_granted_volumes() {
    let server = cluster("roles-locate").await;
    create(&server, "services", service("blog", "db")).await;
    create(&server, "services", service("shop_eu", "db")).await;
    let assigned = Client::deployer(&server, "shop", &["volume=shared_left"]).await;
    let newcomer = Client::user(&server, UserRole::Deployer.into()).await;

    // The fake has the volumes whose names end in `_left`.
    for (client, volume, status) in [
        (&assigned, "shop_left", 200),
        (&assigned, "shared_left", 200),
        (&assigned, "shop_eu_left", 403),
        (&assigned, "blog_left", 403),
        (&assigned, "new_data", 403),
        (&newcomer, "new_data", 200),
        (&newcomer, "new_left", 403),
        (&newcomer, "blog_data", 403),
        (&newcomer, "data", 403),
    ] {
        client.expect(status, &format!("GET /mesh/volume/{volume}/nodes"), &Value::Null).await;
    }
}
