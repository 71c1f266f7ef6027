//! Tests which packets count as connections and refusals.

use std::{collections::BTreeSet, vec::Vec};

use super::{
    packet::{INBOUND as IN, OUTBOUND as OUT},
    report::{OPENED, REFUSED},
    *,
};

const SYN: u32 = classify(PROTOCOL_TCP, TCP_SYN);
const SYN_ACK: u32 = classify(PROTOCOL_TCP, TCP_SYN | TCP_ACK);
const ACK: u32 = classify(PROTOCOL_TCP, TCP_ACK);
const RST: u32 = classify(PROTOCOL_TCP, TCP_RST | TCP_ACK);
const DATAGRAM: u32 = classify(17, 0);
const MS: u64 = 1_000_000;

/// Feeds packets to `track` and checks each result. A step is a time in milliseconds, a packet, and
/// the expected report. The steps run twice: from time 0, and from just before the cache's
/// timestamps wrap around.
#[track_caller]
fn assert_reports(steps: &[(u64, u32, u32)]) {
    for start in [0, (1 << 50) - 500 * MS] {
        let mut set = Set::default();
        for (nth, (ms, packet, report)) in steps.iter().enumerate() {
            assert_eq!(track(&mut set, 7, *packet, start + ms * MS), *report, "step {nth}");
        }
    }
}

#[test]
fn a_reused_port_is_counted_but_a_retransmitted_syn_is_not() {
    assert_reports(&[
        (0, IN | SYN, IN | OPENED),
        (0, OUT | SYN_ACK, 0),
        (1000, IN | SYN, 0),
        (3000, IN | SYN, IN),
        (3000, IN | ACK, 0),
        (3001, IN | SYN, IN | OPENED),
    ]);
}

#[test]
fn only_a_reset_that_answers_a_syn_is_a_refusal() {
    assert_reports(&[
        (0, OUT | RST, 0),
        (0, IN | SYN, IN | OPENED),
        (0, IN | RST, 0),
        (0, OUT | RST, IN | REFUSED),
        (0, OUT | RST, 0),
        (1, IN | SYN, IN | OPENED),
        (1, OUT | SYN_ACK, 0),
        (1, OUT | RST, 0),
    ]);
}

#[test]
fn datagrams_are_one_connection_until_they_pause() {
    assert_reports(&[
        (100, OUT | DATAGRAM, OUT | OPENED),
        // The time goes backwards, from 100 to 50 ms, as it can when packets race on two CPUs. This
        // packet must not count as a new connection.
        (50, IN | DATAGRAM, 0),
        (170_000, IN | DATAGRAM, IN | OUT),
        (360_000, IN | DATAGRAM, IN | OPENED),
        (360_000, OUT | REFUSES, IN | REFUSED),
        (360_001, IN | DATAGRAM, 0),
        (360_001, OUT | REFUSES, 0),
    ]);
}

#[test]
fn a_forgotten_connection_is_seen_but_not_counted() {
    assert_reports(&[
        (0, IN | ACK, IN | OUT),
        (900, OUT | ACK, 0),
        (1200, OUT | ACK, IN | OUT),
        (1200, OUT | RST, 0),
    ]);
}

#[test]
fn a_full_set_evicts_its_oldest_and_only_for_a_new_connection() {
    let mut set = Set::default();
    let mut send = |id: u64, packet, ms| track(&mut set, id << 40, IN | packet, ms * MS);
    for id in 1..=5 {
        assert_eq!(send(id, SYN, id * 50), IN | OPENED);
    }
    assert_eq!(send(9, ACK, 300), 0);
    assert_eq!([2, 3, 4, 5, 1].map(|id| send(id, SYN, 300)), [0, 0, 0, 0, IN | OPENED]);
    assert_eq!(send(9, ACK, 6000), IN | OUT);
}

#[test]
fn active_datagram_flows_do_not_evict_each_other() {
    let mut set = Set::default();
    let reports =
        (0..1000).map(|nth| track(&mut set, (nth % 5) << 40, IN | DATAGRAM, nth * 20 * MS));
    assert_eq!(reports.filter(|report| report & OPENED != 0).count(), 4);
}

#[test]
fn consecutive_ports_spread_over_their_own_quarter() {
    let sets = |packet| -> BTreeSet<u32> {
        let tuple = |port: u16| Tuple::<u32> {
            src: 0x0100_000a,
            dst: 0x0200_000a,
            sport_be: port.to_be(),
            dport_be: 80,
            protocol: 6,
        };
        (40_000..44_096).map(|port| set_of(fingerprint(&tuple(port), 5), packet)).collect()
    };
    let quarters: Vec<_> = [0, TCP, EXTERNAL, TCP | EXTERNAL].map(sets).into();
    for (nth, sets) in (0..).zip(quarters) {
        // A perfectly random hash would hit about 2,589 of the 4,096 sets. This one must come
        // close.
        assert!(sets.len() > 2500, "{}", sets.len());
        assert!(sets.iter().all(|set| set / (RECENT_SETS / 4) == nth));
    }
}
