//! Checks how many instructions the verifier processes for each BPF program, against a budget. The
//! kernel's limit is a million, and kernels differ in what they count. The count also determines
//! how long a daemon takes to start.

use aya::{Ebpf, programs::Program};
use mesh_ebpf_abi::{esp, prog};

use crate::{migration::small_loader, stack::OBJECT};

/// For each program, the most instructions that the verifier of any supported kernel may process.
/// The budgets hold for Linux 6.1, 6.12, 6.18 and 7.3.
const BUDGETS: &[(&str, u32)] = &[
    (prog::FROM_TASK, 275_000),
    (prog::FROM_UPLINK, 187_000),
    (prog::FROM_BARE, 156_000),
    (prog::FROM_VXLAN, 156_000),
    (prog::FROM_SEALED, 172_000),
    (prog::FROM_IPVS, 83_000),
    (prog::HOST_LO, 141_000),
    (prog::TO_TASK, 40_000),
    (prog::TO_UPLINK, 14_000),
    (prog::TO_BARE, 15_000),
    (prog::TO_SEALED, 1_000),
    (prog::TO_TAP, 1_000),
    (prog::TO_FIXED_MAC, 1_000),
    (prog::TASK_LO, 1_000),
    (prog::BIND4, 1_000),
    (prog::BIND6, 1_000),
];

/// The budgets that apply when encryption in BPF is enabled, for the programs that then include the
/// cipher.
const WITH_CIPHER: &[(&str, u32)] =
    &[(prog::FROM_UPLINK, 292_000), (prog::FROM_BARE, 271_000), (prog::TO_TAP, 130_000)];

/// Most kernels refuse a program with more maps, and count those of its dead code too.
const MAPS_MAX: usize = 64;

#[test]
fn each_program_is_within_its_budget() {
    let mut ebpf = small_loader().load(OBJECT).unwrap();
    for (name, _) in ebpf.programs().filter(|(name, _)| *name != prog::CIPHER_TEST) {
        assert!(BUDGETS.iter().any(|(it, _)| *it == name), "{name} has no budget");
    }
    assert_within(&mut ebpf, BUDGETS);
}

#[test]
fn the_cipher_is_within_its_budget() {
    let mut ebpf = small_loader().override_global(esp::ENABLED, &1u64, true).load(OBJECT).unwrap();
    assert_within(&mut ebpf, WITH_CIPHER);
}

/// Asserts that each program is within its budget. Prints all instruction counts first, so that one
/// failure does not hide the rest.
fn assert_within(ebpf: &mut Ebpf, budgets: &[(&str, u32)]) {
    let mut over = Vec::new();
    for &(name, budget) in budgets {
        let program = ebpf.program_mut(name).unwrap_or_else(|| panic!("{name} does not exist"));
        let loaded = match &mut *program {
            Program::SchedClassifier(program) => program.load(),
            Program::CgroupSockAddr(program) => program.load(),
            _ => panic!("{name} is of an unexpected type"),
        };
        loaded.unwrap_or_else(|error| panic!("{name}: {error}"));
        let verified = program.info().unwrap().verified_instruction_count().expect("a count");
        println!("{name}: {verified} of {budget} instructions");
        let maps = program.info().unwrap().map_ids().unwrap().expect("a list").len();
        assert!(maps <= MAPS_MAX, "{name} uses {maps} maps: merge two small arrays");
        if verified > budget {
            over.push(name);
        }
    }
    assert!(over.is_empty(), "over their budgets: {over:?}");
}
