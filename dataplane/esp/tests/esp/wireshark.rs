//! Tests that Wireshark can decode our packets when it is given the keys.
//!
//! Debian 12's tshark (4.0) supports AES-GCM but not extended sequence numbers, so it decrypts
//! without checking the tag. It lacks the ChaCha20-Poly1305 of RFC 7634, so it sees only the header
//! of such packets. Version 4.6 has neither limitation: see docs/design/encryption.md.
//! `properties.rs` covers the tags and ChaCha20-Poly1305, by comparing them with an independent
//! implementation.
#![expect(clippy::unwrap_used, reason = "a test")]

use std::{env, fmt::Write as _, fs, process::Command};

use mesh_esp::{
    KeyMaterial, Suite,
    aead::SealingKey,
    checksum::Sum,
    wire::{self, HEADROOM, TAILROOM},
};
use mesh_net_types::Spi;

const KEYS: KeyMaterial = KeyMaterial { key: [0x5a; 32], salt: [1, 2, 3, 4] };
const MARKER: &[u8] = b"nobody else reads this";

fn ipv4(protocol: u8, payload: &[u8]) -> Vec<u8> {
    let length = (20 + payload.len()) as u16;
    let mut head = vec![0x45, 0, 0, 0, 0, 1, 0x40, 0, 64, protocol, 0, 0];
    head[2..4].copy_from_slice(&length.to_be_bytes());
    head.extend_from_slice(&[192, 0, 2, 1, 192, 0, 2, 2]);
    let sum = Sum::of(&head).checksum();
    head[10..12].copy_from_slice(&sum);
    [&head[..], payload].concat()
}

fn ipv6(protocol: u8, payload: &[u8]) -> Vec<u8> {
    let mut head = vec![0x60, 0, 0, 0, 0, 0, protocol, 64];
    head[4..6].copy_from_slice(&(payload.len() as u16).to_be_bytes());
    for last in [1, 2] {
        head.extend_from_slice(&[0x20, 1, 0x0d, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, last]);
    }
    [&head[..], payload].concat()
}

/// Builds a UDP datagram. The checksum is left at 0, because this test does not need it.
fn udp(port: u16, payload: &[u8]) -> Vec<u8> {
    let length = (8 + payload.len()) as u16;
    let head = [port.to_be_bytes(), port.to_be_bytes(), length.to_be_bytes(), [0; 2]];
    [&head.concat()[..], payload].concat()
}

/// A task's frame, encrypted as an ESP packet.
fn encrypted(suite: Suite, spi: u32, sequence: u64) -> Vec<u8> {
    let head = [2, 0, 0, 0, 0, 7, 2, 0, 0, 0, 0, 8, 8, 0];
    let frame = [&head[..], &ipv4(17, &udp(9999, MARKER))].concat();
    let mut packet = vec![0; HEADROOM + frame.len() + TAILROOM];
    packet[HEADROOM..][..frame.len()].copy_from_slice(&frame);
    let (key, spi) = (SealingKey::new(suite, &KEYS), Spi::new(spi.into()).unwrap());
    let length = wire::seal(&key, spi, sequence, 4097, &mut packet, frame.len()).unwrap();
    packet.truncate(length);
    packet
}

/// A capture file of raw IP packets, in libpcap's format.
fn capture(packets: &[Vec<u8>]) -> Vec<u8> {
    let (magic, raw) = (0xa1b2_c3d4_u32, 101_u32);
    let mut file = magic.to_be_bytes().to_vec();
    file.extend_from_slice(&[0, 2, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff]);
    file.extend_from_slice(&raw.to_be_bytes());
    for packet in packets {
        let length = (packet.len() as u32).to_be_bytes();
        file.extend_from_slice(&[&[0; 8][..], &length, &length, packet].concat());
    }
    file
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut hex, byte| {
        let _ = write!(hex, "{byte:02x}");
        hex
    })
}

#[test]
fn wireshark_decrypts_our_packets() {
    let spis = [0x1234_5670, 0x1234_5671, 0x1234_5672];
    let beyond = (7 << 32) + 9;
    let packets = [
        ipv4(17, &udp(4500, &encrypted(Suite::Aes256Gcm, spis[0], 1))),
        ipv6(17, &udp(4500, &encrypted(Suite::Aes256Gcm, spis[1], beyond))),
        ipv4(17, &udp(4500, &encrypted(Suite::Chacha20Poly1305, spis[2], 3))),
    ];
    let path = env::temp_dir().join(format!("mesh-esp-{}.pcap", std::process::id()));
    fs::write(&path, capture(&packets)).unwrap();
    let key = hex(&[&KEYS.key[..], &KEYS.salt].concat());
    let sa = |family: &str, spi: u32| {
        let cipher = "AES-GCM with 16 octet ICV [RFC4106]";
        format!(r#"uat:esp_sa:"{family}","*","*","0x{spi:08x}","{cipher}","0x{key}","NULL","""#)
    };
    let mut tshark = Command::new("tshark");
    tshark.arg("-r").arg(&path).args(["-n", "-d", "udp.port==4790,vxlan"]);
    tshark.args(["-o", "esp.enable_encryption_decode:TRUE"]);
    tshark.args(["-o", &sa("IPv4", spis[0]), "-o", &sa("IPv6", spis[1])]);
    tshark.args(["-T", "fields", "-E", "separator=|", "-E", "aggregator=,"]);
    for field in ["esp.spi", "esp.sequence", "udp.dstport", "vxlan.vni", "eth.dst", "data.data"] {
        tshark.args(["-e", field]);
    }
    let output = tshark.output().expect("tshark is installed");
    let seen = String::from_utf8(output.stdout).unwrap();
    fs::remove_file(&path).unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let inner = format!("4500,4790,9999|4097|02:00:00:00:00:07|{}", hex(MARKER));
    let expected = [
        format!("0x12345670|1|{inner}"),
        format!("0x12345671|9|{inner}"),
        "0x12345672|3|4500|||".to_owned(),
    ];
    assert_eq!(seen.lines().collect::<Vec<_>>(), expected);
}
