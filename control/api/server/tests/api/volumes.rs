//! Tests that `/volumes` behaves as Docker clients expect.

use serde_json::json;

use super::Server;

#[tokio::test]
async fn volumes_work_outside_a_cluster() {
    let server = Server::start("volumes");
    let input = json!({"Name": "data", "Driver": "local", "DriverOpts": null,
        "Labels": {"tier": "db"}, "ClusterVolumeSpec": null});
    let (status, created) = server.post("/volumes/create", input.clone()).await;
    assert_eq!(
        (status, &created["Name"], &created["Options"]),
        (201, &json!("data"), &json!(null))
    );
    assert!(created["CreatedAt"].as_str().unwrap().ends_with('Z'), "{created}");
    // Creating a volume again returns the existing one.
    assert_eq!(server.post("/volumes/create", input).await, (201, created.clone()));
    assert_eq!(server.get("/volumes/data").await, (200, created.clone()));
    let (status, unnamed) = server.post("/volumes/create", json!({})).await;
    assert_eq!((status, unnamed["Name"].as_str().unwrap().len()), (201, 64));

    let listed = async |filters: &str| {
        let (status, answer) = server.get(&format!("/volumes?filters={filters}")).await;
        (status, answer["Volumes"].as_array().map_or(0, Vec::len))
    };
    assert_eq!(listed("{}").await, (200, 2));
    assert_eq!(listed("{%22label%22:[%22tier=db%22]}").await, (200, 1));
    assert_eq!(listed("{%22dangling%22:[%22false%22]}").await, (200, 0));
    assert_eq!(listed("{%22colour%22:[%22red%22]}").await.0, 400);

    let mountpoint = created["Mountpoint"].as_str().unwrap();
    std::fs::write(format!("{mountpoint}/rows"), [0; 100]).unwrap();
    let (_, disk) = server.get("/system/df").await;
    let volumes = disk["Volumes"].as_array().unwrap();
    assert_eq!((volumes.len(), &disk["Daemon"][0]["Name"]), (2, &json!("raft")), "{disk}");
    let data = volumes.iter().find(|volume| volume["Name"] == "data").unwrap();
    assert_eq!(data["UsageData"], json!({"Size": 100, "RefCount": 0}));

    // Named volumes are pruned only with the filter `all`.
    let (_, pruned) = server.json("POST", "/volumes/prune", None).await;
    assert_eq!(pruned["VolumesDeleted"], json!([unnamed["Name"]]));
    assert_eq!(server.json("DELETE", "/volumes/data", None).await.0, 204);
    assert_eq!(server.json("DELETE", "/volumes/data?force=1", None).await.0, 204);
    let (status, answer) = server.json("DELETE", "/volumes/data", None).await;
    assert_eq!((status, answer), (404, json!({"message": "get data: no such volume"})));
}

#[tokio::test]
async fn invalid_volumes_are_refused() {
    let server = Server::start("no-volumes");
    for (input, status, expected) in [
        (json!({"Name": "a/b"}), 400, "absolute path"),
        (json!({"Name": "ok", "Driver": "rexray"}), 400, "plugin not found"),
        (json!({"Name": "ok", "DriverOpts": {"type": "nfs"}}), 400, "required option"),
        (json!({"Name": "ok", "ClusterVolumeSpec": {"Group": "x"}}), 501, "cluster volume"),
    ] {
        let (got, answer) = server.post("/volumes/create", input).await;
        let message = answer["message"].as_str().unwrap();
        assert!(got == status && message.contains(expected), "{got} {message}");
    }
    assert_eq!(server.get("/volumes").await.1["Volumes"], json!([]));
}
