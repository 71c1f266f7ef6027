//! Anti-entropy: two members sync their whole state over a stream.
//!
//! The caller sends its identity and a digest of its state. If the peer's digest is equal, the sync
//! is done. Otherwise the peer responds with its whole state. If the digests still differ after the
//! caller has merged that state, the caller sends its own state in a second call. Members usually
//! agree, and then a sync costs about a hundred bytes.
//!
//! | | bytes |
//! |---|---|
//! | request | version (1), the caller as a member, digest (16), 0 or 1, the state if 1 |
//! | response | version (1), digest (16), 0 or 1, the state if 1 |
//! | state | count (4), members as in [`wire`](crate::wire); count (4), hints (26 each) |

use std::collections::BTreeSet;

use bytes::{Buf, BufMut};
use ring::digest::{Context, SHA256};

use crate::{
    hint::Hint,
    member::Member,
    wire::{DecodeError, get_hint, get_member, get_update, put_hint, put_member, put_update},
};

/// The version of the format.
const VERSION: u8 = 1;
/// The longest request or response, in bytes.
pub const MAX_SYNC: usize = 8 << 20;
/// The largest encoded size of a member update, which is the size with an IPv6 address.
const UPDATE_LEN: usize = 8 + 16 + 8 + 1 + 16 + 2 + 3;
const HINT_LEN: usize = 1 + 8 + 8 + 8 + 1;
/// The most members in a sync message: twice the largest cluster, to leave room for dead members.
const MAX_MEMBERS: usize = 20_000;
/// The maximum number of hints (reports about endpoints and data paths) in a sync message. They may
/// fill the part of [`MAX_SYNC`] that the longest member list leaves free.
pub(crate) const MAX_HINTS: usize = (MAX_SYNC - 1024 - MAX_MEMBERS * UPDATE_LEN) / HINT_LEN;

pub(crate) type Digest = [u8; 16];

/// A sync request to send. Pass the response to [`Gossip::handle_sync_response`].
///
/// [`Gossip::handle_sync_response`]: crate::Gossip::handle_sync_response
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyncCall {
    /// The member to call.
    pub peer: Member,
    /// The encoded request.
    pub request: Vec<u8>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) from: Member,
    pub(crate) digest: Digest,
    pub(crate) full: Option<FullState>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Response {
    pub(crate) digest: Digest,
    pub(crate) full: Option<FullState>,
}

/// A member's whole state.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct FullState {
    pub(crate) members: Vec<foca::Member<Member>>,
    pub(crate) hints: Vec<Hint>,
}

/// Hashes the state that two members must agree on: the active members, and the hints (reports
/// about endpoints and data paths). Suspicions and dead members are left out, because members often
/// disagree about them and that does no harm.
pub(crate) fn digest(active: &BTreeSet<Member>, hints: impl Iterator<Item = Hint>) -> Digest {
    let mut context = Context::new(&SHA256);
    let mut bytes = Vec::with_capacity(64);
    for member in active {
        bytes.clear();
        put_member(member, &mut bytes);
        context.update(&bytes);
    }
    // Separate the members from the hints with eight zero bytes. They cannot be mistaken for a
    // member, because node numbers start at 1.
    context.update(&[0; 8]);
    for hint in hints {
        bytes.clear();
        put_hint(&hint, &mut bytes);
        context.update(&bytes);
    }
    let hash = context.finish();
    let mut truncated = Digest::default();
    truncated.iter_mut().zip(hash.as_ref()).for_each(|(to, from)| *to = *from);
    truncated
}

impl Request {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        put_member(&self.from, &mut out);
        out.put_slice(&self.digest);
        put_full(self.full.as_ref(), &mut out);
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut buf = check_header(bytes)?;
        let from = get_member(&mut buf)?;
        let digest = get_digest(&mut buf)?;
        Ok(Self { from, digest, full: get_full(buf)? })
    }
}

