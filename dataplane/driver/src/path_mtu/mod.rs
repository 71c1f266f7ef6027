//! Detects paths whose MTU is lower than the MTU of this node's link.
//!
//! `prober` measures the unencrypted paths, [`super::encryption`] measures the encrypted paths,
//! and [`blame`] decides which node's link is the cause. The two ends of such a path ask each other
//! about their links, so that one bad link produces a single warning instead of a warning on every
//! node.

mod prober;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use mesh_net_types::{
    NodeNumber,
    path::{LinkRequest, LinkResponse},
    record::RecordSet,
};
use mesh_paths::blame;
use nix::{net::if_::InterfaceFlags, sys::socket::SockaddrStorage};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, sleep, timeout},
};

pub use self::blame::Measured;
pub(crate) use self::prober::Inputs;
use crate::{Call, Peers, channel::update};

/// How long a caller waits for a path MTU search before it gets the results so far.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(6);
/// The timeout of a call to a peer, which may measure the path MTU before it answers.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);
/// How long measurements must be stable before they are evaluated, since the results for
/// unencrypted and encrypted paths arrive at different times.
const SETTLE_TIME: Duration = Duration::from_millis(400);
/// The shortest and the longest pause before a warning is checked again. The pause grows with the
/// age of the measurements.
const WARNING_RECHECK: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(60));
/// The same for a low path MTU that causes no warning, and for any on a metered link.
const SLOW_RECHECK: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(3600));

/// A request to search for the path MTU to some peers, with a channel that signals completion.
type Search = (BTreeSet<NodeNumber>, oneshot::Sender<()>);

/// A handle to the path MTU measurements.
#[derive(Debug, Clone)]
pub struct MtuDiscovery {
    /// This node's tunnel endpoint, with VXLAN's port.
    pub tunnel: SocketAddr,
    searches: mpsc::Sender<Search>,
    measured: watch::Receiver<Measured>,
    /// The warnings for the operator, one sentence each.
    pub advice: watch::Receiver<Vec<String>>,
}

impl MtuDiscovery {
    /// Returns the handle, and a future that does the measuring. The caller must run that future.
    pub(crate) fn new(inputs: Inputs, peers: Arc<dyn Peers>) -> (Self, impl Future<Output = ()>) {
        let (searches, requests) = mpsc::channel(16);
        let (measured_tx, measured) = watch::channel(Measured::empty(*inputs.mtu.borrow()));
        let (advice_tx, advice) = watch::channel(Vec::new());
        let (tunnel, records) = (inputs.tunnel, inputs.records.clone());
        let discovery = Self { tunnel, searches, measured, advice };
        let advise = explain(inputs.own, discovery.clone(), records, peers, advice_tx);
        let run = async move {
            tokio::join!(prober::run(inputs, requests, measured_tx), advise);
        };
        (discovery, run)
    }

    /// Measures the path MTU to these peers again. Returns the latest measurements of all peers.
    pub async fn measure(&self, peers: BTreeSet<NodeNumber>) -> Measured {
        let (done, finished) = oneshot::channel();
        let searched = async {
            if !peers.is_empty() && self.searches.send((peers, done)).await.is_ok() {
                let _ = finished.await;
            }
        };
        let _ = timeout(SEARCH_TIMEOUT, searched).await;
        self.measured.borrow().clone()
    }

    /// Answers a peer that asks for the MTU of this node's link.
    pub async fn link(&self, from: Option<NodeNumber>, request: LinkRequest) -> LinkResponse {
        // Do not measure again if the path to the asking peer is already known to have a low MTU.
        // If this node's interface is the cause, every peer will ask, and each would trigger a
        // measurement.
        let to_measure =
            from.filter(|peer| request.narrow && !self.measured.borrow().has_low_mtu(*peer));
        let measured = self.measure(to_measure.into_iter().collect()).await;
        LinkResponse { mtu: measured.mtu, carries: measured.own_link() }
    }
}

/// Whether an address is on a point-to-point link, such as a VPN's. Such a link's MTU leaves room
/// for the VPN's headers and cannot be raised, so it is no fault if other nodes have a larger MTU.
pub fn is_on_vpn(ip: IpAddr) -> bool {
    let is_it = |address: SockaddrStorage| match ip {
        IpAddr::V4(ip) => address.as_sockaddr_in().is_some_and(|address| address.ip() == ip),
        IpAddr::V6(ip) => address.as_sockaddr_in6().is_some_and(|address| address.ip() == ip),
    };

    let mut entries = nix::ifaddrs::getifaddrs().into_iter().flatten();
    entries.any(|entry| {
        entry.flags.contains(InterfaceFlags::IFF_POINTOPOINT) && entry.address.is_some_and(is_it)
    })
}

/// Keeps the MTU warnings up to date. To find the interface at fault, it asks peers for their MTUs.
/// It repeats these calls periodically only while a path MTU is low.
async fn explain(
    own: NodeNumber,
    discovery: MtuDiscovery,
    records: watch::Receiver<Arc<RecordSet>>,
    peers: Arc<dyn Peers>,
    advice_tx: watch::Sender<Vec<String>>,
) {
    let vtep = discovery.tunnel.ip();
    let mut measured = discovery.measured.clone();
    let mut changed_at = Instant::now();
    // The local MTU that was last compared with the peers' MTUs.
    let mut compared = None;
    let mut answers = BTreeMap::new();
    loop {
        while let Ok(Ok(())) = timeout(SETTLE_TIME, measured.changed()).await {
            changed_at = Instant::now();
        }
        let now = measured.borrow_and_update().clone();
        let records = Arc::clone(&records.borrow());
        let compare = compared != Some(now.mtu) || !advice_tx.borrow().is_empty();
        let calls = now.to_ask(compare).into_iter().filter_map(|peer| records.nodes.get(&peer));
        let calls = calls.map(|node| {
            let address = node.gossip_address();
            let call = Call { number: node.number, id: node.id, address, timeout: CALL_TIMEOUT };
            let answer = peers.link(call, LinkRequest { narrow: now.has_low_mtu(node.number) });
            async move { (call.number, answer.await) }
        });
        let responses = join_all(calls).await;
        answers = blame::or_last(responses, answers);
        if *measured.borrow() != now {
            continue;
        }
        if !answers.is_empty() {
            compared = Some(now.mtu);
        }
        if answers.values().any(|answer| answer.mtu > now.mtu) && is_on_vpn(vtep) {
            answers.values_mut().for_each(|answer| answer.mtu = answer.mtu.min(now.mtu));
        }
        let name = |number: NodeNumber| match records.nodes.get(&number) {
            Some(node) => node.name.clone(),
            None => format!("node {number}"),
        };
        let advice = now.explain(own, &answers, name);
        let is_metered = records.nodes.get(&own).is_some_and(|node| node.is_metered());
        drop(records);
        for reason in advice.iter().filter(|item| !advice_tx.borrow().contains(item)) {
            tracing::warn!(reason, "large packets do not pass");
        }

        let needs_recheck = !advice.is_empty() || now.low_mtu_paths().next().is_some();
        let (least, most) =
            if advice.is_empty() || is_metered { SLOW_RECHECK } else { WARNING_RECHECK };
        let pause = (changed_at.elapsed() / 4).clamp(least, most);
        update(&advice_tx, advice);
        tokio::select! {
            changed = measured.changed() => {
                if changed.is_err() {
                    return;
                }
                changed_at = Instant::now();
            }
            // An idle path is seldom measured, and a limit that has ended must cause no warning.
            () = sleep(pause), if needs_recheck => {
                discovery.measure(now.to_ask(false)).await;
            }
        }
    }
}
