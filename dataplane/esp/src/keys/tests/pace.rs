//! The order and the rate of agreements when many are due at once.

use super::*;
use crate::keys::pace::BATCH;

fn among(own: u64, nodes: u64) -> Keyring {
    let mut keyring = Keyring::new(facts(own, 1), Settings::default(), entropy(own as u8));
    keyring.set_wanted(NOW, Revision::MIN, &(1..=nodes).flat_map(wanted).collect());
    keyring
}

/// The peers that are called at `now`, if each call fails at once.
fn called(keyring: &mut Keyring, now: Duration) -> Vec<u64> {
    let mut peers = Vec::new();
    keyring.tick(now);
    while let Some(Output::Call { id, peer, .. }) = keyring.poll() {
        peers.push(peer.get());
        keyring.answered(now, id, Err(Failure::Unsent(String::new())));
        keyring.tick(now);
    }
    peers
}

#[test]
fn urgent_peers_go_first_and_all_others_follow_in_batches() {
    let mut keyring = among(100, 200);
    keyring.set_urgencies(&[(number(7), Urgency::Now), (number(150), Urgency::Soon)].into());
    let first = called(&mut keyring, NOW);
    assert_eq!(first[..3], [7, 150, 101]);
    assert_eq!(first.len(), BATCH + 1);
    assert!(keyring.is_pacing(NOW));

    keyring.set_urgencies(&[(number(50), Urgency::Now)].into());
    assert_eq!(called(&mut keyring, NOW), [50], "a peer in use waits for no batch");
    keyring.set_urgencies(&BTreeMap::new());
    assert_eq!(keyring.wake(NOW), Some(NOW + SEC));

    let mut all = BTreeSet::from_iter(first);
    for second in 1..=6 {
        let batch = called(&mut keyring, NOW + second * SEC);
        assert_eq!(batch.len(), BATCH);
        all.extend(batch);
    }
    assert_eq!(all.len(), 199);
}

#[test]
fn the_members_of_a_large_cluster_call_a_new_node_at_different_times() {
    let mut seconds = BTreeSet::new();
    for own in 1..=20 {
        let mut keyring = among(own, 320);
        keyring.set_wanted(NOW, Revision::MIN, &(1..=321).flat_map(wanted).collect());
        keyring.set_wanted(NOW, Revision::MIN, &wanted(321));
        seconds.insert((keyring.wake(NOW).unwrap() - NOW).as_secs());

        keyring.set_urgencies(&[(number(321), Urgency::Soon)].into());
        assert_eq!(called(&mut keyring, NOW), [321]);
    }
    assert!(seconds.len() > 5 && seconds.last() < Some(&10), "{seconds:?}");
}
