//! Tests moves, backups, restores and prunes on a manager `m1` and a worker `w1`.

use std::{fs, time::Duration};

use mesh_control::{
    command::{Command, NewNode, NodeReport, VolumeChange},
    level::Level,
    model::{NodeDescription, NodeState, NodeStatus, Role},
    volumes::{home_nodes, plan_backup},
};
use mesh_server::NodeApi;
use mesh_types::LockId;
use mesh_volume::NewVolume;
use serde_json::{Value, json};

use crate::{Server, fake, http, message};

const ARCHIVE: &str = "/mesh/volume/data/archive";
const PRUNE: &str = "/volumes/prune?filters={%22all%22:[%22true%22]}";

async fn cluster(name: &str) -> (Server, Server) {
    let manager = Server::manager(&format!("{name}-m1")).await;
    let worker = Server::start(&format!("{name}-w1"));
    let token = json!({"RemoteAddrs": ["192.0.2.11:2377"], "JoinToken": fake::TOKEN});
    assert_eq!(worker.post("/swarm/join", token).await.0, 200);
    manager.fake.set_peer(&worker.fake);
    worker.fake.set_peer(&manager.fake);

    let node = NewNode::example(worker.fake.id(), Role::Worker, ([192, 0, 2, 12], 2377).into());
    manager.fake.propose(Command::AddNode(Box::new(node))).await.unwrap();
    manager.fake.propose(Command::RaiseLevel(Level::OWN)).await.unwrap();

    for (id, name) in [(manager.fake.id(), "m1"), (worker.fake.id(), "w1")] {
        let status = Some(NodeStatus { state: NodeState::Ready, ..NodeStatus::default() });
        let description =
            NodeDescription { hostname: name.into(), level: Level::OWN, ..Default::default() };
        let report = NodeReport { id, status, description: Some(description) };
        manager.fake.propose(Command::ReportNodes(vec![report])).await.unwrap();
    }
    (manager, worker)
}

fn volume(name: &str) -> NewVolume {
    let labels = [("tier".to_owned(), "db".to_owned())].into();
    NewVolume { name: Some(name.to_owned()), labels, ..NewVolume::default() }
}

fn write(server: &Server, name: &str, rows: &str) {
    let volume = server.fake.volumes().create(volume(name)).unwrap();
    fs::write(volume.path.join("rows"), rows).unwrap();
}

fn rows(server: &Server, name: &str) -> String {
    fs::read_to_string(server.fake.volumes().get(name).unwrap().path.join("rows")).unwrap()
}

async fn create_share(server: &Server) {
    let options = json!({"type": "tmpfs", "device": "tmpfs"});
    let input = json!({"Name": "share", "DriverOpts": options});
    assert_eq!(server.post("/volumes/create", input).await.0, 201);
}

/// Creates a service without tasks, whose volumes are on `node`.
async fn create_service(manager: &Server, volumes: &[&str], node: &str) {
    let mount = |name| json!({"Type": "volume", "Source": name, "Target": format!("/{name}")});
    let mounts: Value = volumes.iter().map(mount).collect();
    let spec = json!({
        "Name": "db", "Mode": {"Replicated": {"Replicas": 0}},
        "TaskTemplate": {"ContainerSpec": {"Image": "postgres", "Mounts": mounts}},
    });
    assert_eq!(manager.post("/services/create", spec).await.0, 201);

    let answer = manager.post("/mesh/service/db/homes", json!({"Slots": {"1": node}})).await;
    assert_eq!(answer, (204, Value::Null));
}

/// Returns the status and the last line.
async fn operate(manager: &Server, path: &str, input: Value) -> (u16, Value) {
    let path = format!("/mesh/volume/{path}");
    let body = input.to_string().into_bytes();
    let answer = http::send(&manager.dir, "POST", &path, "application/json", body).await;
    (answer.status, serde_json::from_str(answer.text().lines().next_back().unwrap()).unwrap())
}

fn homes(manager: &Server, name: &str) -> Vec<String> {
    let mut names = Vec::new();
    let read = manager.fake.read(&mut |store| {
        names.extend(home_nodes(store, name).into_iter().map(|node| store.node_name(node)));
    });
    read.unwrap();
    names
}

fn is_locked(manager: &Server) -> bool {
    let mut is_locked = false;
    manager.fake.read(&mut |store| is_locked = !store.volume_locks.is_empty()).unwrap();
    is_locked
}

