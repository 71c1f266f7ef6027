//! Bad datagrams from outsiders, former members and lying members are dropped with a reason, and
//! cause no lasting change in membership. The tests run three members on a lossless network.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use mesh_gossip::{
    Config, Expected, Gossip, GossipKey, Keyring, Member, Reject, Timings,
    encryption::{DatagramCipher, OpenError},
    wire::{Message, Packet},
};
use mesh_types::{ClusterId, Epoch, NodeId, NodeNumber};

const CLUSTER: ClusterId = ClusterId::from_bits(5);

fn member(number: u64) -> Member {
    Member {
        number: NodeNumber::new(number).unwrap(),
        id: NodeId::from_bits(number.into()),
        address: SocketAddr::from(([192, 0, 2, number as u8], 7946)),
        bump: 1,
    }
}

fn key(epoch: u64) -> GossipKey {
    GossipKey { epoch: Epoch::new(epoch).unwrap(), secret: [epoch as u8; 32] }
}

struct Net {
    now: Duration,
    all: Vec<Gossip>,
}

impl Net {
    /// Starts three members that know each other.
    fn new() -> Self {
        let now = Duration::from_secs(1);
        let expected: BTreeMap<_, _> = (1..=3)
            .map(member)
            .map(|peer| (peer.number, Expected { id: peer.id, address: peer.address }))
            .collect();
        let start = |number: u64| {
            let (identity, keys) = (member(number), Keyring::new(key(1)));
            let config = Config { identity, cluster: CLUSTER, keys, timings: Timings::LAN };
            let mut gossip = Gossip::new(config, now, [number as u8; 32]);
            gossip.set_members(now, expected.clone());
            gossip
        };
        let mut net = Self { now, all: (1..=3).map(start).collect() };
        net.run(Duration::from_secs(3));
        net.assert_converged();
        net
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += Duration::from_millis(10);
            let mut sent = Vec::new();
            for gossip in &mut self.all {
                gossip.handle_timer(self.now);
                sent.extend(std::iter::from_fn(|| gossip.poll_transmit()));
            }
            for (to, datagram) in sent {
                let to = self.all.iter_mut().find(|peer| peer.identity().address == to);
                let _ = to.map(|to| to.handle_datagram(self.now, &datagram));
            }
        }
    }

    /// Passes a datagram to member 1, and returns whether that member accepted it.
    fn deliver(&mut self, datagram: &[u8]) -> Result<(), Reject> {
        self.all[0].handle_datagram(self.now, datagram)
    }

    fn view(&self, number: usize) -> Vec<NodeNumber> {
        let mut view: Vec<_> = self.all[number].members().map(|view| view.member.number).collect();
        view.sort_unstable();
        view
    }

    /// Asserts that each member sees exactly the two other members.
    fn assert_converged(&self) {
        for at in 0..3 {
            let others: Vec<_> = (1..=3).filter(|n| *n != at as u64 + 1).collect();
            let others: Vec<_> = others.into_iter().map(|n| member(n).number).collect();
            assert_eq!(self.view(at), others, "member {}", at + 1);
        }
    }
}

fn cipher(keys: Keyring) -> DatagramCipher {
    DatagramCipher::new(CLUSTER, keys, [9; 16])
}

#[test]
fn unauthentic_datagrams_are_dropped() {
    let mut net = Net::new();
    let hello = Message::Hello(member(3)).encode();
    let good = cipher(Keyring::new(key(1))).seal(&hello).unwrap();
    let mut flipped = good.clone();
    flipped[40] ^= 1;
    let other_secret = GossipKey { secret: [7; 32], ..key(1) };
    let foreign = DatagramCipher::new(ClusterId::from_bits(6), Keyring::new(key(1)), [9; 16]);
    let cases = [
        (vec![0x5a; 300], "random bytes"),
        (vec![0x5a; 64 << 10], "64 KiB"),
        (Vec::new(), "nothing"),
        (flipped, "a flipped bit"),
        (cipher(Keyring::new(key(9))).seal(&hello).unwrap(), "a key that nobody has"),
        (cipher(Keyring::new(other_secret)).seal(&hello).unwrap(), "another secret"),
        ({ foreign }.seal(&hello).unwrap(), "another cluster"),
    ];
    for (datagram, case) in cases {
        let refused = net.deliver(&datagram);
        assert!(matches!(refused, Err(Reject::Undecryptable(_))), "{case}: {refused:?}");
    }
    assert_eq!(net.deliver(&good), Ok(()));
    assert_eq!(net.deliver(&good), Err(Reject::Undecryptable(OpenError::Replay)), "once more");
    net.run(Duration::from_secs(3));
    net.assert_converged();
}

/// A former member still has the old gossip key. Its datagrams must be accepted during a key
/// rotation, and rejected once the rotation has ended.
#[test]
fn an_old_key_ends_with_the_rotation() {
    let mut net = Net::new();
    let hello = Message::Hello(member(3)).encode();
    let (old, new) = (key(1), key(2));
    let rings = [
        Keyring { primary: old.clone(), others: vec![new.clone()] },
        Keyring { primary: new.clone(), others: vec![old.clone()] },
        Keyring::new(new),
    ];
    let mut former = cipher(Keyring::new(old));
    for (step, ring) in rings.into_iter().enumerate() {
        for gossip in &mut net.all {
            gossip.set_keys(ring.clone());
            net.now += Duration::from_millis(1);
        }
        let result = net.deliver(&former.seal(&hello).unwrap());
        match step {
            0 | 1 => assert_eq!(result, Ok(()), "step {step}"),
            _ => assert_eq!(result, Err(Reject::Undecryptable(OpenError::UnknownKey(1)))),
        }
        net.run(Duration::from_secs(3));
        net.assert_converged();
    }
}

/// Anyone with the gossip key can falsely report a member as suspect or down. That member must
/// refute the report and stay in the cluster.
#[test]
fn a_lying_member_cannot_remove_another() {
    let mut net = Net::new();
    let mut liar = cipher(Keyring::new(key(1)));
    let swim = |update: foca::Member<Member>| {
        let header = foca::Header {
            src: member(2),
            src_incarnation: 0,
            dst: member(1),
            message: foca::Message::Gossip,
        };
        Message::Swim(Packet { header, updates: vec![update] })
    };
    let (own, other) = (member(1), member(3));
    let lies = [
        Message::Ask { from: member(2), suspect: own, incarnation: u16::MAX },
        Message::Ask { from: member(2), suspect: other, incarnation: u16::MAX },
        swim(foca::Member::new(own, u16::MAX, foca::State::Suspect)),
        swim(foca::Member::new(own, u16::MAX, foca::State::Down)),
        swim(foca::Member::new(other, u16::MAX, foca::State::Suspect)),
        swim(foca::Member::new(other, u16::MAX, foca::State::Down)),
    ];
    for lie in lies {
        let _ = net.deliver(&liar.seal(&lie.encode()).unwrap());
        net.run(Duration::from_secs(5));
        net.assert_converged();
    }
    // A `Hello` must be rejected if its node number is unknown, or belongs to a node with another
    // id.
    for unknown in [member(77), Member { id: NodeId::from_bits(99), ..member(3) }] {
        let refused = net.deliver(&liar.seal(&Message::Hello(unknown).encode()).unwrap());
        assert!(refused.is_err(), "{unknown:?}: {refused:?}");
    }
    let myself = net.deliver(&liar.seal(&Message::Hello(member(1)).encode()).unwrap());
    assert_eq!(myself, Err(Reject::OwnNumber));
    net.run(Duration::from_secs(3));
    net.assert_converged();
}
