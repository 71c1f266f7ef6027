//! Raft's calls need no ordinary thread, at either end.

use mesh_raft::Transport as _;
use tokio::runtime::Builder;

use super::*;

#[test]
fn a_heartbeat_passes_while_the_ordinary_runtime_stands_still() {
    let raft = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    // This runtime runs only inside `block_on`.
    let ordinary = Builder::new_current_thread().enable_all().build().unwrap();

    let cluster = Cluster::new(1);
    let tls = ServerTls::new(&cluster.node(1, Role::Manager)).unwrap();
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let bind = RpcServer::bind_with_raft(raft.handle().clone(), any, tls, Arc::<Echo>::default());
    let server = ordinary.block_on(bind).unwrap();

    let call = |role, kind, limit| {
        let transport = RaftTransport::new(client(&cluster.node(2, role)));
        let transport = transport.on(raft.handle().clone());
        raft.block_on(transport.call(NodeNumber::MIN, server.address(), kind, Bytes::new(), limit))
    };

    call(Role::Manager, RpcKind::Append, TIMEOUT).unwrap();
    call(Role::Worker, RpcKind::Append, TIMEOUT).unwrap_err();
    call(Role::Manager, RpcKind::Snapshot, Duration::from_millis(200)).unwrap_err();
}
