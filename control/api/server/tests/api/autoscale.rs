//! An autoscaled service as clients see it.

use mesh_control::{command::Command, model::ScalingStep};
use mesh_server::NodeApi;
use mesh_types::Revision;
use serde_json::json;

use super::{balancing::manager, web};

#[tokio::test]
async fn a_decision_is_shown_and_outlasts_a_deployment_that_began_before_it() {
    let (server, _) = manager("autoscale").await;
    let mut spec = web("web");
    spec["Labels"]["mesh.autoscale"] = json!("min=2,max=9,cpu=70%");
    assert_eq!(server.post("/services/create", spec.clone()).await.0, 201);
    let (_, inspected) = server.get("/services/web").await;
    assert_eq!(inspected["Spec"]["Mode"], json!({"Replicated": {"Replicas": 2}}));
    assert_eq!(inspected["AutoscaleStatus"], json!({"Min": 2, "Max": 9}));

    let index = inspected["Version"]["Index"].as_u64().unwrap();
    let decision = Command::Autoscale {
        service: inspected["ID"].as_str().unwrap().parse().unwrap(),
        version: Revision::new(index).unwrap(),
        step: ScalingStep::Scale { replicas: 7, reason: "busy".into() },
    };
    server.fake.propose(decision).await.unwrap();
    let (status, answer) =
        server.post(&format!("/services/web/update?version={index}"), spec).await;
    assert!(status == 200 && answer["Warnings"].to_string().contains("autoscaled"), "{answer}");
    let (_, inspected) = server.get("/services/web").await;
    assert_eq!(inspected["Spec"]["Mode"]["Replicated"]["Replicas"], 7);
    let last = &inspected["AutoscaleStatus"]["LastDecision"];
    assert_eq!(json!([last["From"], last["To"], last["Reason"]]), json!([2, 7, "busy"]));
}
