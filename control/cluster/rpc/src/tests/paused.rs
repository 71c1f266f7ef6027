//! Tests that a stream which nobody reads holds up nothing else.

use super::*;

type Command = (FrameWriter<ExecInput>, FrameReader<ExecOutput>);

async fn start(caller: &RpcClient, at: SocketAddr, expect: Expect) -> Result<Command, CallError> {
    let request = ExecRequest {
        task: TaskId::from_bits(1),
        argv: Vec::new(),
        env: Vec::new(),
        dir: None,
        user: None,
        tty: None,
        stdin: true,
        causes: true,
    };
    caller.exec(at, expect, &request, TIMEOUT).await
}

/// Leaves more unread than a connection of release 0.4 holds, and then uses the peer.
pub(super) async fn assert_only_readers_wait(caller: &RpcClient, at: SocketAddr, expect: Expect) {
    let chunk = ExecInput::Stdin(vec![7_u8; 64 << 10].into());
    let mut paused = Vec::new();
    for _ in 0..8 {
        let (input, output) = start(caller, at, expect).await.unwrap();
        // This fills the window of the output, and most of that of the input.
        for _ in 0..30 {
            timeout(TIMEOUT, input.send(&chunk)).await.unwrap().unwrap();
        }
        paused.push((input, output));
    }

    call_raw(caller, at, expect, Route::Stats).await.unwrap();
    let (_input, mut output) = start(caller, at, expect).await.unwrap();
    let first = timeout(TIMEOUT, output.next()).await.unwrap().unwrap();
    assert!(matches!(first, Some(ExecOutput::Started)));
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_commands_delay_nothing_else() {
    let cluster = Cluster::new(1);
    let worker = cluster.node(1, Role::Worker);
    let (server, _) = listen(&worker).await;
    let caller = client(&cluster.node(2, Role::Manager));

    assert_only_readers_wait(&caller, server.address(), Expect::Node(worker.node)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_beyond_the_maximum_is_refused_until_one_ends() {
    let cluster = Cluster::new(1);
    let worker = cluster.node(1, Role::Worker);
    let (server, _) = listen(&worker).await;
    let caller = client(&cluster.node(2, Role::Manager));
    let at = server.address();
    let expect = Expect::Node(worker.node);

    let mut open = Vec::new();
    for _ in 0..240 {
        open.push(start(&caller, at, expect).await.unwrap());
        // Anti-entropy does this, and it must not cost each stream a connection.
        caller.forget(at);
    }
    let refusal = start(&caller, at, expect).await.unwrap_err();
    assert!(refusal.to_string().starts_with("240 commands in tasks are open"), "{refusal}");
    call_raw(&caller, at, expect, Route::Stats).await.unwrap();

    open.pop();
    start(&caller, at, expect).await.unwrap();
}
