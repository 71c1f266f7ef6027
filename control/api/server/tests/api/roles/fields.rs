//! The spec fields that a deployer may set only with an explicit grant.

use mesh_control::model::{GrantKind, UserRole};
use serde_json::{Value, json};

use super::{Client, STACK, cluster, create, service, with_field};
use crate::message;

/// A test case: the grant that a spec field requires, the field's path, and the value to set.
type Case = (&'static str, &'static str, Value);

fn mount(kind: &str, source: &str, (key, value): (&str, Value)) -> Value {
    json!([{"Type": kind, "Source": source, "Target": "/a", key: value}])
}

fn service_cases(secret: &Value, config: &Value) -> Vec<Case> {
    let writable = |kind, source| mount(kind, source, ("ReadOnly", json!(false)));
    let bind = json!({"DriverConfig": {"Options": {"type": "none", "o": "bind", "device": "/"}}});
    let port = |mode| json!([{"TargetPort": 22, "PublishedPort": 22, "PublishMode": mode}]);
    let gpu = json!({"GenericResources": [{"DiscreteResourceSpec": {"Kind": "gpu", "Value": 1}}]});
    let secrets = json!([{"SecretID": secret, "SecretName": "blog_key", "File": {"Name": "a"}}]);
    let configs = json!([{"ConfigID": config, "ConfigName": "blog_key", "File": {"Name": "a"}}]);
    let alias = json!([{"Target": "shop_shared", "Aliases": ["mail.example.org"]}]);

    let mut following = mount("bind", "/srv", ("ReadOnly", json!(true)));
    following[0]["BindOptions"] = json!({"Propagation": "rslave"});

    vec![
        ("bind=/srv", "Mounts", writable("bind", "/srv")),
        ("bind=/srv", "mounts", writable("bind", "/srv")),
        ("bind=/srv", "Mounts", following),
        ("bind=*", "Mounts", writable("bind", "/srv/{{.Service.Name}}")),
        ("bind-ro=/srv", "Mounts", mount("bind", "/srv", ("ReadOnly", json!(true)))),
        ("volume=blog_data", "Mounts", writable("volume", "blog_data")),
        ("volume=shop_eu_data", "Mounts", writable("volume", "shop_eu_data")),
        ("volume=shop_{{.Task.Slot}}", "Mounts", writable("volume", "shop_{{.Task.Slot}}")),
        ("volume-options", "Mounts", mount("volume", "shop_data", ("VolumeOptions", bind))),
        ("cap=SYS_ADMIN", "CapabilityAdd", json!(["CAP_SYS_ADMIN"])),
        ("cap=ALL", "CapabilityAdd", json!(["ALL"])),
        ("privileged", "/Labels/mesh.privileged", json!("true")),
        ("privileged", "Privileges/Seccomp/Mode", json!("unconfined")),
        ("privileged", "Privileges/AppArmor/Mode", json!("disabled")),
        ("privileged", "OomScoreAdj", json!(-1000)),
        ("privileged", "Ulimits", json!([{"Name": "rtprio", "Soft": 99, "Hard": 99}])),
        ("device=/dev/fuse", "/Labels/mesh.devices", json!("/dev/fuse")),
        ("resource=gpu", "/TaskTemplate/Resources/Reservations", gpu),
        ("host-programs", "Labels/mesh.runtime", json!("process")),
        ("host-network", "/TaskTemplate/Networks", json!([{"Target": "host"}])),
        ("network=blog_net", "/TaskTemplate/Networks", json!([{"Target": "BLOG_net"}])),
        ("network=blog_net", "/Networks", json!([{"Target": "blog_net"}])),
        ("name=mail.example.org", "/TaskTemplate/Networks", alias),
        ("name=blog_api", "/Name", json!("blog_api")),
        ("secret=blog_key", "Secrets", secrets),
        ("config=blog_key", "Configs", configs),
        ("image=0123456789ab", "Image", json!("0123456789ab")),
        ("label=mesh.api", "/Labels/mesh.api", json!("read")),
        ("label=mesh.unheard-of", "/Labels/mesh.unheard-of", json!("1")),
        ("label=tier", "/Labels/tier", json!("trusted")),
        ("log-driver=syslog", "/TaskTemplate/LogDriver/Name", json!("syslog")),
        ("port=22", "/EndpointSpec/Ports", port("ingress")),
        ("port=22", "/EndpointSpec/Ports", port("host")),
    ]
}

fn network(stack: &str, name: &str) -> Value {
    json!({"Name": format!("{stack}_{name}"), "Driver": "overlay", "Labels": {STACK: stack}})
}

#[tokio::test]
async fn no_stack_owns_a_builders_volume() {
    let server = cluster("roles-builder").await;
    let state = mount("volume", "buildx_buildkit_default_state", ("ReadOnly", json!(false)));
    let spec = with_field(service("buildx", "web"), "Mounts", state);

    let deployer = Client::deployer(&server, "buildx", &[]).await;
    deployer.expect(403, "POST /services/create", &spec).await;
}

#[tokio::test]
async fn a_bind_that_is_writable_without_a_grant_gets_a_warning() {
    let server = cluster("roles-following").await;
    let mut following = mount("bind", "/srv", ("ReadOnly", json!(true)));
    following[0]["BindOptions"] = json!({"Propagation": "rslave"});
    create(&server, "services", with_field(service("shop", "web"), "Mounts", following)).await;

    for (grant, warns) in [("bind-ro=/srv", true), ("bind=/srv", false)] {
        Client::deployer(&server, "shop", &[grant]).await;
        let warnings = server.get("/mesh/warnings").await.1.to_string();
        assert_eq!(warnings.contains("rslave"), warns, "{warnings}");
    }
}

