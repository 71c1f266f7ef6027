//! Finds the addresses that a reply gives for the name in its question.

use std::net::IpAddr;

use hickory_proto::{
    op::{Header, Query, ResponseCode},
    rr::{RData, Record},
    serialize::binary::{BinDecodable as _, BinDecoder},
};

use super::Grant;
use crate::wire::{Key, text};

/// When network policy allows a DNS name, its resolved addresses stay allowed for new connections
/// for at least this many seconds. The TTL alone is not enough, because many clients cache answers
/// for longer.
const TTL_MIN_SECS: u32 = 300;
/// The maximum number of CNAME records that are followed. The limit also ends a loop.
const ALIASES_MAX: usize = 16;
/// The maximum number of addresses that are taken from a reply, and that are remembered for a name.
pub(super) const ADDRESSES_MAX: usize = 256;

/// The queried name and its addresses, parsed from a DNS reply that has at least one address.
pub(super) struct Reply {
    /// The question's name, in lower case and without a final dot.
    pub(super) name: String,
    pub(super) grants: Vec<Grant>,
}

impl Reply {
    /// Parses only the question's name.
    pub(super) fn name(reply: &[u8]) -> Option<String> {
        let mut decoder = BinDecoder::new(reply);
        Header::read(&mut decoder).ok()?;
        Some(text(Key::from_labels(Query::read(&mut decoder).ok()?.name.iter())?.as_bytes()))
    }

    /// Parses a reply, and ignores the records that are not on the question's CNAME chain (RFC 5452
    /// section 6).
    pub(super) fn read(reply: &[u8], now_secs: u32) -> Option<Self> {
        let mut decoder = BinDecoder::new(reply);
        let header = Header::read(&mut decoder).ok()?;
        if header.metadata.response_code != ResponseCode::NoError || header.counts.queries != 1 {
            return None;
        }
        let question = Query::read(&mut decoder).ok()?;
        // Ignore a name that has a literal dot inside a label. Network policy rules are matched
        // against the name's text form, where that dot would look like a separator. The name could
        // then match a rule for another zone.
        if question.name.iter().any(|label| label.contains(&b'.')) {
            return None;
        }
        // Stop at the first record that cannot be parsed, but keep the earlier ones. A truncated
        // reply may end in the middle of a record, and clients still use the complete records.
        let records: Vec<Record> =
            (0..header.counts.answers).map_while(|_| Record::read(&mut decoder).ok()).collect();
        let chain = std::iter::successors(Some(&question.name), |owner| {
            records.iter().find_map(|record| match &record.data {
                RData::CNAME(target) if record.name == **owner => Some(&target.0),
                _ => None,
            })
        });
        let chain: Vec<_> = chain.take(1 + ALIASES_MAX).collect();
        let grant = |record: &Record| {
            let address = match &record.data {
                RData::A(address) => IpAddr::V4(address.0),
                RData::AAAA(address) => IpAddr::V6(address.0),
                _ => return None,
            };
            // A TTL with the top bit set counts as zero (RFC 2181 section 8).
            let ttl = if record.ttl >> 31 == 0 { record.ttl } else { 0 };
            let until_secs = now_secs.saturating_add(ttl.max(TTL_MIN_SECS));
            chain.contains(&&record.name).then_some(Grant { address, until_secs })
        };
        let grants: Vec<_> = records.iter().filter_map(grant).take(ADDRESSES_MAX).collect();
        let key = Key::from_labels(question.name.iter())?;
        (!grants.is_empty()).then(|| Self { name: text(key.as_bytes()), grants })
    }
}
