//! Tests the dashboard's server against a mock daemon. `tests/dashboard` tests the page in a
//! browser.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use mesh_api::{Frame, FrameKind};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream, UnixListener},
};

use super::{guard::Token, server};
use crate::client::Client;

const ID: &str = "0000000000000000000000001";
const SECRET: &str = "hunter2";

/// The mock daemon's response. It has [`SECRET`] wherever a spec may hold a password.
fn daemon_body(path: &str) -> Vec<u8> {
    let template = json!({
        "ContainerSpec": {
            "Image": "nginx", "Env": [format!("PASSWORD={SECRET}")], "Command": [SECRET],
            "Args": [SECRET], "Labels": {"key": SECRET}, "Healthcheck": {"Test": [SECRET]},
        },
        "LogDriver": {"Name": "syslog", "Options": {"token": SECRET}},
    });
    let spec = json!({"Name": "web", "TaskTemplate": template});
    let service = json!({"ID": ID, "Spec": spec, "PreviousSpec": spec});
    let node = |n: u32| {
        let paths = json!([{"NodeID": "0", "State": if n == 99 { "silent" } else { "up" }}]);
        json!({"NodeID": n.to_string(), "Name": format!("w{n}"), "Paths": paths})
    };
    let line = |n: u32| {
        let text = format!("2026-01-01T00:00:00Z com.docker.swarm.task.id=t line {n}\n");
        Frame { kind: FrameKind::Stdout, payload: text.into_bytes() }.encode()
    };
    let body = match path.rsplit('/').next().unwrap() {
        "info" => json!({"Name": "m1", "Swarm": {"NodeID": "n", "ControlAvailable": true}}),
        "services" => json!([service]),
        ID => service,
        "tasks" => Value::Array(vec![json!({"ID": "t", "Spec": template}); 100]),
        "lb" => json!({"Backends": [{"Name": "web.1"}]}),
        "counters" => json!({"Tasks": [{"Name": "web.1"}], "Nodes": [{"Name": "w1"}]}),
        "outcomes" => json!({"Canary": {"Stable": {"Image": "nginx"}}}),
        "policy" => json!([
            {"Name": "web", "Kind": "attachment"},
            {"Name": "web", "Kind": "service", "Inbound": [{"Rule": "proxy:80"}]},
        ]),
        "flows" => {
            let mut flows =
                vec![json!({"Destination": {"Kind": "outside"}, "Connections": 9}); 2000];
            flows.push(json!({"Port": 80, "Protocol": "tcp", "Connections": 5}));
            flows.push(json!({"Port": 81, "Protocol": "tcp", "Connections": 1, "Refused": 1}));
            flows.push(json!({
                "Source": {"ID": ID}, "Destination": {"Kind": "outside"},
                "Denied": 1, "ForbiddenBy": [{"Label": "mesh.allow-to"}],
            }));
            json!({"Flows": flows})
        }
        "network-paths" => json!({"Nodes": Vec::from_iter((0..100).map(node))}),
        "logs" => return (0..300).flat_map(line).collect(),
        _ => json!([]),
    };
    body.to_string().into_bytes()
}

struct Dashboard {
    address: SocketAddr,
    token: String,
    /// The request lines that the daemon has received.
    calls: Arc<Mutex<Vec<String>>>,
    _directory: tempfile::TempDir,
}

impl Dashboard {
    async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("mesh.sock");
        let calls = Arc::default();
        tokio::spawn(daemon(UnixListener::bind(&socket).unwrap(), Arc::clone(&calls)));
        let client = Client::new(Some(&format!("unix://{}", socket.display()))).unwrap();
        let (listener, token) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Token::random());
        let address = listener.local_addr().unwrap();
        let dashboard = Self { address, token: token.to_string(), calls, _directory: directory };
        tokio::spawn(server::serve(listener, client, token));
        dashboard
    }

    async fn send(&self, line: &str, headers: &[&str]) -> String {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        let request = format!("{line} HTTP/1.1\r\n{}\r\n\r\n", headers.join("\r\n"));
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    async fn view(&self, name: &str) -> Value {
        let token = format!("Authorization: Bearer {}", self.token);
        let response = self.send(&format!("GET /views/{name}"), &["Host: localhost", &token]).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{name}: {response}");
        serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
    }

    fn calls(&self) -> Vec<String> {
        self.calls.lock().unwrap().clone()
    }
}