impl Response {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        out.put_slice(&self.digest);
        put_full(self.full.as_ref(), &mut out);
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut buf = check_header(bytes)?;
        let digest = get_digest(&mut buf)?;
        Ok(Self { digest, full: get_full(buf)? })
    }
}

fn check_header(bytes: &[u8]) -> Result<&[u8], DecodeError> {
    if bytes.len() > MAX_SYNC {
        return Err(DecodeError::Long(bytes.len() - MAX_SYNC));
    }
    let mut buf = bytes;
    match buf.try_get_u8()? {
        VERSION => Ok(buf),
        value => Err(DecodeError::Unknown { what: "anti-entropy version", value }),
    }
}

fn get_digest(buf: &mut &[u8]) -> Result<Digest, DecodeError> {
    let mut digest = Digest::default();
    buf.try_copy_to_slice(&mut digest)?;
    Ok(digest)
}

fn put_full(full: Option<&FullState>, out: &mut Vec<u8>) {
    let Some(full) = full else { return out.put_u8(0) };
    out.put_u8(1);
    let members = &full.members[..full.members.len().min(MAX_MEMBERS)];
    out.put_u32(u32::try_from(members.len()).unwrap_or(u32::MAX));
    members.iter().for_each(|member| put_update(member, out));
    let hints = &full.hints[..full.hints.len().min(MAX_HINTS)];
    out.put_u32(u32::try_from(hints.len()).unwrap_or(u32::MAX));
    hints.iter().for_each(|hint| put_hint(hint, out));
}

/// Decodes the optional state that ends a message. Trailing bytes are an error.
fn get_full(mut buf: &[u8]) -> Result<Option<FullState>, DecodeError> {
    let full = match buf.try_get_u8()? {
        0 => None,
        1 => {
            let mut full = FullState::default();
            // The entry counts come from the peer, so do not use them to preallocate memory.
            for _ in 0..buf.try_get_u32()? {
                full.members.push(get_update(&mut buf)?);
            }
            for _ in 0..buf.try_get_u32()? {
                full.hints.push(get_hint(&mut buf)?);
            }
            Some(full)
        }
        value => return Err(DecodeError::Unknown { what: "anti-entropy part", value }),
    };
    if buf.is_empty() { Ok(full) } else { Err(DecodeError::Long(buf.len())) }
}

#[cfg(test)]
mod tests {
    use foca::State;
    use proptest::prelude::*;

    use super::*;
    use crate::wire::tests::{hint, member};

    fn full() -> impl Strategy<Value = FullState> {
        let update =
            (member(), any::<u16>(), 0..3usize).prop_map(|(member, incarnation, state)| {
                let state = [State::Alive, State::Suspect, State::Down][state];
                foca::Member::new(member, incarnation, state)
            });
        (prop::collection::vec(update, 0..20), prop::collection::vec(hint(), 0..20))
            .prop_map(|(members, hints)| FullState { members, hints })
    }

    fn request() -> impl Strategy<Value = Request> {
        (member(), any::<Digest>(), prop::option::of(full()))
            .prop_map(|(from, digest, full)| Request { from, digest, full })
    }

    proptest! {
        #[test]
        fn requests_and_responses_round_trip(request in request()) {
            prop_assert_eq!(Request::decode(&request.encode()), Ok(request.clone()));
            let response = Response { digest: request.digest, full: request.full };
            prop_assert_eq!(Response::decode(&response.encode()), Ok(response));
        }

        #[test]
        fn a_truncated_or_padded_request_is_refused(request in request(), at: prop::sample::Index) {
            let mut bytes = request.encode();
            prop_assert!(Request::decode(&bytes[..at.index(bytes.len())]).is_err());
            bytes.push(0);
            prop_assert!(Request::decode(&bytes).is_err());
        }

        #[test]
        fn garbage_never_panics(garbage in prop::collection::vec(any::<u8>(), 0..1400)) {
            let _ = Request::decode(&garbage);
            let _ = Response::decode(&garbage);
        }
    }
}
