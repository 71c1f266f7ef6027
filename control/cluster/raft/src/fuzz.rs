//! Entry points for `cargo xtask fuzz`.

use mesh_control::command::Proposal;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    network::{Envelope, SnapshotRequest},
    types::{Types, Write, decode, encode},
    wire::Ballot,
};

/// Decodes the body of a call from another manager, or a snapshot. A body that decodes must survive
/// a round trip through the encoder.
pub fn call(data: &[u8]) {
    let Some((kind, body)) = data.split_first() else { return };
    match kind % 6 {
        0 => round_trip::<AppendEntriesRequest<Types>>(body),
        1 => round_trip::<Ballot>(body),
        2 => round_trip::<TransferLeaderRequest<Types>>(body),
        3 => round_trip::<Write>(body),
        4 => round_trip::<SnapshotRequest>(body),
        _ => {
            let _ = crate::state_machine::fuzz_snapshot(body);
        }
    }
}

/// Returns the fuzzer's seed corpus: encoded calls in which a follower forwards a write to the
/// leader.
#[must_use]
pub fn examples() -> Vec<Vec<u8>> {
    let of = |command| {
        let body = Write { id: [1; 16], proposal: Proposal { now_ms: 1, command } };
        let call = encode(&Envelope { to: 1, body }).expect("it encodes");
        [&[3][..], &call].concat()
    };
    mesh_control::fuzz::examples().into_iter().flatten().map(of).collect()
}

fn round_trip<T: Serialize + DeserializeOwned>(body: &[u8]) {
    let Ok(first) = decode::<Envelope<T>>(body) else { return };
    let bytes = encode(&first).expect("what was decoded is encoded");
    let second: Envelope<T> = decode(&bytes).expect("and decoded again");
    assert_eq!(encode(&second).ok(), Some(bytes));
}