#[tokio::test]
async fn a_move_takes_companions_along_and_overwrites_only_if_asked() {
    let (manager, worker) = cluster("move").await;
    write(&manager, "data", "first");
    write(&manager, "wal", "log");
    create_service(&manager, &["data", "wal"], "m1").await;

    let (_, planned) = operate(&manager, "data/move", json!({"DryRun": true})).await;
    assert_eq!(planned["Done"]["Node"], "w1", "{planned}");
    assert!(worker.fake.volumes().list().is_empty());

    manager.fake.lose_answer_to_commit();
    for from in ["m1", ""] {
        let (_, moved) = operate(&manager, "data/move", json!({"Node": "w1"})).await;
        assert_eq!(moved["Done"]["From"], from, "{moved}");
    }
    let (_, again) = operate(&manager, "data/move", json!({"Node": "w1", "From": "m1"})).await;
    assert_eq!(again["Done"]["From"], "", "{again}");
    assert_eq!([rows(&worker, "data"), rows(&worker, "wal")], ["first", "log"]);
    assert_eq!(worker.fake.volumes().get("wal").unwrap().labels["tier"], "db");
    assert_eq!(homes(&manager, "wal"), ["w1"]);

    let (_, listed) = manager.get("/mesh/volumes?node=w1").await;
    assert_eq!(listed["Copies"][0]["Services"], json!(["db"]), "{listed}");
    let (_, recorded) = manager.get("/mesh/volumes?node=m1&recorded=true").await;
    assert!(recorded["Copies"][0].is_null(), "{recorded}");

    write(&worker, "data", "second");
    let (status, refused) = operate(&manager, "data/move", json!({})).await;
    assert!(status == 409 && message(&refused).contains("--overwrite"), "{refused}");
    assert_eq!(rows(&manager, "data"), "first");

    operate(&manager, "data/move", json!({"Overwrite": true})).await;
    assert_eq!(rows(&manager, "data"), "second");
    assert!(!is_locked(&manager));
}

#[tokio::test]
async fn operations_are_refused_before_anything_stops() {
    let (manager, _worker) = cluster("refusals").await;
    write(&manager, "data", "first");
    create_share(&manager).await;
    create_service(&manager, &["data", "share"], "m1").await;

    for (path, status, expected) in [
        ("%2Fsrv/move", 400, "not a valid name"),
        ("none/move", 404, "no such volume"),
        ("share/move", 400, "mount options"),
        ("data/move", 409, "--leave-behind"),
        ("data/move?timeout=soon", 400, "invalid timeout"),
        ("data/use", 404, "no such volume"),
    ] {
        let (got, answer) = operate(&manager, path, json!({"Node": "w1"})).await;
        assert!(got == status && message(&answer).contains(expected), "{path}: {got} {answer}");
    }

    let (_, moved) = operate(&manager, "data/move", json!({"LeaveBehind": true})).await;
    assert_eq!(moved["Done"]["Volumes"], json!(["data"]), "{moved}");
    assert_eq!(homes(&manager, "share"), ["m1"]);
}

#[tokio::test]
async fn a_backup_is_restored_whole_or_not_at_all() {
    let (manager, worker) = cluster("archive").await;
    write(&worker, "data", "first");
    create_service(&manager, &["data"], "w1").await;

    for server in [&manager, &worker] {
        let backup = http::send(&server.dir, "GET", ARCHIVE, "", Vec::new()).await;
        assert_eq!(backup.status, 200, "{}", backup.text());
        write(&worker, "data", "second");

        for (length, status, expected) in [(700, 400, "second"), (backup.body.len(), 200, "first")]
        {
            let archive = backup.body[..length].to_vec();
            let answer = http::send(&server.dir, "PUT", ARCHIVE, "", archive).await;
            assert_eq!(answer.status, status, "{}", answer.text());
            assert_eq!(rows(&worker, "data"), expected);
        }
        assert!(!is_locked(&manager));
    }

    let (_, audit) = manager.get("/mesh/audit?object=data").await;
    let audit = audit.to_string();
    assert!(audit.contains("volume backup") && audit.contains("volume restore"), "{audit}");
}

#[tokio::test]
async fn a_restore_warns_if_services_may_not_see_it() {
    let (manager, worker) = cluster("stray").await;
    write(&manager, "data", "first");
    create_service(&manager, &["data"], "m1").await;
    let backup = http::send(&manager.dir, "GET", ARCHIVE, "", Vec::new()).await;

    for (server, path, expected) in [
        (&manager, "typo/archive", "a new one was created"),
        (&worker, "data/archive", "a new one was created"),
        (&worker, "data/archive", "may use another"),
        (&manager, "data/archive?node=w1", "use another copy"),
    ] {
        let path = format!("/mesh/volume/{path}");
        let answer = http::send(&server.dir, "PUT", &path, "", backup.body[..].to_vec()).await;
        assert!(answer.text().contains(expected), "{path}: {}", answer.text());
    }
}

