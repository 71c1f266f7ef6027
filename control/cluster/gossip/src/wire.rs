//! The format of a gossip datagram's payload, after decryption.
//!
//! The first byte says what follows: a packet of the SWIM library foca, or one of the messages that
//! mesh adds ([`Message`]). Integers are big endian. A member is encoded as its number (8 bytes),
//! id (16), `bump` (8; it grows with each restart of the daemon), address family (1 byte, with the
//! value 4 or 6), IP address (4 or 16) and port (2).
//!
//! A message that is relayed through a third member is preceded by an [`Envelope`].

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use bytes::{Buf, BufMut, TryGetError};
use foca::{Codec, Header, Incarnation, Message as Swim, State};
use mesh_types::{EndpointId, NodeId, NodeNumber};
use thiserror::Error;

use crate::{
    hint::{Hint, HintState, Subject},
    member::Member,
};

const SWIM: u8 = 0;
const HELLO: u8 = 1;
const ASK: u8 = 2;
const LEAVING: u8 = 3;
const HINTS: u8 = 4;
// Only clusters with outbound-only nodes use the kinds below.
const KEEPALIVE: u8 = 16;
const FORWARD: u8 = 17;
const FORWARDED: u8 = 18;

/// Marks a message that is relayed through a third member, because its recipient is outbound-only
/// (behind NAT, and not reachable directly).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Envelope {
    /// Asks the receiver to pass the message on to the node with this number.
    Forward(NodeNumber),
    /// Another member has relayed the message. The receiver must not relay it again.
    Forwarded,
}

impl Envelope {
    /// Puts the envelope before an encoded message.
    #[must_use]
    pub fn wrap(self, message: &[u8]) -> Vec<u8> {
        match self {
            Self::Forward(to) => [&[FORWARD][..], &to.get().to_be_bytes()[..], message].concat(),
            Self::Forwarded => [&[FORWARDED][..], message].concat(),
        }
    }

    /// Splits a gossip payload into the envelope and the message. Only a message that is relayed
    /// through a third member has an envelope.
    ///
    /// # Errors
    /// [`DecodeError`] if the envelope is malformed.
    pub fn split(payload: &[u8]) -> Result<(Option<Self>, &[u8]), DecodeError> {
        let mut buf = payload;
        let envelope = match buf.try_get_u8()? {
            FORWARD => Self::Forward(NodeNumber::new(buf.try_get_u64()?)?),
            FORWARDED => Self::Forwarded,
            _ => return Ok((None, payload)),
        };
        Ok((Some(envelope), buf))
    }
}

/// A decoded payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// A parsed foca packet.
    Swim(Packet),
    /// Asks the receiver to add the sender as a member. It does not name the receiver, because a
    /// joining node knows only its peers' addresses. The reply is a SWIM announcement.
    Hello(Member),
    /// Asks a suspect to prove that it is alive. This is Lifeguard's buddy system: the suspect
    /// learns of the suspicion directly from the suspecting node, even if the gossip about it is
    /// lost.
    Ask {
        /// The suspecting member.
        from: Member,
        /// The suspected member.
        suspect: Member,
        /// The suspected incarnation.
        incarnation: Incarnation,
    },
    /// The sender is leaving the cluster on purpose.
    Leaving(Member),
    /// Reports about endpoints and data paths (hints). The sender spreads its own reports, and
    /// passes on other nodes' reports.
    Hints {
        /// The sender. The hints may have been made by other nodes.
        from: Member,
        /// At most 255 hints.
        hints: Vec<Hint>,
    },
    /// Sent by an outbound-only member to a member that relays datagrams to it. It keeps the NAT
    /// mapping between them open.
    Keepalive {
        /// The outbound-only member.
        from: Member,
        /// The member that relays datagrams to `from`.
        to: Member,
    },
}

/// A parsed foca packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Packet {
    /// The source, the destination and the SWIM message.
    pub header: Header<Member>,
    /// The membership updates that the packet carries.
    pub updates: Vec<foca::Member<Member>>,
}

