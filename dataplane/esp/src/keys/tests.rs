//! Tests that drive two keyrings step by step.

mod bpf;
mod pace;

use super::{
    message::{Accept, Confirm, Half, Offer},
    *,
};

const NOW: Duration = Duration::from_secs(100);
const SEC: Duration = Duration::from_secs(1);

fn number(n: u64) -> NodeNumber {
    NodeNumber::new(n).unwrap()
}

fn epoch(n: u64) -> Epoch {
    Epoch::new(n).unwrap()
}

fn facts(n: u64, queues: u8) -> Facts {
    Facts { node: number(n), queues, backend: BackendKind::User, aes: true }
}

/// A deterministic pseudo-random generator, which is good enough for tests.
fn entropy(seed: u8) -> Box<dyn Entropy> {
    let mut next = u32::from(seed) << 16;
    Box::new(move |bytes: &mut [u8]| {
        for byte in bytes {
            next = next.wrapping_mul(0x0019_660d).wrapping_add(0x3c6e_f35f);
            *byte = (next >> 24) as u8;
        }
    })
}

fn wanted(n: u64) -> BTreeMap<NodeNumber, Wanted> {
    let address = SocketAddr::from(([10, 0, 0, n as u8], 4500));
    [(number(n), Wanted { address, rotated: None })].into()
}

fn node(n: u64, queues: u8, peer: u64) -> Keyring {
    let mut keyring = Keyring::new(facts(n, queues), Settings::default(), entropy(n as u8));
    keyring.set_wanted(NOW, Revision::MIN, &wanted(peer));
    keyring
}

fn install(keyring: &mut Keyring, now: Duration) {
    let (generation, _) = keyring.poll_peers().expect("the tables changed");
    keyring.installed(now, generation);
}

fn call(keyring: &mut Keyring, now: Duration) -> (u64, Request) {
    keyring.tick(now);
    match keyring.poll() {
        Some(Output::Call { id, request, .. }) => (id, request),
        other => panic!("expected a call, got {other:?}"),
    }
}

fn answer(keyring: &mut Keyring) -> Answer {
    match keyring.poll() {
        Some(Output::Answer { answer, .. }) => answer,
        other => panic!("expected an answer, got {other:?}"),
    }
}

fn ask(keyring: &mut Keyring, now: Duration, request: &Request) -> Option<Answer> {
    keyring.handle_request(now, 7, request.from, request.clone());
    match keyring.poll()? {
        Output::Answer { answer, .. } => Some(answer),
        Output::Call { .. } => panic!("a request must not cause a call"),
    }
}

fn pair_of(keyring: &Keyring) -> &Pair {
    keyring.pairs.values().next().unwrap()
}

/// Runs one complete key agreement, with `a` as the initiator.
fn agree(a: &mut Keyring, b: &mut Keyring, now: Duration) {
    let (id, offer) = call(a, now);
    assert_eq!(ask(b, now, &offer), None, "no Accept before the inbound SAs are installed");
    install(b, now);
    let accept = answer(b);
    assert!(matches!(accept, Answer::Accept(_)));
    a.answered(now, id, Ok(accept));
    a.tick(now);
    assert_eq!(a.poll(), None, "no Confirm before the inbound SAs are installed");
    install(a, now);
    let (id, confirm) = call(a, now);
    assert!(matches!(confirm.body, Body::Confirm(_)));
    assert_eq!(ask(b, now, &confirm), None, "no answer before the outbound SAs are installed");
    install(b, now);
    let confirmed = answer(b);
    assert!(matches!(confirmed, Answer::Confirmed(_)));
    a.answered(now, id, Ok(confirmed));
    assert!(pair_of(a).is_idle() && pair_of(b).is_idle());
}

fn tables(keyring: &Keyring) -> Peer {
    keyring.peers().remove(0)
}

/// Asserts that each node has an inbound SA for every outbound SA of the other.
fn assert_keys_match(a: &Keyring, b: &Keyring) {
    for (from, to) in [(tables(a), tables(b)), (tables(b), tables(a))] {
        assert!(!from.tx.is_empty());
        for tx in from.outbound() {
            let rx = to.inbound().find(|rx| rx.spi == tx.spi).expect("its SPI is known");
            assert_eq!((rx.id, rx.suite, rx.epoch), (tx.id, tx.suite, tx.epoch));
            assert!(rx.keys == tx.keys);
        }
    }
}

#[test]
fn each_side_receives_before_the_other_sends() {
    let (mut a, mut b) = (node(1, 4, 2), node(2, 2, 1));
    agree(&mut a, &mut b, NOW);
    assert_keys_match(&a, &b);
    assert_eq!((tables(&a).tx.len(), tables(&b).tx.len()), (2, 2), "the lower queue count");
    assert_eq!(tables(&a).made.at_secs, NOW.as_secs());
}

