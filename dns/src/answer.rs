//! Decides how to handle one DNS query: reply to it, forward it upstream, try the task's search
//! domains, or drop it.

#[cfg(test)]
mod family_tests;
pub(crate) mod search;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hickory_proto::{
    op::{Edns, Message, MessageType, Metadata, OpCode, Query, ResponseCode},
    rr::{
        DNSClass, Name, RData, Record, RecordType,
        rdata::{A, AAAA, PTR, SOA, SRV, opt::EdnsOption},
    },
};
use mesh_net_types::TaskId;

use crate::{
    forward::Unanswered,
    index::{Client, Index, Lookup, Reverse, Target},
    names::MAX_ADDRESSES,
    reverse::{ReverseName, is_reverse},
    wire::{HEADER_LEN, Key},
};

/// The largest UDP message without EDNS (RFC 1035 section 4.2.1).
pub(crate) const UDP_BYTES: u16 = 512;
/// The largest UDP reply with EDNS, whatever size the client advertises. The limit prevents
/// amplification. A client fetches a larger answer over TCP.
pub(crate) const UDP_BYTES_MAX: u16 = 1232;

/// The suffix of names that refer to the local host (RFC 6761 section 6.3).
pub(crate) const LOCALHOST: &[u8] = b"\x09localhost";
/// The maximum number of SRV records in one answer. No client needs more, and this many fit in a
/// TCP message.
const MAX_TARGETS: usize = 256;

/// The EDNS option code for extended errors, and two error codes (RFC 8914 sections 2 and 4).
const EXTENDED_ERROR: u16 = 15;
const OTHER_ERROR: u16 = 0;
const NETWORK_ERROR: u16 = 23;
/// The longest text of an extended error, in bytes. With this limit, a negative answer to the
/// longest question still fits in [`UDP_BYTES`].
const EXPLANATION_MAX: usize = 160;

/// The protocol over which a query arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// An answer that is too long is truncated, and its TC flag is set.
    Udp,
    /// An answer may have 65,535 bytes.
    Tcp,
}

/// What to do with a query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// Send this reply to the client.
    Reply(Vec<u8>),
    /// Forward the query to the upstream servers.
    Forward,
    /// Try the name with each of the task's DNS search domains appended.
    Search,
    /// Send no reply: the message is not a query, or the reply cannot be encoded.
    Drop,
}

/// Decides how to handle a task's query. The addresses in a reply are rotated by `rotation` places,
/// to spread clients over them. Any number is valid.
#[must_use]
pub fn answer(
    index: &Index,
    task: TaskId,
    query: &[u8],
    transport: Transport,
    rotation: usize,
) -> Decision {
    let Some(header) = Header::read(query) else { return Decision::Drop };
    if header.is_response {
        return Decision::Drop;
    }
    if header.op_code != OpCode::Query {
        return Decision::Reply(header.error(ResponseCode::NotImp));
    }
    if header.questions != 1 {
        return Decision::Reply(header.error(ResponseCode::FormErr));
    }
    let Ok(message) = Message::from_vec(query) else {
        return Decision::Reply(header.error(ResponseCode::FormErr));
    };
    let [question] = message.queries.as_slice() else {
        return Decision::Reply(header.error(ResponseCode::FormErr));
    };
    let reply = Reply { message: &message, question, transport, index };
    if message.edns.as_ref().is_some_and(|edns| edns.version() > 0) {
        return reply.empty(ResponseCode::BADVERS);
    }
    if !matches!(question.query_class, DNSClass::IN | DNSClass::ANY) {
        return reply.empty(ResponseCode::Refused);
    }
    let client = index.client(task);
    match resolve(index, client, question) {
        Found::Records(records) => reply.records(records, rotation),
        Found::Targets(targets) => reply.targets(targets, rotation),
        Found::Outside if client.forward => Decision::Forward,
        Found::Outside if question.name.is_root() => reply.negative(ResponseCode::NoError),
        Found::NoSuchName if search::applies(client, question) => Decision::Search,
        // An external name also gets NXDOMAIN if the task may not resolve such names. With any
        // other response code, some DNS libraries would retry for seconds.
        Found::NoSuchName | Found::Outside => reply.no_such_name(client),
    }
}

