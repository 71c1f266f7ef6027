//! Tests which addresses `Learner` writes for the DNS names in outbound rules, with an in-memory
//! stand-in for the BPF map.

use std::sync::{Arc, Mutex, MutexGuard};

use hickory_proto::{
    op::{Message, Query},
    rr::{self, RData, Record, RecordType, rdata::CNAME},
};

use super::*;
use crate::answer::tests::{client, isolated_client as other, snapshot};

const WEB: Identity = Identity::from_bits(1);
const ADDRESS: &str = "192.0.2.1";

#[derive(Default)]
struct Kernel {
    entries: HashMap<(Identity, IpAddr), Resolved>,
    now_secs: u32,
    has_new_pin: bool,
    is_broken: bool,
    calls: usize,
}

#[derive(Clone, Default)]
struct Fake(Arc<Mutex<Kernel>>);

impl Fake {
    fn kernel(&self) -> MutexGuard<'_, Kernel> {
        self.0.lock().unwrap()
    }

    fn call(&self) -> io::Result<MutexGuard<'_, Kernel>> {
        let mut kernel = self.kernel();
        kernel.calls += 1;
        if kernel.is_broken { Err(io::Error::other("broken")) } else { Ok(kernel) }
    }

    /// Returns when [`WEB`]'s permission to reach `address` expires, if a DNS answer for a name
    /// that matches `pattern` has granted one.
    fn until(&self, pattern: &str, address: &str) -> Option<u32> {
        let id = pattern.parse::<NamePattern>().unwrap().id();
        let entry = *self.kernel().entries.get(&(WEB, address.parse().unwrap()))?;
        entry.iter().find(|name| name.id == id).map(|name| name.until_secs)
    }
}

impl ResolvedMap for Fake {
    fn follow(&mut self, _: &Path) -> io::Result<bool> {
        Ok(std::mem::take(&mut self.call()?.has_new_pin))
    }

    fn get(&self, workload: Identity, address: IpAddr) -> io::Result<Resolved> {
        Ok(self.call()?.entries.get(&(workload, address)).copied().unwrap_or_default())
    }

    fn put(&self, workload: Identity, address: IpAddr, names: &Resolved) -> io::Result<()> {
        self.call()?.entries.insert((workload, address), *names);
        Ok(())
    }

    fn now_secs(&self) -> u32 {
        self.kernel().now_secs
    }
}

/// Builds a snapshot in which the task [`client`] has outbound rules for these DNS name patterns.
/// No other task has rules.
fn rules(patterns: &[&str]) -> Snapshot {
    let mut snapshot = snapshot();
    snapshot.tasks[0].workload = WEB;
    for pattern in patterns {
        snapshot.name_rules.patterns.entry(WEB).or_default().push(pattern.parse().unwrap());
    }
    snapshot
}

fn start(patterns: &[&str]) -> (Learner, Fake) {
    let map = Fake::default();
    let mut learner = Learner::new(Box::new(map.clone()));
    learner.apply(&rules(patterns));
    (learner, map)
}

/// Builds a reply. Each record is a name, and either an address or a CNAME's target.
fn reply(question: &str, ttl: u32, records: &[(&str, &str)]) -> Vec<u8> {
    let name = |text: &str| rr::Name::from_ascii(format!("{text}.")).unwrap();
    let mut message = Message::query();
    message.add_query(Query::query(name(question), RecordType::A));
    for (owner, data) in records {
        let data = match data.parse() {
            Ok(IpAddr::V4(address)) => RData::A(address.into()),
            Ok(IpAddr::V6(address)) => RData::AAAA(address.into()),
            Err(_) => RData::CNAME(CNAME(name(data))),
        };
        message.add_answer(Record::from_rdata(name(owner), ttl, data));
    }
    message.to_vec().unwrap()
}

fn plain(name: &str, ttl: u32) -> Vec<u8> {
    reply(name, ttl, &[(name, ADDRESS)])
}

#[test]
fn only_the_addresses_of_the_question_are_allowed() {
    let (mut learner, map) = start(&["api.a.test", "*.a.test", "cdn.test"]);
    let records = [
        ("edge.test", ADDRESS),
        ("cdn.test", "EDGE.test"),
        ("api.a.test", "cdn.test"),
        ("edge.test", "2001:db8::1"),
        ("unrelated.a.test", "192.0.2.2"),
    ];
    learner.forwarded(client(), None, &reply("API.a.test", 900, &records));
    for address in [ADDRESS, "2001:db8::1"] {
        let until = ["api.a.test", "*.a.test", "cdn.test"].map(|it| map.until(it, address));
        assert_eq!(until, [Some(900), Some(900), None]);
    }
    assert_eq!(map.kernel().entries.len(), 2);
}

#[test]
fn odd_replies_allow_nothing() {
    let (mut learner, map) = start(&["*.a.test"]);
    let cycle = [("x.a.test", "y.test"), ("y.test", "x.a.test"), ("z.test", ADDRESS)];
    let (mut dotted, mut missing) = (plain("x-a.test", 60), plain("x.a.test", 60));
    dotted.iter_mut().filter(|byte| **byte == b'-').for_each(|byte| *byte = b'.');
    missing[3] |= 3;
    for odd in [reply("x.a.test", 60, &cycle), dotted, missing] {
        learner.forwarded(client(), None, &odd);
    }
    let complete = plain("x.a.test", 60);
    for length in 0..complete.len() {
        learner.forwarded(client(), None, &complete[..length]);
    }
    assert!(map.kernel().entries.is_empty());
}

