//! Long lists of ports. With `#[serde(with)]`, such a list has one entry for each range, because
//! each task has copies of its host ports in the store and in a record that many nodes receive.

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

use crate::{Protocol, spec::PortSpec};

/// The most ports of a service, or of an attachment's interface. Each adds about 120 bytes to a
/// service's raft log entry, which is limited to 2 MiB. The usual range of RTP has 16,385 ports.
pub const PORTS_MAX: usize = 16_500;
/// The most published ports and host ports that a node's maps hold.
pub const NODE_PORTS_MAX: usize = 32_768;
/// The most pairs of a port and an address to which it is bound that a node's maps hold.
pub const NODE_PAIRS_MAX: usize = 65_536;
/// The most of those pairs whose port has several owners.
pub const NODE_SHARED_PAIRS_MAX: usize = 8192;
/// The longest list that is stored and sent with an entry for each port.
const PLAIN_MAX: usize = 4096;
/// Every port of every protocol.
const DECODED_MAX: usize = 3 << 16;

/// Those of a task's target ports on which it should always listen. A program with a large range of
/// UDP ports, as for RTP, opens each only while it needs it.
pub fn always_open<'a>(
    ports: impl Iterator<Item = &'a (Protocol, u16)> + Clone,
) -> impl Iterator<Item = &'a (Protocol, u16)> {
    const RANGE_MIN: usize = 32;
    let mut udp = Vec::from_iter(ports.clone().filter(|it| it.0 == Protocol::Udp).map(|it| it.1));
    udp.sort_unstable();
    let runs = udp.chunk_by(|port, next| next - port <= 1);
    let ranged = Vec::from_iter(runs.filter(|run| run.len() >= RANGE_MIN).flatten().copied());
    ports.filter(move |it| it.0 != Protocol::Udp || ranged.binary_search(&it.1).is_err())
}

#[derive(Serialize, Deserialize)]
struct Range {
    protocol: Protocol,
    target: u16,
    published: u16,
    /// How many ports follow the first.
    #[serde(default)]
    more: u16,
}

/// # Errors
/// Those of the serializer.
pub fn serialize<S: Serializer>(ports: &[PortSpec], serializer: S) -> Result<S::Ok, S::Error> {
    if ports.len() <= PLAIN_MAX {
        return ports.serialize(serializer);
    }
    let runs = ports.chunk_by(|port, next| after(*port, 1) == Some(*next));
    let ranges = runs.map(|run| {
        let PortSpec { protocol, target, published } = run[0];
        Range { protocol, target, published, more: run[run.len() - 1].target - target }
    });
    Vec::from_iter(ranges).serialize(serializer)
}

/// # Errors
/// Those of the deserializer, or a range has ports that do not exist.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<PortSpec>, D::Error> {
    let mut ports = Vec::new();
    for Range { protocol, target, published, more } in Vec::deserialize(deserializer)? {
        for offset in 0..=more {
            let port = after(PortSpec { protocol, target, published }, offset);
            let port = port.filter(|_| ports.len() < DECODED_MAX);
            ports.push(port.ok_or_else(|| D::Error::custom("a range has too many ports"))?);
        }
    }
    Ok(ports)
}

fn after(port: PortSpec, offset: u16) -> Option<PortSpec> {
    let (target, published) =
        (port.target.checked_add(offset)?, port.published.checked_add(offset)?);
    Some(PortSpec { target, published, ..port })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Ports(#[serde(with = "super")] Vec<PortSpec>);

    fn udp(port: u16) -> PortSpec {
        PortSpec { protocol: Protocol::Udp, target: port, published: port }
    }

    #[test]
    fn a_range_of_udp_ports_need_not_be_open() {
        let open = |protocol, last| {
            always_open(Vec::from_iter((1..=last).map(|it| (protocol, it))).iter()).count()
        };
        assert_eq!(
            [open(Protocol::Udp, 31), open(Protocol::Udp, 32), open(Protocol::Tcp, 32)],
            [31, 0, 32]
        );
        let with_sip = Vec::from_iter((100..200).chain([5060]).map(|it| (Protocol::Udp, it)));
        assert!(always_open(with_sip.iter()).eq(&[(Protocol::Udp, 5060)]));
    }

    #[test]
    fn only_a_long_list_has_ranges() {
        let long = Ports([5060].into_iter().chain(49_000..=u16::MAX).chain([0]).map(udp).collect());
        let bytes = rmp_serde::to_vec_named(&long).unwrap();
        assert!(bytes.len() < 200, "{} bytes", bytes.len());
        assert_eq!(rmp_serde::from_slice::<Ports>(&bytes).unwrap(), long);

        let short = Ports((1..=4096).map(udp).collect());
        let released = rmp_serde::to_vec_named(&short.0).unwrap();
        assert_eq!(rmp_serde::to_vec_named(&short).unwrap(), released);
        assert_eq!(rmp_serde::from_slice::<Ports>(&released).unwrap(), short);
    }

    #[test]
    fn ranges_cannot_name_more_ports_than_exist() {
        let decode = |published, count| {
            let range = |_| Range { protocol: Protocol::Udp, target: 0, published, more: u16::MAX };
            let bytes = rmp_serde::to_vec_named(&Vec::from_iter((0..count).map(range))).unwrap();
            rmp_serde::from_slice::<Ports>(&bytes).is_ok()
        };
        assert_eq!([decode(0, 3), decode(0, 4), decode(1, 1)], [true, false, false]);
    }
}
