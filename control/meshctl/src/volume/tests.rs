//! Runs the commands against a daemon that follows a script.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    os::unix::{fs::PermissionsExt as _, net::UnixListener},
    sync::mpsc,
};

use anyhow::Result;
use mesh_volume::{NewVolume, Volumes};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::departure;
use crate::{Command, client::Client};

const CHUNKED: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3\r\nnew\r\n";
const DRAIN: &str = "node update --availability drain --move-volumes w1";

struct Daemon {
    client: Client,
    requests: mpsc::Receiver<String>,
    _dir: TempDir,
}

impl Daemon {
    /// Answers requests with `responses` in turn.
    fn start(responses: Vec<String>) -> Self {
        Self::at_level(5, responses)
    }

    fn at_level(level: u8, responses: Vec<String>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket");
        let listener = UnixListener::bind(&socket).unwrap();
        let (sender, requests) = mpsc::channel();

        std::thread::spawn(move || {
            let mut responses = responses.into_iter();
            for stream in listener.incoming() {
                let mut stream = BufReader::new(stream.unwrap());
                let mut request = String::new();
                while stream.read_line(&mut request).unwrap() > 2 {}

                let header = request.lines().find_map(|line| line.strip_prefix("content-length: "));
                let length: u64 = header.unwrap_or("0").parse().unwrap();
                stream.by_ref().take(length).read_to_string(&mut request).unwrap();

                let response = if request.contains("/mesh/swarm/level") {
                    ok(json!(level))
                } else {
                    sender.send(request).unwrap();
                    responses.next().unwrap_or_default()
                };
                stream.get_mut().write_all(response.as_bytes()).unwrap();
            }
        });

        let client = Client::new(Some(&format!("unix://{}", socket.display()))).unwrap();
        Self { client, requests, _dir: dir }
    }

    async fn run(&self, line: &str) -> Result<()> {
        let argv: Vec<_> = format!("meshctl {line}").split(' ').map(str::to_owned).collect();
        match crate::parse(&argv)?.command {
            Command::Volume(command) => super::run(&self.client, command).await,
            Command::Node(command) => crate::node::run(&self.client, command).await,
            _ => panic!("{line}"),
        }
    }

    async fn fails(&self, line: &str, expected: &str) {
        let text = self.run(line).await.unwrap_err().to_string();
        assert!(text.contains(expected), "{line}: {text}");
    }

    fn requests(&self) -> Vec<String> {
        self.requests.try_iter().collect()
    }
}

fn ok(body: Value) -> String {
    format!("HTTP/1.1 200 OK\r\n\r\n{body}\n")
}

fn moved(volumes: &[&str]) -> String {
    ok(json!({"Done": {"Volumes": volumes, "From": "w1", "Node": "w2"}}))
}

fn homes(names: &[&str]) -> String {
    let home = |name: &&str| json!({"Name": name, "Node": "w1", "Home": true, "Services": ["db"]});
    let mut copies: Vec<_> = names.iter().map(home).collect();
    copies.push(json!({"Name": "stale", "Node": "w1"}));
    ok(json!({"Copies": copies}))
}

#[tokio::test]
async fn only_a_result_makes_a_move_succeed() {
    let responses = vec![
        ok(json!({"Status": "copying"})),
        CHUNKED.to_owned(),
        ok(json!({"Error": "the disk is full"})),
        moved(&["rows"]),
    ];
    let daemon = Daemon::start(responses);

    for expected in ["without a result", "interrupted", "the disk is full"] {
        daemon.fails("volume move rows w2", expected).await;
    }
    daemon.run("volume move --timeout 1500ms rows w2").await.unwrap();
    assert!(daemon.requests()[3].contains("/mesh/volume/rows/move?timeout=2 "));
}

#[tokio::test]
async fn only_a_whole_backup_replaces_the_file() {
    let daemon = Daemon::start(vec![CHUNKED.to_owned(), format!("{CHUNKED}0\r\n\r\n")]);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("rows.tar");
    fs::write(&file, "old").unwrap();
    let line = format!("volume backup rows {}", file.display());

    daemon.fails(&line, "broke off").await;
    assert_eq!(fs::read_to_string(&file).unwrap(), "old");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);

    daemon.run(&line).await.unwrap();
    assert_eq!(fs::read_to_string(&file).unwrap(), "new");
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
}

