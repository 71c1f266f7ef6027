//! Opens the data that each release has stored, and compares it with what that release reported.
//!
//! `tests/frozen/README.md` describes the archives. They are never made again: if a test fails,
//! an upgrade would lose or change a user's data. Only what clients and other nodes see is
//! compared, so the store's own types are free to change.

mod api;
mod findings;
mod node_files;
mod rise;

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use bytes::Bytes;
use clap::Parser as _;
use mesh_control::{
    command::{Command, Proposal},
    level::Level,
    model::{Role, UnlockKey},
    store::{Marks, Store, Survivor},
};
use mesh_raft::{Raft, RaftConfig, RpcKind, Transport, TransportError};
use mesh_types::NodeNumber;
use ruzstd::decoding::StreamingDecoder;
use serde_json::{Value, json};

use self::{api::FrozenApi, findings::Findings};
use crate::{
    backup::Backup,
    cli::Cli,
    identity::Identity,
    node::{base::persist, membership::manager_parts},
    options::Options,
};

/// Declares the test of an archive, whose first and last releases have these levels.
macro_rules! frozen {
    ($test:ident, $name:literal, $levels:expr) => {
        #[tokio::test]
        async fn $test() {
            let archive =
                include_bytes!(concat!("../../../../../../tests/frozen/", $name, ".tar.zst"));
            check_archive(archive, $levels).await;
        }
    };
}

frozen!(release_0_1_opens_whole, "0.1", Levels { first: 1, last: 1 });
frozen!(release_0_2_opens_whole, "0.2", Levels { first: 2, last: 2 });
frozen!(release_0_3_opens_whole, "0.3", Levels { first: 3, last: 3 });
frozen!(release_0_4_opens_whole, "0.4", Levels { first: 4, last: 4 });
frozen!(release_0_5_opens_whole, "0.5", Levels { first: 5, last: 5 });
frozen!(an_upgrade_from_0_1_to_0_5_opens_whole, "0.1-to-0.5", Levels { first: 1, last: 5 });

/// The API leaves out what has expired, so these lists are looked up in the store.
const EXPIRING: [&str; 2] = ["/mesh/join-tokens", "/mesh/logins"];

/// The levels of the releases that have written an archive.
#[derive(Clone, Copy)]
struct Levels {
    first: u8,
    last: u8,
}

/// A folder of an archive: a cluster at one moment.
struct Moment {
    dir: PathBuf,
    levels: Levels,
    /// What the release's API answered about the cluster, by path.
    answers: Value,
    unlock_key: Option<UnlockKey>,
    nodes: Vec<FrozenNode>,
}

/// A node whose state directory was saved.
struct FrozenNode {
    name: &'static str,
    options: Options,
    identity: Identity,
}

async fn check_archive(archive: &[u8], levels: Levels) {
    let root = tempfile::tempdir().unwrap();
    let decoder = StreamingDecoder::new(archive).unwrap();
    tar::Archive::new(decoder).unpack(root.path()).unwrap();

    let mut findings = Findings::new(levels.last);
    for entry in fs::read_dir(root.path()).unwrap() {
        let moment = Moment::open(entry.unwrap().path(), levels);
        moment.check(&mut findings).await;
    }

    findings.assert_none();
}

impl Moment {
    fn open(dir: PathBuf, levels: Levels) -> Self {
        let unlock_key = fs::read_to_string(dir.join("unlock-key")).ok().map(|text| {
            let encoded = text.trim().strip_prefix("SWMKEY-1-").unwrap();
            UnlockKey(STANDARD_NO_PAD.decode(encoded).unwrap().try_into().unwrap())
        });

        let names = ["m1", "w1"].into_iter().filter(|name| dir.join(name).exists());
        let nodes = names.map(|name| FrozenNode::open(&dir, name, unlock_key)).collect();
        let answers = read_json(&dir.join("cluster.json"));

        Self { dir, levels, answers, unlock_key, nodes }
    }

    /// Names a check in the report.
    fn title(&self, subject: &str) -> String {
        format!("{}, {subject}", self.dir.file_name().unwrap().display())
    }

    fn manager(&self) -> &FrozenNode {
        self.nodes.iter().find(|node| node.identity.role == Role::Manager).unwrap()
    }

    async fn check(&self, findings: &mut Findings) {
        let config = self.manager().raft_config();
        let started = start(config.clone()).await;
        assert_eq!(started.level, Level::from(self.levels.last));

        // This comes first, because later requests add to the audit trail.
        for node in &self.nodes {
            node_files::check(findings, self, node, &started).await;
        }
        self.check_store(findings, "started", &started).await;

        let salvaged = mesh_raft::salvage(&config).await.unwrap();
        findings.same_store(&self.title("--force-new-cluster"), &started, salvaged);

        if let Ok(file) = fs::read(self.dir.join("backup")) {
            self.check_backup(findings, &file, &started).await;
        }

        // The leader raises the level right after an upgrade, which runs the migrations.
        let held = raise(started, Level::OLDEST);
        let raised = raise(held.clone(), Level::OWN);
        rise::check(findings, self, &held, &raised).await;
        self.check_store(findings, "raised", &raised).await;
    }

