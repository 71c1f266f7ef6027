//! Tests concurrent pulls and removals.

use tokio::join;

use super::*;

#[tokio::test]
async fn two_pulls_do_the_work_once() {
    let (server, node) = (Server::start(), Node::new());
    let pushed = push(&server, "v1", &[Layer::large("a"), Layer::large("b")]);
    server.tag("v2", pushed.manifest);
    let (one, other) = join!(node.pull(&server, "a:v1"), node.pull(&server, "a:v2"));
    assert_eq!(one.unwrap().id, other.unwrap().id);
    assert!(pushed.layers.iter().all(|layer| server.request_count(*layer) == 1));
    let image = node.store.find(&pushed.config.to_string()).unwrap();
    assert_eq!(image.repo_tags.len(), 2);
    assert_eq!((node.count("l"), node.count("blobs")), (2, 4));
}

#[tokio::test]
async fn two_images_share_a_layer() {
    let (server, node) = (Server::start(), Node::new());
    let pushed = push(&server, "v1", &[Layer::large("shared"), Layer::large("a")]);
    push(&server, "v2", &[Layer::large("shared"), Layer::large("b")]);
    let (one, other) = join!(node.pull(&server, "a:v1"), node.pull(&server, "a:v2"));
    assert_eq!(one.unwrap().layers[0], other.unwrap().layers[0]);
    assert_eq!(server.request_count(pushed.layers[0]), 1);
    assert_eq!(node.count("l"), 3);
}

/// Two pulls need the same layer, so the second waits for the first one's download. When the first
/// is cancelled, the second must download the layer itself.
#[tokio::test]
async fn a_waiting_pull_takes_over_from_a_cancelled_one() {
    let (server, node) = (Server::start(), Node::new());
    let pushed = push(&server, "v1", &[Layer::large("a")]);
    let layer = pushed.layers[0].to_string();
    let (notify, requested) = mpsc::channel();
    server.set_hook(move |request, normal| {
        let is_first = request.path.ends_with(&layer) && notify.send(()).is_ok();
        Some(if is_first { normal.hang(100_000) } else { normal })
    });
    let mut first = Box::pin(node.pull(&server, "a:v1"));
    let mut second = Box::pin(node.pull(&server, "a:v1"));
    tokio::select! {
        _ = &mut first => panic!("the first pull must hang"),
        _ = until(|| requested.try_recv().is_ok()) => {}
    }
    drop(requested);
    let tags = || server.requests().iter().filter(|request| request.method == "HEAD").count();
    tokio::select! {
        _ = &mut second => panic!("the second pull must wait"),
        _ = until(|| tags() == 2) => {}
    }
    drop(first);
    second.await.unwrap();
}

/// An image is removed during the pull of another image that shares a layer. The layer must stay.
#[tokio::test]
async fn a_removal_leaves_what_a_pull_needs() {
    let (server, node) = (Server::start(), Node::new());
    push(&server, "old", &[Layer::large("shared")]);
    let pushed = push(&server, "new", &[Layer::large("shared"), Layer::large("other")]);
    node.pull(&server, "a:old").await.unwrap();
    let (layer, (release, released)) = (pushed.layers[1].to_string(), mpsc::channel());
    let released = std::sync::Mutex::new(released);
    server.set_hook(move |request, normal| {
        if request.path.ends_with(&layer) {
            // Delay the download of the second layer, so that the old image is removed in the
            // middle of the pull. By now the pull has found the shared layer in the image store, or
            // is about to. That layer must survive the removal.
            released.lock().unwrap().recv_timeout(DEADLINE).unwrap();
        }
        Some(normal)
    });
    let name = named(&server, "a:old").to_string();
    let removal = async {
        until(|| server.request_count(pushed.layers[1]) > 0).await;
        node.store.remove(&name, false).await.unwrap();
        release.send(()).unwrap();
    };
    let (image, ()) = join!(node.pull(&server, "a:new"), removal);
    let image = image.unwrap();
    assert!(image.layers[0].join("shared").exists() && image.layers[1].join("other").exists());
    assert_eq!((node.store.list().len(), node.count("l"), node.count("blobs")), (1, 2, 4));
    assert_eq!(server.request_count(pushed.layers[0]), 1);
}
