//! Finds the nftables rule that drops a traced packet, from the kernel's own trace events.
//!
//! A temporary [`table`] marks the packets with `meta nftrace`. The kernel then reports each
//! verdict on them, also in the tables of iptables-nft. The formats are in
//! `include/uapi/linux/netfilter/nf_tables.h`.

mod table;

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use mesh_ebpf_core::{icmp, icmp6};
use mesh_net_types::trace::{Filter, FirewallDrop, Transport};

use crate::netlink::{NetlinkError, Socket, attrs, text_of, u16_at, u32_at};

const NFNLGRP_NFTRACE: i32 = 9;
const NFTA_TRACE_TABLE: u16 = 1;
const NFTA_TRACE_CHAIN: u16 = 2;
const NFTA_TRACE_RULE_HANDLE: u16 = 3;
const NFTA_TRACE_VERDICT: u16 = 5;
const NFTA_TRACE_ID: u16 = 6;
const NFTA_TRACE_NETWORK_HEADER: u16 = 8;
const NFTA_TRACE_TRANSPORT_HEADER: u16 = 9;
const NFTA_TRACE_POLICY: u16 = 16;
const NFTA_VERDICT_CODE: u16 = 1;
/// The verdict of `drop`, and of `reject` too.
const NF_DROP: u32 = 0;

/// The maximum number of nftables trace events that one call of `FirewallWatch::take` reads. A
/// traced packet causes an event for each rule that it matches.
const EVENTS_MAX: usize = 4096;
/// The maximum number of drops that one call returns.
const DROPS_MAX: usize = 64;
const RECEIVE_BUFFER: i32 = 2 << 20;

/// Watches one namespace for firewall drops of the packets that match a trace's filter. It adds a
/// temporary nftables table, which is removed when this value is dropped.
#[derive(Debug)]
pub struct FirewallWatch {
    /// The socket that owns the temporary nftables table. The kernel deletes the table when the
    /// socket closes, even if the process is killed.
    _owner: Socket,
    events: Socket,
    transport: Transport,
    /// The source and destination of each packet, by its trace id. They must be remembered, because
    /// only the first event in a base chain has the packet's headers.
    packets: BTreeMap<u32, (SocketAddr, SocketAddr)>,
}

impl FirewallWatch {
    /// Starts to watch the calling thread's namespace, by installing an nftables table for the
    /// filter's address family.
    ///
    /// # Errors
    /// Fails if the kernel refuses the table. That happens if another watch already has a table for
    /// the same address family.
    pub fn start(filter: &Filter) -> Result<Self, NetlinkError> {
        let events = Socket::open(libc::NETLINK_NETFILTER)?;
        // A larger buffer helps but is not required.
        let _ = events.set(libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, &RECEIVE_BUFFER.to_ne_bytes());
        events.join(&[NFNLGRP_NFTRACE])?;
        let mut owner = Socket::open(libc::NETLINK_NETFILTER)?;
        owner.change_all(table::transaction(filter))?;
        Ok(Self { _owner: owner, events, transport: filter.transport, packets: BTreeMap::new() })
    }

    /// Returns the drops since the last call, or `None` if there were too many events. The drops
    /// may include packets that the host's own rules have marked for tracing.
    pub fn take(&mut self) -> Option<Vec<FirewallDrop>> {
        if self.packets.len() > EVENTS_MAX {
            self.packets.clear();
        }
        let mut drops = Vec::new();
        for _ in 0..EVENTS_MAX {
            let Some((_, body)) = self.events.next_queued().ok()? else {
                return (drops.len() <= DROPS_MAX).then_some(drops);
            };
            let event = Event(body);
            let Some(id) = event.get(NFTA_TRACE_ID).and_then(|id| u32_at(id, 0)) else { continue };
            self.packets.extend(event.ends(self.transport).map(|ends| (id, ends)));
            drops.extend(self.packets.get(&id).and_then(|ends| event.as_drop(*ends)));
        }
        None
    }
}

/// The body of an `NFT_MSG_TRACE`.
struct Event<'a>(&'a [u8]);

fn attribute(bytes: &[u8], kind: u16) -> Option<&[u8]> {
    attrs(bytes).find(|it| it.0 == kind).map(|(_, payload)| payload)
}