#[tokio::test]
async fn a_lock_ends_with_a_timeout_and_with_its_client() {
    let (manager, _worker) = cluster("unlock").await;
    let task = mesh_types::TaskId::from_bits(7).to_string();
    manager.fake.volumes().take(volume("data"), &task).unwrap();

    let (status, answer) = manager.get(&format!("{ARCHIVE}?timeout=0")).await;
    assert!(status == 409 && message(&answer).contains(&task), "{answer}");
    assert!(!is_locked(&manager));

    let until = async |wanted: bool| {
        while is_locked(&manager) != wanted {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        answer = manager.get(ARCHIVE) => panic!("{answer:?}"),
        () = until(true) => {}
    }
    tokio::time::timeout(Duration::from_secs(10), until(false)).await.unwrap();
}

#[tokio::test]
async fn a_prune_keeps_what_services_need_and_fails_closed() {
    let (manager, worker) = cluster("prune").await;
    write(&worker, "data", "first");
    write(&worker, "spare", "");
    create_share(&worker).await;
    create_service(&manager, &["data"], "w1").await;

    manager.fake.set_leaderless(true);
    assert_eq!(worker.json("POST", PRUNE, None).await.0, 503);
    manager.fake.set_leaderless(false);

    let (_, pruned) = worker.json("POST", PRUNE, None).await;
    assert_eq!(pruned["VolumesDeleted"], json!(["spare"]));
    assert_eq!(pruned["VolumesKept"], json!({"data": "service db may need its data"}));
}

#[tokio::test]
async fn only_a_lock_prevents_a_removal() {
    let (manager, worker) = cluster("removal").await;
    write(&worker, "data", "first");
    create_service(&manager, &["data"], "w1").await;

    let node = worker.fake.id();
    let mut lock = None;
    manager.fake.read(&mut |store| lock = plan_backup(store, "data", node).ok()).unwrap();
    let id = LockId::from_bits(1);
    let lock = Box::new(lock.unwrap());

    for (change, status) in
        [(VolumeChange::Lock { id, lock }, 409), (VolumeChange::Unlock { id }, 204)]
    {
        manager.fake.propose(Command::ChangeVolumes(change)).await.unwrap();
        assert_eq!(worker.json("DELETE", "/volumes/data", None).await.0, status);
    }
    assert!(homes(&manager, "data").is_empty());

    write(&worker, "data", "second");
    manager.fake.set_leaderless(true);
    assert_eq!(worker.json("DELETE", "/volumes/data", None).await.0, 204);
}

#[tokio::test]
async fn a_refused_restore_says_why_during_a_large_upload() {
    let server = Server::start("upload");
    create_share(&server).await;

    for (name, expected) in [("share", "mount options"), ("data", "the archive")] {
        let path = format!("/mesh/volume/{name}/archive");
        let answer = http::send(&server.dir, "PUT", &path, "", vec![b'x'; 16 << 20]).await;
        assert!(answer.text().contains(expected), "{name}: {}", answer.text());
    }
}

#[tokio::test]
async fn a_move_never_picks_the_home_of_another_slot() {
    let (manager, worker) = cluster("pick").await;
    write(&manager, "data", "first");
    write(&worker, "data", "second");
    create_service(&manager, &["data"], "m1").await;
    let slots = json!({"Slots": {"1": "m1", "2": "w1"}});
    assert_eq!(manager.post("/mesh/service/db/homes", slots).await.0, 204);

    let input = json!({"From": "m1", "Overwrite": true});
    let (status, refused) = operate(&manager, "data/move", input).await;
    assert!(status == 409 && message(&refused).contains("replica's home"), "{refused}");
    assert_eq!(rows(&worker, "data"), "second");
}

#[tokio::test]
async fn a_stopped_container_holds_even_an_old_copy() {
    let (manager, worker) = cluster("old-copy").await;
    create_service(&manager, &["data"], "m1").await;
    let container = mesh_types::TaskId::from_bits(7).to_string();
    let users = worker.fake.volumes().take(volume("data"), &container).unwrap().users;
    assert!(worker.fake.volumes().dismiss("data", &users).is_err());

    worker.fake.volumes().end(&container);
    assert_eq!(worker.json("DELETE", "/volumes/data", None).await.0, 409);

    worker.fake.volumes().dismiss("data", &users).unwrap();
    assert_eq!(worker.json("DELETE", "/volumes/data", None).await.0, 204);
}