/// Builds the reply for when no upstream server could answer a query. It is a server's own error
/// reply if there was one, and SERVFAIL otherwise. A client that uses EDNS also learns which
/// servers failed, and how.
#[must_use]
pub fn failure(query: &[u8], unanswered: &Unanswered) -> Option<Vec<u8>> {
    let Unanswered { failed, refusal } = unanswered;
    let header = Header::read(query)?;
    let plain = || refusal.clone().unwrap_or_else(|| header.error(ResponseCode::ServFail));
    let message = match Message::from_vec(query) {
        Ok(message) if message.queries.len() == 1 => message,
        _ => return Some(plain()),
    };
    let mut reply = match refusal.as_deref().map(Message::from_vec) {
        Some(Ok(reply)) if message.edns.is_some() => reply,
        Some(_) => return Some(plain()),
        None => {
            let mut reply = Message::response(header.id, OpCode::Query);
            reply.metadata = Metadata::response_from_request(&message.metadata);
            reply.metadata.recursion_available = true;
            reply.metadata.response_code = ResponseCode::ServFail;
            reply.queries = message.queries;
            reply
        }
    };
    if message.edns.is_some() {
        let reasons =
            failed.iter().map(|(server, failure)| format!("DNS server {} {failure}", server.ip()));
        let text = match reasons.collect::<Vec<_>>().join("; ") {
            text if text.is_empty() => "this node has no DNS server in /etc/resolv.conf".to_owned(),
            text => text,
        };
        let is_network = refusal.is_none() && !failed.is_empty();
        explain(&mut reply, if is_network { NETWORK_ERROR } else { OTHER_ERROR }, &text);
    }
    let fits = |bytes: &Vec<u8>| bytes.len() <= usize::from(UDP_BYTES);
    Some(reply.to_vec().ok().filter(fits).unwrap_or_else(plain))
}

/// Turns an upstream server's NXDOMAIN for a name that exists here into an empty answer. A cache in
/// the task would take it for all types, and so lose an alias's addresses (RFC 2308 section 5).
pub(crate) fn keep_existing(index: &Index, task: TaskId, reply: &mut [u8]) {
    const CODE: u8 = 0x0f;
    const AUTHENTIC: u8 = 0x20;

    let Some(key) = reply.get(HEADER_LEN..).and_then(Key::read) else { return };
    if let Some(flags) = reply.get_mut(3)
        && (*flags & CODE) == ResponseCode::NXDomain.low()
        && matches!(index.lookup(index.client(task), key.as_bytes()), Lookup::Addresses(_))
    {
        *flags &= !(CODE | AUTHENTIC);
    }
}

/// Adds an extended error (RFC 8914 section 2).
fn explain(reply: &mut Message, code: u16, text: &str) {
    let text = &text[..text.floor_char_boundary(EXPLANATION_MAX)];
    let data = [&code.to_be_bytes()[..], text.as_bytes()].concat();
    let edns = reply.edns.get_or_insert_with(|| {
        let mut edns = Edns::new();
        edns.set_max_payload(UDP_BYTES_MAX);
        edns
    });
    edns.options_mut().insert(EdnsOption::Unknown(EXTENDED_ERROR, data));
}

/// The header fields, which are readable even if the rest of the message is malformed.
struct Header {
    id: u16,
    is_response: bool,
    op_code: OpCode,
    recursion_desired: bool,
    questions: u16,
}

impl Header {
    fn read(bytes: &[u8]) -> Option<Self> {
        let header = bytes.first_chunk::<HEADER_LEN>()?;
        let [id0, id1, flags, _, count0, count1, ..] = *header;
        Some(Self {
            id: u16::from_be_bytes([id0, id1]),
            is_response: flags & 0x80 != 0,
            op_code: OpCode::from_u8(flags >> 3 & 0xf),
            recursion_desired: flags & 1 != 0,
            questions: u16::from_be_bytes([count0, count1]),
        })
    }

    /// Builds a header-only error reply, which works even if the question cannot be parsed.
    fn error(&self, code: ResponseCode) -> Vec<u8> {
        let [id0, id1] = self.id.to_be_bytes();
        let flags = 0x80 | u8::from(self.op_code) << 3 | u8::from(self.recursion_desired);
        vec![id0, id1, flags, 0x80 | code.low(), 0, 0, 0, 0, 0, 0, 0, 0]
    }
}

enum Found {
    Records(Vec<RData>),
    Targets(Vec<Target>),
    NoSuchName,
    Outside,
}