#[test]
fn old_keys_stay_for_a_minute() {
    let (mut a, mut b) = (node(1, 1, 2), node(2, 1, 1));
    agree(&mut a, &mut b, NOW);
    let later = NOW + Settings::default().rotate;
    agree(&mut a, &mut b, later);
    assert_keys_match(&a, &b);
    for keyring in [&mut a, &mut b] {
        assert_eq!(keyring.wake(later), Some(later + 60 * SEC));
        keyring.tick(later + 59 * SEC);
        assert_eq!(tables(keyring).rx.len(), 2);
        keyring.tick(later + 60 * SEC);
        assert_eq!(tables(keyring).rx.len(), 1);
        assert_eq!(tables(keyring).tx[0].epoch, epoch(2));
    }
}

#[test]
fn the_lower_node_number_wins_concurrent_offers() {
    let (mut a, mut b) = (node(1, 1, 2), node(2, 1, 1));
    let (of_a, first) = call(&mut a, NOW);
    let (of_b, second) = call(&mut b, NOW);
    assert_eq!(ask(&mut a, NOW, &second), Some(Answer::Busy));
    assert_eq!(ask(&mut b, NOW, &first), None);
    b.answered(NOW, of_b, Ok(Answer::Busy));
    install(&mut b, NOW);
    let accept = answer(&mut b);
    a.answered(NOW, of_a, Ok(accept));
    assert_eq!(tables(&a).tx.len(), 1);
    b.tick(NOW + SEC);
    assert_eq!(b.poll(), None, "the responder waits for Confirm");
}

#[test]
fn an_answer_that_was_lost_costs_an_epoch_and_nothing_else() {
    let (mut a, mut b) = (node(1, 1, 2), node(2, 1, 1));
    agree(&mut a, &mut b, NOW);
    let later = NOW + Settings::default().rotate;
    let (id, offer) = call(&mut a, later);
    assert_eq!(ask(&mut b, later, &offer), None);
    install(&mut b, later);
    let late = answer(&mut b);
    a.answered(later, id, Err(Failure::Unknown("no answer".into())));
    assert_eq!(tables(&b).rx.len(), 2);
    assert_keys_match(&a, &b);
    let again = later + SEC;
    agree(&mut a, &mut b, again);
    assert_keys_match(&a, &b);
    assert_eq!(tables(&a).tx[0].epoch, epoch(3));
    assert_eq!(tables(&b).rx.len(), 2, "unused keys are dropped at once");
    // If the lost answer arrives after all, it is ignored.
    a.answered(again, id, Ok(late));
    assert_keys_match(&a, &b);
}

#[test]
fn a_node_that_lost_its_keys_learns_the_highest_epoch() {
    let (mut a, mut b) = (node(1, 1, 2), node(2, 1, 1));
    agree(&mut a, &mut b, NOW);
    let mut b = node(2, 1, 1);
    let (id, offer) = call(&mut b, NOW);
    assert_eq!(ask(&mut a, NOW, &offer), Some(Answer::Stale(epoch(1))));
    b.answered(NOW, id, Ok(Answer::Stale(epoch(1))));
    agree(&mut b, &mut a, NOW);
    assert_keys_match(&a, &b);
    assert_eq!(tables(&b).tx[0].epoch, epoch(2));
}

/// An upgraded node may restore tables that lack what its peer announced.
#[test]
fn nodes_learn_what_their_peers_accept_without_new_keys() {
    let (mut a, mut b) = (node(1, 2, 2), node(2, 2, 1));
    agree(&mut a, &mut b, NOW);
    let accepts = |keyring: &Keyring| tables(keyring).made.peer.unwrap().accepts_variation;
    assert!(accepts(&a) && accepts(&b));
    let mut peers = a.peers();
    peers[0].made.peer.as_mut().unwrap().accepts_variation = false;
    let routes = crate::Routes::default();
    let saved = Tables { node: number(1), ingress: None, peers, endpoints: Vec::new(), routes };
    let mut a = Keyring::restore(facts(1, 2), Settings::default(), entropy(9), NOW, saved);
    let (id, confirm) = call(&mut a, NOW);
    let Body::Confirm(body) = confirm.body else { panic!("{confirm:?}") };
    let body = Body::Confirm(Confirm { accepts_variation: false, ..body });
    ask(&mut b, NOW, &Request { body, ..confirm });
    assert!(!accepts(&a) && !accepts(&b));

    a.answered(NOW, id, Ok(ask(&mut b, NOW, &confirm).unwrap()));
    let (_, reminder) = call(&mut b, NOW);
    assert_eq!(ask(&mut a, NOW, &reminder), Some(Answer::Confirmed(epoch(1))));
    assert!(accepts(&a) && accepts(&b));
}

