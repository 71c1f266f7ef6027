//! Applies a task's DNS search domains to a single-label name that does not exist in the cluster.
//!
//! Tasks have `ndots:0`, so that cluster names take precedence. With that option musl never uses
//! the search domains, so the resolver does the search for it. For example, it answers `db01` with
//! a CNAME to `db01.corp.example`.
//!
//! glibc accepts that answer too. If the search finds nothing, glibc repeats it by itself, and the
//! cache answers those queries.

use hickory_proto::{
    op::{Message, Query, ResponseCode},
    rr::{Name, RData, Record, RecordType, rdata::CNAME},
};
use mesh_net_types::TaskId;

use super::{Decision, Reply, Transport};
use crate::{
    index::{Client, Index},
    wire::{Key, labels},
};

/// Whether to try the task's search domains for a name that the cluster does not have.
pub(super) fn applies(client: &Client, question: &Query) -> bool {
    matches!(question.query_type, RecordType::A | RecordType::AAAA)
        && Key::from_labels(question.name.iter()).is_some_and(|key| client.searches(key.as_bytes()))
}

/// Returns one copy of the query for each search domain, in order, with that domain appended.
pub(crate) fn queries(index: &Index, task: TaskId, query: &[u8]) -> Vec<Vec<u8>> {
    let Ok(message) = Message::from_vec(query) else { return Vec::new() };
    let in_domain = |domain: &[u8]| {
        let mut message = message.clone();
        let question = message.queries.first_mut()?;
        let all = question.name.iter().chain(labels(domain).map(|(_, label)| label));
        let name = Name::from_labels(all).ok()?;
        question.name = name;
        message.to_vec().ok()
    };
    index.client(task).search.iter().filter_map(|domain| in_domain(domain)).collect()
}

/// The result so far of trying a name with each DNS search domain.
#[derive(Debug, Default)]
pub(crate) enum Found {
    #[default]
    Nothing,
    /// The name exists in a search domain, but has no address of the requested family. The search
    /// continues, but must no longer end in NXDOMAIN. musl discards both its A and AAAA answers if
    /// either is NXDOMAIN.
    Name,
    /// A reply that has addresses or is truncated. No further search domain is tried.
    Addresses(Box<Message>),
}

impl Found {
    /// Updates the result with the reply to one of the [`queries`].
    pub(crate) fn add(&mut self, reply: &[u8]) {
        let Ok(reply) = Message::from_vec(reply) else { return };
        if reply.metadata.response_code != ResponseCode::NoError {
            return;
        }
        let is_address = |record: &Record| matches!(record.data, RData::A(_) | RData::AAAA(_));
        // A truncated reply also ends the search, even without addresses: the client will ask again
        // over TCP.
        *self = match reply.metadata.truncation || reply.answers.iter().any(is_address) {
            true => Self::Addresses(Box::new(reply)),
            false => Self::Name,
        };
    }
}

/// Builds the reply to the task's original query from the result of the search.
pub(crate) fn conclude(
    index: &Index,
    task: TaskId,
    query: &[u8],
    transport: Transport,
    found: &Found,
) -> Decision {
    let Ok(message) = Message::from_vec(query) else { return Decision::Drop };
    let Some(question) = message.queries.first() else { return Decision::Drop };
    let reply = Reply { message: &message, question, transport, index };
    let found = match found {
        Found::Nothing => return reply.no_such_name(index.client(task)),
        Found::Name => return reply.negative(ResponseCode::NoError),
        Found::Addresses(found) => found,
    };
    let Some(full) = found.queries.first() else { return reply.no_such_name(index.client(task)) };
    let mut answer = reply.start(ResponseCode::NoError);
    answer.metadata.truncation = found.metadata.truncation;
    // The CNAME has the short TTL of cluster names. So if a service with this name is created
    // later, clients soon resolve the name to that service.
    let alias = RData::CNAME(CNAME(full.name.clone()));
    answer.answers.push(Record::from_rdata(question.name.clone(), index.ttl(), alias));
    answer.answers.extend(found.answers.iter().cloned());
    answer.authorities.clone_from(&found.authorities);
    reply.finish(answer)
}

