//! Proves from a tcx program's instructions that it hands every packet on, as observers do.
//!
//! The proof follows which registers hold `TCX_NEXT` on all ways to an instruction. Whatever it
//! does not understand makes it fail. RFC 9669 has the encoding.

const TCX_NEXT: i32 = -1;
/// The number of the helper `bpf_tail_call`, after which another program decides.
const TAIL_CALL: i32 = 12;

const LOAD_WIDE: u8 = 0x18;
const MOVE_CONSTANT: [u8; 2] = [0xb4, 0xb7];
const MOVE_REGISTER: [u8; 2] = [0xbc, 0xbf];
const ATOMIC: [u8; 2] = [0xc3, 0xdb];
const JUMP: u8 = 0x05;
const JUMP_FAR: u8 = 0x06;
const JUMP_INDIRECT: u8 = 0x0d;
const CALL: u8 = 0x85;
const EXIT: u8 = 0x95;

/// A bit for each register whose lower half is `TCX_NEXT`. The kernel ignores the upper half.
type Registers = u16;
const R0: Registers = 1;
const CLOBBERED_BY_CALLS: Registers = 0b11_1111;

/// Whether the program is sure to return `TCX_NEXT`.
pub(super) fn is_passive(code: &[u64]) -> bool {
    let mut seen: Vec<Option<Registers>> = vec![None; code.len()];
    let mut open: Vec<(usize, Registers)> = vec![(0, 0)];

    // An instruction is visited again only with fewer registers, so loops end.
    while let Some((at, arriving)) = open.pop() {
        let Some(known) = seen.get_mut(at) else { return false };
        let before = known.map_or(arriving, |known| known & arriving);
        if known.replace(before) == Some(before) {
            continue;
        }

        let Some((after, skips)) = step(code[at], before) else { return false };
        let targets = skips.into_iter().map(|skip| (at + 1).wrapping_add_signed(skip as isize));
        open.extend(targets.map(|target| (target, after)));
    }
    true
}

/// Returns the registers after an instruction, and how many instructions each way from it skips.
/// Returns `None` if the program may end there with another result.
fn step(instruction: u64, before: Registers) -> Option<(Registers, Vec<i32>)> {
    let opcode = instruction as u8;
    let destination: Registers = 1 << ((instruction >> 8) & 0xf);
    let source: Registers = 1 << ((instruction >> 12) & 0xf);
    let offset = i32::from((instruction >> 16) as i16);
    let constant = (instruction >> 32) as i32;
    let assign = |is_next: bool| if is_next { before | destination } else { before & !destination };

    Some(match opcode {
        EXIT if before & R0 != 0 => (before, Vec::new()),
        EXIT | JUMP_INDIRECT => return None,
        CALL if source == R0 && constant == TAIL_CALL => return None,
        CALL => (before & !CLOBBERED_BY_CALLS, vec![0]),
        JUMP => (before, vec![offset]),
        JUMP_FAR => (before, vec![constant]),
        LOAD_WIDE => (assign(source == R0 && constant == TCX_NEXT), vec![1]),
        _ if MOVE_CONSTANT.contains(&opcode) => (assign(constant == TCX_NEXT), vec![0]),
        _ if MOVE_REGISTER.contains(&opcode) => {
            (assign(offset == 0 && before & source != 0), vec![0])
        }
        _ if ATOMIC.contains(&opcode) => (before & !(R0 | source | destination), vec![0]),
        _ => match opcode & 7 {
            // These classes load and compute.
            1 | 4 | 7 => (assign(false), vec![0]),
            // These store.
            2 | 3 => (before, vec![0]),
            // These jump on a condition.
            5 | 6 => (before, vec![0, offset]),
            _ => return None,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const R0_NEXT: u64 = 0xffff_ffff_0000_00b7;
    const R6_NEXT: u64 = 0xffff_ffff_0000_06b4;
    const R0_DROP: u64 = 0x2_0000_00b7;
    const R0_FROM_R6: u64 = 0x60bf;
    const MAY_SKIP_ONE: u64 = 0x1_0115;
    const MAY_GO_BACK: u64 = 0xfffe_0115;
    const HELPER: u64 = 0x5_0000_0085;
    const END: u64 = 0x95;

    #[test]
    fn observers_are_passive() {
        assert!(is_passive(&[HELPER, MAY_GO_BACK, R0_NEXT, END]));
        assert!(is_passive(&[R6_NEXT, MAY_SKIP_ONE, HELPER, R0_FROM_R6, END]));
        assert!(is_passive(&[0xffff_ffff_0000_0018, 0, END]));
    }

    #[test]
    fn one_way_to_another_result_is_enough() {
        assert!(!is_passive(&[R0_NEXT, MAY_SKIP_ONE, R0_DROP, END]));
        assert!(!is_passive(&[R0_DROP, MAY_SKIP_ONE, R0_NEXT, END]));
        assert!(!is_passive(&[R0_NEXT, HELPER, END]));
        assert!(!is_passive(&[0xc_0000_0085, R0_NEXT, END]), "a tail call");
        assert!(!is_passive(&[]) && !is_passive(&[0, 0]), "hidden instructions");
    }
}
