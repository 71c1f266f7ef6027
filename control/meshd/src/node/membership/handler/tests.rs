//! Tests RPC access control. Each caller must get exactly the rights that the policy table grants,
//! based on its certificate and its current role in the store. The tests make real connections to
//! one manager, with callers of every kind.

mod sessions;

use std::{net::SocketAddr, path::PathBuf, time::SystemTime};

use mesh_control::{
    admission,
    command::{Command, InitCluster, NewNode, NodeReport, Proposal, TaskChange},
    level::Level,
    model::{
        Availability, NodeDescription, NodeSpec, NodeState, NodeStatus, SecretSpec, UpdateState,
    },
    token::JoinToken,
};
use mesh_raft::{Raft, RaftConfig};
use mesh_types::{
    NodeNumber, SecretId, ServiceId,
    nat::Nat,
    secret::{SecretKind, SecretRef},
    spec::{EndpointMode, Runtime, ServiceMode, ServiceSpec, TaskSpec, UpdatePolicy},
    task::{Content, TaskState},
};

use super::*;
use crate::{
    fixtures::Cluster,
    identity::Identity,
    node::manager::{join_check, tests::NoPeers},
    rpc::{CallError, Route, RpcClient, RpcServer, client, fixtures::all_routes, messages::Place},
    tls::{ClientTls, Expect, ServerTls},
};

const TIMEOUT: Duration = Duration::from_secs(10);

/// A running manager with number 1.
struct Fixture {
    cluster: Cluster,
    handler: Arc<Handler>,
    records: watch::Sender<Arc<RecordSet>>,
    manager: Arc<Manager>,
    server: RpcServer,
    dir: PathBuf,
}

const SECRETS: ([u8; 16], [u8; 16]) = ([1; 16], [2; 16]);

fn session_request() -> SessionRequest {
    SessionRequest { description: NodeDescription::example(), ..SessionRequest::default() }
}

impl Fixture {
    /// Starts a manager that was admitted but has not received its store yet.
    async fn joining(name: &str) -> Self {
        let cluster = Cluster::new(1);
        let dir = std::env::temp_dir().join(format!("meshd-handler-{}-{name}", std::process::id()));
        let _ = std::fs::remove_dir_all(&dir);
        let records = watch::Sender::default();
        let handler = Arc::new(Handler::new(records.subscribe(), dir.join("drivers")));
        let identity = cluster.node(1, Role::Manager);
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let tls = ServerTls::new(&identity).unwrap();
        let server = RpcServer::bind(any, tls, Arc::clone(&handler) as _).await.unwrap();
        let config = RaftConfig::new(dir.clone(), NodeNumber::MIN, server.address(), [1; 32]);
        let raft = Raft::start(config, Arc::new(NoPeers)).await.unwrap();
        let manager = Manager::new(raft);
        handler.set_manager(Some(Arc::clone(&manager)));
        let feeds = Arc::clone(&manager);
        tokio::spawn(async move { feeds.run_feeds().await });
        Self { cluster, handler, records, manager, server, dir }
    }

    async fn start(name: &str) -> Self {
        let fixture = Self::joining(name).await;
        fixture.manager.raft.bootstrap().await.unwrap();
        fixture.propose(Command::RaiseLevel(Level::OWN)).await;
        fixture
            .propose(Command::Init(Box::new(InitCluster {
                id: fixture.cluster.id,
                ca_cert_pem: fixture.cluster.root.cert_pem.clone(),
                ca_key_pem: fixture.cluster.root.key_pem.to_string(),
                worker_secret: SECRETS.0,
                manager_secret: SECRETS.1,
                ..InitCluster::example(new_node(1, Role::Manager))
            })))
            .await;
        fixture
    }

    async fn propose(&self, command: Command) {
        let proposal = Proposal { now_ms: 1, command };
        self.manager.raft.propose(proposal).await.unwrap();
    }

    async fn add(&self, n: u64, role: Role) -> RpcClient {
        self.propose(Command::AddNode(Box::new(new_node(n, role)))).await;
        client(&self.cluster.node(n, role))
    }

