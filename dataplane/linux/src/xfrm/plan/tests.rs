//! Tests the planned changes to XFRM SAs and policies, by applying each step to a model of the
//! kernel.

use mesh_esp::{Peer, RxSa, Slot, TxSa, tables::KeyMetadata};
use mesh_net_types::Epoch;
use proptest::prelude::*;

use super::*;

const LOCAL: &str = "192.0.2.1:4500";

fn local() -> SocketAddr {
    LOCAL.parse().unwrap()
}

fn remote(number: u64) -> SocketAddr {
    format!("192.0.2.{number}:4500").parse().unwrap()
}

fn id(number: u64, epoch: u64, out: bool) -> SaId {
    SaId(number << 32 | epoch << 1 | u64::from(out))
}

fn spi(number: u64, epoch: u64) -> Spi {
    Spi::new(1000 * number + epoch).unwrap()
}

fn keys(number: u64, epoch: u64) -> KeyMaterial {
    KeyMaterial { key: [number as u8; 32], salt: [epoch as u8; 4] }
}

/// Builds a peer. `tx` is the key epoch that this node sends with, and `rx` lists the epochs that
/// it accepts.
fn peer(number: u64, tx: Option<u64>, rx: &[u64]) -> Peer {
    let suite = Suite::Aes256Gcm;
    Peer {
        node: NodeNumber::new(number).unwrap(),
        address: remote(number),
        tx: Vec::from_iter(tx.map(|n| TxSa {
            spi: spi(number, n),
            id: id(number, n, true),
            epoch: Epoch::new(n).unwrap(),
            suite,
            keys: keys(number, n),
            slot: Slot(0),
        })),
        rx: Vec::from_iter(rx.iter().map(|n| RxSa {
            spi: spi(number, *n),
            id: id(number, *n, false),
            epoch: Epoch::new(*n).unwrap(),
            suite,
            keys: keys(number, *n),
        })),
        bpf_tx: None,
        bpf_rx: Vec::new(),
        made: KeyMetadata::default(),
    }
}

fn tables(peers: Vec<Peer>) -> Tables {
    let node = NodeNumber::new(1).unwrap();
    Tables {
        node,
        ingress: None,
        peers,
        endpoints: Vec::new(),
        routes: mesh_esp::Routes::default(),
    }
}

/// Applies one step as the kernel would.
fn step(kernel: &mut Observed, op: &Op) {
    match op {
        Op::SetPolicy(policy) => {
            kernel.policies.retain(|other| other.selector != policy.selector);
            kernel.policies.push(*policy);
        }
        Op::DeletePolicy(selector) => kernel.policies.retain(|p| p.selector != *selector),
        Op::AddSa(_, sa) => {
            let earlier = kernel.sas.insert(key(sa), (sa.clone(), Usage::default()));
            assert!(earlier.is_none(), "duplicate SA: {sa:?}");
        }
        Op::DeleteSa(sa) => assert!(kernel.sas.remove(&key(sa)).is_some(), "no such SA: {sa:?}"),
    }
}

/// Finds the XFRM policy that matches mesh's tunnel packets to or from `other`. Returns the
/// policy's action, and `false` if that action needs an SA that does not exist.
fn verdict(kernel: &Observed, direction: Direction, other: IpAddr) -> Option<(Action, bool)> {
    let between = match direction {
        Direction::In => (other, local().ip()),
        Direction::Out => (local().ip(), other),
    };
    let matching = kernel.policies.iter().filter(|policy| {
        let Selector { direction: selected, between: named, v6, port } = policy.selector;
        let named = named.is_none_or(|named| named == between);
        selected == direction && !v6 && port == PORT && named
    });
    let policy = matching.min_by_key(|policy| policy.priority)?;
    let exists = match policy.action {
        Action::Esp { spi, .. } => kernel.sas.contains_key(&(other, spi)),
        _ => true,
    };
    Some((policy.action, exists))
}

/// A kernel in which other software has set up IPsec between the same two nodes.
fn foreign() -> Observed {
    let mut kernel = Observed::default();
    let spi = Spi::new(300).unwrap();
    let sa = sa((local(), remote(2)), 7, spi, Suite::Aes256Gcm, &keys(0, 0));
    kernel.sas.insert(key(&sa), (sa, Usage::default()));
    let mut policy = peer_policy(Direction::Out, local().ip(), remote(2).ip(), 7, 0);
    policy.selector.port = 53;
    policy.priority = PEER_PRIORITY;
    kernel.policies.push(policy);
    kernel
}

fn converge(kernel: &mut Observed, tables: &Tables) -> usize {
    let ops = plan(&desired(local(), tables, &BTreeSet::new()), kernel);
    ops.iter().for_each(|op| step(kernel, op));
    ops.len()
}

fn generations() -> impl Strategy<Value = Vec<Peer>> {
    let rx = prop::collection::btree_set(0u64..4, 0..3);
    let build = move |number| {
        (prop::option::of(0u64..4), rx.clone(), any::<bool>())
            .prop_map(move |(tx, rx, exists)| exists.then(|| peer(number, tx, &Vec::from_iter(rx))))
    };
    (build(2), build(3)).prop_map(|(a, b)| [a, b].into_iter().flatten().collect())
}

