//! Exchanges multicast groups with the nodes that share an overlay with multicast.
//!
//! Groups change as often as tasks like, so they stay out of the store, and a join needs no quorum.
//! Tasks also join while a daemon is down. So a group is withheld from a node only while both
//! daemons run, and that node's report is recent.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use futures::future::join_all;
use mesh_dataplane::layer2::multicast_peers;
use mesh_driver::dataplane::{self, GroupReports};
use mesh_gossip::MemberView;
use mesh_types::{
    NodeId, NodeNumber,
    multicast::Groups,
    record::{NodeRecord, RecordSet},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use crate::{rpc::RpcClient, tls::Expect};

/// How often the tasks' groups are read. Older kernels send no notification of a join.
const POLL: Duration = Duration::from_millis(250);
/// Reading takes at most this share of the time, on a node with many tasks.
const POLL_SHARE: u32 = 200;
/// An unchanged report is repeated after so long for each of the cluster's nodes, within these
/// bounds. So a node makes about ten calls a second at most.
const REPEAT_PER_NODE: Duration = Duration::from_millis(100);
const REPEAT_MIN: Duration = Duration::from_millis(1500);
const REPEAT_MAX: Duration = Duration::from_secs(30);
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// A peer that has not answered is left alone for so long, so that it rarely delays the others.
const RETRY: Duration = Duration::from_secs(3);
/// Calls may fail for this long after a peer's return, on a connection that it no longer has.
const FAILURE_GRACE: Duration = Duration::from_secs(6);
/// How late a repetition may be while gossip hears its sender.
const REPEAT_LATENESS: Duration = Duration::from_secs(2);
/// How long a report holds otherwise. A restarted daemon may report before gossip has heard of it.
const LIFETIME_ABSENT: Duration = Duration::from_secs(2);
/// How late a poll may be before the programs take this daemon for stopped.
const LATENESS_MAX: Duration = Duration::from_secs(2);

/// Gives the data plane a peer's report.
pub(crate) fn note(
    dataplane: &dataplane::Handle,
    records: &RecordSet,
    from: NodeId,
    groups: Groups,
) -> Result<()> {
    let peer = records.nodes.values().find(|node| node.id == from).context("unknown node")?;
    dataplane.groups.send_if_modified(|all| {
        all.retain(|number, _| records.nodes.contains_key(number));
        let former = all.insert(peer.number, (groups.clone(), Instant::now()));
        former.is_none_or(|(former, _)| former != groups)
    });
    Ok(())
}

/// How often reports are repeated. Only their absence tells a peer that calls no longer reach it.
fn repeat_interval(nodes: usize) -> Duration {
    REPEAT_PER_NODE.saturating_mul(nodes as u32).clamp(REPEAT_MIN, REPEAT_MAX)
}

/// Forgets the reports that may lack a listener by now. Returns whether there were any.
fn expire(
    reports: &mut GroupReports,
    now: Instant,
    repeat: Duration,
    is_alive: impl Fn(NodeNumber) -> bool,
) -> bool {
    let before = reports.len();
    reports.retain(|peer, (_, received)| {
        let lifetime = if is_alive(*peer) { repeat + REPEAT_LATENESS } else { LIFETIME_ABSENT };
        now < *received + lifetime
    });
    reports.len() < before
}

/// The last call to a peer.
struct Sent {
    /// `None` if the call failed.
    groups: Option<Groups>,
    at: Instant,
    /// When the first call failed, if none has succeeded since.
    failing_since: Option<Instant>,
}

impl Sent {
    fn after(former: Option<&Self>, groups: Option<Groups>, at: Instant) -> Self {
        let first_failure = former.and_then(|former| former.failing_since).unwrap_or(at);
        let failing_since = groups.is_none().then_some(first_failure);
        Self { groups, at, failing_since }
    }

    /// The pause before the next call does not count, since the peer may be back by then.
    fn keeps_failing(&self) -> bool {
        self.failing_since.is_some_and(|since| self.at >= since + FAILURE_GRACE)
    }

    fn suffices(&self, groups: &Groups, repeat: Duration) -> bool {
        let is_grace_over =
            self.failing_since.is_some_and(|since| since.elapsed() >= FAILURE_GRACE);
        match &self.groups {
            Some(sent) => sent == groups && self.at.elapsed() < repeat,
            // This call decides about a warning, so it does not wait.
            None if is_grace_over && !self.keeps_failing() => false,
            None => self.at.elapsed() < RETRY,
        }
    }
}

/// Reports this node's groups to its peers, and lets their reports expire. Without a peer, it waits
/// for the records to change.
pub(crate) async fn report(
    own: NodeNumber,
    mut records: watch::Receiver<Arc<RecordSet>>,
    members: watch::Receiver<BTreeMap<NodeNumber, MemberView>>,
    dataplane: dataplane::Handle,
    client: RpcClient,
) {
    let mut sent: BTreeMap<NodeNumber, Sent> = BTreeMap::new();
    let mut instances: BTreeMap<NodeNumber, u64> = BTreeMap::new();
    loop {
        let peers = peers(&records.borrow_and_update(), own);
        sent.retain(|number, _| peers.iter().any(|peer| peer.number == *number));

        // A peer that returns has lost this node's report, or has let it expire, and earlier
        // failures say nothing about it. Gossip may never have missed it, but sees a new instance.
        let instance = |peer: &NodeRecord| {
            Some((peer.number, members.borrow().get(&peer.number)?.member.bump))
        };
        let former = std::mem::replace(&mut instances, peers.iter().filter_map(instance).collect());
        sent.retain(|peer, _| instances.get(peer).is_none_or(|now| former.get(peer) == Some(now)));

        let failed = sent
            .iter()
            .filter(|(peer, last)| last.keeps_failing() && instances.contains_key(*peer));
        dataplane.uninformed.send_replace(failed.map(|(peer, _)| *peer).collect());
        if peers.is_empty() {
            match records.changed().await {
                Ok(()) => continue,
                Err(_) => return,
            }
        }

        let repeat = repeat_interval(records.borrow().nodes.len());
        let is_alive = |peer| members.borrow().contains_key(&peer);

        let read = dataplane.with_engine(|engine| {
            let began = std::time::Instant::now();
            let groups = engine.joined_groups();
            let pause = (began.elapsed() * POLL_SHARE).clamp(POLL, RETRY);
            engine.renew_groups(pause + LATENESS_MAX);
            (groups, pause)
        });
        let Ok((groups, pause)) = read.await else { return };

        let is_due = |peer: &&NodeRecord| {
            // A node that only the managers have lost still sends to this one.
            let is_up = !peer.lost || is_alive(peer.number);
            is_up && !sent.get(&peer.number).is_some_and(|last| last.suffices(&groups, repeat))
        };
        let calls =
            Vec::from_iter(peers.iter().filter(is_due).map(|it| send(&client, it, &groups)));
        let call_and_pause = async {
            for (peer, delivered, at) in join_all(calls).await {
                let last = Sent::after(sent.get(&peer), delivered, at);
                sent.insert(peer, last);
            }
            sleep(pause).await;
        };

        // Those may take seconds, for which no stale report may withhold a group.
        let keep_expiring = async {
            loop {
                let now = Instant::now();
                dataplane.groups.send_if_modified(|reports| expire(reports, now, repeat, is_alive));
                sleep(POLL).await;
            }
        };
        tokio::select! {
            () = call_and_pause => {}
            () = keep_expiring => {}
        }
    }
}

/// Returns the peer, the groups if they have arrived, and when the call ended.
async fn send(
    client: &RpcClient,
    peer: &NodeRecord,
    groups: &Groups,
) -> (NodeNumber, Option<Groups>, Instant) {
    let (at, node) = (peer.gossip_address(), Expect::Node(peer.id));
    let called = client.ask(at, node, groups, CALL_TIMEOUT).await;
    (peer.number, called.ok().map(|()| groups.clone()), Instant::now())
}

fn peers(records: &RecordSet, own: NodeNumber) -> Vec<NodeRecord> {
    let numbers = multicast_peers(records, own).flat_map(|(_, peers)| peers.into_keys());
    let nodes = BTreeSet::from_iter(numbers).into_iter().filter_map(|it| records.nodes.get(&it));
    nodes.cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_late_failure_shows_that_a_peer_stays_uninformed() {
        let start = Instant::now();
        let first = Sent::after(None, None, start);
        let second = Sent::after(Some(&first), None, start + RETRY);
        assert!(!second.keeps_failing());

        let late = start + FAILURE_GRACE;
        assert!(Sent::after(Some(&second), None, late).keeps_failing());

        let delivered = Sent::after(Some(&second), Some(Groups::new()), late);
        assert!(!Sent::after(Some(&delivered), None, late + RETRY).keeps_failing());
    }

    #[test]
    fn a_report_ends_with_its_daemon_or_its_repetitions() {
        let received = Instant::now();
        let expires = |age: Duration, is_alive: bool| {
            let mut reports = GroupReports::from([(NodeNumber::MIN, (Groups::new(), received))]);
            expire(&mut reports, received + age, repeat_interval(5), |_| is_alive)
        };

        assert!(!expires(REPEAT_MIN + CALL_TIMEOUT + POLL, true));
        assert!(expires(Duration::from_secs(4), true));
        assert!(!expires(POLL, false));
        assert!(expires(LIFETIME_ABSENT, false));
    }
}
