//! Probes for what every kernel has since Linux 6.1, and an older one only if it was backported.
//!
//! The verifier alone would not do: it accepts any flag and size as a helper's argument, and the
//! helper then fails for every packet. So these probes also run their programs.

use std::{fs, io, os::fd::AsFd};

use aya::{
    programs::ProgramType,
    sys::{BpfHelper, is_helper_supported},
};
use mesh_dataplane::desired::LOOPBACK_IFINDEX;
use nix::errno::Errno;

use crate::{bpf, bpf_sys};

/// The helpers of the tc programs that are newer than Linux 5.4.
const HELPERS: [(&str, BpfHelper); 5] = [
    ("bpf_csum_level", BpfHelper::BPF_FUNC_csum_level),
    ("bpf_redirect_neigh", BpfHelper::BPF_FUNC_redirect_neigh),
    ("bpf_redirect_peer", BpfHelper::BPF_FUNC_redirect_peer),
    ("bpf_ktime_get_coarse_ns", BpfHelper::BPF_FUNC_ktime_get_coarse_ns),
    ("bpf_check_mtu", BpfHelper::BPF_FUNC_check_mtu),
];

/// Programs that return 0 if the kernel has the feature.
const PROGRAMS: [(&str, &[u64]); 3] = [
    ("BPF's atomic fetch instructions", ATOMIC_FETCH),
    ("Ethernet tunnels in bpf_skb_adjust_room", ETHERNET_TUNNEL),
    ("source addresses in bpf_skb_set_tunnel_key", TUNNEL_SOURCE),
];

/// The recent system calls of containers, images and the processes that outlive the daemon.
const SYSTEM_CALLS: [(&str, libc::c_long); 6] = [
    ("open_tree", libc::SYS_open_tree),
    ("pidfd_open", libc::SYS_pidfd_open),
    ("pidfd_getfd", libc::SYS_pidfd_getfd),
    ("openat2", libc::SYS_openat2),
    ("close_range", libc::SYS_close_range),
    ("mount_setattr", libc::SYS_mount_setattr),
];

/// Names each feature that this kernel lacks.
pub(super) fn lacking() -> Vec<String> {
    let mut lacking = Vec::new();

    for (name, helper) in HELPERS {
        if !is_helper_supported(ProgramType::SchedClassifier, helper).unwrap_or(false) {
            lacking.push(format!("the BPF helper {name}"));
        }
    }
    for (name, code) in PROGRAMS {
        if !returns_zero(code) {
            lacking.push(name.to_owned());
        }
    }
    for (name, number) in SYSTEM_CALLS {
        if !has_system_call(number) {
            lacking.push(format!("the system call {name}"));
        }
    }

    if bpf_sys::netns_cookie().is_err() {
        lacking.push("the socket option SO_NETNS_COOKIE".to_owned());
    }
    // A machine on which no cgroup can be made is told so when it starts a task.
    if matches!(has_cgroup_kill(), Ok(false)) {
        lacking.push("the file cgroup.kill".to_owned());
    }
    lacking
}

fn returns_zero(code: &[u64]) -> bool {
    let Ok(program) = bpf_sys::load_classifier(code) else { return false };

    // Only an IP packet can be put into a tunnel.
    let mut frame = [0; 64];
    frame[12..15].copy_from_slice(&[0x08, 0x00, 0x45]);
    matches!(bpf_sys::test_run(program.as_fd(), LOOPBACK_IFINDEX, &frame, 0), Ok((0, _)))
}

#[allow(unsafe_code, reason = "system calls by number")]
fn has_system_call(number: libc::c_long) -> bool {
    let invalid: libc::c_long = -1;
    // SAFETY: each of these calls rejects such flags or sizes before it does anything.
    let result = unsafe { libc::syscall(number, invalid, invalid, invalid, invalid, invalid) };
    Errno::result(result) != Err(Errno::ENOSYS)
}

fn has_cgroup_kill() -> io::Result<bool> {
    // The root cgroup never has the file.
    let cgroup = bpf::cgroup_root()?.join(format!("mesh-probe-{}", nix::unistd::gettid()));
    fs::create_dir_all(&cgroup)?;

    let exists = cgroup.join("cgroup.kill").try_exists();
    fs::remove_dir(&cgroup)?;
    exists
}

/// Linux 5.12 added this, together with the exchange instructions.
const ATOMIC_FETCH: &[u64] = &[
    clear_stack(-8),
    with_constant(MOVE, 0, 0),
    instruction(ATOMIC, STACK, 0, -8, FETCH_AND_ADD),
    EXIT,
];

/// Linux 5.13 added the flag `BPF_F_ADJ_ROOM_ENCAP_L2_ETH`.
const ETHERNET_TUNNEL: &[u64] = &[
    // These arguments ask for 50 bytes behind the Ethernet header.
    with_constant(MOVE, 2, 50),
    with_constant(MOVE, 3, 1),
    // The flags hold the inner Ethernet header's length, and bits for IPv4, UDP and Ethernet.
    with_constant(MOVE, 4, 14),
    with_constant(SHIFT_LEFT, 4, 56),
    with_constant(ADD, 4, 0x02 | 0x10 | 0x40),
    with_constant(CALL, 0, BpfHelper::BPF_FUNC_skb_adjust_room as i32),
    EXIT,
];

/// Linux 6.0 added the source address, with which a tunnel key has 44 bytes.
const TUNNEL_SOURCE: &[u64] = &[
    clear_stack(-8),
    clear_stack(-16),
    clear_stack(-24),
    clear_stack(-32),
    clear_stack(-40),
    clear_stack(-48),
    instruction(MOVE_REGISTER, 2, STACK, 0, 0),
    with_constant(ADD, 2, -48),
    with_constant(MOVE, 3, 44),
    with_constant(MOVE, 4, 0),
    with_constant(CALL, 0, BpfHelper::BPF_FUNC_skb_set_tunnel_key as i32),
    EXIT,
];

// These are the 64-bit operations of RFC 9669.
const ADD: u8 = 0x07;
const SHIFT_LEFT: u8 = 0x67;
const STORE: u8 = 0x7a;
const CALL: u8 = 0x85;
const MOVE: u8 = 0xb7;
const MOVE_REGISTER: u8 = 0xbf;
const ATOMIC: u8 = 0xdb;
const FETCH_AND_ADD: i32 = 1;
const EXIT: u64 = 0x95;
/// The register that points to the end of the stack.
const STACK: u8 = 10;

const fn clear_stack(offset: i16) -> u64 {
    instruction(STORE, STACK, 0, offset, 0)
}

const fn with_constant(opcode: u8, register: u8, constant: i32) -> u64 {
    instruction(opcode, register, 0, 0, constant)
}

const fn instruction(opcode: u8, target: u8, source: u8, offset: i16, constant: i32) -> u64 {
    let [low, high] = offset.to_le_bytes();
    let [a, b, c, d] = constant.to_le_bytes();
    u64::from_le_bytes([opcode, source << 4 | target, low, high, a, b, c, d])
}