impl Event<'_> {
    fn get(&self, kind: u16) -> Option<&[u8]> {
        attribute(self.0.get(4..)?, kind)
    }

    /// The packet's source and destination, if the event has its headers.
    fn ends(&self, transport: Transport) -> Option<(SocketAddr, SocketAddr)> {
        let (ip, upper) =
            (self.get(NFTA_TRACE_NETWORK_HEADER)?, self.get(NFTA_TRACE_TRANSPORT_HEADER)?);
        let v4 = |at: usize| Some(IpAddr::from(*ip.get(at..)?.first_chunk::<4>()?));
        let v6 = |at: usize| Some(IpAddr::from(*ip.get(at..)?.first_chunk::<16>()?));
        let (src, dst) = if ip.first()? >> 4 == 6 { (v6(8)?, v6(24)?) } else { (v4(12)?, v4(16)?) };
        let port = |at| u16_at(upper, at).map(u16::from_be);
        let (sport, dport) = match (transport, *upper.first()?) {
            (Transport::Echo, icmp::ECHO | icmp6::ECHO) => (port(4)?, 0),
            (Transport::Echo, _) => (0, port(4)?),
            _ => (port(0)?, port(2)?),
        };
        Some((SocketAddr::new(src, sport), SocketAddr::new(dst, dport)))
    }

    fn as_drop(&self, (src, dst): (SocketAddr, SocketAddr)) -> Option<FirewallDrop> {
        let (verdict, handle) = if let Some(policy) = self.get(NFTA_TRACE_POLICY) {
            (policy, None)
        } else {
            let handle = u64::from_be_bytes(*self.get(NFTA_TRACE_RULE_HANDLE)?.first_chunk()?);
            (attribute(self.get(NFTA_TRACE_VERDICT)?, NFTA_VERDICT_CODE)?, Some(handle))
        };
        if u32_at(verdict, 0)? != NF_DROP {
            return None;
        }
        let family = match i32::from(*self.0.first()?) {
            libc::NFPROTO_IPV4 => "ip",
            libc::NFPROTO_IPV6 => "ip6",
            libc::NFPROTO_BRIDGE => "bridge",
            libc::NFPROTO_NETDEV => "netdev",
            _ => "inet",
        };
        let table = format!("{family} {}", text_of(self.get(NFTA_TRACE_TABLE)?));
        Some(FirewallDrop { src, dst, table, chain: text_of(self.get(NFTA_TRACE_CHAIN)?), handle })
    }
}

#[cfg(test)]
mod tests {
    use std::{
        path::Path,
        time::{Duration, Instant},
    };

    use mesh_net_types::trace::Probe;

    use super::*;
    use crate::{
        Sender,
        firewall::stdout_of,
        netns::{self, Netns},
        nft,
    };

    const RULES: &str = "table inet host {
        chain inner { tcp dport 7 drop; udp dport 7 reject; }
        chain out { type filter hook output priority 0; policy drop;
            jump inner; udp dport 9 accept; }
    }\n";

    /// Sends one packet while a `FirewallWatch` runs. If the firewall drops it, returns the names
    /// of the table and chain, and a flag. The flag is true if a rule dropped the packet, and false
    /// if the chain's policy did.
    fn dropped_by(transport: Transport, to: SocketAddr) -> Option<(String, bool)> {
        let mut sender = Sender::open(Probe { from: None, transport, to, size: None }, 77).unwrap();
        let from = SocketAddr::new(to.ip(), sender.port());
        let filter = Filter { transport, flows: [(from, to); 2], arp: None };
        let before = stdout_of("nft", &["list", "ruleset"]);
        let mut watch = FirewallWatch::start(&filter).unwrap();
        assert!(FirewallWatch::start(&filter).is_err(), "the kernel's refusal is lost");
        Sender::open(Probe { from: None, transport, to, size: None }, 78).unwrap().send();
        assert_eq!(watch.take(), Some(Vec::new()), "another client's packet is traced");
        sender.send();
        let found = watch.take().unwrap().into_iter().find(|it| (it.src, it.dst) == (from, to));
        drop(watch);
        // The table disappears when its socket closes. Wait for that, because a child forked by
        // another test may hold the socket until it calls `exec`.
        let deadline = Instant::now() + Duration::from_secs(10);
        while stdout_of("nft", &["list", "ruleset"]) != before {
            assert!(Instant::now() < deadline, "the table stays");
        }
        found.map(|it| (format!("{} {}", it.table, it.chain), it.handle.is_some()))
    }

    /// Needs root, like the tests in `tests/kernel`.
    #[test]
    fn the_dropping_chain_is_named_and_the_ruleset_is_restored() {
        let test = || {
            Netns::open(Path::new("/proc/thread-self/ns/net"))?.set_loopback_up()?;
            nft::run(RULES).unwrap();
            for ip in ["127.0.0.1"].into_iter().chain(crate::has_ipv6().then_some("::1")) {
                let at = |port| SocketAddr::new(ip.parse().unwrap(), port);
                let by_rule = Some(("inet host inner".to_owned(), true));
                assert_eq!(dropped_by(Transport::Tcp, at(7)), by_rule, "{ip}");
                assert_eq!(dropped_by(Transport::Udp, at(7)), by_rule, "{ip}");
                let by_policy = Some(("inet host out".to_owned(), false));
                assert_eq!(dropped_by(Transport::Echo, at(0)), by_policy, "{ip}");
                assert_eq!(dropped_by(Transport::Udp, at(9)), None, "{ip}");
            }
            Ok(())
        };
        netns::scratch(test).unwrap();
    }
}
