//! Checks that compiled policy rules give the same verdicts as the reference implementation in
//! `mesh_net_types::policy`. Also installs rules into mock BPF maps that validate every write.

use std::{cell::Cell, io, net::IpAddr, time::Duration};

use mesh_ebpf_abi::policy::{AUDIT, OUTBOUND, Policy, RuleKey, peer, port_words};
use mesh_net_types::{
    net::Protocol,
    policy::{Decision, Direction, Mode, NamePattern, PortRange, Remote, ResolvedRule, Rule},
    record::wide,
};
use proptest::{prelude::*, sample::select, strategy::ValueTree, test_runner::TestRunner};

use super::{
    compile::{Digest, RuleSet, compile, direction_bit},
    install::GRACE_PERIOD,
    *,
};

/// A record with outbound rules.
fn record(workload: u64, rules: impl IntoIterator<Item = String>) -> Arc<PolicyRecord> {
    let rule = |text: String| ResolvedRule { rule: text.parse().unwrap(), workloads: [].into() };
    Arc::new(PolicyRecord {
        workload: Identity::from_bits(workload),
        name: format!("s{workload}"),
        outbound: Some(rules.into_iter().map(rule).collect()),
        ..PolicyRecord::default()
    })
}

fn host(number: u32, port: u32) -> String {
    format!("10.0.{}.{}:{port}", number / 256, number % 256)
}

/// A record whose rule set has this many entries.
fn sized(workload: u64, entries: u32) -> Arc<PolicyRecord> {
    record(workload, (1..entries).map(|number| host(number, 80)))
}

/// Does a longest-prefix look-up in `set` like the kernel's LPM trie, which compares keys byte by
/// byte, most significant bit first.
fn look_up(set: &RuleSet, direction: u32, kind: u64, value: [u64; 2]) -> Option<u64> {
    let rules = set.digest.id();
    let matches = |key: &RuleKey| {
        let words = [key.kind ^ kind, key.value[0] ^ value[0], key.value[1] ^ value[1]];
        let differing = words.into_iter().zip(0..).find(|(word, _)| *word != 0);
        let common = differing.map_or(192, |(word, at)| 64 * at + word.to_be().leading_zeros());
        (key.direction, key.rules) == (direction, rules) && RuleKey::ANY_BITS + common >= key.bits
    };
    set.entries.iter().filter(|it| matches(&it.0)).max_by_key(|it| it.0.bits).map(|it| it.1)
}

const NAMES: [&str; 2] = ["a.example.com", "*.example.com"];

/// The `(kind, value)` keys under which the BPF programs look up `remote` in `POLICY_RULES`.
fn peer_keys(remote: &Remote) -> Vec<(u64, [u64; 2])> {
    let mut keys = Vec::from_iter(remote.workload.map(|it| (peer::WORKLOAD, [it.bits(), 0])));
    keys.extend(remote.is_own_node.then_some((peer::NODE, [0, 0])));
    keys.extend(remote.address.map(|address| {
        let word = |at: usize| u64::from_ne_bytes(wide(address)[at..at + 8].try_into().unwrap());
        (if address.is_ipv4() { peer::IPV4 } else { peer::IPV6 }, [word(0), word(8)])
    }));
    for pattern in NAMES.map(|name| name.parse::<NamePattern>().unwrap()) {
        if remote.name.is_some_and(|name| pattern.matches(name)) {
            keys.push((peer::NAME, [pattern.id().into(), 0]));
        }
    }
    keys
}

