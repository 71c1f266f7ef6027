//! Tests which replies the cache stores, for how long, and under which key.

use std::net::Ipv4Addr;

use hickory_proto::{
    op::{Edns, Message, Query, ResponseCode},
    rr::{
        Name, RData, Record as Rr, RecordType,
        rdata::{A, CNAME, SOA},
    },
};
use proptest::prelude::*;

use super::*;

fn name(text: &str) -> Name {
    Name::from_ascii(text).unwrap()
}

fn query(text: &str, id: u16) -> Vec<u8> {
    let mut message = Message::query();
    message.metadata.id = id;
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(name(text), RecordType::A));
    message.to_vec().unwrap()
}

/// Builds a reply to a query. `fill` adds its content.
fn reply(to: &[u8], fill: impl Fn(&mut Message)) -> Vec<u8> {
    let request = Message::from_vec(to).unwrap();
    let mut reply = Message::response(request.metadata.id, request.metadata.op_code);
    reply.queries = request.queries;
    fill(&mut reply);
    reply.to_vec().unwrap()
}

fn with_address(ttl: u32) -> impl Fn(&mut Message) {
    move |message| {
        let data = RData::A(A(Ipv4Addr::new(203, 0, 113, 9)));
        let owner = message.queries[0].name.clone();
        message.add_answer(Rr::from_rdata(owner, ttl, data));
    }
}

fn with_soa(ttl: u32, minimum: u32, code: ResponseCode) -> impl Fn(&mut Message) {
    move |message| {
        message.metadata.response_code = code;
        let soa = SOA::new(name("test."), name("test."), 1, 1, 1, 1, minimum);
        message.authorities.push(Rr::from_rdata(name("test."), ttl, RData::SOA(soa)));
    }
}

/// Returns how many seconds a reply stays in the cache.
fn cached_seconds(fill: impl Fn(&mut Message)) -> u64 {
    let (query, now) = (query("www.example.test.", 7), Instant::now());
    let key = CacheKey::new(None, false, &query).unwrap();
    let mut cache = Cache::default();
    cache.insert(Identity::UNKNOWN, key.clone(), &query, &reply(&query, fill), now);
    let after =
        |seconds: &u64| cache.find(&key, &query, now + Duration::from_secs(*seconds)).is_none();
    (0..10_000).find(after).unwrap()
}

#[test]
fn replies_are_cached_for_their_ttl() {
    assert_eq!(cached_seconds(with_address(60)), 60);
    assert_eq!(cached_seconds(with_address(0)), 0);
    assert_eq!(cached_seconds(with_address(90_000)), 3600);
    assert_eq!(cached_seconds(with_address(1 << 31)), 0);
    assert_eq!(cached_seconds(with_soa(60, 30, ResponseCode::NXDomain)), 30);
    assert_eq!(cached_seconds(with_soa(20, 30, ResponseCode::NoError)), 20);
    assert_eq!(cached_seconds(with_soa(9000, 9000, ResponseCode::NXDomain)), 300);
    assert_eq!(cached_seconds(|_| {}), 0, "a negative reply without an SOA record has no TTL");
    assert_eq!(cached_seconds(with_soa(60, 30, ResponseCode::ServFail)), 0);
    assert_eq!(
        cached_seconds(|m| {
            with_address(60)(m);
            m.metadata.truncation = true;
        }),
        0
    );
    // A reply with several records must expire with the shortest of their TTLs.
    assert_eq!(
        cached_seconds(|m| {
            with_address(60)(m);
            with_address(9)(m);
        }),
        9
    );
}

#[test]
fn an_alias_of_a_name_without_an_address_is_a_negative_reply() {
    let seconds = cached_seconds(|message| {
        let alias = RData::CNAME(CNAME(name("new.test.")));
        message.add_answer(Rr::from_rdata(name("www.example.test."), 3600, alias));
        with_soa(60, 30, ResponseCode::NoError)(message);
    });
    assert_eq!(seconds, 30);
}

#[test]
fn a_cached_reply_ages_and_has_the_clients_id_and_case() {
    let (first, now) = (query("www.example.test.", 7), Instant::now());
    let key = CacheKey::new(None, false, &first).unwrap();
    let mut cache = Cache::default();
    cache.insert(Identity::UNKNOWN, key, &first, &reply(&first, with_address(60)), now);
    let second = query("WWW.example.TEST.", 9);
    let key = CacheKey::new(None, false, &second).unwrap();
    let found = cache.find(&key, &second, now + Duration::from_millis(21_900)).unwrap();
    assert_eq!(&found[12..12 + 18], &second[12..12 + 18], "the client's letter case");
    let found = Message::from_vec(&found).unwrap();
    assert_eq!((found.metadata.id, found.answers[0].ttl), (9, 39));
}

