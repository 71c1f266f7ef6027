//! Encodes and decodes XFRM netlink messages for SAs and policies (`include/uapi/linux/xfrm.h`).
//!
//! `netlink-packet-xfrm` is not used, because it copies the keys of every SA that it encodes or
//! parses into buffers that it never wipes.

use std::net::IpAddr;

use mesh_esp::{KeyMaterial, Suite};
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use serde::{Deserialize, Serialize};
use zeroize::Zeroize as _;

use crate::netlink::{Request, address_of, attrs, family, octets, text_of, u16_at, u32_at};

const XFRM_MSG_NEWSA: u16 = 0x10;
const XFRM_MSG_DELSA: u16 = 0x11;
const XFRM_MSG_GETSA: u16 = 0x12;
const XFRM_MSG_DELPOLICY: u16 = 0x14;
const XFRM_MSG_GETPOLICY: u16 = 0x15;
const XFRM_MSG_UPDPOLICY: u16 = 0x19;

const XFRMA_ENCAP: u16 = 4;
const XFRMA_TMPL: u16 = 5;
const XFRMA_ALG_AEAD: u16 = 18;
const XFRMA_REPLAY_ESN_VAL: u16 = 23;

const XFRM_MODE_TRANSPORT: u8 = 0;
const XFRM_STATE_ESN: u8 = 128;
const UDP_ENCAP_ESPINUDP: u16 = 2;
/// The length of the authentication tag, in bits.
const ICV_BITS: u32 = 128;

// Sizes of the structs, and offsets of their fields.
const ADDRESS: usize = 16;
const SELECTOR: usize = 56;
const LIFETIME: usize = 64;
const SA: usize = 224;
const SA_ID: usize = 56;
const SA_FROM: usize = 80;
const SA_LIMITS: usize = 96;
const SA_CURRENT: usize = 160;
const SA_STATS: usize = 192;
const SA_REQID: usize = 208;
const SA_FAMILY: usize = 212;
const SA_MODE: usize = 214;
const SA_FLAGS: usize = 216;
const POLICY: usize = 168;
const POLICY_PRIORITY: usize = 152;
const POLICY_DIRECTION: usize = 160;
const POLICY_ACTION: usize = 161;
const TEMPLATE: usize = 64;
const ALGORITHM_NAME: usize = 64;
const REPLAY: usize = 24;

/// The maximum number of packets that a kernel's replay window spans (`XFRMA_REPLAY_ESN_MAX`).
pub(crate) const WINDOW: u32 = 4096;

const UDP: u8 = 17;
const ESP: u8 = 50;

/// A security association (SA), either desired or observed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Sa {
    pub(crate) from: IpAddr,
    pub(crate) to: IpAddr,
    pub(crate) spi: u32,
    /// Ties the SA to its policies. All SAs of one peer have the same value.
    pub(crate) reqid: u32,
    /// `None` for a cipher that we do not use.
    pub(crate) suite: Option<Suite>,
    /// All zeros if the kernel hides the keys (lockdown).
    pub(crate) keys: KeyMaterial,
    /// The UDP encapsulation's source and destination ports.
    pub(crate) ports: Option<(u16, u16)>,
    /// Extended sequence numbers.
    pub(crate) esn: bool,
    /// Packets that the replay window spans.
    pub(crate) window: u32,
}

/// The counters of an SA.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Usage {
    /// Packets sent by an outbound SA, or decrypted by an inbound SA.
    pub packets: u64,
    /// The bytes in those packets.
    pub bytes: u64,
    /// The latest sequence number: an outbound SA's counter, or the top of the replay window.
    pub sequence: u64,
    /// Packets that were seen before, or are older than the window.
    pub replay_drops: u64,
    /// Packets that failed authentication.
    pub auth_drops: u64,
}

fn suite_of(name: &str) -> Option<Suite> {
    [Suite::Aes256Gcm, Suite::Chacha20Poly1305].into_iter().find(|suite| suite.xfrm_name() == name)
}

fn put(bytes: &mut [u8], at: usize, value: &[u8]) {
    bytes[at..at + value.len()].copy_from_slice(value);
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_ne_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}

fn u16_be_at(bytes: &[u8], at: usize) -> Option<u16> {
    u16_at(bytes, at).map(u16::from_be)
}

/// Decodes the address in one of XFRM's 16-byte fields.
fn address_at(family: u16, bytes: &[u8], at: usize) -> Option<IpAddr> {
    let len = match i32::from(family) {
        libc::AF_INET => 4,
        libc::AF_INET6 => ADDRESS,
        _ => return None,
    };
    address_of(bytes.get(at..at + len)?)
}

