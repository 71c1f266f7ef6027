//! Checks that each log driver sends the same records as Docker Engine 28.5 does for the same
//! output. The known differences are listed in `docs/logging.md`.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{
    tests::{message, sink},
    *,
};

const GELF: [(&str, &str); 1] = [("gelf-address", "tcp://logs")];

fn part(line: u64, ordinal: u64, last: bool) -> Message {
    Message { part: Some(Part { line, ordinal, last }), ..message("text") }
}

fn packet(sink: &Sink, message: &Message) -> Vec<u8> {
    sink.packets(message).unwrap().concat()
}

fn fluentd(sink: &Sink, message: &Message) -> Value {
    let event: (String, u32, Value) = rmp_serde::from_slice(&packet(sink, message)).unwrap();
    event.2
}

fn journal(sink: &Sink, message: &Message) -> Value {
    let entry = String::from_utf8(packet(sink, message)).unwrap();
    let fields: BTreeMap<_, _> = entry.lines().filter_map(|line| line.split_once('=')).collect();
    assert_eq!(fields.len(), entry.lines().count(), "duplicate field: {entry}");
    json!(fields)
}

fn merge(mut record: Value, extra: &Value) -> Value {
    record.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    record
}

#[test]
fn fluentd_can_join_a_long_line() {
    let sink = sink("fluentd", &[]);
    let complete = json!({
        "container_id": "0123456789abcdef", "container_name": "web.1.x", "source": "stderr",
        "log": "text", "team.name": "blue",
    });
    assert_eq!(fluentd(&sink, &message("text")), complete);
    let id = sink.writer.unique_id(7);
    for (ordinal, last) in [(1, false), (2, false), (3, true)] {
        let extra = json!({
            "partial_message": "true", "partial_id": id,
            "partial_ordinal": ordinal.to_string(), "partial_last": last.to_string(),
        });
        assert_eq!(fluentd(&sink, &part(7, ordinal, last)), merge(complete.clone(), &extra));
    }
}

#[test]
fn the_journal_can_join_a_long_line() {
    let mut sink = sink("journald", &[]);
    sink.sent = 4;
    let complete = json!({
        "MESSAGE": "text", "PRIORITY": "3", "CONTAINER_ID": "0123456789ab",
        "CONTAINER_ID_FULL": "0123456789abcdef", "CONTAINER_NAME": "web.1.x",
        "CONTAINER_TAG": "web", "SYSLOG_IDENTIFIER": "web", "IMAGE_NAME": "nginx",
        "SYSLOG_TIMESTAMP": "2026-11-20T23:51:13.25Z", "TEAM_NAME": "blue",
        "CONTAINER_LOG_EPOCH": sink.writer.unique_id(0), "CONTAINER_LOG_ORDINAL": "5",
    });
    assert_eq!(journal(&sink, &message("text")), complete);
    let complete = merge(complete, &json!({"CONTAINER_PARTIAL_ID": sink.writer.unique_id(7)}));
    let first = json!({
        "CONTAINER_PARTIAL_ORDINAL": "1", "CONTAINER_PARTIAL_LAST": "false",
        "CONTAINER_PARTIAL_MESSAGE": "true",
    });
    assert_eq!(journal(&sink, &part(7, 1, false)), merge(complete.clone(), &first));
    let last = json!({"CONTAINER_PARTIAL_ORDINAL": "2", "CONTAINER_PARTIAL_LAST": "true"});
    assert_eq!(journal(&sink, &part(7, 2, true)), merge(complete, &last));
    sink.writer.attributes.insert("syslog.identifier".into(), "own".into());
    assert_eq!(journal(&sink, &message("text"))["SYSLOG_IDENTIFIER"], "own");
}

#[test]
fn the_ids_of_lines_differ_by_task_run_and_line() {
    let Sink { writer, .. } = sink("fluentd", &[]);
    let id = writer.unique_id(1);
    assert!(id.len() == 64 && id.bytes().all(|byte| byte.is_ascii_hexdigit()), "{id}");
    assert_ne!(id, writer.unique_id(2));
    assert_ne!(id, Writer { created_ms: 2_000, ..writer.clone() }.unique_id(1));
    assert_ne!(id, Writer { id: "f".repeat(64), ..writer }.unique_id(1));
}

#[test]
fn graylog_gets_each_part_as_a_message() {
    let mut sink = sink("gelf", &GELF);
    sink.writer.attributes.insert("_own".into(), "1".into());
    let packet = packet(&sink, &part(1, 1, false));
    let expected = json!({
        "version": "1.1", "host": "w1", "short_message": "text", "timestamp": 1_795_218_673.25,
        "level": 3, "_command": "nginx -g", "_container_id": "0123456789abcdef",
        "_container_name": "web.1.x", "_created": "1970-01-01T00:00:01Z", "_image_name": "nginx",
        "_tag": "web", "_team.name": "blue", "_own": "1",
    });
    let json = packet.strip_suffix(&[0]).unwrap();
    assert_eq!(serde_json::from_slice::<Value>(json).unwrap(), expected);
}

#[test]
fn tasks_that_start_together_use_different_chunk_ids() {
    let number = |id: &str| {
        let options = [("gelf-address", "udp://logs"), ("gelf-compression-type", "none")];
        let mut sink = sink("gelf", &options);
        sink.writer.id = id.to_owned();
        packet(&sink, &message(&"x".repeat(4000)))[2..10].to_vec()
    };
    assert_ne!(number("a"), number("b"));
}

#[test]
fn empty_lines_and_bytes_that_are_not_utf8_are_treated_as_in_docker() {
    let latin = Message { text: b"caf\xe9\r".to_vec(), ..message("") };
    for (name, options, sends_empty, text) in [
        ("fluentd", &[][..], true, &latin.text[..]),
        ("journald", &[][..], true, &latin.text[..]),
        ("syslog", &[][..], false, &latin.text[..]),
        ("gelf", &GELF[..], false, "caf\u{fffd}\\r".as_bytes()),
    ] {
        let sink = sink(name, options);
        assert_eq!(!packet(&sink, &message("")).is_empty(), sends_empty, "{name}");
        assert!(packet(&sink, &latin).windows(text.len()).any(|bytes| bytes == text), "{name}");
    }
}
