//! Tests the messages against the C layouts of `linux/xfrm.h`, and against malformed replies.

use mesh_net_types::Suite;
use proptest::prelude::*;

use super::*;

/// Decodes hexadecimal digits, ignoring whitespace.
fn hex(digits: &str) -> Vec<u8> {
    let digits: Vec<u8> = digits.chars().filter_map(|c| Some(c.to_digit(16)? as u8)).collect();
    digits.chunks(2).map(|pair| pair[0] << 4 | pair[1]).collect()
}

fn sa() -> Sa {
    Sa {
        from: "192.0.2.1".parse().unwrap(),
        to: "192.0.2.2".parse().unwrap(),
        spi: 0xc0ff_ee01,
        reqid: 0x6d00_0002,
        suite: Some(Suite::Aes256Gcm),
        keys: KeyMaterial { key: [0xaa; 32], salt: [0xbb; 4] },
        ports: Some((4500, 4501)),
        esn: true,
        window: WINDOW,
    }
}

fn policy() -> Policy {
    let Sa { from, to, spi, reqid, .. } = sa();
    Policy {
        selector: Selector {
            direction: Direction::Out,
            between: Some((from, to)),
            v6: false,
            port: 4790,
        },
        action: Action::Esp { reqid, spi },
        priority: 108,
    }
}

fn attr_of(bytes: &[u8], wanted: u16) -> Vec<u8> {
    attrs(bytes).find(|(kind, _)| *kind == wanted).unwrap().1.to_vec()
}

#[test]
fn golden_sa() {
    let request = sa().add().unwrap();
    let (info, rest) = request.body().split_at(SA);
    assert_eq!(info, hex(SA_BYTES));
    assert_eq!(attr_of(rest, XFRMA_ENCAP), hex(ENCAP_BYTES));
    let mut replay = hex(REPLAY_BYTES);
    replay.resize(replay.len() + WINDOW as usize / 8, 0);
    assert_eq!(attr_of(rest, XFRMA_REPLAY_ESN_VAL), replay);
    let aead = [hex(AEAD_BYTES), vec![0xaa; 32], vec![0xbb; 4]].concat();
    assert_eq!(attr_of(rest, XFRMA_ALG_AEAD), aead);
    assert_eq!(sa().delete().body(), hex(SA_ID_BYTES));
}

#[test]
fn golden_policy() {
    let request = policy().set();
    let (info, rest) = request.body().split_at(POLICY);
    assert_eq!(info, hex(POLICY_BYTES));
    assert_eq!(attr_of(rest, XFRMA_TMPL), hex(TEMPLATE_BYTES));
    assert_eq!(policy().selector.delete().body(), hex(POLICY_ID_BYTES));
}

/// An XFRM policy with an optional template lets cleartext pass too. So the parser must not mistake
/// it for the policy that mesh installs, which requires encryption.
#[test]
fn an_optional_template_is_not_ours() {
    let mut body = policy().set().body().to_vec();
    assert_eq!(Policy::parse(&body), Some(policy()));
    body[POLICY + 4 + TEMPLATE_OPTIONAL] = 1;
    assert_eq!(Policy::parse(&body).map(|policy| policy.action), Some(Action::Other));
}

#[test]
fn counters_are_where_the_kernel_puts_them() {
    let mut body = sa().add().unwrap().body().to_vec();
    let current = [3000u64, 30].map(u64::to_ne_bytes).concat();
    put(&mut body, SA_CURRENT, &current);
    put(&mut body, SA_STATS, &[1u32, 2, 4].map(u32::to_ne_bytes).concat());
    let replay = hex("800000000100000002000000030000000000000000100000");
    let empty = hex(REPLAY_BYTES);
    let at = body.windows(REPLAY).position(|part| part == empty).unwrap();
    put(&mut body, at, &replay);
    let (found, usage) = Sa::parse(&body).unwrap();
    assert_eq!(found, sa());
    let expected =
        Usage { packets: 30, bytes: 3000, sequence: 3 << 32 | 1, replay_drops: 3, auth_drops: 4 };
    assert_eq!(usage, expected);
}

