//! Tests that calls reach a node behind NAT, and never the wrong node. The nodes are real listeners
//! on the loopback interface. To imitate NAT, a node gets a "public address" at which nothing
//! listens.

use std::net::IpAddr;

use tokio::task::JoinSet;

use super::*;
use crate::{
    directory::{BehindNat, Directory},
    messages::ManagerAddress,
};

const LOOPBACK: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);
const PUBLIC: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(127, 0, 0, 2));
/// The id of the node that can open connections but accepts none.
const OUTBOUND_ONLY: u64 = 5;

fn id(n: u64) -> NodeId {
    NodeId::from_bits(n.into())
}

/// A test cluster with two managers, and one node that accepts no inbound connections. That node
/// connects to both managers, so that callers can reach it by RPC tunnels through them.
struct Site {
    cluster: Cluster,
    managers: Vec<(RpcServer, Arc<Echo>)>,
    addresses: Vec<ManagerAddress>,
    target: (RpcServer, Arc<Echo>),
    tasks: JoinSet<()>,
}

impl Site {
    async fn start() -> Self {
        let cluster = Cluster::new(1);
        let (mut managers, mut addresses) = (Vec::new(), Vec::new());
        for n in 1..=2 {
            let (server, echo) = listen(&cluster.node(n, Role::Manager)).await;
            let (number, address) = (NodeNumber::new(n).unwrap(), server.address());
            addresses.push(ManagerAddress { node: id(n), number, address, private: None });
            managers.push((server, echo));
        }
        let target = listen(&cluster.node(OUTBOUND_ONLY, Role::Worker)).await;
        let mut site = Self { cluster, managers, addresses, target, tasks: JoinSet::new() };
        let accept = site.client(OUTBOUND_ONLY, Role::Worker).accept_tunnels(site.target.0.inlet());
        site.tasks.spawn(accept);
        site
    }

    fn client(&self, n: u64, role: Role) -> RpcClient {
        let client = client(&self.cluster.node(n, role));
        let target =
            BehindNat { public: PUBLIC, private: LOOPBACK, outbound_only: true, neighbour: false };
        let (nodes, managers) = ([(id(OUTBOUND_ONLY), target)].into(), self.addresses.clone());
        client.set_directory(Directory { own: Some(id(n)), nodes, managers });
        client
    }

    fn public(&self) -> SocketAddr {
        SocketAddr::new(PUBLIC, self.target.0.address().port())
    }

    /// Sends `body` to the node behind NAT, and retries until the node echoes it.
    async fn assert_echoes(&self, caller: &RpcClient, body: Bytes) {
        let (at, expect, started) =
            (self.public(), Expect::Node(id(OUTBOUND_ONLY)), Instant::now());
        loop {
            match caller.call_bytes(at, expect, Route::AntiEntropy, body.clone(), TIMEOUT).await {
                Ok(answer) => return assert!(answer == body),
                Err(error) => assert!(started.elapsed() < TIMEOUT, "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tunnel_carries_calls_under_the_callers_own_identity() {
    let site = Site::start().await;
    let (worker, manager) = (site.client(3, Role::Worker), site.client(1, Role::Manager));
    // Send a body that is larger than any HTTP/2 flow control window, so that the call succeeds
    // only if flow control works through the tunnel.
    site.assert_echoes(&worker, (0..5_000_000_u32).map(|n| (n % 251) as u8).collect()).await;
    let (at, expect) = (site.public(), Expect::Node(id(OUTBOUND_ONLY)));
    assert!(is_denied(&call_raw(&worker, at, expect, Route::Stats).await));
    call_raw(&manager, at, expect, Route::Stats).await.unwrap();
    assert!(site.managers.iter().all(|(_, echo)| echo.calls.load(Ordering::SeqCst) == 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn tunnels_move_to_another_manager_and_come_back() {
    let mut site = Site::start().await;
    let caller = site.client(3, Role::Worker);
    site.assert_echoes(&caller, "both".into()).await;
    site.managers.remove(0);
    site.assert_echoes(&caller, "the second".into()).await;
    site.managers.clear();
    let tls = ServerTls::new(&site.cluster.node(1, Role::Manager)).unwrap();
    let restarted = RpcServer::bind(site.addresses[0].address, tls, Arc::new(Echo::default()));
    let _restarted = restarted.await.unwrap();
    site.assert_echoes(&caller, "the first".into()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_manager_that_hangs_delays_a_call_but_does_not_fail_it() {
    let mut site = Site::start().await;
    let hung = tokio::net::TcpListener::bind((LOOPBACK, 0)).await.unwrap();
    site.addresses[0].address = hung.local_addr().unwrap();
    site.assert_echoes(&site.client(3, Role::Worker), "past it".into()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_tunnels_do_not_count_towards_any_limit() {
    let mut site = Site::start().await;
    site.addresses.truncate(1);
    let caller = site.client(3, Role::Worker);
    for _ in 0..260 {
        site.assert_echoes(&caller, "again".into()).await;
        caller.forget(site.public());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_does_not_listen_is_named_as_outbound_only() {
    let mut site = Site::start().await;
    site.assert_echoes(&site.client(3, Role::Worker), "there".into()).await;
    site.tasks.shutdown().await;
    let caller = site.client(4, Role::Worker);
    let answer =
        call_raw(&caller, site.public(), Expect::Node(id(OUTBOUND_ONLY)), Route::Link).await;
    let Err(CallError::Unreachable { why, .. }) = answer else { panic!("{answer:?}") };
    assert!(why.contains("outbound-only"), "{why}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_private_address_must_lead_to_the_intended_manager() {
    let cluster = Cluster::new(1);
    for (listener, role, should_succeed) in
        [(1, Role::Manager, true), (2, Role::Manager, false), (1, Role::Worker, false)]
    {
        let (server, _) = listen(&cluster.node(listener, role)).await;
        let caller = client(&cluster.node(3, Role::Worker));
        let manager =
            BehindNat { public: PUBLIC, private: LOOPBACK, outbound_only: false, neighbour: true };
        let nodes = [(id(1), manager)].into();
        caller.set_directory(Directory { nodes, ..Directory::default() });
        let at = SocketAddr::new(PUBLIC, server.address().port());
        let answer = call_raw(&caller, at, Expect::Manager, Route::AntiEntropy).await;
        assert_eq!(answer.is_ok(), should_succeed, "node {listener} as {role:?}: {answer:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_commands_do_not_stop_a_tunnel() {
    let site = Site::start().await;
    let manager = site.client(1, Role::Manager);
    site.assert_echoes(&manager, Bytes::from_static(b"up")).await;

    let expect = Expect::Node(id(OUTBOUND_ONLY));
    paused::assert_only_readers_wait(&manager, site.public(), expect).await;
}
