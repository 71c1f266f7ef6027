//! A blocking HTTP/1.1 client for a daemon's unix socket: one request per connection, with whole
//! bodies in memory. It serves programs that have no async runtime, such as the CNI plugin. Callers
//! that stream, or that have a runtime, use hyper.

#![forbid(unsafe_code)]

use std::{
    io::{self, Read as _, Write as _},
    os::unix::net::UnixStream,
    path::Path,
    time::Duration,
};

use httparse::Status;

#[cfg(test)]
mod tests;

/// The most headers that a response may have.
const HEADERS_MAX: usize = 100;

/// A daemon's socket, and the limits for each request to it.
#[derive(Debug, Clone, Copy)]
pub struct Client<'a> {
    /// The path of the unix socket.
    pub socket: &'a Path,
    /// How long each read or write may block.
    pub timeout: Duration,
    /// The longest response that is accepted, in bytes, including its headers.
    pub response_max: u64,
}

/// An HTTP response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The body, without chunk framing.
    pub body: Vec<u8>,
}

/// Why a request got no response.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The socket is missing or refuses the connection. Nothing was sent.
    #[error(transparent)]
    Connect(io::Error),
    /// The connection broke.
    #[error(transparent)]
    Io(io::Error),
    /// A read or write blocked for longer than the client's timeout.
    #[error("no response within {0:?}")]
    Timeout(Duration),
    /// The connection closed before the response was complete.
    #[error("the daemon hung up")]
    Truncated,
    /// The response exceeds the client's limit.
    #[error("the response is longer than {0} bytes")]
    TooLong(u64),
    /// The response violates the protocol.
    #[error("the response is not HTTP: {0}")]
    Malformed(String),
}

impl Client<'_> {
    /// Sends one request and waits for the whole response, whatever its status. The body is
    /// declared as JSON. The caller must percent-encode `path`.
    ///
    /// # Errors
    /// When no complete response arrives within the limits.
    pub fn send(&self, method: &str, path: &str, body: &[u8]) -> Result<Response, Error> {
        let mut stream = UnixStream::connect(self.socket).map_err(Error::Connect)?;
        stream.set_read_timeout(Some(self.timeout)).map_err(Error::Io)?;
        stream.set_write_timeout(Some(self.timeout)).map_err(Error::Io)?;
        let head = format!(
            "{method} {path} HTTP/1.1\r\nHost: mesh\r\nConnection: close\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        let sent = stream.write_all(&[head.as_bytes(), body].concat());
        let mut raw = Vec::new();
        let received = stream.take(self.response_max.saturating_add(1)).read_to_end(&mut raw);
        if raw.len() as u64 > self.response_max {
            return Err(Error::TooLong(self.response_max));
        }
        // A daemon that refuses a request early responds and closes without reading the rest. So
        // a socket error counts only if the response is incomplete.
        match (parse(&raw), received.err().or(sent.err())) {
            (Err(Error::Truncated), Some(error)) => Err(match error.kind() {
                io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => Error::Timeout(self.timeout),
                _ => Error::Io(error),
            }),
            (parsed, _) => parsed,
        }
    }
}

/// Parses all bytes that a server sent before it closed the connection.
///
/// # Errors
/// When the response is malformed or truncated.
pub fn parse(raw: &[u8]) -> Result<Response, Error> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut head = httparse::Response::new(&mut headers);
    let parsed = head.parse(raw).map_err(malformed)?;
    let (Status::Complete(head_length), Some(status)) = (parsed, head.code) else {
        return Err(Error::Truncated);
    };
    let header = |name: &str| {
        let found = head.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
        found.map(|header| String::from_utf8_lossy(header.value))
    };
    let rest = &raw[head_length..];
    let body = match (header("transfer-encoding"), header("content-length")) {
        (Some(coding), _) if coding.eq_ignore_ascii_case("chunked") => join_chunks(rest)?,
        (_, Some(length)) => {
            let length: usize = length.parse().map_err(|_| malformed("invalid Content-Length"))?;
            rest.get(..length).ok_or(Error::Truncated)?.to_vec()
        }
        (_, None) => rest.to_vec(),
    };
    Ok(Response { status, body })
}

/// Decodes a chunked body (RFC 9112 section 7.1). Trailers are ignored.
fn join_chunks(mut rest: &[u8]) -> Result<Vec<u8>, Error> {
    let mut body = Vec::new();
    loop {
        let parsed = httparse::parse_chunk_size(rest).map_err(malformed)?;
        let Status::Complete((start, size)) = parsed else { return Err(Error::Truncated) };
        if size == 0 {
            return Ok(body);
        }
        let size = usize::try_from(size).map_err(malformed)?;
        let (chunk, after) = rest[start..].split_at_checked(size).ok_or(Error::Truncated)?;
        body.extend_from_slice(chunk);
        rest = match after {
            [b'\r', b'\n', next @ ..] => next,
            [] | [b'\r'] => return Err(Error::Truncated),
            _ => return Err(malformed("a chunk is longer than its size")),
        };
    }
}

fn malformed(reason: impl std::fmt::Display) -> Error {
    Error::Malformed(reason.to_string())
}
