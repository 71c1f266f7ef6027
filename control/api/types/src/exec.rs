//! `/mesh/task/{id}/exec`: the request, and the frames of its stream.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::is_default;

/// `POST /mesh/task/{id}/exec` with `Upgrade: tcp`. After the 101 both sides send [`Frame`]s.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExecRequest {
    /// Program and arguments.
    pub cmd: Vec<String>,
    /// `KEY=value` entries, added to the task's environment.
    pub env: Vec<String>,
    /// The working directory. If empty, the task's is used.
    pub working_dir: String,
    /// The user to run as, looked up in the container's `/etc/passwd`. If empty, the command runs
    /// as the task's user.
    #[serde(skip_serializing_if = "is_default")]
    pub user: String,
    /// If set, the command runs on a terminal with this many rows and columns.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub terminal: Option<[u16; 2]>,
}

/// What a frame of an exec stream carries. The values 0–3 mean the same as in Docker's multiplexed
/// stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum FrameKind {
    /// Input for the process. An empty frame ends the input.
    Stdin = 0,
    /// The standard output of the process.
    Stdout = 1,
    /// The standard error of the process.
    Stderr = 2,
    /// The command could not be run, or its exit status cannot be known. The payload has the
    /// reason. An `Exit` frame follows.
    Failed = 3,
    /// The exit status, 4 bytes big endian. The last frame.
    Exit = 4,
    /// A signal for the process, 4 bytes big endian.
    Signal = 5,
    /// A new terminal size: rows and columns, 2 bytes big endian each.
    Resize = 6,
}

/// One frame: `[kind, 0, 0, 0, length as u32 big endian]`, then the payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// The meaning of the payload.
    pub kind: FrameKind,
    /// At most [`Frame::PAYLOAD_MAX`] bytes.
    pub payload: Vec<u8>,
}

/// Why a frame header is invalid. The rest of the stream cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum FrameError {
    /// An unknown kind.
    #[error("frame of unknown kind {0} in the exec stream")]
    Kind(u8),
    /// The payload is too long.
    #[error("frame of {0} bytes in the exec stream: more than {max}", max = Frame::PAYLOAD_MAX)]
    Length(u32),
}

impl Frame {
    /// Bytes before the payload.
    pub const HEADER_LEN: usize = 8;
    /// The longest payload.
    pub const PAYLOAD_MAX: u32 = 1 << 20;

    /// A frame with a number as payload.
    #[must_use]
    pub fn number(kind: FrameKind, value: i32) -> Self {
        Self { kind, payload: value.to_be_bytes().to_vec() }
    }

    /// Decodes the payload as a big-endian number. Returns `None` unless it has exactly 4 bytes.
    #[must_use]
    pub fn as_number(&self) -> Option<i32> {
        self.payload.as_slice().try_into().ok().map(i32::from_be_bytes)
    }

    /// Encodes the frame. The caller must split long data: a payload above the maximum panics.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let length = u32::try_from(self.payload.len()).unwrap_or(u32::MAX);
        assert!(length <= Self::PAYLOAD_MAX, "payload of {length} bytes in one frame");
        let mut bytes = Vec::with_capacity(Self::HEADER_LEN + self.payload.len());
        bytes.extend_from_slice(&[self.kind as u8, 0, 0, 0]);
        bytes.extend_from_slice(&length.to_be_bytes());
        bytes.extend_from_slice(&self.payload);
        bytes
    }

    /// Decodes a header into the frame's kind and payload length.
    ///
    /// # Errors
    /// [`FrameError`].
    pub fn decode_header(header: [u8; Self::HEADER_LEN]) -> Result<(FrameKind, usize), FrameError> {
        let kind = match header[0] {
            0 => FrameKind::Stdin,
            1 => FrameKind::Stdout,
            2 => FrameKind::Stderr,
            3 => FrameKind::Failed,
            4 => FrameKind::Exit,
            5 => FrameKind::Signal,
            6 => FrameKind::Resize,
            other => return Err(FrameError::Kind(other)),
        };
        let length = u32::from_be_bytes([header[4], header[5], header[6], header[7]]);
        if length > Self::PAYLOAD_MAX {
            return Err(FrameError::Length(length));
        }
        Ok((kind, length as usize))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn frames_round_trip(kind in 0u8..7, payload: Vec<u8>) {
            let (kind, _) = Frame::decode_header([kind, 0, 0, 0, 0, 0, 0, 0]).unwrap();
            let frame = Frame { kind, payload };
            let bytes = frame.encode();
            let (header, payload) = bytes.split_at(Frame::HEADER_LEN);
            let (kind, length) = Frame::decode_header(header.try_into().unwrap()).unwrap();
            prop_assert_eq!((kind, length), (frame.kind, frame.payload.len()));
            prop_assert_eq!(payload, &frame.payload[..]);
        }

        #[test]
        fn any_header_is_a_frame_or_an_error(header: [u8; 8]) {
            if let Ok((_, length)) = Frame::decode_header(header) {
                prop_assert!(length <= Frame::PAYLOAD_MAX as usize);
            }
        }
    }
}
