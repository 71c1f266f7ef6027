//! Paths that carry less than this node's link. [`prober`] finds the clear ones, as the probes of
//! [`sealed`](super::sealed) find theirs; [`blame`] says whose link it is. For that the two ends
//! of a narrow path ask each other, so that one link makes one warning and not one on each node.

mod prober;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use mesh_paths::blame;
use mesh_types::{NodeNumber, record::RecordSet};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{sleep, timeout},
};

pub(super) use self::{blame::Measured, prober::Inputs};
use crate::{
    gossip::{GOSSIP_PORT, update},
    rpc::{
        Route, RpcClient,
        messages::{LinkRequest, LinkResponse},
    },
    tls::Expect,
};

/// Who waits for a search gets what is known after this time.
const SEARCH_WITHIN: Duration = Duration::from_secs(6);
/// A peer searches before it answers.
const PATIENCE: Duration = Duration::from_secs(8);
/// What was measured is judged once it stood for so long: clear and sealed findings come apart.
const STANDS: Duration = Duration::from_millis(400);
/// Peers are asked again so often while something is said, and while only a path is narrow.
const AGAIN: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(60));

/// Asks for a search of the paths to some peers.
type Search = (BTreeSet<NodeNumber>, oneshot::Sender<()>);

/// What is known of the sizes that paths carry.
#[derive(Debug, Clone)]
pub(crate) struct Narrow {
    /// This node's tunnel end, and VXLAN's port.
    pub(super) tunnel: SocketAddr,
    searches: mpsc::Sender<Search>,
    measured: watch::Receiver<Measured>,
    /// What the operator should know of it, a sentence each.
    pub(super) said: watch::Receiver<Vec<String>>,
}

impl Narrow {
    /// The handle, and what must run for it.
    pub(super) fn new(inputs: Inputs, client: RpcClient) -> (Self, impl Future<Output = ()>) {
        let (searches, asked) = mpsc::channel(16);
        let (measure, measured) = watch::channel(Measured::nothing(*inputs.mtu.borrow()));
        let (say, said) = watch::channel(Vec::new());
        let explains = explain(inputs.own, measured.clone(), inputs.records.clone(), client, say);
        let tunnel = inputs.tunnel;
        let run = async move {
            tokio::join!(prober::run(inputs, asked, measure), explains);
        };
        (Self { tunnel, searches, measured, said }, run)
    }

    /// What is known after the paths to these peers were tried anew.
    pub(super) async fn measure(&self, peers: BTreeSet<NodeNumber>) -> Measured {
        let (done, over) = oneshot::channel();
        let searched = async {
            if !peers.is_empty() && self.searches.send((peers, done)).await.is_ok() {
                let _ = over.await;
            }
        };
        let _ = timeout(SEARCH_WITHIN, searched).await;
        self.measured.borrow().clone()
    }

    /// Answers a peer that asks for this node's link.
    pub(super) async fn link(&self, from: Option<NodeNumber>, asks: LinkRequest) -> LinkResponse {
        // What is known is not searched for again: behind a narrow link all peers ask.
        let news = from.filter(|peer| asks.narrow && !self.measured.borrow().is_narrow(*peer));
        let measured = self.measure(news.into_iter().collect()).await;
        LinkResponse { mtu: measured.mtu, carries: measured.own_link() }
    }
}

/// Keeps what is said true. While all paths are whole it calls nobody.
async fn explain(
    own: NodeNumber,
    mut measured: watch::Receiver<Measured>,
    records: watch::Receiver<Arc<RecordSet>>,
    client: RpcClient,
    say: watch::Sender<Vec<String>>,
) {
    // The own MTU that was last held against that of others.
    let mut compared = None;
    let mut answers = BTreeMap::new();
    loop {
        while let Ok(Ok(())) = timeout(STANDS, measured.changed()).await {}
        let now = measured.borrow_and_update().clone();
        let records = Arc::clone(&records.borrow());
        let compare = compared != Some(now.mtu) || !say.borrow().is_empty();
        let asked = now.to_ask(compare).into_iter().filter_map(|peer| records.nodes.get(&peer));
        let asked = asked.map(|node| {
            let (client, request) = (&client, LinkRequest { narrow: now.is_narrow(node.number) });
            let address = SocketAddr::new(node.address, GOSSIP_PORT);
            async move {
                let peer = Expect::Node(node.id);
                let answer = client.call(address, peer, Route::Link, &request, PATIENCE).await;
                // One of the first release does not know the call: the path is named then.
                (node.number, answer.ok())
            }
        });
        let called = join_all(asked).await;
        answers = blame::or_last(called, answers);
        if *measured.borrow() != now {
            continue;
        }
        if !answers.is_empty() {
            compared = Some(now.mtu);
        }
        let name = |number: NodeNumber| match records.nodes.get(&number) {
            Some(node) => node.name.clone(),
            None => format!("node {number}"),
        };
        let said = now.explain(own, &answers, name);
        drop(records);
        for reason in said.iter().filter(|what| !say.borrow().contains(what)) {
            tracing::warn!(reason, "large packets do not pass");
        }
        let again = match said.is_empty() {
            false => Some(AGAIN.0),
            true => now.narrow().next().map(|_| AGAIN.1),
        };
        update(&say, said);
        tokio::select! {
            changed = measured.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            () = sleep(again.unwrap_or_default()), if again.is_some() => {}
        }
    }
}
