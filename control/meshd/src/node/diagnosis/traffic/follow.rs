//! Streams an event for each new connection to the managers that ask. All streams ("followers")
//! share one subscription to the kernel's events, and the BPF programs stop producing events when
//! the last stream ends.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use mesh_dataplane::traffic::Names;
use mesh_linux::{Subscription, monotonic_ns};
use mesh_types::{
    traffic::ConnectionEvent,
    traffic_report::{Connection, ConnectionBatch, ConnectionsRequest},
};
use tokio::{sync::mpsc, time::sleep};

use super::{Monitor, Sources};
use crate::node::base::clock;

/// How often the kernel's queue is emptied.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How many batches of events are queued for a slow stream before it loses events.
const BATCHES_MAX: usize = 8;
/// The maximum number of concurrent streams of connection events.
const FOLLOWERS_MAX: usize = 16;

/// The subscription to the kernel's connection events, and the streams that it feeds.
pub(super) struct Following {
    subscription: Subscription,
    followers: Vec<Follower>,
}

struct Follower {
    request: ConnectionsRequest,
    batches: mpsc::Sender<ConnectionBatch>,
    /// The number of events that were lost since the last batch. The next batch reports it to the
    /// stream's reader.
    lost: u64,
}

impl Follower {
    /// Queues the events that match this follower's request. It never waits, so a slow follower
    /// does not delay the others.
    fn send(&mut self, events: &[Connection], lost: u64, names: &Names) {
        let ConnectionsRequest { selector, violations_only } = &self.request;
        let selected = (events.iter())
            .filter(|it| !violations_only || it.key.violation.is_some())
            .filter(|it| names.selects(selector.as_ref(), &it.key));
        let connections: Vec<Connection> = selected.copied().collect();
        self.lost = self.lost.saturating_add(lost);
        if connections.is_empty() && self.lost == 0 {
            return;
        }
        match self.batches.try_reserve() {
            Ok(permit) => permit.send(ConnectionBatch {
                names: names.of(connections.iter().map(|it| &it.key)),
                connections,
                lost: std::mem::take(&mut self.lost),
            }),
            Err(_) => self.lost = self.lost.saturating_add(connections.len() as u64),
        }
    }
}

impl Monitor {
    /// Streams the connections that begin after this call, until the receiver is dropped.
    pub(in crate::node) async fn follow(
        self: &Arc<Self>,
        sources: &Sources,
        request: ConnectionsRequest,
    ) -> Result<mpsc::Receiver<ConnectionBatch>> {
        let counters = sources.counters().await?;
        let (batches, receiver) = mpsc::channel(BATCHES_MAX);
        let follower = Follower { request, batches, lost: 0 };
        let mut following = self.following.lock();
        if let Some(Following { followers, .. }) = following.as_mut() {
            ensure!(
                followers.len() < FOLLOWERS_MAX,
                "{FOLLOWERS_MAX} clients already follow its flows: stop one of them"
            );
            followers.push(follower);
            return Ok(receiver);
        }
        let subscription = counters.subscribe().context("subscribing to connections")?;
        *following = Some(Following { subscription, followers: vec![follower] });
        tracing::info!("streaming connections to a client");
        let monitor = Arc::clone(self);
        tokio::spawn(async move {
            while monitor.distribute().await {
                sleep(POLL_INTERVAL).await;
            }
            tracing::info!("stopped streaming connections");
        });
        Ok(receiver)
    }

    /// Passes the queued connection events to every stream that follows them. Returns false if no
    /// stream is left, which ends the subscription to the events.
    async fn distribute(&self) -> bool {
        let state = self.state.lock().await;
        let mut following = self.following.lock();
        let Some(Following { subscription, followers }) = following.as_mut() else { return false };
        followers.retain(|follower| !follower.batches.is_closed());
        match subscription.take() {
            Ok((events, lost)) => {
                let (now_ns, now_ms) = (monotonic_ns(), clock::wall_ms());
                let with_wall_time = |ConnectionEvent { at_ns, key, client, server, outcome }| {
                    let at_ms = now_ms.saturating_sub(now_ns.saturating_sub(at_ns) / 1_000_000);
                    Connection { at_ms, key, client, server, outcome }
                };
                let events: Vec<_> = events.into_iter().map(with_wall_time).collect();
                followers.iter_mut().for_each(|it| it.send(&events, lost, &state.names));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot read connection events");
                // End all streams. The managers then report the interruption, and subscribe again.
                followers.clear();
            }
        }
        if followers.is_empty() {
            *following = None;
        }
        following.is_some()
    }
}

#[cfg(test)]
mod tests {
    use mesh_types::{
        Protocol,
        policy::{Direction, Mode, Violation},
        traffic::{Outcome, Peer, TrafficKey},
    };

    use super::*;

    fn event(violation: Option<Violation>, outcome: Outcome) -> Connection {
        let (source, destination) = (Peer::Node, Peer::OtherOutside);
        let key =
            TrafficKey { source, destination, protocol: Protocol::Tcp, port: Some(80), violation };
        let client = "192.0.2.1:80".parse().unwrap();
        Connection { at_ms: 0, key, client, server: client, outcome }
    }

    #[test]
    fn allowed_connections_do_not_fill_the_queue_of_a_follower_of_violations() {
        let (batches, mut receiver) = mpsc::channel(1);
        let request = ConnectionsRequest { selector: None, violations_only: true };
        let mut follower = Follower { request, batches, lost: 0 };
        let violation = Violation { direction: Direction::Outbound, mode: Mode::Enforce };
        let denied = event(Some(violation), Outcome::Denied);
        for event in [event(None, Outcome::Opened), denied] {
            follower.send(&[event], 0, &Names::default());
        }
        assert_eq!(receiver.try_recv().unwrap().connections, [denied]);
    }

    #[test]
    fn a_follower_learns_exactly_how_many_events_it_lost() {
        let event = event(None, Outcome::Opened);
        let (batches, mut receiver) = mpsc::channel(1);
        let mut next = || receiver.try_recv().ok().map(|it: ConnectionBatch| it.lost);
        let (mut follower, names) = (
            Follower { request: ConnectionsRequest::default(), batches, lost: 0 },
            Names::default(),
        );
        follower.send(&[event], 0, &names);
        follower.send(&[event; 2], 5, &names);
        assert_eq!(next(), Some(0));
        for expected in [Some(7), None] {
            follower.send(&[], 0, &names);
            assert_eq!(next(), expected);
        }
    }
}
