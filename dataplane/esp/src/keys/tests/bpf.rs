//! Tests the SAs with which the BPF programs encrypt (BPF SAs): which pairs of nodes get them, and
//! when they are replaced.

use super::*;

const ABLE: BpfAbility = BpfAbility { sends: true, receives: true };
const UNABLE: BpfAbility = BpfAbility { sends: false, receives: false };

fn able(n: u64, peer: u64) -> Keyring {
    let mut keyring = node(n, 2, peer);
    keyring.set_bpf(ABLE);
    keyring
}

/// Two nodes with keys, and a BPF SA each way.
fn keyed() -> (Keyring, Keyring) {
    let (mut a, mut b) = (able(1, 2), able(2, 1));
    agree(&mut a, &mut b, NOW);
    (a, b)
}

/// Whether there is a BPF SA from `a` to `b`, and from `b` to `a`.
fn directions(a: &Keyring, b: &Keyring) -> (bool, bool) {
    assert_keys_match(a, b);
    (tables(a).bpf_tx.is_some(), tables(b).bpf_tx.is_some())
}

fn assert_quiet(keyring: &mut Keyring, now: Duration) {
    keyring.tick(now);
    assert_eq!(keyring.poll(), None);
}

fn restored(keyring: &Keyring, change: impl FnOnce(&mut Peer)) -> Keyring {
    let facts = keyring.own.facts;
    let mut peer = tables(keyring);
    change(&mut peer);
    let saved = Tables {
        node: facts.node,
        ingress: None,
        peers: vec![peer],
        endpoints: Vec::new(),
        routes: crate::Routes::default(),
    };
    Keyring::restore(facts, Settings::default(), entropy(9), NOW, saved)
}

/// Lets a restored keyring confirm its keys.
fn confirm(restored: &mut Keyring, peer: &mut Keyring) {
    let (id, confirm) = call(restored, NOW);
    let answer = ask(peer, NOW, &confirm).unwrap();
    assert!(matches!(answer, Answer::Confirmed(_)), "{answer:?}");
    restored.answered(NOW, id, Ok(answer));
}

#[test]
fn a_direction_needs_a_sender_and_a_receiver() {
    let ability = |bits: u8| BpfAbility { sends: bits & 1 != 0, receives: bits & 2 != 0 };
    for (of_a, of_b) in (0..16).map(|bits| (ability(bits), ability(bits >> 2))) {
        let (mut a, mut b) = (node(1, 2, 2), node(2, 1, 1));
        a.set_bpf(of_a);
        b.set_bpf(of_b);
        agree(&mut a, &mut b, NOW);
        let (forth, back) = (of_a.sends && of_b.receives, of_b.sends && of_a.receives);
        assert_eq!(directions(&a, &b), (forth, back));
        assert_eq!((tables(&b).bpf_rx.len(), tables(&a).bpf_rx.len()), (forth.into(), back.into()));
        assert_quiet(&mut a, NOW + 600 * SEC);
        assert_quiet(&mut b, NOW + 600 * SEC);
    }
}

#[test]
fn the_kernel_backend_only_receives() {
    let facts = Facts { backend: BackendKind::Kernel, ..facts(2, 1) };
    let (mut a, mut b) = (able(1, 2), Keyring::new(facts, Settings::default(), entropy(2)));
    b.set_wanted(NOW, Revision::MIN, &wanted(1));
    b.set_bpf(ABLE);
    agree(&mut a, &mut b, NOW);
    assert_eq!(directions(&a, &b), (true, false));
    assert_quiet(&mut b, NOW + 600 * SEC);
}

