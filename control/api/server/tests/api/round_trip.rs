//! Tests two properties that tools like Ansible and Terraform rely on. Inspecting an object returns
//! each field as it was sent, and an update with the inspected spec changes nothing.

use serde_json::{Value, json};

use super::Server;

/// Panics unless `actual` contains every field of `expected`.
fn assert_has(actual: &Value, expected: &Value, path: &str) {
    match expected {
        Value::Object(fields) => {
            for (key, expected) in fields {
                assert_has(&actual[key], expected, &format!("{path}.{key}"));
            }
        }
        Value::Array(items) => {
            assert_eq!(actual.as_array().map(Vec::len), Some(items.len()), "{path}");
            for (index, expected) in items.iter().enumerate() {
                assert_has(&actual[index], expected, &format!("{path}[{index}]"));
            }
        }
        _ => assert_eq!(actual, expected, "{path}"),
    }
}

impl Server {
    async fn accepted(&self, path: &str, body: &Value) -> Value {
        let (status, answer) = self.post(path, body.clone()).await;
        assert!(status < 300, "{path}: {answer}");
        answer
    }

    async fn update(&self, object: &str, spec: &Value) -> Value {
        let version = &self.get(object).await.1["Version"]["Index"];
        self.accepted(&format!("{object}/update?version={version}"), spec).await
    }

    /// Checks that the object's inspected spec contains `input`, and that sending this spec back as
    /// an update changes nothing.
    async fn round_trip(&self, object: &str, input: &Value) {
        let inspected = self.get(object).await.1["Spec"].take();
        assert_has(&inspected, input, object);
        let answer = self.update(object, &inspected).await;
        assert_eq!(answer["Warnings"], Value::Null);
        assert_eq!(self.get(object).await.1["Spec"], inspected, "{object}");
    }
}

#[tokio::test]
async fn a_service_shows_every_field() {
    let server = Server::manager("round-trip-service").await;
    let policy = json!({"Parallelism": 2, "Delay": 1_500, "FailureAction": "continue",
        "Monitor": 2_000_000_000, "MaxFailureRatio": 0.25, "Order": "start-first"});
    let container = json!({
        "Image": "nginx:1", "Labels": {"a": "b"}, "Command": ["sh"], "Args": ["-c", "true"],
        "Hostname": "h", "Env": ["A=1"], "Dir": "/w", "User": "1:2", "Groups": ["3"], "TTY": true,
        "OpenStdin": true, "ReadOnly": true, "Init": false, "StopSignal": "INT",
        "StopGracePeriod": 1_500, "Hosts": ["host-gateway me", "10.0.0.9 db"], "OomScoreAdj": 5,
        "Sysctls": {"net.core.somaxconn": "9"}, "CapabilityAdd": ["net_admin", "CAP_CHOWN"],
        "CapabilityDrop": ["MKNOD"], "Ulimits": [{"Name": "nofile", "Soft": 1, "Hard": 2}],
        "DNSConfig": {"Nameservers": ["10.0.0.9"], "Search": ["a.test"], "Options": ["rotate"]},
        "Healthcheck": {"Test": ["CMD", "true"], "Interval": 2_000_000_000, "Retries": 2},
        "Privileges": {"SELinuxContext": {"Disable": true}, "NoNewPrivileges": true},
        "Mounts": [{"Type": "bind", "Source": "/a", "Target": "/a", "Consistency": "cached"}],
    });
    let ports = json!([{"Name": "web", "TargetPort": 80}, {"Name": "own", "TargetPort": 81,
        "PublishedPort": 8081, "PublishMode": "host"}]);
    let mut input = json!({
        "Name": "web", "Labels": {"a": "b"}, "Mode": {"Replicated": {"Replicas": 0}},
        "UpdateConfig": policy, "RollbackConfig": policy, "EndpointSpec": {"Ports": ports},
        "TaskTemplate": {
            "ContainerSpec": container,
            "LogDriver": {"Name": "json-file", "Options": {"max-file": "2"}},
            "Resources": {"Limits": {"NanoCPUs": 1_000_000_000, "Pids": 9},
                "Reservations": {"MemoryBytes": 8_388_608}},
            "RestartPolicy": {"Condition": "on-failure", "Delay": 1, "MaxAttempts": 2, "Window": 3},
            "Placement": {"Constraints": ["node.role == manager"], "MaxReplicas": 2,
                "Preferences": [{"Spread": {"SpreadDescriptor": "node.id"}}],
                "Platforms": [{"Architecture": "amd64", "OS": "linux"}]},
        },
    });
    let created = server.accepted("/services/create", &input).await;
    assert!(created["Warnings"].to_string().contains("spread=node.id"), "{created}");
    server.round_trip("/services/web", &input).await;
    let (_, inspected) = server.get("/services/web").await;
    assert_eq!(inspected["Spec"]["TaskTemplate"]["ForceUpdate"], 0);
    assert_has(
        &inspected["Endpoint"],
        &json!({"Ports": ports, "Spec": {"Ports": ports}}),
        "Endpoint",
    );
    // An update is stored even if it changes only a field that has no effect.
    input["EndpointSpec"]["Ports"][0]["Name"] = json!("http");
    server.update("/services/web", &input).await;
    server.round_trip("/services/web", &input).await;
}