    async fn remove(&self, n: u64) {
        let id = NodeId::from_bits(u128::from(n));
        self.propose(Command::RemoveNode { id, force: true }).await;
    }

    /// Gives the handler a record of each node in the store, with its role. A real daemon receives
    /// these records over its session with a manager.
    fn record(&self) {
        let mut records = RecordSet::default();
        self.manager.raft.read(|store| {
            for node in store.nodes.values() {
                let record = NodeRecord {
                    id: node.id,
                    number: node.number,
                    name: String::new(),
                    vtep: node.vtep,
                    address: node.vtep,
                    manager: node.spec.role == Role::Manager,
                    esp_port: NodeRecord::ESP_PORT,
                    gossip_port: Default::default(),
                    lost: false,
                    drained: false,
                    shares_watching: false,
                    in_zone: None,
                    nat: None,
                    ipv6: true,
                    labels: Default::default(),
                };
                records.nodes.insert(node.number, record);
            }
        });
        self.records.send_replace(Arc::new(records));
    }

    async fn call(&self, caller: &RpcClient, route: Route) -> Answer {
        let (at, body) = (self.server.address(), Bytes::from_static(b"\x80"));
        match caller.call_bytes(at, Expect::Member, route, body, TIMEOUT).await {
            Err(CallError::Refused(error)) => match error.kind {
                RpcErrorKind::Denied => Answer::Denied,
                RpcErrorKind::NotFound => Answer::Removed,
                // Any other result means that the call passed the access check. It may then have
                // failed on its empty body, or on a component that the fixture lacks.
                _ => Answer::Allowed,
            },
            Err(CallError::Unreachable { .. } | CallError::Broken { .. }) => Answer::Disconnected,
            Err(other) => panic!("{route}: {other}"),
            Ok(_) => Answer::Allowed,
        }
    }

    fn counter(&self, name: &str) -> u64 {
        let all = self.handler.refusals.counters().into_iter();
        let found = all.chain(self.handler.admission.counters()).find(|(known, _)| *known == name);
        found.unwrap().1
    }

    async fn join(&self, token: &str) -> Result<JoinResponse, CallError> {
        self.join_with(token, &pki::generate_key().unwrap()).await
    }

    /// Joins as a node that does not ask the manager to connect back and
    /// check its address.
    async fn join_with(&self, token: &str, key: &str) -> Result<JoinResponse, CallError> {
        let request = JoinRequest {
            token: token.to_owned(),
            csr: None,
            call_back: None,
            description: NodeDescription::example(),
            address: SocketAddr::from(([192, 0, 2, 21], 2377)),
            vtep: None,
            availability: Availability::Active,
        };
        client::join(self.server.address(), key, self.cluster.digest(), &request, TIMEOUT).await
    }

    async fn stop(self) {
        self.manager.raft.shutdown().await;
        std::fs::remove_dir_all(&self.dir).unwrap();
    }
}

fn new_node(n: u64, role: Role) -> NewNode {
    let address = ([192, 0, 2, n as u8], 2377).into();
    NewNode::example(NodeId::from_bits(u128::from(n)), role, address)
}

fn client(identity: &Identity) -> RpcClient {
    RpcClient::new(ClientTls::member(identity).unwrap())
}

type Expected<'a> = &'a dyn Fn(Route) -> Answer;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Answer {
    Allowed,
    Denied,
    Removed,
    Disconnected,
}

