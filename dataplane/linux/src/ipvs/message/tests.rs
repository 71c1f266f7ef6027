//! Tests the messages against bytes derived from the kernel's header, and against garbage.

use proptest::prelude::*;

use super::*;

const FAMILY: Family = Family(0x23);

fn hex(text: &str) -> Vec<u8> {
    let digits: String = text.split_whitespace().collect();
    let byte = |at: usize| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
    (0..digits.len()).step_by(2).map(byte).collect()
}

#[test]
#[cfg(target_endian = "little")]
fn requests_are_these_bytes() {
    let key = Virtual { protocol: Protocol::Tcp, at: "192.0.2.1:8080".parse().unwrap() };
    let name = "0600 0100 0200 0000  0600 0200 0600 0000
        1400 0300 c0000201 00000000 00000000 00000000  0600 0400 1f90 0000";
    let scheduler = Scheduler { name: "mh".to_owned(), flags: 0x18 };
    let service = format!(
        "0101 0000  5400 0180 {name}  0700 0600 6d68 0000  0c00 0700 18000000 ffffffff
        0800 0800 00000000  0800 0900 ffffffff"
    );
    assert_eq!(FAMILY.service(Command::NewService, key, Some(&scheduler)).body(), hex(&service));
    let server = format!(
        "0501 0000  3000 0180 {name}  4800 0280  0600 0b00 0a00 0000
        1400 0100 fd000000 00000000 00000000 00000007  0600 0200 0050 0000
        0800 0300 03000000  0800 0400 05000000  0800 0500 00000000  0800 0600 00000000"
    );
    let at = "[fd00::7]:80".parse().unwrap();
    assert_eq!(FAMILY.server(Command::NewDest, key, at, Some(5)).body(), hex(&server));
    let timeouts = "0c01 0000  0800 0400 01000000  0800 0500 02000000  0800 0600 03000000";
    assert_eq!(FAMILY.set_timeouts([1, 2, 3]).body(), hex(timeouts));
    assert_eq!(Family::id_request().body(), hex("0301 0000  0900 0200 49505653 00000000"));
}

fn any_address() -> impl Strategy<Value = SocketAddr> {
    let v4 = any::<[u8; 4]>().prop_map(IpAddr::from);
    let v6 = any::<[u8; 16]>().prop_map(IpAddr::from);
    (prop_oneof![v4, v6], any::<u16>()).prop_map(SocketAddr::from)
}

proptest! {
    /// An encoded request must parse back to the same values. The reply parsers can read it,
    /// because the kernel's replies use the same attributes as requests.
    #[test]
    fn encoding_round_trips(
        (published, at) in (any_address(), any_address()),
        (tcp, flags, weight, seconds) in any::<(bool, u32, u32, Timeouts)>(),
        name in "[a-z]{1,15}",
    ) {
        let protocol = if tcp { Protocol::Tcp } else { Protocol::Udp };
        let key = Virtual { protocol, at: published };
        let hashed = Scheduler { name: name.clone(), flags: flags | SVC_F_HASHED };
        let service = FAMILY.service(Command::NewService, key, Some(&hashed));
        let scheduler = Scheduler { name, flags: flags & !SVC_F_HASHED };
        prop_assert_eq!(parse_service(service.body()), Some((key, scheduler)));
        let server = FAMILY.server(Command::NewDest, key, at, Some(weight));
        prop_assert_eq!(parse_server(server.body()), Some(HeldServer { at, weight, plain: true }));
        prop_assert_eq!(parse_timeouts(FAMILY.set_timeouts(seconds).body()), Some(seconds));
    }

    #[test]
    fn damage_never_panics(at in any_address(), offset: prop::sample::Index, byte: u8, cut: bool) {
        let key = Virtual { protocol: Protocol::Udp, at };
        let scheduler = Scheduler { name: "rr".to_owned(), flags: 0 };
        for request in [
            FAMILY.service(Command::NewService, key, Some(&scheduler)),
            FAMILY.server(Command::NewDest, key, at, Some(1)),
        ] {
            let mut bytes = request.body().to_vec();
            let offset = offset.index(bytes.len());
            if cut {
                bytes.truncate(offset);
            } else {
                bytes[offset] = byte;
            }
            let read = (parse_service(&bytes), parse_server(&bytes));
            prop_assert!(!cut || read == (None, None));
            let _ = (parse_timeouts(&bytes), Family::parse(&bytes));
        }
    }
}
