//! Forwards queries for external names to the upstream servers, changing only the query's id.
//!
//! Each query has its own socket, so both the source port and the id are random (RFC 5452). The
//! socket is connected, so the kernel drops datagrams from other sources.

use std::{
    fmt, io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
    time::Duration,
};

use futures::stream::{FuturesUnordered, StreamExt as _};
use hickory_proto::{
    op::{Header, MessageType, Query, ResponseCode},
    serialize::binary::{BinDecodable, BinDecoder},
};
use rand::RngExt;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    time::timeout,
};

use crate::{answer::Transport, netns};

/// How long to wait for one upstream server. This is also the timeout of most DNS clients.
pub const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of upstream servers that are tried for one query.
pub const MAX_UPSTREAMS: usize = 3;
/// If no reply arrives within this time, the query also goes to the next upstream server. It is
/// repeated to the current server too, in case a datagram was lost.
pub(crate) const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The same for a server that is known to be dead. It is still asked first, because a LAN's server
/// that has lost the internet looks dead, but is the only one that has the LAN's names.
const DEAD_HEAD_START: Duration = Duration::from_millis(10);

/// Why an upstream server gave no usable answer to a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// No reply arrived in time.
    Silent,
    /// The kernel reported the server as unreachable, or the connection broke.
    Unreachable(io::ErrorKind),
    /// The server replied REFUSED.
    Refused,
    /// The server replied SERVFAIL.
    Failed,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Silent => f.write_str("does not answer"),
            Self::Unreachable(why) => write!(f, "cannot be reached ({why})"),
            Self::Refused => f.write_str("answers REFUSED"),
            Self::Failed => f.write_str("answers SERVFAIL"),
        }
    }
}

/// The error when no upstream server gave a usable answer to a query.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Unanswered {
    /// Each server that was tried, and how it failed.
    pub failed: Vec<(SocketAddr, Failure)>,
    /// The first REFUSED or SERVFAIL reply, if there was one.
    pub refusal: Option<Vec<u8>>,
}

/// Tries the servers in order, and returns the first answer and the server that sent it. `from` is
/// the network namespace to send from, or `None` for the node's. `on_failure` is called for each
/// server that fails or is slow to answer.
///
/// # Errors
/// How each server failed, if none answered.
pub async fn forward(
    query: &[u8],
    upstreams: &[SocketAddr],
    transport: Transport,
    from: Option<&Path>,
    on_failure: impl Fn(SocketAddr),
) -> Result<(SocketAddr, Vec<u8>), Unanswered> {
    forward_past(query, upstreams, &[], transport, from, on_failure).await
}

/// Like [`forward`], but the servers in `dead` hardly delay the next ones.
pub(crate) async fn forward_past(
    query: &[u8],
    upstreams: &[SocketAddr],
    dead: &[SocketAddr],
    transport: Transport,
    from: Option<&Path>,
    on_failure: impl Fn(SocketAddr),
) -> Result<(SocketAddr, Vec<u8>), Unanswered> {
    let ask = |upstream: SocketAddr| async move {
        (upstream, ask(query, upstream, transport, from, UPSTREAM_TIMEOUT).await)
    };
    let (mut in_flight, mut unanswered) = (FuturesUnordered::new(), Unanswered::default());
    let mut attempt = 0;
    loop {
        let next = upstreams.get(attempt).copied().filter(|_| attempt < MAX_UPSTREAMS);
        attempt += 1;
        in_flight.extend(next.map(ask));

        let is_dead = next.is_some_and(|server| dead.contains(&server));
        let head_start = if is_dead { DEAD_HEAD_START } else { RETRY_AFTER };
        match timeout(head_start, in_flight.next()).await {
            Ok(Some((upstream, Ok(reply)))) => return Ok((upstream, reply)),
            Ok(Some((upstream, Err((failure, reply))))) => {
                on_failure(upstream);
                unanswered.failed.push((upstream, failure));
                // Keep the first error reply. The client gets it only if no other server answers.
                unanswered.refusal = unanswered.refusal.or(reply);
            }
            Ok(None) => return Err(unanswered),
            Err(_) => next.into_iter().for_each(&on_failure),
        }
    }
}

