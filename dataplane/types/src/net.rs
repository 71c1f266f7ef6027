//! Ports, protocols and sizes on the wire.

use core::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// Transport protocols that can be published and balanced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// TCP (RFC 9293).
    Tcp,
    /// UDP (RFC 768).
    Udp,
    /// SCTP (RFC 9260).
    Sctp,
}

impl Protocol {
    /// The IP protocol number.
    #[must_use]
    pub const fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
            Self::Sctp => 132,
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        })
    }
}

impl FromStr for Protocol {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "tcp" => Ok(Self::Tcp),
            "udp" => Ok(Self::Udp),
            "sctp" => Ok(Self::Sctp),
            other => Err(format!("protocol `{other}` is not supported: use tcp, udp or sctp")),
        }
    }
}

/// The largest IP packet that a link carries, in bytes, without its link-layer header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub struct Mtu(u32);

impl Mtu {
    /// The minimum MTU of an IPv6 link (RFC 8200 section 5).
    pub const MIN: Self = Self(1280);
    /// The maximum length of an IPv4 packet.
    pub const MAX: Self = Self(65_535);
    /// The standard MTU of Ethernet.
    pub const ETHERNET: Self = Self(1500);

    /// Creates an MTU in the range 68..=65535. 68 is IPv4's minimum (RFC 791).
    ///
    /// # Errors
    /// A message that names the value and the range.
    pub fn new(bytes: u32) -> Result<Self, String> {
        if (68..=Self::MAX.0).contains(&bytes) {
            Ok(Self(bytes))
        } else {
            Err(format!("MTU {bytes} is out of range 68..=65535"))
        }
    }

    /// The MTU in bytes.
    #[must_use]
    pub const fn get(self) -> u32 {
        self.0
    }

    /// The MTU inside ESP in UDP, over IPv4 or IPv6. The overhead is the outer IP header (20 or
    /// 40), UDP (8), ESP with its IV (16), inner UDP, VXLAN and Ethernet (30), the trailer (2) and
    /// the tag (16). ESP also pads to a multiple of four bytes (RFC 4303 section 2.4).
    #[must_use]
    pub const fn inside_esp(self, v6: bool) -> Self {
        let overhead = if v6 { 112 } else { 92 };
        Self(self.0.saturating_sub(overhead) & !3)
    }

    /// The `gso_max_size`, in bytes, for an interface on an encrypted network with this MTU.
    ///
    /// It is chosen so that all encrypted segments of one GSO frame fit in a single UDP send. Such
    /// a send takes at most 64 segments (`UDP_MAX_SEGMENTS`), and at most the size of an IP packet.
    #[must_use]
    pub const fn gso_inside_esp(self) -> u32 {
        let packets = 65_000 / (self.0 + 64);
        let packets = if packets < 64 { packets } else { 64 };
        // Find the largest `gso_max_size` at which TCP makes at most `packets` segments. TCP rounds
        // down to whole segments, so aim one byte short of `packets + 1` segments. A segment
        // carries the MTU less up to 72 bytes of headers.
        //
        // TCP first subtracts `MAX_TCP_HEADER + 1` from `gso_max_size`, so add the smallest value
        // of `MAX_TCP_HEADER` (include/net/tcp.h). That is 192. In kernels with wireless links or
        // tunnels, it is up to 320.
        let max_size = (packets + 1) * self.0.saturating_sub(72) + 192;
        if max_size < 65_536 { max_size } else { 65_536 }
    }

    /// The MTU inside a VXLAN tunnel over IPv4 or IPv6. The overhead is the outer IP (20 or 40),
    /// UDP (8), VXLAN (8) and inner Ethernet (14) headers.
    #[must_use]
    pub const fn inside_vxlan(self, v6: bool) -> Self {
        let overhead = if v6 { 70 } else { 50 };
        Self(self.0.saturating_sub(overhead))
    }

    /// The minimum underlay MTU that carries a packet of this size inside VXLAN.
    #[must_use]
    pub fn outside_vxlan(self, v6: bool) -> Self {
        Self(self.0 + if v6 { 70 } else { 50 }).min(Self::MAX)
    }

    /// The minimum underlay MTU that carries a packet of this size inside ESP.
    #[must_use]
    pub fn outside_esp(self, v6: bool) -> Self {
        Self(self.0.next_multiple_of(4) + if v6 { 112 } else { 92 }).min(Self::MAX)
    }
}

impl TryFrom<u32> for Mtu {
    type Error = String;
    fn try_from(bytes: u32) -> Result<Self, String> {
        Self::new(bytes)
    }
}

impl From<Mtu> for u32 {
    fn from(mtu: Mtu) -> Self {
        mtu.0
    }
}

impl fmt::Display for Mtu {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tunnel_overhead_is_subtracted() {
        let mtu = |bytes| Mtu::new(bytes).unwrap();
        assert_eq!(mtu(1500).inside_vxlan(false).get(), 1450);
        assert_eq!(mtu(1500).inside_vxlan(true).get(), 1430);
        assert_eq!(mtu(1500).inside_esp(false).get(), 1408);
        assert_eq!(mtu(1500).inside_esp(true).get(), 1388);
        for v6 in [false, true] {
            assert_eq!(mtu(1322).inside_vxlan(v6).outside_vxlan(v6).get(), 1322);
            assert_eq!(mtu(1322).inside_esp(v6).outside_esp(v6).get(), 1320);
        }
        // ESP pads to four bytes, so three more bytes of underlay MTU gain nothing.
        assert_eq!(mtu(1503).inside_esp(false).get(), 1408);
        assert_eq!(mtu(1504).inside_esp(false).get(), 1412);
    }

    #[test]
    fn a_gso_frame_fits_one_send() {
        for underlay in [576, 1280, 1500, 4000, 9000, 16_000, 65_535] {
            let mtu = Mtu::new(underlay).unwrap().inside_esp(false);
            let (headers, encrypted_len) = (72, mtu.get() + 64);
            // TCP subtracts `MAX_TCP_HEADER + 1` from `gso_max_size`. That amount depends on the
            // kernel's configuration, so try several values as `reserve`. `packets` is how many
            // segments TCP then makes of one GSO frame, ignoring `tcp_bound_to_half_wnd`.
            for reserve in [193, 257, 321] {
                let packets = (mtu.gso_inside_esp() - reserve) / (mtu.get() - headers);
                assert!(
                    packets <= 64 && packets * encrypted_len <= 65_507,
                    "{underlay}: {packets}"
                );
                let one_more = (packets + 1) * encrypted_len;
                assert!(packets == 64 || one_more > 65_000, "{underlay}: {packets}");
            }
        }
    }
}
