//! Reports the resets that this node's programs withhold to the nodes by which their clients enter.

use std::{collections::BTreeMap, convert::Infallible, io, sync::Arc, time::Duration};

use mesh_linux::{PacketSocket, floating::resets};
use mesh_types::{
    NodeNumber, error_chain,
    floating::{Ends, WithheldReset},
    record::RecordSet,
};
use tokio::{task::JoinSet, time::sleep};

use crate::{
    node::network::floating::take_over::TakeOver, rpc::messages::WithheldResets, tls::Expect,
};

/// The most resets in one report, whose message must stay below 256 KiB.
const BATCH_MAX: usize = 1000;
/// The most frames that are read at once. Each segment of an upload draws a reset.
const FRAMES_MAX: usize = 4 * BATCH_MAX;
/// The least time between reports. TCP retransmits after 200 ms.
const PAUSE: Duration = Duration::from_millis(50);
/// The programs withhold a connection's resets for no longer.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY: Duration = Duration::from_secs(10);

/// Each connection's newest reset, by its ingress node.
type Batch = BTreeMap<NodeNumber, BTreeMap<Ends, WithheldReset>>;

pub(super) async fn run(node: Arc<TakeOver>) {
    let mut records = node.records.clone();
    let has_routed = |records: &Arc<RecordSet>| {
        records.ingress().is_some_and(|ingress| !ingress.routed.is_empty())
    };

    while records.wait_for(has_routed).await.is_ok() {
        let Err(error) = follow(&node).await;
        tracing::warn!(%error, "cannot receive the withheld resets of routed addresses");
        sleep(RETRY).await;
    }
}

async fn follow(node: &Arc<TakeOver>) -> io::Result<Infallible> {
    let socket = resets::socket()?.registered()?;

    // A node that hangs must not delay the reports to the others.
    let mut calls = JoinSet::new();

    loop {
        let mut ready = socket.readable().await?;
        let mut batch = Batch::new();
        let is_drained = receive(socket.get_ref(), &mut batch);
        if is_drained {
            ready.clear_ready();
        }

        while calls.try_join_next().is_some() {}
        for (ingress, resets) in batch {
            calls.spawn(report(Arc::clone(node), ingress, resets.into_values().collect()));
        }
        sleep(PAUSE).await;
    }
}

/// Adds the waiting resets to a batch. Returns whether the socket has no more.
fn receive(socket: &PacketSocket, batch: &mut Batch) -> bool {
    let mut frame = [0; 128];

    for _ in 0..FRAMES_MAX {
        let length = match socket.receive(&mut frame) {
            Ok(length) => length,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return true,
            // An error says once that the link went down.
            Err(_) => continue,
        };
        let Some((ingress, reset)) = resets::parse(&frame[..length]) else { continue };

        let resets = batch.entry(ingress).or_default();
        resets.insert(reset.connection.ends(), reset);
        if resets.len() == BATCH_MAX {
            break;
        }
    }
    false
}

async fn report(node: Arc<TakeOver>, ingress: NodeNumber, resets: Vec<WithheldReset>) {
    if ingress == node.own {
        return node.queue_resets(resets);
    }
    let Some(ingress) = node.records.borrow().nodes.get(&ingress).cloned() else { return };

    let request = WithheldResets { resets };
    let peer = Expect::Node(ingress.id);
    let sent = node.client.ask(ingress.gossip_address(), peer, &request, CALL_TIMEOUT).await;

    if let Err(error) = sent {
        let error = error_chain(&anyhow::Error::from(error));
        tracing::debug!(node = %ingress.id, error, "cannot report withheld resets");
    }
}
