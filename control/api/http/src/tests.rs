//! Tests of the parser, and of the client against a scripted server.

use std::{os::unix::net::UnixListener, thread};

use super::*;

const WITH_LENGTH: &[u8] = b"HTTP/1.1 201 Created\r\nContent-Length: 4\r\n\r\nnull";
const CHUNKED: &[u8] =
    b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n2;x=y\r\nde\r\n0\r\n";

fn client(socket: &Path) -> Client<'_> {
    Client { socket, timeout: Duration::from_secs(30), response_max: 100 }
}

/// Posts `body` to a server that reads a single byte, sends `response` and closes.
fn post(body: &[u8], response: &[u8]) -> Result<Response, Error> {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("sock");
    let listener = UnixListener::bind(&socket).unwrap();
    thread::scope(|scope| {
        scope.spawn(|| {
            let (mut stream, _) = listener.accept().unwrap();
            stream.read_exact(&mut [0]).unwrap();
            stream.write_all(response).unwrap();
        });
        client(&socket).send("POST", "/", body)
    })
}

#[test]
fn a_body_ends_by_length_by_chunks_or_with_the_connection() {
    let response = parse(&[WITH_LENGTH, b"more".as_slice()].concat()).unwrap();
    assert_eq!(response, Response { status: 201, body: b"null".to_vec() });
    assert_eq!(parse(CHUNKED).unwrap().body, b"abcde");
    assert_eq!(parse(b"HTTP/1.0 200 OK\r\n\r\nall").unwrap().body, b"all");
    assert_eq!(parse(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap().body, b"");
}

#[test]
fn every_prefix_of_a_response_is_truncated() {
    for raw in [WITH_LENGTH, CHUNKED] {
        for length in 0..raw.len() {
            let parsed = parse(&raw[..length]);
            assert!(matches!(parsed, Err(Error::Truncated)), "{length}: {parsed:?}");
        }
    }
    let huge = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nffffffffffffffff\r\nabc";
    assert!(parse(huge).is_err());
}

#[test]
fn malformed_responses_are_errors() {
    for raw in [
        "SMTP 200\r\n\r\n",
        "HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\n",
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nx\r\n",
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nabc\r\n0\r\n\r\n",
    ] {
        assert!(matches!(parse(raw.as_bytes()), Err(Error::Malformed(_))), "{raw:?}");
    }
}

#[test]
fn an_early_refusal_arrives_although_the_write_fails() {
    let refusal = b"HTTP/1.1 413 Too Large\r\nContent-Length: 2\r\n\r\nno";
    let response = post(&vec![b' '; 8 << 20], refusal).unwrap();
    assert_eq!(response, Response { status: 413, body: b"no".to_vec() });
}

#[test]
fn a_response_over_the_limit_is_an_error() {
    let response = |length: usize| format!("{:length$}", "HTTP/1.0 200 OK\r\n\r\n");
    assert_eq!(post(b"", response(100).as_bytes()).unwrap().status, 200);
    assert!(matches!(post(b"", response(101).as_bytes()), Err(Error::TooLong(100))));
}

#[test]
fn a_missing_daemon_differs_from_a_silent_daemon() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("sock");
    let short_timeout = Client { timeout: Duration::from_millis(20), ..client(&socket) };
    assert!(matches!(short_timeout.send("GET", "/", b""), Err(Error::Connect(_))));
    let _listener = UnixListener::bind(&socket).unwrap();
    assert!(matches!(short_timeout.send("GET", "/", b""), Err(Error::Timeout(_))));
}