#[test]
fn a_truncated_reply_allows_its_whole_records() {
    let (mut learner, map) = start(&["a.test"]);
    let two = reply("a.test", 60, &[("a.test", ADDRESS), ("a.test", "192.0.2.2")]);
    learner.forwarded(client(), None, &two[..two.len() - 1]);
    assert_eq!(map.until("a.test", ADDRESS), Some(300));
}

#[test]
fn an_answer_holds_five_minutes_at_least_and_no_restart_shortens_it() {
    let map = Fake::default();
    for (now, ttl, until) in [(0, 0, 300), (10, 1 << 31, 310), (20, 900, 920), (30, 5, 920)] {
        let mut learner = Learner::new(Box::new(map.clone()));
        learner.apply(&rules(&["a.test"]));
        map.kernel().now_secs = now;
        learner.cached(client(), None, &plain("a.test", ttl));
        assert_eq!(map.until("a.test", ADDRESS), Some(until));
    }
}

#[test]
fn only_matching_answers_cost_calls_and_evicted_entries_return() {
    let (mut learner, map) = start(&["a.test"]);
    let mut calls = |task, name| {
        map.kernel().calls = 0;
        learner.forwarded(task, None, &plain(name, 60));
        map.kernel().calls
    };
    assert_eq!([calls(other(), "a.test"), calls(client(), "b.test")], [0, 0]);
    assert_eq!([calls(client(), "a.test"), calls(client(), "a.test")], [3, 2]);
    map.kernel().entries.clear();
    learner.cached(client(), None, &plain("a.test", 60));
    assert_eq!(map.until("a.test", ADDRESS), Some(300));
}

#[test]
fn a_new_rule_covers_earlier_answers_of_the_servers_that_its_tasks_use() {
    let (mut learner, map) = start(&[]);
    let answer = |address| reply("a.test", 60, &[("a.test", address)]);
    learner.forwarded(client(), None, &answer(ADDRESS));
    map.kernel().now_secs = 5000;
    learner.forwarded(other(), None, &answer("192.0.2.2"));
    learner.forwarded(other(), Some(other()), &answer("192.0.2.3"));
    assert_eq!(map.kernel().calls, 0);
    learner.apply(&rules(&["a.test"]));
    let until = [ADDRESS, "192.0.2.2", "192.0.2.3"].map(|it| map.until("a.test", it));
    assert_eq!(until, [Some(300), Some(5300), None]);
}

#[test]
fn the_history_is_bounded_and_one_name_cannot_fill_it() {
    let (mut learner, map) = start(&[]);
    for number in 0..history::NAMES_MAX {
        learner.forwarded(client(), None, &plain(&format!("n{number}.test"), 60));
    }
    for number in 1..=1000 {
        let address = format!("2001:db8::{number}");
        map.kernel().now_secs = number;
        learner.forwarded(client(), None, &reply("a.test", 60, &[("a.test", &address)]));
    }
    learner.apply(&rules(&["n0.test", "n1.test", "a.test"]));
    assert_eq!(["n0.test", "n1.test"].map(|it| map.until(it, ADDRESS)), [None, Some(300)]);
    assert_eq!(map.until("a.test", "2001:db8::1000"), Some(1300));
    assert_eq!(map.kernel().entries.len(), 1 + reply::ADDRESSES_MAX);
}

#[test]
fn an_address_outlives_a_thousand_newer_ones_of_its_name() {
    let (mut learner, map) = start(&["a.test"]);
    for number in 1..=1001 {
        let address = format!("2001:db8::{number}");
        learner.forwarded(client(), None, &reply("a.test", 60, &[("a.test", &address)]));
    }
    assert_eq!(map.kernel().entries.len(), 1001);
    assert_eq!(map.until("a.test", "2001:db8::1"), Some(300));
}

#[test]
fn a_full_entry_loses_removed_rules_and_then_the_first_to_expire() {
    let names: Vec<_> = (0..10).map(|number| format!("n{number}.test")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    let (mut learner, map) = start(&names);
    let missing = || Vec::from_iter((0..10).filter(|n| map.until(names[*n], ADDRESS).is_none()));
    for (name, ttl) in names[..8].iter().zip((0..900).rev()) {
        learner.forwarded(client(), None, &plain(name, ttl));
    }
    learner.apply(&rules(&names[1..]));
    learner.forwarded(client(), None, &plain(names[8], 900));
    assert_eq!(missing(), [0, 9]);
    learner.forwarded(client(), None, &plain(names[9], 60));
    assert_eq!(missing(), [0, 7]);
}

#[test]
fn a_repaired_or_replaced_map_is_filled_again() {
    let (mut learner, map) = start(&["a.test"]);
    map.kernel().is_broken = true;
    learner.forwarded(client(), None, &plain("a.test", 60));
    learner.retry();
    assert_eq!(learner.failure().as_deref(), Some("broken"));
    map.kernel().is_broken = false;
    learner.retry();
    assert_eq!((learner.failure(), map.until("a.test", ADDRESS)), (None, Some(300)));

    *map.kernel() = Kernel { has_new_pin: true, ..Kernel::default() };
    learner.apply(&rules(&["a.test"]));
    assert_eq!(map.until("a.test", ADDRESS), Some(300));
}

#[test]
fn names_are_known_without_any_rule() {
    let (mut learner, _) = start(&[]);
    learner.forwarded(client(), None, &plain("a.test", 1));
    learner.forwarded(client(), None, &reply("b.test", 1, &[("b.test", "192.0.2.2")]));
    let address = ADDRESS.parse().unwrap();
    learner.cached(other(), None, &plain("A.test", 1));
    let known = |task| KnownName { name: "a.test".into(), address, task };
    assert_eq!(learner.names_of(&[address]), [other(), client()].map(known));
}