#[test]
fn different_queries_have_different_keys() {
    let plain = query("www.example.test.", 7);
    let key = |query: &[u8]| CacheKey::new(None, false, query).unwrap();
    let mut edns = Message::from_vec(&plain).unwrap();
    edns.edns = Some(Edns::new());
    let with_edns = edns.to_vec().unwrap();
    edns.edns.as_mut().unwrap().set_dnssec_ok(true);
    let with_do = edns.to_vec().unwrap();
    let mut unrecursed = plain.clone();
    unrecursed[2] &= !1;
    let mut unchecked = plain.clone();
    unchecked[3] |= 0x10;
    let task = |n| CacheKey::new(Some(TaskId::from_bits(n)), false, &plain).unwrap();
    let all = [
        key(&plain),
        key(&query("example.test.", 7)),
        key(&with_edns),
        key(&with_do),
        key(&unrecursed),
        key(&unchecked),
        CacheKey::new(None, true, &plain).unwrap(),
        task(0),
        task(1),
    ];
    for (at, one) in all.iter().enumerate() {
        assert!(all[at + 1..].iter().all(|other| other != one), "{at}");
    }
    assert_eq!(key(&plain), key(&query("WWW.EXAMPLE.TEST.", 8)));
}

#[test]
fn records_for_other_names_are_not_used_as_answers() {
    let (request, now) = (query("www.example.test.", 7), Instant::now());
    let key = CacheKey::new(None, false, &request).unwrap();
    let mut cache = Cache::default();
    let other = query("xxx.example.test.", 7);
    cache.insert(Identity::UNKNOWN, key.clone(), &request, &reply(&other, with_address(60)), now);
    // The reply smuggles in an additional record for `bank.test`. The client gets the reply
    // unchanged, but a query for `bank.test` must miss the cache.
    let poisoned = reply(&request, |message| {
        with_address(60)(message);
        let data = RData::A(A(Ipv4Addr::new(192, 0, 2, 66)));
        message.additionals.push(Rr::from_rdata(name("bank.test."), 900, data));
    });
    cache.insert(Identity::UNKNOWN, key.clone(), &request, &poisoned, now);
    assert_eq!(cache.find(&key, &request, now).unwrap()[2..], poisoned[2..]);
    let bank = query("bank.test.", 1);
    assert!(cache.find(&CacheKey::new(None, false, &bank).unwrap(), &bank, now).is_none());
    // A reply is not cached if a record extends past the end of the message.
    let complete = reply(&request, with_address(60));
    let mut cache = Cache::default();
    cache.insert(Identity::UNKNOWN, key.clone(), &request, &complete[..complete.len() - 1], now);
    assert!(cache.find(&key, &request, now).is_none());
}

fn queued(cache: &Cache) -> usize {
    cache.shares.values().map(|share| share.oldest_first.len()).sum()
}

#[test]
fn neither_a_flood_nor_the_end_of_its_task_evicts_a_neighbours_reply() {
    let now = Instant::now();
    let mut cache = Cache::default();
    let wanted = query("wanted.test.", 7);
    let key = CacheKey::new(None, false, &wanted).unwrap();
    cache.insert(
        Identity::from_bits(1),
        key.clone(),
        &wanted,
        &reply(&wanted, with_address(60)),
        now,
    );

    let greedy = Some(TaskId::from_bits(2));
    for number in 0..ENTRIES_MAX {
        let query = query(&format!("n{number}.test."), 7);
        let key = CacheKey::new(greedy, false, &query).unwrap();
        cache.insert(Identity::from_bits(2), key, &query, &reply(&query, with_address(60)), now);
    }
    cache.forget(|owner| owner == greedy);

    assert!(cache.find(&key, &wanted, now).is_some());
    assert_eq!((queued(&cache), cache.bytes), (1, cache.entries[&key].bytes(&key)));
}

#[test]
fn the_cache_is_bounded() {
    let now = Instant::now();
    let mut cache = Cache::default();
    for number in 0..ENTRIES_MAX + 500 {
        let query = query(&format!("n{number}.example.test."), 7);
        let key = CacheKey::new(None, false, &query).unwrap();
        for _ in 0..2 {
            cache.insert(
                Identity::UNKNOWN,
                key.clone(),
                &query,
                &reply(&query, with_address(60)),
                now,
            );
        }
    }
    assert_eq!((cache.entries.len(), queued(&cache)), (ENTRIES_MAX, ENTRIES_MAX));
    let large = |message: &mut Message| (0..2000).for_each(|_| with_address(60)(message));
    for number in 0..200 {
        let query = query(&format!("large{number}.example.test."), 7);
        let key = CacheKey::new(None, true, &query).unwrap();
        cache.insert(Identity::UNKNOWN, key, &query, &reply(&query, large), now);
    }
    let bytes: usize = cache.entries.iter().map(|(key, entry)| entry.bytes(key)).sum();
    assert!(bytes == cache.bytes && bytes <= BYTES_MAX && cache.entries.len() == queued(&cache));
    cache.forget(|_| true);
    assert_eq!((cache.entries.len(), cache.bytes), (0, 0));
}

proptest! {
    #[test]
    fn garbage_does_no_harm(
        garbage in prop::collection::vec(any::<u8>(), 0..300),
        counts: [u8; 3],
    ) {
        let (request, now) = (query("a.test.", 7), Instant::now());
        let key = CacheKey::new(None, false, &request).unwrap();
        let mut bytes = request.clone();
        bytes[2] |= 0x80;
        (bytes[7], bytes[9], bytes[11]) = (counts[0] % 4, counts[1] % 4, counts[2] % 4);
        bytes.extend(garbage);
        let mut cache = Cache::default();
        cache.insert(Identity::UNKNOWN, key.clone(), &request, &bytes, now);
        let _ = cache.find(&key, &request, now + Duration::from_secs(1));
    }
}