fn resolve(index: &Index, client: &Client, question: &Query) -> Found {
    let Some(key) = Key::from_labels(question.name.iter()) else { return Found::Outside };
    let key = key.as_bytes();
    if is_reverse(key) {
        return resolve_reverse(index, client, key, question.query_type);
    }
    if key.ends_with(LOCALHOST) {
        let both = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        return Found::Records(addresses(both.into_iter(), question.query_type));
    }
    if matches!(question.query_type, RecordType::SRV | RecordType::ANY)
        && let Some(targets) = index.targets(client, key)
    {
        return Found::Targets(targets);
    }
    match index.lookup(client, key) {
        Lookup::Addresses(_) if is_for_domain_owner(index, client, key, question.query_type) => {
            Found::Outside
        }
        Lookup::Addresses(records) => {
            Found::Records(addresses(records.addresses(), question.query_type))
        }
        // Treat an NS, SOA, DS or DNSKEY query for a single label as external. A task that runs its
        // own recursive resolver sends such queries for top-level domains. No client sends them for
        // a service name.
        Lookup::NoSuchName if index.is_top_level(key) && is_zone_query(question.query_type) => {
            Found::Outside
        }
        Lookup::NoSuchName if index.is_parent_name(client, key) => Found::Records(Vec::new()),
        Lookup::NoSuchName => Found::NoSuchName,
        Lookup::Outside => Found::Outside,
    }
}

/// Whether a query is for the real owner of an outside name that an alias has borrowed, as those of
/// an ACME client are. Types such as MX and HTTPS are not: they would lead a client past the alias.
fn is_for_domain_owner(index: &Index, client: &Client, key: &[u8], kind: RecordType) -> bool {
    let is_owners_type = match kind {
        RecordType::A | RecordType::AAAA | RecordType::ANY => false,
        RecordType::TXT | RecordType::CAA => true,
        // A wildcard alias also matches names such as `_acme-challenge.shop.test`.
        _ => is_zone_query(kind) || key.get(1) == Some(&b'_'),
    };

    is_owners_type
        && client.forward
        && (!index.has_cluster_form(client, key) || index.is_in_forward_domain(client, key))
}

fn is_zone_query(kind: RecordType) -> bool {
    matches!(kind, RecordType::NS | RecordType::SOA | RecordType::DS | RecordType::DNSKEY)
}

/// Converts the addresses that match the query type to record data.
fn addresses(all: impl Iterator<Item = IpAddr>, kind: RecordType) -> Vec<RData> {
    let to_record = |address| match (address, kind) {
        (IpAddr::V4(v4), RecordType::A | RecordType::ANY) => Some(RData::A(A(v4))),
        (IpAddr::V6(v6), RecordType::AAAA | RecordType::ANY) => Some(RData::AAAA(AAAA(v6))),
        _ => None,
    };
    all.filter_map(to_record).collect()
}

fn resolve_reverse(index: &Index, client: &Client, key: &[u8], kind: RecordType) -> Found {
    let Some(range) = ReverseName::read(key) else { return Found::Outside };
    if range.is_single_address()
        && let Reverse::Name(name) = index.reverse(client, range.address)
    {
        let name = Name::from_ascii(format!("{name}."));
        let records = name.ok().filter(|_| matches!(kind, RecordType::PTR | RecordType::ANY));
        return Found::Records(records.map(|name| RData::PTR(PTR(name))).into_iter().collect());
    }

    let is_own = range.is_local() || index.own_ranges().any(|own| range.is_within(&own));
    if client.forward && !is_own {
        return Found::Outside;
    }

    // A partial reverse name that covers cluster addresses, such as `0.0.10.in-addr.arpa`, exists
    // but has no records.
    let is_partial = !range.is_single_address() && !range.is_subdomain;
    if is_partial && index.own_ranges().any(|own| range.overlaps(&own)) {
        return Found::Records(Vec::new());
    }
    Found::NoSuchName
}

struct Reply<'a> {
    message: &'a Message,
    question: &'a Query,
    transport: Transport,
    index: &'a Index,
}

