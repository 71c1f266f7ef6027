//! Tests each driver against a local server.

use std::{
    io::{BufRead as _, BufReader, Read as _},
    net::TcpListener,
    os::unix::net::UnixListener,
};

use flate2::read::{GzDecoder, ZlibDecoder};
use mesh_types::container::LogDriver;
use serde_json::Value;

use super::*;

pub(super) fn sink(name: &str, options: &[(&str, &str)]) -> Sink {
    let options = options.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
    let checked = LogDriver { name: name.to_owned(), options }.check().unwrap();
    let writer = Writer {
        tag: "web".into(),
        id: "0123456789abcdef".into(),
        name: "web.1.x".into(),
        image: "nginx".into(),
        command: "nginx -g".into(),
        node: "w1".into(),
        created_ms: 1_000,
        attributes: Labels::from([("team.name".to_owned(), "blue".to_owned())]),
    };
    Sink::new(checked.server.unwrap(), writer)
}

pub(super) fn message(text: &str) -> Message {
    let at = Timestamp::from_nanosecond(1_795_218_673_250_000_000).unwrap();
    Message { stderr: true, part: None, at, text: text.into() }
}

fn udp() -> (UdpSocket, String) {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
    let address = format!("udp://{}", socket.local_addr().unwrap());
    (socket, address)
}

fn datagram(socket: &UdpSocket) -> Vec<u8> {
    let mut buffer = [0; 65536];
    let length = socket.recv(&mut buffer).unwrap();
    buffer[..length].to_vec()
}

#[test]
fn syslog_gets_lines_in_each_format() {
    let pid = std::process::id();
    let (server, address) = udp();
    for (format, head, tail) in [
        ("", "<163>", format!(" web[{pid}]: hello\n")),
        ("rfc3164", "<163>", format!(" w1 web[{pid}]: hello\n")),
        ("rfc5424", "<163>1 2026-11-", format!(" w1 web {pid} web - hello\n")),
        ("rfc5424micro", "<163>1 2026-11-", format!(" w1 web {pid} web - hello\n")),
    ] {
        let address = ("syslog-address", &*address);
        let options = [address, ("syslog-format", format), ("syslog-facility", "local4")];
        sink("syslog", &options).send(&message("hello")).unwrap();
        let line = String::from_utf8(datagram(&server)).unwrap();
        assert!(line.starts_with(head) && line.ends_with(&tail), "{format}: {line}");
        assert_eq!(line.contains(".250000"), format == "rfc5424micro", "{line}");
    }
}

#[test]
fn a_dead_udp_server_causes_no_delay_or_error() {
    let address = udp().1;
    let mut sink = sink("syslog", &[("syslog-address", &address)]);
    (0..100).for_each(|number| sink.send(&message(&number.to_string())).unwrap());
}

#[test]
fn a_server_that_comes_back_gets_the_next_line() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let mut sink = sink("syslog", &[("syslog-address", &format!("tcp://{address}"))]);
    let next = |listener: &TcpListener| {
        let mut line = String::new();
        BufReader::new(listener.accept().unwrap().0).read_line(&mut line).unwrap();
        line
    };
    sink.send(&message("one")).unwrap();
    assert!(next(&listener).ends_with(": one\n"));
    // The server has closed the first connection. The sink must notice and reconnect, so that the
    // second line arrives.
    sink.send(&message("two")).unwrap();
    assert!(next(&listener).ends_with(": two\n"));
    drop(listener);
    assert!(sink.send(&message("three")).is_err());
    let listener = TcpListener::bind(address).unwrap();
    sink.send(&message("three")).unwrap();
    assert!(next(&listener).ends_with(": three\n"));
}