/// Why a payload could not be decoded or encoded.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// The payload is truncated.
    #[error("the payload is truncated")]
    Short,
    /// The payload has this many excess bytes.
    #[error("the payload has {0} trailing bytes")]
    Long(usize),
    /// A tag byte has an unknown value.
    #[error("unknown {what} {value}")]
    Unknown {
        /// The name of the field.
        what: &'static str,
        /// The unknown value.
        value: u8,
    },
    /// A number or id is outside its range.
    #[error("{0}")]
    Number(#[from] mesh_types::IdParseError),
    /// The output buffer is full.
    #[error("the datagram is full")]
    Full,
}

impl From<TryGetError> for DecodeError {
    fn from(_: TryGetError) -> Self {
        Self::Short
    }
}

impl Message {
    /// Returns the member that made the message.
    pub(crate) fn sender(&self) -> &Member {
        match self {
            Self::Swim(packet) => &packet.header.src,
            Self::Hello(from)
            | Self::Leaving(from)
            | Self::Ask { from, .. }
            | Self::Hints { from, .. }
            | Self::Keepalive { from, .. } => from,
        }
    }

    /// Returns the member to which the message is addressed, if it names one.
    pub(crate) fn receiver(&self) -> Option<&Member> {
        match self {
            Self::Swim(packet) => Some(&packet.header.dst),
            Self::Ask { suspect: to, .. } | Self::Keepalive { to, .. } => Some(to),
            Self::Hello(_) | Self::Leaving(_) | Self::Hints { .. } => None,
        }
    }

    /// Encodes the message as a payload.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(128);
        match self {
            Self::Swim(packet) => {
                out.push(SWIM);
                packet.put(&mut out);
            }
            Self::Hello(member) => {
                out.push(HELLO);
                put_member(member, &mut out);
            }
            Self::Ask { from, suspect, incarnation } => {
                out.push(ASK);
                put_member(from, &mut out);
                put_member(suspect, &mut out);
                out.put_u16(*incarnation);
            }
            Self::Leaving(member) => {
                out.push(LEAVING);
                put_member(member, &mut out);
            }
            Self::Keepalive { from, to } => {
                out.push(KEEPALIVE);
                put_member(from, &mut out);
                put_member(to, &mut out);
            }
            Self::Hints { from, hints } => {
                out.push(HINTS);
                put_member(from, &mut out);
                let count = u8::try_from(hints.len()).unwrap_or(u8::MAX);
                out.push(count);
                hints.iter().take(usize::from(count)).for_each(|hint| put_hint(hint, &mut out));
            }
        }
        out
    }

    /// Decodes a whole payload.
    ///
    /// # Errors
    /// [`DecodeError`] if the payload is malformed or has trailing bytes.
    pub fn decode(payload: &[u8]) -> Result<Self, DecodeError> {
        let mut buf = payload;
        let message = match buf.try_get_u8()? {
            SWIM => Self::Swim(Packet::get(&mut buf)?),
            HELLO => Self::Hello(get_member(&mut buf)?),
            ASK => Self::Ask {
                from: get_member(&mut buf)?,
                suspect: get_member(&mut buf)?,
                incarnation: buf.try_get_u16()?,
            },
            LEAVING => Self::Leaving(get_member(&mut buf)?),
            KEEPALIVE => Self::Keepalive { from: get_member(&mut buf)?, to: get_member(&mut buf)? },
            HINTS => {
                let from = get_member(&mut buf)?;
                let count = buf.try_get_u8()?;
                let hints = (0..count).map(|_| get_hint(&mut buf)).collect::<Result<_, _>>()?;
                Self::Hints { from, hints }
            }
            value => return Err(DecodeError::Unknown { what: "message kind", value }),
        };
        if buf.is_empty() { Ok(message) } else { Err(DecodeError::Long(buf.len())) }
    }

    /// Turns a packet that foca encoded into a payload, by prefixing the message kind.
    #[must_use]
    pub fn swim(packet: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(1 + packet.len());
        out.push(SWIM);
        out.extend_from_slice(packet);
        out
    }
}