#[test]
fn compiled_rules_agree_with_the_model() {
    let peers = "any outside own-node api db 0.0.0.0/0 10.0.0.0/8 10.0.0.0/9 10.1.0.0/16 10.1.2.3 \
                 10.128.0.0/9 ::/0 2001:db8::/32 2001:db8::/65 2001:db8::1";
    let peers = peers.split(' ').chain(NAMES).map(|text| text.parse::<Rule>().unwrap().peer);
    let addresses = "10.1.2.3 10.1.2.2 10.2.0.0 10.200.0.1 11.0.0.0 2001:db8::1 2001:db8::2 \
                     2001:db8:0:0:8000::1 2001:db9::1";
    let mut remotes = Vec::from_iter((1..5).map(|it| Remote::of_workload(Identity::from_bits(it))));
    for address in addresses.split(' ').map(|text| text.parse::<IpAddr>().unwrap()) {
        let plain = Remote::of_address(address);
        remotes.extend([plain, Remote { is_own_node: true, ..plain }]);
        remotes.extend([NAMES[0], "b.example.com"].map(|it| Remote { name: Some(it), ..plain }));
    }
    let protocol = || select(vec![Protocol::Tcp, Protocol::Tcp, Protocol::Udp, Protocol::Sctp]);
    let port = || select(vec![0_u16, 1, 79, 80, 81, 255, 256, 257, 32_768, 65_534, 65_535]);
    let ports = (protocol(), port(), port()).prop_map(|(protocol, a, b)| PortRange {
        protocol,
        first: a.min(b),
        last: a.max(b),
    });
    let workloads = prop::collection::btree_set((1..4_u64).prop_map(Identity::from_bits), 0..3);
    let rule =
        (select(Vec::from_iter(peers)), prop::option::weighted(0.85, ports), workloads).prop_map(
            |(peer, ports, workloads)| ResolvedRule { rule: Rule { peer, ports }, workloads },
        );
    let rules = prop::collection::vec(rule, 0..12);
    let probes = prop::collection::vec(prop::option::weighted(0.9, (protocol(), port())), 8);
    let (mut runner, mut verdicts) = (TestRunner::deterministic(), [0, 0]);
    for _ in 0..150 {
        let [inbound, outbound] =
            [(); 2].map(|()| Some(rules.new_tree(&mut runner).unwrap().current()));
        let mut record = PolicyRecord { inbound, outbound, ..PolicyRecord::default() };
        let (set, probes) =
            (compile(&record).unwrap(), probes.new_tree(&mut runner).unwrap().current());
        for (remote, direction) in remotes.iter().flat_map(|it| Direction::BOTH.map(|to| (it, to)))
        {
            let find = |(kind, value)| look_up(&set, direction_bit(direction).into(), kind, value);
            let port_sets: Vec<u64> = peer_keys(remote).into_iter().filter_map(find).collect();
            for &port in &probes {
                let words = port.map_or([0, 0], |it| port_words(it.0.number(), it.1.to_be()));
                let passes = port_sets.iter().any(|it| look_up(&set, 0, *it, words).is_some());
                let allowed = record.decide(direction, remote, port) != Decision::Forbidden;
                assert_eq!(passes, allowed, "{direction:?} {remote:?} {port:?} {record:?}");
                verdicts[usize::from(passes)] += 1;
            }
        }
        record.mode = Mode::Audit;
        record.inbound.as_mut().unwrap().reverse();
        assert_eq!(compile(&record).unwrap().entries, set.entries);
    }
    assert!(verdicts.iter().all(|count| *count > 5000), "{verdicts:?}");
}

#[test]
fn peers_share_port_sets_and_a_product_of_peers_and_ports_is_refused() {
    let for_all = || (1..=1000).map(|number| format!("any:{}", 2 * number));
    let shared = record(1, for_all().chain((0..9000).map(|number| host(number, 9000))));
    assert_eq!(compile(&shared).unwrap().digest.len, (1 + 1000) + (9000 + 1001));
    let product = record(1, for_all().chain((0..600).map(|number| host(number, 9000 + number))));
    assert!(compile(&product).is_none());
}

/// Mock maps that panic if a BPF program could read an incomplete rule set.
#[derive(Default)]
struct Maps {
    policies: BTreeMap<Identity, Policy>,
    rules: BTreeMap<RuleKey, u64>,
    /// The replaced rule sets, which a running BPF program may still read.
    replaced: Vec<u64>,
    is_damaged: bool,
    /// How many more writes succeed.
    writes_left: Option<usize>,
    reads: Cell<usize>,
    now: Duration,
}

impl Maps {
    fn count_write(&mut self) -> io::Result<()> {
        if let Some(left) = &mut self.writes_left {
            *left = left.checked_sub(1).ok_or(io::ErrorKind::OutOfMemory)?;
        }
        Ok(())
    }

    fn digest(&self, id: u64) -> Digest {
        let mut digest = Digest::default();
        self.rules.iter().filter(|it| it.0.rules == id).for_each(|it| digest.add(it.0, *it.1));
        digest
    }

    /// The size of each workload's rule set.
    fn in_force(&self) -> Vec<usize> {
        self.policies.values().map(|policy| self.digest(policy.rules).len).collect()
    }

    fn pass_time(&mut self) {
        self.now += GRACE_PERIOD;
        self.wait_for_programs();
    }

    fn round(&mut self, installer: &mut Installer, records: &[Arc<PolicyRecord>]) -> Outcome {
        let wanted = records.iter().map(|record| (record.workload, record)).collect();
        let mut outcome = Outcome::default();
        let result = installer.install(&wanted, self, &mut outcome);
        let result = result.and_then(|()| installer.retire(self.now, self, &mut outcome));
        assert!(result.is_ok() || self.writes_left == Some(0));
        outcome
    }
}

impl PolicyMaps for Maps {
    fn capacity(&self) -> usize {
        20
    }

    fn policies(&self) -> io::Result<BTreeMap<Identity, Policy>> {
        Ok(self.policies.clone())
    }

    fn set_policy(&mut self, workload: Identity, policy: Option<Policy>) -> io::Result<()> {
        self.count_write()?;
        assert!(policy.is_none_or(|it| self.digest(it.rules).id() == it.rules), "a partial set");
        let old = self.policies.remove(&workload).filter(|old| old.flags != 0);
        self.replaced.extend(old.map(|old| old.rules));
        self.policies.extend(policy.map(|policy| (workload, policy)));
        Ok(())
    }