/// Queries one server. An error includes the server's reply, if the server sent one.
pub(crate) async fn ask(
    query: &[u8],
    upstream: SocketAddr,
    transport: Transport,
    from: Option<&Path>,
    time_limit: Duration,
) -> Result<Vec<u8>, (Failure, Option<Vec<u8>>)> {
    let exchange = async {
        match transport {
            Transport::Udp => ask_udp(query, upstream, from).await,
            Transport::Tcp => ask_tcp(query, upstream, from).await,
        }
    };
    match timeout(time_limit, exchange).await {
        Ok(Ok((reply, ResponseCode::ServFail))) => Err((Failure::Failed, Some(reply))),
        Ok(Ok((reply, ResponseCode::Refused))) => Err((Failure::Refused, Some(reply))),
        Ok(Ok((reply, _))) => Ok(reply),
        Ok(Err(error)) if error.kind() != io::ErrorKind::TimedOut => {
            tracing::debug!(address = %upstream, %error, "upstream resolver failed");
            Err((Failure::Unreachable(error.kind()), None))
        }
        Ok(Err(_)) | Err(_) => Err((Failure::Silent, None)),
    }
}

type Answer = (Vec<u8>, ResponseCode);

async fn ask_udp(query: &[u8], upstream: SocketAddr, from: Option<&Path>) -> io::Result<Answer> {
    let socket = match from {
        Some(netns) => UdpSocket::from_std(netns::connect_udp(netns.to_owned(), upstream).await?)?,
        None => {
            let local: SocketAddr = match upstream {
                SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
                SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
            };
            let socket = UdpSocket::bind(local).await?;
            socket.connect(upstream).await?;
            socket
        }
    };
    let pending = PendingQuery::new(query)?;
    socket.send(&pending.query).await?;
    if let Ok(answer) = timeout(RETRY_AFTER, pending.receive(&socket)).await {
        return answer;
    }
    socket.send(&pending.query).await?;
    pending.receive(&socket).await
}

async fn ask_tcp(query: &[u8], upstream: SocketAddr, from: Option<&Path>) -> io::Result<Answer> {
    let mut stream = match from {
        Some(netns) => netns::connect_tcp(netns.to_owned(), upstream).await?,
        None => TcpStream::connect(upstream).await?,
    };
    let pending = PendingQuery::new(query)?;
    write_message(&mut stream, &pending.query).await?;
    loop {
        let reply = read_message(&mut stream).await?.ok_or(io::ErrorKind::UnexpectedEof)?;
        if let Some(answer) = pending.accept(&reply) {
            return Ok(answer);
        }
    }
}

/// Reads one message of DNS over TCP (RFC 1035 section 4.2.2); `None` at the end of the stream.
pub(crate) async fn read_message(
    stream: &mut (impl AsyncReadExt + Unpin),
) -> io::Result<Option<Vec<u8>>> {
    let length = match stream.read_u16().await {
        Ok(length) => length,
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(error),
    };
    let mut message = vec![0; usize::from(length)];
    stream.read_exact(&mut message).await?;
    Ok(Some(message))
}

/// Writes one message of DNS over TCP, with its length in the same write.
pub(crate) async fn write_message(
    stream: &mut (impl AsyncWriteExt + Unpin),
    message: &[u8],
) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(|_| {
        io::Error::new(io::ErrorKind::InvalidData, "the message exceeds 65,535 bytes")
    })?;
    let mut framed = Vec::with_capacity(2 + message.len());
    framed.extend_from_slice(&length.to_be_bytes());
    framed.extend_from_slice(message);
    stream.write_all(&framed).await
}

/// A forwarded query, with the id and question that its reply must have.
struct PendingQuery {
    query: Vec<u8>,
    client_id: [u8; 2],
    id: u16,
    question: Query,
}

impl PendingQuery {
    fn new(query: &[u8]) -> io::Result<Self> {
        let question = question_of(query).map(|(_, question)| question);
        let (Some(question), Some(client_id)) = (question, query.first_chunk::<2>()) else {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "not a query"));
        };
        let id: u16 = rand::rng().random();
        let mut query = query.to_vec();
        query[..2].copy_from_slice(&id.to_be_bytes());
        Ok(Self { query, client_id: *client_id, id, question })
    }

    async fn receive(&self, socket: &UdpSocket) -> io::Result<Answer> {
        let mut buffer = vec![0; 4096];
        loop {
            let length = socket.recv(&mut buffer).await?;
            // A reply that does not match the query is forged, so keep waiting.
            if let Some(answer) = self.accept(&buffer[..length]) {
                return Ok(answer);
            }
        }
    }

    /// If the reply matches this query, returns it with the client's id restored.
    fn accept(&self, reply: &[u8]) -> Option<Answer> {
        let (header, question) = question_of(reply)?;
        let is_match = header.metadata.id == self.id
            && header.metadata.message_type == MessageType::Response
            && question == self.question;
        is_match.then(|| {
            let mut reply = reply.to_vec();
            reply[..2].copy_from_slice(&self.client_id);
            (reply, header.metadata.response_code)
        })
    }
}