/// Encodes an XFRM lifetime without limits. None are needed, because the daemon's keyring tracks
/// each key's usage and replaces it in time.
fn unlimited() -> [u8; LIFETIME] {
    let mut bytes = [0; LIFETIME];
    // The soft and hard limits on bytes and packets. The time limits stay 0, which means none.
    bytes[..32].fill(0xff);
    bytes
}

impl Sa {
    /// Builds the request that creates the SA. It fails if an SA has the same destination and SPI.
    pub(crate) fn add(&self) -> Option<Request> {
        let suite = self.suite?;
        let mut info = [0; SA];
        put(&mut info, SA_ID, &octets(self.to));
        put(&mut info, SA_ID + ADDRESS, &self.spi.to_be_bytes());
        info[SA_ID + ADDRESS + 4] = ESP;
        put(&mut info, SA_FROM, &octets(self.from));
        put(&mut info, SA_LIMITS, &unlimited());
        put(&mut info, SA_REQID, &self.reqid.to_ne_bytes());
        put(&mut info, SA_FAMILY, &u16::from(family(self.to)).to_ne_bytes());
        info[SA_MODE] = XFRM_MODE_TRANSPORT;
        info[SA_FLAGS] = if self.esn { XFRM_STATE_ESN } else { 0 };

        let name = suite.xfrm_name().as_bytes();
        let KeyMaterial { key, salt } = &self.keys;
        let mut aead = vec![0; ALGORITHM_NAME + 8];
        put(&mut aead, 0, name);
        let bits = 8 * (key.len() + salt.len()) as u32;
        put(&mut aead, ALGORITHM_NAME, &bits.to_ne_bytes());
        put(&mut aead, ALGORITHM_NAME + 4, &ICV_BITS.to_ne_bytes());
        aead.extend_from_slice(key);
        aead.extend_from_slice(salt);

        let words = self.window.div_ceil(32);
        let mut replay = vec![0; REPLAY + 4 * words as usize];
        put(&mut replay, 0, &words.to_ne_bytes());
        put(&mut replay, 20, &self.window.to_ne_bytes());

        let mut request = Request::new(XFRM_MSG_NEWSA, NLM_F_CREATE | NLM_F_EXCL, &info)
            .attr(XFRMA_ALG_AEAD, &aead)
            .attr(XFRMA_REPLAY_ESN_VAL, &replay);
        aead.zeroize();
        if let Some((from, to)) = self.ports {
            let mut encap = [0; 8 + ADDRESS];
            put(&mut encap, 0, &UDP_ENCAP_ESPINUDP.to_ne_bytes());
            put(&mut encap, 2, &from.to_be_bytes());
            put(&mut encap, 4, &to.to_be_bytes());
            request = request.attr(XFRMA_ENCAP, &encap);
        }
        Some(request)
    }

    /// Builds the request that deletes the SA with this destination and SPI.
    pub(crate) fn delete(&self) -> Request {
        let mut id = [0; 24];
        put(&mut id, 0, &octets(self.to));
        put(&mut id, ADDRESS, &self.spi.to_be_bytes());
        put(&mut id, 20, &u16::from(family(self.to)).to_ne_bytes());
        id[22] = ESP;
        Request::new(XFRM_MSG_DELSA, 0, &id)
    }

    /// Builds the request that lists all SAs.
    pub(crate) fn dump() -> Request {
        Request::new(XFRM_MSG_GETSA, 0, &[])
    }

