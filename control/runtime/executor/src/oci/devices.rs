//! Builds the eBPF program that decides which devices a container's cgroup may use.
//!
//! Cgroup v2 has no control files for devices, so a program is the only way. It stays attached for
//! as long as the cgroup exists, even after the process that loaded it has exited.

use mesh_types::host_access::{DeviceAccess, DeviceKind, DeviceRule};

use crate::{contract::ContainerSpec, grants::DeviceFile, sys::Instruction};

const MKNOD: DeviceAccess = DeviceAccess { read: false, write: false, mknod: true };

const fn character(major: u32, minor: Option<u32>) -> DeviceRule {
    let kind = Some(DeviceKind::Character);
    DeviceRule { kind, major: Some(major), minor, access: DeviceAccess::ALL }
}

/// Docker's default device rules. They allow `mknod` for any device, which is harmless because only
/// the listed devices can be opened.
const DEFAULT: &[DeviceRule] = &[
    DeviceRule { kind: None, major: None, minor: None, access: MKNOD },
    // null, zero, full, random, urandom
    character(1, Some(3)),
    character(1, Some(5)),
    character(1, Some(7)),
    character(1, Some(8)),
    character(1, Some(9)),
    // tty, console, ptmx, and all of /dev/pts
    character(5, Some(0)),
    character(5, Some(1)),
    character(5, Some(2)),
    character(136, None),
];

// Opcodes, combined from the constants in linux/bpf_common.h and linux/bpf.h.
const LOAD_WORD: u8 = 0x61;
const MOVE_32: u8 = 0xbc;
const SET: u8 = 0xb7;
const AND_32: u8 = 0x54;
const SHIFT_RIGHT_32: u8 = 0x74;
const IF_NOT_EQUAL: u8 = 0x55;
const EXIT: u8 = 0x95;

// The registers that the program uses. Register 0 is reserved for the return value, and register 1
// for the context.
const KIND: u8 = 2;
const ACCESS: u8 = 3;
const MAJOR: u8 = 4;
const MINOR: u8 = 5;
const SCRATCH: u8 = 6;

fn instruction(code: u8, to: u8, from: u8, offset: i16, value: i32) -> Instruction {
    Instruction { code, registers: to | from << 4, offset, value }
}

/// The program for Docker's default rules and the container's devices. Any access that no rule
/// allows is denied. `None` if the container may use every device.
pub(crate) fn program(container: &ContainerSpec) -> Option<Vec<Instruction>> {
    const ANY: DeviceRule =
        DeviceRule { kind: None, major: None, minor: None, access: DeviceAccess::ALL };
    let host = &container.host_access;
    let file_rules = container.grants.files.values().map(DeviceFile::rule);
    let rules = DEFAULT.iter().chain(&host.device_rules).copied().chain(file_rules);
    // If a rule allows everything, build no program: the instructions after that rule would be
    // unreachable, and the verifier rejects unreachable code.
    (!host.privileged && !host.device_rules.contains(&ANY)).then(|| compile(rules))
}

/// The bits of `BPF_DEVCG_ACC_*` in linux/bpf.h that `access` lacks.
fn forbidden(access: DeviceAccess) -> i32 {
    i32::from(!access.mknod) | i32::from(!access.read) << 1 | i32::from(!access.write) << 2
}

fn compile(rules: impl Iterator<Item = DeviceRule>) -> Vec<Instruction> {
    // Load the fields of `struct bpf_cgroup_dev_ctx`. Its first word has the requested access in
    // the upper half, and the device kind in the lower half (1 for block, 2 for character). The
    // major and minor numbers follow.
    let mut program = vec![
        instruction(LOAD_WORD, KIND, 1, 0, 0),
        instruction(MOVE_32, ACCESS, KIND, 0, 0),
        instruction(AND_32, KIND, 0, 0, 0xffff),
        instruction(SHIFT_RIGHT_32, ACCESS, 0, 0, 16),
        instruction(LOAD_WORD, MAJOR, 1, 4, 0),
        instruction(LOAD_WORD, MINOR, 1, 8, 0),
    ];
    for rule in rules {
        let kind = rule.kind.map(|kind| if kind == DeviceKind::Block { 1 } else { 2 });
        let [major, minor] = [rule.major, rule.minor].map(|number| number.map(u32::cast_signed));
        let numbers = [(KIND, kind), (MAJOR, major), (MINOR, minor)];
        let mut tests: Vec<(u8, i32)> =
            numbers.into_iter().filter_map(|(register, value)| Some((register, value?))).collect();
        if rule.access != DeviceAccess::ALL {
            program.push(instruction(MOVE_32, SCRATCH, ACCESS, 0, 0));
            program.push(instruction(AND_32, SCRATCH, 0, 0, forbidden(rule.access)));
            tests.push((SCRATCH, 0));
        }
        // On a mismatch, skip the remaining tests and the two instructions that allow the access.
        for (remaining, (register, value)) in (0..tests.len() as i16).rev().zip(tests) {
            program.push(instruction(IF_NOT_EQUAL, register, 0, remaining + 2, value));
        }
        program.extend([instruction(SET, 0, 0, 0, 1), instruction(EXIT, 0, 0, 0, 0)]);
    }
    program.extend([instruction(SET, 0, 0, 0, 0), instruction(EXIT, 0, 0, 0, 0)]);
    program
}
