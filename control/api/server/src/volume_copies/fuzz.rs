//! The entry point for fuzzing what nodes tell each other about volumes.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use mesh_types::{LockId, NodeId};
use mesh_volume::Summary;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::{runtime, sync::mpsc};

use super::{
    link::{self, Part},
    records::{Kept, Query},
    requests::{Facts, Request, User, Wanted},
};
use crate::node_api::volumes::Pipe;

const MESSAGE_BYTES_MAX: usize = 1024;

/// Reads the input as a query about records, as its answer, and as the frames of a link.
///
/// # Panics
/// If a message changes in a round trip, or the pieces in which a link arrives change its meaning.
pub fn volume_messages(data: &[u8]) {
    round_trip::<Query>(data);
    round_trip::<BTreeMap<String, Kept>>(data);

    let runtime = runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
    let whole = runtime.block_on(read_link(data, data.len().max(1)));
    assert_eq!(whole, runtime.block_on(read_link(data, 3)));

    for value in whole.0 {
        let json = value.to_string().into_bytes();
        round_trip::<Request>(&json);
        round_trip::<Wanted>(&json);
        round_trip::<Vec<Facts>>(&json);
        round_trip::<Vec<User>>(&json);
        round_trip::<Option<Summary>>(&json);
    }
}

/// Returns the values and the archive up to the first failure.
async fn read_link(wire: &[u8], step: usize) -> (Vec<Value>, Vec<u8>) {
    let chunks = Vec::from_iter(wire.chunks(step).map(Bytes::copy_from_slice));
    let pipe: Pipe = (mpsc::channel(1).0, stream::iter(chunks).map(Ok).boxed());
    let (_, mut reader) = link::split(pipe, "a node", MESSAGE_BYTES_MAX);

    let mut values = Vec::new();
    let mut archive = Vec::new();
    while let Ok(part) = reader.part::<Value>().await {
        match part {
            Part::Value(value) => values.push(value),
            Part::Working(_) => {}
            Part::Data(data) => archive.extend_from_slice(&data),
        }
    }
    (values, archive)
}

fn round_trip<T: Serialize + DeserializeOwned>(json: &[u8]) {
    let Ok(first) = serde_json::from_slice::<T>(json) else { return };
    let second: T = serde_json::from_value(json!(first)).expect("an encoded message decodes");
    assert_eq!(json!(first), json!(second));
}

/// Valid inputs for [`volume_messages`].
#[must_use]
pub fn volume_examples() -> Vec<Vec<u8>> {
    let lock = LockId::from_bits(1);
    let node = NodeId::from_bits(2);
    let wanted = json!({"name": "a", "lock": lock});
    let records = [
        json!({"Permit": {"lock": lock, "name": "a", "step": {"SendTo": node}}}),
        json!({"Superseded": {"name": "a", "users": ["b"]}}),
        json!({"Forget": ["a"]}),
        json!({"a": {"reason": "b", "is_locked": true}}),
    ];
    let values = [
        json!({"Pack": "a"}),
        json!({"Users": {"names": ["a"], "with_readers": true}}),
        json!({"Fetch": {"wanted": wanted, "node": node, "node_name": "b", "address": "[::1]:1"}}),
        json!({"Install": {"name": "a", "labels": {"b": "c"}, "overwrite": true, "lock": lock}}),
        json!([{
            "name": "a", "labels": {}, "has_options": true, "is_empty": true, "is_in_use": true,
        }]),
        json!([{"description": "a", "is_task": true}]),
        json!({"bytes": 2, "crc32": 1}),
        wanted,
    ];

    let frame = |message: Value| {
        let json = message.to_string();
        [&(json.len() as u32).to_be_bytes()[..], json.as_bytes()].concat()
    };
    let links = values.map(|value| {
        let frames = [
            vec![0x80, 0, 0, 2, 7, 7],
            frame(json!({"Working": 2})),
            frame(json!({"Value": value})),
            frame(json!({"Failed": {"status": 409, "message": "why"}})),
        ];
        frames.concat()
    });
    records.iter().map(|json| json.to_string().into_bytes()).chain(links).collect()
}