prop_compose! {
    fn addresses()(v6: bool, bits: [u128; 2]) -> (IpAddr, IpAddr) {
        let [a, b] = bits.map(|bits| -> IpAddr {
            if v6 { std::net::Ipv6Addr::from(bits).into() }
            else { std::net::Ipv4Addr::from(bits as u32).into() }
        });
        (a, b)
    }
}

proptest! {
    #[test]
    fn sas_round_trip(
        (from, to) in addresses(), spi: u32, reqid: u32, chacha: bool, key: [u8; 32],
        salt: [u8; 4], ports: Option<(u16, u16)>, esn: bool, window in 1..=WINDOW,
    ) {
        let suite = if chacha { Suite::Chacha20Poly1305 } else { Suite::Aes256Gcm };
        let keys = KeyMaterial { key, salt };
        let sa = Sa { from, to, spi, reqid, suite: Some(suite), keys, ports, esn, window };
        let parsed = Sa::parse(sa.add().unwrap().body());
        prop_assert_eq!(parsed, Some((sa, Usage::default())));
    }

    #[test]
    fn policies_round_trip(
        between in prop::option::of(addresses()), port: u16, reqid: u32, spi: u32, out: bool,
        block: bool, priority: u32, v6: bool,
    ) {
        let v6 = between.map_or(v6, |(from, _)| from.is_ipv6());
        let direction = if out { Direction::Out } else { Direction::In };
        let block = block || between.is_none();
        let action = if block { Action::Block } else { Action::Esp { reqid, spi } };
        let selector = Selector { direction, between, v6, port };
        let policy = Policy { selector, action, priority };
        prop_assert_eq!(Policy::parse(policy.set().body()), Some(policy));
    }

    /// Parsing a truncated or corrupted reply never panics.
    #[test]
    fn garbage_does_not_panic(at in 0usize..400, value: u8, len in 0usize..400, policies: bool) {
        let request = if policies { policy().set() } else { sa().add().unwrap() };
        let mut body = request.body().to_vec();
        body.truncate(len);
        if let Some(byte) = body.get_mut(at) {
            *byte = value;
        }
        let _ = (Sa::parse(&body), Policy::parse(&body));
    }
}

const SA_BYTES: &str = "000000000000000000000000000000000000000000000000000000000000000000000000 \
             0000000000000000000000000000000000000000c0000202000000000000000000000000 \
             c0ffee0132000000c0000201000000000000000000000000ffffffffffffffffffffffff \
             ffffffffffffffffffffffffffffffffffffffff00000000000000000000000000000000 \
             000000000000000000000000000000000000000000000000000000000000000000000000 \
             000000000000000000000000000000000000000000000000000000000200006d02000000 \
             8000000000000000";

const ENCAP_BYTES: &str = "020011941195000000000000000000000000000000000000";

const REPLAY_BYTES: &str = "800000000000000000000000000000000000000000100000";

const AEAD_BYTES: &str = "726663343130362867636d28616573292900000000000000000000000000000000000000 \
             000000000000000000000000000000000000000000000000000000002001000080000000";

const SA_ID_BYTES: &str = "c0000202000000000000000000000000c0ffee0102003200";

const POLICY_BYTES: &str = "c0000202000000000000000000000000c000020100000000000000000000000012b6ffff \
             0000000002002020110000000000000000000000ffffffffffffffffffffffffffffffff \
             ffffffffffffffffffffffffffffffff0000000000000000000000000000000000000000 \
             000000000000000000000000000000000000000000000000000000000000000000000000 \
             00000000000000006c000000000000000100000000000000";

const TEMPLATE_BYTES: &str = "c0000202000000000000000000000000c0ffee013200000002000000c000020100000000 \
             00000000000000000200006d00000000ffffffffffffffffffffffff";

const POLICY_ID_BYTES: &str = "c0000202000000000000000000000000c000020100000000000000000000000012b6ffff \
             00000000020020201100000000000000000000000000000001000000";
