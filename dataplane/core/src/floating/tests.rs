//! Simulates nodes on one link, in steps of 5 ms.

use std::collections::BTreeSet;

use mesh_types::ClusterId;
use proptest::{prelude::*, test_runner::RngSeed};

use super::*;

const STEP: Duration = Duration::from_millis(5);
const CLUSTER: ClusterId = ClusterId::from_bits(7);

fn address(last: u8) -> IpAddr {
    [192, 0, 2, last].into()
}

fn site(number: u8) -> Site {
    Site {
        link: 2,
        name: "eth0".into(),
        mac: Mac([2, 0, 0, 0, 0, number]),
        source: address(number),
    }
}

#[derive(Default)]
struct Host {
    /// `None` while the daemon is down, and on a foreign host.
    election: Option<Election>,
    kernel: BTreeSet<IpAddr>,
    drained: bool,
    /// Frames pass only between hosts on the same side.
    side: u8,
}

struct Link {
    now: Duration,
    addresses: Vec<IpAddr>,
    hosts: BTreeMap<u8, Host>,
    /// The host to which a client sends each address's packets.
    cache: BTreeMap<IpAddr, u8>,
    /// How often a kernel has gained an address.
    claims: usize,
    broadcasts: usize,
    /// Every so many frames, one is lost.
    loss: usize,
    frames: usize,
}

impl Link {
    fn new(nodes: impl IntoIterator<Item = u8>, addresses: u8) -> Self {
        let mut link = Self {
            now: Duration::ZERO,
            addresses: (0..addresses).map(|it| address(200 + it)).collect(),
            hosts: BTreeMap::new(),
            cache: BTreeMap::new(),
            claims: 0,
            broadcasts: 0,
            loss: usize::MAX,
            frames: 0,
        };
        nodes.into_iter().for_each(|number| link.start(number));
        link
    }

    fn host(&mut self, number: u8) -> &mut Host {
        self.hosts.entry(number).or_default()
    }

    fn start(&mut self, number: u8) {
        let (now, mut election) =
            (self.now, Election::new(NodeNumber::new(number.into()).unwrap()));
        let sites = self.addresses.iter().map(|it| (*it, site(number))).collect();
        let host = self.host(number);
        election.set_sites(now, &sites, |address, _| host.kernel.contains(&address));
        host.election = Some(election);
    }

    fn step(&mut self) {
        self.now += STEP;
        let (now, nodes, mut sent) = (self.now, self.hosts.len(), Vec::new());
        for (number, host) in &mut self.hosts {
            let Some(election) = &mut host.election else { continue };
            election.set_fitness(now, nodes, |_| host.drained);
            sent.extend(election.tick(now).into_iter().map(|it| (*number, host.side, it)));
            let assigned: BTreeSet<IpAddr> = election.assigned().map(|(it, _)| it).collect();
            self.claims += assigned.difference(&host.kernel).count();
            host.kernel = assigned;
        }
        for (from, side, (address, message)) in sent {
            self.frames += 1;
            self.broadcasts += usize::from(!matches!(message, Message::Ask(Some(_))));
            if self.frames.is_multiple_of(self.loss) {
                continue;
            }
            let frame = frames::encode(CLUSTER, &site(from), address, message);
            let mut answers = Vec::new();
            for (number, host) in self.hosts.iter_mut().filter(|(_, it)| it.side == side) {
                let mac = site(*number).mac;
                let is_asked = matches!(message, Message::Ask(to) if to.is_none_or(|it| it == mac));
                answers.extend((is_asked && host.kernel.contains(&address)).then_some(mac));
                if let Some((it, heard)) =
                    host.election.as_mut().zip(frames::decode(CLUSTER, &frame))
                {
                    it.hear(now, 2, heard);
                }
            }
            let sender = self.host(from).election.as_mut().unwrap();
            answers.into_iter().for_each(|mac| sender.hear(now, 2, (address, mac, Heard::Answer)));
            if side == 0 && matches!(message, Message::Announce { .. }) {
                self.cache.insert(address, from);
            }
        }
    }

    /// Runs for some milliseconds, and returns for how long a client missed some address.
    fn run(&mut self, ms: u64) -> Duration {
        let (end, mut outage) = (self.now + Duration::from_millis(ms), Duration::ZERO);
        while self.now < end {
            self.step();
            let answers = |address: &IpAddr| {
                let host = self.cache.get(address).and_then(|it| self.hosts.get(it));
                host.is_some_and(|host| host.side == 0 && host.kernel.contains(address))
            };
            outage += STEP * u32::from(!self.addresses.iter().all(answers));
        }
        outage
    }

    fn holder(&self) -> u8 {
        self.cache[&self.addresses[0]]
    }

    /// Checks that each address is on one host, and that the hosts' shares differ by one at most.
    fn assert_spread(&self) {
        let loads: Vec<usize> = self.hosts.values().map(|host| host.kernel.len()).collect();
        assert_eq!(loads.iter().sum::<usize>(), self.addresses.len(), "{loads:?}");
        assert!(loads.iter().max().unwrap() - loads.iter().min().unwrap() <= 1, "{loads:?}");
    }
}