proptest! {
    /// A plan from any set of peers and keys to any other must converge, and never let cleartext
    /// pass. After every step, each outbound policy's SA must exist.
    #[test]
    fn plans_converge_and_never_pass_cleartext(before in generations(), after in generations()) {
        let mut kernel = foreign();
        converge(&mut kernel, &tables(before));
        let wanted = desired(local(), &tables(after), &BTreeSet::new());
        for op in plan(&wanted, &kernel) {
            step(&mut kernel, &op);
            for number in 2..5 {
                let other = remote(number).ip();
                for direction in [Direction::In, Direction::Out] {
                    let (action, exists) = verdict(&kernel, direction, other).expect("a policy");
                    prop_assert!(action != Action::Other);
                    prop_assert!(exists || direction == Direction::In, "{op:?}: no SA");
                }
            }
        }
        prop_assert_eq!(plan(&wanted, &kernel), []);
        for (_, sa) in wanted.rx.iter().chain(&wanted.tx) {
            prop_assert!(kernel.has(sa));
        }
        for op in teardown(&kernel) {
            step(&mut kernel, &op);
        }
        let (left, foreign) = (kernel, foreign());
        prop_assert_eq!(left.policies, foreign.policies);
        prop_assert_eq!(left.sas, foreign.sas);
    }
}

#[test]
fn drop_policies_are_added_first_and_removed_last() {
    let mut kernel = Observed::default();
    let wanted = desired(local(), &tables(vec![peer(2, Some(1), &[1])]), &BTreeSet::new());
    let ops = plan(&wanted, &kernel);
    let blocks = |op: &Op| matches!(op, Op::SetPolicy(Policy { action: Action::Block, .. }));
    assert!(ops[..4].iter().all(blocks), "{ops:?}");
    ops.iter().for_each(|op| step(&mut kernel, op));
    let removed: Vec<_> = teardown(&kernel)
        .iter()
        .filter_map(|op| match op {
            Op::DeletePolicy(selector) => Some(selector.between.is_some()),
            _ => None,
        })
        .collect();
    assert_eq!(removed, [true, true, false, false, false, false]);
}

#[test]
fn a_removed_sa_is_not_recreated() {
    let mut kernel = Observed::default();
    let now = tables(vec![peer(2, Some(1), &[1]), peer(3, Some(1), &[1])]);
    converge(&mut kernel, &now);
    let created: BTreeSet<_> =
        [2, 3].iter().flat_map(|n| [id(*n, 1, false), id(*n, 1, true)]).collect();
    assert_eq!(lost(local(), &now, &created, &kernel), BTreeSet::new());
    kernel.sas.remove(&(remote(2).ip(), spi(2, 1).get())).unwrap();
    // Someone replaced this SA's keys.
    let (changed, _) = kernel.sas.get_mut(&(local().ip(), spi(3, 1).get())).unwrap();
    changed.keys.key[0] ^= 1;
    let lost = lost(local(), &now, &created, &kernel);
    assert_eq!(lost, BTreeSet::from([id(2, 1, true), id(3, 1, false)]));
    let wanted = desired(local(), &now, &lost);
    for op in plan(&wanted, &kernel) {
        assert!(!matches!(op, Op::AddSa(..)), "{op:?}");
        step(&mut kernel, &op);
    }
    // Packets to a peer without an outbound SA are blocked.
    let out = verdict(&kernel, Direction::Out, remote(2).ip());
    assert_eq!(out, Some((Action::Block, true)));
}

#[test]
fn a_bpf_sa_is_received_and_never_sent_on() {
    let (mut both, other) = (peer(2, Some(1), &[1]), peer(2, Some(9), &[9]));
    let suite = Suite::Chacha20Poly1305;
    both.bpf_tx = Some(TxSa { suite, ..other.tx[0].clone() });
    both.bpf_rx = vec![RxSa { suite, ..other.rx[0].clone() }];
    let build = |peer| desired(local(), &tables(vec![peer]), &BTreeSet::new());
    let (mut with, without) = (build(both), build(peer(2, Some(1), &[1])));
    let sa = with.rx.remove(&id(2, 9, false)).unwrap();
    assert_eq!((sa.suite, sa.esn, sa.reqid), (Some(suite), true, REQID | 2));
    assert_eq!(with, without);
}

#[test]
fn a_changed_policy_is_repaired() {
    let mut kernel = Observed::default();
    let now = tables(vec![peer(2, Some(1), &[1])]);
    let all = converge(&mut kernel, &now);
    assert_eq!((all, converge(&mut kernel, &now)), (8, 0));
    for at in 0..kernel.policies.len() {
        kernel.policies[at].action = Action::Other;
        assert_eq!(converge(&mut kernel, &now), 1);
        kernel.policies.remove(at);
        assert_eq!(converge(&mut kernel, &now), 1);
    }
}

/// A peer behind a home router gets no SAs: two such peers may share an address, and XFRM would not
/// follow their changing NAT ports.
#[test]
fn an_outbound_only_peer_is_left_out() {
    let mut tables = tables(vec![peer(2, Some(1), &[1])]);
    tables.routes.outbound_peers.insert(tables.peers[0].node);
    let all = desired(local(), &tables, &BTreeSet::new());
    assert_eq!((all.skipped.len(), all.rx.len(), all.tx.len(), all.policies.len()), (1, 0, 0, 4));
}

#[test]
fn peers_with_an_unusable_number_or_address_are_skipped() {
    let mut far = peer(2, Some(1), &[1]);
    far.node = NodeNumber::new(2 + (1 << 24)).unwrap();
    let mut other = peer(3, Some(1), &[1]);
    other.address = "[2001:db8::3]:4500".parse().unwrap();
    let all = desired(local(), &tables(vec![far, other]), &BTreeSet::new());
    assert_eq!((all.skipped.len(), all.rx.len(), all.policies.len()), (2, 0, 4));
}