impl Reply<'_> {
    fn start(&self, code: ResponseCode) -> Message {
        let mut reply = Message::response(self.message.metadata.id, OpCode::Query);
        reply.metadata = Metadata::response_from_request(&self.message.metadata);
        reply.metadata.message_type = MessageType::Response;
        reply.metadata.recursion_available = true;
        reply.metadata.response_code = code;
        reply.queries.push(self.question.clone());
        if self.message.edns.is_some() {
            let mut edns = Edns::new();
            edns.set_max_payload(UDP_BYTES_MAX);
            reply.edns = Some(edns);
        }
        reply
    }

    fn records(&self, mut records: Vec<RData>, rotation: usize) -> Decision {
        if records.is_empty() {
            return self.negative(ResponseCode::NoError);
        }
        let shift = rotation % records.len();
        records.rotate_left(shift);
        records.truncate(MAX_ADDRESSES);
        let mut reply = self.start(ResponseCode::NoError);
        reply.metadata.authoritative = true;
        let name = &self.question.name;
        reply.answers = records
            .into_iter()
            .map(|data| Record::from_rdata(name.clone(), self.index.ttl(), data))
            .collect();
        self.finish(reply)
    }

    /// Replies with SRV records and the addresses of their targets.
    fn targets(&self, mut targets: Vec<Target>, rotation: usize) -> Decision {
        if targets.is_empty() {
            return self.negative(ResponseCode::NoError);
        }
        let shift = rotation % targets.len();
        targets.rotate_left(shift);
        targets.truncate(MAX_TARGETS);
        let mut reply = self.start(ResponseCode::NoError);
        reply.metadata.authoritative = true;
        let ttl = self.index.ttl();
        for Target { name, port, addresses: all } in targets {
            let Ok(name) = Name::from_ascii(format!("{name}.")) else { continue };
            // All targets have the same priority and weight.
            let data = RData::SRV(SRV::new(0, 0, port, name.clone()));
            reply.answers.push(Record::from_rdata(self.question.name.clone(), ttl, data));
            for data in addresses(all.into_iter(), RecordType::ANY) {
                reply.additionals.push(Record::from_rdata(name.clone(), ttl, data));
            }
        }
        self.finish(reply)
    }

    /// Builds a negative reply. Its SOA record tells the client how long to cache the reply (RFC
    /// 2308 section 2).
    fn negative(&self, code: ResponseCode) -> Decision {
        self.explained(code, None)
    }

    /// Replies NXDOMAIN. If the name exists on a network that the task is not on, an EDNS client
    /// also gets an extended error that says so.
    fn no_such_name(&self, client: &Client) -> Decision {
        let key = Key::from_labels(self.question.name.iter());
        let key = key.filter(|_| self.message.edns.is_some());
        let why = key.and_then(|key| self.index.explain_invisible(client, key.as_bytes()));
        self.explained(ResponseCode::NXDomain, why)
    }

    fn explained(&self, code: ResponseCode, why: Option<String>) -> Decision {
        let mut reply = self.start(code);
        if let Some(why) = why {
            explain(&mut reply, OTHER_ERROR, &why);
        }
        reply.metadata.authoritative = true;
        let zone = self.question.name.trim_to(1);
        let seconds = self.index.ttl();
        let ttl = seconds.cast_signed();
        let serial = (self.index.revision().get() & u64::from(u32::MAX)) as u32;
        let soa = SOA::new(zone.clone(), zone.clone(), serial, ttl, ttl, ttl, seconds);
        reply.authorities.push(Record::from_rdata(zone, seconds, RData::SOA(soa)));
        self.finish(reply)
    }

    fn empty(&self, code: ResponseCode) -> Decision {
        self.finish(self.start(code))
    }

    /// Encodes the reply within the size that the client accepts. Answers that do not fit are
    /// omitted and the TC flag is set, so the client retries over TCP or uses the partial answer.
    fn finish(&self, mut reply: Message) -> Decision {
        let limit = match self.transport {
            Transport::Tcp => u16::MAX,
            Transport::Udp => self
                .message
                .edns
                .as_ref()
                .map_or(UDP_BYTES, |edns| edns.max_payload().clamp(UDP_BYTES, UDP_BYTES_MAX)),
        };
        let Ok(encoded) = reply.to_vec() else { return Decision::Drop };
        if encoded.len() <= usize::from(limit) {
            return Decision::Reply(encoded);
        }
        if !reply.additionals.is_empty() {
            // Additional records are optional, so omitting them does not count as truncation (RFC
            // 2181 section 9).
            reply.additionals.clear();
            return self.finish(reply);
        }
        reply.metadata.truncation = true;
        let all = std::mem::take(&mut reply.answers);
        // Binary search for the largest number of answers that fit.
        let (mut fit, mut too_many) = (0, all.len());
        let mut best = reply.to_vec();
        while too_many - fit > 1 {
            let middle = fit + (too_many - fit) / 2;
            reply.answers = all[..middle].to_vec();
            match reply.to_vec() {
                Ok(bytes) if bytes.len() <= usize::from(limit) => {
                    (fit, best) = (middle, Ok(bytes));
                }
                _ => too_many = middle,
            }
        }
        best.map_or(Decision::Drop, Decision::Reply)
    }
}

#[cfg(test)]
#[path = "answer_tests.rs"]
pub(crate) mod tests;