    /// Parses an ESP SA in transport mode. Returns `None` for other kinds and malformed messages.
    pub(crate) fn parse(body: &[u8]) -> Option<(Self, Usage)> {
        let (info, rest) = body.split_at_checked(SA)?;
        let family = u16_at(info, SA_FAMILY)?;
        if info[SA_MODE] != XFRM_MODE_TRANSPORT || info[SA_ID + ADDRESS + 4] != ESP {
            return None;
        }
        let mut sa = Self {
            from: address_at(family, info, SA_FROM)?,
            to: address_at(family, info, SA_ID)?,
            spi: u32_at(info, SA_ID + ADDRESS).map(u32::from_be)?,
            reqid: u32_at(info, SA_REQID)?,
            suite: None,
            keys: KeyMaterial { key: [0; 32], salt: [0; 4] },
            ports: None,
            esn: info[SA_FLAGS] & XFRM_STATE_ESN != 0,
            window: info[SA_MODE + 1].into(),
        };
        let mut usage = Usage {
            bytes: u64_at(info, SA_CURRENT)?,
            packets: u64_at(info, SA_CURRENT + 8)?,
            sequence: 0,
            replay_drops: u64::from(u32_at(info, SA_STATS)?)
                + u64::from(u32_at(info, SA_STATS + 4)?),
            auth_drops: u32_at(info, SA_STATS + 8)?.into(),
        };
        for (kind, value) in attrs(rest) {
            match kind {
                XFRMA_ALG_AEAD => {
                    let icv = u32_at(value, ALGORITHM_NAME + 4)?;
                    let (key, salt) = value.get(ALGORITHM_NAME + 8..)?.split_at_checked(32)?;
                    if let (Ok(key), Ok(salt), ICV_BITS) = (key.try_into(), salt.try_into(), icv) {
                        sa.keys = KeyMaterial { key, salt };
                        sa.suite = suite_of(&text_of(value.get(..ALGORITHM_NAME)?));
                    }
                }
                XFRMA_ENCAP if u16_at(value, 0)? == UDP_ENCAP_ESPINUDP => {
                    sa.ports = Some((u16_be_at(value, 2)?, u16_be_at(value, 4)?));
                }
                XFRMA_REPLAY_ESN_VAL => {
                    sa.window = u32_at(value, 20)?;
                    let long = |low, high| Some(u64::from(high?) << 32 | u64::from(low?));
                    let out = long(u32_at(value, 4), u32_at(value, 12))?;
                    // The kernel reports an outbound and an inbound sequence number. An SA advances
                    // only the one for its direction, so take the larger.
                    usage.sequence = out.max(long(u32_at(value, 8), u32_at(value, 16))?);
                }
                _ => {}
            }
        }
        Some((sa, usage))
    }
}

/// The direction of the traffic that a policy applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Direction {
    /// Packets that this machine receives.
    In = 0,
    /// Packets that this machine sends.
    Out = 1,
}

/// The traffic that a policy matches: UDP to one port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Selector {
    pub(crate) direction: Direction,
    /// The source and destination addresses, or `None` for any.
    pub(crate) between: Option<(IpAddr, IpAddr)>,
    /// Whether addresses are IPv6.
    pub(crate) v6: bool,
    /// The destination port.
    pub(crate) port: u16,
}

/// What a policy does with a matching packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    /// Drops the packet.
    Block,
    /// Requires ESP, through a transport-mode SA between the packet's own source and destination
    /// addresses.
    Esp {
        /// The SA's reqid.
        reqid: u32,
        /// The SA's SPI, or zero for any.
        spi: u32,
    },
    /// An action that we never request.
    Other,
}

/// A policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Policy {
    pub(crate) selector: Selector,
    pub(crate) action: Action,
    /// Among the policies that match a packet, the one with the lowest value applies.
    pub(crate) priority: u32,
}

const XFRM_POLICY_ALLOW: u8 = 0;
const XFRM_POLICY_BLOCK: u8 = 1;
/// The offset of a template's `optional` flag. If it is unset, a packet must use a matching SA.
const TEMPLATE_OPTIONAL: usize = 50;

impl Selector {
    fn encode(&self) -> [u8; SELECTOR] {
        let mut bytes = [0; SELECTOR];
        if let Some((from, to)) = self.between {
            put(&mut bytes, 0, &octets(to));
            put(&mut bytes, ADDRESS, &octets(from));
            let bits = if self.v6 { 128 } else { 32 };
            bytes[42..44].fill(bits);
        }
        put(&mut bytes, 32, &self.port.to_be_bytes());
        bytes[34..36].fill(0xff);
        let family = if self.v6 { libc::AF_INET6 } else { libc::AF_INET };
        put(&mut bytes, 40, &(family as u16).to_ne_bytes());
        bytes[44] = UDP;
        bytes
    }

    fn parse(bytes: &[u8], direction: Direction) -> Option<Self> {
        let family = u16_at(bytes, 40)?;
        let v6 = i32::from(family) == libc::AF_INET6;
        let between = match (bytes.get(42)?, bytes.get(43)?) {
            (0, 0) => None,
            _ => Some((address_at(family, bytes, ADDRESS)?, address_at(family, bytes, 0)?)),
        };
        let selector = Self { direction, between, v6, port: u16_be_at(bytes, 32)? };
        // Encoding the selector again must give the same bytes. Otherwise it uses a field that mesh
        // never sets, so it belongs to another program.
        (selector.encode() == *bytes).then_some(selector)
    }

