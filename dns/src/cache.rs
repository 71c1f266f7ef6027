//! Caches upstream replies for as long as their TTLs allow (RFC 1035 section 7.4, RFC 2308).
//!
//! A cached reply answers only the exact question that it was sent for. So records for other names
//! in that reply cannot poison the cache (RFC 5452 section 6).

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use mesh_net_types::{TaskId, traffic::Identity};

use crate::wire::{HEADER_LEN, PlainQuery, TYPE_OPT, TYPE_SOA};

const ENTRIES_MAX: usize = 4096;
/// The limit for the total size of all entries.
const BYTES_MAX: usize = 2 << 20;
/// The approximate overhead of one entry, in bytes.
const ENTRY_BYTES: usize = 128;
/// The longest time to cache an answer, in seconds, whatever its TTL.
const POSITIVE_MAX: u32 = 3600;
/// The longest time to cache a negative answer, in seconds.
const NEGATIVE_MAX: u32 = 300;

/// How long [`Cache::hold`] caches a negative reply that has no TTL.
const HOLD: Duration = Duration::from_secs(1);

const NO_ERROR: u8 = 0;
const NX_DOMAIN: u8 = 3;
const TRUNCATED: u8 = 0x02;
/// The RD (recursion desired) flag, in the third byte of the header.
const RD_FLAG: u8 = 0x01;
/// The AD (authentic data) and CD (checking disabled) flags, in the fourth byte of the header.
const AD_CD_FLAGS: u8 = 0x30;

/// The key of a cached reply. It holds everything that can affect the reply: whose upstream servers
/// are asked, the transport, and the query's flags, OPT record and question.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct CacheKey {
    owner: Option<TaskId>,
    query: Arc<[u8]>,
}

impl CacheKey {
    /// Builds a query's key, or returns `None` if such a query is never cached.
    ///
    /// A task with its own DNS servers (`--dns`) must not share replies with other tasks, so it is
    /// passed as `owner`. For tasks that use the node's servers, `owner` is `None`.
    pub(crate) fn new(owner: Option<TaskId>, over_tcp: bool, query: &[u8]) -> Option<Self> {
        let plain = PlainQuery::read(query)?;
        let &[_, _, query_flags0, query_flags1, ..] = query else { return None };
        let opt = query.get(HEADER_LEN + plain.question.len()..)?;
        let mut key = vec![u8::from(over_tcp), query_flags0 & RD_FLAG, query_flags1 & AD_CD_FLAGS];
        key.extend(opt);
        key.extend(plain.question.to_ascii_lowercase());
        Some(Self { owner, query: key.into() })
    }
}

#[derive(Debug)]
struct Entry {
    /// The workload that asked first, in whose share the entry is.
    asker: Identity,
    reply: Vec<u8>,
    /// The offsets of the TTL fields in `reply`.
    ttls: Vec<usize>,
    since: Instant,
    until: Instant,
}

impl Entry {
    fn bytes(&self, key: &CacheKey) -> usize {
        ENTRY_BYTES + key.query.len() + self.reply.len() + self.ttls.len() * size_of::<usize>()
    }
}

/// The entries of one workload.
#[derive(Debug, Default)]
struct Share {
    oldest_first: VecDeque<CacheKey>,
    bytes: usize,
}

/// A bounded cache of replies. It evicts the oldest entry of the workload that has the most.
#[derive(Debug, Default)]
pub(crate) struct Cache {
    entries: HashMap<CacheKey, Entry>,
    shares: HashMap<Identity, Share>,
    bytes: usize,
}

impl Cache {
    /// Returns the cached reply to a query, with its TTLs reduced by its age.
    pub(crate) fn find(&self, key: &CacheKey, query: &[u8], now: Instant) -> Option<Vec<u8>> {
        let entry = self.entries.get(key).filter(|entry| now < entry.until)?;
        let mut reply = entry.reply.clone();
        let age = u32::try_from(now.saturating_duration_since(entry.since).as_secs()).ok()?;
        for offset in &entry.ttls {
            let field = reply.get_mut(*offset..)?.first_chunk_mut::<4>()?;
            *field = u32::from_be_bytes(*field).saturating_sub(age).to_be_bytes();
        }
        // Copy the id and the question from this query, since the cached question may differ in
        // letter case.
        reply.get_mut(..2)?.copy_from_slice(query.get(..2)?);
        let question = PlainQuery::read(query)?.question;
        let to = reply.get_mut(HEADER_LEN..HEADER_LEN + question.len())?;
        to.copy_from_slice(question);
        Some(reply)
    }

    /// Stores a reply if it is cacheable.
    pub(crate) fn insert(
        &mut self,
        asker: Identity,
        key: CacheKey,
        query: &[u8],
        reply: &[u8],
        now: Instant,
    ) {
        let Some(entry) = entry(asker, query, reply, now) else { return };
        self.store(key, entry);
    }

    /// Caches a negative reply for [`HOLD`], even one without a TTL, such as REFUSED (RFC 9520
    /// section 3.2). Use this for a query that a client is about to repeat, as glibc does when it
    /// tries the search domains that this resolver has just tried.
    pub(crate) fn hold(
        &mut self,
        asker: Identity,
        key: CacheKey,
        query: &[u8],
        reply: &[u8],
        now: Instant,
    ) {
        let is_cached = self.entries.get(&key).is_some_and(|entry| now < entry.until);
        if !is_cached && repeats_question(query, reply) {
            let (reply, until) = (reply.to_vec(), now + HOLD);
            self.store(key, Entry { asker, reply, ttls: Vec::new(), since: now, until });
        }
    }

