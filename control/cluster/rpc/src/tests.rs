//! Tests that a caller can make exactly the calls that the table in `calls.rs` allows. The tests
//! use real listeners and clients on the loopback interface, with certificates from two clusters.

mod calls;
mod echo;
mod nat;
mod paused;
mod pipes;
mod runtimes;
mod stats;

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, SystemTime},
};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, stream::BoxStream};
use mesh_control::model::{Availability, NodeDescription, Role};
use mesh_esp::keys;
use mesh_pki::{
    self as pki, Subject,
    fixtures::Cluster,
    identity::Identity,
    tls::{ClientTls, Expect, Peer, ServerTls},
};
use mesh_raft::{Raft, RaftConfig, RpcKind};
use mesh_types::{NodeId, NodeNumber, Revision, TaskId, record::Delta};
use rustls_pki_types::pem::PemObject;
use tokio::{
    io::AsyncReadExt,
    net::TcpStream,
    time::{Instant, timeout},
};

use self::echo::Echo;
use super::{
    CallError, Joiner, RaftTransport, Refusals, Route, RpcClient, RpcError, RpcErrorKind,
    RpcHandler, RpcServer, Standing, client,
    fixtures::all_routes,
    frames::{FrameReader, FrameWriter},
    messages::{
        DoctorRequest, DoctorResponse, ExecInput, ExecOutput, ExecRequest, JoinRequest,
        JoinResponse, LinkRequest, LinkResponse, LoadsRequest, LoadsResponse, LogLine, LogsOutput,
        LogsRequest, NodeUpdate, PathsRequest, PathsResponse, RenewRequest, RenewResponse,
        ReportRequest, ReportResponse, SecretRequest, SecretResponse, SessionRequest,
        StatsResponse, UsageRequest, UsageResponse,
    },
};

const TIMEOUT: Duration = Duration::from_secs(10);

async fn listen(identity: &Identity) -> (RpcServer, Arc<Echo>) {
    let echo = Arc::new(Echo::default());
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let tls = ServerTls::new(identity).unwrap();
    (RpcServer::bind(any, tls, Arc::clone(&echo) as _).await.unwrap(), echo)
}

fn client(identity: &Identity) -> RpcClient {
    RpcClient::new(ClientTls::member(identity).unwrap())
}

async fn call_raw(
    client: &RpcClient,
    to: SocketAddr,
    expect: Expect,
    route: Route,
) -> Result<Bytes, CallError> {
    client.call_bytes(to, expect, route, Bytes::from_static(b"\x80"), TIMEOUT).await
}

fn join_request() -> JoinRequest {
    JoinRequest {
        token: "SWMTKN-1-x-y".into(),
        csr: None,
        call_back: None,
        description: NodeDescription::default(),
        address: SocketAddr::from(([0, 0, 0, 0], 2377)),
        vtep: None,
        availability: Availability::Active,
    }
}

fn is_denied(answer: &Result<Bytes, CallError>) -> bool {
    matches!(answer, Err(CallError::Refused(e)) if e.kind == RpcErrorKind::Denied)
}