    /// Builds the request that deletes the policy with this selector.
    pub(crate) fn delete(&self) -> Request {
        let mut id = [0; SELECTOR + 8];
        put(&mut id, 0, &self.encode());
        id[SELECTOR + 4] = self.direction as u8;
        Request::new(XFRM_MSG_DELPOLICY, 0, &id)
    }
}

impl Policy {
    /// Builds the request that creates the policy, or atomically replaces the one with its
    /// selector.
    pub(crate) fn set(&self) -> Request {
        let mut info = [0; POLICY];
        put(&mut info, 0, &self.selector.encode());
        put(&mut info, SELECTOR, &unlimited());
        put(&mut info, POLICY_PRIORITY, &self.priority.to_ne_bytes());
        info[POLICY_DIRECTION] = self.selector.direction as u8;
        let blocks = self.action == Action::Block;
        info[POLICY_ACTION] = if blocks { XFRM_POLICY_BLOCK } else { XFRM_POLICY_ALLOW };
        let request = Request::new(XFRM_MSG_UPDPOLICY, NLM_F_CREATE, &info);
        match self.template() {
            Some(template) => request.attr(XFRMA_TMPL, &template),
            None => request,
        }
    }

    fn template(&self) -> Option<[u8; TEMPLATE]> {
        let (Action::Esp { reqid, spi }, Some((from, to))) = (self.action, self.selector.between)
        else {
            return None;
        };
        let mut bytes = [0; TEMPLATE];
        put(&mut bytes, 0, &octets(to));
        put(&mut bytes, ADDRESS, &spi.to_be_bytes());
        bytes[20] = ESP;
        put(&mut bytes, 24, &u16::from(family(to)).to_ne_bytes());
        put(&mut bytes, 28, &octets(from));
        put(&mut bytes, 44, &reqid.to_ne_bytes());
        bytes[48] = XFRM_MODE_TRANSPORT;
        // Allow any algorithm, since the SA determines it.
        bytes[52..].fill(0xff);
        Some(bytes)
    }

    /// Builds the request that lists all policies.
    pub(crate) fn dump() -> Request {
        Request::new(XFRM_MSG_GETPOLICY, 0, &[])
    }

    /// Whether a policy of any kind demands IPsec for the host's own packets. Those of a socket, an
    /// XFRM interface or a mark apply only to what is sent through that.
    pub(crate) fn demands_ipsec(body: &[u8]) -> bool {
        const XFRMA_MARK: u16 = 21;
        const XFRMA_IF_ID: u16 = 31;
        let Some((info, rest)) = body.split_at_checked(POLICY) else { return false };
        let has = |wanted| attrs(rest).any(|(kind, _)| kind == wanted);
        info[POLICY_DIRECTION] <= 1 && has(XFRMA_TMPL) && !has(XFRMA_IF_ID) && !has(XFRMA_MARK)
    }

    /// Parses a policy for UDP to one port. Returns `None` for any other policy.
    pub(crate) fn parse(body: &[u8]) -> Option<Self> {
        let (info, rest) = body.split_at_checked(POLICY)?;
        let direction = match info[POLICY_DIRECTION] {
            0 => Direction::In,
            1 => Direction::Out,
            _ => return None,
        };
        let mut policy = Self {
            selector: Selector::parse(&info[..SELECTOR], direction)?,
            action: Action::Other,
            priority: u32_at(info, POLICY_PRIORITY)?,
        };
        let templates = attrs(rest).find(|(kind, _)| *kind == XFRMA_TMPL).map(|(_, all)| all);
        policy.action = match (info[POLICY_ACTION], templates) {
            (XFRM_POLICY_BLOCK, _) => Action::Block,
            (XFRM_POLICY_ALLOW, Some(template)) if template.len() == TEMPLATE => Action::Esp {
                reqid: u32_at(template, 44)?,
                spi: u32_at(template, ADDRESS).map(u32::from_be)?,
            },
            _ => Action::Other,
        };
        if let (Some(ours), Some(found)) = (policy.template(), templates) {
            if ours[..TEMPLATE_OPTIONAL + 1] != found[..TEMPLATE_OPTIONAL + 1] {
                policy.action = Action::Other;
            }
        } else if matches!(policy.action, Action::Esp { .. }) {
            policy.action = Action::Other;
        }
        Some(policy)
    }
}

#[cfg(test)]
mod tests;
