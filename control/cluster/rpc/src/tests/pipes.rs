//! Tests the calls whose bodies are plain bytes.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_pipe_carries_bytes_both_ways_until_it_is_closed() {
    let cluster = Cluster::new(1);
    let worker = cluster.node(1, Role::Worker);
    let (server, _) = listen(&worker).await;
    let caller = client(&cluster.node(2, Role::Manager));

    let opened = caller.pipe(server.address(), worker.node, Route::VolumeWork, TIMEOUT).await;
    let (sender, mut chunks) = opened.unwrap();

    for length in [1, 300 << 10] {
        sender.send(vec![7_u8; length].into()).await.unwrap();
        let mut received = 0;
        while received < length {
            received += chunks.next().await.unwrap().unwrap().len();
        }
        assert_eq!(received, length);
    }

    drop(sender);
    while let Some(chunk) = chunks.next().await {
        assert!(chunk.unwrap().is_empty());
    }
}