fn is_disconnected(answer: &Result<Bytes, CallError>) -> bool {
    // A rejected certificate can cause either error. With TLS 1.3, a client may finish its side of
    // the handshake before the server rejects it.
    matches!(answer, Err(CallError::Unreachable { .. } | CallError::Broken { .. }))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_cannot_call_manager_routes() {
    let cluster = Cluster::new(1);
    let (server, echo) = listen(&cluster.node(1, Role::Manager)).await;
    let worker = client(&cluster.node(2, Role::Worker));
    for route in all_routes() {
        let answer = call_raw(&worker, server.address(), Expect::Manager, route).await;
        let open = matches!(
            route,
            Route::Session
                | Route::Report
                | Route::Renew
                | Route::Leave
                | Route::AntiEntropy
                | Route::Keys
                | Route::Link
                | Route::Secrets
                | Route::TaskApi
                | Route::Attachments
                | Route::Managers
                | Route::Neighbour
                | Route::TakeOver
                | Route::RoutedCopy
                | Route::RoutedResets
                | Route::RoutedCover
                | Route::Outgoing
                | Route::OutgoingTask
                | Route::Groups
                | Route::ImagePermit
                | Route::VolumeFetch
                | Route::VolumeRecords
                | Route::Image
                | Route::Tunnel(_)
        );
        assert_eq!(is_denied(&answer), !open, "{route}: {answer:?}");
    }
    let served = echo.calls.load(Ordering::SeqCst);
    let manager = client(&cluster.node(3, Role::Manager));
    for route in RpcKind::ALL.map(Route::Raft) {
        call_raw(&manager, server.address(), Expect::Manager, route).await.unwrap();
    }
    assert_eq!(echo.calls.load(Ordering::SeqCst), served + RpcKind::ALL.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_joiner_can_only_join_and_only_its_tokens_cluster() {
    let cluster = Cluster::new(1);
    let (server, echo) = listen(&cluster.node(1, Role::Manager)).await;
    let key = pki::generate_key().unwrap();
    let joiner = RpcClient::new(ClientTls::joiner(&key, cluster.digest()).unwrap());
    for route in all_routes() {
        if route != Route::Join {
            let answer = call_raw(&joiner, server.address(), Expect::Manager, route).await;
            assert!(is_denied(&answer), "{route}: {answer:?}");
        }
    }
    assert_eq!(echo.calls.load(Ordering::SeqCst), 0);
    let at = server.address();
    let answer = client::join(at, &key, cluster.digest(), &join_request(), TIMEOUT).await;
    assert!(matches!(answer, Err(CallError::Refused(e)) if e.message == "invalid join token"));
    assert_eq!(echo.calls.load(Ordering::SeqCst), 1);
    // A join token pins its cluster's root certificate. With another cluster's token, the TLS
    // handshake must therefore fail before the token is sent.
    let other = Cluster::new(2).digest();
    let answer = client::join(at, &key, other, &join_request(), TIMEOUT).await;
    assert!(matches!(answer, Err(CallError::Unreachable { .. })), "{answer:?}");
    assert_eq!(echo.calls.load(Ordering::SeqCst), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_joiner_does_not_send_its_token_to_a_worker() {
    let cluster = Cluster::new(1);
    let (server, _) = listen(&cluster.node(1, Role::Worker)).await;
    let key = pki::generate_key().unwrap();
    let answer =
        client::join(server.address(), &key, cluster.digest(), &join_request(), TIMEOUT).await;
    assert!(matches!(answer, Err(CallError::Unreachable { .. })), "{answer:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_different_clusters_reject_each_other() {
    let (ours, foreign) = (Cluster::new(1), Cluster::new(2));
    let (server, echo) = listen(&ours.node(1, Role::Manager)).await;
    // The other cluster's node does not trust our server.
    let foreign_node = foreign.node(2, Role::Manager);
    assert!(is_disconnected(
        &call_raw(&client(&foreign_node), server.address(), Expect::Member, Route::Report).await
    ));
    // Our server rejects the other cluster's node, even if that node trusts our root.
    let mut liar = foreign.node(2, Role::Manager);
    liar.ca_pem.clone_from(&ours.root.cert_pem);
    liar.cluster = ours.id;
    let answer = call_raw(&client(&liar), server.address(), Expect::Member, Route::Report).await;
    assert!(is_disconnected(&answer), "{answer:?}");
    // A certificate that names another cluster must be rejected, even if our root signed it.
    let mixed = Cluster { id: foreign.id, root: ours.root.clone() };
    let mut mixed = mixed.node(3, Role::Manager);
    mixed.cluster = ours.id;
    let answer = call_raw(&client(&mixed), server.address(), Expect::Member, Route::Report).await;
    assert!(is_disconnected(&answer), "{answer:?}");
    assert_eq!(echo.calls.load(Ordering::SeqCst), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_certificate_is_refused_both_ways() {
    let cluster = Cluster::new(1);
    let long_ago = SystemTime::now() - Duration::from_secs(30 * 24 * 3600);
    let (server, echo) = listen(&cluster.node(1, Role::Manager)).await;
    let old = client(&cluster.node_since(2, Role::Manager, long_ago));
    let answer = call_raw(&old, server.address(), Expect::Member, Route::Report).await;
    assert!(is_disconnected(&answer), "{answer:?}");
    assert_eq!(echo.calls.load(Ordering::SeqCst), 0);
    echo.refused(1).await;
    let (server, echo) = listen(&cluster.node_since(3, Role::Manager, long_ago)).await;
    let fresh = client(&cluster.node(4, Role::Manager));
    assert!(is_disconnected(
        &call_raw(&fresh, server.address(), Expect::Member, Route::Report).await
    ));
    assert_eq!(echo.calls.load(Ordering::SeqCst), 0);
}

/// Opens an idle stream, calls `change`, and waits for the stream to break.
async fn assert_stream_breaks(client: &RpcClient, to: SocketAddr, change: impl FnOnce()) {
    let request = ExecRequest {
        task: TaskId::from_bits(1),
        argv: vec!["cat".into()],
        env: vec![],
        dir: None,
        user: None,
        tty: None,
        stdin: true,
        causes: true,
    };
    let (_input, mut output) = client.exec(to, Expect::Member, &request, TIMEOUT).await.unwrap();
    assert_eq!(output.next().await.unwrap(), Some(ExecOutput::Started));
    change();
    let end = timeout(TIMEOUT, output.next()).await.expect("the stream did not end");
    assert!(end.is_err(), "{end:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_ends_with_the_certificate_that_opened_it() {
    let cluster = Cluster::new(1);
    let identity = cluster.node(1, Role::Manager);
    let (server, echo) = listen(&identity).await;
    // Test certificates are valid for two hours. Backdate this one so that it expires in three
    // seconds, while its stream is open.
    let since = SystemTime::now() - Duration::from_secs(7200 - 3);
    let old = cluster.node_since(2, Role::Manager, since);
    let healthy = client(&cluster.node(3, Role::Manager));
    assert_stream_breaks(&client(&old), server.address(), || {}).await;
    echo.refused(1).await;
    // A new connection with the expired certificate must be refused too. Use a new client, because
    // the first client's connection may still be closing.
    let answer =
        call_raw(&client(&old), server.address(), Expect::Member, Route::AntiEntropy).await;
    assert!(is_disconnected(&answer), "{answer:?}");
    echo.refused(2).await;
    call_raw(&healthy, server.address(), Expect::Member, Route::AntiEntropy).await.unwrap();

    // A connection also ends when the server stops trusting the root that signed its certificate.
    let other = Cluster::new(1);
    let renewed = other.node(1, Role::Manager);
    assert_stream_breaks(&healthy, server.address(), || {
        server.set_tls(ServerTls::new(&renewed).unwrap())
    })
    .await;
    // The client had one connection for calls, and one for commands.
    echo.refused(4).await;
}

/// Returns a node's identity in the four stages of a root rotation: it trusts only the old root, it
/// trusts both roots, it has a certificate from the new root, and it has dropped the old root.
fn stages(old: &Cluster, new: &Cluster, n: u64) -> [Identity; 4] {
    let cross = old.root.cross_sign(&new.root, old.id, SystemTime::now()).unwrap();
    let both = format!("{}{}", old.root.cert_pem, new.root.cert_pem);
    let before = old.node(n, Role::Manager);
    let trusts_both = Identity { ca_pem: both.clone(), ..before.clone() };
    let mut after = new.node(n, Role::Manager);
    after.cert_pem.push_str(&cross);
    let renewed = Identity { ca_pem: both, ..after.clone() };
    [before, trusts_both, renewed, after]
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_can_connect_during_a_root_rotation() {
    let (old, new) = (Cluster::new(1), Cluster::new(1));
    let (old_id, new_id) = (old.digest(), new.digest());
    let key = pki::generate_key().unwrap();
    for (server_stage, server) in stages(&old, &new, 1).iter().enumerate() {
        let (trusts, issuer) = server.roots();
        assert_eq!(issuer, Some(if server_stage < 2 { old_id } else { new_id }), "{server_stage}");
        assert_eq!(trusts.contains(&old_id), server_stage < 3, "{server_stage}");
        assert_eq!(trusts.contains(&new_id), server_stage > 0, "{server_stage}");
        let (server, echo) = listen(server).await;
        for (client_stage, identity) in stages(&old, &new, 2).iter().enumerate() {
            let answer =
                call_raw(&client(identity), server.address(), Expect::Manager, Route::AntiEntropy)
                    .await;
            // A node that has dropped the old root rejects the certificates from that root.
            let incompatible =
                client_stage.max(server_stage) == 3 && client_stage.min(server_stage) < 2;
            assert_eq!(
                answer.is_ok(),
                !incompatible,
                "{client_stage} to {server_stage}: {answer:?}"
            );
            assert_eq!(
                is_disconnected(&answer),
                incompatible,
                "{client_stage} to {server_stage}: {answer:?}"
            );
        }
        // A join token pins one root. The joining node must send the token only to a server whose
        // certificate chain leads to that root.
        for (token, root) in [(0, old_id), (3, new_id)] {
            echo.calls.store(0, Ordering::SeqCst);
            let request = join_request();
            let answer = client::join(server.address(), &key, root, &request, TIMEOUT).await;
            assert!(answer.is_err());
            let token_sent = echo.calls.load(Ordering::SeqCst) == 1;
            let should_succeed = if token == 0 { server_stage < 3 } else { server_stage >= 2 };
            assert_eq!(token_sent, should_succeed, "token {token} to {server_stage}: {answer:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_key_of_a_joiners_certificate_is_used() {
    use rcgen::{CertificateParams, DnType, IsCa, KeyPair, SanType};
    let cluster = Cluster::new(1);
    let (server, echo) = listen(&cluster.node(1, Role::Manager)).await;
    // Forge a self-issued certificate that claims to be a manager and a CA, and has extra subject
    // alternative names.
    let mut params = CertificateParams::new(["elsewhere".to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, NodeId::from_bits(1).to_string());
    params.distinguished_name.push(DnType::OrganizationalUnitName, pki::unit(Role::Manager));
    params.distinguished_name.push(DnType::OrganizationName, cluster.id.to_string());
    params.subject_alt_names.push(SanType::IpAddress([192, 0, 2, 1].into()));
    let tls_with_key = |key: KeyPair| {
        let cert = params.self_signed(&key).unwrap();
        ClientTls::showing(&cert.pem(), &key.serialize_pem(), cluster.digest()).unwrap()
    };
    let p256 = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let key = pki::PublicKey::of_pair(&p256);
    let joiner = RpcClient::new(tls_with_key(p256));
    for route in all_routes() {
        let answer = call_raw(&joiner, server.address(), Expect::Manager, route).await;
        assert_eq!(is_denied(&answer), route != Route::Join, "{route}: {answer:?}");
    }
    let _: Result<JoinResponse, _> =
        joiner.call(server.address(), Expect::Manager, Route::Join, &join_request(), TIMEOUT).await;
    let presented = echo.joiner.lock().unwrap().clone().unwrap();
    assert_eq!(presented.public_key, key);
    // The issued certificate must contain nothing that the joiner's self-issued certificate
    // claimed.
    let subject = Subject { node: NodeId::from_bits(9), role: Role::Worker, cluster: cluster.id };
    let life = Duration::from_secs(7200);
    let pem = cluster.root.sign(subject, &presented.public_key, life, SystemTime::now()).unwrap();
    let (_, pem) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).unwrap();
    let cert = pem.parse_x509().unwrap();
    assert_eq!(pki::subject(&pem.contents.clone().into()).unwrap(), subject);
    assert!(!cert.is_ca());
    let names = cert.subject_alternative_name().unwrap().unwrap();
    assert_eq!(names.value.general_names.len(), 1);
    let usage = cert.key_usage().unwrap().unwrap().value;
    assert!(usage.digital_signature() && !usage.key_cert_sign() && !usage.crl_sign());

    // Keys of other types are rejected.
    for kind in [&rcgen::PKCS_ED25519, &rcgen::PKCS_ECDSA_P384_SHA384] {
        let joiner = RpcClient::new(tls_with_key(KeyPair::generate_for(kind).unwrap()));
        let answer = call_raw(&joiner, server.address(), Expect::Manager, Route::Join).await;
        assert!(is_disconnected(&answer), "{answer:?}");
    }
    assert!(pki::PublicKey::from_der(RSA_512).is_err(), "RSA");
}

/// The SubjectPublicKeyInfo of a 512-bit RSA key (RFC 3279 section 2.3.1) whose modulus is all
/// ones.
const RSA_512: &[u8] = &{
    let mut der = [0xff; 94];
    let head = [
        0x30, 0x5c, 0x30, 0x0d, 0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x01,
        0x05, 0x00, 0x03, 0x4b, 0x00, 0x30, 0x48, 0x02, 0x41, 0x00,
    ];
    let tail = [0x02, 0x03, 0x01, 0x00, 0x01];
    let mut n = 0;
    while n < head.len() {
        der[n] = head[n];
        n += 1;
    }
    n = 0;
    while n < tail.len() {
        der[der.len() - tail.len() + n] = tail[n];
        n += 1;
    }
    der
};

#[tokio::test(flavor = "multi_thread")]
async fn a_client_connects_only_to_the_expected_identity() {
    let cluster = Cluster::new(1);
    let (server, _) = listen(&cluster.node(1, Role::Worker)).await;
    let caller = client(&cluster.node(2, Role::Manager));
    for (expect, should_succeed) in [
        (Expect::Member, true),
        (Expect::Node(NodeId::from_bits(1)), true),
        (Expect::Node(NodeId::from_bits(3)), false),
        (Expect::Manager, false),
        (Expect::ThisManager(NodeId::from_bits(1)), false),
    ] {
        let answer = call_raw(&caller, server.address(), expect, Route::AntiEntropy).await;
        assert_eq!(answer.is_ok(), should_succeed, "{expect}: {answer:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_released_node_needs_no_second_hello() {
    use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};

    let cluster = Cluster::new(1);
    let node = cluster.node(35, Role::Manager);
    let (server, _) = listen(&node).await;
    let mut roots = rustls::RootCertStore::empty();
    roots.add(pki::parse_pem(&node.ca_pem).unwrap()).unwrap();

    #[expect(deprecated, reason = "`ring` is our only crypto provider: see deny.toml")]
    let mut provider = rustls::crypto::ring::default_provider();
    provider.kx_groups = vec![X25519, SECP256R1, SECP384R1];
    let config = rustls::ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();

    let stream = TcpStream::connect(server.address()).await.unwrap();
    let name = NodeId::from_bits(35).to_string().try_into().unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let stream = connector.connect(name, stream).await.unwrap();

    let (_, connection) = stream.get_ref();
    assert_eq!(connection.handshake_kind(), Some(rustls::HandshakeKind::Full));
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_1_2_and_no_certificate_are_refused() {
    let cluster = Cluster::new(1);
    let (server, echo) = listen(&cluster.node(35, Role::Manager)).await;
    let caller = cluster.node(2, Role::Manager);
    let mut roots = rustls::RootCertStore::empty();
    roots.add(pki::parse_pem(&caller.ca_pem).unwrap()).unwrap();
    let key = rustls_pki_types::PrivateKeyDer::from_pem_slice(caller.key_pem.as_bytes()).unwrap();
    let builder = |version| {
        #[expect(deprecated, reason = "`ring` is our only crypto provider: see deny.toml")]
        let provider = rustls::crypto::ring::default_provider();
        rustls::ClientConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(&[version])
            .unwrap()
            .with_root_certificates(roots.clone())
    };
    let certs = vec![pki::parse_pem(&caller.cert_pem).unwrap()];
    let old = builder(&rustls::version::TLS12).with_client_auth_cert(certs, key).unwrap();
    let anonymous = builder(&rustls::version::TLS13).with_no_client_auth();
    for (config, alert) in [(old, "ProtocolVersion"), (anonymous, "CertificateRequired")] {
        let stream = TcpStream::connect(server.address()).await.unwrap();
        // The node id serves as the TLS server name, and a name with only digits is invalid. Id 35
        // is used because its text form contains the letter `z`.
        let name = NodeId::from_bits(35).to_string().try_into().unwrap();
        let connected =
            tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, stream).await;
        let error = match connected {
            Err(error) => error,
            // With TLS 1.3, the client sees the rejection on its first read.
            Ok(mut stream) => stream.read_u8().await.unwrap_err(),
        };
        assert!(error.to_string().contains(alert), "{alert}: {error}");
    }
    assert_eq!(echo.calls.load(Ordering::SeqCst), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_stream_and_commands_talk_both_ways() {
    let cluster = Cluster::new(1);
    let (server, _) = listen(&cluster.node(1, Role::Manager)).await;
    let caller = client(&cluster.node(2, Role::Manager));
    let request = SessionRequest { revision: Revision::new(7).unwrap(), ..Default::default() };
    let mut updates = caller.session(server.address(), &request, TIMEOUT).await.unwrap();
    for n in 7..107 {
        assert_eq!(updates.next().await.unwrap().unwrap().delta.to.get(), n);
    }
    assert!(updates.next().await.unwrap().is_none());

    let to = Expect::Node(NodeId::from_bits(1));
    let tasks = (1..4).map(|n| (TaskId::from_bits(n), 7)).collect();
    let request = LogsRequest { tasks, ..LogsRequest::default() };
    let mut lines = caller.logs(server.address(), to, &request, TIMEOUT).await.unwrap();
    for n in 1..4 {
        let Some(LogsOutput::Lines(line)) = lines.next().await.unwrap() else { panic!("no {n}") };
        assert_eq!((line[0].task, &line[0].text[..]), (TaskId::from_bits(n), &b"x\n"[..]));
    }
    assert!(lines.next().await.unwrap().is_none());

    let command = ExecRequest {
        task: TaskId::from_bits(1),
        argv: vec!["cat".into()],
        env: vec![],
        dir: None,
        user: None,
        tty: None,
        stdin: true,
        causes: true,
    };
    let (input, mut output) = caller.exec(server.address(), to, &command, TIMEOUT).await.unwrap();
    assert_eq!(output.next().await.unwrap(), Some(ExecOutput::Started));
    for n in 0..50u8 {
        let data = Bytes::from(vec![n; 10_000]);
        input.send(&ExecInput::Stdin(data.clone())).await.unwrap();
        assert_eq!(output.next().await.unwrap(), Some(ExecOutput::Stdout(data)));
    }
    input.send(&ExecInput::StdinEnd).await.unwrap();
    assert_eq!(output.next().await.unwrap(), Some(ExecOutput::Exit(1)));
    assert_eq!(output.next().await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_oversized_or_malformed_body_is_refused() {
    let cluster = Cluster::new(1);
    let (server, echo) = listen(&cluster.node(1, Role::Manager)).await;
    let caller = client(&cluster.node(2, Role::Manager));
    for body in [vec![0; Route::Session.body_limit() + 1], b"{}".to_vec(), Vec::new()] {
        let length = body.len();
        let answer = caller
            .call_bytes(server.address(), Expect::Manager, Route::Session, body.into(), TIMEOUT)
            .await;
        let invalid =
            matches!(&answer, Err(CallError::Refused(e)) if e.kind == RpcErrorKind::Invalid);
        // With an oversized body, the stream may be closed before the client reads the response.
        let broken = length > 10 && matches!(&answer, Err(CallError::Broken { .. }));
        assert!(invalid || broken, "{length} bytes: {answer:?}");
    }
    assert_eq!(echo.calls.load(Ordering::SeqCst), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_connections_time_out_and_do_not_block_members() {
    let cluster = Cluster::new(1);
    let (server, _) = listen(&cluster.node(1, Role::Manager)).await;
    let start = Instant::now();
    let mut silent = TcpStream::connect(server.address()).await.unwrap();
    let end = timeout(Duration::from_secs(8), silent.read(&mut [0; 16])).await;
    assert!(matches!(end, Ok(Ok(0) | Err(_))), "{end:?}");
    assert!(start.elapsed() > Duration::from_secs(4));
    // Many unauthenticated connections from one address do not affect members that are connected.
    let caller = client(&cluster.node(2, Role::Manager));
    call_raw(&caller, server.address(), Expect::Manager, Route::AntiEntropy).await.unwrap();
    let mut flood = Vec::new();
    for _ in 0..200 {
        flood.push(TcpStream::connect(server.address()).await.unwrap());
    }
    call_raw(&caller, server.address(), Expect::Manager, Route::AntiEntropy).await.unwrap();
    drop(flood);
    // Once the unauthenticated connections are closed, another member must be able to connect.
    let other = client(&cluster.node(3, Role::Manager));
    let deadline = Instant::now() + TIMEOUT;
    while call_raw(&other, server.address(), Expect::Manager, Route::AntiEntropy).await.is_err() {
        assert!(Instant::now() < deadline, "the flood's slots were not released");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// One node opens connections until the server refuses it. Other nodes must still be able to
/// connect.
#[tokio::test(flavor = "multi_thread")]
async fn one_member_cannot_use_up_all_connections() {
    let cluster = Cluster::new(1);
    let (server, echo) = listen(&cluster.node(1, Role::Manager)).await;
    let greedy = cluster.node(2, Role::Worker);
    let mut held = Vec::new();
    let refused = loop {
        let caller = client(&greedy);
        match call_raw(&caller, server.address(), Expect::Manager, Route::AntiEntropy).await {
            Ok(_) => held.push(caller),
            Err(error) => break error,
        }
        assert!(held.len() < 1000, "the limit was not enforced");
    };
    assert!(is_disconnected(&Err(refused)));
    assert!(held.len() >= 16, "only {}", held.len());
    echo.refused(1).await;
    let other = client(&cluster.node(3, Role::Worker));
    call_raw(&other, server.address(), Expect::Manager, Route::AntiEntropy).await.unwrap();
    // The node that hit the connection limit closes its connections. It must then be able to
    // connect again.
    held.clear();
    let deadline = Instant::now() + TIMEOUT;
    let reconnecting = client(&greedy);
    while call_raw(&reconnecting, server.address(), Expect::Manager, Route::AntiEntropy)
        .await
        .is_err()
    {
        assert!(Instant::now() < deadline, "the member's slots were not released");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_reconnects_to_a_restarted_peer() {
    let cluster = Cluster::new(1);
    let identity = cluster.node(1, Role::Manager);
    let (server, _) = listen(&identity).await;
    let at = server.address();
    let caller = client(&cluster.node(2, Role::Worker));
    call_raw(&caller, at, Expect::Manager, Route::AntiEntropy).await.unwrap();
    drop(server);
    let deadline = Instant::now() + TIMEOUT;
    while call_raw(&caller, at, Expect::Manager, Route::AntiEntropy).await.is_ok() {
        assert!(Instant::now() < deadline, "the listener is still there");
    }
    let tls = ServerTls::new(&identity).unwrap();
    let _server = RpcServer::bind(at, tls, Arc::new(Echo::default())).await.unwrap();
    while let Err(error) = call_raw(&caller, at, Expect::Manager, Route::AntiEntropy).await {
        assert!(Instant::now() < deadline, "{error}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn raft_runs_over_the_rpc_transport() {
    let cluster = Cluster::new(1);
    let dir = std::env::temp_dir().join(format!("meshd-rpc-raft-{}", std::process::id()));
    let _ = std::fs::remove_dir_all(&dir);
    let (mut servers, mut rafts) = (Vec::new(), Vec::new());
    for n in 1..=3 {
        let identity = cluster.node(n, Role::Manager);
        let (server, echo) = listen(&identity).await;
        let path = dir.join(n.to_string());
        let config = RaftConfig::new(path, identity.number, server.address(), identity.data_key);
        let transport = Arc::new(RaftTransport::new(client(&identity)));
        let raft = Raft::start(config, transport).await.unwrap();
        echo.raft.set(raft.clone()).unwrap();
        servers.push(server);
        rafts.push((identity.number, raft));
    }
    rafts[0].1.bootstrap().await.unwrap();
    for n in 1..3 {
        rafts[0].1.add_voter(rafts[n].0, servers[n].address()).await.unwrap();
    }
    let mut last = Revision::MIN;
    for (_, raft) in &rafts {
        let revision = raft.read_barrier().await.unwrap();
        assert!(revision >= last && raft.read(|store| store.revision) >= revision);
        last = revision;
    }
    assert_eq!(rafts[2].1.leadership().borrow().voters.len(), 3);
    for (_, raft) in rafts {
        raft.shutdown().await;
    }
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn a_peer_is_identified_by_its_certificate() {
    let cluster = Cluster::new(1);
    let identity = cluster.node(1, Role::Worker);
    let tls = ServerTls::new(&identity).unwrap();
    let cert = pki::parse_pem(&identity.cert_pem).unwrap();
    assert_eq!(tls.peer(Some(&[cert])), Ok(Peer::Node(identity.subject())));
    assert!(tls.peer(None).is_err());
}