#[test]
fn graylog_gets_compressed_and_chunked_json() {
    let (server, address) = udp();
    let send = |compression: &str, text: &str| {
        let options = [("gelf-address", &*address), ("gelf-compression-type", compression)];
        sink("gelf", &options).send(&message(text)).unwrap();
    };
    let check = |json: &[u8], text: &str| {
        let json: Value = serde_json::from_slice(json).unwrap();
        assert_eq!((&json["short_message"], &json["level"]), (&text.into(), &3.into()));
        assert_eq!(json["timestamp"], 1_795_218_673.25);
        assert_eq!((&json["version"], &json["host"]), (&"1.1".into(), &"w1".into()));
        assert_eq!((&json["_tag"], &json["_team.name"]), (&"web".into(), &"blue".into()));
    };
    let mut unpacked = Vec::new();
    send("gzip", "hello");
    GzDecoder::new(&datagram(&server)[..]).read_to_end(&mut unpacked).unwrap();
    check(&unpacked, "hello");
    unpacked.clear();
    send("zlib", "hello");
    ZlibDecoder::new(&datagram(&server)[..]).read_to_end(&mut unpacked).unwrap();
    check(&unpacked, "hello");
    let long = "x".repeat(4000);
    send("none", &long);
    let chunks: Vec<Vec<u8>> = (0..4).map(|_| datagram(&server)).collect();
    for (at, chunk) in (0..).zip(&chunks) {
        assert_eq!((&chunk[..2], &chunk[10..12]), (&[0x1e, 0x0f][..], &[at, 4][..]));
        assert_eq!(chunk[2..10], chunks[0][2..10], "all chunks share one message id");
    }
    check(&chunks.iter().flat_map(|chunk| &chunk[12..]).copied().collect::<Vec<_>>(), &long);
}

#[test]
fn graylog_over_tcp_gets_a_zero_after_each_message() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("tcp://{}", listener.local_addr().unwrap());
    let mut sink = sink("gelf", &[("gelf-address", &address)]);
    sink.send(&message("hello")).unwrap();
    let mut json = Vec::new();
    BufReader::new(listener.accept().unwrap().0).read_until(0, &mut json).unwrap();
    assert_eq!(json.pop(), Some(0));
    assert_eq!(serde_json::from_slice::<Value>(&json).unwrap()["short_message"], "hello");
}

#[test]
fn fluentd_gets_events() {
    type Event = (String, u32, std::collections::BTreeMap<String, String>);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("fluentd.sock");
    let listener = UnixListener::bind(&path).unwrap();
    let address = format!("unix://{}", path.display());
    let mut sink = sink("fluentd", &[("fluentd-address", &address)]);
    sink.send(&message("hello")).unwrap();
    let (mut stream, _) = listener.accept().unwrap();
    let (tag, at, record): Event = rmp_serde::from_read(&mut stream).unwrap();
    assert_eq!((&*tag, at), ("web", 1_795_218_673));
    assert_eq!((&*record["log"], &*record["source"]), ("hello", "stderr"));
    assert_eq!((&*record["container_name"], &*record["team.name"]), ("web.1.x", "blue"));
    let exact = fluentd::event(&sink.writer, true, &message("x"));
    // Skip the array header and the tag `web`. The time follows, as a MessagePack extension.
    let time = &exact[1 + 5 + 3..][..10];
    assert_eq!(time[..2], [0xd7, 0]);
    assert_eq!(time[6..], 250_000_000_u32.to_be_bytes());
}

#[test]
fn the_journal_gets_fields() {
    let Sink { writer, .. } = sink("journald", &[]);
    let entry = journald::entry(&writer, 1, &message("a\nb"));
    let text = String::from_utf8_lossy(&entry);
    for field in ["CONTAINER_ID=0123456789ab\n", "TEAM_NAME=blue\n", "PRIORITY=3\n"] {
        assert!(text.contains(field), "{text}");
    }
    let mut message_field = b"MESSAGE\n".to_vec();
    message_field.extend(3_u64.to_le_bytes());
    message_field.extend(b"a\nb\n");
    assert!(entry.ends_with(&message_field));
}