#[cfg(test)]
mod tests {
    use hickory_proto::rr::rdata::A;

    use super::*;
    use crate::{
        answer::{
            answer,
            tests::{client, isolated_client, query, reply, snapshot},
        },
        cache::CacheKey,
        fast::{self, REPLY_MAX},
    };

    fn index() -> Index {
        let mut snapshot = snapshot();
        for view in &mut snapshot.tasks {
            view.search = ["a.test", "bad..test", "b.test."].map(str::to_owned).into();
        }
        Index::new(&snapshot)
    }

    fn bytes(name: &str, kind: RecordType) -> Vec<u8> {
        query(name, kind).to_vec().unwrap()
    }

    #[test]
    fn only_addresses_of_missing_single_labels_are_searched() {
        let index = index();
        for (task, name, kind, searched) in [
            (client(), "db01.", RecordType::A, true),
            (client(), "db01.", RecordType::AAAA, true),
            (client(), "db01.", RecordType::TXT, false),
            (client(), "web.", RecordType::A, false),
            (client(), "web.", RecordType::AAAA, false),
            (client(), "idle.", RecordType::A, false),
            (client(), "front.", RecordType::A, false),
            (client(), "db01.front.", RecordType::A, false),
            (client(), "tasks.db01.", RecordType::A, false),
            (isolated_client(), "db01.", RecordType::A, false),
        ] {
            let query = bytes(name, kind);
            let decision = answer(&index, task, &query, Transport::Udp, 0);
            assert_eq!(decision == Decision::Search, searched, "{name} {kind}: {decision:?}");
            let fast = fast::answer(&index, index.client(task), &query, 0, &mut [0; REPLY_MAX]);
            assert_eq!(fast.is_none(), searched || kind == RecordType::TXT, "{name} {kind}");
        }
    }

    #[test]
    fn a_client_that_searches_by_itself_hits_the_cache() {
        let by_resolver = queries(&index(), client(), &bytes("db01.", RecordType::A));
        let by_client = ["db01.a.test.", "db01.b.test."].map(|name| bytes(name, RecordType::A));
        let keys = |queries: &[Vec<u8>]| {
            Vec::from_iter(queries.iter().map(|query| CacheKey::new(None, false, query).unwrap()))
        };
        assert_eq!(keys(&by_resolver), keys(&by_client));
    }

    #[test]
    fn the_short_name_is_an_alias_of_the_name_that_exists() {
        let (index, request) = (index(), bytes("db01.", RecordType::A));
        let concluded = |upstream: &Message| {
            let mut found = Found::default();
            found.add(&upstream.to_vec().unwrap());
            let concluded = reply(conclude(&index, client(), &request, Transport::Udp, &found));
            assert_eq!(concluded.queries[0].name.to_string(), "db01.");
            let data = concluded.answers.iter().map(|record| record.data.to_string());
            (concluded.metadata.response_code, Vec::from_iter(data).join(" "))
        };
        let mut upstream = query("db01.b.test.", RecordType::A);
        // If the upstream reply has no address, the task must not get a CNAME either. A lone CNAME
        // would stop glibc from trying later search domains, which may have the host.
        assert_eq!(concluded(&upstream), (ResponseCode::NoError, String::new()));
        let (name, address) = (upstream.queries[0].name.clone(), A::new(192, 0, 2, 5));
        upstream.answers.push(Record::from_rdata(name, 60, RData::A(address)));
        assert_eq!(concluded(&upstream), (ResponseCode::NoError, "db01.b.test. 192.0.2.5".into()));
        for code in [ResponseCode::NXDomain, ResponseCode::ServFail] {
            upstream.metadata.response_code = code;
            assert_eq!(concluded(&upstream), (ResponseCode::NXDomain, String::new()));
        }
    }

    #[test]
    fn a_name_without_an_address_does_not_end_the_search() {
        let (mut found, mut upstream) = (Found::default(), query("db01.a.test.", RecordType::A));
        found.add(&upstream.to_vec().unwrap());
        upstream.metadata.response_code = ResponseCode::NXDomain;
        found.add(&upstream.to_vec().unwrap());
        assert!(matches!(found, Found::Name), "{found:?}");
    }
}
