//! Entry points for `cargo xtask fuzz`.

use mesh_control::model::{GossipKeys, NodeDescription};
use mesh_esp::keys;
use mesh_types::{Encryption, NodeId, Revision, TaskId, task::TaskStatus};
use serde::{Serialize, de::DeserializeOwned};

use super::{
    Route, RpcError, RpcErrorKind,
    frames::Splitter,
    messages::{
        ClusterKeys, CounterValue, DoctorRequest, DoctorResponse, ExecInput, ExecOutput,
        ExecRequest, JoinRequest, JoinResponse, LinkRequest, LinkResponse, LoadsRequest,
        LoadsResponse, LogLine, LogsOutput, LogsRequest, NeighbourRequest, NeighbourResponse,
        NodeUpdate, PathsRequest, PathsResponse, RecoveryRequest, RecoveryResponse, RenewRequest,
        RenewResponse, ReportRequest, ReportResponse, SessionRequest, StatsResponse, UsageRequest,
        UsageResponse,
    },
};

/// Decodes a message of any kind from another node. A message that decodes must survive a round
/// trip through the encoder.
pub fn message(data: &[u8]) {
    let Some((kind, body)) = data.split_first() else { return };
    KINDS[usize::from(*kind) % KINDS.len()](body);
}

/// One round-trip check for each message type. The types that appear in [`examples`] must come
/// first, and in the same order as there.
const KINDS: &[fn(&[u8])] = &[
    round_trip::<SessionRequest>,
    round_trip::<NodeUpdate>,
    round_trip::<ReportRequest>,
    round_trip::<ExecRequest>,
    round_trip::<ExecInput>,
    round_trip::<ExecOutput>,
    round_trip::<LogsRequest>,
    round_trip::<LogsOutput>,
    round_trip::<StatsResponse>,
    round_trip::<RpcError>,
    round_trip::<ReportResponse>,
    round_trip::<PathsRequest>,
    round_trip::<PathsResponse>,
    round_trip::<UsageRequest>,
    round_trip::<UsageResponse>,
    round_trip::<LoadsRequest>,
    round_trip::<LoadsResponse>,
    round_trip::<LinkRequest>,
    round_trip::<LinkResponse>,
    round_trip::<DoctorRequest>,
    round_trip::<DoctorResponse>,
    round_trip::<keys::Request>,
    round_trip::<keys::Answer>,
    round_trip::<JoinRequest>,
    round_trip::<JoinResponse>,
    round_trip::<RenewRequest>,
    round_trip::<RenewResponse>,
    round_trip::<RecoveryRequest>,
    round_trip::<RecoveryResponse>,
    round_trip::<NeighbourRequest>,
    round_trip::<NeighbourResponse>,
    round_trip::<mesh_types::traffic_report::TrafficRequest>,
    round_trip::<mesh_types::traffic_report::TrafficReport>,
    round_trip::<mesh_types::traffic_report::ConnectionsRequest>,
    round_trip::<mesh_types::traffic_report::ConnectionBatch>,
    round_trip::<crate::task_api::TaskApiRequest>,
    round_trip::<crate::task_api::TaskApiOutput>,
    round_trip::<mesh_types::audit::AuditRequest>,
    round_trip::<mesh_types::audit::AuditPage>,
];

/// Returns example messages, as the fuzzer's seed corpus.
#[must_use]
pub fn examples() -> Vec<Vec<u8>> {
    let task = TaskId::from_bits(7);
    let revision = Revision::new(9).expect("a revision");
    let exec = ExecRequest {
        task,
        argv: vec!["sh".into()],
        env: vec!["A=1".into()],
        dir: Some("/tmp".into()),
        user: None,
        tty: Some((80, 24)),
        stdin: true,
        causes: true,
    };
    let line = LogLine { task, stderr: true, at_ns: 1, text: "a line\n".into() };
    let update = NodeUpdate {
        assignments: Some(Vec::new()),
        ended: [task].into(),
        keys: Some(ClusterKeys {
            roots: vec!["PEM".into()],
            gossip: GossipKeys { key: [1; 32], epoch: GossipKeys::first(), next: None },
        }),
        data_path_port: Some(4789),
        encryption: Some(Encryption::default()),
        needed_images: Some([("sha256:0".to_owned(), "web".to_owned())].into()),
        ..NodeUpdate::default()
    };
    let report = ReportRequest {
        statuses: vec![(task, TaskStatus::default())],
        description: Some(NodeDescription::default()),
        acks: vec![(NodeId::from_bits(1), revision)],
        ..ReportRequest::default()
    };
    let counter = CounterValue { name: "to_local".into(), value: 1, is_drop: false };
    let parts = [
        bytes(&SessionRequest { revision, ..SessionRequest::default() }),
        bytes(&update),
        bytes(&report),
        bytes(&exec),
        bytes(&ExecInput::Stdin("x".into())),
        bytes(&ExecOutput::Failed("why".into())),
        bytes(&LogsRequest { tasks: vec![(task, 1)], tail: Some(3), ..LogsRequest::default() }),
        bytes(&LogsOutput::Lines(vec![line])),
        bytes(&StatsResponse { counters: vec![counter], ..StatsResponse::default() }),
        bytes(&RpcError::new(RpcErrorKind::Denied, "why")),
        bytes(&ReportResponse { revision, ..ReportResponse::default() }),
    ];
    (0..).zip(parts).map(|(kind, part)| [&[kind][..], &part].concat()).collect()
}

fn bytes(message: &impl Serialize) -> Vec<u8> {
    rmp_serde::to_vec_named(message).expect("a message can be encoded")
}

fn round_trip<T: Serialize + DeserializeOwned>(body: &[u8]) {
    let Ok(first) = rmp_serde::from_slice::<T>(body) else { return };
    let encoded = bytes(&first);
    let second: T = rmp_serde::from_slice(&encoded).expect("an encoded message can be decoded");
    assert_eq!(bytes(&second), encoded);
}

/// Feeds a stream to the frame splitter in chunks. The first byte of `data` sets the chunk size,
/// and the rest is the stream. Chunking must not change the decoded messages, and no message may
/// exceed the limit.
pub fn frames(data: &[u8]) {
    const LIMIT: usize = 256;
    let Some((step, stream)) = data.split_first() else { return };
    let decode_in_chunks = |step: usize| {
        let (mut splitter, mut out) = (Splitter::default(), Vec::new());
        for piece in stream.chunks(step) {
            splitter.push(piece);
            loop {
                match splitter.next(LIMIT) {
                    Ok(Some(message)) => out.push(message),
                    Ok(None) => break,
                    Err(_) => return out,
                }
            }
        }
        out
    };
    let unsplit = decode_in_chunks(stream.len().max(1));
    assert!(unsplit.iter().all(|message| message.len() <= LIMIT));
    assert_eq!(unsplit, decode_in_chunks(usize::from(*step).max(1)));
}

/// Parses a route's path. A path that parses must format back to the same text.
pub fn path(text: &str) {
    if let Some(route) = Route::parse(text) {
        assert_eq!(route.path(), text);
    }
}