#[test]
fn many_peers_share_the_slots() {
    let sas_with = |peers: u64| {
        let mut keyring = node(1, 16, 2);
        keyring.set_wanted(NOW, Revision::MIN, &(2..peers + 2).flat_map(wanted).collect());
        let Body::Offer(offer) = call(&mut keyring, NOW + SEC).1.body else { panic!("no offer") };
        offer.half.check().unwrap();
        offer.half.spis.len()
    };
    assert_eq!([400, 1000, 4096].map(sas_with), [16, 7, 4]);
}

#[test]
fn keys_are_renewed_on_demand() {
    let (mut a, mut b) = (node(1, 1, 2), node(2, 1, 1));
    agree(&mut a, &mut b, NOW);
    a.renew();
    agree(&mut a, &mut b, NOW + SEC);
    assert_eq!(tables(&a).tx[0].epoch, epoch(2));
}

#[test]
fn restored_keys_are_confirmed_with_the_peer() {
    let (mut a, mut b) = (node(1, 2, 2), node(2, 2, 1));
    agree(&mut a, &mut b, NOW);
    let saved = Tables {
        node: number(1),
        ingress: None,
        peers: a.peers(),
        endpoints: Vec::new(),
        routes: crate::Routes::default(),
    };
    let later = NOW + 5 * SEC;
    let mut a = Keyring::restore(facts(1, 2), Settings::default(), entropy(9), later, saved);
    assert_eq!(a.poll_peers(), None, "the restored tables are already installed");
    let status = a.status().remove(&number(2)).unwrap();
    assert_eq!(status.backend, Some(BackendKind::User), "the peer's backend is restored");
    let (id, confirm) = call(&mut a, later);
    assert_eq!(ask(&mut b, later, &confirm), Some(Answer::Confirmed(epoch(1))));
    a.answered(later, id, Ok(Answer::Confirmed(epoch(1))));
    a.tick(later);
    assert_eq!(a.poll(), None);
    assert_eq!(pair_of(&a).since, NOW, "the keys' age is restored");
    // A peer that has lost the keys must answer the `Confirm` with `Unknown`.
    let mut b = node(2, 2, 1);
    let unknown = ask(&mut b, later, &confirm).unwrap();
    assert_eq!(unknown, Answer::Unknown(Epoch::MIN));
}

#[test]
fn invalid_messages_are_refused() {
    let (mut a, mut b) = (node(1, 1, 2), node(2, 1, 1));
    let (id, offer) = call(&mut a, NOW);
    let Body::Offer(good) = &offer.body else { unreachable!() };
    let refused = |b: &mut Keyring, request: Request| {
        b.handle_request(NOW, 1, number(1), request);
        assert!(matches!(answer(b), Answer::Refused(_)));
    };
    refused(&mut b, Request { to: number(3), ..offer.clone() });
    refused(&mut b, Request { from: number(3), ..offer.clone() });
    for public in [[0; 32], {
        let mut one = [0; 32];
        one[0] = 1;
        one
    }] {
        let half = Half { public, ..good.half.clone() };
        let body = Body::Offer(Offer { half, ..good.clone() });
        refused(&mut b, Request { body, ..offer.clone() });
    }
    let half = Half { spis: Vec::new(), ..good.half.clone() };
    let body = Body::Offer(Offer { half: half.clone(), ..good.clone() });
    refused(&mut b, Request { body, ..offer.clone() });
    assert_eq!(
        ask(&mut b, NOW, &Request { from: number(3), ..offer.clone() }),
        Some(Answer::Unwanted)
    );
    // An `Accept` with an invalid public key must install no keys.
    let accept =
        Accept { half: Half { public: [0; 32], ..good.half.clone() }, suite: Suite::Aes256Gcm };
    a.answered(NOW, id, Ok(Answer::Accept(Box::new(accept))));
    assert!(tables(&a).tx.is_empty() && pair_of(&a).error.is_some());
    let (id, _) = call(&mut a, NOW + SEC);
    let accept = Accept { half, suite: Suite::Aes256Gcm };
    a.answered(NOW + SEC, id, Ok(Answer::Accept(Box::new(accept))));
    assert!(tables(&a).tx.is_empty());
    let confirm = Confirm { epoch: epoch(1), id: SaId(1), bpf: None, accepts_variation: true };
    let request = Request { from: number(1), to: number(2), body: Body::Confirm(confirm) };
    assert_eq!(ask(&mut b, NOW, &request), Some(Answer::Unknown(Epoch::MIN)));
}