#[tokio::test]
async fn the_swarm_and_its_nodes_show_every_field() {
    let server = Server::start("round-trip-swarm");
    let input = json!({
        "Name": "mine", "Labels": {"a": "b"}, "Orchestration": {"TaskHistoryRetentionLimit": 0},
        "Raft": {"SnapshotInterval": 10_000, "KeepOldSnapshots": 0, "ElectionTick": 20,
            "HeartbeatTick": 2, "LogEntriesForSlowFollowers": 700},
        "Dispatcher": {"HeartbeatPeriod": 5_000_000_000_u64},
        "CAConfig": {"NodeCertExpiry": 7_200_000_000_000_u64},
        "EncryptionConfig": {"AutoLockManagers": false},
    });
    let id = server.accepted("/swarm/init", &json!({"Spec": input})).await;
    server.round_trip("/swarm", &input).await;
    let node = format!("/nodes/{}", id.as_str().unwrap());
    let input =
        json!({"Name": "n", "Labels": {"a": "b"}, "Role": "manager", "Availability": "pause"});
    server.update(&node, &input).await;
    server.round_trip(&node, &input).await;
}

#[tokio::test]
async fn networks_volumes_secrets_and_configs_show_every_field() {
    let server = Server::manager("round-trip-rest").await;
    for kind in ["secrets", "configs"] {
        let inspected = json!({"Name": "key", "Labels": {"a": "b"},
            "Templating": {"Name": "golang", "Options": {"c": "d"}}});
        let mut input = inspected.clone();
        input["Data"] = json!("eA==");
        server.accepted(&format!("/{kind}/create"), &input).await;
        server.round_trip(&format!("/{kind}/key"), &inspected).await;
    }
    let network = json!({
        "Name": "app", "Driver": "overlay", "Scope": "swarm", "Internal": true, "Attachable": true,
        "EnableIPv4": true, "EnableIPv6": false, "Labels": {"a": "b"},
        "Options": {"encrypted": "false", "com.docker.network.driver.mtu": "1300"},
        "IPAM": {"Driver": "default", "Config": [{"Subnet": "10.8.0.0/24", "Gateway": "10.8.0.9",
            "IPRange": "10.8.0.128/25", "AuxiliaryAddresses": {"a": "10.8.0.130"}}]},
    });
    server.accepted("/networks/create", &network).await;
    assert_has(&server.get("/networks/app").await.1, &network, "network");
    let options = json!({"type": "tmpfs", "device": "tmpfs", "o": "size=1m"});
    let volume =
        json!({"Name": "data", "Driver": "local", "Labels": {"a": "b"}, "DriverOpts": options});
    server.accepted("/volumes/create", &volume).await;
    let inspected =
        json!({"Name": "data", "Driver": "local", "Labels": {"a": "b"}, "Options": options});
    assert_has(&server.get("/volumes/data").await.1, &inspected, "volume");
}