/// A joining manager first tries to open its session with itself. It must refuse that session at
/// once instead of waiting for a leader, because it receives the raft store only after it has moved
/// on to another manager and reported there.
#[tokio::test(flavor = "multi_thread")]
async fn a_joining_manager_refuses_sessions_without_waiting() {
    let fixture = Fixture::joining("joining").await;
    let own = client(&fixture.cluster.node(1, Role::Manager));
    let (at, body) = (fixture.server.address(), Bytes::from_static(b"\x80"));
    let answer = own.call_bytes(at, Expect::Member, Route::Session, body, TIMEOUT).await;
    let Err(CallError::Refused(error)) = answer else { panic!("{answer:?}") };
    // The refusal must say that the manager is still starting. Any wait for a leader would have
    // ended in a different error.
    assert!(error.to_string().contains(STARTING), "{error}");
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn access_follows_the_certificate_and_the_store() {
    let fixture = Fixture::start("table").await;
    let worker = fixture.add(2, Role::Worker).await;
    let manager = fixture.add(3, Role::Manager).await;
    let demoted = fixture.add(4, Role::Manager).await;
    let node = fixture.manager.raft.read(|store| store.nodes[&NodeId::from_bits(4)].clone());
    let spec = NodeSpec { role: Role::Worker, ..node.spec };
    fixture.propose(Command::UpdateNode { id: node.id, version: node.meta.version, spec }).await;
    let removed_manager = fixture.add(5, Role::Manager).await;
    let removed_worker = fixture.add(6, Role::Worker).await;
    fixture.remove(5).await;
    fixture.remove(6).await;
    fixture.record();
    let long_ago = SystemTime::now() - Duration::from_secs(30 * 24 * 3600);
    let expired = client(&fixture.cluster.node_since(3, Role::Manager, long_ago));
    // `stranger` has a certificate with this cluster's names but from another root CA, so it must
    // be rejected.
    let mut stranger = Cluster::new(1).node(3, Role::Manager);
    stranger.ca_pem.clone_from(&fixture.cluster.root.cert_pem);
    let stranger = client(&stranger);
    let mixed = Cluster { root: fixture.cluster.root.clone(), ..Cluster::new(2) };
    let mut mixed = mixed.node(3, Role::Manager);
    mixed.cluster = fixture.cluster.id;
    let mixed = client(&mixed);
    let key = pki::generate_key().unwrap();
    let joiner = RpcClient::new(ClientTls::joiner(&key, fixture.cluster.digest()).unwrap());

    let for_node = |route| {
        let open = [
            Route::Session,
            Route::Report,
            Route::Renew,
            Route::Leave,
            Route::AntiEntropy,
            Route::Keys,
            Route::Link,
            Route::Secrets,
            Route::TaskApi,
            Route::Attachments,
            Route::Managers,
            Route::Neighbour,
            Route::TakeOver,
            Route::RoutedCopy,
            Route::RoutedCover,
            Route::RoutedResets,
            Route::Outgoing,
            Route::OutgoingTask,
            Route::Groups,
            Route::ImagePermit,
            Route::VolumeFetch,
            Route::VolumeRecords,
            Route::Image,
        ];
        if open.contains(&route) || matches!(route, Route::Tunnel(_)) {
            Answer::Allowed
        } else {
            Answer::Denied
        }
    };
    let for_manager = |route| if route == Route::Join { Answer::Denied } else { Answer::Allowed };
    let for_joiner = |route| if route == Route::Join { Answer::Allowed } else { Answer::Denied };
    let for_removed = |route| match route {
        Route::Session
        | Route::Report
        | Route::Renew
        | Route::Leave
        | Route::Secrets
        | Route::TaskApi
        | Route::ImagePermit
        | Route::VolumeRecords
        | Route::Tunnel(_)
        | Route::Attachments => Answer::Removed,
        _ => Answer::Denied,
    };
    let nobody = |_| Answer::Disconnected;
    let callers: [(&str, RpcClient, Expected<'_>); 9] = [
        ("worker", worker, &for_node),
        ("manager", manager.clone(), &for_manager),
        ("demoted manager", demoted, &for_node),
        ("removed manager", removed_manager, &for_removed),
        ("removed worker", removed_worker, &for_removed),
        ("expired manager", expired, &nobody),
        ("stranger", stranger, &nobody),
        ("node of another cluster", mixed, &nobody),
        ("joiner", joiner, &for_joiner),
    ];
    for (label, caller, expected) in callers {
        for route in all_routes() {
            let before = fixture.counter("rpc_calls_refused");
            assert_eq!(fixture.call(&caller, route).await, expected(route), "{label}: {route}");
            let counted = fixture.counter("rpc_calls_refused") - before;
            let refused = [Answer::Denied, Answer::Removed].contains(&expected(route));
            assert_eq!(counted, u64::from(refused), "{label}: {route}");
        }
    }
    assert!(fixture.counter("rpc_handshakes_refused") >= 3);
    // After all those calls, the manager must still accept sessions and list the same four nodes.
    assert_eq!(fixture.call(&manager, Route::Session).await, Answer::Allowed);
    assert_eq!(fixture.manager.raft.read(|store| store.nodes.len()), 4);
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nodes_report_is_limited_in_size() {
    let fixture = Fixture::start("words").await;
    let worker = fixture.add(2, Role::Worker).await;
    let report = async |description: NodeDescription| {
        let request = ReportRequest { description: Some(description), ..ReportRequest::default() };
        let at = fixture.server.address();
        let response: Result<ReportResponse, _> =
            worker.call(at, Expect::Manager, Route::Report, &request, TIMEOUT).await;
        response
    };
    let with_hostname =
        |length| NodeDescription { hostname: "a".repeat(length), ..Default::default() };
    report(with_hostname(64)).await.unwrap();
    let before = fixture.manager.raft.read(|store| store.nodes.clone());
    for description in [
        with_hostname(1 << 20),
        NodeDescription { os: "a".repeat(300), ..with_hostname(1) },
        NodeDescription {
            host_routes: (0..20_000u32)
                .map(|n| ipnetwork::Ipv4Network::from(std::net::Ipv4Addr::from_bits(n)).into())
                .collect(),
            ..with_hostname(1)
        },
    ] {
        match report(description).await {
            Err(CallError::Refused(error)) => assert_eq!(error.kind, RpcErrorKind::Invalid),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(fixture.manager.raft.read(|store| store.nodes.clone()), before);
    // Statuses of tasks that are not the node's own are dropped.
    let status = TaskStatus { err: "x".repeat(1 << 16), ..TaskStatus::default() };
    let statuses = vec![(TaskId::from_bits(1), status)];
    let sanitized =
        fixture.manager.raft.read(|store| sanitize_statuses(store, NodeId::from_bits(2), statuses));
    assert_eq!(sanitized, Vec::new());
    fixture.stop().await;
}

#[test]
fn new_fields_of_a_report_are_dropped_until_the_level_has_risen() {
    let volumes = [("rows".to_owned(), Content::Blank)].into();
    let reported = TaskStatus { volumes, writes_file_server: true, ..TaskStatus::default() };

    let mut store = Store::default();
    for (level, stored) in [(Level::OLDEST, TaskStatus::default()), (Level::OWN, reported.clone())]
    {
        store.level = level;
        let mut status = reported.clone();
        sanitize_status(&store, &mut status);
        assert_eq!(status, stored);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_tokens_get_one_error_and_are_rate_limited() {
    let fixture = Fixture::start("tokens").await;
    let root = pki::parse_pem(&fixture.cluster.root.cert_pem).unwrap();
    let token = |secret| JoinToken::new(&root, secret).to_string();
    let old = token(SECRETS.0);
    fixture.propose(Command::RotateToken { role: Role::Worker, secret: [7; 16] }).await;
    let other = Cluster::new(2);
    let foreign = pki::parse_pem(&other.root.cert_pem).unwrap();
    let wrong = [
        old.clone(),
        token([9; 16]),
        token([7; 16])[..80].to_owned(),
        JoinToken::new(&foreign, [7; 16]).to_string(),
        String::new(),
        "SWMTKN-1-x-y".to_owned(),
    ];
    for token in &wrong {
        match fixture.join(token).await {
            Err(CallError::Refused(error)) => {
                assert_eq!(
                    (error.kind, &*error.message),
                    (RpcErrorKind::Denied, "invalid join token")
                );
            }
            other => panic!("{token}: {other:?}"),
        }
    }
    assert_eq!(fixture.counter("join_tokens_refused"), 6);
    // Valid tokens are still accepted, each for its role.
    assert_eq!(fixture.join(&token([7; 16])).await.unwrap().role, Role::Worker);
    assert_eq!(fixture.join(&token(SECRETS.1)).await.unwrap().role, Role::Manager);
    // A caller that keeps guessing is rate-limited.
    let mut limited = 0;
    for _ in 0..10 {
        match fixture.join(&old).await {
            Err(CallError::Refused(error)) if error.kind == RpcErrorKind::Unavailable => {
                assert!(error.message.contains("too many attempts"), "{error}");
                limited += 1;
            }
            Err(CallError::Refused(error)) => assert_eq!(error.message, "invalid join token"),
            other => panic!("{other:?}"),
        }
    }
    assert!(limited >= 5, "{limited} of 10 were limited");
    assert_eq!(fixture.counter("join_tries_limited"), limited);
    assert_eq!(fixture.manager.raft.read(|store| store.nodes.len()), 3);
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_leaves_before_its_first_session_is_removed() {
    let fixture = Fixture::start("withdrawn").await;
    let root = pki::parse_pem(&fixture.cluster.root.cert_pem).unwrap();
    let (token, at) = (JoinToken::new(&root, SECRETS.0).to_string(), fixture.server.address());
    for has_session in [false, true] {
        let key_pem = pki::generate_key().unwrap();
        let answer = fixture.join_with(&token, &key_pem).await.unwrap();
        assert!(answer.provisional);
        let (node, cert_pem) = (answer.node, answer.cert_pem);
        let own =
            client(&Identity { node, cert_pem, key_pem, ..fixture.cluster.node(2, Role::Worker) });
        if has_session {
            own.session(at, &session_request(), TIMEOUT).await.unwrap();
        }
        let left: Result<(), _> = own.call(at, Expect::Manager, Route::Leave, &(), TIMEOUT).await;
        left.unwrap();
        assert_eq!(fixture.manager.raft.read(|store| store.nodes.contains_key(&node)), has_session);
    }
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_conflict_is_stored_in_the_nodes_description() {
    let fixture = Fixture::start("conflict").await;
    let worker = fixture.add(2, Role::Worker).await;
    let status = Some(NodeStatus { state: NodeState::Ready, ..NodeStatus::default() });
    let ready = NodeReport { id: NodeId::from_bits(1), status, description: None };
    fixture.propose(Command::ReportNodes(vec![ready])).await;
    let open = async |like: u64, nat| {
        let NewNode { address, vtep, .. } = new_node(like, Role::Worker);
        let description = NodeDescription { nat, ..NodeDescription::example() };
        let place = Some(Place { address, vtep });
        let request = SessionRequest { place, description, ..SessionRequest::default() };
        let opened = worker.session(fixture.server.address(), &request, TIMEOUT).await.is_ok();
        let stored = fixture.manager.raft.read(|store| store.nodes[&NodeId::from_bits(2)].clone());
        (opened, stored.description.conflict, stored.description.nat)
    };
    let taken = new_node(1, Role::Manager).vtep;
    assert_eq!(open(1, None).await, (false, Some(taken), None));
    // Nodes that accept no connections (outbound-only) may share an address. A node that merely
    // claims to be outbound-only must still get the conflict, because only the manager's check
    // during the join grants that status.
    let claimed = Some(Nat { address: taken, vtep: taken, outbound_only: true });
    assert_eq!(open(1, claimed).await, (false, Some(taken), None));
    assert_eq!(open(3, None).await, (true, None, None));
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_too_old_gets_no_session_but_is_recorded() {
    let fixture = Fixture::start("too-old").await;
    let worker = fixture.add(2, Role::Worker).await;

    let description = NodeDescription { level: Level::OLDEST, ..NodeDescription::default() };
    let request = SessionRequest { description, ..SessionRequest::default() };
    let refused = worker.session(fixture.server.address(), &request, TIMEOUT).await;
    assert!(refused.err().unwrap().to_string().contains("is too old"));

    let stored = |store: &Store| store.nodes[&NodeId::from_bits(2)].description.level;
    assert_eq!(fixture.manager.raft.read(stored), Level::OLDEST);
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_sends_only_the_tasks_that_have_changed() {
    let fixture = Fixture::start("changes").await;
    let worker = fixture.add(2, Role::Worker).await;
    let node = NodeId::from_bits(2);
    let service = ServiceId::from_bits(7);
    fixture.propose(Command::CreateService { id: service, spec: Box::new(program()) }).await;
    let request = session_request();
    let mut session = worker.session(fixture.server.address(), &request, TIMEOUT).await.unwrap();
    let first = session.next().await.unwrap().unwrap();
    assert_eq!((first.assignments, first.gone), (Some(Vec::new()), None));

    for slot in 1..=3_u64 {
        let id = TaskId::from_bits(slot.into());
        let desired = TaskState::Running;
        let create = TaskChange::Create {
            id,
            service,
            slot: Some(slot),
            node: None,
            desired,
            start_at_ms: None,
            replaces: None,
            spec_version: None,
        };
        fixture.propose(Command::ChangeTasks(vec![create, TaskChange::Assign { id, node }])).await;
        let summary = loop {
            let update = session.next().await.unwrap().unwrap();
            let tasks = update.assignments.unwrap_or_default();
            if tasks.iter().any(|task| task.id == id) {
                break (tasks.len(), update.gone.is_some());
            }
        };
        assert_eq!(summary, (1, true));
    }
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn secrets_go_to_the_node_of_their_task_alone() {
    let fixture = Fixture::start("secrets").await;
    let (worker, other) = (fixture.add(2, Role::Worker).await, fixture.add(3, Role::Worker).await);
    let (id, kind, name) = (SecretId::from_bits(1), SecretKind::Secret, "key".to_owned());
    let (labels, data) = (Default::default(), vec![7; 300_000].into());
    let spec = SecretSpec {
        name: name.clone(),
        labels,
        data,
        template: false,
        driver: None,
        template_options: Default::default(),
    };
    fixture.propose(Command::CreateSecret { id, kind, spec }).await;
    let target = name.clone();
    let wanted = SecretRef { kind, id, name, target, uid: 0, gid: 0, mode: 0o444 };
    let mut spec = Box::new(program());
    (spec.task.runtime, spec.task.container.secrets) = (Runtime::Oci, vec![wanted]);
    let service = ServiceId::from_bits(7);
    fixture.propose(Command::CreateService { id: service, spec }).await;
    let (task, node) = (TaskId::from_bits(1), NodeId::from_bits(2));
    let create = TaskChange::Create {
        id: task,
        service,
        slot: Some(1),
        node: None,
        desired: TaskState::Running,
        start_at_ms: None,
        replaces: None,
        spec_version: None,
    };
    fixture
        .propose(Command::ChangeTasks(vec![create, TaskChange::Assign { id: task, node }]))
        .await;
    let ask = async |caller: &RpcClient, secret, from| -> Result<SecretResponse, _> {
        let (at, request) = (fixture.server.address(), SecretRequest { task, secret, from });
        caller.call(at, Expect::Manager, Route::Secrets, &request, TIMEOUT).await
    };
    let refused = async |caller, secret, from| match ask(caller, secret, from).await {
        Err(CallError::Refused(error)) => error.kind,
        answer => panic!("{answer:?}"),
    };
    let part_from = async |from| match ask(&worker, id, from).await {
        Ok(SecretResponse::Part(part)) => part,
        answer => panic!("{answer:?}"),
    };
    let part = part_from(0).await;
    let length = part.data.bytes().len();
    assert!(length < 200_000 && part.left == 300_000 - length, "it comes in parts: {length}");
    let part = part_from(299_999).await;
    assert_eq!((part.data.bytes(), part.left), (&[7][..], 0));
    assert_eq!(refused(&worker, id, 300_001).await, RpcErrorKind::Invalid);
    let unused = SecretId::from_bits(2);
    assert_eq!(refused(&worker, unused, 0).await, RpcErrorKind::Invalid, "not the task's");
    assert_eq!(refused(&other, id, 0).await, RpcErrorKind::Unavailable);

    // Remove the secret from the service and delete it, while an older task that uses it is still
    // meant to run. A request for the secret must then get `Removed`.
    let known = |store: &Store| store.services[&service].clone();
    let before = fixture.manager.raft.read(known);
    let (version, mut spec) = (before.meta.version, Box::new(before.spec));
    spec.task.container.secrets.clear();
    fixture.propose(Command::UpdateService { id: service, version, spec }).await;
    let spec_version = fixture.manager.raft.read(known).spec_version;
    let (state, message) = (UpdateState::Completed, String::new());
    let done = TaskChange::Update { service, spec_version, state, message };
    fixture.propose(Command::ChangeTasks(vec![done])).await;
    fixture.propose(Command::RemoveSecret { id }).await;
    assert_eq!(ask(&worker, id, 0).await.unwrap(), SecretResponse::Removed);
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_reads_the_api_only_while_it_has_a_task_with_the_socket() {
    let fixture = Fixture::start("task-api").await;
    let (worker, other) = (fixture.add(2, Role::Worker).await, fixture.add(3, Role::Worker).await);
    for (bits, reads_api) in [(1, true), (2, false)] {
        let (id, service) = (TaskId::from_bits(bits), ServiceId::from_bits(bits));
        let mut spec = Box::new(ServiceSpec { name: format!("proxy{bits}"), ..program() });
        (spec.task.runtime, spec.task.container.reads_api) = (Runtime::Oci, reads_api);
        fixture.propose(Command::CreateService { id: service, spec }).await;
        let create = TaskChange::Create {
            id,
            service,
            slot: Some(1),
            node: None,
            desired: TaskState::Running,
            start_at_ms: None,
            replaces: None,
            spec_version: None,
        };
        let assigned = TaskChange::Assign { id, node: NodeId::from_bits(2) };
        fixture.propose(Command::ChangeTasks(vec![create, assigned])).await;
    }
    let refusal = async |caller: &RpcClient, bits| {
        let task = TaskId::from_bits(bits);
        let request = TaskApiRequest { task, method: "GET".into(), target: "/services".into() };
        match caller.task_api(fixture.server.address(), &request, TIMEOUT).await {
            Err(CallError::Refused(error)) => error,
            answer => panic!("{answer:?}"),
        }
    };
    // `worker` may make this request for task 1. The fixture runs no API server, so an authorized
    // request fails too, but with `STARTING` rather than `Denied`.
    assert_eq!(refusal(&worker, 1).await.message, STARTING);
    for (caller, task) in [(&other, 1), (&worker, 2), (&worker, 3)] {
        assert_eq!(refusal(caller, task).await.kind, RpcErrorKind::Denied, "task {task}");
    }
    fixture.propose(Command::RemoveService { id: ServiceId::from_bits(1) }).await;
    assert_eq!(refusal(&worker, 1).await.kind, RpcErrorKind::Denied);
    fixture.stop().await;
}

fn program() -> ServiceSpec {
    ServiceSpec {
        name: "program".into(),
        labels: Default::default(),
        mode: ServiceMode::Replicated { replicas: 3 },
        task: TaskSpec { runtime: Runtime::Process, ..TaskSpec::default() },
        networks: Vec::new(),
        endpoint_mode: EndpointMode::Vip,
        ports: Vec::new(),
        update: UpdatePolicy::default(),
        rollback: UpdatePolicy::default(),
        raw: None,
    }
}

#[tokio::test]
async fn the_join_check_names_a_member_that_has_the_address() {
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let key = pki::public_key(&pki::generate_key().unwrap()).unwrap();
    let name_of = |node| (node == NodeId::from_bits(2)).then(|| "w1".to_owned());
    let tls = ServerTls::new(&Cluster::new(1).node(2, Role::Worker)).unwrap();
    let handler = Handler::new(watch::channel(Arc::default()).1, "/none".into());
    let member = RpcServer::bind(any, tls, Arc::new(handler)).await.unwrap();
    let answer = join_check::call(member.address(), &key, name_of).await;
    assert_eq!(answer, admission::Answer::Node("w1".into()));
}