#[tokio::test]
async fn a_damaged_backup_does_not_replace_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let volumes = Volumes::open(&dir.path().join("volumes")).unwrap();
    let volume = volumes.create(NewVolume::default()).unwrap();
    fs::write(volume.path.join("rows"), "first row").unwrap();
    let mut archive = Vec::new();
    volumes.freeze(&volume.name).unwrap().pack(&mut archive).unwrap();
    let archive = String::from_utf8(archive).unwrap();

    let bodies = [&archive.replace("first", "worst"), &archive[..3584], &archive];
    let responses = bodies.map(|body| format!("HTTP/1.1 200 OK\r\n\r\n{body}"));
    let daemon = Daemon::start(responses.into());
    let file = dir.path().join("rows.tar");
    fs::write(&file, "old").unwrap();
    let line = format!("volume backup rows {}", file.display());

    for expected in ["the content of ./rows", "truncated"] {
        daemon.fails(&line, expected).await;
        assert_eq!(fs::read_to_string(&file).unwrap(), "old");
    }
    daemon.run(&line).await.unwrap();
    assert_eq!(fs::read_to_string(&file).unwrap(), archive);
}

#[tokio::test]
async fn a_wrong_file_stops_no_service() {
    let daemon = Daemon::start(Vec::new());
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().display();

    for ending in ["", "/missing/", "/missing/rows.tar"] {
        daemon.fails(&format!("volume backup rows {path}{ending}"), "cannot write").await;
    }
    daemon.fails(&format!("volume restore --force rows {path}"), "is a directory").await;
    daemon.fails("volume backup --format json rows -", "standard output").await;
    assert!(daemon.requests().is_empty());
}

#[tokio::test]
async fn a_store_without_homes_drains_no_node_with_its_volumes() {
    Daemon::at_level(4, Vec::new()).fails(DRAIN, "needs level 5").await;
}

#[tokio::test]
async fn a_drain_moves_nothing_unless_every_volume_can_move() {
    let responses = vec![homes(&["a", "b"]), moved(&["a"]), ok(json!({"Error": "no node fits"}))];
    let daemon = Daemon::start(responses);

    daemon.fails("node update --availability pause --move-volumes w1", "needs").await;
    daemon.fails(DRAIN, "no node fits").await;
    assert!(daemon.requests()[1..].iter().all(|request| request.contains(r#""DryRun":true"#)));
}

#[tokio::test]
async fn companions_move_once_and_host_paths_are_named() {
    let both = moved(&["a", "b"]);
    let rest = homes(&["/srv"]);
    let responses = vec![homes(&["/srv", "a", "b"]), both.clone(), both, rest.clone(), rest];
    let daemon = Daemon::start(responses);

    departure::move_all(&daemon.client, "w1", false).await.unwrap();
    assert!(daemon.requests()[2].contains(r#""DryRun":false"#));

    let left = departure::left_behind(&daemon.client, "w1", departure::Kind::Drain).await;
    let warnings = left.warnings;
    assert_eq!(warnings.len(), 1);
    assert!(warnings[0].starts_with("host path /srv stays behind on node w1"));
}

#[tokio::test]
async fn a_drain_fails_only_for_data_that_keeps_a_task_on_the_node() {
    let copies = json!({"Copies": [
        {"Name": "rows", "Home": true, "HeldServices": ["db"], "ActiveServices": ["db"]},
        {"Name": "idle", "Home": true, "HeldServices": ["stopped"]},
        {"Name": "unused", "Home": true, "Services": ["web"], "Blank": true},
    ]});
    let daemon = Daemon::start(vec![ok(copies)]);

    let left = departure::left_behind(&daemon.client, "w1", departure::Kind::Drain).await;

    let error = left.check_drained("w1").unwrap_err().to_string();
    assert!(
        error.contains(": db (volume rows). ") && error.contains("--move-volumes w1"),
        "{error}"
    );
    assert!(error.contains("`meshctl volume use --from w1 VOLUME NODE`"), "{error}");
    assert_eq!(left.warnings.len(), 1);
    assert!(left.warnings[0].contains("service stopped will start there again"));
}

#[tokio::test]
async fn a_node_is_removed_even_if_its_volumes_and_addresses_are_unknown() {
    let daemon = Daemon::start(vec![String::new(), String::new(), ok(json!({}))]);

    daemon.run("node rm w1").await.unwrap();
    assert!(daemon.requests()[2].starts_with("DELETE"));
}
