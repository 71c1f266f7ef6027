//! Tests with small scripts as drivers, and a test of the Vault example against a mock.

use std::{fs, process::Command};

use mesh_types::{NodeId, Revision, SecretId, ServiceId};
use serde_json::json;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
};

use super::*;

/// A directory with one driver, `d`.
struct Fixture(Arc<Drivers>);

impl Fixture {
    fn new(name: &str, script: &str) -> Self {
        let dir = std::env::temp_dir().join(format!("meshd-driver-{}-{name}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("text"), format!("#!/bin/sh\n{script}\n")).unwrap();
        // Let `install` create the executable. If this process wrote it, a child forked by another
        // test could inherit the writable descriptor, and executing the file would fail with
        // `ETXTBSY`.
        let copied = Command::new("install").args(["text", "d"]).current_dir(&dir).status();
        assert!(copied.unwrap().success());
        Self(Drivers::new(dir))
    }

    async fn get(&self, request: DriverRequest) -> Result<String, String> {
        loop {
            match self.0.ask(request.clone()).await {
                SecretResponse::Part(part) => {
                    return Ok(String::from_utf8_lossy(part.data.bytes()).into());
                }
                SecretResponse::Failed(why) => return Err(why),
                SecretResponse::Pending(_) => sleep(Duration::from_millis(20)).await,
                SecretResponse::Removed => panic!("a driver never reports a removal"),
            }
        }
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0.dir);
    }
}

fn request(task: u128, node: u128) -> DriverRequest {
    let (secret, service) = (SecretId::from_bits(1), ServiceId::from_bits(1));
    let scope =
        Scope { secret, service, spec_version: Revision::MIN, node: NodeId::from_bits(node) };
    let (task, json) = (TaskId::from_bits(task), "{}".to_owned());
    DriverRequest { driver: "d".into(), name: "key".into(), template: false, scope, task, json }
}

#[tokio::test]
async fn tasks_of_a_node_share_a_value_unless_the_driver_forbids_it() {
    for do_not_reuse in [false, true] {
        let script =
            format!(r#"printf '{{"Value":"%s","DoNotReuse":{do_not_reuse}}}' $(echo $$ | base64)"#);
        let fixture = Fixture::new("reuse", &script);
        let get = async |task, node| fixture.get(request(task, node)).await.unwrap();
        let (first, second, elsewhere) = tokio::join!(get(1, 1), get(2, 1), get(3, 2));
        assert_eq!(first != second, do_not_reuse);
        assert_ne!(first, elsewhere);
        assert_eq!(get(1, 1).await, first, "a call that is repeated runs nothing");
    }
}

#[tokio::test]
async fn tasks_with_values_of_their_own_do_not_wait_for_each_other() {
    // The script's first run ends at once. The other three end only when all of them have started,
    // so the test passes only if they run concurrently.
    let script = r#"echo >>$0.runs
        until [ $(wc -l <$0.runs) = 1 ] || [ $(wc -l <$0.runs) = 4 ]; do sleep 0.05; done
        echo '{"Value":"eA==","DoNotReuse":true}'"#;
    let fixture = Fixture::new("together", script);
    let get = async |task| fixture.get(request(task, 1)).await.unwrap();
    tokio::join!(get(1), get(2), get(3), get(4));
}

#[tokio::test]
async fn a_slow_driver_is_waited_for_within_a_limit() {
    let script = r#"until [ -e $0.go ]; do sleep 0.05; done; echo '{"Value":"eA=="}'"#;
    let fixture = Fixture::new("slow", script);
    let timed_out = run(&fixture.0.dir.join("d"), b"", Duration::from_millis(50)).await;
    assert!(timed_out.is_err_and(|why| why.contains("did not answer")));
    assert!(matches!(fixture.0.ask(request(1, 1)).await, SecretResponse::Pending(_)));
    fs::write(fixture.0.dir.join("d.go"), "").unwrap();
    assert_eq!(fixture.get(request(1, 1)).await.unwrap(), "x");
}

#[tokio::test]
async fn bad_answers_are_named_and_not_quoted() {
    for (script, expected) in [
        (r#"echo '{"Err":"sealed"}'; exit 1"#, "driver d: sealed"),
        (r#"echo '{"Value":"eA=="}'; echo hunter2 >&2; exit 3"#, "exit status: 3"),
        (r#"echo '"hunter2"'"#, "not a JSON object"),
        (r#"echo '{"Value":"hunter2!"}'"#, "not in base64"),
        ("echo {}", "larger than 0"),
        (r#"printf '{"Value":"%s"}' $(head -c 512000 /dev/zero | base64 -w0)"#, "less than"),
        ("yes hunter2", "bytes or more"),
    ] {
        let why = Fixture::new("bad", script).get(request(1, 1)).await.unwrap_err();
        assert!(why.contains(expected) && !why.contains("hunter2"), "{script}: {why}");
    }
}

/// Mocks version 2 of Vault's key-value engine, with one entry.
async fn mock_vault(listener: TcpListener) {
    while let Ok((stream, _)) = listener.accept().await {
        let (mut stream, mut head) = (BufReader::new(stream), String::new());
        while stream.read_line(&mut head).await.unwrap() > 2 {}
        let (status, body) = if !head.contains("X-Vault-Token: good\r\n") {
            (403, json!({"errors": ["permission denied"]}))
        } else if head.starts_with("GET /v1/secret/data/db ") {
            (200, json!({"data": {"data": {"value": "a\\n\"b\n", "port": 5432}}}))
        } else {
            (404, json!({"errors": []}))
        };
        let answer = format!("HTTP/1.0 {status} X\r\n\r\n{body}");
        stream.write_all(answer.as_bytes()).await.unwrap();
    }
}

#[tokio::test]
async fn the_example_reads_from_vault() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(mock_vault(listener));
    let get = async |token: &str, name: &str, labels| {
        let fixture =
            Fixture::new("vault", include_str!("../../../../../../dist/secret-drivers/vault"));
        let settings = format!("VAULT_ADDR=http://{address}\nVAULT_TOKEN={token}\n");
        fs::write(fixture.0.dir.join("d.conf"), settings).unwrap();
        let json = json!({"SecretName": name, "SecretLabels": labels}).to_string();
        fixture.get(DriverRequest { json, ..request(1, 1) }).await
    };
    assert_eq!(get("good", "db", json!({})).await.unwrap(), "a\\n\"b\n");
    let port = json!({"vault.path": "db", "vault.field": "port"});
    assert_eq!(get("good", "other", port).await.unwrap(), "5432");
    for (token, labels, expected) in [
        ("bad", json!({}), "403"),
        ("", json!({}), "set VAULT_ADDR and VAULT_TOKEN"),
        ("good", json!({"vault.path": "gone"}), "404"),
        ("good", json!({"vault.path": "../db"}), "is no path"),
        ("good", json!({"vault.field": "user"}), "has no field user"),
    ] {
        let why = get(token, "db", labels).await.unwrap_err();
        assert!(why.contains(expected), "{why}");
    }
}
