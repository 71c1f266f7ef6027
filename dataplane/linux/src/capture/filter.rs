//! Selects packets by port and address in classic BPF, so that others take no room in a capture's
//! buffer. Register X holds the offset of the header that is being read.

use std::net::IpAddr;

use libc::{
    BPF_ABS, BPF_ADD, BPF_ALU, BPF_AND, BPF_B, BPF_H, BPF_IMM, BPF_IND, BPF_JA, BPF_JEQ, BPF_JMP,
    BPF_JSET, BPF_LD, BPF_LDX, BPF_LSH, BPF_MISC, BPF_RET, BPF_W, BPF_X, sock_filter as Step,
};

pub(super) const REJECT: Step = step(BPF_RET, 0);
const ACCEPT: Step = step(BPF_RET, u32::MAX);
/// `BPF_TAX` is zero.
const COPY_TO_X: Step = step(BPF_MISC, 0);

pub(super) fn selecting(port: Option<u16>, host: Option<IpAddr>) -> Vec<Step> {
    // Each packet passes the loopback device twice.
    let mut steps = vec![
        metadata(libc::SKF_AD_HATYPE),
        if_equal(libc::ARPHRD_LOOPBACK.into(), 0, 3),
        metadata(libc::SKF_AD_PKTTYPE),
        if_equal(libc::PACKET_OUTGOING.into(), 0, 1),
        REJECT,
    ];
    if port.is_none() && host.is_none() {
        steps.push(ACCEPT);
        return steps;
    }

    steps.extend([
        step(BPF_LDX | BPF_IMM, 0),
        metadata(libc::SKF_AD_HATYPE),
        if_equal(libc::ARPHRD_ETHER.into(), 1, 0),
        if_equal(libc::ARPHRD_LOOPBACK.into(), 0, 1),
        step(BPF_LDX | BPF_IMM, libc::ETH_HLEN as u32),
        metadata(libc::SKF_AD_PROTOCOL),
    ]);
    for (ethertype, family) in
        [(libc::ETH_P_IP, ipv4(port, host)), (libc::ETH_P_IPV6, ipv6(port, host))]
    {
        steps.push(if_equal(ethertype as u32, 0, family.len()));
        steps.extend(family);
    }

    steps.push(REJECT);
    steps
}

/// Steps that reject a link's packets, and leave the others to the steps that follow.
pub(super) fn skipping(link: u32) -> Vec<Step> {
    vec![metadata(libc::SKF_AD_IFINDEX), if_equal(link, 0, 1), REJECT]
}

fn ipv4(port: Option<u16>, host: Option<IpAddr>) -> Vec<Step> {
    let mut steps = match host {
        Some(IpAddr::V4(host)) => either_end(BPF_W, [12, 16], &[host.to_bits()]),
        Some(IpAddr::V6(_)) => return vec![REJECT],
        None => Vec::new(),
    };

    if let Some(port) = port {
        // Only the first fragment has the ports.
        steps.extend(has_ports(9));
        steps.extend([load(BPF_H, 6), Step { jf: 1, ..step(BPF_JMP | BPF_JSET, 0x1fff) }, REJECT]);

        // These steps skip the header with its options.
        steps.extend([
            load(BPF_B, 0),
            step(BPF_ALU | BPF_AND, 0xf),
            step(BPF_ALU | BPF_LSH, 2),
            step(BPF_ALU | BPF_ADD | BPF_X, 0),
            COPY_TO_X,
        ]);
        steps.extend(either_end(BPF_H, [0, 2], &[port.into()]));
    }

    steps.push(ACCEPT);
    steps
}

fn ipv6(port: Option<u16>, host: Option<IpAddr>) -> Vec<Step> {
    let mut steps = match host {
        Some(IpAddr::V6(host)) => {
            let words = [96, 64, 32, 0].map(|shift: u32| (host.to_bits() >> shift) as u32);
            either_end(BPF_W, [8, 24], &words)
        }
        Some(IpAddr::V4(_)) => return vec![REJECT],
        None => Vec::new(),
    };

    if let Some(port) = port {
        steps.extend(has_ports(6));
        steps.extend(either_end(BPF_H, [40, 42], &[port.into()]));
    }

    steps.push(ACCEPT);
    steps
}

/// Rejects a packet unless the protocol at `offset` has ports.
fn has_ports(offset: u32) -> [Step; 5] {
    [
        load(BPF_B, offset),
        if_equal(libc::IPPROTO_TCP as u32, 3, 0),
        if_equal(libc::IPPROTO_UDP as u32, 2, 0),
        if_equal(libc::IPPROTO_SCTP as u32, 1, 0),
        REJECT,
    ]
}

/// Rejects a packet unless it has `words` at one of two offsets.
fn either_end(width: u32, offsets: [u32; 2], words: &[u32]) -> Vec<Step> {
    // The steps are built from the last to the first, so the length of each jump is known.
    let mut steps = vec![REJECT];
    for offset in offsets {
        let mismatch = steps.len();
        steps.push(step(BPF_JMP | BPF_JA, mismatch as u32));

        for (index, word) in words.iter().enumerate().rev() {
            steps.push(if_equal(*word, 0, steps.len() - mismatch));
            steps.push(load(width, offset + 4 * index as u32));
        }
    }

    steps.reverse();
    steps
}

const fn step(code: u32, k: u32) -> Step {
    Step { code: code as u16, jt: 0, jf: 0, k }
}

fn load(width: u32, offset: u32) -> Step {
    step(BPF_LD | width | BPF_IND, offset)
}

fn metadata(field: i32) -> Step {
    step(BPF_LD | BPF_W | BPF_ABS, (libc::SKF_AD_OFF + field) as u32)
}

fn if_equal(value: u32, skip: usize, else_skip: usize) -> Step {
    Step { jt: skip as u8, jf: else_skip as u8, ..step(BPF_JMP | BPF_JEQ, value) }
}