fn nodes() -> impl Strategy<Value = BTreeSet<u8>> {
    prop::collection::btree_set(1_u8..100, 3..7)
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::with_cases(10)
    })]

    #[test]
    fn addresses_spread_and_survive_a_crash(nodes in nodes(), count in 1_u8..9, ms in 0_u64..2000) {
        let mut link = Link::new(nodes, count);
        link.run(2000);
        prop_assert_eq!(link.run(20_000 + ms), Duration::ZERO);
        link.assert_spread();
        let (dead, claims) = (link.holder(), link.claims);
        link.run(5000);
        prop_assert_eq!(link.claims, claims, "a spread cluster moves nothing");
        link.hosts.remove(&dead);
        let outage = link.run(10_000);
        prop_assert!(outage < Duration::from_millis(800), "{outage:?}");
        link.start(dead);
        prop_assert_eq!(link.run(20_000), Duration::ZERO);
        link.assert_spread();
    }

    #[test]
    fn a_drain_loses_nothing_and_a_restart_moves_nothing(nodes in nodes(), count in 1_u8..9) {
        let mut link = Link::new(nodes, count);
        link.run(20_000);
        link.loss = 31;
        let (holder, claims) = (link.holder(), link.claims);
        link.host(holder).election = None;
        let mut outage = link.run(10_000);
        link.start(holder);
        outage += link.run(15_000);
        prop_assert_eq!(link.claims, claims);
        (link.host(holder).drained, link.loss) = (true, usize::MAX);
        outage += link.run(4000);
        prop_assert_eq!((outage, link.host(holder).kernel.len()), (Duration::ZERO, 0));
    }

    #[test]
    fn a_healed_partition_leaves_one_holder(nodes in nodes(), count in 1_u8..9) {
        let mut link = Link::new(nodes, count);
        link.run(20_000);
        let holder = link.holder();
        link.host(holder).side = 1;
        link.run(5000);
        link.host(holder).side = 0;
        prop_assert_eq!(link.run(20_000), Duration::ZERO);
        link.assert_spread();
    }

    #[test]
    fn no_frame_panics(kind in 0_usize..3, rest in prop::collection::vec(any::<u8>(), 0..90)) {
        let ethertype = [frames::ARP, frames::IPV6, frames::BID][kind].to_be_bytes();
        let start = [&[0; 12][..], &ethertype, &CLUSTER.bits().to_be_bytes()].concat();
        let _ = frames::decode(CLUSTER, &[start, rest].concat());
    }
}

#[test]
fn a_foreign_host_keeps_its_address_and_is_named() {
    let mut link = Link::new([1, 2], 1);
    link.host(9).kernel.insert(address(200));
    let foreign = |link: &Link| {
        let elections = link.hosts.values().filter_map(|host| host.election.as_ref());
        Vec::from_iter(elections.flat_map(|it| it.foreign(link.now)).map(|(_, mac)| mac))
    };
    link.run(6000);
    assert_eq!((link.claims, foreign(&link)), (0, vec![site(9).mac; 2]));
    link.host(9).kernel.clear();
    link.run(6000);
    assert_eq!((link.claims, foreign(&link)), (1, vec![]));
    link.host(9).kernel.insert(address(200));
    link.run(12_000);
    assert_eq!((link.claims, foreign(&link)), (1, vec![site(9).mac; 2]));
}

#[test]
fn a_drained_node_holds_an_address_only_as_the_last_resort() {
    let mut link = Link::new([1, 2], 1);
    link.host(1).drained = true;
    link.run(3000);
    assert_eq!(link.holder(), 2);
    link.hosts.remove(&2);
    link.run(1000);
    assert_eq!(link.holder(), 1);
}

#[test]
fn an_election_among_many_nodes_takes_few_broadcasts() {
    let mut link = Link::new(1..=190, 1);
    link.run(6000);
    link.hosts.remove(&link.holder());
    link.broadcasts = 0;
    let now = link.now;
    link.hosts.values_mut().flat_map(|host| &mut host.election).for_each(|it| it.suspect(now));
    assert!(link.run(2000) < Duration::from_millis(500));
    assert!(link.claims == 2 && link.broadcasts < 200, "{} {}", link.claims, link.broadcasts);
}

#[test]
fn the_bid_of_another_cluster_is_ignored() {
    let bid = Bid {
        node: NodeNumber::MIN,
        cost: Cost { reluctant: true, load: 300 },
        role: Role::Leaver,
    };
    let target = "2001:db8::1".parse().unwrap();
    let frame = frames::encode(CLUSTER, &site(1), target, Message::Bid(bid));
    assert_eq!(frames::decode(CLUSTER, &frame), Some((target, site(1).mac, Heard::Bid(bid))));
    assert_eq!(frames::decode(ClusterId::from_bits(8), &frame), None);
}