impl Packet {
    /// Encodes the packet as foca reads it, without the message kind.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(256);
        self.put(&mut out);
        out
    }

    fn put(&self, out: &mut Vec<u8>) {
        put_header(&self.header, out);
        if carries_updates(&self.header.message) {
            // A datagram holds far fewer than 65,536 updates.
            out.put_u16(u16::try_from(self.updates.len()).unwrap_or(u16::MAX));
            for update in self.updates.iter().take(usize::from(u16::MAX)) {
                put_update(update, out);
            }
        }
    }

    fn get(buf: &mut &[u8]) -> Result<Self, DecodeError> {
        let header = get_header(buf)?;
        let mut updates = Vec::new();
        // The packet may end after the header, because foca omits the number of updates if there is
        // no room for it.
        if carries_updates(&header.message) && !buf.is_empty() {
            for _ in 0..buf.try_get_u16()? {
                updates.push(get_update(buf)?);
            }
        }
        Ok(Self { header, updates })
    }
}

fn carries_updates(message: &Swim<Member>) -> bool {
    !matches!(message, Swim::Announce | Swim::TurnUndead | Swim::Broadcast)
}

pub(crate) fn put_member(member: &Member, out: &mut Vec<u8>) {
    out.put_u64(member.number.get());
    out.put_u128(member.id.bits());
    out.put_u64(member.bump);
    match member.address.ip() {
        IpAddr::V4(ip) => {
            out.put_u8(4);
            out.put_slice(&ip.octets());
        }
        IpAddr::V6(ip) => {
            out.put_u8(6);
            out.put_slice(&ip.octets());
        }
    }
    out.put_u16(member.address.port());
}

pub(crate) fn get_member(buf: &mut impl Buf) -> Result<Member, DecodeError> {
    let number = NodeNumber::new(buf.try_get_u64()?)?;
    let id = NodeId::from_bits(buf.try_get_u128()?);
    let bump = buf.try_get_u64()?;
    let ip = match buf.try_get_u8()? {
        4 => IpAddr::V4(Ipv4Addr::from_bits(buf.try_get_u32()?)),
        6 => IpAddr::V6(Ipv6Addr::from_bits(buf.try_get_u128()?)),
        value => return Err(DecodeError::Unknown { what: "address family", value }),
    };
    let port = buf.try_get_u16()?;
    Ok(Member { number, id, address: SocketAddr::new(ip, port), bump })
}

pub(crate) fn put_update(update: &foca::Member<Member>, out: &mut Vec<u8>) {
    put_member(update.id(), out);
    out.put_u16(update.incarnation());
    out.put_u8(match update.state() {
        State::Alive => 0,
        State::Suspect => 1,
        State::Down => 2,
    });
}

pub(crate) fn get_update(buf: &mut impl Buf) -> Result<foca::Member<Member>, DecodeError> {
    let member = get_member(buf)?;
    let incarnation = buf.try_get_u16()?;
    let state = match buf.try_get_u8()? {
        0 => State::Alive,
        1 => State::Suspect,
        2 => State::Down,
        value => return Err(DecodeError::Unknown { what: "member state", value }),
    };
    Ok(foca::Member::new(member, incarnation, state))
}

pub(crate) fn put_hint(hint: &Hint, out: &mut Vec<u8>) {
    match hint.subject {
        Subject::Endpoint(endpoint) => {
            out.put_u8(0);
            out.put_u64(endpoint.get());
        }
        Subject::DataPath(node) => {
            out.put_u8(1);
            out.put_u64(node.get());
        }
    }
    out.put_u64(hint.owner.get());
    out.put_u64(hint.generation);
    out.put_u8(match hint.state {
        HintState::Ready => 0,
        HintState::Draining => 1,
        HintState::Dead => 2,
    });
}

pub(crate) fn get_hint(buf: &mut impl Buf) -> Result<Hint, DecodeError> {
    let subject = match buf.try_get_u8()? {
        0 => Subject::Endpoint(EndpointId::new(buf.try_get_u64()?)?),
        1 => Subject::DataPath(NodeNumber::new(buf.try_get_u64()?)?),
        value => return Err(DecodeError::Unknown { what: "hint subject", value }),
    };
    let owner = NodeNumber::new(buf.try_get_u64()?)?;
    let generation = buf.try_get_u64()?;
    let state = match buf.try_get_u8()? {
        0 => HintState::Ready,
        1 => HintState::Draining,
        2 => HintState::Dead,
        value => return Err(DecodeError::Unknown { what: "hint state", value }),
    };
    Ok(Hint { subject, owner, generation, state })
}