    fn each_rule(&self, mut visit: impl FnMut(RuleKey, u64)) -> io::Result<()> {
        self.reads.set(self.reads.get() + 1);
        self.rules.iter().for_each(|(key, value)| visit(*key, *value));
        Ok(())
    }

    fn set_rule(&mut self, key: &RuleKey, value: Option<u64>) -> io::Result<()> {
        self.count_write()?;
        let mut read = self.policies.values().map(|policy| &policy.rules).chain(&self.replaced);
        assert!(self.is_damaged || read.all(|id| *id != key.rules), "a set changes while in use");
        self.rules.remove(key);
        self.rules.extend(value.map(|value| (*key, value)));
        assert!(self.rules.len() <= self.capacity());
        Ok(())
    }

    fn wait_for_programs(&mut self) {
        self.replaced.clear();
    }
}

#[test]
fn unchanged_rules_are_neither_read_nor_written() {
    let (mut maps, mut installer) = (Maps::default(), Installer::default());
    let mut records = [sized(1, 5), sized(2, 5)];
    maps.round(&mut installer, &records);
    assert!(maps.round(&mut installer, &records).applied.is_empty());
    Arc::make_mut(&mut records[0]).mode = Mode::Audit;
    assert_eq!(maps.round(&mut installer, &records).applied, ["change POLICIES[1]"]);
    assert_eq!(maps.policies[&records[0].workload].flags, u64::from(OUTBOUND | AUDIT));
    assert_eq!((maps.rules.len(), maps.reads.get()), (5, 1));
    assert!(maps.round(&mut Installer::default(), &records).applied.is_empty());
}

#[test]
fn removed_rules_are_disabled_at_once_and_deleted_later() {
    let (mut maps, mut installer) = (Maps::default(), Installer::default());
    // Install a rule set of 5 entries, replace it, and install it again. When the set is removed
    // below, the grace period before its deletion must start anew, and not count from the earlier
    // replacement.
    for entries in [5, 4, 5] {
        maps.round(&mut installer, &[sized(1, entries)]);
    }
    maps.pass_time();
    maps.round(&mut installer, &[]);
    assert_eq!((maps.policies[&Identity::from_bits(1)].flags, maps.rules.len()), (0, 5));
    assert!(installer.has_unused());
    maps.pass_time();
    maps.round(&mut installer, &[]);
    assert!(maps.policies.is_empty() && maps.rules.is_empty() && !installer.has_unused());
}

#[test]
fn a_set_that_does_not_fit_affects_only_its_workload() {
    let (mut maps, mut installer) = (Maps::default(), Installer::default());
    maps.round(&mut installer, &[sized(1, 8)]);
    let failures = maps.round(&mut installer, &[sized(1, 13), sized(2, 14), sized(3, 3)]).failures;
    assert_eq!((maps.in_force(), failures.len()), (vec![8, 0, 3], 2));
    assert!(failures[0].starts_with("s1 keeps") && failures[1].starts_with("s2 has"));
    assert!(maps.policies.values().all(|policy| policy.flags == u64::from(OUTBOUND)));
    // Workload 1 gets a smaller rule set. The space that its old set frees must be available to
    // workload 2 in the same reconciliation.
    let failures = maps.round(&mut installer, &[sized(1, 2), sized(2, 14), sized(3, 3)]).failures;
    assert_eq!((maps.in_force(), failures.len()), (vec![2, 14, 3], 0));
}

#[test]
fn a_change_that_stops_at_any_write_is_finished_later() {
    let after = [sized(1, 5), sized(3, 2)];
    for (writes, restarts) in (0..20).flat_map(|writes| [(writes, false), (writes, true)]) {
        let (mut maps, mut installer) = (Maps::default(), Installer::default());
        maps.round(&mut installer, &[sized(1, 4), sized(2, 3)]);
        for writes_left in [Some(writes), None] {
            maps.writes_left = writes_left;
            for _ in 0..2 {
                maps.round(&mut installer, &after);
                maps.pass_time();
                assert!(maps.in_force()[0] >= 4);
            }
            if restarts {
                installer = Installer::default();
            }
        }
        assert_eq!((maps.in_force(), maps.rules.len()), (vec![5, 2], 7), "{writes}");
    }
}

#[test]
fn damaged_entries_are_repaired() {
    let (mut maps, mut installer) = (Maps::default(), Installer::default());
    assert_eq!(maps.round(&mut installer, &[sized(1, 5)]).healed, 0);
    let intact = (std::mem::take(&mut maps.policies), maps.rules.clone());
    let (key, _) = maps.rules.pop_first().unwrap();
    maps.rules.insert(RuleKey { kind: 9, ..key }, 1);
    maps.rules.last_entry().unwrap().insert(9);
    maps.is_damaged = true;
    installer.forget_rules();
    assert_eq!(maps.round(&mut installer, &[sized(1, 5)]).healed, 2);
    assert_eq!((maps.policies, maps.rules), intact);
}