#[test]
fn keys_are_replaced_once_for_each_rotation_request() {
    let (mut a, mut b) = (node(1, 1, 2), node(2, 1, 1));
    let revision = |n| Revision::new(n).unwrap();
    let request_rotation = |keyring: &mut Keyring, peer, known, rotated| {
        let mut wanted = wanted(peer);
        wanted.values_mut().for_each(|wanted| wanted.rotated = Some(revision(rotated)));
        keyring.set_wanted(NOW, revision(known), &wanted);
        keyring.tick(NOW);
    };
    a.set_wanted(NOW, revision(10), &wanted(2));
    agree(&mut a, &mut b, NOW);
    // The keys date from revision 10. Now the nodes start to share a network whose key rotation was
    // requested at revision 9. Their keys are already newer, so they must not rekey.
    request_rotation(&mut a, 2, 12, 9);
    request_rotation(&mut b, 1, 12, 9);
    assert_eq!((a.poll(), b.poll()), (None, None), "the keys are newer than the request");
    // A new rotation request reaches `a` first, which rekeys. When the same request reaches `b`, it
    // must not rekey again.
    request_rotation(&mut a, 2, 13, 13);
    let later = NOW + SEC;
    agree(&mut a, &mut b, later);
    request_rotation(&mut b, 1, 13, 13);
    assert_eq!(b.poll(), None);
    assert_eq!(tables(&b).tx[0].epoch, epoch(2));
}

#[test]
fn new_keys_are_not_blamed_for_a_peer_that_is_still_starting() {
    for (reached, trusted) in [(false, 10 * SEC), (true, SEC)] {
        let (mut a, mut b) = (node(1, 1, 2), node(2, 1, 1));
        let peer = BTreeSet::from([number(2)]);
        if reached {
            a.set_reached(NOW, &peer);
        }
        agree(&mut a, &mut b, NOW);
        a.set_silent(NOW, &peer);
        assert_eq!(a.wake(NOW), Some(NOW + trusted));
        agree(&mut a, &mut b, NOW + trusted);
    }
}

#[test]
fn unreachable_peers_do_not_delay_the_others() {
    let mut a = Keyring::new(facts(1, 1), Settings::default(), entropy(1));
    let all: BTreeMap<_, _> = (2..300).flat_map(wanted).collect();
    a.set_wanted(NOW, Revision::MIN, &all);
    let calls = |a: &mut Keyring, now| {
        a.tick(now);
        let calls = std::iter::from_fn(|| a.poll()).map(|output| match output {
            Output::Call { id, peer, .. } => (id, peer),
            Output::Answer { .. } => unreachable!(),
        });
        calls.collect::<Vec<_>>()
    };
    let pending = calls(&mut a, NOW);
    assert_eq!(pending.len(), CALLS_UNREACHABLE_MAX);
    let reachable = BTreeSet::from([number(298), number(299)]);
    a.set_reached(NOW, &reachable);
    let called: BTreeSet<_> = calls(&mut a, NOW).into_iter().map(|(_, peer)| peer).collect();
    assert_eq!(called, reachable);
    // A peer that becomes reachable again is called immediately, whatever its backoff.
    let (id, peer) = pending[0];
    a.answered(NOW, id, Err(Failure::Unsent("away".into())));
    assert!(calls(&mut a, NOW).iter().all(|(_, other)| *other != peer));
    a.set_reached(NOW, &[peer].into());
    assert_eq!(calls(&mut a, NOW).into_iter().map(|(_, peer)| peer).collect::<Vec<_>>(), [peer]);
}

#[test]
fn there_are_no_more_peers_than_slots() {
    let mut a = Keyring::new(facts(1, 16), Settings::default(), entropy(1));
    let all: BTreeMap<_, _> = (2..50).flat_map(wanted).collect();
    a.set_wanted(NOW, Revision::MIN, &all);
    a.set_reached(NOW, &all.keys().copied().collect());
    // Earlier generations have left 100 slots, and each peer takes some even while it is
    // unreachable.
    a.own.rx_slots.take(NOW, Slot::COUNT - 100).unwrap();
    let mut now = NOW;
    let mut reasons = BTreeSet::new();
    for _ in 0..200 {
        now += Duration::from_millis(1);
        a.tick(now);
        while let Some(output) = a.poll() {
            let Output::Call { id, .. } = output else { unreachable!() };
            a.answered(now, id, Err(Failure::Unsent("away".into())));
        }
        reasons.extend(a.status().into_values().filter_map(|status| status.error));
    }
    assert!(reasons.contains(NO_SLOTS), "{reasons:?}");
}