async fn daemon(listener: UnixListener, calls: Arc<Mutex<Vec<String>>>) {
    while let Ok((mut stream, _)) = listener.accept().await {
        let mut lines = BufReader::new(&mut stream).lines();
        let first = lines.next_line().await.unwrap().unwrap();
        while lines.next_line().await.unwrap().is_some_and(|line| !line.is_empty()) {}
        let body = daemon_body(first.split([' ', '?']).nth(1).unwrap());
        calls.lock().unwrap().push(first);
        let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len());
        stream.write_all(&[head.into_bytes(), body].concat()).await.unwrap();
    }
}

#[tokio::test]
async fn refused_requests_never_reach_the_daemon() {
    let dashboard = Dashboard::start().await;
    let (host, view, token) = ("Host: 127.0.0.1:8080", "GET /views/cluster", &dashboard.token);
    let right = &format!("Authorization: Bearer {token}")[..];
    let wrong = &format!("Authorization: Bearer {}", Token::random())[..];
    let (cookie, query) = (format!("Cookie: token={token}"), format!("{view}?token={token}"));
    let cases: &[(&str, &[&str], &str)] = &[
        (view, &[host], "401"),
        (view, &[host, wrong], "401"),
        (view, &[host, &right[..right.len() - 1]], "401"),
        (view, &[host, &cookie], "401"),
        (&query, &[host], "401"),
        (view, &[right], "403"),
        (view, &["Host: example.test", right], "403"),
        (view, &["Host: 127.0.0.1.example.test", right], "403"),
        (view, &["Host: localhost:80@example.test", right], "403"),
        (view, &[host, "Host: example.test", right], "403"),
        ("GET /", &["Host: example.test"], "403"),
        ("POST /views/cluster", &[host, right], "405"),
        ("OPTIONS /views/cluster", &[host], "405"),
        ("GET /services", &[host, right], "404"),
        ("GET /views/service/..%2Fswarm", &[host, right], "404"),
        ("GET /../mod.rs", &[host, right], "404"),
        ("GET /", &[host], "200"),
    ];
    for (line, headers, status) in cases {
        let response = dashboard.send(line, headers).await;
        assert_eq!(response.split(' ').nth(1), Some(*status), "{line} {headers:?}");
        assert!(response.contains("content-security-policy: default-src 'none'"), "{response}");
        assert!(!response.contains(token) && !response.contains("access-control"), "{response}");
    }
    assert_eq!(dashboard.calls(), [""; 0]);
}

#[tokio::test]
async fn views_only_read_and_hold_no_environment_value() {
    let dashboard = Dashboard::start().await;
    for (name, expected) in [
        ("cluster", "nginx"),
        ("flows", "80/tcp"),
        ("paths", "w1"),
        ("service/ID", "nginx"),
        ("backends/ID", "web.1"),
        ("counters", "w1"),
        ("counters/ID", "web.1"),
        ("release/ID", "nginx"),
        ("rules/ID", "proxy:80"),
        ("log/ID", "line 299"),
    ] {
        let view = dashboard.view(&name.replace("ID", ID)).await.to_string();
        assert!(view.contains(expected) && !view.contains(SECRET), "{name}: {view}");
    }
    for call in dashboard.calls() {
        assert!(call.starts_with("GET "), "{call}");
        assert!(!call.contains("/tasks "), "a view lists the tasks of the whole cluster");
    }
}

#[tokio::test]
async fn pages_share_one_fetch() {
    let dashboard = Dashboard::start().await;
    tokio::join!(dashboard.view("flows"), dashboard.view("flows"));
    dashboard.view("flows").await;
    assert_eq!(dashboard.calls().len(), 1);
}

#[tokio::test]
async fn long_views_keep_the_newest_lines_the_failed_flows_and_the_broken_paths() {
    let dashboard = Dashboard::start().await;
    assert_eq!(dashboard.view(&format!("log/{ID}")).await["lines"][0]["text"], "line 100");
    assert!(dashboard.calls().iter().any(|call| call.contains("tail=4 ")));
    let flows = dashboard.view("flows").await;
    assert_eq!(flows["flows"][0]["forbiddenBy"][0]["owner"], ID);
    assert_eq!([&flows["flows"][1]["port"], &flows["flows"][2]["port"]], ["81/tcp", "80/tcp"]);
    let paths = dashboard.view("paths").await;
    assert_eq!((&paths["omitted"], &paths["rows"][39]["name"]), (&json!(60), &json!("w99")));
}