#[test]
fn naming_aes_removes_the_bpf_sas() {
    let (mut a, mut b) = keyed();
    let suites = |peer: Peer| (peer.tx[0].suite, peer.bpf_tx.map(|sa| sa.suite));
    assert_eq!(suites(tables(&a)), (Suite::Aes256Gcm, Some(BPF_SUITE)));
    // The BPF programs cannot encrypt with AES, so requiring it must remove the BPF SAs. The other
    // SAs use AES already. `b` learns of the setting after `a` has rekeyed, and must not rekey
    // again.
    let aes = Settings { suite: Some(Suite::Aes256Gcm), ..Settings::default() };
    a.set_settings(aes);
    agree(&mut a, &mut b, NOW + SEC);
    assert_eq!(directions(&a, &b), (false, false));
    b.set_settings(aes);
    assert_quiet(&mut b, NOW + 10 * SEC);

    let chacha = Settings { suite: Some(BPF_SUITE), ..aes };
    a.set_settings(chacha);
    b.set_settings(chacha);
    agree(&mut a, &mut b, NOW + 10 * SEC);
    assert_eq!(directions(&a, &b), (true, true));
    assert_eq!(suites(tables(&a)), (BPF_SUITE, Some(BPF_SUITE)));
}

#[test]
fn a_lost_or_exhausted_bpf_sa_of_either_direction_is_replaced() {
    for (inbound, count) in [(false, BPF_PACKETS), (false, LOST), (true, BPF_PACKETS), (true, LOST)]
    {
        let (mut a, mut b) = keyed();
        let peer = tables(&a);
        let id = if inbound { peer.bpf_rx[0].id } else { peer.bpf_tx.unwrap().id };
        a.sent(&[(id, BPF_PACKETS - 1), (peer.tx[0].id, BPF_PACKETS)].into());
        assert_quiet(&mut a, NOW + SEC);
        a.sent(&[(id, count)].into());
        agree(&mut a, &mut b, NOW + SEC);
        assert_eq!(directions(&a, &b), (true, true));
        // The replaced inbound SA stays installed for a minute, and its packet count is still
        // reported. That count must not cause another rekey.
        a.sent(&[(id, count)].into());
        assert_quiet(&mut a, NOW + 30 * SEC);
        assert_eq!(tables(&a).bpf_rx.len(), 2);
        assert_quiet(&mut a, NOW + 61 * SEC);
        assert_eq!(tables(&a).bpf_rx.len(), 1);
    }
}

#[test]
fn a_restart_keeps_the_bpf_sas() {
    let (before, mut b) = keyed();
    let mut a = restored(&before, |_| {});
    confirm(&mut a, &mut b);
    assert_quiet(&mut a, NOW + SEC);
    a.set_bpf(ABLE);
    assert_quiet(&mut a, NOW + SEC);
    assert_quiet(&mut b, NOW + SEC);
    assert_eq!(tables(&a), tables(&before));

    // New SAs must not reuse the replay window slots of the restored SAs.
    a.set_bpf(BpfAbility { sends: false, ..ABLE });
    agree(&mut a, &mut b, NOW + SEC);
    assert_eq!(directions(&a, &b), (false, true));
    let peer = tables(&a);
    let slots: BTreeSet<_> = peer.inbound().map(|sa| Slot::of(sa.spi)).collect();
    assert_eq!(slots.len(), 6);
}

#[test]
fn a_restart_with_the_path_off_replaces_the_keys() {
    let (a, mut b) = keyed();
    let mut a = restored(&a, |_| {});
    a.set_bpf(UNABLE);
    confirm(&mut a, &mut b);
    agree(&mut a, &mut b, NOW + SEC);
    assert_eq!(directions(&a, &b), (false, false));
}

#[test]
fn sending_stops_when_the_peer_confirms_without_the_sa() {
    let (a, mut b) = keyed();
    // `a` restarts with tables that lack the BPF SAs.
    let mut a = restored(&a, |peer| (peer.bpf_tx, peer.bpf_rx) = (None, Vec::new()));
    confirm(&mut a, &mut b);
    assert_eq!(directions(&a, &b), (false, false));
    install(&mut b, NOW);
    agree(&mut b, &mut a, NOW + SEC);
    assert_quiet(&mut b, NOW + 600 * SEC);
    assert!(tables(&b).bpf_rx.is_empty());
}