fn put_header(header: &Header<Member>, out: &mut Vec<u8>) {
    put_member(&header.src, out);
    out.put_u16(header.src_incarnation);
    put_member(&header.dst, out);
    let (kind, probe) = match &header.message {
        Swim::Ping(probe) => (0, Some((*probe, None))),
        Swim::Ack(probe) => (1, Some((*probe, None))),
        Swim::PingReq { target, probe_number } => (2, Some((*probe_number, Some(target)))),
        Swim::IndirectPing { origin, probe_number } => (3, Some((*probe_number, Some(origin)))),
        Swim::IndirectAck { target, probe_number } => (4, Some((*probe_number, Some(target)))),
        Swim::ForwardedAck { origin, probe_number } => (5, Some((*probe_number, Some(origin)))),
        Swim::Announce => (6, None),
        Swim::Feed => (7, None),
        Swim::Gossip => (8, None),
        Swim::Broadcast => (9, None),
        Swim::TurnUndead => (10, None),
    };
    out.put_u8(kind);
    if let Some((probe, third)) = probe {
        out.put_u8(probe);
        if let Some(member) = third {
            put_member(member, out);
        }
    }
}

fn get_header(buf: &mut impl Buf) -> Result<Header<Member>, DecodeError> {
    let src = get_member(buf)?;
    let src_incarnation = buf.try_get_u16()?;
    let dst = get_member(buf)?;
    let message = match buf.try_get_u8()? {
        0 => Swim::Ping(buf.try_get_u8()?),
        1 => Swim::Ack(buf.try_get_u8()?),
        kind @ 2..=5 => {
            let probe_number = buf.try_get_u8()?;
            let third = get_member(buf)?;
            match kind {
                2 => Swim::PingReq { target: third, probe_number },
                3 => Swim::IndirectPing { origin: third, probe_number },
                4 => Swim::IndirectAck { target: third, probe_number },
                _ => Swim::ForwardedAck { origin: third, probe_number },
            }
        }
        6 => Swim::Announce,
        7 => Swim::Feed,
        8 => Swim::Gossip,
        9 => Swim::Broadcast,
        10 => Swim::TurnUndead,
        value => return Err(DecodeError::Unknown { what: "SWIM message", value }),
    };
    Ok(Header { src, src_incarnation, dst, message })
}

/// Implements foca's `Codec` with this module's format.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct WireCodec;

fn put_all(bytes: &[u8], mut buf: impl BufMut) -> Result<(), DecodeError> {
    if buf.remaining_mut() < bytes.len() {
        return Err(DecodeError::Full);
    }
    buf.put_slice(bytes);
    Ok(())
}

impl Codec<Member> for WireCodec {
    type Error = DecodeError;

    fn encode_header(
        &mut self,
        header: &Header<Member>,
        buf: impl BufMut,
    ) -> Result<(), DecodeError> {
        let mut out = Vec::with_capacity(128);
        put_header(header, &mut out);
        put_all(&out, buf)
    }

    fn decode_header(&mut self, mut buf: impl Buf) -> Result<Header<Member>, DecodeError> {
        get_header(&mut buf)
    }

    fn encode_member(
        &mut self,
        member: &foca::Member<Member>,
        buf: impl BufMut,
    ) -> Result<(), DecodeError> {
        let mut out = Vec::with_capacity(64);
        put_update(member, &mut out);
        put_all(&out, buf)
    }

