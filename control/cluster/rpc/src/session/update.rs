//! Encodes a session's updates from records that are encoded once for all sessions.

use std::{
    convert::Infallible,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::{BufMut as _, Bytes};
use futures::{StreamExt as _, stream::BoxStream};
use hyper::body::{Body, Frame};
use mesh_control::stream::LoggedRecord;
use parking_lot::Mutex;
use rmp_serde::encode::Error;

use crate::{
    frames::{self, FrameError},
    messages::NodeUpdate,
};

/// The key `upserts` and an empty array, in msgpack. Only a revision and scopes come before it.
const NO_UPSERTS: &[u8] = b"\xa7upserts\x90";
/// Begins an array whose length follows in four bytes.
const ARRAY_32: u8 = 0xdd;

/// The frame of a [`NodeUpdate`].
#[derive(Debug)]
pub struct EncodedUpdate(pub(super) Bytes);

impl EncodedUpdate {
    /// Encodes `update` as if its delta had these `upserts`. Only one of the two may have any.
    ///
    /// # Errors
    /// [`FrameError`].
    pub fn new(update: &NodeUpdate, upserts: &[Arc<LoggedRecord>]) -> Result<Self, FrameError> {
        let rest = frames::encode(update)?;
        if upserts.is_empty() {
            return Ok(Self(rest));
        }

        let key = rest.windows(NO_UPSERTS.len()).position(|bytes| bytes == NO_UPSERTS);
        let key = key.ok_or(Error::InvalidDataModel("the delta has upserts of its own"))?;
        let array = key + NO_UPSERTS.len() - 1;
        let before = &rest[size_of::<u32>()..array];
        let after = &rest[array + 1..];

        let records =
            upserts.iter().map(|logged| encoded(logged)).collect::<Result<Vec<_>, _>>()?;
        let records_length: usize = records.iter().map(|record| record.len()).sum();
        let length = before.len() + 1 + size_of::<u32>() + records_length + after.len();
        let too_long = |_| FrameError::TooLong { length, limit: u32::MAX as usize };

        let mut frame: Vec<u8> = Vec::with_capacity(size_of::<u32>() + length);
        frame.put_u32(u32::try_from(length).map_err(too_long)?);
        frame.put_slice(before);
        frame.put_u8(ARRAY_32);
        frame.put_u32(u32::try_from(records.len()).map_err(too_long)?);
        for record in records {
            frame.put_slice(record);
        }
        frame.put_slice(after);
        Ok(Self(frame.into()))
    }
}

fn encoded(logged: &LoggedRecord) -> Result<&[u8], Error> {
    if let Some(bytes) = logged.encoded.get() {
        return Ok(bytes);
    }

    let bytes = rmp_serde::to_vec_named(&logged.record)?;
    Ok(logged.encoded.get_or_init(|| bytes.into_boxed_slice()))
}

/// The body of a session. It has no queue, so an update is built only when the connection has room,
/// and a slow node gets fewer of them. The mutex only makes it `Sync`.
pub(crate) struct UpdateBody(Mutex<BoxStream<'static, EncodedUpdate>>);

impl UpdateBody {
    pub(crate) fn new(updates: BoxStream<'static, EncodedUpdate>) -> Self {
        Self(Mutex::new(updates))
    }
}

impl Body for UpdateBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let next = self.0.get_mut().poll_next_unpin(context);
        next.map(|update| update.map(|update| Ok(Frame::data(update.0))))
    }
}
