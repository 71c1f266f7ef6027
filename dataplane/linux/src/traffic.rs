//! Reads the connection counts that the BPF programs keep, and removes idle entries.
//!
//! Nothing here needs the engine or the node's namespace, so any thread may call it while the
//! engine reconciles.

mod expiry;

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    os::fd::AsFd,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use mesh_ebpf_abi::{
    policy::{AUDIT, INBOUND, OUTBOUND},
    traffic::{self as abi, Counts, Event, Key, state},
};
use mesh_net_types::{
    policy::{Direction, Mode, Violation},
    record::from_wide,
    traffic::{ConnectionEvent, Identity, Outcome, Peer, TrafficCounts, TrafficEntry, TrafficKey},
};
use nix::sys::socket::{setsockopt, sockopt};

use self::expiry::Usage;
use crate::{
    bpf_sys::{RawMap, SharedArray},
    clock::monotonic_ns,
    codec::{Plain, bytes, parse, protocol_of},
};

/// How long the BPF programs keep queueing events after the daemon last asked for events. The
/// programs outlive the daemon, so they must stop by themselves.
const LISTEN_NS: u64 = 5_000_000_000;
const POOLS: [u32; 4] =
    [state::ADDRESSES, state::EXTRA_PORTS, state::VIOLATION_ADDRESSES, state::VIOLATION_PORTS];

/// Marks a socket's packets as probes, so that they can be left out of the connection counts: see
/// [`Traffic::expect_probes`].
///
/// # Errors
/// Fails if the kernel rejects the call.
pub fn mark_as_probe(socket: &impl AsFd, is_ipv6: bool) -> io::Result<()> {
    let class = i32::from(abi::PROBE_TOS);
    Ok(match is_ipv6 {
        true => setsockopt(socket, sockopt::Ipv6TClass, &class),
        false => setsockopt(socket, sockopt::Ipv4Tos, &class),
    }?)
}

/// A handle on a node's counts of connections.
#[derive(Debug, Clone)]
pub struct Traffic(Arc<Maps>);

#[derive(Debug)]
struct Maps {
    counts: RawMap,
    violations: RawMap,
    quotas: RawMap,
    events: RawMap,
    state: SharedArray,
    is_subscribed: AtomicBool,
}

impl Traffic {
    pub(crate) fn new(
        counts: RawMap,
        violations: RawMap,
        quotas: RawMap,
        events: RawMap,
        state: SharedArray,
    ) -> io::Result<Self> {
        if state.len() < state::LEN as usize {
            return Err(io::Error::other("the map has too few entries: remove its pin"));
        }
        let this = Self(Arc::new(Maps {
            counts,
            violations,
            quotas,
            events,
            state,
            is_subscribed: false.into(),
        }));
        // Record when counting began, unless an earlier daemon already did: the pinned maps still
        // hold the counts since then.
        let _ = this.state(state::SINCE_NS).compare_exchange(0, monotonic_ns(), SeqCst, SeqCst);
        Ok(this)
    }

    fn state(&self, index: u32) -> &AtomicU64 {
        &self.0.state.slots()[index as usize]
    }

    /// For the next `time`, new connections that are [marked as probes](mark_as_probe) are not
    /// counted. At other times the mark is ignored, because any application can set it.
    pub fn expect_probes(&self, time: Duration) {
        let time = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        self.state(state::PROBES_UNTIL_NS).store(monotonic_ns().saturating_add(time), SeqCst);
    }

    /// Reads the cumulative connection counts, including connections that violated network policy.
    ///
    /// # Errors
    /// Fails if the kernel rejects the call.
    pub fn read(&self) -> io::Result<TrafficCounts> {
        let mut found = dump::<Counts>(&self.0.counts)?;
        found.append(&mut dump(&self.0.violations)?);
        let now = monotonic_ns();
        let since = |then: u64| Duration::from_nanos(now.saturating_sub(then));
        let entry = |(key, counts): (Key, Counts)| {
            Some(TrafficEntry {
                key: decode_key(&key)?,
                connections: counts.connections,
                // An entry can have more refusals than connections, so cap them. That happens if a
                // connection was counted under a catch-all key because a quota on map entries was
                // used up, and the entry for its exact key was created before the refusal arrived.
                refused: counts.refused.min(counts.connections),
                created_ns: counts.created_ns,
                idle: since(counts.last_ns),
            })
        };
        let mut entries: Vec<_> = found.into_iter().filter_map(entry).collect();
        entries.sort_by_key(|entry| entry.key);
        Ok(TrafficCounts {
            entries,
            folded: self.state(state::FOLDED).load(SeqCst),
            overflow: self.state(state::OVERFLOW).load(SeqCst),
            counting_for: since(self.state(state::SINCE_NS).load(SeqCst)),
        })
    }