    fn decode_member(&mut self, mut buf: impl Buf) -> Result<foca::Member<Member>, DecodeError> {
        get_update(&mut buf)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;

    pub(crate) fn hint() -> impl Strategy<Value = Hint> {
        let subject = prop_oneof![
            (1..=EndpointId::MAX.get())
                .prop_map(|endpoint| Subject::Endpoint(EndpointId::new(endpoint).unwrap())),
            (1..=NodeNumber::MAX.get())
                .prop_map(|node| Subject::DataPath(NodeNumber::new(node).unwrap())),
        ];
        (subject, 1..=NodeNumber::MAX.get(), any::<u64>(), 0..3usize).prop_map(
            |(subject, owner, generation, state)| Hint {
                subject,
                owner: NodeNumber::new(owner).unwrap(),
                generation,
                state: [HintState::Ready, HintState::Draining, HintState::Dead][state],
            },
        )
    }

    pub(crate) fn member() -> impl Strategy<Value = Member> {
        (1..=NodeNumber::MAX.get(), any::<u128>(), any::<SocketAddr>(), any::<u64>()).prop_map(
            |(number, id, address, bump)| Member {
                number: NodeNumber::new(number).unwrap(),
                id: NodeId::from_bits(id),
                // Clear the IPv6 flow label and scope id, because the wire format does not carry
                // them.
                address: SocketAddr::new(address.ip(), address.port()),
                bump,
            },
        )
    }

    fn swim() -> impl Strategy<Value = Swim<Member>> {
        prop_oneof![
            any::<u8>().prop_map(Swim::Ping),
            any::<u8>().prop_map(Swim::Ack),
            (member(), any::<u8>())
                .prop_map(|(target, probe_number)| Swim::PingReq { target, probe_number }),
            (member(), any::<u8>())
                .prop_map(|(origin, probe_number)| Swim::IndirectPing { origin, probe_number }),
            (member(), any::<u8>())
                .prop_map(|(target, probe_number)| Swim::IndirectAck { target, probe_number }),
            (member(), any::<u8>())
                .prop_map(|(origin, probe_number)| Swim::ForwardedAck { origin, probe_number }),
            Just(Swim::Feed),
            Just(Swim::Gossip),
        ]
    }

    fn message() -> impl Strategy<Value = Message> {
        let update = (member(), any::<u16>(), 0..3).prop_map(|(member, incarnation, state)| {
            let state = [State::Alive, State::Suspect, State::Down][state as usize];
            foca::Member::new(member, incarnation, state)
        });
        let packet =
            (member(), any::<u16>(), member(), swim(), prop::collection::vec(update, 0..20))
                .prop_map(|(src, src_incarnation, dst, message, updates)| {
                    let header = Header { src, src_incarnation, dst, message };
                    Message::Swim(Packet { header, updates })
                });
        prop_oneof![
            packet,
            member().prop_map(Message::Hello),
            (member(), member(), any::<u16>()).prop_map(|(from, suspect, incarnation)| {
                Message::Ask { from, suspect, incarnation }
            }),
            member().prop_map(Message::Leaving),
            (member(), member()).prop_map(|(from, to)| Message::Keepalive { from, to }),
            (member(), prop::collection::vec(hint(), 0..32))
                .prop_map(|(from, hints)| Message::Hints { from, hints }),
        ]
    }

    proptest! {
        #[test]
        fn messages_round_trip(message in message()) {
            prop_assert_eq!(Message::decode(&message.encode()), Ok(message));
        }

        #[test]
        fn envelopes_round_trip_and_do_not_nest(message in message(), to in member()) {
            let bytes = message.encode();
            prop_assert_eq!(Envelope::split(&bytes), Ok((None, &bytes[..])));
            for envelope in [Envelope::Forward(to.number), Envelope::Forwarded] {
                let wrapped = envelope.wrap(&bytes);
                prop_assert_eq!(Envelope::split(&wrapped), Ok((Some(envelope), &bytes[..])));
                prop_assert!(Message::decode(&wrapped).is_err());
            }
        }

        #[test]
        fn a_truncated_message_is_refused(message in message(), at: prop::sample::Index) {
            let bytes = message.encode();
            let cut = &bytes[..at.index(bytes.len())];
            // A truncated message must fail to decode. The exception is a foca packet that is cut
            // right after its header, which is valid and has no updates.
            match (Message::decode(cut), &message) {
                (Err(_), _) => {}
                (Ok(Message::Swim(got)), Message::Swim(sent)) => {
                    prop_assert_eq!(&got.header, &sent.header);
                    prop_assert!(got.updates.is_empty());
                }
                (Ok(got), _) => prop_assert!(false, "read {:?}", got),
            }
        }

        #[test]
        fn garbage_never_panics(garbage in prop::collection::vec(any::<u8>(), 0..1400)) {
            let _ = Message::decode(&garbage);
            let _ = Envelope::split(&garbage);
        }
    }
}