    fn store(&mut self, key: CacheKey, mut entry: Entry) {
        let bytes = entry.bytes(&key);
        if bytes > BYTES_MAX / 4 {
            return;
        }

        let old = self.entries.get(&key);
        entry.asker = old.map_or(entry.asker, |old| old.asker);
        let freed = old.map_or(0, |old| old.bytes(&key));

        let share = self.shares.entry(entry.asker).or_default();
        share.bytes = share.bytes + bytes - freed;
        self.bytes = self.bytes + bytes - freed;
        if self.entries.insert(key.clone(), entry).is_none() {
            share.oldest_first.push_back(key);
        }

        while self.bytes > BYTES_MAX && self.evict(|share| share.bytes).is_some() {}
        if self.entries.len() > ENTRIES_MAX {
            self.evict(|share| share.oldest_first.len());
        }
    }

    /// Removes the oldest entry of the share with the largest `size`.
    fn evict(&mut self, size: fn(&Share) -> usize) -> Option<()> {
        let share = self.shares.values_mut().max_by_key(|share| size(share))?;
        let key = share.oldest_first.pop_front()?;
        let entry = self.entries.remove(&key)?;

        share.bytes -= entry.bytes(&key);
        self.bytes -= entry.bytes(&key);
        share.oldest_first.shrink_to(share.oldest_first.len().next_power_of_two() * 2);
        if share.oldest_first.is_empty() {
            self.shares.remove(&entry.asker);
        }
        Some(())
    }

    /// Removes the replies of servers that have changed. `has_changed` gets a key's owner.
    pub(crate) fn forget(&mut self, has_changed: impl Fn(Option<TaskId>) -> bool) {
        for (key, entry) in self.entries.extract_if(|key, _| has_changed(key.owner)) {
            self.bytes -= entry.bytes(&key);
            self.shares.entry(entry.asker).or_default().bytes -= entry.bytes(&key);
        }

        self.shares.retain(|_, share| {
            share.oldest_first.retain(|key| !has_changed(key.owner));
            !share.oldest_first.is_empty()
        });
    }
}

fn repeats_question(query: &[u8], reply: &[u8]) -> bool {
    PlainQuery::read(query).is_some_and(|PlainQuery { question, .. }| {
        let echoed = reply.get(HEADER_LEN..HEADER_LEN + question.len());
        echoed.is_some_and(|echoed| echoed.eq_ignore_ascii_case(question))
    })
}

fn entry(asker: Identity, query: &[u8], reply: &[u8], now: Instant) -> Option<Entry> {
    let question = PlainQuery::read(query)?.question;
    let header = reply.first_chunk::<HEADER_LEN>()?;
    let code = header[3] & 0x0f;
    let is_cacheable = header[2] & TRUNCATED == 0 && matches!(code, NO_ERROR | NX_DOMAIN);
    if !is_cacheable || !repeats_question(query, reply) {
        return None;
    }
    let count = |offset: usize| u16::from_be_bytes([header[offset], header[offset + 1]]);
    let [answers, authorities, additionals] = [6, 8, 10].map(count);
    let mut offset = HEADER_LEN + question.len();
    let (mut ttls, mut min_ttl, mut negative) = (Vec::new(), POSITIVE_MAX, None);
    let total = usize::from(answers) + usize::from(authorities) + usize::from(additionals);
    for number in 0..total {
        let record = Record::read(reply, offset)?;
        offset = record.end;
        if record.kind == TYPE_OPT {
            continue;
        }
        ttls.push(record.ttl_at);
        if number < usize::from(answers) {
            min_ttl = min_ttl.min(record.ttl);
        } else if record.kind == TYPE_SOA && negative.is_none() {
            // MINIMUM is the last field of an SOA record (RFC 2308 section 4).
            let minimum = reply.get(..record.end)?.last_chunk::<4>()?;
            negative = Some(record.ttl.min(u32::from_be_bytes(*minimum)).min(NEGATIVE_MAX));
        }
    }
    // A reply with both answers and an SOA record is negative too: its CNAME leads to a name that
    // has no records of the requested type.
    if answers == 0 || code == NX_DOMAIN || negative.is_some() {
        // A negative reply without an SOA record has no TTL, and is not cached (RFC 2308 section
        // 5).
        min_ttl = min_ttl.min(negative?);
    }
    let until = now + Duration::from_secs(u64::from(min_ttl));
    (min_ttl > 0).then(|| Entry { asker, reply: reply.to_vec(), ttls, since: now, until })
}

struct Record {
    kind: u16,
    ttl: u32,
    ttl_at: usize,
    end: usize,
}

impl Record {
    fn read(message: &[u8], offset: usize) -> Option<Self> {
        let offset = skip_name(message, offset)?;
        let &[k0, k1, _, _, t0, t1, t2, t3, l0, l1] = message.get(offset..)?.first_chunk::<10>()?;
        let end = offset + 10 + usize::from(u16::from_be_bytes([l0, l1]));
        let ttl = u32::from_be_bytes([t0, t1, t2, t3]);
        // A TTL with the top bit set counts as zero (RFC 2181 section 8).
        let ttl = if ttl >> 31 == 0 { ttl } else { 0 };
        let kind = u16::from_be_bytes([k0, k1]);
        (end <= message.len()).then_some(Self { kind, ttl, ttl_at: offset + 4, end })
    }
}

/// Returns the offset just after the name at `offset`. Compression pointers are not followed.
fn skip_name(message: &[u8], mut offset: usize) -> Option<usize> {
    loop {
        match *message.get(offset)? {
            0 => return Some(offset + 1),
            length @ 1..=63 => offset += 1 + usize::from(length),
            0xc0.. => return Some(offset + 2),
            _ => return None,
        }
    }
}

#[cfg(test)]
#[path = "cache_tests.rs"]
mod tests;