#[tokio::test]
async fn every_guarded_field_needs_its_grant() {
    let server = cluster("roles-fields").await;
    let key = json!({"Name": "blog_key", "Labels": {STACK: "blog"}, "Data": "YQ=="});
    let secret = create(&server, "secrets", key.clone()).await;
    let config = create(&server, "configs", key).await;
    for (stack, name) in [("blog", "net"), ("shop", "shared"), ("shop_eu", "net")] {
        create(&server, "networks", network(stack, name)).await;
    }
    let db =
        with_field(service("blog", "db"), "/Labels/mesh.allow-from", json!("label=tier=trusted"));
    let db = with_field(db, "/TaskTemplate/Networks", json!([{"Target": "shop_shared"}]));
    create(&server, "services", db).await;

    let network_cases = vec![
        ("network-options", "/IPAM/Config", json!([{"Subnet": "10.9.0.0/24"}])),
        ("name=proxy", "/Name", json!("proxy")),
    ];
    let secret_cases = vec![("secret-driver=vault", "/Driver/Name", json!("vault"))];
    let viewer = Client::user(&server, UserRole::Viewer.into()).await;
    let admin = Client::user(&server, UserRole::Admin.into()).await;
    let deployer = Client::deployer(&server, "shop", &[]).await;
    let swarm = server.get("/swarm").await.1;
    let pool = json!("192.0.2.100,routed:198.18.0.0/28");
    let pool = with_field(swarm["Spec"].clone(), "/Labels/mesh.address-pool", pool);
    let route = format!("POST /swarm/update?version={}", swarm["Version"]["Index"]);
    admin.expect(200, &route, &pool).await;
    let ports = json!([{"TargetPort": 80, "PublishedPort": 443}]);
    let published = with_field(service("shop", "web"), "/EndpointSpec/Ports", ports);
    create(&server, "networks", network("shop", "site")).await;
    let published =
        with_field(published, "/TaskTemplate/Networks", json!([{"Target": "shop_site"}]));
    let address_cases = vec![
        ("address=192.0.2.100", "/Labels/mesh.address", json!("192.0.2.100")),
        ("address=192.0.2.100", "/Labels/mesh.publish-on", json!("192.0.2.100")),
        ("address=198.18.0.1", "/Labels/mesh.address", json!("198.18.0.1")),
        ("address=198.18.0.1", "/Labels/mesh.publish-on", json!("198.18.0.1")),
        ("dns-name=*.shop", "/Labels/mesh.dns-name", json!("*.Shop")),
        ("route=192.168.50.0/24", "/Labels/mesh.routes", json!("192.168.50.0/24")),
    ];
    let mut untried = GrantKind::ALL.to_vec();
    for (kind, plain, cases) in [
        ("services", published, address_cases),
        ("services", service("shop", "web"), service_cases(&secret, &config)),
        ("networks", network("shop", "net"), network_cases),
        ("secrets", json!({"Name": "shop_key", "Labels": {STACK: "shop"}}), secret_cases),
    ] {
        for (grant, path, value) in cases {
            untried.retain(|kind| grant.split('=').next() != Some(kind.syntax().0));
            let (route, spec) =
                (format!("POST /{kind}/create"), with_field(plain.clone(), path, value));
            viewer.expect(403, &route, &spec).await;
            let refusal = deployer.expect(403, &route, &spec).await;
            assert!(message(&refusal).contains(grant), "{grant}: {refusal}");
            let remove = format!("DELETE /{kind}/{}", spec["Name"].as_str().unwrap());
            for client in [&Client::deployer(&server, "shop", &[grant]).await, &admin] {
                client.expect(201, &route, &spec).await;
                assert!(client.send(&remove, &Value::Null).await.status().is_success(), "{grant}");
            }
        }
    }
    assert!(untried.is_empty(), "{untried:?}");

    let sender = with_field(service("shop", "web"), "/Labels/mesh.egress", json!("192.0.2.100"));
    for (grants, status) in [
        (["address=*", "label=*"], 403),
        (["address=192.0.2.101", "label=mesh.egress"], 403),
        (["address=192.0.2.100", "label=mesh.egress"], 201),
    ] {
        let client = Client::deployer(&server, "shop", &grants).await;
        client.expect(status, "POST /services/create", &sender).await;
    }
}

#[tokio::test]
async fn an_ordinary_spec_needs_no_grant_and_keeps_no_unchecked_key() {
    let server = cluster("roles-ordinary").await;
    let deployer = Client::deployer(&server, "shop", &[]).await;
    deployer.expect(201, "POST /networks/create", &network("shop", "net")).await;
    let fields = [
        ("Mounts", mount("volume", "shop_{{.Task.Slot}}", ("ReadOnly", json!(false)))),
        ("mounts", mount("bind", "/unchecked", ("ReadOnly", json!(false)))),
        ("CapabilityDrop", json!(["ALL"])),
        ("CapabilityAdd", json!(["CAP_CHOWN"])),
        ("/Labels/traefik.enable", json!("true")),
        ("/TaskTemplate/Networks", json!([{"Target": "shop_net", "Aliases": ["a.example.org"]}])),
        ("/EndpointSpec/Ports", json!([{"TargetPort": 80, "PublishedPort": 443}])),
    ];
    let set = |spec, (path, value)| with_field(spec, path, value);
    let spec = fields.into_iter().fold(service("shop", "web"), set);
    deployer.expect(201, "POST /services/create", &spec).await;
    let stored = server.get("/services/shop_web").await.1.to_string();
    assert!(stored.contains("shop_{{") && !stored.contains("/unchecked"), "{stored}");
}
