//! Tests the `/mesh/policy` routes and `doctor`, with network policy rules from a real store.

use serde_json::{Value, json};

use super::{Server, balancing::manager, message, web};

/// A manager with the stack `shop`. `shop_api` has no policy rules. `shop_web` has inbound rules,
/// publishes a port, and is on a network with `mesh.policy=deny`.
async fn shop(name: &str) -> Server {
    let (server, _) = manager(name).await;
    let network = json!({"Name": "back", "Driver": "overlay", "Labels": {"mesh.policy": "deny"}});
    server.post("/networks/create", network).await;
    let mut front = web("shop_web");
    front["Labels"]["mesh.allow-from"] = json!("api:80, gone, 198.51.100.0/24:80");
    front["TaskTemplate"]["Networks"] = json!([{"Target": "back"}]);
    front["EndpointSpec"]["Ports"] = json!([{"TargetPort": 80, "PublishedPort": 8080}]);
    for mut spec in [web("shop_api"), front] {
        spec["Labels"]["com.docker.stack.namespace"] = json!("shop");
        let (_, created) = server.post("/services/create", spec).await;
        assert!(created["ID"].is_string(), "{created}");
    }
    server
}

#[tokio::test]
async fn rules_are_listed_checked_and_preserved_in_a_suggestion() {
    let server = shop("policy-routes").await;
    let (_, listed) = server.get("/mesh/policy").await;
    assert_eq!(json!([listed[0]["Mode"], listed[0]["Inbound"]]), json!(["open", null]));
    let inbound = json!([
        {"Rule": "api:80", "Selects": 1},
        {"Rule": "gone", "Selects": 0},
        {"Rule": "198.51.100.0/24:80"},
    ]);
    let expected = json!({
        "Name": "shop_web", "Kind": "service", "Stack": "shop", "Mode": "enforce",
        "Inbound": inbound, "Outbound": [], "ClosedBy": ["back"],
    });
    assert_eq!(listed[1], expected);

    let (_, allowed) = server.get("/mesh/policy/check?from=api&to=web:80").await;
    assert!(allowed["Result"] == "allowed" && allowed["Ends"][1]["Rule"] == "api:80", "{allowed}");
    let (_, denied) = server.get("/mesh/policy/check?from=web&to=api:80").await;
    assert!(denied["Ends"][0]["Reason"].as_str().unwrap().contains("on network back"), "{denied}");

    let (_, suggested) = server.get("/mesh/policy/suggest?stack=shop").await;
    let modes = [0, 1].map(|index| &suggested["Services"][index]["Labels"]["mesh.policy"]);
    assert_eq!(json!(modes), json!(["audit", "enforce"]));
    let (_, missing) = server.get("/mesh/policy/suggest?stack=shob").await;
    assert!(message(&missing).contains("stack shob not found"));
}

#[tokio::test]
async fn the_doctor_skips_a_port_whose_rules_exclude_the_nodes() {
    let server = shop("policy-doctor").await;
    let names_rules = |it: &Value| {
        it["Check"] == "port"
            && it["Result"] == "skipped"
            && it["Detail"].as_str().unwrap().contains("shop_web's mesh.allow-from")
    };
    for path in ["/mesh/doctor", "/mesh/doctor?service=shop_web"] {
        let (_, found) = server.get(path).await;
        assert!(found.as_array().unwrap().iter().any(names_rules), "{found}");
    }
}