    /// Removes the connection counters that have been idle for `max_idle`, and returns how many it
    /// removed.
    ///
    /// When space is short, the idle timeout drops to ten minutes:
    ///
    /// - for all entries of a map that is three quarters full;
    /// - for the least useful entries of a workload or pair of peers that has used up its quota of
    ///   entries. Those are the entries for addresses outside the cluster, and for ports that were
    ///   called only once or always refused.
    ///
    /// Each call also recounts how much of each quota is in use. If the recount races with the BPF
    /// programs, the next call corrects it.
    ///
    /// # Errors
    /// Fails if the kernel rejects a call.
    pub fn expire(&self, max_idle: Duration) -> io::Result<usize> {
        let Maps { counts, violations, quotas, .. } = &*self.0;
        let mut charged = dump::<u64>(quotas)?;
        let (mut remaining, mut removed) = (Vec::new(), 0);
        for table in [counts, violations] {
            let mut entries = dump::<Counts>(table)?;
            for key in expiry::expired(&entries, monotonic_ns(), max_idle) {
                // Delete the entry only if it is unchanged, because a new connection may have been
                // counted since the map was read.
                let current = table.get(&bytes(&key))?.and_then(|value| parse::<Counts>(&value));
                if current.as_ref() == entries.get(&key) {
                    table.delete(&bytes(&key))?;
                    entries.remove(&key);
                    removed += 1;
                }
            }
            remaining.extend(entries.into_keys());
        }
        let usage = Usage::count(remaining.iter());
        for unused in charged.keys().filter(|quota| !usage.quotas.contains_key(quota)) {
            quotas.delete(&bytes(unused))?;
        }
        for (quota, used) in &usage.quotas {
            if charged.remove(quota) != Some(*used) {
                quotas.put(&bytes(quota), &bytes(used))?;
            }
        }
        for pool in POOLS {
            self.state(pool).store(usage.pool(pool), SeqCst);
        }
        Ok(removed)
    }

    /// Makes the BPF programs report individual connections as events, until the subscription is
    /// dropped.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::ResourceBusy`] while there is another subscription.
    pub fn subscribe(&self) -> io::Result<Subscription> {
        if self.0.is_subscribed.swap(true, SeqCst) {
            let message = "this node's connection events already have a reader";
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, message));
        }
        let subscription = Subscription(self.clone());
        // Discard the events, and the count of lost events, that an earlier subscriber left.
        subscription.drain()?;
        subscription.renew();
        Ok(subscription)
    }
}

/// A subscription to events about individual connections on this node.
#[derive(Debug)]
pub struct Subscription(Traffic);

impl Subscription {
    /// Returns the events since the last call, and how many were lost to a full queue. It does not
    /// wait.
    ///
    /// Call it at least every five seconds, or the BPF programs stop reporting events.
    ///
    /// # Errors
    /// Fails if the kernel rejects the call.
    pub fn take(&mut self) -> io::Result<(Vec<ConnectionEvent>, u64)> {
        self.renew();
        self.drain()
    }

    fn renew(&self) {
        self.0.state(state::LISTEN_UNTIL_NS).store(monotonic_ns() + LISTEN_NS, SeqCst);
    }

    fn drain(&self) -> io::Result<(Vec<ConnectionEvent>, u64)> {
        let (Self(traffic), mut events) = (self, Vec::new());
        for _ in 0..abi::EVENTS_CAPACITY {
            let Some(event) = traffic.0.events.pop()? else { break };
            events.extend(parse(&event).as_ref().and_then(decode_event));
        }
        Ok((events, traffic.state(state::LOST_EVENTS).swap(0, SeqCst)))
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let Self(traffic) = self;
        traffic.state(state::LISTEN_UNTIL_NS).store(0, SeqCst);
        traffic.0.is_subscribed.store(false, SeqCst);
    }
}

fn dump<V: Plain>(map: &RawMap) -> io::Result<BTreeMap<Key, V>> {
    // This limit fits the largest table, `QUOTAS`.
    let entries = map.dump(2 * abi::CAPACITY as usize)?;
    Ok(entries.iter().filter_map(|(key, value)| parse(key).zip(parse(value))).collect())
}

fn address([first, second]: abi::Words) -> IpAddr {
    from_wide((u128::from(second) << 64 | u128::from(first)).to_le_bytes())
}

fn decode_key(key: &Key) -> Option<TrafficKey> {
    let workload = Peer::Workload(Identity::from_bits(key.workload));
    let peer = match key.peer_kind {
        abi::PEER_WORKLOAD => Peer::Workload(Identity::from_bits(key.peer[0])),
        abi::PEER_NODE => Peer::Node,
        abi::PEER_ADDRESS => Peer::Outside(address(key.peer)),
        abi::PEER_OTHER => Peer::OtherOutside,
        _ => return None,
    };
    let (source, destination) = if key.outbound == 0 { (peer, workload) } else { (workload, peer) };
    let protocol = protocol_of(key.protocol.try_into().ok()?)?;
    let port = (key.port_be != 0).then_some(u16::from_be(key.port_be));
    let mode = if key.violation & AUDIT == 0 { Mode::Enforce } else { Mode::Audit };
    let violation = match key.violation & !AUDIT {
        0 => None,
        INBOUND => Some(Violation { direction: Direction::Inbound, mode }),
        OUTBOUND => Some(Violation { direction: Direction::Outbound, mode }),
        _ => return None,
    };
    Some(TrafficKey { source, destination, protocol, port, violation })
}

fn decode_event(event: &Event) -> Option<ConnectionEvent> {
    let key = decode_key(&event.key)?;
    Some(ConnectionEvent {
        at_ns: event.at_ns,
        key,
        client: SocketAddr::new(address(event.client), u16::from_be(event.client_port_be)),
        server: SocketAddr::new(address(event.server), u16::from_be(event.server_port_be)),
        outcome: match key.violation.map(|violation| violation.mode) {
            Some(Mode::Enforce) => Outcome::Denied,
            Some(Mode::Audit) => Outcome::Audited,
            None if event.refused == 0 => Outcome::Opened,
            None => Outcome::Refused,
        },
    })
}
