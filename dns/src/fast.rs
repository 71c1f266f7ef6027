//! The fast path: answers A and AAAA queries for cluster names over UDP. It copies bytes from the
//! query and the index, without building a message.
//!
//! The general implementation, [`answer`](crate::answer), is the slow path. The fast path either
//! gives the same reply or declines the query. A property test compares the two.

use crate::{
    answer::{LOCALHOST, UDP_BYTES, UDP_BYTES_MAX},
    index::{Client, Index, Lookup},
    names::{A_LEN, AAAA_LEN, Records},
    reverse::is_reverse,
    wire::{
        CLASS_IN, HEADER_LEN, OPT_LEN, PlainQuery, TYPE_A, TYPE_AAAA, TYPE_OPT, TYPE_SOA, labels,
    },
};

/// The longest reply.
pub(crate) const REPLY_MAX: usize = UDP_BYTES_MAX as usize;

const NO_ERROR: u8 = 0;
const NX_DOMAIN: u8 = 3;
const AUTHORITATIVE: u8 = 0x04;
const TRUNCATED: u8 = 0x02;
const RECURSION_DESIRED: u8 = 0x01;
const RESPONSE: u8 = 0x80;
const RECURSION_AVAILABLE: u8 = 0x80;
const CHECKING_DISABLED: u8 = 0x10;

/// Writes the reply to a query and returns its length. Returns `None` if the query needs the slow
/// path, [`answer`](crate::answer::answer). The reply's addresses are rotated by `rotation` places.
pub(crate) fn answer(
    index: &Index,
    client: &Client,
    query: &[u8],
    rotation: usize,
    reply: &mut [u8; REPLY_MAX],
) -> Option<usize> {
    let plain = PlainQuery::read(query)?;
    let key = plain.key.as_bytes();
    if !matches!(plain.kind, TYPE_A | TYPE_AAAA) || key.is_empty() {
        return None;
    }
    if is_reverse(key) || key.ends_with(LOCALHOST) {
        return None;
    }
    let mut reply = Reply { bytes: reply, len: 0 };
    let limit = plain.payload.map_or(UDP_BYTES, |size| size.clamp(UDP_BYTES, UDP_BYTES_MAX));
    let header = Header { query, has_opt: plain.payload.is_some() };
    match index.lookup(client, key) {
        Lookup::Addresses(Records { a, aaaa }) => {
            let (records, len) = if plain.kind == TYPE_A { (a, A_LEN) } else { (aaaa, AAAA_LEN) };
            if records.is_empty() {
                header.write(&mut reply, NO_ERROR, 0, [0, 1])?;
                reply.put(plain.question)?;
                reply.put_soa(key, index)?;
            } else {
                let used = HEADER_LEN + plain.question.len() + header.opt_len();
                let capacity = usize::from(limit).saturating_sub(used) / len;
                let count = records.len() / len;
                let (included, flags) = match count <= capacity {
                    true => (count, 0),
                    false => (capacity, TRUNCATED),
                };
                header.write(&mut reply, NO_ERROR, flags, [included, 0])?;
                reply.put(plain.question)?;
                let first = rotation % count;
                let (before, after) = records.split_at(first * len);
                let (head, tail) =
                    (included.min(count - first), included.saturating_sub(count - first));
                reply.put(after.get(..head * len)?)?;
                reply.put(before.get(..tail * len)?)?;
            }
        }
        Lookup::NoSuchName if client.searches(key) && !index.is_parent_name(client, key) => {
            return None;
        }
        // The name exists, but is not visible to this task. Only the slow path can add the extended
        // DNS error that explains this.
        Lookup::NoSuchName if header.has_opt && index.explain_invisible(client, key).is_some() => {
            return None;
        }
        Lookup::NoSuchName => {
            let code = if index.is_parent_name(client, key) { NO_ERROR } else { NX_DOMAIN };
            header.write(&mut reply, code, 0, [0, 1])?;
            reply.put(plain.question)?;
            reply.put_soa(key, index)?;
        }
        Lookup::Outside => return None,
    }
    if header.has_opt {
        reply.put_opt()?;
    }
    Some(reply.len)
}

struct Header<'a> {
    query: &'a [u8],
    has_opt: bool,
}

impl Header<'_> {
    fn opt_len(&self) -> usize {
        if self.has_opt { OPT_LEN } else { 0 }
    }

    /// Writes the reply's header. `counts` holds the numbers of answer records and authority
    /// records.
    fn write(&self, out: &mut Reply<'_>, code: u8, flags: u8, counts: [usize; 2]) -> Option<()> {
        let [id0, id1, query_flags0, query_flags1, ..] = *self.query else { return None };
        let flags0 = RESPONSE | AUTHORITATIVE | flags | query_flags0 & RECURSION_DESIRED;
        let flags1 = RECURSION_AVAILABLE | query_flags1 & CHECKING_DISABLED | code;
        let [answers, authorities] = counts.map(|n| (n as u16).to_be_bytes());
        out.put(&[id0, id1, flags0, flags1, 0, 1])?;
        out.put(&answers)?;
        out.put(&authorities)?;
        out.put(&[0, u8::from(self.has_opt)])
    }
}

struct Reply<'a> {
    bytes: &'a mut [u8; REPLY_MAX],
    len: usize,
}

impl Reply<'_> {
    /// Appends bytes to the reply. Returns `None` if they do not fit, and the slow path then
    /// answers the query.
    fn put(&mut self, bytes: &[u8]) -> Option<()> {
        let end = self.len + bytes.len();
        self.bytes.get_mut(self.len..end)?.copy_from_slice(bytes);
        self.len = end;
        Some(())
    }

    /// Appends the SOA record of a negative answer (RFC 2308 section 2). The zone is the last label
    /// of the queried name. All names in the record are pointers into the question.
    fn put_soa(&mut self, key: &[u8], index: &Index) -> Option<()> {
        let at = HEADER_LEN + labels(key).last()?.0;
        let zone = (0xc000 | at as u16).to_be_bytes();
        let ttl = index.ttl().to_be_bytes();
        let serial = ((index.revision().get() & u64::from(u32::MAX)) as u32).to_be_bytes();
        self.put(&zone)?;
        self.put(&TYPE_SOA.to_be_bytes())?;
        self.put(&CLASS_IN.to_be_bytes())?;
        self.put(&ttl)?;
        self.put(&[0, 24])?;
        self.put(&zone)?;
        self.put(&zone)?;
        for number in [serial, ttl, ttl, ttl, ttl] {
            self.put(&number)?;
        }
        Some(())
    }

    fn put_opt(&mut self) -> Option<()> {
        self.put(&[0])?;
        self.put(&TYPE_OPT.to_be_bytes())?;
        self.put(&UDP_BYTES_MAX.to_be_bytes())?;
        self.put(&[0; 6])
    }
}

#[cfg(test)]
#[path = "fast_tests.rs"]
mod tests;
