//! Runs the programs on packets whose NIC has summed their bytes (`CHECKSUM_COMPLETE`), as mlx5 and
//! gve do, but no veth and no NIC of QEMU. A program that changes such a packet must keep the sum
//! right, or the receiving stack logs "hw csum failure". `BPF_PROG_TEST_RUN` checks that.

use std::{net::IpAddr, os::fd::AsRawFd, thread};

use mesh_dataplane::{Hook, host_name};
use mesh_linux::Engine;

use crate::{
    bare::{self, pair},
    cluster::{Cluster, Encryption, INGRESS_VNI, Mode, OVERLAY_VNI, Overlay, UPLINK_MAC},
    family::Family,
    fuzz::REDIRECT,
    net::{ENDPOINT, MESH_FORWARD, MESH_RETURN},
    node::endpoint,
    packet::{Packet, Transport, checksum, framed, noise},
};

const ROUTER_MAC: [u8; 6] = [0x52, 0, 0, 0, 0, 9];
const SYN: Transport = Transport::Tcp(2);
/// The values of the ECN field for a capable transport, and for congestion.
const CAPABLE: u8 = 2;
const CONGESTED: u8 = 3;

/// Runs a program that only calls `helper(skb, argument, 0)`, and returns the error number.
fn error_after(helper: u32, argument: u32) -> Option<i32> {
    // r2 = argument; r3 = 0; call helper; exit
    let program = bare::load("summed", &[pair(0x2b7, argument), 0x3b7, pair(0x85, helper), 0x95]);
    let (frame, test_run, checksum_complete) = (noise(1, 100), 10, 4);
    let (fd, data) = (program.as_raw_fd() as u64, frame.as_ptr() as u64);
    let attr = &mut [fd, frame.len() as u64, data, 0, 0, 0, 0, 0, checksum_complete];
    bare::call(test_run, attr).err()?.raw_os_error()
}

fn skip(why: &str) {
    println!("skipped: {why} ({})", thread::current().name().unwrap_or_default());
}

/// Whether this kernel rejects a program that spoils the sum, with `bpf_csum_update`.
pub(crate) fn is_checked() -> bool {
    let error = error_after(40, 1);
    if error == Some(libc::EINVAL) {
        skip("this kernel lacks BPF_F_TEST_SKB_CHECKSUM_COMPLETE");
        return false;
    }
    assert_eq!(error, Some(libc::EBADMSG));
    true
}

/// Whether a program may withdraw the sum, with `bpf_skb_change_tail`. That is always right, but
/// the first kernels with the check compare the withdrawn sum all the same.
pub(crate) fn may_be_withdrawn() -> bool {
    let may = error_after(38, 60).is_none();
    if !may {
        skip("this kernel's BPF_PROG_TEST_RUN also checks a sum that was withdrawn");
    }
    may
}

#[test]
fn checksum_complete_stays_right_over_ipv4() {
    translate_and_decapsulate("sum", Encryption::None);
}

#[test]
fn checksum_complete_stays_right_over_ipv6() {
    translate_and_decapsulate("sum6", Encryption::NoneV6);
}

/// Node 1 has the only backend, 1, and the task 3. Node 2 has the task 2.
fn translate_and_decapsulate(name: &str, encryption: Encryption) {
    if !is_checked() {
        return;
    }
    let modes = [Mode { encryption, ..Mode::default() }; 2];
    let mut cluster = Cluster::new(name, &modes).with_ipv6(Overlay::DualStack);
    cluster.set_uplink_mac(1);
    for (task, on, id) in [("a", 1, 1), ("b", 2, 2), ("c", 1, 3)] {
        cluster.add_task(task, on, id, id == 1);
    }
    cluster.settle();
    let ends = [cluster.end(2), cluster.end(1)];
    cluster.on(1, |engine| {
        for family in Family::BOTH {
            for transport in [SYN, Transport::Udp] {
                each_path(engine, ends, family, transport);
            }
        }
    });
}

fn each_path(engine: &Engine, [peer, own]: [IpAddr; 2], family: Family, transport: Transport) {
    // An odd length makes the last byte half a word.
    let model = Packet::new((peer, 0), (own, 0), transport, noise(7, 333));
    let packet = |from: (IpAddr, u16), to: (IpAddr, u16)| {
        Packet { from: from.into(), to: to.into(), ..model.clone() }.bytes()
    };
    let check = |what: &str, hook, frame: &[u8], expected: &[u8]| {
        let what = format!("{what}, {family:?}, {transport:?}");
        let link = if let Hook::FromTask(id) = hook { host_name(id) } else { "up0".to_owned() };
        let link = nix::net::if_::if_nametoindex(link.as_str()).unwrap();
        let result = engine.test_rewrite_summed(hook, link, frame);
        let (action, out) = result.unwrap_or_else(|error| panic!("{what}: {error}"));
        assert_eq!((action, &out[14..]), (REDIRECT, expected), "{what}");
    };
    let mac = |kind, id| [kind, 0, 0, 0, 0, id];
    let tunnelled = |vni: u32, from, to, inner: &[u8], ecn| {
        let inner = framed(from, to, family, inner);
        let vxlan = [&[8, 0, 0, 0], &(vni << 8).to_be_bytes(), &inner[..]].concat();
        let outer = Packet::new((peer, 50_000), (own, 4789), Transport::Udp, vxlan);
        framed(ROUTER_MAC, UPLINK_MAC, outer.family(), &with_ecn(outer.bytes(), ecn))
    };

    let (client, backend) = ((family.client(), 4000), (family.gw0(1), 80));
    let request = packet(client, (family.node(1), 8080));
    let frame = framed(ROUTER_MAC, UPLINK_MAC, family, &request);
    check("a published port", Hook::FromUplink, &frame, &packet(client, backend));

    let client = (family.client(), 4001);
    let request = packet(client, (family.node(2), 8080));
    let frame = tunnelled(INGRESS_VNI, mac(MESH_RETURN, 2), mac(MESH_FORWARD, 101), &request, 0);
    check("another node's published port", Hook::FromUplink, &frame, &packet(client, backend));

    let (caller, backend) = ((family.task(3), 4002), (family.task(1), 80));
    let request = packet(caller, (family.vip(), 80));
    let frame = framed(mac(ENDPOINT, 3), mac(ENDPOINT, 0), family, &request);
    check("a VIP", Hook::FromTask(endpoint(3)), &frame, &packet(caller, backend));

    let inner = with_ecn(packet((family.task(2), 4003), backend), CAPABLE);
    for ecn in [CAPABLE, CONGESTED] {
        let frame = tunnelled(OVERLAY_VNI, mac(ENDPOINT, 2), mac(ENDPOINT, 1), &inner, ecn);
        let expected = with_ecn(inner.clone(), ecn);
        check(&format!("a tunnel with ECN {ecn}"), Hook::FromUplink, &frame, &expected);
    }
}

fn with_ecn(mut packet: Vec<u8>, ecn: u8) -> Vec<u8> {
    if packet[0] >> 4 == 6 {
        packet[1] = ecn << 4;
    } else {
        (packet[1], packet[10], packet[11]) = (ecn, 0, 0);
        let sum = checksum(&packet[..20]);
        packet[10..12].copy_from_slice(&sum.to_be_bytes());
    }
    packet
}