/// Parses only the header and the question of a DNS message. The rest of a reply is passed on
/// unparsed, for the DNS client to validate.
fn question_of(message: &[u8]) -> Option<(Header, Query)> {
    let mut decoder = BinDecoder::new(message);
    let header = Header::read(&mut decoder).ok()?;
    if header.counts.queries != 1 {
        return None;
    }
    let question = Query::read(&mut decoder).ok()?;
    Some((header, question))
}

/// Asserts that an accepted reply carries the client's id.
#[cfg(feature = "fuzz")]
pub(crate) fn fuzz_accept(query: &[u8], reply: &[u8]) {
    let Ok(pending) = PendingQuery::new(query) else { return };
    let mut reply = reply.to_vec();
    if let Some(id) = reply.get_mut(..2) {
        id.copy_from_slice(&pending.id.to_be_bytes());
    }
    if let Some((answer, _)) = pending.accept(&reply) {
        assert_eq!(answer[..2], query[..2], "the answer has the query's id");
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::{
        op::Message,
        rr::{Name, RecordType},
    };
    use proptest::prelude::*;

    use super::*;

    fn query(name: &str) -> Vec<u8> {
        let mut message = Message::query();
        message.metadata.id = 0x1234;
        message.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
        message.to_vec().unwrap()
    }

    #[test]
    fn a_reply_must_match_its_query() {
        let pending = PendingQuery::new(&query("example.test.")).unwrap();
        let mut good = pending.query.clone();
        good[2] |= 0x80;
        let (reply, code) = pending.accept(&good).unwrap();
        assert_eq!((&reply[..2], code), (&[0x12, 0x34][..], ResponseCode::NoError));

        assert!(pending.accept(&pending.query).is_none(), "an echo is not an answer");
        let mut other_id = good.clone();
        other_id[0] ^= 1;
        assert!(pending.accept(&other_id).is_none());
        let mut other_name = good.clone();
        other_name[14] ^= 1;
        assert!(pending.accept(&other_name).is_none());
        assert!(pending.accept(&good[..11]).is_none());
    }

    /// Starts a DNS server that ignores all queries except number `answers`, counted from 1. It
    /// replies to that query after the delay `after`.
    async fn resolver(answers: usize, after: Duration) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            for number in 1..=usize::MAX {
                let (length, from) = socket.recv_from(&mut buffer).await.unwrap();
                if number == answers {
                    tokio::time::sleep(after).await;
                    buffer[2] |= 0x80;
                    socket.send_to(&buffer[..length], from).await.unwrap();
                }
            }
        });
        address
    }

    #[tokio::test]
    async fn neither_a_lost_datagram_nor_a_slow_server_is_a_failure() {
        let no_delay = Duration::ZERO;
        let (silent, good) = (resolver(0, no_delay).await, resolver(1, no_delay).await);
        let lossy = resolver(2, no_delay).await;
        let late = resolver(1, Duration::from_millis(3100)).await;
        let query = query("example.test.");
        let ask = |upstreams| forward(&query, upstreams, Transport::Udp, None, |_| ());
        let upstreams = [[silent, good], [lossy, silent], [late, silent]];
        let [one, two, three] = &upstreams;
        let results = tokio::join!(ask(one), ask(two), ask(three));
        assert!(results.0.is_ok() && results.1.is_ok() && results.2.is_ok(), "{results:?}");
    }

    proptest! {
        #[test]
        fn garbage_is_not_accepted(garbage in prop::collection::vec(any::<u8>(), 0..600)) {
            let pending = PendingQuery::new(&query("example.test.")).unwrap();
            prop_assert!(pending.accept(&garbage).is_none());
        }
    }
}
