//! Builds test queries for a DNS server and parses its replies, for `meshctl doctor`.

use std::net::IpAddr;

use hickory_proto::{
    op::{Message, MessageType, Query, ResponseCode},
    rr::{Name, RData, RecordType},
};

/// The content of a server's reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The query succeeded and returned these addresses.
    Addresses(Vec<IpAddr>),
    /// The query failed with this response code, spelled as in `dig`.
    Error(String),
}

/// Builds an A query for `name`, or returns `None` if the name is invalid. Without a name, the
/// query asks for the root's name servers. Every resolver can answer that, and it discloses no
/// private name.
#[must_use]
pub fn question(id: u16, name: Option<&str>) -> Option<Vec<u8>> {
    match name {
        Some(name) => encode(id, &format!("{name}."), RecordType::A),
        None => encode(id, ".", RecordType::NS),
    }
}

/// Builds an AAAA query for `name`. Returns `None` if the name is invalid.
#[must_use]
pub fn question6(id: u16, name: &str) -> Option<Vec<u8>> {
    encode(id, &format!("{name}."), RecordType::AAAA)
}

fn encode(id: u16, name: &str, kind: RecordType) -> Option<Vec<u8>> {
    let mut message = Message::query();
    message.metadata.id = id;
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).ok()?, kind));
    message.to_vec().ok()
}

/// Parses a datagram. Returns `None` unless it is the reply to the query with this id.
#[must_use]
pub fn parse_reply(id: u16, datagram: &[u8]) -> Option<Reply> {
    let message = Message::from_vec(datagram).ok()?;
    if message.metadata.id != id || message.metadata.message_type != MessageType::Response {
        return None;
    }
    let addresses = message.answers.iter().filter_map(|record| match &record.data {
        RData::A(address) => Some(IpAddr::V4(address.0)),
        RData::AAAA(address) => Some(IpAddr::V6(address.0)),
        _ => None,
    });
    Some(match message.metadata.response_code {
        ResponseCode::NoError => Reply::Addresses(addresses.collect()),
        ResponseCode::NXDomain => Reply::Error("NXDOMAIN".to_owned()),
        ResponseCode::ServFail => Reply::Error("SERVFAIL".to_owned()),
        ResponseCode::Refused => Reply::Error("REFUSED".to_owned()),
        other => Reply::Error(format!("error {}", u16::from(other))),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_answer_to_the_question_counts() {
        let mut bytes = question(7, Some("shop_web")).unwrap();
        assert_eq!(parse_reply(7, &bytes), None, "a question is not an answer");
        (bytes[2], bytes[3]) = (0x81, 5);
        assert_eq!(parse_reply(8, &bytes), None);
        assert_eq!(parse_reply(7, &bytes), Some(Reply::Error("REFUSED".into())));
        (bytes[3], bytes[7]) = (0, 1);
        bytes.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4, 10, 0, 0, 2]);
        assert_eq!(parse_reply(7, &bytes), Some(Reply::Addresses(vec![[10, 0, 0, 2].into()])));
    }

    #[test]
    fn ipv6_addresses_are_asked_for_and_read() {
        let mut bytes = question6(7, "web").unwrap();
        assert!(bytes.ends_with(&[0, 28, 0, 1]));
        (bytes[2], bytes[7]) = (0x81, 1);
        bytes.extend([0xc0, 12, 0, 28, 0, 1, 0, 0, 0, 5, 0, 16]);
        bytes.extend([0xfd_u8; 16]);
        assert_eq!(parse_reply(7, &bytes), Some(Reply::Addresses(vec![[0xfd_u8; 16].into()])));
    }
}