    /// Compares a store with the release's answers, and with what it had sent to its nodes.
    async fn check_store(&self, findings: &mut Findings, how: &str, store: &Store) {
        self.check_answers(findings, how, store).await;
        self.check_expiring(findings, how, store);

        for node in &self.nodes {
            let title = self.title(&format!("{how}, sent to {}", node.name));
            node_files::check_records(findings, &title, node, store);
            node_files::check_assignments(findings, &title, node, store);
        }
    }

    async fn check_answers(&self, findings: &mut Findings, how: &str, store: &Store) {
        let api = FrozenApi::new(self.manager(), store);
        for (path, answer) in self.answers.as_object().unwrap() {
            if !EXPIRING.contains(&path.as_str()) {
                findings.kept(&self.title(how), path, answer, &api.get(path).await);
            }
        }

        // The API never shows a secret's data.
        if let Some(secret) = store.secrets.values().find(|secret| secret.spec.name == "word") {
            assert_eq!(secret.spec.data.bytes(), b"sesame");
        }
    }

    fn check_expiring(&self, findings: &mut Findings, how: &str, store: &Store) {
        let [tokens, logins] = EXPIRING.map(|path| self.answers[path].as_array());

        for token in tokens.into_iter().flatten() {
            let id = store.join_tokens.keys().find(|id| json!(id) == token["ID"]);
            findings.kept(&self.title(how), "join token", &token["ID"], &json!(id));
        }

        for login in logins.into_iter().flatten() {
            let mut subjects = store.logins.current.values().map(|stored| &stored.subject);
            let subject = subjects.find(|subject| json!(subject) == login["Subject"]);
            findings.kept(&self.title(how), "login", &login["Subject"], &json!(subject));
        }
    }

    async fn check_backup(&self, findings: &mut Findings, file: &[u8], replayed: &Store) {
        let backup = Backup::decode(file, self.unlock_key).unwrap();
        let settings = persist::settings(self.manager().state_dir()).unwrap();
        assert_eq!(backup.node, self.manager().identity.node);
        assert_eq!(backup.publishes_everywhere, settings.publishes_everywhere);
        assert_eq!(backup.publishes_at_routes, settings.publishes_at_routes);

        // The backup is the store that the release itself had computed from the log. So this also
        // compares the fields that no client sees.
        findings.same_store(&self.title("backup"), replayed, backup.store.clone());

        let mut restored = backup.store;
        let survivor =
            Survivor { id: backup.node, address: settings.address, vtep: settings.vtep, nat: None };
        restored.recover(survivor, Marks::default(), frozen_at_ms(replayed)).unwrap();
        self.check_answers(findings, "restored", &restored).await;
    }
}

impl FrozenNode {
    fn open(moment: &Path, name: &'static str, unlock_key: Option<UnlockKey>) -> Self {
        let state_dir = moment.join(name);
        let arguments = ["meshd", "--state-dir", state_dir.to_str().unwrap()];
        let options = Cli::parse_from(arguments).options;

        let mut identity = Identity::load(&state_dir).unwrap().unwrap();
        assert_eq!(identity.is_locked(), unlock_key.is_some());
        if let Some(key) = unlock_key {
            identity = identity.unlock(key).unwrap();
        }

        Self { name, options, identity }
    }

    fn state_dir(&self) -> &Path {
        &self.options.state_dir
    }

    fn raft_config(&self) -> RaftConfig {
        let address = persist::settings(self.state_dir()).unwrap().address;
        let config = manager_parts::raft_config(&self.options, &self.identity, address);

        RaftConfig { resume: true, ..config }
    }
}

fn raise(mut store: Store, level: Level) -> Store {
    let proposal = Proposal { now_ms: frozen_at_ms(&store), command: Command::RaiseLevel(level) };
    store.apply(store.revision.next().unwrap(), &proposal).unwrap();
    store
}

/// Starts raft as the daemon does, and returns the store that its snapshot and log yield.
async fn start(config: RaftConfig) -> Store {
    let raft = Raft::start(config, Arc::new(NoPeers)).await.unwrap();
    let store = raft.read(Store::clone);

    raft.shutdown().await;
    store
}

/// Keeps raft from calling the addresses of the lab that is long gone.
struct NoPeers;

#[async_trait]
impl Transport for NoPeers {
    async fn call(
        &self,
        _: NodeNumber,
        _: SocketAddr,
        _: RpcKind,
        _: Bytes,
        _: Duration,
    ) -> Result<Bytes, TransportError> {
        Err(TransportError::Unreachable("this test has no network".into()))
    }
}

/// A time for the commands that a test applies, so that the machine's clock does not matter.
fn frozen_at_ms(store: &Store) -> u64 {
    store.cluster.as_ref().unwrap().meta.updated_ms + 3_600_000
}

fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}
